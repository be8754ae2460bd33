//! The route table: the method, path, access level and handler of every endpoint.
//!
//! The OpenAPI description and the responses to `OPTIONS` are also generated from this table.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
pub use hyper::Method;
use warren_config::HttpRules;

use super::Api;
use super::access::Access;
use super::legacy_routes::ROUTES;
use super::request::Call;
use super::response::Handled;
use super::route::{Options, Route, Routes, Taken};

mod accounts;
mod bridges;
mod clients;
mod cluster;
mod definitions;
mod events;
mod front;
mod health;
mod inspection;
mod messages;
mod nodes;
mod protocols;
mod queues;
mod topology;

pub(super) type Handler = fn(Rc<Api>, Call) -> LocalBoxFuture<'static, Handled>;

/// LEGACY: goes with the macro `routes!`.
pub struct LegacyRoute {
    pub method: Method,
    /// The route's path pattern, relative to `/api`. `{name}` matches any segment.
    pub path: &'static str,
    pub access: Access,
    pub summary: &'static str,
    /// Whether the route accepts request bodies over 1 MiB.
    pub takes_large_bodies: bool,
    /// Whether a request needs a permit, because its cost grows with the number of objects or
    /// messages.
    pub is_heavy: bool,
    pub handler: Handler,
}

impl Route {
    /// The names in braces in the route's path.
    pub(super) fn placeholders(&self) -> impl Iterator<Item = &'static str> {
        self.path
            .split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
    }

    pub(super) fn has_placeholder(&self, name: &str) -> bool {
        self.placeholders().any(|placeholder| placeholder == name)
    }

    /// Whether the route needs credentials only because the operator has said so.
    pub(super) fn is_hidden_by(&self, rules: &HttpRules) -> bool {
        rules.require_auth_for_api_reference && matches!(self.path, "/" | "/warren/openapi.json")
    }

    /// LEGACY: whether the response may depend on which virtual hosts the user may see.
    pub(super) fn shows_vhosts(&self) -> bool {
        let others = "/whoami /cluster-name /feature-flags /connections /channels /health /warren/session /warren/about";
        self.operation.is_none()
            && self.access != Access::Monitoring
            && !others
                .split(' ')
                .any(|prefix| self.path.starts_with(prefix))
    }

    /// For a route that destroys something: the only parameters that its query may have. Other
    /// routes ignore unknown ones.
    pub(super) fn conditions(&self) -> Option<&'static [&'static str]> {
        (self.method == Method::DELETE || self.path.ends_with("/replay")).then_some(
            match self.path {
                _ if let Taken::Named(names) = self.options.query => names,
                "/queues/{vhost}/{queue}" => &["if-empty", "if-unused"],
                "/exchanges/{vhost}/{exchange}" => &["if-unused"],
                _ => &[],
            },
        )
    }

    pub(super) fn is_disabled_by(&self, rules: &HttpRules) -> bool {
        let is_disabled = (rules.disable_operator_policy_changes
            && self.path.starts_with("/operator-policies"))
            || (rules.disable_replica_operations && self.path.contains("/replicas/"));
        is_disabled && self.method != Method::GET
    }
}

/// Builds the route table from lines `size METHOD path Access handler
/// "summary";`. The size is `large` for large request bodies, `heavy` for expensive responses, and otherwise `small`.
/// Arguments in parentheses are passed to the handler after the call.
#[macro_export]
macro_rules! routes {
    ($($size:ident $method:ident $path:literal $access:ident $module:ident::$handler:ident $(($($argument:expr),*))? $summary:literal;)*) => {
        &[$($crate::routes::LegacyRoute {
            method: $crate::routes::Method::$method,
            path: $path,
            access: $crate::access::Access::$access,
            summary: $summary,
            takes_large_bodies: routes!(@$size).0,
            is_heavy: routes!(@$size).1,
            handler: |api, call| Box::pin($module::$handler(api, call $($(, $argument)*)?)),
        }),*]
    };
    (@small) => { (false, false) };
    (@large) => { (true, false) };
    (@heavy) => { (false, true) };
}

/// All routes.
pub(super) fn all() -> impl Iterator<Item = &'static Route> {
    static TABLE: std::sync::LazyLock<Vec<Arc<Route>>> = std::sync::LazyLock::new(table);
    TABLE.iter().map(Arc::as_ref)
}

/// Builds the route table.
pub(crate) fn table() -> Vec<Arc<Route>> {
    let mut routes = Routes::default();
    front::add(&mut routes);
    accounts::add(&mut routes);
    cluster::add(&mut routes);
    nodes::add(&mut routes);
    health::add(&mut routes);
    topology::add(&mut routes);
    definitions::add(&mut routes);
    queues::add(&mut routes);
    messages::add(&mut routes);
    inspection::add(&mut routes);
    clients::add(&mut routes);
    bridges::add(&mut routes);
    events::add(&mut routes);
    protocols::add(&mut routes);

    // LEGACY: goes with the macro `routes!`.
    let of_protocols = super::protocols::all()
        .iter()
        .flat_map(|protocol| protocol.routes);
    for legacy in ROUTES.iter().chain(of_protocols) {
        routes.0.push(Route {
            method: legacy.method.clone(),
            path: legacy.path,
            access: legacy.access,
            summary: legacy.summary,
            operation: None,
            takes_large_bodies: legacy.takes_large_bodies,
            is_heavy: legacy.is_heavy,
            checks_own_token: false,
            options: Options::default(),
            handler: std::sync::Arc::new(legacy.handler),
        });
    }
    routes.0.into_iter().map(Arc::new).collect()
}

/// The maximum number of segments in a path. No route needs more, even if a proxy has decoded a
/// `%2F` in place of each path parameter. The limit bounds the recursion of [`find`], which runs
/// before authentication.
const SEGMENTS_MAX: usize = 16;

/// Path parameters: the name and value of each `{name}` placeholder.
type Names = Vec<(&'static str, String)>;

pub(super) enum Found {
    Route(&'static Route, Names),
    /// The path exists, but allows only these methods.
    Methods(String),
    Nothing,
}

/// Matches `segments` against a route's path. Returns which segments are literal, and the path
/// parameters.
fn fit(path: &'static str, segments: &[String]) -> Option<(Vec<bool>, Names)> {
    let parts = path.strip_prefix('/').filter(|path| !path.is_empty());
    let parts: Vec<&'static str> = parts
        .map(|path| path.split('/').collect())
        .unwrap_or_default();
    if parts.len() != segments.len() {
        return None;
    }
    let (mut literal, mut names) = (Vec::new(), Vec::new());
    for (part, segment) in parts.into_iter().zip(segments) {
        let name = part
            .strip_prefix('{')
            .and_then(|part| part.strip_suffix('}'));
        match name {
            Some(name) => names.push((name, segment.clone())),
            None if part == segment => {}
            None => return None,
        }
        literal.push(name.is_none());
    }
    Some((literal, names))
}

/// Finds the route for a request. If several match, the one with the earliest literal segment wins:
/// `/queues/detailed` shadows a virtual host called `detailed`.
pub(super) fn find(method: &Method, segments: &[String]) -> Found {
    if segments.len() > SEGMENTS_MAX {
        return Found::Nothing;
    }
    let fitting = all().filter_map(|route| Some((route, fit(route.path, segments)?)));
    let mut fitting: Vec<_> = fitting.collect();
    let best = fitting
        .iter()
        .map(|(_, (literal, _))| literal.clone())
        .max();
    fitting.retain(|(_, (literal, _))| Some(literal) == best.as_ref());
    if let Some(at) = fitting
        .iter()
        .position(|(route, _)| route.method == *method)
    {
        let (route, (_, names)) = fitting.swap_remove(at);
        return Found::Route(route, names);
    }
    if !fitting.is_empty() {
        let mut methods: Vec<&str> = fitting
            .iter()
            .map(|(route, _)| route.method.as_str())
            .collect();
        methods.extend(methods.contains(&"GET").then_some("HEAD"));
        methods.push("OPTIONS");
        return Found::Methods(methods.join(", "));
    }
    // A proxy may have decoded `%2F`, the default virtual host, to `/`, which leaves two empty
    // segments.
    match segments
        .windows(2)
        .position(|pair| pair.iter().all(String::is_empty))
    {
        Some(at) => {
            let mut named = segments.to_vec();
            named.splice(at..at + 2, ["/".to_owned()]);
            find(method, &named)
        }
        None => Found::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(method: &Method, path: &str) -> String {
        let segments = super::super::request::segments(path).expect("a legal path");
        match find(method, &segments) {
            Found::Route(route, names) => {
                let names: Vec<String> = names
                    .into_iter()
                    .map(|(key, name)| format!("{key}={name}"))
                    .collect();
                format!("{} {}", route.path, names.join(" "))
                    .trim_end()
                    .to_owned()
            }
            Found::Methods(methods) => methods,
            Found::Nothing => "nothing".to_owned(),
        }
    }

    #[test]
    fn paths_find_their_routes() {
        for (path, expected) in [
            ("/queues", "/queues"),
            ("/queues/", "/queues"),
            ("/queues/detailed", "/queues/detailed"),
            ("/queues/%2F", "/queues/{vhost} vhost=/"),
            (
                "/queues/%2F/detailed",
                "/queues/{vhost}/{queue} vhost=/ queue=detailed",
            ),
            (
                "/queues/quorum/%2F/q/status",
                "/queues/quorum/{vhost}/{queue}/status vhost=/ queue=q",
            ),
            ("/queues///q", "/queues/{vhost}/{queue} vhost=/ queue=q"),
            ("/queues//q", "/queues/{vhost}/{queue} vhost= queue=q"),
            (
                "/exchanges/%2F//bindings/source",
                "/exchanges/{vhost}/{exchange}/bindings/source vhost=/ exchange=",
            ),
            (
                "/bindings/v/e//q/q/~",
                "/bindings/{vhost}/e/{source}/q/{queue}/{properties} vhost=v source= queue=q \
                 properties=~",
            ),
            ("/users/bulk-delete", "POST, OPTIONS"),
            (
                "/connections/username/u",
                "/connections/username/{user} user=u",
            ),
            (
                "/health/checks/quorum-queues-without-elected-leaders/all-vhosts/",
                "/health/checks/quorum-queues-without-elected-leaders/all-vhosts",
            ),
            (
                "/federation-links/state/down/",
                "/federation-links/state/down",
            ),
            ("/", "/"),
            ("/nope", "nothing"),
            ("/queues/a/b/c/d/e/f", "nothing"),
        ] {
            assert_eq!(found(&Method::GET, path), expected, "{path}");
        }
        assert_eq!(found(&Method::POST, "/vhosts"), "GET, HEAD, OPTIONS");
        assert_eq!(
            found(&Method::PATCH, "/queues/v/q"),
            "GET, PUT, DELETE, HEAD, OPTIONS"
        );
    }

    #[test]
    fn a_path_of_many_slashes_finds_nothing() {
        assert_eq!(found(&Method::GET, &"/".repeat(60_000)), "nothing");
        for route in all() {
            assert!(
                2 * route.path.matches('/').count() <= SEGMENTS_MAX,
                "{}",
                route.path
            );
        }
    }

    #[test]
    fn lists_need_a_permit_and_probes_do_not() {
        for (path, is_heavy) in [
            ("/queues", true),
            ("/consumers", true),
            ("/warren/queues/{vhost}/{queue}/messages", true),
            ("/whoami", false),
            ("/health/checks/alarms", false),
        ] {
            let route = all().find(|route| route.path == path).expect("a route");
            assert_eq!(route.is_heavy, is_heavy, "{path}");
        }
        // Permits for heavy routes are counted per user, so every heavy route must require
        // authentication.
        assert!(!all().any(|route| route.is_heavy && route.access == Access::Anybody));
    }

    #[test]
    fn each_route_names_only_fields_of_its_operation_and_all_required_ones() {
        for route in all() {
            let Some(operation) = &route.operation else {
                continue;
            };
            let form = (operation.form)();
            let in_path: Vec<&str> = route.placeholders().collect();
            for name in &in_path {
                let is_known = form.field(name).is_some() || route.options.ignored.contains(name);
                assert!(
                    is_known,
                    "{}: {} has no field {name}",
                    route.path, operation.name
                );
            }

            let is_in_path = |name: &str| in_path.contains(&name);
            let mut parameters = route.options.query.parameters(&form, is_in_path);
            parameters.extend(route.options.body.parameters(&form, is_in_path));
            for field in form.fields.iter().filter(|field| field.is_required) {
                let is_taken = parameters
                    .iter()
                    .any(|taken| taken.field.name == field.name);
                let is_set = is_taken || is_in_path(&field.name);
                assert!(is_set, "{} cannot set {}", route.path, field.name);
            }
            assert_ne!(route.access, Access::ClusterSecret, "{}", route.path);
            assert!(
                !form.description.is_empty(),
                "{} has no doc comment",
                operation.name
            );
        }
    }

    #[test]
    fn routes_are_unique() {
        for (at, route) in all().enumerate() {
            let twice = all()
                .take(at)
                .any(|other| other.method == route.method && other.path == route.path);
            assert!(!twice, "{} {}", route.method, route.path);
        }
    }
}
