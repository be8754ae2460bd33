//! Restores a backup: checks that its queues are empty, imports its definitions, and writes each
//! message straight into its queue. The tool has verified the whole file before it sends the first
//! record, and repeats a record that fails with [`Cause::Unavailable`].

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message as _;
use serde_json::Value;
use warren_api::{Cause, PreparedRow, RestoreCall};
use warren_cluster::transport::AdminAnswer;
use warren_directory::one_shot::{self, NoReply};
use warren_machines::client::BATCH_BYTES_MAX;
use warren_machines::metadata::{Catalog, Change, Queue, Refusal, place_hidden_queue};
use warren_proto::GroupId;
use warren_proto::backup::{self, Header, Part, Record, Role, record::Kind};
use warren_proto::record::{BatchWriter, Command, SessionId};

use super::{STEP_TIMEOUT, keep, keep_vhost, listed, role, send};
use crate::cluster::listings;
use crate::cluster::members::leader_of;
use crate::definitions;
use crate::protocols;
use crate::{Broker, Failure, Rows};

/// The global parameter that names a cluster.
const CLUSTER_NAME: &str = "cluster_name";

/// Restores what `call` selects from the records that the tool sends.
pub(crate) async fn restore(broker: &Broker, call: RestoreCall, tool: &mut AdminAnswer) -> Rows {
    crate::backup::greet(broker, tool).await?;
    while let Some(record) = tool.receive_data().await {
        match Record::decode(record).ok().and_then(|record| record.kind) {
            Some(Kind::Header(header)) => {
                send(tool, &prepare(broker, header, &call).await?, &[]).await?
            }
            Some(Kind::Part(part)) => send(tool, &write(broker, part, &call).await?, &[]).await?,
            _ => return Err(invalid()),
        }
    }
    Ok(Vec::new())
}

/// Checks the queues, and imports the definitions.
async fn prepare(
    broker: &Broker,
    header: Header,
    call: &RestoreCall,
) -> Result<PreparedRow, Failure> {
    broker.submit_rows(Change::NoOp).await?;
    super::agreed_ms()?;
    let catalog = broker.view.catalog();
    let (since, agreed) = (
        u16::try_from(header.version).unwrap_or(u16::MAX),
        catalog.format_version(),
    );
    if since > agreed {
        return Err(unchanged(&format!(
            "the backup cannot be restored: {}",
            Refusal::NeedsNewerFormat { since, agreed }
        )));
    }
    let mut definitions = select_definitions(&header, call, &catalog)?;
    // A copy with the original's name would share the original's queues at its federation
    // upstreams.
    let mut names = definitions["global_parameters"]
        .as_array()
        .into_iter()
        .flatten();
    let name = names.find(|parameter| parameter["name"] == CLUSTER_NAME);
    let name = name.and_then(|name| name["value"].as_str());
    let name_note = name
        .filter(|name| catalog.cluster_name().as_deref() != Some(name))
        .map(|name| {
            format!("the backup's cluster was called '{name}', and this one keeps its name")
        });
    keep(&mut definitions, |section, entry| {
        section != "global_parameters" || entry["name"] != CLUSTER_NAME
    });
    // The selected queues under their new names, at their positions in the header.
    let selected = header.queues.into_iter().map(|queue| {
        let is_selected = call.selects(&queue.vhost, &queue.name, queue.role() > Role::Queue);
        let name = call.new_name.clone().unwrap_or_else(|| queue.name.clone());
        is_selected.then_some(backup::Queue { name, ..queue })
    });
    let selected: Vec<Option<backup::Queue>> = selected.collect();
    check_targets(
        broker,
        &catalog,
        selected.iter().flatten().collect(),
        call.resumes,
    )
    .await?;

    let mut notes = definitions::import(broker, None, &definitions.to_string(), None, true)
        .await?
        .notes;
    notes.extend(name_note);
    for store in selected
        .iter()
        .flatten()
        .filter(|queue| queue.role() == Role::Store)
    {
        let (members, size) = protocols::places(broker);
        let lagging = broker.view.lagging_peers();
        let placement = place_hidden_queue(
            &broker.view.catalog(),
            broker.directory.node(),
            &members,
            &lagging,
            size,
        );
        broker
            .submit_rows(Change::DeclareStore {
                vhost: store.vhost.as_str().into(),
                name: store.name.as_str().into(),
                placement,
            })
            .await?;
    }

    let catalog = broker.view.catalog();
    for queue in selected
        .iter()
        .flatten()
        .filter(|queue| find(&catalog, queue).is_none())
    {
        if call.queue.is_some() {
            return Err(Failure::new(
                Cause::Invalid,
                format!("{queue} cannot be declared: {}", notes.join("; ")),
            ));
        }
        notes.push(format!(
            "{} messages of {queue} left out: restore them with --queue and --as",
            queue.messages
        ));
    }
    let groups = selected
        .iter()
        .map(|queue| Some(find(&catalog, queue.as_ref()?)?.group.get()));
    Ok(PreparedRow {
        groups: groups.collect(),
        notes,
    })
}

/// Refuses those of the queues that exist already, unless they are empty and of the same kind.
async fn check_targets(
    broker: &Broker,
    catalog: &Catalog,
    queues: Vec<&backup::Queue>,
    resumes: bool,
) -> Result<(), Failure> {
    let mut existing = Vec::new();
    for queue in queues {
        let is_there = match queue.role() {
            Role::Stream | Role::Queue => catalog.queue(&queue.vhost, &queue.name).is_some(),
            Role::Delays | Role::History => catalog.exchange(&queue.vhost, &queue.name).is_some(),
            // Devices return by themselves, and a store keeps what they have stored.
            Role::Store => match broker.info.protocols.kinds.for_protocol_queue(&queue.name) {
                Ok(_) => continue,
                Err(reason) => {
                    return Err(unchanged(&format!("{queue} cannot be restored: {reason}")));
                }
            },
        };
        match find(catalog, queue) {
            Some(found) => existing.push((found.group, queue)),
            None if is_there => {
                let text = format!("{queue} exists with another type, or is not durable");
                return Err(unchanged(&text));
            }
            None => {}
        }
    }
    if existing.is_empty() || resumes {
        return Ok(());
    }
    let replicas =
        listings::replicas_of(broker, existing.iter().map(|(group, _)| *group).collect()).await;
    for (group, queue) in existing {
        let Some(leader) = replicas
            .get(&group)
            .and_then(|replicas| leader_of(replicas))
        else {
            return Err(Failure::new(
                Cause::Unavailable,
                format!("{queue} has no leader"),
            ));
        };
        if leader.lengths.messages > 0 {
            return Err(unchanged(&format!("{queue} is not empty")));
        }
    }
    Ok(())
}

/// Writes a part into its queue, and waits until it is committed.
async fn write(broker: &Broker, part: Part, call: &RestoreCall) -> Result<(), Failure> {
    crate::backup::deleted_among(broker, vec![GroupId(part.group)]).await?;
    let queue = broker.view.queue_by_group(GroupId(part.group));
    let queue = &*queue.ok_or_else(|| {
        Failure::new(
            Cause::Invalid,
            "the queue that was being filled was deleted",
        )
    })?;
    let failed = |cause, why: &str| Failure::new(cause, format!("{} {why}", listed(queue)));
    // The nodes' reports are up to a second ahead of the alarms that block this node's
    // publishers.
    let reported = broker
        .alarms
        .nodes_with_alarms()
        .into_iter()
        .map(|(_, alarms)| alarms);
    if let Some(alarms) = [broker.alarms.cluster_alarms()]
        .into_iter()
        .chain(reported)
        .find(|alarms| alarms.is_any_active())
    {
        return Err(failed(
            Cause::Unavailable,
            &format!("cannot be filled: a node is {}", alarms.blocked_reason()),
        ));
    }
    let sent_ms = super::agreed_ms()?;
    let (mut batches, mut batch) = (Vec::new(), BatchWriter::new(SessionId::SYSTEM, 1));
    for (message, number) in part.messages.iter().zip(part.first..) {
        if batch.len() >= BATCH_BYTES_MAX {
            let next = BatchWriter::new(SessionId::SYSTEM, batch.next_seq());
            batches.push(std::mem::replace(&mut batch, next));
        }
        let mut state = message.state.clone().unwrap_or_default();
        // The queues have new group ids here.
        state.queues.retain(|name, group| {
            broker
                .view
                .queue(&queue.vhost, name)
                .map(|it| *group = it.group.get())
                .is_some()
        });
        // A delayed message keeps its due time.
        state.renews_expiry = call.keeps_expired && !queue.is_delay_queue();
        (state.source, state.number) = (call.id, number);
        state.sent_ms = sent_ms;
        let payload = &message.payload;
        batch.push(&Command::Restore {
            offset: 0,
            payload,
            state,
        });
    }
    batches.push(batch);
    match one_shot::apply_batches(broker.directory.clone(), queue.group, batches, STEP_TIMEOUT)
        .await
    {
        // A store answers an empty call once all nodes route by the subscriptions that it has
        // got.
        Ok(true) if role(queue) == Role::Store => protocols::call_machine(broker, queue.group, &[])
            .await
            .map(drop),
        Ok(true) => Ok(()),
        Ok(false) if role(queue) == Role::Stream => Err(failed(
            Cause::Invalid,
            "has got other messages meanwhile, so the offsets cannot be kept: delete it",
        )),
        Ok(false) => Err(failed(Cause::Invalid, "has refused a message")),
        Err(NoReply::Deleted) => Err(failed(Cause::Invalid, "was deleted meanwhile")),
        Err(NoReply::Crashed) => Err(failed(Cause::Unavailable, "has crashed")),
        Err(NoReply::Unavailable) => Err(failed(
            Cause::Unavailable,
            "has no leader that reaches its majority",
        )),
    }
}

/// The definitions to import. Fails if the backup lacks what `call` names.
fn select_definitions(
    header: &Header,
    call: &RestoreCall,
    catalog: &Catalog,
) -> Result<Value, Failure> {
    let mut definitions: Value =
        warren_api::json::read(&header.definitions).map_err(|_| invalid())?;
    if let Some(vhost) = &call.vhost {
        keep_vhost(&mut definitions, vhost);
        if definitions["vhosts"][0].is_null() {
            return Err(unchanged(&format!("the backup has no vhost '{vhost}'")));
        }
    }
    if let (Some(vhost), Some(queue)) = (&call.vhost, &call.queue) {
        keep(&mut definitions, |section, entry| match section {
            "vhosts" => catalog.vhost(vhost).is_none(),
            "queues" => entry["name"] == *queue && entry["durable"] == true,
            "bindings" => {
                call.new_name.is_none()
                    && entry["destination"] == *queue
                    && entry["destination_type"] == "queue"
            }
            _ => false,
        });
        let Some(name) = definitions.pointer_mut("/queues/0/name") else {
            let text = format!("the backup has no durable queue '{queue}' in vhost '{vhost}'");
            return Err(unchanged(&text));
        };
        *name = call.new_name.as_ref().unwrap_or(queue).as_str().into();
    }
    // A vhost's definitions have no users, so its permissions are only for those of this cluster.
    let users = definitions["users"].as_array().into_iter().flatten();
    let users: BTreeSet<String> = users
        .filter_map(|user| Some(user["name"].as_str()?.to_owned()))
        .collect();
    keep(&mut definitions, |_, entry| {
        let user = entry["user"].as_str();
        user.is_none_or(|user| users.contains(user) || catalog.user(user).is_some())
    });
    Ok(definitions)
}

/// The queue of this cluster that can take the messages of a backup's queue.
fn find<'a>(catalog: &'a Catalog, queue: &backup::Queue) -> Option<&'a Arc<Queue>> {
    let found = match queue.role() {
        Role::Stream | Role::Queue => catalog.queue(&queue.vhost, &queue.name),
        Role::Delays | Role::History => {
            catalog.queue_by_group(GroupId(catalog.exchange(&queue.vhost, &queue.name)?.id))
        }
        Role::Store => catalog.protocol_store(&queue.vhost, &queue.name),
    };
    found.filter(|found| found.durable && role(found) == queue.role())
}

fn invalid() -> Failure {
    Failure::new(
        Cause::Invalid,
        "the node cannot read the records of this backup",
    )
}

fn unchanged(why: &str) -> Failure {
    Failure::new(Cause::Invalid, format!("{why}. Nothing was changed"))
}
