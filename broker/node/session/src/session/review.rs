//! What a session holds is a lease that only a yes renews: its consumers, and what its protocol
//! keeps, such as subscriptions.
//!
//! A *review* checks the permissions for all of it again.
//! - For a local user, it follows each change of the user's permissions, before the session
//!   delivers anything.
//! - For the user of a server, it asks one question after the other, and begins again after the
//!   server's TTL. A no ends what has needed that permission. If no review gets through for the
//!   whole grace, deliveries pause until one does.
//! - A token's scopes do not change, and its expiry ends the session.

use std::collections::BTreeSet;

use warren_machines::auth::{Access, Denial, Question, Rights};
use warren_proto::record::Outcome;

use super::grants::{Asking, Purpose};
use super::renewal::Recheck;
use super::{Effect, Event, Need, Phase, Reason, Refusal, Session};

/// The shortest time from the end of one review by a server to the next one.
const INTERVAL_MS_MIN: u64 = 1_000;

/// How often an idle session looks whether its local user's permissions have changed.
const POLL_MS: u64 = 15_000;

#[derive(Default)]
pub(super) struct Review {
    /// The metadata's index at which a local user's permissions were last read, and whether they
    /// have changed since the last review.
    index: u64,
    pub(super) is_outdated: bool,
    /// When the last review by a server has ended, and when the server has last renewed the lease.
    ended_ms: u64,
    renewed_ms: u64,
    /// Whether the server has failed in the last review. Only a whole review without a failure
    /// renews the lease then.
    has_failed: bool,
    round: Option<Box<Round>>,
    /// The last no of this review. Until there is one, checks add their questions to the round.
    refused: Option<Box<(Question, Denial)>>,
    /// Whether the check that is being made belongs to a review.
    is_checking: bool,
    /// The user was deleted or may no longer enter the virtual host, or its token has expired.
    pub(super) is_revoked: bool,
}

/// A review by a server.
#[derive(Default)]
struct Round {
    unasked: BTreeSet<Question>,
    has_failed: bool,
}

impl Review {
    /// For a user whose backend has just allowed the virtual host.
    pub(super) fn renew(&mut self, now_ms: u64) {
        self.ended_ms = now_ms;
        self.renewed_ms = now_ms;
    }

    /// The answer for a check that belongs to a review, which never waits.
    pub(super) fn decide(&mut self, question: Question<&str>) -> Option<Result<(), Denial>> {
        if !self.is_checking {
            return None;
        }
        match (self.refused.as_deref(), &mut self.round) {
            (Some((refused, denial)), _) if refused.map(String::as_str) == question => {
                return Some(Err(denial.clone()));
            }
            (None, Some(round)) => _ = round.unasked.insert(question.map(ToString::to_string)),
            _ => {}
        }
        Some(Ok(()))
    }
}

impl Session {
    /// Refuses if the user has lost this permission, or all of them. To be called at
    /// [`Event::Review`], for all that the protocol holds.
    pub fn review(&mut self, need: Need<'_>) -> Result<(), Refusal> {
        if self.permissions.review.is_revoked {
            return Err(Refusal::new(
                Reason::AccessRefused,
                "the login is no longer valid",
            ));
        }
        let checked = self.reviewing(|session| session.check(need));
        checked.or_else(|refusal| {
            if refusal.reason == Reason::AccessRefused {
                Err(refusal)
            } else {
                Ok(())
            }
        })
    }

    fn reviewing<T>(&mut self, check: impl FnOnce(&mut Self) -> T) -> T {
        self.permissions.review.is_checking = true;
        let result = check(self);
        self.permissions.review.is_checking = false;
        result
    }

    /// Whether the user's server has renewed nothing for too long. The protocol must then deliver
    /// nothing.
    #[inline]
    pub fn is_lapsed(&self) -> bool {
        matches!(self.principal.rights, Rights::Remote(_))
            && self.now_ms
                > self.permissions.review.renewed_ms
                    + 2 * self.review_interval_ms()
                    + self.limits.logins.grace_ms
    }

    fn review_interval_ms(&self) -> u64 {
        self.permissions.grants.ttl_ms.max(INTERVAL_MS_MIN)
    }

    /// Whether it has anything that others may want.
    fn holds_anything(&self) -> bool {
        !self.consumers.is_empty()
            || self.permissions.device.is_some()
            || self.owns_exclusive
            || self
                .ledgers
                .by_number
                .values()
                .any(|ledger| ledger.unacked.len() > 0)
    }

    /// When the session needs a turn for a review.
    pub(super) fn review_ms(&self) -> Option<u64> {
        let review = &self.permissions.review;
        let due_ms = match self.principal.rights {
            Rights::Local => self.holds_anything().then_some(self.now_ms + POLL_MS),
            Rights::Remote(_) => review
                .round
                .is_none()
                .then(|| review.ended_ms + self.review_interval_ms()),
            Rights::All | Rights::Scopes(_) => None,
        };
        due_ms.filter(|_| self.phase == Phase::Running)
    }

    #[inline]
    pub(super) fn is_review_due(&self) -> bool {
        let review = &self.permissions.review;
        self.phase == Phase::Running
            && match self.principal.rights {
                Rights::Local => review.index != self.io.reached || review.is_outdated,
                Rights::Remote(_) => {
                    review.round.is_none()
                        && self.now_ms >= review.ended_ms + self.review_interval_ms()
                }
                Rights::All | Rights::Scopes(_) => false,
            }
    }

    pub(super) fn begin_review(&mut self) {
        if self.principal.rights == Rights::Local {
            self.read_permissions();
            self.permissions.review.index = self.io.reached;
            // The deletion of the user or of the virtual host has an event of its own.
            let catalog = self.catalog();
            let is_deleted =
                self.principal.account(&catalog).is_none() || catalog.vhost(&self.vhost).is_none();
            if std::mem::take(&mut self.permissions.review.is_outdated) && !is_deleted {
                self.check_holdings();
            }
        } else {
            self.permissions.review.round = Some(Box::default());
            self.permissions.review.refused = None;
            self.check_holdings();
            self.continue_review();
        }
    }

    fn check_holdings(&mut self) {
        let enter = Question::Vhost(self.endpoints.peer.ip());
        match self.reviewing(|session| session.allow(enter)) {
            // Each request of a local user is refused by itself.
            Err(refusal) if self.principal.rights != Rights::Local || self.holds_anything() => {
                self.permissions.review.is_revoked = true;
                self.fail(refusal);
            }
            _ => {
                self.reviewing(|session| session.end_unreadable_consumers(Recheck::Review));
                self.reviewing(Self::requeue_unreadable);
                self.events.push_back(Event::Review);
            }
        }
    }

    /// Takes back what the client has got without a consumer, or has kept from one, if it may no
    /// longer read the queue.
    fn requeue_unreadable(&mut self) {
        let mut groups = BTreeSet::from_iter(
            self.ledgers
                .by_number
                .values()
                .flat_map(|ledger| ledger.unacked.groups()),
        );
        let catalog = self.catalog();
        groups.retain(|group| {
            let queue = catalog.queue_by_group(*group);
            queue.is_some_and(|queue| {
                self.allow(Question::Queue(Access::Read, &queue.name))
                    .is_err()
            })
        });
        for ledger in self
            .ledgers
            .by_number
            .values_mut()
            .filter(|_| !groups.is_empty())
        {
            ledger.unacked.take_if(0, u64::MAX, |_, message| {
                if groups.contains(&message.group)
                    && !self.consumers.contains_key(&message.consumer)
                    && !std::mem::replace(&mut message.is_timed_out, true)
                {
                    self.queues.settle(
                        Outcome::Release,
                        message.group,
                        message.seq,
                        message.consumer,
                        self.now_ms,
                    );
                }
                false
            });
        }
    }

    /// Asks the next question, or ends the review.
    fn continue_review(&mut self) {
        let review = &mut self.permissions.review;
        let Some(round) = &mut review.round else {
            return;
        };
        match round.unasked.pop_first() {
            Some(question) => self.effects.push(Effect::Ask(Box::new(Asking {
                question,
                purpose: Purpose::Review,
            }))),
            None => {
                review.renewed_ms = if round.has_failed {
                    review.renewed_ms
                } else {
                    self.now_ms
                };
                review.has_failed = round.has_failed;
                review.ended_ms = self.now_ms;
                review.round = None;
            }
        }
    }

    pub(super) fn on_reviewed(&mut self, question: Question, answer: Result<(), Denial>) {
        let review = &mut self.permissions.review;
        let Some(round) = &mut review.round else {
            return;
        };
        round.has_failed |= matches!(answer, Err(Denial::Failed(_)));
        if !round.has_failed && !review.has_failed {
            review.renewed_ms = self.now_ms;
        }
        if let Err(denial @ (Denial::Refused(_) | Denial::Disclosed(_))) = answer {
            self.permissions.grants.revoke(question.map(String::as_str));
            self.permissions.review.refused = Some(Box::new((question, denial)));
            self.check_holdings();
        }
        self.continue_review();
    }
}
