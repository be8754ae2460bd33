//! What a protocol with machines of its own asks of a session: its virtual host's store, its node's
//! inbox, and calls to those and to streams.

use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster::GroupId;
use warren_directory::statistics::RoutingOutcome;
use warren_machines::auth::{Device, Principal};
use warren_machines::client::{ChannelId, RequestKind};
use warren_machines::metadata::{Change, DeclareQueue, Kind, NodeIncarnation, Placement, Queue};
use warren_model::types::Table;
use warren_proto::queue::Append;
use warren_proto::record::Command;

use super::publish::Message;
use super::{Certificate, Operation, Refusal, Session, Step};

/// What a protocol asks of a machine.
pub enum Call<'a> {
    /// A request to the protocol's own machine: a function that encodes it for the session's user,
    /// and the message that goes with it.
    Own(
        &'a mut dyn FnMut(&Principal) -> Vec<u8>,
        Option<&'a Message<'a>>,
    ),
    /// A bundle for a stream: see [`Command::Append`]. It counts as that many publishes, and needs
    /// [`Expect::Confirm`].
    Append(&'a Message<'a>, Append),
    /// Asks whether a queue has room for a message of this size: see [`Command::Room`].
    Room(u32),
}

/// How the protocol learns the result of a [`Call`].
#[derive(Clone, Copy)]
pub enum Expect {
    /// The call gets the channel's next sequence number, and a confirm.
    Confirm,
    /// [`Event::Replied`](super::Event) follows with this number.
    Reply(u8),
    /// Nothing follows. Such a call is still possible at [`Event::Ended`](super::Event).
    Nothing,
}

impl Session {
    /// The client's verified certificate.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.login.tls.as_ref()?.peer.as_ref()
    }

    /// Records the client's id and virtual host, which logins and topic permissions may depend on.
    /// From now on, the client's messages are delivered only once they are committed.
    pub(super) fn identify_client(&mut self, device: Device) {
        self.permissions.device = Some(Box::new(device));
        self.queues.speculates = false;
    }

    /// This node's inbox in the virtual host, once [`Request::DeclareInbox`](super::Request) has
    /// made it. An inbox of an earlier process of this node does not count.
    pub fn inbox(&mut self, machine: &str) -> Option<Arc<Queue>> {
        let catalog = self.catalog();
        let inbox = catalog.queue(&self.vhost, &self.inbox_name(machine))?;
        if inbox.exclusive_owner != Some(self.home().inbox_owner()) {
            return None;
        }
        Some(Arc::clone(inbox))
    }

    fn inbox_name(&self, machine: &str) -> String {
        format!("{machine}.{:016x}", self.id.node)
    }

    /// The process that the session runs in. The session's transient queues live there.
    pub(super) fn home(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.id.node,
            incarnation: self.id.incarnation,
        }
    }

    /// Declares this node's inbox with the machine of this name.
    pub(super) fn declare_inbox(&mut self, channel: ChannelId, machine: &str) -> Step {
        let declare = DeclareQueue {
            vhost: self.vhost.clone(),
            name: self.inbox_name(machine).into(),
            durable: false,
            auto_delete: false,
            exclusive_owner: Some(self.home().inbox_owner()),
            arguments: Table::new(),
            placement: Placement::Transient { home: self.home() },
        };
        self.propose(channel, Change::DeclareQueue(declare), Operation::Change)
    }

    /// Declares the virtual host's store with this name: a hidden queue with a protocol's machine.
    pub(super) fn declare_store(&mut self, channel: ChannelId, name: &str) -> Step {
        let catalog = self.catalog();
        let change = Change::DeclareStore {
            vhost: self.vhost.clone(),
            name: name.into(),
            placement: self.hidden_queue_placement(&catalog),
        };
        self.propose(channel, change, Operation::Change)
    }

    /// Checks the permissions for a message. Returns the group ids of those of its queues that
    /// refuse messages when they are full, ascending; `None` if it has no route.
    pub fn limited_queues(
        &mut self,
        message: &Message<'_>,
    ) -> Result<Option<Vec<GroupId>>, Refusal> {
        let targets = self.route(message)?;
        let catalog = self.catalog();
        if !targets.is_routed {
            return Ok(None);
        }
        let is_limited = |group: &GroupId| {
            catalog
                .queue_by_group(*group)
                .is_some_and(|queue| queue.settings.refuses_when_full())
        };
        let limited = targets.groups.iter().copied().filter(is_limited).collect();
        Ok(Some(limited))
    }

    /// Whether the queues have applied what the session has sent to them, except those whose group
    /// id `is_excepted`.
    pub fn is_applied_except(&self, is_excepted: impl Fn(GroupId) -> bool) -> bool {
        self.queues
            .groups()
            .all(|group| is_excepted(group) || self.queues.has_applied_all(group))
    }

    /// Sends a call to the queue with this group id. The protocol has [checked](Session::check) the
    /// permissions for that.
    ///
    /// # Panics
    ///
    /// With [`Expect::Confirm`] on a channel that is not in confirm mode.
    pub fn call(&mut self, channel: ChannelId, group: GroupId, call: Call<'_>, expect: Expect) {
        // The command borrows these two.
        let request;
        let mut payload = BytesMut::new();
        let command = match call {
            Call::Own(encode_request, message) => {
                request = encode_request(&self.principal);
                if let Some(message) = message {
                    self.encode_message(message, &mut payload);
                }
                Command::Call {
                    offset: 0,
                    payload: &payload,
                    request: &request,
                }
            }
            Call::Append(bundle, append) => {
                self.encode_message(bundle, &mut payload);
                Command::Append {
                    offset: 0,
                    payload: &payload,
                    append,
                }
            }
            Call::Room(size) => Command::Room(size),
        };
        let size = payload.len();

        match (expect, self.ledgers.get_mut(channel)) {
            (Expect::Nothing, _) => {
                self.queues
                    .client(group)
                    .push_confirmable(&command, size, None, self.now_ms);
            }
            // The channel was dropped, so nobody would get the result.
            (_, None) => {}
            (Expect::Reply(number), Some(_)) => {
                self.ask_queue(group, channel, RequestKind::Call(number), &command);
            }
            (Expect::Confirm, Some(ledger)) => {
                let confirms = ledger.confirms.as_mut().expect("the channel has confirms");
                let tag = confirms.publish(1);
                if let Command::Append { append, .. } = &command {
                    ledger
                        .tally
                        .append(&mut self.tally, group, append.messages, size, tag);
                } else {
                    ledger.tally.uncounted_confirms += 1;
                }
                let confirm = Some((channel, tag));
                self.queues
                    .client(group)
                    .push_confirmable(&command, size, confirm, self.now_ms);
            }
        }
    }

    /// Appends a message to `payload` as queues store it, with the broker's annotations.
    fn encode_message(&self, message: &Message<'_>, payload: &mut BytesMut) {
        let annotations = self.annotations(message);
        message.to_publish(&annotations).encode(payload);
    }

    /// Publishes a message through the store with this group id, which routes it as `request` says.
    /// The protocol has checked the permissions with [`Session::limited_queues`].
    pub fn forward(
        &mut self,
        channel: ChannelId,
        store: GroupId,
        request: &[u8],
        message: &Message<'_>,
    ) {
        if self.is_traced {
            let targets = self.route(message).unwrap_or_default();
            self.trace_publish(channel, message, &targets.groups);
        }
        let mut payload = BytesMut::new();
        self.encode_message(message, &mut payload);

        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        let tag = match &mut ledger.confirms {
            Some(confirms) if !message.is_settled => Some(confirms.publish(1)),
            _ => None,
        };
        ledger.tally.publish(
            &mut self.tally,
            &message.exchange,
            &Arc::from([store]),
            message.body_len(),
            RoutingOutcome::Routed(1),
            tag,
        );

        let command = Command::Call {
            offset: 0,
            payload: &payload,
            request,
        };
        let confirm = tag.map(|tag| (channel, tag));
        self.queues
            .client(store)
            .push_confirmable(&command, payload.len(), confirm, self.now_ms);
    }

    /// Counts messages from the inbox or the store for the statistics. `counts` has the numbers of
    /// those delivered without an acknowledgement, those that need one, and those acknowledged.
    pub fn count_deliveries(&mut self, channel: ChannelId, group: GroupId, counts: [u64; 3]) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        let [delivered_no_ack, delivered, acked] = counts;
        let counters = ledger.tally.queue(&mut self.tally, group, Kind::Classic);
        counters.deliver_no_ack += delivered_no_ack;
        counters.deliver += delivered;
        counters.ack += acked;
    }
}
