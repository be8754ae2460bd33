//! Runtime parameters, and the checkpoint that a shovel keeps in its parameter.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use warren_model::name::VhostName;
use warren_proto::{GroupId, version};

use crate::auth::BridgeOwner;

/// A runtime parameter, whose value the state machine does not interpret. It is a global parameter
/// if vhost and component are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameter {
    /// The vhost to which the parameter belongs; empty for a global parameter.
    pub vhost: VhostName,
    /// What the parameter configures, such as `shovel`; empty for a global parameter.
    pub component: String,
    /// The parameter's name, which is unique within its vhost and component.
    pub name: String,
    /// The parameter's value, as JSON text.
    pub value: String,
    /// For a shovel or a federation upstream: the user whose permissions limit what it may do with
    /// this cluster's queues and exchanges; `None`: no limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<BridgeOwner>,
    /// Whether the shovel or upstream was restored from a backup. It then does not run until it is
    /// restarted or set again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// For a shovel: its progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<ShovelCheckpoint>,
    /// For a shovel whose user may not declare the shovel's queue: the name of that queue, and the
    /// name of the server-named queue that is used instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub substitute: Option<Box<(String, String)>>,
}

/// A parameter's vhost, component and name.
pub(super) type ParameterKey = (VhostName, String, String);

impl Parameter {
    pub(super) fn key(&self) -> ParameterKey {
        (
            self.vhost.clone(),
            self.component.clone(),
            self.name.clone(),
        )
    }

    /// Whether the parameter belongs to the cluster, and not to a vhost.
    pub(super) fn is_global(&self) -> bool {
        self.vhost.is_empty() && self.component.is_empty()
    }

    /// Whether this is a shovel whose checkpoint has [`Landmarks`], the messages by which the
    /// shovel recognizes a remote stream.
    pub(super) fn has_landmarks(&self) -> bool {
        self.checkpoint
            .is_some_and(|checkpoint| !checkpoint.landmarks.is_empty())
    }

    /// The checkpoint from which the shovel resumes if its definition becomes `value`. If `value`
    /// differs from this parameter's value, the shovel was edited, so the count of the messages
    /// that remain to be moved is dropped.
    pub(super) fn checkpoint_for_definition(&self, value: &str) -> Option<ShovelCheckpoint> {
        let mut checkpoint = self.checkpoint?;
        if self.value != value {
            checkpoint.remaining = None;
        }
        Some(checkpoint)
    }
}

/// A shovel's progress, from which the next node that runs it resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShovelCheckpoint {
    /// The number of messages to move before the shovel deletes itself; `None`: no limit.
    pub remaining: Option<u64>,
    /// The next offset to read, if the source is a stream.
    pub offset: Option<u64>,
    /// The stream to which `offset` refers, if the source is a stream.
    pub stream: Option<StreamStart>,
    /// The messages by which the shovel recognizes its source stream. Empty unless that stream is
    /// on another broker.
    #[serde(default, skip_serializing_if = "Landmarks::is_empty")]
    pub landmarks: Landmarks,
}

impl ShovelCheckpoint {
    /// The part of this checkpoint that a cluster with this format version can store.
    pub fn storable_in(mut self, format_version: u16) -> Self {
        if format_version < version::STREAM_LANDMARKS {
            self.landmarks = Landmarks::default();
        }
        self
    }
}

/// The messages by which a shovel tells the remote stream that it has been reading from a stream
/// that was recreated under the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Landmarks {
    /// The oldest message that the stream had when the shovel last connected.
    pub first: Option<Landmark>,
    /// The message at [`ShovelCheckpoint::offset`], or the one before it.
    pub latest: Option<Landmark>,
}

/// A message that a shovel has seen in its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Landmark {
    /// The message's offset in the stream.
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
    pub group: Option<GroupId>,
    /// When the shovel began to read the stream, in seconds since 1970.
    pub time_s: u64,
    /// The [`numbering_epoch`](warren_proto::record::numbering_epoch) of a local stream, to which
    /// the checkpoint's offset belongs; `None` for epoch 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numbering_epoch: Option<NonZeroU64>,
}

impl Landmarks {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
