//! The effects that take a node from one catalog to another without the log entries between them,
//! as after a snapshot install.

use super::catalog::Catalog;
use super::effect::Effect;
use super::objects::{NodeIncarnation, Queue};

impl Catalog {
    /// Appends the effects that lead from `old` to this catalog. Used after a snapshot install and,
    /// with an empty `old`, at startup.
    ///
    /// Every exchange is deleted, declared and bound again, because a restored catalog's exchanges
    /// have no routes yet.
    pub fn append_effects_since(&self, old: &Self, effects: &mut Vec<Effect>) {
        report_deletions(old, self, effects);
        report_node_changes(old, self, effects);
        report_all_exchanges(self, effects);
        report_queue_changes(old, self, effects);
    }
}

/// Reports as deleted all exchanges of `old`, and its queues, vhosts and users that `new` lacks.
fn report_deletions(old: &Catalog, new: &Catalog, effects: &mut Vec<Effect>) {
    for queue in old.all_queues() {
        if new.queue_by_group(queue.group).is_none() {
            effects.push(Effect::QueueDeleted(queue.clone()));
        }
    }
    for contents in old.vhosts.values() {
        for exchange in contents.exchanges.values() {
            effects.push(Effect::ExchangeDeleted(exchange.clone()));
        }
    }
    for vhost in old.vhosts() {
        if new.vhost(&vhost.name).is_none() {
            effects.push(Effect::VhostDeleted(vhost.name.clone()));
        }
    }
    for user in old.users() {
        if new.user(&user.name).is_none() {
            effects.push(Effect::UserDeleted(user.name.clone()));
        }
    }
}

/// Reports the incarnations that have gone down or come up, and the nodes that have started or
/// stopped draining.
fn report_node_changes(old: &Catalog, new: &Catalog, effects: &mut Vec<Effect>) {
    for (_, node) in old.nodes() {
        if node.live && !is_live(new, node.process) {
            effects.push(Effect::NodeDown(node.process));
        }
    }
    for (_, node) in new.nodes() {
        if node.live && !is_live(old, node.process) {
            effects.push(Effect::NodeUp(node.process));
        }
    }
    for (id, node) in new.nodes() {
        let was_draining = old.node(id).is_some_and(|old_node| old_node.draining);
        if node.draining != was_draining {
            effects.push(Effect::NodeDrainingChanged(id));
        }
    }
    effects.push(Effect::NodesChanged);
}

fn is_live(catalog: &Catalog, process: NodeIncarnation) -> bool {
    catalog
        .node(process.node)
        .is_some_and(|node| node.live && node.process == process)
}

/// Reports all exchanges and bindings of `new` as newly made.
fn report_all_exchanges(new: &Catalog, effects: &mut Vec<Effect>) {
    for contents in new.vhosts.values() {
        for exchange in contents.exchanges.values() {
            effects.push(Effect::ExchangeDeclared(exchange.clone()));
        }
        for binding in contents.bindings_by_source.values() {
            if let Some(exchange) = contents.exchanges.get(&*binding.source) {
                effects.push(Effect::Bound {
                    exchange: exchange.clone(),
                    binding: binding.clone(),
                });
            }
        }
    }
}

/// Reports the queues that are new, placed differently or configured differently.
fn report_queue_changes(old: &Catalog, new: &Catalog, effects: &mut Vec<Effect>) {
    for queue in new.all_queues() {
        let Some(old_queue) = old.queue_by_group(queue.group) else {
            effects.push(Effect::QueueDeclared(queue.clone()));
            continue;
        };
        if old_queue.placement != queue.placement {
            effects.push(Effect::QueuePlacementChanged(queue.clone()));
        }
        if is_reconfigured(old_queue, queue) {
            effects.push(Effect::QueueReconfigured(queue.clone()));
        }
    }
}

fn is_reconfigured(old: &Queue, new: &Queue) -> bool {
    old.settings_epoch != new.settings_epoch
        || old.purpose != new.purpose
        || old.skipped_entries != new.skipped_entries
}
