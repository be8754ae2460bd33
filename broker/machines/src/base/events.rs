//! Builds replies, and converts effects to the events that a session receives.

use bytes::Bytes;
use warren_proto::queue;
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::record::{Delivery, Events, SessionId};

use super::{Effect, LogRef};

impl Effect {
    /// The reply to the command `seq` of a session.
    #[inline]
    pub(crate) fn reply(session: SessionId, seq: u64, kind: ReplyKind) -> Self {
        Self::Reply {
            session,
            seq,
            reply: queue::Reply { kind: Some(kind) },
        }
    }

    /// Builds a *notice*: a reply that answers no command, and so has the sequence number 0.
    pub(crate) fn notice(session: SessionId, kind: ReplyKind) -> Self {
        Self::reply(session, 0, kind)
    }

    /// The notice that more messages are ready than a consumer's share of its channel's prefetch
    /// limit lets through.
    pub(crate) fn backlog_notice(session: SessionId, consumer: u32) -> Self {
        Self::notice(session, ReplyKind::MoreWaits(queue::MoreWaits { consumer }))
    }

    /// The answer to a request that the leader handles without a log entry (a *read*). If `stats`
    /// is `None`, the session has to repeat the request as a command.
    pub fn read_answer(
        session: SessionId,
        read: &queue::Read,
        stats: Option<queue::Stats>,
    ) -> Self {
        let number = read.number;
        Self::notice(
            session,
            ReplyKind::Read(queue::ReadAnswer { number, stats }),
        )
    }

    /// The session that receives the effect; `None` for effects that concern the node or the
    /// metadata.
    #[inline]
    pub fn recipient_session(&self) -> Option<SessionId> {
        match self {
            Self::Applied { session, .. }
            | Self::Refused { session, .. }
            | Self::Reply { session, .. }
            | Self::Deliver { session, .. }
            | Self::SequenceGap { session, .. }
            | Self::ConsumerTimedOut { session, .. } => Some(*session),
            Self::SessionEnded { .. }
            | Self::QueueDeleted
            | Self::FanOut(_)
            | Self::CallForDriver { .. } => None,
        }
    }

    /// Where the delivered message is in the log; `None` if the effect delivers none.
    #[inline]
    pub fn log_ref(&self) -> Option<LogRef> {
        match self {
            Self::Deliver { log_ref, .. } => Some(*log_ref),
            _ => None,
        }
    }

    /// Adds the effect to `events`, the message that goes to the effect's session. For a delivery,
    /// `payload` is the publish payload at [`Effect::log_ref`].
    #[inline]
    pub fn add_to_events(self, events: &mut Events, payload: Bytes) {
        match self {
            Self::Applied {
                last_applied_seq, ..
            } => events.last_applied_seq = events.last_applied_seq.max(last_applied_seq),
            Self::Refused { range, .. } => events.refused_publishes.push(range),
            Self::Reply { seq, reply, .. } => events.replies.push((seq, reply)),
            Self::ConsumerTimedOut { consumer, .. } => {
                let kind = Some(ReplyKind::ConsumerTimedOut(queue::ConsumerTimedOut {
                    consumer,
                }));
                events.replies.push((0, queue::Reply { kind }));
            }
            Self::SequenceGap { expected_seq, .. } => {
                events.last_applied_seq =
                    events.last_applied_seq.max(expected_seq.saturating_sub(1));
            }
            Self::Deliver {
                consumer,
                delivery_id,
                get_seq: get_seq_or_previous_offset,
                number,
                is_redelivered,
                is_early,
                acquired_count,
                failed_count,
                consumer_annotations,
                ..
            } => events.deliveries.push(Delivery {
                consumer,
                delivery_id,
                number,
                get_seq_or_previous_offset,
                redelivered: is_redelivered,
                is_early,
                earlier_delivery_count: acquired_count,
                failed_delivery_count: failed_count,
                numbering_id: events.numbering_id,
                payload: consumer_annotations
                    .and_then(|modified| modified.annotate_payload(&payload))
                    .unwrap_or(payload),
            }),
            Self::SessionEnded { .. }
            | Self::QueueDeleted
            | Self::FanOut(_)
            | Self::CallForDriver { .. } => {}
        }
    }
}
