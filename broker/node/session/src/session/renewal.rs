//! The expiry of a login, and its renewal with a new token.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_machines::auth::{
    BackendKind, BackendPair, Credentials, Password, Principal, Question, Rights,
};
use warren_machines::metadata::Access;

use super::opening::printable;
use super::undecided::decided;
use super::{Effect, Event, Reason, Refusal, Session};

/// The wall clock may be corrected while a timer runs, so an idle session reads it this often.
const CLOCK_POLL_MS: u64 = 15_000;

/// The text of [`Event::Renewed`] if the secret itself is refused, and not the virtual host.
pub const SECRET_REFUSED: &str = "New secret was refused by one of the backends";

/// The steps of a renewal. Input waits meanwhile.
pub(super) enum Renewal {
    /// The backends check the token.
    Token,
    /// This principal takes over once no question about its predecessor is awaited.
    Accepted(Arc<Principal>),
    /// The virtual host and the consumers are checked again.
    Access,
}

/// The entry of the chain that has accepted the principal.
pub(super) fn backends(principal: &Principal) -> BackendPair {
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
    #[inline]
    pub(super) fn has_expired(&self) -> bool {
        self.login
            .expires_ms
            .is_some_and(|expires_ms| (self.limits.wall_ms)() >= expires_ms)
    }

    pub(super) fn expire(&mut self) {
        self.login.expires_ms = None;
        self.permissions.review.is_revoked = true;
        self.fail(Refusal::new(Reason::Expired, "credential expired"));
    }

    /// When the session needs a turn to notice its expiry.
    pub(super) fn expiry_check_ms(&self) -> Option<u64> {
        Some(
            self.now_ms
                + self
                    .login
                    .expires_ms?
                    .saturating_sub((self.limits.wall_ms)())
                    .min(CLOCK_POLL_MS),
        )
    }

    /// Replaces the client's token, and checks the virtual host and the consumers again.
    /// [`Event::Renewed`] follows. A user who has a password may pass any secret, unless the
    /// protocol `checks_password`.
    pub fn renew(&mut self, secret: &[u8], checks_password: bool) {
        let pair = backends(&self.principal);
        if checks_password || [pair.authn, pair.authz].contains(&BackendKind::OAuth2) {
            let user = self.principal.name.to_string();
            let password = Some(Password(secret.to_vec()));
            let credentials = Credentials {
                peer: self.endpoints.peer.ip(),
                user,
                password,
                is_http: false,
                vhost: self
                    .permissions
                    .device
                    .as_ref()
                    .map(|device| device.vhost.clone()),
                client_id: self
                    .permissions
                    .device
                    .as_ref()
                    .map(|device| device.client_id.clone()),
            };
            self.effects
                .push(Effect::Renew(pair, Box::new(credentials)));
            self.renewal = Some(Renewal::Token);
        } else {
            self.renewal = Some(Renewal::Accepted(Arc::clone(&self.principal)));
            self.repeat_undecided();
        }
    }

    pub(super) fn on_token_checked(&mut self, result: Result<Arc<Principal>, String>) {
        let Some(Renewal::Token) = self.renewal else {
            return;
        };
        let reason = match result {
            Ok(new) if new.name != self.principal.name => {
                format!("the token is for user '{}'", new.name)
            }
            Ok(new) if new.has_expired((self.limits.wall_ms)()) => {
                "the token has expired".to_owned()
            }
            Ok(new) => {
                self.renewal = Some(Renewal::Accepted(new));
                return self.repeat_undecided();
            }
            Err(reason) => reason,
        };
        tracing::warn!(peer = %self.endpoints.peer, user = %self.user, reason = %printable(&reason), "a new token was refused");
        self.end_renewal(Err(Refusal::new(Reason::NoVhostAccess, SECRET_REFUSED)));
    }

    pub(super) fn continue_renewal(&mut self) {
        if let Some(Renewal::Accepted(principal)) = &self.renewal {
            self.set_principal(Arc::clone(principal));
            self.renewal = Some(Renewal::Access);
        }
        let Some(Renewal::Access) = self.renewal else {
            return;
        };
        let Some(result) = decided(self.check_vhost(&self.vhost.clone())).transpose() else {
            return;
        };
        if result.is_ok() {
            self.end_unreadable_consumers(false);
        }
        if !self.permissions.grants.is_awaiting() {
            self.end_renewal(result);
        }
    }

    fn end_renewal(&mut self, result: Result<(), Refusal>) {
        self.renewal = None;
        self.events.push_back(Event::Renewed(result));
    }

    /// After a renewal the protocol checks its links, and the client can still settle what it has.
    /// A review leaves it nothing.
    pub(super) fn end_unreadable_consumers(&mut self, is_review: bool) {
        let catalog = self.catalog();
        let mut checked = BTreeMap::new();
        self.add_work(self.consumers.len());
        for (id, group) in self.consumer_queues(None) {
            let Some(queue) = catalog
                .queue_by_group(group)
                .filter(|_| is_review || !self.consumers[&id].is_link)
            else {
                continue;
            };
            let check = || decided(self.allow(Question::Queue(Access::Read, &queue.name)));
            if let Err(refusal) = checked.entry(group).or_insert_with(check) {
                self.end_consumer(id, refusal.clone(), is_review);
            }
        }
    }
}
