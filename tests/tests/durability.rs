//! Confirmed messages must survive while nodes are killed, frozen, left without a quorum or misconfigured under load.
//!
//! Each test runs its own cluster (`warren_tests::cluster`). Use `--nocapture` to see its progress.

#![expect(clippy::print_stdout, reason = "each case says what it did")]

#[path = "durability/addresses.rs"]
mod addresses;
#[path = "durability/alarms.rs"]
mod alarms;
#[path = "durability/bounds.rs"]
mod bounds;
#[path = "durability/consumers.rs"]
mod consumers;
#[path = "durability/crashes.rs"]
mod crashes;
#[path = "durability/damage.rs"]
mod damage;
#[path = "durability/dead_letters.rs"]
mod dead_letters;
#[path = "durability/delays.rs"]
mod delays;
#[path = "durability/drill.rs"]
mod drill;
#[path = "durability/features.rs"]
mod features;
#[path = "durability/kills.rs"]
mod kills;
#[path = "durability/load.rs"]
mod load;
#[path = "durability/members.rs"]
mod members;
#[path = "durability/minority.rs"]
mod minority;
#[path = "durability/nodes.rs"]
mod nodes;
#[path = "durability/operators.rs"]
mod operators;
#[path = "durability/policies.rs"]
mod policies;
#[path = "durability/recovery.rs"]
mod recovery;
#[path = "durability/refusals.rs"]
mod refusals;
#[path = "durability/starts.rs"]
mod starts;
#[path = "durability/streams.rs"]
mod streams;
#[path = "durability/tls.rs"]
mod tls;
#[path = "durability/transactions.rs"]
mod transactions;
#[path = "durability/upgrades.rs"]
mod upgrades;
