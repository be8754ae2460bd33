//! Direct reply-to: a requester consumes from `amq.rabbitmq.reply-to`. Replies are published to a
//! generated name that the requests carry, and go straight to the requester's channel. There is no
//! queue behind that name, nothing is stored, and a reply is delivered at most once.
//!
//! ```text
//! publish, reply_to: amq.rabbitmq.reply-to ──▶ rewritten to amq.rabbitmq.reply-to.<token> ──▶ replier
//! requester's channel ◀── its session ◀── [Registry of its node] ◀── publish with that name as routing key
//! ```
//!
//! The token says where the requester is and contains a secret, so only those who have received a
//! request can reply. The name becomes invalid when the consumer is cancelled or its channel or
//! connection closes.
//!
//! A reply is *in transit* until a peer link has sent it or the requester's connection has taken it
//! from its mailbox. The node stops reading the socket of a replier with too many bytes in transit.
//! Otherwise the replier would fill the peer link, and Raft messages would wait behind its replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use warren_machines::client::ChannelId;
use warren_model::name::VhostName;
use warren_proto::NodeId;
use warren_proto::record::SessionId;

/// The queue name that requesters consume from, and set as `reply_to` in their requests.
pub const REPLY_TO_QUEUE: &str = "amq.rabbitmq.reply-to";
/// Prefix of the generated names that repliers publish to. Clients cannot declare a queue with such
/// a name.
const REPLY_NAME_PREFIX: &str = "amq.rabbitmq.reply-to.";
/// Maximum number of bytes in replies that were not written to a connection's socket yet. Further
/// replies are dropped.
pub const UNREAD_BYTES_MAX: usize = 64 << 20;
/// Memory that a reply takes up in addition to its bytes.
const REPLY_OVERHEAD_BYTES: usize = 256;
/// Length of an encoded token: node, incarnation, session, channel, secret.
const TOKEN_LEN: usize = 8 + 8 + 8 + 2 + 16;

/// Identifies the channel that replies go to. The generated name contains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    /// The requester's connection.
    pub session: SessionId,
    /// The number of the requester's channel.
    pub channel: u16,
    /// Random bytes, so that the name cannot be guessed.
    pub secret: [u8; 16],
}

impl Token {
    /// Encodes the token as a reply-to name: 78 characters, safe in URLs.
    pub fn to_reply_name(&self) -> String {
        let mut bytes = Vec::with_capacity(TOKEN_LEN);
        for number in [
            self.session.node.get(),
            self.session.incarnation,
            self.session.id,
        ] {
            bytes.extend_from_slice(&number.to_be_bytes());
        }
        bytes.extend_from_slice(&self.channel.to_be_bytes());
        bytes.extend_from_slice(&self.secret);
        format!("{REPLY_NAME_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Decodes a generated name; `None` for any other name.
    pub fn parse(name: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD
            .decode(name.strip_prefix(REPLY_NAME_PREFIX)?)
            .ok()?;
        let bytes: [u8; TOKEN_LEN] = bytes.try_into().ok()?;
        let (node, rest) = bytes.split_first_chunk()?;
        let (incarnation, rest) = rest.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (channel, rest) = rest.split_first_chunk()?;
        Some(Self {
            session: SessionId {
                node: NodeId(u64::from_be_bytes(*node)),
                incarnation: u64::from_be_bytes(*incarnation),
                id: u64::from_be_bytes(*id),
            },
            channel: u16::from_be_bytes(*channel),
            secret: rest.try_into().ok()?,
        })
    }
}

/// Whether a name is reserved for direct replies, even if it is malformed.
pub fn is_reply_name(name: &str) -> bool {
    name.starts_with(REPLY_NAME_PREFIX)
}

/// A reply on its way to the requester. It owns its bytes: slices of a larger buffer would keep
/// that in memory.
#[derive(Debug)]
pub struct Reply {
    /// Identifies the requester's channel, to which the reply goes.
    pub token: Token,
    /// The virtual host in which the reply was published. It must be the requester's.
    pub vhost: VhostName,
    /// The message, as a publish payload.
    pub payload: Bytes,
    /// Counts the reply towards the replier's bytes in transit; `None` if the replier is on another
    /// node.
    pub in_transit: Option<ByteCountGuard>,
}

/// A reply that the requester's connection accepts.
#[derive(Debug)]
pub struct AcceptedReply {
    /// The requester's channel.
    pub channel: ChannelId,
    pub reply: Reply,
    /// Counts the reply towards [`UNREAD_BYTES_MAX`] until it was written to the socket.
    pub unread_guard: ByteCountGuard,
}

/// Adds a direct reply's bytes to a counter, and subtracts them when the guard is dropped.
#[derive(Debug)]
pub struct ByteCountGuard {
    counter: Arc<AtomicUsize>,
    bytes: usize,
}

impl ByteCountGuard {
    /// Adds a reply of `len` bytes to `count`.
    pub fn new(count: &Arc<AtomicUsize>, len: usize) -> Self {
        let bytes = REPLY_OVERHEAD_BYTES + len;
        count.fetch_add(bytes, Ordering::Relaxed);
        Self {
            counter: Arc::clone(count),
            bytes,
        }
    }

    /// The bytes that this guard keeps in the counter: the reply's length and its overhead.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for ByteCountGuard {
    fn drop(&mut self) {
        self.counter.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The channels of this node that consume direct replies.
#[derive(Debug, Default)]
pub struct Registry {
    consumers: Mutex<FxHashMap<Token, Consumer>>,
}

/// A channel that consumes direct replies.
#[derive(Debug)]
struct Consumer {
    vhost: VhostName,
    channel: ChannelId,
    /// The bytes of the replies that were not written to the session's socket yet.
    unread_bytes: Arc<AtomicUsize>,
}

impl Registry {
    /// Whether the requester still consumes replies, in this virtual host.
    pub fn has_consumer(&self, token: &Token, vhost: &str) -> bool {
        self.consumers
            .lock()
            .get(token)
            .is_some_and(|consumer| *consumer.vhost == *vhost)
    }

    /// Finds the requester's channel. `None` if the reply has to be dropped: the requester is gone
    /// or has too many unread replies.
    pub fn accept_reply(&self, reply: Reply) -> Option<AcceptedReply> {
        let consumers = self.consumers.lock();
        let consumer = consumers
            .get(&reply.token)
            .filter(|consumer| consumer.vhost == reply.vhost)?;
        let unread_bytes = consumer.unread_bytes.load(Ordering::Relaxed);
        let unread_guard = ByteCountGuard::new(&consumer.unread_bytes, reply.payload.len());
        // With nothing unread, a reply of any size is accepted.
        if unread_bytes > 0 && unread_bytes.saturating_add(unread_guard.bytes) > UNREAD_BYTES_MAX {
            tracing::debug!(
                session = ?reply.token.session,
                "a reply was dropped: the client does not read"
            );
            return None;
        }
        Some(AcceptedReply {
            channel: consumer.channel,
            reply,
            unread_guard,
        })
    }
}

/// A channel's entry in the registry of direct reply consumers. Dropping it removes the entry.
#[derive(Debug)]
pub struct Registration {
    registry: Arc<Registry>,
    pub token: Token,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.consumers.lock().remove(&self.token);
    }
}

/// A session's access to the node's registry of direct reply consumers, to register its channels
/// there.
#[derive(Debug, Default)]
pub struct RegistryHandle {
    registry: Arc<Registry>,
    /// Number of bytes in replies that were not written to the session's socket yet.
    unread_bytes: Arc<AtomicUsize>,
}

impl RegistryHandle {
    pub fn new(registry: Arc<Registry>) -> Self {
        Self {
            registry,
            ..Self::default()
        }
    }

    /// Whether the requester with `token` still consumes replies, in `vhost`.
    pub fn has_consumer(&self, token: &Token, vhost: &str) -> bool {
        self.registry.has_consumer(token, vhost)
    }

    /// Makes `channel` the consumer of the replies to `token`, until the result is dropped.
    pub fn register(&self, token: Token, vhost: VhostName, channel: ChannelId) -> Registration {
        let consumer = Consumer {
            vhost,
            channel,
            unread_bytes: Arc::clone(&self.unread_bytes),
        };
        self.registry.consumers.lock().insert(token, consumer);
        Registration {
            registry: Arc::clone(&self.registry),
            token,
        }
    }
}

#[cfg(test)]
mod tests;
