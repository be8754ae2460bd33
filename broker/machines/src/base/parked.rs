//! Keeps the state machine of a *dormant* replica, which is one without a running actor, in little
//! memory. A small machine is *packed*: it is replaced by the bytes of its snapshot.

use std::sync::Arc;

use bytes::Bytes;

use super::AnyMachine;

/// A machine that needs more memory than this many bytes is not replaced by its encoded snapshot:
/// that would save little, and hold up the thread.
const PACKED_MEMORY_MAX: usize = 16 << 10;

/// The state machine of a dormant replica, which is one without a running actor. No entry is
/// applied to it, and a clone is cheap.
#[derive(Clone, Debug)]
pub enum Parked {
    /// The encoded counters that belong to this replica, followed by the machine's snapshot.
    Packed(Arc<[u8]>),
    /// The machine itself, because it is too large to be encoded, or has unacked messages.
    Whole(Arc<AnyMachine>),
}

impl Parked {
    /// Stores the machine of a replica that becomes dormant. A small machine without unacked
    /// messages is encoded as a snapshot to save memory.
    pub fn new(machine: AnyMachine) -> Self {
        // The statistics of unsettled messages are not in a snapshot.
        if machine.memory() > PACKED_MEMORY_MAX || machine.contents().unacked > 0 {
            return Self::Whole(Arc::new(machine));
        }

        let counters = (machine.base().initial_totals, machine.base().local_totals);
        let mut bytes = postcard::to_allocvec(&counters).expect("it writes to memory");
        for chunk in machine.snapshot() {
            bytes.extend_from_slice(&chunk);
        }
        Self::Packed(bytes.into())
    }

    /// Returns the machine as it was parked. `new_machine` must create an empty machine for the
    /// same queue.
    pub fn unpack(self, new_machine: impl FnOnce() -> AnyMachine) -> Arc<AnyMachine> {
        let bytes = match self {
            Self::Packed(bytes) => bytes,
            Self::Whole(machine) => return machine,
        };
        let ((initial_totals, local_totals), snapshot) =
            postcard::take_from_bytes(&bytes).expect("this process has packed it");
        let mut machine = new_machine()
            .restored(&[Bytes::copy_from_slice(snapshot)])
            .expect("this process has packed it");

        let base = machine.base_mut();
        base.initial_totals = initial_totals;
        base.local_totals = local_totals;
        Arc::new(machine)
    }
}
