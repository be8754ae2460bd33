//! Publishers and consumers that speak STOMP 1.2, with RabbitMQ's destinations. The RECEIPT for a
//! SEND serves as the message's confirm.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use warren_client::{Connection, Socket};
use warren_codec::amqp091::ShortStr;
use warren_stomp::codec::{Decoder, Frame, Head};

use crate::check::{CALL_TIMEOUT, SILENCE_MAX};
use crate::template::{Template, filler};
use crate::{Error, Options, connection::connect, unexpected, uri::Uri};

/// The text with which a SEND begins if confirms are on. The message's number follows as the
/// receipt id, in 16 hexadecimal digits.
const BEFORE_RECEIPT: &str = "SEND\nreceipt:";

#[derive(Default)]
pub(super) struct Client {
    decoder: Decoder,
    input: BytesMut,
    /// The number of messages sent so far; `None` if they ask for no receipts.
    sent: Option<u64>,
    /// For each subscription, the last MESSAGE frame that it has received, unless that is
    /// acknowledged already.
    unacked: Vec<Option<Frame>>,
}

fn put(socket: &mut Socket, head: Head) {
    head.put(Bytes::new(), &mut socket.output, |_, _| {});
}

/// Encodes the SEND for this routing key, which is then copied for each message.
fn template(options: &Options, key: &str) -> Template {
    let mut head = Head::new("SEND");
    let mut frame = BytesMut::new();
    let key = key.replace('/', "%2F");
    if options.confirm > 0 {
        head.add("receipt", "0".repeat(16));
    }
    match options.exchange_name().replace('/', "%2F").as_str() {
        "" => head.add("destination", format_args!("/amq/queue/{key}")),
        exchange => head.add("destination", format_args!("/exchange/{exchange}/{key}")),
    }
    if options.persistent || options.check {
        head.add("persistent", true);
    }
    head.put(filler(options.size).into(), &mut frame, |_, _| {});
    Template::of(
        &frame,
        frame.len() - b"\0\n".len() - options.size,
        options.size,
    )
}

impl Client {
    async fn open(uri: &Uri, options: &Options) -> Result<(Connection, Self), Error> {
        let mut connection = connect(
            uri,
            if options.check {
                CALL_TIMEOUT
            } else {
                options.stall()
            },
        )
        .await?;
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
            .wait(&mut connection, |frame| frame.command() == "CONNECTED")
            .await?;
        if options.check {
            connection.socket.start_heartbeats(
                b"\n",
                Duration::from_millis(500),
                Some(SILENCE_MAX),
            );
        }
        Ok((connection, client))
    }

    /// Connects, and encodes a message for each routing key.
    pub(super) async fn sender(
        uri: &Uri,
        options: &Options,
        keys: &[ShortStr],
    ) -> Result<(Connection, Vec<Template>, Self), Error> {
        let (connection, client) = Self::open(uri, options).await?;
        let templates = keys.iter().map(|key| template(options, key)).collect();
        Ok((
            connection,
            templates,
            Self {
                sent: (options.confirm > 0).then_some(0),
                ..client
            },
        ))
    }

    /// Connects, and subscribes to the queues with these indexes.
    pub(super) async fn receiver(
        uri: &Uri,
        options: &Options,
        queues: &[u32],
    ) -> Result<(Connection, Self), Error> {
        let (mut connection, client) = Self::open(uri, options).await?;
        for (id, queue) in queues.iter().enumerate() {
            let head = Head::new("SUBSCRIBE")
                .with("id", id)
                .with(
                    "destination",
                    format_args!(
                        "/amq/queue/{}",
                        options.queue_name(*queue).replace('/', "%2F")
                    ),
                )
                .with("ack", if options.no_ack { "auto" } else { "client" })
                .with("prefetch-count", options.prefetch);
            put(&mut connection.socket, head);
        }
        Ok((
            connection,
            Self {
                unacked: vec![None; queues.len()],
                ..client
            },
        ))
    }

    /// Writes the next message number as the receipt id into `frame`, a SEND that was just copied
    /// from its template. Does nothing if receipts are off.
    pub(super) fn number(&mut self, frame: &mut [u8]) {
        let Some(sent) = &mut self.sent else { return };
        *sent += 1;
        for (position, digit) in frame[BEFORE_RECEIPT.len()..][..16]
            .iter_mut()
            .rev()
            .enumerate()
        {
            *digit = b"0123456789abcdef"[(*sent >> (4 * position)) as usize & 15];
        }
    }

    /// Calls `confirm` with the number of each message whose RECEIPT the socket has read.
    pub(super) fn read(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(frame) = self.next(socket)? {
            let number = frame
                .header("receipt-id")
                .and_then(|id| u64::from_str_radix(id, 16).ok());
            confirm(
                number.ok_or_else(|| unexpected("a frame that is no receipt"))?,
                true,
            )?;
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
        let Some(frame) = self.next(socket)? else {
            return Ok(None);
        };
        let last = frame
            .header("subscription")
            .and_then(|id| self.unacked.get_mut(id.parse::<usize>().ok()?));
        let frame = last
            .ok_or_else(|| unexpected("a frame that is no message"))?
            .insert(frame);
        on_body(&frame.body);
        Ok(Some(frame.header("redelivered") == Some("true")))
    }

    /// Acknowledges all messages received so far, with one cumulative ACK for each subscription.
    pub(super) fn acknowledge(&mut self, socket: &mut Socket) {
        for message in self.unacked.iter_mut().filter_map(Option::take) {
            message
                .header("ack")
                .into_iter()
                .for_each(|id| put(socket, Head::new("ACK").with("id", id)));
        }
    }

    /// Closes gracefully: when this returns, the server has seen everything that was sent before.
    pub(super) async fn close(&mut self, connection: &mut Connection) -> Result<(), Error> {
        put(
            &mut connection.socket,
            Head::new("DISCONNECT").with("receipt", "last"),
        );
        self.wait(connection, |frame| {
            frame.header("receipt-id") == Some("last")
        })
        .await
    }

    /// Writes pending output, and reads frames until `is_answer` accepts one. Skips the other
    /// frames. Fails after the connection's `call_timeout`.
    async fn wait(
        &mut self,
        connection: &mut Connection,
        is_answer: fn(&Frame) -> bool,
    ) -> Result<(), Error> {
        let Connection {
            socket,
            call_timeout,
            ..
        } = connection;
        let answer = async {
            loop {
                match self.next(socket)? {
                    Some(frame) if is_answer(&frame) => return Ok(()),
                    Some(_) => {}
                    None => socket.turn().await?,
                }
            }
        };
        timeout(*call_timeout, answer)
            .await
            .map_err(|_| socket.silent(*call_timeout))?
    }

    /// The next frame, if all of it has been read. Fails if that is an ERROR.
    fn next(&mut self, socket: &mut Socket) -> Result<Option<Frame>, Error> {
        self.input
            .extend_from_slice(socket.take(socket.unparsed().len()).unwrap_or_default());
        match self.decoder.decode(&mut self.input, usize::MAX)? {
            Some(frame) if frame.command() == "ERROR" => Err(Error::Ended {
                what: "connection",
                reason: String::from_utf8_lossy(&frame.body).into_owned(),
            }),
            frame => Ok(frame),
        }
    }
}
