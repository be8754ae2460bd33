//! Stands in for the shells of a node's bridges: performs the effects of the real [`Leases`], and
//! turns the real [`Forwarder`].

use tokio::sync::{oneshot, watch};
use warren_bridge::definition::{BridgeKind, DeleteAfter};
use warren_bridge::forwarder::{
    ConsumePlan, Disposition, Forwarder, NextStep, ResumeState, SourceKind, TurnInput,
};
use warren_bridge::leases::{Assignment, Effect, Leases, PlacementInput, StopMode};
use warren_bridge::port::{ConsumerSettings, Message};
use warren_cluster::NodeId;
use warren_directory::directory::Inbound;
use warren_machines::metadata::{NodeIncarnation, Outcome, ShovelCheckpoint};

use super::end::End;
use super::{EXCHANGE, Kind, Life, SOURCE, STEADY_NODE, Setup, TARGET, World};
use crate::mutation::Mutation;
use crate::node::NodeProcess;

const TICK_MS: u64 = 100;
const RECONNECT_MS: u64 = 300;
const CLOSE_MS: u64 = 1_500;
const HEARTBEATS_MS: u64 = 3_000;

pub(super) struct Host {
    pub(super) own: NodeIncarnation,
    pub(super) leases: Leases,
    pub(super) is_retiring: bool,
    tick_ms: u64,
    run: Option<Run>,
}

/// What the hosts have in common.
#[derive(Default)]
pub(super) struct Shared {
    /// Ends without an owner, whose brokers have not noticed that yet.
    pub(super) orphans: Vec<End>,
    pub(super) attempts: u64,
}

struct Run {
    assignment: Assignment,
    stop: Option<StopMode>,
    memory: ResumeState,
    recorded: ShovelCheckpoint,
    recording: Option<(ShovelCheckpoint, oneshot::Receiver<Outcome>)>,
    attempt: Option<Attempt>,
    /// When the next turn or attempt is due.
    wake_ms: u64,
}

struct Attempt {
    pump: Forwarder,
    source: End,
    destination: End,
    demand: Option<watch::Receiver<u64>>,
    /// Set while the source is being closed.
    deadline_ms: Option<u64>,
}

fn process(world: &World, node: NodeId) -> &NodeProcess {
    world.nodes[&node]
        .process
        .as_ref()
        .expect("a host ends with its process")
}

impl Host {
    pub(super) fn new(own: NodeIncarnation) -> Self {
        Self {
            own,
            leases: Leases::new(own),
            is_retiring: false,
            tick_ms: 0,
            run: None,
        }
    }

    pub(super) fn is_pumping(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.attempt.is_some())
    }

    pub(super) fn crash(self, shared: &mut Shared) {
        let ends = self
            .run
            .and_then(|run| run.attempt)
            .map(|attempt| [attempt.source, attempt.destination]);
        shared.orphans.extend(
            ends.into_iter()
                .flatten()
                .map(|end| end.break_after(HEARTBEATS_MS)),
        );
    }

    pub(super) fn step(&mut self, world: &mut World, setup: &Setup, shared: &mut Shared) {
        let node = self.own.node;
        if self.tick_ms <= world.now_ms() {
            self.tick_ms = world.now_ms() + TICK_MS;
            self.decide(world);
            world.after_step(node, Ok(()));
        }
        if let Some(run) = self
            .run
            .take_if(|run| !run.step(world, node, setup, shared))
        {
            self.leases.on_task_ended(run.assignment.holder.bridge);
        }
    }

    fn decide(&mut self, world: &World) {
        let node = self.own.node;
        let process = process(world, self.own.node);
        let mut reachable_nodes = process.directory.reachable_nodes();
        let must_release_all = self.is_retiring || reachable_nodes.len() < 2;
        reachable_nodes
            .retain(|other| *other == node || world.mutation != Some(Mutation::SkipsHandover));
        let leads_group = &|group| process.directory.is_local_leader(group);
        let facts = PlacementInput {
            now_ms: world.now_ms(),
            catalog: process.catalog(),
            reachable_nodes,
            leads_group,
            must_release_all,
        };
        for effect in self.leases.decide(&facts) {
            world.say(|| format!("the bridges of node {node}: {:.150}", format!("{effect:?}")));
            match effect {
                Effect::Submit(change) => process.ask(*change),
                Effect::Start(assignment) => {
                    assert_eq!(assignment.bridge.disabled_reason, None);
                    let mut recorded = assignment.checkpoint();
                    match world.mutation {
                        Some(Mutation::ForgetsCheckpoint) => recorded = ShovelCheckpoint::default(),
                        Some(Mutation::ForgetsFirstLandmark) => recorded.landmarks.first = None,
                        Some(Mutation::ForgetsLatestLandmark) => recorded.landmarks.latest = None,
                        _ => {}
                    }
                    let assignment = *assignment;
                    let memory = ResumeState {
                        checkpoint: recorded,
                        ..ResumeState::default()
                    };
                    self.run = Some(Run {
                        assignment,
                        stop: None,
                        memory,
                        recorded,
                        recording: None,
                        attempt: None,
                        wake_ms: 0,
                    });
                }
                Effect::Stop(_, stop) => self
                    .run
                    .iter_mut()
                    .for_each(|run| (run.stop, run.wake_ms) = (Some(stop), 0)),
                Effect::CleanUp(number, ..) => self.leases.on_task_ended(number),
            }
        }
    }
}

impl Run {
    /// Returns false once the run has ended.
    fn step(
        &mut self,
        world: &mut World,
        node: NodeId,
        setup: &Setup,
        shared: &mut Shared,
    ) -> bool {
        let now_ms = world.now_ms();
        self.record(world, node);
        let Some(Attempt {
            pump,
            source,
            destination,
            demand,
            deadline_ms,
        }) = &mut self.attempt
        else {
            if self.stop.is_some() || self.memory.checkpoint.remaining == Some(0) {
                return self.recording.is_some();
            } else if self.wake_ms <= now_ms {
                shared.attempts += 1;
                self.attempt = Some(self.connect(world, node, setup));
            }
            return true;
        };
        source.carry(world);
        destination.carry(world);
        let has_new_demand = demand
            .as_mut()
            .is_some_and(|demand| demand.borrow_and_update().has_changed());
        if deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms || source.is_over()) {
            if source.is_closed {
                pump.on_source_closed();
            }
            self.memory = pump.resume_state;
            self.wake_ms = now_ms + RECONNECT_MS;
            shared
                .orphans
                .extend([source, destination].map(|end| std::mem::take(end).break_after(0)));
            self.attempt = None;
        } else if deadline_ms.is_none()
            && (self.wake_ms <= now_ms
                || has_new_demand
                || source.has_news()
                || destination.has_news())
        {
            let factor = if world.mutation == Some(Mutation::OverstatesDemand) {
                2
            } else {
                1
            };
            let read = demand
                .as_ref()
                .map(|demand| move || *demand.borrow() * factor);
            let read_consumer_demand = read.as_ref().map(|read| read as _);
            let input = TurnInput {
                now_ms,
                read_consumer_demand,
                stored_checkpoint: self.recorded,
                is_stopping: self.stop.is_some(),
            };
            let edit = |message: &mut Message| {
                message.exchange = EXCHANGE.into();
                message.queue = (setup.kind != Kind::Fanout).then(|| TARGET.into());
                Ok(Disposition::Forward)
            };
            let next = match self.stop {
                Some(StopMode::Fenced) => Ok(NextStep::Close),
                _ => pump.run_turn(source, destination, &input, edit),
            };
            self.memory = pump.resume_state;
            match next {
                Ok(NextStep::WakeAt(wake_ms)) => self.wake_ms = wake_ms,
                Err(error) if setup.life == Life::Ordinary => world
                    .checker
                    .fail(format!("a bridge has failed: {}", error.text)),
                _ => {
                    world.say(|| {
                        format!("the pump of node {node} ends: {next:?}, {:?}", self.memory)
                    });
                    source.close();
                    *deadline_ms = Some(now_ms + CLOSE_MS);
                }
            }
        }
        true
    }

    fn record(&mut self, world: &mut World, node: NodeId) {
        if let Some((checkpoint, mut answer)) = self.recording.take() {
            match answer.try_recv() {
                Ok(_) => (self.recorded, self.wake_ms) = (checkpoint, 0),
                Err(oneshot::error::TryRecvError::Empty) => {
                    self.recording = Some((checkpoint, answer))
                }
                Err(oneshot::error::TryRecvError::Closed) => {}
            }
        }
        let version = world.catalog_of(node).format_version();
        let checkpoint = self.memory.checkpoint.storable_in(version);
        if self.recording.is_none() && checkpoint != self.recorded {
            let change = self
                .assignment
                .checkpoint_change(checkpoint)
                .expect("only shovels have checkpoints");
            self.recording = Some((
                checkpoint,
                process(world, node).client.submit_with_receiver(change),
            ));
            world.after_step(node, Ok(()));
        }
    }

    fn connect(&self, world: &mut World, node: NodeId, setup: &Setup) -> Attempt {
        let (delete_after, demand) = match &self.assignment.bridge.kind {
            BridgeKind::Shovel(shovel) => (shovel.delete_after, None),
            BridgeKind::Link(_) => {
                let (demand_tx, demand) = watch::channel(0);
                let group = world
                    .catalog_of(node)
                    .queue("/", TARGET)
                    .expect("it is federated")
                    .group;
                process(world, node)
                    .directory
                    .force_send_to_group(group, Inbound::WatchDemand(demand_tx));
                (DeleteAfter::Never, Some(demand))
            }
        };
        let mut open = |is_remote, delay_ms| {
            End::open(
                world,
                if is_remote { STEADY_NODE } else { node },
                is_remote,
                delay_ms,
            )
            .with_bug(world.mutation)
        };
        let lease_holder = Some(self.assignment.holder);
        let mut consumer = ConsumerSettings {
            queue: SOURCE.into(),
            prefetch: setup.prefetch,
            lease_holder,
            ..ConsumerSettings::default()
        };
        let mut source_kind = SourceKind::Queue;
        if setup.kind == Kind::Stream {
            source_kind = SourceKind::RemoteStream;
            consumer.arguments.insert("x-stream-offset", "first");
        }
        Attempt {
            pump: Forwarder::new(
                ConsumePlan {
                    consumer,
                    delete_after,
                    source_kind,
                },
                self.memory,
            ),
            // A local source is delayed too, so that the faults come while messages move.
            source: open(setup.is_source_remote, setup.delay_ms),
            destination: open(
                setup.is_destination_remote,
                if setup.is_destination_remote {
                    setup.delay_ms
                } else {
                    0
                },
            ),
            demand,
            deadline_ms: None,
        }
    }
}
