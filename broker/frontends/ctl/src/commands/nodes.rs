//! Commands about nodes, replicas and leaders, from rabbitmqctl, rabbitmq-queues and
//! rabbitmq-upgrade.

use clap::{Arg, ArgAction, value_parser};
use schemars::JsonSchema;
use serde::Deserialize;
use warren_api::Cause;
use warren_config::rabbitmq_size;
use warren_operations::accounts::users::ClearPassword;
use warren_operations::cluster::adoption::AdoptQueue;
use warren_operations::cluster::checks::CheckQuorum;
use warren_operations::cluster::forced_recovery::ForceShrink;
use warren_operations::cluster::leaders::{Rebalance, TransferLeadership};
use warren_operations::cluster::leaving::ForgetClusterNode;
use warren_operations::cluster::maintenance::{Drain, Revive};
use warren_operations::cluster::members::{AddMember, DeleteMember, Grow, Shrink};
use warren_operations::cluster::redundancy::{
    CheckRedundancy, PauseReconciliation, RedundancyStatus, ResumeReconciliation,
};
use warren_operations::node::about::SetClusterName;
use warren_operations::node::environment::ShowEnvironment;
use warren_operations::node::listeners::{ResumeListeners, SuspendListeners};
use warren_operations::node::logs::SetLogLevel;
use warren_operations::node::process::{ForceBoot, Reset, StartApp, Stop, StopApp};
use warren_operations::node::report::Report;
use warren_operations::node::settings::{SetDiskFreeLimit, SetMemoryWatermark, TraceOff, TraceOn};
use warren_operations::queues::listing::{ListUnresponsiveQueues, UnresponsiveQueueRow};

use crate::arguments::arg;
use crate::command::{Command, command, computed, field_names, procedural, table};
use crate::plan::{LONG_TIMEOUT_S, TIMEOUT_S};
use crate::task::{Printed, Shown};
use crate::{Exit, Invocation, Procedure, output, report, terms};

const REDUNDANT: &str = "Every queue has its replicas, and none is moving";

#[derive(Deserialize, JsonSchema)]
struct ExistingNode {
    existing: String,
}

#[derive(Deserialize, JsonSchema)]
struct Survivors {
    survivors: Vec<String>,
    accept_loss: bool,
}

#[derive(Deserialize, JsonSchema)]
struct StopArguments {
    idempotent: bool,
}

#[derive(Deserialize, JsonSchema)]
struct ShutdownArguments {
    no_wait: bool,
}

/// A limit, as one word or as a keyword and a value.
#[derive(Deserialize, JsonSchema)]
struct LimitWords {
    words: Vec<String>,
}

pub(super) fn membership() -> Vec<Command> {
    table![
        command::<AddMember>(
            "add_member <QUEUE> NODE:<MEMBER>",
            "Adds a replica of a queue on a node"
        )
        .aliases(&["add_replica"])
        .args([initial_membership()])
        .banner(|op| format!(
            "Adding a member for queue {} on node {}...",
            op.queue, op.node
        ))
        .ignores(&["membership"]),
        command::<DeleteMember>(
            "delete_member <QUEUE> NODE:<MEMBER>",
            "Removes a queue's replica from a node"
        )
        .destructive()
        .aliases(&["delete_replica"])
        .banner(|op| format!(
            "Removing a replica of queue {} on node {}...",
            op.queue, op.node
        )),
        command::<TransferLeadership>(
            "transfer_leadership <QUEUE> NODE:<MEMBER>",
            "Transfers a queue's leadership to its replica on the given node"
        )
        .banner(|op| format!(
            "Transferring leadership of queue {} to node {}...",
            op.queue, op.node
        )),
        command::<Grow>(
            "grow NODE:<MEMBER>",
            "Adds a replica of each matching queue on a node"
        )
        .args(growth())
        .banner(|op| format!(
            "Growing {} queues on {}...",
            op.strategy,
            op.node.as_deref().unwrap_or_default()
        ))
        .rows(&[])
        .ignores(&["membership"]),
        command::<Grow>(
            "grow_to_count",
            "Adds replicas on running nodes until each matching queue has that many"
        )
        .typed("<COUNT>", "", value_parser!(u16).range(1..))
        .args(growth())
        .banner(|op| format!(
            "Growing {} queues on {} nodes...",
            op.strategy,
            op.count.unwrap_or_default()
        ))
        .rows(&[])
        .ignores(&["membership"]),
        command::<Shrink>(
            "shrink NODE:<MEMBER>",
            "Removes all queue replicas from a node"
        )
        .destructive()
        .arg(
            "--errors-only",
            "Shows only the queues for which removing the replica failed"
        )
        .banner(|op| format!("Shrinking queues on {}...", op.node))
        .rows(&[]),
        command::<Rebalance>(
            "rebalance",
            "Spreads the queues' leaders evenly over the nodes"
        )
        .typed("<KIND>", "", ["all", "quorum", "classic", "stream"])
        .args(patterns())
        .banner(|op| format!("Re-balancing leaders of {} queues...", op.kind))
        .framed(&[]),
        command::<Drain>(
            "drain",
            "Enters maintenance mode until revive or a restart: transfers queue leaders \
             and stops serving clients"
        )
        .destructive()
        .fixed_banner(
            "Will put the node into maintenance mode. The node will no longer serve any \
             client traffic!"
        ),
        command::<Revive>("revive", "Takes the node out of maintenance mode").fixed_banner(
            "Will put the node back into a normal operating mode. It will again serve \
             client traffic"
        ),
        procedural(
            "join_cluster",
            "Joins this node to the cluster of the given node; this node's data is lost",
            |given: &ExistingNode| Procedure::Join {
                existing: given.existing.clone()
            }
        )
        .destructive()
        .arg(
            "<EXISTING>",
            "A node of the cluster: HOST:PORT, NAME=HOST:PORT, or a name in cluster.seeds"
        )
        .arg(
            "--disc",
            "Accepted for scripts: every node keeps its data on disk"
        )
        .args([arg(
            "--ram",
            "Accepted for scripts: every node keeps its data on disk"
        )
        .conflicts_with("disc")])
        .banner(|given| format!("Clustering this node with {}", given.existing))
        .ignores(&["disc", "ram"])
        .raw_output(|_, shown| Ok(joined(shown.tool))),
        command::<ForgetClusterNode>(
            "forget_cluster_node <NODE>",
            "Removes a stopped node from the cluster, for good"
        )
        .destructive()
        .arg("--offline", "Accepted for scripts")
        .timeout_s(LONG_TIMEOUT_S)
        .banner(|op| format!("Removing node {} from the cluster", op.node))
        .rows(&[])
        .procedure(|op| Procedure::Forget {
            node: op.node.clone()
        }),
        procedural(
            "recover_lost_majority",
            "Forced recovery after permanent quorum loss: shrinks the cluster to this \
             stopped node and at most one other",
            |given: &Survivors| Procedure::ForcedRecovery {
                survivors: given.survivors.clone(),
                accepts_loss: given.accept_loss
            }
        )
        .destructive()
        .args([survivors()])
        .arg(
            "--accept-loss",
            "Performs the recovery; without this flag, the command only reports what may \
             be lost"
        ),
        command::<ForceShrink>(
            "force_shrink_member_to_current_member <QUEUE>",
            "Recovers a queue that has lost its quorum by shrinking it to the replica on \
             this node"
        )
        .destructive()
        .banner(|op| format!(
            "Shrinking queue {} in vhost {} to a single replica on this node...",
            op.queue, op.vhost
        )),
        command::<AdoptQueue>(
            "adopt_queue <QUEUE>",
            "Declares a queue for stored messages whose queue's declaration was lost"
        )
        .typed(
            "<ID>",
            "The id that this node's log names",
            value_parser!(u64)
        )
        .arg(
            "--arguments=JSON",
            "The arguments with which the queue was declared, including x-queue-type"
        )
        .arg(
            "--force",
            "Go on although the replica is damaged or the queue has other ones, which \
             may cost messages"
        )
        .banner(|op| format!("Adopting queue {} in vhost {}...", op.queue, op.vhost)),
        command::<RedundancyStatus>(
            "redundancy_status",
            "Shows each node's zone and share, and what the cluster's redundancy lacks"
        )
        .tool_banner(|_, tool| format!("Redundancy as node {} sees it ...", tool.called))
        .output(output::redundancy),
        command::<CheckRedundancy>(
            "check_redundancy",
            "Health check: exits with 69 while replicas are missing, crowded in a zone, \
             or moving"
        )
        .result(|_, _| REDUNDANT.to_owned()),
        command::<CheckRedundancy>("await_redundancy", "Waits until check_redundancy passes")
            .waits()
            .result(|_, _| REDUNDANT.to_owned()),
        command::<PauseReconciliation>(
            "pause_reconciliation",
            "Keeps the cluster from adding and moving replicas by itself"
        )
        .fixed_banner("Pausing the reconciliation of replicas. Moves that have begun go on ..."),
        command::<ResumeReconciliation>(
            "resume_reconciliation",
            "Lets the cluster add and move replicas by itself again"
        )
        .fixed_banner("Resuming the reconciliation of replicas ..."),
        command::<CheckQuorum>(
            "check_if_node_is_quorum_critical",
            "Whether a queue would lose its quorum without this node"
        )
        .tool_banner(|_, tool| format!(
            "Checking if node {} is critical for quorum of any queues/streams ...",
            tool.called
        ))
        .result(|_, tool| format!(
            "Node {} reported no queues that would lose their quorum without it",
            tool.called
        )),
        command::<CheckQuorum>(
            "await_online_quorum_plus_one",
            "Waits until no queue would lose its quorum without this node"
        )
        .waits()
        .fixed_banner("Will wait for a quorum + 1 of nodes to be online for all queues ..."),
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
    table![
        computed(
            "stop",
            "Stops the node's process and waits for it to exit",
            |_: &StopArguments| Ok(Stop {})
        )
        .destructive()
        .arg(
            "[PIDFILE]",
            "Accepted for scripts: the node reports its own process id"
        )
        .arg("--idempotent", "Succeeds even if the node is not running")
        .tool_banner(|_, tool| format!("Stopping and halting node {} ...", tool.called))
        .ignores(&["pidfile"])
        .procedure(|given| Procedure::Stop {
            awaits_exit: true,
            is_idempotent: given.idempotent
        })
        .raw_output(|_, _| Ok(String::new())),
        computed(
            "shutdown",
            "Stops the node's process and waits for it to exit",
            |_: &ShutdownArguments| Ok(Stop {})
        )
        .destructive()
        .arg("--wait", "Accepted for scripts: this is the default")
        .args([arg("--no-wait", "Does not wait for the process to exit").conflicts_with("wait")])
        .tool_banner(|_, tool| format!("Shutting down node {} ...", tool.called))
        .ignores(&["wait"])
        .procedure(|given| Procedure::Stop {
            awaits_exit: !given.no_wait,
            is_idempotent: false
        })
        .output(|_, process, _| Ok(format!(
            "RabbitMQ node {} running at PID {} successfully shut down\n",
            process.node, process.pid
        ))),
        command::<StopApp>(
            "stop_app",
            "Stops the node but keeps its process running, for reset, join_cluster or \
             start_app"
        )
        .destructive()
        .timeout_s(LONG_TIMEOUT_S)
        .tool_banner(|_, tool| format!("Stopping rabbit application on node {} ...", tool.called))
        .procedure(|_| Procedure::Restart),
        command::<StartApp>(
            "start_app",
            "Starts a node that stop_app has stopped, and waits until it serves clients"
        )
        .timeout_s(LONG_TIMEOUT_S)
        .tool_banner(|_, tool| format!("Starting node {} ...", tool.called))
        .procedure(|_| Procedure::Restart),
        command::<Reset>(
            "reset",
            "Removes a stopped node from its cluster and deletes its data"
        )
        .destructive()
        .timeout_s(LONG_TIMEOUT_S)
        .tool_banner(|_, tool| format!("Resetting node {} ...", tool.called))
        .procedure(|_| Procedure::Restart),
        command::<Reset>(
            "force_reset",
            "Like reset, even if the cluster cannot be reached"
        )
        .destructive()
        .timeout_s(LONG_TIMEOUT_S)
        .tool_banner(|_, tool| format!("Forcefully resetting node {} ...", tool.called))
        .adjust(|op| op.force = true)
        .procedure(|_| Procedure::Restart),
        command::<ForceBoot>(
            "force_boot",
            "Accepted for scripts: a node waits for a majority of its cluster, not for \
             the node that ended last"
        )
        .destructive()
        .procedure(|_| Procedure::Restart)
        .hint(
            "The node starts as soon as a majority of its cluster runs. If that is lost \
             for good, see recover_lost_majority."
        ),
        command::<ShowEnvironment>(
            "environment",
            "Shows the node's configuration, under both RabbitMQ's and Warren's option \
             names"
        )
        .raw_output(|_, shown| environment(shown)),
        command::<Report>("report", "Prints a full status report for troubleshooting")
            .timeout_s(LONG_TIMEOUT_S)
            .tool_banner(|_, tool| format!("Reporting server status of node {} ...\n", tool.called))
            .output(report::all),
        command::<SetLogLevel>(
            "set_log_level <LEVEL>",
            "Sets the log level until the next restart: debug, info, warning, error, \
             critical or none"
        )
        .banner(|op| format!("Setting log level to \"{}\" ...", op.level)),
        command::<SetClusterName>(
            "set_cluster_name <NAME>",
            "Names the cluster for its clients and operators"
        )
        .banner(|op| format!("Setting cluster name to {} ...", op.name)),
        command::<ClearPassword>(
            "clear_password <USER>",
            "Clears a user's password, which disables password login for that user"
        )
        .destructive()
        .banner(|op| format!("Clearing password for user \"{}\" ...", op.user)),
        computed(
            "set_vm_memory_high_watermark",
            "Sets the memory use above which publishers are blocked, until the next \
             restart",
            memory_watermark
        )
        .args(two_words(
            ["FRACTION | absolute", "SIZE"],
            "A fraction of the machine's memory, such as 0.6; or: absolute SIZE",
        ))
        .line(|line| line.allow_negative_numbers(true))
        .tool_banner(|given, tool| format!(
            "Setting memory threshold on {} to {} ...",
            tool.called,
            given.watermark_text()
        )),
        computed(
            "set_disk_free_limit",
            "Sets the free disk space below which publishers are blocked, until the next \
             restart",
            disk_limit
        )
        .args(two_words(
            ["SIZE | mem_relative", "FRACTION"],
            "A size such as 2GB; or: mem_relative FRACTION, relative to the machine's \
             memory",
        ))
        .line(|line| line.allow_negative_numbers(true))
        .tool_banner(|given, tool| format!(
            "Setting disk free limit on {} to {} ...",
            tool.called,
            given.disk_limit_text()
        )),
        command::<SuspendListeners>(
            "suspend_listeners",
            "Stops accepting client connections; existing ones stay open"
        )
        .destructive()
        .tool_banner(|_, tool| format!(
            "Will suspend client connection listeners on node {}. The node will no \
             longer accept client connections!",
            tool.called
        )),
        command::<ResumeListeners>("resume_listeners", "Resumes accepting client connections")
            .tool_banner(|_, tool| format!(
                "Will resume client connection listeners on node {}. The node will now \
                 accept client connections",
                tool.called
            )),
        command::<TraceOn>(
            "trace_on",
            "Copies what the node's clients publish and get in the virtual host to its \
             exchange amq.rabbitmq.trace"
        )
        .banner(|op| format!("Starting tracing for vhost \"{}\" ...", op.vhost))
        .result(|op, _| format!("Trace enabled for vhost {}", op.vhost)),
        command::<TraceOff>("trace_off", "Stops tracing in the virtual host")
            .banner(|op| format!("Stopping tracing for vhost \"{}\" ...", op.vhost))
            .result(|op, _| format!("Trace disabled for vhost {}", op.vhost)),
        command::<ListUnresponsiveQueues>(
            "list_unresponsive_queues",
            "Queues whose leader does not answer [default columns: name]"
        )
        .arg("--local", "Only queues on the target node")
        .typed(
            "--queue-timeout=QUEUE_TIMEOUT (15000)",
            "How long to wait for an answer, in milliseconds",
            value_parser!(u64)
        )
        .banner(|op| format!("Listing unresponsive queues for vhost {} ...", op.vhost))
        .columns(&["name"], field_names::<UnresponsiveQueueRow>)
        .prepare(|op, plan| {
            // The tool waits twice as long as the node does.
            plan.timeout_s = TIMEOUT_S.max(op.queue_timeout / 500);
            Ok(())
        }),
    ]
}

/// The output of `join_cluster`. A node without a process must still be started.
fn joined(tool: &Invocation) -> String {
    let hint = if tool.joins().is_some() {
        "The node has joined the cluster: start it"
    } else {
        ""
    };
    tool.done(&[], hint)
}

fn environment(shown: &Shown<'_>) -> Printed {
    let settings = shown.json()?;
    let text = terms::environment(&settings, shown.style.banner);
    Ok(shown.style.report(&settings, text))
}

impl LimitWords {
    fn watermark_text(&self) -> String {
        match self.words.as_slice() {
            [_, size] => format!("{size} bytes"),
            fraction => fraction.concat(),
        }
    }

    fn disk_limit_text(&self) -> String {
        match self.words.as_slice() {
            [_, fraction] => format!("{fraction} times the total RAM"),
            size => format!("{} bytes", size.concat()),
        }
    }
}

/// Reads arguments such as `0.4` or `absolute 2GB`.
fn memory_watermark(given: &LimitWords) -> Result<SetMemoryWatermark, Exit> {
    match given.words.as_slice() {
        [word] if word == "absolute" => Err(Exit::usage("not enough arguments.")),
        [fraction] => match u16::try_from(thousandths(fraction).ok_or_else(bad_argument)?) {
            Ok(share @ 0..=1_000) => Ok(SetMemoryWatermark {
                bytes: None,
                thousandths: Some(share),
            }),
            Ok(_) | Err(_) => Err(Exit::validation(
                Cause::Invalid,
                "Bad argument: The threshold should be a fraction between 0.0 and 1.0",
            )),
        },
        [word, size] if word == "absolute" => Ok(SetMemoryWatermark {
            bytes: Some(rabbitmq_size(size).ok_or_else(bad_argument)?),
            thousandths: None,
        }),
        _ => Err(Exit::usage("too many arguments.")),
    }
}

/// Reads arguments such as `2GB` or `mem_relative 1.5`.
fn disk_limit(given: &LimitWords) -> Result<SetDiskFreeLimit, Exit> {
    match given.words.as_slice() {
        [word] if word == "mem_relative" => Err(Exit::usage("not enough arguments.")),
        [size] => {
            // RabbitMQ treats a negative number as no limit.
            let is_negative = size.parse::<i64>().is_ok_and(|number| number < 0);
            let bytes = if is_negative {
                0
            } else {
                rabbitmq_size(size).ok_or_else(bad_argument)?
            };
            Ok(SetDiskFreeLimit {
                bytes: Some(bytes),
                thousandths: None,
            })
        }
        [word, fraction] if word == "mem_relative" => {
            let share = thousandths(fraction).and_then(|share| u64::try_from(share).ok());
            Ok(SetDiskFreeLimit {
                bytes: None,
                thousandths: Some(share.ok_or_else(bad_argument)?),
            })
        }
        _ => Err(Exit::usage("too many arguments.")),
    }
}

/// As in rabbitmqctl, the exit status for an invalid value differs from that of a usage error.
fn bad_argument() -> Exit {
    Exit::validation(Cause::Invalid, "Bad argument.")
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
