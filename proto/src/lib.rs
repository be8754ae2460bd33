//! The binary formats that nodes exchange or store.
//!
//! This crate only encodes and decodes: it does no IO and has no async code. Stored formats may gain fields, but
//! existing fields never change.

pub mod buffer;
pub mod record;

/// Generated from `schema/transport.proto`: links between nodes, snapshot transfers, operators' calls, the state of
/// replicas.
pub mod transport {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        unused_qualifications,
        reason = "generated code"
    )]
    tonic::include_proto!("warren.transport");
}

/// Generated from `schema/queue.proto`: the less frequent commands and replies of a queue's state machine.
pub mod queue {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        reason = "generated code"
    )]
    tonic::include_proto!("warren.queue");
}

/// Generated from `schema/node.proto`: other messages between nodes.
pub mod node {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        unreachable_pub,
        reason = "generated code"
    )]
    tonic::include_proto!("warren.node");
}
