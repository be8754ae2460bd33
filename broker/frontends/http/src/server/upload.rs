//! Reads the body of a request, within limits for its size, its duration and all bodies' memory.

use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Body as _;
use tokio::time::timeout;
use tower_http::timeout::{TimeoutBody, TimeoutError};
use warren_machines::auth::HttpCaller;

use crate::Api;
use crate::permits::Permit;
use crate::response::Response;
use crate::route::Route;

/// The timeout between two chunks of a body.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a whole body, including the wait for memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// Bodies up to this size are read without waiting. Larger ones need a user, and its permits.
const UNCOUNTED_BYTES_MAX: usize = 64 << 10;
/// The size limit for routes that take neither messages nor definitions.
const SMALL_BYTES_MAX: usize = 1 << 20;

/// The body of a request.
#[derive(Default)]
pub(super) struct Upload {
    pub(super) bytes: Bytes,
    /// A large body's share of the memory budget.
    pub(super) permit: Option<Permit>,
}

/// Reads the body that `user`, or a stranger, sends to this route.
pub(super) async fn read(
    api: &Api,
    route: &Route,
    user: Option<&HttpCaller>,
    body: Body,
) -> Result<Upload, Response> {
    let mut bytes_max = api.rules.body_size_max;
    if user.is_none() {
        bytes_max = bytes_max.min(UNCOUNTED_BYTES_MAX);
    } else if !route.takes_large_bodies {
        bytes_max = bytes_max.min(SMALL_BYTES_MAX);
    }

    match timeout(BODY_TIMEOUT, collect(api, user, body, bytes_max)).await {
        Ok(Ok(upload)) => Ok(upload),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let reason = format!("a body may have {bytes_max} bytes");
            Err(Response::error(413, "payload_too_large", reason))
        }
        Ok(Err(error)) if error.is::<TimeoutError>() => Err(timed_out()),
        Ok(Err(error)) => Err(Response::bad_request(format!(
            "the body is broken: {error}"
        ))),
        Err(_) => Err(timed_out()),
    }
}

async fn collect(
    api: &Api,
    user: Option<&HttpCaller>,
    body: Body,
    bytes_max: usize,
) -> Result<Upload, BoxError> {
    // A body of unknown length needs permits for the largest one.
    let announced_len = body.size_hint().upper().unwrap_or(u64::MAX);
    let permits_needed = announced_len.min(bytes_max as u64) as u32;

    let mut body = std::pin::pin!(TimeoutBody::new(
        CHUNK_TIMEOUT,
        Limited::new(body, bytes_max)
    ));
    let mut bytes = BytesMut::new();
    let mut permit = None;
    while let Some(frame) = body.frame().await {
        let Ok(chunk) = frame?.into_data() else {
            continue;
        };
        if permit.is_none()
            && bytes.len() + chunk.len() > UNCOUNTED_BYTES_MAX
            && let Some(user) = user
        {
            let permits = &api.budget_of(user).large_bodies;
            permit = Some(
                permits
                    .acquire(user.principal.user_key(), permits_needed)
                    .await,
            );
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(Upload {
        bytes: bytes.freeze(),
        permit,
    })
}

fn timed_out() -> Response {
    Response::error(408, "timeout", "the body did not come in time")
}
