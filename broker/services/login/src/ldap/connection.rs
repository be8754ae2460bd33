//! One connection to a server.
//!
//! ```text
//! ldap3 ◀─▶ socket pair ◀─▶ relay ◀─▶ our TLS ◀─▶ TCP
//! ```
//!
//! `ldap3` trusts its server: it buffers any length, parses by recursion, and panics at what it
//! does not expect. So the relay bounds size and depth, and panics are contained. All of it runs
//! within the caller's task.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::future::BoxFuture;
use ldap3::{LdapConnAsync, LdapConnSettings, LdapResult, SearchEntry, StdStream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use warren_cluster::tls::Credentials;
use warren_config::Address;
use warren_directory::contain::contain_future;

use super::directory::{Account, Search};

/// For all messages that answer one request. It is enough for several thousand DNs.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// The values of an entry's attributes are at the sixth level.
const DEPTH_MAX: usize = 8;
/// The extended request of RFC 4511, 4.14.1.
const START_TLS: &[u8] = b"\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037";
/// The attribute that asks for no attributes.
const NO_ATTRIBUTES: &str = "1.1";
const CLOSED: &str = "the server has closed the connection";

/// It must be dropped after a request that has failed or was cancelled.
pub(super) struct Connection {
    ldap: ldap3::Ldap,
    /// Moves the bytes. It ends with the connection.
    driver: BoxFuture<'static, Result<()>>,
    /// What the server may still send for the current request.
    bytes_left: Arc<AtomicUsize>,
}

impl Connection {
    pub(super) async fn open(
        address: &Address,
        tls: Option<&Credentials>,
        use_starttls: bool,
    ) -> Result<Self> {
        let mut socket = TcpStream::connect((address.host(), address.port())).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = tls else {
            return Self::over(socket).await;
        };
        if use_starttls {
            socket.write_all(START_TLS).await?;
            // There is no buffer, so nothing that follows the answer can pass for having come
            // through TLS.
            let answer = read_message(&mut socket, &ANSWER_BYTES_MAX.into()).await?;
            ensure!(
                result_code(&answer) == Some(&[0]),
                "the server refuses StartTLS"
            );
        }
        crate::reload(tls).await;
        Self::over(
            tls.connect(address.host(), socket)
                .await
                .map_err(|error| anyhow!("TLS failed: {error}"))?,
        )
        .await
    }

    async fn over(server: impl AsyncRead + AsyncWrite + Send + 'static) -> Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        let settings = LdapConnSettings::new().set_std_stream(StdStream::Unix(theirs.into_std()?));
        let (library, ldap) = LdapConnAsync::with_settings(settings, "ldapi://relay").await?;
        let bytes_left = Arc::new(AtomicUsize::new(0));
        let relay = relay(ours, server, Arc::clone(&bytes_left));
        let driver = Box::pin(async {
            // When the relay ends, the library still gets the answers that came before.
            let (relayed, driven) = tokio::join!(relay, library.drive());
            relayed.and_then(|()| Ok(driven?))
        });
        Ok(Self {
            ldap,
            driver,
            bytes_left,
        })
    }

    pub(super) async fn bind(&mut self, account: &Account) -> Result<LdapResult> {
        let mut ldap = self.ldap.clone();
        self.drive(ldap.simple_bind(&account.name, account.password.reveal()))
            .await
    }

    pub(super) async fn search(
        &mut self,
        search: Search<'_>,
    ) -> Result<(LdapResult, Vec<SearchEntry>)> {
        let mut ldap = self.ldap.clone();
        let filter = search.filter();
        let attributes = [search.attribute.unwrap_or(NO_ATTRIBUTES).to_owned()];
        self.drive(Box::pin(async {
            // `Ldap::search` would keep the id of each request for as long as the connection lives.
            let mut stream = ldap
                .streaming_search(search.base, search.scope, &filter, attributes)
                .await?;
            let mut entries = Vec::new();
            while let Some(entry) = stream.next().await? {
                entries.extend(
                    (!entry.is_ref() && !entry.is_intermediate())
                        .then(|| SearchEntry::construct(entry)),
                );
            }
            Ok((stream.finish().await, entries))
        }))
        .await
    }

    async fn drive<T>(
        &mut self,
        request: impl Future<Output = ldap3::result::Result<T>>,
    ) -> Result<T> {
        self.bytes_left.store(ANSWER_BYTES_MAX, Relaxed);
        let exchange = async {
            let mut request = Box::pin(request);
            // The library's errors may contain the request, with its password, in their `Debug`
            // form.
            let end = tokio::select! {
                answer = &mut request => return answer.map_err(|error| anyhow!("{error}")),
                end = &mut self.driver => end,
            };
            self.driver = Box::pin(async { Ok(()) });
            request
                .await
                .map_err(|_| end.err().unwrap_or_else(|| anyhow!(CLOSED)))
        };
        contain_future(Box::pin(exchange))
            .await
            .unwrap_or_else(|_| bail!("the answer is malformed"))
    }
}

async fn relay(
    mut library: UnixStream,
    server: impl AsyncRead + AsyncWrite,
    bytes_left: Arc<AtomicUsize>,
) -> Result<()> {
    let (mut from_library, mut to_library) = library.split();
    let (from_server, mut to_server) = tokio::io::split(server);
    let mut from_server = BufReader::new(from_server);
    let answers = async {
        loop {
            to_library
                .write_all(&read_message(&mut from_server, &bytes_left).await?)
                .await?;
        }
    };
    tokio::select! {
        end = answers => end,
        end = tokio::io::copy(&mut from_library, &mut to_server) => Ok(end.map(drop)?),
    }
}

/// Reads exactly one message, and takes its size from `bytes_left`.
async fn read_message(
    server: &mut (impl AsyncRead + Unpin),
    bytes_left: &AtomicUsize,
) -> Result<Vec<u8>> {
    let mut message = vec![0; 2];
    server.read_exact(&mut message).await.context(CLOSED)?;
    ensure!(message[0] == 0x30, "the answer is not LDAP");
    message.resize(2 + usize::from(message[1].saturating_sub(0x80)), 0);
    server.read_exact(&mut message[2..]).await.context(CLOSED)?;
    let fits = |(_, end): &(usize, usize)| *end <= bytes_left.load(Relaxed);
    let (start, end) = content_range(&message)
        .filter(fits)
        .context("the answer is too large")?;
    bytes_left.fetch_sub(end, Relaxed);
    message.resize(end, 0);
    server
        .read_exact(&mut message[start..])
        .await
        .context(CLOSED)?;
    ensure!(
        is_well_formed(&message, DEPTH_MAX),
        "the answer is malformed"
    );
    // Only a notice of disconnection has the id 0.
    ensure!(!message[start..].starts_with(&[2, 1, 0]), CLOSED);
    Ok(message)
}

/// Where the content of the first BER element begins and ends, by its header.
fn content_range(bytes: &[u8]) -> Option<(usize, usize)> {
    let first = usize::from(*bytes.get(1)?);
    let Some(digits) = first.checked_sub(0x80) else {
        return Some((2, 2 + first));
    };
    let append = |len: usize, digit: &u8| Some(len.checked_mul(256)? + usize::from(*digit));
    let start = 2 + digits;
    Some((
        start,
        bytes
            .get(2..start)?
            .iter()
            .try_fold(0, append)?
            .checked_add(start)?,
    ))
}

/// The content of the first element, and the elements after it.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (start, end) = content_range(bytes)?;
    Some((bytes.get(start..end)?, &bytes[end..]))
}

fn is_well_formed(mut elements: &[u8], depth: usize) -> bool {
    while let Some((content, rest)) = split(elements) {
        let is_constructed = elements[0] & 0x20 != 0;
        if is_constructed && (depth == 0 || !is_well_formed(content, depth - 1)) {
            return false;
        }
        elements = rest;
    }
    elements.is_empty()
}

fn result_code(message: &[u8]) -> Option<&[u8]> {
    let (_id, response) = split(split(message)?.0)?;
    Some(split(split(response)?.0)?.0)
}
