//! Commands that RabbitMQ does not have: diagnoses, the console's actions, and backups.

use std::path::PathBuf;

use clap::{ArgGroup, value_parser};
use serde_json::{Value, json};
use warren_api::{ColumnNames as _, listed};
use warren_operations::backup::restore::RestoreCall;
use warren_operations::messages::replays::ReplayRow;

use crate::Exit;
use crate::command::{Command, arg, command};
use crate::plan::Plan;

/// A day, because a replay with `--per-second` can take hours.
const REPLAY_TIMEOUT_S: u64 = 24 * 3_600;

pub(super) fn commands() -> Vec<Command> {
    vec![
        command("explain_queue <QUEUE>", "Explains why a queue's messages are or are not being delivered").rows(""),
        command("list_queue_settings <QUEUE>", "Lists a queue's effective settings and their sources")
            .rows("name value source policy"),
        command("list_message_groups <QUEUE>", "Lists the largest message groups of a queue")
            .typed("--count=COUNT (20)", "How many to list", value_parser!(u32))
            .rows("key ready unsettled oldest_age_s consumer"),
        command("list_events", "What happened in the cluster lately, and who changed what")
            .arg("--source=SOURCE", "Only 'cluster' (nodes, alarms, leaders) or 'audit' (changes)")
            .arg("--user=USER", "Only the changes that this user has made")
            .arg("--operation=OPERATION", "Only the changes by this operation, such as purge_queue")
            .arg("--in-vhost=VHOST", "Only the changes in this virtual host")
            .arg("--object=NAME", "Only the changes that name this queue, user or other object")
            .typed("--count=COUNT", "Only so many of the latest events", value_parser!(u32))
            .rows(""),
        command(
            "list_sessions",
            "AMQP 1.0 sessions of all nodes [default columns: connection, channel, windows, \
             unsettled deliveries]",
        )
        .columns(
            "connection channel_number incoming_window remote_incoming_window \
             outgoing_unsettled_deliveries",
            || listed::names(listed::SESSIONS),
        ),
        command("list_links", "AMQP 1.0 links of all nodes [default columns: all]")
            .columns("", || listed::names(listed::LINKS)),
        command(
            "predict_node_loss NODE:<NODE_OR_ZONE>",
            "Predicts how the loss of a node or a zone would affect the cluster",
        )
        .rows("unaffected moving stopping stopping_hidden lost connections metadata"),
        command(
            "route_message <EXCHANGE> <ROUTING_KEY>",
            "The queues that a message would go to, without publishing it",
        )
        .rows("queue"),
        action("declare_queue QUEUE:<NAME>", "Declares a queue")
            .arg("--transient", "Declares the queue as not durable")
            .typed("--arguments=JSON ({})", "", object)
            .prepare(|plan| body(plan, json!({"durable": !plan.request.is_set("transient")}), "arguments")),
        action("declare_exchange EXCHANGE:<NAME>", "Declares a durable exchange")
            .arg("--type=TYPE (direct)", "")
            .typed("--arguments=JSON ({})", "", object)
            .prepare(|plan| body(plan, json!({"durable": true}), "type arguments")),
        action("delete_exchange EXCHANGE:<NAME>", "Removes an exchange and its bindings"),
        binding("declare_binding SOURCE:<NAME> <DESTINATION>", "Binds a queue or an exchange to the exchange NAME"),
        binding("delete_binding SOURCE:<NAME> <DESTINATION>", "Removes a binding of the exchange NAME"),
        action(
            "publish_message EXCHANGE:<NAME>",
            "Publishes a message to the exchange NAME, and waits for its confirm",
        )
        .arg("--routing-key=ROUTING_KEY ()", "With the exchange amq.default, the name of a queue")
        .arg("--payload=PAYLOAD ()", "")
        .typed("--properties=JSON ({})", "", object)
        .prepare(|plan| body(plan, json!({"payload_encoding": "string"}), "routing_key payload properties"))
        .rows("routed"),
        action(
            "replay_messages QUEUE:<NAME>",
            "Moves messages out of a queue, waits until that is done, and prints the id of the \
             replay",
        )
        .arg("--to-origin", "Moves the messages back to the queues that first dead-lettered them")
        .arg("--to-queue=QUEUE", "Moves the messages to this queue")
        .arg("--discard", "Deletes the messages instead of moving them")
        .line(|line| line.group(ArgGroup::new("target").args(["to-origin", "to-queue", "discard"]).required(true)))
        .typed("--origin=JSON", "Only dead letters with this \"reason\", \"queue\" and \"exchange\"", object)
        .arg("--search=SEARCH", "Only messages that contain all these words")
        .arg("--digests=DIGESTS", "Only the messages with these digests, separated by commas")
        .typed("--limit=LIMIT", "At most this many messages", value_parser!(u64))
        .typed("--per-second=PER_SECOND", "At most this many messages per second", value_parser!(u64))
        .timeout_s(REPLAY_TIMEOUT_S)
        .prepare(replay)
        .rows("id"),
        command("list_replays", "Running and recent replays of all virtual hosts, with their progress")
            .columns("id vhost queue target state moved total reason", ReplayRow::columns),
        command("stop_replay", "Stops a replay").typed("<ID>", "", value_parser!(u32)),
        command(
            "backup",
            "Writes the definitions and messages of the cluster, or with -p of one virtual host, \
             to a file",
        )
        .typed("<FILE>", "The file to write, or - for standard output", value_parser!(PathBuf))
        .arg("--verify", "Reads the file (- for standard input) and checks that it is whole, without calling a node")
        .global_by_default(),
        command("restore", "Restores the definitions and messages of a backup, or with -p those of one virtual host")
            .typed("<FILE>", "The file to read, or - for standard input", value_parser!(PathBuf))
            .arg("--queue=QUEUE", "Restores only this queue, with its bindings")
            .args([arg("--as=NAME", "Restores the queue under this name, without bindings").requires("queue")])
            .arg("--keep-expired", "Starts each message's time to live again, so that none has expired")
            .typed(
                "--resume=NUMBER",
                "Goes on with the restore that has failed and named this number",
                value_parser!(u64),
            )
            .global_by_default()
            .prepare(restore),
    ]
}

/// A command that a handler of the HTTP API performs, as a client would.
fn action(usage: &'static str, about: &'static str) -> Command {
    let user = arg("--user=USER", "The user whose permissions and limits apply").required(true);
    command(usage, about)
        .args([user])
        .verb("act")
        .with("action", usage.split(' ').next())
}

fn binding(usage: &'static str, about: &'static str) -> Command {
    action(usage, about)
        .arg(
            "--to-exchange",
            "The destination is an exchange, not a queue",
        )
        .arg("--routing-key=ROUTING_KEY ()", "")
        .typed("--arguments=JSON ({})", "", object)
        .prepare(|plan| {
            let kind = if plan.request.is_set("to_exchange") {
                "exchange"
            } else {
                "queue"
            };
            plan.request
                .set(kind, plan.request.get("destination").cloned());
            body(plan, json!({}), "routing_key arguments")
        })
}

/// Completes the body of the equivalent HTTP request with these options. Those that are not set
/// stay absent, as the console expects when it resumes a replay from its body.
fn body(plan: &mut Plan, mut body: Value, options: &str) -> Result<(), Exit> {
    for (key, value) in options
        .split(' ')
        .filter_map(|key| plan.request.fields.0.remove_entry(key))
    {
        body[key] = value;
    }
    plan.request.set("body", body.to_string());
    Ok(())
}

fn replay(plan: &mut Plan) -> Result<(), Exit> {
    let target = match plan.request.get("to_queue") {
        Some(queue) => json!({"to": "queue", "queue": queue}),
        None => json!({"to": if plan.request.is_set("discard") { "nowhere" } else { "origin" }}),
    };
    body(plan, target, "origin search digests limit per_second")
}

fn restore(Plan { request, .. }: &mut Plan) -> Result<(), Exit> {
    let [vhost, queue, new_name] =
        ["vhost", "queue", "as"].map(|key| request.optional(key).map(str::to_owned));
    let vhost = vhost.or_else(|| queue.as_ref().map(|_| "/".to_owned()));
    let (resumed, keeps_expired) = (
        request.get("resume").and_then(Value::as_u64),
        request.is_set("keep_expired"),
    );
    let (id, resumes) = (resumed.unwrap_or_default(), resumed.is_some());
    request.set(
        "what",
        json!(RestoreCall {
            vhost,
            queue,
            new_name,
            keeps_expired,
            id,
            resumes
        }),
    );
    Ok(())
}

fn object(text: &str) -> Result<Value, String> {
    warren_api::json::read(text)
        .map(Value::Object)
        .map_err(|error| error.to_string())
}
