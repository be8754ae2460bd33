//! Regular expressions over names, as operators write them for RabbitMQ: PCRE over bytes.
//!
//! Expressions are unanchored. Clients choose the names, and some expressions take exponential time
//! on some names (`(a+)+$`), so the steps and the memory of one match are bounded. A match that
//! reaches a bound counts as no match, as in RabbitMQ.
//!
//! State machines match patterns too, so the result must be the same on every node. That is why the
//! JIT compiler is not used: it counts steps differently and is missing on some processors.

use std::fmt;
use std::sync::{Arc, OnceLock};

use pcre2::bytes::Regex;

const _: () = assert!(
    option_env!("PCRE2_SYS_STATIC").is_some(),
    "cargo has not read .cargo/config.toml, so nodes could match patterns differently and would \
     lack hardware checksums. Clone the repository, and run this in it: cargo install --locked \
     --path broker"
);

/// PCRE does not say how many backtracking steps a match took, only whether they exceeded a limit.
/// So [`Pattern::try_match`] tries these limits in turn. The last, some milliseconds, is the limit
/// of every match.
const STEP_LIMITS: [u32; 11] = [
    4,
    16,
    32,
    64,
    128,
    256,
    1 << 10,
    4 << 10,
    16 << 10,
    64 << 10,
    256 << 10,
];
/// Between two steps PCRE may pass through the whole expression. This many bytes of it cost as much
/// as a step.
const BYTES_PER_STEP: usize = 128;
const LAST: usize = STEP_LIMITS.len() - 1;
/// The memory of one match, in KiB.
const HEAP_KIB_MAX: u32 = 2_048;

/// A compiled expression. `None` is a fast path for `.*`, the expression that most permissions use.
#[derive(Clone, Debug)]
pub struct Pattern(Option<Arc<Limited>>);

#[derive(Debug)]
struct Limited {
    /// The expression, rewritten by [`anchor`].
    text: String,
    /// The cost of one backtracking step, in steps of a short expression.
    weight: usize,
    /// The expression under each of [`STEP_LIMITS`], compiled when first needed.
    compiled: [OnceLock<Regex>; STEP_LIMITS.len()],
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

impl From<pcre2::Error> for Invalid {
    fn from(error: pcre2::Error) -> Self {
        let text = error.to_string();
        let reason = text
            .rsplit_once(": ")
            .map_or(text.as_str(), |(_, reason)| reason);
        Self {
            reason: reason.to_owned(),
            offset: error.offset().unwrap_or(0),
        }
    }
}

impl Pattern {
    pub fn new(text: &str) -> Result<Self, Invalid> {
        if text == ".*" {
            return Ok(Self(None));
        }
        // Errors must refer to the text as it was written, and `a)(b` would be valid inside
        // parentheses.
        Regex::new(text)?;
        let limited = Limited {
            text: anchor(text),
            weight: 1 + expanded_len(text) / BYTES_PER_STEP,
            compiled: Default::default(),
        };
        let last = limited.compile(LAST)?;
        limited.compiled[LAST].get_or_init(|| last);
        Ok(Self(Some(Arc::new(limited))))
    }

    /// Whether the expression matches anywhere in `name`.
    pub fn matches(&self, name: &str) -> bool {
        self.0
            .as_ref()
            .is_none_or(|limited| limited.run(LAST, name) == Some(true))
    }

    /// Like [`Pattern::matches`], for an expression that is not trusted. Also returns the cost in
    /// steps, rounded up. `None` if that would be more than `steps_max`.
    pub fn try_match(&self, name: &str, steps_max: usize) -> Option<(bool, usize)> {
        let Some(limited) = &self.0 else {
            return Some((true, 1));
        };
        let costs = STEP_LIMITS
            .iter()
            .map(|steps| limited.weight.saturating_mul(*steps as usize));
        let mut tiers = costs.take_while(|cost| *cost <= steps_max).enumerate();
        tiers.find_map(|(tier, cost)| Some((limited.run(tier, name)?, cost)))
    }
}

impl Limited {
    fn compile(&self, tier: usize) -> Result<Regex, pcre2::Error> {
        let steps = STEP_LIMITS[tier];
        let text = &self.text;
        Regex::new(&format!(
            "(*LIMIT_MATCH={steps})(*LIMIT_HEAP={HEAP_KIB_MAX}){text}"
        ))
    }

    /// Whether the expression matches; `None` if that takes more than the limit with the index
    /// `tier`.
    fn run(&self, tier: usize, name: &str) -> Option<bool> {
        let compile = || self.compile(tier).expect("it compiled with another limit");
        let regex = self.compiled[tier].get_or_init(compile);
        // `is_match` would keep the memory of the match for as long as the expression lives.
        let found = regex.captures_read(&mut regex.capture_locations(), name.as_bytes());
        found.ok().map(|found| found.is_some())
    }
}

/// An upper bound of the expression's length once its repeated groups are written out, as PCRE does
/// with `(…){n,m}`.
fn expanded_len(text: &str) -> usize {
    let after_group = text.split_once(')').map_or("", |(_, rest)| rest);
    let is_spaced =
        text.contains(|c: char| c == '#' || !c.is_ascii_graphic()) || text.contains("\\E");
    let repeats = after_group.match_indices('{').filter_map(|(at, _)| {
        // Comments and spaces can stand between a group and its count.
        let follows_group = at == 0 || after_group[..at].ends_with(')') || is_spaced;
        let (counts, _) = after_group[at + 1..]
            .split_once('}')
            .filter(|_| follows_group)?;
        counts
            .split(',')
            .filter_map(|count| count.trim().parse::<usize>().ok())
            .max()
    });
    repeats.fold(text.len(), |len, count| len.saturating_mul(count.max(1)))
}

/// Rewrites an expression so that PCRE tries it only once, from the start of a name: its limit
/// counts anew at each position. Also removes the limits that the expression sets itself.
fn anchor(mut text: &str) -> String {
    let mut settings = String::new();
    while let Some((setting, rest)) = text
        .strip_prefix("(*")
        .and_then(|text| text.split_once(')'))
        && setting
            .chars()
            .all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_' | '='))
    {
        if !setting.starts_with("LIMIT_") {
            settings += &format!("(*{setting})");
        }
        text = rest;
    }
    // A leading `.*` changes nothing but would make the steps quadratic.
    let shorter = text.strip_prefix(".*");
    let text = shorter
        .filter(|rest| !rest.starts_with(['?', '+', '*', '{']))
        .unwrap_or(text);
    let is_anchored = text.starts_with('^') && !text.contains('|');
    let skip = if is_anchored { "" } else { "(?s:.*?)" };
    // The end closes a quotation or a comment that the expression has left open.
    format!("{settings}\\A{skip}(?:{text}\\E(?x)\n)")
}

/// Escapes `text`, giving a regular expression that matches it literally.
pub fn escape(text: &str) -> String {
    pcre2::escape(text)
}

#[cfg(test)]
mod tests;
