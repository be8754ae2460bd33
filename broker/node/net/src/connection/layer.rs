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
pub(super) const WRITE_SLICES_MAX: usize = 64;
/// How many times in a row a layer reads from below without getting data for the protocol, before
/// it returns `WouldBlock`. The second read finds the socket empty, unless the client floods it.
pub(super) const EMPTY_READS_MAX: usize = 2;

/// Transforms the bytes of one connection, as TLS and WebSocket do. Like a non-blocking socket, a
/// layer fails with `WouldBlock` if it must wait.
pub trait Layer {
    /// Reads from the layer or socket `below`, and appends all that can be decoded to `input`. A
    /// layer must not hold decodable bytes back, because nothing would wake the connection for
    /// them. Returns how many bytes were appended; 0 at the end of the input.
    ///
    /// # Errors
    /// `WouldBlock` if there is nothing to append yet. Any other error ends the input, except for
    /// `Interrupted`.
    fn read(&mut self, below: LayerStack<'_>, input: &mut BytesMut) -> io::Result<usize>;

    /// Writes the layer's own pending bytes and a prefix of `output`, which may be empty.
    ///
    /// Returns the length of that prefix only once the operating system has accepted all of its
    /// encoded form, because the session counts a delivery as sent by this length. Until then, the
    /// caller passes an `output` that begins with the same bytes. Returns 0 if neither this layer
    /// nor one below has anything to write.
    ///
    /// # Errors
    /// `WouldBlock` if the socket is full. Any other error ends the output, except for
    /// `Interrupted`.
    fn write(&mut self, below: LayerStack<'_>, output: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Sends the layer's closing message, such as TLS's `close_notify`, if the socket accepts it at
    /// once.
    fn close(&mut self, below: LayerStack<'_>);

    /// Prepares the session of a new connection.
    fn on_accepted(&self, _session: &mut Session) {}

    /// Tells the session what the layer has learned from its reads, such as the result of a
    /// handshake.
    fn update_session(&mut self, _session: &mut Session) {}

    /// Adds what the layer knows to the connection's entry in listings.
    fn describe(&self, _connection: &mut ConnectionInfo) {}
}

/// Makes a layer for a new connection.
pub type LayerFactory = Box<dyn Fn() -> io::Result<Box<dyn Layer>> + Send + Sync>;

/// A socket and some layers on it. A layer gets the part of the stack that is below it.
pub struct LayerStack<'a> {
    socket: &'a TcpStream,
    /// The lowest layer is first.
    layers: &'a mut [Box<dyn Layer>],
}

impl<'a> LayerStack<'a> {
    pub(super) fn new(socket: &'a TcpStream, layers: &'a mut [Box<dyn Layer>]) -> Self {
        Self { socket, layers }
    }

    /// Reads through the top layer into `input`, and returns the number of new bytes; 0 at the end
    /// of the input. Without layers, makes room for `len` bytes and reads at most `len_max`.
    ///
    /// # Errors
    /// `WouldBlock` if nothing has arrived, or the error of the socket or a layer.
    pub fn read(&mut self, input: &mut BytesMut, len: usize, len_max: usize) -> io::Result<usize> {
        if let Some((top, below)) = self.layers.split_last_mut() {
            return top.read(LayerStack::new(self.socket, below), input);
        }
        input.reserve(len);
        self.socket.try_read_buf(&mut input.limit(len_max))
    }

    /// Writes a first part of `output` through the top layer, and returns its length, by the rules
    /// of [`Layer::write`].
    ///
    /// # Errors
    /// `WouldBlock` if the socket is full, or the error of the socket or a layer.
    pub fn write(&mut self, output: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some((top, below)) = self.layers.split_last_mut() {
            return top.write(LayerStack::new(self.socket, below), output);
        }
        if output.is_empty() {
            return Ok(0);
        }
        match self.socket.try_write_vectored(output)? {
            0 => Err(io::ErrorKind::WriteZero.into()),
            written => Ok(written),
        }
    }
}

/// A client's socket with all its layers, the lowest first.
pub(super) struct LayeredSocket {
    pub(super) stream: Rc<TcpStream>,
    pub(super) layers: Vec<Box<dyn Layer>>,
}

impl LayeredSocket {
    /// The socket's read readiness as the runtime knows it, without waiting. `None` if nothing has
    /// arrived since a read last found the socket empty.
    pub(super) fn read_readiness(&self) -> Option<io::Result<Ready>> {
        self.stream.ready(Interest::READABLE).now_or_never()
    }

    /// Reads through all layers into `input`, with the arguments and results of
    /// [`LayerStack::read`].
    pub(super) fn read(
        &mut self,
        input: &mut BytesMut,
        len: usize,
        len_max: usize,
    ) -> io::Result<usize> {
        LayerStack::new(&self.stream, &mut self.layers).read(input, len, len_max)
    }

    /// Writes a first part of `output` through all layers, and returns its length.
    pub(super) fn write(&mut self, output: &Output) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); WRITE_SLICES_MAX];
        let count = output.fill_io_slices(&mut slices);
        LayerStack::new(&self.stream, &mut self.layers).write(&slices[..count])
    }

    /// Closes the layers from the top down.
    pub(super) fn close(&mut self) {
        let mut open_layers = &mut self.layers[..];
        while let Some((top, below)) = open_layers.split_last_mut() {
            top.close(LayerStack::new(&self.stream, below));
            open_layers = below;
        }
    }

    /// Closes the sending half of the TCP connection.
    pub(super) fn shut_down_output(&self) {
        // This fails if the client is gone, which the next read reports.
        let _ = socket2::SockRef::from(&*self.stream).shutdown(std::net::Shutdown::Write);
    }
}

/// Whether a read or write that has failed with `error` can be tried again.
pub(super) fn is_retryable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}
