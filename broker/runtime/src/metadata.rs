//! How a node proposes changes to the [metadata machine](warren_core::metadata).

pub mod client;
pub(crate) mod orphans;
#[cfg(test)]
pub(crate) mod tests;
