//! The binary formats that nodes exchange or store, and the interface between a log and its state
//! machine. The settings of TLS are here too, because the configuration and the cluster share no
//! other crate. So is [`Backoff`], which the cluster and the state machines both use.
//!
//! This crate only encodes and decodes: it does no IO and has no async code. Stored formats may
//! gain fields, but existing fields never change.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod backoff;
pub mod buffer;
#[cfg(feature = "grpc")]
mod grpc;
mod id;
pub mod machine;
mod message_number;
pub mod record;
pub mod tls;
pub mod version;

pub use self::backoff::Backoff;
pub use self::message_number::MessageNumber;

pub use id::{GroupId, NodeId};

/// The Raft group that replicates the cluster's metadata to every node.
pub const METADATA_GROUP: GroupId = GroupId(1);

/// Generated from `schema/transport.proto`: connections between nodes, snapshot transfers,
/// operators' requests, and the stored state of replicas.
#[cfg(feature = "grpc")]
#[expect(
    clippy::missing_errors_doc,
    reason = "tonic generates the client's methods"
)]
pub mod transport {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        unused_qualifications,
        reason = "generated code"
    )]
    include!(concat!(env!("OUT_DIR"), "/warren.transport.rs"));
}

/// Generated from `schema/queue.proto`: the less frequent commands and replies of a queue's state
/// machine.
pub mod queue {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        reason = "generated code"
    )]
    include!(concat!(env!("OUT_DIR"), "/warren.queue.rs"));
}

/// Generated from `schema/group.proto`: the messages with which nodes compare the terms and applied
/// indexes of their dormant replicas (those without a running actor), their disks' health, and
/// their clocks.
pub mod group {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        reason = "generated code"
    )]
    include!(concat!(env!("OUT_DIR"), "/warren.group.rs"));
}

/// Generated from `schema/node.proto`: other messages between nodes.
pub mod node {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        reason = "generated code"
    )]
    include!(concat!(env!("OUT_DIR"), "/warren.node.rs"));

    impl OpenGrant {
        /// The value of `node` for a read lease on the metadata that any node may hold. No node has
        /// this id.
        pub const ANY_NODE: crate::NodeId = crate::NodeId::NONE;
    }
}

/// Generated from `schema/backup.proto`: the records of a backup.
pub mod backup {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        reason = "generated code"
    )]
    include!(concat!(env!("OUT_DIR"), "/warren.backup.rs"));

    impl Part {
        /// The number of messages in this part of a backup, counting each message in a bundle of
        /// stream messages.
        pub fn message_count(&self) -> u64 {
            self.messages
                .iter()
                .map(|message| {
                    message
                        .state
                        .as_ref()
                        .map_or(1, |state| state.message_count())
                })
                .map(u64::from)
                .sum()
        }
    }

    /// Names the queue for the operator.
    impl std::fmt::Display for Queue {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            let what = match self.role() {
                Role::Stream => "stream",
                Role::Queue => "queue",
                Role::Delays => "delayed exchange",
                Role::History => "history exchange",
                Role::Store => "store",
            };
            write!(f, "{what} '{}' in vhost '{}'", self.name, self.vhost)
        }
    }
}
