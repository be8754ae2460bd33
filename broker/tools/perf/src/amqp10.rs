//! Publishers and consumers that speak AMQP 1.0, with RabbitMQ's addresses. Each connection has one
//! session.
//!
//! Transfers are encoded once and parsed in place. All other frames go through
//! [`warren_amqp10::codec`].

use std::time::Duration;

use tokio::time::timeout;
use warren_amqp10::codec::frame::{self, AMQP_HEADER, SASL_HEADER};
use warren_amqp10::codec::performative::{
    Begin, Close, Composite, Detach, End, Open, Performative, SaslInit, Symbol,
};
use warren_client::{Connection, Socket};

use crate::check::{CALL_TIMEOUT, SILENCE_MAX};
use crate::connection::{FRAME_MAX, connect};
use crate::{Error, Options, uri::Uri};

pub(super) mod receiver;
pub(super) mod sender;

/// The size of this client's session windows, in frames. It is so large that only link credit
/// limits deliveries.
const WINDOW: u32 = i32::MAX as u32;

/// The length of a protocol header, and of a frame's header.
const HEAD_LEN: usize = 8;

/// Connects, logs in with PLAIN and begins the session. Also returns the server's `begin`.
async fn open(uri: &Uri, options: &Options) -> Result<(Connection, Begin), Error> {
    // With `--check`, a client disconnects from a node that stays silent, so that it can fail over.
    let silence_max = options.check.then_some(SILENCE_MAX);
    let mut connection = connect(
        uri,
        if options.check {
            CALL_TIMEOUT
        } else {
            options.stall()
        },
    )
    .await?;
    connection.socket.output.extend_from_slice(SASL_HEADER);
    wait(&mut connection, |answer| {
        matches!(answer, Performative::SaslMechanisms(_)).then_some(())
    })
    .await?;
    let response = format!("\0{}\0{}", uri.user, uri.password);
    let init = SaslInit {
        mechanism: Symbol("PLAIN"),
        initial_response: Some(response.as_bytes()),
    };
    put(&mut connection.socket, &init);
    wait(&mut connection, |answer| {
        matches!(answer, Performative::SaslOutcome(_)).then_some(())
    })
    .await?;

    connection.socket.output.extend_from_slice(AMQP_HEADER);
    let hostname = format!("vhost:{}", uri.vhost);
    let open = Open {
        container_id: Some("warren-perf"),
        hostname: Some(&hostname),
        max_frame_size: Some(FRAME_MAX),
        idle_time_out: silence_max.map(|max| max.as_millis() as u32 / 2),
        ..Open::default()
    };
    put(&mut connection.socket, &open);
    let (frame_max, idle_ms) = wait(&mut connection, |answer| match answer {
        Performative::Open(open) => Some((open.max_frame_size, open.idle_time_out)),
        _ => None,
    })
    .await?;
    connection.tuning.frame_max = frame_max
        .unwrap_or(u32::MAX)
        .clamp(frame::SIZE_MIN, FRAME_MAX);
    if let Some(idle_ms @ 1..) = idle_ms {
        connection.socket.start_heartbeats(
            frame::HEARTBEAT,
            Duration::from_millis(idle_ms.into()) / 2,
            silence_max,
        );
    }

    let begin = Begin {
        incoming_window: WINDOW,
        outgoing_window: WINDOW,
        ..Begin::default()
    };
    put(&mut connection.socket, &begin);
    let begin = wait(&mut connection, |answer| match answer {
        Performative::Begin(begin) => Some(begin),
        _ => None,
    })
    .await?;
    Ok((connection, begin))
}

/// Closes gracefully: when this returns, the server has seen everything that was sent before.
pub(super) async fn close(connection: &mut Connection) -> Result<(), Error> {
    put(&mut connection.socket, &End::default());
    wait(connection, |answer| {
        matches!(answer, Performative::End(_)).then_some(())
    })
    .await?;
    put(&mut connection.socket, &Close::default());
    wait(connection, |answer| {
        matches!(answer, Performative::Close(_)).then_some(())
    })
    .await
}

fn put<'a>(socket: &mut Socket, performative: &impl Composite<'a>) {
    frame::put(&mut socket.output, 0, performative);
}

/// Writes pending output, and reads frames until `pick` returns a value for one. Skips the other
/// frames. Fails after the connection's `call_timeout`.
async fn wait<T>(
    connection: &mut Connection,
    pick: fn(Performative<'_>) -> Option<T>,
) -> Result<T, Error> {
    let Connection {
        socket,
        call_timeout,
        ..
    } = connection;
    let answer = async {
        loop {
            while let Some(body) = next_body(socket)? {
                if let Some(answer) = pick(decode(body)?) {
                    return Ok(answer);
                }
            }
            socket.turn().await?;
        }
    };
    timeout(*call_timeout, answer)
        .await
        .map_err(|_| socket.silent(*call_timeout))?
}

/// The body of the next frame, if all of it has been read. Skips protocol headers and heartbeats.
fn next_body(socket: &mut Socket) -> Result<Option<&[u8]>, Error> {
    while let Some(&head @ [s0, s1, s2, s3, offset, ..]) =
        socket.unparsed().first_chunk::<HEAD_LEN>()
    {
        let size = u32::from_be_bytes([s0, s1, s2, s3]);
        let offset = usize::from(offset) * 4;
        if size <= FRAME_MAX && (HEAD_LEN..size as usize).contains(&offset) {
            return Ok(socket.take(size as usize).map(|frame| &frame[offset..]));
        }
        if size as usize != HEAD_LEN && ![SASL_HEADER, AMQP_HEADER].contains(&&head) {
            return Err(Error::OtherProtocol(head.to_vec()));
        }
        socket.take(HEAD_LEN);
    }
    Ok(None)
}

/// Decodes a performative, and fails if it reports an error.
fn decode(mut body: &[u8]) -> Result<Performative<'_>, Error> {
    let (what, error) = match Performative::decode(&mut body)? {
        Performative::Detach(Detach {
            error: Some(error), ..
        }) => ("link", error),
        Performative::End(End { error: Some(error) }) => ("session", error),
        Performative::Close(Close { error: Some(error) }) => ("connection", error),
        Performative::SaslOutcome(outcome) if outcome.code != 0 => return Err(Error::LoginRefused),
        other => return Ok(other),
    };
    let reason = format!(
        "{} {}",
        error.condition.0,
        error.description.unwrap_or_default()
    );
    Err(Error::Ended { what, reason })
}
