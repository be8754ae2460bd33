//! Support for protocols that keep state in the cluster, such as MQTT and the stream protocol.
//!
//! A *machine* is a state machine that runs like a queue, and has a queue's group id. A virtual
//! host's *store* is the machine with its MQTT sessions. A node's *inbox* is the transient queue
//! through which its clean MQTT sessions get their messages. A *call* is a protocol's command to
//! one of those, or to a stream.

use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster::GroupId;
use warren_directory::statistics::RoutingOutcome;
use warren_machines::auth::{IdentifiedClient, Principal};
use warren_machines::client::{ChannelId, RequestKind};
use warren_machines::metadata::{Change, DeclareQueue, Kind, NodeIncarnation, Placement, Queue};
use warren_model::types::Table;
use warren_proto::queue::Append;
use warren_proto::record::Command;

use super::publish::Message;
use super::{Certificate, PendingOperation, Refusal, Session, StepResult};

/// A command that a protocol sends to a queue or to a state machine of its own, such as the MQTT
/// store.
pub enum MachineCall<'a> {
    /// A request to the protocol's own state machine, such as the MQTT store. The fields are a
    /// function that encodes the request for the session's user, and the message that goes with the
    /// request.
    ProtocolRequest(
        &'a mut dyn FnMut(&Principal) -> Vec<u8>,
        Option<&'a Message<'a>>,
    ),
    /// Appends a bundle, the messages that a stream publisher has sent together, to a stream: see
    /// [`Command::Append`]. Each message of it counts as one publish. Needs
    /// [`ExpectedResult::Confirm`].
    Append(&'a Message<'a>, Append),
    /// Asks whether a queue has room for a message of this size: see [`Command::Room`].
    CheckRoom(u32),
}

/// How the protocol learns the result of a [`MachineCall`].
#[derive(Clone, Copy)]
pub enum ExpectedResult {
    /// The call gets the channel's next sequence number, and a confirm.
    Confirm,
    /// [`Event::CallReplied`](super::Event) follows with this number.
    Reply(u8),
    /// The protocol gets no result. Such a call can still be made while the protocol handles
    /// [`Event::IncarnationEnded`](super::Event).
    Nothing,
}

impl Session {
    /// The client's verified certificate.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.login.tls.as_ref()?.peer.as_ref()
    }

    /// Records the client's id and virtual host, which logins and topic permissions may depend on.
    /// From now on, the client's messages are delivered only once they are committed.
    pub(super) fn identify_client(&mut self, device: IdentifiedClient) {
        self.permissions.device = Some(Box::new(device));
        self.queues.allows_speculation = false;
    }

    /// This node's inbox in the virtual host: the transient queue through which the node's clean
    /// MQTT sessions get their messages. `None` until [`Request::DeclareInbox`](super::Request) has
    /// created it. An inbox from before the node's last restart does not count.
    pub fn inbox(&mut self, machine: &str) -> Option<Arc<Queue>> {
        let catalog = self.catalog();
        let inbox = catalog.queue(&self.vhost, &self.inbox_name(machine))?;
        if inbox.exclusive_owner != Some(self.node_incarnation().inbox_owner()) {
            return None;
        }
        Some(Arc::clone(inbox))
    }

    fn inbox_name(&self, machine: &str) -> String {
        format!("{machine}.{:016x}", self.id.node.get())
    }

    /// The node that the session runs on, with the incarnation of its process. The session's
    /// transient queues live in that process.
    pub(super) fn node_incarnation(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.id.node,
            incarnation: self.id.incarnation,
        }
    }

    /// Declares this node's inbox: a transient queue that runs the protocol's state machine named
    /// `machine`.
    pub(super) fn declare_inbox(&mut self, channel: ChannelId, machine: &str) -> StepResult {
        let declare = DeclareQueue {
            vhost: self.vhost.clone(),
            name: self.inbox_name(machine).into(),
            durable: false,
            auto_delete: false,
            exclusive_owner: Some(self.node_incarnation().inbox_owner()),
            arguments: Table::new(),
            placement: Placement::Transient {
                home: self.node_incarnation(),
            },
        };
        self.propose_change(
            channel,
            Change::DeclareQueue(declare),
            PendingOperation::ChangeMetadata,
        )
    }

    /// Declares the virtual host's store with this name: a queue that clients cannot see, and in
    /// which a protocol such as MQTT keeps its state.
    pub(super) fn declare_store(&mut self, channel: ChannelId, name: &str) -> StepResult {
        let catalog = self.catalog();
        let change = Change::DeclareStore {
            vhost: self.vhost.clone(),
            name: name.into(),
            placement: self.hidden_queue_placement(&catalog),
        };
        self.propose_change(channel, change, PendingOperation::ChangeMetadata)
    }

    /// Checks the permissions for publishing a message, and routes it without sending it. Returns
    /// the group ids of those target queues that refuse messages when they are full, ascending;
    /// `None` if the message has no route.
    pub fn route_to_bounded_queues(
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

    /// Whether all queues have applied the commands that the session has sent to them. Queues for
    /// whose group id `is_excepted` returns true are ignored.
    pub fn is_all_applied_except(&self, is_excepted: impl Fn(GroupId) -> bool) -> bool {
        self.queues
            .groups()
            .all(|group| is_excepted(group) || self.queues.has_applied_all(group))
    }

    /// Sends a protocol's command to the queue or state machine with this group id. `expect` says
    /// how the protocol learns the result. The protocol must have
    /// [checked](Session::check_permission) the permissions before.
    ///
    /// # Panics
    ///
    /// With [`ExpectedResult::Confirm`] on a channel that is not in confirm mode.
    pub fn call_machine(
        &mut self,
        channel: ChannelId,
        group: GroupId,
        call: MachineCall<'_>,
        expect: ExpectedResult,
    ) {
        // Declared here, because `command` borrows `request` and `payload`.
        let request;
        let mut payload = BytesMut::new();
        let command = match call {
            MachineCall::ProtocolRequest(encode_request, message) => {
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
            MachineCall::Append(bundle, append) => {
                self.encode_message(bundle, &mut payload);
                Command::Append {
                    offset: 0,
                    payload: &payload,
                    append,
                }
            }
            MachineCall::CheckRoom(size) => Command::Room(size),
        };
        let size = payload.len();

        match (expect, self.ledgers.get_mut(channel)) {
            (ExpectedResult::Nothing, _) => {
                self.queues
                    .client(group)
                    .push_confirmable(&command, size, None, self.now_ms);
            }
            // The channel was dropped, so nobody would get the result.
            (_, None) => {}
            (ExpectedResult::Reply(number), Some(_)) => {
                self.send_queue_request(group, channel, RequestKind::Call(number), &command);
            }
            (ExpectedResult::Confirm, Some(ledger)) => {
                let confirms = ledger.confirms.as_mut().expect("the channel has confirms");
                let tag = confirms.add_publish(1);
                if let Command::Append { append, .. } = &command {
                    ledger.statistics.count_stream_batch(
                        &mut self.statistics,
                        group,
                        append.messages,
                        size,
                        tag,
                    );
                } else {
                    ledger.statistics.uncounted_confirms += 1;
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
        let annotations = self.encode_annotations(message);
        message.to_publish(&annotations).encode(payload);
    }

    /// Publishes a message by way of the protocol's store (such as the MQTT store) with this group
    /// id, which routes it as the encoded `request` says. The protocol must have checked the
    /// permissions with [`Session::route_to_bounded_queues`].
    pub fn publish_via_store(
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
            Some(confirms) if !message.is_presettled => Some(confirms.add_publish(1)),
            _ => None,
        };
        ledger.statistics.count_publish(
            &mut self.statistics,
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

    /// Adds to the statistics of messages that the client has got from the MQTT inbox or store with
    /// this group id. `counts` has the numbers of messages delivered without an acknowledgement, of
    /// those delivered that need one, and of those acknowledged.
    pub fn count_deliveries(&mut self, channel: ChannelId, group: GroupId, counts: [u64; 3]) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        let [delivered_no_ack, delivered, acked] = counts;
        let counters =
            ledger
                .statistics
                .queue_counts_mut(&mut self.statistics, group, Kind::Classic);
        counters.deliver_no_ack += delivered_no_ack;
        counters.deliver += delivered;
        counters.ack += acked;
    }
}
