//! The Erlang expressions that scripts most often pass to `rabbitmqctl eval`, answered from a
//! node's status.
//!
//! Nothing is evaluated: an expression is one of these, or it is refused.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use warren_api::Failure;
use warren_api::call::Call;
use warren_model::{RABBITMQ_VERSION, erlang};
use warren_operations::accounts::explain_login::ExplainLogin;
use warren_operations::node::environment::{NodeEnvironment, ShowEnvironment};
use warren_operations::node::settings::ForceAlarm;
use warren_operations::node::status::{ClusterStatus, NodeStatus, ShowClusterStatus, ShowStatus};

use crate::format::{term, word};
use crate::plan::Plan;
use crate::task::{Printed, Shown};
use crate::{Exit, Invocation, checks, terms};

mod changes;
mod password;

pub(crate) const NO_ERLANG: &str = "Warren cannot evaluate Erlang code. Use 'status' for the \
    node's name, version and alarms, 'check_running' or 'await_startup' to see if it is up, \
    'environment' for its settings, and 'import_definitions' or 'delete_queue' for queues";

/// The script of docker-library/healthcheck, without its spaces and its full stop.
const HEALTH_CHECK: &str = "{true,rabbit_app_booted_and_running}=\
    {rabbit:is_booted(node()),rabbit_app_booted_and_running},\
    {[],no_alarms}={rabbit:alarms(),no_alarms},\
    []/=rabbit_networking:active_listeners(),rabbitmq_node_is_healthy";

/// How changes to RabbitMQ's statistics settings begin. They succeed without effect, because Warren
/// always gathers statistics.
const STATISTICS_CHANGES: [&str; 3] = [
    "application:set_env(rabbitmq_management,",
    "application:set_env(rabbitmq_prometheus,",
    "application:set_env(rabbit,collect_statistics",
];

/// The arguments of `eval`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct Eval {
    code: Vec<String>,
}

impl Eval {
    fn expression(&self) -> Result<Expression, Exit> {
        Expression::recognize(&self.code.concat()).ok_or_else(|| Exit::usage(NO_ERLANG))
    }

    pub(crate) fn prepare(&mut self, plan: &mut Plan) -> Result<(), Exit> {
        plan.is_health_check = matches!(self.expression()?, Expression::HealthCheck);
        Ok(())
    }

    pub(crate) fn call(&self) -> Result<Call, Exit> {
        Ok(match self.expression()? {
            Expression::HealthCheck | Expression::OfNode(_) => Call::of(&ShowStatus {}),
            Expression::OfCluster(_) => Call::of(&ShowClusterStatus {}),
            Expression::Setting(_) | Expression::IsPermitted(_) => Call::of(&ShowEnvironment {}),
            Expression::Login(login) => Call::of(&*login),
            Expression::Change(call) => call,
        })
    }

    pub(crate) fn banner(&self, tool: &Invocation) -> String {
        if tool.plan.is_health_check {
            format!(
                "Asking node {} to report any local resource alarms ...",
                tool.called
            )
        } else {
            String::new()
        }
    }

    pub(crate) fn output(&self, shown: &Shown<'_>) -> Printed {
        let value = match self.expression()? {
            Expression::HealthCheck => {
                let status = shown.read()?;
                checks::need_started(&status)?;
                return checks::no_local_alarms(&status).print(shown.style);
            }
            Expression::OfNode(code) => of_node(&code, &shown.read()?).unwrap_or_default(),
            Expression::OfCluster(code) => of_cluster(&code, &shown.read()?).unwrap_or_default(),
            Expression::Setting(name) => setting(&name, shown)?,
            Expression::IsPermitted(feature) => {
                let environment: NodeEnvironment = shown.read()?;
                let features = environment.rabbit.permit_deprecated_features;
                features.permits(&feature).to_string()
            }
            Expression::Login(login) => password::value(&login.user, &shown.read()?)?,
            Expression::Change(_) => "ok".to_owned(),
        };
        Ok(value + "\n")
    }
}

/// Code that is supported.
enum Expression {
    /// It fails unless the node runs without alarms.
    HealthCheck,
    /// Code that [`of_node`] knows.
    OfNode(String),
    /// Code that [`of_cluster`] knows.
    OfCluster(String),
    /// It asks for the setting with this name.
    Setting(String),
    /// It asks whether the deprecated feature with this name is permitted.
    IsPermitted(String),
    /// It asks whether a password is right.
    Login(Box<ExplainLogin>),
    /// It changes something, and has the value `ok`.
    Change(Call),
}

impl Expression {
    fn recognize(written: &str) -> Option<Self> {
        let code: String = written
            .trim_end()
            .strip_suffix('.')?
            .split_whitespace()
            .collect();
        if code == HEALTH_CHECK {
            return Some(Self::HealthCheck);
        }
        if let Some(feature) = last_argument(&code, "rabbit_deprecated_features:is_permitted(") {
            return Some(Self::IsPermitted(feature.to_owned()));
        }
        if let Some(name) = last_argument(&code, "application:get_env(rabbit,") {
            return Some(Self::Setting(name.to_owned()));
        }
        if of_node(&code, &NodeStatus::default()).is_some() {
            return Some(Self::OfNode(code));
        }
        if of_cluster(&code, &ClusterStatus::default()).is_some() {
            return Some(Self::OfCluster(code));
        }
        if STATISTICS_CHANGES
            .iter()
            .any(|start| code.starts_with(start))
        {
            return Some(Self::Change(Call::of(&ShowStatus {})));
        }
        if let Some(alarm) = forced_alarm(&code) {
            return Some(Self::Change(Call::of(&alarm)));
        }
        if let Some(login) = password::login(written) {
            return Some(Self::Login(Box::new(login)));
        }
        changes::request(&erlang::parse(written).ok()?).map(Self::Change)
    }
}

/// What stands between `start` and the closing parenthesis of a call.
fn last_argument<'a>(code: &'a str, start: &str) -> Option<&'a str> {
    code.strip_prefix(start)?.strip_suffix(')')
}

/// Tests of clients raise and clear alarms in this way.
fn forced_alarm(code: &str) -> Option<ForceAlarm> {
    for (resource, is_disk) in [("disk", true), ("memory", false)] {
        let alarm = format!("{{resource_limit,{resource},node()}}");
        if code == format!("rabbit_alarm:set_alarm({{{alarm},[]}})") {
            return Some(ForceAlarm { is_disk, on: true });
        }
        if code == format!("rabbit_alarm:clear_alarm({alarm})") {
            return Some(ForceAlarm { is_disk, on: false });
        }
    }
    None
}

/// A node's environment, in which an operator looks up a setting by its name.
#[derive(Deserialize)]
struct SettingsByName {
    #[serde(default)]
    rabbit: serde_json::Map<String, Value>,
}

fn setting(name: &str, shown: &Shown<'_>) -> Result<String, Failure> {
    let row = shown.rows.first().map_or("{}", String::as_str);
    let settings: SettingsByName = warren_api::call::read_row(row)?;
    Ok(match settings.rabbit.get(name) {
        Some(value) => format!("{{ok,{}}}", terms::setting(name, value)),
        None => "undefined".to_owned(),
    })
}

/// The value of code about one node, or `None` for other code. The code has no spaces.
fn of_node(code: &str, status: &NodeStatus) -> Option<String> {
    Some(match code {
        "node()" | "erlang:node()" => atom(&status.node),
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
        | "rabbit_nodes:is_running(node(),rabbit)" => status.is_running.to_string(),
        "rabbit_nodes:reached_target_cluster_size()" => {
            // A stopped node does not say how many nodes are missing.
            let is_stopped = !status.is_running && !status.is_booting;
            (!is_stopped && status.missing_nodes == 0).to_string()
        }
        "rabbit_alarm:get_alarms()" => list(status.alarms.iter().map(|alarm| binary(alarm))),
        "rabbit_disk_monitor:get_disk_free()" => status.disk_free.to_string(),
        "rabbit_disk_monitor:get_disk_free_limit()" => status.disk_free_limit.to_string(),
        "vm_memory_monitor:get_memory_limit()" => status.vm_memory_high_watermark_limit.to_string(),
        "vm_memory_monitor:get_process_memory()" | "erlang:memory(total)" => {
            status.memory_used.to_string()
        }
        "list_to_integer(os:getpid())" => status.pid.to_string(),
        "erlang:system_info(process_count)" => status.processes.used.to_string(),
        "erlang:system_info(process_limit)" => status.processes.limit.to_string(),
        "length(rabbit_amqqueue:list())" => status.totals.queue_count.to_string(),
        "length(rabbit_vhost:list_names())" | "length(rabbit_vhost:list())" => {
            status.totals.virtual_host_count.to_string()
        }
        "os:getpid()" => format!("\"{}\"", status.pid),
        "rabbit_mnesia:dir()" | "rabbit:data_dir()" | "mnesia:system_info(directory)" => {
            format!("{:?}", status.data_directory)
        }
        "rabbit:log_locations()" => list(status.log_files.iter().map(|file| format!("{file:?}"))),
        "rabbit_plugins:active()" => atoms(&status.active_plugins),
        "application:which_applications()" => {
            let applications = status
                .active_plugins
                .iter()
                .map(String::as_str)
                .chain(["rabbit"]);
            list(applications.map(|name| format!("{{{name},{name:?},{RABBITMQ_VERSION:?}}}")))
        }
        "lists:keymember(rabbit,1,application:which_applications())" => {
            status.is_running.to_string()
        }
        "erlang:memory()" => format!("[{{total,{}}}]", status.memory_used),
        _ => return None,
    })
}

/// The value of code about the cluster, or `None` for other code. The code has no spaces.
fn of_cluster(code: &str, status: &ClusterStatus) -> Option<String> {
    Some(match code {
        "rabbit_nodes:cluster_name()" => binary(&status.cluster_name),
        "rabbit_nodes:all_running()"
        | "rabbit_nodes:list_running()"
        | "rabbit_mnesia:cluster_nodes(running)"
        | "rabbit_node_monitor:alive_rabbit_nodes()" => atoms(&status.running_nodes),
        "rabbit_nodes:all()"
        | "rabbit_nodes:list_members()"
        | "rabbit_mnesia:cluster_nodes(all)" => atoms(&status.disk_nodes),
        "length(rabbit_nodes:all_running())"
        | "length(rabbit_nodes:list_running())"
        | "length(rabbit_mnesia:cluster_nodes(running))" => status.running_nodes.len().to_string(),
        "length(rabbit_nodes:all())"
        | "length(rabbit_nodes:list_members())"
        | "length(rabbit_mnesia:cluster_nodes(all))" => status.disk_nodes.len().to_string(),
        "nodes()" | "erlang:nodes()" => {
            let others = status
                .running_nodes
                .iter()
                .filter(|name| **name != status.node);
            list(others.map(|name| atom(name)))
        }
        "rabbit_node_monitor:partitions()" => "[]".to_owned(),
        "rabbit_mnesia:status()" | "rabbit_db_cluster:cli_cluster_status()" => {
            format!(
                "[{{nodes,[{{disc,{}}}]}},\n {{running_nodes,{}}}]",
                atoms(&status.disk_nodes),
                atoms(&status.running_nodes)
            )
        }
        "rabbit_mnesia:is_clustered()" | "rabbit_db_cluster:is_clustered()" => {
            (status.disk_nodes.len() > 1).to_string()
        }
        _ => return None,
    })
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}

/// A list of atoms as Erlang writes it.
pub(crate) fn atoms(names: &[String]) -> String {
    list(names.iter().map(|name| atom(name)))
}

fn atom(name: &str) -> String {
    word(name).unwrap_or_else(|| format!("'{}'", name.escape_default()))
}

fn binary(text: &str) -> String {
    term(&text.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Next;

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
            let invocation = crate::tests::parse(&["eval", code], &[]).expect(code);
            assert_eq!(
                invocation.judge(Ok(vec![row.to_string()])),
                Next::Exit(Exit::success(format!("{expected}\n"))),
                "{code}"
            );
        }
        for code in ["node()", "rabbit_amqqueue:list().", "os:cmd(\"ls\").", ""] {
            assert!(Expression::recognize(code).is_none(), "{code}");
        }
    }
}
