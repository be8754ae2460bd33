//! The machine of a dormant replica, in as little memory as is worth the time.

use std::sync::Arc;

use bytes::Bytes;

use super::AnyMachine;

/// A machine that needs more memory than this stays as it is: packing it would save little, and
/// hold up its thread.
const PACKED_MEMORY_MAX: usize = 16 << 10;

/// A machine that nothing is applied to. A clone is cheap.
#[derive(Clone, Debug)]
pub enum Parked {
    /// The counters that belong to this replica, and then the snapshot.
    Packed(Arc<[u8]>),
    Whole(Arc<AnyMachine>),
}

impl Parked {
    pub fn new(machine: AnyMachine) -> Self {
        // The statistics of unsettled messages are not in a snapshot.
        if machine.memory() > PACKED_MEMORY_MAX || machine.contents().unacked > 0 {
            return Self::Whole(Arc::new(machine));
        }
        let counters = (machine.base().initial_totals, machine.base().local_totals);
        let mut bytes = postcard::to_allocvec(&counters).expect("it writes to memory");
        machine
            .snapshot()
            .iter()
            .for_each(|chunk| bytes.extend_from_slice(chunk));
        Self::Packed(bytes.into())
    }

    /// The machine as it was. `empty` makes a new one for the same queue.
    pub fn unpack(self, empty: impl FnOnce() -> AnyMachine) -> Arc<AnyMachine> {
        let bytes = match self {
            Self::Packed(bytes) => bytes,
            Self::Whole(machine) => return machine,
        };
        let (counters, snapshot) =
            postcard::take_from_bytes(&bytes).expect("this process has packed it");
        let mut machine = empty()
            .restored(&[Bytes::copy_from_slice(snapshot)])
            .expect("this process has packed it");
        let base = machine.base_mut();
        (base.initial_totals, base.local_totals) = counters;
        Arc::new(machine)
    }
}
