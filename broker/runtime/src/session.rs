//! A client's life in the broker, whatever protocol it speaks: login, limits, requests, the queues' events, the end.
//!
//! ```text
//!  bytes ──▶ Protocol ──requests──▶ Session ──batches──▶ queues, through their leaders
//!  output ◀──        ◀──Events───          ──Effects──▶ the metadata, other sessions
//! ```
//!
//! A [`Session`] belongs to one user in one virtual host, and checks that user's permissions. It is a plain struct: a
//! shell [drives](Drive) it in turns, passes in the time and the cluster's events, and performs its [`Effect`]s. During
//! a turn it sees one unchanging snapshot of the metadata.
//!
//! A *channel* is an ordered sequence of requests. Its unconfirmed publishes and unsettled deliveries are in a
//! [`Ledger`]. A request that may need a queue or the metadata group returns its [`Progress`], for [`Session::wait_for`].
//!
//! Arguments and properties have the types of [`warren_core::model`].

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::RngCore as _;
use rand::rngs::StdRng;
use rustc_hash::FxHashMap;
use warren_core::auth::LoginAttempt;
use warren_core::metadata::{Access, Catalog, Change, Kind, Permission, Queue, TopicPermissions, View};
use warren_core::name::{UserName, VhostName};
pub use warren_core::queue::client::NackCause;
use warren_core::queue::client::{ChannelId, QueueNotice, RequestKind};
use warren_core::queue::machine::UNWRITTEN_BYTES_MAX;
pub use warren_core::refusal::{Reason, Refusal};
use warren_proto::record::{Command, Outcome, SessionId};

pub use self::certificate::Certificate;
pub use self::confirm::Confirm;
use self::counts::{ConnectionCounts, CountedConnection};
use self::deferred::DeferredPublishes;
pub use self::events::{Completion, Event, Got};
use self::history::HistoryRounds;
use self::ledger::Receipt;
pub use self::ledger::{Ledger, Modification, PublishOutcome, Tags};
pub use self::life::Phase;
pub use self::limits::Limits;
pub use self::memory::Buffered;
pub use self::operation::{Answer, Operation, Progress};
pub use self::protocol::{Drive, Name, Offer, Protocol};
pub use self::queues::BatchSender;
pub(crate) use self::queues::{OutputBacklog, Queues};
use self::replies::RepliesInTransit;
use self::routes::Routes;
pub use self::unacked::UnackedMessage;
use crate::direct_reply::{Registry, RegistryHandle, Reply, Token};
use crate::statistics::SessionTally;

mod access;
mod back_pressure;
pub mod catch_up;
mod certificate;
mod confirm;
pub mod consume;
pub mod content;
pub mod counts;
pub(crate) mod deferred;
pub mod describe;
mod events;
mod history;
pub mod hold;
pub mod host;
mod io;
pub mod leaders;
mod ledger;
pub mod life;
pub mod limits;
mod memory;
mod migration;
mod opening;
mod operation;
pub mod outflow;
mod protocol;
pub mod publish;
mod queues;
pub mod replies;
mod routes;
mod stream;
pub mod topology;
pub mod trace;
mod unacked;

/// A consumer without a prefetch limit reports its progress to its queue once per this many deliveries.
const CREDIT_STEP: u64 = 500;
/// The capacity that a session's buffers keep between turns.
const KEPT_SLOTS: usize = 64;

/// Where and when a client has connected.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    /// The client's address.
    pub peer: SocketAddr,
    /// This node's address.
    pub local: SocketAddr,
    /// In milliseconds since 1970.
    pub connected_at_ms: u64,
}

/// The connection's name: `peer -> local`.
impl std::fmt::Display for Endpoints {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} -> {}", self.peer, self.local)
    }
}

/// What the sessions of a node know of each other.
#[derive(Clone, Default)]
pub struct Neighbours {
    pub counts: Arc<ConnectionCounts>,
    pub replies: Arc<Registry>,
    pub publish_counts: Arc<catch_up::PublishCounts>,
}

/// An action that the shell must perform for the session. Most have a [`Completion`].
#[derive(Debug)]
pub enum Effect {
    /// Propose a change to the metadata group, for this channel.
    Submit(ChannelId, Box<Change>),
    /// Tell these queues (by group id) that the session has ended. Nothing may be sent to them after that.
    EndSession(Vec<u64>),
    /// Delete the session's exclusive queues.
    EndExclusive,
    /// Send a direct reply to its requester.
    Reply(Box<Reply>),
    /// Ask the other nodes how many connections and channels they count for the session's virtual host and user, before
    /// the connection (`None`) or this channel is opened.
    CountConnections(Option<ChannelId>),
    /// Find out whether a client that logs in has the right password.
    CheckPassword(Box<LoginAttempt>),
    /// Wait until all connections of this node have read what their clients had sent. See [`catch_up`].
    CatchUp(ChannelId),
    /// Ask another node whether the channel that this reply-to name stands for still consumes direct replies.
    AskReply(ChannelId, Token),
}

/// One consumer of a session.
#[derive(Debug)]
pub struct Consumer {
    pub channel: ChannelId,
    /// The consumer tag.
    pub tag: String,
    /// Group id of its queue.
    pub group: u64,
    pub(crate) kind: Kind,
    /// A message counts as acknowledged as soon as it is written to the client's socket.
    pub(crate) no_ack: bool,
    /// Whether it is an AMQP 1.0 link, whose client can settle nothing once it has ended.
    is_link: bool,
    /// Maximum number of unacknowledged messages; 0: no limit.
    pub(crate) prefetch: u16,
    /// How long a message may stay unacknowledged before the queue cancels the consumer; 0: no limit.
    pub(crate) timeout_ms: u64,
    /// Number of messages sent to the client.
    sent: u64,
    /// The value of `sent` that was last reported to the queue.
    reported: u64,
    /// The size of the largest message sent to the client.
    largest: u64,
    /// Number of deliveries that have timed out and that the client has not settled. They pause the consumer.
    pub timed_out: usize,
    /// The consumer's estimated memory, in bytes.
    bytes: usize,
}

impl Consumer {
    fn new(
        channel: ChannelId,
        tag: String,
        queue: &Queue,
        (no_ack, is_link, prefetch, timeout_ms): (bool, bool, u16, u64),
        bytes: usize,
    ) -> Self {
        Self {
            channel,
            tag,
            group: queue.group,
            kind: queue.kind,
            no_ack,
            is_link,
            prefetch,
            timeout_ms,
            sent: 0,
            reported: 0,
            largest: 0,
            timed_out: 0,
            bytes,
        }
    }

    /// Whether the channel-wide prefetch limit (basic.qos with `global`) applies to this consumer.
    pub fn is_limited(&self) -> bool {
        !self.no_ack && self.kind != Kind::Stream
    }

    /// Whether the queue must be told now how many deliveries were written. The queue counts each unreported delivery
    /// towards [`UNWRITTEN_BYTES_MAX`] with the size of the largest one.
    fn must_report(&self) -> bool {
        let unreported = self.sent - self.reported;
        let is_unlimited = self.no_ack || self.prefetch == 0;
        (is_unlimited && unreported >= CREDIT_STEP) || unreported * self.largest >= UNWRITTEN_BYTES_MAX / 4
    }
}

/// The consumers of a session by their ids, which the session assigns.
#[derive(Debug, Default)]
struct Consumers {
    by_id: FxHashMap<u32, Consumer>,
    /// The number of consumers by channel number. Channels without consumers have no entry.
    counts: FxHashMap<u16, usize>,
    bytes: usize,
}

impl Consumers {
    fn iter(&self) -> impl Iterator<Item = (&u32, &Consumer)> {
        self.by_id.iter()
    }

    /// The number of consumers on this channel.
    fn count_on(&self, channel: ChannelId) -> usize {
        self.counts.get(&channel.number).copied().unwrap_or(0)
    }

    fn insert(&mut self, id: u32, consumer: Consumer) {
        *self.counts.entry(consumer.channel.number).or_default() += 1;
        self.bytes += consumer.bytes;
        self.by_id.insert(id, consumer);
    }

    fn remove(&mut self, id: &u32) -> Option<Consumer> {
        let consumer = self.by_id.remove(id)?;
        self.bytes -= consumer.bytes;
        match self.count_on(consumer.channel) {
            0 | 1 => self.counts.remove(&consumer.channel.number),
            count => self.counts.insert(consumer.channel.number, count - 1),
        };
        Some(consumer)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// One client's state, but for that of its protocol.
pub struct Session {
    limits: Arc<Limits>,
    id: SessionId,
    endpoints: Endpoints,
    now_ms: u64,
    phase: Phase,
    /// When the socket is closed if the handshake or the close has not finished.
    deadline_ms: Option<u64>,
    ending: life::Ending,
    login: opening::Login,
    /// Why the shell has to end the relay, in [`Phase::Relayed`].
    pub(crate) relay_end: Option<String>,
    user: UserName,
    vhost: VhostName,
    io: io::Io,
    memory: memory::Memory,
    counts: Arc<ConnectionCounts>,
    /// Includes this session in `counts` while its virtual host is open.
    counted: Option<CountedConnection>,
    /// The number of open channels, and of all that were ever opened.
    channels: usize,
    openings: u32,
    /// The request that each channel waits for.
    operations: FxHashMap<ChannelId, Operation>,
    /// When the first [`Operation::FindRequester`] times out.
    requester_deadline_ms: Option<u64>,
    /// What the protocol has not got yet: these events, then those of `arrived`.
    events: VecDeque<Event>,
    arrived: Option<events::Arrived>,
    /// A reusable buffer.
    notices: Vec<QueueNotice>,
    queues: Queues,
    consumers: Consumers,
    /// The memory in which the ledgers track unsettled deliveries, including those whose settlement is not committed.
    unsettled_bytes: usize,
    effects: Vec<Effect>,
    /// Number of changes that were proposed to the metadata group and have no outcome yet.
    submitted: u32,
    replies: RegistryHandle,
    replies_in_transit: RepliesInTransit,
    /// The session has declared at least one exclusive queue, which must be deleted when it ends.
    owns_exclusive: bool,
    /// Cost of this turn: the routing steps of [`Work`](warren_core::exchange::Work), plus one for each queue that a
    /// message went to, and for each delivery or consumer that a request visited.
    work: u32,
    /// The firehose is on for the virtual host, see [`trace`]. Read once per turn.
    is_traced: bool,
    /// Counters for the node's statistics.
    tally: SessionTally,
    /// Large messages that were not yet sent to all their queues.
    deferred_publishes: DeferredPublishes,
    /// The total size of the messages in `deferred_publishes`.
    deferred_bytes: usize,
    /// The total size of the copies made since the last flush: of messages that were routed to several queues, of
    /// histories, and for the firehose.
    copied_bytes: usize,
    history_rounds: HistoryRounds,
    routes: Routes,
    /// Queues that this session knows are deleted, because it had a consumer on them. Routing skips them while the
    /// metadata still contain them.
    ended_queues: Vec<u64>,
    view: View,
    catalog: Option<Arc<Catalog>>,
    rng: StdRng,
    next_consumer: u32,
    /// The number of queues, exchanges and bindings that the session has created. Large ones count several times.
    declarations: usize,
    permission: Option<Arc<Permission>>,
    /// Whether `permission` and `topics` were read from the metadata in this turn.
    has_read_permission: bool,
    /// Permissions for topic exchanges; `None`: every routing key is allowed.
    topics: Option<Arc<TopicPermissions>>,
    /// Recent successful checks of `permission`, to save matching its regular expressions again.
    granted: VecDeque<(Access, String)>,
}

impl Session {
    /// The session of a client that has just connected.
    pub fn new(
        limits: Arc<Limits>,
        neighbours: &Neighbours,
        id: SessionId,
        endpoints: Endpoints,
        view: View,
        rng: StdRng,
        now_ms: u64,
    ) -> Self {
        let mut queues = Queues::new(id);
        queues.publish_counts = Arc::clone(&neighbours.publish_counts);
        Self {
            deadline_ms: Some(now_ms + limits.handshake_timeout_ms),
            memory: memory::Memory::new(&limits),
            limits,
            id,
            endpoints,
            now_ms,
            phase: Phase::Starting,
            ending: life::Ending::No,
            login: opening::Login::default(),
            relay_end: None,
            user: UserName::default(),
            vhost: VhostName::default(),
            io: io::Io::default(),
            counts: Arc::clone(&neighbours.counts),
            counted: None,
            channels: 0,
            openings: 0,
            operations: FxHashMap::default(),
            requester_deadline_ms: None,
            events: VecDeque::new(),
            arrived: None,
            notices: Vec::new(),
            queues,
            consumers: Consumers::default(),
            unsettled_bytes: 0,
            declarations: 0,
            effects: Vec::new(),
            submitted: 0,
            replies: RegistryHandle::new(Arc::clone(&neighbours.replies)),
            replies_in_transit: RepliesInTransit::default(),
            owns_exclusive: false,
            work: 0,
            is_traced: false,
            tally: SessionTally::default(),
            deferred_publishes: DeferredPublishes::new(),
            deferred_bytes: 0,
            copied_bytes: 0,
            history_rounds: HistoryRounds::default(),
            routes: Routes::default(),
            ended_queues: Vec::new(),
            view,
            catalog: None,
            rng,
            next_consumer: 1,
            permission: None,
            has_read_permission: false,
            topics: None,
            granted: VecDeque::new(),
        }
    }

    pub fn id(&self) -> SessionId {
        self.id
    }

    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    pub fn endpoints(&self) -> Endpoints {
        self.endpoints
    }

    #[inline]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The time of this turn, on the shell's clock.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The time that a delivery carries, if the interceptor for it is on.
    #[inline]
    pub fn sent_ms(&self) -> Option<u64> {
        self.limits.interceptors.sent_time.then(self.limits.wall_ms)
    }

    #[inline]
    pub fn consumer(&self, id: u32) -> Option<&Consumer> {
        self.consumers.by_id.get(&id)
    }

    /// The effects that the shell has to perform.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Begins a turn. The metadata are read anew in it.
    fn begin_turn(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.io.reached = self.view.served();
        self.catalog = None;
        self.has_read_permission = false;
        self.is_traced = self.limits.traces.contains(&self.vhost);
        self.routes.validate(self.view.routing_version());
    }

    /// Ends a turn. Drops its snapshot of the metadata: an idle session would keep outdated metadata in memory.
    pub fn end_turn(&mut self) {
        self.catalog = None;
        self.work = 0;
        // No budget counts these buffers, so a burst must not leave them large.
        self.operations.shrink_to(KEPT_SLOTS);
        self.events.shrink_to(KEPT_SLOTS);
        self.notices.shrink_to(KEPT_SLOTS);
        self.replies_in_transit.update(&self.effects, self.now_ms);
    }

    /// Adds to the cost of this turn.
    pub fn add_work(&mut self, steps: usize) {
        self.work = self.work.saturating_add(u32::try_from(steps).unwrap_or(u32::MAX));
    }

    /// The cost of this turn so far.
    pub fn work(&self) -> u32 {
        self.work
    }

    /// The snapshot of the metadata that this turn uses.
    fn catalog(&mut self) -> Arc<Catalog> {
        let view = &self.view;
        Arc::clone(self.catalog.get_or_insert_with(|| view.catalog()))
    }

    /// `prefix` followed by 22 random characters of the URL-safe base64 alphabet.
    pub fn random_name(&mut self, prefix: &str) -> String {
        format!("{prefix}{}", URL_SAFE_NO_PAD.encode(self.random_bytes()))
    }

    /// A random number for the routing of one message: exchanges that choose a binding at random use it.
    pub(crate) fn random_number(&mut self) -> u64 {
        self.rng.next_u64()
    }

    pub(crate) fn random_bytes(&mut self) -> [u8; 16] {
        let mut bytes = [0; 16];
        self.rng.fill_bytes(&mut bytes);
        bytes
    }

    /// Proposes a change to the metadata group. The channel gets its outcome.
    fn submit(&mut self, channel: ChannelId, change: Change) {
        self.submitted += 1;
        self.effects.push(Effect::Submit(channel, Box::new(change)));
    }

    /// Records that a delivery was written to the client: settles it if it needs no ack, and gives its queue credit.
    fn delivered(&mut self, receipt: Receipt) {
        let Receipt { consumer, group, message, len } = receipt;
        if let Some(message) = message
            && let Some(client) = self.queues.known(group)
        {
            client.settle(Outcome::Ack, message, consumer, self.now_ms);
        }
        let Some(known) = self.consumers.by_id.get_mut(&consumer) else {
            return;
        };
        if known.kind == Kind::Stream {
            if let Some(client) = self.queues.known(group) {
                client.wrote(consumer);
            }
            return;
        }
        known.sent += 1;
        known.largest = known.largest.max(u64::from(len));
        if known.must_report()
            && let Some(client) = self.queues.known(group)
        {
            known.reported = known.sent;
            client.credit(consumer, known.sent, self.now_ms);
        }
    }

    /// Settles a message with its queue. `consumer` is 0 for a message from a get. Returns whether the queue will
    /// be told, see [`QueueClient::settle`](warren_core::queue::client::QueueClient::settle); true if the queue no longer
    /// exists.
    fn settle(&mut self, outcome: Outcome, group: u64, message: u64, consumer: u32) -> bool {
        let now_ms = self.now_ms;
        match self.queues.known(group) {
            Some(client) => client.settle(outcome, message, consumer, now_ms),
            None => true,
        }
    }

    /// Whether classic queues may deliver this session's messages, and deliver to its new consumers, before the publishes
    /// are committed. A failure can then duplicate a message, so this is not for transactions or for moving messages.
    pub fn set_speculation(&mut self, is_allowed: bool) {
        self.queues.speculates = is_allowed;
    }

    /// Sends a basic.get, or else asks for the queue's counts. A durable queue may answer without a write.
    fn read(
        &mut self,
        queue: &warren_core::metadata::Queue,
        channel: ChannelId,
        get: Option<warren_proto::queue::Get>,
    ) {
        match get {
            _ if !queue.is_transient() => self.queues.client(queue.group).read(channel, get, self.now_ms),
            Some(get) => self.ask(queue.group, channel, RequestKind::Get, &Command::Get(get)),
            None => self.ask(queue.group, channel, RequestKind::Stat, &Command::Stat),
        }
    }

    /// Sends a command that expects a reply to a queue. The reply is passed to `channel`.
    pub fn ask(&mut self, group: u64, channel: ChannelId, asked: RequestKind, command: &Command<'_>) {
        let now_ms = self.now_ms;
        self.queues.client(group).ask(channel, asked, command, now_ms);
    }
}
