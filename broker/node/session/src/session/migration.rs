//! A client of a vhost that moves in from another broker is relayed to that broker, or waits for
//! the switch to end.

use bytes::Bytes;
use warren_machines::auth::Rights;
use warren_machines::metadata;
use warren_machines::metadata::migration::{COPIER, Stage};

use super::{Phase, Reason, Refusal, Session};

/// How long a client may wait: twice the default for the longest pause.
const WAIT_MS_MAX: u64 = 60_000;

impl Session {
    /// The `channel_max` and `frame_max` to offer. The client has not named its vhost yet, so every
    /// broker that it may be relayed to must accept them.
    pub(super) fn offered_limits(&mut self) -> (u16, u32) {
        fn lower<T: Ord + Default>(one: T, other: T) -> T {
            [one, other]
                .into_iter()
                .filter(|limit| *limit != T::default())
                .min()
                .unwrap_or_default()
        }
        let catalog = self.catalog();
        let pending = catalog
            .migrations()
            .filter(|(_, migration)| !migration.stage.has_moved());
        pending.fold(
            (self.limits.channel_max, self.limits.frame_max),
            |(channels, frame), (_, migration)| {
                (
                    lower(channels, migration.source.channel_max),
                    lower(frame, migration.source.frame_max),
                )
            },
        )
    }

    /// Returns whether the vhost's migration keeps the session from opening it now.
    pub(super) fn awaits_migration(&mut self, vhost: &str) -> Result<bool, Refusal> {
        let catalog = self.catalog();
        let stage = catalog.stage(vhost);
        if self.login.is_internal {
            let is_copier =
                self.principal.rights == Rights::All && self.principal.name.as_str() == COPIER;
            let may_enter = stage.has_moved() || (stage == Stage::Moving && is_copier);
            return if may_enter {
                Ok(false)
            } else {
                Err(metadata::Refusal::Migrating(vhost.into()).into())
            };
        }
        // The switch copies the users again.
        if self
            .principal
            .account(&catalog)
            .is_some_and(|user| user.password_epoch != self.login.password_epoch)
            && self.phase != Phase::Opening
        {
            return Err(Refusal::new(
                Reason::Forced,
                format!("the password of user '{}' has changed", self.user),
            ));
        }
        if !stage.is_open() {
            // The old broker checks the client's credentials itself, but its backends only see this
            // node's address.
            if self.phase == Phase::Opening && self.principal.rights != Rights::Local {
                self.check_vhost(vhost)?;
            }
            if self.phase == Phase::Opening {
                self.vhost = vhost.into();
                self.deadline_ms = Some(self.now_ms + WAIT_MS_MAX);
            }
            self.phase = if stage.is_locked() {
                Phase::Switching
            } else {
                Phase::Dialing
            };
        }
        Ok(!stage.is_open())
    }

    /// The password that the client has logged in with; `None` after a login by certificate.
    pub fn password(&self) -> Option<Bytes> {
        self.login.password.clone()
    }

    /// Ends [`Phase::Dialing`].
    pub fn on_dialed(&mut self, result: Result<(), Refusal>) {
        let stage = self.catalog().stage(&self.vhost);
        match result {
            _ if self.phase != Phase::Dialing => {}
            // The client must not learn of the lock: many give up for good when they are refused.
            _ if stage.is_locked() || (result.is_err() && !stage.is_relayed()) => {
                self.phase = Phase::Switching
            }
            Ok(()) => {
                tracing::info!(peer = %self.endpoints.peer, user = %self.user, vhost = %self.vhost, "connection relayed");
                self.phase = Phase::Relayed;
                self.deadline_ms = None;
                self.login.password = None;
                // Only the old broker sees the client's new tokens, so it enforces the expiry.
                self.login.expires_ms = None;
            }
            refused => self.on_opened(refused),
        }
    }
}
