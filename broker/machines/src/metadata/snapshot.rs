//! The snapshot format of the metadata: one [`Row`] for each line (see `codec.rs`), in chunks that
//! end at row boundaries.
//!
//! Rows are written in the order of the maps, so equal catalogs give equal bytes.
//!
//! A queue's *group* is its unique id. A *store* is the hidden queue in which a protocol keeps a
//! vhost's state. An *ended* queue was deleted, but may still have dead-lettered messages to
//! forward.

use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_model::name::{QueueName, VhostName};
use warren_proto::machine::RestoreError;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId, version};

use super::bridge_leases::BridgeLease;
use super::catalog::{Catalog, VhostContents};
use super::change::{Bind, DeclareExchange, DeclareQueue};
use super::codec;
use super::edit::CatalogEditor;
use super::filters::ChangeFilters;
use super::objects::{
    Exchange, Node, Pause, Placement, Queue, RemovedNode, RevokedTokens, TrackedConnection, User,
    Vhost,
};
use super::parameter::Parameter;
use super::permission::{Access, Permission, SetPermissions, SetTopicPermission};
use super::policy::{Policy, SetPolicy};
use super::refusal::{Reason, Refusal};
use super::requests::AppliedRequests;

/// The size limit for a chunk that has more than one row.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// One line of a metadata snapshot. A row refers only to what earlier rows contain.
#[derive(Serialize, Deserialize)]
enum Row {
    /// The snapshot's first row, with the cluster-wide values.
    Header {
        /// The cluster's format version. Every build that supports it must be able to read the
        /// other rows.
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
    Forgotten(NodeId, RemovedNode),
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
    Queue(QueueRow),
    /// The short form for a queue that differs from an earlier one, its model, only in its group
    /// id, name and placement epoch. The fields are those three values, and the model's group id.
    /// When there are very many queues, most fit this row, which takes a tenth of the time and
    /// space of a full one.
    Like(GroupId, QueueName, u64, GroupId),
    Store(StoreRow),
    /// A binding, with its [number](super::Binding::creation_order).
    Binding(Bind, u64),
    Filters(ChangeFilters),
    Connection(SessionId, TrackedConnection),
    /// The last row, with the number of rows before it, so that missing ones are noticed.
    End(u64),
}

/// A client's queue or an ended queue: its declaration, and what has happened to it since.
#[derive(Serialize, Deserialize)]
struct QueueRow {
    group: GroupId,
    declared: DeclareQueue,
    configured: u64,
    may_have_dead_letters: bool,
    /// The row of an ended queue precedes that of any queue that has its name now.
    is_ended: bool,
    skipped_entries: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pause: Option<Box<Pause>>,
}

/// A protocol's store.
#[derive(Serialize, Deserialize)]
struct StoreRow {
    name: QueueName,
    group: GroupId,
    vhost: VhostName,
    placement: Placement,
    configured: u64,
    skipped_entries: Vec<u64>,
}

/// What is wrong with a snapshot.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("a row does not decode: {0}")]
    UndecodableRow(#[from] serde_json::Error),
    #[error("rows out of order")]
    RowsOutOfOrder,
    #[error("{found} rows where {expected} were written")]
    WrongRowCount { expected: u64, found: u64 },
    #[error("{0}")]
    InvalidContent(#[from] Refusal),
}

/// Encodes rows, and collects them in chunks.
#[derive(Default)]
struct Writer {
    full_chunks: Vec<Bytes>,
    current_chunk: Vec<u8>,
    row_count: u64,
}

impl Writer {
    /// Appends a row. If the row would make the current chunk too long, it begins a new chunk.
    fn push(&mut self, row: Row) {
        let row_start = self.current_chunk.len();
        codec::append_json(&mut self.current_chunk, &row, b'\n');
        self.row_count += 1;

        if row_start > 0 && self.current_chunk.len() > CHUNK_BYTES_MAX {
            let earlier_rows = Bytes::copy_from_slice(&self.current_chunk[..row_start]);
            self.full_chunks.push(earlier_rows);
            self.current_chunk.drain(..row_start);
        }
    }

    /// Appends the end marker, and returns all chunks.
    fn finish(mut self) -> Vec<Bytes> {
        self.push(Row::End(self.row_count));
        self.full_chunks.push(self.current_chunk.into());
        self.full_chunks
    }
}

/// Encodes the whole catalog as a snapshot. Each object comes after those that it refers to, and
/// policies come before the queues and exchanges that they apply to.
pub(super) fn write(catalog: &Catalog) -> Vec<Bytes> {
    let mut writer = Writer::default();
    writer.push(Row::Header {
        version: catalog.format_version(),
        cluster_id: catalog.cluster_id.clone(),
        token_key: catalog.token_signing_key.clone(),
        routing_version: catalog.routing_version,
    });

    write_nodes(catalog, &mut writer);
    for vhost in catalog.vhosts() {
        writer.push(Row::Vhost(Vhost::clone(vhost)));
    }
    write_users_and_permissions(catalog, &mut writer);
    write_parameters_and_policies(catalog, &mut writer);
    write_exchanges(catalog, &mut writer);
    write_queues(catalog, &mut writer);
    write_stores(catalog, &mut writer);
    write_bindings_and_filters(catalog, &mut writer);
    for (session, connection) in &catalog.tracked_connections {
        writer.push(Row::Connection(
            *session,
            TrackedConnection::clone(connection),
        ));
    }

    writer.finish()
}

/// Writes the nodes' applied requests, the members and the removed nodes. The names in a [`Row`]
/// are part of the format, and so differ from those in the catalog.
fn write_nodes(catalog: &Catalog, writer: &mut Writer) {
    for (node, applied) in &catalog.applied_requests.by_node {
        writer.push(Row::Requests {
            node: *node,
            incarnation: applied.incarnation,
            floor: applied.applied_through,
            ahead: applied.applied_after_gap.iter().copied().collect(),
            refused: applied
                .refusals
                .iter()
                .map(|(id, why)| (*id, why.clone()))
                .collect(),
            unknown_through: applied.outcome_unknown_through,
        });
    }
    for node in catalog.nodes.values() {
        writer.push(Row::Node(Node::clone(node)));
    }
    for (node, forgotten) in &catalog.removed_nodes {
        writer.push(Row::Forgotten(*node, RemovedNode::clone(forgotten)));
    }
}

/// Writes the users, the revoked tokens, the permissions and the topic permissions.
fn write_users_and_permissions(catalog: &Catalog, writer: &mut Writer) {
    for user in catalog.users.values() {
        writer.push(Row::User(User::clone(user)));
    }
    for (bucket, tokens) in &catalog.revoked_external_tokens {
        writer.push(Row::RevokedTokens(*bucket, RevokedTokens::clone(tokens)));
    }

    for ((user, vhost), permission) in &catalog.permissions {
        writer.push(Row::Permissions(SetPermissions {
            user: user.clone(),
            vhost: vhost.clone(),
            configure: permission.pattern_text(Access::Configure).to_owned(),
            write: permission.pattern_text(Access::Write).to_owned(),
            read: permission.pattern_text(Access::Read).to_owned(),
        }));
    }
    for ((user, vhost), permissions) in &catalog.topic_permissions {
        for (exchange, permission) in permissions.iter() {
            writer.push(Row::TopicPermission(SetTopicPermission {
                user: user.clone(),
                vhost: vhost.clone(),
                exchange: exchange.clone(),
                write: permission.pattern_text(Access::Write).to_owned(),
                read: permission.pattern_text(Access::Read).to_owned(),
            }));
        }
    }
}

/// Writes the bridge leases, the runtime parameters and the policies.
fn write_parameters_and_policies(catalog: &Catalog, writer: &mut Writer) {
    for (bridge, lease) in catalog.bridge_leases() {
        writer.push(Row::BridgeLease(bridge, lease));
    }
    for parameter in catalog.parameters.values() {
        writer.push(Row::Parameter(Parameter::clone(parameter)));
    }
    for contents in catalog.vhosts.values() {
        for policy in contents.policies.values() {
            writer.push(Row::Policy(policy.submitted.clone()));
        }
    }
}

/// Writes the exchanges. The hidden queue of a delayed or recent-history exchange gets no row of
/// its own, because it is recreated from the exchange's row.
fn write_exchanges(catalog: &Catalog, writer: &mut Writer) {
    for contents in catalog.vhosts.values() {
        for exchange in contents.exchanges.values() {
            writer.push(Row::Exchange {
                id: exchange.id,
                declared: exchange_declaration(catalog, exchange),
            });
        }
    }
}

/// Writes the clients' queues and the ended queues, each as a [`Row::Like`] if that is possible.
fn write_queues(catalog: &Catalog, writer: &mut Writer) {
    // For each combination of shared properties, the group id of the first queue that has it.
    let mut models = FxHashMap::default();

    for queue in catalog.all_queues() {
        if queue.is_hidden() && !queue.is_ended() {
            continue;
        }

        let mut model = queue.group;
        if let Some(likeness) = SharedQueueProperties::of(queue) {
            model = *models.entry(likeness).or_insert(queue.group);
        }

        if model == queue.group {
            writer.push(Row::Queue(queue_row(queue)));
        } else {
            let name = queue.name.clone();
            writer.push(Row::Like(queue.group, name, queue.placement_epoch(), model));
        }
    }
}

/// What a queue must have in common with another one to be written as a [`Row::Like`].
#[derive(PartialEq, Eq, Hash)]
struct SharedQueueProperties<'a> {
    vhost: &'a VhostName,
    arguments: &'a [u8],
    declared_durable: bool,
    auto_delete: bool,
    may_have_dead_letters: bool,
    settings_epoch: u64,
    /// The placement, with its epoch set to 0.
    placement: Placement,
}

impl<'a> SharedQueueProperties<'a> {
    /// The properties by which `queue` is compared with others for the short form of a row; `None`
    /// for an unusual queue, which always gets a full row.
    fn of(queue: &'a Queue) -> Option<Self> {
        let is_unusual = queue.is_ended()
            || queue.is_transient()
            || queue.pause.is_some()
            || !queue.skipped_entries.is_empty();
        if is_unusual {
            return None;
        }
        Some(Self {
            vhost: &queue.vhost,
            arguments: queue.arguments.as_bytes(),
            declared_durable: queue.declared_durable,
            auto_delete: queue.auto_delete,
            may_have_dead_letters: queue.may_have_dead_letters,
            settings_epoch: queue.settings_epoch,
            placement: with_placement_epoch(queue.placement.clone(), 0),
        })
    }
}

fn write_stores(catalog: &Catalog, writer: &mut Writer) {
    for vhost in catalog.vhosts.keys() {
        for store in catalog.protocol_stores(vhost) {
            writer.push(Row::Store(StoreRow {
                name: store.name.clone(),
                group: store.group,
                vhost: store.vhost.clone(),
                placement: store.placement.clone(),
                configured: store.settings_epoch,
                skipped_entries: store.skipped_entries.clone(),
            }));
        }
    }
}

fn write_bindings_and_filters(catalog: &Catalog, writer: &mut Writer) {
    for contents in catalog.vhosts.values() {
        for binding in contents.bindings_by_source.values() {
            writer.push(Row::Binding(
                binding.to_bind_request(),
                binding.creation_order,
            ));
        }
    }
    for (group, filters) in &catalog.topic_filters {
        for change in filters.to_changes(*group) {
            writer.push(Row::Filters(change));
        }
    }
}

fn queue_row(queue: &Queue) -> QueueRow {
    QueueRow {
        group: queue.group,
        declared: queue_declaration(queue),
        configured: queue.settings_epoch,
        may_have_dead_letters: queue.may_have_dead_letters,
        is_ended: queue.is_ended(),
        skipped_entries: queue.skipped_entries.clone(),
        pause: queue.pause.clone(),
    }
}

/// `placement` with its placement epoch replaced by `epoch`. A transient placement has none.
fn with_placement_epoch(mut placement: Placement, epoch: u64) -> Placement {
    if let Placement::Replicated {
        placement_epoch, ..
    } = &mut placement
    {
        *placement_epoch = epoch;
    }
    placement
}

/// The declaration that recreates `exchange`, with the current placement of its hidden queue.
fn exchange_declaration(catalog: &Catalog, exchange: &Exchange) -> DeclareExchange {
    let hidden_queue = exchange
        .hidden_queue_group()
        .and_then(|group| catalog.queues_by_group.get(&group));
    DeclareExchange {
        vhost: exchange.vhost.clone(),
        name: exchange.name.clone(),
        kind: exchange.kind.name().to_owned(),
        durable: exchange.durable,
        auto_delete: exchange.auto_delete,
        internal: exchange.internal,
        arguments: exchange.arguments.decode(),
        delays: hidden_queue.map(|queue| queue.placement.clone()),
    }
}

/// The declaration that recreates `queue`, with its current placement.
fn queue_declaration(queue: &Queue) -> DeclareQueue {
    DeclareQueue {
        vhost: queue.vhost.clone(),
        name: queue.name.clone(),
        durable: queue.declared_durable,
        auto_delete: queue.auto_delete,
        exclusive_owner: queue.exclusive_owner,
        arguments: queue.arguments.decode(),
        placement: queue.placement.clone(),
    }
}

/// Decodes a snapshot into a catalog. Fails if the snapshot is damaged, or is from a newer build.
pub(super) fn read(chunks: &[Bytes]) -> Result<Catalog, RestoreError> {
    let mut catalog = Catalog::default();
    match read_rows(&mut catalog, chunks) {
        Ok(()) => Ok(catalog),
        // A snapshot from a newer build may have rows that this one cannot parse: report the
        // version, not corruption.
        Err(_) if catalog.format_version > version::LATEST => {
            Err(RestoreError::UnsupportedVersion(catalog.format_version))
        }
        Err(error) => Err(RestoreError::Damaged(error.to_string())),
    }
}

/// Fills an empty catalog from a snapshot. After an error, it has what was read until then.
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
        return Err(Error::RowsOutOfOrder);
    };
    catalog.format_version = version;
    catalog.cluster_id = cluster_id;
    catalog.token_signing_key = token_key;

    let mut found = 1;
    let expected = loop {
        match rows.next().transpose()? {
            Some(Row::End(row_count)) => break row_count,
            Some(row) => restore_row(catalog, row)?,
            // At least the end marker is missing.
            None => break found + 1,
        }
        found += 1;
    };
    if found != expected {
        return Err(Error::WrongRowCount { expected, found });
    }
    if rows.next().is_some() {
        return Err(Error::RowsOutOfOrder);
    }
    // Restore the routing version last, because adding objects changes it.
    catalog.routing_version = routing_version;
    Ok(())
}

/// Adds the object of one row to the catalog. Fails if the row refers to something that earlier
/// rows do not contain.
fn restore_row(catalog: &mut Catalog, row: Row) -> Result<(), Error> {
    // The effects are discarded: after a restore, `Catalog::append_effects_since` computes the
    // right ones.
    let mut edit = CatalogEditor {
        catalog,
        effects: &mut Vec::new(),
        command_id: 0,
    };
    match row {
        Row::Header { .. } | Row::End(_) => return Err(Error::RowsOutOfOrder),
        Row::Requests {
            node,
            incarnation,
            floor: applied_through,
            ahead,
            refused,
            unknown_through: outcome_unknown_through,
        } => {
            let applied = AppliedRequests {
                incarnation,
                applied_through,
                applied_after_gap: ahead.into_iter().collect(),
                refusals: refused.into_iter().collect(),
                outcome_unknown_through,
            };
            edit.catalog.applied_requests.by_node.insert(node, applied);
        }
        Row::Node(node) => {
            edit.catalog.nodes.insert(node.process.node, Arc::new(node));
        }
        Row::Forgotten(node, forgotten) => {
            edit.catalog.removed_nodes.insert(node, Arc::new(forgotten));
        }
        Row::Vhost(vhost) => {
            let name = vhost.name.clone();
            edit.catalog
                .vhosts
                .insert(name, VhostContents::new(Arc::new(vhost)));
        }
        Row::User(user) => edit.put_user(user),
        Row::RevokedTokens(bucket, tokens) => {
            edit.catalog
                .revoked_external_tokens
                .insert(bucket, Arc::new(tokens));
        }
        Row::Permissions(set) => {
            let permission = Permission::new(&set.configure, &set.write, &set.read);
            edit.put_permission(set.user, set.vhost, permission);
        }
        Row::TopicPermission(set) => edit.put_topic_permission(set),
        Row::BridgeLease(bridge, lease) => {
            edit.catalog.bridge_leases.insert(bridge, lease);
        }
        Row::Parameter(parameter) => {
            edit.catalog
                .parameters
                .insert(parameter.key(), parameter.into());
        }
        Row::Policy(set) => {
            let contents = edit
                .catalog
                .vhosts
                .get_mut(&*set.vhost)
                .ok_or(Error::RowsOutOfOrder)?;
            let policy = Policy::new(set);
            contents.policies.insert(policy.key(), Arc::new(policy));
        }
        Row::Exchange { id, declared } => {
            let Ok(kind) = declared.kind.parse() else {
                return Err(Refusal::UnknownExchangeType(declared.kind).into());
            };
            edit.catalog.require_vhost_contents(&declared.vhost)?;
            edit.command_id = id;
            edit.add_exchange(kind, declared);
        }
        Row::Queue(row) => restore_queue(&mut edit, row)?,
        Row::Like(group, name, placement_epoch, model_group) => {
            let model = edit
                .catalog
                .queue_by_group(model_group)
                .ok_or(Error::RowsOutOfOrder)?;
            let mut row = queue_row(model);
            row.group = group;
            row.declared.name = name;
            row.declared.placement = with_placement_epoch(row.declared.placement, placement_epoch);
            restore_queue(&mut edit, row)?;
        }
        Row::Store(row) => restore_store(&mut edit, row)?,
        Row::Binding(bind, number) => edit.add_binding(bind, number),
        Row::Filters(change) => edit.change_filters(change),
        Row::Connection(session, connection) => {
            edit.catalog
                .tracked_connections
                .insert(session, Arc::new(connection));
        }
    }
    Ok(())
}

/// Recreates the row's queue under its old group id, and then restores the state that its
/// declaration does not give: its skipped entries, its pause, whether it may have dead letters, and
/// whether it was deleted.
fn restore_queue(edit: &mut CatalogEditor<'_>, row: QueueRow) -> Result<(), Error> {
    edit.command_id = row.group.get();
    let queue = edit
        .add_queue(row.declared, Some(row.configured))
        .ok_or(Error::RowsOutOfOrder)?;
    edit.replace_queue(Queue {
        may_have_dead_letters: row.may_have_dead_letters,
        skipped_entries: row.skipped_entries,
        pause: row.pause,
        ..Queue::clone(&queue)
    });
    if row.is_ended {
        edit.delete_queue(row.group);
    }
    Ok(())
}

/// Declares the row's store again under its old group.
fn restore_store(edit: &mut CatalogEditor<'_>, row: StoreRow) -> Result<(), Error> {
    edit.catalog.require_vhost_contents(&row.vhost)?;
    edit.command_id = row.group.get();
    edit.add_protocol_store(row.vhost, row.name, row.placement, row.configured);

    let store = edit
        .catalog
        .queue_by_group(row.group)
        .cloned()
        .ok_or(Error::RowsOutOfOrder)?;
    edit.set_skipped_entries(&store, row.skipped_entries);
    Ok(())
}
