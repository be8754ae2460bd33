//! Publishers and consumers that speak STOMP 1.2, with RabbitMQ's destinations. The RECEIPT for a
//! SEND serves as the message's confirm.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use warren_client::{Connection, Socket};
use warren_codec::amqp091::ShortStr;
use warren_stomp::codec::{Decoder, Frame, FrameHead};

use crate::check::{CALL_TIMEOUT, SILENCE_TIMEOUT};
use crate::template::{PublishTemplate, body_filler};
use crate::{Error, Options, connection::open_socket, unexpected_from_server, uri::Uri};

/// The text with which a SEND begins if confirms are on. The message's number follows as the
/// receipt id, in 16 hexadecimal digits.
const SEND_RECEIPT_PREFIX: &str = "SEND\nreceipt:";

/// The protocol state of a STOMP publisher or consumer.
#[derive(Default)]
pub(super) struct Client {
    decoder: Decoder,
    input: BytesMut,
    /// The number of messages sent so far; `None` if they ask for no receipts.
    last_receipt_id: Option<u64>,
    /// For each subscription, the last MESSAGE frame that it has received, unless that is
    /// acknowledged already.
    last_unacked_messages: Vec<Option<Frame>>,
}

fn queue_frame(socket: &mut Socket, head: FrameHead) {
    head.write_frame(Bytes::new(), &mut socket.output, |_, _| {});
}

/// Encodes the SEND for this routing key, which is then copied for each message.
fn send_template(options: &Options, key: &str) -> PublishTemplate {
    let mut head = FrameHead::new("SEND");
    let mut frame = BytesMut::new();
    let key = key.replace('/', "%2F");
    if options.confirm > 0 {
        head.add_header("receipt", "0".repeat(16));
    }
    match options.exchange_name().replace('/', "%2F").as_str() {
        "" => head.add_header("destination", format_args!("/amq/queue/{key}")),
        exchange => head.add_header("destination", format_args!("/exchange/{exchange}/{key}")),
    }
    if options.persistent || options.check {
        head.add_header("persistent", true);
    }
    head.write_frame(body_filler(options.size).into(), &mut frame, |_, _| {});
    let body_offset = frame.len() - b"\0\n".len() - options.size;
    PublishTemplate::from_frames(&frame, body_offset, options.size)
}

impl Client {
    /// Connects, sends CONNECT, and waits for CONNECTED.
    async fn open(uri: &Uri, options: &Options) -> Result<(Connection, Self), Error> {
        let reply_timeout = if options.check {
            CALL_TIMEOUT
        } else {
            options.stall_timeout()
        };
        let mut connection = open_socket(uri, reply_timeout).await?;

        // With `--check`, a client asks for heart-beats, so that it notices a silent node and can
        // fail over.
        let Uri {
            user,
            password,
            vhost,
            ..
        } = uri;
        let beats = if options.check { "0,1000" } else { "0,0" };
        let login = format!("login:{user}\npasscode:{password}\nhost:{vhost}");
        connection.socket.output.extend(
            format!("CONNECT\naccept-version:1.2\nheart-beat:{beats}\n{login}\n\n\0").bytes(),
        );
        let mut client = Self::default();
        client
            .wait_for_frame(&mut connection, |frame| frame.command() == "CONNECTED")
            .await?;
        if options.check {
            connection.socket.start_heartbeats(
                b"\n",
                Duration::from_millis(500),
                Some(SILENCE_TIMEOUT),
            );
        }
        Ok((connection, client))
    }

    /// Connects, and encodes a message for each routing key.
    pub(super) async fn open_publisher(
        uri: &Uri,
        options: &Options,
        keys: &[ShortStr],
    ) -> Result<(Connection, Vec<PublishTemplate>, Self), Error> {
        let (connection, mut client) = Self::open(uri, options).await?;
        if options.confirm > 0 {
            client.last_receipt_id = Some(0);
        }
        let templates = keys.iter().map(|key| send_template(options, key)).collect();
        Ok((connection, templates, client))
    }

    /// Connects, and subscribes to the queues with these indexes.
    pub(super) async fn open_consumer(
        uri: &Uri,
        options: &Options,
        queues: &[u32],
    ) -> Result<(Connection, Self), Error> {
        let (mut connection, mut client) = Self::open(uri, options).await?;
        for (id, queue) in queues.iter().enumerate() {
            let head = FrameHead::new("SUBSCRIBE")
                .with_header("id", id)
                .with_header(
                    "destination",
                    format_args!(
                        "/amq/queue/{}",
                        options.queue_name(*queue).replace('/', "%2F")
                    ),
                )
                .with_header("ack", if options.no_ack { "auto" } else { "client" })
                .with_header("prefetch-count", options.prefetch);
            queue_frame(&mut connection.socket, head);
        }
        client.last_unacked_messages = vec![None; queues.len()];
        Ok((connection, client))
    }

    /// Writes the next message number as the receipt id into `frame`, a SEND that was just copied
    /// from its template. Does nothing if receipts are off.
    pub(super) fn assign_id(&mut self, frame: &mut [u8]) {
        let Some(sent) = &mut self.last_receipt_id else {
            return;
        };
        *sent += 1;

        // The digits are written by hand, last one first, because formatting would be slow.
        let digits = &mut frame[SEND_RECEIPT_PREFIX.len()..][..16];
        let mut remaining = *sent;
        for digit in digits.iter_mut().rev() {
            *digit = b"0123456789abcdef"[(remaining % 16) as usize];
            remaining /= 16;
        }
    }

    /// Calls `confirm` with the number of each message whose RECEIPT the socket has read.
    pub(super) fn read_confirms(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(frame) = self.next_frame(socket)? {
            let number = frame
                .header("receipt-id")
                .and_then(|id| u64::from_str_radix(id, 16).ok());
            let Some(number) = number else {
                return Err(unexpected_from_server("a frame that is no receipt"));
            };
            confirm(number, true)?;
        }
        Ok(())
    }

    /// Passes the next message's body to `on_body`, and returns whether it is a redelivery. `None`
    /// if no complete frame has arrived.
    pub(super) fn next_delivery(
        &mut self,
        socket: &mut Socket,
        on_body: impl FnOnce(&[u8]),
    ) -> Result<Option<bool>, Error> {
        let Some(frame) = self.next_frame(socket)? else {
            return Ok(None);
        };
        let subscription: Option<usize> =
            frame.header("subscription").and_then(|id| id.parse().ok());
        let Some(last_message) = subscription.and_then(|id| self.last_unacked_messages.get_mut(id))
        else {
            return Err(unexpected_from_server("a frame that is no message"));
        };
        let frame = last_message.insert(frame);
        on_body(&frame.body);
        Ok(Some(frame.header("redelivered") == Some("true")))
    }

    /// Acknowledges all messages received so far, with one cumulative ACK for each subscription.
    pub(super) fn acknowledge(&mut self, socket: &mut Socket) {
        for message in self
            .last_unacked_messages
            .iter_mut()
            .filter_map(Option::take)
        {
            if let Some(id) = message.header("ack") {
                queue_frame(socket, FrameHead::new("ACK").with_header("id", id));
            }
        }
    }

    /// Closes gracefully: when this returns, the server has seen everything that was sent before.
    pub(super) async fn close(&mut self, connection: &mut Connection) -> Result<(), Error> {
        queue_frame(
            &mut connection.socket,
            FrameHead::new("DISCONNECT").with_header("receipt", "last"),
        );
        self.wait_for_frame(connection, |frame| {
            frame.header("receipt-id") == Some("last")
        })
        .await
    }

    /// Writes pending output, and reads frames until `is_answer` accepts one. Skips the other
    /// frames. Fails after the connection's `reply_timeout`.
    async fn wait_for_frame(
        &mut self,
        connection: &mut Connection,
        is_answer: fn(&Frame) -> bool,
    ) -> Result<(), Error> {
        let Connection {
            socket,
            reply_timeout,
            ..
        } = connection;
        let answer = async {
            loop {
                match self.next_frame(socket)? {
                    Some(frame) if is_answer(&frame) => return Ok(()),
                    Some(_) => {}
                    None => socket.write_and_read().await?,
                }
            }
        };
        timeout(*reply_timeout, answer)
            .await
            .map_err(|_| socket.timeout_error(*reply_timeout))?
    }

    /// The next frame, if all of it has been read. Fails if that is an ERROR.
    fn next_frame(&mut self, socket: &mut Socket) -> Result<Option<Frame>, Error> {
        self.input.extend_from_slice(
            socket
                .take_input(socket.unparsed_input().len())
                .unwrap_or_default(),
        );
        match self.decoder.decode(&mut self.input, usize::MAX)? {
            Some(frame) if frame.command() == "ERROR" => Err(Error::Ended {
                what: "connection",
                reason: String::from_utf8_lossy(&frame.body).into_owned(),
            }),
            frame => Ok(frame),
        }
    }
}
