//! A client of the stream protocol that panics on anything unexpected. A message's body is its
//! publishing id, as text.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
pub use warren_stream::client::{self, At, Incoming};
pub use warren_stream::codec::{Code, Reader, Writer, key};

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
    pub early: VecDeque<Incoming>,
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
        client::log_in(&mut client.out, user, password);
        loop {
            match client.receive().expect("the node answers") {
                Incoming::Tune => client::open(&mut client.out, 0, "/"),
                Incoming::Response(_, code, _) if code != Code::Ok as u16 => return Err(code),
                Incoming::Response(key::OPEN, ..) => return Ok(client),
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
    pub fn receive(&mut self) -> Option<Incoming> {
        self.flush();
        loop {
            if let Some(frame) = Incoming::take(&mut self.input).expect("the frames are valid") {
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
    pub fn expect(&mut self, wanted: impl Fn(&Incoming) -> bool) -> Incoming {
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
        match self.expect(|frame| matches!(frame, Incoming::Response(..))) {
            Incoming::Response(_, code, fields) => (code, fields),
            _ => unreachable!("it is a response"),
        }
    }

    /// Sends a request, and waits for a response with this code. Returns its further fields.
    #[track_caller]
    pub fn call(
        &mut self,
        key: u16,
        code: Code,
        fields: impl for<'a, 'b> FnOnce(&'a mut Writer<'b>) -> &'a mut Writer<'b>,
    ) -> Bytes {
        fields(&mut client::request(&mut self.out, key));
        let (given, fields) = self.response();
        assert_eq!(given, code as u16, "the code for the request {key:#x}");
        fields
    }

    #[track_caller]
    pub fn create(&mut self, stream: &str) {
        self.call(key::CREATE, Code::Ok, |request| request.str(stream).u32(0));
    }

    #[track_caller]
    pub fn declare_publisher(&mut self, name: &str, stream: &str) {
        self.call(key::DECLARE_PUBLISHER, Code::Ok, |request| {
            request.u8(0).str(name).str(stream)
        });
    }

    /// What QueryOffset or QueryPublisherSequence finds.
    #[track_caller]
    pub fn query(&mut self, key: u16, name: &str, stream: &str) -> u64 {
        Reader(&self.call(key, Code::Ok, |request| request.str(name).str(stream)))
            .u64()
            .expect("a number")
    }

    /// Sends these messages without waiting for their confirms.
    #[track_caller]
    pub fn send(&mut self, ids: Range<u64>) {
        for first in ids.clone().step_by(FRAME_LEN as usize) {
            let part = first..ids.end.min(first + FRAME_LEN);
            client::publish(
                &mut self.out,
                0,
                part.map(|id| (id, client::entry(id.to_string().as_bytes()))),
            );
        }
        self.flush();
    }

    /// Expects these confirms next, and may take later ones with them. Returns the id after the
    /// last one.
    #[track_caller]
    pub fn await_confirms(&mut self, mut ids: Range<u64>) -> u64 {
        while !ids.is_empty() {
            if let Incoming::Outcomes(_, outcomes) =
                self.expect(|frame| matches!(frame, Incoming::Outcomes(..)))
            {
                for outcome in outcomes {
                    assert_eq!(outcome, (ids.start, Code::Ok as u16));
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
        client::subscribe(&mut self.out, 0, stream, (start, 10), properties);
        assert_eq!(self.response().0, Code::Ok as u16);
    }

    /// Expects the messages with these ids next, each at the offset of that number, and may take
    /// later ones with them. Returns the offset after the last one.
    #[track_caller]
    pub fn read(&mut self, mut offsets: Range<u64>) -> u64 {
        while !offsets.is_empty() {
            if let Incoming::Chunk(mut chunk) =
                self.expect(|frame| matches!(frame, Incoming::Chunk(_)))
            {
                client::credit(&mut self.out, 0, 1);
                while chunk.next(|offset, message| {
                    // A message from an AMQP client has further sections before its body.
                    let id = client::body(message)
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
        match self.expect(|frame| matches!(frame, Incoming::ConsumerUpdate { .. })) {
            Incoming::ConsumerUpdate {
                correlation,
                is_active,
                ..
            } if is_active == wanted => correlation,
            other => panic!("{other:?}"),
        }
    }
}
