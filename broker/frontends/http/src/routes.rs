//! The route table: the method, path, access level and handler of every endpoint.
//!
//! The OpenAPI description and the responses to `OPTIONS` are also generated from this table.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
pub use hyper::Method;
use warren_config::HttpRules;

use super::access::Access;
use super::console::{inspect, messages as browsing, queues as queue_table, replay, search};
use super::request::Call;
use super::response::Handled;
use super::sign_in::provider;
use super::{
    Api, accounts, bindings, bridges, cluster, connections, definitions, description, exchanges,
    health, messages, policies, queues, replicas, sign_in, verbs, vhosts,
};

pub(super) type Handler = fn(Rc<Api>, Call) -> LocalBoxFuture<'static, Handled>;

pub struct Route {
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
    /// Whether the route needs credentials only because the operator has said so.
    pub(super) fn is_hidden_by(&self, rules: &HttpRules) -> bool {
        rules.require_auth_for_api_reference && matches!(self.path, "/" | "/warren/openapi.json")
    }

    /// Whether the response may depend on which virtual hosts the user may see.
    pub(super) fn shows_vhosts(&self) -> bool {
        let others = "/whoami /cluster-name /feature-flags /connections /channels /health /warren/session /warren/about";
        self.access != Access::Monitoring
            && !others
                .split(' ')
                .any(|prefix| self.path.starts_with(prefix))
    }

    /// For a route that destroys something: the only parameters that its query may have. Other
    /// routes ignore unknown ones.
    pub(super) fn conditions(&self) -> Option<&'static [&'static str]> {
        (self.method == Method::DELETE || self.path.ends_with("/replay")).then_some(
            match self.path {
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
        &[$($crate::routes::Route {
            method: $crate::routes::Method::$method,
            path: $path,
            access: $crate::access::Access::$access,
            summary: $summary,
            takes_large_bodies: routes!(@$size).0,
            is_heavy: routes!(@$size).1,
            handler: |api, call| Box::pin($crate::outage::run(api.clone(), call.author(), Box::pin($module::$handler(api, call $($(, $argument)*)?)))),
        }),*]
    };
    (@small) => { (false, false) };
    (@large) => { (true, false) };
    (@heavy) => { (false, true) };
}

#[rustfmt::skip]
static ROUTES: &[Route] = routes! {
    small GET "/overview" Management cluster::overview "Totals, rates and versions of the cluster";
    small GET "/nodes" Monitoring cluster::nodes "All nodes";
    small GET "/nodes/{node}" Monitoring cluster::node "One node";
    small GET "/nodes/{node}/memory" Monitoring cluster::memory "What a node uses memory for, in bytes";
    small GET "/nodes/{node}/memory/relative" Monitoring cluster::relative_memory "The same in percent";
    small GET "/whoami" Management cluster::whoami "The user whose credentials were sent";
    small GET "/cluster-name" Management cluster::name "The cluster's name";
    small PUT "/cluster-name" Administrator verbs::run("set_cluster_name", "name") "Name the cluster";
    small GET "/version" Anybody cluster::version "The version of RabbitMQ that the node is compatible with";
    small GET "/extensions" Management cluster::extensions "Extensions of the console";
    small GET "/feature-flags" Management verbs::list("list_feature_flags", "name") "Feature flags";
    small PUT "/feature-flags/{flag}/enable" Administrator verbs::run("enable_feature_flag", "") "Enable a feature flag";
    small GET "/deprecated-features" Management cluster::deprecated_features "Deprecated features";
    small GET "/deprecated-features/used" Management cluster::nothing "Deprecated features in use";
    small GET "/auth" Anybody provider::settings "Settings of single sign-on";
    small GET "/auth/attempts/{node}" Monitoring cluster::auth_attempts "Logins by protocol";
    small DELETE "/auth/attempts/{node}" Administrator cluster::reset_auth_attempts "Count logins anew";
    small GET "/auth/attempts/{node}/source" Monitoring cluster::auth_attempts_by_source "Logins by address and user";
    small DELETE "/auth/attempts/{node}/source" Administrator cluster::reset_auth_attempts "Count logins anew";
    small GET "/auth/hash_password/{password}" Administrator cluster::hash_password "A salted hash of the password";
    small GET "/config/effective" Administrator verbs::one("environment") "The node's settings, without secrets";
    small DELETE "/reset" Administrator cluster::reset "Forget statistics";
    small DELETE "/reset/{node}" Administrator cluster::reset "Forget a node's statistics";
    small POST "/rebalance/queues" Administrator cluster::rebalance "Spread the leaders of queues over the nodes";

    heavy GET "/vhosts" Management vhosts::list "Virtual hosts";
    small GET "/vhosts/{vhost}" Administrator vhosts::one "One virtual host";
    small PUT "/vhosts/{vhost}" Administrator vhosts::put "Create or change a virtual host";
    small DELETE "/vhosts/{vhost}" Administrator vhosts::delete "Delete a virtual host with all that it holds";
    small GET "/vhosts/{vhost}/deletion/protection" Administrator vhosts::protection "Whether it cannot be deleted";
    small POST "/vhosts/{vhost}/deletion/protection" Administrator vhosts::protect(true) "Protect it from deletion";
    small DELETE "/vhosts/{vhost}/deletion/protection" Administrator vhosts::protect(false) "Lift the protection";
    small POST "/vhosts/{vhost}/start/{node}" Administrator vhosts::start "Start it on a node";
    small GET "/vhosts/{vhost}/permissions" Administrator verbs::list("list_permissions", "user") "Permissions in a virtual host";
    small GET "/vhosts/{vhost}/topic-permissions" Administrator verbs::list("list_topic_permissions", "user") "Topic permissions in a virtual host";
    heavy GET "/vhosts/{vhost}/connections" VhostOrMonitoring connections::list "Connections to a virtual host";
    heavy GET "/vhosts/{vhost}/channels" VhostOrMonitoring connections::channels "Channels in a virtual host";
    small GET "/vhost-limits" Management vhosts::limits "Limits of virtual hosts";
    small GET "/vhost-limits/{vhost}" VhostOrMonitoring vhosts::limits "Limits of one virtual host";
    small PUT "/vhost-limits/{vhost}/{limit}" Administrator vhosts::set_limit "Set a limit: max-connections or max-queues";
    small DELETE "/vhost-limits/{vhost}/{limit}" Administrator vhosts::clear_limit "Lift a limit";

    small GET "/users" Administrator verbs::list("list_users", "name") "Users";
    small GET "/users/without-permissions" Administrator verbs::list_only("list_users", "name", Some("without_permissions")) "Users without permissions in any virtual host";
    small POST "/users/bulk-delete" Administrator accounts::delete_users "Delete several users";
    small GET "/users/{user}" Administrator verbs::one("list_users") "One user";
    small PUT "/users/{user}" Administrator accounts::put_user "Create or change a user";
    small DELETE "/users/{user}" Administrator verbs::run("delete_user", "") "Delete a user";
    small GET "/users/{user}/permissions" Administrator verbs::list("list_permissions", "user") "Permissions of a user";
    small GET "/users/{user}/topic-permissions" Administrator verbs::list("list_topic_permissions", "user") "Topic permissions of a user";
    small GET "/permissions" Administrator verbs::list("list_permissions", "user") "Permissions of all users";
    small GET "/permissions/{vhost}/{user}" Administrator verbs::one("list_permissions") "Permissions of a user in a virtual host";
    small PUT "/permissions/{vhost}/{user}" Administrator verbs::put("set_permissions", "list_permissions", "configure write read") "Set them";
    small DELETE "/permissions/{vhost}/{user}" Administrator verbs::delete("clear_permissions", "list_permissions") "Clear them";
    small GET "/topic-permissions" Administrator verbs::list("list_topic_permissions", "user") "Topic permissions of all users";
    small GET "/topic-permissions/{vhost}/{user}" Administrator accounts::topic_permission "Topic permissions of a user in a virtual host";
    small PUT "/topic-permissions/{vhost}/{user}" Administrator verbs::put("set_topic_permissions", "list_topic_permissions", "exchange write read") "Set them for one exchange";
    small DELETE "/topic-permissions/{vhost}/{user}" Administrator verbs::delete("clear_topic_permissions", "list_topic_permissions") "Clear them";
    small DELETE "/topic-permissions/{vhost}/{user}/{exchange}" Administrator verbs::delete("clear_topic_permissions", "list_topic_permissions") "Clear them for one exchange";
    small GET "/user-limits" Management accounts::limits "Limits of users";
    small GET "/user-limits/{user}" Management accounts::limits "Limits of one user";
    small PUT "/user-limits/{user}/{limit}" Administrator accounts::set_limit "Set a limit: max-connections or max-channels";
    small DELETE "/user-limits/{user}/{limit}" Administrator verbs::run("clear_user_limits", "") "Lift a limit";

    heavy GET "/queues" Management queues::list "Queues";
    heavy GET "/queues/detailed" Management queues::list "Queues";
    heavy GET "/queues/{vhost}" Vhost queues::list "Queues of a virtual host";
    heavy GET "/queues/{vhost}/{queue}" Vhost queues::one "One queue, with its consumers";
    small PUT "/queues/{vhost}/{queue}" Vhost queues::put "Declare a queue";
    small DELETE "/queues/{vhost}/{queue}" Vhost queues::delete "Delete a queue";
    small DELETE "/queues/{vhost}/{queue}/contents" Vhost queues::purge "Delete the ready messages of a queue";
    small POST "/queues/{vhost}/{queue}/get" Vhost messages::get "Take messages from a queue, or look at them";
    heavy GET "/queues/{vhost}/{queue}/bindings" Vhost bindings::of_queue "Bindings to a queue";
    small GET "/queues/quorum/{vhost}/{queue}/status" Vhost verbs::all("quorum_status") "Replicas of a queue";
    small POST "/queues/quorum/{vhost}/{queue}/replicas/add" Administrator replicas::change_one("add_member") "Add a replica";
    small DELETE "/queues/quorum/{vhost}/{queue}/replicas/delete" Administrator replicas::change_one("delete_member") "Remove a replica";
    small POST "/queues/quorum/replicas/on/{node}/grow" Administrator replicas::change_many("grow", "[strategy] [vhost_pattern] [queue_pattern]") "Add replicas of many queues on a node";
    small DELETE "/queues/quorum/replicas/on/{node}/shrink" Administrator replicas::change_many("shrink", "") "Remove all replicas from a node";

    heavy GET "/exchanges" Management exchanges::list "Exchanges";
    heavy GET "/exchanges/{vhost}" Vhost exchanges::list "Exchanges of a virtual host";
    small GET "/exchanges/{vhost}/{exchange}" Vhost exchanges::one "One exchange";
    small PUT "/exchanges/{vhost}/{exchange}" Vhost exchanges::put "Declare an exchange";
    small DELETE "/exchanges/{vhost}/{exchange}" Vhost exchanges::delete "Delete an exchange";
    large POST "/exchanges/{vhost}/{exchange}/publish" Vhost messages::publish "Publish a message";
    heavy GET "/exchanges/{vhost}/{exchange}/bindings/source" Vhost bindings::of_source "Bindings that lead out of an exchange";
    heavy GET "/exchanges/{vhost}/{exchange}/bindings/destination" Vhost bindings::of_exchange "Bindings to an exchange";

    heavy GET "/bindings" Management bindings::list "Bindings";
    heavy GET "/bindings/{vhost}" Vhost bindings::list "Bindings of a virtual host";
    heavy GET "/bindings/{vhost}/e/{source}/q/{queue}" Vhost bindings::between "Bindings between an exchange and a queue";
    small POST "/bindings/{vhost}/e/{source}/q/{queue}" Vhost bindings::bind "Bind a queue";
    small GET "/bindings/{vhost}/e/{source}/q/{queue}/{properties}" Vhost bindings::one "One binding";
    small DELETE "/bindings/{vhost}/e/{source}/q/{queue}/{properties}" Vhost bindings::unbind "Delete a binding";
    heavy GET "/bindings/{vhost}/e/{source}/e/{exchange}" Vhost bindings::between "Bindings between two exchanges";
    small POST "/bindings/{vhost}/e/{source}/e/{exchange}" Vhost bindings::bind "Bind an exchange";
    small GET "/bindings/{vhost}/e/{source}/e/{exchange}/{properties}" Vhost bindings::one "One binding";
    small DELETE "/bindings/{vhost}/e/{source}/e/{exchange}/{properties}" Vhost bindings::unbind "Delete a binding";

    heavy GET "/connections" Management connections::list "Client connections";
    heavy GET "/connections/{connection}" Management connections::one "One connection";
    heavy DELETE "/connections/{connection}" Management connections::close "Close a connection";
    heavy GET "/connections/{connection}/channels" Management connections::channels "Channels of a connection";
    heavy GET "/connections/{connection}/sessions" Management connections::sessions "AMQP 1.0 sessions of a connection";
    heavy GET "/connections/username/{user}" Management connections::of_user "Connections of a user";
    small DELETE "/connections/username/{user}" Management connections::close_of_user "Close all connections of a user";
    heavy GET "/channels" Management connections::channels "Channels";
    heavy GET "/channels/{channel}" Management connections::channel "One channel";
    heavy GET "/consumers" Management connections::consumers "Consumers";
    heavy GET "/consumers/{vhost}" Vhost connections::consumers "Consumers in a virtual host";

    small GET "/policies" Management policies::list(false) "Policies";
    small GET "/policies/{vhost}" Vhost policies::list(false) "Policies of a virtual host";
    small GET "/policies/{vhost}/{policy}" Vhost verbs::one("list_policies") "One policy";
    heavy PUT "/policies/{vhost}/{policy}" Policymaker policies::put("set_policy", "list_policies") "Set a policy";
    heavy DELETE "/policies/{vhost}/{policy}" Policymaker verbs::delete("clear_policy", "list_policies") "Delete a policy";
    small GET "/operator-policies" Management policies::list(true) "Operator policies";
    small GET "/operator-policies/{vhost}" Vhost policies::list(true) "Operator policies of a virtual host";
    small GET "/operator-policies/{vhost}/{policy}" Vhost verbs::one("list_operator_policies") "One operator policy";
    small PUT "/operator-policies/{vhost}/{policy}" Administrator policies::put("set_operator_policy", "list_operator_policies") "Set an operator policy";
    small DELETE "/operator-policies/{vhost}/{policy}" Administrator verbs::delete("clear_operator_policy", "list_operator_policies") "Delete an operator policy";
    small GET "/parameters" Policymaker verbs::list("list_parameters", "name") "Parameters of components";
    small GET "/parameters/{component}" Policymaker verbs::list("list_parameters", "name") "Parameters of a component";
    small GET "/parameters/{component}/{vhost}" Policymaker verbs::list("list_parameters", "name") "The same in one virtual host";
    small GET "/parameters/{component}/{vhost}/{name}" Policymaker verbs::one("list_parameters") "One parameter";
    small PUT "/parameters/{component}/{vhost}/{name}" Policymaker policies::put_parameter("list_parameters") "Set a parameter";
    small DELETE "/parameters/{component}/{vhost}/{name}" Policymaker policies::delete_parameter("list_parameters") "Delete a parameter";
    small GET "/global-parameters" Policymaker verbs::list("list_global_parameters", "name") "Parameters of the cluster";
    small GET "/global-parameters/{name}" Policymaker verbs::one("list_global_parameters") "One parameter of the cluster";
    small PUT "/global-parameters/{name}" Policymaker policies::put_parameter("list_global_parameters") "Set a parameter of the cluster";
    small DELETE "/global-parameters/{name}" Policymaker policies::delete_parameter("list_global_parameters") "Delete a parameter of the cluster";

    heavy GET "/definitions" Administrator definitions::export "All definitions of the cluster";
    large POST "/definitions" Administrator definitions::import "Import definitions";
    heavy GET "/definitions/{vhost}" Administrator definitions::export "Definitions of a virtual host";
    large POST "/definitions/{vhost}" Administrator definitions::import "Import definitions into a virtual host";
    heavy GET "/all-configuration" Administrator definitions::export "The older name of definitions";
    large POST "/all-configuration" Administrator definitions::import "The older name of definitions";

    small POST "/warren/session" Management sign_in::begin "Exchange the password for a bearer token that expires";
    small DELETE "/warren/session" Anybody sign_in::end "Invalidate the console's bearer token that this request has";
    small POST "/warren/oauth/start" Anybody provider::start "Begin a sign-in through the OAuth 2 provider";
    small POST "/warren/oauth/finish" Anybody provider::finish "Exchange the provider's code for a bearer token";
    small POST "/warren/oauth/renew" Anybody provider::renew "Renew that token";
    small GET "/warren/about" Management cluster::about "The cluster's name, and Warren's version on this node";
    small GET "/warren/events" Monitoring verbs::all("list_events") "What happened in the cluster lately";
    small GET "/warren/warnings" Administrator verbs::all("list_warnings") "The latest warnings and errors in the log of each node that answers";
    heavy GET "/warren/queues" Management queue_table::queues "One screen of the queues, searched, sorted, and with what needs attention";
    heavy GET "/warren/queues/{vhost}/{queue}/findings" Vhost browsing::findings "Why the messages of a queue move or do not";
    small GET "/warren/queues/{vhost}/{queue}/settings" Vhost verbs::all("list_queue_settings") "The settings that a queue obeys, and where they come from";

    heavy GET "/warren/queues/{vhost}/{queue}/messages" Vhost browsing::browse "Messages of a queue, which stay as they are";
    heavy GET "/warren/queues/{vhost}/{queue}/message-groups" Vhost browsing::message_groups "The largest message groups of a queue";
    heavy GET "/warren/queues/{vhost}/{queue}/dead-letters" Vhost browsing::origins "The dead letters in a queue by reason and origin";
    small POST "/warren/queues/{vhost}/{queue}/replay" Vhost replay::begin "Move messages back to where they died, or elsewhere";
    heavy GET "/warren/dead-letters" Management browsing::dead_letter_queues "The queues that dead letters go to";
    heavy GET "/warren/ended-queues" Management verbs::list("list_ended_queues", "name") "Deleted queues that still hand on dead letters";
    small DELETE "/warren/ended-queues/{vhost}/{id}" Administrator verbs::run("discard_ended_queue", "") "Remove one with its dead letters";
    small PUT "/warren/queues/{vhost}/{queue}/leader" Administrator inspect::lead "Have another replica lead a queue";
    small POST "/warren/exchanges/{vhost}/{exchange}/route" Vhost inspect::route "Where a message would go, without publishing it";
    small GET "/warren/nodes/{node}/loss" Monitoring verbs::one("predict_node_loss") "What would become of the cluster if a node or a zone died";
    small GET "/warren/redundancy" Monitoring verbs::one("redundancy_status") "Each node's zone and share, and what the cluster's redundancy lacks";
    small PUT "/warren/nodes/{node}/drain" Administrator inspect::drain(true) "Drain a node for maintenance";
    small DELETE "/warren/nodes/{node}/drain" Administrator inspect::drain(false) "Let it take part again";
    heavy GET "/warren/migrations" Administrator verbs::all("migrate") "The progress of virtual hosts that move in from RabbitMQ";
    small GET "/warren/rights" Management inspect::rights "What the user may do in each virtual host";
    small GET "/warren/search" Management search::search "Anything with a name that contains a text";
    small GET "/warren/replays" Management replay::list "Replays that are under way, or ended lately";
    small DELETE "/warren/replays/{replay}" Management replay::stop "Stop a replay";

    heavy GET "/shovels" PolicymakerOrMonitoring verbs::list("shovel_status", "name") "The status of shovels";
    heavy GET "/shovels/{vhost}" PolicymakerOrMonitoring verbs::list("shovel_status", "name") "The same in a virtual host";
    small GET "/shovels/vhost/{vhost}/{shovel}" PolicymakerOrMonitoring bridges::shovel "A shovel's definition, without passwords";
    heavy DELETE "/shovels/vhost/{vhost}/{shovel}" Policymaker bridges::delete_shovel "Delete a shovel";
    heavy DELETE "/shovels/vhost/{vhost}/{shovel}/restart" Policymaker verbs::run("restart_shovel", "") "Restart a shovel";
    heavy GET "/federation-links" PolicymakerOrMonitoring verbs::list("federation_status", "upstream") "The status of federation links";
    heavy GET "/federation-links/state/down" PolicymakerOrMonitoring verbs::list_only("federation_status", "upstream", Some("only_down")) "Federation links that are down";
    heavy GET "/federation-links/{vhost}" PolicymakerOrMonitoring verbs::list("federation_status", "upstream") "Federation links of a virtual host";
    heavy GET "/federation-links/{vhost}/state/down" PolicymakerOrMonitoring verbs::list_only("federation_status", "upstream", Some("only_down")) "The same, if they are down";
    // The node in this path is ignored: the link may have moved since it was listed.
    heavy DELETE "/federation-links/vhost/{vhost}/{id}/{node}/restart" Policymaker verbs::run("restart_federation_link", "") "Restart a federation link";

    small GET "/health/checks/alarms" Management health::alarms "No node is short of memory or disk";
    small GET "/health/checks/local-alarms" Management health::local_alarms "This node is not short of memory or disk";
    small GET "/health/checks/is-in-service" Anybody health::is_in_service "The node has started and is not drained";
    small GET "/health/checks/ready-to-serve-clients" Anybody health::is_ready "Clients can connect to the node";
    small GET "/health/checks/below-node-connection-limit" Anybody health::has_room "The node takes more connections";
    small GET "/health/checks/reached-target-cluster-size" Anybody health::is_complete "As many nodes have joined as the cluster is to have";
    small GET "/health/checks/port-listener/{port}" Management health::port "The node listens on the port";
    small GET "/health/checks/protocol-listener/{protocols}" Management health::protocols "The node serves the protocols";
    small GET "/health/checks/virtual-hosts" Management health::virtual_hosts "All virtual hosts are up";
    small GET "/health/checks/node-is-quorum-critical" Management health::is_critical "No queue would lose its quorum without the node";
    small GET "/health/checks/node-is-mirror-sync-critical" Management health::always "For tools made for older versions";
    small GET "/health/checks/certificate-expiration/{within}/{unit}" Management health::certificates "No certificate expires soon";
    small GET "/health/checks/metadata-store/initialized" Management health::metadata "The metadata is there";
    small GET "/health/checks/metadata-store/initialized/with-data" Management health::metadata "The metadata is there, and not empty";
    small GET "/health/checks/quorum-queues-without-elected-leaders/all-vhosts" Management health::leaders "All quorum queues have a leader";
    heavy GET "/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}" Management health::leaders "The same for names that match";
    small GET "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}" Vhost health::leaders "The same in a virtual host";
    heavy GET "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}/pattern/{pattern}" Vhost health::leaders "The same in a virtual host, for names that match";
    small GET "/healthchecks/node" Management health::node "An older check of the node";
    small GET "/healthchecks/node/{node}" Management health::node "An older check of a node";
    small GET "/aliveness-test/{vhost}" Vhost health::aliveness "A channel can be opened in the virtual host";

    small GET "/" Anybody description::get "This description, as OpenAPI";
    small GET "/warren/openapi.json" Anybody description::get "This description, as OpenAPI";
};

/// All routes, with those of the protocols.
pub(super) fn all() -> impl Iterator<Item = &'static Route> {
    ROUTES.iter().chain(
        super::protocols::all()
            .iter()
            .flat_map(|protocol| protocol.routes),
    )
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
        for route in ROUTES {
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
            let route = ROUTES
                .iter()
                .find(|route| route.path == path)
                .expect("a route");
            assert_eq!(route.is_heavy, is_heavy, "{path}");
        }
        // Permits for heavy routes are counted per user, so every heavy route must require
        // authentication.
        assert!(
            !ROUTES
                .iter()
                .any(|route| route.is_heavy && route.access == Access::Anybody)
        );
    }

    #[test]
    fn routes_are_unique() {
        for (at, route) in ROUTES.iter().enumerate() {
            let twice = ROUTES[..at]
                .iter()
                .any(|other| other.method == route.method && other.path == route.path);
            assert!(!twice, "{} {}", route.method, route.path);
        }
    }
}
