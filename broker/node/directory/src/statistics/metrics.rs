//! Groups of counters and gauges that belong together, with the names of RabbitMQ's HTTP API.

use serde::{Deserialize, Serialize};

/// Used to omit default values from serialized rows: most values of most queues are zero.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A struct of named integer counters or gauges.
pub trait MetricGroup: Copy + Default + PartialEq + From<Vec<u64>> {
    /// The names, in the order of the fields.
    const NAMES: &'static [&'static str];
    /// The field names with the suffix `_details`, under which the HTTP API reports rates.
    const DETAILS_NAMES: &'static [&'static str];

    /// The value at `index` of [`MetricGroup::NAMES`], or 0 if the index is out of range.
    fn value_at(&self, index: usize) -> u64;

    /// Updates a sum when one of its terms changes from `old` to `new`.
    fn replace_summand(&mut self, old: &Self, new: &Self);

    /// Adds each value of `other` to the same field of `self`.
    fn add(&mut self, other: &Self) {
        self.replace_summand(&Self::default(), other);
    }
}

/// Defines structs of `u64` fields that implement [`MetricGroup`].
///
/// Between nodes, a group is a list of numbers, so a new metric belongs at the end of its group.
macro_rules! metrics {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(from = "Vec<u64>", into = "Vec<u64>")]
        pub struct $name {
            $($(#[$field_doc])* pub $field: u64,)*
        }

        impl From<$name> for Vec<u64> {
            fn from(metrics: $name) -> Self {
                vec![$(metrics.$field,)*]
            }
        }

        impl From<Vec<u64>> for $name {
            fn from(values: Vec<u64>) -> Self {
                let mut values = values.into_iter();
                Self { $($field: values.next().unwrap_or_default(),)* }
            }
        }

        impl MetricGroup for $name {
            const NAMES: &'static [&'static str] = &[$(stringify!($field),)*];
            const DETAILS_NAMES: &'static [&'static str] =
                &[$(concat!(stringify!($field), "_details"),)*];

            fn value_at(&self, index: usize) -> u64 {
                [$(self.$field,)*].get(index).copied().unwrap_or_default()
            }

            fn replace_summand(&mut self, old: &Self, new: &Self) {
                // Adding first avoids underflow. If the sum did wrap, the next update would correct
                // it.
                $(self.$field = self.$field.wrapping_add(new.$field).wrapping_sub(old.$field);)*
            }
        }
    )*};
}

metrics! {
    /// `message_stats` of queues, channels, vhosts and nodes.
    Messages {
        /// Messages published.
        publish,
        /// Publishes that were confirmed.
        confirm,
        /// Unroutable mandatory messages, returned to the publisher.
        return_unroutable,
        /// Unroutable messages that were dropped.
        drop_unroutable,
        /// Deliveries to consumers with manual acks.
        deliver,
        /// Deliveries to consumers with automatic acks.
        deliver_no_ack,
        /// Messages fetched with `basic.get` and manual acks.
        get,
        /// Messages fetched with `basic.get` and automatic acks.
        get_no_ack,
        /// `basic.get` on an empty queue.
        get_empty,
        /// All deliveries and gets, with manual or automatic acks.
        deliver_get,
        /// Redeliveries.
        redeliver,
        /// Messages that clients acknowledged.
        ack,
    }

    /// `message_stats` of exchanges.
    ExchangeMessages {
        /// Messages that clients published to the exchange.
        publish_in,
        /// Copies routed to queues.
        publish_out,
        /// Publishes that were confirmed.
        confirm,
        /// Unroutable mandatory messages, returned to the publisher.
        return_unroutable,
        /// Unroutable messages that were dropped.
        drop_unroutable,
    }

    /// How many messages queues hold.
    Lengths {
        /// All messages.
        messages,
        /// Messages ready for delivery.
        messages_ready,
        /// Messages delivered and not yet acknowledged.
        messages_unacknowledged,
    }

    /// The network traffic of connections.
    Traffic {
        /// Bytes received.
        recv_oct,
        /// Bytes sent.
        send_oct,
        /// Frames received.
        recv_cnt,
        /// Socket writes.
        send_cnt,
    }

    /// Connection, channel and queue churn.
    Churn {
        connection_created,
        connection_closed,
        channel_created,
        channel_closed,
        /// Declarations of queues by clients, those of existing queues included.
        queue_declared,
        queue_created,
        queue_deleted,
    }

    /// A node's resource usage.
    Host {
        /// Resident memory in bytes.
        mem_used,
        /// Free bytes on the disk of its data directory.
        disk_free,
        /// Open file descriptors.
        fd_used,
        /// Client connections.
        sockets_used,
        /// The number of threads in the process.
        proc_used,
    }

    /// Attempts to log in.
    Logins {
        failed,
        succeeded,
    }

    /// The gauges of one channel or connection, or their sum over several.
    ClientGauges {
        /// 1 for a connection that has logged in.
        connections,
        channels,
        /// Bytes waiting to be written to the socket.
        send_pend,
        consumers,
        /// Delivered messages that the client has not settled.
        messages_unacknowledged,
        messages_unconfirmed,
        /// Messages in the open transaction.
        messages_uncommitted,
        acks_uncommitted,
        /// Prefetch limit for each consumer that starts from now on; 0: none.
        prefetch_count,
        /// Prefetch limit of all consumers together; 0: none.
        global_prefetch_count,
        /// 1 for a channel that has published.
        publishers,
    }

    /// The gauges of one queue, or their sum over several.
    QueueGauges {
        queues,
        consumers,
        /// Payload bytes of ready messages.
        message_bytes_ready,
        /// Payload bytes of unacknowledged messages.
        message_bytes_unacknowledged,
        /// Messages that are kept in memory only.
        messages_ram,
        message_bytes_ram,
        /// The leader's approximate memory usage, in bytes.
        memory,
        /// Messages whose redelivery is delayed.
        messages_delayed,
        /// Dead letters not yet confirmed by their target queues.
        messages_dlx,
        /// 1 for a queue whose metrics come from a replica that does not lead.
        stand_ins,
        /// Payload bytes of the dead letters.
        message_bytes_dlx,
        /// Message groups that have a message.
        message_groups,
        /// Connections that have just got messages which are suspected of crashing consumers.
        probations,
    }

    /// The disk IO of a queue's log.
    Disk {
        /// Messages that were read from disk.
        reads,
        /// Messages that were written to disk.
        writes,
    }

    /// Messages that left queues as dead letters, by reason.
    DeadLettered {
        /// The message's TTL expired.
        expired,
        /// The queue exceeded its length limit.
        maxlen,
        /// A consumer rejected the message.
        rejected,
        /// The message exceeded the delivery limit.
        delivery_limit,
        /// Dead letters confirmed by all their target queues.
        confirmed,
    }
}

impl QueueGauges {
    /// Payload bytes of ready and unacknowledged messages.
    pub fn message_bytes(&self) -> u64 {
        self.message_bytes_ready + self.message_bytes_unacknowledged
    }
}

impl From<Messages> for ExchangeMessages {
    fn from(messages: Messages) -> Self {
        Self {
            publish_in: messages.publish,
            publish_out: 0,
            confirm: messages.confirm,
            return_unroutable: messages.return_unroutable,
            drop_unroutable: messages.drop_unroutable,
        }
    }
}
