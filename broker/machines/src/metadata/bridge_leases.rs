//! Which node runs each bridge (a shovel or a federation link). The nodes decide; the machine only
//! orders their leases.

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

/// An operation on a bridge's lease, or one that needs the lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseStep {
    /// Makes this incarnation the holder, in a new epoch.
    Take(NodeIncarnation),
    /// Leaves the lease without a holder, in a new epoch.
    Release,
    /// Deletes the lease, because the bridge was removed and nothing is left to clean up.
    Forget,
    /// Stores a shovel's checkpoint and its substitute queue, if this parameter has them. Deletes
    /// the shovel if it has no more messages to move.
    Record(Box<Parameter>),
}
