//! The nodes: their status, health, settings, logs and processes.

use warren_api::Handlers;

use crate::Broker;

pub mod about;
pub mod certificates;
pub mod deprecated;
pub mod diagnostics;
pub mod environment;
pub mod facts;
pub mod health;
pub mod listeners;
pub mod listing;
pub mod log_level;
pub mod log_line;
pub mod logs;
pub mod memory;
pub mod overview;
pub mod process;
pub mod report;
pub mod settings;
pub mod status;

pub use about::cluster_name;
pub(crate) use process::check_started;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    about::register(handlers, broker);
    certificates::register(handlers, broker);
    deprecated::register(handlers, broker);
    diagnostics::register(handlers, broker);
    environment::register(handlers, broker);
    facts::register(handlers, broker);
    health::register(handlers, broker);
    listeners::register(handlers, broker);
    listing::register(handlers, broker);
    logs::register(handlers, broker);
    memory::register(handlers, broker);
    overview::register(handlers, broker);
    process::register(handlers, broker);
    report::register(handlers, broker);
    settings::register(handlers, broker);
    status::register(handlers, broker);
}
