//! A session keeps what it holds only while its user still has the permissions: its consumers, and
//! what its protocol keeps, such as subscriptions.
//!
//! A *review* checks the permissions for all of it again.
//! - For a local user, it follows each change of the user's permissions, before the session
//!   delivers anything.
//! - For the user of a remote backend, it sends one permission check after the other, and begins
//!   again after the backend's TTL. A refusal ends whatever has needed that permission. If no
//!   review succeeds for the whole grace period, deliveries pause until one does.
//! - A token's scopes do not change, and its expiry ends the session.
//!
//! A *local* user is one whose permissions are in the metadata. A *remote backend* is a server that
//! is asked for permissions, such as LDAP.

use std::collections::BTreeSet;

use warren_cluster::GroupId;
use warren_machines::auth::{Access, DenialReason, PermissionCheck, PermissionSource};
use warren_proto::record::Outcome;

use super::permission_cache::{BackendCheck, CheckPurpose, Decision};
use super::renewal::RecheckCause;
use super::{Effect, Event, Phase, Reason, Refusal, RequiredPermission, Session};

/// The shortest pause between two periodic rechecks of a session's permissions with a remote
/// backend.
const REVIEW_INTERVAL_MS_MIN: u64 = 1_000;

/// How often an idle session checks whether its user's permissions in the metadata have changed.
const LOCAL_PERMISSION_POLL_INTERVAL_MS: u64 = 15_000;

/// The state of a session's reviews, which check again the permissions for all that it holds: when
/// the last one was, and the one that is under way.
#[derive(Default)]
pub(super) struct PermissionReview {
    /// The metadata's index at which a local user's permissions were last read.
    checked_metadata_index: u64,
    /// Whether a local user's permissions have changed since the last review.
    pub(super) have_permissions_changed: bool,
    /// When the last review by a remote backend has ended.
    last_ended_at_ms: u64,
    /// When the remote backend has last confirmed the session's permissions.
    last_confirmed_at_ms: u64,
    /// Whether the backend has failed in the last review. Only a whole review without a failure
    /// advances `last_confirmed_at_ms` then.
    has_last_review_failed: bool,
    current_review: Option<Box<RunningReview>>,
    /// The permission that the backend has last refused in this review, with its reason. Until
    /// there is a refusal, the review's checks add their permissions to those that the backend will
    /// be asked for.
    last_refusal: Option<Box<(PermissionCheck, DenialReason)>>,
    /// Whether the check that is being made belongs to a review.
    pub(super) is_inside_review_check: bool,
    /// The user was deleted or may no longer enter the virtual host, or its token has expired.
    pub(super) is_login_revoked: bool,
}

/// A recheck of a session's permissions with a remote backend, while it is under way.
#[derive(Default)]
struct RunningReview {
    /// The permissions that the backend has yet to be asked for.
    unsent_checks: BTreeSet<PermissionCheck>,
    /// Whether the backend has failed to answer one of this review's permission checks.
    has_backend_failed: bool,
}

impl PermissionReview {
    /// Restarts the interval until the session's permissions are checked again, because the backend
    /// has just allowed the virtual host.
    pub(super) fn restart_interval(&mut self, now_ms: u64) {
        self.last_ended_at_ms = now_ms;
        self.last_confirmed_at_ms = now_ms;
    }

    /// Decides a permission check that belongs to a review, without waiting for the backend:
    /// everything is allowed except the permission that the backend has just refused. Before the
    /// first refusal, each checked permission is collected, to be sent to the backend afterwards.
    pub(super) fn decide(&mut self, question: PermissionCheck<&str>) -> Decision {
        if let Some((refused, denial)) = self.last_refusal.as_deref() {
            if refused.map_names(String::as_str) == question {
                return Decision::Denied(denial.clone());
            }
        } else if let Some(round) = &mut self.current_review {
            round
                .unsent_checks
                .insert(question.map_names(ToString::to_string));
        }
        Decision::Allowed
    }
}

impl Session {
    /// Refuses if the user has lost this permission, or the login is no longer valid. The protocol
    /// calls this at [`Event::RecheckPermissions`] for everything that it keeps for the client,
    /// such as subscriptions.
    pub fn recheck_permission(&mut self, need: RequiredPermission<'_>) -> Result<(), Refusal> {
        if self.permissions.review.is_login_revoked {
            let text = "the login is no longer valid";
            return Err(Refusal::new(Reason::AccessRefused, text));
        }
        match self.with_review_checks(|session| session.check_permission(need)) {
            Err(refusal) if refusal.reason == Reason::AccessRefused => Err(refusal),
            // Other refusals, as for a deleted queue, are not about permissions.
            _ => Ok(()),
        }
    }

    /// Runs `check` so that its permission checks belong to the review, and never wait.
    fn with_review_checks<T>(&mut self, check: impl FnOnce(&mut Self) -> T) -> T {
        self.permissions.review.is_inside_review_check = true;
        let result = check(self);
        self.permissions.review.is_inside_review_check = false;
        result
    }

    /// Whether the user's remote backend has not confirmed the session's permissions for too long.
    /// The protocol must then deliver nothing.
    #[inline]
    pub fn have_permissions_lapsed(&self) -> bool {
        if !matches!(self.principal.rights, PermissionSource::Remote(_)) {
            return false;
        }
        let valid_for_ms =
            2 * self.review_interval_ms() + self.limits.login_backends.outage_grace_ms;
        self.now_ms > self.permissions.review.last_confirmed_at_ms + valid_for_ms
    }

    /// The time between two reviews by a remote backend.
    fn review_interval_ms(&self) -> u64 {
        self.permissions
            .backend_cache
            .ttl_ms
            .max(REVIEW_INTERVAL_MS_MIN)
    }

    /// Whether the session holds resources that a loss of permissions must take away: consumers, a
    /// client id, exclusive queues or unsettled messages.
    fn holds_resources(&self) -> bool {
        let mut ledgers = self.ledgers.by_channel_number.values();
        !self.consumers.is_empty()
            || self.permissions.device.is_some()
            || self.has_exclusive_queues
            || ledgers.any(|ledger| ledger.unacked.len() > 0)
    }

    /// When the session has to run next to check its user's permissions again; `None` if it need
    /// not.
    pub(super) fn next_review_at_ms(&self) -> Option<u64> {
        if self.phase != Phase::Running {
            return None;
        }
        let review = &self.permissions.review;
        match self.principal.rights {
            PermissionSource::Local if self.holds_resources() => {
                Some(self.now_ms + LOCAL_PERMISSION_POLL_INTERVAL_MS)
            }
            PermissionSource::Remote(_) if review.current_review.is_none() => {
                Some(review.last_ended_at_ms + self.review_interval_ms())
            }
            _ => None,
        }
    }

    /// Whether the user's permissions have to be checked again, with
    /// [`Session::begin_permission_review`], before the session handles anything else.
    #[inline]
    pub(super) fn is_review_due(&self) -> bool {
        if self.phase != Phase::Running {
            return false;
        }
        let review = &self.permissions.review;
        match self.principal.rights {
            PermissionSource::Local => {
                review.checked_metadata_index != self.io.served_metadata_index
                    || review.have_permissions_changed
            }
            PermissionSource::Remote(_) => {
                review.current_review.is_none()
                    && self.now_ms >= review.last_ended_at_ms + self.review_interval_ms()
            }
            PermissionSource::All | PermissionSource::Scopes(_) => false,
        }
    }

    /// Checks again the permissions for all that the session holds. If they are in the metadata,
    /// that is done at once. Otherwise this collects the permissions in use, and begins to ask the
    /// user's remote backend for them one by one.
    pub(super) fn begin_permission_review(&mut self) {
        if self.principal.rights == PermissionSource::Local {
            self.review_local_user();
            return;
        }
        self.permissions.review.current_review = Some(Box::default());
        self.permissions.review.last_refusal = None;
        self.recheck_held_resources();
        self.continue_review();
    }

    /// If the user's permissions in the metadata have changed, checks them again for all that the
    /// session holds, such as its consumers.
    fn review_local_user(&mut self) {
        self.reload_permissions();
        self.permissions.review.checked_metadata_index = self.io.served_metadata_index;
        let has_changed = std::mem::take(&mut self.permissions.review.have_permissions_changed);

        // The deletion of the user or of the virtual host has an event of its own.
        let catalog = self.catalog();
        let is_deleted =
            self.principal.local_user(&catalog).is_none() || catalog.vhost(&self.vhost).is_none();
        if has_changed && !is_deleted {
            self.recheck_held_resources();
        }
    }

    /// Checks the permissions for the virtual host and for all that the session holds, and ends
    /// what is refused.
    fn recheck_held_resources(&mut self) {
        let vhost_access = PermissionCheck::Vhost(self.endpoints.peer.ip());
        if let Err(refusal) = self.with_review_checks(|session| session.authorize(vhost_access)) {
            // A local user who holds nothing may stay: each further request is refused by itself.
            let may_stay =
                self.principal.rights == PermissionSource::Local && !self.holds_resources();
            if !may_stay {
                self.permissions.review.is_login_revoked = true;
                self.close_with_error(refusal);
                return;
            }
        }
        self.with_review_checks(|session| {
            session.revoke_unauthorized_consumers(RecheckCause::Review)
        });
        self.with_review_checks(Self::requeue_unauthorized_deliveries);
        self.pending_events.push_back(Event::RecheckPermissions);
    }

    /// Requeues the unsettled messages of queues that the user may no longer read, if they are from
    /// a get or from a consumer that has ended.
    fn requeue_unauthorized_deliveries(&mut self) {
        let ledgers = self.ledgers.by_channel_number.values();
        let groups: BTreeSet<GroupId> = ledgers
            .flat_map(|ledger| ledger.unacked.queue_ids())
            .collect();

        let catalog = self.catalog();
        let mut unreadable = BTreeSet::new();
        for group in groups {
            let Some(queue) = catalog.queue_by_group(group) else {
                continue;
            };
            if self
                .authorize(PermissionCheck::Queue(Access::Read, &queue.name))
                .is_err()
            {
                unreadable.insert(group);
            }
        }
        if unreadable.is_empty() {
            return;
        }

        // The deliveries stay in their ledgers, so that the client can still settle their tags.
        for ledger in self.ledgers.by_channel_number.values_mut() {
            ledger.unacked.visit_all(|_, message| {
                let must_requeue = unreadable.contains(&message.group)
                    && !self.consumers.contains_key(&message.consumer)
                    && !message.is_requeued;
                if must_requeue {
                    message.is_requeued = true;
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
        let Some(round) = &mut review.current_review else {
            return;
        };
        if let Some(permission) = round.unsent_checks.pop_first() {
            let purpose = CheckPurpose::Review;
            self.effects
                .push(Effect::CheckPermission(Box::new(BackendCheck {
                    permission,
                    purpose,
                })));
            return;
        }

        if !round.has_backend_failed {
            review.last_confirmed_at_ms = self.now_ms;
        }
        review.has_last_review_failed = round.has_backend_failed;
        review.last_ended_at_ms = self.now_ms;
        review.current_review = None;
    }

    /// Handles the backend's answer about one permission of the review that is under way, and asks
    /// for the next. A refusal ends whatever has needed that permission, such as a consumer.
    pub(super) fn on_review_answer(
        &mut self,
        question: PermissionCheck,
        answer: Result<(), DenialReason>,
    ) {
        let review = &mut self.permissions.review;
        let Some(round) = &mut review.current_review else {
            return;
        };
        if matches!(answer, Err(DenialReason::NoUsableAnswer(_))) {
            round.has_backend_failed = true;
        }
        if !round.has_backend_failed && !review.has_last_review_failed {
            review.last_confirmed_at_ms = self.now_ms;
        }

        if let Err(denial @ (DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_))) =
            answer
        {
            self.permissions
                .backend_cache
                .revoke(question.map_names(String::as_str));
            self.permissions.review.last_refusal = Some(Box::new((question, denial)));
            self.recheck_held_resources();
        }
        self.continue_review();
    }
}
