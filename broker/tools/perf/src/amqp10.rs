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

use crate::check::{CALL_TIMEOUT, SILENCE_TIMEOUT};
use crate::connection::{DEFAULT_FRAME_MAX, open_socket};
use crate::{Error, Options, uri::Uri};

pub(super) mod receiver;
pub(super) mod sender;

/// The size of this client's session windows, in frames. It is so large that only link credit
/// limits deliveries.
const SESSION_WINDOW_FRAMES: u32 = i32::MAX as u32;

/// The length of a protocol header, and of a frame's header.
const HEADER_BYTES: usize = 8;

/// Connects, logs in with PLAIN and begins the session. Also returns the server's `begin`.
async fn open_session(uri: &Uri, options: &Options) -> Result<(Connection, Begin), Error> {
    // With `--check`, a client disconnects from a node that stays silent, so that it can fail over.
    let silence_max = options.check.then_some(SILENCE_TIMEOUT);
    let reply_timeout = if options.check {
        CALL_TIMEOUT
    } else {
        options.stall_timeout()
    };
    let mut connection = open_socket(uri, reply_timeout).await?;
    log_in_with_plain(&mut connection, uri).await?;

    connection.socket.output.extend_from_slice(AMQP_HEADER);
    let hostname = format!("vhost:{}", uri.vhost);
    let open = Open {
        container_id: Some("warren-perf"),
        hostname: Some(&hostname),
        max_frame_size: Some(DEFAULT_FRAME_MAX),
        idle_time_out: silence_max.map(|max| max.as_millis() as u32 / 2),
        ..Open::default()
    };
    queue_performative(&mut connection.socket, &open);
    let (frame_max, idle_ms) = wait_for_performative(&mut connection, |answer| match answer {
        Performative::Open(open) => Some((open.max_frame_size, open.idle_time_out)),
        _ => None,
    })
    .await?;
    connection.tuning.frame_max = frame_max
        .unwrap_or(u32::MAX)
        .clamp(frame::MIN_MAX_FRAME_SIZE, DEFAULT_FRAME_MAX);
    if let Some(idle_ms @ 1..) = idle_ms {
        connection.socket.start_heartbeats(
            frame::HEARTBEAT_FRAME,
            Duration::from_millis(idle_ms.into()) / 2,
            silence_max,
        );
    }

    let begin = Begin {
        incoming_window: SESSION_WINDOW_FRAMES,
        outgoing_window: SESSION_WINDOW_FRAMES,
        ..Begin::default()
    };
    queue_performative(&mut connection.socket, &begin);
    let begin = wait_for_performative(&mut connection, |answer| match answer {
        Performative::Begin(begin) => Some(begin),
        _ => None,
    })
    .await?;
    Ok((connection, begin))
}

/// Performs the SASL exchange with the mechanism PLAIN and the URI's credentials.
async fn log_in_with_plain(connection: &mut Connection, uri: &Uri) -> Result<(), Error> {
    connection.socket.output.extend_from_slice(SASL_HEADER);
    wait_for_performative(connection, |answer| {
        matches!(answer, Performative::SaslMechanisms(_)).then_some(())
    })
    .await?;

    let response = format!("\0{}\0{}", uri.user, uri.password);
    let init = SaslInit {
        mechanism: Symbol("PLAIN"),
        initial_response: Some(response.as_bytes()),
    };
    queue_performative(&mut connection.socket, &init);
    wait_for_performative(connection, |answer| {
        matches!(answer, Performative::SaslOutcome(_)).then_some(())
    })
    .await
}

/// Closes gracefully: when this returns, the server has seen everything that was sent before.
pub(super) async fn close(connection: &mut Connection) -> Result<(), Error> {
    queue_performative(&mut connection.socket, &End::default());
    wait_for_performative(connection, |answer| {
        matches!(answer, Performative::End(_)).then_some(())
    })
    .await?;
    queue_performative(&mut connection.socket, &Close::default());
    wait_for_performative(connection, |answer| {
        matches!(answer, Performative::Close(_)).then_some(())
    })
    .await
}

fn queue_performative<'a>(socket: &mut Socket, performative: &impl Composite<'a>) {
    frame::put_performative(&mut socket.output, 0, performative);
}

/// Writes pending output, and reads frames until `pick` returns a value for one. Skips the other
/// frames. Fails after the connection's `reply_timeout`.
async fn wait_for_performative<T>(
    connection: &mut Connection,
    pick: fn(Performative<'_>) -> Option<T>,
) -> Result<T, Error> {
    let Connection {
        socket,
        reply_timeout,
        ..
    } = connection;
    let answer = async {
        loop {
            while let Some(body) = next_frame_body(socket)? {
                if let Some(answer) = pick(decode_performative(body)?) {
                    return Ok(answer);
                }
            }
            socket.write_and_read().await?;
        }
    };
    timeout(*reply_timeout, answer)
        .await
        .map_err(|_| socket.timeout_error(*reply_timeout))?
}

/// The body of the next frame, if all of it has been read. Skips protocol headers and heartbeats.
fn next_frame_body(socket: &mut Socket) -> Result<Option<&[u8]>, Error> {
    while let Some(&head @ [s0, s1, s2, s3, offset, ..]) =
        socket.unparsed_input().first_chunk::<HEADER_BYTES>()
    {
        // A frame's header has the frame's size, and the offset of its body in units of four bytes.
        let size = u32::from_be_bytes([s0, s1, s2, s3]);
        let offset = usize::from(offset) * 4;
        let has_body = size <= DEFAULT_FRAME_MAX && (HEADER_BYTES..size as usize).contains(&offset);
        if has_body {
            return Ok(socket
                .take_input(size as usize)
                .map(|frame| &frame[offset..]));
        }

        let is_heartbeat = size as usize == HEADER_BYTES;
        let is_protocol_header = [SASL_HEADER, AMQP_HEADER].contains(&&head);
        if !is_heartbeat && !is_protocol_header {
            return Err(Error::OtherProtocol(head.to_vec()));
        }
        socket.take_input(HEADER_BYTES);
    }
    Ok(None)
}

/// Decodes a performative, and fails if it reports an error.
fn decode_performative(mut body: &[u8]) -> Result<Performative<'_>, Error> {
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
