//! Opening a virtual host that is being migrated from another broker.
//!
//! While the old broker still has the virtual host, a client is *relayed*: this node logs it in
//! there (*dialing*), and passes its bytes on. During the *switch*, in which this cluster takes the
//! virtual host over, new clients wait.

use bytes::Bytes;
use warren_machines::auth::PermissionSource;
use warren_machines::metadata;
use warren_machines::metadata::migration::{MIGRATION_USER_NAME, Stage};

use super::{Phase, Reason, Refusal, Session};

/// How long a client may wait for a migrating vhost to be switched to this cluster: twice the
/// default for a migration's longest pause.
const SWITCH_WAIT_TIMEOUT_MS: u64 = 60_000;

/// Whether a vhost's migration lets a session open the vhost on this cluster now.
pub(super) enum VhostAdmission {
    Allowed,
    /// The session has entered [`Phase::DialingOldBroker`] or [`Phase::AwaitingMigrationSwitch`]
    /// instead.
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
    pub(super) fn offered_channel_and_frame_max(&mut self) -> (u16, u32) {
        let mut channel_max = self.limits.channel_max;
        let mut frame_max = self.limits.frame_max;
        for (_, migration) in self.catalog().migrations() {
            if !migration.stage.is_switch_committed() {
                channel_max = stricter_limit(channel_max, migration.source.channel_max);
                frame_max = stricter_limit(frame_max, migration.source.frame_max);
            }
        }
        (channel_max, frame_max)
    }

    /// Decides whether the vhost's migration lets the session open it now. If not, the session
    /// begins to be relayed, or to wait for the switch.
    pub(super) fn check_migration(&mut self, vhost: &str) -> Result<VhostAdmission, Refusal> {
        let catalog = self.catalog();
        let stage = catalog.migration_stage(vhost);

        if self.login.is_internal {
            let is_copier = self.principal.rights == PermissionSource::All
                && self.principal.name.as_str() == MIGRATION_USER_NAME;
            if stage.is_switch_committed() || (stage == Stage::Moving && is_copier) {
                return Ok(VhostAdmission::Allowed);
            }
            return Err(metadata::Refusal::Migrating(vhost.into()).into());
        }

        // The switch copies the users again, so the password may change while the client waits.
        let has_waited = self.phase != Phase::Opening;
        let has_new_password = self
            .principal
            .local_user(&catalog)
            .is_some_and(|user| user.password_epoch != self.login.password_epoch);
        if has_waited && has_new_password {
            let text = format!(
                "the password of user '{}' has changed",
                self.display_user_name
            );
            return Err(Refusal::new(Reason::Forced, text));
        }

        if stage.is_served_here() {
            return Ok(VhostAdmission::Allowed);
        }

        if !has_waited {
            // The old broker checks the client's credentials itself, but its backends only see this
            // node's address.
            if self.principal.rights != PermissionSource::Local {
                self.authorize_and_set_vhost(vhost)?;
            }
            self.vhost = vhost.into();
            self.phase_deadline_ms = Some(self.now_ms + SWITCH_WAIT_TIMEOUT_MS);
        }
        self.phase = if stage.is_source_locked() {
            Phase::AwaitingMigrationSwitch
        } else {
            Phase::DialingOldBroker
        };
        Ok(VhostAdmission::Deferred)
    }

    /// The password that the client has logged in with; `None` after a login by certificate.
    pub fn password(&self) -> Option<Bytes> {
        self.login.password.clone()
    }

    /// Ends [`Phase::DialingOldBroker`] with the result of logging the client in to the broker that
    /// its vhost is migrated from. The client is then relayed there, waits for the switch, or is
    /// refused.
    pub fn on_old_broker_login(&mut self, result: Result<(), Refusal>) {
        let stage = self.catalog().migration_stage(&self.vhost);
        if self.phase != Phase::DialingOldBroker {
            return;
        }

        // The client must not learn that the vhost is locked for the switch: many clients give up
        // for good when they are refused.
        if stage.is_source_locked() || (result.is_err() && !stage.is_served_by_source()) {
            self.phase = Phase::AwaitingMigrationSwitch;
            return;
        }
        if result.is_err() {
            self.finish_opening_vhost(result);
            return;
        }

        tracing::info!(
            peer = %self.endpoints.peer,
            user = %self.display_user_name,
            vhost = %self.vhost,
            "connection relayed"
        );
        self.phase = Phase::Relayed;
        self.phase_deadline_ms = None;
        self.login.password = None;
        // Only the old broker sees the client's new tokens, so it enforces the expiry.
        self.login.token_expires_at_ms = None;
    }
}
