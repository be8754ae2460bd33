//! Reading on the replica of the session's own node, which need not lead.
//!
//! A replica has applied only committed entries, so it delivers what the leader would, up to where
//! it is. A follower learns of commits late, so a reader that has caught up with it goes on at the
//! leader. So does one whose next entry cannot be read here. The session also goes there by itself
//! if nothing comes, so this state may be lost at any time.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_machines::base::Effect;
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::queue::{LocalReadEnded, Resync, ResyncConsumer};

use super::{Key, Reader, Readers, StreamLog, unsolicited_reply};

/// A reader with a smaller backlog, in messages, begins at the leader.
const BACKLOG_MIN: u64 = 8;
/// How long a request waits until this replica has applied its consumer's start. By then the
/// session has given up.
pub(super) const WAIT_MS: u64 = 2_000;

/// Whether a replica serves a reader as the leader, or as the replica of the reader's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Leader,
    Local,
    /// The session was told to go to the leader. Credit that it has sent before must not begin the
    /// read again.
    Ended,
}

/// Each consumer's latest request that has not been applied.
#[derive(Default)]
pub(super) struct Waiting(BTreeMap<Key, Request>);

/// One consumer's part of a [`Resync`].
struct Request {
    asked: ResyncConsumer,
    number: u64,
    expires_ms: u64,
}

impl Waiting {
    pub(super) fn add(&mut self, request: &Resync, now_ms: u64) {
        for asked in &request.local {
            let key = (request.session(), asked.consumer);
            let credit_only = asked.credit_only
                && self
                    .0
                    .get(&key)
                    .is_none_or(|earlier| earlier.asked.credit_only);
            let asked = ResyncConsumer {
                credit_only,
                ..*asked
            };
            self.0.insert(
                key,
                Request {
                    asked,
                    number: request.number,
                    expires_ms: now_ms + WAIT_MS,
                },
            );
        }
    }
}

impl Readers {
    /// Applies the waiting requests whose consumers this replica knows, and refuses new readers
    /// without a backlog here.
    pub(super) fn admit_local(
        &mut self,
        log: &impl StreamLog,
        now_ms: u64,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) {
        let Some(mut waiting) = self.waiting.take() else {
            return;
        };
        waiting.0.retain(
            |key,
             Request {
                 asked,
                 number,
                 expires_ms,
             }| {
                if !self.readers.contains_key(key)
                    && asked.offset > log.stream().next().checked_sub(BACKLOG_MIN)
                {
                    deliver(ended(*key), Bytes::new());
                    return false;
                }
                !self.grant((key.0, *number), asked, Mode::Local, log.machine())
                    && now_ms < *expires_ms
            },
        );
        self.waiting = Some(waiting);
        self.forget_detached(log.machine());
    }
}

impl Reader {
    /// Sends the session to the leader, if it reads locally.
    pub(super) fn end_local_read(&mut self, deliver: &mut impl FnMut(Effect, Bytes)) {
        if self.mode == Mode::Local {
            tracing::debug!(
                consumer = self.key.1,
                offset = self.position,
                "a local reader goes on at the leader"
            );
            self.mode = Mode::Ended;
            deliver(ended(self.key), Bytes::new());
        }
    }
}

fn ended((session, consumer): Key) -> Effect {
    unsolicited_reply(
        session,
        ReplyKind::LocalReadEnded(LocalReadEnded { consumer }),
    )
}
