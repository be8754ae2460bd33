//! Applies changes to a queue's settings at run time. Only the settings that policies can set ever
//! change, and whether the queue is paused.
//!
//! The queue starts with the settings from its declaration, which every replica knows. Later
//! settings come through the log, each with a version. The machine ignores versions that are not
//! newer than the current one, so every new leader can send the latest settings again. Settings
//! that the first release did not know always come through the log, even if the declaration has
//! them.
//!
//! New length limits apply at once. A new message TTL or retry delay applies only to messages that
//! are published or requeued afterwards. If `x-expires` changes, or the queue is resumed, its idle
//! time starts again.

use warren_proto::queue::Configure;
use warren_proto::version;

use super::{Arguments, Config, MachineRules};

impl Config {
    /// The command that makes a queue use these settings.
    pub fn to_configure_command(&self, version: u64) -> Configure {
        let settings =
            serde_json::to_vec(&self.settings).expect("settings are numbers and strings");
        Configure {
            version,
            settings: settings.into(),
            is_paused: self.is_paused,
        }
    }

    /// Returns a copy of this configuration whose changeable settings are replaced by those in
    /// `configure`; `None` if those cannot be decoded.
    pub(crate) fn with_settings_from(&self, configure: &Configure) -> Option<Self> {
        let new: Arguments = serde_json::from_slice(&configure.settings).ok()?;
        let settings = Arguments {
            // Single active consumer, the highest priority and deduplication never change: the
            // machine's data structures depend on them, and no policy can set them.
            single_active_consumer: self.settings.single_active_consumer,
            priority_max: self.settings.priority_max,
            deduplicates: self.settings.deduplicates,
            ..new
        };
        Some(Self {
            settings,
            is_paused: configure.is_paused,
            ..*self
        })
    }
}

/// Applies a `Configure` command: replaces the queue's settings, unless the queue is deleted or the
/// command's version is not newer than the current one.
pub(crate) fn apply_configure(machine: &mut impl MachineRules, configure: &Configure) {
    let base = machine.base_mut();
    if base.is_deleted || configure.version <= base.config_version {
        return;
    }
    let Some(config) = base.config.with_settings_from(configure) else {
        base.totals.malformed_batches += 1;
        return;
    };

    machine.prepare_for_new_config(&config);
    let base = machine.base_mut();
    if config.settings.grouping.is_some() {
        base.raise_format_version(version::MESSAGE_GROUPS);
    }
    if config.settings.has_rate_limit() {
        base.raise_format_version(version::RATE_LIMITS);
    }
    if config.is_paused {
        base.raise_format_version(version::QUEUE_PAUSE);
    }
    base.config = config;
    base.config_version = configure.version;
}
