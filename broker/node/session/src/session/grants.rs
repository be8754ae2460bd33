//! Caches the permissions that only the user's remote backend, such as an LDAP server, can give,
//! and decides when to ask that backend.
//!
//! A *question* asks the backend for one permission. A *grant* is a yes of the backend that the
//! session remembers. A *step* is one action of the client that needs permissions, such as a
//! publish or a declaration.
//!
//! - A question without a grant is *awaited*, and its answer is kept until the step that needs it
//!   is done. So a step ends even if it has more questions than there is room for grants.
//! - A grant that is older than its TTL is *refreshed*, and stays in use meanwhile.
//! - A grant that is older than twice its TTL is awaited again, but by a publisher only briefly.
//! - A refusal revokes a grant. A backend that fails does not renew it, but the grant stays in use
//!   for a grace period.

use std::collections::{BTreeMap, VecDeque};

use rustc_hash::FxHashMap;
use warren_machines::auth::{Denial, Question};
use warren_machines::metadata::Access;

use super::Effect;

/// Maximum bytes of a session's cached permissions. That is room for about 1,000 routing keys.
const GRANT_BYTES_MAX: usize = 128 << 10;
/// Maximum bytes of the backend's answers that are kept for one action of the client, such as a
/// publish. That is room for the routing keys that fit into a frame of the default size. Further
/// permission checks of that action are refused.
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// The estimated bytes of a cached permission or answer, in addition to its key.
const ENTRY_BYTES: usize = 80;
/// How many permission checks that a client waits for may be with the backend at a time, and
/// separately how many background refreshes. So one client takes only a part of its backend's
/// connections.
const IN_FLIGHT_MAX: usize = 4;

/// For this long after a failure of the backend, a publisher with a cached permission does not wait
/// for the backend at all.
const OUTAGE_MS: u64 = 10_000;

/// A permission check to send to the backend of the session's user, with the reason for it.
#[derive(Debug)]
pub struct Asking {
    pub question: Question,
    pub purpose: Purpose,
}

/// Why a session asks its user's backend for a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// An action of the client, such as a declaration, waits for the answer.
    Step,
    /// A publish waits for the answer, but only briefly, because the client can go on with an old
    /// cached permission. A background refresh of that permission still gets the late answer.
    Brief,
    /// A cached permission has outlived its TTL. It stays in use until the answer comes.
    Refresh,
    /// The session's periodic review checks again a permission that is in use. No client waits for
    /// the answer, and every one of a great many clients may have such a check.
    Review,
}

/// Whether the session's user has a permission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Allowed,
    Denied(Denial),
    /// The user's backend has not answered yet.
    Awaited,
}

impl Decision {
    /// A refusal that no backend has given a reason for.
    pub(super) fn refused() -> Self {
        Self::Denied(Denial::Refused(String::new()))
    }
}

/// The answers of the user's backend, and the questions that it has yet to answer.
#[derive(Default)]
pub(super) struct Grants {
    /// The cached permissions, by encoded question.
    grants: FxHashMap<Box<[u8]>, Grant>,
    /// The estimated memory of `grants`.
    pub(super) grant_bytes: usize,
    /// For how long a cached permission may be used without a refresh, according to the backend's
    /// last answer.
    pub(super) ttl_ms: u64,
    /// When the backend has failed, unless it has answered since.
    failed_ms: Option<u64>,
    /// The decision on each permission that the client's current action has had to wait for, by
    /// encoded question.
    answers: BTreeMap<Box<[u8]>, Decision>,
    /// The estimated memory of `answers` and of the awaited questions.
    pub(super) answer_bytes: usize,
    /// The unanswered questions that the client's current action waits for.
    awaited: PendingQuestions,
    /// The unanswered questions that refresh cached permissions in the background.
    refreshes: PendingQuestions,
    /// Buffer for the encoded question, to save allocations.
    key: Vec<u8>,
}

/// A permission that the backend has given, and that the session has cached.
struct Grant {
    /// When the backend has last said yes.
    allowed_ms: u64,
    /// When the backend has last said yes, or has failed to answer.
    answered_ms: u64,
    is_refreshing: bool,
}

impl Grant {
    fn new(now_ms: u64) -> Self {
        Self {
            allowed_ms: now_ms,
            answered_ms: now_ms,
            is_refreshing: false,
        }
    }
}

/// Permission checks without an answer. At most [`IN_FLIGHT_MAX`] of them were sent to the backend,
/// and the others wait here.
#[derive(Default)]
struct PendingQuestions {
    unasked: VecDeque<Question>,
    in_flight: usize,
}

impl PendingQuestions {
    /// Takes the next question that may be sent now, and counts it as in flight.
    fn start_next(&mut self) -> Option<Question> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let question = self.unasked.pop_front()?;
        self.in_flight += 1;
        Some(question)
    }
}

impl Grants {
    /// Whether the client's current action waits for an answer of the backend.
    #[inline]
    pub(super) fn is_awaiting(&self) -> bool {
        self.awaited.in_flight > 0
    }

    /// Whether this permission is in the cache, however long ago the backend has given it.
    pub(super) fn has_grant(&mut self, question: Question<&str>) -> bool {
        encode(question, &mut self.key);
        self.grants.contains_key(&self.key[..])
    }

    /// Decides a permission from the answers kept for the client's current action, or from the
    /// cache. If neither tells, asks the backend and returns `Decision::Awaited`. Questions for the
    /// backend, including refreshes of old cache entries, are added to `effects`.
    pub(super) fn decide(
        &mut self,
        question: Question<&str>,
        now_ms: u64,
        grace_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Decision {
        encode(question, &mut self.key);
        if let Some(decision) = self.answers.get(&self.key[..]) {
            return decision.clone();
        }

        if let Some(grant) = self.grants.get(&self.key[..])
            && now_ms - grant.allowed_ms > 2 * self.ttl_ms + grace_ms
        {
            self.revoke(question);
        }

        if let Some(grant) = self.grants.get_mut(&self.key[..]) {
            let age_ms = now_ms - grant.answered_ms;
            if age_ms < self.ttl_ms || grant.is_refreshing {
                return Decision::Allowed;
            }
            let is_recent = age_ms / 2 < self.ttl_ms;
            if is_recent || is_publish(&question) {
                grant.is_refreshing = true;
                self.refreshes
                    .unasked
                    .push_back(question.map(ToString::to_string));
                self.send_questions(effects);
                if is_recent || self.is_backend_down(now_ms) {
                    return Decision::Allowed;
                }
            }
        }

        if self.answer_bytes >= ANSWER_BYTES_MAX {
            let reason = "the client needs too many permissions at once";
            return Decision::Denied(Denial::Refused(reason.into()));
        }
        // The question is kept twice: in `answers` and in `awaited`.
        self.answer_bytes += 2 * (ENTRY_BYTES + self.key.len());
        self.answers.insert(self.key[..].into(), Decision::Awaited);
        self.awaited
            .unasked
            .push_back(question.map(ToString::to_string));
        self.send_questions(effects);
        Decision::Awaited
    }

    /// Whether the backend's last answer was a failure, less than [`OUTAGE_MS`] ago.
    fn is_backend_down(&self, now_ms: u64) -> bool {
        self.failed_ms
            .is_some_and(|failed_ms| now_ms - failed_ms < OUTAGE_MS)
    }

    /// Records the backend's answer about a permission, which may be used for `ttl_ms`. The next
    /// questions for the backend are added to `effects`.
    pub(super) fn on_answer(
        &mut self,
        asking: &Asking,
        answer: Result<(), Denial>,
        ttl_ms: u64,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let question = asking.question.map(String::as_str);
        let is_awaited = asking.purpose != Purpose::Refresh;
        let has_failed = matches!(answer, Err(Denial::Failed(_)));
        if is_awaited && has_failed {
            self.give_up_unasked();
        }
        self.ttl_ms = ttl_ms;
        self.failed_ms = has_failed.then_some(now_ms);

        encode(question, &mut self.key);
        let decision = match (answer, self.grants.get_mut(&self.key[..])) {
            (Ok(()), Some(grant)) => {
                *grant = Grant::new(now_ms);
                Decision::Allowed
            }
            (Ok(()), None) => {
                // A refresh must not bring back a grant that was revoked or forgotten meanwhile.
                if is_awaited {
                    self.add_grant(question, now_ms);
                }
                Decision::Allowed
            }
            // The grant stays in use, but its grace period keeps running.
            (Err(Denial::Failed(_)), Some(grant)) => {
                grant.answered_ms = now_ms;
                grant.is_refreshing = false;
                Decision::Allowed
            }
            (Err(denial), _) => {
                self.revoke(question);
                Decision::Denied(denial)
            }
        };

        if is_awaited {
            self.answers.insert(self.key[..].into(), decision);
            self.awaited.in_flight -= 1;
        } else {
            // A step that still waits for other answers must not go on with a grant that is
            // revoked.
            if matches!(
                decision,
                Decision::Denied(Denial::Refused(_) | Denial::Disclosed(_))
            ) && let Some(earlier) = self.answers.get_mut(&self.key[..])
                && *earlier != Decision::Awaited
            {
                *earlier = decision;
            }
            self.refreshes.in_flight -= 1;
        }
        self.send_questions(effects);
    }

    /// After a failure of the backend, decides the waiting checks that were not sent yet: one with
    /// a cached permission is allowed, and any other fails. Otherwise each of them could take the
    /// backend's whole time limit.
    fn give_up_unasked(&mut self) {
        for question in std::mem::take(&mut self.awaited.unasked) {
            encode(question.map(String::as_str), &mut self.key);
            let decision = if self.grants.contains_key(&self.key[..]) {
                Decision::Allowed
            } else {
                Decision::Denied(Denial::Failed("it was not asked".into()))
            };
            self.answers.insert(self.key[..].into(), decision);
        }
    }

    /// Caches a permission that is not in the cache yet. If the cache is full, it is cleared first.
    fn add_grant(&mut self, question: Question<&str>, now_ms: u64) {
        if self.grant_bytes >= GRANT_BYTES_MAX {
            self.forget_grants();
        }
        encode(question, &mut self.key);
        self.grants.insert(self.key[..].into(), Grant::new(now_ms));
        self.grant_bytes += ENTRY_BYTES + self.key.len();
    }

    /// Removes a permission from the cache, if it is there.
    pub(super) fn revoke(&mut self, question: Question<&str>) {
        encode(question, &mut self.key);
        let removed = self.grants.remove(&self.key[..]);
        if removed.is_some() {
            self.grant_bytes -= ENTRY_BYTES + self.key.len();
        }
    }

    /// Removes all cached permissions, and the refreshes that were not sent yet.
    pub(super) fn forget_grants(&mut self) {
        self.grants = FxHashMap::default();
        self.grant_bytes = 0;
        self.refreshes.unasked = VecDeque::new();
    }

    /// Forgets the backend's answers that were kept for the client's current action, unless that
    /// action still waits for more.
    #[inline]
    pub(super) fn end_step(&mut self) {
        if self.answer_bytes > 0 && !self.is_awaiting() {
            self.answers = BTreeMap::new();
            self.answer_bytes = 0;
            self.awaited = PendingQuestions::default();
        }
    }

    /// Sends as many of the unasked questions to the backend as may be in flight.
    fn send_questions(&mut self, effects: &mut Vec<Effect>) {
        // This has a buffer of its own, because the callers still need the contents of `self.key`.
        let mut key = Vec::new();
        while let Some(question) = self.awaited.start_next() {
            encode(question.map(String::as_str), &mut key);
            let purpose = if is_publish(&question) && self.grants.contains_key(&key[..]) {
                Purpose::Brief
            } else {
                Purpose::Step
            };
            effects.push(Effect::Ask(Box::new(Asking { question, purpose })));
        }
        while let Some(question) = self.refreshes.start_next() {
            let purpose = Purpose::Refresh;
            effects.push(Effect::Ask(Box::new(Asking { question, purpose })));
        }
    }
}

/// Whether the question is about writing to an exchange.
fn is_publish<S>(question: &Question<S>) -> bool {
    matches!(
        question,
        Question::Exchange(Access::Write, _) | Question::Topic(Access::Write, ..)
    )
}

/// Replaces the contents of `key` with bytes that identify the question within a session.
fn encode(question: Question<&str>, key: &mut Vec<u8>) {
    /// Separates the name from the routing key. UTF-8 never has this byte.
    const SEPARATOR: u8 = 0xff;

    let (kind, access, name, routing_key) = match question {
        // A session has one address and one virtual host.
        Question::Vhost(_) => (0, Access::Read, "", ""),
        Question::Queue(access, name) => (1, access, name, ""),
        Question::Exchange(access, name) => (2, access, name, ""),
        Question::Topic(access, exchange, routing_key) => (3, access, exchange, routing_key),
    };
    key.clear();
    key.extend_from_slice(&[kind, access as u8]);
    key.extend_from_slice(name.as_bytes());
    key.push(SEPARATOR);
    key.extend_from_slice(routing_key.as_bytes());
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
        grants.on_answer(&asking, answer, TTL_MS, now_ms, &mut Vec::new());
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
            grants.decide(question, now_ms, GRACE_MS, &mut asked);
            for effect in asked.drain(..) {
                answer(&mut grants, effect, said.clone(), now_ms);
            }
            let decision = grants.decide(question, now_ms, GRACE_MS, &mut asked);
            grants.end_step();
            decision == Decision::Allowed
        });
        assert_eq!(last_allowed_ms.last(), Some(2 * TTL_MS + GRACE_MS));
    }

    #[test]
    fn a_step_that_waits_loses_a_grant_that_a_refresh_revokes() {
        let question = Question::Exchange(Access::Write, "a");
        let other = Question::Exchange(Access::Write, "b");
        let mut grants = Grants::default();
        let mut asked = Vec::new();
        assert_eq!(
            grants.decide(question, 0, GRACE_MS, &mut asked),
            Decision::Awaited
        );
        answer(&mut grants, asked.remove(0), Ok(()), 0);
        grants.end_step();

        // The grant is so old that it is both refreshed and awaited.
        let now_ms = 3 * TTL_MS;
        assert_eq!(
            [question, other].map(|question| grants.decide(question, now_ms, GRACE_MS, &mut asked)),
            [Decision::Awaited, Decision::Awaited]
        );
        let refusal = Denial::Refused("no".into());
        answer(&mut grants, asked.remove(1), Ok(()), now_ms);
        answer(&mut grants, asked.remove(0), Err(refusal.clone()), now_ms);
        assert_eq!(
            grants.decide(question, now_ms, GRACE_MS, &mut asked),
            Decision::Denied(refusal)
        );
    }
}
