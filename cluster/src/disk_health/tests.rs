use super::*;

const QUICK_MS: u64 = 1;
const HUNG: u64 = u64::MAX;

struct Node {
    health: DiskHealth,
    times: WriteTimes,
    /// How long a write takes on this node's disk.
    latency_ms: u64,
    /// Whether clients keep the writer busy. Otherwise only probes are written.
    is_busy: bool,
    is_up: bool,
    /// When the running write began.
    began_ms: Option<u64>,
}

/// Nodes with the ids 0, 1 and so on, whose reports arrive at once.
struct Nodes {
    all: Vec<Node>,
    now_ms: u64,
    reports: u64,
}

impl Nodes {
    fn busy(latencies_ms: &[u64]) -> Self {
        let mut all = Vec::new();
        for (id, latency_ms) in (0..).zip(latencies_ms) {
            all.push(Node {
                health: DiskHealth::new(NodeId(id)),
                times: WriteTimes::default(),
                latency_ms: *latency_ms,
                is_busy: true,
                is_up: true,
                began_ms: None,
            });
        }
        Self {
            all,
            now_ms: 0,
            reports: 0,
        }
    }

    fn step(&mut self) {
        self.now_ms += 1;
        for node in &mut self.all {
            if node
                .began_ms
                .is_some_and(|began_ms| self.now_ms - began_ms >= node.latency_ms)
            {
                node.times.record_write_end(true, self.now_ms);
                node.began_ms = None;
            }
            if node.is_busy && node.began_ms.is_none() {
                node.times.record_write_start(0, self.now_ms);
                node.began_ms = Some(self.now_ms);
            }
        }
        for id in 0..self.all.len() {
            if self.all[id].is_up && (self.now_ms + 13 * id as u64).is_multiple_of(TICK_INTERVAL_MS)
            {
                self.tick(id);
            }
        }
    }

    fn tick(&mut self, id: usize) {
        let node_count = self.all.len();
        let peers = (0..node_count).filter(|peer| *peer != id && self.all[*peer].is_up);
        let reachable: Vec<NodeId> = peers.map(|peer| NodeId(peer as u64)).collect();

        let node = &mut self.all[id];
        let sample = node.times.take_sample(self.now_ms);
        let actions = node.health.tick(
            sample,
            ClusterView {
                node_count,
                reachable_peers: &reachable,
            },
        );
        if actions.needs_test_write {
            node.times.record_write_start(0, self.now_ms);
            node.began_ms = Some(self.now_ms);
        }
        if let Some(report) = actions.report {
            self.reports += 1;
            for peer in reachable {
                self.all[peer.get() as usize]
                    .health
                    .receive_report(NodeId(id as u64), report);
            }
        }
    }

    /// The sick nodes, as the last node sees them.
    fn sick(&self) -> Vec<NodeId> {
        self.all[self.all.len() - 1]
            .health
            .sick_nodes()
            .into_keys()
            .collect()
    }

    /// Returns how long it takes until the sick nodes change, or `None` if they do not within ten
    /// minutes.
    fn time_until_change_ms(&mut self) -> Option<u64> {
        let before = self.sick();
        (1..600_000).find(|_| {
            self.step();
            self.sick() != before
        })
    }
}

#[test]
fn a_disk_is_sick_only_if_it_is_far_slower_than_those_of_a_majority() {
    let cases: [(&[u64], &[NodeId]); 13] = [
        (&[HUNG, 1, 1], &[NodeId::NONE]),
        (&[500, 10, 10], &[NodeId::NONE]),
        (&[30, 1, 5], &[NodeId::NONE]),
        (&[HUNG, 500, 500], &[NodeId::NONE]),
        (&[HUNG, 500, 1, 1, 1], &[NodeId::NONE, NodeId(1)]),
        (&[19, 1, 1], &[]),
        (&[150, 50, 50], &[]),
        (&[500, 500, 500], &[]),
        (&[HUNG, HUNG, HUNG], &[]),
        (&[HUNG, HUNG, 1], &[]),
        (&[500, 500, 500, 1, 1], &[]),
        (&[HUNG, 1], &[]),
        (&[HUNG], &[]),
    ];
    for (latencies_ms, expected) in cases {
        let mut nodes = Nodes::busy(latencies_ms);
        for _ in 0..60_000 {
            nodes.step();
            assert!(
                nodes.sick().iter().all(|node| expected.contains(node)),
                "{latencies_ms:?} at {}",
                nodes.now_ms
            );
        }
        assert_eq!(nodes.sick(), expected, "{latencies_ms:?}");
    }
}

#[test]
fn a_hung_disk_is_known_within_two_seconds_even_if_the_peers_are_idle() {
    let mut nodes = Nodes::busy(&[HUNG, QUICK_MS, QUICK_MS]);
    nodes.all[1].is_busy = false;
    nodes.all[2].is_busy = false;
    let took_ms = nodes.time_until_change_ms().expect("the disk is sick");
    assert!((DISK_SICK_AFTER_MS..2_000).contains(&took_ms), "{took_ms}");
}

#[test]
fn idle_peers_do_not_vouch_for_disks_that_have_hung_too() {
    let mut nodes = Nodes::busy(&[QUICK_MS; 3]);
    assert_eq!(nodes.time_until_change_ms(), None);
    assert_eq!(nodes.reports, 0, "healthy nodes send nothing");

    for (id, node) in nodes.all.iter_mut().enumerate() {
        node.latency_ms = HUNG;
        node.is_busy = id == 0;
    }
    assert_eq!(nodes.time_until_change_ms(), None);
}

#[test]
fn an_idle_disk_stays_sick_until_its_probes_are_quick_and_each_relapse_takes_longer() {
    let mut nodes = Nodes::busy(&[QUICK_MS; 3]);
    for probation_s in [10, 20, 40, 80, 160, 320, 320] {
        nodes.all[0].latency_ms = 500;
        nodes.all[0].is_busy = true;
        nodes.time_until_change_ms().expect("the disk is sick");
        nodes.all[0].is_busy = false;
        assert_eq!(nodes.time_until_change_ms(), None);

        nodes.all[0].latency_ms = QUICK_MS;
        let took_ms = nodes.time_until_change_ms().expect("the disk is well");
        assert_eq!(took_ms / 1_000, probation_s);
    }

    assert_eq!(nodes.time_until_change_ms(), None);
    let reports = nodes.reports;
    assert_eq!(nodes.time_until_change_ms(), None);
    assert_eq!(nodes.reports, reports, "the reports end with the sickness");
    assert_eq!(nodes.all[0].health.recovery_period_ms, 0);
}

#[test]
fn a_hung_disk_stays_sick_while_a_peer_is_away_and_its_verdict_ends_with_its_node() {
    let mut nodes = Nodes::busy(&[HUNG, QUICK_MS, QUICK_MS]);
    nodes.time_until_change_ms().expect("the disk is sick");
    nodes.all[1].is_up = false;
    assert_eq!(nodes.time_until_change_ms(), None);

    nodes.all[0].is_up = false;
    assert!(
        nodes
            .time_until_change_ms()
            .is_some_and(|took_ms| took_ms <= TICK_INTERVAL_MS)
    );
}

#[test]
fn the_size_of_a_write_excuses_its_time() {
    let mut times = WriteTimes::default();
    times.record_write_start(512 << 20, 0);
    assert_eq!(times.take_sample(10_000).running_write_age_ms, Some(0));
    assert_eq!(times.take_sample(20_000).running_write_age_ms, Some(3_616));
    times.record_write_end(false, 20_000);
    assert_eq!(times.take_sample(20_000), WriteLatencySample::default());
}
