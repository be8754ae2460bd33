//! What a session knows of the permissions that only its user's backend can give, and which
//! questions it asks.
//!
//! A question without a grant is *awaited*, and its answer is kept until the step that needs it is
//! done. So a step ends even if it has more questions than there is room for grants. An outdated
//! grant is *refreshed* while it stays in use. One that has long been unused is awaited again, by a
//! publisher only briefly. A refusal revokes a grant. A backend that fails does not renew it, but
//! it stays in use for a grace.

use std::collections::{BTreeMap, VecDeque};

use rustc_hash::FxHashMap;
use warren_machines::auth::{Denial, Question};
use warren_machines::metadata::Access;

use super::Effect;

/// Room for about 1,000 routing keys.
const GRANT_BYTES_MAX: usize = 128 << 10;
/// Room for the routing keys that fit into a frame of the default size. Further questions of a step
/// are refused.
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// The memory of an entry in addition to its key.
const ENTRY_BYTES: usize = 80;
/// For awaited questions and for refreshes each, so that one client takes only a part of its
/// backend's connections.
const IN_FLIGHT_MAX: usize = 4;

/// For this long after a failure, a publisher with a grant does not wait for the backend at all.
const OUTAGE_MS: u64 = 10_000;

/// A question for the backend of the session's user.
#[derive(Debug)]
pub struct Asking {
    pub question: Question,
    pub purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A step waits for the answer.
    Step,
    /// The same, but the shell gives up early, because the client has an old grant to go on with. A
    /// refresh gets the answer all the same.
    Brief,
    Refresh,
    /// See `review.rs`. Nobody waits for it, and there may be one for each client of a fleet.
    Review,
}

#[derive(Default)]
pub(super) struct Grants {
    /// By encoded question.
    grants: FxHashMap<Box<[u8]>, Grant>,
    pub(super) grant_bytes: usize,
    pub(super) ttl_ms: u64,
    /// When the backend has failed, unless it has answered since.
    failed_ms: Option<u64>,
    /// For each awaited question; `None` until it is answered.
    answers: BTreeMap<Box<[u8]>, Option<Result<(), Denial>>>,
    pub(super) answer_bytes: usize,
    awaited: Lane,
    refreshes: Lane,
    /// Buffer for the encoded question, to save allocations.
    key: Vec<u8>,
}

struct Grant {
    /// When the backend has last said yes, and when it has done that or has failed.
    allowed_ms: u64,
    answered_ms: u64,
    is_refreshing: bool,
}

#[derive(Default)]
struct Lane {
    unasked: VecDeque<Question>,
    in_flight: usize,
}

impl Grants {
    /// Whether an awaited question has no answer yet.
    #[inline]
    pub(super) fn is_awaiting(&self) -> bool {
        self.awaited.in_flight > 0
    }

    pub(super) fn has(&mut self, question: Question<&str>) -> bool {
        encode(question, &mut self.key);
        self.grants.contains_key(&self.key[..])
    }

    /// `None`: the question is awaited.
    pub(super) fn decide(
        &mut self,
        question: Question<&str>,
        (now_ms, grace_ms): (u64, u64),
        out: &mut Vec<Effect>,
    ) -> Option<Result<(), Denial>> {
        encode(question, &mut self.key);
        if let Some(answer) = self.answers.get(&self.key[..]) {
            return answer.clone();
        }
        if self
            .grants
            .get(&self.key[..])
            .is_some_and(|grant| now_ms - grant.allowed_ms > 2 * self.ttl_ms + grace_ms)
        {
            self.revoke(question);
        }
        if let Some(grant) = self.grants.get_mut(&self.key[..]) {
            let age_ms = now_ms - grant.answered_ms;
            if age_ms < self.ttl_ms || grant.is_refreshing {
                return Some(Ok(()));
            }
            let is_recent = age_ms / 2 < self.ttl_ms;
            if is_recent || is_publish(&question) {
                grant.is_refreshing = true;
                self.refreshes
                    .unasked
                    .push_back(question.map(ToString::to_string));
                self.ask(out);
                if is_recent
                    || self
                        .failed_ms
                        .is_some_and(|failed_ms| now_ms - failed_ms < OUTAGE_MS)
                {
                    return Some(Ok(()));
                }
            }
        }
        if self.answer_bytes >= ANSWER_BYTES_MAX {
            return Some(Err(Denial::Refused(
                "the client needs too many permissions at once".into(),
            )));
        }
        self.answer_bytes += 2 * (ENTRY_BYTES + self.key.len());
        self.answers.insert(self.key[..].into(), None);
        self.awaited
            .unasked
            .push_back(question.map(ToString::to_string));
        self.ask(out);
        None
    }

    /// Records an answer that may be used for `ttl_ms`. Returns whether it was awaited.
    pub(super) fn on_answer(
        &mut self,
        Asking { question, purpose }: Asking,
        (mut answer, ttl_ms): (Result<(), Denial>, u64),
        now_ms: u64,
        out: &mut Vec<Effect>,
    ) -> bool {
        let is_awaited = purpose != Purpose::Refresh;
        if is_awaited && matches!(answer, Err(Denial::Failed(_))) {
            // Otherwise each of them could take the backend's whole time limit.
            for unasked in std::mem::take(&mut self.awaited.unasked) {
                let is_granted = self.has(unasked.map(String::as_str));
                let answer = if is_granted {
                    Ok(())
                } else {
                    Err(Denial::Failed("it was not asked".into()))
                };
                self.answers.insert(self.key[..].into(), Some(answer));
            }
        }
        self.ttl_ms = ttl_ms;
        self.failed_ms = matches!(answer, Err(Denial::Failed(_))).then_some(now_ms);
        encode(question.map(String::as_str), &mut self.key);
        let new = Grant {
            allowed_ms: now_ms,
            answered_ms: now_ms,
            is_refreshing: false,
        };
        let bytes = ENTRY_BYTES + self.key.len();
        match (&answer, self.grants.get_mut(&self.key[..])) {
            (Ok(()), Some(grant)) => *grant = new,
            (Err(Denial::Failed(_)), Some(grant)) => {
                (*grant, answer) = (
                    Grant {
                        allowed_ms: grant.allowed_ms,
                        ..new
                    },
                    Ok(()),
                )
            }
            (Err(_), Some(_)) => self.revoke(question.map(String::as_str)),
            (Ok(()), None) if is_awaited => {
                if self.grant_bytes >= GRANT_BYTES_MAX {
                    self.forget_grants();
                }
                self.grants.insert(self.key[..].into(), new);
                self.grant_bytes += bytes;
            }
            (_, None) => {}
        }
        if is_awaited {
            self.answers.insert(self.key[..].into(), Some(answer));
            self.awaited.in_flight -= 1;
        } else {
            // A step that still waits for other answers must not go on with a grant that is
            // revoked.
            if let (Err(Denial::Refused(_) | Denial::Disclosed(_)), Some(Some(kept))) =
                (&answer, self.answers.get_mut(&self.key[..]))
            {
                *kept = answer;
            }
            self.refreshes.in_flight -= 1;
        }
        self.ask(out);
        is_awaited
    }

    pub(super) fn revoke(&mut self, question: Question<&str>) {
        encode(question, &mut self.key);
        self.grant_bytes -= self
            .grants
            .remove(&self.key[..])
            .map_or(0, |_| ENTRY_BYTES + self.key.len());
    }

    pub(super) fn forget_grants(&mut self) {
        (self.grants, self.grant_bytes, self.refreshes.unasked) = Default::default();
    }

    /// Forgets the answers, unless a step still waits.
    #[inline]
    pub(super) fn end_step(&mut self) {
        if self.answer_bytes > 0 && !self.is_awaiting() {
            (self.answers, self.answer_bytes, self.awaited) = Default::default();
        }
    }

    fn ask(&mut self, out: &mut Vec<Effect>) {
        let mut key = Vec::new();
        for (lane, is_awaited) in [(&mut self.awaited, true), (&mut self.refreshes, false)] {
            while lane.in_flight < IN_FLIGHT_MAX
                && let Some(question) = lane.unasked.pop_front()
            {
                lane.in_flight += 1;
                encode(question.map(String::as_str), &mut key);
                let purpose = match is_awaited {
                    true if is_publish(&question) && self.grants.contains_key(&key[..]) => {
                        Purpose::Brief
                    }
                    true => Purpose::Step,
                    false => Purpose::Refresh,
                };
                out.push(Effect::Ask(Box::new(Asking { question, purpose })));
            }
        }
    }
}

fn is_publish<S>(question: &Question<S>) -> bool {
    matches!(
        question,
        Question::Exchange(Access::Write, _) | Question::Topic(Access::Write, ..)
    )
}

fn encode(question: Question<&str>, key: &mut Vec<u8>) {
    let (kind, access, name, routing_key) = match question {
        // A session has one address and one virtual host.
        Question::Vhost(_) => (0, Access::Read, "", ""),
        Question::Queue(access, name) => (1, access, name, ""),
        Question::Exchange(access, name) => (2, access, name, ""),
        Question::Topic(access, exchange, routing_key) => (3, access, exchange, routing_key),
    };
    key.clear();
    // UTF-8 never has the byte 0xff.
    for part in [
        &[kind, access as u8],
        name.as_bytes(),
        &[0xff],
        routing_key.as_bytes(),
    ] {
        key.extend_from_slice(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL_MS: u64 = 10;
    const GRACE_MS: u64 = 100;

    fn answer(grants: &mut Grants, effect: Effect, answer: Result<(), Denial>, now_ms: u64) {
        let Effect::Ask(asking) = effect else {
            panic!("grants only ask")
        };
        grants.on_answer(*asking, (answer, TTL_MS), now_ms, &mut Vec::new());
    }

    #[test]
    fn a_backend_that_fails_renews_no_grant_beyond_the_grace() {
        let question = Question::Exchange(Access::Write, "a");
        let mut grants = Grants::default();
        let mut asked = Vec::new();
        let last_allowed_ms = (0..1_000).take_while(|&now_ms| {
            let said = if now_ms == 0 {
                Ok(())
            } else {
                Err(Denial::Failed("down".into()))
            };
            grants.decide(question, (now_ms, GRACE_MS), &mut asked);
            asked
                .drain(..)
                .for_each(|effect| answer(&mut grants, effect, said.clone(), now_ms));
            let decision = grants.decide(question, (now_ms, GRACE_MS), &mut asked);
            grants.end_step();
            decision == Some(Ok(()))
        });
        assert_eq!(last_allowed_ms.last(), Some(2 * TTL_MS + GRACE_MS));
    }

    #[test]
    fn a_step_that_waits_loses_a_grant_that_a_refresh_revokes() {
        let question = Question::Exchange(Access::Write, "a");
        let other = Question::Exchange(Access::Write, "b");
        let mut grants = Grants::default();
        let mut asked = Vec::new();
        assert_eq!(grants.decide(question, (0, GRACE_MS), &mut asked), None);
        answer(&mut grants, asked.remove(0), Ok(()), 0);
        grants.end_step();

        // The grant is so old that it is both refreshed and awaited.
        let now_ms = 3 * TTL_MS;
        assert_eq!(
            [question, other].map(|question| grants.decide(
                question,
                (now_ms, GRACE_MS),
                &mut asked
            )),
            [None, None]
        );
        let refusal = Err(Denial::Refused("no".into()));
        answer(&mut grants, asked.remove(1), Ok(()), now_ms);
        answer(&mut grants, asked.remove(0), refusal.clone(), now_ms);
        assert_eq!(
            grants.decide(question, (now_ms, GRACE_MS), &mut asked),
            Some(refusal)
        );
    }
}
