//! The leases that say which node runs each bridge (a shovel or a federation link). The nodes
//! themselves decide who takes a lease; the state machine only puts their attempts in order.

use serde::{Deserialize, Serialize};

use super::objects::NodeIncarnation;
use super::parameter::Parameter;

/// A node's right to run a bridge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeLease {
    /// Grows with each change of the holder. 0: the bridge has no lease.
    pub epoch: u64,
    /// The incarnation that runs the bridge; `None` after it has released the lease.
    pub holder: Option<NodeIncarnation>,
}

/// An operation on the lease for a shovel or federation link, or one that only the lease's holder
/// may perform.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseOperation {
    /// Makes this incarnation the holder, in a new epoch.
    Take(NodeIncarnation),
    /// Leaves the lease without a holder, in a new epoch.
    Release,
    /// Deletes the lease, because the bridge was removed and nothing is left to clean up.
    Forget,
    /// Stores the shovel's checkpoint, and the name of the server-named queue that it uses in place
    /// of its configured queue, if this parameter has them. Deletes the shovel if it has no more
    /// messages to move.
    Record(Box<Parameter>),
}
