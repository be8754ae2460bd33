use std::collections::BTreeSet;

use axum::body::{Body, to_bytes};
use axum::middleware::from_fn_with_state;
use hyper::StatusCode;
use hyper::header::ALLOW;
use tower::{Layer as _, ServiceExt as _};

use super::*;
use crate::routes;
use crate::server::paths::{self, ApiPath, SEGMENTS_MAX, may_be_literal};

/// A router that answers with the path of the route, and the values of its placeholders.
fn echoing_router() -> Router {
    build(
        &routes::table(),
        async |route: Arc<Route>, request: Request| {
            let path = request.extensions().get::<ApiPath>().expect("a path");
            let mut text = route.path.to_owned();
            for (key, name) in path.names(&route) {
                text += &format!(" {key}={name}");
            }
            text.into_response()
        },
    )
}

/// What the router finds: a route, the allowed methods, or nothing.
async fn find(router: &Router, method: Method, path: &str) -> String {
    let request = Request::builder().method(method).uri(format!("/api{path}"));
    let request = request.body(Body::empty()).expect("a valid request");
    let site = from_fn_with_state(Arc::from(""), paths::normalize).layer(router.clone());
    let Ok(response) = site.oneshot(request).await;

    if response.status() == StatusCode::NOT_FOUND {
        return "nothing".to_owned();
    }
    if let Some(methods) = response.headers().get(ALLOW) {
        return methods.to_str().expect("a text").to_owned();
    }
    let body = to_bytes(response.into_body(), usize::MAX).await;
    String::from_utf8_lossy(&body.expect("the whole body")).into_owned()
}

#[tokio::test]
async fn paths_find_their_routes() {
    let router = echoing_router();
    for (path, expected) in [
        ("/queues", "/queues"),
        ("/queues/", "/queues"),
        ("/%71ueues", "/queues"),
        ("/queues/detailed", "/queues/detailed"),
        ("/queues/detailed2", "/queues/{vhost} vhost=detailed2"),
        ("/queues/%2F", "/queues/{vhost} vhost=/"),
        (
            "/queues/%2F/detailed",
            "/queues/{vhost}/{queue} vhost=/ queue=detailed",
        ),
        (
            "/queues/quorum/q",
            "/queues/{vhost}/{queue} vhost=quorum queue=q",
        ),
        (
            "/queues/quorum/%2F/q/status",
            "/queues/quorum/{vhost}/{queue}/status vhost=/ queue=q",
        ),
        ("/queues///q", "/queues/{vhost}/{queue} vhost=/ queue=q"),
        ("/queues//q", "/queues/{vhost}/{queue} vhost= queue=q"),
        (
            "/queues///bindings",
            "/queues/{vhost}/{queue}/bindings vhost= queue=",
        ),
        (
            "/exchanges/%2F//bindings/source",
            "/exchanges/{vhost}/{exchange}/bindings/source vhost=/ exchange=",
        ),
        ("/users/bulk-delete", "POST, OPTIONS"),
        (
            "/connections/username/u",
            "/connections/username/{user} user=u",
        ),
        (
            "/federation-links/state/down/",
            "/federation-links/state/down",
        ),
        ("/", "/"),
        ("/nope", "nothing"),
        ("/queues/a/b/c/d/e/f", "nothing"),
        (&"/".repeat(60_000), "nothing"),
    ] {
        assert_eq!(find(&router, Method::GET, path).await, expected, "{path}");
    }

    for (method, path, allowed) in [
        (Method::POST, "/vhosts", "GET, HEAD, OPTIONS"),
        (Method::PATCH, "/users/u", "GET, PUT, DELETE, HEAD, OPTIONS"),
        (
            Method::OPTIONS,
            "/permissions///u",
            "GET, PUT, DELETE, HEAD, OPTIONS",
        ),
    ] {
        assert_eq!(find(&router, method, path).await, allowed, "{path}");
    }
}

/// An object may have a name that is a word of another route. That must not hide the object.
#[tokio::test]
async fn a_name_that_is_a_literal_of_another_route_finds_a_route() {
    let router = echoing_router();
    let table = routes::table();
    for route in &table {
        let start = route.path.split('{').next().unwrap_or_default();
        let neighbours = table.iter().filter(|other| other.path.starts_with(start));
        let words: BTreeSet<&str> = neighbours
            .flat_map(|other| other.path.split('/'))
            .filter(|word| may_be_literal(word))
            .collect();

        for word in words {
            let mut path = route.path.to_owned();
            for key in route.placeholders() {
                path = path.replace(&format!("{{{key}}}"), word);
            }
            assert_ne!(
                find(&router, Method::OPTIONS, &path).await,
                "nothing",
                "{path}"
            );
        }
    }
}

#[test]
fn every_route_survives_the_rewriting_of_paths() {
    for route in routes::table() {
        let segments: Vec<&str> = route.path.split_terminator('/').skip(1).collect();
        assert!(2 * segments.len() <= SEGMENTS_MAX, "{}", route.path);
        for segment in segments {
            let is_matched = placeholder_name(segment).is_some() || may_be_literal(segment);
            assert!(is_matched, "{}", route.path);
        }
    }
}
