//! A broker for tests: the real connection cores with the real state machines of metadata and
//! queues, but without threads and sockets. Batches and events are only delivered when a test says
//! so, and can be lost.
//!
//! `P` is the connection of AMQP 0-9-1. It is a parameter, so that its own crate can test it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use warren_cluster::machine::{Machine as _, Meta};
use warren_codec::amqp091::content::Header;
use warren_codec::amqp091::frame::{self, Kind};
use warren_codec::amqp091::{Method, Properties, ShortStr, Table, put_content, put_method};
use warren_directory::alarms::ActiveAlarms;
use warren_directory::direct_reply::{Registry, Reply, Token};
use warren_directory::directory::{Leader, NotSent, SessionEvent};
use warren_machines::auth::{
    BackendKind, DenialReason, ExternalAuthorization, HashAlgorithm, PasswordHash, PermissionCheck,
    PermissionSource, Principal,
};
use warren_machines::base::{self as machine, MessageMachine as _};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{
    self, AddUser, Bootstrap, Change, MetadataMachine, NodeIncarnation, Outcome, RequestId,
    SetPermissions, View,
};
use warren_machines::queue::QueueMachine;
use warren_proto::queue::Resync;
use warren_proto::record::{Command, Events, SessionId, encode_system_batch};
use warren_proto::{GroupId, NodeId};
use warren_replicas::queue;
use warren_session::logins::{LoginBackends, LoginError};
use warren_session::session::catch_up::PublishCounts;
use warren_session::session::counts::{ConnectionCounts, LimitUsage};
use warren_session::session::{
    BatchSender, CheckPurpose, Completion, DriveSession as _, Effect, Endpoints, Limits, Protocol,
    Session, SharedRegistries,
};

/// For how long the backend's grants are valid.
pub const TTL_MS: u64 = 1_000;

thread_local! {
    static WALL_MS: Cell<u64> = const { Cell::new(0) };
}

/// A queue's state machine and the log entries that still hold a message.
struct Log {
    machine: QueueMachine,
    entries: BTreeMap<u64, Bytes>,
}

/// The events that a log entry causes, by session.
struct Gathered {
    group: GroupId,
    per_session: BTreeMap<SessionId, Events>,
}

impl Gathered {
    fn of(&mut self, session: SessionId) -> &mut Events {
        let group = self.group;
        self.per_session.entry(session).or_insert_with(|| Events {
            group,
            term: 1,
            ..Events::default()
        })
    }
}

/// Messages in transit from sessions to queues.
#[derive(Default)]
pub struct Wire {
    pub batches: Vec<(u64, Bytes)>,
    resyncs: Vec<(u64, Resync)>,
    /// Sending fails, as with a full peer link.
    pub is_full: bool,
}

impl BatchSender for Wire {
    fn send(&mut self, group: GroupId, batch: Bytes) -> Result<(), NotSent> {
        if self.is_full {
            return Err(NotSent::Full);
        }
        self.batches.push((group.get(), batch));
        Ok(())
    }

    fn resync(&mut self, group: GroupId, request: Resync) {
        self.resyncs.push((group.get(), request));
    }
}

/// What a client receives.
#[derive(Clone, Debug, PartialEq)]
pub enum Received {
    Method(u16, Method),
    /// A method with content: its properties and body.
    Content(u16, Method, Bytes, Bytes),
    Header([u8; 8]),
}

pub struct Client<P> {
    pub core: P,
    read: BytesMut,
    assembling: Option<(u16, Method, Option<Header>, BytesMut)>,
    expects_header: bool,
    pub received: Vec<Received>,
    /// The client does not read its socket.
    pub is_not_reading: bool,
    /// The client drops what it reads without decoding it, so that a benchmark measures only the
    /// broker.
    pub discards: bool,
    /// What [`Broker::feed`] has sent and the connection has not handled yet.
    input: BytesMut,
}

impl<P: Protocol> Client<P> {
    pub fn methods(&mut self) -> Vec<Method> {
        let received = std::mem::take(&mut self.received);
        received
            .into_iter()
            .map(|received| match received {
                Received::Method(_, method) | Received::Content(_, method, ..) => method,
                Received::Header(_) => Method::ConnectionCloseOk {},
            })
            .collect()
    }

    fn receive(&mut self) {
        while !self.is_not_reading {
            let written = {
                let mut slices = [std::io::IoSlice::new(&[]); 16];
                let count = self.core.session().output().fill_io_slices(&mut slices);
                if !self.discards {
                    for slice in &slices[..count] {
                        self.read.extend_from_slice(slice);
                    }
                }
                slices[..count]
                    .iter()
                    .map(|slice| slice.len())
                    .sum::<usize>()
            };
            if written == 0 {
                break;
            }
            self.core.session_mut().on_written(written);
        }
        if self.expects_header && self.read.starts_with(b"AMQP") {
            let header: [u8; 8] = self.read.split_to(8)[..].try_into().expect("eight bytes");
            self.received.push(Received::Header(header));
        }
        while let Some(frame) =
            frame::decode(&mut self.read, u32::MAX).expect("the broker's frames are well formed")
        {
            self.receive_frame(&frame);
        }
    }

    fn receive_frame(&mut self, frame: &frame::Frame) {
        match (frame.kind, self.assembling.take()) {
            (Kind::Heartbeat, assembling) => self.assembling = assembling,
            (Kind::Method, None) => {
                let method =
                    Method::decode(&frame.payload).expect("the broker's methods are well formed");
                if method.has_content() {
                    self.assembling = Some((frame.channel, method, None, BytesMut::new()));
                } else {
                    self.received.push(Received::Method(frame.channel, method));
                }
            }
            (Kind::Header, Some((channel, method, None, body))) => {
                let header =
                    Header::decode(&frame.payload).expect("the broker's headers are well formed");
                self.assemble(channel, method, header, body);
            }
            (Kind::Body, Some((channel, method, Some(header), mut body))) => {
                body.extend_from_slice(&frame.payload);
                self.assemble(channel, method, header, body);
            }
            (kind, assembling) => panic!("a {kind:?} frame after {assembling:?}"),
        }
    }

    fn assemble(&mut self, channel: u16, method: Method, header: Header, body: BytesMut) {
        if body.len() as u64 == header.body_size {
            self.received.push(Received::Content(
                channel,
                method,
                header.properties,
                body.freeze(),
            ));
        } else {
            self.assembling = Some((channel, method, Some(header), body));
        }
    }
}

pub struct Broker<P> {
    pub view: View,
    metadata: MetadataMachine,
    index: u64,
    queues: BTreeMap<u64, Log>,
    pub clients: Vec<Client<P>>,
    pub wire: Wire,
    pub now_ms: u64,
    pub limits: Limits,
    /// Metadata changes that connections propose are held back.
    pub holds_changes: bool,
    held: Vec<(usize, ChannelId, Change)>,
    /// Queues whose state machine has ended are not removed from the metadata.
    pub keeps_ended_queues: bool,
    replies: Arc<Registry>,
    publish_counts: Arc<PublishCounts>,
    /// Direct replies in transit. [`Broker::deliver_replies`] delivers them.
    pub sent_replies: Vec<Reply>,
    pub counts: Arc<ConnectionCounts>,
    /// The connection and channel counts that the other nodes report.
    pub other_nodes: LimitUsage,
    /// Simulates a publish that is still unread in a socket, by client and queue. The broker
    /// handles it at the next `Effect::AwaitSocketReads`.
    pub unread: Option<(usize, String)>,
    /// Questions to other nodes whether a requester still exists.
    pub asked_replies: Vec<(usize, ChannelId, Token)>,
    /// Whom the backends take any login or token for; `None`: they refuse.
    pub accepted: Option<Principal>,
    /// What they say to any question; `None`: nothing until [`Broker::answer_with`].
    pub answer: Option<Result<(), DenialReason>>,
    unanswered: Vec<(usize, Effect)>,
    /// What they say in a review of the virtual host.
    pub admission: Result<(), DenialReason>,
    /// All else that they have answered.
    pub questions: Vec<PermissionCheck>,
}

pub const PROCESS: NodeIncarnation = NodeIncarnation {
    node: NodeId(1),
    incarnation: 1,
};

#[expect(clippy::new_without_default, reason = "tests name what they start")]
impl<P: Protocol + From<Session>> Broker<P> {
    pub fn new() -> Self {
        let mut broker = Self {
            view: View::new(),
            metadata: MetadataMachine::new(),
            index: 0,
            queues: BTreeMap::new(),
            clients: Vec::new(),
            wire: Wire::default(),
            now_ms: 1,
            limits: Limits {
                wall_clock_ms: || WALL_MS.get(),
                ..Limits::default()
            },
            holds_changes: false,
            held: Vec::new(),
            keeps_ended_queues: false,
            replies: Arc::default(),
            sent_replies: Vec::new(),
            counts: Arc::default(),
            other_nodes: LimitUsage::default(),
            asked_replies: Vec::new(),
            accepted: None,
            answer: Some(Ok(())),
            unanswered: Vec::new(),
            admission: Ok(()),
            questions: Vec::new(),
            unread: None,
            publish_counts: Arc::default(),
        };
        WALL_MS.set(broker.now_ms);
        let password = Some(PasswordHash::new(HashAlgorithm::Sha256, [1; 16], b"guest"));
        let user = AddUser {
            name: "guest".into(),
            password,
            tags: vec!["administrator".to_owned()],
        };
        broker.change(Change::Bootstrap(Bootstrap {
            version: 1,
            cluster_id: "test".to_owned(),
            token_key: "key".into(),
            defaults: Default::default(),
            vhost: "/".into(),
            permissions: None,
            user,
        }));
        broker.change(Change::NodeUp {
            process: PROCESS,
            name: "one".to_owned(),
            address: "127.0.0.1:1".to_owned(),
            zone: String::new(),
            data_dir_id: 0,
            version: warren_cluster::version::LATEST,
            sessions_from: 0,
        });
        broker
    }

    pub fn permit(&mut self, configure: &str, write: &str, read: &str) {
        self.change(Change::SetPermissions(SetPermissions {
            user: "guest".into(),
            vhost: "/".into(),
            configure: configure.to_owned(),
            write: write.to_owned(),
            read: read.to_owned(),
        }));
    }

    /// Applies a metadata change and its effects.
    pub fn change(&mut self, change: Change) -> Outcome {
        self.index += 1;
        let meta = Meta {
            index: self.index,
            term: 1,
            timestamp_ms: self.now_ms,
            version: 1,
        };
        let request = RequestId {
            node: NodeId(1),
            incarnation: 1,
            id: self.index,
        };
        let mut effects = Vec::new();
        self.metadata
            .apply(&meta, &change.encode(request), &mut effects);
        self.view.publish(self.metadata.catalog().clone());
        let mut outcome = Outcome::Done;
        for effect in effects {
            match effect {
                metadata::Effect::Reply {
                    outcome: answer, ..
                } => outcome = answer,
                metadata::Effect::Bound { exchange, binding } => {
                    let mut routes = (*exchange.routes()).clone();
                    routes.bind(
                        &binding.routing_key,
                        &binding.arguments.decode(),
                        &binding.target,
                        binding.sort_key(exchange.routing_kind()),
                    );
                    exchange.publish_routes(Arc::new(routes));
                }
                metadata::Effect::Unbound { exchange, binding } => {
                    let mut routes = (*exchange.routes()).clone();
                    routes.unbind(
                        &binding.routing_key,
                        &binding.arguments.decode(),
                        &binding.target,
                        binding.sort_key(exchange.routing_kind()),
                    );
                    exchange.publish_routes(Arc::new(routes));
                }
                metadata::Effect::QueueDeclared(queue) => {
                    let log = Log {
                        machine: QueueMachine::new(queue::declared_config(&queue)),
                        entries: BTreeMap::new(),
                    };
                    self.queues.insert(queue.group.get(), log);
                }
                metadata::Effect::QueueDeleted(queue) => {
                    self.queues.remove(&queue.group.get());
                    for client in &mut self.clients {
                        client.core.begin_turn(self.now_ms);
                        client.core.with_session(|session| {
                            session.on_event(SessionEvent::QueueDeleted { group: queue.group });
                        });
                    }
                }
                _ => {}
            }
        }
        outcome
    }

    /// A client that has connected and sent nothing yet.
    pub fn connect(&mut self) -> usize {
        let at = self.clients.len();
        let id = SessionId {
            node: PROCESS.node,
            incarnation: PROCESS.incarnation,
            id: at as u64 + 1,
        };
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let endpoints = Endpoints {
            peer: address(40_000 + at as u16),
            local: address(5672),
            connected_at_ms: 0,
        };
        let rng = StdRng::seed_from_u64(at as u64);
        let neighbours = SharedRegistries {
            connection_counts: Arc::clone(&self.counts),
            direct_reply_registry: Arc::clone(&self.replies),
            publish_counts: Arc::clone(&self.publish_counts),
        };
        let limits = Arc::new(self.limits.clone());
        let view = self.view.clone();
        let core = P::from(Session::new(
            limits,
            &neighbours,
            id,
            endpoints,
            view,
            rng,
            self.now_ms,
        ));
        self.clients.push(Client {
            core,
            read: BytesMut::new(),
            assembling: None,
            expects_header: false,
            received: Vec::new(),
            is_not_reading: false,
            discards: false,
            input: BytesMut::new(),
        });
        at
    }

    /// A client after connection.open-ok.
    pub fn client(&mut self) -> usize {
        self.client_with(0)
    }

    /// A client after connection.open-ok with this heartbeat interval in seconds.
    pub fn client_with(&mut self, heartbeat: u16) -> usize {
        let at = self.connect();
        self.bytes(at, &frame::PROTOCOL_HEADER);
        self.send(at, 0, &start_ok("PLAIN", b"\0guest\0guest"));
        self.send(
            at,
            0,
            &Method::ConnectionTuneOk {
                channel_max: 2047,
                frame_max: 131_072,
                heartbeat,
            },
        );
        self.send(
            at,
            0,
            &Method::ConnectionOpen {
                virtual_host: "/".into(),
            },
        );
        assert_eq!(
            self.clients[at].methods().last(),
            Some(&Method::ConnectionOpenOk {})
        );
        at
    }

    /// A client with one open channel, number 1.
    pub fn channel(&mut self) -> usize {
        let at = self.client();
        assert_eq!(
            self.call(at, 1, &Method::ChannelOpen {}),
            [Method::ChannelOpenOk {}]
        );
        at
    }

    pub fn bytes(&mut self, at: usize, bytes: &[u8]) {
        let mut input = BytesMut::from(bytes);
        let client = &mut self.clients[at];
        client.expects_header = bytes.len() == 8 && bytes != frame::PROTOCOL_HEADER;
        client.core.begin_turn(self.now_ms);
        client.core.process_input(&mut input, bytes.len());
        assert!(input.is_empty(), "whole frames are consumed");
        self.run();
    }

    /// Like [`Broker::bytes`], but for arbitrary input: passes unconsumed bytes again while the
    /// connection makes progress.
    pub fn feed(&mut self, at: usize, bytes: &[u8]) {
        let mut input = std::mem::take(&mut self.clients[at].input);
        input.extend_from_slice(bytes);
        let mut read = bytes.len();
        loop {
            let before = input.len();
            let core = &mut self.clients[at].core;
            core.begin_turn(self.now_ms);
            core.process_input(&mut input, read);
            read = 0;
            self.run();
            if input.is_empty() || input.len() == before {
                break;
            }
        }
        self.clients[at].input = input;
    }

    pub fn send(&mut self, at: usize, channel: u16, method: &Method) {
        let mut bytes = BytesMut::new();
        put_method(&mut bytes, channel, method);
        self.bytes(at, &bytes);
    }

    /// Sends a method and returns the methods that the client receives until the broker is idle.
    pub fn call(&mut self, at: usize, channel: u16, method: &Method) -> Vec<Method> {
        self.clients[at].received.clear();
        self.send(at, channel, method);
        self.clients[at].methods()
    }

    pub fn publish(&mut self, at: usize, channel: u16, exchange: &str, key: &str, body: &[u8]) {
        let mut bytes = BytesMut::new();
        put_publish(
            &mut bytes,
            channel,
            exchange,
            key,
            false,
            &Properties::default(),
            body,
        );
        self.bytes(at, &bytes);
    }

    /// Advances the time for every client.
    pub fn tick(&mut self, ms: u64) {
        self.now_ms += ms;
        WALL_MS.set(self.now_ms);
        for client in &mut self.clients {
            client.core.begin_turn(self.now_ms);
            client.core.with_session(Session::on_tick);
        }
        self.run();
    }

    /// Changes the leader of every queue: messages in transit are lost, and every session is
    /// notified.
    pub fn change_leaders(&mut self) {
        self.wire.batches.clear();
        for client in &mut self.clients {
            client.core.begin_turn(self.now_ms);
            for group in self.queues.keys() {
                client.core.with_session(|session| {
                    session.on_event(SessionEvent::LeaderChanged {
                        group: GroupId(*group),
                        leader: Leader::Unknown,
                    });
                });
            }
        }
    }

    /// Drops the batches in transit to queues.
    pub fn lose_batches(&mut self) {
        self.wire.batches.clear();
    }

    /// Ends every client's turn, performs effects and delivers batches until the broker is idle.
    pub fn run(&mut self) {
        while self.turn() {
            if !self.deliver(|_| true) {
                break;
            }
        }
    }

    /// Ends every client's turn. Returns whether anything is in transit.
    pub fn turn(&mut self) -> bool {
        let mut again = true;
        while std::mem::take(&mut again) {
            for at in 0..self.clients.len() {
                let client = &mut self.clients[at];
                client.core.begin_turn(self.now_ms);
                client.core.end_turn(&mut self.wire);
                client.receive();
                client.core.flush(&mut self.wire);
                client.core.session_mut().update_read_pause();
                for effect in self.clients[at].core.session_mut().take_effects() {
                    again = true;
                    self.perform(at, effect);
                }
            }
        }
        !self.wire.batches.is_empty() || !self.wire.resyncs.is_empty()
    }

    fn perform(&mut self, at: usize, effect: Effect) {
        match effect {
            Effect::ProposeChange(channel, change) if self.holds_changes => {
                self.held.push((at, channel, *change));
            }
            Effect::ProposeChange(channel, change) => self.submit(at, channel, *change),
            Effect::AwaitMetadataPropagation(_) => {
                unreachable!("all routes of a default view are in force")
            }
            Effect::EndSession(groups, end) => {
                let session = self.clients[at].core.session().id();
                for group in groups {
                    self.wire.batches.push((
                        group.get(),
                        encode_system_batch(&Command::SessionDown(session, end)),
                    ));
                }
            }
            Effect::CountConnections(channel) => {
                self.complete(at, Completion::CountConnections(channel, self.other_nodes));
            }
            Effect::LogIn(_) => self.complete(at, Completion::LogIn(self.login())),
            Effect::RenewToken(..) => self.complete(at, Completion::RenewToken(self.login())),
            Effect::CheckPermission(asking)
                if matches!(
                    (asking.purpose, &asking.permission),
                    (CheckPurpose::Review, PermissionCheck::Vhost(_))
                ) =>
            {
                self.complete(
                    at,
                    Completion::CheckPermission(asking, self.admission.clone(), TTL_MS),
                );
            }
            Effect::CheckPermission(asking) => match self.answer.clone() {
                Some(answer) => {
                    self.questions.push(asking.permission.clone());
                    self.complete(at, Completion::CheckPermission(asking, answer, TTL_MS));
                }
                None => self.unanswered.push((at, Effect::CheckPermission(asking))),
            },
            Effect::AwaitSocketReads(channel) => {
                if let Some((other, queue)) = self.unread.take() {
                    self.publish(other, 1, "", &queue, b"unread");
                }
                self.complete(at, Completion::AwaitSocketReads(channel));
            }
            Effect::SendDirectReply(reply) => self.sent_replies.push(*reply),
            Effect::FindRemoteRequester(channel, token) => {
                self.asked_replies.push((at, channel, token))
            }
            Effect::DeleteExclusiveQueues => {
                let session = self.clients[at].core.session().id();
                self.change(Change::SessionEnded { session });
                self.complete(at, Completion::DeleteExclusiveQueues);
            }
        }
    }

    fn complete(&mut self, at: usize, completion: Completion) {
        let core = &mut self.clients[at].core;
        core.begin_turn(self.now_ms);
        core.with_session(|session| session.on_effect_completed(completion));
    }

    fn login(&self) -> Result<Arc<Principal>, LoginError> {
        self.accepted
            .clone()
            .map(Arc::new)
            .ok_or_else(|| LoginError::UserTable(DenialReason::Refused("refused".into())))
    }

    /// Takes the user table out of the chain of backends.
    pub fn accept(&mut self, principal: Principal) {
        self.limits.login_backends = Arc::new(LoginBackends {
            chain: vec![principal.authn.into()],
            ..LoginBackends::default()
        });
        self.accepted = Some(principal);
    }

    /// Answers the open questions and all later ones. The input that has waited is handled.
    pub fn answer_with(&mut self, answer: Result<(), DenialReason>) {
        self.answer = Some(answer);
        for (at, effect) in std::mem::take(&mut self.unanswered) {
            self.perform(at, effect);
            self.run();
            self.feed(at, &[]);
        }
    }

    fn submit(&mut self, at: usize, channel: ChannelId, change: Change) {
        let outcome = self.change(change);
        self.complete(at, Completion::ProposeChange(channel, Some(outcome)));
    }

    /// Applies the metadata changes that were held back.
    pub fn apply_held_changes(&mut self) {
        self.holds_changes = false;
        for (at, channel, change) in std::mem::take(&mut self.held) {
            self.submit(at, channel, change);
        }
        self.run();
    }

    /// Sets the cluster's alarms and notifies every connection.
    pub fn set_alarms(&mut self, active: ActiveAlarms) {
        for client in &mut self.clients {
            client.core.begin_turn(self.now_ms);
            client
                .core
                .with_session(|session| session.set_alarms(active));
        }
        self.run();
    }

    /// Delivers the direct replies in transit to their requesters, if these still exist.
    pub fn deliver_replies(&mut self) {
        for reply in std::mem::take(&mut self.sent_replies) {
            if let Some(accepted) = self.replies.accept_reply(reply) {
                let core = &mut self.clients[accepted.reply.token.session.id as usize - 1].core;
                core.begin_turn(self.now_ms);
                core.with_session(|session| {
                    session.on_event(SessionEvent::DirectReply(Box::new(accepted)))
                });
            }
        }
        self.run();
    }

    /// Answers every question to another node whether a requester exists.
    pub fn answer_replies(&mut self, exists: bool) {
        for (at, channel, token) in std::mem::take(&mut self.asked_replies) {
            let core = &mut self.clients[at].core;
            core.begin_turn(self.now_ms);
            let queue = token.to_reply_name();
            core.with_session(|session| {
                session.on_event(SessionEvent::ReplyQueueStatus {
                    channel,
                    queue,
                    exists,
                });
            });
        }
        self.run();
    }

    /// Closes a client's socket.
    pub fn lose(&mut self, at: usize) {
        self.clients[at].core.begin_turn(self.now_ms);
        self.clients[at]
            .core
            .with_session(Session::on_connection_lost);
        self.run();
    }

    /// Delivers everything in transit to the queues. Each resulting event reaches its session only
    /// if `keeps` returns true for it. Returns whether any event was delivered.
    pub fn deliver(&mut self, mut keeps: impl FnMut(&Events) -> bool) -> bool {
        let mut moved = false;
        for (group, batch) in std::mem::take(&mut self.wire.batches) {
            let Some(log) = self.queues.get_mut(&group) else {
                continue;
            };
            self.index += 1;
            let meta = Meta {
                index: self.index,
                term: 1,
                timestamp_ms: self.now_ms,
                version: 1,
            };
            log.entries.insert(self.index, batch.clone());
            let mut effects = Vec::new();
            match warren_proto::record::peek_read_command(&batch) {
                Some((session, read)) => effects.push(machine::Effect::read_answer(
                    session,
                    &read,
                    log.machine.answer_without_log(session, &read, self.now_ms),
                )),
                None => log.machine.apply(&meta, &batch, &mut effects),
            }
            moved |= self.effects(GroupId(group), effects, &mut keeps);
        }
        for (group, request) in std::mem::take(&mut self.wire.resyncs) {
            let Some(log) = self.queues.get_mut(&group) else {
                continue;
            };
            let mut effects = Vec::new();
            log.machine.answer_resync(&request, &mut effects);
            moved |= self.effects(GroupId(group), effects, &mut keeps);
        }
        moved
    }

    fn effects(
        &mut self,
        group: GroupId,
        effects: Vec<machine::Effect>,
        keeps: &mut impl FnMut(&Events) -> bool,
    ) -> bool {
        use machine::Effect;
        let mut gathered = Gathered {
            group,
            per_session: BTreeMap::new(),
        };
        let mut is_gone = false;
        let Some(log) = self.queues.get_mut(&group.get()) else {
            return false;
        };
        for effect in effects {
            is_gone |= effect == Effect::QueueDeleted;
            let payload = effect.log_ref().map_or_else(Bytes::new, |at| {
                log.entries[&at.index].slice(at.offset as usize..(at.offset + at.len) as usize)
            });
            if let Some(session) = effect.recipient_session() {
                effect.add_to_events(gathered.of(session), payload);
            }
        }
        let mut freed = Vec::new();
        log.machine.take_freed_entries(&mut freed);
        for index in freed {
            log.entries.remove(&index);
        }
        let mut moved = false;
        for (session, events) in gathered.per_session {
            let Some(client) = self.clients.get_mut(session.id as usize - 1) else {
                continue;
            };
            if keeps(&events) {
                client.core.begin_turn(self.now_ms);
                client
                    .core
                    .with_session(|session| session.on_event(SessionEvent::QueueEvents(events)));
                moved = true;
            }
        }
        if is_gone && !self.keeps_ended_queues {
            self.change(Change::DeleteQueue { group });
            moved = true;
        }
        moved
    }

    pub fn machine(&self, queue: &str) -> &QueueMachine {
        let queue = self.view.queue("/", queue).expect("the queue is declared");
        &self.queues[&queue.group.get()].machine
    }

    /// Every queue's group and statistics.
    pub fn all_stats(&self) -> impl Iterator<Item = (u64, machine::Stats)> {
        self.queues
            .iter()
            .map(|(group, log)| (*group, log.machine.stats()))
    }

    pub fn stats(&self, queue: &str) -> machine::Stats {
        self.machine(queue).stats()
    }
}

/// Somebody with the local user's name, whose backend has to be asked for everything.
pub fn remote() -> Principal {
    let backend = BackendKind::Http;
    let subject = String::new();
    let remote = ExternalAuthorization {
        backend,
        subject,
        password: None,
        allows_resources: false,
        allows_topics: false,
    };
    Principal {
        authn: backend,
        rights: PermissionSource::Remote(remote),
        ..Principal::internal_user("guest".into())
    }
}

pub fn start_ok(mechanism: &str, response: &[u8]) -> Method {
    let mut capabilities = Table::new();
    for name in [
        "authentication_failure_close",
        "connection.blocked",
        "consumer_cancel_notify",
    ] {
        capabilities.insert(name, warren_codec::amqp091::Value::Bool(true));
    }
    let mut client_properties = Table::new();
    client_properties.insert(
        "capabilities",
        warren_codec::amqp091::Value::Table(capabilities),
    );
    Method::ConnectionStartOk {
        client_properties,
        mechanism: short(mechanism),
        response: Bytes::copy_from_slice(response),
        locale: "en_US".into(),
    }
}

pub fn short(text: &str) -> ShortStr {
    ShortStr::new(text).expect("a short text")
}

pub fn put_publish(
    out: &mut BytesMut,
    channel: u16,
    exchange: &str,
    key: &str,
    mandatory: bool,
    properties: &Properties,
    body: &[u8],
) {
    let method = Method::BasicPublish {
        exchange: short(exchange),
        routing_key: short(key),
        mandatory,
        immediate: false,
    };
    put_method(out, channel, &method);
    put_content(
        out,
        channel,
        &properties.to_bytes(),
        &Bytes::copy_from_slice(body),
        131_072,
    );
}

/// The frames of `count` persistent messages for a queue, on channel 1.
pub fn publishes(count: usize, queue: &str, body_len: usize) -> Vec<u8> {
    let properties = Properties {
        delivery_mode: Some(2),
        ..Properties::default()
    };
    let mut one = BytesMut::new();
    put_publish(
        &mut one,
        1,
        "",
        queue,
        false,
        &properties,
        &vec![b'm'; body_len],
    );
    one.repeat(count)
}

pub fn declare(queue: &str) -> Method {
    Method::QueueDeclare {
        queue: short(queue),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        no_wait: false,
        arguments: Table::new(),
    }
}

pub fn bind_to_fanout(queue: &str) -> Method {
    Method::QueueBind {
        queue: short(queue),
        exchange: short("amq.fanout"),
        routing_key: short(""),
        no_wait: false,
        arguments: Table::new(),
    }
}

pub fn declare_exclusive(queue: &str) -> Method {
    Method::QueueDeclare {
        queue: short(queue),
        passive: false,
        durable: false,
        exclusive: true,
        auto_delete: false,
        no_wait: false,
        arguments: Table::new(),
    }
}

pub fn consume(queue: &str, tag: &str, no_ack: bool) -> Method {
    Method::BasicConsume {
        queue: short(queue),
        consumer_tag: short(tag),
        no_local: false,
        no_ack,
        exclusive: false,
        no_wait: false,
        arguments: Table::new(),
    }
}

pub fn get(queue: &str, no_ack: bool) -> Method {
    Method::BasicGet {
        queue: short(queue),
        no_ack,
    }
}

pub fn ack(delivery_tag: u64) -> Method {
    Method::BasicAck {
        delivery_tag,
        multiple: false,
    }
}
