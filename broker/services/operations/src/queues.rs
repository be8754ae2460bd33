//! Queues and their messages.

pub mod browse;
pub mod explain;
pub mod hidden;
pub mod listing;
pub mod message_groups;
pub mod peek;
pub mod removal;
pub mod replays;
pub mod row;
pub mod sections;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}
