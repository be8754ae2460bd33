//! What a channel can ask of its session, and the answers.
//!
//! The *metadata group* is the Raft group that stores virtual hosts, exchanges, queues and
//! bindings. To *settle* a delivery is to ack, nack or reject it.

use warren_cluster::{GroupId, NodeId};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Change, Destination, SuperStream};
use warren_model::name::QueueName;
use warren_model::types::Table;
use warren_proto::queue::{Delete, Deleted};

use super::topology::{ExchangeDeclaration, InspectionPurpose, QueueDeclaration};
use super::{PendingOperation, Session};

/// A request that may have to wait for a queue or for the metadata group.
pub enum Request<'a> {
    /// Checks that the exchange exists, and is refused otherwise.
    InspectExchange(&'a str),
    /// Declares an exchange, or checks that the existing one is the same.
    DeclareExchange(ExchangeDeclaration<'a>),
    /// Deletes an exchange, if it exists.
    DeleteExchange { name: &'a str, if_unused: bool },
    /// Adds a binding if `should_exist` is true, and otherwise removes it. Succeeds if nothing
    /// needs to change.
    SetBinding {
        source: &'a str,
        destination: Destination,
        key: &'a str,
        arguments: &'a Table,
        should_exist: bool,
    },
    /// Checks that the queue exists, and is refused otherwise. The answer has its message and
    /// consumer counts if `wants_counts`, otherwise zeros. A direct reply-to name counts as a queue
    /// while its client still consumes replies.
    InspectQueue { name: &'a str, wants_counts: bool },
    /// Asks for a queue's counts, even if it is exclusive to another session.
    GetQueueCounts(&'a str),
    /// Declares a queue, or checks that an existing one has the same settings. The answer has its
    /// message and consumer counts if `wants_counts`, otherwise zeros.
    DeclareQueue {
        new: QueueDeclaration<'a>,
        wants_counts: bool,
    },
    /// Deletes a queue, if it exists.
    DeleteQueue(&'a str, Delete),
    /// Makes a super stream in one change: see [`SuperStream::declaration_change`].
    DeclareSuperStream(SuperStream),
    /// Deletes a super stream with its partitions, in one change. Is refused unless it exists.
    DeleteSuperStream(&'a str),
    /// Declares an exclusive queue with a generated name.
    DeclareTemporaryQueue,
    /// Deletes a queue that `DeclareTemporaryQueue` has made. A channel that ends need not wait for
    /// the answer.
    DeleteTemporaryQueue(&'a str),
    /// Waits until this node's metadata have all changes that were complete on any node before this
    /// request.
    MetadataBarrier,
    /// Declares the virtual host's store with this name: a queue that clients cannot see, and in
    /// which a protocol such as MQTT keeps its state.
    DeclareStore(&'a str),
    /// Declares this node's [inbox](Session::inbox): a transient queue that runs the protocol's
    /// state machine with this name.
    DeclareInbox(&'a str),
    /// Deletes the queue with this group id, which a protocol's store, such as the MQTT store, no
    /// longer needs.
    DeleteQueueById(GroupId),
    /// Deletes the queue with this group id because the client has asked for a clean start. Unlike
    /// `DeleteQueueById`, it is the client's own act, so the audit trail has it.
    DeleteQueueAtCleanStart(GroupId),
    /// Deletes a queue's ready messages.
    Purge(&'a str),
    /// Gets one message, if there is one. It arrives as
    /// [`Deliverable::GetOk`](super::Deliverable::GetOk), in place of an answer.
    Get { queue: &'a str, no_ack: bool },
    /// Ends the consumer with this id. The client may still settle its messages.
    CancelConsumer(u32),
    /// Sets one prefetch limit for all consumers of the channel together; 0: none. Is answered once
    /// it is in force.
    SetChannelPrefetch(u16),
    /// Returns all unsettled messages to their queues, at once even in a transaction.
    Recover,
    /// Puts the channel into confirm mode: every later publish gets a sequence number and a
    /// confirm.
    EnableConfirms,
    /// Puts the channel into transaction mode: later publishes and settlements wait for `Commit`.
    EnableTransactions,
    /// Sends the transaction to the queues, publishes before settlements. Is answered once they
    /// have stored it.
    Commit,
    /// Drops the transaction's publishes, and makes its settled deliveries unsettled again.
    RollBack,
}

/// The result of a successful request.
#[derive(Debug, PartialEq)]
pub enum Answer {
    /// The queue exists, and has `ready_count` messages for delivery. `leader` is the node to which
    /// the session last sent a command for the queue.
    Queue {
        name: QueueName,
        ready_count: u64,
        consumer_count: u64,
        leader: Option<NodeId>,
    },
    /// The queue has dropped this many messages; `None` if their number is unknown.
    Purged(Option<u64>),
    /// The queue was deleted, or did not exist.
    Deleted(Deleted),
    /// A get has found no message.
    GetEmpty,
    /// Any other request is done.
    Done,
}

impl Session {
    /// Starts a request. [`Event::RequestAnswered`](super::Event::RequestAnswered) follows, and the
    /// channel must make no other request until then.
    pub fn start_request(&mut self, channel: ChannelId, request: Request<'_>) {
        if self.ledgers.get_mut(channel).is_none() {
            return;
        }
        let step = match request {
            Request::InspectExchange(name) => self.inspect_exchange(channel, name),
            Request::DeclareExchange(new) => self.declare_exchange(channel, &new),
            Request::DeleteExchange { name, if_unused } => {
                self.delete_exchange(channel, name, if_unused)
            }
            Request::SetBinding {
                source,
                destination,
                key,
                arguments,
                should_exist,
            } => self.set_binding(channel, source, destination, key, arguments, should_exist),
            Request::InspectQueue { name, wants_counts } => {
                self.inspect_queue(channel, name, InspectionPurpose::ForUse { wants_counts })
            }
            Request::GetQueueCounts(name) => {
                self.inspect_queue(channel, name, InspectionPurpose::CountsOnly)
            }
            Request::DeclareQueue { new, wants_counts } => {
                self.declare_queue(channel, &new, wants_counts)
            }
            Request::DeleteQueue(name, delete) => self.delete_queue(channel, name, delete),
            Request::DeclareSuperStream(new) => self.declare_super_stream(channel, new),
            Request::DeleteSuperStream(name) => self.delete_super_stream(channel, name),
            Request::DeclareTemporaryQueue => self.declare_temporary_queue(channel),
            Request::DeleteTemporaryQueue(name) => self.delete_temporary_queue(channel, name),
            Request::MetadataBarrier => {
                self.propose_change(channel, Change::NoOp, PendingOperation::ChangeMetadata)
            }
            Request::DeclareStore(name) => self.declare_store(channel, name),
            Request::DeclareInbox(machine) => self.declare_inbox(channel, machine),
            Request::DeleteQueueById(group) => self.propose_change(
                channel,
                Change::DeleteQueue { group },
                PendingOperation::ChangeMetadata,
            ),
            Request::DeleteQueueAtCleanStart(group) => {
                self.delete_queue_at_clean_start(channel, group)
            }
            Request::Purge(name) => self.purge_queue(channel, name),
            Request::Get { queue, no_ack } => self.get_message(channel, queue, no_ack),
            Request::CancelConsumer(consumer) => self.cancel_consumer(consumer),
            Request::SetChannelPrefetch(limit) => self.set_channel_prefetch(channel, limit),
            Request::Recover => self.requeue_all_unsettled(channel),
            Request::EnableConfirms => self.enable_confirms(channel),
            Request::EnableTransactions => self.enable_transactions(channel),
            Request::Commit => self.commit_transaction(channel),
            Request::RollBack => self.roll_back_transaction(channel),
        };
        self.apply_step_result(channel, step);
    }
}
