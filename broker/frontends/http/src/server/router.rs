//! Builds axum's router from the route table.
//!
//! If several paths match a request, the one with the earliest literal segment wins:
//! `/queues/detailed` shadows a virtual host called `detailed`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::IntoResponse as _;
use axum::routing::{MethodFilter, MethodRouter};
use hyper::Method;

use crate::response::{HttpResponse, Response};
use crate::route::{Route, placeholder_name};

#[cfg(test)]
mod tests;

/// A router that passes each request to `serve`, with the route that it matches. It answers
/// `OPTIONS`, wrong methods and unknown paths itself.
///
/// # Panics
///
/// If two routes have the same method and path.
pub(super) fn build<F>(
    routes: &[Arc<Route>],
    serve: impl Fn(Arc<Route>, Request) -> F + Clone + Send + Sync + 'static,
) -> Router
where
    F: Future<Output = HttpResponse> + Send + 'static,
{
    let mut by_pattern: BTreeMap<String, Vec<&Arc<Route>>> = BTreeMap::new();
    for route in routes {
        by_pattern.entry(pattern_of(route)).or_default().push(route);
    }

    let mut router = Router::new().fallback(async || Response::not_found().into_response());
    for (pattern, routes) in by_pattern {
        let allowed = allowed_methods(&routes);
        let mut methods = MethodRouter::new()
            .fallback(move |method: Method| async move { answer_other_method(&method, allowed) });
        for route in routes {
            let filter = MethodFilter::try_from(route.method.clone()).expect("a standard method");
            let route = Arc::clone(route);
            let serve = serve.clone();
            methods = methods.on(filter, move |request: Request| serve(route, request));
        }
        router = router.route(&pattern, methods);
    }

    // This turns the handlers into services once, instead of for each request.
    router.with_state(())
}

/// The route's path with numbered placeholders. The routes of one path may name them differently,
/// which the router does not allow.
fn pattern_of(route: &Route) -> String {
    let mut segments = Vec::new();
    for (position, segment) in route.path.split('/').enumerate() {
        if placeholder_name(segment).is_some() {
            segments.push(format!("{{{position}}}"));
        } else {
            segments.push(segment.to_owned());
        }
    }
    segments.join("/")
}

/// The header `Allow` for a path with these routes.
fn allowed_methods(routes: &[&Arc<Route>]) -> String {
    let mut methods: Vec<&str> = routes.iter().map(|route| route.method.as_str()).collect();
    if methods.contains(&"GET") {
        methods.push("HEAD");
    }
    methods.push("OPTIONS");
    methods.join(", ")
}

fn answer_other_method(method: &Method, allowed: String) -> HttpResponse {
    let response = if method == Method::OPTIONS {
        Response::empty(200)
    } else {
        Response::method_not_allowed()
    };
    response.with("allow", allowed).into_response()
}
