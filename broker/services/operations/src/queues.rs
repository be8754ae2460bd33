//! Queues and their messages.

pub mod explain;
pub mod hidden;
pub mod listing;
pub mod message_groups;
pub mod removal;
pub mod row;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}
