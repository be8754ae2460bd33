//! LEGACY: this file goes. Import these from where they are defined.

pub(crate) use super::lookup::queue;
pub use super::replicas::{replicas, replicas_of};
