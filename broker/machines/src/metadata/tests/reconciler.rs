//! The reconciler, with a metadata machine and queue leaders that complete each move when told to.

use super::*;
use crate::metadata::reconciler::{
    MoveReason, PAUSE_PARAMETER, Reconciler, ReconcilerOptions, TickInput,
};

const RULES: ReconcilerOptions = ReconcilerOptions {
    is_enabled: true,
    default_group_size: 3,
    group_size_min: 1,
    concurrent_moves_max: 4,
    node_uptime_ms_min: 5_000,
    replace_after_downtime_ms: 600_000,
};

struct Cluster {
    node: Node,
    reconciler: Reconciler,
    now_ms: u64,
    full_disks: Vec<u64>,
}

impl Cluster {
    /// Node `n` is in the zone that the `n`th letter names, or in none for a dot.
    fn founded(zones: &str, rules: ReconcilerOptions) -> Self {
        let node = Node::bootstrapped();
        let reconciler = Reconciler::new(rules);
        let mut cluster = Self {
            node,
            reconciler,
            now_ms: 0,
            full_disks: Vec::new(),
        };
        for (id, zone) in (1..).zip(zones.chars()) {
            cluster.start(id, zone);
        }
        cluster
    }

    fn start(&mut self, id: u64, zone: char) {
        self.node.apply(&Change::NodeUp {
            process: process(NodeId(id), self.node.index),
            name: format!("n{id}"),
            address: String::new(),
            zone: zone.to_string().replace('.', ""),
            data_dir_id: 0,
            version: version::LATEST,
            sessions_from: 0,
        });
    }

    fn join(&mut self, zones: &str) {
        for zone in zones.chars() {
            let node = self
                .node
                .catalog()
                .nodes()
                .map(|(id, _)| id.get())
                .max()
                .expect("a founder")
                + 1;
            let name = format!("n{node}");
            let address = format!("n{node}:1");
            self.node.apply(&Change::JoinNode {
                node: NodeId(node),
                name,
                address,
                data_dir_id: 1,
            });
            self.start(node, zone);
        }
    }

    fn kill(&mut self, id: u64) {
        let process = self
            .node
            .catalog()
            .node(NodeId(id))
            .expect("a member")
            .process;
        self.node.apply(&Change::NodeDown { process });
    }

    /// Declares a queue as a client of node 1 does.
    fn declare(&mut self, name: &str, arguments: Table) -> u64 {
        let mut queue = DeclareQueue {
            arguments,
            ..declare(name)
        };
        let locator = arguments::LeaderLocator::ClientLocal;
        queue.placement = place_new_queue(
            self.node.catalog(),
            NodeId(1),
            &[],
            &[],
            RULES.default_group_size,
            locator,
            &queue,
        );
        let Outcome::Queue(queue) = self.node.outcome(&Change::DeclareQueue(queue)) else {
            panic!("not declared")
        };
        queue.group.get()
    }

    fn declare_many(&mut self, count: usize) {
        for number in 0..count {
            self.declare(&format!("q{number}"), Table::new());
        }
    }

    fn declare_on(&mut self, name: &str, replicas: &[u64]) {
        let placement = Placement::replicated(NodeId::from_numbers(replicas), NodeId(replicas[0]));
        self.node.apply(&Change::DeclareQueue(DeclareQueue {
            placement,
            ..declare(name)
        }));
    }

    /// What the reconciler wants after `ms` more milliseconds.
    fn plan_after(&mut self, ms: u64) -> Vec<(Change, Option<MoveReason>)> {
        let has_disk_alarm = |node: NodeId| self.full_disks.contains(&node.get());
        let facts = |now_ms, is_metadata_leader| TickInput {
            now_ms,
            is_metadata_leader,
            is_reachable: &|_| true,
            has_disk_alarm: &has_disk_alarm,
        };
        assert!(
            self.reconciler
                .tick(self.node.catalog(), &facts(self.now_ms, false))
                .is_empty()
        );
        self.now_ms += ms;
        self.reconciler
            .tick(self.node.catalog(), &facts(self.now_ms, true))
    }

    /// Applies what the reconciler wants after `ms`. Returns the reasons of the moves.
    fn act_after(&mut self, ms: u64) -> Vec<MoveReason> {
        let planned = self.plan_after(ms);
        for (change, _) in &planned {
            self.node.apply(change);
        }
        planned
            .into_iter()
            .filter_map(|(_, reason)| reason)
            .collect()
    }

    fn finish_moves(&mut self) {
        loop {
            let moving = self
                .node
                .catalog()
                .queue_per_layout()
                .find_map(|(queue, _)| Some((queue.group, queue.move_epoch()?)));
            let Some((group, placement_epoch)) = moving else {
                return;
            };
            self.node.apply(&Change::QueueMoved {
                group,
                placement_epoch,
            });
        }
    }

    /// Returns the number of moves until the reconciler wants no more.
    fn settle(&mut self) -> usize {
        let mut count = 0;
        let mut wait_ms = RULES.node_uptime_ms_min;
        loop {
            let moves = self.act_after(std::mem::replace(&mut wait_ms, 1)).len();
            self.finish_moves();
            count += moves;
            assert!(count < 1_000_000, "the reconciler undoes its own moves");
            if moves == 0 {
                return count;
            }
        }
    }

    fn wanted(&self, name: &str) -> Vec<u64> {
        let queue = self.node.catalog().queue("/", name).expect("declared");
        let sorted: BTreeSet<u64> = queue
            .target_replicas()
            .iter()
            .copied()
            .map(NodeId::get)
            .collect();
        sorted.into_iter().collect()
    }

    fn loads(&self) -> Vec<NodeLoad> {
        self.node
            .catalog()
            .nodes()
            .map(|(id, _)| self.node.catalog().node_load(id))
            .collect()
    }

    #[track_caller]
    fn assert_spread(&self, size: usize) {
        let catalog = self.node.catalog();
        for queue in catalog.all_queues() {
            let in_zones = queue
                .target_replicas()
                .iter()
                .map(|node| catalog.count_in_zone_of(*node, queue.target_replicas()));
            assert_eq!(
                (queue.target_replicas().len(), in_zones.max()),
                (size, Some(size.div_ceil(3))),
                "{queue:?}"
            );
        }
    }
}

#[test]
fn queues_grow_a_few_at_a_time_once_the_new_nodes_have_been_up_for_a_while() {
    let mut cluster = Cluster::founded(".", RULES);
    cluster.declare_many(10);
    cluster
        .node
        .apply(&Change::DeclareExchange(DeclareExchange {
            arguments: table(["x-delayed-type=direct"]),
            delays: Some(Placement::replicated(vec![NodeId(1)], NodeId(1))),
            ..exchange("later", "x-delayed-message")
        }));
    assert_eq!(
        cluster.node.catalog().all_queues().count(),
        11,
        "one is hidden"
    );
    cluster.join("..");
    assert_eq!(cluster.act_after(RULES.node_uptime_ms_min - 1), []);
    assert_eq!(cluster.act_after(1_000), [MoveReason::Repair { up: 1 }; 4]);
    assert_eq!(cluster.act_after(1_000), [], "no move has ended");
    cluster.finish_moves();
    cluster.settle();
    cluster.assert_spread(3);
    assert!(
        cluster
            .loads()
            .iter()
            .all(|load| (3..=4).contains(&load.leader_count)),
        "{:?}",
        cluster.loads()
    );
    assert!(
        cluster
            .node
            .catalog()
            .nodes()
            .all(|(_, node)| !node.awaits_share)
    );
}

#[test]
fn the_queue_with_the_fewest_replicas_comes_first() {
    let mut cluster = Cluster::founded(
        "...",
        ReconcilerOptions {
            concurrent_moves_max: 1,
            ..RULES
        },
    );
    cluster.declare_on("two", &[1, 2]);
    cluster.declare_on("one", &[3]);
    assert_eq!(
        cluster.act_after(RULES.node_uptime_ms_min),
        [MoveReason::Repair { up: 1 }]
    );
    assert_eq!(
        (cluster.wanted("one").len(), cluster.wanted("two").len()),
        (3, 2)
    );
}

#[test]
fn nothing_moves_while_the_reconciler_is_paused_or_off() {
    let mut off = Cluster::founded(
        "...",
        ReconcilerOptions {
            is_enabled: false,
            ..RULES
        },
    );
    off.declare_on("q", &[1]);
    assert_eq!(off.settle(), 0);
    let mut cluster = Cluster::founded("...", RULES);
    cluster.declare_on("q", &[1]);
    for (is_paused, moves) in [(true, 0), (false, 1)] {
        let pause = Parameter {
            name: PAUSE_PARAMETER.into(),
            value: is_paused.to_string(),
            ..Parameter::default()
        };
        cluster.node.apply(&Change::SetParameter(pause));
        assert_eq!(cluster.settle(), moves);
    }
}

#[test]
fn a_chosen_size_is_kept_unless_a_target_is_larger() {
    let mut cluster = Cluster::founded(".", RULES);
    let quorum = |argument| table(["x-queue-type=quorum", argument]);
    cluster.declare("small", quorum("x-quorum-initial-group-size=1"));
    cluster.declare("large", quorum("x-quorum-initial-group-size=5"));
    cluster.declare("target", quorum("x-quorum-target-group-size=4"));
    cluster.join(".....");
    let group = cluster.declare("pinned", Table::new());
    cluster.node.apply(&Change::pin_queue(
        GroupId(group),
        vec![NodeId(1), NodeId(2)],
        NodeId(1),
    ));
    cluster.finish_moves();
    cluster.settle();
    assert_eq!(
        ["small", "large", "target"].map(|name| cluster.wanted(name).len()),
        [1, 5, 4]
    );
    assert_eq!(cluster.wanted("pinned"), [1, 2]);
    cluster.reconciler = Reconciler::new(ReconcilerOptions {
        group_size_min: 3,
        ..RULES
    });
    cluster.settle();
    assert_eq!(
        ["small", "large", "pinned"].map(|name| cluster.wanted(name).len()),
        [3, 5, 3]
    );
}

#[test]
fn a_node_that_is_excluded_draining_or_full_gets_no_replica() {
    let mut cluster = Cluster::founded("....", RULES);
    cluster.declare_on("q", &[1]);
    let group = cluster
        .node
        .catalog()
        .queue("/", "q")
        .expect("declared")
        .group;
    let wish = PlacementConstraints {
        excluded: vec![NodeId(2)],
        ..PlacementConstraints::default()
    };
    cluster.node.apply(&Change::PlaceQueue {
        group,
        replicas: vec![NodeId(1)],
        leader: NodeId(1),
        wish,
        expected: None,
    });
    cluster.node.apply(&Change::DrainNode {
        node: NodeId(3),
        draining: true,
    });
    cluster.full_disks.push(4);
    assert_eq!(cluster.settle(), 0);
    cluster.full_disks.clear();
    cluster.node.apply(&Change::DrainNode {
        node: NodeId(3),
        draining: false,
    });
    cluster.settle();
    assert_eq!(cluster.wanted("q"), [1, 3, 4]);
}

#[test]
fn a_node_that_is_down_is_replaced_late_and_only_by_a_spare_node() {
    let mut cluster = Cluster::founded("...", RULES);
    cluster.declare_on("q", &[1, 2, 3]);
    cluster.declare_on("alone", &[3]);
    cluster.kill(3);
    assert_eq!(cluster.act_after(2 * RULES.replace_after_downtime_ms), []);
    cluster.start(3, '.');
    cluster.act_after(1);
    cluster.kill(3);
    cluster.join(".");
    assert_eq!(cluster.act_after(RULES.replace_after_downtime_ms - 1), []);
    assert_eq!(cluster.settle(), 1);
    assert_eq!(
        (cluster.wanted("q"), cluster.wanted("alone")),
        (vec![1, 2, 4], vec![3]),
        "only a majority can move"
    );
}

#[test]
fn a_node_that_returns_while_its_replicas_are_being_replaced_gets_its_share_back() {
    let mut cluster = Cluster::founded(
        "....",
        ReconcilerOptions {
            concurrent_moves_max: 12,
            ..RULES
        },
    );
    cluster.declare_many(12);
    cluster.kill(3);
    let planned = cluster.plan_after(RULES.replace_after_downtime_ms);
    cluster.start(3, '.');
    for (change, _) in &planned {
        cluster.node.apply(change);
    }
    cluster.finish_moves();
    assert_eq!(cluster.loads()[2].replica_count, 0);
    cluster.settle();
    assert!(
        cluster.loads().iter().all(|load| load.replica_count == 9),
        "{:?}",
        cluster.loads()
    );
}

#[test]
fn a_move_to_a_node_that_has_died_holds_up_no_other_and_is_planned_anew() {
    let mut cluster = Cluster::founded(
        "...",
        ReconcilerOptions {
            concurrent_moves_max: 1,
            ..RULES
        },
    );
    cluster.declare_on("first", &[1, 2]);
    assert_eq!(cluster.act_after(RULES.node_uptime_ms_min).len(), 1);
    cluster.kill(3);
    cluster.start(4, '.');
    cluster.declare_on("second", &[1, 2]);
    assert_eq!(cluster.act_after(RULES.node_uptime_ms_min).len(), 1);
    assert_eq!(
        (cluster.wanted("first"), cluster.wanted("second")),
        (vec![1, 2, 3], vec![1, 2, 4])
    );
    cluster.act_after(RULES.replace_after_downtime_ms);
    assert_eq!(cluster.wanted("first"), [1, 2, 4]);
}

#[test]
fn an_operators_change_wins_over_a_move_that_was_planned_before_it() {
    let mut cluster = Cluster::founded("...", RULES);
    cluster.declare_on("q", &[1]);
    let planned = cluster.plan_after(RULES.node_uptime_ms_min);
    let group = cluster
        .node
        .catalog()
        .queue("/", "q")
        .expect("declared")
        .group;
    cluster
        .node
        .apply(&Change::pin_queue(group, vec![NodeId(2)], NodeId(2)));
    cluster.node.apply(&planned[0].0);
    cluster.finish_moves();
    assert_eq!((cluster.settle(), cluster.wanted("q")), (0, vec![2]));
}

#[test]
fn no_zone_of_three_gets_or_keeps_a_majority() {
    let mut declared = Cluster::founded("aaabbc", RULES);
    declared.declare_many(20);
    declared.assert_spread(3);
    assert_eq!(declared.settle(), 0);

    let mut grown = Cluster::founded("aaa", RULES);
    grown.declare_many(20);
    grown.join("bc");
    grown.settle();
    grown.assert_spread(3);
    grown.join("bc");
    grown.reconciler = Reconciler::new(ReconcilerOptions {
        default_group_size: 5,
        ..RULES
    });
    grown.settle();
    grown.assert_spread(5);
}

#[test]
fn the_failure_of_a_zone_gives_no_other_zone_a_majority() {
    let mut cluster = Cluster::founded("abcabc", RULES);
    cluster.declare_many(12);
    let even = cluster.declare(
        "even",
        table(["x-queue-type=quorum", "x-quorum-initial-group-size=4"]),
    );
    cluster.kill(3);
    cluster.kill(6);
    cluster.declare("meanwhile", Table::new());
    assert_eq!(cluster.act_after(2 * RULES.replace_after_downtime_ms), []);
    cluster.node.apply(&Change::DiscardQueue {
        group: GroupId(even),
    });
    cluster.start(6, 'c');
    assert!(cluster.settle() > 0);
    cluster.assert_spread(3);
    assert_eq!(
        cluster.node.catalog().node_load(NodeId(3)),
        NodeLoad::default()
    );
    cluster.start(3, 'c');
    cluster.settle();
    assert_eq!(
        cluster.node.catalog().node_load(NodeId(3)).replica_count,
        6,
        "it gets its share again"
    );
}

#[test]
fn a_single_replica_stays_on_its_node() {
    let mut cluster = Cluster::founded("...", RULES);
    for number in 0..8 {
        cluster.declare(
            &format!("q{number}"),
            table(["x-queue-type=quorum", "x-quorum-initial-group-size=1"]),
        );
    }
    cluster.join(".");
    assert_eq!(cluster.settle(), 0);
}

#[test]
fn new_nodes_get_their_share_of_many_queues_with_few_moves() {
    const QUEUES: usize = 2_400;
    let mut cluster = Cluster::founded("abc", RULES);
    cluster.declare_many(QUEUES);
    cluster.join("abc");
    let moves = cluster.settle();
    cluster.assert_spread(3);
    let loads = cluster.loads();
    assert!(
        loads
            .iter()
            .all(|load| load.replica_count.abs_diff(QUEUES / 2) <= 1
                && load.leader_count <= QUEUES / 5),
        "{loads:?}"
    );
    assert!(
        loads[3..].iter().all(|new| new.leader_count >= QUEUES / 6),
        "{loads:?}"
    );
    assert!(moves <= QUEUES * 5 / 2, "{moves} moves");
    assert_eq!(cluster.settle(), 0);
    let restored = cluster.node.restored();
    let count = |node: &Node| {
        node.catalog()
            .queue_per_layout()
            .map(|(queue, count)| (queue.group, count))
            .collect::<Vec<_>>()
    };
    assert_eq!(count(&restored), count(&cluster.node));
}
