//! Changes to the queue's settings: those that policies can set.
//!
//! The queue starts with the settings from its declaration, which every replica knows. Later settings come through the
//! log, each with a version. The machine ignores versions that are not newer than the current one, so every new leader
//! can send the latest settings again.
//!
//! New length limits apply at once. A new message TTL or retry delay applies only to messages that are published or
//! requeued afterwards. If `x-expires` changes, the queue's idle time starts again.

use warren_proto::queue::Configure;

use super::{Arguments, Config, QueueMachine};

impl Config {
    /// The command that makes a queue use these settings.
    pub fn to_proto(&self, version: u64) -> Configure {
        let settings = serde_json::to_vec(&self.settings).expect("settings are numbers and strings");
        Configure { version, settings: settings.into() }
    }

    /// These settings, with the changeable ones replaced by those in `configure`; `None` if it does not decode.
    pub(super) fn changed_by(&self, configure: &Configure) -> Option<Self> {
        let new: Arguments = serde_json::from_slice(&configure.settings).ok()?;
        let settings = Arguments {
            // Single active consumer, the highest priority and deduplication never change: the machine's data
            // structures depend on them, and no policy can set them.
            single_active_consumer: self.settings.single_active_consumer,
            priority_max: self.settings.priority_max,
            deduplicates: self.settings.deduplicates,
            ..new
        };
        Some(Self { settings, ..*self })
    }
}

impl QueueMachine {
    /// The version of the current settings; 0 if they are those from the declaration.
    #[inline]
    pub fn config_version(&self) -> u64 {
        self.config_version
    }

    /// Replaces the settings, unless `configure` is not newer than the current ones.
    pub(super) fn configure(&mut self, configure: &Configure) {
        if self.ended || configure.version <= self.config_version {
            return;
        }
        let Some(config) = self.config.changed_by(configure) else {
            self.totals.malformed += 1;
            return;
        };
        // What has expired goes where the old settings say.
        self.expire_all();
        let (old, new) = (self.config.settings.bytes_max.is_some(), config.settings.bytes_max.is_some());
        if old != new {
            self.recount_sizes(new);
        }
        if config.settings.expires_ms != self.config.settings.expires_ms {
            self.last_used_ms = config.settings.expires_ms.map_or(0, |_| self.now_ms.max(1));
        }
        self.config = config;
        self.config_version = configure.version;
    }

    /// Starts or stops counting the size of messages for `x-max-length-bytes`. The machine sees a message's body and
    /// properties only when it is published. So a message that was published before the limit was set counts with the
    /// size of its whole publish payload.
    fn recount_sizes(&mut self, is_limited: bool) {
        let messages: Vec<(u64, u32)> = {
            let ready = self.ready.messages().map(|(seq, log_ref)| (seq, log_ref.len));
            let unacked = self.stored_unacked().map(|(seq, unacked)| (seq, unacked.log_ref.len));
            let delayed = self.delayed.iter();
            let delayed = delayed.map(|(seq, delayed)| (seq, delayed.message.log_ref.len));
            ready.chain(unacked).chain(delayed).collect()
        };
        for (seq, len) in messages {
            let is_ready = self.ready.contains(seq);
            self.attribute_index.resize(seq, if is_limited { len } else { 0 }, is_ready);
        }
    }
}
