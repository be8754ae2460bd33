//! LEGACY: this file goes. Import these from where they are defined.

pub use super::replicas::{replicas, replicas_of};
