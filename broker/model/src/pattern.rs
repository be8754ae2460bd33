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

mod prefix;

pub use self::prefix::RequiredPrefix;

const _: () = assert!(
    option_env!("PCRE2_SYS_STATIC").is_some(),
    "cargo has not read .cargo/config.toml, so nodes could match patterns differently and would \
     lack hardware checksums. Clone the repository, and run this in it: cargo install --locked \
     --path broker"
);

/// PCRE does not say how many backtracking steps a match took, only whether they exceeded a limit.
/// So [`Pattern::match_within_budget`] tries these limits in turn; an index into them is a *tier*.
/// The last limit, some milliseconds of work, applies to every match.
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

/// The tier with the highest step limit.
const HIGHEST_LIMIT_TIER: usize = STEP_LIMITS.len() - 1;

/// The cost of one backtracking step rises by 1 for each this many bytes of the expression, because
/// PCRE may pass through the whole expression between two steps.
const EXPRESSION_BYTES_PER_STEP: usize = 128;

/// The most memory that one match may use, in KiB.
const HEAP_KIB_MAX: u32 = 2_048;

/// A compiled expression. `None` is a fast path for `.*`, the expression that most permissions use.
#[derive(Clone, Debug)]
pub struct Pattern(Option<Arc<LimitedRegex>>);

/// The result of [`Pattern::match_within_budget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MatchResult {
    /// Whether the expression matches the name.
    pub is_match: bool,
    /// The cost of the attempt in backtracking steps, rounded up.
    pub cost_in_steps: usize,
}

/// A regular expression that can be run under each of the [`STEP_LIMITS`].
#[derive(Debug)]
struct LimitedRegex {
    /// The expression, rewritten by [`anchor_at_start`].
    anchored_text: String,
    /// The factor by which backtracking steps are multiplied to get their cost: 1 for a short
    /// expression, and more for a long one.
    cost_per_step: usize,
    /// The expression under each of [`STEP_LIMITS`], compiled when first needed.
    compiled_by_tier: [OnceLock<Regex>; STEP_LIMITS.len()],
}

/// Why a regular expression is invalid, and at which offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidPattern {
    reason: String,
    offset: usize,
}

/// Formats the error as RabbitMQ prints it.
impl fmt::Display for InvalidPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{\"{}\", {}}}", self.reason, self.offset)
    }
}

impl From<pcre2::Error> for InvalidPattern {
    fn from(error: pcre2::Error) -> Self {
        let text = error.to_string();
        // PCRE's own message is the last part of the text.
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
    /// Compiles a regular expression.
    ///
    /// # Errors
    ///
    /// If `text` is not valid PCRE.
    pub fn new(text: &str) -> Result<Self, InvalidPattern> {
        if text == ".*" {
            return Ok(Self(None));
        }

        // Errors must refer to the text as it was written, and `a)(b` would be valid inside
        // parentheses.
        Regex::new(text)?;

        let regex = LimitedRegex {
            anchored_text: anchor_at_start(text),
            cost_per_step: 1 + expanded_len(text) / EXPRESSION_BYTES_PER_STEP,
            compiled_by_tier: Default::default(),
        };
        // Compiling one tier now proves that the others will compile when they are needed.
        let compiled = regex.compile(HIGHEST_LIMIT_TIER)?;
        regex.compiled_by_tier[HIGHEST_LIMIT_TIER].get_or_init(|| compiled);
        Ok(Self(Some(Arc::new(regex))))
    }

    /// Whether the expression matches anywhere in `name`. Exceeding a limit counts as no match.
    pub fn matches(&self, name: &str) -> bool {
        let Some(regex) = &self.0 else {
            return true;
        };
        regex.is_match(HIGHEST_LIMIT_TIER, name).unwrap_or(false)
    }

    /// Matches an untrusted expression against `name`, and measures the cost in steps. Returns
    /// `None` if the cost would be more than `steps_max`, or if the match exceeds the step or
    /// memory limit that applies to all matches.
    pub fn match_within_budget(&self, name: &str, steps_max: usize) -> Option<MatchResult> {
        let Some(regex) = &self.0 else {
            return Some(MatchResult {
                is_match: true,
                cost_in_steps: 1,
            });
        };

        for (tier, limit) in STEP_LIMITS.into_iter().enumerate() {
            let cost_in_steps = regex.cost_per_step.saturating_mul(limit as usize);
            if cost_in_steps > steps_max {
                return None;
            }
            if let Ok(is_match) = regex.is_match(tier, name) {
                return Some(MatchResult {
                    is_match,
                    cost_in_steps,
                });
            }
        }
        None
    }
}

impl LimitedRegex {
    /// Compiles the expression with the step limit of `tier`.
    fn compile(&self, tier: usize) -> Result<Regex, pcre2::Error> {
        let steps = STEP_LIMITS[tier];
        let text = &self.anchored_text;
        Regex::new(&format!(
            "(*LIMIT_MATCH={steps})(*LIMIT_HEAP={HEAP_KIB_MAX}){text}"
        ))
    }

    /// Whether the expression matches `name`. Fails if PCRE reaches the step limit of `tier`, or
    /// the memory limit.
    fn is_match(&self, tier: usize, name: &str) -> Result<bool, pcre2::Error> {
        let compile = || self.compile(tier).expect("it compiled with another limit");
        let regex = self.compiled_by_tier[tier].get_or_init(compile);
        // `Regex::is_match` would keep the memory of the match for as long as the expression lives.
        let found = regex.captures_read(&mut regex.capture_locations(), name.as_bytes())?;
        Ok(found.is_some())
    }
}

/// An upper bound of the expression's length once its repeated groups are written out, as PCRE does
/// with `(…){n,m}`.
fn expanded_len(text: &str) -> usize {
    let Some((_, after_first_group)) = text.split_once(')') else {
        return text.len();
    };
    // Comments, spaces and `\E` can stand between a group and its count.
    let may_have_gaps =
        text.contains(|c: char| c == '#' || !c.is_ascii_graphic()) || text.contains("\\E");

    let mut len = text.len();
    for (brace, _) in after_first_group.match_indices('{') {
        let follows_group = brace == 0 || after_first_group[..brace].ends_with(')');
        if !follows_group && !may_have_gaps {
            continue;
        }
        let Some((bounds, _)) = after_first_group[brace + 1..].split_once('}') else {
            continue;
        };
        let repeats = bounds
            .split(',')
            .filter_map(|bound| bound.trim().parse::<usize>().ok())
            .fold(1, usize::max);
        len = len.saturating_mul(repeats);
    }
    len
}

/// Rewrites an expression so that PCRE makes only one match attempt, from the start of a name.
/// Otherwise PCRE would restart its step count at each start position, and the step limit would not
/// bound the total. Also removes any limits that the expression sets itself.
fn anchor_at_start(mut text: &str) -> String {
    // PCRE accepts settings only at the very start, so they must stay in front.
    let mut settings = String::new();
    while let Some((setting, after_setting)) = split_leading_setting(text) {
        if !setting.starts_with("LIMIT_") {
            settings += &format!("(*{setting})");
        }
        text = after_setting;
    }

    // A leading `.*` changes nothing but would make the steps quadratic.
    if let Some(after_wildcard) = text.strip_prefix(".*")
        && !after_wildcard.starts_with(['?', '+', '*', '{'])
    {
        text = after_wildcard;
    }

    let is_anchored = text.starts_with('^') && !text.contains('|');
    let any_prefix = if is_anchored { "" } else { "(?s:.*?)" };
    // The suffix `\E(?x)\n` closes a `\Q` quotation or a comment that the expression has left open.
    format!("{settings}\\A{any_prefix}(?:{text}\\E(?x)\n)")
}

/// Splits a leading setting such as `(*UTF)` off an expression. Returns the setting without its
/// punctuation, and the text after it.
fn split_leading_setting(text: &str) -> Option<(&str, &str)> {
    let (setting, after_setting) = text.strip_prefix("(*")?.split_once(')')?;
    let is_setting = setting
        .chars()
        .all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_' | '='));
    is_setting.then_some((setting, after_setting))
}

/// Escapes `text`, giving a regular expression that matches it literally.
pub fn escape(text: &str) -> String {
    pcre2::escape(text)
}

#[cfg(test)]
mod tests;
