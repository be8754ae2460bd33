//! `warrenctl migrate`: moves virtual hosts in from a running RabbitMQ, the *source*.
//!
//! The *switch* locks the clients out of the source, copies the messages, and commits. Until then,
//! the clients of this cluster are *relayed* to the source.
//!
//! ```text
//!  command ─ checks ─▶ record in the metadata ◀─ steps ─ shell ◀─▶ Driver
//!                        │                                 ▲
//!                        ▼                                 └─ survey ◀─ source (HTTP), Probe and Copier (AMQP), this cluster
//!                 relays, waiting clients
//! ```
//!
//! | module | decides or does |
//! |---|---|
//! | `commands`, `report` | what an operator asks for, and what the operator is told |
//! | [`driver`] | the next steps of a migration; it does no IO, so the simulation can run it |
//! | `shell`, `survey` | look at both brokers for the driver, and perform its steps |
//! | `source`, `listing`, `export` | the source's HTTP API, and what it answers |
//! | `amqp`, `probe`, `copier` | count and copy the source's messages |
//! | `relay`, `frames` | pass clients on to the source |
//! | `mirror` | copies the definitions |
//! | `transfers`, `findings` | how each queue's messages move, and what a plan warns of |
//!
//! [`warren_machines::metadata::migration`] has the stored record and its stages. A command only
//! checks, changes that record and waits. So the migration goes on if its node or its tool dies,
//! and the command can be repeated.

use std::sync::Arc;

use warren_api::Handlers;

mod amqp;
mod checks;
mod commands;
mod copier;
pub mod driver;
mod export;
mod findings;
mod frames;
mod listing;
mod mirror;
mod probe;
mod relay;
mod report;
mod seal;
mod service;
mod shell;
mod shovel;
mod source;
mod survey;
mod transfers;

pub use self::commands::{ListMigrations, Migrate, MigrationStep};
pub use self::findings::PAUSE_MS_DEFAULT;
pub use self::relay::Relays;
pub use self::report::{MigrationRow, MigrationState, MovedRow};
pub use self::service::Migrations;
pub use self::shell::start;

/// Adds the operations and the query of this crate.
pub fn register(handlers: &mut Handlers, migrations: &Arc<Migrations>) {
    handlers.add::<Migrate>(migrations);
    handlers.add::<ListMigrations>(migrations);
    handlers.add_query::<report::AskProgress>(migrations);
}
