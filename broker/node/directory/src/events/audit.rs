//! The records of the audit trail: who has changed what, from where, and with which outcome.
//!
//! Nodes send each other these records as JSON, and store them so. Fields are only ever added, with
//! defaults.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::client_text::{Quoted, shortened};
use crate::log_limit::{self, Quota};

/// The length at which a name or a value is cut, in bytes. AMQP's names fit.
pub const TEXT_LEN_MAX: usize = 256;
/// The number of details that a record keeps.
const DETAILS_MAX: usize = 12;
/// The lines per minute for one operation of one user who is no administrator.
const OPERATION_LINES_MAX: u32 = 200;

/// One change, or one attempt at it. Its texts are not escaped: see [`crate::client_text`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditRecord {
    /// When the outcome was known, in milliseconds since 1970. The history sets it.
    pub at_ms: u64,
    /// Tells the records of one node and one millisecond apart. The history sets it.
    pub serial: u64,
    /// The node that has taken the request.
    pub node: String,
    pub origin: Origin,
    /// The operation's name, such as `purge_queue`.
    pub operation: String,
    pub vhost: Option<String>,
    /// The objects that the request names, and their new values.
    pub details: Vec<(String, String)>,
    /// Whether the operation changes who may log in, or what they may do.
    pub changes_access: bool,
    pub outcome: Outcome,
    /// Why the outcome is not [`Outcome::Done`], in words that do not quote the request.
    pub reason: Option<String>,
    /// `None` if the operation removes no messages, or their number is unknown.
    pub messages_removed: Option<u64>,
}

/// Who has sent a request, and from where.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// `None` for the command line, unless it acts as a user.
    pub user: Option<String>,
    /// The login backend that has accepted the user.
    pub backend: Option<String>,
    /// `cli`, `http`, a client's protocol such as `amqp091`, or the part of the broker that has acted
    /// on its own: `bridge`, `migration` or `boot`.
    pub front: String,
    pub address: Option<String>,
    /// The name that a client has given its connection.
    pub connection_name: Option<String>,
}

impl Origin {
    /// The origin of what this part of the broker does on its own.
    pub fn within_broker(part: &str) -> Self {
        Self {
            front: part.to_owned(),
            ..Self::default()
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// A long operation has begun. A later record tells how it has ended, unless its node has died.
    Begun,
    Done,
    /// The sender lacks the rights.
    Refused,
    Failed,
    /// The change may or may not have happened.
    #[default]
    Unknown,
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Begun => "begun",
            Self::Done => "done",
            Self::Refused => "refused",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// Whether the log may leave out a record's line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Logging {
    /// For administrators and the command line.
    Always,
    /// Within [`log_limit::CHANGES`].
    Limited,
}

/// Shows details as `{queue="orders", if_empty="true"}`. The values are [`Quoted`].
pub struct ShownDetails<'a>(pub &'a [(String, String)]);

impl fmt::Display for ShownDetails<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("{")?;
        for (position, (name, value)) in self.0.iter().enumerate() {
            if position > 0 {
                out.write_str(", ")?;
            }
            write!(out, "{name}={}", Quoted(value))?;
        }
        out.write_str("}")
    }
}

impl AuditRecord {
    /// Cuts all texts that a client may have chosen.
    pub(super) fn shorten_texts(&mut self) {
        self.details.truncate(DETAILS_MAX);
        let names = [
            &mut self.origin.user,
            &mut self.origin.connection_name,
            &mut self.vhost,
        ];
        let values = self.details.iter_mut().map(|(_, value)| value);
        for text in names.into_iter().flatten().chain(values) {
            *text = shortened(text, TEXT_LEN_MAX);
        }
    }

    /// The number of removed messages, rounded down to a power of ten; `None` if there are none.
    /// Limits count each magnitude apart, so that nobody can hide a purge among smaller ones.
    pub(super) fn removal_magnitude(&self) -> Option<u64> {
        let exponent = self.messages_removed?.checked_ilog10()?;
        Some(10_u64.pow(exponent))
    }

    pub(super) fn log(&self, logging: Logging) {
        let origin = &self.origin;
        if logging == Logging::Limited {
            let user = origin.user.as_deref().unwrap_or_default();
            let mut source = format!("user {}", Quoted(user));
            if let Some(magnitude) = self.removal_magnitude() {
                source =
                    format!("{source}, who has removed {magnitude} or more messages each time");
            }
            let quota = Quota::new((&self.operation, &self.vhost), OPERATION_LINES_MAX);
            if !log_limit::CHANGES.admit(&source, &[quota]) {
                return;
            }
        }

        tracing::info!(
            target: "warren_audit",
            outcome = self.outcome.name(),
            reason = self.reason.as_deref(),
            user = origin.user.as_deref(),
            backend = origin.backend.as_deref(),
            front = origin.front.as_str(),
            peer = origin.address.as_deref(),
            connection_name = origin.connection_name.as_deref(),
            vhost = self.vhost.as_deref(),
            details = %ShownDetails(&self.details),
            messages_removed = self.messages_removed,
            "{}",
            self.operation
        );
    }

    /// The record's estimated memory, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let origin = &self.origin;
        let optional = [
            &origin.user,
            &origin.backend,
            &origin.address,
            &origin.connection_name,
            &self.vhost,
            &self.reason,
        ];

        let mut bytes = size_of::<Self>();
        bytes += self.node.len() + self.operation.len() + origin.front.len();
        for text in optional.into_iter().flatten() {
            bytes += text.len();
        }
        for (name, value) in &self.details {
            bytes += size_of::<(String, String)>() + name.len() + value.len();
        }
        bytes
    }
}
