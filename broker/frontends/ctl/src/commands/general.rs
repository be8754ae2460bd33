//! Status, listings, users, virtual hosts and queues.

use clap::{ArgAction, value_parser};
use schemars::JsonSchema;
use warren_api::{Cause, ColumnNames as _, Form, listed};
use warren_operations::cluster::flags::FeatureFlag;
use warren_operations::queues::columns::QueueColumn;
use warren_operations::topology::bindings::listing::ListedBinding;
use warren_operations::topology::exchanges::listing::ListedExchange;
use warren_operations::topology::vhosts::listing::ListedVhost;

use crate::command::{Command, arg, command};
use crate::plan::Plan;
use crate::report::ByteUnit;
use crate::{Exit, expressions, output, report};

const NO_ERLANG: &str = "Warren cannot evaluate Erlang code. Use 'status' for the node's name, version and alarms, \
    'check_running' or 'await_startup' to see if it is up, 'environment' for its settings, and 'import_definitions' or \
    'delete_queue' for queues";
const PRE_HASHED: &str = "The password is a salted hash in base64, as hash_password makes them";

pub(super) fn commands() -> Vec<Command> {
    vec![
        command("ping", "Whether the node answers")
            .banner("Will ping {called} ...")
            .result("Ping succeeded"),
        command("status", "Shows the node's status")
            .args([ByteUnit::option()])
            .output(output::status),
        command(
            "version",
            "Shows the version of RabbitMQ that this tool is compatible with",
        )
        .prepare(|_| Err(Exit::version())),
        command("await_startup", "Waits until the node serves clients").waits(),
        command(
            "wait",
            "Waits until the node serves clients. The process is ignored: the node itself is asked",
        )
        .arg(
            "[PIDFILE]",
            "Accepted for scripts: the pid file is not read",
        )
        .args([arg(
            "-P/--pid=PID",
            "Accepted for scripts: the process id is ignored",
        )
        .value_parser(value_parser!(u32))
        .required_unless_present("PIDFILE")])
        .verb("await_startup")
        .waits()
        .banner("Waiting for applications 'rabbit_and_plugins' to start on node '{called}'")
        .result("Applications 'rabbit_and_plugins' are running on node '{called}'"),
        command(
            "await_online_nodes",
            "Waits until that many nodes of the cluster run",
        )
        .typed("<COUNT>", "", value_parser!(u64))
        .verb("cluster_status")
        .waits()
        .banner("Will wait for at least {count} nodes of the cluster to run ...")
        .output(output::online),
        command("cluster_status", "The cluster's nodes, and which run")
            .output(|shown| Ok(shown.style.report(shown.first, report::cluster_status))),
        command(
            "check_certificate_expiration",
            "Whether a certificate of the node expires soon: exit status 69 if so",
        )
        .typed(
            "--within=N (4)",
            "How far ahead to look for an expiry, in the unit given by --unit",
            value_parser!(u32),
        )
        .args([arg("--unit=UNIT (weeks)", "")
            .value_parser(["days", "weeks", "months", "years"])
            .ignore_case(true)])
        .verb("certificates")
        .banner("Checking certificate expiration for all certificates on node {called} ...")
        .output(output::expiring),
        command(
            "list_feature_flags",
            "Feature flags and their state [default columns: name state]",
        )
        .banner("Listing feature flags ...")
        .columns("name state", FeatureFlag::columns),
        command(
            "enable_feature_flag",
            "Enables the new formats after an upgrade. Older releases cannot run from then on",
        )
        .arg("<FLAG>", "A feature flag, or all")
        .args([arg(
            "--experimental",
            "Accepted for scripts: no flag is experimental",
        )
        .alias("opt-in")])
        .banner("Enabling feature flag \"{flag}\" ...")
        .prepare(|plan| {
            plan.banner_if(
                plan.request.name("flag") == "all",
                "Enabling all feature flags ...",
            )
        }),
        command("quorum_status <QUEUE>", "A durable queue's replicas")
            .banner("Status of queue {queue} on node {called} ...")
            .framed(""),
        command(
            "stream_status <QUEUE>",
            "A stream's replicas: offsets are positions in the log",
        )
        .arg(
            "--tracking",
            "Shows its stored offsets and its producers' sequences instead",
        )
        .banner("Status of stream {queue} on node {called} ...")
        .framed("")
        .prepare(tracking),
        command("list_queues", "Queues [default columns: name messages]")
            .arg("--online", "Only queues that have a leader")
            .arg("--offline", "Only queues that have no leader")
            .arg("--local", "Only queues whose leader is on the target node")
            .banner("Timeout: {timeout}.0 seconds ...\nListing queues for vhost {vhost} ...")
            .columns("name messages", QueueColumn::names)
            .output(output::queues),
        command("list_exchanges", "Exchanges [default columns: name type]")
            .banner("Listing exchanges for vhost {vhost} ...")
            .columns("name type", field_names::<ListedExchange>),
        // As in rabbitmqctl, this banner has no space before its `...`.
        command("list_bindings", "Bindings [default columns: all]")
            .banner("Listing bindings for vhost {vhost}...")
            .columns("", field_names::<ListedBinding>),
        command(
            "list_connections",
            "Client connections of all nodes [default columns: user peer_host peer_port state]",
        )
        .banner("Listing connections ...")
        .columns("user peer_host peer_port state", || {
            listed::names(listed::CONNECTIONS)
        }),
        command(
            "list_amqp10_connections",
            "AMQP 1.0 connections of all nodes [default columns: pid]",
        )
        .banner("Listing AMQP 1.0 connections ...")
        .columns("pid", || listed::names(listed::CONNECTIONS)),
        command(
            "list_channels",
            "Channels of all nodes [default columns: pid user consumer_count \
             messages_unacknowledged]",
        )
        .banner("Listing channels ...")
        .columns("pid user consumer_count messages_unacknowledged", || {
            listed::names(listed::CHANNELS)
        }),
        command(
            "list_consumers",
            "Consumers [default columns: all but activity_status]",
        )
        .banner("Listing consumers in vhost {vhost} ...")
        .columns(
            "queue_name channel_pid consumer_tag ack_required prefetch_count active arguments",
            || listed::names(listed::CONSUMERS),
        ),
        command("list_users", "Users and their tags")
            .banner("Listing users ...")
            .rows(""),
        command("list_vhosts", "Virtual hosts [default columns: name]")
            .banner("Listing vhosts ...")
            .columns("name", field_names::<ListedVhost>),
        command("list_permissions", "Who may do what in the virtual host")
            .banner("Listing permissions for vhost \"{vhost}\" ...")
            .rows("user configure write read"),
        command(
            "list_user_permissions <USER>",
            "What a user may do, in all virtual hosts",
        )
        .verb("list_permissions")
        .global()
        .banner("Listing permissions for user \"{user}\" ...")
        .rows("vhost configure write read"),
        command(
            "add_user <USER> [PASSWORD]",
            "Adds a user; the password is read from standard input if it is left out",
        )
        .arg("--pre-hashed-password", PRE_HASHED)
        .prepare(|plan| match plan.request.name("user") {
            "" => Err(Exit::validation(
                Cause::Invalid,
                "Bad argument: user cannot be an empty string",
            )),
            _ => Ok(()),
        })
        .banner("Adding user \"{user}\" ...")
        .message(
            "Done. Don't forget to grant the user permissions to some virtual hosts! See \
             'rabbitmqctl help set_permissions' to learn more.",
        ),
        command(
            "change_password <USER> [PASSWORD]",
            "Changes a password, read from standard input if it is left out",
        )
        .arg("--pre-hashed-password", PRE_HASHED)
        .banner("Changing password for user \"{user}\" ..."),
        command(
            "hash_password [PASSWORD]",
            "Hashes a password, read from standard input if it is left out",
        )
        .prepare(|plan| {
            if plan.asks_password {
                Ok(())
            } else {
                Err(output::hashed(plan))
            }
        }),
        command(
            "authenticate_user <USER> [PASSWORD]",
            "Whether a user has this password, read from standard input if it is left out",
        )
        .banner("Authenticating user \"{user}\" ...")
        .result("Success"),
        command("delete_user <USER>", "Removes a user")
            .global()
            .banner("Deleting user \"{user}\" ..."),
        command("set_user_tags <USER> [TAGS]...", "Replaces a user's tags")
            .banner("Setting tags for user \"{user}\" to [{tags}] ..."),
        command(
            "set_permissions <USER> <CONFIGURE> <WRITE> <READ>",
            "Sets what a user may configure, write and read in the virtual host: regular \
             expressions over names",
        )
        .line(|line| line.allow_negative_numbers(true))
        .banner("Setting permissions for user \"{user}\" in vhost \"{vhost}\" ..."),
        command(
            "set_permissions_globally <USER> <CONFIGURE> <WRITE> <READ>",
            "Sets what a user may configure, write and read in all existing virtual hosts",
        )
        .line(|line| line.allow_negative_numbers(true))
        .banner("Setting permissions for user \"{user}\" in all virtual hosts ..."),
        command(
            "clear_permissions <USER>",
            "Clears a user's permissions in the virtual host",
        )
        .banner("Clearing permissions for user \"{user}\" in vhost \"{vhost}\" ..."),
        command("add_vhost <VHOST>", "Adds a virtual host")
            .args([
                arg("--description=DESCRIPTION ()", ""),
                tags(),
                arg("--default-queue-type=DEFAULT_QUEUE_TYPE ()", ""),
            ])
            .banner("Adding vhost \"{vhost}\" ..."),
        command(
            "delete_vhost <VHOST>",
            "Removes a virtual host and everything in it",
        )
        .banner("Deleting vhost \"{vhost}\" ..."),
        command(
            "peek <QUEUE>",
            "Shows a ready message of a queue, which stays where it is",
        )
        .typed(
            "<POSITION>",
            "The message's position in the queue, counted from 1",
            value_parser!(u32).range(1..),
        )
        .banner("Peeking at queue {queue} at position {position} on node {called} ...")
        .output(output::message),
        command("purge_queue <QUEUE>", "Removes a queue's ready messages")
            .arg(
                "--message-group=KEY",
                "Removes only those of this message group; '' means the messages without a key",
            )
            .banner("Purging queue '{queue}' in vhost '{vhost}' ..."),
        command(
            "list_ended_queues",
            "Deleted queues that still hand on dead letters, of all virtual hosts unless -p names \
             one",
        )
        .global_by_default()
        .rows("id vhost name messages counts_from leader"),
        command(
            "discard_ended_queue <ID>",
            "Removes an ended queue, whose dead letters are then lost",
        )
        .banner("Discarding ended queue {id} in vhost '{vhost}' ..."),
        command("delete_queue <QUEUE>", "Removes a queue")
            .arg(
                "-e/--if-empty",
                "Deletes the queue only if it has no ready messages",
            )
            .arg(
                "-u/--if-unused",
                "Deletes the queue only if it has no consumers",
            )
            .arg(
                "--force",
                "Accepted for scripts: no queue is protected from deletion",
            )
            .banner("Deleting queue '{queue}' on vhost '{vhost}' ...")
            .result("Queue was successfully deleted with {messages} ready messages"),
        command(
            "eval [CODE]...",
            "For scripts: evaluates the few Erlang expressions that they often ask, and fails on \
             all others",
        )
        .hidden()
        .prepare(eval)
        .output(output::expression),
        command(
            "eval_file [FILE]...",
            "Fails: Warren cannot evaluate Erlang or Elixir code",
        )
        .hidden()
        .prepare(|_| Err(Exit::usage(NO_ERLANG))),
        command(
            "exec [CODE]...",
            "Fails: Warren cannot evaluate Erlang or Elixir code",
        )
        .hidden()
        .prepare(|_| Err(Exit::usage(NO_ERLANG))),
    ]
}

pub(super) fn tags() -> clap::Arg {
    arg(
        "--tags=TAGS",
        "The virtual host's tags, separated by commas",
    )
    .value_delimiter(',')
    .action(ArgAction::Append)
}

fn tracking(plan: &mut Plan) -> Result<(), Exit> {
    if plan.request.is_set("tracking") {
        plan.request.verb = "list_stream_tracking".to_owned();
        plan.request
            .set("stream", plan.request.name("queue").to_owned());
    }
    Ok(())
}

fn eval(plan: &mut Plan) -> Result<(), Exit> {
    let code = plan.request.names("code").concat();
    if expressions::is_health_check(&code) {
        *plan = Plan {
            style: plan.style,
            ..super::named("check_local_alarms").plan
        };
    } else if let Some(login) = expressions::password::login(&code) {
        plan.request = warren_api::Request::of(&login);
        plan.output = Some(|shown| {
            let explanation = serde_json::from_value(shown.first.clone())
                .map_err(|error| Exit::error(Cause::Failed, &error.to_string()))?;
            Ok(expressions::password::value(shown.request.name("user"), &explanation)? + "\n")
        });
    } else {
        plan.request = expressions::request(&code)
            .ok_or_else(|| Exit::usage(NO_ERLANG))?
            .with("code", code);
    }
    Ok(())
}

/// The fields of a row type, in their order.
fn field_names<R: JsonSchema>() -> Vec<String> {
    let fields = Form::of::<R>().fields;
    fields.into_iter().map(|field| field.name).collect()
}
