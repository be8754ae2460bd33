//! A session keeps what it holds only while its user still has the permissions: its consumers, and
//! what its protocol keeps, such as subscriptions.
//!
//! A *review* checks the permissions for all of it again.
//! - For a local user, it follows each change of the user's permissions, before the session
//!   delivers anything.
//! - For the user of a remote backend, it asks one question after the other, and begins again after
//!   the backend's TTL. A refusal ends what has needed that permission. If no review gets through
//!   for the whole grace period, deliveries pause until one does.
//! - A token's scopes do not change, and its expiry ends the session.
//!
//! A *local* user is one whose permissions are in the metadata. A *remote backend* is a server that
//! is asked for permissions, such as LDAP. A *round* is one review by such a backend, with one
//! *question* for each permission.

use std::collections::BTreeSet;

use warren_cluster::GroupId;
use warren_machines::auth::{Access, Denial, Question, Rights};
use warren_proto::record::Outcome;

use super::grants::{Asking, Decision, Purpose};
use super::renewal::Recheck;
use super::{Effect, Event, Need, Phase, Reason, Refusal, Session};

/// The shortest pause between two periodic rechecks of a session's permissions with a remote
/// backend.
const INTERVAL_MS_MIN: u64 = 1_000;

/// How often an idle session checks whether its user's permissions in the metadata have changed.
const POLL_MS: u64 = 15_000;

/// The state of a session's reviews, which check again the permissions for all that it holds: when
/// the last one was, and the one that is under way.
#[derive(Default)]
pub(super) struct Review {
    /// The metadata's index at which a local user's permissions were last read.
    index: u64,
    /// Whether a local user's permissions have changed since the last review.
    pub(super) is_outdated: bool,
    /// When the last review by a remote backend has ended.
    ended_ms: u64,
    /// When the remote backend has last confirmed the session's permissions.
    renewed_ms: u64,
    /// Whether the backend has failed in the last review. Only a whole review without a failure
    /// advances `renewed_ms` then.
    has_failed: bool,
    round: Option<Box<ReviewRound>>,
    /// The permission that the backend has last refused in this review, with its reason. Until
    /// there is a refusal, the review's checks add their permissions to those that the backend will
    /// be asked for.
    refused: Option<Box<(Question, Denial)>>,
    /// Whether the check that is being made belongs to a review.
    pub(super) is_checking: bool,
    /// The user was deleted or may no longer enter the virtual host, or its token has expired.
    pub(super) is_revoked: bool,
}

/// A recheck of a session's permissions with a remote backend, while it is under way.
#[derive(Default)]
struct ReviewRound {
    /// The permissions that the backend has yet to be asked for.
    unasked: BTreeSet<Question>,
    /// Whether the backend has failed to answer one of the round's questions.
    has_failed: bool,
}

impl Review {
    /// Restarts the interval until the session's permissions are checked again, because the backend
    /// has just allowed the virtual host.
    pub(super) fn renew(&mut self, now_ms: u64) {
        self.ended_ms = now_ms;
        self.renewed_ms = now_ms;
    }

    /// Decides a permission check that belongs to a review, without waiting for the backend:
    /// everything is allowed except the permission that the backend has just refused. Before the
    /// first refusal, each checked permission is collected, to be sent to the backend afterwards.
    pub(super) fn decide(&mut self, question: Question<&str>) -> Decision {
        if let Some((refused, denial)) = self.refused.as_deref() {
            if refused.map(String::as_str) == question {
                return Decision::Denied(denial.clone());
            }
        } else if let Some(round) = &mut self.round {
            round.unasked.insert(question.map(ToString::to_string));
        }
        Decision::Allowed
    }
}

impl Session {
    /// Refuses if the user has lost this permission, or the login is no longer valid. The protocol
    /// calls this at [`Event::Review`] for everything that it keeps for the client, such as
    /// subscriptions.
    pub fn review(&mut self, need: Need<'_>) -> Result<(), Refusal> {
        if self.permissions.review.is_revoked {
            let text = "the login is no longer valid";
            return Err(Refusal::new(Reason::AccessRefused, text));
        }
        match self.as_review(|session| session.check(need)) {
            Err(refusal) if refusal.reason == Reason::AccessRefused => Err(refusal),
            // Other refusals, as for a deleted queue, are not about permissions.
            _ => Ok(()),
        }
    }

    /// Runs `check` so that its permission checks belong to the review, and never wait.
    fn as_review<T>(&mut self, check: impl FnOnce(&mut Self) -> T) -> T {
        self.permissions.review.is_checking = true;
        let result = check(self);
        self.permissions.review.is_checking = false;
        result
    }

    /// Whether the user's remote backend has not confirmed the session's permissions for too long.
    /// The protocol must then deliver nothing.
    #[inline]
    pub fn is_lapsed(&self) -> bool {
        if !matches!(self.principal.rights, Rights::Remote(_)) {
            return false;
        }
        let valid_for_ms = 2 * self.review_interval_ms() + self.limits.logins.grace_ms;
        self.now_ms > self.permissions.review.renewed_ms + valid_for_ms
    }

    /// The time between two reviews by a remote backend.
    fn review_interval_ms(&self) -> u64 {
        self.permissions.grants.ttl_ms.max(INTERVAL_MS_MIN)
    }

    /// Whether the session holds anything that other clients may want: consumers, a client id,
    /// exclusive queues or unsettled messages.
    fn holds_anything(&self) -> bool {
        let mut ledgers = self.ledgers.by_number.values();
        !self.consumers.is_empty()
            || self.permissions.device.is_some()
            || self.owns_exclusive
            || ledgers.any(|ledger| ledger.unacked.len() > 0)
    }

    /// When the session has to run next to check its user's permissions again; `None` if it need
    /// not.
    pub(super) fn next_review_ms(&self) -> Option<u64> {
        if self.phase != Phase::Running {
            return None;
        }
        let review = &self.permissions.review;
        match self.principal.rights {
            Rights::Local if self.holds_anything() => Some(self.now_ms + POLL_MS),
            Rights::Remote(_) if review.round.is_none() => {
                Some(review.ended_ms + self.review_interval_ms())
            }
            _ => None,
        }
    }

    /// Whether the user's permissions have to be checked again, with [`Session::begin_review`],
    /// before the session handles anything else.
    #[inline]
    pub(super) fn is_review_due(&self) -> bool {
        if self.phase != Phase::Running {
            return false;
        }
        let review = &self.permissions.review;
        match self.principal.rights {
            Rights::Local => review.index != self.io.reached || review.is_outdated,
            Rights::Remote(_) => {
                review.round.is_none() && self.now_ms >= review.ended_ms + self.review_interval_ms()
            }
            Rights::All | Rights::Scopes(_) => false,
        }
    }

    /// Checks again the permissions for all that the session holds. If they are in the metadata,
    /// that is done at once. Otherwise this collects the permissions in use, and begins to ask the
    /// user's remote backend for them one by one.
    pub(super) fn begin_review(&mut self) {
        if self.principal.rights == Rights::Local {
            self.review_local_user();
            return;
        }
        self.permissions.review.round = Some(Box::default());
        self.permissions.review.refused = None;
        self.check_holdings();
        self.continue_review();
    }

    /// If the user's permissions in the metadata have changed, checks them again for all that the
    /// session holds, such as its consumers.
    fn review_local_user(&mut self) {
        self.read_permissions();
        self.permissions.review.index = self.io.reached;
        let has_changed = std::mem::take(&mut self.permissions.review.is_outdated);

        // The deletion of the user or of the virtual host has an event of its own.
        let catalog = self.catalog();
        let is_deleted =
            self.principal.account(&catalog).is_none() || catalog.vhost(&self.vhost).is_none();
        if has_changed && !is_deleted {
            self.check_holdings();
        }
    }

    /// Checks the permissions for the virtual host and for all that the session holds, and ends
    /// what is refused.
    fn check_holdings(&mut self) {
        let vhost_access = Question::Vhost(self.endpoints.peer.ip());
        if let Err(refusal) = self.as_review(|session| session.allow(vhost_access)) {
            // A local user who holds nothing may stay: each further request is refused by itself.
            let may_stay = self.principal.rights == Rights::Local && !self.holds_anything();
            if !may_stay {
                self.permissions.review.is_revoked = true;
                self.fail(refusal);
                return;
            }
        }
        self.as_review(|session| session.end_unreadable_consumers(Recheck::Review));
        self.as_review(Self::requeue_unreadable);
        self.events.push_back(Event::Review);
    }

    /// Requeues the unsettled messages of queues that the user may no longer read, if they are from
    /// a get or from a consumer that has ended.
    fn requeue_unreadable(&mut self) {
        let ledgers = self.ledgers.by_number.values();
        let groups: BTreeSet<GroupId> =
            ledgers.flat_map(|ledger| ledger.unacked.groups()).collect();

        let catalog = self.catalog();
        let mut unreadable = BTreeSet::new();
        for group in groups {
            let Some(queue) = catalog.queue_by_group(group) else {
                continue;
            };
            if self
                .allow(Question::Queue(Access::Read, &queue.name))
                .is_err()
            {
                unreadable.insert(group);
            }
        }
        if unreadable.is_empty() {
            return;
        }

        // The deliveries stay in their ledgers, so that the client can still settle their tags.
        for ledger in self.ledgers.by_number.values_mut() {
            ledger.unacked.visit_all(|_, message| {
                let must_requeue = unreadable.contains(&message.group)
                    && !self.consumers.contains_key(&message.consumer)
                    && !message.is_timed_out;
                if must_requeue {
                    message.is_timed_out = true;
                    self.queues
                        .settle_unacked(Outcome::Release, message, self.now_ms);
                }
            });
        }
    }

    /// Asks the backend for the next permission of the review that is under way, or ends the review
    /// if none is left.
    fn continue_review(&mut self) {
        let review = &mut self.permissions.review;
        let Some(round) = &mut review.round else {
            return;
        };
        if let Some(question) = round.unasked.pop_first() {
            let purpose = Purpose::Review;
            self.effects
                .push(Effect::Ask(Box::new(Asking { question, purpose })));
            return;
        }

        if !round.has_failed {
            review.renewed_ms = self.now_ms;
        }
        review.has_failed = round.has_failed;
        review.ended_ms = self.now_ms;
        review.round = None;
    }

    /// Handles the backend's answer about one permission of the review that is under way, and asks
    /// for the next. A refusal ends whatever has needed that permission, such as a consumer.
    pub(super) fn on_review_answer(&mut self, question: Question, answer: Result<(), Denial>) {
        let review = &mut self.permissions.review;
        let Some(round) = &mut review.round else {
            return;
        };
        if matches!(answer, Err(Denial::Failed(_))) {
            round.has_failed = true;
        }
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
