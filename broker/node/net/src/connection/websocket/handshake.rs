//! The opening handshake (RFC 6455, section 4): checks a client's HTTP request, and builds the
//! response.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use httparse::{Header, Status};
use warren_machines::auth::{PlainCredentials, is_foreign_origin};

use super::Settings;

/// The maximum size of the HTTP request. A browser's cookies are most of it.
pub(super) const REQUEST_LEN_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 100;
/// The text that is hashed with the client's key, to prove that the server speaks WebSocket.
const ACCEPT_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The result of a valid upgrade request.
pub(super) struct AcceptedUpgrade {
    /// The size of the request in bytes. Frames may follow it at once.
    pub(super) request_len: usize,
    pub(super) response: String,
    /// The login from the request's `Authorization` header.
    pub(super) credentials: Option<PlainCredentials>,
    /// Whether a browser has sent the request for a [foreign](is_foreign_origin) page.
    pub(super) is_foreign_page: bool,
}

/// Why an HTTP request is not upgraded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rejection {
    NotHttp,
    TooLong,
    WrongPath,
    NotWebSocket,
    ForbiddenOrigin,
    NoCommonSubprotocol,
}

impl Rejection {
    /// The HTTP response for the client.
    pub(super) fn response(self) -> String {
        let status = match self {
            Self::NotHttp | Self::NotWebSocket | Self::NoCommonSubprotocol => "400 Bad Request",
            Self::TooLong => "431 Request Header Fields Too Large",
            Self::WrongPath => "404 Not Found",
            Self::ForbiddenOrigin => "403 Forbidden",
        };
        let headers = "connection: close\r\nsec-websocket-version: 13\r\ncontent-length: 0";
        format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n")
    }

    /// The explanation for the log.
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::NotHttp => "the request is not HTTP",
            Self::TooLong => "the request is too long",
            Self::WrongPath => "the request has another path",
            Self::NotWebSocket => "the request is not for version 13 of WebSocket",
            Self::ForbiddenOrigin => "the page's origin is not allowed",
            Self::NoCommonSubprotocol => "the request does not offer the listener's subprotocol",
        }
    }
}

/// The headers of a request.
#[derive(Clone, Copy)]
struct Headers<'a>(&'a [Header<'a>]);

impl<'a> Headers<'a> {
    /// The values of all headers with this name. A value that is not UTF-8 counts as empty.
    fn values(self, name: &'static str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |header| header.name.eq_ignore_ascii_case(name))
            .map(|header| str::from_utf8(header.value).unwrap_or_default())
    }

    /// The comma-separated tokens in all headers with this name.
    fn tokens(self, name: &'static str) -> impl Iterator<Item = &'a str> {
        self.values(name)
            .flat_map(|value| value.split(','))
            .map(str::trim)
    }

    fn has_token(self, name: &'static str, token: &str) -> bool {
        self.tokens(name)
            .any(|candidate| candidate.eq_ignore_ascii_case(token))
    }
}

impl Settings {
    /// Answers the HTTP request that `bytes` begin with. `None` if the request is incomplete.
    pub(super) fn answer_upgrade_request(
        &self,
        bytes: &[u8],
    ) -> Result<Option<AcceptedUpgrade>, Rejection> {
        let mut header_buffer = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut header_buffer);
        let request_len = match request.parse(bytes) {
            Ok(Status::Complete(len)) => len,
            Ok(Status::Partial) if bytes.len() < REQUEST_LEN_MAX => return Ok(None),
            Ok(Status::Partial) => return Err(Rejection::TooLong),
            Err(_) => return Err(Rejection::NotHttp),
        };
        let headers = Headers(request.headers);

        if !request.path.is_some_and(|target| self.matches_path(target)) {
            return Err(Rejection::WrongPath);
        }
        let is_upgrade = request.method == Some("GET")
            && headers.has_token("connection", "upgrade")
            && headers.has_token("upgrade", "websocket")
            && headers.has_token("sec-websocket-version", "13");
        if !is_upgrade {
            return Err(Rejection::NotWebSocket);
        }
        let Some(key) = headers.values("sec-websocket-key").next() else {
            return Err(Rejection::NotWebSocket);
        };
        if !headers
            .values("origin")
            .all(|origin| self.allows_origin(origin))
        {
            return Err(Rejection::ForbiddenOrigin);
        }

        let subprotocol_header = match self.choose_subprotocol(headers)? {
            Some(name) => format!("Sec-WebSocket-Protocol: {name}\r\n"),
            None => String::new(),
        };
        let digest = openssl::sha::sha1(format!("{key}{ACCEPT_GUID}").as_bytes());
        let accept = STANDARD.encode(digest);
        let response = format!(
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Accept: {accept}\r\n{subprotocol_header}\r\n"
        );
        let credentials = headers.values("authorization").find_map(parse_basic_login);
        let mut origins = headers.values("origin");
        let is_foreign_page =
            origins.any(|origin| is_foreign_origin(origin, &self.allowed_origins));
        Ok(Some(AcceptedUpgrade {
            request_len,
            response,
            credentials,
            is_foreign_page,
        }))
    }

    /// Whether a request's target is the listener's path, apart from a query and trailing slashes.
    fn matches_path(&self, target: &str) -> bool {
        let (path, _query) = target.split_once('?').unwrap_or((target, ""));
        path.trim_end_matches('/') == self.path
    }

    /// Whether a web page from `origin` may connect.
    fn allows_origin(&self, origin: &str) -> bool {
        let matches = |allowed: &String| allowed == "*" || allowed.eq_ignore_ascii_case(origin);
        self.allowed_origins.is_empty() || self.allowed_origins.iter().any(matches)
    }

    /// Picks the listener's most preferred subprotocol that the request offers. `None` if the
    /// request offers none and needs none.
    fn choose_subprotocol(&self, headers: Headers<'_>) -> Result<Option<&'static str>, Rejection> {
        let offers = || {
            let names = headers.tokens("sec-websocket-protocol");
            names.filter(|name| !name.is_empty())
        };
        for &subprotocol in self.subprotocols {
            if offers().any(|name| name == subprotocol) {
                return Ok(Some(subprotocol));
            }
        }

        if self.is_message_oriented && offers().next().is_none() {
            return Ok(None);
        }
        Err(Rejection::NoCommonSubprotocol)
    }
}

/// Parses the value of the header `Authorization: Basic …` (RFC 7617).
fn parse_basic_login(value: &str) -> Option<PlainCredentials> {
    let (scheme, base64) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let login = STANDARD.decode(base64.trim()).ok()?;
    let colon = login.iter().position(|byte| *byte == b':')?;
    let user = str::from_utf8(&login[..colon]).ok()?.to_owned();
    Some(PlainCredentials {
        user,
        password: login[colon + 1..].to_vec().into(),
    })
}
