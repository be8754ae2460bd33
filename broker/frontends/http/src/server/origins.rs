//! What the pages of other sites may do: nothing, unless the operator has allowed their origin
//! (CORS).
//!
//! tower-http's layer for CORS does not fit. It answers each `OPTIONS` itself, also for unknown
//! paths and origins, and knows neither the methods of a path nor `*` beside named origins.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::IntoResponse as _;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, Method};
use warren_config::HttpRules;
use warren_machines::auth::{address_of_foreign_page, is_foreign_origin};

use crate::response::{HttpResponse, Response};

/// How the operator has allowed the origin of a request.
enum Allowed {
    /// By its name. Its pages may use the credentials that the browser has stored.
    ByName(HeaderValue),
    /// By `*`.
    ByWildcard,
}

/// Returns `None` if the request has no origin, or one that is not allowed.
fn allowed_origin(rules: &HttpRules, headers: &HeaderMap) -> Option<Allowed> {
    let is_listed = |wanted: &str| {
        rules
            .cors_allow_origins
            .iter()
            .any(|origin| origin == wanted)
    };
    let origin = headers.get(header::ORIGIN)?;
    let name = origin.to_str().ok()?;
    if name != "*" && is_listed(name) {
        Some(Allowed::ByName(origin.clone()))
    } else if is_listed("*") {
        Some(Allowed::ByWildcard)
    } else {
        None
    }
}

/// The middleware that adds the headers with which a browser shows a response to the page of an
/// allowed origin.
pub(super) async fn add_cors_headers(
    State(rules): State<Arc<HttpRules>>,
    request: Request,
    next: Next,
) -> HttpResponse {
    let Some(allowed) = allowed_origin(&rules, request.headers()) else {
        return next.run(request).await;
    };
    let asked_headers = request
        .headers()
        .get(header::ACCESS_CONTROL_REQUEST_HEADERS)
        .cloned();

    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    let origin = match allowed {
        Allowed::ByName(origin) => {
            headers.insert(
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
            origin
        }
        Allowed::ByWildcard => HeaderValue::from_static("*"),
    };
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);

    // Only the responses to `OPTIONS` and to a wrong method have this header.
    if let Some(methods) = headers.get(header::ALLOW).cloned() {
        let asked_headers = asked_headers.unwrap_or_else(|| HeaderValue::from_static(""));
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, asked_headers);
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, rules.cors_max_age_s.into());
    }
    response
}

/// The address for which a request from `peer` is served. A foreign page does not count as loopback,
/// even if `Host` has its own name: its site can make that name resolve to this machine.
pub(super) fn client_address(rules: &HttpRules, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
    match text_of(headers, "origin") {
        Some(origin) if is_foreign_origin(origin, &rules.cors_allow_origins) => {
            address_of_foreign_page(peer)
        }
        _ => peer,
    }
}

/// The middleware that protects against CSRF. Browsers attach stored credentials to requests from
/// any site, so only this node's own pages and those of allowed origins may make changes.
pub(super) async fn refuse_foreign_changes(
    State(rules): State<Arc<HttpRules>>,
    request: Request,
    next: Next,
) -> HttpResponse {
    if !is_permitted(&rules, request.method(), request.headers()) {
        let reason = "A page of another site may not change anything here";
        return Response::error(403, "forbidden", reason).into_response();
    }
    next.run(request).await
}

fn is_permitted(rules: &HttpRules, method: &Method, headers: &HeaderMap) -> bool {
    let only_reads = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
    if only_reads || !is_from_another_site(headers) {
        return true;
    }

    match allowed_origin(rules, headers) {
        Some(Allowed::ByName(_)) => true,
        // With `*`, a preflight request fails for stored credentials. So the request must be one
        // that needs a preflight, which a POST does only with certain content types.
        Some(Allowed::ByWildcard) => {
            let content_type = text_of(headers, "content-type").unwrap_or_default();
            method != Method::POST || content_type.starts_with("application/json")
        }
        None => false,
    }
}

/// Whether a browser has sent the request for the page of another site. Other clients send neither
/// `Sec-Fetch-Site` nor `Origin`.
fn is_from_another_site(headers: &HeaderMap) -> bool {
    // Browsers send this header only over TLS and to localhost.
    if let Some(site) = text_of(headers, "sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    let Some(origin) = text_of(headers, "origin") else {
        return false;
    };

    // The console sends this header, because a proxy may change `Host`. Another site's page would
    // need a preflight request for it, which only an allowed origin is granted.
    if headers.contains_key("x-warren-console") {
        return false;
    }

    let host = origin.split_once("://").map_or(origin, |(_, host)| host);
    let has_host = |name| text_of(headers, name).is_some_and(|own| own.eq_ignore_ascii_case(host));
    !has_host("host") && !has_host("x-forwarded-host")
}

/// The value of a header, if the request has it. A value that is not ASCII counts as empty.
fn text_of<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let value = headers.get(name)?;
    Some(value.to_str().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_site_writes_are_refused() {
        for (more, method, is_allowed) in [
            ("", Method::POST, true),
            (
                "sec-fetch-site=same-origin origin=https://proxy",
                Method::DELETE,
                true,
            ),
            ("sec-fetch-site=none", Method::PUT, true),
            ("sec-fetch-site=cross-site", Method::GET, true),
            ("sec-fetch-site=cross-site", Method::POST, false),
            ("sec-fetch-site=same-site", Method::DELETE, false),
            ("origin=http://node:15672", Method::POST, true),
            ("origin=http://node:8080", Method::POST, false),
            ("origin=null", Method::POST, false),
            (
                "origin=http://proxy x-forwarded-host=proxy",
                Method::POST,
                true,
            ),
            ("origin=http://proxy x-warren-console=1", Method::POST, true),
            (
                "allowed=https://a origin=https://a sec-fetch-site=cross-site",
                Method::POST,
                true,
            ),
            ("allowed=https://a origin=https://a.b", Method::PUT, false),
            (
                "allowed=* origin=https://a content-type=application/json",
                Method::POST,
                true,
            ),
            (
                "allowed=* origin=https://a content-type=text/plain",
                Method::POST,
                false,
            ),
        ] {
            let fields = more.split(' ').filter_map(|field| field.split_once('='));
            let allowed = fields
                .clone()
                .filter(|(name, _)| *name == "allowed")
                .map(|(_, origin)| origin.to_owned());
            let rules = HttpRules {
                cors_allow_origins: allowed.collect(),
                ..HttpRules::default()
            };
            let mut headers = HeaderMap::new();
            for (name, value) in fields.chain([("host", "node:15672")]) {
                headers.insert(name, HeaderValue::from_static(value));
            }
            assert_eq!(
                is_permitted(&rules, &method, &headers),
                is_allowed,
                "{method} with {more}"
            );
        }
    }
}
