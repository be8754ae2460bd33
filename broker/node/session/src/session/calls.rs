//! What a protocol with machines of its own asks of a session: its virtual host's store, its node's
//! inbox, and calls to those and to streams.

use std::sync::Arc;

use bytes::BytesMut;
use warren_directory::statistics::RoutingOutcome;
use warren_machines::auth::{Device, Principal};
use warren_machines::client::{ChannelId, RequestKind};
use warren_machines::metadata::{
    Change, DeclareQueue, Kind, NodeIncarnation, Placement, Queue, place_hidden_queue,
};
use warren_model::types::Table;
use warren_proto::queue::Append;
use warren_proto::record::Command;

use super::publish::Message;
use super::{Certificate, Operation, Refusal, Session, Step};

/// What a protocol asks of a machine.
pub enum Call<'a> {
    /// A request to its own machine, which may name the user, and the message that goes with it.
    Own(
        &'a mut dyn FnMut(&Principal) -> Vec<u8>,
        Option<&'a Message<'a>>,
    ),
    /// A bundle for a stream: see [`Command::Append`]. It counts as that many publishes, and needs
    /// [`Expect::Confirm`].
    Append(&'a Message<'a>, Append),
    /// See [`Command::Room`].
    Room(u32),
}

/// How the protocol hears of a [`Call`].
#[derive(Clone, Copy)]
pub enum Expect {
    /// It gets the channel's next sequence number, and a confirm.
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

    /// Tells logins and topic permissions of a client with an id. The client's messages are
    /// delivered only once they are committed.
    pub(super) fn identify_client(&mut self, device: Device) {
        self.permissions.device = Some(Box::new(device));
        self.queues.speculates = false;
    }

    /// This node's inbox in the virtual host, once [`Request::DeclareInbox`](super::Request) has
    /// made it.
    pub fn inbox(&mut self, machine: &str) -> Option<Arc<Queue>> {
        let inbox = self
            .catalog()
            .queue(&self.vhost, &self.inbox_name(machine))?
            .clone();
        Some(inbox).filter(|inbox| inbox.exclusive_owner == Some(self.home().inbox_owner()))
    }

    fn inbox_name(&self, machine: &str) -> String {
        format!("{machine}.{:016x}", self.id.node)
    }

    fn home(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.id.node,
            incarnation: self.id.incarnation,
        }
    }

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
        self.change(channel, Change::DeclareQueue(declare), Operation::Change)
    }

    pub(super) fn declare_store(&mut self, channel: ChannelId, name: &str) -> Step {
        let lagging = self.view.lagging_peers();
        let placement = place_hidden_queue(
            &self.catalog(),
            self.id.node,
            &self.limits.members,
            &lagging,
            self.limits.group_size,
        );
        self.change(
            channel,
            Change::DeclareStore {
                vhost: self.vhost.clone(),
                name: name.into(),
                placement,
            },
            Operation::Change,
        )
    }

    /// Checks the permissions for a message. Returns the group ids of those of its queues that
    /// refuse messages when they are full, ascending; `None` if it has no route.
    pub fn limited_queues(&mut self, message: &Message<'_>) -> Result<Option<Vec<u64>>, Refusal> {
        let targets = self.route(message)?;
        let catalog = self.catalog();
        let is_limited = |group: &u64| {
            catalog
                .queue_by_group(*group)
                .is_some_and(|it| it.settings.refuses_when_full())
        };
        Ok(targets
            .is_routed
            .then(|| targets.groups.iter().copied().filter(is_limited).collect()))
    }

    /// Whether all queues but these have applied what the session has sent to them.
    pub fn is_applied_except(&self, is_excepted: impl Fn(u64) -> bool) -> bool {
        self.queues
            .groups()
            .all(|group| is_excepted(group) || self.queues.has_applied_all(group))
    }

    /// Calls the queue with this group id. The protocol has [checked](Session::check) the
    /// permissions for that.
    pub fn call(&mut self, channel: ChannelId, group: u64, call: Call<'_>, expect: Expect) {
        let mut payload = BytesMut::new();
        let request = &mut Vec::new();
        let command = match call {
            Call::Own(encode, message) => {
                *request = encode(&self.principal);
                if let Some(message) = message {
                    message
                        .to_publish(&self.annotations(message))
                        .encode(&mut payload);
                }
                Command::Call {
                    offset: 0,
                    payload: &payload,
                    request,
                }
            }
            Call::Append(bundle, append) => {
                bundle
                    .to_publish(&self.annotations(bundle))
                    .encode(&mut payload);
                Command::Append {
                    offset: 0,
                    payload: &payload,
                    append,
                }
            }
            Call::Room(size) => Command::Room(size),
        };
        match (expect, self.ledgers.get(channel)) {
            (Expect::Nothing, _) => {
                self.queues
                    .client(group)
                    .tell(&command, payload.len(), None, self.now_ms)
            }
            (_, None) => {}
            (Expect::Reply(number), _) => {
                self.ask(group, channel, RequestKind::Call(number), &command)
            }
            (Expect::Confirm, Some(ledger)) => {
                let tag = ledger
                    .confirms
                    .as_mut()
                    .expect("the channel has confirms")
                    .publish(1);
                match &command {
                    Command::Append { append, .. } => {
                        ledger.tally.append(
                            &mut self.tally,
                            group,
                            (append.messages, payload.len()),
                            tag,
                        );
                    }
                    _ => ledger.tally.uncounted_confirms += 1,
                }
                self.queues.client(group).tell(
                    &command,
                    payload.len(),
                    Some((channel, tag)),
                    self.now_ms,
                );
            }
        }
    }

    /// Publishes a message through the store with this group id, which routes it as `request` says.
    /// The protocol has checked the permissions with [`Session::limited_queues`].
    pub fn forward(
        &mut self,
        channel: ChannelId,
        store: u64,
        request: &[u8],
        message: &Message<'_>,
    ) {
        let groups = Arc::from([store]);
        let mut payload = BytesMut::new();
        if self.is_traced {
            let routed = self.route(message).unwrap_or_default();
            self.trace_publish(channel, message, &routed.groups);
        }
        message
            .to_publish(&self.annotations(message))
            .encode(&mut payload);
        let Some(ledger) = self.ledgers.get(channel) else {
            return;
        };
        let tag = ledger
            .confirms
            .as_mut()
            .filter(|_| !message.is_settled)
            .map(|confirms| confirms.publish(1));
        let size = message.body_len();
        let routed = RoutingOutcome::Routed(1);
        ledger.tally.publish(
            &mut self.tally,
            &message.exchange,
            &groups,
            size,
            routed,
            tag,
        );
        let command = Command::Call {
            offset: 0,
            payload: &payload,
            request,
        };
        self.queues.client(store).tell(
            &command,
            payload.len(),
            tag.map(|tag| (channel, tag)),
            self.now_ms,
        );
    }

    /// Counts messages from the inbox or the store for the statistics: those sent without and with
    /// an id, and those acknowledged.
    pub fn count_deliveries(
        &mut self,
        channel: ChannelId,
        group: u64,
        [unnumbered, numbered, acked]: [u64; 3],
    ) {
        if let Some(ledger) = self.ledgers.get(channel) {
            let counted = ledger.tally.queue(&mut self.tally, group, Kind::Classic);
            counted.deliver_no_ack += unnumbered;
            counted.deliver += numbered;
            counted.ack += acked;
        }
    }
}
