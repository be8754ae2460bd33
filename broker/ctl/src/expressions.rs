//! The Erlang expressions that scripts most often pass to `rabbitmqctl eval`, answered from a node's status.
//!
//! Nothing is evaluated: an expression is one of these, or it is refused.

use serde_json::{Value, json};
use warren_admin_api::{NodeCall, Request, is_permitted};
use warren_config::erlang;
use warren_core::RABBITMQ_VERSION;

use super::format::term;

mod changes;

/// A supported expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Expression {
    /// The name of the node that answers.
    Node,
    /// A constant result.
    Fixed(&'static str),
    /// The version of RabbitMQ that Warren is compatible with.
    Version,
    /// The compatible RabbitMQ version, formatted as `{ok,VERSION}`.
    VersionKey,
    /// Whether the node serves clients.
    IsRunning,
    /// Whether all nodes of the cluster run.
    AllRun,
    /// Whether the cluster has more than one node.
    IsClustered,
    ClusterName,
    /// The nodes listed in the named field of the cluster's status.
    Nodes(&'static str),
    Alarms,
    /// The number at this JSON pointer in the node's status.
    Number(&'static str),
    /// The number of nodes listed in the named field of the cluster's status.
    Count(&'static str),
    /// The other running nodes.
    OthersRunning,
    /// The string in the named field of the node's status.
    Text(&'static str),
    /// The list of strings in the named field of the node's status.
    Texts(&'static str),
    /// The enabled plugins, as atoms.
    Plugins,
    /// The running applications.
    Applications,
    /// Two lists: all nodes of the cluster, and the running nodes.
    ClusterStatus,
    /// The node's memory usage, as a property list.
    Memory,
    /// The value of the named setting of the `rabbit` application.
    Setting(String),
    /// Whether the named deprecated feature is permitted.
    IsPermitted(String),
}

/// Whether `code` is that of the script in docker-library/healthcheck, which fails unless the node runs without alarms.
pub(super) fn is_health_check(code: &str) -> bool {
    code.split_whitespace().collect::<String>()
        == "{true,rabbit_app_booted_and_running}={rabbit:is_booted(node()),rabbit_app_booted_and_running},\
            {[],no_alarms}={rabbit:alarms(),no_alarms},\
            []/=rabbit_networking:active_listeners(),rabbitmq_node_is_healthy."
}

/// Recognises `code`, and returns the request that provides its value. `None` if it is not supported.
pub(super) fn find(code: &str) -> Option<(Request, Expression)> {
    let written = code;
    let code: String = code.chars().filter(|c| !c.is_whitespace()).collect();
    let code = code.strip_suffix('.')?;
    if let Some(name) = code.strip_prefix("application:get_env(rabbit,") {
        let name = name.strip_suffix(')')?.to_owned();
        return Some((Request::Node(NodeCall::Environment), Expression::Setting(name)));
    }
    // Changes to RabbitMQ's statistics settings succeed without effect: Warren always gathers statistics.
    let of_statistics = ["rabbitmq_management,", "rabbitmq_prometheus,", "rabbit,collect_statistics"];
    if let Some(setting) = code.strip_prefix("application:set_env(")
        && of_statistics.iter().any(|name| setting.starts_with(name))
    {
        return Some((Request::Status, Expression::Fixed("ok")));
    }
    let of_cluster = |expression| Some((Request::ClusterStatus, expression));
    let of_node = |expression| Some((Request::Status, expression));
    if let Some(feature) = code.strip_prefix("rabbit_deprecated_features:is_permitted(") {
        let feature = feature.strip_suffix(')')?;
        return Some((Request::Node(NodeCall::Environment), Expression::IsPermitted(feature.to_owned())));
    }
    // Tests of clients raise alarms in this way.
    for (resource, is_disk) in [("disk", true), ("memory", false)] {
        let alarm = format!("{{resource_limit,{resource},node()}}");
        let on = code == format!("rabbit_alarm:set_alarm({{{alarm},[]}})");
        if on || code == format!("rabbit_alarm:clear_alarm({alarm})") {
            return Some((Request::Node(NodeCall::ForceAlarm { is_disk, on }), Expression::Fixed("ok")));
        }
    }
    match code {
        "node()" | "erlang:node()" => of_node(Expression::Node),
        // No-ops: these maintain RabbitMQ's caches, statistics and processes, which Warren does not have.
        "ok"
        | "ssl:clear_pem_cache()"
        | "rabbit_diagnostics:maybe_stuck()"
        | "rabbit_mgmt_storage:reset()"
        | "rabbit_mgmt_storage:reset_all()"
        | "rabbit_deprecated_features:override_used_deprecated_features([])"
        | "[garbage_collect(P)||P<-processes()]"
        | "[erlang:garbage_collect(P)||P<-processes()]"
        | "[erlang:garbage_collect(P)||P<-erlang:processes()]"
        | "lists:foreach(fun(P)->erlang:garbage_collect(P)end,processes())"
        | "lists:foreach(fun(P)->erlang:garbage_collect(P)end,erlang:processes())" => of_node(Expression::Fixed("ok")),
        "true" => of_node(Expression::Fixed("true")),
        "rabbit_misc:version()" | "rabbit:version()" => of_node(Expression::Version),
        "{ok,V}=application:get_key(rabbit,vsn),V" => of_node(Expression::Version),
        "application:get_key(rabbit,vsn)" => of_node(Expression::VersionKey),
        "rabbit:is_running()" | "rabbit:is_running(node())" | "rabbit_nodes:is_running(node(),rabbit)" => {
            of_node(Expression::IsRunning)
        }
        "rabbit_nodes:reached_target_cluster_size()" => of_node(Expression::AllRun),
        "rabbit_alarm:get_alarms()" => of_node(Expression::Alarms),
        "rabbit_disk_monitor:get_disk_free()" => of_node(Expression::Number("/disk_free")),
        "rabbit_disk_monitor:get_disk_free_limit()" => of_node(Expression::Number("/disk_free_limit")),
        "vm_memory_monitor:get_memory_limit()" => of_node(Expression::Number("/vm_memory_high_watermark_limit")),
        "vm_memory_monitor:get_process_memory()" | "erlang:memory(total)" => {
            of_node(Expression::Number("/memory_used"))
        }
        "list_to_integer(os:getpid())" => of_node(Expression::Number("/pid")),
        "erlang:system_info(process_count)" => of_node(Expression::Number("/processes/used")),
        "erlang:system_info(process_limit)" => of_node(Expression::Number("/processes/limit")),
        "length(rabbit_amqqueue:list())" => of_node(Expression::Number("/totals/queue_count")),
        "length(rabbit_vhost:list_names())" | "length(rabbit_vhost:list())" => {
            of_node(Expression::Number("/totals/virtual_host_count"))
        }
        "os:getpid()" => of_node(Expression::Text("pid")),
        "rabbit_mnesia:dir()" | "rabbit:data_dir()" | "mnesia:system_info(directory)" => {
            of_node(Expression::Text("data_directory"))
        }
        "rabbit:log_locations()" => of_node(Expression::Texts("log_files")),
        "rabbit_plugins:active()" => of_node(Expression::Plugins),
        "application:which_applications()" => of_node(Expression::Applications),
        "lists:keymember(rabbit,1,application:which_applications())" => of_node(Expression::IsRunning),
        "erlang:memory()" => of_node(Expression::Memory),
        "rabbit_nodes:cluster_name()" => of_cluster(Expression::ClusterName),
        "rabbit_nodes:all_running()"
        | "rabbit_nodes:list_running()"
        | "rabbit_mnesia:cluster_nodes(running)"
        | "rabbit_node_monitor:alive_rabbit_nodes()" => of_cluster(Expression::Nodes("running_nodes")),
        "rabbit_nodes:all()" | "rabbit_nodes:list_members()" | "rabbit_mnesia:cluster_nodes(all)" => {
            of_cluster(Expression::Nodes("disk_nodes"))
        }
        "length(rabbit_nodes:all_running())"
        | "length(rabbit_nodes:list_running())"
        | "length(rabbit_mnesia:cluster_nodes(running))" => of_cluster(Expression::Count("running_nodes")),
        "length(rabbit_nodes:all())"
        | "length(rabbit_nodes:list_members())"
        | "length(rabbit_mnesia:cluster_nodes(all))" => of_cluster(Expression::Count("disk_nodes")),
        "nodes()" | "erlang:nodes()" => of_cluster(Expression::OthersRunning),
        "rabbit_node_monitor:partitions()" => of_cluster(Expression::Fixed("[]")),
        "rabbit_mnesia:status()" | "rabbit_db_cluster:cli_cluster_status()" => of_cluster(Expression::ClusterStatus),
        "rabbit_mnesia:is_clustered()" | "rabbit_db_cluster:is_clustered()" => of_cluster(Expression::IsClustered),
        _ => {
            let request = changes::request(&erlang::parse(written).ok()?)?;
            Some((request, Expression::Fixed("ok")))
        }
    }
}

/// The expression's value in Erlang syntax. `row` is the node's answer.
pub(super) fn evaluate(expression: &Expression, row: &Value) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(","));
    let texts = |name: &str| -> Vec<String> {
        let items = row.get(name).and_then(Value::as_array).into_iter().flatten();
        items.filter_map(Value::as_str).map(str::to_owned).collect()
    };
    match expression {
        Expression::Node => atom(row.get("node").and_then(Value::as_str).unwrap_or_default()),
        Expression::Fixed(text) => (*text).to_owned(),
        Expression::Version => format!("\"{RABBITMQ_VERSION}\""),
        Expression::VersionKey => format!("{{ok,\"{RABBITMQ_VERSION}\"}}"),
        Expression::IsRunning => (row.get("is_running") == Some(&json!(true))).to_string(),
        Expression::AllRun => texts("away").is_empty().to_string(),
        Expression::IsClustered => (texts("disk_nodes").len() > 1).to_string(),
        Expression::ClusterName => term(row.get("cluster_name").unwrap_or(&Value::Null)),
        Expression::Nodes(field) => list(texts(field).iter().map(|name| atom(name)).collect()),
        Expression::Alarms => list(texts("alarms").iter().map(|text| term(&json!(text))).collect()),
        Expression::Number(field) => row.pointer(field).and_then(Value::as_u64).unwrap_or(0).to_string(),
        Expression::Count(field) => texts(field).len().to_string(),
        Expression::OthersRunning => {
            let own = row.get("node").and_then(Value::as_str).unwrap_or_default();
            let others = texts("running_nodes").into_iter().filter(|name| name != own);
            list(others.map(|name| atom(&name)).collect())
        }
        Expression::Text(field) => match row.get(field) {
            Some(Value::String(text)) => format!("{text:?}"),
            other => format!("\"{}\"", other.unwrap_or(&Value::Null)),
        },
        Expression::Texts(field) => list(texts(field).iter().map(|text| format!("{text:?}")).collect()),
        Expression::Plugins => list(texts("active_plugins").iter().map(|name| atom(name)).collect()),
        Expression::Applications => {
            let plugins = texts("active_plugins");
            let names = plugins.iter().map(String::as_str).chain(["rabbit"]);
            list(names.map(|name| format!("{{{name},\"{name}\",\"{RABBITMQ_VERSION}\"}}")).collect())
        }
        Expression::ClusterStatus => {
            let nodes = |field| list(texts(field).iter().map(|name| atom(name)).collect());
            format!("[{{nodes,[{{disc,{}}}]}},\n {{running_nodes,{}}}]", nodes("disk_nodes"), nodes("running_nodes"))
        }
        Expression::Memory => {
            let used = row.get("memory_used").and_then(Value::as_u64).unwrap_or(0);
            format!("[{{total,{used}}}]")
        }
        Expression::IsPermitted(feature) => is_permitted(row, feature).to_string(),
        Expression::Setting(name) => match row.get("rabbit").and_then(|settings| settings.get(name)) {
            Some(value) => format!("{{ok,{}}}", super::terms::setting(name, value)),
            None => "undefined".to_owned(),
        },
    }
}

/// Whether Erlang writes an atom of this name without quotes.
pub(super) fn is_plain_atom(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '@')
}

/// The atom as Erlang writes it.
pub(super) fn atom(name: &str) -> String {
    if is_plain_atom(name) { name.to_owned() } else { format!("'{}'", name.escape_default()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_get_the_values_that_they_know_from_rabbitmq() {
        let status = json!({"node": "rabbit@mq-1", "is_running": true, "away": ["mq2"], "alarms": [], "disk_free": 7,
            "pid": 12, "data_directory": "/data", "totals": {"queue_count": 3}});
        let cluster = json!({"cluster_name": "shop", "disk_nodes": ["mq1", "mq2"], "running_nodes": ["mq1"]});
        let environment = json!({"rabbit": {"heartbeat": 60, "default_vhost": "/", "channel_max_per_node": "infinity",
            "permit_deprecated_features": {"global_qos": true}}});
        for (code, row, expected) in [
            ("node().", &status, "'rabbit@mq-1'"),
            ("rabbit_misc:version().", &status, "\"4.3.6\""),
            ("application:get_key(rabbit, vsn).", &status, "{ok,\"4.3.6\"}"),
            ("rabbit_nodes:is_running(node(), rabbit).", &status, "true"),
            ("rabbit_nodes:reached_target_cluster_size().", &status, "false"),
            ("rabbit_alarm:get_alarms().", &status, "[]"),
            ("rabbit_disk_monitor:get_disk_free().", &status, "7"),
            ("list_to_integer(os:getpid()).", &status, "12"),
            ("os:getpid().", &status, "\"12\""),
            ("rabbit_mnesia:dir().", &status, "\"/data\""),
            ("length(rabbit_amqqueue:list()).", &status, "3"),
            ("length(rabbit_nodes:list_running()).", &cluster, "1"),
            ("rabbit_deprecated_features:is_permitted(global_qos).", &environment, "true"),
            ("rabbit_deprecated_features:is_permitted(amqp_address_v1).", &environment, "false"),
            ("nodes().", &cluster, "[mq1]"),
            ("rabbit_mnesia:status().", &cluster, "[{nodes,[{disc,[mq1,mq2]}]},\n {running_nodes,[mq1]}]"),
            ("rabbit_nodes:cluster_name().", &cluster, "<<\"shop\">>"),
            ("rabbit_nodes:all_running().", &cluster, "[mq1]"),
            ("application:set_env(rabbit, collect_statistics_interval, 60000).", &status, "ok"),
            ("rabbit_mnesia:is_clustered().", &cluster, "true"),
            ("application:get_env(rabbit, heartbeat).", &environment, "{ok,60}"),
            ("application:get_env(rabbit, default_vhost).", &environment, "{ok,<<\"/\">>}"),
            ("application:get_env(rabbit, channel_max_per_node).", &environment, "{ok,infinity}"),
            ("application:get_env(rabbit, nosuch).", &environment, "undefined"),
        ] {
            let (_, expression) = find(code).expect(code);
            assert_eq!(evaluate(&expression, row), expected, "{code}");
        }
        for code in ["node()", "rabbit_amqqueue:list().", "os:cmd(\"ls\").", ""] {
            assert_eq!(find(code), None, "{code}");
        }
    }
}
