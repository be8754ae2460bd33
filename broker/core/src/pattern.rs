//! Regular expressions over names, as operators write them for RabbitMQ: PCRE over bytes.
//!
//! Expressions are unanchored. Clients choose the names, and some expressions take exponential time on some names
//! (`(a+)+$`), so the steps and the memory of one match are bounded. A match that reaches a bound counts as no match,
//! as in RabbitMQ.
//!
//! State machines match patterns too, so the result must be the same on every node. That is why the JIT compiler is not
//! used: it counts steps differently and is missing on some processors.

use std::fmt;

use pcre2::bytes::{Regex, RegexBuilder};

/// The limits for one match: backtracking steps (about 1 ms) and KiB of memory. Typical expressions need a few hundred
/// steps for a name, which has at most 255 bytes. An expression can set its own limits with the same syntax, up to
/// RabbitMQ's 10 million steps.
const BOUNDS: &str = "(*LIMIT_MATCH=50000)(*LIMIT_HEAP=2048)";

/// A compiled expression.
#[derive(Clone, Debug)]
pub struct Pattern(Matching);

#[derive(Clone, Debug)]
enum Matching {
    /// A fast path for `.*`, the expression that most permissions use.
    Everything,
    Regex(Regex),
}

/// Why a regular expression is invalid, and at which offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    reason: String,
    offset: usize,
}

/// Formats the error as RabbitMQ prints it.
impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{\"{}\", {}}}", self.reason, self.offset)
    }
}

impl Pattern {
    pub fn new(text: &str) -> Result<Self, Invalid> {
        if text == ".*" {
            return Ok(Self(Matching::Everything));
        }
        let regex = RegexBuilder::new().build(&format!("{BOUNDS}{text}"));
        regex.map(|regex| Self(Matching::Regex(regex))).map_err(|error| {
            let text = error.to_string();
            Invalid {
                reason: text
                    .rsplit_once(": ")
                    .map_or(text.as_str(), |(_, reason)| reason)
                    .to_owned(),
                offset: error.offset().unwrap_or(0).saturating_sub(BOUNDS.len()),
            }
        })
    }

    /// Whether the expression matches anywhere in `name`.
    pub fn matches(&self, name: &str) -> bool {
        match &self.0 {
            Matching::Everything => true,
            Matching::Regex(regex) => regex.is_match(name.as_bytes()).unwrap_or(false),
        }
    }
}

/// Escapes `text`, giving a regular expression that matches it literally.
pub fn escape(text: &str) -> String {
    pcre2::escape(text)
}

#[cfg(test)]
mod tests;
