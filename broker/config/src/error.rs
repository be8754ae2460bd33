//! Errors, and the places that they name.

use std::{fmt, io};

/// The exit status of a node whose configuration is wrong (`EX_CONFIG`).
pub const EXIT_CONFIG: u8 = 78;

/// Where a setting came from, for error messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    Default,
    File {
        path: String,
        line: usize,
    },
    /// The place of the cookie from which the cluster's secret is derived.
    Derived(String),
    Variable(String),
    Flag(String),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "{path}:{line}"),
            Self::Derived(name) | Self::Variable(name) | Self::Flag(name) => f.write_str(name),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An unknown option. The error omits the value, because the key may be the misspelt name of a
    /// secret.
    #[error("{place}: there is no option {key}; {known}")]
    Unknown {
        place: Place,
        key: String,
        known: String,
    },
    #[error("{place}: {key}{}: {reason}", shown(value))]
    Value {
        place: Place,
        key: String,
        value: String,
        reason: String,
    },
    #[error("{path}:{line}: {reason}")]
    Syntax {
        path: String,
        line: usize,
        reason: String,
    },
    #[error("{path}: cannot be read: {error}")]
    Unreadable { path: String, error: io::Error },
    #[error("{0}")]
    Usage(String),
    /// RabbitMQ's configuration or data ask for what Warren cannot do. The text has a line for each
    /// reason.
    #[error("{0}The node does not start with this configuration.")]
    Refused(String),
    /// Not an error: the output of `--help`, `--version` or `--print-config`.
    #[error("{0}")]
    Help(String),
}

fn shown(value: &str) -> String {
    if value.is_empty() {
        String::new()
    } else {
        format!(" = {value}")
    }
}

impl Error {
    /// The exit status to end with.
    pub fn exit_code(&self) -> u8 {
        if matches!(self, Self::Help(_)) {
            0
        } else {
            EXIT_CONFIG
        }
    }
}

/// A broken constraint between options: the key that should be changed, and why.
pub type Conflict = (String, String);

/// Fails with the key and the reason unless the constraint holds.
pub fn require(holds: bool, key: &str, reason: impl Into<String>) -> Result<(), Conflict> {
    if holds {
        Ok(())
    } else {
        Err((key.to_owned(), reason.into()))
    }
}
