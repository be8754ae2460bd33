//! Groups of counters and gauges that belong together, with the names of RabbitMQ's HTTP API.

use serde::{Deserialize, Serialize};

use crate::metadata::Kind;

/// Nodes leave out of their rows what is nothing: most of what they know of most queues is.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A struct of whole numbers, each with a name.
pub trait Figures: Copy + Default + PartialEq {
    /// The names, in the order of the fields.
    const NAMES: &'static [&'static str];
    /// The same names with the suffix `_details`.
    const DETAILS: &'static [&'static str];

    /// The figure at that place of [`Figures::NAMES`]; 0 beyond its end.
    fn at(&self, place: usize) -> u64;

    /// Puts `new` in place of `old` in a sum that contains `old`.
    fn replace(&mut self, old: &Self, new: &Self);

    /// Adds `other`.
    fn add(&mut self, other: &Self) {
        self.replace(&Self::default(), other);
    }
}

macro_rules! figures {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name {
            $($(#[$field_doc])* #[serde(skip_serializing_if = "is_default")] pub $field: u64,)*
        }

        impl Figures for $name {
            const NAMES: &'static [&'static str] = &[$(stringify!($field),)*];
            const DETAILS: &'static [&'static str] = &[$(concat!(stringify!($field), "_details"),)*];

            fn at(&self, place: usize) -> u64 {
                [$(self.$field,)*].get(place).copied().unwrap_or_default()
            }

            fn replace(&mut self, old: &Self, new: &Self) {
                // In this order a sum does not pass below 0; if it did, it would come right with the next change.
                $(self.$field = self.$field.wrapping_add(new.$field).wrapping_sub(old.$field);)*
            }
        }
    )*};
}

figures! {
    /// `message_stats` of queues, channels, vhosts and nodes.
    Messages {
        /// Messages that arrived.
        publish,
        /// Publishes that were confirmed.
        confirm,
        /// Mandatory messages that went back because no queue wanted them.
        return_unroutable,
        /// Other messages that no queue wanted.
        drop_unroutable,
        /// Deliveries to consumers that acknowledge.
        deliver,
        /// Deliveries to consumers that do not.
        deliver_no_ack,
        /// The same for `basic.get`.
        get,
        get_no_ack,
        /// `basic.get` on an empty queue.
        get_empty,
        /// Deliveries of all four kinds.
        deliver_get,
        /// Those of a message that had been delivered before.
        redeliver,
        /// Messages that clients acknowledged.
        ack,
    }

    /// `message_stats` of exchanges.
    ExchangeMessages {
        /// Messages that clients published to it.
        publish_in,
        /// Copies of them that went to queues.
        publish_out,
        /// Publishes that were confirmed.
        confirm,
        /// Mandatory messages that went back because no queue wanted them.
        return_unroutable,
        /// Other messages that no queue wanted.
        drop_unroutable,
    }

    /// How many messages queues hold.
    Lengths {
        /// All of them.
        messages,
        /// Those that wait for a consumer.
        messages_ready,
        /// Those that clients hold.
        messages_unacknowledged,
    }

    /// What connections have received and sent.
    Traffic {
        /// Bytes received.
        recv_oct,
        /// Bytes sent.
        send_oct,
        /// Frames received.
        recv_cnt,
        /// Writes.
        send_cnt,
    }

    /// What has come and gone.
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

    /// What a node uses of its machine.
    Host {
        /// Resident memory in bytes.
        mem_used,
        /// Free bytes on the disk of its data directory.
        disk_free,
        /// Open file descriptors.
        fd_used,
        /// Client connections.
        sockets_used,
        /// Threads.
        proc_used,
    }

    /// What channels have taken from publishers.
    Published {
        /// Messages that arrived.
        received,
        /// Those that came on channels in confirm mode.
        received_confirm,
        /// Publishes that were confirmed.
        confirmed,
        /// Copies that went to queues.
        routed,
        /// Mandatory messages that went back because no queue wanted them.
        returned,
        /// Other messages that no queue wanted.
        dropped,
    }

    /// What channels have handed to clients from queues of one type.
    Delivered {
        /// To consumers that acknowledge.
        consume_ack,
        /// To consumers that do not.
        consume_no_ack,
        /// The same for `basic.get`.
        get_ack,
        get_no_ack,
        /// `basic.get` on an empty queue.
        get_empty,
        /// Messages among these that had been delivered before.
        redelivered,
        /// Messages that clients acknowledged.
        acknowledged,
    }

    /// Gauges of a channel, or of many.
    ChannelGauges {
        consumers,
        messages_unacknowledged,
        messages_unconfirmed,
        messages_uncommitted,
        acks_uncommitted,
        prefetch_count,
        global_prefetch_count,
        /// 1 for a channel that has published.
        publishers,
    }

    /// Gauges of a queue, or of many.
    QueueGauges {
        queues,
        consumers,
        /// Payload bytes of the messages that wait for a consumer.
        message_bytes_ready,
        /// The same for those that clients hold.
        message_bytes_unacknowledged,
        /// Messages that are kept in memory only.
        messages_ram,
        message_bytes_ram,
        /// Approximate memory of the replica that leads, in bytes.
        memory,
        /// Messages that wait before they are delivered again.
        messages_delayed,
        /// Dead letters that wait for their targets.
        messages_dlx,
    }

    /// What the log of a queue has cost.
    Disk {
        /// Messages that were read from disk.
        reads,
        /// Messages that were written there.
        writes,
    }

    /// Messages that left queues as dead letters, by reason.
    DeadLettered {
        /// They had waited too long.
        expired,
        /// The queue was too long.
        maxlen,
        /// Consumers rejected them.
        rejected,
        /// They had failed too often.
        delivery_limit,
        /// They have reached all their targets.
        confirmed,
    }
}

impl Delivered {
    /// Deliveries of all four kinds.
    pub fn all(&self) -> u64 {
        self.consume_ack + self.consume_no_ack + self.get_ack + self.get_no_ack
    }
}

/// What channels have done for clients: one of them, or many together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// For publishers.
    pub published: Published,
    /// For consumers, by the type of the queue; see [`place`].
    pub delivered: [Delivered; 3],
}

/// Where [`Tally::delivered`] has a type of queues.
pub(crate) fn place(kind: Kind) -> usize {
    match kind {
        Kind::Classic => 0,
        Kind::Quorum => 1,
        Kind::Stream => 2,
    }
}

impl Tally {
    /// Puts `new` in place of `old` in a sum that contains `old`.
    pub(crate) fn replace(&mut self, old: &Self, new: &Self) {
        self.published.replace(&old.published, &new.published);
        for (sum, (old, new)) in self.delivered.iter_mut().zip(old.delivered.iter().zip(&new.delivered)) {
            sum.replace(old, new);
        }
    }

    /// For consumers, from queues of all types.
    pub fn delivered(&self) -> Delivered {
        let mut all = Delivered::default();
        self.delivered.iter().for_each(|delivered| all.add(delivered));
        all
    }

    /// The same as the HTTP API has it.
    pub fn messages(&self) -> Messages {
        let delivered = self.delivered();
        Messages {
            publish: self.published.received,
            confirm: self.published.confirmed,
            return_unroutable: self.published.returned,
            drop_unroutable: self.published.dropped,
            deliver: delivered.consume_ack,
            deliver_no_ack: delivered.consume_no_ack,
            get: delivered.get_ack,
            get_no_ack: delivered.get_no_ack,
            get_empty: delivered.get_empty,
            deliver_get: delivered.all(),
            redeliver: delivered.redelivered,
            ack: delivered.acknowledged,
        }
    }
}
