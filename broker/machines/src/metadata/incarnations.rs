//! Performs the changes that mark a node's incarnations as up or down. An *incarnation* is one
//! lifetime of a node's process. Also removes the transient queues and non-durable exchanges that
//! end with an incarnation.
//!
//! # When non-durable exchanges are deleted
//!
//! Such exchanges must not survive a full cluster restart. The log does not record the moment when
//! all nodes were down, but each live incarnation proves that the cluster has been up continuously
//! from some log position on ([`Node::since`]). If its node was marked down while others were
//! alive, the incarnation has joined a running cluster and inherits their `since`. If the node's
//! previous incarnation still counts as alive, `since` is the new one's start, because it may be
//! the first node to return after a full stop. An exchange is deleted when no live incarnation
//! proves that the cluster has been up ever since the declaration.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_proto::GroupId;

use super::edit::CatalogEditor;
use super::effect::Effect;
use super::objects::{Node, NodeIncarnation};
use super::refusal::Refusal;

/// What a node reports about itself when it comes up: the fields of
/// [`Change::NodeUp`](super::Change::NodeUp).
pub(super) struct NodeAnnouncement {
    pub(super) process: NodeIncarnation,
    pub(super) name: String,
    pub(super) address: String,
    pub(super) zone: String,
    pub(super) data_dir_id: u64,
    pub(super) version: u16,
    pub(super) sessions_from: u64,
}

/// Records that an incarnation is running, which ends the earlier ones of its node. Refuses a node
/// that does not support the cluster's format version.
pub(super) fn mark_up(
    edit: &mut CatalogEditor<'_>,
    announcement: NodeAnnouncement,
) -> Result<(), Refusal> {
    let cluster_version = edit.catalog.format_version();
    if announcement.version < cluster_version {
        return Err(Refusal::NodeTooOld {
            node: announcement.name,
            supported: announcement.version,
            agreed: cluster_version,
        });
    }

    // Ignore the announcements of a node that was removed from the cluster, until it joins again.
    let process = announcement.process;
    let is_banned = edit
        .catalog
        .is_data_dir_banned(process.node, announcement.data_dir_id);
    if is_banned || edit.catalog.is_node_removed(process.node) {
        return Ok(());
    }

    // Ignore a late announcement from an earlier incarnation of the node.
    let old = edit.catalog.node(process.node).cloned();
    let old = old.as_deref();
    if old.is_some_and(|old| old.process.incarnation > process.incarnation) {
        return Ok(());
    }

    let node = node_from_announcement(edit, old, announcement);
    if let Some(old) = old
        && old.live
        && old.process != process
    {
        edit.effects.push(Effect::NodeDown(old.process));
    }
    if old.is_none_or(|old| old.name != node.name || old.address != node.address) {
        edit.effects.push(Effect::NodesChanged);
    }

    // An incarnation that is already live counts as having come back up if it announces a new
    // `sessions_from`.
    let is_repetition = old.is_some_and(|old| {
        old.process == process && old.live && old.sessions_from == node.sessions_from
    });

    edit.catalog.nodes.insert(process.node, Arc::new(node));
    if process.incarnation > 0 {
        edit.remove_transient_queues(process.node, process.incarnation - 1);
    }
    edit.remove_stale_transient_exchanges();

    if !is_repetition {
        edit.effects.push(Effect::NodeUp(process));
    }
    Ok(())
}

/// Builds the record that the catalog keeps for a node after the node has announced that it is up.
/// `old` is the node's record so far, if it has one.
fn node_from_announcement(
    edit: &CatalogEditor<'_>,
    old: Option<&Node>,
    announcement: NodeAnnouncement,
) -> Node {
    let mut node = Node {
        process: announcement.process,
        live: true,
        since: cluster_up_since(edit, old, announcement.process),
        name: announcement.name,
        address: announcement.address,
        zone: announcement.zone,
        awaits_share: false,
        draining: false,
        data_dir_id: announcement.data_dir_id,
        // One of the cluster's initial nodes starts no replica before the metadata know the node,
        // so it cannot have lost a log.
        first_group: GroupId::NONE,
        joined: 0,
        version: announcement.version,
        sessions_from: announcement.sessions_from,
        advertised: BTreeMap::new(),
    };
    let Some(old) = old else {
        return node;
    };

    node.joined = old.joined;
    node.awaits_share = old.awaits_share;
    node.first_group = if old.data_dir_id == node.data_dir_id {
        old.first_group
    } else {
        GroupId(edit.command_id)
    };

    if old.process == node.process {
        node.draining = old.draining;
        node.advertised.clone_from(&old.advertised);
        // A duplicate of an earlier announcement may arrive late. It must not lower
        // `sessions_from`.
        node.sessions_from = node.sessions_from.max(old.sessions_from);
    }
    node
}

/// Computes the [`Node::since`] of the incarnation `process`, which is announcing itself: the id of
/// the command since which the cluster is known to have been up without a full restart. `old` is
/// the node's record so far. The module's comment explains the rules.
fn cluster_up_since(edit: &CatalogEditor<'_>, old: Option<&Node>, process: NodeIncarnation) -> u64 {
    match old {
        Some(old) if old.live && old.process == process => old.since,
        Some(old) if old.live => edit.command_id,
        // Inherit the latest `since` among the live nodes: an earlier one may belong to an
        // incarnation that has ended unnoticed.
        _ => {
            let live_nodes = edit.catalog.nodes.values().filter(|node| node.live);
            live_nodes
                .map(|node| node.since)
                .max()
                .unwrap_or(edit.command_id)
        }
    }
}

/// Records that the incarnation `process` and all earlier ones of its node have ended.
pub(super) fn mark_down(edit: &mut CatalogEditor<'_>, process: NodeIncarnation) {
    edit.remove_transient_queues(process.node, process.incarnation);

    if let Some(node) = edit.catalog.nodes.get_mut(&process.node)
        && node.process.incarnation <= process.incarnation
    {
        let node = Arc::make_mut(node);
        if node.live {
            edit.effects.push(Effect::NodeDown(node.process));
        }
        // `sessions_from` only applies to the incarnation that announced it, because each
        // incarnation numbers its sessions from the start.
        if node.process != process {
            node.sessions_from = 0;
        }
        node.process = process;
        node.live = false;
    }

    edit.remove_stale_transient_exchanges();
}

/// Sets the addresses at which clients reach `process`, if it is its node's latest incarnation.
pub(super) fn set_advertised_addresses(
    edit: &mut CatalogEditor<'_>,
    process: NodeIncarnation,
    addresses: BTreeMap<String, (String, u16)>,
) {
    if let Some(node) = edit.catalog.nodes.get_mut(&process.node)
        && node.process == process
    {
        Arc::make_mut(node).advertised = addresses;
    }
}
