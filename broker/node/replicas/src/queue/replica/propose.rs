//! Collects waiting batches into log entries, and decides when the leader proposes the next one.
//!
//! While the leader has a preview, the batches of consumers join the next entry as soon as they
//! arrive. Their order and their time are fixed from then on, so the preview can apply them before
//! the entry is proposed.
//!
//! Nobody waits for the commit of settlements and gets whose deliveries leave early. They are
//! collected for an interval, because a round of Raft for each would take most of the processor
//! time.
//!
//! Nor does anybody wait for an acknowledgement while no message is ready. It is deferred, and
//! rides with the next publish. A session that begins to wait for it says so with one more command.

use bytes::Bytes;
use warren_cluster::group::{ProposeError, Role};
use warren_directory::metrics::METRICS;
use warren_machines::base::AllowedCommands;
use warren_machines::client::PACED_BATCHES_MAX;
use warren_proto::queue::ClockLag;
use warren_proto::record::{Command, only_acknowledges, only_settles, system};
use warren_proto::version;

use super::QueueReplica;

/// While fewer entries than this are uncommitted, the leader proposes the next one at once.
const ENTRIES_AT_ONCE: u64 = 2;
/// The interval between proposals while [`ENTRIES_AT_ONCE`] or more entries are uncommitted. So the
/// slower the disks are, the more entries are in flight, and each sync writes all that have arrived
/// since the previous sync.
const PROPOSE_INTERVAL_MS: u64 = 2;
/// Acknowledgements whose deliveries leave early are collected for this long. The lease grows with
/// it, and so does the number of messages that a leader's crash can mark as redelivered.
const COLLECT_MS: u64 = 10;
/// They are not collected beyond this many batches, so that a session has room for more while those
/// are committed.
const COLLECTED_BATCHES_MAX: usize = PACED_BATCHES_MAX / 3;
/// An acknowledgement is deferred for this long, or until the Raft tick after that.
const DEFERRED_MS: u64 = 75;
/// None is deferred this long before a deadline of the machine, which may be its consumer's
/// timeout.
const DEADLINE_MARGIN_MS: u64 = 500;
/// Publishes wait while the uncommitted entries have this size.
const UNCOMMITTED_BYTES_MAX: u64 = 8 << 20;

/// A leader's next entry, and when to propose it.
#[derive(Default)]
pub(super) struct Proposals {
    /// The batches of the next entry.
    entry: Vec<Bytes>,
    entry_bytes: usize,
    /// The group's time when the entry got its first batch.
    time_ms: u64,
    /// Whether nothing may be added to the entry: it is a tick, or Raft has refused it.
    is_sealed: bool,
    /// Whether the entry has anything but settlements and requests for deliveries.
    is_awaited: bool,
    /// Whether it has anything but acknowledgements.
    has_requests: bool,
    /// When this leader last proposed an entry.
    proposed_ms: u64,
    /// Since when the waiting acknowledgements are deferred.
    deferred_ms: Option<u64>,
    /// When to propose the waiting commands, unless a commit or a message comes first.
    pub(super) next_ms: Option<u64>,
}

impl Proposals {
    pub(super) fn has_entry(&self) -> bool {
        !self.entry.is_empty()
    }

    fn is_due(&self, interval_ms: u64, now_ms: u64) -> bool {
        now_ms.abs_diff(self.proposed_ms) >= interval_ms
    }
}

impl QueueReplica {
    /// Whether commands wait that are not in the log yet.
    pub(super) fn has_unproposed(&self) -> bool {
        !self.pending.is_empty() || self.proposals.has_entry()
    }

    pub(super) fn propose(&mut self, now_ms: u64) {
        self.proposals.next_ms = None;
        if self.role != Role::Leader || self.must_step_down() || self.defers(now_ms) {
            return;
        }
        if self.has_news_of_lag(now_ms) {
            self.pending.push(system(&Command::Tick));
        }
        while self.has_unproposed() {
            let may_propose = self.may_propose(now_ms);
            self.fill_entry(may_propose, now_ms);
            let can_wait = self.can_wait();
            let interval_ms = self.interval_ms();
            let proposals = &mut self.proposals;
            let is_due = (may_propose && !can_wait)
                || proposals.is_sealed
                || proposals.is_due(interval_ms, now_ms);
            if !proposals.has_entry() || !is_due {
                break;
            }
            match self.shell.propose_at(&proposals.entry, proposals.time_ms) {
                Ok(()) => {
                    self.credit
                        .proposed(&proposals.entry, self.shell.status().last_index);
                    *proposals = Proposals {
                        proposed_ms: now_ms,
                        ..Proposals::default()
                    };
                }
                // After `NotLeader`, the next poll reports the new role. The batches are then
                // dropped, and their sessions resend them to the next leader.
                Err(ProposeError::Full | ProposeError::NotLeader) => {
                    proposals.is_sealed = true;
                    break;
                }
            }
        }
        self.proposals.next_ms = if !self.has_unproposed() {
            None
        } else if self.may_propose(now_ms) && !self.can_wait() {
            Some(now_ms + self.pending.throttle_ms())
        } else {
            // Once the interval is over, the next commit or the return of a peer triggers the next
            // proposal.
            let interval_ms = self.interval_ms();
            (!self.proposals.is_due(interval_ms, now_ms))
                .then_some(self.proposals.proposed_ms + interval_ms)
        };
    }

    /// Proposes the next entry at once, however many are uncommitted.
    pub(super) fn propose_now(&mut self, now_ms: u64) {
        self.fill_entry(true, now_ms);
        self.proposals.is_sealed |= self.proposals.has_entry();
        self.propose(now_ms);
    }

    /// Proposes the deferred acknowledgements at once. Returns the index of the last entry, if
    /// there were any.
    pub(super) fn end_deferral(&mut self, now_ms: u64) -> Option<u64> {
        self.proposals.deferred_ms?;
        self.propose_now(now_ms);
        Some(self.shell.status().last_index)
    }

    /// Whether the waiting commands are acknowledgements that can wait for the next entry. A
    /// federation link waits for the credit that they give.
    fn defers(&mut self, now_ms: u64) -> bool {
        let is_drained = || match &self.preview {
            Some(preview) => preview.backlog() == 0,
            None => self.shell.core().in_flight() == 0 && self.machine().backlog() == 0,
        };
        let can_wait = !self.proposals.has_entry()
            && self.pending.has_only_acknowledgements()
            && self.demand.is_empty()
            && is_drained();
        let deadline_ms = can_wait.then(|| self.machine().next_deadline()).flatten();
        let is_far = |deadline_ms| {
            self.shell.core_mut().local_time_ms(deadline_ms, now_ms) > now_ms + DEADLINE_MARGIN_MS
        };
        can_wait
            && deadline_ms.is_none_or(is_far)
            && now_ms.abs_diff(*self.proposals.deferred_ms.get_or_insert(now_ms)) < DEFERRED_MS
    }

    /// Whether an entry with all waiting commands may be proposed now.
    fn may_propose(&self, now_ms: u64) -> bool {
        self.shell.core().in_flight() < ENTRIES_AT_ONCE
            || (self.proposals.is_due(PROPOSE_INTERVAL_MS, now_ms) && self.has_room_in_log())
    }

    /// Whether no client waits for the commit of the next entry.
    fn can_wait(&self) -> bool {
        !(self.proposals.is_awaited || self.proposals.is_sealed)
            && self.proposals.entry.len() < COLLECTED_BATCHES_MAX
            && self.pending.is_empty()
            && self
                .preview
                .as_ref()
                .is_some_and(|preview| preview.has_lease_left(self.machine().expect()))
    }

    fn interval_ms(&self) -> u64 {
        let is_unwatched = !self.proposals.has_requests && self.demand.is_empty();
        if is_unwatched && self.can_wait() {
            COLLECT_MS
        } else {
            PROPOSE_INTERVAL_MS
        }
    }

    fn has_room_in_log(&self) -> bool {
        self.shell.core().uncommitted_bytes() < UNCOMMITTED_BYTES_MAX
    }

    /// Moves waiting batches into the next entry.
    fn fill_entry(&mut self, may_propose: bool, now_ms: u64) {
        let has_preview = self.preview.is_some();
        if self.proposals.is_sealed || self.pending.is_empty() || !(may_propose || has_preview) {
            return;
        }
        let time_ms = self.group_time_ms(now_ms);
        let machine = self.shell.core().machine();
        let next_entry = machine.next_entry(time_ms, &|| self.pending.reads_ready_messages());
        let bytes_max = next_entry.bytes_max;
        if next_entry.commands != AllowedCommands::All {
            if self.shell.core().in_flight() == 0 && !self.proposals.has_entry() {
                let mut batches = vec![system(&Command::Tick)];
                if next_entry.commands == AllowedCommands::TickAndCalls {
                    batches.extend(self.pending.take_urgent(bytes_max));
                }
                self.add_to_entry(batches, now_ms);
            }
            return;
        }
        let all_fit = self.proposals.entry_bytes + self.pending.bytes() <= bytes_max
            && self.has_room_in_log();
        let batches = if may_propose || all_fit {
            let is_throttled = machine.base().throttles_publishes();
            if is_throttled {
                METRICS.throttled_proposals.inc();
            }
            self.pending.take(bytes_max, is_throttled.then_some(now_ms))
        } else {
            self.pending.take_urgent(bytes_max)
        };
        self.add_to_entry(batches, now_ms);
    }

    /// The time that an entry would get now. `now_ms` is this node's clock.
    pub fn group_time_ms(&mut self, now_ms: u64) -> u64 {
        self.shell.core_mut().next_meta(now_ms).time_ms
    }

    /// Whether an idle leader knows the lag of the group's time, and the log has another. Without
    /// an entry, the next leader could not count the time since the last one.
    fn has_news_of_lag(&mut self, now_ms: u64) -> bool {
        let is_idle = !self.has_unproposed() && self.shell.core().in_flight() == 0;
        if !is_idle || self.machine().base().ended || !self.can_record_lag() {
            return false;
        }
        let lag_ms = self.shell.core_mut().clock_lag_ms(now_ms);
        lag_ms.is_some() && lag_ms != self.machine().base().clock_lag.lag_ms()
    }

    fn can_record_lag(&self) -> bool {
        self.io
            .versions
            .agreed()
            .max(self.machine().base().stamp().version)
            >= version::CLOCK_LAG
    }

    /// Ends the lag of the group's time if that is harmless. Returns the command with which the
    /// next entry has to begin, if the log has another lag. That entry must not have a batch yet.
    fn update_clock_lag(&mut self, now_ms: u64) -> Option<Bytes> {
        let core = self.shell.core_mut();
        let mut lag_ms = core.clock_lag_ms(now_ms);
        let recorded_ms = core.machine().base().clock_lag.lag_ms();
        let follows_correction = core.unlogged_correction_ms() > 0;
        if lag_ms > Some(0) && core.in_flight() == 0 && core.machine().may_skip_time() {
            core.end_clock_lag();
            lag_ms = Some(0);
        }
        let has_news = lag_ms != recorded_ms || follows_correction;
        if !has_news || !self.can_record_lag() {
            return None;
        }
        Some(system(&Command::ClockLag(ClockLag {
            lag_ms,
            follows_correction,
        })))
    }

    fn add_to_entry(&mut self, mut batches: Vec<Bytes>, now_ms: u64) {
        if !batches.is_empty()
            && !self.proposals.has_entry()
            && let Some(lag) = self.update_clock_lag(now_ms)
        {
            batches.insert(0, lag);
        }
        let Some((first, others)) = batches.split_first() else {
            return;
        };
        let proposals = &mut self.proposals;
        let preview = &mut self.preview;
        assert!(!proposals.is_sealed, "nothing is added to a sealed entry");
        let mut to_add = &batches[..];
        if !proposals.has_entry() {
            let meta = self.shell.core_mut().next_meta(now_ms);
            proposals.time_ms = meta.time_ms;
            // The preview needs to know whether the entry has nothing but a tick.
            proposals.is_sealed = others.is_empty() && *first == system(&Command::Tick);
            if let Some(preview) = preview {
                preview.open_entry(
                    &meta,
                    &if proposals.is_sealed {
                        first.clone()
                    } else {
                        Bytes::new()
                    },
                );
            }
            to_add = if proposals.is_sealed { others } else { to_add };
        }
        if let Some(preview) = preview {
            to_add.iter().for_each(|batch| preview.add(batch));
        }
        proposals.is_awaited |= !batches.iter().all(|batch| only_settles(batch));
        proposals.has_requests |= !batches.iter().all(|batch| only_acknowledges(batch));
        proposals.entry_bytes += batches.iter().map(Bytes::len).sum::<usize>();
        proposals.entry.extend(batches);
    }
}
