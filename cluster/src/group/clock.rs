//! A group's time: the timestamps of its entries, by which its deadlines are measured.
//!
//! It never goes back, and it advances no faster than real time while anything depends on it. Three
//! clocks are involved:
//!
//! ```text
//! the node's clock ── + offset ──▶ the cluster time ─ - lag ──▶ the group's time
//! never jumps                      of a majority of nodes
//! ```
//!
//! - **Usually the lag is 0.** A new leader then takes the cluster time, so the time without a
//!   leader counts.
//! - **While the nodes agree on no time,** a leader cannot know how much has passed since the last
//!   entry. It continues from that entry's timestamp, by elapsed time.
//! - **When they agree again,** the group's time does not jump, because the deadlines that were set
//!   meanwhile would come early. The difference becomes the lag. The group's owner records it in
//!   the log for the next leader, and [ends it](GroupClock::without_lag) when the machine has
//!   nothing that a jump would harm.
//! - **If the cluster time itself jumps forward,** that is a lag too. An idle group has not
//!   recorded it, so the nodes remember the [`Correction`], and a leader adds it to the lag of a
//!   group whose last entry is older.
//! - **If the group's time is ahead,** it runs one part in [`SLEW_DIVISOR`] slower until the
//!   cluster time has caught up. So deadlines still expire after a clock was a year ahead, or was
//!   set back.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use warren_proto::group::{ClockOpinion, Correction};

/// While the group's time is ahead, it runs slower: by 1 ms in every `SLEW_DIVISOR` ms.
const SLEW_DIVISOR: u64 = 100;

/// For how long after a [`Correction`]'s date a leader may still have used the time from before the
/// jump. The date moves on while a node is seen to use that time, but this news comes with the
/// nodes' periodic queries for each other's time, possibly through a third node.
pub const CORRECTION_NEWS_DELAY_MS: u64 = 15_000;

/// How far the cluster's time is ahead of this node's clock, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockOffset {
    /// A majority of the nodes agrees on this offset.
    Agreed(i64),
    /// No majority has agreed on a time since this node started.
    Disputed {
        /// The offset of the clock that is furthest behind, which may be this node's.
        slowest_clock_offset_ms: i64,
    },
}

/// A node's [`ClockOffset`], for all its groups. Clones share the state. The default is an agreed
/// offset of 0.
#[derive(Clone, Debug, Default)]
pub struct SharedClockOffset(Arc<AtomicClockOffset>);

/// A [`ClockOffset`] and a [`Correction`], as atomics that any thread can read without a lock.
#[derive(Debug, Default)]
struct AtomicClockOffset {
    offset_ms: AtomicI64,
    /// Whether no majority has agreed on a time yet. Once this is false, it stays false.
    is_disputed: AtomicBool,
    corrected_at_ms: AtomicU64,
    corrected_by_ms: AtomicU64,
}

impl SharedClockOffset {
    /// The offset of a node that has not compared its clock with any other yet.
    pub fn disputed() -> Self {
        Self(Arc::new(AtomicClockOffset {
            is_disputed: AtomicBool::new(true),
            ..AtomicClockOffset::default()
        }))
    }

    /// The present offset.
    pub fn get(&self) -> ClockOffset {
        // The flag is read first and written last, so that a disputed offset is never taken for an
        // agreed one.
        let is_disputed = self.0.is_disputed.load(Ordering::Acquire);
        let offset_ms = self.0.offset_ms.load(Ordering::Acquire);
        if is_disputed {
            ClockOffset::Disputed {
                slowest_clock_offset_ms: offset_ms,
            }
        } else {
            ClockOffset::Agreed(offset_ms)
        }
    }

    /// The latest forward jump of the cluster time. A caller that has first called
    /// [`SharedClockOffset::get`] gets a correction that is at least as recent as that offset.
    pub fn correction(&self) -> Correction {
        let at_ms = self.0.corrected_at_ms.load(Ordering::Acquire);
        let by_ms = self.0.corrected_by_ms.load(Ordering::Relaxed);
        Correction { at_ms, by_ms }
    }

    /// Returns this node's offset to the cluster time, and the latest forward jump of that time, as
    /// the message that the node sends to its peers.
    pub fn report_for_peers(&self) -> ClockOpinion {
        let agreed_offset_ms = match self.get() {
            ClockOffset::Agreed(offset_ms) => Some(offset_ms),
            ClockOffset::Disputed { .. } => None,
        };
        ClockOpinion {
            agreed_offset_ms,
            correction: Some(self.correction()),
        }
    }

    /// Records a forward jump of the cluster time. Call this before setting the offset that has
    /// caused the jump. Calls must not overlap.
    pub fn set_correction(&self, correction: Correction) {
        let Correction { at_ms, by_ms } = correction;
        self.0.corrected_by_ms.store(by_ms, Ordering::Relaxed);
        self.0.corrected_at_ms.store(at_ms, Ordering::Release);
    }

    /// Converts `time_ms`, a past reading of the cluster time, to what it would have been
    /// if the latest forward jump of that time had already happened.
    ///
    /// The result may be too late, which only delays a deadline: the size of the jump is the sum of
    /// all jumps, and some nodes follow a jump before its date.
    pub fn apply_correction_ms(&self, time_ms: u64) -> u64 {
        let Correction { at_ms, by_ms } = self.correction();
        // Until then, a leader may have used the earlier time. Its timestamps need not show that:
        // it continues from those of the leader before it, who may have followed the jump.
        let all_followed_at_ms = at_ms.saturating_add(CORRECTION_NEWS_DELAY_MS);
        if time_ms >= all_followed_at_ms {
            return time_ms;
        }
        time_ms.saturating_add(by_ms).min(all_followed_at_ms)
    }

    /// Sets the offset. Once a majority has agreed on an offset, a disputed one is ignored. Two
    /// threads must not call this at the same time.
    pub fn set(&self, offset: ClockOffset) {
        match (offset, self.get()) {
            (ClockOffset::Agreed(offset_ms), _) => {
                self.0.offset_ms.store(offset_ms, Ordering::Release);
                self.0.is_disputed.store(false, Ordering::Release);
            }
            (
                ClockOffset::Disputed {
                    slowest_clock_offset_ms,
                },
                ClockOffset::Disputed { .. },
            ) => {
                self.0
                    .offset_ms
                    .store(slowest_clock_offset_ms, Ordering::Relaxed);
            }
            (ClockOffset::Disputed { .. }, ClockOffset::Agreed(_)) => {}
        }
    }
}

/// The time of a group on the node that leads it. That time is the sum of the node's clock,
/// `node_clock_offset_ms`, and [`GroupClock::ahead_ms`].
#[derive(Clone, Copy, prost::Message)]
pub(super) struct GroupClock {
    /// The node's clock at the last reading, in milliseconds.
    #[prost(uint64, tag = 1)]
    last_read_at_ms: u64,
    /// How far the group's clock is ahead of the time that it follows, in units of
    /// 1/[`SLEW_DIVISOR`] ms. The clock runs slightly slow (slews) until this is 0.
    #[prost(uint64, tag = 2)]
    ahead_slew_units: u64,
    /// What the group adds to the node's clock: the offset to the time that the nodes agree on,
    /// minus the group's lag behind that time.
    #[prost(sint64, tag = 3)]
    node_clock_offset_ms: i64,
}

impl GroupClock {
    /// Starts the clock of a new leader, whose node's clock shows `now_ms`.
    ///
    /// `last_entry_time_ms` is the timestamp of the last entry, or 0 if there is none. `lag_ms` is
    /// the lag that the log has recorded for that entry.
    pub(super) fn start(
        now_ms: u64,
        offset: ClockOffset,
        last_entry_time_ms: u64,
        lag_ms: Option<u64>,
    ) -> Self {
        let offset_to_last_entry_ms = last_entry_time_ms
            .cast_signed()
            .saturating_sub(now_ms.cast_signed());
        let node_clock_offset_ms = match (offset, lag_ms) {
            (ClockOffset::Agreed(offset_ms), Some(lag_ms)) => {
                offset_ms.saturating_sub_unsigned(lag_ms)
            }
            // A new group starts with the node clock that is furthest behind. An empty group can
            // jump forward later, whereas a clock that is ahead takes long to slew back.
            (
                ClockOffset::Disputed {
                    slowest_clock_offset_ms,
                },
                _,
            ) if last_entry_time_ms == 0 => slowest_clock_offset_ms,
            (ClockOffset::Disputed { .. }, _) | (ClockOffset::Agreed(_), None) => {
                offset_to_last_entry_ms
            }
        };
        let ahead_ms = offset_to_last_entry_ms
            .saturating_sub(node_clock_offset_ms)
            .max(0)
            .unsigned_abs();
        Self {
            last_read_at_ms: now_ms,
            ahead_slew_units: ahead_ms.saturating_mul(SLEW_DIVISOR),
            node_clock_offset_ms,
        }
    }

    /// Returns this clock, advanced to the node's time `now_ms`. No change of `offset` makes it
    /// jump.
    pub(super) fn advanced_to(mut self, now_ms: u64, offset: ClockOffset) -> Self {
        match now_ms.checked_sub(self.last_read_at_ms) {
            Some(passed_ms) => {
                self.ahead_slew_units = self.ahead_slew_units.saturating_sub(passed_ms)
            }
            None => self.move_ahead_by(self.last_read_at_ms - now_ms),
        }
        self.last_read_at_ms = now_ms;

        // If the cluster time has fallen behind the group's time, slewing removes the difference.
        if let ClockOffset::Agreed(offset_ms) = offset
            && offset_ms < self.node_clock_offset_ms
        {
            self.move_ahead_by(self.node_clock_offset_ms.abs_diff(offset_ms));
            self.node_clock_offset_ms = offset_ms;
        }
        self
    }

    /// Puts the group's clock `time_ms` further ahead of the time that it follows. It then runs
    /// slightly slow until that lead is gone.
    fn move_ahead_by(&mut self, amount_ms: u64) {
        let units = amount_ms.saturating_mul(SLEW_DIVISOR);
        self.ahead_slew_units = self.ahead_slew_units.saturating_add(units);
    }

    /// How far the group's time lags behind the cluster time; `None` while the nodes agree on none.
    pub(super) fn lag_ms(self, offset: ClockOffset) -> Option<u64> {
        let ClockOffset::Agreed(offset_ms) = offset else {
            return None;
        };
        let lag_ms = offset_ms.saturating_sub(self.node_clock_offset_ms);
        Some(lag_ms.max(0).unsigned_abs())
    }

    /// Returns this clock after a jump to the cluster time, if there is one and the group is behind
    /// it.
    pub(super) fn without_lag(mut self, offset: ClockOffset) -> Self {
        let lag_ms = self.lag_ms(offset).unwrap_or(0);
        self.node_clock_offset_ms = self.node_clock_offset_ms.saturating_add_unsigned(lag_ms);
        self.ahead_slew_units = self
            .ahead_slew_units
            .saturating_sub(lag_ms.saturating_mul(SLEW_DIVISOR));
        self
    }

    /// Whether the group's clock shows exactly the time that the nodes agree on, with no lag and no
    /// lead.
    pub(super) fn shows_cluster_time(self, offset: ClockOffset) -> bool {
        self.ahead_slew_units == 0 && offset == ClockOffset::Agreed(self.node_clock_offset_ms)
    }

    /// How far the group is ahead of the time that it follows, in milliseconds.
    pub(super) fn ahead_ms(self) -> u64 {
        self.ahead_slew_units.div_ceil(SLEW_DIVISOR)
    }

    /// Converts the group time `time_ms` to a time on the node's clock.
    pub(super) fn local_time_ms(self, time_ms: u64) -> u64 {
        let wait_ms = time_ms.saturating_sub(self.time_ms());
        let slewed_wait_ms = wait_ms
            .saturating_mul(SLEW_DIVISOR)
            .div_ceil(SLEW_DIVISOR - 1);
        let slewed_ms = self.last_read_at_ms.saturating_add(slewed_wait_ms);

        // The group's time runs slow only while it is ahead. So it reaches `time_ms` no later than
        // the time that it follows.
        let unslewed_ms = time_ms.saturating_sub_signed(self.node_clock_offset_ms);
        slewed_ms.min(unslewed_ms.max(self.last_read_at_ms))
    }

    /// The group's time at the last reading of the node's clock, in milliseconds.
    pub(super) fn time_ms(self) -> u64 {
        self.last_read_at_ms
            .saturating_add(self.ahead_ms())
            .saturating_add_signed(self.node_clock_offset_ms)
    }
}
