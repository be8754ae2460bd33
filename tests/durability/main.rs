//! Confirmed messages must survive while nodes are killed, frozen or left without a quorum under
//! load.
//!
//! Each test runs its own cluster (`warren_tests::cluster`). Use `--nocapture` to see its progress.

#![expect(clippy::print_stdout, reason = "each case says what it did")]

mod amqp10;
mod broadcasts;
mod consumers;
mod dead_letters;
mod delays;
mod dormancy;
mod drill;
mod kills;
mod liveness;
mod members;
mod minority;
mod mqtt;
mod nodes;
mod releases;
mod stomp;
mod stream_protocol;
mod streams;
mod transactions;
