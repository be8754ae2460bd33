//! Declares and deletes super streams. A super stream is an exchange with a stream for each of its
//! partitions.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Scope, Written,
};
use warren_config::rabbitmq_size;
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::{self, Catalog, PartitionPlacementInput, SuperStream};
use warren_model::types::Table;
use warren_stream::arguments::{ArgumentType, STREAM_ARGUMENTS, stream_arguments};
use warren_stream::options::Stream;

use super::check_format_version;
use crate::Broker;
use crate::cluster::sickness;
use crate::protocols::{self, check_vhost_exists};
use crate::topology::{self, Deleted};

/// The number of partitions, unless the request gives one or their binding keys.
const PARTITIONS_DEFAULT: usize = 3;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<AddSuperStream>(broker);
    handlers.add::<PutSuperStream>(broker);
    handlers.add::<DeleteSuperStream>(broker);
}

/// Declares a super stream with its partitions.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct AddSuperStream {
    pub vhost: String,
    pub name: String,
    /// The number of partitions; 3 by default.
    pub partitions: Option<usize>,
    /// Instead of their number: the partitions' binding keys, separated by commas.
    pub binding_keys: Option<String>,
    /// The size limit of each partition, such as `20gb`.
    pub max_length_bytes: Option<String>,
    /// How long messages are kept, such as `PT10M30S` or `7D`.
    pub max_age: Option<String>,
    pub stream_max_segment_size_bytes: Option<String>,
    pub stream_filter_size_bytes: Option<String>,
    /// `balanced` or `client-local`.
    pub leader_locator: Option<String>,
    /// The number of replicas of each partition.
    pub initial_cluster_size: Option<String>,
}

impl Operation for AddSuperStream {
    const NAME: &str = "add_super_stream";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("name", &self.name)
            .with_optional("partitions", self.partitions)
            .with_optional("binding_keys", self.binding_keys.as_ref());
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        check_format_version(broker)?;
        check_vhost_exists(broker, &self.vhost)?;
        let keys = binding_keys(broker, self.binding_keys.as_deref(), self.partitions)?;

        let options = [
            ("x-max-length-bytes", self.max_length_bytes),
            ("x-max-age", self.max_age),
            (
                "x-stream-max-segment-size-bytes",
                self.stream_max_segment_size_bytes,
            ),
            ("x-stream-filter-size-bytes", self.stream_filter_size_bytes),
            ("x-queue-leader-locator", self.leader_locator),
            ("x-initial-cluster-size", self.initial_cluster_size),
        ];
        let mut given = GivenArguments::new();
        for (key, text) in options {
            if let Some(text) = text {
                given.insert(key, text);
            }
        }
        declare(broker, &self.vhost, &self.name, keys, &given).await
    }
}

/// Declares a super stream. A user needs the permissions to declare its exchange and its streams,
/// and to bind them.
#[derive(Deserialize, JsonSchema)]
pub struct PutSuperStream {
    pub vhost: String,
    pub name: String,
    /// The number of partitions; 3 by default.
    pub partitions: Option<usize>,
    /// Instead of their number: the partitions' binding keys, separated by commas.
    #[serde(rename = "binding-keys")]
    pub binding_keys: Option<String>,
    /// The queue arguments of each partition, with or without the prefix `x-`.
    #[serde(default)]
    pub arguments: Map<String, Value>,
}

impl Operation for PutSuperStream {
    const NAME: &str = "put_super_stream";
    const ACCESS: Access = Access::Management;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("name", &self.name)
            .with_optional("partitions", self.partitions)
            .with_optional("binding_keys", self.binding_keys.as_ref());
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Written, Failure> {
        let mut given = GivenArguments::new();
        for (key, value) in self.arguments {
            let text = match value {
                Value::String(text) => text,
                other => other.to_string(),
            };
            given.insert(known_argument(&key)?, text);
        }
        let keys = binding_keys(broker, self.binding_keys.as_deref(), self.partitions)?;

        let name = self.name.as_str();
        let streams: Vec<String> = keys.iter().map(|key| partition_name(name, key)).collect();
        let mut permissions = vec![
            PermissionCheck::Exchange(metadata::Access::Configure, name),
            PermissionCheck::Exchange(metadata::Access::Read, name),
        ];
        for stream in &streams {
            permissions.push(PermissionCheck::Queue(metadata::Access::Configure, stream));
            permissions.push(PermissionCheck::Queue(metadata::Access::Write, stream));
        }
        broker
            .authority
            .check_permissions(caller, &self.vhost, &permissions)
            .await?;

        check_format_version(broker)?;
        declare(broker, &self.vhost, name, keys, &given).await?;
        Ok(Written::Created)
    }
}

/// Deletes a super stream with its partitions and their messages.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteSuperStream {
    pub vhost: String,
    pub name: String,
}

impl Operation for DeleteSuperStream {
    const NAME: &str = "delete_super_stream";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Deleted;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("name", &self.name))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Deleted, Failure> {
        check_format_version(broker)?;
        check_vhost_exists(broker, &self.vhost)?;
        let messages_removed = self.count_messages(broker, &broker.catalog()).await;

        let deletion = broker
            .catalog()
            .super_stream_deletion(&self.vhost.as_str().into(), &self.name)
            .map_err(|refusal| Failure::new(Cause::NotFound, refusal.text))?;
        broker.submit(deletion).await?;
        Ok(Deleted { messages_removed })
    }
}

impl DeleteSuperStream {
    /// The messages in all partitions; `None` if the number is unknown.
    async fn count_messages(&self, broker: &Broker, catalog: &Catalog) -> Option<u64> {
        let partitions = catalog
            .super_stream_partitions(&self.vhost, &self.name)
            .ok()?;
        let mut groups: Vec<_> = partitions.iter().map(|(stream, _)| stream.group).collect();
        // A stream may be bound with several keys.
        groups.sort_unstable();
        groups.dedup();

        topology::count_messages(broker, &groups).await
    }
}

/// The texts that a request has for keys of [`STREAM_ARGUMENTS`].
type GivenArguments = BTreeMap<&'static str, String>;

/// The key of [`STREAM_ARGUMENTS`] that a client names with or without its prefix.
fn known_argument(key: &str) -> Result<&'static str, Failure> {
    for (known, _) in STREAM_ARGUMENTS {
        if known.trim_start_matches("x-") == key.trim_start_matches("x-") {
            return Ok(known);
        }
    }
    Err(Failure::invalid(format!("unknown argument '{key}'")))
}

/// The binding keys of a new super stream's partitions: the `listed` ones, or else `count` numbers
/// from 0.
fn binding_keys(
    broker: &Broker,
    listed: Option<&str>,
    count: Option<usize>,
) -> Result<Vec<String>, Failure> {
    if listed.is_some() && count.is_some() {
        return Err(Failure::invalid(
            "give either the number of partitions or their binding keys",
        ));
    }

    let count = match listed {
        Some(listed) => listed.split(',').count(),
        None => count.unwrap_or(PARTITIONS_DEFAULT),
    };
    let count_max = broker.section::<Stream>().protocol.partitions_max;
    if !(1..=count_max).contains(&count) {
        let text = format!("a super stream must have from 1 to {count_max} partitions");
        return Err(Failure::invalid(text));
    }

    Ok(match listed {
        Some(listed) => listed.split(',').map(|key| key.trim().to_owned()).collect(),
        None => (0..count).map(|key| key.to_string()).collect(),
    })
}

fn partition_name(super_stream: &str, binding_key: &str) -> String {
    format!("{super_stream}-{binding_key}")
}

async fn declare(
    broker: &Broker,
    vhost: &str,
    name: &str,
    binding_keys: Vec<String>,
    given: &GivenArguments,
) -> Result<(), Failure> {
    let partitions = binding_keys
        .into_iter()
        .map(|key| (partition_name(name, &key), key));
    let super_stream = SuperStream {
        name: name.into(),
        partitions: partitions.collect(),
        arguments: queue_arguments(given)?,
    };

    let (members, group_size) = protocols::places(broker);
    let lagging_nodes = sickness::lagging_peers(broker);
    let placement = PartitionPlacementInput {
        local_node: broker.own_id(),
        members: &members,
        lagging_nodes: &lagging_nodes,
        group_size,
    };
    let declaration = super_stream
        .declaration_change(&broker.catalog(), &vhost.into(), placement, 0)
        .map_err(|refusal| Failure::invalid(refusal.text))?;
    broker.submit(declaration).await
}

/// The arguments of each partition. Operators may write sizes with a unit, and ages as durations of
/// ISO 8601.
fn queue_arguments(given: &GivenArguments) -> Result<Table, Failure> {
    let mut plain = BTreeMap::new();
    for (key, argument_type) in STREAM_ARGUMENTS {
        let Some(text) = given.get(key) else {
            continue;
        };
        let converted = match argument_type {
            ArgumentType::Number => rabbitmq_size(text).map(|size| size.to_string()),
            ArgumentType::Text => iso_duration_to_age(text),
        };
        plain.insert(key, converted.unwrap_or_else(|| text.clone()));
    }

    stream_arguments(|key| plain.get(key).map(String::as_str))
        .map_err(|error| Failure::invalid(error.to_string()))
}

/// Converts a duration of ISO 8601 with days, hours, minutes and seconds, such as `P1DT30M`, to an
/// age such as `88200s`.
fn iso_duration_to_age(text: &str) -> Option<String> {
    let mut unparsed = text.strip_prefix('P')?;
    let mut seconds = 0_u64;
    if let Some((days, after_days)) = unparsed.split_once('D') {
        seconds = days.parse::<u64>().ok()?.checked_mul(86_400)?;
        unparsed = after_days;
    }

    // Without a T, an M would mean months.
    if let Some(time) = unparsed.strip_prefix('T') {
        unparsed = time;
        for (unit, unit_seconds) in [('H', 3_600), ('M', 60), ('S', 1)] {
            if let Some((count, after_unit)) = unparsed.split_once(unit) {
                let count: u64 = count.parse().ok()?;
                seconds = seconds.checked_add(count.checked_mul(unit_seconds)?)?;
                unparsed = after_unit;
            }
        }
    }
    unparsed.is_empty().then(|| format!("{seconds}s"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn durations_of_iso_8601_become_ages() {
        let cases = [
            ("PT10M30S", Some("630s")),
            ("P5DT8H", Some("460800s")),
            ("P1M", None),
            ("7D", None),
            ("PTxS", None),
        ];
        for (text, age) in cases {
            assert_eq!(super::iso_duration_to_age(text).as_deref(), age, "{text}");
        }
    }
}
