//! The permissions in a token.

use serde::{Deserialize, Serialize};

use super::Question;

/// The permission scopes of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scopes;

impl Scopes {
    /// Parses scopes without their prefix, such as `read:%2F/*`. `claim` gives the value for a `{CLAIM}`.
    pub fn parse<'a>(_scopes: impl IntoIterator<Item = &'a str>, _claim: impl Fn(&str) -> Option<&'a str>) -> Self {
        Self
    }

    pub fn allows(&self, _vhost: &str, _question: Question<&str>) -> bool {
        false
    }
}
