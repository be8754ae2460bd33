//! A client of the stream protocol that panics on anything unexpected. A message's body is its
//! publishing id, as text.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
pub use warren_stream::client::{self, At, BrokerFrame};
pub use warren_stream::codec::{FieldReader, FrameWriter, ResponseCode, key};

use crate::cluster::PATIENCE;

/// The most messages in a Publish frame.
const FRAME_LEN: u64 = 1_000;

/// A connection with at most one publisher and one subscription, which have the id 0. Dropping it
/// closes the socket.
pub struct Client {
    socket: TcpStream,
    input: BytesMut,
    /// The frames that are sent before the client waits next.
    pub out: BytesMut,
    /// The frames that have arrived while the client waited for another kind.
    pub early: VecDeque<BrokerFrame>,
}

impl Client {
    /// Opens the virtual host `/` as guest.
    #[track_caller]
    pub fn connect(address: &str) -> Self {
        Self::try_connect(address, ("guest", "guest")).expect("the client is let in")
    }

    /// The error is the code of the refusal.
    #[track_caller]
    pub fn try_connect(address: &str, (user, password): (&str, &str)) -> Result<Self, u16> {
        let socket = TcpStream::connect(address).expect("the node listens");
        socket
            .set_read_timeout(Some(PATIENCE))
            .and_then(|()| socket.set_nodelay(true))
            .expect("the socket is open");
        let mut client = Self {
            socket,
            input: BytesMut::new(),
            out: BytesMut::new(),
            early: VecDeque::new(),
        };
        client::put_login_requests(&mut client.out, user, password);
        loop {
            match client.receive().expect("the node answers") {
                BrokerFrame::Tune => client::put_tune_and_open(&mut client.out, 0, "/"),
                BrokerFrame::Response(_, code, _) if code != ResponseCode::Ok as u16 => {
                    return Err(code);
                }
                BrokerFrame::Response(key::OPEN, ..) => return Ok(client),
                _ => {}
            }
        }
    }

    #[track_caller]
    pub fn flush(&mut self) {
        self.socket
            .write_all(&self.out.split())
            .expect("the connection is open");
    }

    /// The next frame from the socket; `None` once that is closed.
    #[track_caller]
    pub fn receive(&mut self) -> Option<BrokerFrame> {
        self.flush();
        loop {
            if let Some(frame) =
                BrokerFrame::take_from_input(&mut self.input).expect("the frames are valid")
            {
                return Some(frame);
            }
            let mut buffer = [0; 64 << 10];
            match self.socket.read(&mut buffer) {
                Ok(0) => return None,
                Ok(len) => self.input.extend_from_slice(&buffer[..len]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("no frame comes after {:?}: {error}", self.early.back()),
            }
        }
    }

    /// The first frame that is `wanted`.
    #[track_caller]
    pub fn expect(&mut self, wanted: impl Fn(&BrokerFrame) -> bool) -> BrokerFrame {
        self.flush();
        if let Some(frame) = self
            .early
            .iter()
            .position(&wanted)
            .and_then(|at| self.early.remove(at))
        {
            return frame;
        }
        loop {
            match self.receive() {
                Some(frame) if wanted(&frame) => return frame,
                Some(frame) => self.early.push_back(frame),
                None => panic!("the connection is closed after {:?}", self.early.back()),
            }
        }
    }

    /// The code and the further fields of the next response.
    #[track_caller]
    pub fn response(&mut self) -> (u16, Bytes) {
        match self.expect(|frame| matches!(frame, BrokerFrame::Response(..))) {
            BrokerFrame::Response(_, code, fields) => (code, fields),
            _ => unreachable!("it is a response"),
        }
    }

    /// Sends a request, and waits for a response with this code. Returns its further fields.
    #[track_caller]
    pub fn call(
        &mut self,
        key: u16,
        code: ResponseCode,
        fields: impl for<'a, 'b> FnOnce(&'a mut FrameWriter<'b>) -> &'a mut FrameWriter<'b>,
    ) -> Bytes {
        fields(&mut client::begin_request(&mut self.out, key));
        let (given, fields) = self.response();
        assert_eq!(given, code as u16, "the code for the request {key:#x}");
        fields
    }

    #[track_caller]
    pub fn create(&mut self, stream: &str) {
        self.call(key::CREATE, ResponseCode::Ok, |request| {
            request.put_string(stream).put_u32(0)
        });
    }

    #[track_caller]
    pub fn declare_publisher(&mut self, name: &str, stream: &str) {
        self.call(key::DECLARE_PUBLISHER, ResponseCode::Ok, |request| {
            request.put_u8(0).put_string(name).put_string(stream)
        });
    }

    /// What QueryOffset or QueryPublisherSequence finds.
    #[track_caller]
    pub fn query(&mut self, key: u16, name: &str, stream: &str) -> u64 {
        FieldReader(&self.call(key, ResponseCode::Ok, |request| {
            request.put_string(name).put_string(stream)
        }))
        .read_u64()
        .expect("a number")
    }

    /// Sends these messages without waiting for their confirms.
    #[track_caller]
    pub fn send(&mut self, ids: Range<u64>) {
        for first in ids.clone().step_by(FRAME_LEN as usize) {
            let part = first..ids.end.min(first + FRAME_LEN);
            client::put_publish(
                &mut self.out,
                0,
                part.map(|id| (id, client::encode_entry(id.to_string().as_bytes()))),
            );
        }
        self.flush();
    }

    /// Expects these confirms next, and may take later ones with them. Returns the id after the
    /// last one.
    #[track_caller]
    pub fn await_confirms(&mut self, mut ids: Range<u64>) -> u64 {
        while !ids.is_empty() {
            if let BrokerFrame::PublishOutcomes(_, outcomes) =
                self.expect(|frame| matches!(frame, BrokerFrame::PublishOutcomes(..)))
            {
                for outcome in outcomes {
                    assert_eq!(outcome, (ids.start, ResponseCode::Ok as u16));
                    ids.start += 1;
                }
            }
        }
        ids.start
    }

    #[track_caller]
    pub fn publish(&mut self, ids: Range<u64>) {
        self.send(ids.clone());
        self.await_confirms(ids);
    }

    #[track_caller]
    pub fn subscribe(&mut self, stream: &str, start: At, properties: &[(&str, &str)]) {
        client::put_subscribe(&mut self.out, 0, stream, (start, 10), properties);
        assert_eq!(self.response().0, ResponseCode::Ok as u16);
    }

    /// Expects the messages with these ids next, each at the offset of that number, and may take
    /// later ones with them. Returns the offset after the last one.
    #[track_caller]
    pub fn read(&mut self, mut offsets: Range<u64>) -> u64 {
        while !offsets.is_empty() {
            if let BrokerFrame::Chunk(mut chunk) =
                self.expect(|frame| matches!(frame, BrokerFrame::Chunk(_)))
            {
                client::put_credit(&mut self.out, 0, 1);
                while chunk.take_next_message(|offset, message| {
                    // A message from an AMQP client has further sections before its body.
                    let id = client::message_body(message)
                        .unwrap_or_else(|| &message[message.len() - offset.to_string().len()..]);
                    assert_eq!(
                        (
                            offset,
                            str::from_utf8(id).ok().and_then(|id| id.parse().ok())
                        ),
                        (offsets.start, Some(offset))
                    );
                    offsets.start += 1;
                }) {}
            }
        }
        offsets.start
    }

    /// Waits for ConsumerUpdate, which has to say this. Returns its correlation id.
    #[track_caller]
    pub fn await_update(&mut self, wanted: bool) -> u32 {
        match self.expect(|frame| matches!(frame, BrokerFrame::ConsumerUpdate { .. })) {
            BrokerFrame::ConsumerUpdate {
                correlation_id,
                is_active,
                ..
            } if is_active == wanted => correlation_id,
            other => panic!("{other:?}"),
        }
    }
}
