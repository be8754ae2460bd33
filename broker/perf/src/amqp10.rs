//! Publishers and consumers that speak AMQP 1.0, with RabbitMQ's addresses. Each connection has one session.
//!
//! Transfers are encoded once and parsed in place. All other frames go through [`warren_codec::amqp10`].

use std::time::Duration;

use bytes::BytesMut;
use tokio::time::timeout;
use warren_codec::amqp10::frame::{self, AMQP_HEADER, SASL_HEADER};
use warren_codec::amqp10::performative::{Begin, Close, Composite, Detach, End, Open, Performative, SaslInit, Symbol};

use super::{
    Error,
    connection::{Connection, Input, Output},
    uri::Uri,
};

pub(super) mod receiver;
pub(super) mod sender;

/// This client's session windows, in frames. Only link credit is to limit deliveries.
const WINDOW: u32 = i32::MAX as u32;

/// The length of a protocol header, and of a frame's header.
const HEAD_LEN: usize = 8;

/// Connects, logs in with PLAIN and begins the session. Also returns the server's `begin`.
async fn open(uri: &Uri, call_timeout: Duration) -> Result<(Connection, Begin), Error> {
    let mut connection = Connection::connect(uri, call_timeout).await?;
    connection.output.bytes.extend_from_slice(SASL_HEADER);
    wait(&mut connection, |answer| matches!(answer, Performative::SaslMechanisms(_)).then_some(())).await?;
    let response = format!("\0{}\0{}", uri.user, uri.password);
    let init = SaslInit { mechanism: Symbol("PLAIN"), initial_response: Some(response.as_bytes()) };
    put(&mut connection.output, &init);
    wait(&mut connection, |answer| matches!(answer, Performative::SaslOutcome(_)).then_some(())).await?;

    connection.output.bytes.extend_from_slice(AMQP_HEADER);
    let hostname = format!("vhost:{}", uri.vhost);
    let open = Open {
        container_id: Some("warren-perf"),
        hostname: Some(&hostname),
        max_frame_size: Some(connection.frame_max),
        ..Open::default()
    };
    put(&mut connection.output, &open);
    let (frame_max, idle_ms) = wait(&mut connection, |answer| match answer {
        Performative::Open(open) => Some((open.max_frame_size, open.idle_time_out)),
        _ => None,
    })
    .await?;
    connection.frame_max = frame_max.unwrap_or(u32::MAX).clamp(frame::SIZE_MIN, connection.frame_max);
    if let Some(idle_ms @ 1..) = idle_ms {
        connection.repeat(frame::HEARTBEAT, Duration::from_millis(idle_ms.into()) / 2);
    }

    let begin = Begin { incoming_window: WINDOW, outgoing_window: WINDOW, ..Begin::default() };
    put(&mut connection.output, &begin);
    let begin = wait(&mut connection, |answer| match answer {
        Performative::Begin(begin) => Some(begin),
        _ => None,
    })
    .await?;
    Ok((connection, begin))
}

/// Closes gracefully: when this returns, the server has seen everything that was sent before.
pub(super) async fn close(mut connection: Connection) -> Result<(), Error> {
    put(&mut connection.output, &End::default());
    wait(&mut connection, |answer| matches!(answer, Performative::End(_)).then_some(())).await?;
    put(&mut connection.output, &Close::default());
    wait(&mut connection, |answer| matches!(answer, Performative::Close(_)).then_some(())).await
}

fn put<'a>(output: &mut Output, performative: &impl Composite<'a>) {
    // Enough for a flow or a disposition.
    let mut encoded = BytesMut::with_capacity(64);
    frame::put(&mut encoded, 0, performative);
    output.bytes.extend_from_slice(&encoded);
}

/// Writes pending output, and skips frames until `pick` accepts one.
async fn wait<T>(connection: &mut Connection, pick: fn(Performative<'_>) -> Option<T>) -> Result<T, Error> {
    let (silent, call_timeout) = (connection.silent(), connection.call_timeout);
    let answer = async {
        loop {
            while let Some(body) = next_body(&mut connection.input)? {
                if let Some(answer) = pick(decode(body)?) {
                    return Ok(answer);
                }
            }
            connection.turn(None).await?;
        }
    };
    timeout(call_timeout, answer).await.unwrap_or(Err(silent))
}

/// The body of the next frame, if all of it has been read. Skips protocol headers and heartbeats.
fn next_body(input: &mut Input) -> Result<Option<&[u8]>, Error> {
    while let Some(&head @ [s0, s1, s2, s3, offset, ..]) = input.unparsed().first_chunk::<HEAD_LEN>() {
        let (size, offset) = (u32::from_be_bytes([s0, s1, s2, s3]), usize::from(offset) * 4);
        if size <= input.frame_max && (HEAD_LEN..size as usize).contains(&offset) {
            return Ok(input.take(size as usize).map(|frame| &frame[offset..]));
        }
        if size as usize != HEAD_LEN && ![SASL_HEADER, AMQP_HEADER].contains(&&head) {
            return Err(Error::Protocol(head.to_vec()));
        }
        input.take(HEAD_LEN);
    }
    Ok(None)
}

/// Decodes a performative, and fails if it reports an error.
fn decode(mut body: &[u8]) -> Result<Performative<'_>, Error> {
    let (what, error) = match Performative::decode(&mut body)? {
        Performative::Detach(Detach { error: Some(error), .. }) => ("link", error),
        Performative::End(End { error: Some(error) }) => ("session", error),
        Performative::Close(Close { error: Some(error) }) => ("connection", error),
        Performative::SaslOutcome(outcome) if outcome.code != 0 => return Err(Error::LoginRefused),
        other => return Ok(other),
    };
    let reason = format!("{} {}", error.condition.0, error.description.unwrap_or_default());
    Err(Error::Ended { what, reason })
}
