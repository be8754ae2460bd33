//! Forwards direct replies between nodes, at most once and without waiting.
//!
//! A *requester* is the client that waits for direct replies (RabbitMQ's direct reply-to), and a
//! *replier* is one that publishes them. A *peer link* is the connection to another node.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use warren_cluster::NodeId;
use warren_cluster::transport::MailboxKind;
use warren_machines::client::ChannelId;
use warren_proto::node::{
    DirectReply, DirectReplyQuery, DirectReplyStatus, NodeMessage, node_message::Kind,
};
use warren_proto::record::SessionId;

use super::{Directory, SessionEvent};
use crate::direct_reply::{ByteCountGuard, Registry, Reply, Token};

/// An encoded direct reply for another node. It counts towards its publisher's bytes in transit
/// until the connection to that node drops it.
struct EncodedReply {
    bytes: Vec<u8>,
    _in_transit: Option<ByteCountGuard>,
}

impl AsRef<[u8]> for EncodedReply {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Directory {
    /// The registry of this node's channels that consume direct replies.
    pub fn reply_registry(&self) -> &Arc<Registry> {
        &self.reply_registry
    }

    /// Sends a direct reply to the client that has made the request, on whichever node that is. The
    /// reply is dropped if the connection to that node is full or down.
    pub fn send_direct_reply(&self, reply: Reply) {
        let node = reply.token.session.node;
        if node == self.node {
            self.deliver_local_reply(reply);
            return;
        }
        let message = DirectReply {
            vhost: reply.vhost.as_str().to_owned(),
            queue: reply.token.to_reply_name(),
            payload: reply.payload,
        };
        let kind = Some(Kind::DirectReply(message));
        let payload = Bytes::from_owner(EncodedReply {
            bytes: NodeMessage { kind }.encode_to_vec(),
            _in_transit: reply.in_transit,
        });
        if self
            .send_to_port(node, MailboxKind::NODE, 0, payload)
            .is_err()
        {
            tracing::debug!(
                node = node.get(),
                "a reply was dropped: the peer link is full or down"
            );
        }
    }

    /// Passes a reply to its requester on this node. Drops it if the requester is gone or has too
    /// many unread replies.
    fn deliver_local_reply(&self, reply: Reply) {
        let Some(mailbox) = self.session_mailbox(reply.token.session) else {
            return;
        };
        if let Some(accepted) = self.reply_registry.accept_reply(reply) {
            // The mailbox bound can be ignored: the registry limits a session's unread replies.
            mailbox.force_send(SessionEvent::DirectReply(Box::new(accepted)));
        }
    }

    /// Delivers a direct reply from another node to its requester on this node.
    pub fn on_direct_reply(&self, message: &DirectReply) {
        let Some(token) = Token::parse(&message.queue) else {
            return;
        };
        self.deliver_local_reply(Reply {
            token,
            vhost: message.vhost.as_str().into(),
            // Copied, so that the reply does not keep the rest of its envelope alive.
            payload: Bytes::copy_from_slice(&message.payload),
            in_transit: None,
        });
    }

    /// Asks the node of the client that `token` addresses whether that client still consumes direct
    /// replies. The answer, if one comes, is [`SessionEvent::ReplyQueueStatus`].
    pub fn query_reply_consumer(
        &self,
        asker: SessionId,
        channel: ChannelId,
        vhost: &str,
        token: &Token,
    ) {
        let query = DirectReplyQuery {
            vhost: vhost.to_owned(),
            queue: token.to_reply_name(),
            incarnation: asker.incarnation,
            session: asker.id,
            channel: u32::from(channel.number),
            opening: channel.open_serial,
        };
        self.send_node_message(token.session.node, Kind::DirectReplyQuery(query));
    }

    /// Answers another node's query whether a requester of direct replies exists on this node.
    pub fn on_direct_reply_query(&self, from: NodeId, query: DirectReplyQuery) {
        let exists = Token::parse(&query.queue).is_some_and(|token| {
            self.is_local_session(token.session)
                && self.reply_registry.has_consumer(&token, &query.vhost)
        });
        let answer = DirectReplyStatus {
            queue: query.queue,
            exists,
            incarnation: query.incarnation,
            session: query.session,
            channel: query.channel,
            opening: query.opening,
        };
        self.send_node_message(from, Kind::DirectReplyStatus(answer));
    }

    /// Passes another node's answer to [`Self::query_reply_consumer`] on to the session that asked.
    pub fn on_direct_reply_status(&self, answer: DirectReplyStatus) {
        let Ok(number) = u16::try_from(answer.channel) else {
            return;
        };
        let mailbox = self.sessions.lock().get(&answer.session).cloned();
        if answer.incarnation == self.incarnation
            && let Some(mailbox) = mailbox
        {
            // The mailbox bound can be ignored: there is one answer per query, and a channel has
            // one query at a time.
            mailbox.force_send(SessionEvent::ReplyQueueStatus {
                channel: ChannelId {
                    number,
                    open_serial: answer.opening,
                },
                queue: answer.queue,
                exists: answer.exists,
            });
        }
    }
}
