//! One connection to an LDAP server.
//!
//! ```text
//! ldap3 ◀─▶ socket pair ◀─▶ relay ◀─▶ our TLS ◀─▶ TCP
//! ```
//!
//! The library `ldap3` trusts its server: it buffers messages of any length, parses them
//! recursively, and panics at unexpected input. So it talks to the server through a *relay*, which
//! limits the size and the nesting depth of each message, and its panics are caught. All of this
//! runs within the caller's task. BER is the binary encoding of LDAP messages.

use std::ops::Range;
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
use warren_directory::contain::catch_future_panic;

use super::directory::{BindCredentials, Search};

/// The limit for the total size of all messages that answer one request. It is enough for several
/// thousand DNs.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The deepest nesting of BER elements in a message. The values of an entry's attributes are at the
/// sixth level.
const BER_DEPTH_MAX: usize = 8;

/// The encoded StartTLS request (RFC 4511, 4.14.1).
const START_TLS_REQUEST: &[u8] = b"\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037";

/// The attribute name with which a search asks for no attributes.
const NO_ATTRIBUTES: &str = "1.1";

const CONNECTION_CLOSED_TEXT: &str = "the server has closed the connection";

/// The BER tag of a sequence, which every LDAP message is.
const SEQUENCE_TAG: u8 = 0x30;

/// The bit of a BER tag that says that the element consists of further elements.
const CONSTRUCTED_BIT: u8 = 0x20;

/// A BER length byte from this value on says how many further bytes hold the length.
const LONG_FORM_LENGTH_FLAG: u8 = 0x80;

/// A BER element begins with a tag and a length byte.
const SHORT_HEADER_LEN: usize = 2;

/// The encoded message id 0, which only a notice of disconnection has.
const DISCONNECTION_MESSAGE_ID: [u8; 3] = [2, 1, 0];

/// A connection to an LDAP server. It must be dropped after a request that has failed or was
/// cancelled.
pub(super) struct Connection {
    ldap: ldap3::Ldap,
    /// Moves bytes between `ldap` and the server while it is polled. It ends with the connection.
    io_future: BoxFuture<'static, Result<()>>,
    /// How many more bytes the server may send in answer to the current request.
    response_bytes_left: Arc<AtomicUsize>,
}

impl Connection {
    /// Connects to a server. With `tls`, the handshake follows at once, or after a StartTLS request
    /// if `use_starttls` is set.
    pub(super) async fn open(
        address: &Address,
        tls: Option<&Credentials>,
        use_starttls: bool,
    ) -> Result<Self> {
        let mut socket = TcpStream::connect((address.host(), address.port())).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = tls else {
            return Self::from_stream(socket).await;
        };

        if use_starttls {
            socket.write_all(START_TLS_REQUEST).await?;
            // The answer is read without buffering. Otherwise plaintext that an attacker appends to
            // it could later be taken for data that came through TLS.
            let answer = read_message(&mut socket, &RESPONSE_BYTES_MAX.into()).await?;
            ensure!(
                result_code(&answer) == Some(&[0]),
                "the server refuses StartTLS"
            );
        }

        warren_web::reload_certificates(tls).await;
        let stream = tls
            .connect(address.host(), socket)
            .await
            .map_err(|error| anyhow!("TLS failed: {error}"))?;
        Self::from_stream(stream).await
    }

    /// Sets `ldap3` up on one end of a socket pair, and relays the other end to `server`.
    async fn from_stream(server: impl AsyncRead + AsyncWrite + Send + 'static) -> Result<Self> {
        let (relay_end, library_end) = UnixStream::pair()?;
        let library_stream = StdStream::Unix(library_end.into_std()?);
        let settings = LdapConnSettings::new().set_std_stream(library_stream);
        let (library, ldap) = LdapConnAsync::with_settings(settings, "ldapi://relay").await?;

        let response_bytes_left = Arc::new(AtomicUsize::new(0));
        let relay = relay_checked_messages(relay_end, server, Arc::clone(&response_bytes_left));
        let io_future = Box::pin(async {
            // When the relay ends, the library still gets the answers that came before.
            let (relay_result, library_result) = tokio::join!(relay, library.drive());
            relay_result?;
            library_result?;
            anyhow::Ok(())
        });
        Ok(Self {
            ldap,
            io_future,
            response_bytes_left,
        })
    }

    /// Makes a simple bind, LDAP's login with a name and a password. A wrong password is not an
    /// `Err`: it shows in the result's code.
    pub(super) async fn bind(&mut self, account: &BindCredentials) -> Result<LdapResult> {
        let mut ldap = self.ldap.clone();
        self.run_request(ldap.simple_bind(&account.name, account.password.reveal()))
            .await
    }

    /// Runs a search, and returns the server's result with the entries, but no references to other
    /// servers.
    pub(super) async fn search(
        &mut self,
        search: Search<'_>,
    ) -> Result<(LdapResult, Vec<SearchEntry>)> {
        let mut ldap = self.ldap.clone();
        let filter = search.filter();
        let attributes = [search
            .returned_attribute
            .unwrap_or(NO_ATTRIBUTES)
            .to_owned()];
        self.run_request(Box::pin(async {
            // Stream the results, because `Ldap::search` would leak the id of each request for as
            // long as the connection lives.
            let mut stream = ldap
                .streaming_search(search.base, search.scope, &filter, attributes)
                .await?;
            let mut entries = Vec::new();
            while let Some(entry) = stream.next().await? {
                if !entry.is_ref() && !entry.is_intermediate() {
                    entries.push(SearchEntry::construct(entry));
                }
            }
            Ok((stream.finish().await, entries))
        }))
        .await
    }

    /// Awaits a request of `ldap3`, and meanwhile polls `io_future`, which moves the connection's
    /// bytes. A panic in the library becomes an error.
    async fn run_request<T>(
        &mut self,
        request: impl Future<Output = ldap3::result::Result<T>>,
    ) -> Result<T> {
        self.response_bytes_left.store(RESPONSE_BYTES_MAX, Relaxed);
        let exchange = async {
            let mut request = Box::pin(request);
            // The library's errors may contain the request, with its password, in their `Debug`
            // form.
            let driver_result = tokio::select! {
                answer = &mut request => return answer.map_err(|error| anyhow!("{error}")),
                driver_result = &mut self.io_future => driver_result,
            };

            // The connection has ended, and a finished future must not be polled again. The answer
            // may have arrived before the end.
            self.io_future = Box::pin(async { Ok(()) });
            match (request.await, driver_result) {
                (Ok(answer), _) => Ok(answer),
                (Err(_), Err(error)) => Err(error),
                (Err(_), Ok(())) => Err(anyhow!(CONNECTION_CLOSED_TEXT)),
            }
        };
        catch_future_panic(Box::pin(exchange))
            .await
            .unwrap_or_else(|_| bail!("the answer is malformed"))
    }
}

/// Copies requests from `ldap3` to the server, and copies the server's messages back after checking
/// their size and form. Ends when either side closes or a message is rejected.
async fn relay_checked_messages(
    mut library: UnixStream,
    server: impl AsyncRead + AsyncWrite,
    bytes_left: Arc<AtomicUsize>,
) -> Result<()> {
    let (mut from_library, mut to_library) = library.split();
    let (from_server, mut to_server) = tokio::io::split(server);
    let mut from_server = BufReader::new(from_server);
    let relay_answers = async {
        loop {
            let message = read_message(&mut from_server, &bytes_left).await?;
            to_library.write_all(&message).await?;
        }
    };
    tokio::select! {
        result = relay_answers => result,
        result = tokio::io::copy(&mut from_library, &mut to_server) => {
            result?;
            Ok(())
        }
    }
}

/// Reads exactly one LDAP message, and subtracts its size from `bytes_left`. Rejects a message that
/// exceeds `bytes_left`, is malformed or too deeply nested, or announces a disconnection.
async fn read_message(
    server: &mut (impl AsyncRead + Unpin),
    bytes_left: &AtomicUsize,
) -> Result<Vec<u8>> {
    let mut message = vec![0; SHORT_HEADER_LEN];
    server
        .read_exact(&mut message)
        .await
        .context(CONNECTION_CLOSED_TEXT)?;
    ensure!(message[0] == SEQUENCE_TAG, "the answer is not LDAP");

    let length_bytes = usize::from(message[1].saturating_sub(LONG_FORM_LENGTH_FLAG));
    message.resize(SHORT_HEADER_LEN + length_bytes, 0);
    server
        .read_exact(&mut message[SHORT_HEADER_LEN..])
        .await
        .context(CONNECTION_CLOSED_TEXT)?;

    // The length is checked before anything is allocated for it.
    let Range { start, end } = content_range(&message)
        .filter(|content| content.end <= bytes_left.load(Relaxed))
        .context("the answer is too large")?;
    bytes_left.fetch_sub(end, Relaxed);
    message.resize(end, 0);
    server
        .read_exact(&mut message[start..])
        .await
        .context(CONNECTION_CLOSED_TEXT)?;

    ensure!(
        is_well_formed(&message, BER_DEPTH_MAX),
        "the answer is malformed"
    );
    let is_disconnection = message[start..].starts_with(&DISCONNECTION_MESSAGE_ID);
    ensure!(!is_disconnection, CONNECTION_CLOSED_TEXT);
    Ok(message)
}

/// Where the content of the first BER element is, according to the element's header. `None` if the
/// header is incomplete or its length overflows.
fn content_range(bytes: &[u8]) -> Option<Range<usize>> {
    let length_byte = *bytes.get(1)?;
    if length_byte < LONG_FORM_LENGTH_FLAG {
        return Some(SHORT_HEADER_LEN..SHORT_HEADER_LEN + usize::from(length_byte));
    }

    let start = SHORT_HEADER_LEN + usize::from(length_byte - LONG_FORM_LENGTH_FLAG);
    let mut len: usize = 0;
    for byte in bytes.get(SHORT_HEADER_LEN..start)? {
        len = len.checked_mul(256)? + usize::from(*byte);
    }
    Some(start..len.checked_add(start)?)
}

/// Returns the content of the first BER element, and the elements after it.
fn split_first_element(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let Range { start, end } = content_range(bytes)?;
    Some((bytes.get(start..end)?, &bytes[end..]))
}

/// Whether the bytes are whole BER elements, nested at most `depth_max` levels deep.
fn is_well_formed(mut elements: &[u8], depth_max: usize) -> bool {
    while let Some((content, following_elements)) = split_first_element(elements) {
        let is_constructed = elements[0] & CONSTRUCTED_BIT != 0;
        if is_constructed && (depth_max == 0 || !is_well_formed(content, depth_max - 1)) {
            return false;
        }
        elements = following_elements;
    }
    elements.is_empty()
}

/// The bytes of the result code in an encoded response. Success is a single 0.
fn result_code(message: &[u8]) -> Option<&[u8]> {
    let (message_fields, _) = split_first_element(message)?;
    let (_message_id, response) = split_first_element(message_fields)?;
    let (response_fields, _) = split_first_element(response)?;
    let (code, _) = split_first_element(response_fields)?;
    Some(code)
}
