//! Confirmed messages must survive while nodes are killed, frozen, left without a quorum or
//! misconfigured under load.
//!
//! Each test runs its own cluster (`warren_tests::cluster`). Use `--nocapture` to see its progress.

#![expect(clippy::print_stdout, reason = "each case says what it did")]

mod addresses;
mod alarms;
mod amqp10;
mod amqp10_options;
mod backup;
mod bounds;
mod bridges;
mod broadcasts;
mod consumers;
mod counts;
mod crashes;
mod damage;
mod dead_letters;
mod defaults;
mod delays;
mod diagnostics;
mod dormancy;
mod drill;
mod events;
mod features;
mod http_logins;
mod http_rules;
mod kills;
mod liveness;
mod members;
mod migration;
mod minority;
mod mqtt;
mod nodes;
mod oauth2;
mod operators;
mod policies;
mod recovery;
mod redundancy;
mod refusals;
mod releases;
mod renewals;
mod repair;
mod sick_disks;
mod slow_disks;
mod starts;
mod stomp;
mod stream_protocol;
mod streams;
mod tls;
mod tls_settings;
mod transactions;
mod upgrades;
