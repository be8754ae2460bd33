//! Queries for this node's local state: the replicas it runs and the connections it serves.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use warren_admin_api::{Arguments, ChannelRow, ConnectionRow, ReplayRow, Scan};
use warren_core::backup::Ask;
use warren_core::metadata::GROUP;
use warren_core::queue::machine::Losses;
use warren_proto::record::SessionId;
use warren_runtime::directory::{Description, Inbound};
use warren_runtime::mailbox::MailboxRef;
use warren_runtime::session::Certificate;
use warren_runtime::session::describe::{Description as Connection, TlsInfo};
use warren_runtime::session::hold::Hold;
use warren_runtime::statistics::StatsQuery;

use super::browse::Projection;
use super::closing::ConnectionFilter;
use super::{Inner, NODES_TIMEOUT, json, sessions};

/// A question from one node to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Question {
    /// Asks for a [`Replica`] for each of these groups that runs on the node. An empty list means all queues.
    Replicas {
        groups: Vec<u64>,
        /// Whether to include the statistics that require a scan of the queue's messages ([`Detail`]).
        #[serde(default)]
        in_detail: bool,
    },
    /// Announces that `node` is about to leave the cluster. The answer has no rows.
    Leaves { node: u64 },
    /// Tells the node to restart its crashed replica of `group`. The answer has no rows.
    Resume { group: u64 },
    /// Asks for the node's status and resource usage: one row of [`NodeFacts`](super::NodeFacts).
    Node,
    /// Asks which peers the node hears: one row, its part of [`Partitions`](super::Partitions).
    Peers,
    /// Asks for the node's client connections: a [`ConnectionRow`] for each.
    Connections,
    /// Asks for the node's channels: a [`ChannelRow`] for each.
    Channels,
    /// Asks for the AMQP 1.0 sessions of the connection with this pid, or of all the node's connections.
    Sessions { pid: Option<String> },
    /// Asks for the node's AMQP 1.0 links.
    Links,
    /// Tells the node to close the matching connections. The answer has a row for each.
    Close { meant: ConnectionFilter, reason: String },
    /// Tells the node to start or stop tracing `vhost`. The answer has no rows.
    Trace { vhost: String, on: bool },
    /// Asks for the cluster events that the node has recorded, as [`EventRow`](warren_admin_api::EventRow)s.
    Events,
    /// Asks for the progress of the dead-letter replays that the node knows of, as [`ReplayRow`]s.
    Replays,
    /// Tells the node to stop the dead-letter replay with this id. The answer has no rows.
    StopReplay { id: u32 },
    /// Tells the node to keep a copy of a dead-letter replay's progress. The answer has no rows.
    ReplayProgress { row: Box<ReplayRow> },
    /// Asks for the [`Status`](warren_bridge::Status) of each shovel and federation link that the node runs.
    Bridges,
    /// Tells the node to restart this shovel or federation link, if it runs it. The answer has no rows.
    RestartBridge { key: String },
    /// Asks for the progress of this vhost's migration: one row, which is null unless the node drives it.
    Migration { vhost: String },
    /// Asks the node to scan a queue's messages if it leads the queue. [`Projection`] selects the kind of result.
    Browse { group: u64, scan: Scan, projection: Projection },
    /// Asks those of these queues that the node leads to perform a step of a backup: one row for each.
    Backup(Ask),
    /// Asks for the part of the node's statistics that [`StatsQuery`] selects.
    Statistics(StatsQuery),
    /// Asks for the node's histogram of published message sizes: one row with the count of each bucket.
    MessageSizes,
    /// Tells `node` to reset its counters of login attempts. The answer has no rows.
    ForgetLogins { node: u64 },
    /// Asks what counts towards the limits of this vhost and user on the node: one row of
    /// [`LimitUsage`](warren_runtime::session::counts::LimitUsage).
    Count { vhost: String, user: String },
}

/// One replica as its node sees it. Nodes of different builds exchange this, so the field names must not change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    pub group: u64,
    pub node: u64,
    pub role: String,
    /// The group's voters, as known to this replica.
    pub voters: Vec<u64>,
    /// The group's learners, as known to this replica.
    pub learners: Vec<u64>,
    /// Whether this replica may have lost its log, and has no vote until it has caught up.
    pub may_have_lost_log: bool,
    /// Whether it has what could be read from an old or damaged store, although it may have lost its log.
    pub is_salvaged: bool,
    /// Whether it has no vote because it repairs its log.
    pub is_repairing: bool,
    pub losses: Losses,
    /// Whether this replica is intact, and certain that the group has two voters.
    pub is_pair: bool,
    /// For the metadata: the members that had the data of another cluster when they last connected.
    pub foreign_nodes: Vec<u64>,
    /// The epoch of the latest forced recovery that this replica knows of.
    pub recovery_epoch: u64,
    /// Voters that could take over leadership immediately. Only the leader reports them.
    pub caught_up_voters: Vec<u64>,
    pub term: Option<u64>,
    pub last_index: Option<u64>,
    pub commit: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot_index: Option<u64>,
    pub commit_latency_us: u64,
    pub ready: u64,
    pub unacked: u64,
    pub resting: u64,
    pub dead: u64,
    pub bytes: u64,
    /// The part of `bytes` that belongs to unacknowledged messages.
    pub unacked_bytes: u64,
    /// For a stream: the offsets of its oldest message and of its next one.
    pub offsets: Option<(u64, u64)>,
    /// Messages enqueued since the queue was created.
    pub published: u64,
    /// Those of them that a migration has brought.
    pub migrated: u64,
    /// Log entries that were read from disk.
    pub reads: u64,
    pub utilisation: f64,
    pub consumer_count: u64,
    pub consumers: Vec<Consumer>,
    pub detail: Option<Detail>,
    /// Why the replica is down, if `role` is `crashed`.
    pub crash: Option<Crash>,
}

impl Replica {
    /// The consumer utilisation, which is 0 without consumers.
    pub fn consumer_utilisation(&self) -> f64 {
        if self.consumer_count > 0 { self.utilisation } else { 0.0 }
    }

    /// The replica whose counts are closest to the truth while a queue has no leader, if any knows the queue's contents.
    pub fn best_informed(replicas: &[Self]) -> Option<&Self> {
        let informed = replicas.iter().filter(|replica| !replica.may_have_lost_log && replica.crash.is_none());
        informed.max_by_key(|replica| replica.applied)
    }

    /// Whether a forced recovery could go on with this replica.
    pub fn may_survive(&self) -> bool {
        (!self.may_have_lost_log || self.is_salvaged) && self.last_index.is_some()
    }
}

/// Why a replica has crashed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Crash {
    pub reason: String,
    /// The index of the log entry on which the replica crashed, if there was one.
    pub entry: Option<u64>,
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.entry {
            Some(entry) => write!(f, "log entry {entry}: {}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

/// Statistics that require a scan of the queue's messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Detail {
    pub head_timestamp: Option<u64>,
    pub head_age_ms: Option<u64>,
    /// Messages in memory: ready ones, unacknowledged ones, and the bytes of both.
    pub cached: Option<(u64, u64, u64)>,
    pub memory: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Consumer {
    pub session: (u64, u64, u64),
    pub channel: u32,
    pub tag: String,
    pub no_ack: bool,
    pub exclusive: bool,
    pub prefetch: u32,
    /// The consumer is an AMQP 1.0 link that cannot get a message now.
    pub lacks_link_credit: bool,
    pub waits: bool,
    /// Deliveries that the consumer has not settled.
    pub unsettled: u64,
    pub arguments: Vec<u8>,
}

impl From<Description> for Replica {
    fn from(description: Description) -> Self {
        let Description {
            group,
            node,
            role,
            leader: _,
            raft,
            voters,
            learners,
            may_have_lost_log,
            is_pair,
            foreign_nodes,
            recovery_epoch,
            caught_up_voters,
            stats,
            losses,
            consumers,
            utilisation,
            reads,
            details,
            crash,
        } = description;
        let consumers: Vec<Consumer> = consumers
            .into_iter()
            .map(|consumer| Consumer {
                session: (consumer.session.node, consumer.session.incarnation, consumer.session.id),
                channel: consumer.attach.channel,
                tag: consumer.attach.tag,
                no_ack: consumer.attach.no_ack,
                exclusive: consumer.attach.exclusive,
                prefetch: consumer.attach.prefetch,
                lacks_link_credit: consumer.attach.upto.is_some() && !consumer.has_credit,
                waits: !consumer.is_active,
                unsettled: consumer.unsettled,
                arguments: consumer.attach.arguments.to_vec(),
            })
            .collect();
        Self {
            group,
            node,
            role: role.to_owned(),
            voters,
            learners,
            may_have_lost_log,
            is_pair,
            foreign_nodes,
            recovery_epoch,
            caught_up_voters,
            is_salvaged: raft.is_some_and(|raft| raft.is_salvaged),
            is_repairing: raft.is_some_and(|raft| raft.is_repairing),
            losses,
            term: raft.map(|raft| raft.term),
            last_index: raft.map(|raft| raft.last_index),
            commit: raft.map(|raft| raft.commit),
            applied: raft.map(|raft| raft.applied),
            snapshot_index: raft.map(|raft| raft.snapshot_index),
            commit_latency_us: raft.map_or(0, |raft| raft.commit_latency.as_micros() as u64),
            ready: stats.ready,
            unacked: stats.unacked,
            resting: stats.delayed,
            dead: stats.dead_letters,
            bytes: stats.ready_bytes + stats.unacked_bytes,
            unacked_bytes: stats.unacked_bytes,
            offsets: stats.offsets,
            published: stats.totals.published,
            migrated: stats.totals.migrated,
            reads,
            utilisation,
            consumer_count: stats.consumers,
            consumers,
            detail: details.map(|details| Detail {
                head_timestamp: details.head_timestamp,
                head_age_ms: details.head_age_ms,
                cached: details.cached.map(|cached| (cached.ready, cached.unacked, cached.bytes)),
                memory: details.memory,
            }),
            crash: crash.map(|crash| Crash { reason: crash.reason, entry: crash.entry }),
        }
    }
}

/// A connection's pid in listings: `<node.id>`.
pub fn session_pid(node: &str, id: u64) -> String {
    format!("<{node}.{id}>")
}

impl Inner {
    /// The rows that answer a question, and the record that a backup has asked for.
    pub(super) async fn answer_with_data(&self, question: &Question) -> (Vec<String>, Bytes) {
        match question {
            Question::Backup(ask) => self.back_up_here(ask).await,
            _ => (self.answer_locally(question).await, Bytes::new()),
        }
    }

    pub(super) async fn answer_locally(&self, question: &Question) -> Vec<String> {
        match question {
            Question::Replicas { groups, in_detail } => {
                self.replicas(groups, *in_detail).await.iter().map(json).collect()
            }
            Question::Leaves { node } => {
                self.note_leaving(*node);
                Vec::new()
            }
            Question::Resume { group } => {
                // The mailbox bound can be ignored: one message per admin call.
                self.directory.deliver_always(*group, Inbound::Resume);
                Vec::new()
            }
            Question::Peers => vec![self.heard_peers()],
            Question::Node => vec![json(&self.node_facts())],
            Question::Connections => {
                self.connections().await.iter().map(|connection| json(&self.connection_row(connection))).collect()
            }
            Question::Close { meant, reason } => self.close_here(meant, reason).await,
            Question::Trace { vhost, on } => {
                self.info.traces.set(vhost.as_str().into(), *on);
                Vec::new()
            }
            Question::Events => self.events.rows(),
            Question::Replays => self.replays.rows(),
            Question::ReplayProgress { row } => {
                if row.node != self.info.name {
                    self.replays.insert_copy((**row).clone());
                }
                Vec::new()
            }
            Question::StopReplay { id } => {
                self.replays.stop(*id);
                Vec::new()
            }
            Question::Migration { vhost } => vec![json(&self.migrations.progress().get(vhost))],
            Question::Bridges => self.bridges.statuses().iter().map(json).collect(),
            Question::RestartBridge { key } => {
                self.bridges.restart(key);
                Vec::new()
            }
            Question::Browse { group, scan, projection } => self.browse_here(*group, scan, *projection).await,
            Question::Backup(ask) => self.back_up_here(ask).await.0,
            Question::ForgetLogins { node } => {
                if *node == self.directory.node() {
                    self.directory.statistics().reset_login_counts();
                }
                Vec::new()
            }
            Question::MessageSizes => vec![json(&self.directory.statistics().totals().sizes.counts)],
            Question::Statistics(ask) => self.directory.statistics().answer(ask),
            Question::Count { vhost, user } => vec![json(&self.counts.count(vhost, user))],
            Question::Sessions { pid } => {
                let mut described = self.connections().await;
                described.retain(|one| pid.as_ref().is_none_or(|pid| *pid == self.pid(one.connection.session)));
                described.iter().flat_map(sessions::sessions).map(|row| json(&row)).collect()
            }
            Question::Links => {
                let described = self.connections().await;
                described.iter().flat_map(sessions::links).map(|row| json(&row)).collect()
            }
            Question::Channels => {
                let described = self.connections().await;
                described.iter().flat_map(|connection| self.channel_rows(connection)).collect()
            }
        }
    }

    pub(super) async fn replicas(&self, groups: &[u64], in_detail: bool) -> Vec<Replica> {
        let mailboxes: Vec<MailboxRef<Inbound>> = if groups.is_empty() {
            self.directory.mailboxes()
        } else {
            groups.iter().filter_map(|group| self.directory.mailbox(*group)).collect()
        };
        let mut waiting = Vec::with_capacity(mailboxes.len());
        for mailbox in mailboxes {
            let (answer_tx, answer) = oneshot::channel();
            // The mailbox bound can be ignored: one message per group and admin call, and few calls run concurrently.
            mailbox.force_send(Inbound::Describe { in_detail, answer: answer_tx });
            waiting.push(answer);
        }
        let deadline = tokio::time::Instant::now() + NODES_TIMEOUT / 2;
        let mut replicas = Vec::with_capacity(waiting.len());
        for answer in waiting {
            if let Ok(Ok(description)) = tokio::time::timeout_at(deadline, answer).await
                && (description.group != GROUP || groups.contains(&GROUP))
            {
                replicas.push(description.into());
            }
        }
        replicas
    }

    async fn connections(&self) -> Vec<Connection> {
        self.registry.describe().await
    }

    pub(super) fn pid(&self, session: SessionId) -> String {
        session_pid(&self.name_of(session.node), session.id)
    }

    fn connection_row(&self, description: &Connection) -> ConnectionRow {
        let connection = &description.connection;
        let (tls, peer) = match &connection.tls {
            Some(tls) => (Some(tls), tls.peer.as_ref()),
            None => (None, None),
        };
        let of_tls = |read: fn(&TlsInfo) -> &str| tls.map(read).unwrap_or_default().to_owned();
        let of_peer = |read: fn(&Certificate) -> &String| peer.map(read).cloned().unwrap_or_default();
        ConnectionRow {
            pid: self.pid(connection.session),
            name: connection.name.clone(),
            node: connection.node.clone(),
            host: connection.local.ip().to_string(),
            port: connection.local.port(),
            peer_host: connection.peer.ip().to_string(),
            peer_port: connection.peer.port(),
            user: connection.user.to_string(),
            vhost: connection.vhost.to_string(),
            state: match connection.state {
                "running" if connection.hold.is_some() => "flow",
                state => state,
            }
            .to_owned(),
            flow_reason: connection.hold.map_or("", Hold::name).to_owned(),
            channels: u64::from(connection.channels),
            protocol: connection.protocol.version.to_owned(),
            protocol_title: connection.protocol.title.to_owned(),
            container_id: connection.container_id.clone(),
            auth_mechanism: connection.auth_mechanism.to_owned(),
            ssl: tls.is_some(),
            ssl_protocol: of_tls(|tls| &tls.protocol),
            ssl_key_exchange: of_tls(|tls| &tls.key_exchange),
            ssl_cipher: of_tls(|tls| &tls.cipher),
            ssl_hash: of_tls(|tls| &tls.hash),
            peer_cert_subject: of_peer(|peer| &peer.subject),
            peer_cert_issuer: of_peer(|peer| &peer.issuer),
            peer_cert_validity: of_peer(|peer| &peer.validity),
            timeout: u64::from(connection.timeout_s),
            frame_max: u64::from(connection.frame_max),
            channel_max: u64::from(connection.channel_max),
            client_properties: Arguments::from(&connection.client_properties),
            connected_at: connection.connected_at_ms,
            recv_oct: connection.recv_oct,
            recv_cnt: connection.recv_cnt,
            send_oct: connection.send_oct,
            send_cnt: connection.send_cnt,
            send_pend: connection.send_pend,
            memory: connection.memory,
        }
    }

    fn channel_rows(&self, description: &Connection) -> Vec<String> {
        let connection = &description.connection;
        let name = self.name_of(connection.session.node);
        let channels = description.channels.iter().filter(|channel| channel.amqp10.is_none());
        let rows = channels.map(|channel| ChannelRow {
            pid: format!("<{name}.{}.{}>", connection.session.id, channel.number),
            connection: self.pid(connection.session),
            name: format!("{} ({})", connection.name, channel.number),
            number: channel.number,
            user: connection.user.to_string(),
            vhost: connection.vhost.to_string(),
            transactional: channel.transaction.is_some(),
            messages_uncommitted: channel.transaction.map_or(0, |(messages, _)| messages),
            acks_uncommitted: channel.transaction.map_or(0, |(_, settlements)| settlements),
            confirm: channel.confirm,
            consumer_count: u64::from(channel.consumer_count),
            messages_unacknowledged: channel.messages_unacknowledged,
            messages_unconfirmed: channel.messages_unconfirmed,
            prefetch_count: u64::from(channel.prefetch_count),
            global_prefetch_count: u64::from(channel.global_prefetch_count),
        });
        rows.map(|row| json(&row)).collect()
    }
}
