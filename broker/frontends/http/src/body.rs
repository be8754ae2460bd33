//! Response bodies. A large one is streamed while its handler writes it, so it is never in memory
//! as a whole.
//!
//! Bodies are compressed for clients that accept gzip: lists shrink to less than a tenth. This is not
//! left to a tower layer, because cached and static bodies are kept compressed, and a body holds its
//! permit until its last compressed chunk is taken.

use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::io::{self, Read as _, Write as _};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use hyper::HeaderMap;
use hyper::body::{Frame, SizeHint};
use send_wrapper::SendWrapper;

use super::permits::Permit;
use super::response::{Handled, Response};

/// Handlers stream large responses in chunks of about this size.
pub(super) const CHUNK_LEN: usize = 64 << 10;
/// The minimum body size for compression, in bytes.
const COMPRESSED_MIN: usize = 1 << 10;
/// How long a client may take to read an expensive response, which holds a [`Permit`] that other
/// requests may need.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// A one-chunk buffer for a streamed response. The handler is suspended until the chunk is taken
/// (back-pressure).
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkSink(Rc<RefCell<Option<Bytes>>>);

impl ChunkSink {
    /// Sends a chunk and waits until it is taken. Needs no waker: the task that polls the handler
    /// also takes the chunk.
    pub(super) async fn pass_on(&self, chunk: impl Into<Bytes>) {
        self.0.replace(Some(chunk.into()));
        let poll_taken = |_: &mut Context<'_>| match *self.0.borrow() {
            Some(_) => Poll::Pending,
            None => Poll::Ready(()),
        };
        poll_fn(poll_taken).await;
    }

    /// Runs a handler until it sends a chunk or finishes.
    async fn next(
        &self,
        mut handler: Pin<&mut (dyn Future<Output = Handled> + '_)>,
    ) -> Result<Progress, Response> {
        let poll_next = |context: &mut Context<'_>| {
            if let Poll::Ready(handled) = handler.as_mut().poll(context) {
                return Poll::Ready(handled.map(Progress::Finished));
            }
            match self.0.take() {
                Some(chunk) => Poll::Ready(Ok(Progress::Chunk(chunk))),
                None => Poll::Pending,
            }
        };
        poll_fn(poll_next).await
    }
}

/// How far a handler has come.
enum Progress {
    /// It has sent this chunk, and more will follow.
    Chunk(Bytes),
    /// It has returned this response, whose body is the last chunk.
    Finished(Response),
}

/// The chunks of a response. Each is produced when the client has room for it.
type Chunks = LocalBoxStream<'static, io::Result<Bytes>>;

/// How the `body` of a [`Response`] relates to the whole document.
pub(super) enum Rest {
    /// The body is the first chunk, and these follow.
    Streamed(Chunks),
    /// The body is the whole document in gzip format.
    Compressed,
}

impl fmt::Debug for Rest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Rest").finish_non_exhaustive()
    }
}

/// Runs a handler until it finishes or sends the first chunk of a streamed response.
pub(super) async fn run_until_first_chunk(
    mut handler: LocalBoxFuture<'static, Handled>,
    sink: ChunkSink,
) -> Handled {
    let mut response = match sink.next(handler.as_mut()).await? {
        Progress::Chunk(first) => Response::text(first),
        Progress::Finished(response) => return Ok(response),
    };

    // The stream's state is the handler, until that has finished.
    let rest = stream::try_unfold(Some((handler, sink)), |running| async {
        let Some((mut handler, sink)) = running else {
            return Ok(None);
        };
        match sink.next(handler.as_mut()).await {
            Ok(Progress::Chunk(chunk)) => Ok(Some((chunk, Some((handler, sink))))),
            Ok(Progress::Finished(last)) => Ok(Some((last.body, None))),
            Err(_) => Err(io::Error::other("the handler failed")),
        }
    });
    response.rest = Some(Rest::Streamed(rest.boxed_local()));
    Ok(response)
}

/// Runs a handler to completion and returns its document in gzip format. Yields to other requests
/// between chunks.
pub(super) async fn compress(
    handler: impl Future<Output = Handled>,
    outlet: &ChunkSink,
) -> Result<Bytes, Response> {
    let mut handler = pin!(handler);
    // The gzip encoder is created only for the first chunk, so that a waiting request holds no
    // encoder memory.
    let mut gzip = None;
    loop {
        let progress = outlet.next(handler.as_mut()).await?;
        let gzip = gzip.get_or_insert_with(encoder);
        match progress {
            Progress::Chunk(chunk) => gzip.write_all(&chunk).expect("it writes to memory"),
            Progress::Finished(last) => {
                gzip.write_all(&last.body).expect("it writes to memory");
                gzip.try_finish().expect("it writes to memory");
                return Ok(Bytes::copy_from_slice(gzip.get_ref()));
            }
        }
        tokio::task::yield_now().await;
    }
}

/// A gzip encoder at the fastest level, which already gives most of the size reduction.
fn encoder() -> GzEncoder<Vec<u8>> {
    GzEncoder::new(Vec::new(), Compression::fast())
}

/// Reads a document chunk by chunk. The chunks are copies: a slice would keep the whole document in
/// memory after the response's permit is released.
fn chunks_of(mut document: impl io::Read + 'static) -> Chunks {
    let read_chunk = move || {
        let mut chunk = Vec::new();
        match document
            .by_ref()
            .take(CHUNK_LEN as u64)
            .read_to_end(&mut chunk)
        {
            Ok(0) => None,
            Ok(_) => Some(Ok(Bytes::from(chunk))),
            Err(error) => Some(Err(error)),
        }
    };
    stream::iter(std::iter::from_fn(read_chunk)).boxed_local()
}

/// Compresses a document while its chunks arrive.
fn gzipped(chunks: Chunks) -> Chunks {
    // The stream's state is the input and the encoder, until the input has ended.
    let gzipped = stream::try_unfold(Some((chunks, encoder())), |unfinished| async {
        let Some((mut chunks, mut gzip)) = unfinished else {
            return Ok(None);
        };
        while gzip.get_ref().len() < CHUNK_LEN / 4 {
            match chunks.try_next().await? {
                Some(chunk) => gzip.write_all(&chunk)?,
                None => return Ok(Some((gzip.finish()?.into(), None))),
            }
        }
        let output = Bytes::from(std::mem::take(gzip.get_mut()));
        Ok(Some((output, Some((chunks, gzip)))))
    });
    gzipped.boxed_local()
}

/// A body that never changes, and that all its responses share.
pub(crate) struct StaticBody {
    plain: Bytes,
    gzip: OnceLock<Bytes>,
}

impl StaticBody {
    pub(crate) fn new(plain: impl Into<Bytes>) -> Self {
        Self {
            plain: plain.into(),
            gzip: OnceLock::new(),
        }
    }

    /// 200 with this body, in the encoding that suits a request with these headers.
    pub(crate) fn response_for(&self, request: &HeaderMap) -> Response {
        if accepts_gzip(request) {
            Response::compressed(self.gzip().clone())
        } else {
            Response::text(self.plain.clone())
        }
    }

    /// The body in gzip format. It is compressed once, on first use, so the best level is
    /// affordable.
    pub(crate) fn gzip(&self) -> &Bytes {
        self.gzip.get_or_init(|| {
            let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
            gzip.write_all(&self.plain).expect("it writes to memory");
            Bytes::from(gzip.finish().expect("it writes to memory"))
        })
    }
}

/// A response body for hyper. It must stay on the thread that has created it.
pub(super) struct Body {
    chunks: SendWrapper<Chunks>,
    /// The number of bytes that are left, if it is known.
    len: Option<usize>,
    pub(super) is_compressed: bool,
    permit: Option<HeldPermit>,
}

/// The permit of an expensive response that is being sent.
struct HeldPermit {
    _permit: SendWrapper<Rc<Permit>>,
    /// When the client must have read the response.
    deadline: Instant,
}

impl Body {
    /// The body is compressed if it is large enough and the client accepts gzip.
    pub(super) fn new(first: Bytes, rest: Option<Rest>, accepts_gzip: bool) -> Self {
        let is_compressed = accepts_gzip && (rest.is_some() || first.len() >= COMPRESSED_MIN);
        let first_len = first.len();
        let first = io::Cursor::new(first);

        let mut len = None;
        let chunks = match rest {
            None if is_compressed => gzipped(chunks_of(first)),
            Some(Rest::Compressed) if !is_compressed => chunks_of(GzDecoder::new(first)),
            None | Some(Rest::Compressed) => {
                len = Some(first_len);
                chunks_of(first)
            }
            Some(Rest::Streamed(rest)) => {
                let all = chunks_of(first).chain(rest).boxed_local();
                if is_compressed { gzipped(all) } else { all }
            }
        };
        Self {
            chunks: SendWrapper::new(chunks),
            len,
            is_compressed,
            permit: None,
        }
    }

    /// Holds `permit` until the last chunk is taken or the connection ends.
    pub(super) fn holding(mut self, permit: Option<Rc<Permit>>) -> Self {
        self.permit = permit.map(|permit| HeldPermit {
            _permit: SendWrapper::new(permit),
            deadline: Instant::now() + READ_TIMEOUT,
        });
        self
    }
}

/// The items of a header whose values are comma-separated lists.
pub(super) fn listed<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> impl Iterator<Item = &'a str> {
    let values = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Whether the client that has sent these headers takes a body in gzip format.
pub(super) fn accepts_gzip(client: &HeaderMap) -> bool {
    listed(client, "accept-encoding").any(|coding| {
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
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(permit) = &self.permit
            && Instant::now() >= permit.deadline
        {
            return Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())));
        }
        let Some(piece) = ready!(self.chunks.poll_next_unpin(context)?) else {
            return Poll::Ready(None);
        };
        self.len = self.len.map(|len| len - piece.len());
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.len == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.len
            .map(|len| SizeHint::with_exact(len as u64))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use hyper::body::Body as _;
    use hyper::header::{ACCEPT_ENCODING, HeaderValue};

    use super::*;
    use crate::permits::Permits;

    /// Streams `pieces` chunks of 1,000 digits each. Returns the content length, if known, and the
    /// bytes sent.
    async fn read(pieces: usize, accept: &'static str) -> (Option<u64>, Vec<u8>) {
        let outlet = ChunkSink::default();
        let pass = outlet.clone();
        let handler = async move {
            for _ in 1..pieces {
                pass.pass_on("7".repeat(1_000)).await;
                tokio::task::yield_now().await;
            }
            Ok(Response::text("7".repeat(1_000)))
        };
        let answer = run_until_first_chunk(Box::pin(handler), outlet)
            .await
            .expect("it does not fail");
        let mut client = HeaderMap::new();
        client.insert(ACCEPT_ENCODING, HeaderValue::from_static(accept));
        let body = Body::new(answer.body, answer.rest, accepts_gzip(&client));
        let len = body.size_hint().exact();
        let sent = body.collect().await.expect("the whole body").to_bytes();
        (len, sent.to_vec())
    }

    #[tokio::test]
    async fn long_answers_arrive_whole() {
        for (pieces, len) in [(1, Some(1_000)), (2, None), (300, None)] {
            assert_eq!(
                read(pieces, "br").await,
                (len, vec![b'7'; pieces * 1_000]),
                "{pieces}"
            );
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
                Ok(Response::text("7"))
            };
            let gzip = compress(handler, &outlet).await.expect("it does not fail");
            for (accept, expected) in [("gzip", gzip.clone()), ("br", "7".repeat(len).into())] {
                let body = Body::new(gzip.clone(), Some(Rest::Compressed), accept == "gzip");
                assert_eq!(body.is_compressed, accept == "gzip");
                assert_eq!(
                    body.collect().await.expect("the whole body").to_bytes(),
                    expected
                );
            }
        }
    }

    #[tokio::test]
    async fn a_permit_is_held_while_the_client_reads_until_the_deadline() {
        let permit = Rc::new(Permits::new(1, 1).acquire("user", 1).await);
        let body = Body::new(vec![0_u8; 3 * CHUNK_LEN].into(), None, false);
        let mut body = body.holding(Some(Rc::clone(&permit)));
        let frame = body.frame().await.expect("a frame").expect("no error");
        assert_eq!(frame.data_ref().map(Bytes::len), Some(CHUNK_LEN));
        assert_eq!(Rc::strong_count(&permit), 2);
        body.permit.as_mut().expect("it is held").deadline = Instant::now();
        assert!(body.frame().await.expect("a frame").is_err());
    }

    #[test]
    fn accept_encoding_is_parsed() {
        for (header, expected) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.1", true),
            ("gzip;q=0", false),
            ("br", false),
        ] {
            let mut client = HeaderMap::new();
            client.insert(ACCEPT_ENCODING, HeaderValue::from_static(header));
            assert_eq!(accepts_gzip(&client), expected, "{header}");
        }
    }
}
