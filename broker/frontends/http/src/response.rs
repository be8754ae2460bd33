//! HTTP responses, including all error responses.

use std::rc::Rc;

use axum::response::IntoResponse;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use warren_api::{Cause, Failure};

use super::body::{Body, Rest};
use super::permits::Permit;

/// A response as axum and hyper know it.
pub(crate) type HttpResponse = axum::response::Response;

/// A response before it is encoded as HTTP.
#[derive(Debug)]
pub(crate) struct Response {
    pub(super) status: u16,
    pub(super) body: Bytes,
    /// Whether the response is streamed or compressed; `None` if `body` is the whole document as
    /// plain text.
    pub(super) rest: Option<Rest>,
    pub(super) headers: Vec<(&'static str, String)>,
    /// The semaphore permit that limits concurrent expensive responses. It is held until this
    /// response is written.
    pub(super) permit: Option<Rc<Permit>>,
    /// What an error response reports.
    pub(super) failure: Option<Box<Failure>>,
}

/// A handler's result. The error is a response too, so that `?` returns it to the client.
pub(crate) type Handled = Result<Response, Response>;

/// The body of an error response. It always has both fields, because clients decode every error.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ErrorBody<'a> {
    /// The kind of the error, such as `bad_request`.
    error: &'a str,
    /// What is wrong.
    reason: &'a str,
}

impl Response {
    /// 200 with a document, written without spaces: scripts compare the text.
    pub(crate) fn document(document: &impl Serialize) -> Self {
        Self::text(warren_api::json::write(document))
    }

    /// 200 with a free-form document.
    pub(crate) fn json(value: &Value) -> Self {
        Self::text(value.to_string())
    }

    /// 200 with an already serialized document.
    pub(super) fn text(body: impl Into<Bytes>) -> Self {
        Self {
            status: 200,
            body: body.into(),
            rest: None,
            headers: Vec::new(),
            permit: None,
            failure: None,
        }
    }

    /// 200 with a document in gzip format.
    pub(super) fn compressed(gzip: Bytes) -> Self {
        Self {
            rest: Some(Rest::Compressed),
            ..Self::text(gzip)
        }
    }

    /// A response without a body.
    pub(super) fn empty(status: u16) -> Self {
        Self {
            status,
            ..Self::text(Bytes::new())
        }
    }

    /// 201 if the resource was created, otherwise 204.
    pub(crate) fn put(is_new: bool) -> Self {
        if is_new {
            Self::empty(201)
        } else {
            Self::done()
        }
    }

    /// 204: success, without a body.
    pub(super) fn done() -> Self {
        Self::empty(204)
    }

    pub(super) fn with_status(mut self, status: u16) -> Self {
        self.status = status;
        self
    }

    /// Adds a header, whose name must be in lower case.
    pub(super) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// An error response, with an [`ErrorBody`].
    pub(super) fn error(status: u16, error: &str, reason: impl AsRef<str>) -> Self {
        let reason = reason.as_ref();
        let failure = Some(Box::new(Failure::invalid(reason)));
        Self {
            status,
            failure,
            ..Self::document(&ErrorBody { error, reason })
        }
    }

    pub(crate) fn bad_request(reason: impl AsRef<str>) -> Self {
        Self::error(400, "bad_request", reason)
    }

    /// 404: the object to read or delete does not exist.
    pub(crate) fn not_found() -> Self {
        Self::error(404, "Object Not Found", "Not Found")
    }

    /// 404: the object to change or use does not exist.
    pub(super) fn missing(reason: impl AsRef<str>) -> Self {
        Self::error(404, "not_found", reason)
    }

    /// 405: the path has no route with the request's method.
    pub(super) fn method_not_allowed() -> Self {
        Self::error(405, "method_not_allowed", "Method Not Allowed")
    }

    /// 401: the user is not allowed to make the request.
    pub(super) fn not_authorised(reason: &str) -> Self {
        Self::error(401, "not_authorised", reason)
    }

    /// The cluster does not answer in time, or has no majority.
    pub(super) fn unavailable(reason: impl AsRef<str>) -> Self {
        let failure = Some(Box::new(Failure::new(Cause::Unavailable, reason.as_ref())));
        Self {
            failure,
            ..Self::error(503, "unavailable", reason)
        }
    }
}

impl Response {
    /// Encodes the response as HTTP. A large body is compressed if the client accepts gzip.
    pub(crate) fn encode(self, accepts_gzip: bool) -> HttpResponse {
        let has_body = !self.body.is_empty();
        let body = Body::new(self.body, self.rest, accepts_gzip).holding(self.permit);
        let is_compressed = body.is_compressed;

        let mut response = HttpResponse::new(axum::body::Body::new(body));
        *response.status_mut() =
            StatusCode::from_u16(self.status).expect("handlers use known statuses");

        let headers = response.headers_mut();
        if has_body {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if is_compressed {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        for (name, value) in self.headers {
            // A header is left out if a name in its value has characters that headers do not allow.
            if let Ok(value) = HeaderValue::from_str(&value) {
                headers.insert(name, value);
            }
        }
        response
    }
}

/// For short responses, which are never compressed.
impl IntoResponse for Response {
    fn into_response(self) -> HttpResponse {
        self.encode(false)
    }
}

impl From<Failure> for Response {
    fn from(failure: Failure) -> Self {
        match failure.kind {
            Cause::NotFound => Self::not_found(),
            Cause::Missing => Self::missing(failure.text),
            Cause::NotAuthorised => Self::not_authorised(&failure.text),
            Cause::InvalidRange => Self::error(400, "invalid_range_parameters", failure.text),
            _ if failure.is_retryable() => Self::unavailable(failure.text),
            _ => Self::bad_request(failure.text),
        }
    }
}
