//! The settings that an operator can change on a running node. They last until its next start.

use std::sync::atomic::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Query, Scope,
};
use warren_host::resources::{MemoryWatermark, total_memory_bytes};

use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<SetMemoryWatermark>(broker);
    handlers.add::<SetDiskFreeLimit>(broker);
    handlers.add::<ForceAlarm>(broker);
    handlers.add::<SetConsumerTimeout>(broker);
    handlers.add::<TraceOn>(broker);
    handlers.add::<TraceOff>(broker);
    handlers.add_query::<SetTracing>(broker);
}

/// Sets the memory use above which the node blocks publishers.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetMemoryWatermark {
    pub bytes: Option<u64>,
    /// Thousandths of the machine's memory. Required without `bytes`.
    pub thousandths: Option<u16>,
}

impl Operation for SetMemoryWatermark {
    const NAME: &str = "set_vm_memory_high_watermark";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("bytes", self.bytes)
            .with_optional("thousandths", self.thousandths);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let watermark = match (self.bytes, self.thousandths) {
            (Some(bytes), _) => MemoryWatermark::Bytes(bytes),
            (None, Some(thousandths)) => MemoryWatermark::Part(thousandths),
            (None, None) => return Err(no_limit_given()),
        };
        broker.alarms.set_memory_watermark(watermark);
        Ok(())
    }
}

/// Sets the free disk space below which the node blocks publishers.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetDiskFreeLimit {
    pub bytes: Option<u64>,
    /// Thousandths of the machine's memory, possibly more than 1,000. Required without `bytes`.
    pub thousandths: Option<u64>,
}

impl Operation for SetDiskFreeLimit {
    const NAME: &str = "set_disk_free_limit";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("bytes", self.bytes)
            .with_optional("thousandths", self.thousandths);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let bytes = match (self.bytes, self.thousandths) {
            (Some(bytes), _) => bytes,
            (None, Some(thousandths)) => {
                let Some(memory) = total_memory_bytes() else {
                    let text = "the machine does not say how much memory it has";
                    return Err(Failure::refused(text));
                };
                (memory / 1_000).saturating_mul(thousandths)
            }
            (None, None) => return Err(no_limit_given()),
        };
        broker.alarms.set_disk_free_limit(bytes);
        Ok(())
    }
}

fn no_limit_given() -> Failure {
    Failure::new(Cause::Usage, "a limit needs bytes or thousandths")
}

/// Raises an alarm whatever the node measures, or stops doing so.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ForceAlarm {
    /// The disk alarm is meant, not the memory alarm.
    #[serde(default)]
    pub is_disk: bool,
    #[serde(default)]
    pub on: bool,
}

impl Operation for ForceAlarm {
    const NAME: &str = "force_alarm";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let resource = if self.is_disk { "disk" } else { "memory" };
        Effect::Changes(Details::new().with("alarm", resource).with("on", self.on))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let Self { is_disk, on } = self;
        tracing::warn!(is_disk, on, "an operator has set or cleared an alarm");
        broker.alarms.set_forced_alarm(is_disk, on);
        Ok(())
    }
}

/// Sets how long new consumers of quorum queues may leave a delivery unsettled.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetConsumerTimeout {
    /// 0: no limit.
    pub timeout_ms: u64,
}

impl Operation for SetConsumerTimeout {
    const NAME: &str = "set_consumer_timeout";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("timeout_ms", self.timeout_ms))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let Self { timeout_ms } = self;
        tracing::warn!(timeout_ms, "an operator has set the consumer timeout");
        broker
            .info
            .consumer_timeout_ms
            .store(timeout_ms, Ordering::Relaxed);
        Ok(())
    }
}

/// Starts the firehose for this node's clients in a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct TraceOn {
    pub vhost: String,
}

impl Operation for TraceOn {
    const NAME: &str = "trace_on";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        trace_here(broker, &self.vhost, true);
        Ok(())
    }
}

/// Stops the firehose for this node's clients in a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct TraceOff {
    pub vhost: String,
}

impl Operation for TraceOff {
    const NAME: &str = "trace_off";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        trace_here(broker, &self.vhost, false);
        Ok(())
    }
}

fn trace_here(broker: &Broker, vhost: &str, on: bool) {
    tracing::warn!(vhost, on, "an operator has set whether messages are traced");
    broker.info.traces.set_traced(vhost.into(), on);
}

/// Tells a node to start or stop the firehose in a virtual host.
#[derive(Serialize, Deserialize)]
pub(crate) struct SetTracing {
    pub(crate) vhost: String,
    pub(crate) on: bool,
}

impl Query for SetTracing {
    const NAME: &str = "trace";
    type Row = ();
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<()> {
        broker.info.traces.set_traced(self.vhost.into(), self.on);
        Vec::new()
    }
}
