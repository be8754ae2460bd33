//! What a client does with the broker, whatever protocol it speaks: declare, bind, publish, consume, get and settle.
//!
//! ```text
//!  AMQP 0-9-1 (connection, channels) ──┐                        ┌──▶ queues, through their leaders
//!  the HTTP API (management/client) ───┼──▶ Session ─▶ effects ─┼──▶ the metadata
//!                                      │                        └──▶ other sessions (direct replies)
//!                                      └── Operation, Answer, Refusal ◀── events from queues
//! ```
//!
//! A [`Session`] belongs to one user in one virtual host, and checks that user's permissions. It is a plain struct: its
//! caller passes in the time and the events of queues, and performs the [`Effect`]s that the session returns.
//!
//! The caller brackets its calls with [`Session::begin_turn`] and [`Session::end_turn`]. A *turn* is the handling of
//! one event, such as the bytes of one socket read. During a turn the session sees one unchanging snapshot of the
//! metadata.
//!
//! Most requests are answered at once. A request that needs an answer from a queue or from the metadata group returns
//! an [`Operation`]. The caller keeps it and passes it back with each answer, until the result is an [`Answer`] or a
//! [`Refusal`].
//!
//! A *channel* is an ordered sequence of requests within a session. Its unconfirmed publishes and unsettled deliveries
//! are in a [`Ledger`].
//!
//! Frames, methods and reply codes belong to the protocols and do not appear here; `tidy.rs` checks that. Arguments and
//! properties have the types of [`warren_core::model`].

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
use warren_core::queue::client::{ChannelId, RequestKind};
use warren_core::queue::machine::UNWRITTEN_BYTES_MAX;
pub use warren_core::refusal::{Reason, Refusal};
use warren_proto::record::{Command, Outcome, SessionId};

pub use self::confirm::Confirm;
use self::deferred::DeferredPublishes;
use self::history::HistoryRounds;
pub(crate) use self::ledger::Receipt;
pub use self::ledger::{GetResult, Ledger, PublishOutcome, Tags};
pub use self::limits::Limits;
pub use self::operation::{Answer, Operation, Progress};
pub use self::queues::BatchSender;
pub use self::queues::OutputBacklog;
pub(crate) use self::queues::Queues;
use self::replies::RepliesInTransit;
use self::routes::Routes;
pub(crate) use self::unacked::UnackedMessage;
use crate::direct_reply::{RegistryHandle, Reply, Token};
use crate::statistics::SessionTally;

mod access;
pub mod back_pressure;
pub mod catch_up;
mod confirm;
pub mod consume;
pub mod content;
pub mod counts;
pub(crate) mod deferred;
pub mod events;
mod history;
pub mod hold;
pub mod leaders;
mod ledger;
pub mod limits;
pub mod opening;
mod operation;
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

/// An action that the session's actor must perform for the session.
#[derive(Debug)]
pub enum Effect {
    /// Propose a change to the metadata group. Its outcome goes to the operation that this channel waits for.
    Submit(ChannelId, Box<Change>),
    /// Tell these queues (by group id) that the session has ended. Nothing may be sent to them after that.
    EndSession(Vec<u64>),
    /// Delete the session's exclusive queues, and report when that is done.
    EndExclusive,
    /// Send a direct reply to its requester.
    Reply(Box<Reply>),
    /// Ask the other nodes how many connections and channels they count for the session's virtual host and user. The
    /// limits are checked with the sum before a connection (`None`) or this channel is opened.
    CountConnections(Option<ChannelId>),
    /// Find out whether a client that logs in has the right password. The answer goes to
    /// [`Connection::on_password_checked`](crate::connection::Connection::on_password_checked).
    CheckPassword(Box<LoginAttempt>),
    /// Wait until all connections of this node have read what their clients had sent, then tell the channel. See
    /// [`catch_up`].
    CatchUp(ChannelId),
    /// Ask another node whether the channel that this reply-to name stands for still consumes direct replies, and pass
    /// the answer to the channel. No answer counts as no.
    AskReply(ChannelId, Token),
}

/// One consumer of a session.
#[derive(Debug)]
pub struct Consumer {
    pub(crate) channel: ChannelId,
    /// The consumer tag.
    pub(crate) tag: String,
    /// Group id of its queue.
    pub(crate) group: u64,
    pub(crate) kind: Kind,
    /// A message counts as acknowledged as soon as it is written to the client's socket.
    pub(crate) no_ack: bool,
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
    /// The consumer's estimated memory, in bytes.
    bytes: usize,
}

impl Consumer {
    fn new(
        channel: ChannelId,
        tag: String,
        queue: &Queue,
        (no_ack, prefetch, timeout_ms): (bool, u16, u64),
        bytes: usize,
    ) -> Self {
        Self {
            channel,
            tag,
            group: queue.group,
            kind: queue.kind,
            no_ack,
            prefetch,
            timeout_ms,
            sent: 0,
            reported: 0,
            largest: 0,
            bytes,
        }
    }

    /// Whether the channel-wide prefetch limit (basic.qos with `global`) applies to this consumer.
    pub(crate) fn is_limited(&self) -> bool {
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
pub struct Consumers {
    by_id: FxHashMap<u32, Consumer>,
    /// The number of consumers by channel number. Channels without consumers have no entry.
    counts: FxHashMap<u16, usize>,
    bytes: usize,
}

impl Consumers {
    pub fn get(&self, id: &u32) -> Option<&Consumer> {
        self.by_id.get(id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&u32, &Consumer)> {
        self.by_id.iter()
    }

    /// The estimated memory of all the session's consumers.
    pub fn bytes(&self) -> usize {
        self.bytes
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

    pub fn remove(&mut self, id: &u32) -> Option<Consumer> {
        let consumer = self.by_id.remove(id)?;
        self.bytes -= consumer.bytes;
        match self.count_on(consumer.channel) {
            0 | 1 => self.counts.remove(&consumer.channel.number),
            count => self.counts.insert(consumer.channel.number, count - 1),
        };
        Some(consumer)
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

/// One client's protocol-independent state: its user, vhost, consumers and the queues that it uses.
pub struct Session {
    pub limits: Arc<Limits>,
    pub(crate) id: SessionId,
    pub now_ms: u64,
    pub user: UserName,
    pub vhost: VhostName,
    pub queues: Queues,
    pub consumers: Consumers,
    /// The memory in which the ledgers of all channels track unsettled deliveries, including those whose settlement is
    /// not committed. A protocol that drops its ledgers without [`Ledger::close`] resets it.
    pub unsettled_bytes: usize,
    pub effects: Vec<Effect>,
    /// Number of changes that were proposed to the metadata group and have no outcome yet.
    pub submitted: u32,
    pub replies: RegistryHandle,
    pub(crate) replies_in_transit: RepliesInTransit,
    /// The session has declared at least one exclusive queue, which must be deleted when it ends.
    pub(crate) owns_exclusive: bool,
    /// Cost of this turn: the routing steps of [`Work`](warren_core::exchange::Work), plus one for each queue that a
    /// message went to, and for each delivery or consumer that a request visited. The connection pauses reading when it
    /// grows too large.
    pub(crate) work: u32,
    /// The client's address and this node's, unless the session belongs to no socket.
    pub addresses: Option<(SocketAddr, SocketAddr)>,
    /// The firehose is on for the virtual host, see [`trace`]. Read once per turn.
    pub(crate) is_traced: bool,
    /// Counters for the node's statistics.
    pub tally: SessionTally,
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
    /// The session of a client that has not logged in yet. `user` and `vhost` are set after the login.
    pub fn new(limits: Arc<Limits>, id: SessionId, view: View, rng: StdRng, now_ms: u64) -> Self {
        Self {
            limits,
            id,
            now_ms,
            user: UserName::default(),
            vhost: VhostName::default(),
            queues: Queues::new(id),
            consumers: Consumers::default(),
            unsettled_bytes: 0,
            declarations: 0,
            effects: Vec::new(),
            submitted: 0,
            replies: RegistryHandle::default(),
            replies_in_transit: RepliesInTransit::default(),
            owns_exclusive: false,
            work: 0,
            addresses: None,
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

    /// Begins a turn. The metadata are read anew in it.
    pub fn begin_turn(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.catalog = None;
        self.has_read_permission = false;
        self.is_traced = self.limits.traces.contains(&self.vhost);
        self.routes.validate(self.view.routing_version());
    }

    /// Ends a turn. Drops its snapshot of the metadata: an idle session would keep outdated metadata in memory.
    pub fn end_turn(&mut self) {
        self.catalog = None;
        self.work = 0;
        self.replies_in_transit.update(&self.effects, self.now_ms);
    }

    /// Adds to the cost of this turn.
    pub(crate) fn add_work(&mut self, steps: usize) {
        self.work = self.work.saturating_add(u32::try_from(steps).unwrap_or(u32::MAX));
    }

    /// Clears the cache of routes if it is larger than `bytes_max`. Returns its size.
    pub fn trim_route_cache(&mut self, bytes_max: usize) -> usize {
        self.routes.trim(bytes_max)
    }

    /// The snapshot of the metadata that this turn uses.
    pub(crate) fn catalog(&mut self) -> Arc<Catalog> {
        let view = &self.view;
        Arc::clone(self.catalog.get_or_insert_with(|| view.catalog()))
    }

    /// `prefix` followed by 22 random characters of the URL-safe base64 alphabet.
    pub(crate) fn random_name(&mut self, prefix: &str) -> String {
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
    pub fn delivered(&mut self, receipt: Receipt) {
        let Receipt {
            consumer,
            group,
            message,
            len,
        } = receipt;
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

    /// Sends a command that expects a reply to a queue. The reply is passed to `channel`.
    pub fn ask(&mut self, group: u64, channel: ChannelId, asked: RequestKind, command: &Command<'_>) {
        let now_ms = self.now_ms;
        self.queues.client(group).ask(channel, asked, command, now_ms);
    }
}
