//! A socket's output buffer: small writes are coalesced, large bodies are passed through without
//! copying.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};
use warren_proto::buffer::Append;

/// Pieces of a body at least this long are not copied. For shorter pieces, a copy is cheaper than
/// one more slice in a write.
pub const ZERO_COPY_BYTES_MIN: usize = 4096;

/// Maximum capacity that the tail buffer keeps once it is drained. A buffer that grew beyond it in
/// a burst is freed.
const RETAINED_CAPACITY_MAX: usize = 64 * 1024;

/// A destination for encoded bytes.
pub trait Sink {
    /// A buffer to append to.
    fn buffer(&mut self) -> &mut BytesMut;

    /// Appends bytes that may be shared instead of copied.
    fn append_shared(&mut self, bytes: Bytes);
}

impl Sink for BytesMut {
    #[inline]
    fn buffer(&mut self) -> &mut BytesMut {
        self
    }

    #[inline]
    fn append_shared(&mut self, bytes: Bytes) {
        self.put_slice(&bytes);
    }
}

/// The bytes to write to a socket, in order. The buffer has no size limit: its owner watches
/// [`Output::len`].
///
/// ```text
/// chunks: [small bytes, frozen] [body] [small bytes, frozen] [body] ...   tail: small bytes, still growing
/// ```
#[derive(Debug, Default)]
pub struct Output {
    /// The buffers to write before `tail`. No chunk is empty.
    chunks: VecDeque<Bytes>,
    /// Bytes in `chunks`.
    bytes_in_chunks: usize,
    /// The buffer that collects small writes. It is written after all of `chunks`.
    tail: BytesMut,
}

impl Output {
    /// Creates an empty buffer.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of bytes not yet written.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes_in_chunks + self.tail.len()
    }

    /// Whether all bytes have been written.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes_in_chunks == 0 && self.tail.is_empty()
    }

    /// Appends a copy of `bytes` to the output.
    #[inline]
    pub fn put_slice(&mut self, bytes: &[u8]) {
        self.tail.put_slice(bytes);
    }

    /// Fills `slices` with the next chunks to write, and returns how many it filled.
    pub fn fill_io_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self.chunks.iter().map(|chunk| &chunk[..]);
        let tail = (!self.tail.is_empty()).then_some(&self.tail[..]);

        let mut filled = 0;
        for (slice, chunk) in slices.iter_mut().zip(chunks.chain(tail)) {
            *slice = IoSlice::new(chunk);
            filled += 1;
        }
        filled
    }

    /// Removes the first `written` bytes, which the socket has accepted.
    ///
    /// # Panics
    ///
    /// If fewer bytes are buffered.
    pub fn advance(&mut self, mut written: usize) {
        assert!(
            written <= self.len(),
            "{written} bytes written of {}",
            self.len()
        );

        while let Some(chunk) = self.chunks.front_mut() {
            if written < chunk.len() {
                chunk.advance(written);
                self.bytes_in_chunks -= written;
                return;
            }
            written -= chunk.len();
            self.bytes_in_chunks -= chunk.len();
            self.chunks.pop_front();
        }

        assert_eq!(
            self.bytes_in_chunks, 0,
            "no chunk is left, so none is counted"
        );
        if written == self.tail.len() {
            self.clear_tail();
        } else {
            self.tail.advance(written);
        }
    }

    /// Discards all buffered bytes.
    pub fn clear(&mut self) {
        self.chunks.clear();
        self.bytes_in_chunks = 0;
        self.clear_tail();
    }

    /// Empties the tail buffer. Unlike advancing past the written bytes, this makes their space
    /// reusable at once.
    fn clear_tail(&mut self) {
        if self.tail.capacity() > RETAINED_CAPACITY_MAX {
            self.tail = BytesMut::new();
        } else {
            self.tail.clear();
        }
    }
}

impl Sink for Output {
    #[inline]
    fn buffer(&mut self) -> &mut BytesMut {
        &mut self.tail
    }

    #[inline]
    fn append_shared(&mut self, bytes: Bytes) {
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            self.tail.put_slice(&bytes);
            return;
        }

        // The small writes so far must reach the socket before the shared bytes.
        if !self.tail.is_empty() {
            let small_writes = self.tail.split().freeze();
            self.bytes_in_chunks += small_writes.len();
            self.chunks.push_back(small_writes);
        }
        self.bytes_in_chunks += bytes.len();
        self.chunks.push_back(bytes);
    }
}
