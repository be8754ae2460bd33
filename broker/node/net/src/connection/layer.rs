//! The layers between a client's socket and its protocol, such as TLS. Plain TCP has none, and so
//! no copy and no indirect call.

use std::io::{self, IoSlice};
use std::rc::Rc;

use bytes::{BufMut as _, BytesMut};
use futures_util::FutureExt as _;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;
use warren_model::output::Output;
use warren_session::session::Session;
use warren_session::session::describe::ConnectionInfo;

/// Maximum number of slices in one vectored write.
pub(super) const SLICES: usize = 64;
/// The most consecutive reads of a layer that yield no data. The second one finds the socket empty,
/// unless it is flooded.
pub(super) const EMPTY_READS_MAX: usize = 2;

/// Transforms the bytes of one connection. Like a socket that does not block, it fails with
/// `WouldBlock` if it must wait.
pub trait Layer {
    /// Reads from below, and appends all that it can decode to `input`: nothing wakes the
    /// connection for bytes that a layer holds back. Returns how many bytes it has appended; 0 at
    /// the end of the input.
    fn read(&mut self, below: Stack<'_>, input: &mut BytesMut) -> io::Result<usize>;

    /// Writes its own pending bytes and a first part of `output`, which may be empty. Returns the
    /// length of that part only when the operating system has all of its encoding, because a
    /// delivery counts as sent by these bytes. Until then, each call has an output that begins with
    /// the same bytes. Returns 0 if neither it nor a layer below has anything to write.
    fn write(&mut self, below: Stack<'_>, output: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Says goodbye to the client, if the socket accepts that at once.
    fn close(&mut self, below: Stack<'_>);

    /// Prepares the session of a new connection.
    fn on_accepted(&self, _session: &mut Session) {}

    /// Tells the session what the layer has learned from its reads.
    fn report(&mut self, _session: &mut Session) {}

    /// Adds to the connection's listing.
    fn describe(&self, _connection: &mut ConnectionInfo) {}
}

/// Makes a layer for a new connection.
pub type NewLayer = Box<dyn Fn() -> io::Result<Box<dyn Layer>> + Send + Sync>;

/// A socket and some layers on it, the lowest first.
pub struct Stack<'a>(
    pub(super) &'a TcpStream,
    pub(super) &'a mut [Box<dyn Layer>],
);

impl Stack<'_> {
    /// As [`Layer::read`]. The bare socket makes room for `len` bytes, and reads at most `len_max`.
    pub fn read(&mut self, input: &mut BytesMut, len: usize, len_max: usize) -> io::Result<usize> {
        if let Some((top, below)) = self.1.split_last_mut() {
            return top.read(Stack(self.0, below), input);
        }
        input.reserve(len);
        self.0.try_read_buf(&mut input.limit(len_max))
    }

    /// As [`Layer::write`].
    pub fn write(&mut self, output: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.1.split_last_mut() {
            Some((top, below)) => top.write(Stack(self.0, below), output),
            None if output.is_empty() => Ok(0),
            None => match self.0.try_write_vectored(output)? {
                0 => Err(io::ErrorKind::WriteZero.into()),
                written => Ok(written),
            },
        }
    }
}

/// A client's socket with all its layers, the lowest first.
pub(super) struct Layered {
    pub(super) stream: Rc<TcpStream>,
    pub(super) layers: Vec<Box<dyn Layer>>,
}

impl Layered {
    /// What the runtime knows of the socket's input; `None` if a read has found it empty since the
    /// last arrival.
    pub(super) fn readiness(&self) -> Option<io::Result<Ready>> {
        self.stream.ready(Interest::READABLE).now_or_never()
    }

    pub(super) fn read(
        &mut self,
        input: &mut BytesMut,
        len: usize,
        len_max: usize,
    ) -> io::Result<usize> {
        Stack(&self.stream, &mut self.layers).read(input, len, len_max)
    }

    pub(super) fn write(&mut self, output: &Output) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let count = output.chunks(&mut slices);
        Stack(&self.stream, &mut self.layers).write(&slices[..count])
    }

    /// Closes the layers from the top down.
    pub(super) fn close(&mut self) {
        let mut open = &mut self.layers[..];
        while let Some((top, below)) = open.split_last_mut() {
            top.close(Stack(&self.stream, below));
            open = below;
        }
    }
}
