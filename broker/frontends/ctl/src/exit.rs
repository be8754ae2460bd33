//! How the tool ends.

use warren_api::{Cause, Failure};

use crate::format::plain_lines;

/// The tool's exit status and output. The text goes to standard output if the status is 0, else to
/// standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    pub status: u8,
    pub text: String,
}

impl Exit {
    pub fn success(text: impl Into<String>) -> Self {
        Self {
            status: 0,
            text: text.into(),
        }
    }

    pub(crate) fn new(cause: Cause, text: String) -> Self {
        let status = match cause {
            Cause::Refused | Cause::NotFound | Cause::Unreachable => Cause::Unavailable,
            Cause::TimedOut => Cause::Temporary,
            sysexit => sysexit,
        };
        Self {
            status: status as u8,
            text,
        }
    }

    pub fn error(cause: Cause, text: &str) -> Self {
        Self::new(cause, format!("Error:\n{text}\n"))
    }

    pub(crate) fn validation(cause: Cause, text: &str) -> Self {
        Self::new(cause, format!("Error (argument validation): {text}\n"))
    }

    pub(crate) fn usage(text: &str) -> Self {
        Self::validation(Cause::Usage, text)
    }

    pub(crate) fn version() -> Self {
        Self::success(format!("{}\n", warren_model::RABBITMQ_VERSION))
    }
}

impl From<Failure> for Exit {
    fn from(failure: Failure) -> Self {
        Self::error(failure.kind, &plain_lines(&failure.text))
    }
}

impl From<Result<String, Self>> for Exit {
    fn from(result: Result<String, Self>) -> Self {
        result.map_or_else(|exit| exit, Self::success)
    }
}
