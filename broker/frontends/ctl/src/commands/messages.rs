//! Commands that RabbitMQ does not have: diagnoses, the console's actions, and backups.

use std::path::PathBuf;

use clap::{ArgGroup, value_parser};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use warren_operations::actions::{Act, ActionResult};
use warren_operations::backup::Backup;
use warren_operations::backup::restore::RestoreCall;
use warren_operations::clients::sessions::{Amqp10SessionRow, ListLinks, ListSessions, ListedLink};
use warren_operations::cluster::node_loss::PredictNodeLoss;
use warren_operations::events::list::ListEvents;
use warren_operations::messages::replays::{ListReplays, ReplayRow, StopReplay};
use warren_operations::queues::explain::ExplainQueue;
use warren_operations::queues::message_groups::ListMessageGroups;
use warren_operations::queues::settings::ListQueueSettings;
use warren_operations::topology::routing::RouteMessage;

use super::actions::{self, BindingArguments};
use super::interventions;
use crate::arguments::arg;
use crate::command::{Command, Entry, command, computed, field_names, owned, procedural, table};
use crate::{Exit, Procedure, output};

#[derive(Deserialize, JsonSchema)]
struct BackupArguments {
    vhost: Option<String>,
    verify: bool,
}

#[derive(Deserialize, JsonSchema)]
struct RestoreArguments {
    vhost: Option<String>,
    queue: Option<String>,
    #[serde(rename = "as")]
    new_name: Option<String>,
    keep_expired: bool,
    resume: Option<u64>,
}

pub(super) fn commands() -> Vec<Command> {
    table![
        command::<ExplainQueue>(
            "explain_queue <QUEUE>",
            "Explains why a queue's messages are or are not being delivered"
        )
        .rows(&[]),
        command::<ListQueueSettings>(
            "list_queue_settings <QUEUE>",
            "Lists a queue's effective settings and their sources"
        )
        .rows(&["name", "value", "source", "policy"]),
        command::<ListMessageGroups>(
            "list_message_groups <QUEUE>",
            "Lists the largest message groups of a queue"
        )
        .typed("--count=COUNT (20)", "How many to list", value_parser!(u32))
        .rows(&["key", "ready", "unsettled", "oldest_age_s", "consumer"])
        .warning(output::unknown_keys_warning),
        command::<ListEvents>(
            "list_events",
            "What happened in the cluster lately, and who changed what"
        )
        .arg(
            "--source=SOURCE",
            "Only 'cluster' (nodes, alarms, leaders) or 'audit' (changes)"
        )
        .arg("--user=USER", "Only the changes that this user has made")
        .arg(
            "--operation=OPERATION",
            "Only the changes by this operation, such as purge_queue"
        )
        .arg("--in-vhost=VHOST", "Only the changes in this virtual host")
        .arg(
            "--object=NAME",
            "Only the changes that name this queue, user or other object"
        )
        .typed(
            "--count=COUNT",
            "Only so many of the latest events",
            value_parser!(u32)
        )
        .rows(&[]),
        command::<ListSessions>(
            "list_sessions",
            "AMQP 1.0 sessions of all nodes [default columns: connection, channel, \
             windows, unsettled deliveries]"
        )
        .columns(
            &[
                "connection",
                "channel_number",
                "incoming_window",
                "remote_incoming_window",
                "outgoing_unsettled_deliveries"
            ],
            || owned(Amqp10SessionRow::COLUMNS)
        ),
        command::<ListLinks>(
            "list_links",
            "AMQP 1.0 links of all nodes [default columns: all]"
        )
        .columns(&[], || owned(ListedLink::COLUMNS)),
        command::<PredictNodeLoss>(
            "predict_node_loss NODE:<NODE_OR_ZONE>",
            "Predicts how the loss of a node or a zone would affect the cluster"
        )
        .rows(&[
            "unaffected",
            "moving",
            "stopping",
            "stopping_hidden",
            "lost",
            "connections",
            "metadata"
        ]),
        command::<RouteMessage>(
            "route_message <EXCHANGE> <ROUTING_KEY>",
            "The queues that a message would go to, without publishing it"
        )
        .rows(&["queue"]),
        action(
            "declare_queue QUEUE:<NAME>",
            "Declares a queue",
            actions::declare_queue
        )
        .arg("--transient", "Declares the queue as not durable")
        .typed("--arguments=JSON ({})", "", object),
        action(
            "declare_exchange EXCHANGE:<NAME>",
            "Declares a durable exchange",
            actions::declare_exchange
        )
        .arg("--type=TYPE (direct)", "")
        .typed("--arguments=JSON ({})", "", object),
        action(
            "delete_exchange EXCHANGE:<NAME>",
            "Removes an exchange and its bindings",
            actions::delete_exchange
        )
        .destructive(),
        binding(
            "declare_binding SOURCE:<NAME> <DESTINATION>",
            "Binds a queue or an exchange to the exchange NAME",
            actions::declare_binding
        ),
        binding(
            "delete_binding SOURCE:<NAME> <DESTINATION>",
            "Removes a binding of the exchange NAME",
            actions::delete_binding
        )
        .destructive(),
        action(
            "publish_message EXCHANGE:<NAME>",
            "Publishes a message to the exchange NAME, and waits for its confirm",
            actions::publish
        )
        .arg(
            "--routing-key=ROUTING_KEY ()",
            "With the exchange amq.default, the name of a queue"
        )
        .arg("--payload=PAYLOAD ()", "")
        .typed("--properties=JSON ({})", "", object)
        .rows(&["routed"]),
        action(
            "replay_messages QUEUE:<NAME>",
            "The older form of move_messages and discard_messages. It prints the id of \
             the replay",
            actions::replay
        )
        .destructive()
        .arg(
            "--to-origin",
            "Moves the messages back to the queues in which they have last failed"
        )
        .arg("--to-queue=QUEUE", "Moves the messages to this queue")
        .arg("--discard", "Deletes the messages instead of moving them")
        .line(|line| line.group(
            ArgGroup::new("target")
                .args(["to-origin", "to-queue", "discard"])
                .required(true)
        ))
        .typed(
            "--origin=JSON",
            "Only dead letters with this \"reason\", \"queue\" and \"exchange\"",
            object
        )
        .arg(
            "--search=SEARCH",
            "Only messages that contain all these words, as whole words"
        )
        .arg(
            "--digests=DIGESTS",
            "Only the messages with these digests, separated by commas"
        )
        .typed(
            "--limit=LIMIT",
            "At most this many messages",
            value_parser!(u64)
        )
        .typed(
            "--per-second=PER_SECOND",
            "At most this many messages per second",
            value_parser!(u64)
        )
        .timeout_s(interventions::TIMEOUT_S)
        .ignores(&["to_origin"])
        .rows(&["id"])
        .raw_output(actions::print_replay)
        .warning(actions::replay_counts),
        command::<ListReplays>(
            "list_replays",
            "Running and recent moves and discards of all virtual hosts, with their progress"
        )
        .columns(
            &[
                "id", "vhost", "queue", "target", "state", "moved", "total", "reason"
            ],
            field_names::<ReplayRow>
        ),
        command::<StopReplay>("stop_replay", "Stops a move or a discard")
            .destructive()
            .typed("<ID>", "", value_parser!(u32)),
        computed(
            "backup",
            "Writes the definitions and messages of the cluster, or with -p of one \
             virtual host, to a file",
            |given: &BackupArguments| Ok(Backup {
                vhost: given.vhost.clone(),
                ..Backup::default()
            })
        )
        .typed(
            "<FILE>",
            "The file to write, or - for standard output",
            value_parser!(PathBuf)
        )
        .arg(
            "--verify",
            "Reads the file (- for standard input) and checks that it is whole, without \
             calling a node"
        )
        .global_by_default()
        .uses_file()
        .procedure(|given| if given.verify {
            Procedure::VerifyBackup
        } else {
            Procedure::Backup
        }),
        procedural(
            "restore",
            "Restores the definitions and messages of a backup, or with -p those of one \
             virtual host",
            restore
        )
        .destructive()
        .typed(
            "<FILE>",
            "The file to read, or - for standard input",
            value_parser!(PathBuf)
        )
        .arg(
            "--queue=QUEUE",
            "Restores only this queue, with its bindings"
        )
        .args([arg(
            "--as=NAME",
            "Restores the queue under this name, without bindings"
        )
        .requires("queue")])
        .arg(
            "--keep-expired",
            "Starts each message's time to live again, so that none has expired"
        )
        .typed(
            "--resume=NUMBER",
            "Goes on with the restore that has failed and named this number",
            value_parser!(u64)
        )
        .global_by_default()
        .uses_file(),
    ]
}

/// A command that the node performs as a user, as it would for the HTTP API.
fn action<A: JsonSchema + 'static>(
    usage: &'static str,
    about: &'static str,
    act: fn(&A) -> Result<Act, Exit>,
) -> Entry<A, ActionResult> {
    let user = arg("--user=USER", "The user whose permissions and limits apply").required(true);
    computed(usage, about, act).args([user])
}

fn binding(
    usage: &'static str,
    about: &'static str,
    act: fn(&BindingArguments) -> Result<Act, Exit>,
) -> Entry<BindingArguments, ActionResult> {
    action(usage, about, act)
        .arg(
            "--to-exchange",
            "The destination is an exchange, not a queue",
        )
        .arg("--routing-key=ROUTING_KEY ()", "")
        .typed("--arguments=JSON ({})", "", object)
}

fn restore(given: &RestoreArguments) -> Procedure {
    let mut vhost = given.vhost.clone();
    if given.queue.is_some() && vhost.is_none() {
        vhost = Some("/".to_owned());
    }
    Procedure::Restore(RestoreCall {
        vhost,
        queue: given.queue.clone(),
        new_name: given.new_name.clone(),
        keeps_expired: given.keep_expired,
        id: given.resume.unwrap_or_default(),
        resumes: given.resume.is_some(),
    })
}

fn object(text: &str) -> Result<Value, String> {
    warren_api::json::read(text)
        .map(Value::Object)
        .map_err(|error| error.to_string())
}
