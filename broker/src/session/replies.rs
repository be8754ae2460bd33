//! Direct replies: finds the requester that a message answers and sends the message there. See [`crate::direct_reply`].

use bytes::{Bytes, BytesMut};

use super::{Effect, Reason, Refusal, Session};
use crate::direct_reply::{QUEUE, Reply, Token, is_reply_name};
use crate::model::Glance;

/// Whether a requester still consumes replies, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// It is connected to this node.
    Here,
    /// It has ended.
    Gone,
    /// It was connected to another node that seems to be alive. Only that node knows whether it still is.
    Elsewhere,
}

/// Whether a message asks for a direct reply.
#[inline]
pub(crate) fn wants_reply(glance: &Glance) -> bool {
    let reply_to = glance.reply_to.as_ref();
    reply_to.is_some_and(|reply_to| reply_to.as_bytes() == QUEUE.as_bytes())
}

/// The refusal for such a message on a channel that does not consume direct replies.
pub(crate) fn no_reply_consumer() -> Refusal {
    Refusal::new(Reason::PreconditionFailed, "fast reply consumer does not exist")
}

/// Whether a message is a direct reply, which goes to a requester and not to queues.
pub(super) fn is_reply(exchange: &str, routing_key: &str) -> bool {
    exchange.is_empty() && is_reply_name(routing_key)
}

/// The requesters that a message goes to, without duplicates. `further_keys` are those of the headers CC and BCC.
pub(super) fn requesters(exchange: &str, routing_key: &str, further_keys: &[String]) -> Vec<Token> {
    if !exchange.is_empty() {
        return Vec::new();
    }
    let mut tokens = Vec::new();
    for key in std::iter::once(routing_key).chain(further_keys.iter().map(String::as_str)) {
        if let Some(token) = Token::parse(key)
            && !tokens.contains(&token)
        {
            tokens.push(token);
        }
    }
    tokens
}

impl Session {
    pub(crate) fn find_requester(&mut self, token: &Token) -> Requester {
        let (own, other) = (self.id, token.session);
        if own.node == other.node {
            return if self.replies.contains(token, &self.vhost) {
                Requester::Here
            } else {
                Requester::Gone
            };
        }
        let catalog = self.catalog();
        match catalog.nodes().find(|(id, _)| *id == other.node) {
            None => Requester::Gone,
            // The requester's node has restarted and this node does not know that yet: its request was faster than the
            // metadata.
            Some((_, node)) if node.run.incarnation < other.incarnation => Requester::Elsewhere,
            Some((_, node)) if node.run.incarnation == other.incarnation && node.live => Requester::Elsewhere,
            Some(_) => Requester::Gone,
        }
    }

    /// Sends a message to the requesters, except those that are known to have ended. Returns whether it was sent to
    /// any.
    pub(super) fn send_replies(&mut self, properties: &Bytes, parts: &[Bytes], requesters: &[Token]) -> bool {
        let mut is_sent = false;
        for token in requesters {
            if self.find_requester(token) == Requester::Gone {
                continue;
            }
            is_sent = true;
            let mut body = BytesMut::with_capacity(parts.iter().map(Bytes::len).sum());
            parts.iter().for_each(|part| body.extend_from_slice(part));
            self.effects.push(Effect::Reply(Box::new(Reply {
                token: *token,
                vhost: self.vhost.clone(),
                properties: Bytes::copy_from_slice(properties),
                body: body.freeze(),
            })));
        }
        is_sent
    }
}
