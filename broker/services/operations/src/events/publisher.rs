//! Publishes the node's events to the event exchange. This is the shell of the
//! [`ConnectionTracker`].
//!
//! It does not wait for confirms, so a slow queue delays no other, up to the limits of any
//! publisher. A queue that does not answer at all is left out until it does. Events wait while the
//! node has no majority, and all but the urgent ones wait during an alarm.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use warren_cluster::GroupId;
use warren_config::EventProtocol;
use warren_directory::clock;
use warren_directory::events::{
    CONNECTION_CLOSED, ConnectionTracker, Event, TrackerInput, TrackerPlan, count_dropped_events,
};
use warren_directory::metrics::METRICS;
use warren_directory::one_shot::ask_queue;
use warren_machines::metadata::{
    Catalog, Change, EVENT_EXCHANGE, NodeIncarnation, Outcome, TrackedConnection, VhostAttributes,
};
use warren_proto::record::{Command, SessionId};
use warren_proto::version;
use warren_session::internal::{Client, ForwardingOptions, OutgoingMessage, QueueFilter, State};
use warren_session::session::host::NodeServices;
use warren_session::session::{Confirm, NackCause};

use super::{INTERVAL, message};
use crate::Broker;

/// How often a node that stops checks whether its events are published.
const FLUSH_POLL: Duration = Duration::from_millis(20);

/// The queues that have let a publish time out, and have not answered since.
type SilentQueues = Rc<RefCell<BTreeMap<GroupId, Silence>>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Silence {
    /// The fault may be this node's, so the queue still gets events.
    Suspected,
    LeftOut,
}

struct Publisher {
    broker: Broker,
    shared: Arc<NodeServices>,
    protocol: EventProtocol,
    process: NodeIncarnation,
    tracker: ConnectionTracker,
    /// Whether all of this node's open connections are tracked, or have their start in the backlog.
    knows_connections: bool,
    client: Option<Client>,
    /// The number of the client's publishes.
    published: u64,
    /// The sequence numbers of those that have neither an ack nor a nack.
    unconfirmed: BTreeSet<u64>,
    silent: SilentQueues,
    /// The queues for which the client still holds publishes that have timed out. These count
    /// against its limits.
    stuck: BTreeSet<GroupId>,
}

/// Creates the event exchange if this node publishes events, and its vhost if `creates_vhost`.
/// If that is not possible now, [`publish_events`] does it later.
pub async fn declare_event_exchange(broker: &Broker, creates_vhost: bool) {
    let settings = broker.directory.events().settings();
    let catalog = broker.view.catalog();
    let vhost = &settings.vhost;
    if !settings.is_enabled || catalog.exchange(vhost, EVENT_EXCHANGE).is_some() {
        return;
    }
    if creates_vhost && catalog.vhost(vhost).is_none() {
        let defaults = broker.info.rules.defaults(vhost);
        let vhost = VhostAttributes {
            name: vhost.clone(),
            defaults,
            ..VhostAttributes::default()
        };
        // Another node may have been quicker.
        let _ = broker.submit(Change::AddVhost(vhost)).await;
    }
    if broker.view.vhost_exists(vhost) && catalog.format_version() >= version::EVENT_EXCHANGE {
        let vhost = vhost.clone();
        let _ = broker.submit(Change::DeclareEventExchange { vhost }).await;
    }
}

/// Runs for as long as the node does. Even a node that publishes no events of its own reports
/// the connections of dead nodes.
pub async fn publish_events(broker: Broker, shared: Arc<NodeServices>, protocol: EventProtocol) {
    let process = NodeIncarnation {
        node: broker.directory.node(),
        incarnation: broker.directory.incarnation(),
    };
    let mut publisher = Publisher {
        broker: broker.clone(),
        shared,
        protocol,
        process,
        tracker: ConnectionTracker::new(process),
        knows_connections: false,
        client: None,
        published: 0,
        unconfirmed: BTreeSet::new(),
        silent: Rc::default(),
        stuck: BTreeSet::new(),
    };

    let events = broker.directory.events();
    let mut sweep_at = Instant::now();
    loop {
        let sweeps = Instant::now() >= sweep_at;
        if sweeps {
            sweep_at = Instant::now() + INTERVAL;
        }
        broker.is_publishing_events.store(true, Ordering::Relaxed);
        publisher.take_confirms();
        // Until the node is marked alive again, the metadata cannot tell its new sessions from
        // those that were given up.
        let is_live = broker
            .catalog()
            .node(process.node)
            .is_some_and(|node| node.live);
        if is_live && broker.view.read_lease().is_held() {
            publisher.round(sweeps).await;
        }
        broker
            .is_publishing_events
            .store(!publisher.unconfirmed.is_empty(), Ordering::Relaxed);

        let next_turn =
            OptionFuture::from(publisher.client.as_ref().map(Client::wait_for_next_turn));
        tokio::select! {
            () = events.event_queued.notified() => {}
            () = sleep_until(sweep_at) => {}
            Some(()) = next_turn => {}
        }
    }
}

/// Waits for a limited time until the events so far are confirmed.
pub async fn flush_events(broker: &Broker, within: Duration) {
    let can_publish =
        || broker.view.read_lease().is_held() && !broker.alarms.cluster_alarms().is_any_active();
    let is_busy = || {
        !broker.directory.events().is_backlog_empty()
            || broker.is_publishing_events.load(Ordering::Relaxed)
    };
    let flushed = async {
        while is_busy() && can_publish() {
            sleep(FLUSH_POLL).await;
        }
    };
    // The node stops all the same if events are left.
    let _ = timeout(within, flushed).await;
}

impl Publisher {
    /// Publishes the waiting events. If it `sweeps`, it also looks for connections that have ended
    /// unreported, or are not tracked.
    async fn round(&mut self, sweeps: bool) {
        let broker = self.broker.clone();
        let directory = &broker.directory;
        let events = directory.events();
        if sweeps {
            declare_event_exchange(&broker, false).await;
        }

        let is_alarmed = broker.alarms.cluster_alarms().is_any_active();
        let catalog = broker.view.catalog();
        METRICS
            .tracked_connections
            .set(catalog.tracked_connection_count() as i64);
        if is_alarmed {
            return self.publish(events.take_backlog(true)).await;
        }

        let is_bound = events.has_matching_binding(&catalog, CONNECTION_CLOSED);
        if events.take_missed_connection_flag() || !is_bound {
            self.knows_connections = false;
        }
        let open_connections =
            if sweeps && is_bound && events.settings().is_enabled && !self.knows_connections {
                self.untracked_connections(&catalog).await
            } else {
                Vec::new()
            };
        let mut ended_sessions = Vec::new();
        if sweeps {
            let tracked = catalog.tracked_sessions(self.process);
            ended_sessions.extend(tracked.filter(|session| !directory.has_session(*session)));
        }

        let taken = events.take_backlog(false);
        // The session comes first. If the node is given up after the plan, its queues then refuse
        // the events.
        let is_idle = taken.is_empty() && self.unconfirmed.is_empty();
        let vhost = &events.settings().vhost;
        let has_bindings = catalog
            .bindings_from(vhost, EVENT_EXCHANGE)
            .next()
            .is_some();
        if is_idle && sweeps && !has_bindings {
            self.close();
        } else if !is_idle {
            self.open().await;
        }

        let catalog = &broker.view.catalog();
        let TrackerPlan {
            changes,
            events: planned,
        } = self.tracker.plan(TrackerInput {
            catalog,
            now_ms: clock::wall_clock_ms(),
            has_closed_binding: events.has_matching_binding(catalog, CONNECTION_CLOSED),
            is_metadata_leader: sweeps && broker.metadata.is_leader(),
            ended_sessions,
            open_connections,
            events: taken,
        });
        join_all(
            changes
                .iter()
                .map(|change| submit_until_answered(&broker, change)),
        )
        .await;
        self.publish(planned).await;
    }

    /// Finds the connections that were opened before a queue was bound, or whose start was dropped.
    async fn untracked_connections(
        &mut self,
        catalog: &Catalog,
    ) -> Vec<(SessionId, TrackedConnection)> {
        let mut untracked = self.broker.registry.session_ids();
        untracked.retain(|id| {
            catalog
                .tracked_connection(SessionId {
                    id: *id,
                    ..self.process.inbox_owner()
                })
                .is_none()
        });
        let described = self
            .broker
            .registry
            .describe_sessions(untracked.clone())
            .await;
        // One that has not answered is asked again.
        self.knows_connections = described.len() == untracked.len();
        let open = described
            .iter()
            .filter(|connection| matches!(&*connection.state, "running" | "flow" | "blocked"));
        open.map(|connection| (connection.session, connection.to_tracked()))
            .collect()
    }

    async fn open(&mut self) {
        if self.client.is_none() {
            self.client = Client::open_for_events(
                &self.shared,
                &self.broker.directory.events().settings().vhost,
            )
            .await
            .ok();
        }
    }

    fn close(&mut self) {
        count_dropped_events(
            "unconfirmed",
            std::mem::take(&mut self.unconfirmed).len() as u64,
        );
        self.tracker.on_publishes_lost(0..=u64::MAX);
        self.client = None;
        self.published = 0;
        self.stuck.clear();
    }

    async fn publish(&mut self, events: Vec<Event>) {
        if !events.is_empty() {
            self.open().await;
        }
        for event in events {
            match self.send(message::of(&event, self.protocol)).await {
                Some(()) => {
                    self.published += 1;
                    self.unconfirmed.insert(self.published);
                    self.tracker.on_published(&event, self.published);
                }
                None => count_dropped_events("refused", 1),
            }
            self.take_confirms();
        }
    }

    /// Returns `None` if the session has failed, or refuses the message.
    async fn send(&mut self, mut message: OutgoingMessage) -> Option<()> {
        // The session's own task has to run. `Client::publish` would let it, but then wait for room
        // without watching the queues.
        tokio::task::consume_budget().await;
        while !self
            .client
            .as_ref()?
            .try_reserve_room(message.body.len())
            .ok()?
        {
            if self
                .left_out()
                .iter()
                .any(|group| self.stuck.contains(group))
            {
                self.close();
                self.open().await;
            } else {
                self.client.as_ref()?.wait_for_next_turn().await;
                self.take_confirms();
            }
        }
        // As a forwarded message, it is confirmed whatever single queues say, and their refusals
        // are reported apart.
        message.forwarding = Some(ForwardingOptions {
            queue_filter: QueueFilter::Except(self.left_out()),
            ..ForwardingOptions::default()
        });
        let sent = self
            .client
            .as_ref()?
            .update_state(|state| state.publish(&message));
        sent.inspect_err(|refusal| tracing::debug!(reason = refusal.text, "an event is refused"))
            .ok()
    }

    fn left_out(&self) -> Vec<GroupId> {
        self.silent
            .borrow()
            .iter()
            .filter(|(_, silence)| **silence == Silence::LeftOut)
            .map(|(group, _)| *group)
            .collect()
    }

    fn take_confirms(&mut self) {
        while let Some((number, cause)) = self
            .client
            .as_ref()
            .and_then(|client| client.take_from_state(State::take_refused_publish))
        {
            self.on_missed(number, cause);
        }
        while let Some(confirm) = self
            .client
            .as_ref()
            .and_then(|client| client.take_from_state(State::take_confirm))
        {
            match confirm {
                Confirm::Ack { tag, multiple } => {
                    let numbers = if multiple { 0..=tag } else { tag..=tag };
                    let count = self
                        .unconfirmed
                        .extract_if(numbers.clone(), |_| true)
                        .count();
                    METRICS.published_events.inc_by(count as u64);
                    self.tracker.on_confirmed(numbers);
                }
                Confirm::Nack { tag, cause } => {
                    self.on_missed(tag, cause);
                    self.tracker.on_confirmed(tag..=tag);
                }
            }
        }
        if self
            .client
            .as_ref()
            .is_some_and(|client| client.check_failure().is_err())
        {
            self.close();
        }
    }

    /// The end of a connection is repeated if a queue has not answered, but not if one is full or
    /// left out. That would flood the others with copies.
    fn on_missed(&mut self, number: u64, cause: NackCause) {
        if self.unconfirmed.remove(&number) && cause != NackCause::Deleted {
            count_dropped_events("nacked", 1);
        }
        let NackCause::Unavailable(group) = cause else {
            return;
        };
        self.tracker.on_publishes_lost(number..=number);
        self.stuck.insert(group);
        if !self.silent.borrow().contains_key(&group) {
            self.silent.borrow_mut().insert(group, Silence::Suspected);
            actix::spawn(probe(self.broker.clone(), group, Rc::clone(&self.silent)));
        }
    }
}

async fn submit_until_answered(broker: &Broker, change: &Change) {
    loop {
        let outcome = broker.metadata.submit(change.clone()).await;
        if matches!(outcome, Ok(Outcome::Done | Outcome::Refused(_))) {
            return;
        }
        sleep(INTERVAL).await;
    }
}

/// Asks a silent queue until it answers. It is only left out while the fault is its own, and not
/// this node's.
async fn probe(broker: Broker, group: GroupId, silent: SilentQueues) {
    let has_lease = || broker.view.read_lease().is_held();
    while let Some(queue) = broker
        .view
        .queue_by_group(group)
        .filter(|queue| !queue.is_ended())
    {
        let had_lease = has_lease();
        if ask_queue(Arc::clone(&broker.directory), group, &Command::Stat)
            .await
            .is_ok()
        {
            break;
        }
        let silence = if had_lease && has_lease() {
            Silence::LeftOut
        } else {
            Silence::Suspected
        };
        let before = silent.borrow_mut().insert(group, silence);
        if before == Some(Silence::Suspected) && silence == Silence::LeftOut {
            tracing::warn!(queue = %queue.resource(), "a queue gets no events until it answers again");
        }
        sleep(INTERVAL).await;
    }
    silent.borrow_mut().remove(&group);
}
