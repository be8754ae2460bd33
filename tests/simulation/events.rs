//! The ends of connections on the event exchange: the production tracker and metadata machine, on
//! three nodes that crash, are cut off and drop events between any two steps. The subscriber's
//! queue is a model.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_directory::events::{ConnectionTracker, ConnectionTransition, Event, TrackerInput};
use warren_machines::metadata::{Catalog, Change, MetadataMachine, NodeIncarnation, RequestId};
use warren_model::types::Table;
use warren_proto::NodeId;
use warren_proto::machine::{Machine as _, Meta};
use warren_proto::record::SessionId;
use warren_proto::version;

use crate::random::Random;

const SEEDS: u64 = 300;
/// Faults and clients end after the first number of steps, and the run after the second.
const FAULTY_STEPS: u64 = 1_500;
const STEPS: u64 = 3_000;
const BACKLOG_LEN_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// A round's events are published before its changes are applied.
    PublishesFirst,
    /// An end counts as confirmed when it is published.
    ConfirmsEarly,
    /// A node does not look for its connections that have ended unreported.
    NeverSweeps,
    /// The metadata's leader does not look for the connections of other nodes.
    NeverLeads,
    /// A node that was given up does not notice it when it plans.
    IgnoresBeingGivenUp,
}

struct Node {
    process: NodeIncarnation,
    is_running: bool,
    is_cut_off: bool,
    /// Its view, which lags.
    catalog: Catalog,
    last_session: u64,
    open: BTreeSet<SessionId>,
    backlog: Vec<Event>,
    tracker: ConnectionTracker,
    /// What is left of the round.
    changes: VecDeque<Change>,
    events: VecDeque<Event>,
    /// The session that publishes, the number of its publishes, and those that the queue does not
    /// have yet.
    publisher: Option<SessionId>,
    published: u64,
    in_flight: VecDeque<(u64, Event)>,
}

struct World {
    bug: Option<Bug>,
    metadata: MetadataMachine,
    index: u64,
    /// Whether the subscriber takes each connection that it has heard of for open.
    believed: BTreeMap<SessionId, bool>,
}

impl Node {
    fn start(process: NodeIncarnation, catalog: Catalog) -> Self {
        Self {
            process,
            is_running: true,
            is_cut_off: false,
            catalog,
            last_session: 0,
            open: BTreeSet::new(),
            backlog: Vec::new(),
            tracker: ConnectionTracker::new(process),
            changes: VecDeque::new(),
            events: VecDeque::new(),
            publisher: None,
            published: 0,
            in_flight: VecDeque::new(),
        }
    }

    fn new_session(&mut self) -> SessionId {
        self.last_session += 1;
        SessionId {
            id: self.last_session,
            ..self.process.inbox_owner()
        }
    }

    fn note(&mut self, transition: ConnectionTransition) {
        if self.backlog.len() < BACKLOG_LEN_MAX {
            self.backlog.push(Event {
                connection_transition: Some(transition),
                ..Event::new("", 0, Table::new())
            });
        }
    }

    fn lose_publisher(&mut self) {
        self.tracker.on_publishes_lost(0..=u64::MAX);
        (self.publisher, self.published, self.in_flight, self.events) = Default::default();
    }
}

impl World {
    fn apply(&mut self, change: &Change) {
        self.index += 1;
        let meta = Meta {
            index: self.index,
            term: 1,
            timestamp_ms: 1,
            version: version::LATEST,
        };
        self.metadata.apply(
            &meta,
            &change.encode(RequestId {
                node: NodeId(1),
                incarnation: 1,
                id: self.index,
            }),
            &mut Vec::new(),
        );
    }

    fn announce(&mut self, node: &mut Node) {
        let (name, address, zone) = Default::default();
        let process = node.process;
        let sessions_from = node.last_session + 1;
        let version = version::LATEST;
        self.apply(&Change::NodeUp {
            process,
            name,
            address,
            zone,
            data_dir_id: 1,
            version,
            sessions_from,
        });
        node.catalog = self.metadata.catalog().clone();
    }

    /// Lets a node that is cut off or has crashed return.
    fn heal(&mut self, node: &mut Node) {
        if !node.is_running {
            let process = NodeIncarnation {
                incarnation: node.process.incarnation + 1,
                ..node.process
            };
            *node = Node::start(process, Catalog::default());
        } else if self
            .metadata
            .catalog()
            .node(node.process.node)
            .is_some_and(|known| known.live)
        {
            return node.is_cut_off = false;
        }
        for session in std::mem::take(&mut node.open).into_iter() {
            node.note(ConnectionTransition::Closed(session));
        }
        node.lose_publisher();
        node.is_cut_off = false;
        self.announce(node);
    }

    fn publish(&mut self, node: &mut Node, leads: bool) {
        let publishes_first = self.bug == Some(Bug::PublishesFirst) && !node.events.is_empty();
        if let Some(change) = node.changes.pop_front_if(|_| !publishes_first) {
            self.apply(&change);
            node.catalog = self.metadata.catalog().clone();
        } else if let Some(event) = node.events.pop_front() {
            node.published += 1;
            node.tracker.on_published(&event, node.published);
            if self.bug == Some(Bug::ConfirmsEarly) {
                node.tracker.on_confirmed(0..=node.published);
            }
            node.in_flight.push_back((node.published, event));
        } else {
            self.plan(node, leads);
        }
    }

    fn plan(&self, node: &mut Node, leads: bool) {
        if node.publisher.is_none() {
            node.publisher = Some(node.new_session());
        }
        let ended = node
            .catalog
            .tracked_sessions(node.process)
            .filter(|session| !node.open.contains(session));
        let events = std::mem::take(&mut node.backlog);
        let round = node.tracker.plan(TrackerInput {
            catalog: &node.catalog,
            now_ms: 0,
            has_closed_binding: true,
            is_metadata_leader: leads && self.bug != Some(Bug::NeverLeads),
            ended_sessions: ended
                .filter(|_| self.bug != Some(Bug::NeverSweeps))
                .collect(),
            open_connections: Vec::new(),
            events: events.clone(),
        });
        node.changes = round.changes.into();
        node.events = round.events.into();
        if self.bug == Some(Bug::IgnoresBeingGivenUp) && node.events.len() < events.len() {
            node.events = events.into();
        }
    }

    /// The queue takes the node's next publish, unless its session was given up.
    fn enqueue(&mut self, node: &mut Node) -> Result<(), String> {
        let catalog = self.metadata.catalog();
        let is_accepted = node
            .publisher
            .is_some_and(|session| !catalog.is_session_orphaned(session));
        let Some((number, event)) = node.in_flight.pop_front_if(|_| is_accepted) else {
            return Ok(());
        };
        node.tracker.on_confirmed(number..=number);
        match event
            .connection_transition
            .expect("all are about connections")
        {
            ConnectionTransition::Opened(session, _) => self.believed.insert(session, true),
            ConnectionTransition::Closed(session) if node.open.contains(&session) => {
                return Err(format!("{session:?} is open"));
            }
            ConnectionTransition::Closed(session) => self.believed.insert(session, false),
        };
        Ok(())
    }
}

/// Returns the number of connections whose end the subscriber has heard of.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<usize, String> {
    let mut random = Random::new(seed, 0);
    let mut world = World {
        bug,
        metadata: MetadataMachine::new(),
        index: 0,
        believed: BTreeMap::new(),
    };
    let mut nodes = [1, 2, 3].map(NodeId).map(|node| {
        Node::start(
            NodeIncarnation {
                node,
                incarnation: 1,
            },
            Catalog::default(),
        )
    });
    for node in nodes.iter_mut() {
        world.announce(node);
    }
    for step in 0..STEPS {
        let is_faulty = step < FAULTY_STEPS;
        let at = random.below(3) as usize;
        let is_connected = |node: &Node| node.is_running && !node.is_cut_off;
        let leads = nodes.iter().position(is_connected) == Some(at);
        let node = &mut nodes[at];
        match random.below(100) {
            0..8 if !is_connected(node) => world.apply(&Change::NodeDown {
                process: node.process,
            }),
            8..16 if !is_connected(node) => world.heal(node),
            0..15 if is_faulty && node.is_running => {
                let session = node.new_session();
                node.open.insert(session);
                node.note(ConnectionTransition::Opened(session, Box::default()));
            }
            16..26 if is_faulty && node.is_running => {
                node.open
                    .pop_last()
                    .into_iter()
                    .for_each(|session| node.note(ConnectionTransition::Closed(session)));
            }
            // What a crashed node has sent may still arrive.
            26..50 if !node.is_cut_off => world.enqueue(node)?,
            _ if !is_connected(node) => {}
            50 if is_faulty => (node.is_running, node.open) = (false, BTreeSet::new()),
            51 if is_faulty => node.is_cut_off = true,
            52 if is_faulty => node.lose_publisher(),
            53 if is_faulty => {
                let snapshot = world.metadata.snapshot();
                world
                    .metadata
                    .restore(&snapshot)
                    .map_err(|error| error.to_string())?;
            }
            54..64 => node.catalog = world.metadata.catalog().clone(),
            _ => world.publish(node, leads),
        }
    }
    let is_open = |session: &SessionId| nodes.iter().any(|node| node.open.contains(session));
    if let Some((session, _)) = world
        .believed
        .iter()
        .find(|(session, believed)| **believed != is_open(session))
    {
        return Err(format!("the subscriber is wrong about {session:?}"));
    }
    let catalog = world.metadata.catalog();
    let tracked = nodes
        .iter()
        .flat_map(|node| catalog.tracked_sessions(node.process));
    if tracked.filter(is_open).count() != catalog.tracked_connection_count() {
        return Err("connections that have ended stay in the metadata".to_owned());
    }
    Ok(world.believed.values().filter(|is_open| !**is_open).count())
}

#[test]
fn a_subscriber_to_events_hears_of_the_end_of_every_connection() {
    let first = crate::number("SIMULATION_FIRST").unwrap_or(1);
    let seeds = first..first + crate::number("SIMULATION_SEEDS").unwrap_or(SEEDS);
    let ends = seeds.map(|seed| {
        simulate(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
    });
    assert!(ends.sum::<usize>() > 0);
}

#[test]
fn every_bug_injected_into_the_tracking_of_connections_is_caught() {
    for bug in [
        Bug::PublishesFirst,
        Bug::ConfirmsEarly,
        Bug::NeverSweeps,
        Bug::NeverLeads,
        Bug::IgnoresBeingGivenUp,
    ] {
        let caught = (1..=crate::CAUGHT_WITHIN)
            .find_map(|seed| Some((seed, simulate(seed, Some(bug)).err()?)));
        let (seed, violation) = caught.unwrap_or_else(|| panic!("{bug:?} is not caught"));
        println!("{bug:?}: caught by seed {seed}: {violation}");
    }
}
