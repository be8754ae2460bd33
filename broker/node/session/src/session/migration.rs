//! Opening a virtual host that is being migrated from another broker.
//!
//! While the old broker still has the virtual host, a client is *relayed*: this node logs it in
//! there (*dialing*), and passes its bytes on. During the *switch*, in which this cluster takes the
//! virtual host over, new clients wait.

use bytes::Bytes;
use warren_machines::auth::Rights;
use warren_machines::metadata;
use warren_machines::metadata::migration::{COPIER, Stage};

use super::{Phase, Reason, Refusal, Session};

/// How long a client may wait for a migrating vhost to be switched to this cluster: twice the
/// default for a migration's longest pause.
const WAIT_MS_MAX: u64 = 60_000;

/// Whether a vhost's migration lets a session open the vhost on this cluster now.
pub(super) enum VhostEntry {
    Allowed,
    /// The session has entered [`Phase::Dialing`] or [`Phase::Switching`] instead.
    Deferred,
}

/// The stricter of two limits, where zero means no limit.
fn stricter_limit<T: Ord + Default>(one: T, other: T) -> T {
    let unlimited = T::default();
    if one == unlimited {
        other
    } else if other == unlimited {
        one
    } else {
        one.min(other)
    }
}

impl Session {
    /// The `channel_max` and `frame_max` to offer to a client. The client has not named its vhost
    /// yet, so every broker that it may be relayed to during a migration must accept these values.
    pub(super) fn offered_limits(&mut self) -> (u16, u32) {
        let mut channel_max = self.limits.channel_max;
        let mut frame_max = self.limits.frame_max;
        for (_, migration) in self.catalog().migrations() {
            if !migration.stage.has_moved() {
                channel_max = stricter_limit(channel_max, migration.source.channel_max);
                frame_max = stricter_limit(frame_max, migration.source.frame_max);
            }
        }
        (channel_max, frame_max)
    }

    /// Decides whether the vhost's migration lets the session open it now. If not, the session
    /// begins to be relayed, or to wait for the switch.
    pub(super) fn check_migration(&mut self, vhost: &str) -> Result<VhostEntry, Refusal> {
        let catalog = self.catalog();
        let stage = catalog.stage(vhost);

        if self.login.is_internal {
            let is_copier =
                self.principal.rights == Rights::All && self.principal.name.as_str() == COPIER;
            if stage.has_moved() || (stage == Stage::Moving && is_copier) {
                return Ok(VhostEntry::Allowed);
            }
            return Err(metadata::Refusal::Migrating(vhost.into()).into());
        }

        // The switch copies the users again, so the password may change while the client waits.
        let has_waited = self.phase != Phase::Opening;
        let has_new_password = self
            .principal
            .account(&catalog)
            .is_some_and(|user| user.password_epoch != self.login.password_epoch);
        if has_waited && has_new_password {
            let text = format!("the password of user '{}' has changed", self.user);
            return Err(Refusal::new(Reason::Forced, text));
        }

        if stage.is_open() {
            return Ok(VhostEntry::Allowed);
        }

        if !has_waited {
            // The old broker checks the client's credentials itself, but its backends only see this
            // node's address.
            if self.principal.rights != Rights::Local {
                self.check_vhost(vhost)?;
            }
            self.vhost = vhost.into();
            self.deadline_ms = Some(self.now_ms + WAIT_MS_MAX);
        }
        self.phase = if stage.is_locked() {
            Phase::Switching
        } else {
            Phase::Dialing
        };
        Ok(VhostEntry::Deferred)
    }

    /// The password that the client has logged in with; `None` after a login by certificate.
    pub fn password(&self) -> Option<Bytes> {
        self.login.password.clone()
    }

    /// Ends [`Phase::Dialing`] with the result of logging the client in to the broker that its
    /// vhost is migrated from. The client is then relayed there, waits for the switch, or is
    /// refused.
    pub fn on_dialed(&mut self, result: Result<(), Refusal>) {
        let stage = self.catalog().stage(&self.vhost);
        if self.phase != Phase::Dialing {
            return;
        }

        // The client must not learn that the vhost is locked for the switch: many clients give up
        // for good when they are refused.
        if stage.is_locked() || (result.is_err() && !stage.is_relayed()) {
            self.phase = Phase::Switching;
            return;
        }
        if result.is_err() {
            self.on_opened(result);
            return;
        }

        tracing::info!(
            peer = %self.endpoints.peer,
            user = %self.user,
            vhost = %self.vhost,
            "connection relayed"
        );
        self.phase = Phase::Relayed;
        self.deadline_ms = None;
        self.login.password = None;
        // Only the old broker sees the client's new tokens, so it enforces the expiry.
        self.login.expires_ms = None;
    }
}
