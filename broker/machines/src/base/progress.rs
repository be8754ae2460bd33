//! The facts that show whether a queue's messages get done, for operators.
//!
//! A client *finishes* a message if it settles it for good: by an acknowledgement, or by a rejection
//! without requeue. A *worker* is a consumer, or a session that holds messages from basic.get. It is
//! *silent* while it holds messages and settles none. A *job* is a silence that ends with a finished
//! message, so its length does not depend on how many messages the worker has prefetched.
//!
//! No behaviour of a machine depends on these facts, and snapshots leave them out, so they can
//! differ between replicas. They are points in time and not ages: they stay true while a queue is
//! idle.

use serde::{Deserialize, Serialize};
use warren_proto::MessageNumber;
use warren_proto::record::SessionId;

/// The longest job is remembered for at least this long.
const JOB_WINDOW_MS: u64 = 3_600_000;
/// A message counts as looping once it has come back this often. That is half of a quorum queue's
/// default delivery limit.
const LOOP_DELIVERIES_MIN: u32 = 10;
/// A looping message that has not come back for this long gives way to one with fewer deliveries.
const LOOP_PRECEDENCE_MS: u64 = 10_000;

/// How a queue's messages get on. Times are in milliseconds since 1970. A time is `None` if there is
/// no such event, and also if it is unknown: the queue's counts tell which.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueProgress {
    /// When the oldest ready message has arrived. Only the log knows that, so the machine leaves it
    /// to its replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_ready_at_ms: Option<u64>,
    /// When the message that has been held for longest was delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_held_at_ms: Option<u64>,
    /// When the oldest dead letter that is still on its way has died.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_dead_letter_at_ms: Option<u64>,
    /// When a client has last finished a message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_finished_at_ms: Option<u64>,
    /// The earliest [`SilentWorker::since_ms`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker_silent_since_ms: Option<u64>,
    /// The message in the queue that has come back most often of late, if that is often.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub looping: Option<LoopingMessage>,
    /// How many messages this replica has seen finished.
    pub finished_count: u64,
    /// The length of the longest recent job.
    pub longest_job_ms: u64,
    /// Whether a client has ever used basic.get on the queue.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_polled: bool,
    /// Whether a ready message has a time to live.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_expiring_messages: bool,
    /// Whether messages are ready and the queue itself hands out none, as at a rate limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_holding_back: bool,
    /// Whether the queue has consumers, and none of them has credit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_credit: bool,
    /// Whether the oldest dead letter is a message that an operator moves.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_moving: bool,
    /// Whether a pending move waits to be tried again, because its target is full or missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_failing_move: bool,
}

impl QueueProgress {
    /// Converts all times to another clock.
    pub fn convert_times(&mut self, convert: impl Fn(u64) -> u64) {
        let times = [
            self.oldest_ready_at_ms.as_mut(),
            self.oldest_held_at_ms.as_mut(),
            self.oldest_dead_letter_at_ms.as_mut(),
            self.last_finished_at_ms.as_mut(),
            self.worker_silent_since_ms.as_mut(),
            self.looping
                .as_mut()
                .map(|looping| &mut looping.ready_at_ms),
        ];
        for time_ms in times.into_iter().flatten() {
            *time_ms = convert(*time_ms);
        }
    }
}

/// A message that clients return again and again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoopingMessage {
    /// The message's number in its queue.
    pub number: MessageNumber,
    /// How often the message was delivered and has come back.
    pub delivery_count: u32,
    /// When it has last become ready again, or will after its retry delay.
    pub ready_at_ms: u64,
}

/// A silent worker that may hang, because it can take no more messages, holds others up, or has been
/// overtaken by its peers. Only the length of its silence tells whether it does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SilentWorker {
    /// The worker's session.
    pub session: SessionId,
    /// The consumer's tag; `None` for basic.get.
    pub tag: Option<String>,
    /// How many messages the worker holds.
    pub held_count: u64,
    /// When its silence has begun, in milliseconds since 1970.
    pub since_ms: u64,
}

/// The beginning of a consumer's silence. It means nothing while the consumer holds no message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SilenceStart {
    pub(crate) at_ms: u64,
    /// The queue's [`WorkHistory::finished_count`] at that time.
    pub(crate) finished_count: u64,
}

/// What a replica has seen of its clients' work since it started.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WorkHistory {
    pub(crate) finished_count: u64,
    pub(crate) last_finished_at_ms: Option<u64>,
    /// When the current window for the longest job has begun.
    window_start_ms: u64,
    longest_job_ms: u64,
    previous_window_longest_job_ms: u64,
    /// The message that loops most. It may have left the queue since.
    pub(crate) looping: Option<LoopingMessage>,
}

impl WorkHistory {
    /// A silence that begins now.
    #[inline]
    pub(crate) fn start_silence(&self, now_ms: u64) -> SilenceStart {
        SilenceStart {
            at_ms: now_ms,
            finished_count: self.finished_count,
        }
    }

    /// Records that a worker has finished a message, after a silence of `job_ms`.
    #[inline]
    pub(crate) fn record_finished(&mut self, job_ms: u64, now_ms: u64) {
        self.finished_count += 1;
        self.last_finished_at_ms = Some(now_ms);
        if now_ms.saturating_sub(self.window_start_ms) >= JOB_WINDOW_MS {
            self.window_start_ms = now_ms;
            self.previous_window_longest_job_ms = std::mem::take(&mut self.longest_job_ms);
        }
        self.longest_job_ms = self.longest_job_ms.max(job_ms);
    }

    /// The length of the longest job in the current and the previous window.
    pub(crate) fn longest_recent_job_ms(&self) -> u64 {
        self.longest_job_ms.max(self.previous_window_longest_job_ms)
    }

    /// Records that a message has come back, and may be looping.
    pub(crate) fn record_return(&mut self, returned: LoopingMessage, now_ms: u64) {
        if returned.delivery_count < LOOP_DELIVERIES_MIN {
            return;
        }
        let has_precedence = |known: LoopingMessage| {
            known.delivery_count >= returned.delivery_count
                && now_ms.saturating_sub(known.ready_at_ms) < LOOP_PRECEDENCE_MS
        };
        if !self.looping.is_some_and(has_precedence) {
            self.looping = Some(returned);
        }
    }
}
