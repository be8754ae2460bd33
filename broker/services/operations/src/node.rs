//! Calls about this node alone: limits, listeners, logging, tracing, stop and start.

use std::sync::atomic::Ordering;

use serde_json::Value;
use warren_api::{Cause, ProcessRow, Request};
use warren_directory::stage::Stage;
use warren_host::resources::{MemoryWatermark, total_memory_bytes};
use warren_machines::metadata::{Change, Parameter};

use crate::node::listeners::Suspension;
use crate::{Broker, Failure, Order, Rows, json};

pub mod diagnostics;
pub mod environment;
pub mod facts;
pub mod listeners;
pub mod log_level;
pub mod log_line;
pub mod report;
pub mod status;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}

pub(crate) fn check_started(broker: &Broker) -> Rows {
    let waiting = || Failure::new(Cause::Temporary, "the node is waiting for its cluster");
    broker
        .started
        .load(Ordering::Acquire)
        .then(Vec::new)
        .ok_or_else(waiting)
}

/// Ends the process.
pub(crate) fn stop(broker: &Broker) -> ProcessRow {
    tracing::warn!("an operator stops the node");
    give(broker, Order::End);
    ProcessRow::own(&broker.info.name)
}

/// Stops the node. Its process restarts for that, and the caller repeats the request until the
/// stopped node answers.
pub(crate) fn stop_app(broker: &Broker) -> Rows {
    tracing::warn!("an operator stops the node, but keeps its process running");
    give(broker, Order::Stop);
    Err(Failure::new(Cause::Temporary, "the node is about to stop"))
}

/// The node's configuration: an object of settings for each application.
pub(crate) fn environment(broker: &Broker) -> Value {
    let mut environment = broker.info.environment.clone();
    environment["rabbit"]["consumer_timeout"] = broker
        .info
        .consumer_timeout_ms
        .load(Ordering::Relaxed)
        .into();
    environment
}

/// The request has `bytes`, or `thousandths` of the machine's memory.
pub(crate) fn set_memory_watermark(broker: &Broker, request: &Request) -> Rows {
    broker
        .alarms
        .set_memory_watermark(match request.parse("bytes")? {
            Some(bytes) => MemoryWatermark::Bytes(bytes),
            None => MemoryWatermark::Part(request.parse("thousandths")?),
        });
    Ok(Vec::new())
}

/// The request has `bytes`, or `thousandths` of the machine's memory; more than 1,000 is
/// possible.
pub(crate) fn set_disk_free_limit(broker: &Broker, request: &Request) -> Rows {
    let unknown = || Failure::refused("the machine does not say how much memory it has");
    broker
        .alarms
        .set_disk_free_limit(match request.parse("bytes")? {
            Some(bytes) => bytes,
            None => (total_memory_bytes().ok_or_else(unknown)? / 1_000)
                .saturating_mul(request.parse("thousandths")?),
        });
    Ok(Vec::new())
}

/// Raises the disk or the memory alarm whatever the node measures, or stops doing so.
pub(crate) fn force_alarm(broker: &Broker, is_disk: bool, on: bool) -> Rows {
    tracing::warn!(is_disk, on, "an operator has set or cleared an alarm");
    broker.alarms.set_forced_alarm(is_disk, on);
    Ok(Vec::new())
}

/// Sets the timeout for new consumers of quorum queues, until the node's next start; 0: no
/// limit.
pub(crate) fn set_consumer_timeout(broker: &Broker, timeout_ms: u64) -> Rows {
    tracing::warn!(timeout_ms, "an operator has set the consumer timeout");
    broker
        .info
        .consumer_timeout_ms
        .store(timeout_ms, Ordering::Relaxed);
    Ok(Vec::new())
}

/// Starts or stops the firehose for the node's clients in this virtual host.
pub(crate) fn trace_here(broker: &Broker, vhost: &str, on: bool) -> Rows {
    tracing::warn!(vhost, on, "an operator has set whether messages are traced");
    broker.info.traces.set_traced(vhost.into(), on);
    Ok(Vec::new())
}

pub(crate) fn reset_login_attempts(broker: &Broker) -> Rows {
    broker.directory.statistics().reset_login_counts();
    Ok(Vec::new())
}

/// Passes an operator's order to stop or exit to the main task. Only the first order takes
/// effect.
fn give(broker: &Broker, order: Order) {
    broker.orders.send_if_modified(|given| {
        let counts = given.is_none();
        if counts {
            *given = Some(order);
        }
        counts
    });
}

pub(crate) async fn suspend_listeners(broker: &Broker, suspends: bool) -> Rows {
    tracing::warn!(
        suspends,
        "an operator suspends or resumes this node's listeners for clients"
    );
    broker
        .listeners
        .suspend(Suspension::Ordered, suspends)
        .await;
    Ok(Vec::new())
}

/// The name that was set with `set_cluster_name`, or else the configured one.
pub fn cluster_name(broker: &Broker) -> String {
    let catalog = broker.view.catalog();
    catalog
        .cluster_name()
        .unwrap_or_else(|| broker.info.cluster.clone())
}

/// The global parameter `cluster_tags`. As in rabbitmqctl, an empty list if there are no tags.
pub(crate) fn cluster_tags(broker: &Broker) -> Value {
    let catalog = broker.view.catalog();
    let tags = catalog.global_parameter("cluster_tags");
    let tags = tags.filter(|tags| tags.as_object().is_some_and(|tags| !tags.is_empty()));
    tags.unwrap_or_else(|| Value::Array(Vec::new()))
}

pub(crate) fn set_cluster_name(name: &str) -> Change {
    Change::SetParameter(Parameter {
        name: "cluster_name".to_owned(),
        value: json(&name),
        ..Parameter::default()
    })
}

pub(crate) fn set_log_level(level: &str) -> Rows {
    log_level::set(level).map_err(Failure::refused)?;
    tracing::warn!(level, "an operator has set the log level");
    Ok(Vec::new())
}

/// The failure of a request that only a stopped node performs.
pub(crate) fn not_stopped(request: &Request) -> Failure {
    if request.verb == "reset" && Stage::of_process() == Stage::Leaves {
        return Failure::new(Cause::Temporary, "the node is about to leave its cluster");
    }
    let text = "this command requires the 'rabbit' app to be stopped on the target node. \
                Stop it with 'rabbitmqctl stop_app'.";
    Failure::new(Cause::Usage, text)
}
