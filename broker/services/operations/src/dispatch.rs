//! The handler of each verb. Both fronts end here: the cluster port, and the HTTP API with the
//! console.
//!
//! A verb has the name of rabbitmqctl's command, if there is one. Any verb may fail with
//! [`Cause::Unavailable`].

use std::future::ready;

use futures_util::future::{FutureExt as _, LocalBoxFuture};
use serde_json::Value;
use warren_api::{Cause, Front, ProcessRow, Request};

use crate::accounts::logins;
use crate::bridges;
use crate::clients;
use crate::clients::closing;
use crate::definitions;
use crate::events;
use crate::local::Question;
use crate::migration;
use crate::node::report;
use crate::protocols;
use crate::queues::explain;
use crate::queues::hidden;
use crate::queues::listing;
use crate::queues::message_groups;
use crate::queues::removal;
use crate::topology::forecast;
use crate::topology::policy_effect;
use crate::topology::settings;
use crate::{
    Broker, Failure, Rows, cluster::checks, json, node, node::diagnostics, node::log_line,
};

/// A handler at work. It is boxed, because every caller of an `async fn` compiles that function
/// again.
type Handling<'a> = LocalBoxFuture<'a, Rows>;

fn rows<'a>(rows: Vec<String>) -> Handling<'a> {
    ready(Ok(rows)).boxed_local()
}

fn row<'a>(row: &impl serde::Serialize) -> Handling<'a> {
    rows(vec![json(row)])
}

/// The verbs that must not wait for a node whose metadata lag.
fn probe<'a>(broker: &'a Broker, request: &'a Request) -> Result<Option<Handling<'a>>, Failure> {
    Ok(Some(match request.verb.as_str() {
        "ping" => rows(Vec::new()),
        "status" => row(&node::status::status(broker)),
        "cluster_status" => node::status::cluster_status(broker).boxed_local(),
        "await_startup" => rows(crate::node::check_started(broker)?),
        "log_tail" => rows(
            log_line::recent(request.parse("number")?)
                .iter()
                .map(json)
                .collect(),
        ),
        // The row is a pair: the position for the next request, and the lines that the node
        // still has in memory.
        "log_tail_stream" => row(&log_line::since(request.parse("position")?)),
        "runtime_thread_stats" => rows(checks::list_threads()),
        "os_env" => row(&diagnostics::variables(warren_config::process_env())),
        "resolve_hostname" => diagnostics::resolve(request).boxed_local(),
        "list_node_auth_attempt_stats" => rows(crate::node::diagnostics::login_attempts(
            broker,
            request.is_set("by_source"),
        )),
        "reset_node_auth_attempt_metrics" => rows(crate::node::reset_login_attempts(broker)?),
        "message_size_stats" => crate::node::diagnostics::message_sizes(broker)
            .map(Ok)
            .boxed_local(),
        "list_policies_that_match" => rows(settings::matching_policies(broker, request)?),
        _ => return Ok(None),
    }))
}

fn handle<'a>(broker: &'a Broker, request: &'a Request) -> Result<Handling<'a>, Failure> {
    let [vhost, queue] = ["vhost", "queue"].map(|key| request.name(key));
    Ok(match request.verb.as_str() {
        // Users and their permissions.
        "authenticate_user" => logins::authenticate_user(broker, request).boxed_local(),
        "explain_login" => logins::explain_login(broker, request).boxed_local(),
        "clear_auth_backend_cache" => broker
            .rows_of_all(Question::ClearLoginCache)
            .map(Ok)
            .boxed_local(),

        // Virtual hosts, policies, parameters and definitions.
        "list_vhosts" => rows(crate::topology::listings::list_vhosts(broker)),
        "add_vhost" => settings::add_vhost(broker, request).boxed_local(),
        "update_vhost_metadata" => broker.submit_rows(settings::update_vhost(broker, request)?),
        "delete_vhost" => broker.submit_rows(settings::delete_vhost(broker, vhost)?),
        "list_vhost_limits" => rows(settings::list_vhost_limits(broker, request)?),
        "set_vhost_limits" => {
            broker.submit_rows(settings::set_vhost_limits(broker, request, "definition")?)
        }
        "list_policies" => rows(settings::list_policies(broker, request, false)?),
        "set_policy" => policy_effect::set_policy(broker, request, false).boxed_local(),
        "clear_policy" => broker.submit_rows(settings::clear_policy(broker, request, false)?),
        "list_operator_policies" => rows(settings::list_policies(broker, request, true)?),
        "set_operator_policy" => policy_effect::set_policy(broker, request, true).boxed_local(),
        "clear_operator_policy" => {
            broker.submit_rows(settings::clear_policy(broker, request, true)?)
        }
        "list_parameters" => rows(settings::list_parameters(broker, request)?),
        "list_global_parameters" => rows(settings::list_global_parameters(broker, request)),
        "set_parameter" => settings::set_parameter(broker, request).boxed_local(),
        "clear_parameter" => broker.submit_rows(settings::clear_parameter(broker, request)?),
        "set_cluster_name" => broker.submit_rows(node::set_cluster_name(request.text("name")?)),
        "export_definitions" => rows(definitions::export_definitions(
            broker,
            request.optional("vhost"),
        )?),
        "import_definitions" => {
            definitions::import_definitions(broker, request.optional("vhost"), request.name("text"))
                .boxed_local()
        }

        // Queues, exchanges and messages.
        "list_queues" => listing::list_queues(broker, request).boxed_local(),
        "list_unresponsive_queues" => listing::list_unresponsive(
            broker,
            vhost,
            request.parse("queue_timeout")?,
            request.is_set("local"),
        )
        .boxed_local(),
        "list_exchanges" => {
            crate::topology::listings::list_exchanges(broker, request).boxed_local()
        }
        "list_bindings" => rows(crate::topology::listings::list_bindings(broker, vhost)),
        "purge_queue" => {
            removal::purge(broker, vhost, queue, request.optional("message_group")).boxed_local()
        }
        "list_message_groups" => message_groups::list_message_groups(broker, request).boxed_local(),
        "delete_queue" => removal::delete_queue(broker, request).boxed_local(),
        "list_ended_queues" => hidden::list_ended_queues(broker, request).boxed_local(),
        "discard_ended_queue" => {
            hidden::discard_ended_queue(broker, vhost, request.name("id")).boxed_local()
        }
        "explain_queue" => {
            explain::explain_queue(broker, vhost, queue, !request.is_set("hides_keys"))
                .boxed_local()
        }
        "list_queue_settings" => rows(explain::list_queue_settings(broker, vhost, queue)?),
        "route_message" => rows(forecast::route(broker, request)?),

        // Clients and other brokers.
        "list_connections" => clients::list_connections(broker).boxed_local(),
        "list_amqp10_connections" => clients::list_amqp10_connections(broker).boxed_local(),
        "list_channels" => clients::list_channels(broker).boxed_local(),
        "list_sessions" => broker
            .rows_of_all(Question::Sessions { connection: None })
            .map(Ok)
            .boxed_local(),
        "list_links" => broker.rows_of_all(Question::Links).map(Ok).boxed_local(),
        "list_consumers" => clients::list_consumers(broker, vhost).boxed_local(),
        "close_connections" => closing::close_connections(broker, request).boxed_local(),
        "shovel_status" => bridges::bridge_status(broker, request, true).boxed_local(),
        "federation_status" => bridges::bridge_status(broker, request, false).boxed_local(),
        "restart_shovel" | "restart_federation_link" => {
            bridges::restart_bridge(broker, request).boxed_local()
        }
        "delete_shovel" => broker.submit_rows(bridges::delete_shovel(broker, request)?),
        "migrate" => migration::migrate(broker, request.clone()).boxed_local(),

        // Events and warnings.
        "list_events" => events::list_events(broker).boxed_local(),
        "list_warnings" => broker.rows_of_all(Question::Warnings).map(Ok).boxed_local(),

        // The node that is called.
        "process" => row(&ProcessRow::own(&broker.info.name)),
        "stop" => row(&crate::node::stop(broker)),
        "stop_app" => rows(crate::node::stop_app(broker)?),
        "start_app" => rows(crate::node::check_started(broker)?),
        "reset" | "join_cluster" | "force_boot" => return Err(node::not_stopped(request)),
        "suspend_listeners" => crate::node::suspend_listeners(broker, true).boxed_local(),
        "resume_listeners" => crate::node::suspend_listeners(broker, false).boxed_local(),
        "certificates" => rows(node::status::list_certificates(broker)),
        "environment" => row(&crate::node::environment(broker)),
        "report" => report::report(broker).boxed_local(),
        "set_log_level" => rows(node::set_log_level(request.name("level"))?),
        "set_vm_memory_high_watermark" => rows(crate::node::set_memory_watermark(broker, request)?),
        "set_disk_free_limit" => rows(crate::node::set_disk_free_limit(broker, request)?),
        "set_consumer_timeout" => rows(crate::node::set_consumer_timeout(
            broker,
            request.parse("timeout_ms")?,
        )?),
        "force_alarm" => rows(crate::node::force_alarm(
            broker,
            request.is_set("is_disk"),
            request.is_set("on"),
        )?),
        "trace_on" => rows(crate::node::trace_here(broker, vhost, true)?),
        "trace_off" => rows(crate::node::trace_here(broker, vhost, false)?),
        verb => protocols::handle_for_protocol(broker, request).unwrap_or_else(|| {
            Err(Failure::new(
                Cause::Usage,
                format!("the node does not understand the call: {verb}"),
            ))
        })?,
    })
}

pub(crate) fn dispatch<'a>(broker: &'a Broker, request: &'a Request) -> Handling<'a> {
    Box::pin(async move {
        if let Some(operation) = broker.handlers().by_name(&request.verb) {
            let caller = request
                .caller
                .clone()
                .map_or(warren_api::Caller::OPERATOR, warren_api::Caller::User);
            let fields = request.fields.0.clone();
            return crate::cluster_port::perform(broker, &request.verb, operation, fields, caller)
                .await;
        }
        request.check()?;
        if let Some(probe) = probe(broker, request)? {
            return probe.await;
        }
        // The HTTP server has caught up before it checked the user's access.
        if request.front == Front::Tool {
            broker.metadata.wait_until_caught_up().await;
        }
        handle(broker, request)?.await
    })
}

/// Performs a request of the HTTP API, and parses its rows.
pub fn perform(
    broker: &Broker,
    request: Request,
) -> LocalBoxFuture<'_, Result<Vec<Value>, Failure>> {
    Box::pin(async move {
        let rows = dispatch(broker, &request).await?;
        Ok(rows
            .into_iter()
            .filter_map(|row| warren_api::json::read(&row).ok())
            .collect())
    })
}
