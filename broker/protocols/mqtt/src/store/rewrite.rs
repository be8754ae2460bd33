//! Moves a store's messages to new log entries.
//!
//! An entry stays on the disk as a whole while one of its messages is live, and these may live for
//! ever. So once the entries could be mostly dead, a *sweep* begins: the leader writes each message
//! again, and the old entries are freed.

use super::messages::Kept;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use warren_proto::record::Exit;

use super::{LogRef, Messages, Store, StoreMachine, Summary};
use crate::wire::Rewrite;

/// A sweep begins when the entries are this many times as large as the messages, so it adds a third
/// to the writes at most.
const AMPLIFICATION: u64 = 4;

/// For that, the messages count as larger by this part of their limit, and by this many bytes at
/// least.
const SLACK: u64 = 1 << 10;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sweep {
    /// The size of the entries that have got messages since the last sweep began.
    entry_bytes: u64,
    /// The numbers of the messages that it has yet to move.
    left: Range<u64>,
}

impl StoreMachine {
    /// The first message from this number on that the leader has to write again, and the request
    /// for that.
    pub fn next_rewrite(&self, from: u64) -> Option<(LogRef, Rewrite)> {
        let store = Some(&self.store).filter(|store| !store.sweep.left.is_empty())?;
        let (
            seq,
            &Kept {
                log_ref,
                is_retained,
                ..
            },
        ) = self
            .messages
            .from(from.max(store.sweep.left.start))
            .next()?;
        let rewrite = Rewrite {
            seq,
            index: log_ref.index,
            offset: log_ref.offset,
            is_retained,
        };
        (seq < store.sweep.left.end).then_some((log_ref, rewrite))
    }

    /// Must be called after each entry. Begins a sweep if that is due.
    pub(super) fn count_entry(&mut self, index: u64, len: usize) {
        let is_sweeping = self.next_rewrite(0).is_some();
        let Self {
            store: Store { sweep, limits, .. },
            messages,
            ..
        } = self;
        sweep.entry_bytes += if messages.base.live_entries.is_live(index) {
            len as u64
        } else {
            0
        };
        if !is_sweeping
            && sweep.entry_bytes
                > AMPLIFICATION
                    * (messages.contents().ready_bytes + SLACK.max(limits.bytes / SLACK))
        {
            *sweep = Sweep {
                entry_bytes: 0,
                left: 0..messages.next_number(),
            };
        }
    }
}

impl Messages {
    /// Makes the copy take the place of its original, unless that has gone meanwhile.
    pub(super) fn rewrite(
        &mut self,
        store: &mut Store,
        original: &Rewrite,
        (log_ref, copy): (LogRef, Summary),
    ) {
        store.sweep.left.start = store.sweep.left.start.max(original.seq.saturating_add(1));
        let place = |kept: &Kept| (kept.log_ref.index, kept.log_ref.offset);
        if self.find(original.seq).map(place) == Some((original.index, original.offset)) {
            self.relocate(original.seq, log_ref);
        } else if self.base.salvage_since.is_some() && original.is_retained {
            // A salvage numbers the messages anew, and may never see the original.
            let known = store
                .retained
                .get(&copy.key)
                .map(|known| self.get(known.message));
            if known.map(place) <= Some((original.index, original.offset)) {
                let message = self.keep(log_ref, &copy);
                self.retain(store, 0, message, &copy);
                self.release(message, Exit::Acknowledged);
            }
        }
    }
}
