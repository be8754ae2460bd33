//! The failure of a gRPC call, reduced to what the transport logs and acts on.

use std::error::Error;
use std::io;

use tonic::{Code, Status};

/// Why a gRPC call failed.
#[derive(Debug)]
pub(super) struct RpcFailure {
    /// The reason, for logs and error messages.
    pub(super) text: String,
    /// The gRPC status code, if the call ended with a status.
    pub(super) code: Option<Code>,
    /// The kind of the IO error that caused the failure, if there was one.
    pub(super) io_kind: Option<io::ErrorKind>,
}

impl RpcFailure {
    /// Creates a failure that this end has detected itself, without a status or an IO error.
    pub(super) fn detected_locally(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            code: None,
            io_kind: None,
        }
    }

    /// Whether the other end explicitly refused the call.
    pub(super) fn is_refusal(&self) -> bool {
        self.code == Some(Code::PermissionDenied)
    }

    /// Whether the TLS handshake failed: a certificate is not trusted, or one end has none.
    pub(super) fn is_tls_error(&self) -> bool {
        self.io_kind == Some(io::ErrorKind::InvalidData)
    }

    /// Whether the other end's host refused the TCP connection.
    pub(super) fn is_connection_refused(&self) -> bool {
        self.io_kind == Some(io::ErrorKind::ConnectionRefused)
    }
}

impl From<tonic::transport::Error> for RpcFailure {
    fn from(error: tonic::transport::Error) -> Self {
        Self {
            text: root_cause(&error).to_string(),
            code: None,
            io_kind: innermost_io_kind(&error),
        }
    }
}

impl From<Status> for RpcFailure {
    fn from(status: Status) -> Self {
        Self {
            text: status.message().to_owned(),
            code: Some(status.code()),
            io_kind: status.source().and_then(innermost_io_kind),
        }
    }
}

/// Returns the last error in the chain of sources that begins with `error`.
fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause
}

/// Returns the kind of the last IO error in the chain of sources that begins with `error`.
fn innermost_io_kind(error: &(dyn Error + 'static)) -> Option<io::ErrorKind> {
    let mut kind = None;
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(io_error) = cause.downcast_ref::<io::Error>() {
            kind = Some(io_error.kind());
        }
        next = cause.source();
    }
    kind
}
