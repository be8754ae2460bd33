//! The expiry of a login, and its renewal with a new token.
//!
//! A *principal* is an authenticated user with its rights. A *backend* is a source of logins and
//! permissions, such as an LDAP server.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_machines::auth::{BackendKind, BackendPair, Password, Principal, Question, Rights};
use warren_machines::metadata::Access;

use super::consume::Unsettled;
use super::opening::printable;
use super::undecided::decided;
use super::{Effect, Event, Reason, Refusal, Session};
use crate::logins::LoginError;

/// The wall clock may be corrected while a timer runs, so an idle session reads it this often.
const CLOCK_POLL_MS: u64 = 15_000;

/// Why [`Session::renew`] has failed. The text is for the client.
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
pub(super) enum Renewal {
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
pub(super) enum Recheck {
    /// The client has a new token. The protocol checks the consumers with link credit itself, and
    /// the client can still settle the deliveries of a consumer that is ended.
    Renewal,
    /// The user's permissions may have changed. All consumers are checked, and one that is ended
    /// loses its unsettled deliveries.
    Review,
}

/// The entry of the chain of backends that has accepted the principal.
pub(super) fn accepting_backends(principal: &Principal) -> BackendPair {
    let authz = match &principal.rights {
        Rights::All | Rights::Local => BackendKind::Internal,
        Rights::Scopes(_) => BackendKind::OAuth2,
        Rights::Remote(remote) => remote.backend,
    };
    BackendPair {
        authn: principal.authn,
        authz,
    }
}

impl Session {
    /// Whether the client's token has expired.
    #[inline]
    pub(super) fn has_expired(&self) -> bool {
        self.login
            .expires_ms
            .is_some_and(|expires_ms| (self.limits.wall_ms)() >= expires_ms)
    }

    /// Closes the connection because the client's token has expired.
    pub(super) fn expire(&mut self) {
        self.login.expires_ms = None;
        self.permissions.review.is_revoked = true;
        self.fail(Refusal::new(Reason::Expired, "credential expired"));
    }

    /// When the session has to run next to notice that its token has expired, on the session's
    /// clock. `None` if the login does not expire.
    pub(super) fn expiry_check_ms(&self) -> Option<u64> {
        let expires_ms = self.login.expires_ms?;
        let remaining_ms = expires_ms.saturating_sub((self.limits.wall_ms)());
        Some(self.now_ms + remaining_ms.min(CLOCK_POLL_MS))
    }

    /// Replaces the client's token, and checks the virtual host and the consumers again.
    /// [`Event::Renewed`] follows.
    ///
    /// For a user who has logged in with a password, `secret` is ignored unless `checks_password`.
    pub fn renew(&mut self, secret: &[u8], checks_password: bool) {
        let backends = accepting_backends(&self.principal);
        let uses_token =
            backends.authn == BackendKind::OAuth2 || backends.authz == BackendKind::OAuth2;

        if checks_password || uses_token {
            let user = self.principal.name.to_string();
            let credentials = self.credentials(user, Some(Password(secret.to_vec())));
            self.effects
                .push(Effect::Renew(backends, Box::new(credentials)));
            self.renewal = Some(Renewal::CheckingToken);
        } else {
            self.renewal = Some(Renewal::Accepted(Arc::clone(&self.principal)));
            self.repeat_undecided();
        }
    }

    /// Continues or ends the renewal with the backends' verdict on the new token.
    pub(super) fn on_token_checked(&mut self, result: Result<Arc<Principal>, LoginError>) {
        let Some(Renewal::CheckingToken) = self.renewal else {
            return;
        };
        match result {
            Ok(principal) if principal.name != self.principal.name => {
                self.refuse_token(&format!("the token is for user '{}'", principal.name));
            }
            Ok(principal) if principal.has_expired((self.limits.wall_ms)()) => {
                self.refuse_token("the token has expired");
            }
            Ok(principal) => {
                self.renewal = Some(Renewal::Accepted(principal));
                self.repeat_undecided();
            }
            Err(error) => self.refuse_token(&error.to_string()),
        }
    }

    /// Fails the renewal. `reason` goes to the log, and not to the client.
    fn refuse_token(&mut self, reason: &str) {
        tracing::warn!(
            peer = %self.endpoints.peer,
            user = %self.user,
            reason = %printable(reason),
            "a new token was refused"
        );
        self.end_renewal(Err(RenewalError::SecretRefused));
    }

    /// Switches the session to the accepted new token, and checks the permissions for the virtual
    /// host and the consumers with it. If a check has to wait for the backend, this is called again
    /// after the answer.
    pub(super) fn continue_renewal(&mut self) {
        if let Some(Renewal::Accepted(principal)) = &self.renewal {
            self.set_principal(Arc::clone(principal));
            self.renewal = Some(Renewal::CheckingAccess);
        }
        let Some(Renewal::CheckingAccess) = self.renewal else {
            return;
        };

        let result = match self.check_vhost(&self.vhost.clone()) {
            Ok(()) => {
                self.end_unreadable_consumers(Recheck::Renewal);
                Ok(())
            }
            Err(refusal) if refusal.reason == Reason::Undecided => return,
            Err(refusal) => Err(RenewalError::VhostRefused(refusal)),
        };
        if !self.permissions.grants.is_awaiting() {
            self.end_renewal(result);
        }
    }

    fn end_renewal(&mut self, result: Result<(), RenewalError>) {
        self.renewal = None;
        self.events.push_back(Event::Renewed(result));
    }

    /// Ends the consumers whose queue the user may no longer read.
    pub(super) fn end_unreadable_consumers(&mut self, recheck: Recheck) {
        let unsettled = match recheck {
            Recheck::Renewal => Unsettled::Keep,
            Recheck::Review => Unsettled::Requeue,
        };
        let catalog = self.catalog();
        self.add_work(self.consumers.len());

        // Each queue is checked once, however many consumers it has.
        let mut verdicts = BTreeMap::new();
        for (id, group) in self.consumer_queues(None) {
            let Some(queue) = catalog.queue_by_group(group) else {
                continue;
            };
            if recheck == Recheck::Renewal && self.consumers[&id].is_link {
                continue;
            }
            let verdict = verdicts
                .entry(group)
                .or_insert_with(|| decided(self.allow(Question::Queue(Access::Read, &queue.name))));
            if let Err(refusal) = verdict {
                self.end_consumer(id, refusal.clone(), unsettled);
            }
        }
    }
}
