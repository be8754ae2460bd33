//! Restores a backup: checks that its queues are empty, imports its definitions, and writes each
//! message straight into its queue. The tool has verified the whole file before it sends the first
//! record, and repeats a record that fails with [`Cause::Unavailable`].

use std::sync::Arc;

use prost::Message as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{Access, Caller, Cause, Details, Effect, Failure, Operation, Scope, json};
use warren_directory::one_shot::{self, NoReply};
use warren_machines::client::BATCH_BYTES_MAX;
use warren_machines::metadata::{Catalog, Change, Queue, Refusal, place_hidden_queue};
use warren_proto::GroupId;
use warren_proto::backup::{self, Header, Part, Record, Role, record::Kind};
use warren_proto::record::{BatchWriter, Command, SessionId};

use super::{
    STEP_TIMEOUT, ToolStream, cluster_time_ms, deleted_among, document, header_entry, role,
};
use crate::cluster::replicas::{leader_of, replicas_of};
use crate::{Broker, definitions, protocols};

/// Restores the records of a backup that the tool sends.
///
/// The first is the backup's header, which is answered with a [`PreparedRestore`]. The others are
/// parts, which are answered with `null` once they are committed. The last is the backup's end
/// marker, which ends the call.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Restore {
    pub what: RestoreCall,
    #[serde(skip)]
    pub tool: ToolStream,
}

/// What to restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreCall {
    /// Only this virtual host of the backup.
    pub vhost: Option<String>,
    /// Only this queue of `vhost`.
    pub queue: Option<String>,
    /// Another name for `queue`.
    pub new_name: Option<String>,
    /// Whether each message's time to live starts again.
    pub keeps_expired: bool,
    /// Identifies the restore, so that a queue takes each of its messages once.
    pub id: u64,
    /// Whether an earlier command has begun this restore, so that the queues need not be empty.
    pub resumes: bool,
}

/// Says that the definitions are imported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreparedRestore {
    /// For each queue of the header, the group that takes its messages, unless it is left out.
    pub groups: Vec<Option<u64>>,
    /// What was left out or has no effect.
    pub notes: Vec<String>,
}

impl Operation for Restore {
    const NAME: &str = "restore";
    const ACCESS: Access = Access::ClusterSecret;
    /// A node that lags refuses at once, so that the tool goes on with another.
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.what.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        let call = &self.what;
        let details = Details::new()
            .with("id", call.id)
            .with_optional("queue", call.queue.as_ref())
            .with_optional("as", call.new_name.as_ref())
            .with("resumes", call.resumes);
        if call.queue.is_some() {
            Effect::Changes(details)
        } else {
            // The definitions have users or their permissions.
            Effect::ChangesAccess(details)
        }
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let tool = &self.tool;
        tool.greet(broker).await?;

        while let Some(item) = tool.receive().await {
            let record = Record::decode(item).map_err(|_| unreadable())?;
            match record.kind {
                Some(Kind::Header(header)) => {
                    let prepared = prepare(broker, header, &self.what).await?;
                    tool.send(&prepared, &[]).await?;
                }
                Some(Kind::Part(part)) => {
                    write_part(broker, &part, &self.what).await?;
                    tool.send(&(), &[]).await?;
                }
                Some(Kind::End(_)) => return Ok(()),
                _ => return Err(unreadable()),
            }
        }
        Err(super::tool::unfinished())
    }
}

impl RestoreCall {
    /// A queue of the backup under the name that it is restored with; `None` if it is not selected.
    fn select(&self, mut queue: backup::Queue) -> Option<backup::Queue> {
        if let Some(vhost) = &self.vhost
            && *vhost != queue.vhost
        {
            return None;
        }
        // A hidden queue has the name of its exchange.
        let is_hidden = queue.role() > Role::Queue;
        if let Some(name) = &self.queue
            && (*name != queue.name || is_hidden)
        {
            return None;
        }

        if let Some(new_name) = &self.new_name {
            queue.name.clone_from(new_name);
        }
        Some(queue)
    }
}

/// Checks the queues, and imports the definitions.
async fn prepare(
    broker: &Broker,
    header: Header,
    call: &RestoreCall,
) -> Result<PreparedRestore, Failure> {
    broker.submit(Change::NoOp).await?;
    cluster_time_ms()?;
    let catalog = broker.catalog();
    check_format_version(&header, &catalog)?;

    let mut definitions = select_definitions(&header, call, &catalog)?;
    // A copy with the original's name would share the original's queues at its federation
    // upstreams.
    let original_name = document::take_cluster_name(&mut definitions);

    // Each queue keeps its position in the header.
    let queues = header.queues.into_iter();
    let selected: Vec<Option<backup::Queue>> = queues.map(|queue| call.select(queue)).collect();
    let existing = existing_targets(broker, &catalog, &selected)?;
    if !existing.is_empty() && !call.resumes {
        check_empty(broker, &existing).await?;
    }

    let text = definitions.to_string();
    let origin = warren_api::origin_of(&warren_api::Caller::OPERATOR);
    let purpose = definitions::Purpose::Restore;
    let imported = definitions::import(broker, None, &text, None, purpose, &origin).await?;
    let mut notes = imported.notes;
    if let Some(name) = original_name
        && catalog.cluster_name().as_deref() != Some(&name)
    {
        notes.push(format!(
            "the backup's cluster was called '{name}', and this one keeps its name"
        ));
    }
    for queue in selected.iter().flatten() {
        if queue.role() == Role::Store {
            declare_store(broker, queue).await?;
        }
    }

    let catalog = broker.catalog();
    let mut groups = Vec::with_capacity(selected.len());
    for queue in &selected {
        let Some(queue) = queue else {
            groups.push(None);
            continue;
        };
        let target = find_target(&catalog, queue);
        groups.push(target.map(|target| target.group.get()));
        if target.is_some() {
            continue;
        }

        if call.queue.is_some() {
            let text = format!("{queue} cannot be declared: {}", notes.join("; "));
            return Err(Failure::invalid(text));
        }
        notes.push(format!(
            "{} messages of {queue} left out: restore them with --queue and --as",
            queue.messages
        ));
    }
    Ok(PreparedRestore { groups, notes })
}

/// Refuses a backup with a newer format than the nodes of this cluster have agreed on.
fn check_format_version(header: &Header, catalog: &Catalog) -> Result<(), Failure> {
    let since = u16::try_from(header.version).unwrap_or(u16::MAX);
    let agreed = catalog.format_version();
    if since > agreed {
        let refusal = Refusal::NeedsNewerFormat { since, agreed };
        let reason = format!("the backup cannot be restored: {refusal}");
        return Err(unchanged(&reason));
    }
    Ok(())
}

/// The definitions to import. Fails if the backup lacks what `call` names.
fn select_definitions(
    header: &Header,
    call: &RestoreCall,
    catalog: &Catalog,
) -> Result<Value, Failure> {
    let mut definitions: Value = json::read(&header.definitions).map_err(|_| unreadable())?;

    if let Some(vhost) = &call.vhost {
        document::keep_vhost(&mut definitions, vhost);
        if !document::has_vhosts(&definitions) {
            return Err(unchanged(&format!("the backup has no vhost '{vhost}'")));
        }

        if let Some(queue) = &call.queue {
            document::keep_queue(&mut definitions, queue, catalog);
            if !document::has_queues(&definitions) {
                let text = format!("the backup has no durable queue '{queue}' in vhost '{vhost}'");
                return Err(unchanged(&text));
            }
            if let Some(new_name) = &call.new_name {
                document::rename_queue(&mut definitions, new_name);
            }
        }
    }

    document::remove_unknown_users(&mut definitions, catalog);
    Ok(definitions)
}

/// The selected queues that exist in this cluster already, with their groups. Fails if one of them
/// is of another kind here.
fn existing_targets<'a>(
    broker: &Broker,
    catalog: &Catalog,
    selected: &'a [Option<backup::Queue>],
) -> Result<Vec<(GroupId, &'a backup::Queue)>, Failure> {
    let mut existing = Vec::new();
    for queue in selected.iter().flatten() {
        let is_name_taken = match queue.role() {
            Role::Stream | Role::Queue => catalog.queue(&queue.vhost, &queue.name).is_some(),
            Role::Delays | Role::History => catalog.exchange(&queue.vhost, &queue.name).is_some(),
            // A protocol's store need not be empty: devices reconnect by themselves, and the store
            // keeps what they have written since.
            Role::Store => match broker.info.machine_kinds.for_protocol_queue(&queue.name) {
                Ok(_) => continue,
                Err(reason) => {
                    return Err(unchanged(&format!("{queue} cannot be restored: {reason}")));
                }
            },
        };

        if let Some(target) = find_target(catalog, queue) {
            existing.push((target.group, queue));
        } else if is_name_taken {
            let text = format!("{queue} exists with another type, or is not durable");
            return Err(unchanged(&text));
        }
    }
    Ok(existing)
}

async fn check_empty(
    broker: &Broker,
    existing: &[(GroupId, &backup::Queue)],
) -> Result<(), Failure> {
    let groups = existing.iter().map(|(group, _)| *group).collect();
    let replicas = replicas_of(broker, groups).await;
    for (group, queue) in existing {
        let leader = replicas.get(group).and_then(|replicas| leader_of(replicas));
        let Some(leader) = leader else {
            let text = format!("{queue} has no leader");
            return Err(Failure::new(Cause::Unavailable, text));
        };
        if leader.lengths.messages > 0 {
            return Err(unchanged(&format!("{queue} is not empty")));
        }
    }
    Ok(())
}

/// Declares a protocol's store, which the definitions do not list.
async fn declare_store(broker: &Broker, store: &backup::Queue) -> Result<(), Failure> {
    let (members, size) = protocols::places(broker);
    let lagging = broker.view.lagging_peers();
    let own = broker.own_id();
    let declaration = Change::DeclareStore {
        vhost: store.vhost.as_str().into(),
        name: store.name.as_str().into(),
        placement: place_hidden_queue(&broker.catalog(), own, &members, &lagging, size),
    };
    broker.submit(declaration).await
}

/// The queue of this cluster that can take the messages of a backup's queue.
fn find_target<'a>(catalog: &'a Catalog, queue: &backup::Queue) -> Option<&'a Arc<Queue>> {
    let found = match queue.role() {
        Role::Stream | Role::Queue => catalog.queue(&queue.vhost, &queue.name),
        Role::Delays | Role::History => {
            let exchange = catalog.exchange(&queue.vhost, &queue.name)?;
            catalog.queue_by_group(GroupId(exchange.id))
        }
        Role::Store => catalog.protocol_store(&queue.vhost, &queue.name),
    };
    found.filter(|found| found.durable && role(found) == queue.role())
}

/// Writes a part into its queue, and waits until it is committed.
async fn write_part(broker: &Broker, part: &Part, call: &RestoreCall) -> Result<(), Failure> {
    let group = GroupId(part.group);
    // This catches up with the metadata if the queue is not known here yet.
    deleted_among(broker, vec![group]).await?;
    let Some(queue) = broker.view.queue_by_group(group) else {
        let text = "the queue that was being filled was deleted";
        return Err(Failure::invalid(text));
    };
    check_no_alarm(broker, &queue)?;

    let batches = batches_of(broker, &queue, part, call)?;
    let applying = one_shot::apply_batches(broker.directory.clone(), group, batches, STEP_TIMEOUT);
    let (cause, reason) = match applying.await {
        Ok(true) => {
            if role(&queue) == Role::Store {
                // A store answers an empty call once all nodes route by its subscriptions.
                protocols::call_machine(broker, group, &[]).await?;
            }
            return Ok(());
        }
        Ok(false) if role(&queue) == Role::Stream => (
            Cause::Invalid,
            "has got other messages meanwhile, so the offsets cannot be kept: delete it",
        ),
        Ok(false) => (Cause::Invalid, "has refused a message"),
        Err(NoReply::Deleted) => (Cause::Invalid, "was deleted meanwhile"),
        Err(NoReply::Crashed) => (Cause::Unavailable, "has crashed"),
        Err(NoReply::Unavailable) => (
            Cause::Unavailable,
            "has no leader that reaches its majority",
        ),
    };
    let text = format!("{} {reason}", header_entry(&queue));
    Err(Failure::new(cause, text))
}

/// Refuses to fill `queue` while a node is short of memory or disk.
fn check_no_alarm(broker: &Broker, queue: &Queue) -> Result<(), Failure> {
    let mut all = vec![broker.alarms.cluster_alarms()];
    // The nodes' reports are up to a second ahead of the alarms that block this node's publishers.
    for (_, reported) in broker.alarms.nodes_with_alarms() {
        all.push(reported);
    }

    let Some(alarms) = all.into_iter().find(|alarms| alarms.is_any_active()) else {
        return Ok(());
    };
    let text = format!(
        "{} cannot be filled: a node is {}",
        header_entry(queue),
        alarms.blocked_reason()
    );
    Err(Failure::new(Cause::Unavailable, text))
}

/// The commands that restore the messages of a part into `queue`.
fn batches_of(
    broker: &Broker,
    queue: &Queue,
    part: &Part,
    call: &RestoreCall,
) -> Result<Vec<BatchWriter>, Failure> {
    let sent_ms = cluster_time_ms()?;
    let mut batches = Vec::new();
    let mut batch = BatchWriter::new(SessionId::SYSTEM, 1);

    for (message, number) in part.messages.iter().zip(part.first..) {
        if batch.len() >= BATCH_BYTES_MAX {
            let next = BatchWriter::new(SessionId::SYSTEM, batch.next_seq());
            batches.push(std::mem::replace(&mut batch, next));
        }

        let mut state = message.state.clone().unwrap_or_default();
        // The queues that the state refers to have new group ids here.
        for name in std::mem::take(&mut state.queues).into_keys() {
            if let Some(other) = broker.view.queue(&queue.vhost, &name) {
                state.queues.insert(name, other.group.get());
            }
        }
        // A delayed message keeps its due time.
        state.renews_expiry = call.keeps_expired && !queue.is_delay_queue();
        state.source = call.id;
        state.number = number;
        state.sent_ms = sent_ms;

        batch.push(&Command::Restore {
            offset: 0,
            payload: &message.payload,
            state,
        });
    }
    batches.push(batch);
    Ok(batches)
}

fn unreadable() -> Failure {
    Failure::invalid("the node cannot read the records of this backup")
}

/// A refusal that comes before the restore has changed anything.
fn unchanged(reason: &str) -> Failure {
    Failure::invalid(format!("{reason}. Nothing was changed"))
}
