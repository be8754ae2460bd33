//! Response bodies. A large one is streamed while its handler writes it, so it is never in memory as a whole.
//!
//! Bodies are compressed for clients that accept gzip: lists shrink to less than a tenth.

use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::io::{self, Read as _, Write as _};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use futures_util::future::LocalBoxFuture;
use hyper::HeaderMap;
use hyper::body::{Frame, SizeHint};
use hyper::header::ACCEPT_ENCODING;

use super::answer::{Answer, Answered};
use super::permits::Permit;

/// Handlers stream large responses in chunks of about this size.
pub(super) const CHUNK_LEN: usize = 64 << 10;
/// The minimum body size for compression, in bytes.
const COMPRESSED_MIN: usize = 1 << 10;
/// How long a client may take to read an expensive response, which holds a [`Permit`] that other requests may need.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// A one-chunk buffer for a streamed response. The handler is suspended until the chunk is taken (back-pressure).
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkSink(Rc<RefCell<Option<Bytes>>>);

impl ChunkSink {
    /// Sends a chunk and waits until it is taken. Needs no waker: the task that polls the handler also takes the chunk.
    pub(super) async fn pass_on(&self, piece: impl Into<Bytes>) {
        self.0.replace(Some(piece.into()));
        let taken = |_: &mut Context<'_>| match *self.0.borrow() {
            Some(_) => Poll::Pending,
            None => Poll::Ready(()),
        };
        poll_fn(taken).await;
    }

    fn take(&self) -> Option<Bytes> {
        self.0.take()
    }
}

/// How the `body` of an [`Answer`] relates to the whole document.
#[derive(Debug)]
pub(super) enum Rest {
    /// The body is the first chunk, and more follow.
    Streamed(Producer),
    /// The body is the whole document in gzip format.
    Compressed,
}

/// A handler that has sent part of its response and produces the rest as the client reads.
pub(super) struct Producer {
    handler: Option<LocalBoxFuture<'static, Answered>>,
    outlet: ChunkSink,
}

impl fmt::Debug for Producer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Producer").finish_non_exhaustive()
    }
}

impl Producer {
    /// The next chunk, or `None` after the last one.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        let Some(handler) = &mut self.handler else {
            return Poll::Ready(None);
        };
        match handler.as_mut().poll(context) {
            Poll::Ready(answer) => {
                self.handler = None;
                let last = answer.map(|answer| answer.body);
                Poll::Ready(Some(last.map_err(|_| io::Error::other("the handler failed"))))
            }
            Poll::Pending => match self.outlet.take() {
                Some(piece) => Poll::Ready(Some(Ok(piece))),
                None => Poll::Pending,
            },
        }
    }
}

/// Runs a handler until it finishes or sends the first chunk of a streamed response.
pub(super) async fn run_until_first_chunk(
    mut handler: LocalBoxFuture<'static, Answered>,
    outlet: ChunkSink,
) -> Answered {
    let begun = poll_fn(|context| match handler.as_mut().poll(context) {
        Poll::Ready(answer) => Poll::Ready(Err(answer)),
        Poll::Pending => outlet.take().map_or(Poll::Pending, |piece| Poll::Ready(Ok(piece))),
    });
    match begun.await {
        Err(answer) => answer,
        Ok(first) => {
            let mut answer = Answer::text(first);
            let handler = Some(handler);
            answer.rest = Some(Rest::Streamed(Producer { handler, outlet }));
            Ok(answer)
        }
    }
}

/// Runs a handler to completion and returns its document in gzip format. Yields to other requests between chunks.
pub(super) async fn compress(handler: impl Future<Output = Answered>, outlet: &ChunkSink) -> Result<Bytes, Answer> {
    let mut handler = pin!(handler);
    // The gzip encoder is created only for the first chunk, so that a waiting request holds no encoder memory.
    let mut gzip = None;
    loop {
        let next = poll_fn(|context| match handler.as_mut().poll(context) {
            Poll::Ready(answer) => Poll::Ready(answer.map(|answer| (answer.body, true))),
            Poll::Pending => outlet.take().map_or(Poll::Pending, |piece| Poll::Ready(Ok((piece, false)))),
        });
        let (piece, is_last) = next.await?;
        let gzip = gzip.get_or_insert_with(encoder);
        gzip.write_all(&piece).expect("it writes to memory");
        if is_last {
            gzip.try_finish().expect("it writes to memory");
            return Ok(Bytes::copy_from_slice(gzip.get_ref()));
        }
        tokio::task::yield_now().await;
    }
}

/// A gzip encoder at the fastest level, which already gives most of the size reduction.
fn encoder() -> GzEncoder<Vec<u8>> {
    GzEncoder::new(Vec::new(), Compression::fast())
}

/// Decompresses chunk by chunk, for a client that does not accept gzip.
fn decompress(gzip: Bytes) -> Producer {
    let outlet = ChunkSink::default();
    let pieces = outlet.clone();
    let handler = async move {
        let mut text = GzDecoder::new(&gzip[..]);
        loop {
            let mut piece = Vec::with_capacity(CHUNK_LEN);
            let read = (&mut text).take(CHUNK_LEN as u64).read_to_end(&mut piece);
            if read.expect("this process has compressed it") < CHUNK_LEN {
                return Ok(Answer::text(piece));
            }
            pieces.pass_on(piece).await;
        }
    };
    Producer { handler: Some(Box::pin(handler)), outlet }
}

/// A response body for hyper.
pub(super) struct Body {
    first: Bytes,
    rest: Option<Producer>,
    /// The encoder for `first` and `rest`; `None` if they are sent unchanged.
    gzip: Option<GzEncoder<Vec<u8>>>,
    is_compressed: bool,
    /// The semaphore permit that limits concurrent expensive responses, and the deadline for reading this response.
    permit: Option<(Rc<Permit>, Instant)>,
}

impl Body {
    /// The body is compressed if it is large enough and the client accepts gzip.
    pub(super) fn new(first: Bytes, rest: Option<Rest>, client: &HeaderMap) -> Self {
        let pays = rest.is_some() || first.len() >= COMPRESSED_MIN;
        let is_compressed = pays && accepts_gzip(client);
        let (first, rest, gzip) = match rest {
            Some(Rest::Compressed) if is_compressed => (first, None, None),
            Some(Rest::Compressed) => (Bytes::new(), Some(decompress(first)), None),
            Some(Rest::Streamed(rest)) => (first, Some(rest), is_compressed.then(encoder)),
            None => (first, None, is_compressed.then(encoder)),
        };
        Self { first, rest, gzip, is_compressed, permit: None }
    }

    /// Holds `permit` until the last chunk is taken or the connection ends.
    pub(super) fn holding(mut self, permit: Option<Rc<Permit>>) -> Self {
        self.permit = permit.map(|permit| (permit, Instant::now() + READ_TIMEOUT));
        self
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.is_compressed
    }

    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if let Some((_, deadline)) = self.permit {
            if Instant::now() >= deadline {
                return Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())));
            }
            if !self.first.is_empty() {
                // Copy the chunk: a slice would keep the whole document in memory after the permit is released.
                let piece = self.first.split_to(CHUNK_LEN.min(self.first.len()));
                return Poll::Ready(Some(Ok(Bytes::copy_from_slice(&piece))));
            }
        }
        if !self.first.is_empty() {
            let len = if self.gzip.is_some() { CHUNK_LEN } else { usize::MAX };
            return Poll::Ready(Some(Ok(self.first.split_to(len.min(self.first.len())))));
        }
        let rest = self.rest.as_mut();
        rest.map_or(Poll::Ready(None), |rest| rest.poll(context))
    }
}

pub(super) fn accepts_gzip(client: &HeaderMap) -> bool {
    let codings = client.get_all(ACCEPT_ENCODING).into_iter();
    let codings = codings.filter_map(|value| value.to_str().ok());
    let mut codings = codings.flat_map(|value| value.split(','));
    codings.any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight.trim().trim_start_matches("q=").parse::<f32>();
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_ok_and(|weight| weight > 0.0)
    })
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        loop {
            let piece = ready!(self.poll_piece(context)).transpose()?;
            let Some(gzip) = &mut self.gzip else {
                return Poll::Ready(piece.map(|piece| Ok(Frame::data(piece))));
            };
            let Some(piece) = piece else {
                let last = self.gzip.take().map(GzEncoder::finish).transpose()?;
                return Poll::Ready(last.map(|last| Ok(Frame::data(last.into()))));
            };
            gzip.write_all(&piece)?;
            if gzip.get_ref().len() >= CHUNK_LEN / 4 {
                let compressed = std::mem::take(gzip.get_mut());
                return Poll::Ready(Some(Ok(Frame::data(compressed.into()))));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_empty() && self.rest.is_none() && self.gzip.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.rest, &self.gzip) {
            (None, None) => SizeHint::with_exact(self.first.len() as u64),
            _ => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use hyper::body::Body as _;
    use hyper::header::HeaderValue;

    use super::*;
    use crate::permits::Permits;

    /// Streams `pieces` chunks of 1,000 digits each. Returns the content length, if known, and the bytes sent.
    async fn read(pieces: usize, accept: &'static str) -> (Option<u64>, Vec<u8>) {
        let outlet = ChunkSink::default();
        let pass = outlet.clone();
        let handler = async move {
            for _ in 1..pieces {
                pass.pass_on("7".repeat(1_000)).await;
                tokio::task::yield_now().await;
            }
            Ok(Answer::text("7".repeat(1_000)))
        };
        let answer = run_until_first_chunk(Box::pin(handler), outlet).await.expect("it does not fail");
        let mut client = HeaderMap::new();
        client.insert(ACCEPT_ENCODING, HeaderValue::from_static(accept));
        let body = Body::new(answer.body, answer.rest, &client);
        let len = body.size_hint().exact();
        let sent = body.collect().await.expect("the whole body").to_bytes();
        (len, sent.to_vec())
    }

    #[tokio::test]
    async fn long_answers_arrive_whole() {
        for (pieces, len) in [(1, Some(1_000)), (2, None), (300, None)] {
            assert_eq!(read(pieces, "br").await, (len, vec![b'7'; pieces * 1_000]), "{pieces}");
        }
        let (_, compressed) = read(300, "br, gzip;q=0.5").await;
        assert!(compressed.len() < 5_000, "{}", compressed.len());
        let mut text = Vec::new();
        io::Read::read_to_end(&mut GzDecoder::new(compressed.as_slice()), &mut text).expect("gzip");
        assert_eq!(text, vec![b'7'; 300_000]);
    }

    #[tokio::test]
    async fn compressed_answers_reach_clients_with_and_without_gzip() {
        for len in [2, CHUNK_LEN, 3 * CHUNK_LEN + 1] {
            let outlet = ChunkSink::default();
            let handler = async {
                outlet.pass_on("7".repeat(len - 1)).await;
                Ok(Answer::text("7"))
            };
            let gzip = compress(handler, &outlet).await.expect("it does not fail");
            for (accept, expected) in [("gzip", gzip.clone()), ("br", "7".repeat(len).into())] {
                let client = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(accept))]);
                let body = Body::new(gzip.clone(), Some(Rest::Compressed), &client);
                assert_eq!(body.is_compressed(), accept == "gzip");
                assert_eq!(body.collect().await.expect("the whole body").to_bytes(), expected);
            }
        }
    }

    #[tokio::test]
    async fn a_permit_is_held_while_the_client_reads_until_the_deadline() {
        let permit = Rc::new(Permits::new(1, 1).acquire("user", 1).await);
        let body = Body::new(vec![0_u8; 3 * CHUNK_LEN].into(), None, &HeaderMap::new());
        let mut body = body.holding(Some(Rc::clone(&permit)));
        let frame = body.frame().await.expect("a frame").expect("no error");
        assert_eq!(frame.data_ref().map(Bytes::len), Some(CHUNK_LEN));
        assert_eq!(Rc::strong_count(&permit), 2);
        body.permit = Some((permit, Instant::now()));
        assert!(body.frame().await.expect("a frame").is_err());
    }

    #[test]
    fn accept_encoding_is_parsed() {
        for (header, expected) in [("gzip", true), ("deflate, GZIP;q=0.1", true), ("gzip;q=0", false), ("br", false)] {
            let mut client = HeaderMap::new();
            client.insert(ACCEPT_ENCODING, HeaderValue::from_static(header));
            assert_eq!(accepts_gzip(&client), expected, "{header}");
        }
    }
}
