//! Publishers and consumers that speak the stream protocol. All messages of one write batch go into
//! a single Publish frame. An *entry* is one message in that frame, and a *chunk* is the messages
//! of one Deliver frame.

use bytes::BytesMut;
use tokio::time::timeout;
use warren_client::{Connection, Socket};
use warren_proto::queue::stream_from::At;
use warren_stream::client::{self, BrokerFrame, Chunk};
use warren_stream::codec::{FieldReader, FrameWriter, ResponseCode, key};

use crate::template::{PublishTemplate, body_filler};
use crate::{Error, Options, connection::open_socket, unexpected_from_server, uri::Uri};

/// The frame size limit that most clients use.
const FRAME_MAX: u32 = 1 << 20;
/// The initial credit in chunks that most clients use.
const INITIAL_CHUNK_CREDIT: u16 = 10;
/// The length of a Publish frame without its entries.
pub(super) const PUBLISH_HEADER_BYTES: usize = 13;

/// The protocol state of a publisher or consumer of the stream protocol.
#[derive(Default)]
pub(super) struct Client {
    input: BytesMut,
    /// The number of messages sent so far, which is also the last publishing id.
    last_publishing_id: u64,
    /// Whether the publisher tracks confirms. Otherwise they are read and ignored.
    tracks_confirms: bool,
    /// The messages of the latest Deliver frame that are not consumed yet.
    current_chunk: Chunk,
}

impl Client {
    /// Connects, logs in, and opens the URI's vhost.
    async fn open(uri: &Uri, options: &Options) -> Result<(Connection, Self), Error> {
        let mut connection = open_socket(uri, options.stall_timeout()).await?;
        let mut client = Self::default();
        let mut frames = BytesMut::new();
        client::put_login_requests(&mut frames, &uri.user, &uri.password);
        // RabbitMQ accepts the login frames only one by one, so each answer is awaited.
        for answer in [key::PEER_PROPERTIES, key::SASL_HANDSHAKE, key::TUNE] {
            let len = 4 + FieldReader(&frames).read_u32()? as usize;
            connection
                .socket
                .output
                .extend_from_slice(&frames.split_to(len));
            client.wait_for_response(&mut connection, answer).await?;
        }
        client::put_tune_and_open(&mut connection.socket.output, FRAME_MAX, &uri.vhost);
        client.wait_for_response(&mut connection, key::OPEN).await?;
        Ok((connection, client))
    }

    /// Connects, and declares a publisher on `stream`. Also returns the template for its messages:
    /// one encoded entry, preceded by room for its publishing id.
    pub(super) async fn open_publisher(
        uri: &Uri,
        options: &Options,
        stream: &str,
    ) -> Result<(Connection, PublishTemplate, Self), Error> {
        let (mut connection, mut client) = Self::open(uri, options).await?;
        client::begin_request(&mut connection.socket.output, key::DECLARE_PUBLISHER)
            .put_u8(0)
            .put_string("")
            .put_string(stream);
        client
            .wait_for_response(&mut connection, key::DECLARE_PUBLISHER)
            .await?;
        let entry = [
            &[0; 8][..],
            &client::encode_entry(&body_filler(options.size)),
        ]
        .concat();
        let template =
            PublishTemplate::from_frames(&entry, entry.len() - options.size, options.size);
        client.tracks_confirms = options.confirm > 0;
        Ok((connection, template, client))
    }

    /// Connects, and subscribes to the stream with this index: from its start with `--drain`, and
    /// else from its end.
    pub(super) async fn open_consumer(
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
        client::put_subscribe(
            &mut connection.socket.output,
            0,
            &options.queue_name(stream),
            (start, 0),
            &[],
        );
        client
            .wait_for_response(&mut connection, key::SUBSCRIBE)
            .await?;
        client::put_credit(&mut connection.socket.output, 0, INITIAL_CHUNK_CREDIT);
        Ok((connection, client))
    }

    /// Writes the next publishing id into `entry`, which was just copied from the template.
    pub(super) fn assign_id(&mut self, entry: &mut [u8]) {
        self.last_publishing_id += 1;
        entry[..8].copy_from_slice(&self.last_publishing_id.to_be_bytes());
    }

    /// Completes a Publish frame by writing its head into the first [`PUBLISH_HEADER_BYTES`] bytes
    /// of `frame`. The rest of `frame` holds `count` entries.
    pub(super) fn write_publish_header(frame: &mut [u8], count: u64) {
        let mut head = BytesMut::new();
        FrameWriter::new(&mut head, key::PUBLISH, 1)
            .put_u8(0)
            .put_u32(count as u32)
            .trailing_payload_bytes = frame.len() - PUBLISH_HEADER_BYTES;
        frame[..PUBLISH_HEADER_BYTES].copy_from_slice(&head);
    }

    /// Calls `confirm` with the publishing id of each message that the socket has read a confirm or
    /// an error for, and with whether the message was accepted.
    pub(super) fn read_confirms(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(frame) = self.next_frame(socket)? {
            let BrokerFrame::PublishOutcomes(_, outcomes) = frame else {
                return Err(unexpected_from_server("a frame that is no confirm"));
            };
            if self.tracks_confirms {
                for (id, code) in outcomes {
                    confirm(id, code == ResponseCode::Ok as u16)?;
                }
            }
        }
        Ok(())
    }

    /// Passes the next message's body to `on_body`. Returns false if none has arrived.
    pub(super) fn next_delivery(
        &mut self,
        socket: &mut Socket,
        mut on_body: impl FnMut(&[u8]),
    ) -> Result<bool, Error> {
        while !self.current_chunk.take_next_message(|_, message| {
            on_body(client::message_body(message).unwrap_or_default())
        }) {
            let Some(frame) = self.next_frame(socket)? else {
                return Ok(false);
            };
            let BrokerFrame::Chunk(chunk) = frame else {
                return Err(unexpected_from_server("a frame that is no chunk"));
            };
            client::put_credit(&mut socket.output, 0, 1);
            self.current_chunk = chunk;
        }
        Ok(true)
    }

    pub(super) async fn close(&mut self, connection: &mut Connection) -> Result<(), Error> {
        client::begin_request(&mut connection.socket.output, key::CLOSE)
            .put_u16(ResponseCode::Ok as u16)
            .put_string("OK");
        self.wait_for_response(connection, key::CLOSE).await
    }

    /// Writes pending output, and skips frames until the response with `expected_key` arrives. If
    /// that is the key of Tune, which is no response, it waits for the server's Tune.
    async fn wait_for_response(
        &mut self,
        connection: &mut Connection,
        expected_key: u16,
    ) -> Result<(), Error> {
        let Connection {
            socket,
            reply_timeout,
            ..
        } = connection;
        let answer = async {
            loop {
                match self.next_frame(socket)? {
                    Some(BrokerFrame::Tune) if expected_key == key::TUNE => return Ok(()),
                    Some(BrokerFrame::Response(key, ..)) if key == expected_key => return Ok(()),
                    Some(_) => {}
                    None => socket.write_and_read().await?,
                }
            }
        };
        timeout(*reply_timeout, answer)
            .await
            .map_err(|_| socket.timeout_error(*reply_timeout))?
    }

    /// The next frame, if all of it has been read. Fails if the frame is an error response, a
    /// Close, or the notice that the stream is no longer available.
    fn next_frame(&mut self, socket: &mut Socket) -> Result<Option<BrokerFrame>, Error> {
        self.input.extend_from_slice(
            socket
                .take_input(socket.unparsed_input().len())
                .unwrap_or_default(),
        );
        match BrokerFrame::take_from_input(&mut self.input)? {
            Some(BrokerFrame::Response(_, code, _)) if code != ResponseCode::Ok as u16 => {
                Err(Error::Answered {
                    packet: "a request",
                    code: code as u8,
                })
            }
            Some(BrokerFrame::Close(_, reason)) => Err(Error::Ended {
                what: "connection",
                reason,
            }),
            Some(BrokerFrame::MetadataUpdate(name)) => Err(Error::Ended {
                what: "use of a stream",
                reason: name,
            }),
            frame => Ok(frame),
        }
    }
}
