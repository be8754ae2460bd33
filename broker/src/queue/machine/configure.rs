//! Changes to the queue's settings: those that policies can set.
//!
//! The queue starts with the settings from its declaration, which every replica knows. Later settings come through the
//! log, each with a version. The machine ignores versions that are not newer than the current one, so every new leader
//! can send the latest settings again.
//!
//! New length limits apply at once. A new message TTL or retry delay applies only to messages that are published or
//! requeued afterwards. If `x-expires` changes, the queue's idle time starts again.

use warren_proto::queue::{self as proto, Configure};

use super::{Config, DelayedRetry, Overflow, QueueMachine};

impl DelayedRetry {
    fn to_proto(self) -> proto::DelayedRetry {
        proto::DelayedRetry {
            failed: self.failed,
            returned: self.returned,
            min_ms: self.min_ms,
            max_ms: self.max_ms,
        }
    }

    fn from_proto(delayed_retry: &proto::DelayedRetry) -> Option<Self> {
        (*delayed_retry != proto::DelayedRetry::default()).then_some(Self {
            failed: delayed_retry.failed,
            returned: delayed_retry.returned,
            min_ms: delayed_retry.min_ms,
            max_ms: delayed_retry.max_ms,
        })
    }
}

impl Overflow {
    pub(super) fn to_proto(self) -> u32 {
        match self {
            Self::DropHead => 0,
            Self::RejectPublish => 1,
            Self::RejectPublishDlx => 2,
        }
    }

    fn from_proto(overflow: u32) -> Self {
        match overflow {
            1 => Self::RejectPublish,
            2 => Self::RejectPublishDlx,
            _ => Self::DropHead,
        }
    }
}

impl Config {
    /// The command that makes a queue use these settings.
    pub fn to_proto(&self, version: u64) -> Configure {
        Configure {
            version,
            delivery_limit: self.delivery_limit,
            message_ttl_ms: self.message_ttl_ms,
            expires_ms: self.expires_ms,
            len_max: self.len_max,
            bytes_max: self.bytes_max,
            overflow: self.overflow.to_proto(),
            has_dead_letter_exchange: self.has_dead_letter_exchange,
            age_max_ms: self.age_max_ms,
            segment_bytes: self.segment_bytes,
            delayed_retry: Some(
                self.delayed_retry
                    .map_or_else(proto::DelayedRetry::default, DelayedRetry::to_proto),
            ),
        }
    }

    /// These settings, with the changeable ones replaced by those in `configure`.
    pub(super) fn changed_by(&self, configure: &Configure) -> Self {
        Self {
            delivery_limit: configure.delivery_limit,
            message_ttl_ms: configure.message_ttl_ms,
            expires_ms: configure.expires_ms,
            len_max: configure.len_max,
            bytes_max: configure.bytes_max,
            overflow: Overflow::from_proto(configure.overflow),
            has_dead_letter_exchange: configure.has_dead_letter_exchange,
            age_max_ms: configure.age_max_ms,
            segment_bytes: configure.segment_bytes,
            delayed_retry: configure
                .delayed_retry
                .as_ref()
                .map_or(self.delayed_retry, DelayedRetry::from_proto),
            ..self.fixed_settings()
        }
    }

    /// The settings that no policy can change.
    fn fixed_settings(&self) -> Self {
        Self {
            kind: self.kind,
            auto_delete: self.auto_delete,
            single_active_consumer: self.single_active_consumer,
            priority_max: self.priority_max,
            deduplicates: self.deduplicates,
            ..Self::default()
        }
    }
}

impl QueueMachine {
    /// The version of the current settings; 0 if they are those from the declaration.
    pub fn config_version(&self) -> u64 {
        self.config_version
    }

    /// Replaces the settings, unless `configure` is not newer than the current ones.
    pub(super) fn configure(&mut self, configure: &Configure) {
        if self.ended || configure.version <= self.config_version {
            return;
        }
        let config = self.config.changed_by(configure);
        let (old, new) = (self.config.bytes_max.is_some(), config.bytes_max.is_some());
        if old != new {
            self.recount_sizes(new);
        }
        if config.expires_ms != self.config.expires_ms {
            self.last_used_ms = config.expires_ms.map_or(0, |_| self.now_ms.max(1));
        }
        self.config = config;
        self.config_version = configure.version;
        // Messages beyond the new limit become dead letters, without the usual cap on their number: they were accepted
        // under the old limit.
        self.drop_over_limits(usize::MAX);
    }

    /// Starts or stops counting the size of messages for `x-max-length-bytes`. Only a new message's body and properties
    /// are at hand. A message that came before there was a limit counts with the size of its whole publish payload.
    fn recount_sizes(&mut self, is_limited: bool) {
        let messages: Vec<(u64, u32)> = {
            let ready = self.ready.messages().map(|(seq, log_ref)| (seq, log_ref.len));
            let unacked = self.unacked.iter().map(|(seq, unacked)| (seq, unacked.log_ref.len));
            let delayed = self.delayed.iter();
            let delayed = delayed.map(|(seq, delayed)| (seq, delayed.message.log_ref.len));
            ready.chain(unacked).chain(delayed).collect()
        };
        for (seq, len) in messages {
            let is_ready = self.ready.contains(seq);
            self.attribute_index
                .resize(seq, if is_limited { len } else { 0 }, is_ready);
        }
    }
}
