//! Calls about this node alone: limits, listeners, logging, tracing, stop and start.

use std::sync::atomic::Ordering;

use serde_json::Value;
use warren_api::{Cause, ProcessRow, Request};
use warren_directory::stage::Stage;
use warren_host::resources::{MemoryWatermark, total_memory_bytes};
use warren_machines::metadata::{Change, Parameter};

use super::{Admin, Failure, Order, Rows, json};
use crate::listeners::Suspension;
use crate::log_level;

impl Admin {
    pub(super) fn check_started(&self) -> Rows {
        let waiting = || Failure::new(Cause::Temporary, "the node is waiting for its cluster");
        self.started
            .load(Ordering::Acquire)
            .then(Vec::new)
            .ok_or_else(waiting)
    }

    /// Ends the process.
    pub(super) fn stop(&self) -> ProcessRow {
        tracing::warn!("an operator stops the node");
        self.give(Order::End);
        ProcessRow::own(&self.info.name)
    }

    /// Stops the node. Its process restarts for that, and the caller repeats the request until the
    /// stopped node answers.
    pub(super) fn stop_app(&self) -> Rows {
        tracing::warn!("an operator stops the node, but keeps its process running");
        self.give(Order::Stop);
        Err(Failure::new(Cause::Temporary, "the node is about to stop"))
    }

    /// The node's configuration: an object of settings for each application.
    pub(super) fn environment(&self) -> Value {
        let mut environment = self.info.environment.clone();
        environment["rabbit"]["consumer_timeout"] =
            self.info.consumer_timeout_ms.load(Ordering::Relaxed).into();
        environment
    }

    /// The request has `bytes`, or `thousandths` of the machine's memory.
    pub(super) fn set_memory_watermark(&self, request: &Request) -> Rows {
        self.alarms
            .set_memory_watermark(match request.parse("bytes")? {
                Some(bytes) => MemoryWatermark::Bytes(bytes),
                None => MemoryWatermark::Part(request.parse("thousandths")?),
            });
        Ok(Vec::new())
    }

    /// The request has `bytes`, or `thousandths` of the machine's memory; more than 1,000 is
    /// possible.
    pub(super) fn set_disk_free_limit(&self, request: &Request) -> Rows {
        let unknown = || Failure::refused("the machine does not say how much memory it has");
        self.alarms
            .set_disk_free_limit(match request.parse("bytes")? {
                Some(bytes) => bytes,
                None => (total_memory_bytes().ok_or_else(unknown)? / 1_000)
                    .saturating_mul(request.parse("thousandths")?),
            });
        Ok(Vec::new())
    }

    /// Raises the disk or the memory alarm whatever the node measures, or stops doing so.
    pub(super) fn force_alarm(&self, is_disk: bool, on: bool) -> Rows {
        tracing::warn!(is_disk, on, "an operator has set or cleared an alarm");
        self.alarms.set_forced_alarm(is_disk, on);
        Ok(Vec::new())
    }

    /// Sets the timeout for new consumers of quorum queues, until the node's next start; 0: no
    /// limit.
    pub(super) fn set_consumer_timeout(&self, timeout_ms: u64) -> Rows {
        tracing::warn!(timeout_ms, "an operator has set the consumer timeout");
        self.info
            .consumer_timeout_ms
            .store(timeout_ms, Ordering::Relaxed);
        Ok(Vec::new())
    }

    /// Starts or stops the firehose for the node's clients in this virtual host.
    pub(super) fn trace_here(&self, vhost: &str, on: bool) -> Rows {
        tracing::warn!(vhost, on, "an operator has set whether messages are traced");
        self.info.traces.set_traced(vhost.into(), on);
        Ok(Vec::new())
    }

    pub(super) fn reset_login_attempts(&self) -> Rows {
        self.directory.statistics().reset_login_counts();
        Ok(Vec::new())
    }

    /// Passes an operator's order to stop or exit to the main task. Only the first order takes
    /// effect.
    fn give(&self, order: Order) {
        self.orders.send_if_modified(|given| {
            let counts = given.is_none();
            if counts {
                *given = Some(order);
            }
            counts
        });
    }

    pub(super) async fn suspend_listeners(&self, suspends: bool) -> Rows {
        tracing::warn!(
            suspends,
            "an operator suspends or resumes this node's listeners for clients"
        );
        self.listeners.suspend(Suspension::Ordered, suspends).await;
        Ok(Vec::new())
    }

    /// The name that was set with `set_cluster_name`, or else the configured one.
    pub fn cluster_name(&self) -> String {
        let catalog = self.view.catalog();
        catalog
            .cluster_name()
            .unwrap_or_else(|| self.info.cluster.clone())
    }

    /// The global parameter `cluster_tags`. As in rabbitmqctl, an empty list if there are no tags.
    pub(super) fn cluster_tags(&self) -> Value {
        let catalog = self.view.catalog();
        let tags = catalog.global_parameter("cluster_tags");
        let tags = tags.filter(|tags| tags.as_object().is_some_and(|tags| !tags.is_empty()));
        tags.unwrap_or_else(|| Value::Array(Vec::new()))
    }
}

pub(super) fn set_cluster_name(name: &str) -> Change {
    Change::SetParameter(Parameter {
        name: "cluster_name".to_owned(),
        value: json(&name),
        ..Parameter::default()
    })
}

pub(super) fn set_log_level(level: &str) -> Rows {
    log_level::set(level).map_err(Failure::refused)?;
    tracing::warn!(level, "an operator has set the log level");
    Ok(Vec::new())
}

/// The failure of a request that only a stopped node performs.
pub(super) fn not_stopped(request: &Request) -> Failure {
    if request.verb == "reset" && Stage::of_process() == Stage::Leaves {
        return Failure::new(Cause::Temporary, "the node is about to leave its cluster");
    }
    let text = "this command requires the 'rabbit' app to be stopped on the target node. \
                Stop it with 'rabbitmqctl stop_app'.";
    Failure::new(Cause::Usage, text)
}
