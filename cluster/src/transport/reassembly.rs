//! Reassembles payloads that were sent in fragments: long envelopes, and the parts of snapshots.
//!
//! Each fragment says how many bytes of its payload still follow. The first fragment thus gives the
//! total length, which is checked before anything is allocated.

use bytes::Bytes;
use warren_proto::transport as wire;

use super::{Envelope, MailboxKind, OrderedFlow, PAYLOAD_LEN_MAX};

/// A fragment is empty, does not continue the previous one, or announces too long a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a long payload arrived in inconsistent fragments")]
pub(super) struct InvalidFragment;

/// The fragments of one payload that have arrived so far.
pub(super) struct PartialPayload {
    bytes: Vec<u8>,
    /// The number of bytes that are still to come.
    remaining_bytes: u64,
}

impl PartialPayload {
    /// Begins a payload with its first fragment, after which `missing_len` more bytes follow.
    /// Fails if the fragment is empty or the total exceeds [`PAYLOAD_LEN_MAX`].
    pub(super) fn from_first_fragment(
        fragment: &[u8],
        remaining_bytes: u64,
    ) -> Result<Self, InvalidFragment> {
        let total_len = remaining_bytes.saturating_add(fragment.len() as u64);
        if fragment.is_empty() || total_len > PAYLOAD_LEN_MAX as u64 {
            return Err(InvalidFragment);
        }

        let mut bytes = Vec::with_capacity(total_len as usize);
        bytes.extend_from_slice(fragment);
        Ok(Self {
            bytes,
            remaining_bytes,
        })
    }

    /// Appends the next fragment, after which `missing_len` more bytes follow. Fails if the
    /// fragment is empty or its lengths contradict those of the previous one.
    pub(super) fn append(
        &mut self,
        fragment: &[u8],
        missing_len: u64,
    ) -> Result<(), InvalidFragment> {
        let expected_missing_len = self.remaining_bytes.checked_sub(fragment.len() as u64);
        if fragment.is_empty() || expected_missing_len != Some(missing_len) {
            return Err(InvalidFragment);
        }

        self.bytes.extend_from_slice(fragment);
        self.remaining_bytes = missing_len;
        Ok(())
    }

    pub(super) fn is_complete(&self) -> bool {
        self.remaining_bytes == 0
    }

    /// Returns the payload, which must be complete.
    pub(super) fn into_bytes(self) -> Bytes {
        assert!(self.is_complete(), "only a complete payload is passed on");
        Bytes::from(self.bytes)
    }
}

/// Reassembles the envelopes of one incoming stream. At most one is incomplete at a time.
#[derive(Default)]
pub(super) struct Reassembler {
    partial_envelope: Option<PartialEnvelope>,
}

/// An envelope whose last fragment has not arrived yet.
struct PartialEnvelope {
    port: MailboxKind,
    to: u64,
    payload: PartialPayload,
}

impl Reassembler {
    /// Adds a fragment. Returns the envelope once it is complete.
    ///
    /// The envelope's payload is always a copy. A slice would keep the whole receive buffer
    /// allocated for as long as a log entry is cached, and the stream would need a new buffer for
    /// the next batch, which costs more than the copy.
    pub(super) fn push(
        &mut self,
        fragment: wire::Envelope,
    ) -> Result<Option<Envelope>, InvalidFragment> {
        let port = MailboxKind(fragment.port);
        let to = fragment.to;

        // Short envelopes for other mailboxes can overtake, and arrive whole between two fragments.
        let is_last = fragment.rest == 0;
        if is_last && !self.is_reassembling(OrderedFlow::of(port, to)) {
            let payload = Bytes::copy_from_slice(&fragment.payload);
            return Ok(Some(Envelope { port, to, payload }));
        }

        let Some(partial) = &mut self.partial_envelope else {
            let payload = PartialPayload::from_first_fragment(&fragment.payload, fragment.rest)?;
            self.partial_envelope = Some(PartialEnvelope { port, to, payload });
            return Ok(None);
        };
        if partial.port != port || partial.to != to {
            return Err(InvalidFragment);
        }
        partial.payload.append(&fragment.payload, fragment.rest)?;
        if !is_last {
            return Ok(None);
        }

        let partial = self
            .partial_envelope
            .take()
            .expect("a fragment was just appended");
        let payload = partial.payload.into_bytes();
        Ok(Some(Envelope { port, to, payload }))
    }

    /// Whether an envelope of this flow is incomplete.
    fn is_reassembling(&self, flow: OrderedFlow) -> bool {
        self.partial_envelope
            .as_ref()
            .is_some_and(|partial| OrderedFlow::of(partial.port, partial.to) == flow)
    }
}
