//! Which node runs each bridge, and how far a shovel has come. The nodes decide; the machine only
//! orders their leases.

use serde::{Deserialize, Serialize};

use super::edit::Edit;
use super::{Catalog, NodeIncarnation, Parameter};

/// The right to run a bridge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeLease {
    /// Grows with each change of the holder. 0: the bridge has no lease.
    pub epoch: u64,
    pub holder: Option<NodeIncarnation>,
}

/// What a shovel's next holder goes on from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The messages to move before the shovel deletes itself.
    pub remaining: Option<u64>,
    /// The next offset to read, if the source is a stream.
    pub offset: Option<u64>,
    pub stream: Option<StreamStart>,
    /// Empty unless the source is another broker's stream.
    #[serde(default, skip_serializing_if = "Landmarks::is_empty")]
    pub landmarks: Landmarks,
}

/// The messages by which a shovel tells its remote stream from a new one with the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Landmarks {
    /// The oldest message that the stream had when the shovel last connected.
    pub first: Option<Landmark>,
    /// The message at [`Checkpoint::offset`], or the one before it.
    pub latest: Option<Landmark>,
}

/// A message that a shovel has seen in its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Landmark {
    pub offset: u64,
    /// A hash of what the message's publisher has sent.
    pub fingerprint: u64,
}

/// Which stream a shovel reads, and since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamStart {
    /// A hash of the stream's address and the consumer's arguments.
    pub source: u64,
    /// The group id of a local stream.
    pub group: Option<u64>,
    /// Seconds since 1970.
    pub time_s: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseStep {
    Take(NodeIncarnation),
    Release,
    /// The bridge is removed, and nothing is left to clean up.
    Forget,
    /// Stores the parameter's checkpoint and its substitute, if it has them, and deletes it if no
    /// message remains.
    Record(Box<Parameter>),
}

impl Landmarks {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Parameter {
    /// Whether this is a shovel whose checkpoint has [`Landmarks`].
    pub(super) fn has_landmarks(&self) -> bool {
        self.checkpoint
            .is_some_and(|checkpoint| !checkpoint.landmarks.is_empty())
    }

    /// The checkpoint with which the shovel goes on when it has this value. After an edit it counts
    /// anew.
    pub(super) fn checkpoint_for(&self, value: &str) -> Option<Checkpoint> {
        self.checkpoint.map(|known| Checkpoint {
            remaining: known.remaining.filter(|_| self.value == value),
            ..known
        })
    }
}

impl Catalog {
    /// The leases by the numbers of their bridges.
    pub fn bridge_leases(&self) -> impl Iterator<Item = (u64, BridgeLease)> {
        self.bridge_leases
            .iter()
            .map(|(bridge, lease)| (*bridge, *lease))
    }
}

pub(super) fn apply(edit: &mut Edit<'_>, bridge: u64, epoch: u64, step: LeaseStep) {
    let Catalog {
        bridge_leases: leases,
        parameters,
        ..
    } = edit.catalog;
    if leases.get(&bridge).map_or(0, |lease| lease.epoch) != epoch {
        return;
    }
    match step {
        LeaseStep::Take(holder) => drop(leases.insert(
            bridge,
            BridgeLease {
                epoch: edit.id,
                holder: Some(holder),
            },
        )),
        LeaseStep::Release => drop(leases.insert(
            bridge,
            BridgeLease {
                epoch: edit.id,
                holder: None,
            },
        )),
        LeaseStep::Forget => drop(leases.remove(&bridge)),
        LeaseStep::Record(new) => {
            let Some(known) = parameters.get(&new.key()) else {
                return;
            };
            let mut updated = Parameter::clone(known);
            updated.substitute = new.substitute.clone().or(updated.substitute);
            updated.checkpoint = new.checkpoint_for(&known.value).or(known.checkpoint);
            match updated
                .checkpoint
                .and_then(|checkpoint| checkpoint.remaining)
            {
                Some(0) => parameters.remove(&new.key()),
                _ => parameters.insert(new.key(), updated.into()),
            };
        }
    }
}
