//! Plans of the commands about one node.

use warren_admin_api::{NodeCall, Request, UnresponsiveRow, status};
use warren_config::rabbitmq_size;

use super::{AWAIT_TIMEOUT_S, Exit, Plan, Show, TIMEOUT_S, usage};
use crate::line::Node;

/// The request and output format for a command about one node.
pub(super) fn plan(command: Node, vhost: String) -> Result<Plan, Exit> {
    Ok(match command {
        Node::Stop { pid_file: _, idempotent } => Plan {
            show: Show::Ended { waits: true, says: false, idempotent },
            ..done(NodeCall::Stop, "Stopping and halting node {node} ...")
        },
        Node::Shutdown { wait: _, no_wait } => Plan {
            show: Show::Ended { waits: !no_wait, says: true, idempotent: false },
            ..done(NodeCall::Stop, "Shutting down node {node} ...")
        },
        Node::StopApp => order(NodeCall::StopApp, "Stopping rabbit application on node {node} ..."),
        Node::StartApp => order(NodeCall::StartApp, "Starting node {node} ..."),
        Node::Reset => order(NodeCall::Reset { force: false }, "Resetting node {node} ..."),
        Node::ForceReset => order(NodeCall::Reset { force: true }, "Forcefully resetting node {node} ..."),
        Node::ForceBoot => Plan::done(
            call(NodeCall::ForceBoot),
            "The node starts as soon as a majority of its cluster runs. If that is lost for good, see recover_lost_majority.",
        ),
        Node::Environment => Plan { show: Show::Environment, ..Plan::done(call(NodeCall::Environment), "") },
        Node::Report => Plan {
            show: Show::Report,
            timeout_s: AWAIT_TIMEOUT_S,
            ..done(NodeCall::Report, "Reporting server status of node {node} ...\n")
        },
        Node::SetLogLevel { level } => {
            let banner = format!("Setting log level to \"{level}\" ...");
            done(NodeCall::SetLogLevel { level }, &banner)
        }
        Node::SetClusterName { name } => {
            let banner = format!("Setting cluster name to {name} ...");
            let request = Request::SetParameter {
                vhost: String::new(),
                component: String::new(),
                name: "cluster_name".to_owned(),
                value: serde_json::Value::from(name).to_string(),
                setter: None,
            };
            Plan::done(request, "").with_banner(banner)
        }
        Node::ClearPassword { user } => {
            let banner = format!("Clearing password for user \"{user}\" ...");
            done(NodeCall::ClearPassword { user }, &banner)
        }
        Node::SetVmMemoryHighWatermark { watermark } => memory_watermark(&watermark)?,
        Node::SetDiskFreeLimit { limit } => disk_limit(&limit)?,
        Node::SuspendListeners => done(
            NodeCall::SuspendListeners,
            "Will suspend client connection listeners on node {node}. The node will no longer accept client connections!",
        ),
        Node::ResumeListeners => done(
            NodeCall::ResumeListeners,
            "Will resume client connection listeners on node {node}. The node will now accept client connections",
        ),
        Node::TraceOn => {
            let message = format!("Trace enabled for vhost {vhost}");
            let banner = format!("Starting tracing for vhost \"{vhost}\" ...");
            Plan::result(call(NodeCall::Trace { vhost, on: true }), &message).with_banner(banner)
        }
        Node::TraceOff => {
            let message = format!("Trace disabled for vhost {vhost}");
            let banner = format!("Stopping tracing for vhost \"{vhost}\" ...");
            Plan::result(call(NodeCall::Trace { vhost, on: false }), &message).with_banner(banner)
        }
        Node::ListUnresponsiveQueues { local, queue_timeout: timeout_ms, columns } => {
            let banner = format!("Listing unresponsive queues for vhost {vhost} ...");
            let request = call(NodeCall::ListUnresponsiveQueues { vhost, timeout_ms, local });
            Plan {
                timeout_s: TIMEOUT_S.max(2 * timeout_ms / 1_000),
                ..Plan::rows::<UnresponsiveRow>(request, columns, &["name"])?
            }
            .with_banner(banner)
        }
    })
}

fn call(call: NodeCall) -> Request {
    Request::Node(call)
}

fn done(order: NodeCall, banner: &str) -> Plan {
    Plan::done(call(order), "").with_banner(banner.to_owned())
}

fn order(order: NodeCall, banner: &str) -> Plan {
    Plan { timeout_s: AWAIT_TIMEOUT_S, ..done(order, banner) }
}

/// Plans `set_vm_memory_high_watermark` from arguments such as `0.4` or `absolute 2GB`.
fn memory_watermark(words: &[String]) -> Result<Plan, Exit> {
    let (order, shown) = match words {
        [word] if word == "absolute" => return Err(usage("not enough arguments.".to_owned())),
        [part] => {
            let thousandths = thousandths(part).ok_or_else(|| bad("Bad argument."))?;
            let outside = "Bad argument: The threshold should be a fraction between 0.0 and 1.0";
            let thousandths = u16::try_from(thousandths).ok().filter(|part| *part <= 1_000);
            let thousandths = thousandths.ok_or_else(|| bad(outside))?;
            (NodeCall::SetMemoryPart { thousandths }, part.clone())
        }
        [word, size] if word == "absolute" => {
            let bytes = rabbitmq_size(size).ok_or_else(|| bad("Bad argument."))?;
            (NodeCall::SetMemoryBytes { bytes }, format!("{size} bytes"))
        }
        _ => return Err(usage("too many arguments.".to_owned())),
    };
    Ok(done(order, &format!("Setting memory threshold on {{node}} to {shown} ...")))
}

/// Plans `set_disk_free_limit` from arguments such as `2GB` or `mem_relative 1.5`.
fn disk_limit(words: &[String]) -> Result<Plan, Exit> {
    let (order, shown) = match words {
        [word] if word == "mem_relative" => return Err(usage("not enough arguments.".to_owned())),
        [size] => {
            // RabbitMQ treats a negative number as no limit.
            let none = size.parse::<i64>().is_ok_and(|number| number < 0);
            let bytes = if none { Some(0) } else { rabbitmq_size(size) };
            let bytes = bytes.ok_or_else(|| bad("Bad argument."))?;
            (NodeCall::SetDiskFreeLimit { bytes }, format!("{size} bytes"))
        }
        [word, part] if word == "mem_relative" => {
            let thousandths = thousandths(part).and_then(|part| u64::try_from(part).ok());
            let thousandths = thousandths.ok_or_else(|| bad("Bad argument."))?;
            let shown = format!("{part} times the total RAM");
            (NodeCall::SetDiskFreePart { thousandths }, shown)
        }
        _ => return Err(usage("too many arguments.".to_owned())),
    };
    Ok(done(order, &format!("Setting disk free limit on {{node}} to {shown} ...")))
}

/// The error for an invalid value. As in rabbitmqctl, its exit status differs from that of a usage error.
fn bad(text: &str) -> Exit {
    Exit { status: status::DATA, text: format!("Error (argument validation): {text}\n") }
}

/// Parses an integer or a decimal number into thousandths.
fn thousandths(text: &str) -> Option<i64> {
    let number = text.parse::<f64>().ok().filter(|number| number.abs() < 1e9)?;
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
