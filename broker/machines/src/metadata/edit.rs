//! Mutations of the [`Catalog`]. Each keeps the indexes consistent, emits effects and cascades to
//! dependent objects.

use super::policy::Policies;
use std::sync::Arc;

use warren_model::exchange::{self, Target};
use warren_model::name::{ExchangeName, QueueName, UserName, VhostName};
use warren_model::types::table::PackedTable;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId};

use super::arguments::{Arguments, Kind};
use super::change::{Bind, Change, DeclareExchange, DeclareQueue, SetTopicPermission};
use super::filters::ChangeFilters;
use super::objects::{
    Binding, Destination, Exchange, NodeIncarnation, Placement, Purpose, Queue, User, Vhost,
};
use super::permission::{Permission, TopicPermission};
use super::policy::Policy;
use super::view::{BindingKey, Catalog, VhostContents};
use super::{Effect, memory};

/// The predeclared exchanges of every vhost: name, type, internal.
const PREDECLARED: [(&str, exchange::Kind, bool); 7] = [
    ("", exchange::Kind::Direct, false),
    ("amq.direct", exchange::Kind::Direct, false),
    ("amq.fanout", exchange::Kind::Fanout, false),
    ("amq.headers", exchange::Kind::Headers, false),
    ("amq.match", exchange::Kind::Headers, false),
    ("amq.rabbitmq.trace", exchange::Kind::Topic, true),
    ("amq.topic", exchange::Kind::Topic, false),
];

/// The type of an exchange that every vhost has.
pub fn predeclared(name: &str) -> Option<exchange::Kind> {
    let known = PREDECLARED.iter().find(|(own, ..)| *own == name);
    known.map(|(_, kind, _)| *kind)
}

/// Write access to the catalog, for applying one change that has passed its checks.
pub(super) struct Edit<'a> {
    pub(super) catalog: &'a mut Catalog,
    pub(super) out: &'a mut Vec<Effect>,
    /// The id for the object that the command creates. Several objects get consecutive ids. Later
    /// commands get greater ones.
    pub(super) id: u64,
}

/// The number of ids reserved for a command that creates a vhost. Every other command uses one.
pub(super) const VHOST_IDS: u64 = PREDECLARED.len() as u64;

impl Edit<'_> {
    fn routes_changed(&mut self) {
        self.catalog.routing_version = self.id;
    }

    /// Says that the change has this one as a part.
    pub(super) fn report(&mut self, part: Change) {
        self.out.push(Effect::SettingChanged(Box::new(part)));
    }

    pub(super) fn add_vhost(&mut self, vhost: Vhost) {
        let name = vhost.name.clone();
        let mut space = VhostContents::new(Arc::new(vhost));
        for (id, (exchange, kind, internal)) in (self.id..).zip(PREDECLARED) {
            let vhost = name.clone();
            let name = exchange.into();
            let declare = DeclareExchange {
                vhost,
                name,
                durable: true,
                internal,
                ..DeclareExchange::default()
            };
            let exchange = Arc::new(Exchange::new(id, kind, declare));
            space
                .exchanges
                .insert(exchange.name.clone(), exchange.clone());
            self.out.push(Effect::ExchangeDeclared(exchange));
        }
        self.catalog.vhosts.insert(name, space);
        self.routes_changed();
    }

    pub(super) fn remove_vhost(&mut self, name: &VhostName) {
        let Some(space) = self.catalog.vhosts.remove(name) else {
            return;
        };
        self.out.push(Effect::BindingsDropped(
            space.bindings.values().cloned().collect(),
        ));
        let hidden = space
            .stores
            .values()
            .chain(&space.ended)
            .filter_map(|group| self.catalog.groups.get(group).cloned());
        for queue in space.queues.values().chain(&Vec::from_iter(hidden)) {
            self.forget_queue(queue);
        }
        for exchange in space.exchanges.values() {
            self.catalog
                .transient_exchanges
                .remove(&(name.clone(), exchange.name.clone()));
            self.out.push(Effect::ExchangeDeleted(exchange.clone()));
            self.remove_hidden_queue(exchange);
        }
        self.remove_permissions(|(_, vhost)| vhost == name);
        for (vhost, component, name) in
            remove_where(&mut self.catalog.parameters, |(vhost, _, _)| vhost == name)
        {
            self.report(Change::ClearParameter {
                vhost,
                component,
                name,
            });
        }
        for (operator, policy) in space.policies.keys().cloned() {
            self.report(Change::ClearPolicy {
                vhost: name.clone(),
                name: policy,
                operator,
            });
        }
        self.out.push(Effect::VhostDeleted(name.clone()));
        self.routes_changed();
    }

    /// Adds or replaces a policy, or removes it.
    pub(super) fn put_policy(
        &mut self,
        vhost: &str,
        operator: bool,
        name: &str,
        policy: Option<Policy>,
    ) {
        let Some(space) = self.catalog.vhosts.get_mut(vhost) else {
            return;
        };
        let key = (operator, name.to_owned());
        match policy {
            Some(policy) => space.policies.insert(key, Arc::new(policy)),
            None => space.policies.remove(&key),
        };
        self.apply_policies(vhost);
    }

    /// Reapplies a vhost's policies to all its queues, stores and exchanges.
    fn apply_policies(&mut self, vhost: &str) {
        let Some(space) = self.catalog.vhosts.get_mut(vhost) else {
            return;
        };
        let queues = space
            .queues
            .values()
            .filter(|queue| !queue.is_inbox())
            .filter_map(|queue| {
                let policies = space.policies_of_queue(queue.kind, &queue.name);
                (!policies.is_same(&queue.policies)).then(|| (queue.clone(), policies))
            });
        let queues: Vec<_> = queues.collect();
        let exchanges = space.exchanges.values().filter_map(|exchange| {
            let policies = space.policies_of_exchange(&exchange.name);
            (!policies.is_same(&exchange.policies)).then(|| exchange.with_policies(policies))
        });
        let exchanges: Vec<_> = exchanges.collect();
        for exchange in exchanges {
            space
                .exchanges
                .insert(exchange.name.clone(), Arc::new(exchange));
        }
        let policies = Policies::encode(space.policies.values());
        for known in Vec::from_iter(
            self.catalog
                .stores(vhost)
                .filter(|it| it.settings.policies != policies)
                .cloned(),
        ) {
            let settings = Arguments {
                policies: policies.clone(),
                ..known.settings.clone()
            };
            let store = self.replace_queue(Queue {
                settings,
                configured: self.id,
                ..Queue::clone(&known)
            });
            self.out.push(Effect::QueueConfigured(store));
        }
        for (known, policies) in queues {
            let settings = policies.settings(
                known.kind,
                &known.arguments.unpack(),
                self.catalog.version(),
            );
            let is_other = settings != known.settings;
            let queue = self.replace_queue(Queue {
                policies,
                may_have_dead_letters: known.may_have_dead_letters
                    || settings.dead_letter_exchange.is_some(),
                settings,
                configured: if is_other { self.id } else { known.configured },
                ..Queue::clone(&known)
            });
            if is_other {
                self.out.push(Effect::QueueConfigured(queue));
            }
        }
        // Invalidate cached routes, which still refer to the old queues and exchanges.
        self.routes_changed();
    }

    /// Sends the settings again to every queue that was reconfigured or whose settings differ from
    /// its arguments. A new format version can carry more settings, and builds differ in how they
    /// interpret policies.
    pub(super) fn reconfigure_queues(&mut self) {
        for known in Vec::from_iter(
            self.catalog
                .groups
                .values()
                .filter(|queue| queue.is_listed())
                .cloned(),
        ) {
            let arguments = known.arguments.unpack();
            let settings = known
                .policies
                .settings(known.kind, &arguments, self.catalog.version());
            if known.configured > 0 || settings != Arguments::read(known.kind, &arguments) {
                let queue = self.replace_queue(Queue {
                    settings,
                    configured: self.id,
                    ..Queue::clone(&known)
                });
                self.out.push(Effect::QueueConfigured(queue));
            }
        }
        // Invalidate cached routes: exchanges may read more of their arguments now.
        self.routes_changed();
    }

    /// Replaces a queue with its updated version.
    pub(super) fn replace_queue(&mut self, queue: Queue) -> Arc<Queue> {
        let queue = Arc::new(queue);
        if let Some(space) = self
            .catalog
            .vhosts
            .get_mut(&*queue.vhost)
            .filter(|_| !queue.is_hidden())
        {
            space.queues.insert(queue.name.clone(), queue.clone());
        }
        self.catalog.put_group(queue.clone());
        queue
    }

    pub(super) fn put_topic_permission(&mut self, set: SetTopicPermission) {
        let SetTopicPermission {
            user,
            vhost,
            exchange,
            write,
            read,
        } = set;
        let permission = TopicPermission::new(&user, &vhost, &write, &read);
        let known = self.catalog.topics.entry((user, vhost)).or_default();
        Arc::make_mut(known).0.insert(exchange, permission);
    }

    pub(super) fn remove_topic_permission(
        &mut self,
        user: UserName,
        vhost: VhostName,
        exchange: Option<ExchangeName>,
    ) {
        let key = (user, vhost);
        let Some(known) = self.catalog.topics.get_mut(&key) else {
            return;
        };
        match exchange {
            Some(exchange) => drop(Arc::make_mut(known).0.remove(&exchange)),
            None => Arc::make_mut(known).0.clear(),
        }
        if known.0.is_empty() {
            self.catalog.topics.remove(&key);
        }
    }

    pub(super) fn put_user(&mut self, user: User) {
        self.catalog.users.insert(user.name.clone(), Arc::new(user));
    }

    pub(super) fn remove_user(&mut self, name: &UserName) {
        self.catalog.users.remove(name);
        self.remove_permissions(|(user, _)| user == name);
        self.out.push(Effect::UserDeleted(name.clone()));
    }

    /// Removes permissions, also those for topics.
    fn remove_permissions(&mut self, is_gone: impl Fn(&(UserName, VhostName)) -> bool) {
        for (user, vhost) in remove_where(&mut self.catalog.permissions, &is_gone) {
            self.report(Change::ClearPermissions { user, vhost });
        }
        for (user, vhost) in remove_where(&mut self.catalog.topics, &is_gone) {
            self.report(Change::ClearTopicPermission {
                user,
                vhost,
                exchange: None,
            });
        }
    }

    pub(super) fn put_permission(
        &mut self,
        user: UserName,
        vhost: VhostName,
        permission: Permission,
    ) {
        self.catalog
            .permissions
            .insert((user, vhost), Arc::new(permission));
    }

    /// Adds an exchange. The caller has checked that an exchange with a hidden queue has a
    /// placement.
    pub(super) fn add_exchange(&mut self, kind: exchange::Kind, declare: DeclareExchange) {
        let vhost = declare.vhost.clone();
        let name = declare.name.clone();
        let delays = declare.delays.clone();
        let Some(space) = self.catalog.vhosts.get_mut(&*vhost) else {
            return;
        };
        let exchange = Exchange::new(self.id, kind, declare);
        let policies = space.policies_of_exchange(&name);
        let exchange = Arc::new(if policies.is_none() {
            exchange
        } else {
            exchange.with_policies(policies)
        });
        space.memory += memory::of_exchange(&exchange);
        space.exchanges.insert(name.clone(), exchange.clone());
        if !exchange.durable {
            self.catalog.transient_exchanges.insert((vhost, name));
        }
        self.out.push(Effect::ExchangeDeclared(exchange.clone()));
        if let Some(placement) = delays.filter(|_| exchange.own_group().is_some()) {
            self.add_hidden_queue(Queue::of_exchange(&exchange, placement));
        }
        self.routes_changed();
    }

    pub(super) fn add_store(
        &mut self,
        vhost: VhostName,
        name: QueueName,
        placement: Placement,
        configured: u64,
    ) {
        if let Some(space) = self.catalog.vhosts.get_mut(&*vhost) {
            space.stores.insert(name.clone(), self.id);
            let policies = Policies::encode(space.policies.values());
            self.add_hidden_queue(Queue {
                configured,
                ..Queue::store(self.id, vhost, &name, placement, policies)
            });
        }
    }

    fn add_hidden_queue(&mut self, queue: Queue) {
        let queue = Arc::new(queue);
        self.catalog.put_group(queue.clone());
        self.out.push(Effect::QueueDeclared(queue));
    }

    /// Adds a queue. When a queue is restored, `configured` is its [`Queue::configured`].
    pub(super) fn add_queue(
        &mut self,
        declare: DeclareQueue,
        configured: Option<u64>,
    ) -> Option<Arc<Queue>> {
        let kind = Kind::of(&declare.arguments);
        let is_inbox = declare.exclusive_owner.is_some_and(|owner| owner.id == 0);
        let (policies, settings) = if is_inbox {
            Default::default()
        } else {
            let policies = self
                .catalog
                .policies_of_queue(&declare.vhost, kind, &declare.name);
            let settings = policies.settings(kind, &declare.arguments, self.catalog.version());
            (policies, settings)
        };
        let is_declared = is_inbox || settings == Arguments::read(kind, &declare.arguments);
        let configured = configured.unwrap_or(if is_declared { 0 } else { self.id });
        let DeclareQueue {
            vhost,
            name,
            durable,
            auto_delete,
            exclusive_owner,
            arguments,
            placement,
        } = declare;
        let queue = Arc::new(Queue {
            group: self.id,
            vhost,
            name,
            kind,
            durable: durable && exclusive_owner.is_none(),
            declared_durable: durable,
            auto_delete,
            exclusive_owner,
            arguments: PackedTable::from(&arguments),
            policies,
            may_have_dead_letters: settings.dead_letter_exchange.is_some(),
            settings,
            configured,
            placement,
            purpose: Purpose::Clients,
            skipped_entries: Vec::new(),
        });
        let space = self.catalog.vhosts.get_mut(&*queue.vhost)?;
        space.memory += memory::of_queue(&queue);
        space.queues.insert(queue.name.clone(), queue.clone());
        if queue.is_inbox() {
            space.inboxes.insert(queue.name.clone());
        }
        self.catalog.put_group(queue.clone());
        if let Some(owner) = queue.exclusive_owner {
            self.catalog.exclusive.insert((owner, queue.group));
        }
        if let Some(home) = queue.home() {
            self.catalog.transient.insert((home, queue.group));
        }
        self.out.push(Effect::QueueDeclared(queue.clone()));
        self.routes_changed();
        Some(queue)
    }

    /// Sets the log entries that the queue's replicas must skip instead of applying.
    pub(super) fn skip_entries(&mut self, known: &Queue, skipped_entries: Vec<u64>) {
        let queue = self.replace_queue(Queue {
            skipped_entries,
            ..Queue::clone(known)
        });
        self.out.push(Effect::QueueConfigured(queue));
    }

    pub(super) fn place_queue(&mut self, group: GroupId, placement: Placement) {
        let Some(known) = self.catalog.groups.get(&group).cloned() else {
            return;
        };
        let queue = self.replace_queue(Queue {
            placement,
            ..Queue::clone(&known)
        });
        self.out.push(Effect::QueuePlaced(queue));
        // Invalidate cached routes, which hold the old placement.
        self.routes_changed();
    }

    /// Deletes a queue as clients see it. If it may have dead letters, its group stays until its
    /// leader asks for its removal.
    pub(super) fn end_queue(&mut self, group: GroupId) {
        let known = self
            .catalog
            .groups
            .get(&group)
            .filter(|queue| queue.may_have_dead_letters && !queue.is_lost());
        let Some(known) = known.cloned() else {
            return self.remove_queue(group);
        };
        let Some(space) = self
            .catalog
            .vhosts
            .get_mut(&*known.vhost)
            .filter(|_| !known.is_hidden())
        else {
            return;
        };
        space.ended.insert(group);
        known
            .exclusive_owner
            .map(|owner| self.catalog.exclusive.remove(&(owner, group)));
        let ended = self.replace_queue(Queue {
            purpose: Purpose::Ended,
            policies: Default::default(),
            settings: Arguments::read(known.kind, &known.arguments.unpack()),
            ..Queue::clone(&known)
        });
        self.out.push(Effect::QueueConfigured(ended));
        self.release_name(&known);
    }

    pub(super) fn remove_queue(&mut self, group: GroupId) {
        let Some(queue) = self.catalog.groups.get(&group).cloned() else {
            return;
        };
        let Some(space) = self.catalog.vhosts.get_mut(&*queue.vhost) else {
            return;
        };
        if queue.purpose == Purpose::Store && space.stores.remove(&queue.name).is_some() {
            return self.forget_queue(&queue);
        }
        // An exchange's hidden queue is only deleted with its exchange.
        if queue.is_hidden() && space.ended.remove(&group).is_none() {
            return;
        }
        space.memory -= memory::of_queue(&queue);
        self.forget_queue(&queue);
        if !queue.is_ended() {
            self.release_name(&queue);
        }
    }

    /// Removes a queue's name and its bindings.
    fn release_name(&mut self, queue: &Queue) {
        if let Some(space) = self.catalog.vhosts.get_mut(&*queue.vhost) {
            space.queues.remove(&*queue.name);
            space.inboxes.remove(&*queue.name);
        }
        self.routes_changed();
        let mut unused = Vec::new();
        self.remove_incoming(
            &queue.vhost,
            &Destination::Queue(queue.name.clone()),
            &mut unused,
        );
        self.remove_unused(unused);
    }

    /// Removes a queue from every index but its vhost's.
    fn forget_queue(&mut self, queue: &Arc<Queue>) {
        self.catalog.remove_group(queue.group);
        self.catalog.filters.remove(&queue.group);
        if let Some(owner) = queue.exclusive_owner {
            self.catalog.exclusive.remove(&(owner, queue.group));
        }
        if let Some(home) = queue.home() {
            self.catalog.transient.remove(&(home, queue.group));
        }
        self.out.push(Effect::QueueDeleted(queue.clone()));
    }

    /// Removes the hidden queue of a deleted exchange.
    fn remove_hidden_queue(&mut self, exchange: &Exchange) {
        let group = exchange.own_group();
        if let Some(queue) = group.and_then(|group| self.catalog.groups.get(&group).cloned()) {
            self.forget_queue(&queue);
        }
    }

    pub(super) fn remove_exchange(&mut self, exchange: &Arc<Exchange>) {
        let mut unused = Vec::new();
        self.remove_one_exchange(exchange, &mut unused);
        self.remove_unused(unused);
    }

    pub(super) fn add_binding(&mut self, bind: Bind, number: u64) {
        let Bind {
            vhost,
            source,
            destination,
            routing_key,
            arguments,
            session: _,
        } = bind;
        let Some(space) = self.catalog.vhosts.get_mut(&*vhost) else {
            return;
        };
        let Some(exchange) = space.exchanges.get(&*source).cloned() else {
            return;
        };
        let target = match &destination {
            Destination::Queue(name) => match space.queues.get(&**name) {
                Some(queue) => Target::Queue(queue.group),
                None => return,
            },
            Destination::Exchange(name) => Target::Exchange(name.clone()),
        };
        let binding = Arc::new(Binding {
            memory: memory::of_binding(&exchange, &routing_key, &arguments),
            number: if exchange.matching() == exchange::Kind::ConsistentHash {
                number
            } else {
                0
            },
            vhost,
            source,
            destination,
            target,
            routing_key,
            arguments: PackedTable::from(&arguments),
        });
        space.insert_binding(binding.clone());
        self.out.push(Effect::Bound { exchange, binding });
        self.routes_changed();
    }

    pub(super) fn change_filters(&mut self, change: ChangeFilters) {
        if self.catalog.groups.contains_key(&change.group) {
            self.catalog
                .filters
                .entry(change.group)
                .or_default()
                .apply(change);
            self.routes_changed();
        }
    }

    pub(super) fn remove_binding(&mut self, binding: &Arc<Binding>) {
        let mut unused = Vec::new();
        self.remove_one_binding(binding, &mut unused);
        self.remove_unused(unused);
    }

    /// Removes a binding. If it was the last one of an auto-delete exchange, adds the exchange to
    /// `unused`.
    fn remove_one_binding(&mut self, binding: &Arc<Binding>, unused: &mut Vec<Arc<Exchange>>) {
        let Some(space) = self.catalog.vhosts.get_mut(&*binding.vhost) else {
            return;
        };
        space.remove_binding(binding);
        if let Some(exchange) = space.exchanges.get(&*binding.source) {
            if exchange.auto_delete && space.outgoing(&binding.source).next().is_none() {
                unused.push(exchange.clone());
            }
            self.out.push(Effect::Unbound {
                exchange: exchange.clone(),
                binding: binding.clone(),
            });
        }
        self.routes_changed();
    }

    fn remove_incoming(
        &mut self,
        vhost: &VhostName,
        destination: &Destination,
        unused: &mut Vec<Arc<Exchange>>,
    ) {
        let Some(space) = self.catalog.vhosts.get(&**vhost) else {
            return;
        };
        let incoming: Vec<_> = space.incoming(destination).cloned().collect();
        for binding in incoming {
            self.remove_one_binding(&binding, unused);
        }
    }

    fn remove_one_exchange(&mut self, exchange: &Arc<Exchange>, unused: &mut Vec<Arc<Exchange>>) {
        let Some(space) = self.catalog.vhosts.get_mut(&*exchange.vhost) else {
            return;
        };
        // This function is called twice for an exchange that is bound to itself. The second call
        // does nothing.
        if space
            .exchanges
            .get(&*exchange.name)
            .is_none_or(|own| own.id != exchange.id)
        {
            return;
        }
        space.exchanges.remove(&*exchange.name);
        space.memory -= memory::of_exchange(exchange);
        // The exchange's outgoing bindings are removed without an `Unbound` effect for each.
        let outgoing: Vec<_> = space.outgoing(&exchange.name).cloned().collect();
        outgoing
            .iter()
            .for_each(|binding| space.remove_binding(binding));
        self.out.push(Effect::BindingsDropped(outgoing));
        self.catalog
            .transient_exchanges
            .remove(&(exchange.vhost.clone(), exchange.name.clone()));
        self.out.push(Effect::ExchangeDeleted(exchange.clone()));
        self.remove_hidden_queue(exchange);
        self.routes_changed();
        self.remove_incoming(
            &exchange.vhost,
            &Destination::Exchange(exchange.name.clone()),
            unused,
        );
    }

    /// Removes auto-delete exchanges that lost their last binding, which may cascade. It loops
    /// instead of recursing, because clients control the length of the chain.
    fn remove_unused(&mut self, mut unused: Vec<Arc<Exchange>>) {
        while let Some(exchange) = unused.pop() {
            self.remove_one_exchange(&exchange, &mut unused);
        }
    }

    pub(super) fn remove_exclusive(&mut self, session: SessionId) {
        let groups: Vec<_> = self
            .catalog
            .exclusive_queues(session)
            .map(|queue| queue.group)
            .collect();
        for group in groups {
            self.end_queue(group);
        }
    }

    /// Removes the transient queues of `node`'s incarnations up to `incarnation`, inclusive.
    pub(super) fn remove_transient(&mut self, node: NodeId, incarnation: u64) {
        let first = (
            NodeIncarnation {
                node,
                incarnation: 0,
            },
            GroupId::MIN,
        );
        let last = (NodeIncarnation { node, incarnation }, GroupId::MAX);
        let groups: Vec<_> = self
            .catalog
            .transient
            .range(first..=last)
            .map(|(_, group)| *group)
            .collect();
        for group in groups {
            self.remove_queue(group);
        }
    }

    /// Removes the transient exchanges that may predate a full cluster restart: those for which no
    /// live node knows that the cluster has been up ever since their declaration.
    pub(super) fn remove_orphaned_exchanges(&mut self) {
        let alive_since = self
            .catalog
            .nodes
            .values()
            .filter(|node| node.live)
            .map(|node| node.since)
            .min();
        let orphaned =
            |exchange: &Arc<Exchange>| alive_since.is_none_or(|since| since > exchange.id);
        let names = self.catalog.transient_exchanges.iter();
        let exchanges =
            names.filter_map(|(vhost, name)| self.catalog.exchange(vhost, name).cloned());
        let gone: Vec<_> = exchanges.filter(orphaned).collect();
        for exchange in gone {
            self.remove_exchange(&exchange);
        }
    }
}

/// Returns the keys that it has removed.
fn remove_where<K: Clone + Ord, V: Clone>(
    map: &mut imbl::OrdMap<K, V>,
    is_gone: impl Fn(&K) -> bool,
) -> Vec<K> {
    let gone: Vec<K> = map.keys().filter(|key| is_gone(key)).cloned().collect();
    for key in &gone {
        map.remove(key);
    }
    gone
}

impl VhostContents {
    pub(super) fn new(vhost: Arc<Vhost>) -> Self {
        Self {
            vhost,
            ..Self::default()
        }
    }

    pub(super) fn insert_binding(&mut self, binding: Arc<Binding>) {
        let key = BindingKey::of(&binding);
        self.incoming
            .insert((binding.destination.clone(), key.clone()), binding.clone());
        self.memory += binding.memory;
        self.bindings.insert(key, binding);
    }

    fn remove_binding(&mut self, binding: &Binding) {
        let key = BindingKey::of(binding);
        self.memory -= self
            .bindings
            .remove(&key)
            .map_or(0, |removed| removed.memory);
        self.incoming.remove(&(binding.destination.clone(), key));
    }
}
