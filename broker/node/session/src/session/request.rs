//! What a channel can ask of its session, and the answers.
//!
//! The *metadata group* is the Raft group that stores virtual hosts, exchanges, queues and
//! bindings. To *settle* a delivery is to ack, nack or reject it.

use warren_cluster::{GroupId, NodeId};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Change, Destination, SuperStream};
use warren_model::name::QueueName;
use warren_model::types::Table;
use warren_proto::queue::Delete;

use super::topology::{Inspection, NewExchange, NewQueue};
use super::{Operation, Session};

/// A request that may have to wait for a queue or for the metadata group.
pub enum Request<'a> {
    /// Checks that the exchange exists, and is refused otherwise.
    InspectExchange(&'a str),
    /// Declares an exchange, or checks that the existing one is the same.
    DeclareExchange(NewExchange<'a>),
    /// Deletes an exchange, if it exists.
    DeleteExchange { name: &'a str, if_unused: bool },
    /// Adds a binding, or removes it if `is_bound` is false. Succeeds if nothing needs to change.
    Bind {
        source: &'a str,
        destination: Destination,
        key: &'a str,
        arguments: &'a Table,
        is_bound: bool,
    },
    /// Checks that the queue exists, and is refused otherwise. The answer has its message and
    /// consumer counts if `is_counted`, otherwise zeros. A direct reply-to name counts as a queue
    /// while its client still consumes replies.
    InspectQueue { name: &'a str, is_counted: bool },
    /// Asks for a queue's counts, even if it is exclusive to another session.
    ObserveQueue(&'a str),
    /// Declares a queue, or checks that an existing one has the same settings. The answer has its
    /// message and consumer counts if `is_counted`, otherwise zeros.
    DeclareQueue { new: NewQueue<'a>, is_counted: bool },
    /// Deletes a queue, if it exists.
    DeleteQueue(&'a str, Delete),
    /// Makes a super stream in one change: see [`SuperStream::declaration`].
    DeclareSuperStream(SuperStream),
    /// Deletes a super stream with its partitions, in one change. Is refused unless it exists.
    DeleteSuperStream(&'a str),
    /// Declares an exclusive queue with a generated name.
    DeclareTemporary,
    /// Deletes a queue that `DeclareTemporary` has made. A channel that ends need not wait for the
    /// answer.
    DeleteTemporary(&'a str),
    /// Waits until this node's metadata have all changes that were complete on any node before this
    /// request.
    Barrier,
    /// Declares the virtual host's store with this name: a queue that clients cannot see, and in
    /// which a protocol such as MQTT keeps its state.
    DeclareStore(&'a str),
    /// Declares this node's [inbox](Session::inbox): a transient queue that runs the protocol's
    /// state machine with this name.
    DeclareInbox(&'a str),
    /// Deletes the queue with this group id, which a protocol's store, such as the MQTT store, no
    /// longer needs.
    DeleteGroup(GroupId),
    /// Deletes a queue's ready messages.
    Purge(&'a str),
    /// Gets one message, if there is one. It arrives as [`Parcel::Got`](super::Parcel::Got), in
    /// place of an answer.
    Get { queue: &'a str, no_ack: bool },
    /// Ends the consumer with this id. The client may still settle its messages.
    Cancel(u32),
    /// Sets one prefetch limit for all consumers of the channel together; 0: none. Is answered once
    /// it is in force.
    SharePrefetch(u16),
    /// Returns all unsettled messages to their queues, at once even in a transaction.
    Recover,
    /// Every publish from now on gets a sequence number and a confirm.
    UseConfirms,
    /// Publishes and settlements from now on wait for `Commit`.
    UseTransactions,
    /// Sends the transaction to the queues, publishes before settlements. Is answered once they
    /// have stored it.
    Commit,
    /// Drops the transaction's publishes, and makes its settled deliveries unsettled again.
    RollBack,
}

/// The result of a successful request.
#[derive(Debug, PartialEq)]
pub enum Answer {
    /// The queue exists, and has `ready` messages for delivery. `leader` is the node to which the
    /// session last sent a command for the queue.
    Queue {
        name: QueueName,
        ready: u64,
        consumers: u64,
        leader: Option<NodeId>,
    },
    /// The queue has dropped this many messages.
    Purged(u64),
    /// The queue was deleted with this many messages, or did not exist.
    Deleted(u64),
    /// A get has found no message.
    Empty,
    /// Any other request is done.
    Done,
}

impl Session {
    /// Starts a request. [`Event::Answered`](super::Event::Answered) follows, and the channel must
    /// make no other request until then.
    pub fn request(&mut self, channel: ChannelId, request: Request<'_>) {
        if self.ledgers.get_mut(channel).is_none() {
            return;
        }
        let step = match request {
            Request::InspectExchange(name) => self.inspect_exchange(channel, name),
            Request::DeclareExchange(new) => self.declare_exchange(channel, &new),
            Request::DeleteExchange { name, if_unused } => {
                self.delete_exchange(channel, name, if_unused)
            }
            Request::Bind {
                source,
                destination,
                key,
                arguments,
                is_bound,
            } => self.bind(channel, source, destination, key, arguments, is_bound),
            Request::InspectQueue { name, is_counted } => {
                self.inspect_queue(channel, name, Inspection::ForUse { is_counted })
            }
            Request::ObserveQueue(name) => {
                self.inspect_queue(channel, name, Inspection::CountsOnly)
            }
            Request::DeclareQueue { new, is_counted } => {
                self.declare_queue(channel, &new, is_counted)
            }
            Request::DeleteQueue(name, delete) => self.delete_queue(channel, name, delete),
            Request::DeclareSuperStream(new) => self.declare_super_stream(channel, new),
            Request::DeleteSuperStream(name) => self.delete_super_stream(channel, name),
            Request::DeclareTemporary => self.declare_temporary(channel),
            Request::DeleteTemporary(name) => self.delete_temporary(channel, name),
            Request::Barrier => self.propose(channel, Change::NoOp, Operation::Change),
            Request::DeclareStore(name) => self.declare_store(channel, name),
            Request::DeclareInbox(machine) => self.declare_inbox(channel, machine),
            Request::DeleteGroup(group) => {
                self.propose(channel, Change::DeleteQueue { group }, Operation::Change)
            }
            Request::Purge(name) => self.purge(channel, name),
            Request::Get { queue, no_ack } => self.get(channel, queue, no_ack),
            Request::Cancel(consumer) => self.cancel(consumer),
            Request::SharePrefetch(limit) => self.share_prefetch(channel, limit),
            Request::Recover => self.recover(channel),
            Request::UseConfirms => self.use_confirms(channel),
            Request::UseTransactions => self.use_transactions(channel),
            Request::Commit => self.commit(channel),
            Request::RollBack => self.roll_back(channel),
        };
        self.proceed(channel, step);
    }
}
