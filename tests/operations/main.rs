//! What operators meet on real nodes: damaged stores, full disks, wrong configurations, upgrades,
//! backups, bridges, TLS, logins and their own commands.
//!
//! Each test runs its own cluster (`warren_tests::cluster`). Use `--nocapture` to see its progress.

#![expect(clippy::print_stdout, reason = "each case says what it did")]

mod addresses;
mod alarms;
mod amqp10_options;
mod audit;
mod backup;
mod bounds;
mod bridges;
mod client_errors;
mod counts;
mod crashes;
mod damage;
mod defaults;
mod dev;
mod diagnostics;
mod events;
mod features;
mod forming;
mod http_logins;
mod http_rules;
mod migration;
mod oauth2;
mod operators;
mod pauses;
mod policies;
mod recovery;
mod redundancy;
mod refusals;
mod renewals;
mod repair;
mod selections;
mod sick_disks;
mod slow_disks;
mod starts;
mod tls;
mod tls_settings;
mod upgrades;
