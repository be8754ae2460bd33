//! Mutations of the [`Catalog`]. Each keeps the indexes consistent, emits effects and cascades to
//! dependent objects.
//!
//! Nothing here refuses a change: the callers have checked it, or are restoring a snapshot. A
//! mutation of an object that does not exist does nothing.
//!
//! A queue's *group* is its unique id. Clients cannot see *hidden* queues. These are the queues in
//! which exchanges keep messages; *stores*, in which a protocol keeps a vhost's state, such as MQTT
//! sessions; and *ended* queues, which were deleted but may still have dead-lettered messages to
//! forward. An *inbox* is the transient queue through which one node's clean MQTT sessions get
//! their messages.

use std::sync::Arc;

use arc_swap::ArcSwap;
use warren_model::exchange::{self, Matcher, Target};
use warren_model::message::marks::Scope;
use warren_model::name::{ExchangeName, QueueName, UserName, VhostName};
use warren_model::types::table::EncodedTable;
use warren_proto::record::SessionId;
use warren_proto::version;
use warren_proto::{GroupId, NodeId};

use super::arguments::{self, Arguments, Kind};
use super::catalog::{Catalog, VhostContents};
use super::change::{Bind, Change, DeclareExchange, DeclareQueue};
use super::cluster_id::original_cluster_id;
use super::effect::Effect;
use super::filters::ChangeFilters;
use super::memory;
use super::objects::{
    Binding, Destination, Exchange, INBOX_OWNER_SESSION_NUMBER, NodeIncarnation,
    PREDECLARED_EXCHANGES, Pause, Placement, Queue, QueuePurpose, TRACE_EXCHANGE, User, Vhost,
};
use super::permission::{Permission, SetTopicPermission, TopicPermission};
use super::policy::{ClassicQueuePolicies, EffectivePolicies, Policy, PolicyKey};

/// The number of ids reserved for a command that creates a vhost: one for each predeclared
/// exchange.
pub(super) const COMMAND_IDS_PER_VHOST: u64 = PREDECLARED_EXCHANGES.len() as u64;

/// Write access to the catalog, for applying one command.
pub(super) struct CatalogEditor<'a> {
    pub(super) catalog: &'a mut Catalog,
    pub(super) effects: &'a mut Vec<Effect>,
    /// The command's id, which is also the id of the object that it creates. Several objects get
    /// consecutive ids. Later commands get greater ones.
    pub(super) command_id: u64,
}

impl CatalogEditor<'_> {
    /// Raises the routing version, so that sessions drop the routes that they have cached.
    fn invalidate_routes(&mut self) {
        self.catalog.routing_version = self.command_id;
    }

    /// Emits the effect that reports `implied_change`, a change of a setting that follows from the
    /// current command. For example, deleting a user also clears the user's permissions.
    pub(super) fn report_setting_change(&mut self, implied_change: Change) {
        self.effects
            .push(Effect::SettingChanged(Box::new(implied_change)));
    }

    /// Adds a vhost with its predeclared exchanges, which take [`COMMAND_IDS_PER_VHOST`] ids.
    pub(super) fn add_vhost(&mut self, vhost: Vhost) {
        let vhost_name = vhost.name.clone();
        let mut contents = VhostContents::new(Arc::new(vhost));

        for (id, (name, kind)) in (self.command_id..).zip(PREDECLARED_EXCHANGES) {
            let declare = DeclareExchange {
                vhost: vhost_name.clone(),
                name: name.into(),
                durable: true,
                internal: name == TRACE_EXCHANGE,
                ..DeclareExchange::default()
            };
            let exchange = Arc::new(new_exchange(id, kind, declare));
            contents
                .exchanges
                .insert(exchange.name.clone(), exchange.clone());
            self.effects.push(Effect::ExchangeDeclared(exchange));
        }

        let replaced = self.catalog.vhosts.insert(vhost_name, contents);
        assert!(
            replaced.is_none(),
            "the caller has checked that the vhost is new"
        );
        self.invalidate_routes();
    }

    /// Removes a vhost with everything in it, and the permissions for it.
    pub(super) fn remove_vhost(&mut self, name: &VhostName) {
        let Some(contents) = self.catalog.vhosts.remove(name) else {
            return;
        };

        let bindings = contents.bindings_by_source.values().cloned().collect();
        self.effects
            .push(Effect::BindingsDeletedWithSource(bindings));

        let hidden_groups = contents
            .protocol_stores
            .values()
            .chain(&contents.ended_queues);
        let hidden_queues: Vec<_> = hidden_groups
            .filter_map(|group| self.catalog.queues_by_group.get(group).cloned())
            .collect();
        for queue in contents.queues.values().chain(&hidden_queues) {
            self.unregister_queue(queue);
        }
        for exchange in contents.exchanges.values() {
            self.unregister_exchange(exchange);
        }

        self.remove_permissions(|(_, vhost)| vhost == name);
        let parameters = remove_where(&mut self.catalog.parameters, |(vhost, _, _)| vhost == name);
        for (vhost, component, parameter) in parameters {
            self.report_setting_change(Change::ClearParameter {
                vhost,
                component,
                name: parameter,
            });
        }
        for policy in contents.policies.keys() {
            self.report_setting_change(Change::ClearPolicy {
                vhost: name.clone(),
                name: policy.name.clone(),
                operator: policy.is_operator,
            });
        }

        self.effects.push(Effect::VhostDeleted(name.clone()));
        self.invalidate_routes();
    }

    /// Adds or replaces a policy, and reapplies the vhost's policies.
    pub(super) fn put_policy(&mut self, vhost: &str, policy: Policy) {
        if let Some(contents) = self.catalog.vhosts.get_mut(vhost) {
            let policy = Arc::new(policy);
            let replaced = contents.policies.insert(policy.key(), policy.clone());
            let mut changed = vec![policy];
            changed.extend(replaced);
            self.apply_policies(vhost, &changed);
        }
    }

    /// Removes a policy, and reapplies the vhost's remaining policies.
    pub(super) fn remove_policy(&mut self, vhost: &str, key: &PolicyKey) {
        if let Some(contents) = self.catalog.vhosts.get_mut(vhost)
            && let Some(removed) = contents.policies.remove(key)
        {
            self.apply_policies(vhost, &[removed]);
        }
    }

    /// Reapplies the policies of an existing vhost to its stores, and to those of its exchanges and
    /// queues that the `changed` policies may match. Those were added or removed.
    fn apply_policies(&mut self, vhost: &str, changed: &[Arc<Policy>]) {
        let is_affected = |name: &str| {
            let mut prefixes = changed.iter().map(|policy| &policy.required_prefix);
            prefixes.any(|prefix| !prefix.rules_out(name))
        };
        self.apply_policies_to_exchanges(vhost, is_affected);
        self.apply_policies_to_stores(vhost);
        self.apply_policies_to_queues(vhost, is_affected);
        // Cached routes still refer to the old queues and exchanges.
        self.invalidate_routes();
    }

    fn apply_policies_to_exchanges(&mut self, vhost: &str, is_affected: impl Fn(&str) -> bool) {
        let contents = &mut self.catalog.vhosts[vhost];

        let mut updated = Vec::new();
        for exchange in contents.exchanges.values() {
            if !is_affected(&exchange.name) {
                continue;
            }
            let policies = contents.policies_of_exchange(&exchange.name);
            if !policies.ptr_eq(&exchange.policies) {
                updated.push(exchange.with_policies(policies));
            }
        }

        for exchange in updated {
            contents
                .exchanges
                .insert(exchange.name.clone(), Arc::new(exchange));
        }
    }

    /// Gives each protocol store of the vhost the current policies, as JSON. The store matches them
    /// itself, against the names of the queues that it emulates, such as those of MQTT sessions.
    fn apply_policies_to_stores(&mut self, vhost: &str) {
        let policies = ClassicQueuePolicies::encode(
            self.catalog.vhosts[vhost].policies.values(),
            self.catalog.format_version(),
        );
        let outdated: Vec<_> = self
            .catalog
            .protocol_stores(vhost)
            .filter(|store| store.settings.policies != policies)
            .cloned()
            .collect();

        for store in outdated {
            let settings = Arguments {
                policies: policies.clone(),
                ..store.settings.clone()
            };
            self.configure_queue(&store, settings);
        }
    }

    fn apply_policies_to_queues(&mut self, vhost: &str, is_affected: impl Fn(&str) -> bool) {
        let contents = &self.catalog.vhosts[vhost];
        let mut outdated = Vec::new();
        for (name, queue) in &contents.queues {
            if !is_affected(name) || queue.is_inbox() {
                continue;
            }
            let policies = contents.policies_of_queue(queue.kind, &queue.name);
            if !policies.ptr_eq(&queue.policies) {
                outdated.push((queue.clone(), policies));
            }
        }

        let version = self.catalog.format_version();
        for (old, policies) in outdated {
            let settings = policies.queue_settings(old.kind, &old.arguments.decode(), version);
            let settings = self.with_mark_scope(settings, &old.vhost, &old.name);
            let settings_changed = settings != old.settings;
            let has_dead_letter_exchange = settings.dead_letter_exchange.is_some();

            let queue = self.replace_queue(Queue {
                policies,
                settings,
                settings_epoch: if settings_changed {
                    self.command_id
                } else {
                    old.settings_epoch
                },
                may_have_dead_letters: old.may_have_dead_letters || has_dead_letter_exchange,
                ..Queue::clone(&old)
            });
            if settings_changed {
                self.effects.push(Effect::QueueReconfigured(queue));
            }
        }
    }

    /// Recomputes the queues' settings after the format version was raised. Sends them again to
    /// every queue that was ever reconfigured, or whose settings differ from what its arguments
    /// alone give. This is needed because a new format version can carry more settings, and builds
    /// differ in how they interpret policies.
    pub(super) fn reconfigure_queues(&mut self) {
        let version = self.catalog.format_version();
        let queues: Vec<_> = self
            .catalog
            .all_queues()
            .filter(|queue| queue.is_listed())
            .cloned()
            .collect();

        for queue in queues {
            let arguments = queue.arguments.decode();
            let settings = queue
                .policies
                .queue_settings(queue.kind, &arguments, version);
            let settings = self.with_mark_scope(settings, &queue.vhost, &queue.name);
            if queue.settings_epoch > 0 || settings != Arguments::from_table(queue.kind, &arguments)
            {
                self.configure_queue(&queue, settings);
            }
        }

        // Exchanges may read more of their arguments now.
        self.invalidate_routes();
    }

    /// Adds the scope of its marks to the settings of a queue that needs marks. Its machine knows
    /// neither the cluster nor its own name.
    fn with_mark_scope(&self, mut settings: Arguments, vhost: &str, name: &str) -> Arguments {
        if settings.needs_marks() && self.catalog.format_version() >= version::DEDUPLICATION_MARKS {
            let cluster_id = original_cluster_id(self.catalog.cluster_id());
            settings.mark_scope = Some(Scope::of_queue(cluster_id, vhost, name));
        }
        settings
    }

    /// Replaces a queue's settings, and tells its replicas.
    fn configure_queue(&mut self, old: &Queue, settings: Arguments) {
        let queue = self.replace_queue(Queue {
            settings,
            settings_epoch: self.command_id,
            ..old.clone()
        });
        self.effects.push(Effect::QueueReconfigured(queue));
    }

    /// Replaces a queue with its updated version. Emits no effect.
    pub(super) fn replace_queue(&mut self, queue: Queue) -> Arc<Queue> {
        let queue = Arc::new(queue);
        if !queue.is_hidden()
            && let Some(contents) = self.catalog.vhosts.get_mut(&*queue.vhost)
        {
            contents.queues.insert(queue.name.clone(), queue.clone());
        }
        self.catalog.index_queue(queue.clone());
        queue
    }

    /// Adds or replaces a user's permission for one topic exchange.
    pub(super) fn put_topic_permission(&mut self, set: SetTopicPermission) {
        let permission = TopicPermission::new(&set.user, &set.vhost, &set.write, &set.read);
        let permissions = self
            .catalog
            .topic_permissions
            .entry((set.user, set.vhost))
            .or_default();
        Arc::make_mut(permissions)
            .by_exchange
            .insert(set.exchange, permission);
    }

    /// Removes a user's topic permission for `exchange`, or with `None` all those in the vhost.
    pub(super) fn remove_topic_permission(
        &mut self,
        user: UserName,
        vhost: VhostName,
        exchange: Option<ExchangeName>,
    ) {
        let key = (user, vhost);
        let Some(permissions) = self.catalog.topic_permissions.get_mut(&key) else {
            return;
        };

        let by_exchange = &mut Arc::make_mut(permissions).by_exchange;
        if let Some(exchange) = exchange {
            by_exchange.remove(&exchange);
        } else {
            by_exchange.clear();
        }

        if by_exchange.is_empty() {
            self.catalog.topic_permissions.remove(&key);
        }
    }

    /// Adds or replaces a user.
    pub(super) fn put_user(&mut self, user: User) {
        self.catalog.users.insert(user.name.clone(), Arc::new(user));
    }

    /// Removes a user with all its permissions.
    pub(super) fn remove_user(&mut self, name: &UserName) {
        self.catalog.users.remove(name);
        self.remove_permissions(|(user, _)| user == name);
        self.effects.push(Effect::UserDeleted(name.clone()));
    }

    /// Removes the permissions and topic permissions of each user and vhost that `should_remove`
    /// selects, and reports them as cleared.
    fn remove_permissions(&mut self, should_remove: impl Fn(&(UserName, VhostName)) -> bool) {
        let removed = remove_where(&mut self.catalog.permissions, &should_remove);
        for (user, vhost) in removed {
            self.report_setting_change(Change::ClearPermissions { user, vhost });
        }

        let removed = remove_where(&mut self.catalog.topic_permissions, &should_remove);
        for (user, vhost) in removed {
            self.report_setting_change(Change::ClearTopicPermission {
                user,
                vhost,
                exchange: None,
            });
        }
    }

    /// Adds or replaces a user's permissions in a vhost.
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

    /// Adds an exchange, and its hidden queue if its type has one. The caller has checked that such
    /// an exchange has a placement for that queue.
    pub(super) fn add_exchange(&mut self, kind: exchange::Kind, mut declare: DeclareExchange) {
        let Some(contents) = self.catalog.vhosts.get_mut(&*declare.vhost) else {
            return;
        };
        let hidden_queue_placement = declare.delays.take();

        let mut exchange = new_exchange(self.command_id, kind, declare);
        let policies = contents.policies_of_exchange(&exchange.name);
        if !policies.is_empty() {
            exchange = exchange.with_policies(policies);
        }
        let exchange = Arc::new(exchange);

        contents.memory_bytes += memory::exchange_bytes(&exchange);
        contents
            .exchanges
            .insert(exchange.name.clone(), exchange.clone());
        if !exchange.durable {
            let key = (exchange.vhost.clone(), exchange.name.clone());
            self.catalog.transient_exchanges.insert(key);
        }
        self.effects
            .push(Effect::ExchangeDeclared(exchange.clone()));

        if kind.stores_messages()
            && let Some(placement) = hidden_queue_placement
        {
            self.add_hidden_queue(Queue::for_exchange(&exchange, placement));
        }
        self.invalidate_routes();
    }

    /// Adds the hidden queue in which a protocol keeps a vhost's state (a store). `settings_epoch`
    /// is the id of the command that last changed the store's settings.
    pub(super) fn add_protocol_store(
        &mut self,
        vhost: VhostName,
        name: QueueName,
        placement: Placement,
        settings_epoch: u64,
    ) {
        let version = self.catalog.format_version();
        let Some(contents) = self.catalog.vhosts.get_mut(&*vhost) else {
            return;
        };
        contents
            .protocol_stores
            .insert(name.clone(), GroupId(self.command_id));

        let policies = ClassicQueuePolicies::encode(contents.policies.values(), version);
        let store =
            Queue::for_protocol_store(GroupId(self.command_id), vhost, &name, placement, policies);
        self.add_hidden_queue(Queue {
            settings_epoch,
            ..store
        });
    }

    fn add_hidden_queue(&mut self, queue: Queue) {
        let queue = Arc::new(queue);
        self.catalog.index_queue(queue.clone());
        self.effects.push(Effect::QueueDeclared(queue));
    }

    /// Adds a queue, and returns it; `None` if its vhost does not exist. `settings_epoch` is given
    /// for a queue that is restored from a snapshot or adopted: it is the id of the command that
    /// last changed the queue's settings.
    pub(super) fn add_queue(
        &mut self,
        declare: DeclareQueue,
        settings_epoch: Option<u64>,
    ) -> Option<Arc<Queue>> {
        let mut queue = self.new_queue(declare);
        if let Some(configured) = settings_epoch {
            queue.settings_epoch = configured;
        }
        let queue = Arc::new(queue);

        let contents = self.catalog.vhosts.get_mut(&*queue.vhost)?;
        contents.memory_bytes += memory::queue_bytes(&queue);
        contents.queues.insert(queue.name.clone(), queue.clone());
        if queue.is_inbox() {
            contents.inbox_names.insert(queue.name.clone());
        }

        self.catalog.index_queue(queue.clone());
        if let Some(owner) = queue.exclusive_owner {
            self.catalog.exclusive_queues.insert((owner, queue.group));
        }
        if let Some(home) = queue.transient_host() {
            self.catalog.transient_queues.insert((home, queue.group));
        }

        self.effects.push(Effect::QueueDeclared(queue.clone()));
        self.invalidate_routes();
        Some(queue)
    }

    /// The queue that `declare` describes, with the policies that apply to it.
    fn new_queue(&self, declare: DeclareQueue) -> Queue {
        let kind = Kind::from_arguments(&declare.arguments);
        let is_inbox = declare
            .exclusive_owner
            .is_some_and(|owner| owner.id == INBOX_OWNER_SESSION_NUMBER);

        // Neither policies nor arguments apply to an inbox.
        let mut policies = EffectivePolicies::default();
        let mut settings = Arguments::default();
        let mut settings_epoch = 0;
        if !is_inbox {
            policies = self
                .catalog
                .policies_of_queue(&declare.vhost, kind, &declare.name);
            settings =
                policies.queue_settings(kind, &declare.arguments, self.catalog.format_version());
            settings = self.with_mark_scope(settings, &declare.vhost, &declare.name);
            // The queue's state machine starts with the settings from its arguments alone. A
            // non-zero settings epoch means that it must be sent the effective settings.
            if settings != Arguments::from_table(kind, &declare.arguments) {
                settings_epoch = self.command_id;
            }
        }

        Queue {
            group: GroupId(self.command_id),
            vhost: declare.vhost,
            name: declare.name,
            kind,
            durable: declare.durable && declare.exclusive_owner.is_none(),
            declared_durable: declare.durable,
            auto_delete: declare.auto_delete,
            exclusive_owner: declare.exclusive_owner,
            arguments: EncodedTable::from(&declare.arguments),
            policies,
            may_have_dead_letters: settings.dead_letter_exchange.is_some(),
            settings,
            pause: None,
            settings_epoch,
            placement: declare.placement,
            purpose: QueuePurpose::Ordinary,
            skipped_entries: Vec::new(),
        }
    }

    /// Sets the log entries that the queue's replicas must skip instead of applying.
    pub(super) fn set_skipped_entries(&mut self, old: &Queue, skipped_entries: Vec<u64>) {
        let queue = self.replace_queue(Queue {
            skipped_entries,
            ..old.clone()
        });
        self.effects.push(Effect::QueueReconfigured(queue));
    }

    /// Pauses the queue's deliveries, or resumes them if `pause` is `None`.
    pub(super) fn set_pause(&mut self, old: &Queue, pause: Option<Box<Pause>>) {
        let queue = self.replace_queue(Queue {
            pause,
            settings_epoch: self.command_id,
            ..old.clone()
        });
        self.effects.push(Effect::QueueReconfigured(queue));
    }

    /// Lets the queue outlive its deletion until it has forwarded the messages that are moved.
    pub(super) fn expect_moves(&mut self, group: GroupId) {
        let Some(old) = self.catalog.queues_by_group.get(&group).cloned() else {
            return;
        };
        // A hidden queue is not deleted by itself, and a snapshot would not keep its flag.
        if !old.is_hidden() {
            self.replace_queue(Queue {
                may_have_dead_letters: true,
                ..Queue::clone(&old)
            });
        }
    }

    /// Replaces a queue's placement.
    pub(super) fn set_placement(&mut self, group: GroupId, placement: Placement) {
        let Some(old) = self.catalog.queues_by_group.get(&group).cloned() else {
            return;
        };
        let queue = self.replace_queue(Queue {
            placement,
            ..Queue::clone(&old)
        });
        self.effects.push(Effect::QueuePlacementChanged(queue));
        // Cached routes hold the old placement.
        self.invalidate_routes();
    }

    /// Deletes a queue as far as clients can see. If the queue may have dead-lettered messages to
    /// forward, it stays as a hidden, ended queue until its leader asks for its removal. Otherwise
    /// it is removed at once.
    pub(super) fn delete_queue(&mut self, group: GroupId) {
        let Some(queue) = self.catalog.queues_by_group.get(&group).cloned() else {
            return;
        };
        if !queue.may_have_dead_letters || queue.is_lost() {
            self.discard_queue(group);
            return;
        }
        if queue.is_hidden() {
            return;
        }
        let Some(contents) = self.catalog.vhosts.get_mut(&*queue.vhost) else {
            return;
        };

        contents.ended_queues.insert(group);
        if let Some(owner) = queue.exclusive_owner {
            self.catalog.exclusive_queues.remove(&(owner, group));
        }

        let ended = self.replace_queue(Queue {
            purpose: QueuePurpose::Ended,
            pause: None,
            policies: EffectivePolicies::default(),
            settings: Arguments::from_table(queue.kind, &queue.arguments.decode()),
            ..Queue::clone(&queue)
        });
        self.effects.push(Effect::QueueReconfigured(ended));
        self.remove_name_and_bindings(&queue);
    }

    /// Removes a queue at once, even if it still has dead-lettered messages to forward.
    pub(super) fn discard_queue(&mut self, group: GroupId) {
        let Some(queue) = self.catalog.queues_by_group.get(&group).cloned() else {
            return;
        };
        let Some(contents) = self.catalog.vhosts.get_mut(&*queue.vhost) else {
            return;
        };

        match queue.purpose {
            QueuePurpose::Ordinary => {
                contents.memory_bytes -= memory::queue_bytes(&queue);
                self.unregister_queue(&queue);
                self.remove_name_and_bindings(&queue);
            }
            // The name was released when the queue ended, and another queue may have it now.
            QueuePurpose::Ended => {
                contents.ended_queues.remove(&group);
                contents.memory_bytes -= memory::queue_bytes(&queue);
                self.unregister_queue(&queue);
            }
            QueuePurpose::ProtocolStore => {
                contents.protocol_stores.remove(&queue.name);
                self.unregister_queue(&queue);
            }
            // An exchange's hidden queue is only deleted with its exchange.
            QueuePurpose::DelayedMessages | QueuePurpose::RecentHistory => {}
        }
    }

    /// Frees a queue's name in its vhost, and removes the bindings to that name.
    fn remove_name_and_bindings(&mut self, queue: &Queue) {
        if let Some(contents) = self.catalog.vhosts.get_mut(&*queue.vhost) {
            contents.queues.remove(&*queue.name);
            contents.inbox_names.remove(&*queue.name);
        }
        self.invalidate_routes();

        let destination = Destination::Queue(queue.name.clone());
        let mut unused = Vec::new();
        self.remove_bindings_to(&queue.vhost, &destination, &mut unused);
        self.remove_unused_exchanges(unused);
    }

    /// Removes a queue from the cluster-wide indexes, and reports its deletion. The caller removes
    /// it from its vhost.
    fn unregister_queue(&mut self, queue: &Arc<Queue>) {
        self.catalog.unindex_queue(queue.group);
        self.catalog.topic_filters.remove(&queue.group);
        if let Some(owner) = queue.exclusive_owner {
            self.catalog.exclusive_queues.remove(&(owner, queue.group));
        }
        if let Some(home) = queue.transient_host() {
            self.catalog.transient_queues.remove(&(home, queue.group));
        }
        self.effects.push(Effect::QueueDeleted(queue.clone()));
    }

    /// Removes an exchange from the cluster-wide indexes, reports its deletion, and removes its
    /// hidden queue. The caller removes the exchange from its vhost.
    fn unregister_exchange(&mut self, exchange: &Arc<Exchange>) {
        let key = (exchange.vhost.clone(), exchange.name.clone());
        self.catalog.transient_exchanges.remove(&key);
        self.effects.push(Effect::ExchangeDeleted(exchange.clone()));

        if let Some(group) = exchange.hidden_queue_group()
            && let Some(queue) = self.catalog.queues_by_group.get(&group).cloned()
        {
            self.unregister_queue(&queue);
        }
    }

    /// Removes an exchange with its bindings, and the auto-delete exchanges that this leaves
    /// unused.
    pub(super) fn remove_exchange(&mut self, exchange: &Arc<Exchange>) {
        let mut unused = Vec::new();
        self.remove_one_exchange(exchange, &mut unused);
        self.remove_unused_exchanges(unused);
    }

    /// Adds a binding. `number` becomes its [`Binding::creation_order`] if its source is a
    /// consistent hash exchange.
    pub(super) fn add_binding(&mut self, bind: Bind, number: u64) {
        let Some(contents) = self.catalog.vhosts.get_mut(&*bind.vhost) else {
            return;
        };
        let Some(exchange) = contents.exchanges.get(&*bind.source).cloned() else {
            return;
        };
        let target = match &bind.destination {
            Destination::Queue(name) => match contents.queues.get(&**name) {
                Some(queue) => Target::Queue(queue.group),
                None => return,
            },
            Destination::Exchange(name) => Target::Exchange(name.clone()),
        };

        let is_numbered = exchange.routing_kind() == exchange::Kind::ConsistentHash;
        let binding = Arc::new(Binding {
            memory_bytes: memory::binding_bytes(&exchange, &bind.routing_key, &bind.arguments),
            creation_order: if is_numbered { number } else { 0 },
            vhost: bind.vhost,
            source: bind.source,
            destination: bind.destination,
            target,
            routing_key: bind.routing_key,
            arguments: EncodedTable::from(&bind.arguments),
        });

        contents.insert_binding(binding.clone());
        self.effects.push(Effect::Bound { exchange, binding });
        self.invalidate_routes();
    }

    /// Adds and removes topic patterns that the sessions of an inbox or a store subscribe to.
    pub(super) fn change_filters(&mut self, change: ChangeFilters) {
        if !self.catalog.queues_by_group.contains_key(&change.group) {
            return;
        }
        let filters = self.catalog.topic_filters.entry(change.group).or_default();
        filters.apply(change);
        self.invalidate_routes();
    }

    /// Removes a binding, and the auto-delete exchanges that this leaves unused.
    pub(super) fn remove_binding(&mut self, binding: &Arc<Binding>) {
        let mut unused = Vec::new();
        self.remove_one_binding(binding, &mut unused);
        self.remove_unused_exchanges(unused);
    }

    /// Removes a binding. If it was the last one of an auto-delete exchange, adds the exchange to
    /// `unused`.
    fn remove_one_binding(&mut self, binding: &Arc<Binding>, unused: &mut Vec<Arc<Exchange>>) {
        let Some(contents) = self.catalog.vhosts.get_mut(&*binding.vhost) else {
            return;
        };
        contents.remove_binding(binding);

        if let Some(exchange) = contents.exchanges.get(&*binding.source) {
            if exchange.auto_delete && contents.bindings_from(&binding.source).next().is_none() {
                unused.push(exchange.clone());
            }
            self.effects.push(Effect::Unbound {
                exchange: exchange.clone(),
                binding: binding.clone(),
            });
        }
        self.invalidate_routes();
    }

    /// Removes all bindings to `destination`. Adds the auto-delete exchanges that lose their last
    /// binding to `unused`.
    fn remove_bindings_to(
        &mut self,
        vhost: &VhostName,
        destination: &Destination,
        unused: &mut Vec<Arc<Exchange>>,
    ) {
        let bindings: Vec<_> = self
            .catalog
            .bindings_to(vhost, destination)
            .cloned()
            .collect();
        for binding in bindings {
            self.remove_one_binding(&binding, unused);
        }
    }

    /// Removes an exchange with the bindings from it and to it. Adds the auto-delete exchanges that
    /// lose their last binding to `unused`.
    fn remove_one_exchange(&mut self, exchange: &Arc<Exchange>, unused: &mut Vec<Arc<Exchange>>) {
        let Some(contents) = self.catalog.vhosts.get_mut(&*exchange.vhost) else {
            return;
        };
        // This function is called twice for an exchange that is bound to itself. The second call
        // does nothing.
        let current = contents.exchanges.get(&*exchange.name);
        if current.is_none_or(|current| current.id != exchange.id) {
            return;
        }
        contents.exchanges.remove(&*exchange.name);
        contents.memory_bytes -= memory::exchange_bytes(exchange);

        // The exchange's outgoing bindings are removed without an `Unbound` effect for each.
        let outgoing: Vec<_> = contents.bindings_from(&exchange.name).cloned().collect();
        for binding in &outgoing {
            contents.remove_binding(binding);
        }
        self.effects
            .push(Effect::BindingsDeletedWithSource(outgoing));

        self.unregister_exchange(exchange);
        self.invalidate_routes();

        let destination = Destination::Exchange(exchange.name.clone());
        self.remove_bindings_to(&exchange.vhost, &destination, unused);
    }

    /// Removes auto-delete exchanges that lost their last binding, which may cascade. It loops
    /// instead of recursing, because clients control the length of the chain.
    fn remove_unused_exchanges(&mut self, mut unused: Vec<Arc<Exchange>>) {
        while let Some(exchange) = unused.pop() {
            self.remove_one_exchange(&exchange, &mut unused);
        }
    }

    /// Deletes the exclusive queues of a session that has ended.
    pub(super) fn delete_exclusive_queues(&mut self, session: SessionId) {
        let groups: Vec<_> = self
            .catalog
            .exclusive_queues(session)
            .map(|queue| queue.group)
            .collect();
        for group in groups {
            self.delete_queue(group);
        }
    }

    /// Removes the transient queues of `node`'s incarnations up to `incarnation`, inclusive.
    pub(super) fn remove_transient_queues(&mut self, node: NodeId, incarnation: u64) {
        let first_home = NodeIncarnation {
            node,
            incarnation: 0,
        };
        let last_home = NodeIncarnation { node, incarnation };
        let keys = (first_home, GroupId::MIN)..=(last_home, GroupId::MAX);

        let groups: Vec<_> = self
            .catalog
            .transient_queues
            .range(keys)
            .map(|(_, group)| *group)
            .collect();
        for group in groups {
            self.discard_queue(group);
        }
    }

    /// Removes the non-durable exchanges that may have been declared before a full cluster restart.
    /// An exchange stays only if some live node knows that the cluster has been up ever since its
    /// declaration.
    pub(super) fn remove_stale_transient_exchanges(&mut self) {
        let live_nodes = self.catalog.nodes.values().filter(|node| node.live);
        let up_since = live_nodes.map(|node| node.since).min();

        let orphans: Vec<_> = self
            .catalog
            .transient_exchanges
            .iter()
            .filter_map(|(vhost, name)| self.catalog.exchange(vhost, name))
            .filter(|exchange| up_since.is_none_or(|since| exchange.id < since))
            .cloned()
            .collect();
        for exchange in orphans {
            self.remove_exchange(&exchange);
        }
    }
}

/// The exchange that `declare` describes, without policies and without routes.
fn new_exchange(id: u64, kind: exchange::Kind, declare: DeclareExchange) -> Exchange {
    let table = &declare.arguments;
    Exchange {
        id,
        vhost: declare.vhost,
        name: declare.name,
        kind,
        durable: declare.durable,
        auto_delete: declare.auto_delete,
        internal: declare.internal,
        arguments: EncodedTable::from(table),
        policies: EffectivePolicies::default(),
        alternate_exchange: arguments::alternate_exchange(table),
        deduplication_cache: kind.deduplication_cache_settings(table).map(Box::new),
        routes: Arc::new(ArcSwap::from_pointee(Matcher::new(kind, table))),
    }
}

/// Removes the entries whose keys `should_remove` selects, and returns those keys.
fn remove_where<K: Clone + Ord, V: Clone>(
    map: &mut imbl::OrdMap<K, V>,
    should_remove: impl Fn(&K) -> bool,
) -> Vec<K> {
    let keys: Vec<K> = map
        .keys()
        .filter(|key| should_remove(key))
        .cloned()
        .collect();
    for key in &keys {
        map.remove(key);
    }
    keys
}
