//! The route table: the method, path, access level and handler of every endpoint.
//!
//! The OpenAPI description and the responses to `OPTIONS` are also generated from this table.

use std::sync::Arc;

use hyper::Method;
use warren_config::HttpRules;

use super::route::{Route, Routes, Taken, placeholder_name};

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

    /// For a route that destroys something: the only parameters that its query may have. Other
    /// routes ignore unknown ones.
    pub(super) fn conditions(&self) -> Option<&'static [&'static str]> {
        let acts_on_messages = self.method == Method::POST
            && (self.path.ends_with("/replay") || self.path.contains("/messages/"));
        if self.method != Method::DELETE && !acts_on_messages {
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

    routes.0.into_iter().map(Arc::new).collect()
}

#[cfg(test)]
mod tests {
    use warren_api::Access;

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
            let operation = &route.signature;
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
