//! The steps of a request whose route is known.
//!
//! ```text
//! names ── login and access ── body ── permit ── query ── handler
//! ```
//!
//! Their order is what bounds memory: a stranger can make the node hold only headers and the small
//! body of a sign-in, and a request that waits holds its query only as text.

use std::rc::Rc;
use std::sync::Arc;

use axum::extract::Request;
use hyper::Method;
use warren_api::Access;
use warren_directory::clock;
use warren_machines::auth::HttpCaller;

use super::connection::Connection;
use super::origins;
use super::paths::ApiPath;
use super::upload::{self, Upload};
use crate::body::{self, accepts_gzip};
use crate::login::refused;
use crate::permits::{self, Permit};
use crate::request::{Call, Names, parameters};
use crate::response::{Handled, HttpResponse, Response};
use crate::route::Route;
use crate::{Api, outage};

/// Answers a request to this route.
pub(super) async fn serve(api: Rc<Api>, route: Arc<Route>, request: Request) -> HttpResponse {
    let accepts_gzip = accepts_gzip(request.headers());
    let (Ok(response) | Err(response)) = answer(&api, &route, request).await;
    response.encode(accepts_gzip)
}

async fn answer(api: &Rc<Api>, route: &Route, request: Request) -> Handled {
    let connection = Connection::of(&request);
    let (mut head, body) = request.into_parts();
    let path = head.extensions.remove::<ApiPath>();
    let path = path.expect("the router stands behind `paths::normalize`");

    let peer = origins::client_address(&api.rules, connection.peer, &head.headers);
    let mut call = Call::new(peer, head.headers);
    call.options = route.options;
    call.names = path.names(route);
    name_default_vhost(api, &mut call);
    let names_with_spaces = path.names_with_spaces(route);
    if let Some(names) = &names_with_spaces {
        prefer_existing_names(api, route, &mut call, names);
    }

    let needs_login = route.access != Access::Anybody || route.is_hidden_by(&api.rules);
    if needs_login {
        Box::pin(check_access(api, route, &mut call)).await?;
        connection.mark_authenticated();
    }

    // The steps of a sign-in need no login. They have a body, and no query.
    let is_sign_in = !needs_login && route.method != Method::GET;
    let mut upload = Upload::default();
    if needs_login || is_sign_in {
        upload = upload::read(api, route, call.user(), body).await?;
        connection.repair.request_ended();
    }
    // The body's share of the memory budget is held until the handler has answered.
    let _memory_permit = upload.permit;
    call.body = upload.bytes;

    let mut permit = None;
    if let Some(user) = call.user() {
        permit = wait_for_permit(api, route, user).await?;
    }

    if !is_sign_in {
        call.query = parameters(path.uri.query().unwrap_or_default());
    }
    if let Some(conditions) = route.conditions() {
        call.check_flags(conditions)?;
    }

    let Some(names_with_spaces) = names_with_spaces else {
        return run_handler(api, route, call, permit).await;
    };
    match run_handler(api, route, call.clone(), permit.clone()).await {
        Err(response) if response.status == 404 => {}
        handled => return handled,
    }
    call.names = names_with_spaces;
    name_default_vhost(api, &mut call);
    Box::pin(api.authorize(route, &mut call)).await?;
    run_handler(api, route, call, permit).await
}

/// Treats an empty virtual host name as `/`. The name ends up empty when a proxy decodes `%2F`.
fn name_default_vhost(api: &Api, call: &mut Call) {
    let is_empty = call.has_name("vhost") && call.name("vhost").is_empty();
    if is_empty && !api.broker.view().vhost_exists("") {
        call.rename("vhost", "/");
    }
}

/// Reads `+` as a space in the name of a virtual host or queue that exists only with spaces, unless
/// the request may create it. A retry after a 404 is not enough for such names: access is checked
/// first, and some handlers answer 400 or `[]`.
fn prefer_existing_names(api: &Api, route: &Route, call: &mut Call, names_with_spaces: &Names) {
    let catalog = api.broker.catalog();
    let creates_vhost = route.method == Method::PUT && route.path == "/vhosts/{vhost}";
    for (key, with_spaces) in names_with_spaces {
        let exists = |name: &str| match *key {
            "vhost" if !creates_vhost => catalog.vhost(name).is_some(),
            "queue" if route.method == Method::GET => {
                catalog.queue(call.name("vhost"), name).is_some()
            }
            _ => false,
        };
        if exists(with_spaces) && !exists(call.name(key)) {
            call.rename(key, with_spaces);
        }
    }
}

/// Logs the call's sender in, and checks that this user may call the route.
async fn check_access(api: &Api, route: &Route, call: &mut Call) -> Result<(), Response> {
    // The changes that a lagging node waits for may revoke this user's access. But a health check
    // must answer on such a node.
    if !route.path.starts_with("/health/") {
        api.broker.catch_up().await;
    }

    let vhost = call.optional_name("vhost");
    let takes_basic = !api.rules.disable_basic_auth;
    let login = api.log_in(call.peer, call.header("authorization"), vhost, takes_basic);
    call.login = Some(login.await?);
    api.authorize(route, call).await?;

    if route.is_disabled_by(&api.rules) {
        let reason = "The node's configuration forbids this change";
        return Err(Response::error(405, "method_not_allowed", reason));
    }
    Ok(())
}

/// Waits for the permit that a heavy route needs. Fails if the user's token has expired by then, so
/// that a client cannot outlast its token by sending the body slowly.
async fn wait_for_permit(
    api: &Api,
    route: &Route,
    user: &HttpCaller,
) -> Result<Option<Rc<Permit>>, Response> {
    let mut permit = None;
    if route.is_heavy {
        let permits = &api.budget_of(user).heavy;
        permit = Some(Rc::new(permits.acquire(user.principal.user_key(), 1).await));
    }
    if user.principal.has_expired(clock::now_ms()) {
        return Err(refused());
    }
    Ok(permit)
}

/// Runs the route's handler until it has a response, or the first chunk of one.
async fn run_handler(
    api: &Rc<Api>,
    route: &Route,
    call: Call,
    permit: Option<Rc<Permit>>,
) -> Handled {
    let outlet = call.outlet.clone();
    let author = call.caller().name();
    let handler = (route.handler)(Rc::clone(api), call);
    let handler = Box::pin(outage::run(Rc::clone(api), author, handler));
    permits::run(permit, body::run_until_first_chunk(handler, outlet)).await
}
