//! The snapshot format of the metadata: one [`Row`] for each line (see `codec.rs`), in chunks that
//! end at row boundaries.
//!
//! Rows are written in the order of the maps, so equal catalogs give equal bytes.

use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_model::name::{QueueName, VhostName};
use warren_proto::machine::RestoreError;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId, version};

use super::bridge_leases::BridgeLease;
use super::change::{
    Bind, DeclareExchange, DeclareQueue, Parameter, SetPermissions, SetTopicPermission,
};
use super::edit::Edit;
use super::filters::ChangeFilters;
use super::objects::{Exchange, Forgotten, Node, Placement, Queue, RevokedTokens, User, Vhost};
use super::permission::{Access, Permission};
use super::policy::{Policy, SetPolicy};
use super::refusal::{Reason, Refusal};
use super::requests::AppliedRequests;
use super::view::{Catalog, VhostContents};
use super::{Effect, TrackedConnection, codec};

/// The size limit for a chunk that has more than one row.
const CHUNK_LEN_MAX: usize = 1 << 20;

/// One line of a metadata snapshot. A row refers only to what earlier rows contain.
#[derive(Serialize, Deserialize)]
enum Row {
    /// The snapshot's first row, with the cluster-wide values.
    Header {
        /// The agreed format version. Every build that supports it must be able to read the other
        /// rows.
        version: u16,
        cluster_id: String,
        token_key: String,
        routing_version: u64,
    },
    /// Which requests of one node were applied, for deduplicating retries: see [`AppliedRequests`].
    Requests {
        node: NodeId,
        incarnation: u64,
        floor: u64,
        ahead: Vec<u64>,
        refused: Vec<(u64, (Reason, String))>,
        unknown_through: u64,
    },
    Node(Node),
    Forgotten(NodeId, Forgotten),
    Vhost(Vhost),
    User(User),
    RevokedTokens(u8, RevokedTokens),
    Permissions(SetPermissions),
    TopicPermission(SetTopicPermission),
    Parameter(Parameter),
    BridgeLease(u64, BridgeLease),
    Policy(SetPolicy),
    Exchange {
        id: u64,
        declared: DeclareExchange,
    },
    Queue {
        group: GroupId,
        declared: DeclareQueue,
        configured: u64,
        may_have_dead_letters: bool,
        /// An ended queue precedes any queue that has its name now.
        is_ended: bool,
        skipped_entries: Vec<u64>,
    },
    /// A queue with its group, its name and its placement epoch. In all else it is like the earlier
    /// one with the last group. Most of very many queues are, and this row takes a tenth of the
    /// time and space.
    Like(GroupId, QueueName, u64, GroupId),
    Store {
        name: QueueName,
        group: GroupId,
        vhost: VhostName,
        placement: Placement,
        configured: u64,
        skipped_entries: Vec<u64>,
    },
    /// With its [number](super::Binding::number).
    Binding(Bind, u64),
    Filters(ChangeFilters),
    Connection(SessionId, TrackedConnection),
    /// The last row, with the number of rows before it, so that missing ones are noticed.
    End(u64),
}

/// What is wrong with a snapshot.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("a row does not decode: {0}")]
    Row(#[from] serde_json::Error),
    #[error("rows out of order")]
    Order,
    #[error("{found} rows where {expected} were written")]
    Cut { expected: u64, found: u64 },
    #[error("{0}")]
    Content(#[from] Refusal),
}

#[derive(Default)]
struct Writer {
    chunks: Vec<Bytes>,
    chunk: Vec<u8>,
    rows: u64,
}

impl Writer {
    fn push(&mut self, row: Row) {
        let start = self.chunk.len();
        codec::put(&mut self.chunk, &row, b'\n');
        if start > 0 && self.chunk.len() > CHUNK_LEN_MAX {
            self.chunks
                .push(Bytes::copy_from_slice(&self.chunk[..start]));
            self.chunk.drain(..start);
        }
        self.rows += 1;
    }
}

pub(super) fn write(catalog: &Catalog) -> Vec<Bytes> {
    let mut out = Writer::default();
    out.push(Row::Header {
        version: catalog.version(),
        cluster_id: catalog.cluster_id.clone(),
        token_key: catalog.token_key.clone(),
        routing_version: catalog.routing_version,
    });
    for (node, applied) in &catalog.requests.nodes {
        out.push(Row::Requests {
            node: *node,
            incarnation: applied.incarnation,
            floor: applied.floor,
            ahead: applied.ahead.iter().copied().collect(),
            refused: applied
                .refused
                .iter()
                .map(|(id, why)| (*id, why.clone()))
                .collect(),
            unknown_through: applied.unknown_through,
        });
    }
    for node in catalog.nodes.values() {
        out.push(Row::Node(Node::clone(node)));
    }
    for (node, forgotten) in &catalog.forgotten {
        out.push(Row::Forgotten(*node, Forgotten::clone(forgotten)));
    }
    for space in catalog.vhosts.values() {
        out.push(Row::Vhost(Vhost::clone(&space.vhost)));
    }
    for user in catalog.users.values() {
        out.push(Row::User(User::clone(user)));
    }
    for (bucket, tokens) in &catalog.revoked_tokens {
        out.push(Row::RevokedTokens(*bucket, RevokedTokens::clone(tokens)));
    }
    for ((user, vhost), permission) in &catalog.permissions {
        out.push(Row::Permissions(SetPermissions {
            user: user.clone(),
            vhost: vhost.clone(),
            configure: permission.text(Access::Configure).to_owned(),
            write: permission.text(Access::Write).to_owned(),
            read: permission.text(Access::Read).to_owned(),
        }));
    }
    write_settings(catalog, &mut out);
    for exchange in catalog
        .vhosts
        .values()
        .flat_map(|space| space.exchanges.values())
    {
        out.push(Row::Exchange {
            id: exchange.id,
            declared: declared_exchange(catalog, exchange),
        });
    }
    write_queues(catalog, &mut out);
    for store in catalog
        .vhosts
        .keys()
        .flat_map(|vhost| catalog.stores(vhost))
    {
        let Queue {
            group,
            vhost,
            name,
            placement,
            configured,
            skipped_entries,
            ..
        } = Queue::clone(store);
        out.push(Row::Store {
            group,
            vhost,
            name,
            placement,
            configured,
            skipped_entries,
        });
    }
    for binding in catalog
        .vhosts
        .values()
        .flat_map(|space| space.bindings.values())
    {
        out.push(Row::Binding(binding.to_bind(), binding.number));
    }
    for (group, filters) in &catalog.filters {
        filters
            .to_changes(*group)
            .for_each(|change| out.push(Row::Filters(change)));
    }
    for (session, connection) in &catalog.connections {
        out.push(Row::Connection(
            *session,
            TrackedConnection::clone(connection),
        ));
    }
    out.push(Row::End(out.rows));
    out.chunks.push(out.chunk.into());
    out.chunks
}

fn write_queues(catalog: &Catalog, out: &mut Writer) {
    let mut models = FxHashMap::default();
    for queue in catalog
        .groups
        .values()
        .filter(|queue| !queue.is_hidden() || queue.is_ended())
    {
        let flags = (
            queue.declared_durable,
            queue.auto_delete,
            queue.may_have_dead_letters,
        );
        let is_ordinary =
            !(queue.is_ended() || queue.is_transient()) && queue.skipped_entries.is_empty();
        let likeness = (
            &queue.vhost,
            queue.arguments.as_bytes(),
            flags,
            queue.configured,
            with_epoch(queue.placement.clone(), 0),
        );
        let model = if is_ordinary {
            *models.entry(likeness).or_insert(queue.group)
        } else {
            queue.group
        };
        out.push(match model == queue.group {
            true => queue_row(queue),
            false => Row::Like(
                queue.group,
                queue.name.clone(),
                queue.placement_epoch(),
                model,
            ),
        });
    }
}

fn queue_row(queue: &Queue) -> Row {
    Row::Queue {
        group: queue.group,
        declared: declared_queue(queue),
        configured: queue.configured,
        may_have_dead_letters: queue.may_have_dead_letters,
        is_ended: queue.is_ended(),
        skipped_entries: queue.skipped_entries.clone(),
    }
}

fn with_epoch(mut placement: Placement, epoch: u64) -> Placement {
    if let Placement::Replicated {
        placement_epoch, ..
    } = &mut placement
    {
        *placement_epoch = epoch;
    }
    placement
}

/// Policies must be written before the queues and exchanges that they apply to.
fn write_settings(catalog: &Catalog, out: &mut Writer) {
    for ((user, vhost), permissions) in &catalog.topics {
        for (exchange, permission) in &permissions.0 {
            out.push(Row::TopicPermission(SetTopicPermission {
                user: user.clone(),
                vhost: vhost.clone(),
                exchange: exchange.clone(),
                write: permission.text(Access::Write).to_owned(),
                read: permission.text(Access::Read).to_owned(),
            }));
        }
    }
    for (bridge, lease) in catalog.bridge_leases() {
        out.push(Row::BridgeLease(bridge, lease));
    }
    for parameter in catalog.parameters.values() {
        out.push(Row::Parameter(Parameter::clone(parameter)));
    }
    for policy in catalog
        .vhosts
        .values()
        .flat_map(|space| space.policies.values())
    {
        out.push(Row::Policy(policy.set.clone()));
    }
}

fn declared_exchange(catalog: &Catalog, exchange: &Exchange) -> DeclareExchange {
    let delays = exchange
        .own_group()
        .and_then(|group| catalog.groups.get(&group));
    DeclareExchange {
        vhost: exchange.vhost.clone(),
        name: exchange.name.clone(),
        kind: exchange.kind.name().to_owned(),
        durable: exchange.durable,
        auto_delete: exchange.auto_delete,
        internal: exchange.internal,
        arguments: exchange.arguments.unpack(),
        delays: delays.map(|queue| queue.placement.clone()),
    }
}

fn declared_queue(queue: &Queue) -> DeclareQueue {
    DeclareQueue {
        vhost: queue.vhost.clone(),
        name: queue.name.clone(),
        durable: queue.declared_durable,
        auto_delete: queue.auto_delete,
        exclusive_owner: queue.exclusive_owner,
        arguments: queue.arguments.unpack(),
        placement: queue.placement.clone(),
    }
}

pub(super) fn read(chunks: &[Bytes]) -> Result<Catalog, RestoreError> {
    let mut catalog = Catalog::default();
    match read_rows(&mut catalog, chunks) {
        Ok(()) => Ok(catalog),
        // A snapshot from a newer build may have rows that this one cannot parse: report the
        // version, not corruption.
        Err(_) if catalog.version > version::LATEST => Err(RestoreError::Version(catalog.version)),
        Err(error) => Err(RestoreError::Damaged(error.to_string())),
    }
}

fn read_rows(catalog: &mut Catalog, chunks: &[Bytes]) -> Result<(), Error> {
    let lines = chunks.iter().flat_map(|chunk| codec::lines(chunk));
    let mut rows = lines.map(serde_json::from_slice::<Row>);
    let Some(Row::Header {
        version,
        cluster_id,
        token_key,
        routing_version,
    }) = rows.next().transpose()?
    else {
        return Err(Error::Order);
    };
    catalog.version = version;
    catalog.cluster_id = cluster_id;
    catalog.token_key = token_key;
    let mut found = 1;
    let expected = loop {
        match rows.next().transpose()? {
            Some(Row::End(expected)) => break expected,
            Some(row) => read_row(catalog, row)?,
            None => break found + 1,
        }
        found += 1;
    };
    if found != expected {
        return Err(Error::Cut { expected, found });
    }
    if rows.next().is_some() {
        return Err(Error::Order);
    }
    // Restore the routing version last, because adding objects changes it.
    catalog.routing_version = routing_version;
    Ok(())
}

fn read_row(catalog: &mut Catalog, row: Row) -> Result<(), Error> {
    // Discard the effects of restoring a row: after a restore, `Catalog::changes_since` computes
    // the effects.
    let out = &mut Vec::new();
    let mut edit = Edit {
        catalog,
        out,
        id: 0,
    };
    match row {
        Row::Header { .. } | Row::End(_) => return Err(Error::Order),
        Row::Requests {
            node,
            incarnation,
            floor,
            ahead,
            refused,
            unknown_through,
        } => {
            let applied = AppliedRequests {
                incarnation,
                floor,
                ahead: ahead.into_iter().collect(),
                refused: refused.into_iter().collect(),
                unknown_through,
            };
            edit.catalog.requests.nodes.insert(node, applied);
        }
        Row::Node(node) => {
            edit.catalog.nodes.insert(node.process.node, Arc::new(node));
        }
        Row::Forgotten(node, forgotten) => {
            edit.catalog.forgotten.insert(node, Arc::new(forgotten));
        }
        Row::Vhost(vhost) => {
            let name = vhost.name.clone();
            edit.catalog
                .vhosts
                .insert(name, VhostContents::new(Arc::new(vhost)));
        }
        Row::User(user) => edit.put_user(user),
        Row::RevokedTokens(bucket, tokens) => {
            drop(edit.catalog.revoked_tokens.insert(bucket, Arc::new(tokens)))
        }
        Row::Permissions(set) => {
            let permission = Permission::new(&set.configure, &set.write, &set.read);
            edit.put_permission(set.user, set.vhost, permission);
        }
        Row::TopicPermission(set) => edit.put_topic_permission(set),
        Row::BridgeLease(bridge, lease) => drop(edit.catalog.bridge_leases.insert(bridge, lease)),
        Row::Parameter(parameter) => {
            edit.catalog
                .parameters
                .insert(parameter.key(), parameter.into());
        }
        Row::Policy(set) => {
            let space = edit
                .catalog
                .vhosts
                .get_mut(&*set.vhost)
                .ok_or(Error::Order)?;
            let key = (set.operator, set.name.clone());
            space.policies.insert(key, Arc::new(Policy::new(set)));
        }
        Row::Exchange { id, declared } => {
            let Ok(kind) = declared.kind.parse() else {
                return Err(Refusal::UnknownExchangeType(declared.kind).into());
            };
            edit.catalog.space(&declared.vhost)?;
            edit.id = id;
            edit.add_exchange(kind, declared);
        }
        Row::Queue {
            group,
            declared,
            configured,
            may_have_dead_letters,
            is_ended,
            skipped_entries,
        } => {
            edit.id = group;
            let queue = edit
                .add_queue(declared, Some(configured))
                .ok_or(Error::Order)?;
            edit.replace_queue(Queue {
                may_have_dead_letters,
                skipped_entries,
                ..Queue::clone(&queue)
            });
            if is_ended {
                edit.end_queue(group);
            }
        }
        Row::Like(group, name, epoch, model) => {
            let model = Queue::clone(edit.catalog.queue_by_group(model).ok_or(Error::Order)?);
            let queue = Queue {
                group,
                name,
                placement: with_epoch(model.placement.clone(), epoch),
                ..model
            };
            read_row(edit.catalog, queue_row(&queue))?;
        }
        Row::Store {
            group,
            vhost,
            name,
            placement,
            configured,
            skipped_entries,
        } => {
            edit.catalog.space(&vhost)?;
            edit.id = group;
            edit.add_store(vhost, name, placement, configured);
            let store = edit
                .catalog
                .queue_by_group(group)
                .cloned()
                .ok_or(Error::Order)?;
            edit.skip_entries(&store, skipped_entries);
        }
        Row::Binding(bind, number) => edit.add_binding(bind, number),
        Row::Filters(change) => edit.change_filters(change),
        Row::Connection(session, connection) => drop(
            edit.catalog
                .connections
                .insert(session, Arc::new(connection)),
        ),
    }
    Ok(())
}

/// Appends the effects that lead from the catalog `old` to `new`, for [`Catalog::changes_since`].
pub(super) fn difference(old: &Catalog, new: &Catalog, out: &mut Vec<Effect>) {
    for queue in old
        .all_queues()
        .filter(|queue| new.queue_by_group(queue.group).is_none())
    {
        out.push(Effect::QueueDeleted(queue.clone()));
    }
    for space in old.vhosts.values() {
        out.extend(
            space
                .exchanges
                .values()
                .cloned()
                .map(Effect::ExchangeDeleted),
        );
    }
    for vhost in old
        .vhosts()
        .filter(|vhost| new.vhost(&vhost.name).is_none())
    {
        out.push(Effect::VhostDeleted(vhost.name.clone()));
    }
    for user in old.users().filter(|user| new.user(&user.name).is_none()) {
        out.push(Effect::UserDeleted(user.name.clone()));
    }
    let live = |catalog: &Catalog, process| {
        catalog
            .nodes()
            .any(|(_, node)| node.live && node.process == process)
    };
    for (_, node) in old
        .nodes()
        .filter(|(_, node)| node.live && !live(new, node.process))
    {
        out.push(Effect::NodeDown(node.process));
    }
    for (_, node) in new
        .nodes()
        .filter(|(_, node)| node.live && !live(old, node.process))
    {
        out.push(Effect::NodeUp(node.process));
    }
    let draining = |catalog: &Catalog, id| {
        catalog
            .nodes()
            .any(|(node, known)| node == id && known.draining)
    };
    for (id, node) in new.nodes() {
        if node.draining != draining(old, id) {
            out.push(Effect::NodeDrains(id));
        }
    }
    out.push(Effect::NodesChanged);
    for space in new.vhosts.values() {
        out.extend(
            space
                .exchanges
                .values()
                .cloned()
                .map(Effect::ExchangeDeclared),
        );
        for binding in space.bindings.values() {
            if let Some(exchange) = space.exchanges.get(&*binding.source) {
                out.push(Effect::Bound {
                    exchange: exchange.clone(),
                    binding: binding.clone(),
                });
            }
        }
    }
    for queue in new.all_queues() {
        match old.queue_by_group(queue.group) {
            None => out.push(Effect::QueueDeclared(queue.clone())),
            Some(known) => {
                if known.placement != queue.placement {
                    out.push(Effect::QueuePlaced(queue.clone()));
                }
                if known.configured != queue.configured
                    || known.purpose != queue.purpose
                    || known.skipped_entries != queue.skipped_entries
                {
                    out.push(Effect::QueueConfigured(queue.clone()));
                }
            }
        }
    }
}
