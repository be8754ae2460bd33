//! The expiry of a login, and its renewal with a new token.
//!
//! A *principal* is an authenticated user with its rights. A *backend* is a source of logins and
//! permissions, such as an LDAP server.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_machines::auth::{
    AuthBackendPair, BackendKind, Password, PermissionCheck, PermissionSource, Principal,
};
use warren_machines::metadata::Access;

use super::consume::UnsettledPolicy;
use super::suspended::none_if_pending;
use super::{Effect, Event, Reason, Refusal, Session};
use crate::logins::LoginError;

/// How often an idle session compares its token's expiry with the wall clock. One timer is not
/// enough, because the wall clock may be corrected while it runs.
const EXPIRY_POLL_INTERVAL_MS: u64 = 15_000;

/// Why [`Session::renew_token`] has failed. The text is for the client.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// The new secret is invalid, has expired, or belongs to another user.
    #[error("New secret was refused by one of the backends")]
    SecretRefused,
    /// The new secret is valid, but the user can no longer use the session's virtual host.
    #[error(transparent)]
    VhostRefused(Refusal),
}

impl From<RenewalError> for Refusal {
    fn from(error: RenewalError) -> Self {
        match error {
            RenewalError::SecretRefused => Self::new(Reason::NoVhostAccess, error.to_string()),
            RenewalError::VhostRefused(refusal) => refusal,
        }
    }
}

/// The steps in which a client's token is replaced by a new one. The client's input waits
/// meanwhile.
pub(super) enum RenewalStage {
    /// The backends check the token.
    CheckingToken,
    /// The new token is accepted. This principal replaces the old one once the backend has answered
    /// all pending permission checks for the old one.
    Accepted(Arc<Principal>),
    /// The permissions for the virtual host and the consumers are checked again, with the new
    /// token.
    CheckingAccess,
}

/// The occasion on which a session checks the permissions of its consumers again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RecheckCause {
    /// The client has a new token. The protocol checks the consumers with link credit itself, and
    /// the client can still settle the deliveries of a consumer that is ended.
    Renewal,
    /// The user's permissions may have changed. All consumers are checked, and one that is ended
    /// loses its unsettled deliveries.
    Review,
}

/// The pair of backends that has authenticated and authorized this principal.
pub(super) fn accepting_backends(principal: &Principal) -> AuthBackendPair {
    let authz = match &principal.rights {
        PermissionSource::All | PermissionSource::Local => BackendKind::Internal,
        PermissionSource::Scopes(_) => BackendKind::OAuth2,
        PermissionSource::Remote(remote) => remote.backend,
    };
    AuthBackendPair {
        authn: principal.authn,
        authz,
    }
}

impl Session {
    /// Whether the client's token has expired.
    #[inline]
    pub(super) fn has_token_expired(&self) -> bool {
        self.login
            .token_expires_at_ms
            .is_some_and(|expires_ms| (self.limits.wall_clock_ms)() >= expires_ms)
    }

    /// Closes the connection because the client's token has expired.
    pub(super) fn on_token_expired(&mut self) {
        self.login.token_expires_at_ms = None;
        self.permissions.review.is_login_revoked = true;
        self.close_with_error(Refusal::new(Reason::Expired, "credential expired"));
    }

    /// When the session has to run next to notice that its token has expired, on the session's
    /// clock. `None` if the login does not expire.
    pub(super) fn next_expiry_check_at_ms(&self) -> Option<u64> {
        let expires_ms = self.login.token_expires_at_ms?;
        let remaining_ms = expires_ms.saturating_sub((self.limits.wall_clock_ms)());
        Some(self.now_ms + remaining_ms.min(EXPIRY_POLL_INTERVAL_MS))
    }

    /// Replaces the client's token, and checks the virtual host and the consumers again.
    /// [`Event::TokenRenewed`] follows.
    ///
    /// For a user who has logged in with a password, `secret` is ignored unless `checks_password`.
    pub fn renew_token(&mut self, secret: &[u8], checks_password: bool) {
        let backends = accepting_backends(&self.principal);
        let uses_token =
            backends.authn == BackendKind::OAuth2 || backends.authz == BackendKind::OAuth2;

        if checks_password || uses_token {
            let user = self.principal.name.to_string();
            let credentials = self.build_credentials(user, Some(Password(secret.to_vec())));
            self.effects
                .push(Effect::RenewToken(backends, Box::new(credentials)));
            self.token_renewal = Some(RenewalStage::CheckingToken);
        } else {
            self.token_renewal = Some(RenewalStage::Accepted(Arc::clone(&self.principal)));
            self.retry_suspended_actions();
        }
    }

    /// Continues or ends the renewal with the backends' verdict on the new token.
    pub(super) fn on_token_checked(&mut self, result: Result<Arc<Principal>, LoginError>) {
        let Some(RenewalStage::CheckingToken) = self.token_renewal else {
            return;
        };
        match result {
            Ok(principal) if principal.name != self.principal.name => {
                self.refuse_token(&format!("the token is for user '{}'", principal.name));
            }
            Ok(principal) if principal.has_expired((self.limits.wall_clock_ms)()) => {
                self.refuse_token("the token has expired");
            }
            Ok(principal) => {
                self.token_renewal = Some(RenewalStage::Accepted(principal));
                self.retry_suspended_actions();
            }
            Err(error) => self.refuse_token(&error.to_string()),
        }
    }

    /// Fails the renewal. `reason` goes to the log, and not to the client.
    fn refuse_token(&mut self, reason: &str) {
        self.log_error("a new token was refused", reason);
        self.finish_renewal(Err(RenewalError::SecretRefused));
    }

    /// Switches the session to the accepted new token, and checks the permissions for the virtual
    /// host and the consumers with it. If a check has to wait for the backend, this is called again
    /// after the answer.
    pub(super) fn continue_renewal(&mut self) {
        if let Some(RenewalStage::Accepted(principal)) = &self.token_renewal {
            self.set_principal(Arc::clone(principal));
            self.token_renewal = Some(RenewalStage::CheckingAccess);
        }
        let Some(RenewalStage::CheckingAccess) = self.token_renewal else {
            return;
        };

        let result = match self.authorize_and_set_vhost(&self.vhost.clone()) {
            Ok(()) => {
                self.revoke_unauthorized_consumers(RecheckCause::Renewal);
                Ok(())
            }
            Err(refusal) if refusal.reason == Reason::AuthorizationPending => return,
            Err(refusal) => Err(RenewalError::VhostRefused(refusal)),
        };
        if !self.permissions.backend_cache.awaits_backend() {
            self.finish_renewal(result);
        }
    }

    fn finish_renewal(&mut self, result: Result<(), RenewalError>) {
        self.token_renewal = None;
        self.pending_events.push_back(Event::TokenRenewed(result));
    }

    /// Ends the consumers whose queue the user may no longer read.
    pub(super) fn revoke_unauthorized_consumers(&mut self, recheck: RecheckCause) {
        let unsettled = match recheck {
            RecheckCause::Renewal => UnsettledPolicy::Keep,
            RecheckCause::Review => UnsettledPolicy::Requeue,
        };
        let catalog = self.catalog();
        self.add_work_steps(self.consumers.len());

        // Each queue is checked once, however many consumers it has.
        let mut verdicts = BTreeMap::new();
        for (id, group) in self.consumer_queues(None) {
            let Some(queue) = catalog.queue_by_group(group) else {
                continue;
            };
            if recheck == RecheckCause::Renewal && self.consumers[&id].has_link_credit {
                continue;
            }
            let verdict = verdicts.entry(group).or_insert_with(|| {
                none_if_pending(self.authorize(PermissionCheck::Queue(Access::Read, &queue.name)))
            });
            if let Err(refusal) = verdict {
                self.revoke_consumer(id, refusal.clone(), unsettled);
            }
        }
    }
}
