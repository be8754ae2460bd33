//! Caches the permissions that only the user's remote backend, such as an LDAP server, can give,
//! and decides when to ask that backend.
//!
//! An *action* is one thing that the client does and that needs permissions, such as a publish or a
//! declaration.
//!
//! - If a permission is not cached, the action waits for the backend. The answer is kept until that
//!   action is done, so an action finishes even if it needs more permissions than the cache can
//!   hold.
//! - A cached permission that is older than its TTL is refreshed in the background, and stays in
//!   use meanwhile.
//! - If it is older than twice its TTL, the action waits for the backend again, but a publish waits
//!   only briefly.
//! - A refusal removes a cached permission. If the backend fails, the permission is not renewed,
//!   but stays in use for a grace period.

use std::collections::{BTreeMap, VecDeque};

use rustc_hash::FxHashMap;
use warren_machines::auth::{DenialReason, PermissionCheck};
use warren_machines::metadata::Access;

use super::Effect;

/// Maximum bytes of a session's cached permissions. That is room for about 1,000 routing keys.
const CACHE_BYTES_MAX: usize = 128 << 10;
/// Maximum bytes of the backend's answers that are kept for one action of the client, such as a
/// publish. That is room for the routing keys that fit into a frame of the default size. Further
/// permission checks of that action are refused.
const ACTION_DECISION_BYTES_MAX: usize = 4 << 20;
/// The estimated bytes of a cached permission or answer, in addition to its key.
const ENTRY_OVERHEAD_BYTES: usize = 80;
/// How many permission checks that a client waits for may be with the backend at a time, and
/// separately how many background refreshes. So one client takes only a part of its backend's
/// connections.
const CHECKS_IN_FLIGHT_MAX: usize = 4;

/// For this long after a failure of the backend, a publisher with a cached permission does not wait
/// for the backend at all.
const ASSUMED_OUTAGE_DURATION_MS: u64 = 10_000;

/// A permission check to send to the backend of the session's user, with the reason for it.
#[derive(Debug)]
pub struct BackendCheck {
    pub permission: PermissionCheck,
    pub purpose: CheckPurpose,
}

/// Why a session asks its user's backend for a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckPurpose {
    /// An action of the client, such as a declaration, waits for the answer.
    ClientAction,
    /// A publish waits for the answer, but only briefly, because the client can go on with an old
    /// cached permission. A background refresh of that permission still gets the late answer.
    PublishWithStaleCache,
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
    Denied(DenialReason),
    /// The user's backend has not answered yet.
    Pending,
}

impl Decision {
    /// A refusal that no backend has given a reason for.
    pub(super) fn refused() -> Self {
        Self::Denied(DenialReason::Refused(String::new()))
    }
}

/// The cached answers of the user's remote backend, and the permission checks that it has yet to
/// answer.
#[derive(Default)]
pub(super) struct PermissionCache {
    /// The cached permissions, by the encoded form of their permission check.
    entries: FxHashMap<Box<[u8]>, CachedPermission>,
    /// The estimated memory of `grants`.
    pub(super) cache_bytes: usize,
    /// For how long a cached permission may be used without a refresh, according to the backend's
    /// last answer.
    pub(super) ttl_ms: u64,
    /// When the backend has last failed; `None` if it has answered since, or has never failed.
    backend_failed_at_ms: Option<u64>,
    /// The decision on each permission that the client's current action has had to wait for, by
    /// encoded permission check.
    action_decisions: BTreeMap<Box<[u8]>, Decision>,
    /// The estimated memory of the decisions kept for the current action, and of the checks that it
    /// waits for.
    pub(super) action_decision_bytes: usize,
    /// The unanswered permission checks that the client's current action waits for.
    blocking_checks: PendingChecks,
    /// The unanswered permission checks that refresh cached permissions in the background.
    refresh_checks: PendingChecks,
    /// A reusable buffer for an encoded permission check, to save allocations.
    key_buffer: Vec<u8>,
}

/// A permission that the backend has given, and that the session has cached.
struct CachedPermission {
    /// When the backend has last allowed the permission.
    allowed_at_ms: u64,
    /// When the backend has last allowed the permission, or has failed to answer a check of it.
    checked_at_ms: u64,
    is_refreshing: bool,
}

impl CachedPermission {
    fn new(now_ms: u64) -> Self {
        Self {
            allowed_at_ms: now_ms,
            checked_at_ms: now_ms,
            is_refreshing: false,
        }
    }
}

/// Permission checks without an answer. At most [`CHECKS_IN_FLIGHT_MAX`] of them were sent to the
/// backend, and the others wait here.
#[derive(Default)]
struct PendingChecks {
    unsent: VecDeque<PermissionCheck>,
    in_flight_count: usize,
}

impl PendingChecks {
    /// Takes the next check that may be sent to the backend now, and counts it as in flight.
    fn start_next(&mut self) -> Option<PermissionCheck> {
        if self.in_flight_count >= CHECKS_IN_FLIGHT_MAX {
            return None;
        }
        let question = self.unsent.pop_front()?;
        self.in_flight_count += 1;
        Some(question)
    }
}

impl PermissionCache {
    /// Whether the client's current action waits for an answer of the backend.
    #[inline]
    pub(super) fn awaits_backend(&self) -> bool {
        self.blocking_checks.in_flight_count > 0
    }

    /// Whether this permission is in the cache, however long ago the backend has given it.
    pub(super) fn is_cached(&mut self, question: PermissionCheck<&str>) -> bool {
        encode_cache_key(question, &mut self.key_buffer);
        self.entries.contains_key(&self.key_buffer[..])
    }

    /// Decides a permission from the answers kept for the client's current action, or from the
    /// cache. If neither has it, asks the backend and returns `Decision::Pending`. The checks for
    /// the backend, including refreshes of old cache entries, are added to `effects`.
    pub(super) fn decide(
        &mut self,
        question: PermissionCheck<&str>,
        now_ms: u64,
        grace_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Decision {
        encode_cache_key(question, &mut self.key_buffer);
        if let Some(decision) = self.action_decisions.get(&self.key_buffer[..]) {
            return decision.clone();
        }

        if let Some(grant) = self.entries.get(&self.key_buffer[..])
            && now_ms - grant.allowed_at_ms > 2 * self.ttl_ms + grace_ms
        {
            self.revoke(question);
        }

        if let Some(grant) = self.entries.get_mut(&self.key_buffer[..]) {
            let age_ms = now_ms - grant.checked_at_ms;
            if age_ms < self.ttl_ms || grant.is_refreshing {
                return Decision::Allowed;
            }
            let is_recent = age_ms / 2 < self.ttl_ms;
            if is_recent || is_publish_check(&question) {
                grant.is_refreshing = true;
                self.refresh_checks
                    .unsent
                    .push_back(question.map_names(ToString::to_string));
                self.send_pending_checks(effects);
                if is_recent || self.is_backend_down(now_ms) {
                    return Decision::Allowed;
                }
            }
        }

        if self.action_decision_bytes >= ACTION_DECISION_BYTES_MAX {
            let reason = "the client needs too many permissions at once";
            return Decision::Denied(DenialReason::Refused(reason.into()));
        }
        // The check is stored twice: among the action's decisions, and among the checks to send.
        self.action_decision_bytes += 2 * (ENTRY_OVERHEAD_BYTES + self.key_buffer.len());
        self.action_decisions
            .insert(self.key_buffer[..].into(), Decision::Pending);
        self.blocking_checks
            .unsent
            .push_back(question.map_names(ToString::to_string));
        self.send_pending_checks(effects);
        Decision::Pending
    }

    /// Whether the backend's last answer was a failure, less than [`ASSUMED_OUTAGE_DURATION_MS`]
    /// ago.
    fn is_backend_down(&self, now_ms: u64) -> bool {
        self.backend_failed_at_ms
            .is_some_and(|failed_ms| now_ms - failed_ms < ASSUMED_OUTAGE_DURATION_MS)
    }

    /// Records the backend's answer about a permission, which may be used for `ttl_ms`. The next
    /// checks for the backend are added to `effects`.
    pub(super) fn on_answer(
        &mut self,
        asking: &BackendCheck,
        answer: Result<(), DenialReason>,
        ttl_ms: u64,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let question = asking.permission.map_names(String::as_str);
        let is_awaited = asking.purpose != CheckPurpose::Refresh;
        let has_failed = matches!(answer, Err(DenialReason::NoUsableAnswer(_)));
        if is_awaited && has_failed {
            self.resolve_unsent_checks();
        }
        self.ttl_ms = ttl_ms;
        self.backend_failed_at_ms = has_failed.then_some(now_ms);

        encode_cache_key(question, &mut self.key_buffer);
        let decision = match (answer, self.entries.get_mut(&self.key_buffer[..])) {
            (Ok(()), Some(grant)) => {
                *grant = CachedPermission::new(now_ms);
                Decision::Allowed
            }
            (Ok(()), None) => {
                // A refresh must not bring back a permission that was revoked or evicted meanwhile.
                if is_awaited {
                    self.cache_permission(question, now_ms);
                }
                Decision::Allowed
            }
            // The cached permission stays in use, but its grace period keeps running.
            (Err(DenialReason::NoUsableAnswer(_)), Some(grant)) => {
                grant.checked_at_ms = now_ms;
                grant.is_refreshing = false;
                Decision::Allowed
            }
            (Err(denial), _) => {
                self.revoke(question);
                Decision::Denied(denial)
            }
        };

        if is_awaited {
            self.action_decisions
                .insert(self.key_buffer[..].into(), decision);
            self.blocking_checks.in_flight_count -= 1;
        } else {
            // An action that still waits for other answers must not go on with a permission that
            // has just been revoked.
            if matches!(
                decision,
                Decision::Denied(
                    DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_)
                )
            ) && let Some(earlier) = self.action_decisions.get_mut(&self.key_buffer[..])
                && *earlier != Decision::Pending
            {
                *earlier = decision;
            }
            self.refresh_checks.in_flight_count -= 1;
        }
        self.send_pending_checks(effects);
    }

    /// After a failure of the backend, decides the waiting checks that were not sent yet: one with
    /// a cached permission is allowed, and any other fails. Otherwise each of them could take the
    /// backend's whole time limit.
    fn resolve_unsent_checks(&mut self) {
        for question in std::mem::take(&mut self.blocking_checks.unsent) {
            encode_cache_key(question.map_names(String::as_str), &mut self.key_buffer);
            let decision = if self.entries.contains_key(&self.key_buffer[..]) {
                Decision::Allowed
            } else {
                Decision::Denied(DenialReason::NoUsableAnswer("it was not asked".into()))
            };
            self.action_decisions
                .insert(self.key_buffer[..].into(), decision);
        }
    }

    /// Caches a permission that is not in the cache yet. If the cache is full, it is cleared first.
    fn cache_permission(&mut self, question: PermissionCheck<&str>, now_ms: u64) {
        if self.cache_bytes >= CACHE_BYTES_MAX {
            self.clear_cache();
        }
        encode_cache_key(question, &mut self.key_buffer);
        self.entries
            .insert(self.key_buffer[..].into(), CachedPermission::new(now_ms));
        self.cache_bytes += ENTRY_OVERHEAD_BYTES + self.key_buffer.len();
    }

    /// Removes a permission from the cache, if it is there.
    pub(super) fn revoke(&mut self, question: PermissionCheck<&str>) {
        encode_cache_key(question, &mut self.key_buffer);
        let removed = self.entries.remove(&self.key_buffer[..]);
        if removed.is_some() {
            self.cache_bytes -= ENTRY_OVERHEAD_BYTES + self.key_buffer.len();
        }
    }

    /// Removes all cached permissions, and the refreshes that were not sent yet.
    pub(super) fn clear_cache(&mut self) {
        self.entries = FxHashMap::default();
        self.cache_bytes = 0;
        self.refresh_checks.unsent = VecDeque::new();
    }

    /// Discards the backend's answers that were kept for the client's current action, unless that
    /// action still waits for more.
    #[inline]
    pub(super) fn end_client_action(&mut self) {
        if self.action_decision_bytes > 0 && !self.awaits_backend() {
            self.action_decisions = BTreeMap::new();
            self.action_decision_bytes = 0;
            self.blocking_checks = PendingChecks::default();
        }
    }

    /// Sends as many of the unsent checks to the backend as the limit on checks in flight allows.
    fn send_pending_checks(&mut self, effects: &mut Vec<Effect>) {
        // This has a buffer of its own, because the callers still need the contents of `self.key`.
        let mut key = Vec::new();
        while let Some(permission) = self.blocking_checks.start_next() {
            encode_cache_key(permission.map_names(String::as_str), &mut key);
            let purpose = if is_publish_check(&permission) && self.entries.contains_key(&key[..]) {
                CheckPurpose::PublishWithStaleCache
            } else {
                CheckPurpose::ClientAction
            };
            effects.push(Effect::CheckPermission(Box::new(BackendCheck {
                permission,
                purpose,
            })));
        }
        while let Some(permission) = self.refresh_checks.start_next() {
            let purpose = CheckPurpose::Refresh;
            effects.push(Effect::CheckPermission(Box::new(BackendCheck {
                permission,
                purpose,
            })));
        }
    }
}

/// Whether the permission check is for publishing: write access to an exchange or to a topic.
fn is_publish_check<S>(question: &PermissionCheck<S>) -> bool {
    matches!(
        question,
        PermissionCheck::Exchange(Access::Write, _) | PermissionCheck::Topic(Access::Write, ..)
    )
}

/// Replaces the contents of `key` with bytes that identify the permission check within a session.
fn encode_cache_key(question: PermissionCheck<&str>, key: &mut Vec<u8>) {
    /// Separates the name from the routing key. UTF-8 never has this byte.
    const SEPARATOR: u8 = 0xff;

    let (kind, access, name, routing_key) = match question {
        // A session has one address and one virtual host.
        PermissionCheck::Vhost(_) => (0, Access::Read, "", ""),
        PermissionCheck::Queue(access, name) => (1, access, name, ""),
        PermissionCheck::Exchange(access, name) => (2, access, name, ""),
        PermissionCheck::Topic(access, exchange, routing_key) => (3, access, exchange, routing_key),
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

    fn answer(
        grants: &mut PermissionCache,
        effect: Effect,
        answer: Result<(), DenialReason>,
        now_ms: u64,
    ) {
        let Effect::CheckPermission(asking) = effect else {
            panic!("grants only ask")
        };
        grants.on_answer(&asking, answer, TTL_MS, now_ms, &mut Vec::new());
    }

    #[test]
    fn a_backend_that_fails_renews_no_grant_beyond_the_grace() {
        let question = PermissionCheck::Exchange(Access::Write, "a");
        let mut grants = PermissionCache::default();
        let mut asked = Vec::new();
        let last_allowed_ms = (0..1_000).take_while(|&now_ms| {
            let said = if now_ms == 0 {
                Ok(())
            } else {
                Err(DenialReason::NoUsableAnswer("down".into()))
            };
            grants.decide(question, now_ms, GRACE_MS, &mut asked);
            for effect in asked.drain(..) {
                answer(&mut grants, effect, said.clone(), now_ms);
            }
            let decision = grants.decide(question, now_ms, GRACE_MS, &mut asked);
            grants.end_client_action();
            decision == Decision::Allowed
        });
        assert_eq!(last_allowed_ms.last(), Some(2 * TTL_MS + GRACE_MS));
    }

    #[test]
    fn a_step_that_waits_loses_a_grant_that_a_refresh_revokes() {
        let question = PermissionCheck::Exchange(Access::Write, "a");
        let other = PermissionCheck::Exchange(Access::Write, "b");
        let mut grants = PermissionCache::default();
        let mut asked = Vec::new();
        assert_eq!(
            grants.decide(question, 0, GRACE_MS, &mut asked),
            Decision::Pending
        );
        answer(&mut grants, asked.remove(0), Ok(()), 0);
        grants.end_client_action();

        // The grant is so old that it is both refreshed and awaited.
        let now_ms = 3 * TTL_MS;
        assert_eq!(
            [question, other].map(|question| grants.decide(question, now_ms, GRACE_MS, &mut asked)),
            [Decision::Pending, Decision::Pending]
        );
        let refusal = DenialReason::Refused("no".into());
        answer(&mut grants, asked.remove(1), Ok(()), now_ms);
        answer(&mut grants, asked.remove(0), Err(refusal.clone()), now_ms);
        assert_eq!(
            grants.decide(question, now_ms, GRACE_MS, &mut asked),
            Decision::Denied(refusal)
        );
    }
}
