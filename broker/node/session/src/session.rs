//! A client's life in the broker, whatever protocol it speaks: login, limits, requests, the queues'
//! events, the end.
//!
//! ```text
//!  bytes ──▶ Protocol ──requests──▶ Session ──batches──▶ queues, through their leaders
//!  output ◀──        ◀──Events───          ──Effects──▶ the metadata, other sessions
//! ```
//!
//! A [`Session`] belongs to one user in one virtual host, and checks that user's permissions. It is
//! a plain struct without IO. The code around it, its *shell*, [drives](Drive) it, passes in the
//! time and the cluster's events, and carries out its [`Effect`]s.
//!
//! A *turn* is one pass in which a session handles what is waiting for it, such as the bytes of one
//! socket read. During a turn the session sees one unchanging snapshot of the metadata, the
//! *catalog*. The *protocol* is the code that translates between the client's wire protocol and the
//! session. A *backend* is a source of logins and permissions, such as an LDAP server. A *group id*
//! identifies a queue in the cluster.
//!
//! A *channel* is an ordered sequence of [`Request`]s, publishes and settlements. These are all
//! public methods, and only the last row is not for protocols:
//!
//! | for | methods |
//! |---|---|
//! | facts | `limits` `endpoints` `certificate` `vhost` `catalog` `now_ms` `random_name` |
//! | the start and the end | `phase` `greeting` `introduce` `connect` `log_in` `tune` `open` `renew` `end` |
//! | bytes and pace | `output_mut` `output_len` `upgrade` `add_work` `may_work` `requests_max` |
//! | channels | `open_channel` `request` `check` `review` `is_lapsed` `close_channel` `drop_channel` |
//! | publishing | `is_alarmed` `block` `announce` `publish` `take_confirms` |
//! | consuming | `consume` `consume_replies` `grant` `detach` `deliver` `deliver_chunk` `next_tag` `count_untaken` `is_untaken_full` `settle` |
//! | a protocol's own machines | `inbox` `call` `forward` `is_applied_except` `limited_queues` `count_deliveries` |
//! | a shell, also a simulated one | `new` `id` `on_event` `complete` `on_tick` `on_lost` `set_alarms` `take_effects` `output` `on_written` `wants_input` `hold` `decide_reading` `end_turn` `has_logged_in` `is_drained` `is_over` `work` `unsettled_bytes` `expect_tls` `on_tls_established` `on_upgraded` `on_pong` `has_input_left` `is_output_filling` `is_node_busy` `watches_for_hang_up` `password` `on_dialed` `refuse_open` |
//!
//! The loop over a client's frames is the session's too: [`read_frames`].
//!
//! Arguments and properties have the types of [`warren_model::types`].

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::RngCore as _;
use rand::rngs::StdRng;
use rustc_hash::FxHashMap;
use warren_cluster::GroupId;
use warren_directory::direct_reply::{Registry, RegistryHandle, Reply, Token};
use warren_directory::statistics::SessionTally;
use warren_machines::auth::{BackendPair, Credentials, Principal, Rights};
pub use warren_machines::client::NackCause;
use warren_machines::client::{ChannelId, QueueNotice, RequestKind};
use warren_machines::metadata::{Catalog, Change, Queue, View};
use warren_model::name::{UserName, VhostName};
pub use warren_model::refusal::{Reason, Refusal};
use warren_proto::queue::Get;
use warren_proto::record::{Command, SessionId};

pub use self::access::Need;
pub use self::calls::{Call, Expect};
pub use self::certificate::Certificate;
pub use self::confirm::Confirm;
pub use self::connect::{ClientLogin, ConnectRequest};
use self::consume::Consumer;
use self::counts::{ConnectionCounts, CountedConnection};
pub use self::events::{Completion, Event};
pub use self::grants::{Asking, Purpose};
use self::history::HistoryReads;
pub use self::input::{FrameReader, InputLeft, Measured, Performed, read_frames};
pub use self::io::{Framing, Payload, Upgrade};
pub use self::leaders::Leaders;
pub use self::ledger::Parcel;
pub use self::life::{End, Phase};
pub use self::limits::Limits;
pub use self::memory::Buffered;
pub use self::opening::{Greeting, HandshakeError};
use self::operation::{DONE, Operation, Progress, Step};
pub use self::protocol::{Drive, Name, Offer, Protocol};
pub use self::queues::{BatchSender, CrashImpact, OutputBacklog, Queues};
pub use self::renewal::RenewalError;
use self::replies::RepliesInTransit;
pub use self::request::{Answer, Request};
use self::routes::Routes;
pub use self::settle::Modification;
pub use self::unacked::Tags;
pub use self::undecided::decided;

mod access;
mod activity;
mod back_pressure;
mod calls;
pub mod catch_up;
mod certificate;
mod confirm;
mod connect;
pub mod consume;
pub mod counts;
pub mod deferred;
pub mod describe;
mod events;
mod grants;
mod history;
pub mod hold;
pub mod host;
mod input;
mod io;
mod leaders;
mod ledger;
pub mod life;
pub mod limits;
mod memory;
mod migration;
mod opening;
mod operation;
pub mod outflow;
mod prefetch;
mod protocol;
pub mod publish;
mod queues;
mod renewal;
pub mod replies;
mod request;
mod review;
mod routes;
mod settle;
mod stream;
mod super_streams;
pub mod topology;
pub mod trace;
mod transaction;
mod unacked;
mod undecided;

/// The number of elements for which a session's buffers, such as its list of events, keep capacity
/// after a turn. Whatever a burst has allocated beyond that is freed.
const KEPT_SLOTS: usize = 64;

/// The consumer id of a message that the client has fetched with a get. Consumers count from 1.
const NO_CONSUMER: u32 = 0;

/// Where and when a client has connected.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    /// The client's address.
    pub peer: SocketAddr,
    /// This node's address.
    pub local: SocketAddr,
    /// When the client connected, in milliseconds since 1970.
    pub connected_at_ms: u64,
}

/// The connection's name: `peer -> local`.
impl std::fmt::Display for Endpoints {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} -> {}", self.peer, self.local)
    }
}

/// The state that the sessions of a node share with each other.
#[derive(Clone, Default)]
pub struct Neighbours {
    /// The connections and channels of each virtual host and user.
    pub counts: Arc<ConnectionCounts>,
    /// The channels that consume direct replies.
    pub replies: Arc<Registry>,
    /// Counts the batches of publishes that the node has sent to queues. A basic.get that finds its
    /// queue empty uses them to decide whether to ask again.
    pub publish_counts: Arc<catch_up::PublishCounts>,
}

/// An action that needs IO, and that the session therefore leaves to its shell. For most effects,
/// the shell reports the result as a [`Completion`].
#[derive(Debug)]
pub enum Effect {
    /// Propose a change to the metadata group, for this channel.
    Submit(ChannelId, Box<Change>),
    /// Wait until all nodes have the metadata changes that this node has, and route by them.
    /// [`Completion::Submit`] follows.
    PutInForce(ChannelId),
    /// Tell these queues (by group id) that the session has ended. Nothing may be sent to those
    /// queues afterwards.
    EndSession(Vec<GroupId>),
    /// Delete the session's exclusive queues.
    EndExclusive,
    /// Send a direct reply (RabbitMQ's direct reply-to) to the client that has made the request.
    Reply(Box<Reply>),
    /// Ask the other nodes how many connections and channels they count for the session's virtual
    /// host and user, before the connection (`None`) or this channel is opened.
    CountConnections(Option<ChannelId>),
    /// Authenticate the client with the configured chain of login backends.
    LogIn(Box<Credentials>),
    /// Check the new token with which a client renews its login, with these backends only.
    Renew(BackendPair, Box<Credentials>),
    /// Ask the user's backend for a permission in the session's virtual host.
    Ask(Box<Asking>),
    /// Wait until all connections of this node have read what their clients had sent. See
    /// [`catch_up`].
    CatchUp(ChannelId),
    /// Ask another node whether the channel that this reply-to name stands for still consumes
    /// direct replies.
    AskReply(ChannelId, Token),
}

/// The state of one client, except for what its protocol keeps.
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
    /// Set while the session takes the steps of [`Session::connect`].
    pending_connect: Option<Box<connect::PendingConnect>>,
    /// In [`Phase::Relayed`], where the client's bytes are passed on to another broker: the reason
    /// why the shell has to close the connection, once there is one.
    pub relay_end: Option<String>,
    /// The user for whom the session acts. Before the login it has no permissions.
    principal: Arc<Principal>,
    /// The principal's name as logs, errors and listings show it. Nothing is looked up by it.
    user: UserName,
    /// The state of a renewal of the client's token, while one is under way.
    renewal: Option<renewal::Renewal>,
    vhost: VhostName,
    io: io::Io,
    memory: memory::Memory,
    counts: Arc<ConnectionCounts>,
    /// Includes this session in `counts` while its virtual host is open.
    counted: Option<CountedConnection>,
    /// For each open channel, the record of its unconfirmed publishes and unsettled deliveries.
    ledgers: ledger::Ledgers,
    /// For a shovel or federation link: the sequence numbers of the publishes that a queue has
    /// refused, each with the cause. Such publishes are reported here, and are acked instead of
    /// nacked.
    pub(crate) misses: Option<VecDeque<(u64, NackCause)>>,
    /// For each channel with an unanswered request: what the request waits for.
    operations: FxHashMap<ChannelId, Operation>,
    /// When the first [`Operation::FindRequester`] times out.
    requester_deadline_ms: Option<u64>,
    /// The events that were not yet passed to the protocol. The deliveries in `arrived` follow
    /// them.
    events: VecDeque<Event>,
    /// The latest events from a queue, while their deliveries are passed to the protocol one by
    /// one.
    arrived: Option<events::ArrivedEvents>,
    /// A reusable buffer for the confirms, replies and timeouts that the session's per-queue
    /// clients report.
    notices: Vec<QueueNotice>,
    queues: Queues,
    /// The consumers by their ids, which the session assigns.
    consumers: FxHashMap<u32, Consumer>,
    effects: Vec<Effect>,
    /// Number of changes that were proposed to the metadata group and have no outcome yet.
    submitted: u32,
    /// The session's access to the node's registry of channels that consume direct replies.
    replies: RegistryHandle,
    replies_in_transit: RepliesInTransit,
    /// The session has declared at least one exclusive queue, which must be deleted when it ends.
    owns_exclusive: bool,
    /// An estimate of the processor time that this turn has used, in steps: the routing steps of
    /// [`Work`](warren_model::exchange::Work), plus one for each queue that a message went to, and
    /// for each delivery or consumer that a request visited.
    work: u32,
    /// Whether RabbitMQ's firehose tracer is on for the virtual host, see [`trace`]. Read once per
    /// turn.
    is_traced: bool,
    /// The logins, and the starts and ends of the connection, its channels and its consumers, in
    /// this turn. Only collected if the node publishes events.
    activity: Vec<activity::Activity>,
    /// Whether this is the internal session that publishes the node's events. It may publish to an
    /// internal exchange, also during alarms, and is left out of the statistics.
    pub(crate) is_event_source: bool,
    /// Counters for the node's statistics.
    tally: SessionTally,
    /// Large messages that were not yet sent to all their queues.
    deferred: deferred::Deferred,
    history_reads: HistoryReads,
    /// The cache from exchange and routing key to queues.
    routes: Routes,
    /// Queues that this session knows are deleted, because it had a consumer on them. Routing skips
    /// them while the metadata still contain them.
    ended_queues: Vec<GroupId>,
    /// Gives access to this node's latest copy of the metadata.
    view: View,
    /// The snapshot of the metadata for this turn, taken at its first use.
    catalog: Option<Arc<Catalog>>,
    rng: StdRng,
    /// The id that the next consumer gets.
    next_consumer: u32,
    /// The number of queues, exchanges and bindings that the session has created. Large ones count
    /// several times.
    declarations: usize,
    permissions: access::Permissions,
}

impl Session {
    /// Creates the session of a client that has just connected.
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
        queues.speculates = true;
        queues.publish_counts = Arc::clone(&neighbours.publish_counts);
        let without_permissions = Principal {
            rights: Rights::Scopes(Default::default()),
            ..Principal::broker()
        };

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
            pending_connect: None,
            relay_end: None,
            principal: Arc::new(without_permissions),
            user: UserName::default(),
            renewal: None,
            vhost: VhostName::default(),
            io: io::Io::default(),
            counts: Arc::clone(&neighbours.counts),
            counted: None,
            ledgers: ledger::Ledgers::default(),
            misses: None,
            operations: FxHashMap::default(),
            requester_deadline_ms: None,
            events: VecDeque::new(),
            arrived: None,
            notices: Vec::new(),
            queues,
            consumers: FxHashMap::default(),
            declarations: 0,
            effects: Vec::new(),
            submitted: 0,
            replies: RegistryHandle::new(Arc::clone(&neighbours.replies)),
            replies_in_transit: RepliesInTransit::default(),
            owns_exclusive: false,
            work: 0,
            is_traced: false,
            activity: Vec::new(),
            is_event_source: false,
            tally: SessionTally::default(),
            deferred: deferred::Deferred::default(),
            history_reads: HistoryReads::default(),
            routes: Routes::default(),
            ended_queues: Vec::new(),
            view,
            catalog: None,
            rng,
            next_consumer: 1,
            permissions: access::Permissions::default(),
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

    /// The time at which the session began to handle the current input or event, in milliseconds on
    /// the shell's clock.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Removes and returns the effects: the actions with IO that the shell has to carry out for the
    /// session.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Prepares the session to handle new input or events: sets the time, and refreshes what the
    /// session has cached from the metadata.
    fn begin_turn(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.io.has_lease = self.view.lease().is_held();
        self.io.has_given_up = self.view.has_given_up();
        self.io.reached = self.view.served();
        self.catalog = None;
        self.permissions.is_current = false;
        self.is_traced = self.limits.traces.contains(&self.vhost);
        self.routes.validate(self.view.routing_version());
    }

    /// Cleans up after the session has handled its input and events. Drops the session's snapshot
    /// of the metadata, because an idle session would otherwise keep outdated metadata in memory.
    pub fn end_turn(&mut self) {
        self.catalog = None;
        self.work = 0;
        // No budget counts these buffers, so a burst must not leave them large.
        self.operations.shrink_to(KEPT_SLOTS);
        self.events.shrink_to(KEPT_SLOTS);
        self.notices.shrink_to(KEPT_SLOTS);
        self.replies_in_transit.update(&self.effects, self.now_ms);
    }

    /// Frees the buffers and caches that only an active client needs.
    fn shrink(&mut self) {
        self.operations.shrink_to_fit();
        self.events.shrink_to_fit();
        self.notices.shrink_to_fit();
        self.permissions.granted = VecDeque::new();
        self.routes.trim(0);
        self.queues.shrink();
        if self.io.output.is_empty() {
            self.io.output = Default::default();
        }
    }

    /// Adds `steps` to the estimated processor time of the current turn. Once that reaches its
    /// limit, the session takes no further input in this turn, so that the thread's other clients
    /// are served.
    pub fn add_work(&mut self, steps: usize) {
        let steps = u32::try_from(steps).unwrap_or(u32::MAX);
        self.work = self.work.saturating_add(steps);
    }

    /// The estimated processor time that the current turn has used so far, in steps.
    pub fn work(&self) -> u32 {
        self.work
    }

    /// This node's snapshot of the cluster's metadata. It stays the same until the session has
    /// handled the current input or event.
    pub fn catalog(&mut self) -> Arc<Catalog> {
        let view = &self.view;
        Arc::clone(self.catalog.get_or_insert_with(|| view.catalog()))
    }

    /// `prefix` followed by 22 random characters of the URL-safe base64 alphabet.
    pub fn random_name(&mut self, prefix: &str) -> String {
        format!("{prefix}{}", URL_SAFE_NO_PAD.encode(self.random_bytes()))
    }

    /// A random number for the routing of one message: exchanges that choose a binding at random
    /// use it.
    pub(crate) fn random_number(&mut self) -> u64 {
        self.rng.next_u64()
    }

    pub(crate) fn random_bytes(&mut self) -> [u8; 16] {
        let mut bytes = [0; 16];
        self.rng.fill_bytes(&mut bytes);
        bytes
    }

    /// Sends `get` to a queue, or asks for the queue's counts if it is `None`. A durable queue may
    /// answer without a write.
    fn read_queue(&mut self, queue: &Queue, channel: ChannelId, get: Option<Get>) {
        let group = queue.group;
        if !queue.is_transient() {
            self.queues.client(group).read(channel, get, self.now_ms);
        } else if let Some(get) = get {
            self.ask_queue(group, channel, RequestKind::Get, &Command::Get(get));
        } else {
            self.ask_queue(group, channel, RequestKind::Stat, &Command::Stat);
        }
    }

    /// Sends a command that expects a reply to a queue. The reply is passed to `channel`.
    pub(crate) fn ask_queue(
        &mut self,
        group: GroupId,
        channel: ChannelId,
        kind: RequestKind,
        command: &Command<'_>,
    ) {
        self.queues
            .client(group)
            .ask(channel, kind, command, self.now_ms);
    }
}

/// Refuses a request that is invalid in itself or conflicts with the current state.
fn precondition<T>(text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(Reason::PreconditionFailed, text))
}
