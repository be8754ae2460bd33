//! Reads the path of a request to the API as RabbitMQ does, and rewrites it for the router.
//!
//! - A path is split at `/` before it is decoded, so that names may hold any character.
//! - One empty segment at its end is dropped. Others stay, because an empty segment names the
//!   default exchange.
//! - A proxy may have decoded `%2F`, the default virtual host, to `/`, which leaves two empty
//!   segments. They are read as `/` if the path has no route otherwise.
//! - Some clients write a space as `+`. So a name with `+` has a second reading, for the case that
//!   nothing has the name as it is written.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::IntoResponse as _;
use hyper::{Method, StatusCode, Uri};
use warren_model::name::percent_decode;

use crate::request::Names;
use crate::response::{HttpResponse, Response};
use crate::route::{Route, placeholder_name};

/// The maximum number of segments in a path. No route needs more, even if a proxy has decoded a
/// `%2F` in place of each name. The limit bounds the work that is done before authentication.
pub(super) const SEGMENTS_MAX: usize = 16;

/// Stands in the router's path for a segment that can only be a name.
const ANY_NAME: &str = "*";

/// The path of a request below `/api`. The router's handlers find it in the request's extensions.
#[derive(Clone, Debug)]
pub(super) struct ApiPath {
    segments: Vec<Segment>,
    /// The URI as the client has sent it.
    pub(super) uri: Uri,
}

#[derive(Clone, Debug)]
struct Segment {
    decoded: String,
    /// The reading with each `+` as a space, if there is a `+`. `%2B` stays a plus sign.
    with_spaces: Option<String>,
}

/// The middleware that rewrites a request's URI for the router, and adds its [`ApiPath`].
pub(super) async fn normalize(
    State(prefix): State<Arc<str>>,
    mut request: Request,
    next: Next,
) -> HttpResponse {
    let Some(mut path) = ApiPath::parse(request.uri(), &prefix) else {
        return Response::not_found().into_response();
    };
    while let Some(at) = path.find_empty_pair() {
        if has_route(&path, next.clone()).await {
            break;
        }
        path.read_as_slash(at);
    }

    *request.uri_mut() = path.for_router();
    request.extensions_mut().insert(path);
    next.run(request).await
}

/// Asks the router whether it knows the path. It answers `OPTIONS` itself, without a handler.
async fn has_route(path: &ApiPath, router: Next) -> bool {
    let mut probe = Request::default();
    *probe.method_mut() = Method::OPTIONS;
    *probe.uri_mut() = path.for_router();
    router.run(probe).await.status() != StatusCode::NOT_FOUND
}

impl ApiPath {
    /// Returns `None` if the path is not below `{prefix}/api`, is too long, or has invalid UTF-8 or
    /// a malformed `%` escape.
    fn parse(uri: &Uri, prefix: &str) -> Option<Self> {
        let path = uri.path().strip_prefix(prefix)?.strip_prefix("/api")?;
        let path = path.strip_suffix('/').unwrap_or(path);

        let mut segments = Vec::new();
        if !path.is_empty() {
            for text in path.strip_prefix('/')?.split('/') {
                if segments.len() == SEGMENTS_MAX {
                    return None;
                }
                segments.push(Segment::parse(text)?);
            }
        }
        Some(Self {
            segments,
            uri: uri.clone(),
        })
    }

    /// The position of the first two empty segments in a row.
    fn find_empty_pair(&self) -> Option<usize> {
        let is_empty = |pair: &[Segment]| pair.iter().all(|segment| segment.decoded.is_empty());
        self.segments.windows(2).position(is_empty)
    }

    /// Replaces the two empty segments at this position with the name `/`.
    fn read_as_slash(&mut self, at: usize) {
        self.segments.remove(at);
        self.segments[at].decoded.push('/');
    }

    /// A URI that matches the same route. The router takes no empty names and decodes no literal
    /// segments, so it gets only what decides the match.
    fn for_router(&self) -> Uri {
        let segments: Vec<&str> = self.segments.iter().map(Segment::for_router).collect();
        let path = format!("/{}", segments.join("/"));
        path.parse()
            .expect("it is short, and has only plain characters")
    }

    /// The values of the placeholders of the route that has matched.
    pub(super) fn names(&self, route: &Route) -> Names {
        let named = self.named_segments(route);
        named
            .map(|(key, segment)| (key, segment.decoded.clone()))
            .collect()
    }

    /// The values of the route's placeholders with each `+` as a space; `None` if none has a `+`.
    pub(super) fn names_with_spaces(&self, route: &Route) -> Option<Names> {
        if self
            .segments
            .iter()
            .all(|segment| segment.with_spaces.is_none())
        {
            return None;
        }
        let mut names = Names::new();
        for (key, segment) in self.named_segments(route) {
            let name = segment.with_spaces.as_ref().unwrap_or(&segment.decoded);
            names.push((key, name.clone()));
        }
        Some(names)
    }

    fn named_segments(&self, route: &Route) -> impl Iterator<Item = (&'static str, &Segment)> {
        let patterns = route.path.split('/').skip(1);
        patterns
            .zip(&self.segments)
            .filter_map(|(pattern, segment)| Some((placeholder_name(pattern)?, segment)))
    }
}

impl Segment {
    fn parse(text: &str) -> Option<Self> {
        let mut with_spaces = None;
        if text.contains('+') {
            with_spaces = percent_decode(&text.replace('+', " "));
        }
        Some(Self {
            decoded: percent_decode(text)?,
            with_spaces,
        })
    }

    fn for_router(&self) -> &str {
        if may_be_literal(&self.decoded) {
            &self.decoded
        } else {
            ANY_NAME
        }
    }
}

/// Whether a route's path may have this segment.
pub(super) fn may_be_literal(segment: &str) -> bool {
    const LITERAL_LEN_MAX: usize = 100;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=LITERAL_LEN_MAX).contains(&segment.len()) && segment.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split_before_they_are_decoded() {
        let cases: [(&str, Option<&[&str]>); 15] = [
            ("/x/api", Some(&[])),
            ("/x/api/", Some(&[])),
            ("/x/api//", Some(&[""])),
            ("/x/apiary", None),
            ("/api/queues", None),
            ("/x/api/queues/%2F/a%2Fb", Some(&["queues", "/", "a/b"])),
            ("/x/api/queues/", Some(&["queues"])),
            (
                "/x/api/exchanges/%2f//publish",
                Some(&["exchanges", "/", "", "publish"]),
            ),
            ("/x/api/queues//", Some(&["queues", ""])),
            ("/x/api/queues/v/a+b", Some(&["queues", "v", "a+b"])),
            ("/x/api/queues/v/%c3%a4", Some(&["queues", "v", "ä"])),
            ("/x/api/queues/v/%2561", Some(&["queues", "v", "%61"])),
            ("/x/api/queues/v/%FF", None),
            ("/x/api/queues/v/%4", None),
            ("/x/api/queues/v/%+4", None),
        ];
        for (text, expected) in cases {
            let path = ApiPath::parse(&Uri::from_static(text), "/x");
            let segments: Option<Vec<&str>> = path.as_ref().map(|path| {
                path.segments
                    .iter()
                    .map(|segment| segment.decoded.as_str())
                    .collect()
            });
            assert_eq!(segments.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn only_a_plain_plus_may_be_a_space() {
        let segment = Segment::parse("a+b%2Bc").expect("it is valid");
        assert_eq!(segment.decoded, "a+b+c");
        assert_eq!(segment.with_spaces.as_deref(), Some("a b+c"));
    }
}
