//! A STOMP client that sends any bytes, and panics on anything unexpected.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use bytes::BytesMut;
use warren_stomp::codec::Decoder;
pub use warren_stomp::codec::Frame;

use crate::amqp::PATIENCE;

/// A connection. Dropping it closes the socket without DISCONNECT.
pub struct Client {
    pub stream: TcpStream,
    input: BytesMut,
    decoder: Decoder,
    /// The frames that have arrived while the client waited for another command.
    pub early: Vec<Frame>,
}

/// Encodes a frame that is written in one line: `SEND  destination:q  receipt:1 | body`, with two
/// spaces before each header.
pub fn encode(line: &str) -> Vec<u8> {
    let (head, body) = line.split_once(" | ").unwrap_or((line, ""));
    format!("{}\n\n{body}\0", head.replace("  ", "\n")).into()
}

impl Client {
    /// A client that has sent nothing yet.
    #[track_caller]
    pub fn dial(address: &str) -> Self {
        let stream = TcpStream::connect(address).expect("the node listens");
        stream
            .set_read_timeout(Some(PATIENCE))
            .and_then(|()| stream.set_nodelay(true))
            .expect("the socket is open");
        Self {
            stream,
            input: BytesMut::new(),
            decoder: Decoder::default(),
            early: Vec::new(),
        }
    }

    /// Logs in with version 1.2, as the default user.
    #[track_caller]
    pub fn connect(address: &str, vhost: &str) -> Self {
        let mut client = Self::dial(address);
        client.send(&format!("CONNECT  accept-version:1.2  host:{vhost}"));
        client.expect("CONNECTED");
        client
    }

    /// Sends a frame: see [`encode`].
    #[track_caller]
    pub fn send(&mut self, line: &str) {
        self.stream
            .write_all(&encode(line))
            .expect("the connection is open");
    }

    /// Sends a frame without a body, and waits for its receipt.
    #[track_caller]
    pub fn call(&mut self, line: &str) {
        self.send(&format!("{line}  receipt:call"));
        assert_eq!(self.expect("RECEIPT").header("receipt-id"), Some("call"));
    }

    /// The next frame from the socket; `None` once that is closed.
    #[track_caller]
    pub fn receive(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self
                .decoder
                .decode(&mut self.input, usize::MAX)
                .expect("the frames are valid")
            {
                return Some(frame);
            }
            let mut buffer = [0; 16 << 10];
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(len) => self.input.extend_from_slice(&buffer[..len]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("{error} after {:?}", self.early),
            }
        }
    }

    /// The next frame with this command.
    #[track_caller]
    pub fn expect(&mut self, command: &str) -> Frame {
        loop {
            if let Some(at) = self
                .early
                .iter()
                .position(|frame| frame.command() == command)
            {
                return self.early.remove(at);
            }
            match self.receive() {
                Some(frame) if frame.command() != "ERROR" || command == "ERROR" => {
                    self.early.push(frame)
                }
                other => panic!("{other:?} instead of {command}, after {:?}", self.early),
            }
        }
    }
}
