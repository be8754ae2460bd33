//! The regex dialect of policy patterns, which depends on the cluster's entry version.
//!
//! Which policy applies to a queue is replicated state, so nodes of all builds must read a pattern alike. Up to version
//! 4 it was an expression of the crate `regex`, which has no look-around and matches characters. RabbitMQ's are PCRE,
//! and match bytes. When the version is raised, all policies are compiled anew.

use crate::pattern::Pattern;

/// From this entry version on, patterns are PCRE.
const PCRE_SINCE: u16 = 5;

/// Larger compiled expressions are refused, so that a policy cannot exhaust memory.
const COMPILED_LEN_MAX: usize = 1 << 20;

/// How patterns are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::metadata) enum Dialect {
    /// Of the crate `regex`, over characters.
    Characters,
    /// PCRE, over bytes.
    Pcre,
}

/// A compiled pattern.
#[derive(Clone)]
pub(super) enum Compiled {
    Characters(regex::Regex),
    Pcre(Pattern),
    /// Not a valid regular expression. It matches nothing.
    Invalid,
}

impl Dialect {
    /// The dialect for this entry version.
    pub(in crate::metadata) fn of(version: u16) -> Self {
        if version < PCRE_SINCE {
            Self::Characters
        } else {
            Self::Pcre
        }
    }

    pub(super) fn compile(self, pattern: &str) -> Compiled {
        match self {
            Self::Characters => {
                let regex = regex::RegexBuilder::new(pattern).size_limit(COMPILED_LEN_MAX).build();
                regex.map_or(Compiled::Invalid, Compiled::Characters)
            }
            Self::Pcre => Pattern::new(pattern).map_or(Compiled::Invalid, Compiled::Pcre),
        }
    }
}

impl Compiled {
    pub(super) fn matches(&self, name: &str) -> bool {
        match self {
            Self::Characters(regex) => regex.is_match(name),
            Self::Pcre(pattern) => pattern.matches(name),
            Self::Invalid => false,
        }
    }
}
