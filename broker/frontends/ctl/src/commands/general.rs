//! Status, listings, users, virtual hosts and queues.

use clap::{ArgAction, value_parser};
use schemars::JsonSchema;
use serde::Deserialize;
use warren_api::Cause;
use warren_api::call::Call;
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_operations::accounts::logins::AuthenticateUser;
use warren_operations::accounts::permissions::{
    ClearPermissions, ListPermissions, SetPermissions, SetPermissionsGlobally,
};
use warren_operations::accounts::users::{
    AddUser, ChangePassword, DeleteUser, ListUsers, SetUserTags,
};
use warren_operations::clients::channels::{ListChannels, ListedChannel};
use warren_operations::clients::connections::{
    ListAmqp10Connections, ListConnections, ListedConnection,
};
use warren_operations::clients::consumers::{ListConsumers, ListedConsumer};
use warren_operations::cluster::flags::{EnableFeatureFlag, FeatureFlag, ListFeatureFlags};
use warren_operations::cluster::status::{QuorumStatus, StreamStatus};
use warren_operations::messages::peek::Peek;
use warren_operations::node::certificates::{CertificateRow, ListCertificates};
use warren_operations::node::process::{AwaitStartup, Ping};
use warren_operations::node::status::{ClusterStatus, ShowClusterStatus};
use warren_operations::queues::columns::QueueColumn;
use warren_operations::queues::hidden::{DiscardEndedQueue, ListEndedQueues};
use warren_operations::queues::listing::ListQueues;
use warren_operations::queues::pause::{PauseQueue, ResumeQueue};
use warren_operations::queues::removal::{DeleteQueue, DeletedCount, DeletedQueue, PurgeQueue};
use warren_operations::topology::bindings::listing::{ListBindings, ListedBinding};
use warren_operations::topology::exchanges::listing::{ListExchanges, ListedExchange};
use warren_operations::topology::vhosts::listing::{ListVhosts, ListedVhost};
use warren_operations::topology::vhosts::{AddVhost, DeleteVhost};

use crate::arguments::{NoArguments, arg};
use crate::checks::of_status;
use crate::command::{Command, choosing, command, computed, field_names, local, owned, table};
use crate::expressions::{Eval, NO_ERLANG};
use crate::plan::Plan;
use crate::report::{ByteUnit, UnitArgument};
use crate::summary::Summary;
use crate::task::{Printed, Shown};
use crate::{Exit, output, report};

const PRE_HASHED: &str = "The password is a salted hash in base64, as hash_password makes them";

#[derive(Deserialize, JsonSchema)]
struct NodeCount {
    count: usize,
}

#[derive(Deserialize, JsonSchema)]
struct ExpiryPeriod {
    within: u32,
    unit: String,
}

#[derive(Deserialize, JsonSchema)]
struct StreamStatusArguments {
    vhost: String,
    queue: String,
    tracking: bool,
}

#[derive(Deserialize, JsonSchema)]
struct PasswordArgument {
    password: String,
}

pub(super) fn commands() -> Vec<Command> {
    table![
        command::<Ping>("ping", "Whether the node answers")
            .tool_banner(|_, tool| format!("Will ping {} ...", tool.called))
            .result(|_, _| "Ping succeeded".to_owned()),
        of_status::<UnitArgument>("status", "Shows the node's status")
            .args([ByteUnit::option()])
            .output(report::status),
        local(
            "version",
            "Shows the version of RabbitMQ that this tool is compatible with",
            |_: &NoArguments, _| Exit::version()
        ),
        command::<AwaitStartup>("await_startup", "Waits until the node serves clients").waits(),
        command::<AwaitStartup>(
            "wait",
            "Waits until the node serves clients. The process is ignored: the node \
             itself is asked"
        )
        .arg(
            "[PIDFILE]",
            "Accepted for scripts: the pid file is not read"
        )
        .args([arg(
            "-P/--pid=PID",
            "Accepted for scripts: the process id is ignored",
        )
        .value_parser(value_parser!(u32))
        .required_unless_present("PIDFILE")])
        .waits()
        .tool_banner(|_, tool| format!(
            "Waiting for applications 'rabbit_and_plugins' to start on node '{}'",
            tool.called
        ))
        .result(|_, tool| format!(
            "Applications 'rabbit_and_plugins' are running on node '{}'",
            tool.called
        ))
        .ignores(&["pidfile", "pid"]),
        computed(
            "await_online_nodes",
            "Waits until that many nodes of the cluster run",
            |_: &NodeCount| Ok(ShowClusterStatus {})
        )
        .typed("<COUNT>", "", value_parser!(u64))
        .waits()
        .banner(|given| format!(
            "Will wait for at least {} nodes of the cluster to run ...",
            given.count
        ))
        .output(enough_online),
        command::<ShowClusterStatus>("cluster_status", "The cluster's nodes, and which run")
            .output(report::cluster_status),
        computed(
            "check_certificate_expiration",
            "Whether a certificate of the node expires soon: exit status 69 if so",
            |_: &ExpiryPeriod| Ok(ListCertificates {})
        )
        .typed(
            "--within=N (4)",
            "How far ahead to look for an expiry, in the unit given by --unit",
            value_parser!(u32)
        )
        .args([arg("--unit=UNIT (weeks)", "")
            .value_parser(["days", "weeks", "months", "years"])
            .ignore_case(true)])
        .tool_banner(|_, tool| format!(
            "Checking certificate expiration for all certificates on node {} ...",
            tool.called
        ))
        .output(check_expiry),
        command::<ListFeatureFlags>(
            "list_feature_flags",
            "Feature flags and their state [default columns: name state]"
        )
        .fixed_banner("Listing feature flags ...")
        .columns(&["name", "state"], field_names::<FeatureFlag>),
        command::<EnableFeatureFlag>(
            "enable_feature_flag",
            "Enables the new formats after an upgrade. Older releases cannot run from \
             then on"
        )
        .arg("<FLAG>", "A feature flag, or all")
        .args([arg(
            "--experimental",
            "Accepted for scripts: no flag is experimental",
        )
        .alias("opt-in")])
        .ignores(&["experimental"])
        .banner(|op| match op.flag.as_str() {
            "all" => "Enabling all feature flags ...".to_owned(),
            flag => format!("Enabling feature flag \"{flag}\" ..."),
        }),
        command::<QuorumStatus>("quorum_status <QUEUE>", "A durable queue's replicas")
            .tool_banner(|op, tool| format!(
                "Status of queue {} on node {} ...",
                op.queue, tool.called
            ))
            .framed(&[]),
        choosing(
            "stream_status <QUEUE>",
            "A stream's replicas: offsets are positions in the log",
            stream_status
        )
        .arg(
            "--tracking",
            "Shows its stored offsets and its producers' sequences instead"
        )
        .tool_banner(|given, tool| format!(
            "Status of stream {} on node {} ...",
            given.queue, tool.called
        ))
        .framed(&[]),
        command::<ListQueues>("list_queues", "Queues [default columns: name messages]")
            .arg("--online", "Only queues that have a leader")
            .arg("--offline", "Only queues that have no leader")
            .arg("--local", "Only queues whose leader is on the target node")
            .tool_banner(|op, tool| format!(
                "Timeout: {}.0 seconds ...\nListing queues for vhost {} ...",
                tool.timeout.as_secs(),
                op.vhost
            ))
            .columns(&["name", "messages"], QueueColumn::names)
            .prepare(|op, plan| {
                op.columns.clone_from(&plan.columns.names);
                Ok(())
            })
            .raw_output(|_, shown| output::queues(shown)),
        command::<ListExchanges>("list_exchanges", "Exchanges [default columns: name type]")
            .banner(|op| format!("Listing exchanges for vhost {} ...", op.vhost))
            .columns(&["name", "type"], field_names::<ListedExchange>)
            .prepare(|op, plan| {
                op.columns.clone_from(&plan.columns.names);
                Ok(())
            }),
        // As in rabbitmqctl, this banner has no space before its `...`.
        command::<ListBindings>("list_bindings", "Bindings [default columns: all]")
            .banner(|op| format!("Listing bindings for vhost {}...", op.vhost))
            .columns(&[], field_names::<ListedBinding>),
        command::<ListConnections>(
            "list_connections",
            "Client connections of all nodes [default columns: user peer_host peer_port \
             state]"
        )
        .fixed_banner("Listing connections ...")
        .columns(&["user", "peer_host", "peer_port", "state"], || owned(
            ListedConnection::COLUMNS
        )),
        command::<ListAmqp10Connections>(
            "list_amqp10_connections",
            "AMQP 1.0 connections of all nodes [default columns: pid]"
        )
        .fixed_banner("Listing AMQP 1.0 connections ...")
        .columns(&["pid"], || owned(ListedConnection::COLUMNS)),
        command::<ListChannels>(
            "list_channels",
            "Channels of all nodes [default columns: pid user consumer_count \
             messages_unacknowledged]"
        )
        .fixed_banner("Listing channels ...")
        .columns(
            &["pid", "user", "consumer_count", "messages_unacknowledged"],
            || owned(ListedChannel::COLUMNS)
        ),
        command::<ListConsumers>(
            "list_consumers",
            "Consumers [default columns: all but activity_status]"
        )
        .banner(|op| format!("Listing consumers in vhost {} ...", op.vhost))
        .columns(
            &[
                "queue_name",
                "channel_pid",
                "consumer_tag",
                "ack_required",
                "prefetch_count",
                "active",
                "arguments"
            ],
            || owned(ListedConsumer::COLUMNS)
        ),
        command::<ListUsers>("list_users", "Users and their tags")
            .fixed_banner("Listing users ...")
            .rows(&[]),
        command::<ListVhosts>("list_vhosts", "Virtual hosts [default columns: name]")
            .fixed_banner("Listing vhosts ...")
            .columns(&["name"], field_names::<ListedVhost>),
        command::<ListPermissions>("list_permissions", "Who may do what in the virtual host")
            .banner(|op| format!(
                "Listing permissions for vhost \"{}\" ...",
                op.vhost.as_deref().unwrap_or_default()
            ))
            .rows(&["user", "configure", "write", "read"]),
        command::<ListPermissions>(
            "list_user_permissions <USER>",
            "What a user may do, in all virtual hosts"
        )
        .global()
        .banner(|op| format!(
            "Listing permissions for user \"{}\" ...",
            op.user.as_deref().unwrap_or_default()
        ))
        .rows(&["vhost", "configure", "write", "read"]),
        command::<AddUser>(
            "add_user <USER> [PASSWORD]",
            "Adds a user; the password is read from standard input if it is left out"
        )
        .arg("--pre-hashed-password", PRE_HASHED)
        .banner(|op| format!("Adding user \"{}\" ...", op.user))
        .input(|op| &mut op.password)
        .prepare(check_new_user)
        .hint(
            "Done. Don't forget to grant the user permissions to some virtual hosts! See \
             'rabbitmqctl help set_permissions' to learn more."
        ),
        command::<ChangePassword>(
            "change_password <USER> [PASSWORD]",
            "Changes a password, read from standard input if it is left out"
        )
        .arg("--pre-hashed-password", PRE_HASHED)
        .banner(|op| format!("Changing password for user \"{}\" ...", op.user))
        .input(|op| &mut op.password),
        local(
            "hash_password [PASSWORD]",
            "Hashes a password, read from standard input if it is left out",
            hash_password
        )
        .input(|given| &mut given.password),
        command::<AuthenticateUser>(
            "authenticate_user <USER> [PASSWORD]",
            "Whether a user has this password, read from standard input if it is left out"
        )
        .banner(|op| format!("Authenticating user \"{}\" ...", op.user))
        .result(|_, _| "Success".to_owned())
        .input(|op| &mut op.password),
        command::<DeleteUser>("delete_user <USER>", "Removes a user")
            .destructive()
            .banner(|op| format!("Deleting user \"{}\" ...", op.user)),
        command::<SetUserTags>("set_user_tags <USER> [TAGS]...", "Replaces a user's tags").banner(
            |op| format!(
                "Setting tags for user \"{}\" to [{}] ...",
                op.user,
                op.tags.join(", ")
            )
        ),
        command::<SetPermissions>(
            "set_permissions <USER> <CONFIGURE> <WRITE> <READ>",
            "Sets what a user may configure, write and read in the virtual host: regular \
             expressions over names"
        )
        .line(|line| line.allow_negative_numbers(true))
        .banner(|op| format!(
            "Setting permissions for user \"{}\" in vhost \"{}\" ...",
            op.user, op.vhost
        )),
        command::<SetPermissionsGlobally>(
            "set_permissions_globally <USER> <CONFIGURE> <WRITE> <READ>",
            "Sets what a user may configure, write and read in all existing virtual hosts"
        )
        .line(|line| line.allow_negative_numbers(true))
        .banner(|op| format!(
            "Setting permissions for user \"{}\" in all virtual hosts ...",
            op.user
        )),
        command::<ClearPermissions>(
            "clear_permissions <USER>",
            "Clears a user's permissions in the virtual host"
        )
        .destructive()
        .banner(|op| format!(
            "Clearing permissions for user \"{}\" in vhost \"{}\" ...",
            op.user, op.vhost
        )),
        command::<AddVhost>("add_vhost <VHOST>", "Adds a virtual host")
            .args([
                arg("--description=DESCRIPTION ()", ""),
                tags(),
                arg("--default-queue-type=DEFAULT_QUEUE_TYPE ()", ""),
            ])
            .banner(|op| format!("Adding vhost \"{}\" ...", op.vhost)),
        command::<DeleteVhost>(
            "delete_vhost <VHOST>",
            "Removes a virtual host and everything in it"
        )
        .destructive()
        .banner(|op| format!("Deleting vhost \"{}\" ...", op.vhost)),
        command::<Peek>(
            "peek <QUEUE>",
            "Shows a ready message of a queue, which stays where it is"
        )
        .typed(
            "<POSITION>",
            "The message's position in the queue, counted from 1",
            value_parser!(u32).range(1..)
        )
        .tool_banner(|op, tool| format!(
            "Peeking at queue {} at position {} on node {} ...",
            op.queue, op.position, tool.called
        ))
        .output(|_, message, shown| output::message(message, shown)),
        command::<PauseQueue>(
            "pause_queue <QUEUE>",
            "Stops a queue's deliveries until resume_queue; publishes go on"
        )
        .banner(|op| format!("Pausing queue {} in vhost {}...", op.queue, op.vhost))
        .warning(output::findings),
        command::<ResumeQueue>(
            "resume_queue <QUEUE>",
            "Lets a paused queue deliver again, or starts the replicas of a crashed one"
        )
        .typed(
            "--skip-entry=ENTRY",
            "Leave out this entry of the queue's log, with everything in it. list_queues \
             shows it as part of crash_reason",
            value_parser!(u64)
        )
        .banner(|op| format!("Resuming queue {} in vhost {}...", op.queue, op.vhost))
        .warning(output::findings),
        command::<PurgeQueue>("purge_queue <QUEUE>", "Removes a queue's ready messages")
            .destructive()
            .arg(
                "--message-group=KEY",
                "Removes only those of this message group; '' means the messages without a \
                 key"
            )
            .banner(|op| format!("Purging queue '{}' in vhost '{}' ...", op.queue, op.vhost)),
        command::<ListEndedQueues>(
            "list_ended_queues",
            "Deleted queues that still hand on dead letters, of all virtual hosts unless \
             -p names one"
        )
        .global_by_default()
        .rows(&["id", "vhost", "name", "messages", "counts_from", "leader"]),
        command::<DiscardEndedQueue>(
            "discard_ended_queue <ID>",
            "Removes an ended queue, whose dead letters are then lost"
        )
        .destructive()
        .banner(|op| format!(
            "Discarding ended queue {} in vhost '{}' ...",
            op.id, op.vhost
        )),
        command::<DeleteQueue>("delete_queue <QUEUE>", "Removes a queue")
            .destructive()
            .arg(
                "-e/--if-empty",
                "Deletes the queue only if it has no ready messages"
            )
            .arg(
                "-u/--if-unused",
                "Deletes the queue only if it has no consumers"
            )
            .arg(
                "--force",
                "Accepted for scripts: no queue is protected from deletion"
            )
            .banner(|op| format!("Deleting queue '{}' on vhost '{}' ...", op.queue, op.vhost))
            .output(deleted_queue),
        choosing(
            "eval [CODE]...",
            "For scripts: evaluates the few Erlang expressions that they often ask, and \
             fails on all others",
            Eval::call
        )
        .hidden()
        .prepare(Eval::prepare)
        .tool_banner(Eval::banner)
        .raw_output(Eval::output),
        local(
            "eval_file [FILE]...",
            "Fails: Warren cannot evaluate Erlang or Elixir code",
            |_: &NoArguments, _| Exit::usage(NO_ERLANG)
        )
        .hidden()
        .ignores(&["file"]),
        local(
            "exec [CODE]...",
            "Fails: Warren cannot evaluate Erlang or Elixir code",
            |_: &NoArguments, _| Exit::usage(NO_ERLANG)
        )
        .hidden()
        .ignores(&["code"]),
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

/// Succeeds once enough nodes are running.
fn enough_online(wanted: &NodeCount, status: ClusterStatus, shown: &Shown<'_>) -> Printed {
    let running = status.running_nodes.len();
    if running < wanted.count {
        let text = format!("{running} of {} nodes are online", wanted.count);
        return Err(Exit::error(Cause::Temporary, &text));
    }
    Ok(shown.tool.done(&[], ""))
}

/// Fails if a certificate expires soon.
fn check_expiry(
    period: &ExpiryPeriod,
    certificates: Vec<CertificateRow>,
    shown: &Shown<'_>,
) -> Printed {
    let within = period.within;
    let unit = period.unit.to_lowercase();
    let late = warren_operations::node::certificates::expiring(certificates, within.into(), &unit)?;
    if late.is_empty() {
        let text = format!("No certificates are expiring within {within} {unit}.");
        return Ok(shown.style.result(&text, &Summary::ok().to_json()));
    }

    let late: String = late
        .iter()
        .map(|row| format!("\n{} ({}): {}", row.file, row.subject, row.validity))
        .collect();
    let text = format!("Certificates that are expired or expire soon:{late}");
    Err(Exit::error(Cause::Unavailable, &text))
}

fn stream_status(given: &StreamStatusArguments) -> Result<Call, Exit> {
    let vhost = given.vhost.clone();
    let queue = given.queue.clone();
    if given.tracking {
        tracking(vhost, queue)
    } else {
        Ok(Call::of(&StreamStatus { vhost, queue }))
    }
}

#[cfg(feature = "stream")]
fn tracking(vhost: String, stream: String) -> Result<Call, Exit> {
    use warren_operations::protocols::stream::offsets::ListStreamTracking;

    Ok(Call::of(&ListStreamTracking {
        vhost,
        stream,
        offset: false,
        writer: false,
    }))
}

#[cfg(not(feature = "stream"))]
fn tracking(_: String, _: String) -> Result<Call, Exit> {
    Err(Exit::usage(
        "--tracking needs a build with the stream protocol",
    ))
}

fn check_new_user(add: &mut AddUser, plan: &mut Plan) -> Result<(), Exit> {
    if add.user.is_empty() {
        let text = "Bad argument: user cannot be an empty string";
        return Err(Exit::validation(Cause::Invalid, text));
    }
    plan.missing_password_cause = Cause::Invalid;
    Ok(())
}

/// The password's hash with a new salt. Scripts expect it in the second line, or in the first with
/// `-q`.
fn hash_password(given: &PasswordArgument, plan: &Plan) -> Exit {
    let password = given.password.as_bytes();
    let hash = PasswordHash::new(HashAlgorithm::Sha256, rand::random(), password);
    let banner = if plan.style.banner {
        "Will hash the password\n"
    } else {
        ""
    };
    Exit::success(format!("{banner}{}\n", hash.to_base64()))
}

fn deleted_queue(_: &DeleteQueue, deleted: DeletedQueue, shown: &Shown<'_>) -> Printed {
    let count = match deleted.messages {
        DeletedCount::Known(count) => count.to_string(),
        DeletedCount::Unknown(words) => words,
    };
    let text = format!("Queue was successfully deleted with {count} ready messages");
    output::result(shown, text)
}
