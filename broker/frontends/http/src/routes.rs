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
use super::route::{Options, Route, Routes, Taken, placeholder_name};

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
#[cfg(feature = "mqtt")]
mod mqtt;
mod nodes;
mod queues;
#[cfg(feature = "stream")]
mod stream;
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
        self.path.split('/').filter_map(placeholder_name)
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
        if self.method != Method::DELETE && !self.path.ends_with("/replay") {
            return None;
        }
        match self.options.query {
            Taken::Named(names) => Some(names),
            Taken::Nothing | Taken::Remaining => Some(&[]),
        }
    }

    /// Whether the node's configuration forbids the change that the route makes.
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
    #[cfg(feature = "mqtt")]
    mqtt::add(&mut routes);
    #[cfg(feature = "stream")]
    stream::add(&mut routes);

    // LEGACY: goes with the macro `routes!`.
    for legacy in ROUTES {
        let is_same = |route: &Route| route.method == legacy.method && route.path == legacy.path;
        if routes.0.iter().any(is_same) {
            continue;
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_need_a_permit_and_probes_do_not() {
        for (path, is_heavy) in [
            ("/queues", true),
            ("/consumers", true),
            ("/warren/queues/{vhost}/{queue}/messages", true),
            ("/whoami", false),
            ("/health/checks/alarms", false),
        ] {
            let route = table()
                .into_iter()
                .find(|route| route.path == path)
                .expect("a route");
            assert_eq!(route.is_heavy, is_heavy, "{path}");
        }
        // Permits for heavy routes are counted per user, so every heavy route must require
        // authentication.
        assert!(
            !table()
                .iter()
                .any(|route| route.is_heavy && route.access == Access::Anybody)
        );
    }

    #[test]
    fn each_route_names_only_fields_of_its_operation_and_all_required_ones() {
        for route in table() {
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
        let mut seen = std::collections::BTreeSet::new();
        for route in table() {
            let name = format!("{} {}", route.method, route.path);
            assert!(seen.insert(name.clone()), "{name}");
        }
    }
}
