//! An entry of which some parts are lost in every copy. It takes the place of the damaged one, as
//! an internal entry.
//!
//! ```text
//! payload = 03 version:u16 count:u32 (start:u32 end:u32)*count original      little-endian
//! ```
//!
//! `original` is the machine's payload, whose bodies may be wrong within the listed holes. Replicas
//! that apply such an entry must all have the same one, so only one of them makes it. One that had
//! applied the whole entry only reads from it.

use std::ops::Range;

use bytes::{Buf as _, BufMut as _};

use crate::group::log_loss::INTERNAL_VERSION;
use crate::group::{decode_entry, machine_payload};
use crate::log::LogEntry;
use crate::log::remains::Remains;

const TAG: u8 = 3;

/// What an entry gives to the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::group) struct Content<'a> {
    pub(in crate::group) version: u16,
    pub(in crate::group) time_ms: u64,
    pub(in crate::group) payload: &'a [u8],
    /// The ranges of `payload` in which the bodies are lost.
    pub(in crate::group) holes: Vec<Range<usize>>,
}

impl<'a> Content<'a> {
    /// Decodes the data of a normal entry, whole or partial. `None` for an empty entry.
    pub(in crate::group) fn of(data: &'a [u8]) -> Option<Self> {
        let (version, time_ms, payload) = decode_entry(data)?;
        let partial = |mut rest: &'a [u8]| {
            let version = rest.try_get_u16_le().ok()?;
            let mut next = || rest.try_get_u32_le().ok().map(|number| number as usize);
            let holes = (0..next()?)
                .map(|_| Some(next()?..next()?))
                .collect::<Option<_>>()?;
            Some(Self {
                version,
                time_ms,
                payload: rest,
                holes,
            })
        };
        let partial = payload
            .strip_prefix(&[TAG])
            .filter(|_| version == INTERNAL_VERSION)
            .and_then(partial);
        Some(partial.unwrap_or_else(|| Self {
            version,
            time_ms,
            payload,
            holes: Vec::new(),
        }))
    }
}

pub(super) fn is_partial(entry: &LogEntry) -> bool {
    Content::of(&entry.data).is_some_and(|content| !content.holes.is_empty())
}

/// The partial entry for these remains, which may be those of a partial entry. `None` for any other
/// internal entry.
pub(super) fn of(Remains { entry, holes }: &Remains) -> Option<LogEntry> {
    let Content {
        version,
        time_ms,
        payload,
        holes: mut lost,
    } = Content::of(&entry.data).filter(|_| machine_payload(entry).is_some())?;
    let start = entry.data.len() - payload.len();
    for hole in holes {
        lost.push(hole.start.checked_sub(start)?..hole.end.checked_sub(start)?);
    }
    let mut data = Vec::new();
    data.put_u16_le(INTERNAL_VERSION);
    data.put_u64_le(time_ms);
    data.put_u8(TAG);
    data.put_u16_le(version);
    data.put_u32_le(lost.len() as u32);
    lost.iter()
        .flat_map(|hole| [hole.start, hole.end])
        .for_each(|bound| data.put_u32_le(bound as u32));
    data.put_slice(payload);
    Some(LogEntry {
        data: data.into(),
        ..*entry
    })
}
