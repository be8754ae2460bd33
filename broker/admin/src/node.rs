//! Calls about this node alone: limits, listeners, logging, tracing, stop and start.

use std::sync::atomic::Ordering;

use serde_json::Value;
use warren_admin_api::{NodeCall, ProcessRow, status};
use warren_core::metadata::Change;
use warren_host::resources::Watermark;
use warren_host::resources::memory_bytes;
use warren_runtime::stage::Stage;

use super::{Failure, Inner, Order, Rows, json};
use crate::log_level;

impl Inner {
    pub(super) async fn answer_node(&self, call: NodeCall) -> Rows {
        match call {
            NodeCall::Stop => {
                tracing::warn!("an operator stops the node");
                self.give(Order::End);
                Ok(vec![json(&ProcessRow::own(&self.info.name))])
            }
            NodeCall::Process => Ok(vec![json(&ProcessRow::own(&self.info.name))]),
            NodeCall::StopApp => {
                tracing::warn!("an operator stops the node, but keeps its process running");
                self.give(Order::Stop);
                Err(Failure::new(status::TEMPORARY, "the node is about to stop"))
            }
            NodeCall::StartApp if self.started.load(Ordering::Acquire) => Ok(Vec::new()),
            NodeCall::StartApp => Err(Failure::new(status::TEMPORARY, "the node is waiting for its cluster")),
            NodeCall::Reset { .. } if Stage::of_process() == Stage::Leaves => {
                Err(Failure::new(status::TEMPORARY, "the node is about to leave its cluster"))
            }
            NodeCall::Reset { .. } | NodeCall::Join { .. } | NodeCall::ForceBoot => {
                let text = "this command requires the 'rabbit' app to be stopped on the target node. \
                    Stop it with 'rabbitmqctl stop_app'.";
                Err(Failure::new(status::USAGE, text))
            }
            NodeCall::Environment => {
                let mut environment = self.info.environment.clone();
                environment["rabbit"]["consumer_timeout"] =
                    self.info.consumer_timeout_ms.load(Ordering::Relaxed).into();
                Ok(vec![environment.to_string()])
            }
            NodeCall::Report => self.report().await,
            NodeCall::SetLogLevel { level } => {
                log_level::set(&level).map_err(|text| Failure::new(status::UNAVAILABLE, text))?;
                tracing::warn!(level, "an operator has set the log level");
                Ok(Vec::new())
            }
            NodeCall::ClearPassword { user } => {
                let change = Change::ChangePassword { name: user.into(), password: None };
                self.submit(change).await
            }
            NodeCall::SetMemoryPart { thousandths } => {
                self.alarms.set_memory(Watermark::Part(thousandths));
                Ok(Vec::new())
            }
            NodeCall::SetMemoryBytes { bytes } => {
                self.alarms.set_memory(Watermark::Bytes(bytes));
                Ok(Vec::new())
            }
            NodeCall::ForceAlarm { is_disk, on } => {
                tracing::warn!(is_disk, on, "an operator has set or cleared an alarm");
                self.alarms.force(is_disk, on);
                Ok(Vec::new())
            }
            NodeCall::SetDiskFreeLimit { bytes } => {
                self.alarms.set_disk_free(bytes);
                Ok(Vec::new())
            }
            NodeCall::SetDiskFreePart { thousandths } => {
                let unknown = || Failure::new(status::UNAVAILABLE, "the machine does not say how much memory it has");
                let memory = memory_bytes().ok_or_else(unknown)?;
                self.alarms.set_disk_free((memory / 1_000).saturating_mul(thousandths));
                Ok(Vec::new())
            }
            NodeCall::SetConsumerTimeout { timeout_ms } => {
                tracing::warn!(timeout_ms, "an operator has set the consumer timeout");
                self.info.consumer_timeout_ms.store(timeout_ms, Ordering::Relaxed);
                Ok(Vec::new())
            }
            NodeCall::SuspendListeners => self.suspend_listeners(true).await,
            NodeCall::ResumeListeners => self.suspend_listeners(false).await,
            NodeCall::Trace { vhost, on } => {
                tracing::warn!(vhost, on, "an operator has set whether messages are traced");
                self.info.traces.set(vhost.into(), on);
                Ok(Vec::new())
            }
            NodeCall::ListUnresponsiveQueues { vhost, timeout_ms, local } => {
                self.list_unresponsive(&vhost, timeout_ms, local).await
            }
        }
    }

    /// Passes an operator's order to stop or exit to the main task. Only the first order takes effect.
    fn give(&self, order: Order) {
        self.orders.send_if_modified(|given| {
            let counts = given.is_none();
            if counts {
                *given = Some(order);
            }
            counts
        });
    }

    async fn suspend_listeners(&self, suspends: bool) -> Rows {
        tracing::warn!(suspends, "an operator suspends or resumes this node's listeners for clients");
        for open in self.open_listeners() {
            open.door.suspend(suspends).await;
        }
        Ok(Vec::new())
    }

    /// The name that was set with `set_cluster_name`, or else the configured one.
    pub(super) fn cluster_name(&self) -> String {
        let catalog = self.view.catalog();
        catalog.cluster_name().unwrap_or_else(|| self.info.cluster.clone())
    }

    /// The global parameter `cluster_tags`.
    pub(super) fn cluster_tags(&self) -> Value {
        let catalog = self.view.catalog();
        let tags = catalog.global_parameter("cluster_tags");
        let tags = tags.filter(|tags| tags.as_object().is_some_and(|tags| !tags.is_empty()));
        tags.unwrap_or_else(|| Value::Array(Vec::new()))
    }
}
