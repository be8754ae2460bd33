//! Commands about nodes, replicas and leaders, from rabbitmqctl, rabbitmq-queues and
//! rabbitmq-upgrade.

use clap::{Arg, ArgAction, value_parser};
use warren_api::{Cause, ColumnNames as _};
use warren_config::rabbitmq_size;
use warren_operations::queues::listing::UnresponsiveQueueRow;

use crate::command::{Command, LONG_TIMEOUT_S, TIMEOUT_S, arg, command};
use crate::format::line;
use crate::plan::Plan;
use crate::{Exit, output, report, terms};

const REDUNDANT: &str = "Every queue has its replicas, and none is moving";

pub(super) fn membership() -> Vec<Command> {
    vec![
        command("add_member <QUEUE> NODE:<MEMBER>", "Adds a replica of a queue on a node")
            .aliases("add_replica")
            .args([initial_membership()])
            .banner("Adding a member for queue {queue} on node {node}..."),
        command("delete_member <QUEUE> NODE:<MEMBER>", "Removes a queue's replica from a node")
            .aliases("delete_replica")
            .banner("Removing a replica of queue {queue} on node {node}..."),
        command(
            "transfer_leadership <QUEUE> NODE:<MEMBER>",
            "Transfers a queue's leadership to its replica on the given node",
        )
        .banner("Transferring leadership of queue {queue} to node {node}..."),
        command("grow NODE:<MEMBER>", "Adds a replica of each matching queue on a node")
            .args(growth())
            .banner("Growing {strategy} queues on {node}...")
            .rows(""),
        command("grow_to_count", "Adds replicas on running nodes until each matching queue has that many")
            .typed("<COUNT>", "", value_parser!(u16).range(1..))
            .args(growth())
            .verb("grow")
            .banner("Growing {strategy} queues on {count} nodes...")
            .rows(""),
        command("shrink NODE:<MEMBER>", "Removes all queue replicas from a node")
            .arg("--errors-only", "Shows only the queues for which removing the replica failed")
            .banner("Shrinking queues on {node}...")
            .rows(""),
        command("rebalance", "Spreads the queues' leaders evenly over the nodes")
            .typed("<KIND>", "", ["all", "quorum", "classic", "stream"])
            .args(patterns())
            .banner("Re-balancing leaders of {kind} queues...")
            .framed(""),
        command(
            "drain",
            "Enters maintenance mode until revive or a restart: transfers queue leaders and stops \
             serving clients",
        )
        .banner("Will put the node into maintenance mode. The node will no longer serve any client traffic!"),
        command("revive", "Takes the node out of maintenance mode")
            .banner("Will put the node back into a normal operating mode. It will again serve client traffic"),
        command("join_cluster", "Joins this node to the cluster of the given node; this node's data is lost")
            .arg("<EXISTING>", "A node of the cluster: HOST:PORT, NAME=HOST:PORT, or a name in cluster.seeds")
            .arg("--disc", "Accepted for scripts: every node keeps its data on disk")
            .args([arg("--ram", "Accepted for scripts: every node keeps its data on disk").conflicts_with("disc")])
            .verb("admit_node")
            .banner("Clustering this node with {existing}")
            .message("The node has joined the cluster: start it"),
        command("forget_cluster_node <NODE>", "Removes a stopped node from the cluster, for good")
            .arg("--offline", "Accepted for scripts")
            .timeout_s(LONG_TIMEOUT_S)
            .banner("Removing node {node} from the cluster")
            .rows(""),
        command(
            "recover_lost_majority",
            "Forced recovery after permanent quorum loss: shrinks the cluster to this stopped node \
             and at most one other",
        )
        .args([survivors()])
        .arg("--accept-loss", "Performs the recovery; without this flag, the command only reports what may be lost"),
        command(
            "force_shrink_member_to_current_member <QUEUE>",
            "Recovers a queue that has lost its quorum by shrinking it to the replica on this node",
        )
        .banner("Shrinking queue {queue} in vhost {vhost} to a single replica on this node..."),
        command("resume_queue <QUEUE>", "Starts the replicas of a crashed queue again")
            .typed(
                "--skip-entry=ENTRY",
                "Leave out this entry of the queue's log, with everything in it. list_queues shows \
                 it as part of crash_reason",
                value_parser!(u64),
            )
            .banner("Resuming queue {queue} in vhost {vhost}..."),
        command("adopt_queue <QUEUE>", "Declares a queue for stored messages whose queue's declaration was lost")
            .typed("<ID>", "The id that this node's log names", value_parser!(u64))
            .arg("--arguments=JSON", "The arguments with which the queue was declared, including x-queue-type")
            .arg(
                "--force",
                "Go on although the replica is damaged or the queue has other ones, which may cost \
                 messages",
            )
            .banner("Adopting queue {queue} in vhost {vhost}..."),
        command("redundancy_status", "Shows each node's zone and share, and what the cluster's redundancy lacks")
            .banner("Redundancy as node {called} sees it ...")
            .output(output::redundancy),
        command(
            "check_redundancy",
            "Health check: exits with 69 while replicas are missing, crowded in a zone, or moving",
        )
        .result(REDUNDANT),
        command("await_redundancy", "Waits until check_redundancy passes")
            .verb("check_redundancy")
            .waits()
            .result(REDUNDANT),
        command("pause_reconciliation", "Keeps the cluster from adding and moving replicas by itself")
            .banner("Pausing the reconciliation of replicas. Moves that have begun go on ..."),
        command("resume_reconciliation", "Lets the cluster add and move replicas by itself again")
            .banner("Resuming the reconciliation of replicas ..."),
        command("check_if_node_is_quorum_critical", "Whether a queue would lose its quorum without this node")
            .verb("check_quorum")
            .banner("Checking if node {called} is critical for quorum of any queues/streams ...")
            .result("Node {called} reported no queues that would lose their quorum without it"),
        command("await_online_quorum_plus_one", "Waits until no queue would lose its quorum without this node")
            .verb("check_quorum")
            .waits()
            .banner("Will wait for a quorum + 1 of nodes to be online for all queues ..."),
    ]
}

fn initial_membership() -> Arg {
    arg(
        "--membership=MEMBERSHIP (promotable)",
        "No effect: a new replica becomes a voter as soon as it has caught up",
    )
    .value_parser(["promotable", "voter"])
}

fn patterns() -> [Arg; 2] {
    [
        arg(
            "--vhost-pattern=VHOST_PATTERN (.*)",
            "Only in virtual hosts whose names match",
        ),
        arg(
            "--queue-pattern=QUEUE_PATTERN (.*)",
            "Only queues whose names match",
        ),
    ]
}

fn growth() -> [Arg; 5] {
    let strategy = arg(
        "STRATEGY:<GROWTH>",
        "All queues, or those with an even number of replicas",
    );
    let errors_only = arg(
        "--errors-only",
        "Shows only the queues for which adding a replica failed",
    );
    let [vhosts, queues] = patterns();
    [
        strategy.value_parser(["all", "even"]),
        vhosts,
        queues,
        initial_membership(),
        errors_only,
    ]
}

fn survivors() -> Arg {
    let help =
        "The one or two surviving nodes; run the command on each of them while it is stopped";
    arg("--survivors=NODE,NODE", help)
        .value_delimiter(',')
        .action(ArgAction::Append)
        .required(true)
}

pub(super) fn one_node() -> Vec<Command> {
    let two_words = |names: [&'static str; 2], help| {
        [arg("<WORDS>...", help).num_args(1..=2).value_names(names)]
    };
    vec![
        command("stop", "Stops the node's process and waits for it to exit")
            .arg(
                "[PIDFILE]",
                "Accepted for scripts: the node reports its own process id",
            )
            .arg("--idempotent", "Succeeds even if the node is not running")
            .banner("Stopping and halting node {called} ...")
            .output(|_| Ok(String::new())),
        command(
            "shutdown",
            "Stops the node's process and waits for it to exit",
        )
        .arg("--wait", "Accepted for scripts: this is the default")
        .args([arg("--no-wait", "Does not wait for the process to exit").conflicts_with("wait")])
        .verb("stop")
        .banner("Shutting down node {called} ...")
        .output(|shown| {
            Ok(line(
                "RabbitMQ node {node} running at PID {pid} successfully shut down\n",
                shown.first,
            ))
        }),
        command(
            "stop_app",
            "Stops the node but keeps its process running, for reset, join_cluster or start_app",
        )
        .timeout_s(LONG_TIMEOUT_S)
        .banner("Stopping rabbit application on node {called} ..."),
        command(
            "start_app",
            "Starts a node that stop_app has stopped, and waits until it serves clients",
        )
        .timeout_s(LONG_TIMEOUT_S)
        .banner("Starting node {called} ..."),
        command(
            "reset",
            "Removes a stopped node from its cluster and deletes its data",
        )
        .timeout_s(LONG_TIMEOUT_S)
        .banner("Resetting node {called} ..."),
        command(
            "force_reset",
            "Like reset, even if the cluster cannot be reached",
        )
        .verb("reset")
        .with("force", true)
        .timeout_s(LONG_TIMEOUT_S)
        .banner("Forcefully resetting node {called} ..."),
        command(
            "force_boot",
            "Accepted for scripts: a node waits for a majority of its cluster, not for the node \
             that ended last",
        )
        .message(
            "The node starts as soon as a majority of its cluster runs. If that is lost for good, \
             see recover_lost_majority.",
        ),
        command(
            "environment",
            "Shows the node's configuration, under both RabbitMQ's and Warren's option names",
        )
        .output(|shown| Ok(shown.style.report(shown.first, terms::environment))),
        command("report", "Prints a full status report for troubleshooting")
            .timeout_s(LONG_TIMEOUT_S)
            .banner("Reporting server status of node {called} ...\n")
            .output(|shown| Ok(report::all(shown.style, shown.rows))),
        command(
            "set_log_level <LEVEL>",
            "Sets the log level until the next restart: debug, info, warning, error, critical or \
             none",
        )
        .banner("Setting log level to \"{level}\" ..."),
        command(
            "set_cluster_name <NAME>",
            "Names the cluster for its clients and operators",
        )
        .banner("Setting cluster name to {name} ..."),
        command(
            "clear_password <USER>",
            "Clears a user's password, which disables password login for that user",
        )
        .banner("Clearing password for user \"{user}\" ..."),
        command(
            "set_vm_memory_high_watermark",
            "Sets the memory use above which publishers are blocked, until the next restart",
        )
        .args(two_words(
            ["FRACTION | absolute", "SIZE"],
            "A fraction of the machine's memory, such as 0.6; or: absolute SIZE",
        ))
        .line(|line| line.allow_negative_numbers(true))
        .prepare(memory_watermark)
        .banner("Setting memory threshold on {called} to {shown} ..."),
        command(
            "set_disk_free_limit",
            "Sets the free disk space below which publishers are blocked, until the next restart",
        )
        .args(two_words(
            ["SIZE | mem_relative", "FRACTION"],
            "A size such as 2GB; or: mem_relative FRACTION, relative to the machine's memory",
        ))
        .line(|line| line.allow_negative_numbers(true))
        .prepare(disk_limit)
        .banner("Setting disk free limit on {called} to {shown} ..."),
        command(
            "suspend_listeners",
            "Stops accepting client connections; existing ones stay open",
        )
        .banner(
            "Will suspend client connection listeners on node {called}. The node will no longer \
             accept client connections!",
        ),
        command("resume_listeners", "Resumes accepting client connections").banner(
            "Will resume client connection listeners on node {called}. The node will now accept \
             client connections",
        ),
        command(
            "trace_on",
            "Copies what the node's clients publish and get in the virtual host to its exchange \
             amq.rabbitmq.trace",
        )
        .banner("Starting tracing for vhost \"{vhost}\" ...")
        .result("Trace enabled for vhost {vhost}"),
        command("trace_off", "Stops tracing in the virtual host")
            .banner("Stopping tracing for vhost \"{vhost}\" ...")
            .result("Trace disabled for vhost {vhost}"),
        command(
            "list_unresponsive_queues",
            "Queues whose leader does not answer [default columns: name]",
        )
        .arg("--local", "Only queues on the target node")
        .typed(
            "--queue-timeout=QUEUE_TIMEOUT (15000)",
            "How long to wait for an answer, in milliseconds",
            value_parser!(u64),
        )
        .prepare(|plan| {
            plan.timeout_s = TIMEOUT_S.max(plan.request.parse::<u64>("queue_timeout")? / 500);
            Ok(())
        })
        .banner("Listing unresponsive queues for vhost {vhost} ...")
        .columns("name", UnresponsiveQueueRow::columns),
    ]
}

/// Reads arguments such as `0.4` or `absolute 2GB`.
fn memory_watermark(plan: &mut Plan) -> Result<(), Exit> {
    match plan.request.names("words").as_slice() {
        [word] if word == "absolute" => Err(Exit::usage("not enough arguments.")),
        [part] if thousandths(part).is_some_and(|part| !(0..=1_000).contains(&part)) => {
            Err(Exit::validation(
                Cause::Invalid,
                "Bad argument: The threshold should be a fraction between 0.0 and 1.0",
            ))
        }
        [part] => set_limit(
            plan,
            "thousandths",
            thousandths(part).map(i64::unsigned_abs),
            part,
        ),
        [word, size] if word == "absolute" => {
            set_limit(plan, "bytes", rabbitmq_size(size), &format!("{size} bytes"))
        }
        _ => Err(Exit::usage("too many arguments.")),
    }
}

/// Reads arguments such as `2GB` or `mem_relative 1.5`.
fn disk_limit(plan: &mut Plan) -> Result<(), Exit> {
    match plan.request.names("words").as_slice() {
        [word] if word == "mem_relative" => Err(Exit::usage("not enough arguments.")),
        [size] => {
            // RabbitMQ treats a negative number as no limit.
            let none = size.parse::<i64>().is_ok_and(|number| number < 0);
            set_limit(
                plan,
                "bytes",
                if none { Some(0) } else { rabbitmq_size(size) },
                &format!("{size} bytes"),
            )
        }
        [word, part] if word == "mem_relative" => {
            let thousandths = thousandths(part).and_then(|part| u64::try_from(part).ok());
            set_limit(
                plan,
                "thousandths",
                thousandths,
                &format!("{part} times the total RAM"),
            )
        }
        _ => Err(Exit::usage("too many arguments.")),
    }
}

/// As in rabbitmqctl, the exit status for an invalid value differs from that of a usage error.
fn set_limit(plan: &mut Plan, unit: &str, value: Option<u64>, shown: &str) -> Result<(), Exit> {
    plan.request.set(
        unit,
        value.ok_or_else(|| Exit::validation(Cause::Invalid, "Bad argument."))?,
    );
    plan.request.set("shown", shown);
    Ok(())
}

/// Parses an integer or a decimal number into thousandths.
fn thousandths(text: &str) -> Option<i64> {
    let number = text
        .parse::<f64>()
        .ok()
        .filter(|number| number.abs() < 1e9)?;
    #[expect(clippy::cast_possible_truncation, reason = "less than 10^12")]
    Some((number * 1_000.0).round() as i64)
}

#[cfg(test)]
mod tests {
    use warren_config::rabbitmq_size as bytes;

    #[test]
    fn sizes_have_rabbitmqs_units() {
        for (text, expected) in [
            ("1000", Some(1_000)),
            ("50MB", Some(50_000_000)),
            ("2GiB", Some(2 << 30)),
            ("2gb", Some(2_000_000_000)),
            ("512M", Some(512 << 20)),
            ("4k", Some(4_096)),
            ("1TB", Some(1_000_000_000_000)),
            ("", None),
            ("MB", None),
            ("bogus", None),
            ("5 x", None),
            ("5MBs", None),
            ("99999999999999999999", None),
            ("99999999999PB", None),
        ] {
            assert_eq!(bytes(text), expected, "{text}");
        }
    }
}
