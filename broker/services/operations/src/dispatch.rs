//! The handler of each verb. Both fronts end here: the cluster port, and the HTTP API with the
//! console.
//!
//! A verb has the name of rabbitmqctl's command, if there is one. Any verb may fail with
//! [`Cause::Unavailable`].

use std::future::ready;

use futures_util::future::{BoxFuture, FutureExt as _};
use serde_json::Value;
use warren_api::{Cause, Front, ProcessRow, Request};
use warren_cluster::transport::{AdminAnswer, AdminHandler};
use warren_directory::contain::catch_future_panic;
use warren_machines::metadata::{Change, GROUP_ID};

use super::browse::Projection;
use super::local::Question;
use super::{
    Admin, Failure, Rows, checks, diagnostics, json, log_line, node, on_behalf_of, redundancy,
};

/// The user whom events name for the command-line tools, as in RabbitMQ.
const TOOL_USER: &str = "rmq-cli";

/// A handler at work. It is boxed, because every caller of an `async fn` compiles that function
/// again.
type Handling<'a> = BoxFuture<'a, Rows>;

fn rows<'a>(rows: Vec<String>) -> Handling<'a> {
    ready(Ok(rows)).boxed()
}

fn row<'a>(row: &impl serde::Serialize) -> Handling<'a> {
    rows(vec![json(row)])
}

impl Admin {
    /// The verbs that must not wait for a node whose metadata lag.
    fn probe<'a>(&'a self, request: &'a Request) -> Result<Option<Handling<'a>>, Failure> {
        Ok(Some(match request.verb.as_str() {
            "ping" => rows(Vec::new()),
            "status" => row(&self.status()),
            "cluster_status" => self.cluster_status().boxed(),
            "find_node" => row(&self.find_node(request.name("name"))?),
            "await_startup" => rows(self.check_started()?),
            "check_leaders" => self.check_leaders(request).boxed(),
            "redundancy_status" => row(&self.redundancy_status()),
            "check_redundancy" => self.check_redundancy().boxed(),
            "check_synced" => self.check_synced().boxed(),
            "metadata_store_status" => self
                .replica_rows(GROUP_ID, self.nodes().into_keys().collect(), request)
                .boxed(),
            "stream_status" => self
                .stream_status(request.name("vhost"), request.name("queue"))
                .boxed(),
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
            "resolve_hostname" => diagnostics::resolve(request).boxed(),
            "list_node_auth_attempt_stats" => {
                rows(self.login_attempts(request.is_set("by_source")))
            }
            "reset_node_auth_attempt_metrics" => rows(self.reset_login_attempts()?),
            "message_size_stats" => self.message_sizes().map(Ok).boxed(),
            "list_policies_that_match" => rows(self.matching_policies(request)?),
            _ => return Ok(None),
        }))
    }

    fn handle<'a>(&'a self, request: &'a Request) -> Result<Handling<'a>, Failure> {
        let [vhost, queue, user, node] =
            ["vhost", "queue", "user", "node"].map(|key| request.name(key));
        Ok(match request.verb.as_str() {
            // Users and their permissions.
            "list_users" => rows(self.list_users(request)),
            "add_user" => self.add_user(request).boxed(),
            "change_password" => self.change_password(request).boxed(),
            "clear_password" => self.submit(Change::ChangePassword {
                name: user.into(),
                password: None,
            }),
            "authenticate_user" => self.authenticate_user(request).boxed(),
            "explain_login" => self.explain_login(request).boxed(),
            "clear_auth_backend_cache" => {
                self.rows_of_all(Question::ClearLoginCache).map(Ok).boxed()
            }
            "delete_user" => self.clear(request, Change::DeleteUser { name: user.into() }),
            "set_user_tags" => self.submit(Change::SetTags {
                name: user.into(),
                tags: request.names("tags"),
            }),
            "list_permissions" => rows(self.list_permissions(request)?),
            "set_permissions" => self.set_permissions(vhost, request).boxed(),
            "set_permissions_globally" => self.set_permissions_globally(request).boxed(),
            "clear_permissions" => self.clear(
                request,
                Change::ClearPermissions {
                    user: user.into(),
                    vhost: vhost.into(),
                },
            ),
            "list_topic_permissions" => rows(self.list_topic_permissions(request)?),
            "set_topic_permissions" => self.submit(self.set_topic_permissions(request)?),
            "clear_topic_permissions" => self.clear_topic_permissions(request),
            "list_user_limits" => rows(self.list_user_limits(request)?),
            "set_user_limits" => self.submit(self.set_user_limits(request)?),
            "clear_user_limits" => {
                self.submit(self.clear_user_limits(user, request.name("limit"))?)
            }

            // Virtual hosts, policies, parameters and definitions.
            "list_vhosts" => rows(self.list_vhosts()),
            "add_vhost" => self.add_vhost(request).boxed(),
            "update_vhost_metadata" => self.submit(self.update_vhost(request)?),
            "delete_vhost" => self.submit(self.delete_vhost(vhost)?),
            "list_vhost_limits" => rows(self.list_vhost_limits(request)?),
            "set_vhost_limits" => self.submit(self.set_vhost_limits(request, "definition")?),
            "list_policies" => rows(self.list_policies(request, false)?),
            "set_policy" => self.set_policy(request, false).boxed(),
            "clear_policy" => self.submit(self.clear_policy(request, false)?),
            "list_operator_policies" => rows(self.list_policies(request, true)?),
            "set_operator_policy" => self.set_policy(request, true).boxed(),
            "clear_operator_policy" => self.submit(self.clear_policy(request, true)?),
            "list_parameters" => rows(self.list_parameters(request)?),
            "list_global_parameters" => rows(self.list_global_parameters(request)),
            "set_parameter" => self.set_parameter(request).boxed(),
            "clear_parameter" => self.submit(self.clear_parameter(request)?),
            "set_cluster_name" => self.submit(node::set_cluster_name(request.text("name")?)),
            "export_definitions" => rows(self.export_definitions(request.optional("vhost"))?),
            "import_definitions" => self
                .import_definitions(request.optional("vhost"), request.name("text"))
                .boxed(),

            // Queues, exchanges and messages.
            "list_queues" => self.list_queues(request).boxed(),
            "list_unresponsive_queues" => self
                .list_unresponsive(
                    vhost,
                    request.parse("queue_timeout")?,
                    request.is_set("local"),
                )
                .boxed(),
            "list_exchanges" => self.list_exchanges(request).boxed(),
            "list_bindings" => rows(self.list_bindings(vhost)),
            "purge_queue" => self
                .purge(vhost, queue, request.optional("message_group"))
                .boxed(),
            "list_message_groups" => self.list_message_groups(request).boxed(),
            "delete_queue" => self.delete_queue(request).boxed(),
            "list_ended_queues" => self.list_ended_queues(request).boxed(),
            "discard_ended_queue" => self.discard_ended_queue(vhost, request.name("id")).boxed(),
            "peek" => self.peek(vhost, queue, request.parse("position")?).boxed(),
            "explain_queue" => self
                .explain_queue(vhost, queue, !request.is_set("hides_keys"))
                .boxed(),
            "list_queue_settings" => rows(self.list_queue_settings(vhost, queue)?),
            "route_message" => rows(self.route(request)?),
            "list_messages" => {
                let page = Projection::Messages {
                    count: request.parse("count")?,
                    body_max: request.parse("body_max")?,
                };
                self.browse(vhost, queue, request.parse("scan")?, page)
                    .boxed()
            }
            "list_dead_letters" => self
                .browse(vhost, queue, request.parse("scan")?, Projection::Origins)
                .boxed(),
            "list_replays" => self.list_replays().boxed(),
            "stop_replay" => self.stop_replay(request.parse("id")?).boxed(),
            "act" => self.act(request).boxed(),

            // Clients and other brokers.
            "list_connections" => self.list_connections().boxed(),
            "list_amqp10_connections" => self.list_amqp10_connections().boxed(),
            "list_channels" => self.list_channels().boxed(),
            "list_sessions" => self
                .rows_of_all(Question::Sessions { connection: None })
                .map(Ok)
                .boxed(),
            "list_links" => self.rows_of_all(Question::Links).map(Ok).boxed(),
            "list_consumers" => self.list_consumers(vhost).boxed(),
            "close_connections" => self.close_connections(request).boxed(),
            "shovel_status" => self.bridge_status(request, true).boxed(),
            "federation_status" => self.bridge_status(request, false).boxed(),
            "restart_shovel" | "restart_federation_link" => self.restart_bridge(request).boxed(),
            "delete_shovel" => self.submit(self.delete_shovel(request)?),
            "migrate" => self.migrate(request.clone()).boxed(),

            // Replicas and the cluster's members.
            "quorum_status" => self.quorum_status(request).boxed(),
            "add_member" => self.add_member(vhost, queue, node).boxed(),
            "delete_member" => self.delete_member(vhost, queue, node).boxed(),
            "transfer_leadership" => self
                .transfer_leadership(vhost, queue, request.text("node")?)
                .boxed(),
            "grow" => self.grow(request).boxed(),
            "shrink" => self.shrink(node, request.is_set("errors_only")).boxed(),
            "rebalance" => self.rebalance(request).boxed(),
            "adopt_queue" => self.adopt_queue(request).boxed(),
            "resume_queue" => self
                .resume_queue(vhost, queue, request.parse("skip_entry")?)
                .boxed(),
            "force_shrink_member_to_current_member" => self.force_shrink(vhost, queue).boxed(),
            "check_quorum" => self.check_quorum().boxed(),
            "admit_node" => self.admit_node(request).boxed(),
            "verify_copies" => self.verify_copies(request).boxed(),
            "forget_cluster_node" => self.forget(node, request.is_set("leaves")).boxed(),
            "predict_node_loss" => self.node_loss(node).boxed(),
            "pause_reconciliation" => self.submit(redundancy::pause(true)),
            "resume_reconciliation" => self.submit(redundancy::pause(false)),
            "list_events" => self.list_events().boxed(),
            "list_warnings" => self.rows_of_all(Question::Warnings).map(Ok).boxed(),
            "list_feature_flags" => rows(self.feature_flags().iter().map(json).collect()),
            "enable_feature_flag" => self.enable_feature_flag(request.name("flag")).boxed(),

            // The node that is called.
            "process" => row(&ProcessRow::own(&self.info.name)),
            "stop" => row(&self.stop()),
            "stop_app" => rows(self.stop_app()?),
            "start_app" => rows(self.check_started()?),
            "reset" | "join_cluster" | "force_boot" => return Err(node::not_stopped(request)),
            "drain" => self.drain(true).boxed(),
            "revive" => self.drain(false).boxed(),
            "suspend_listeners" => self.suspend_listeners(true).boxed(),
            "resume_listeners" => self.suspend_listeners(false).boxed(),
            "certificates" => rows(self.list_certificates()),
            "environment" => row(&self.environment()),
            "report" => self.report().boxed(),
            "set_log_level" => rows(node::set_log_level(request.name("level"))?),
            "set_vm_memory_high_watermark" => rows(self.set_memory_watermark(request)?),
            "set_disk_free_limit" => rows(self.set_disk_free_limit(request)?),
            "set_consumer_timeout" => {
                rows(self.set_consumer_timeout(request.parse("timeout_ms")?)?)
            }
            "force_alarm" => {
                rows(self.force_alarm(request.is_set("is_disk"), request.is_set("on"))?)
            }
            "trace_on" => rows(self.trace_here(vhost, true)?),
            "trace_off" => rows(self.trace_here(vhost, false)?),
            verb => self.handle_for_protocol(request).unwrap_or_else(|| {
                Err(Failure::new(
                    Cause::Usage,
                    format!("the node does not understand the call: {verb}"),
                ))
            })?,
        })
    }

    pub(super) fn dispatch<'a>(&'a self, request: &'a Request) -> Handling<'a> {
        Box::pin(async move {
            request.check()?;
            if let Some(probe) = self.probe(request)? {
                return probe.await;
            }
            // The HTTP server has caught up before it checked the user's access.
            if request.front == Front::Tool {
                self.metadata.wait_until_caught_up().await;
            }
            self.handle(request)?.await
        })
    }

    async fn answer_tool(&self, request: Request, tool: &mut AdminAnswer) -> Rows {
        match request.verb.as_str() {
            // These two exchange data with the tool while they run.
            "backup" => self.backup(request.parse("vhost")?, tool).boxed().await,
            "restore" => self.restore(request.parse("what")?, tool).boxed().await,
            _ => self.dispatch(&request).await,
        }
    }

    /// Performs a request of the HTTP API, and parses its rows.
    pub fn perform(&self, request: Request) -> BoxFuture<'_, Result<Vec<Value>, Failure>> {
        Box::pin(async move {
            let rows = self.dispatch(&request).await?;
            Ok(rows
                .into_iter()
                .filter_map(|row| warren_api::json::read(&row).ok())
                .collect())
        })
    }
}

impl AdminHandler for Admin {
    fn handle_call(&self, call: String, mut tool: AdminAnswer) {
        let admin = self.clone();
        // A call can be large, so it is decoded before it reaches the metadata's thread.
        let request = Request::decode(&call);
        self.arbiter.spawn(async move {
            let answer = async { admin.answer_tool(request?, &mut tool).await };
            let performed = catch_future_panic(on_behalf_of(TOOL_USER.into(), answer)).await;
            let rows = performed.unwrap_or_else(|panic| {
                tracing::error!(%panic, "an operator's request has crashed");
                Err(Failure::new(
                    Cause::Failed,
                    format!("the request has crashed: {panic}"),
                ))
            });
            send_rows(rows, tool).await;
        });
    }
}

/// Sends the result of a request to a caller on the cluster port.
pub async fn send_rows(rows: Rows, tool: AdminAnswer) {
    let rows = match rows {
        Ok(rows) => rows,
        Err(failure) => return tool.fail(failure.kind as u32, failure.text),
    };
    for row in rows {
        // The caller may have disconnected.
        if tool.send_row(row).await.is_err() {
            return;
        }
    }
    tool.finish();
}
