//! Property tests: the catalog stays consistent under random changes.

use proptest::prelude::*;

use warren_model::name::VhostName;

use super::*;

const QUEUES: &[&str] = &["q1", "q2", "q3"];
const EXCHANGES: &[&str] = &["", "amq.topic", "x1", "x2", "x3"];
const KEYS: &[&str] = &["", "a", "a.b", "a.*", "#", "#.#.#"];
const VHOSTS: &[&str] = &["/", "v"];

fn name(names: &'static [&'static str]) -> impl Strategy<Value = &'static str> {
    prop::sample::select(names)
}

fn any_process() -> impl Strategy<Value = NodeIncarnation> {
    (1..4u64, 1..4u64).prop_map(|(node, incarnation)| process(NodeId(node), incarnation))
}

fn any_session() -> impl Strategy<Value = SessionId> {
    (any_process(), 1..3u64).prop_map(|(process, id)| SessionId {
        node: process.node,
        incarnation: process.incarnation,
        id,
    })
}

fn any_arguments() -> impl Strategy<Value = Table> {
    let fields: Vec<&'static [&'static str]> = vec![
        &[],
        &[],
        &["x-message-ttl=5"],
        &["x-dead-letter-exchange=x1"],
        &["x-queue-type=quorum"],
        &["alternate-exchange=x1"],
        &["alternate-exchange=x2"],
        &["x-match=any", "a=1"],
    ];
    prop::sample::select(fields).prop_map(|fields| table(fields.iter().copied()))
}

fn any_queue() -> impl Strategy<Value = Change> {
    let owner = prop::option::weighted(0.2, any_session());
    (
        name(VHOSTS),
        name(QUEUES),
        any::<bool>(),
        any::<bool>(),
        owner,
        any_arguments(),
        any_process(),
    )
        .prop_map(
            |(vhost, name, durable, auto_delete, exclusive_owner, arguments, home)| {
                let mut queue = DeclareQueue {
                    vhost: vhost.into(),
                    durable,
                    auto_delete,
                    exclusive_owner,
                    arguments,
                    ..declare(name)
                };
                if queue.is_transient() {
                    queue.placement = Placement::Transient { home };
                }
                Change::DeclareQueue(queue)
            },
        )
}

fn any_exchange() -> impl Strategy<Value = Change> {
    let kind = name(&[
        "direct",
        "fanout",
        "topic",
        "headers",
        "unknown",
        "x-consistent-hash",
        "x-modulus-hash",
        "x-random",
        "x-delayed-message",
    ]);
    (
        name(VHOSTS),
        name(EXCHANGES),
        kind,
        any::<bool>(),
        any::<bool>(),
        any_arguments(),
    )
        .prop_map(|(vhost, name, kind, durable, auto_delete, mut arguments)| {
            let declare = exchange(name, kind);
            if declare.delays.is_some() {
                arguments.insert("x-delayed-type", Value::LongStr("fanout".into()));
            }
            Change::DeclareExchange(DeclareExchange {
                vhost: vhost.into(),
                durable,
                auto_delete,
                arguments,
                ..declare
            })
        })
}

fn any_bind() -> impl Strategy<Value = Bind> {
    let destination = prop_oneof![
        name(QUEUES).prop_map(to_queue),
        name(EXCHANGES).prop_map(|name| Destination::Exchange(name.into())),
    ];
    (
        name(VHOSTS),
        name(EXCHANGES),
        destination,
        name(KEYS),
        any_arguments(),
        any_session(),
    )
        .prop_map(
            |(vhost, source, destination, key, arguments, session)| Bind {
                vhost: vhost.into(),
                arguments,
                session,
                ..bind(source, destination, key)
            },
        )
}

fn any_policy() -> impl Strategy<Value = SetPolicy> {
    let definitions = [
        r#"{"max-length":3,"dead-letter-exchange":"x1"}"#,
        r#"{"alternate-exchange":"x1"}"#,
        r#"{"delivery-limit":2,"max-length":9}"#,
    ];
    let definition = prop::sample::select(definitions.to_vec());
    let apply_to = prop::sample::select(vec![
        ApplyTo::All,
        ApplyTo::QuorumQueues,
        ApplyTo::Exchanges,
    ]);
    let fields = (
        name(VHOSTS),
        name(&["p1", "p2"]),
        name(&["", "1", "x", "("]),
        any::<bool>(),
    );
    (fields, apply_to, 0..2i64, definition).prop_map(
        |((vhost, name, pattern, operator), apply_to, priority, definition)| SetPolicy {
            vhost: vhost.into(),
            name: name.into(),
            operator,
            pattern: pattern.into(),
            apply_to,
            priority,
            definition: serde_json::from_str(definition).expect("an object"),
        },
    )
}

fn any_change() -> impl Strategy<Value = Change> {
    let user = || name(&["guest", "u"]).prop_map(warren_model::name::UserName::from);
    let vhost = || name(VHOSTS).prop_map(VhostName::from);
    prop_oneof![
        8 => any_queue(),
        8 => any_exchange(),
        16 => any_bind().prop_map(Change::Bind),
        8 => any_bind().prop_map(Change::Unbind),
        // An index into the existing queues, which `resolve` turns into a group id.
        4 => (0..8u64).prop_map(|group| Change::DeleteQueue { group: GroupId(group) }),
        2 => (0..8u64).prop_map(|group| Change::DiscardQueue { group: GroupId(group) }),
        2 => (0..8u64, 1..4u64, 0..2u64).prop_map(|(group, node, more)| {
            Change::pin_queue(GroupId(group), (node..=node + more).map(NodeId).collect(), NodeId(node))
        }),
        // `resolve` fills in the queue's latest placement epoch.
        2 => (0..8u64).prop_map(|group| Change::QueueMoved { group: GroupId(group), placement_epoch: 0 }),
        1 => (1..4u64, any::<bool>()).prop_map(|(node, draining)| Change::DrainNode { node: NodeId(node), draining }),
        2 => (0..8u64, proptest::option::of(0..3u64)).prop_map(|(group, since_ms)| Change::SetQueuePause { group: GroupId(group), pause: since_ms.map(|since_ms| Box::new(Pause { by: "u".into(), since_ms })) }),
        1 => (0..8u64).prop_map(|group| Change::ExpectMoves { group: GroupId(group) }),
        1 => (0..8u64, 1..4u64).prop_map(|(group, entry)| Change::SkipEntry { group: GroupId(group), entry }),
        3 => (vhost(), name(EXCHANGES), any::<bool>()).prop_map(|(vhost, name, if_unused)| {
            Change::DeleteExchange(DeleteExchange { vhost, name: name.into(), if_unused })
        }),
        2 => any_process().prop_map(|process| Change::NodeUp { process, name: "n".into(), address: "a".into(), zone: String::new(), data_dir_id: process.incarnation / 2, version: 2, sessions_from: 0 }),
        1 => (1..4_u16).prop_map(|version| Change::RaiseVersion { version }),
        1 => any_process().prop_map(|process| Change::NodeDown { process }),
        1 => (1..4u64).prop_map(|node| Change::NodeForgotten { node: NodeId(node) }),
        1 => (1..5u64, 0..9u64).prop_map(|(node, data_dir_id)| {
            Change::JoinNode { node: NodeId(node), name: format!("n{node}"), address: format!("a{node}"), data_dir_id }
        }),
        1 => (1..4u64, 0..2u64, 0..9u64).prop_map(|(node, more, until)| {
            Change::ForceRecovery { survivors: (node..=node + more).map(NodeId).collect(), until, cluster_id: format!("c{until}") }
        }),
        1 => (0..8u64, 1..4u64).prop_map(|(group, node)| Change::ForceQueueRecovery { group: GroupId(group), survivors: vec![NodeId(node)], known_epoch: 0 }),
        2 => any_session().prop_map(|session| Change::SessionEnded { session }),
        1 => vhost().prop_map(|name| Change::AddVhost(VhostAttributes { name, ..VhostAttributes::default() })),
        1 => vhost().prop_map(|name| {
            let default_queue_type = "quorum".to_owned();
            Change::SetVhost(VhostAttributes { name, default_queue_type, ..VhostAttributes::default() })
        }),
        1 => vhost().prop_map(|name| Change::DeleteVhost { name }),
        1 => user().prop_map(|name| Change::AddUser(AddUser { name, password: None, tags: vec!["t".into()] })),
        1 => user().prop_map(|name| Change::DeleteUser { name }),
        1 => (user(), 0..4_u64).prop_map(|(user, token)| Change::RevokeToken { user, token }),
        1 => (user(), vhost()).prop_map(|(user, vhost)| {
            let configure = "a".into();
            let write = "(".into();
            let read = String::new();
            Change::SetPermissions(SetPermissions { user, vhost, configure, write, read })
        }),
        1 => (user(), vhost()).prop_map(|(user, vhost)| Change::ClearPermissions { user, vhost }),
        4 => any_policy().prop_map(Change::SetPolicy),
        2 => any_policy().prop_map(|SetPolicy { vhost, name, operator, .. }| Change::ClearPolicy { vhost, name, operator }),
        1 => (vhost(), -1..3i64).prop_map(|(vhost, max)| {
            Change::SetVhostLimits { vhost, limits: [("max-queues".to_owned(), max)].into_iter().collect() }
        }),
        1 => (user(), -1..3i64).prop_map(|(user, max)| {
            Change::SetUserLimits { user, limits: [("max-channels".to_owned(), max)].into_iter().collect() }
        }),
        1 => (user(), vhost(), name(EXCHANGES)).prop_map(|(user, vhost, exchange)| {
            let write = "{username}".into();
            let read = "(".into();
            Change::SetTopicPermission(SetTopicPermission { user, vhost, exchange: exchange.into(), write, read })
        }),
        1 => (user(), vhost(), prop::option::of(name(EXCHANGES))).prop_map(|(user, vhost, exchange)| {
            Change::ClearTopicPermission { user, vhost, exchange: exchange.map(Into::into) }
        }),
        1 => (any::<bool>(), vhost()).prop_map(|(global, vhost)| {
            let (vhost, component) = if global { ("".into(), "") } else { (vhost, "c") };
            Change::SetParameter(Parameter { vhost, component: component.into(), name: "n".into(), value: "1".into(), ..Parameter::default() })
        }),
        1 => vhost().prop_map(|vhost| Change::ClearParameter { vhost, component: "c".into(), name: "n".into() }),
    ]
}

/// Replaces the queue indexes in a generated change with the group ids of existing queues.
fn resolve(change: &Change, catalog: &Catalog) -> Change {
    let groups: Vec<_> = catalog.all_queues().map(|queue| queue.group).collect();
    let pick = |number: u64| {
        groups
            .get(usize::try_from(number).unwrap_or_default())
            .copied()
            .unwrap_or(GroupId(number))
    };
    match change.clone() {
        Change::DeleteQueue { group } => Change::DeleteQueue {
            group: pick(group.get()),
        },
        Change::DiscardQueue { group } => Change::DiscardQueue {
            group: pick(group.get()),
        },
        Change::ForceQueueRecovery {
            group, survivors, ..
        } => {
            let group = pick(group.get());
            let known_epoch = catalog
                .queue_by_group(group)
                .map_or(0, |queue| queue.recovery_epoch());
            Change::ForceQueueRecovery {
                group,
                survivors,
                known_epoch,
            }
        }
        Change::QueueMoved { group, .. } => {
            let group = pick(group.get());
            let placement_epoch = catalog
                .queue_by_group(group)
                .and_then(|queue| queue.move_epoch());
            Change::QueueMoved {
                group,
                placement_epoch: placement_epoch.unwrap_or_default(),
            }
        }
        Change::SetQueuePause { group, pause } => Change::SetQueuePause {
            group: pick(group.get()),
            pause,
        },
        Change::ExpectMoves { group } => Change::ExpectMoves {
            group: pick(group.get()),
        },
        Change::SkipEntry { group, entry } => Change::SkipEntry {
            group: pick(group.get()),
            entry,
        },
        Change::PlaceQueue {
            group,
            replicas,
            leader,
            ..
        } => Change::pin_queue(pick(group.get()), replicas, leader),
        other => other,
    }
}

fn check_invariants(node: &Node) {
    let catalog = node.catalog();
    let mut queues = 0;
    for (vhost, space) in &catalog.vhosts {
        assert_eq!(&space.vhost.name, vhost);
        assert!(
            space
                .ended_queues
                .iter()
                .all(|group| catalog.queues_by_group[group].is_ended())
        );
        queues += space.ended_queues.len();
        for (name, queue) in &space.queues {
            queues += 1;
            assert_eq!((&queue.vhost, &queue.name), (vhost, name));
            assert_eq!(
                catalog.queue_by_group(queue.group).map(|own| own.group),
                Some(queue.group)
            );
            let routed = catalog
                .route(vhost, "", &RoutingInput::from_routing_keys(&[name]))
                .expect("the default exchange is always there");
            assert!(matches!(routed.as_slice(), [own] if own.group == queue.group));
            assert_eq!(queue.is_transient(), !queue.durable);
            assert_eq!(queue.is_transient(), queue.replicas().is_empty());
            assert!(
                queue
                    .target_replicas()
                    .iter()
                    .all(|node| queue.replicas().contains(node))
            );
            // A move that only adds replicas has none that leaves.
            let has_leaving_replica = queue.target_replicas().len() < queue.replicas().len();
            assert!(queue.move_epoch().is_some() || !has_leaving_replica);
            if let Some(home) = queue.transient_host() {
                assert!(catalog.transient_queues.contains(&(home, queue.group)));
            }
            if let Some(owner) = queue.exclusive_owner {
                assert!(catalog.exclusive_queues.contains(&(owner, queue.group)));
            }
            check_policies(catalog, queue);
        }
        for exchange in space.exchanges.values() {
            assert!(
                exchange
                    .policies
                    .ptr_eq(&space.policies_of_exchange(&exchange.name))
            );
        }
        for (key, binding) in &space.bindings_by_source {
            assert_eq!(key, &catalog::BindingIdentity::of(binding));
            assert!(
                space
                    .bindings_by_destination
                    .contains_key(&(binding.destination.clone(), key.clone()))
            );
            assert!(
                space.exchanges.contains_key(&*binding.source),
                "a binding without a source"
            );
            match (&binding.destination, &binding.target) {
                (Destination::Queue(name), Target::Queue(group)) => {
                    let queue = space
                        .queues
                        .get(&**name)
                        .expect("a binding to a queue that is there");
                    assert_eq!(queue.group, *group);
                }
                (Destination::Exchange(name), Target::Exchange(target)) => {
                    assert_eq!(name, target);
                    assert!(
                        space.exchanges.contains_key(&**name),
                        "a binding without a destination"
                    );
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(
            space.bindings_by_source.len(),
            space.bindings_by_destination.len()
        );
        for exchange in space.exchanges.values() {
            let transient = catalog
                .transient_exchanges
                .contains(&(vhost.clone(), exchange.name.clone()));
            assert_eq!(transient, !exchange.durable);
            check_routes(catalog, space, exchange);
        }
        let all: Vec<_> = space
            .exchanges
            .values()
            .flat_map(|exchange| space.bindings_from(&exchange.name))
            .collect();
        assert_eq!(all.len(), space.bindings_by_source.len());
    }
    let delayed = catalog
        .vhosts
        .values()
        .flat_map(|space| space.exchanges.values());
    let delayed: BTreeSet<_> = delayed
        .filter_map(|exchange| exchange.delay_queue_group())
        .collect();
    let hidden = catalog
        .all_queues()
        .filter(|queue| queue.is_hidden() && !queue.is_ended());
    assert_eq!(delayed, hidden.map(|queue| queue.group).collect());
    assert_eq!(catalog.queues_by_group.len(), queues + delayed.len());
    let mut load = BTreeMap::<NodeId, NodeLoad>::new();
    for queue in catalog.all_queues() {
        if let Some(layout) = layouts::Layout::of(queue) {
            for node in queue.target_replicas() {
                load.entry(*node).or_default().replica_count += 1;
            }
            load.entry(queue.preferred_leader())
                .or_default()
                .leader_count += 1;
            assert!(catalog.queues_by_layout[&layout].contains(&queue.group));
        }
    }
    let leaders = load.values().map(|load| load.leader_count);
    assert_eq!(
        catalog
            .queue_per_layout()
            .map(|(_, count)| count)
            .sum::<usize>(),
        leaders.sum::<usize>()
    );
    assert!(catalog.load_by_node.iter().eq(load.iter()));
    let homes = catalog
        .all_queues()
        .filter(|queue| queue.is_transient())
        .count();
    assert_eq!(catalog.transient_queues.len(), homes);
    let owned = catalog
        .all_queues()
        .filter(|queue| queue.exclusive_owner.is_some() && !queue.is_ended())
        .count();
    assert_eq!(catalog.exclusive_queues.len(), owned);
    let exchanges: Vec<_> = catalog
        .vhosts
        .values()
        .flat_map(|space| space.exchanges.values())
        .collect();
    let transient = exchanges
        .iter()
        .filter(|exchange| !exchange.durable)
        .count();
    assert_eq!(catalog.transient_exchanges.len(), transient);
    let ids: BTreeSet<_> = exchanges.iter().map(|exchange| exchange.id).collect();
    assert_eq!(
        ids,
        node.matchers.keys().copied().collect(),
        "an actor for each exchange and no other"
    );
    for (user, vhost, _) in catalog.permissions() {
        assert!(catalog.user(user).is_some() && catalog.vhost(vhost).is_some());
    }
    for (user, vhost, topics) in catalog.all_topic_permissions() {
        assert!(catalog.user(user).is_some() && catalog.vhost(vhost).is_some());
        assert!(
            topics.iter().next().is_some(),
            "topic permissions of nothing"
        );
    }
    for (vhost, component, ..) in catalog.parameters() {
        assert!((vhost.is_empty() && component.is_empty()) || catalog.vhost(vhost).is_some());
    }
    for queue in catalog.all_queues() {
        if let Some(home) = queue.transient_host()
            && let Some(known) = catalog.nodes.get(&home.node)
        {
            assert!(
                home.incarnation >= known.process.incarnation,
                "a transient queue of a run that ended"
            );
            assert!(home.incarnation > known.process.incarnation || known.live);
        }
    }
}

/// A queue's settings match the current policies.
fn check_policies(catalog: &Catalog, queue: &Queue) {
    let policies = catalog.policies_of_queue(&queue.vhost, queue.kind, &queue.name);
    assert!(policies.ptr_eq(&queue.policies));
    assert_eq!(
        queue.settings,
        policies.queue_settings(
            queue.kind,
            &queue.arguments.decode(),
            catalog.format_version()
        )
    );
    let is_declared = queue.pause.is_none()
        && queue.settings == Arguments::from_table(queue.kind, &queue.arguments.decode());
    assert!(
        is_declared || queue.settings_epoch > 0,
        "settings that nobody was told of"
    );
    assert_eq!(
        catalog
            .queue_by_group(queue.group)
            .map(|known| known.settings_epoch),
        Some(queue.settings_epoch)
    );
}

/// The incrementally updated routes equal those built from the current bindings.
fn check_routes(catalog: &Catalog, space: &catalog::VhostContents, exchange: &Exchange) {
    let mut matcher = Matcher::new(exchange.kind, &exchange.arguments.decode());
    for binding in space.bindings_from(&exchange.name) {
        matcher.bind(
            &binding.routing_key,
            &binding.arguments.decode(),
            &binding.target,
            binding.sort_key(exchange.routing_kind()),
        );
    }
    let headers = table(["a=1"]);
    for key in ["", "a", "a.b", "a.b.c"] {
        let keys = [key];
        let arrival = RoutingInput {
            headers: Some(&headers),
            ..RoutingInput::from_routing_keys(&keys)
        };
        let targets = |matcher: &Matcher| {
            let mut out = Vec::new();
            matcher.append_matching_targets(&arrival, &mut out);
            out.into_iter().collect::<BTreeSet<_>>()
        };
        let found = targets(&exchange.routes());
        assert_eq!(found, targets(&matcher), "{exchange:?} {key}");
        let queues = catalog
            .route(&exchange.vhost, &exchange.name, &arrival)
            .expect("it is there");
        let groups: BTreeSet<_> = queues.iter().map(|queue| queue.group).collect();
        assert_eq!(groups.len(), queues.len(), "a queue is named once");
        if !exchange.name.is_empty() {
            let direct = found.iter().filter_map(|target| match target {
                Target::Queue(group) => Some(*group),
                Target::Exchange(_) => None,
            });
            assert!(direct.into_iter().all(|group| groups.contains(&group)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 120, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_changes_keep_the_catalogs_invariants(
        changes in prop::collection::vec(any_change(), 1..80),
        split in any::<prop::sample::Index>(),
    ) {
        let mut node = Node::bootstrapped();
        let mut twin = Node::bootstrapped();
        let mut late = None;
        let split = split.index(changes.len());
        for (n, change) in changes.iter().enumerate() {
            if n == split {
                late = Some(node.restored());
            }
            let change = resolve(change, node.catalog());
            let before = node.catalog().clone();
            let bytes = MetadataMachine { catalog: before }.snapshot();
            let effects = node.apply(&change);
            check_invariants(&node);
            let refused = matches!(effects.last(), Some(Effect::Reply { outcome: Outcome::Refused(_), .. }));
            if refused {
                prop_assert_eq!(effects.len(), 1, "a refused change has no effects");
                let mut after = node.machine.clone();
                // A refused change only records its request id.
                after.catalog.applied_requests = requests::RequestHistory::default();
                let mut unchanged = MetadataMachine::new();
                unchanged.restore(&bytes).expect("a snapshot can be restored");
                unchanged.catalog.applied_requests = requests::RequestHistory::default();
                prop_assert_eq!(after.snapshot(), unchanged.snapshot());
            }
            let again = twin.apply(&change);
            prop_assert_eq!(format!("{effects:?}"), format!("{again:?}"), "two runs are equal");
            if let Some(late) = &mut late {
                let later = late.apply(&change);
                prop_assert_eq!(effects.len(), later.len(), "a restored machine goes on alike");
            }
        }
        let snapshot = node.machine.snapshot();
        prop_assert_eq!(&snapshot, &twin.machine.snapshot());
        let restored = node.restored();
        check_invariants(&restored);
        prop_assert_eq!(&snapshot, &restored.machine.snapshot());
        if let Some(late) = late {
            check_invariants(&late);
            prop_assert_eq!(&snapshot, &late.machine.snapshot(), "snapshot and rest make the whole");
        }
    }

    #[test]
    fn changes_survive_the_log(change in any_change()) {
        let request = RequestId { node: NodeId(1), incarnation: 2, id: 3 };
        let bytes = change.encode(request);
        let decoded: Vec<_> = change::decode_commands(&bytes).collect();
        prop_assert_eq!(decoded, vec![(request, Ok(change))]);
    }

    #[test]
    fn random_bytes_never_cause_a_panic(payload in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut node = Node::bootstrapped();
        node.apply_payload(&payload);
        check_invariants(&node);
        let _ = MetadataMachine::new().restore(&[payload.into()]);
    }
}
