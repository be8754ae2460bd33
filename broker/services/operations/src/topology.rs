//! Virtual hosts, exchanges, bindings, policies and parameters.

pub mod forecast;
pub mod listings;
pub mod policy_effect;
pub mod settings;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}
