//! An entry of which some parts are lost in every copy. It takes the place of the damaged one, as an internal entry.
//!
//! ```text
//! payload = 03 version:u16 count:u32 (start:u32 end:u32)*count original      little-endian
//! ```
//!
//! `original` is the machine's payload, with zeros in the listed holes. Replicas that apply such an entry must all have the
//! same one, so only one of them makes it. One that had applied the whole entry only reads from it.

use std::ops::Range;

use bytes::{Buf as _, BufMut as _};

use crate::group::log_loss::INTERNAL_VERSION;
use crate::group::{ENTRY_HEADER_LEN, decode_entry, machine_payload};
use crate::log::LogEntry;
use crate::log::bodies::Remains;
use crate::machine::Machine;

const TAG: u8 = 3;

/// What an entry gives to the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::group) struct Content<'a> {
    pub(in crate::group) version: u16,
    pub(in crate::group) time_ms: u64,
    pub(in crate::group) payload: &'a [u8],
    /// The ranges of `payload` that are lost.
    pub(in crate::group) holes: Vec<Range<usize>>,
}

impl<'a> Content<'a> {
    /// Decodes the data of a normal entry, whole or partial. `None` for an empty entry.
    pub(in crate::group) fn of(data: &'a [u8]) -> Option<Self> {
        let (version, time_ms, payload) = decode_entry(data)?;
        let partial = |mut rest: &'a [u8]| {
            let version = rest.try_get_u16_le().ok()?;
            let mut next = || rest.try_get_u32_le().ok().map(|number| number as usize);
            let holes = (0..next()?).map(|_| Some(next()?..next()?)).collect::<Option<_>>()?;
            Some(Self { version, time_ms, payload: rest, holes })
        };
        let partial = payload.strip_prefix(&[TAG]).filter(|_| version == INTERNAL_VERSION).and_then(partial);
        Some(partial.unwrap_or_else(|| Self { version, time_ms, payload, holes: Vec::new() }))
    }
}

pub(super) fn is_partial(entry: &LogEntry) -> bool {
    Content::of(&entry.data).is_some_and(|content| !content.holes.is_empty())
}

/// The partial entry for these remains. `None` unless the entry's header is intact and `machine` takes the rest.
pub(super) fn of(Remains { entry, holes }: &Remains, machine: &impl Machine) -> Option<LogEntry> {
    let (mut payload, (version, time_ms, _)) = (machine_payload(entry)?.to_vec(), decode_entry(&entry.data)?);
    let mut data = Vec::new();
    data.put_u16_le(INTERNAL_VERSION);
    data.put_u64_le(time_ms);
    data.put_u8(TAG);
    data.put_u16_le(version);
    data.put_u32_le(holes.len() as u32);
    for hole in holes {
        let hole = hole.start.checked_sub(ENTRY_HEADER_LEN)?..hole.end.checked_sub(ENTRY_HEADER_LEN)?;
        payload.get_mut(hole.clone())?.fill(0);
        data.put_u32_le(hole.start as u32);
        data.put_u32_le(hole.end as u32);
    }
    data.extend(payload);
    let is_taken = Content::of(&data).is_some_and(|content| machine.takes_partial(content.payload, &content.holes));
    is_taken.then(|| LogEntry { data: data.into(), ..*entry })
}
