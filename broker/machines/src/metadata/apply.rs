//! Applies a log entry: each command is checked completely, then performed, then answered.
//!
//! [`perform_change`] hands each kind of change to a function of its own. Those for nodes, moves,
//! accounts and vhosts are in the modules of these names; those for queues and exchanges are here.
//!
//! Each command gets a *command id* from its position in the log. An object that the command
//! creates takes that id as its own; for a queue, the id is called its *group*. The *proposer* is
//! the node that has submitted a command. A *store* is the hidden queue in which a protocol keeps a
//! vhost's state, and an *inbox* is the transient queue through which one node's clean MQTT
//! sessions get their messages.

use std::sync::Arc;

use warren_model::exchange;
use warren_model::name::{QueueName, VhostName};
use warren_proto::GroupId;
use warren_proto::machine::Meta;
use warren_proto::record::SessionId;

use super::arguments::Kind;
use super::catalog::Catalog;
use super::change::{self, Change, DeclareExchange, DeclareQueue};
use super::connections::EVENT_EXCHANGE;
use super::edit::{COMMAND_IDS_PER_VHOST, CatalogEditor};
use super::effect::{Effect, Outcome};
use super::incarnations::{self, NodeAnnouncement};
use super::moves::{self, MoveTarget};
use super::objects::{NodeIncarnation, Pause, Placement, TrackedConnection};
use super::refusal::Refusal;
use super::requests::{FirstOutcome, Occurrence, RequestId};
use super::resource::Resource;
use super::{accounts, checks, nodes, vhosts};

/// The number of low bits of a command id that count the commands within one log entry. The higher
/// bits are the entry's index.
const COMMAND_COUNTER_BITS: u32 = 16;

/// The most command ids, and so commands, that one log entry can hold. Further commands in the
/// entry are refused.
pub const COMMAND_IDS_PER_ENTRY_MAX: u64 = 1 << COMMAND_COUNTER_BITS;

/// A dry run gives its commands ids above this one. No real log reaches such ids.
const DRY_RUN_COMMAND_ID_BASE: u64 = u64::MAX / 4;

const UNSUITABLE_PLACEMENT: Refusal = Refusal::Malformed("placement does not suit the queue");

/// Applies the commands of one log entry, and appends their effects and replies to `effects`.
pub(super) fn apply_entry(
    catalog: &mut Catalog,
    meta: &Meta,
    payload: &[u8],
    effects: &mut Vec<Effect>,
) {
    let mut ids_used = 0;
    for (request, decoded) in change::decode_commands(payload) {
        let command_id = (meta.index << COMMAND_COUNTER_BITS) | ids_used;
        ids_used += decoded.as_ref().map_or(1, command_ids_needed);

        if catalog.applied_requests.record(request) == Occurrence::Duplicate {
            effects.push(answer_duplicate_request(catalog, request, decoded));
            continue;
        }

        // The entry's format version can be lower than the catalog's, because a leader with a slow
        // disk applies a version upgrade later than its followers do.
        let cluster_version = meta.version.max(catalog.format_version());
        let result = decoded.and_then(|change| {
            check_version_and_id_limit(&change, cluster_version, ids_used)?;
            perform_proposed_change(
                &mut CatalogEditor {
                    catalog,
                    effects,
                    command_id,
                },
                change,
            )
        });

        if let Err(refusal) = &result {
            catalog.applied_requests.record_refusal(request, refusal);
        }
        let outcome = result.unwrap_or_else(Outcome::Refused);
        effects.push(Effect::Reply { request, outcome });
    }
}

/// The number of command ids that are reserved for a change, whether or not it is performed. A
/// change that can create several objects needs an id for each.
fn command_ids_needed(change: &Change) -> u64 {
    match change {
        Change::Bootstrap(_) | Change::AddVhost(_) | Change::SetMigration { .. } => {
            COMMAND_IDS_PER_VHOST
        }
        Change::All(changes) => changes.len().max(1) as u64,
        _ => 1,
    }
}

/// Refuses a change that needs a newer format version than `cluster_version`, or whose log entry
/// has run out of command ids. `ids_used` counts the entry's ids so far, including those of this
/// change.
fn check_version_and_id_limit(
    change: &Change,
    cluster_version: u16,
    ids_used: u64,
) -> Result<(), Refusal> {
    let since = change.required_format_version();
    if since > cluster_version {
        return Err(Refusal::NeedsNewerFormat {
            since,
            agreed: cluster_version,
        });
    }
    if ids_used > COMMAND_IDS_PER_ENTRY_MAX {
        return Err(Refusal::Malformed("too many commands in one entry"));
    }
    Ok(())
}

/// The reply to a request that is in the log a second time. The change is not performed again,
/// because that could undo later changes by others.
fn answer_duplicate_request(
    catalog: &Catalog,
    request: RequestId,
    decoded: Result<Change, Refusal>,
) -> Effect {
    let result = match catalog.applied_requests.first_outcome(request) {
        FirstOutcome::Unknown => return Effect::OutcomeUnknown(request),
        FirstOutcome::Refused(refusal) => Err(refusal),
        FirstOutcome::Performed => {
            decoded.and_then(|change| outcome_of_performed_change(catalog, &change))
        }
    };
    let outcome = result.unwrap_or_else(Outcome::Refused);
    Effect::Reply { request, outcome }
}

/// The outcome to report for a change that was performed earlier. A declared queue is looked up
/// again, since it may have been deleted or replaced.
fn outcome_of_performed_change(catalog: &Catalog, change: &Change) -> Result<Outcome, Refusal> {
    let Change::DeclareQueue(declare) = change else {
        return Ok(Outcome::Done);
    };
    match catalog.check_queue_declare(declare)? {
        Some(queue) => Ok(Outcome::Queue(queue)),
        None => Err(Refusal::NoQueue(Resource::queue(
            &declare.vhost,
            &declare.name,
        ))),
    }
}

/// The first change of a dry run that would be refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DryRunRefusal {
    /// The change's position among those of the dry run, counted from 0.
    pub position: usize,
    /// Why the change would be refused.
    pub refusal: Refusal,
}

impl Catalog {
    /// Returns the metadata as they would be after these changes, without changing anything.
    ///
    /// # Errors
    ///
    /// Returns the first change that the proposer or the machine would refuse.
    pub fn dry_run<'a>(
        &self,
        changes: impl Iterator<Item = &'a Change>,
    ) -> Result<Self, Box<DryRunRefusal>> {
        // Objects that the dry run creates can have any unused ids, because its catalog is never
        // published. They lie above all real ones, including those of stored queues that the
        // catalog does not know.
        let highest_id = self
            .routing_version
            .max(self.highest_group_id().get())
            .max(DRY_RUN_COMMAND_ID_BASE);

        let mut catalog = self.clone();
        let mut effects = Vec::new();
        for (position, change) in changes.enumerate() {
            let with_position = |refusal| Box::new(DryRunRefusal { position, refusal });
            change
                .check_format_version(self.format_version())
                .map_err(with_position)?;
            change.check_size().map_err(with_position)?;
            catalog.check_not_migrating(change).map_err(with_position)?;

            let mut edit = CatalogEditor {
                catalog: &mut catalog,
                effects: &mut effects,
                command_id: highest_id + 1 + position as u64 * COMMAND_IDS_PER_VHOST,
            };
            perform_and_report_setting(&mut edit, change.clone()).map_err(with_position)?;
            effects.clear();
        }
        Ok(catalog)
    }
}

/// Performs a change from the log, taking into account what has happened since it was proposed:
/// nodes that were removed from the cluster are dropped from its placement, and the change is
/// refused if a migration of its vhost now forbids it.
fn perform_proposed_change(
    edit: &mut CatalogEditor<'_>,
    mut change: Change,
) -> Result<Outcome, Refusal> {
    nodes::omit_removed_nodes(edit.catalog, &mut change);
    edit.catalog.check_not_migrating(&change)?;
    perform_and_report_setting(edit, change)
}

/// Performs all `changes` or none, each with a command id of its own. They are made on a copy of
/// the catalog, which replaces the original if no change is refused.
fn perform_atomically(edit: &mut CatalogEditor<'_>, changes: Vec<Change>) -> Result<(), Refusal> {
    let mut catalog = edit.catalog.clone();
    let mut effects = Vec::new();
    for (change, command_id) in changes.into_iter().zip(edit.command_id..) {
        let can_be_combined = matches!(
            change,
            Change::DeclareExchange(_)
                | Change::DeclareQueue(_)
                | Change::Bind(_)
                | Change::DeleteExchange(_)
                | Change::DeleteQueue { .. }
        );
        if !can_be_combined {
            return Err(Refusal::Malformed(
                "a change that cannot be made with others",
            ));
        }

        let mut tentative = CatalogEditor {
            catalog: &mut catalog,
            effects: &mut effects,
            command_id,
        };
        perform_proposed_change(&mut tentative, change)?;
    }

    *edit.catalog = catalog;
    edit.effects.append(&mut effects);
    Ok(())
}

/// Performs a change, and emits [`Effect::SettingChanged`] for it if it changes a setting.
fn perform_and_report_setting(
    edit: &mut CatalogEditor<'_>,
    change: Change,
) -> Result<Outcome, Refusal> {
    if !change.is_setting_change() {
        return perform_change(edit, change);
    }

    let report = Effect::SettingChanged(Box::new(change.clone()));
    let is_deletion = matches!(
        change,
        Change::DeleteVhost { .. } | Change::DeleteUser { .. }
    );
    let first_effect = edit.effects.len();
    let outcome = perform_change(edit, change)?;

    // Order the report so that listeners see a vhost or user deleted after its contents, and
    // created before them.
    if is_deletion {
        edit.effects.push(report);
    } else {
        edit.effects.insert(first_effect, report);
    }
    Ok(outcome)
}

/// Checks one change and applies it to the catalog. Nothing is modified until all checks have
/// passed.
fn perform_change(edit: &mut CatalogEditor<'_>, change: Change) -> Result<Outcome, Refusal> {
    match change {
        Change::NoOp => {}
        Change::All(changes) => perform_atomically(edit, changes)?,

        // Vhosts and their settings.
        Change::Bootstrap(bootstrap) => vhosts::bootstrap_cluster(edit, bootstrap),
        Change::AddVhost(describe) => vhosts::add_vhost(edit, describe)?,
        Change::SetVhost(describe) => vhosts::update_vhost(edit, describe)?,
        Change::DeleteVhost { name } => vhosts::delete_vhost(edit, &name)?,
        Change::SetVhostLimits { vhost, limits } => vhosts::set_vhost_limits(edit, &vhost, limits)?,
        Change::SetPolicy(set) => vhosts::set_policy(edit, set)?,
        Change::ClearPolicy {
            vhost,
            name,
            operator,
        } => vhosts::clear_policy(edit, &vhost, name, operator)?,
        Change::SetParameter(parameter) => vhosts::set_parameter(edit, parameter)?,
        Change::ClearParameter {
            vhost,
            component,
            name,
        } => vhosts::clear_parameter(edit, &(vhost, component, name))?,
        Change::BridgeLease {
            bridge,
            epoch,
            step,
        } => vhosts::apply_lease_operation(edit, bridge, epoch, step),
        Change::SetMigration { vhost, migration } => {
            vhosts::set_migration(edit, &vhost, migration)?;
        }
        Change::Migrate {
            vhost,
            revision,
            mut change,
        } => {
            edit.catalog.check_migration_revision(&vhost, revision)?;
            nodes::omit_removed_nodes(edit.catalog, &mut change);
            return perform_and_report_setting(edit, *change);
        }

        // Users and their permissions.
        Change::AddUser(add) => accounts::add_user(edit, add)?,
        Change::DeleteUser { name } => accounts::delete_user(edit, &name)?,
        Change::ChangePassword { name, password } => {
            accounts::change_password(edit, &name, password)?;
        }
        Change::SetTags { name, tags } => accounts::set_user_tags(edit, &name, tags)?,
        Change::SetUserLimits { user, limits } => accounts::set_user_limits(edit, &user, limits)?,
        Change::RevokeToken { user, token } => accounts::revoke_token(edit, &user, token)?,
        Change::RevokeExternalToken { bucket, token } => {
            accounts::revoke_external_token(edit, bucket, token);
        }
        Change::SetPermissions(set) => accounts::set_permissions(edit, set)?,
        Change::ClearPermissions { user, vhost } => accounts::clear_permissions(edit, user, vhost)?,
        Change::SetTopicPermission(set) => accounts::set_topic_permission(edit, set)?,
        Change::ClearTopicPermission {
            user,
            vhost,
            exchange,
        } => accounts::clear_topic_permission(edit, user, vhost, exchange)?,

        // Exchanges and bindings.
        Change::DeclareExchange(declare) => declare_exchange(edit, declare)?,
        Change::DeclareEventExchange { vhost } => declare_event_exchange(edit, vhost)?,
        Change::DeleteExchange(delete) => {
            if let Some(exchange) = edit.catalog.check_exchange_delete(&delete)? {
                edit.remove_exchange(&exchange);
            }
        }
        Change::Bind(bind) => {
            let existing = edit.catalog.check_bind(&bind)?;
            if existing.is_none() {
                edit.add_binding(bind, edit.command_id);
            }
        }
        Change::Unbind(bind) => {
            if let Some(binding) = edit.catalog.check_unbind(&bind)? {
                edit.remove_binding(&binding);
            }
        }
        Change::ChangeFilters(change) => edit.change_filters(change),

        // Queues.
        Change::DeclareQueue(declare) => return declare_queue(edit, declare),
        Change::AdoptQueue { group, declare } => adopt_queue(edit, group, declare)?,
        Change::DeclareStore {
            vhost,
            name,
            placement,
        } => declare_protocol_store(edit, vhost, name, placement)?,
        Change::DeleteQueue { group } => edit.delete_queue(group),
        Change::DiscardQueue { group } => edit.discard_queue(group),
        Change::SetQueuePause { group, pause } => set_queue_pause(edit, group, pause)?,
        Change::ExpectMoves { group } => edit.expect_moves(group),
        Change::SkipEntry { group, entry } => add_skipped_entry(edit, group, entry),

        // Sessions.
        Change::SessionEnded { session } => edit.delete_exclusive_queues(session),
        Change::TrackConnections { added, removed } => track_connections(edit, added, &removed),

        // Moves of replicas.
        Change::PlaceQueue {
            group,
            replicas,
            leader: preferred_leader,
            wish: constraints,
            expected,
        } => {
            let target = MoveTarget {
                replicas,
                preferred_leader,
                constraints,
            };
            match expected {
                Some(expected) => moves::start_planned_move(edit, group, target, &expected)?,
                None => moves::start_move(edit, group, target)?,
            }
        }
        Change::QueueMoved {
            group,
            placement_epoch,
        } => moves::complete_move(edit, group, placement_epoch),
        Change::ShareAssigned { node } => moves::record_node_rebalanced(edit, node),
        Change::DrainNode { node, draining } => moves::set_draining(edit, node, draining)?,

        // Nodes.
        Change::NodeUp {
            process,
            name,
            address,
            zone,
            data_dir_id,
            version,
            sessions_from,
        } => {
            let announcement = NodeAnnouncement {
                process,
                name,
                address,
                zone,
                data_dir_id,
                version,
                sessions_from,
            };
            incarnations::mark_up(edit, announcement)?;
        }
        Change::NodeDown { process } => incarnations::mark_down(edit, process),
        Change::Advertise { process, addresses } => {
            incarnations::set_advertised_addresses(edit, process, addresses);
        }
        Change::RaiseVersion { version } => nodes::raise_format_version(edit, version)?,
        Change::JoinNode {
            node,
            name,
            address,
            data_dir_id,
        } => nodes::join_node(edit, node, name, address, data_dir_id)?,
        Change::NodeForgotten { node } => {
            nodes::check_node_removable(edit.catalog, node)?;
            nodes::remove_node(edit, node, 0);
        }
        Change::ForceRecovery {
            survivors,
            until,
            cluster_id,
        } => nodes::force_recovery(edit, &survivors, until, cluster_id)?,
        Change::ForceQueueRecovery {
            group,
            survivors,
            known_epoch,
        } => nodes::force_queue_recovery(edit, group, &survivors, known_epoch)?,
    }
    Ok(Outcome::Done)
}

/// Creates an exchange, unless an equivalent one exists.
fn declare_exchange(edit: &mut CatalogEditor<'_>, declare: DeclareExchange) -> Result<(), Refusal> {
    let existing = edit.catalog.check_exchange_declare(&declare)?;
    if existing.is_some() {
        return Ok(());
    }

    let Ok(kind) = declare.kind.parse::<exchange::Kind>() else {
        return Err(Refusal::UnknownExchangeType(declare.kind));
    };
    let is_placed = declare.delays.as_ref().is_some_and(Placement::has_replicas);
    if kind.stores_messages() && !is_placed {
        return Err(Refusal::Malformed(
            "an exchange that keeps messages without replicas",
        ));
    }

    edit.add_exchange(kind, declare);
    Ok(())
}

/// Creates the event exchange in `vhost`, unless it exists. Its name is reserved, so the checks of
/// an ordinary declaration would refuse it.
fn declare_event_exchange(edit: &mut CatalogEditor<'_>, vhost: VhostName) -> Result<(), Refusal> {
    let contents = edit.catalog.require_vhost_contents(&vhost)?;
    if contents.exchanges.contains_key(EVENT_EXCHANGE) {
        return Ok(());
    }

    let declare = DeclareExchange {
        vhost,
        name: EVENT_EXCHANGE.into(),
        durable: true,
        internal: true,
        ..DeclareExchange::default()
    };
    edit.add_exchange(exchange::Kind::Topic, declare);
    Ok(())
}

/// Creates a queue, unless an equivalent one exists. The outcome has the new or the existing queue.
fn declare_queue(edit: &mut CatalogEditor<'_>, declare: DeclareQueue) -> Result<Outcome, Refusal> {
    if let Some(existing) = edit.catalog.check_queue_declare(&declare)? {
        return Ok(Outcome::Queue(existing));
    }

    // The proposer has validated the arguments by its own build's rules. The state machine does not
    // validate them again, so that all builds apply the log alike.
    checks::check_queue_flags(Kind::from_arguments(&declare.arguments), &declare)?;
    check_placement_suits_queue(edit.catalog, &declare)?;
    if let Some(owner) = declare.exclusive_owner {
        let process = NodeIncarnation {
            node: owner.node,
            incarnation: owner.incarnation,
        };
        check_incarnation_alive(edit.catalog, process)?;
    }
    check_vhost_queue_limit(edit.catalog, &declare)?;

    let queue = edit
        .add_queue(declare, None)
        .expect("the checks have found the vhost");
    Ok(Outcome::Queue(queue))
}

/// Checks that the node incarnation that is to host a transient queue is alive, and that any other
/// queue has replicas.
fn check_placement_suits_queue(catalog: &Catalog, declare: &DeclareQueue) -> Result<(), Refusal> {
    match &declare.placement {
        Placement::Transient { home } if declare.is_transient() => {
            check_incarnation_alive(catalog, *home)
        }
        placement if placement.has_replicas() && !declare.is_transient() => Ok(()),
        _ => Err(UNSUITABLE_PLACEMENT),
    }
}

/// Refuses a queue declaration that is tied to a node incarnation that has already ended: nothing
/// would ever delete the queue.
fn check_incarnation_alive(catalog: &Catalog, process: NodeIncarnation) -> Result<(), Refusal> {
    let Some(node) = catalog.node(process.node) else {
        return Ok(());
    };

    let has_restarted = node.process.incarnation > process.incarnation;
    let is_marked_down = node.process.incarnation == process.incarnation && !node.live;
    if has_restarted || is_marked_down {
        return Err(Refusal::NodeDown);
    }
    Ok(())
}

/// Refuses a new queue if its vhost has as many queues as its limit allows.
fn check_vhost_queue_limit(catalog: &Catalog, declare: &DeclareQueue) -> Result<(), Refusal> {
    let contents = catalog.require_vhost_contents(&declare.vhost)?;

    // Inboxes are exempt. Without its inbox, a node could serve none of its subscribers, and it has
    // only one in each vhost.
    if let Placement::Transient { home } = declare.placement
        && declare.exclusive_owner == Some(home.inbox_owner())
    {
        return Ok(());
    }

    if let Some(max) = contents.vhost.limits.queues_max()
        && contents.queue_count() as u64 >= max
    {
        return Err(Refusal::VhostQueueLimit {
            queue: declare.name.clone(),
            vhost: declare.vhost.clone(),
            max,
        });
    }
    Ok(())
}

/// Performs [`Change::AdoptQueue`], after the metadata have lost log entries. If the queue's
/// declaration was lost, declares a queue for the replicas of `group` that nodes still have on
/// disk. If only its last move was lost, restores its placement.
fn adopt_queue(
    edit: &mut CatalogEditor<'_>,
    group: GroupId,
    mut declare: DeclareQueue,
) -> Result<(), Refusal> {
    let adoption_id = edit.command_id;
    let Placement::Replicated {
        replicas,
        placement_epoch,
        ..
    } = &mut declare.placement
    else {
        return Err(UNSUITABLE_PLACEMENT);
    };
    if replicas.is_empty() {
        return Err(UNSUITABLE_PLACEMENT);
    }

    // The replicas may know placements and settings from the lost log entries. The adoption gets a
    // new placement epoch, so that the replicas treat it as newer than all of those.
    let stored_epoch = *placement_epoch;
    *placement_epoch = adoption_id;

    if let Some(existing) = edit.catalog.queue(&declare.vhost, &declare.name) {
        if existing.group != group {
            return Err(Refusal::CannotAdoptQueue("another queue has that name"));
        }
        if stored_epoch <= existing.placement_epoch() {
            return Err(Refusal::CannotAdoptQueue(
                "neither its declaration nor its last move is lost",
            ));
        }
        edit.set_placement(group, declare.placement);
        return Ok(());
    }

    let is_id_of_earlier_command = (COMMAND_IDS_PER_ENTRY_MAX..adoption_id).contains(&group.get());
    if !is_id_of_earlier_command || edit.catalog.queue_by_group(group).is_some() {
        return Err(Refusal::CannotAdoptQueue(
            "the id is not that of a queue without a declaration",
        ));
    }
    edit.catalog.require_vhost_contents(&declare.vhost)?;

    // `add_queue` uses the command id as the new queue's group id, which must be `group` here.
    edit.command_id = group.get();
    edit.add_queue(declare, Some(adoption_id));
    // `add_queue` has set the routing version to the old group id. It must never decrease.
    edit.catalog.routing_version = adoption_id;
    Ok(())
}

/// Creates the hidden queue in which a protocol keeps a vhost's state (a store), unless it exists.
fn declare_protocol_store(
    edit: &mut CatalogEditor<'_>,
    vhost: VhostName,
    name: QueueName,
    placement: Placement,
) -> Result<(), Refusal> {
    if !placement.has_replicas() {
        return Err(Refusal::Malformed("a store without replicas"));
    }

    let contents = edit.catalog.require_vhost_contents(&vhost)?;
    if !contents.protocol_stores.contains_key(&name) {
        edit.add_protocol_store(vhost, name, placement, edit.command_id);
    }
    Ok(())
}

/// Pauses or resumes a queue. A second pause changes nothing, so the first one's author and time
/// stay.
fn set_queue_pause(
    edit: &mut CatalogEditor<'_>,
    group: GroupId,
    pause: Option<Box<Pause>>,
) -> Result<(), Refusal> {
    let Some(queue) = edit.catalog.queue_by_group(group).cloned() else {
        return Ok(());
    };
    if !queue.is_listed() || queue.pause.is_some() == pause.is_some() {
        return Ok(());
    }
    if queue.kind == Kind::Stream {
        return Err(Refusal::StreamNotPausable(queue.resource()));
    }

    edit.set_pause(&queue, pause);
    Ok(())
}

/// Adds `entry` to the log entries that a queue's replicas must skip. Does nothing for the hidden
/// queue of an exchange, because the snapshot format cannot store skipped entries for such a queue.
fn add_skipped_entry(edit: &mut CatalogEditor<'_>, group: GroupId, entry: u64) {
    let Some(queue) = edit.catalog.queue_by_group(group).cloned() else {
        return;
    };
    if queue.is_delay_queue() || queue.is_history_queue() {
        return;
    }

    if let Err(position) = queue.skipped_entries.binary_search(&entry) {
        let mut entries = queue.skipped_entries.clone();
        entries.insert(position, entry);
        edit.set_skipped_entries(&queue, entries);
    }
}

/// Starts tracking the `added` connections, and then stops tracking the `removed` ones.
fn track_connections(
    edit: &mut CatalogEditor<'_>,
    added: Vec<(SessionId, TrackedConnection)>,
    removed: &[SessionId],
) {
    for (session, connection) in added {
        edit.catalog
            .tracked_connections
            .insert(session, Arc::new(connection));
    }
    for session in removed {
        edit.catalog.tracked_connections.remove(session);
    }
}
