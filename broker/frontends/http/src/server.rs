//! The HTTP server: accepts connections, reads requests and writes responses.
//!
//! A request is authenticated before its body is read, so an unauthenticated client can make the
//! node buffer only headers, and the small bodies of a sign-in. The number of connections, the size
//! of bodies and the time for each step are bounded. Expensive responses and large bodies wait for
//! [`Permits`].

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::net::{IpAddr, TcpListener as StdListener};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::ArbiterHandle;
use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use warren_cluster::admission::{AdmissionControl, AdmissionTicket, source_address_of};
use warren_cluster::tls::Credentials;
use warren_config::listeners::{self, Serves};
use warren_config::{Config, Prometheus};
use warren_directory::clock;
use warren_directory::contain::catch_future_panic;
use warren_directory::files::SocketLimits;
use warren_machines::auth::HttpCaller;
use warren_net::proxy;
use warren_operations::Broker;

use super::access::{Access, is_monitor};
use super::body::{self, Body, ChunkSink};
use super::login::refused;
use super::permits::{self, Permit, Permits};
use super::request::{Call, parameters, segments};
use super::response::{Handled, Response};
use super::route::Route;
use super::routes::{self, Found};
use super::sign_in::oauth;
use super::sign_in::provider::Provider;
use super::stream::{self, Repair};
use super::{Api, actions, console, metrics, origins};
use warren_operations::events;

/// The size limit for the request line and all headers together. A larger request gets 431.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The timeout for reading a request's headers. It also closes idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout between two chunks of a request body.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a whole request body, including the wait for memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// Bodies up to this size are read without waiting. Larger ones need a user, and its permits.
const UNCOUNTED_BODY: usize = 64 << 10;
/// The request body size limit for endpoints that take neither messages nor definitions.
const SMALL_BODY: usize = 1 << 20;
/// How many per-object scrapes may be in progress, in total and for one address.
const SCRAPES_MAX: usize = 8;
const SCRAPES_PER_ADDRESS_MAX: usize = 2;
const BACK_OFF: Duration = Duration::from_millis(100);

/// The service that a listener provides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Site {
    Api,
    /// Metrics for Prometheus.
    Metrics,
}

/// A listening socket.
struct Listener {
    site: Site,
    socket: StdListener,
    tls: Option<Credentials>,
    /// Whether connections must begin with a header of the PROXY protocol.
    expects_proxy: bool,
}

/// Serves the API and the metrics at the configured addresses. Runs on the given arbiter until the
/// arbiter stops.
pub fn start(
    config: &Config,
    configured: &[(listeners::Listener, Option<Credentials>)],
    broker: &Broker,
    actions_rx: warren_operations::actions::Receiver,
    arbiter: &ArbiterHandle,
) -> anyhow::Result<()> {
    for operation in routes::all().filter_map(|route| route.operation.as_ref()) {
        let name = operation.name;
        assert!(
            !operation.is_operation || broker.handlers().by_name(name).is_some(),
            "the operation {name} has no handler"
        );
    }

    let mut listeners = Vec::new();
    for (kind, tls) in configured {
        let site = match kind.serves {
            Serves::Api => Site::Api,
            Serves::Metrics => Site::Metrics,
            _ => continue,
        };
        for address in &kind.addresses {
            let failed = || format!("cannot serve the {} on {address}", kind.purpose);
            let socket = StdListener::bind(address.resolve()?).with_context(failed)?;
            socket.set_nonblocking(true)?;
            let bound = socket.local_addr()?;
            broker.listeners().add(kind, bound.ip(), bound.port(), None);
            tracing::info!(address = %bound, tls = tls.is_some(), "serving the {}", kind.purpose);
            listeners.push(Listener {
                site,
                socket,
                tls: tls.clone(),
                expects_proxy: kind.expects_proxy,
            });
        }
    }
    let client = config
        .management
        .oauth
        .enabled
        .then(|| warren_login::oauth2::provider_http_client(&config.oauth2))
        .transpose()?;
    let (config, broker) = (config.clone(), broker.clone());
    arbiter.spawn_fn(move || {
        actix_rt::spawn(events::watch_events(broker.clone()));
        let (sockets, provider) = (
            SocketLimits::of_process(),
            client.map(|client| Provider::new(&config, client)),
        );
        let server = Rc::new(Server {
            api: Rc::new(Api::new(&config, broker, provider)),
            anonymous: AdmissionControl::new(sockets.http_anonymous),
            authenticated: Arc::new(Semaphore::new(sockets.http_authenticated)),
            scrapes: Permits::new(SCRAPES_MAX, SCRAPES_PER_ADDRESS_MAX),
            prometheus: config.prometheus,
        });
        actix_rt::spawn(actions::serve(server.api.clone(), actions_rx));
        for listener in listeners {
            actix_rt::spawn(server.clone().accept(listener));
        }
    });
    Ok(())
}

fn body_timed_out() -> Response {
    Response::error(408, "timeout", "the body did not come in time")
}

/// A client's connection.
struct Connection {
    peer: IpAddr,
    /// The connection's place among the unauthenticated ones, which can be evicted.
    anonymous: Cell<Option<AdmissionTicket>>,
    /// Its place among the authenticated ones. A connection counts against one of the two limits.
    authenticated: OnceCell<OwnedSemaphorePermit>,
    repair: Rc<Repair>,
}

impl Connection {
    /// Counts the connection as authenticated, which protects it from eviction, unless all
    /// `permits` are taken.
    fn has_authenticated(&self, permits: &Arc<Semaphore>) {
        if let Ok(permit) = Arc::clone(permits).try_acquire_owned() {
            self.authenticated.get_or_init(|| permit);
            self.anonymous.take();
        }
    }
}

struct Server {
    api: Rc<Api>,
    anonymous: AdmissionControl,
    authenticated: Arc<Semaphore>,
    /// Permits for per-object scrapes. Separate from those of users, which unauthenticated clients
    /// must not use up.
    scrapes: Permits<IpAddr>,
    prometheus: Prometheus,
}

impl Server {
    async fn accept(self: Rc<Self>, listener: Listener) {
        let socket = match TcpListener::from_std(listener.socket) {
            Ok(socket) => socket,
            Err(error) => return tracing::error!(%error, "the HTTP API is not served"),
        };
        loop {
            match socket.accept().await {
                Ok((mut stream, address)) => {
                    let mut peer = address.ip().to_canonical();
                    let (mut ticket, mut eviction) = self.anonymous.admit(peer).await;
                    let (server, tls) = (self.clone(), listener.tls.clone());
                    actix_rt::spawn(async move {
                        if listener.expects_proxy {
                            let ends = tokio::select! {
                                ends = proxy::read_client_addresses(&mut stream, (address, address)) => ends,
                                Ok(()) = eviction => None,
                            };
                            let Some((client, _)) = ends else { return };
                            drop(ticket);
                            peer = client.ip().to_canonical();
                            (ticket, eviction) = server.anonymous.admit(peer).await;
                        }
                        let anonymous = Cell::new(Some(ticket));
                        let connection = Connection {
                            peer,
                            anonymous,
                            authenticated: OnceCell::new(),
                            repair: Rc::default(),
                        };
                        let served = tokio::select! {
                            served = catch_future_panic(server.serve(listener.site, stream, &connection, tls)) => served,
                            Ok(()) = eviction => return,
                        };
                        match served {
                            Ok(Ok(())) => {}
                            Ok(Err(error)) => {
                                tracing::debug!(%peer, %error, "a caller of the HTTP API was lost")
                            }
                            Err(panic) => {
                                tracing::error!(%peer, %panic, "a request to the HTTP API has crashed")
                            }
                        }
                    });
                }
                // Pause after a failed accept: usually the process has run out of file descriptors.
                Err(error) => {
                    tracing::warn!(%error, "a caller of the HTTP API could not be accepted");
                    sleep(BACK_OFF).await;
                }
            }
        }
    }

    async fn serve(
        &self,
        site: Site,
        tcp: TcpStream,
        connection: &Connection,
        tls: Option<Credentials>,
    ) -> anyhow::Result<()> {
        tcp.set_nodelay(true)?;
        let stream = match tls {
            None => stream::wrap(tcp, connection.repair.clone()),
            Some(tls) => stream::wrap(
                timeout(HANDSHAKE_TIMEOUT, tls.accept(tcp)).await??,
                connection.repair.clone(),
            ),
        };
        let service = service_fn(|request: Request<Incoming>| {
            connection
                .repair
                .request_began(request.body().is_end_stream());
            async move { Ok::<_, Infallible>(self.respond(site, connection, request).await) }
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT);
        http.max_buf_size(HEADER_BYTES_MAX);
        Ok(http.serve_connection(TokioIo::new(stream), service).await?)
    }

    async fn respond(
        &self,
        site: Site,
        connection: &Connection,
        request: Request<Incoming>,
    ) -> hyper::Response<Body> {
        let client = request.headers().clone();
        let rules = &self.api.rules;
        let (answer, added) = match site {
            Site::Api => {
                let answer = self
                    .answer(connection, request)
                    .await
                    .unwrap_or_else(|error| error);
                (origins::share(rules, &client, answer), &rules.headers[..])
            }
            Site::Metrics => (
                self.metrics(connection, &request)
                    .await
                    .unwrap_or_else(|error| error),
                &[][..],
            ),
        };
        let is_empty = answer.body.is_empty();
        let mut response = hyper::Response::new(
            Body::new(answer.body, answer.rest, &client).holding(answer.permit),
        );
        *response.status_mut() =
            hyper::StatusCode::from_u16(answer.status).expect("handlers use known statuses");
        let standard = [
            (!is_empty).then_some(("content-type", "application/json")),
            response
                .body()
                .is_compressed
                .then_some(("content-encoding", "gzip")),
            connection
                .repair
                .has_changed_bytes()
                .then_some(("connection", "close")),
            Some(("cache-control", "no-cache")),
            Some(("vary", "accept-encoding, origin")),
        ];
        let own = answer
            .headers
            .iter()
            .map(|(name, value)| (*name, value.as_str()));
        let configured = added
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        for (name, value) in standard.into_iter().flatten().chain(own).chain(configured) {
            // Omit a header if a name in its value contains characters that headers do not allow.
            if let (Ok(name), Ok(value)) =
                (name.parse::<HeaderName>(), HeaderValue::from_str(value))
            {
                response.headers_mut().insert(name, value);
            }
        }
        response
    }

    async fn metrics(&self, connection: &Connection, request: &Request<Incoming>) -> Handled {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return Err(
                Response::error(405, "method_not_allowed", "Method Not Allowed")
                    .with("allow", "GET, HEAD"),
            );
        }
        if self.prometheus.authentication {
            let authorization = request
                .headers()
                .get(header::AUTHORIZATION)
                .and_then(|value| value.to_str().ok());
            if !is_monitor(
                &Box::pin(self.api.log_in(connection.peer, authorization, None, true))
                    .await?
                    .user,
            ) {
                return Err(Response::not_authorised("Not monitor user"));
            }
        }
        let parameters = request.uri().query().map(parameters).unwrap_or_default();
        let path = request
            .uri()
            .path()
            .strip_prefix(&self.prometheus.path)
            .ok_or_else(Response::not_found)?;
        let wanted =
            metrics::Selection::read(path, &parameters, self.prometheus.return_per_object_metrics)?;
        let permit = if wanted.per_object {
            Some(Rc::new(
                self.scrapes
                    .acquire(source_address_of(connection.peer), 1)
                    .await,
            ))
        } else {
            None
        };
        let outlet = ChunkSink::default();
        let written = metrics::write(self.api.clone(), wanted, outlet.clone());
        let answer = permits::run(
            permit,
            body::run_until_first_chunk(Box::pin(written), outlet),
        )
        .await?;
        Ok(answer.with("content-type", "text/plain; version=0.0.4"))
    }

    async fn answer(&self, connection: &Connection, request: Request<Incoming>) -> Handled {
        let peer = connection.peer;
        let path = request
            .uri()
            .path()
            .strip_prefix(self.api.path_prefix.as_str());
        let path = path.ok_or_else(Response::not_found)?;
        if matches!(*request.method(), Method::GET | Method::HEAD) {
            if path.is_empty() {
                // The page's relative URLs need the trailing slash. The redirect is relative too,
                // for proxies that add a prefix.
                let last = self.api.path_prefix.rsplit('/').next().unwrap_or_default();
                let answer = Response::text(Bytes::new()).with_status(301);
                return Ok(answer.with("location", format!("{last}/")));
            }
            if path.strip_prefix('/') == Some(oauth::CALLBACK) {
                return Ok(oauth::callback(request.uri().query().unwrap_or_default()));
            }
            // Load balancers request `/` without credentials and expect 200.
            if let Some(file) = console::get(path, request.headers()) {
                return Ok(file);
            }
        }
        let path = path
            .strip_prefix("/api")
            .filter(|rest| rest.is_empty() || rest.starts_with('/'));
        // A second reading of the path, with each literal `+` as a space (`%2B` stays a plus sign).
        // It is only a fallback for names that are not found as written.
        let form_segments = path
            .filter(|path| path.contains('+'))
            .and_then(|path| segments(&path.replace('+', "%20")));
        let segments = path.and_then(segments).ok_or_else(Response::not_found)?;
        let method = match *request.method() {
            Method::HEAD => &Method::GET,
            ref method => method,
        };
        origins::check(&self.api.rules, method, request.headers())?;
        let (route, names) = match routes::find(method, &segments) {
            Found::Route(route, names) => (route, names),
            Found::Methods(methods) if method == Method::OPTIONS => {
                return Ok(Response::text(Bytes::new()).with("allow", methods));
            }
            Found::Methods(methods) => {
                let answer = Response::error(405, "method_not_allowed", "Method Not Allowed");
                return Err(answer.with("allow", methods));
            }
            Found::Nothing => return Err(Response::not_found()),
        };
        let uri = request.uri().clone();
        let mut call = Call {
            peer,
            names,
            query: Vec::new(),
            headers: request.headers().clone(),
            body: Bytes::new(),
            login: None,
            outlet: ChunkSink::default(),
            options: route.options,
        };
        self.name_default_vhost(&mut call);
        let form_names = form_segments.and_then(|segments| match routes::find(method, &segments) {
            Found::Route(_, names) => Some(names),
            Found::Methods(_) | Found::Nothing => None,
        });
        if let Some(form_names) = &form_names {
            self.resolve_form_names(route, &mut call, form_names);
        }
        let needs_login = route.access != Access::Anybody || route.is_hidden_by(&self.api.rules);
        // The changes that a lagging node waits for may revoke this user's access.
        if needs_login && !route.path.starts_with("/health/") {
            self.api.broker.catch_up().await;
        }
        if needs_login {
            let vhost = call
                .names
                .iter()
                .find(|(key, _)| *key == "vhost")
                .map(|(_, name)| name.as_str());
            let login = self.api.log_in(
                peer,
                call.header("authorization"),
                vhost,
                !self.api.rules.disable_basic_auth,
            );
            call.login = Some(Box::pin(login).await?);
            Box::pin(self.api.authorize(route, &mut call)).await?;
            if route.is_disabled_by(&self.api.rules) {
                return Err(Response::error(
                    405,
                    "method_not_allowed",
                    "The node's configuration forbids this change",
                ));
            }
            connection.has_authenticated(&self.authenticated);
        }
        let user = call.login.as_ref().map(|login| &login.user);
        // The steps of a sign-in need no login. They have a body, and no query.
        let is_sign_in = !needs_login && route.method != Method::GET;
        // A large body's share of the memory budget, held while the request is handled.
        let _large_body;
        if needs_login || is_sign_in {
            let read = timeout(BODY_TIMEOUT, self.body(request.into_body(), route, user)).await;
            (call.body, _large_body) = read.map_err(|_| body_timed_out())??;
            connection.repair.request_ended();
        }
        let mut permit = None;
        if let Some(user) = user {
            if route.is_heavy {
                permit = Some(Rc::new(
                    self.api
                        .budget_of(user)
                        .heavy
                        .acquire(user.principal.user_key(), 1)
                        .await,
                ));
            }
            // A client must not outlast its token by sending the body slowly.
            if user.principal.has_expired(clock::now_ms()) {
                return Err(refused());
            }
        }
        // Parse the query only after waiting for the body and the permit: the parsed parameters can
        // take far more memory than the query's text.
        call.query = uri
            .query()
            .filter(|_| !is_sign_in)
            .map(parameters)
            .unwrap_or_default();
        route
            .conditions()
            .map_or(Ok(()), |known| call.check_flags(known))?;
        let run = |call: Call| {
            let outlet = call.outlet.clone();
            let author = call.caller().name();
            let handler = (route.handler)(self.api.clone(), call);
            let handler = Box::pin(super::outage::run(self.api.clone(), author, handler));
            permits::run(permit.clone(), body::run_until_first_chunk(handler, outlet))
        };
        let answer = run(call.clone()).await;
        // Some clients form-encode names in the path, so retry with `+` decoded as a space.
        if matches!(&answer, Err(answer) if answer.status == 404)
            && let Some(names) = form_names
        {
            call.names = names;
            self.name_default_vhost(&mut call);
            Box::pin(self.api.authorize(route, &mut call)).await?;
            return run(call).await;
        }
        answer
    }

    /// Reads `+` as a space in the name of a virtual host or queue that exists only with spaces,
    /// unless the request may create it. A retry after a 404 is not enough for such names: access
    /// is checked first, and some handlers answer 400 or `[]`.
    fn resolve_form_names(
        &self,
        route: &Route,
        call: &mut Call,
        form_names: &[(&'static str, String)],
    ) {
        let catalog = self.api.broker.catalog();
        let creates_vhost = route.method == Method::PUT && route.path == "/vhosts/{vhost}";
        for (key, spaced) in form_names {
            let exists = |name: &str| match *key {
                "vhost" if !creates_vhost => catalog.vhost(name).is_some(),
                "queue" if route.method == Method::GET => {
                    catalog.queue(call.name("vhost"), name).is_some()
                }
                _ => false,
            };
            let is_meant = exists(spaced) && !exists(call.name(key));
            if is_meant
                && let Some((_, name)) = call.names.iter_mut().find(|(known, _)| known == key)
            {
                name.clone_from(spaced);
            }
        }
    }

    /// Treats an empty virtual host name as `/`. The name ends up empty when a proxy decodes `%2F`.
    fn name_default_vhost(&self, call: &mut Call) {
        let vhost = call
            .names
            .iter_mut()
            .find(|(key, name)| *key == "vhost" && name.is_empty());
        if let Some((_, name)) = vhost
            && !self.api.broker.view().vhost_exists("")
        {
            "/".clone_into(name);
        }
    }

    async fn body(
        &self,
        mut body: Incoming,
        route: &Route,
        user: Option<&HttpCaller>,
    ) -> Result<(Bytes, Option<Permit>), Response> {
        let max = self
            .api
            .rules
            .body_size_max
            .min(if route.takes_large_bodies {
                usize::MAX
            } else {
                SMALL_BODY
            });
        let max = if user.is_some() {
            max
        } else {
            max.min(UNCOUNTED_BODY)
        };
        let too_large = || {
            Response::error(
                413,
                "payload_too_large",
                format!("a body may have {max} bytes"),
            )
        };
        let mut read = BytesMut::new();
        let expected = body.size_hint().upper().unwrap_or(u64::MAX).min(max as u64) as u32;
        let mut place = None;
        loop {
            let frame = match timeout(CHUNK_TIMEOUT, body.frame()).await {
                Ok(Some(Ok(frame))) => frame,
                Ok(Some(Err(error))) => {
                    return Err(Response::bad_request(format!(
                        "the body is broken: {error}"
                    )));
                }
                Ok(None) => return Ok((read.freeze(), place)),
                Err(_) => return Err(body_timed_out()),
            };
            let Ok(piece) = frame.into_data() else {
                continue;
            };
            if read.len() + piece.len() > max {
                return Err(too_large());
            }
            if place.is_none()
                && read.len() + piece.len() > UNCOUNTED_BODY
                && let Some(user) = user
            {
                place = Some(
                    self.api
                        .budget_of(user)
                        .large_bodies
                        .acquire(user.principal.user_key(), expected)
                        .await,
                );
            }
            read.extend_from_slice(&piece);
        }
    }
}
