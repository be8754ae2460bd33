//! The Erlang expressions that scripts most often pass to `rabbitmqctl eval`, answered from a
//! node's status.
//!
//! Nothing is evaluated: an expression is one of these, or it is refused.

use serde_json::Value;
use warren_api::Request;
use warren_model::{RABBITMQ_VERSION, erlang};
use warren_operations::node::deprecated::PermittedFeatures;

use super::format::{items, term, text, texts, word};

mod changes;
pub(super) mod password;

/// Whether `code` is that of the script in docker-library/healthcheck, which fails unless the node
/// runs without alarms.
pub(super) fn is_health_check(code: &str) -> bool {
    code.split_whitespace().collect::<String>()
        == "{true,rabbit_app_booted_and_running}={rabbit:is_booted(node()),rabbit_app_booted_and_running},\
            {[],no_alarms}={rabbit:alarms(),no_alarms},\
            []/=rabbit_networking:active_listeners(),rabbitmq_node_is_healthy."
}

/// The value of an expression in Erlang syntax, from a verb's row; `None` if that row does not
/// provide it.
type Reader = fn(&str, &Value) -> Option<String>;

const READERS: [(&str, Reader); 3] = [
    ("environment", of_environment),
    ("status", of_node),
    ("cluster_status", of_cluster),
];

/// The code without its spaces and its full stop.
fn compact(code: &str) -> Option<String> {
    Some(
        code.trim_end()
            .strip_suffix('.')?
            .split_whitespace()
            .collect(),
    )
}

/// Recognises the code, and returns the request that provides its value. `None` if it is not
/// supported.
pub(super) fn request(written: &str) -> Option<Request> {
    let code = compact(written)?;
    if let Some((verb, _)) = READERS
        .iter()
        .find(|(_, read)| read(&code, &Value::Null).is_some())
    {
        return Some(Request::new(verb));
    }
    // Changes to RabbitMQ's statistics settings succeed without effect: Warren always gathers
    // statistics.
    let of_statistics = [
        "rabbitmq_management,",
        "rabbitmq_prometheus,",
        "rabbit,collect_statistics",
    ];
    if of_statistics
        .iter()
        .any(|name| code.starts_with(&format!("application:set_env({name}")))
    {
        return Some(Request::new("status"));
    }
    // Tests of clients raise alarms in this way.
    for (resource, is_disk) in [("disk", true), ("memory", false)] {
        let alarm = format!("{{resource_limit,{resource},node()}}");
        let on = code == format!("rabbit_alarm:set_alarm({{{alarm},[]}})");
        if on || code == format!("rabbit_alarm:clear_alarm({alarm})") {
            return Some(
                Request::new("force_alarm")
                    .with("is_disk", is_disk)
                    .with("on", on),
            );
        }
    }
    changes::request(&erlang::parse(written).ok()?)
}

/// The value of supported code. `row` is the node's answer. The value of a change is `ok`.
pub(super) fn evaluate(code: &str, row: &Value) -> String {
    READERS
        .iter()
        .find_map(|(_, read)| read(&compact(code)?, row))
        .unwrap_or_else(|| "ok".to_owned())
}

fn of_environment(code: &str, row: &Value) -> Option<String> {
    let code = code.strip_suffix(')')?;
    if let Some(feature) = code.strip_prefix("rabbit_deprecated_features:is_permitted(") {
        let permitted = row["rabbit"]["permit_deprecated_features"].clone();
        let permitted: PermittedFeatures = serde_json::from_value(permitted).unwrap_or_default();
        return Some(permitted.permits(feature).to_string());
    }
    let name = code.strip_prefix("application:get_env(rabbit,")?;
    let found = row["rabbit"]
        .get(name)
        .map(|value| format!("{{ok,{}}}", super::terms::setting(name, value)));
    found.or_else(|| Some("undefined".to_owned()))
}

fn of_node(code: &str, row: &Value) -> Option<String> {
    let number = |pointer| {
        row.pointer(pointer)
            .and_then(Value::as_u64)
            .unwrap_or(0)
            .to_string()
    };
    let quoted = |value| format!("{:?}", text(value));
    let applications = texts(&row["active_plugins"])
        .into_iter()
        .chain(["rabbit".to_owned()]);
    Some(match code {
        "node()" | "erlang:node()" => atom(&row["node"]),
        // No-ops: these maintain RabbitMQ's caches, statistics and processes, which Warren does not
        // have.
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
        | "lists:foreach(fun(P)->erlang:garbage_collect(P)end,erlang:processes())" => {
            "ok".to_owned()
        }
        "true" => "true".to_owned(),
        "rabbit_misc:version()" | "rabbit:version()" => format!("{RABBITMQ_VERSION:?}"),
        "{ok,V}=application:get_key(rabbit,vsn),V" => format!("{RABBITMQ_VERSION:?}"),
        "application:get_key(rabbit,vsn)" => format!("{{ok,{RABBITMQ_VERSION:?}}}"),
        "rabbit:is_running()"
        | "rabbit:is_running(node())"
        | "rabbit_nodes:is_running(node(),rabbit)" => (row["is_running"] == true).to_string(),
        "rabbit_nodes:reached_target_cluster_size()" => (row["missing_nodes"] == 0).to_string(),
        "rabbit_alarm:get_alarms()" => list(items(&row["alarms"]).map(term)),
        "rabbit_disk_monitor:get_disk_free()" => number("/disk_free"),
        "rabbit_disk_monitor:get_disk_free_limit()" => number("/disk_free_limit"),
        "vm_memory_monitor:get_memory_limit()" => number("/vm_memory_high_watermark_limit"),
        "vm_memory_monitor:get_process_memory()" | "erlang:memory(total)" => number("/memory_used"),
        "list_to_integer(os:getpid())" => number("/pid"),
        "erlang:system_info(process_count)" => number("/processes/used"),
        "erlang:system_info(process_limit)" => number("/processes/limit"),
        "length(rabbit_amqqueue:list())" => number("/totals/queue_count"),
        "length(rabbit_vhost:list_names())" | "length(rabbit_vhost:list())" => {
            number("/totals/virtual_host_count")
        }
        "os:getpid()" => quoted(&row["pid"]),
        "rabbit_mnesia:dir()" | "rabbit:data_dir()" | "mnesia:system_info(directory)" => {
            quoted(&row["data_directory"])
        }
        "rabbit:log_locations()" => list(items(&row["log_files"]).map(quoted)),
        "rabbit_plugins:active()" => list(items(&row["active_plugins"]).map(atom)),
        "application:which_applications()" => {
            list(applications.map(|name| format!("{{{name},{name:?},{RABBITMQ_VERSION:?}}}")))
        }
        "lists:keymember(rabbit,1,application:which_applications())" => {
            (row["is_running"] == true).to_string()
        }
        "erlang:memory()" => format!("[{{total,{}}}]", number("/memory_used")),
        _ => return None,
    })
}

fn of_cluster(code: &str, row: &Value) -> Option<String> {
    let nodes = |key: &str| list(items(&row[key]).map(atom));
    Some(match code {
        "rabbit_nodes:cluster_name()" => term(&row["cluster_name"]),
        "rabbit_nodes:all_running()"
        | "rabbit_nodes:list_running()"
        | "rabbit_mnesia:cluster_nodes(running)"
        | "rabbit_node_monitor:alive_rabbit_nodes()" => nodes("running_nodes"),
        "rabbit_nodes:all()"
        | "rabbit_nodes:list_members()"
        | "rabbit_mnesia:cluster_nodes(all)" => nodes("disk_nodes"),
        "length(rabbit_nodes:all_running())"
        | "length(rabbit_nodes:list_running())"
        | "length(rabbit_mnesia:cluster_nodes(running))" => count(row, "running_nodes").to_string(),
        "length(rabbit_nodes:all())"
        | "length(rabbit_nodes:list_members())"
        | "length(rabbit_mnesia:cluster_nodes(all))" => count(row, "disk_nodes").to_string(),
        "nodes()" | "erlang:nodes()" => list(
            items(&row["running_nodes"])
                .filter(|name| **name != row["node"])
                .map(atom),
        ),
        "rabbit_node_monitor:partitions()" => "[]".to_owned(),
        "rabbit_mnesia:status()" | "rabbit_db_cluster:cli_cluster_status()" => {
            format!(
                "[{{nodes,[{{disc,{}}}]}},\n {{running_nodes,{}}}]",
                nodes("disk_nodes"),
                nodes("running_nodes")
            )
        }
        "rabbit_mnesia:is_clustered()" | "rabbit_db_cluster:is_clustered()" => {
            (count(row, "disk_nodes") > 1).to_string()
        }
        _ => return None,
    })
}

fn count(row: &Value, key: &str) -> usize {
    items(&row[key]).count()
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}

/// The atom as Erlang writes it.
fn atom(name: &Value) -> String {
    word(&text(name)).unwrap_or_else(|| format!("'{}'", text(name).escape_default()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scripts_get_the_values_that_they_know_from_rabbitmq() {
        let status = json!({"node": "rabbit@mq-1", "is_running": true, "missing_nodes": 2, "alarms": [], "disk_free": 7,
            "pid": 12, "data_directory": "/data", "totals": {"queue_count": 3}});
        let cluster =
            json!({"cluster_name": "shop", "disk_nodes": ["mq1", "mq2"], "running_nodes": ["mq1"]});
        let environment = json!({"rabbit": {"heartbeat": 60, "default_vhost": "/", "channel_max_per_node": "infinity",
            "permit_deprecated_features": {"global_qos": true}}});
        for (code, row, expected) in [
            ("node().", &status, "'rabbit@mq-1'"),
            ("rabbit_misc:version().", &status, "\"4.3.6\""),
            (
                "application:get_key(rabbit, vsn).",
                &status,
                "{ok,\"4.3.6\"}",
            ),
            ("rabbit_nodes:is_running(node(), rabbit).", &status, "true"),
            (
                "rabbit_nodes:reached_target_cluster_size().",
                &status,
                "false",
            ),
            ("rabbit_alarm:get_alarms().", &status, "[]"),
            ("rabbit_disk_monitor:get_disk_free().", &status, "7"),
            ("list_to_integer(os:getpid()).", &status, "12"),
            ("os:getpid().", &status, "\"12\""),
            ("rabbit_mnesia:dir().", &status, "\"/data\""),
            ("length(rabbit_amqqueue:list()).", &status, "3"),
            ("length(rabbit_nodes:list_running()).", &cluster, "1"),
            (
                "rabbit_deprecated_features:is_permitted(global_qos).",
                &environment,
                "true",
            ),
            (
                "rabbit_deprecated_features:is_permitted(amqp_address_v1).",
                &environment,
                "false",
            ),
            ("nodes().", &cluster, "[mq1]"),
            (
                "rabbit_mnesia:status().",
                &cluster,
                "[{nodes,[{disc,[mq1,mq2]}]},\n {running_nodes,[mq1]}]",
            ),
            ("rabbit_nodes:cluster_name().", &cluster, "<<\"shop\">>"),
            ("rabbit_nodes:all_running().", &cluster, "[mq1]"),
            (
                "application:set_env(rabbit, collect_statistics_interval, 60000).",
                &status,
                "ok",
            ),
            ("rabbit_mnesia:is_clustered().", &cluster, "true"),
            (
                "application:get_env(rabbit, heartbeat).",
                &environment,
                "{ok,60}",
            ),
            (
                "application:get_env(rabbit, default_vhost).",
                &environment,
                "{ok,<<\"/\">>}",
            ),
            (
                "application:get_env(rabbit, channel_max_per_node).",
                &environment,
                "{ok,infinity}",
            ),
            (
                "application:get_env(rabbit, nosuch).",
                &environment,
                "undefined",
            ),
        ] {
            request(code).expect(code);
            assert_eq!(evaluate(code, row), expected, "{code}");
        }
        for code in ["node()", "rabbit_amqqueue:list().", "os:cmd(\"ls\").", ""] {
            assert_eq!(request(code), None, "{code}");
        }
    }
}
