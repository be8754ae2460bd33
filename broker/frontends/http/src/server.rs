//! The HTTP server: our accept loop, hyper, and a stack of tower layers in front of axum's router.
//!
//! ```text
//!  connection ── headers ─┬─ CORS ── console ── paths ── CSRF ── router ── steps ── handler
//!                         └─ scrapes
//! ```
//!
//! A request is authenticated before its body is read, so an unauthenticated client can make the
//! node buffer only headers, and the small bodies of a sign-in. The number of connections, the size
//! of bodies and the time for each step are bounded. Expensive responses and large bodies wait for
//! permits.
//!
//! All of it runs on one thread, and the handlers' state and futures are not `Send`. Axum demands
//! `Send`, so they are passed through it in a [`SendWrapper`], which panics if another thread
//! touches its contents. A handler thus runs in the task of its connection, and ends with it.

use std::convert::Infallible;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;

use actix::ArbiterHandle;
use anyhow::Context as _;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use hyper::Method;
use hyper::header::{CACHE_CONTROL, HeaderName, HeaderValue, VARY};
use send_wrapper::SendWrapper;
use tower::ServiceBuilder;
use tower::util::BoxCloneSyncService;
use tower_http::set_header::{SetResponseHeader, SetResponseHeaderLayer};
use warren_cluster::tls::Credentials;
use warren_config::Config;
use warren_config::listeners::{self, Serves};
use warren_login::oauth2::provider_http_client;
use warren_operations::{Broker, events};

use self::connection::{Acceptor, ConnectionLimits};
use crate::body::accepts_gzip;
use crate::response::{HttpResponse, Response};
use crate::route::Route;
use crate::sign_in::oauth;
use crate::sign_in::provider::Provider;
use crate::{Api, console, routes};

mod connection;
mod origins;
mod paths;
mod router;
mod scrapes;
mod steps;
mod stream;
mod upload;

/// All that is served on a port: the API with the console, or the metrics.
type Site = BoxCloneSyncService<Request, HttpResponse, Infallible>;

/// A listening socket.
struct Listener {
    socket: TcpListener,
    serves_metrics: bool,
    tls: Option<Credentials>,
    expects_proxy: bool,
}

/// Serves the API and the metrics at the configured addresses. Runs on the given arbiter until the
/// arbiter stops.
///
/// # Errors
///
/// Fails if an address cannot be bound, or the TLS files for the OAuth 2 provider cannot be read.
pub fn start(
    config: &Config,
    configured: &[(listeners::Listener, Option<Credentials>)],
    broker: &Broker,
    arbiter: &ArbiterHandle,
) -> anyhow::Result<()> {
    let routes = routes::table();
    assert_handlers_exist(&routes, broker);
    let listeners = bind(configured, broker)?;
    let mut provider_client = None;
    if config.management.oauth.enabled {
        provider_client = Some(provider_http_client(&config.oauth2)?);
    }

    let config = config.clone();
    let broker = broker.clone();
    arbiter.spawn_fn(move || {
        actix_rt::spawn(events::watch_events(broker.clone()));
        let provider = provider_client.map(|client| Provider::new(&config, client));
        let api = Rc::new(Api::new(&config, broker, provider, routes));
        spawn_acceptors(&api, config, listeners);
    });
    Ok(())
}

fn assert_handlers_exist(routes: &[Arc<Route>], broker: &Broker) {
    for signature in routes.iter().map(|route| &route.signature) {
        let name = signature.name;
        assert!(
            !signature.is_operation || broker.handlers().by_name(name).is_some(),
            "the operation {name} has no handler"
        );
    }
}

/// Binds the addresses of those listeners that serve HTTP.
fn bind(
    configured: &[(listeners::Listener, Option<Credentials>)],
    broker: &Broker,
) -> anyhow::Result<Vec<Listener>> {
    let mut listeners = Vec::new();
    for (kind, tls) in configured {
        let serves_metrics = match kind.serves {
            Serves::Api => false,
            Serves::Metrics => true,
            _ => continue,
        };
        for address in &kind.addresses {
            let failed = || format!("cannot serve the {} on {address}", kind.purpose);
            let socket = TcpListener::bind(address.resolve()?).with_context(failed)?;
            socket.set_nonblocking(true)?;

            let bound = socket.local_addr()?;
            broker.listeners().add(kind, bound.ip(), bound.port(), None);
            tracing::info!(address = %bound, tls = tls.is_some(), "serving the {}", kind.purpose);
            listeners.push(Listener {
                socket,
                serves_metrics,
                tls: tls.clone(),
                expects_proxy: kind.expects_proxy,
            });
        }
    }
    Ok(listeners)
}

fn spawn_acceptors(api: &Rc<Api>, config: Config, listeners: Vec<Listener>) {
    let api_site = with_headers(api_site(api), &api.rules.headers);
    let metrics_site = with_headers(Site::new(scrapes::service(api, config.prometheus)), &[]);
    let limits = Rc::new(ConnectionLimits::of_process());

    for listener in listeners {
        let site = if listener.serves_metrics {
            &metrics_site
        } else {
            &api_site
        };
        let acceptor = Rc::new(Acceptor {
            site: site.clone(),
            tls: listener.tls,
            expects_proxy: listener.expects_proxy,
            limits: Rc::clone(&limits),
        });
        actix_rt::spawn(acceptor.run(listener.socket));
    }
}

/// The API and the console. A request passes the layers from the first to the last.
fn api_site(api: &Rc<Api>) -> Site {
    let rules = Arc::new(api.rules.clone());
    let prefix: Arc<str> = Arc::from(api.path_prefix.as_str());

    let wrapped_api = SendWrapper::new(Rc::clone(api));
    let router = router::build(&api.routes, move |route, request| {
        SendWrapper::new(steps::serve(Rc::clone(&wrapped_api), route, request))
    });

    let site = ServiceBuilder::new()
        .layer(from_fn_with_state(
            Arc::clone(&rules),
            origins::add_cors_headers,
        ))
        .layer(from_fn_with_state(Arc::clone(&prefix), serve_console))
        .layer(from_fn_with_state(prefix, paths::normalize))
        .layer(from_fn_with_state(rules, origins::refuse_foreign_changes))
        .service(router);
    Site::new(site)
}

/// Adds the headers that all responses have. The `configured` ones replace any others.
fn with_headers(site: Site, configured: &[(String, String)]) -> Site {
    let no_cache = HeaderValue::from_static("no-cache");
    let vary = HeaderValue::from_static("accept-encoding, origin");
    let site = ServiceBuilder::new()
        .layer(SetResponseHeaderLayer::if_not_present(
            CACHE_CONTROL,
            no_cache,
        ))
        .layer(SetResponseHeaderLayer::if_not_present(VARY, vary))
        .service(site);

    let mut site = Site::new(site);
    for (name, value) in configured {
        if let Ok(name) = name.parse::<HeaderName>()
            && let Ok(value) = value.parse::<HeaderValue>()
        {
            site = Site::new(SetResponseHeader::overriding(site, name, value));
        }
    }
    site
}

/// The middleware that answers the requests for the console's pages, and passes all others on.
async fn serve_console(
    State(prefix): State<Arc<str>>,
    request: Request,
    next: Next,
) -> HttpResponse {
    if let Some(page) = console_page(&prefix, &request) {
        return page.encode(accepts_gzip(request.headers()));
    }
    next.run(request).await
}

fn console_page(prefix: &str, request: &Request) -> Option<Response> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }

    let path = request.uri().path().strip_prefix(prefix)?;
    if path.is_empty() {
        // The page's relative URLs need the trailing slash. The redirect is relative too, for
        // proxies that add a prefix.
        let last_segment = prefix.rsplit('/').next().unwrap_or_default();
        return Some(Response::empty(301).with("location", format!("{last_segment}/")));
    }
    if path.strip_prefix('/') == Some(oauth::CALLBACK) {
        return Some(oauth::callback(request.uri().query().unwrap_or_default()));
    }
    // Load balancers request `/` without credentials and expect 200.
    console::get(path, request.headers())
}
