//! Publishers and consumers that speak the stream protocol. All messages of one write batch go into
//! a single Publish frame. An *entry* is one message in that frame, and a *chunk* is the messages
//! of one Deliver frame.

use bytes::BytesMut;
use tokio::time::timeout;
use warren_client::{Connection, Socket};
use warren_proto::queue::stream_from::At;
use warren_stream::client::{self, Chunk, Incoming};
use warren_stream::codec::{Code, Reader, Writer, key};

use crate::template::{Template, filler};
use crate::{Error, Options, connection::connect, unexpected, uri::Uri};

/// The frame size limit that most clients use.
const FRAME_MAX: u32 = 1 << 20;
/// The initial credit in chunks that most clients use.
const CREDIT: u16 = 10;
/// The length of a Publish frame without its entries.
pub(super) const HEAD_LEN: usize = 13;

#[derive(Default)]
pub(super) struct Client {
    input: BytesMut,
    /// The number of messages sent so far, which is also the last publishing id.
    sent: u64,
    /// Whether the publisher tracks confirms. Otherwise they are read and ignored.
    has_window: bool,
    /// The messages of the latest Deliver frame that are not consumed yet.
    chunk: Chunk,
}

impl Client {
    async fn open(uri: &Uri, options: &Options) -> Result<(Connection, Self), Error> {
        let mut connection = connect(uri, options.stall()).await?;
        let mut client = Self::default();
        let mut frames = BytesMut::new();
        client::log_in(&mut frames, &uri.user, &uri.password);
        // RabbitMQ accepts the login frames only one by one, so each answer is awaited.
        for answer in [key::PEER_PROPERTIES, key::SASL_HANDSHAKE, key::TUNE] {
            let len = 4 + Reader(&frames).u32()? as usize;
            connection
                .socket
                .output
                .extend_from_slice(&frames.split_to(len));
            client.wait(&mut connection, answer).await?;
        }
        client::open(&mut connection.socket.output, FRAME_MAX, &uri.vhost);
        client.wait(&mut connection, key::OPEN).await?;
        Ok((connection, client))
    }

    /// Connects, and declares a publisher on `stream`. Also returns the template for its messages:
    /// one encoded entry, preceded by room for its publishing id.
    pub(super) async fn sender(
        uri: &Uri,
        options: &Options,
        stream: &str,
    ) -> Result<(Connection, Template, Self), Error> {
        let (mut connection, mut client) = Self::open(uri, options).await?;
        client::request(&mut connection.socket.output, key::DECLARE_PUBLISHER)
            .u8(0)
            .str("")
            .str(stream);
        client.wait(&mut connection, key::DECLARE_PUBLISHER).await?;
        let entry = [&[0; 8][..], &client::entry(&filler(options.size))].concat();
        let template = Template::of(&entry, entry.len() - options.size, options.size);
        Ok((
            connection,
            template,
            Self {
                has_window: options.confirm > 0,
                ..client
            },
        ))
    }

    /// Connects, and subscribes to the stream with this index: from its start with `--drain`, and
    /// else from its end.
    pub(super) async fn receiver(
        uri: &Uri,
        options: &Options,
        stream: u32,
    ) -> Result<(Connection, Self), Error> {
        let (mut connection, mut client) = Self::open(uri, options).await?;
        let start = if options.drain {
            At::First(true)
        } else {
            At::Next(true)
        };
        client::subscribe(
            &mut connection.socket.output,
            0,
            &options.queue_name(stream),
            (start, 0),
            &[],
        );
        client.wait(&mut connection, key::SUBSCRIBE).await?;
        client::credit(&mut connection.socket.output, 0, CREDIT);
        Ok((connection, client))
    }

    /// Writes the next publishing id into `entry`, which was just copied from the template.
    pub(super) fn number(&mut self, entry: &mut [u8]) {
        self.sent += 1;
        entry[..8].copy_from_slice(&self.sent.to_be_bytes());
    }

    /// Completes a Publish frame by writing its head into the first [`HEAD_LEN`] bytes of `frame`.
    /// The rest of `frame` holds `count` entries.
    pub(super) fn enclose(frame: &mut [u8], count: u64) {
        let mut head = BytesMut::new();
        Writer::new(&mut head, key::PUBLISH, 1)
            .u8(0)
            .u32(count as u32)
            .following = frame.len() - HEAD_LEN;
        frame[..HEAD_LEN].copy_from_slice(&head);
    }

    /// Calls `confirm` with the publishing id of each message that the socket has read a confirm or
    /// an error for, and with whether the message was accepted.
    pub(super) fn read(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(frame) = self.next(socket)? {
            let Incoming::Outcomes(_, outcomes) = frame else {
                return Err(unexpected("a frame that is no confirm"));
            };
            let mut wanted = outcomes.into_iter().filter(|_| self.has_window);
            wanted.try_for_each(|(id, code)| confirm(id, code == Code::Ok as u16))?;
        }
        Ok(())
    }

    /// Passes the next message's body to `on_body`. Returns false if none has arrived.
    pub(super) fn next_delivery(
        &mut self,
        socket: &mut Socket,
        mut on_body: impl FnMut(&[u8]),
    ) -> Result<bool, Error> {
        while !self
            .chunk
            .next(|_, message| on_body(client::body(message).unwrap_or_default()))
        {
            let Some(frame) = self.next(socket)? else {
                return Ok(false);
            };
            let Incoming::Chunk(chunk) = frame else {
                return Err(unexpected("a frame that is no chunk"));
            };
            client::credit(&mut socket.output, 0, 1);
            self.chunk = chunk;
        }
        Ok(true)
    }

    pub(super) async fn close(&mut self, connection: &mut Connection) -> Result<(), Error> {
        client::request(&mut connection.socket.output, key::CLOSE)
            .u16(Code::Ok as u16)
            .str("OK");
        self.wait(connection, key::CLOSE).await
    }

    /// Writes pending output, and skips frames until the response with the key `wanted` arrives, or
    /// Tune if `wanted` is its key.
    async fn wait(&mut self, connection: &mut Connection, wanted: u16) -> Result<(), Error> {
        let Connection {
            socket,
            call_timeout,
            ..
        } = connection;
        let answer = async {
            loop {
                match self.next(socket)? {
                    Some(Incoming::Tune) if wanted == key::TUNE => return Ok(()),
                    Some(Incoming::Response(key, ..)) if key == wanted => return Ok(()),
                    Some(_) => {}
                    None => socket.turn().await?,
                }
            }
        };
        timeout(*call_timeout, answer)
            .await
            .map_err(|_| socket.silent(*call_timeout))?
    }

    /// The next frame, if all of it has been read. Fails if the frame is an error response, a
    /// Close, or the notice that the stream is no longer available.
    fn next(&mut self, socket: &mut Socket) -> Result<Option<Incoming>, Error> {
        self.input
            .extend_from_slice(socket.take(socket.unparsed().len()).unwrap_or_default());
        match Incoming::take(&mut self.input)? {
            Some(Incoming::Response(_, code, _)) if code != Code::Ok as u16 => {
                Err(Error::Answered {
                    packet: "a request",
                    code: code as u8,
                })
            }
            Some(Incoming::Close(_, reason)) => Err(Error::Ended {
                what: "connection",
                reason,
            }),
            Some(Incoming::MetadataUpdate(name)) => Err(Error::Ended {
                what: "use of a stream",
                reason: name,
            }),
            frame => Ok(frame),
        }
    }
}
