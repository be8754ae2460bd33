//! The permission scopes in an OAuth 2 token. A scope is `configure`, `write` or `read`, followed
//! by `:VHOST/NAME` or `:VHOST/EXCHANGE/KEY`.
//!
//! In each part `*` matches anything, and the rest is decoded as in a URL's query. The variables
//! `{vhost}` and `{CLAIM}` are filled in after parsing, so a `*` in their values is not a wildcard.
//! In the part for the routing key, their values must not contain a topic wildcard at all. Matching
//! does not backtrack.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_model::name::{percent_decode, percent_encode};

use super::principal::{Access, PermissionCheck, routing_key_word};

/// The size limit for one part of a scope, before and after its claims are filled in. It is the
/// size of the longest possible name with each byte percent-encoded.
const PATTERN_BYTES_MAX: usize = 3 * 255;

/// The permission scopes of a token. Clones share them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Scope>", into = "Vec<Scope>")]
pub struct Scopes(Arc<[Scope]>);

/// One permission of a token. It is displayed as it was written, but with its claims filled in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    access: Access,
    vhost: Pattern,
    name: Pattern,
    /// The pattern for routing keys. Without one, the scope allows no routing key of a topic
    /// exchange.
    key: Option<Pattern>,
    /// The pattern for routing keys with [escapes](routing_key_word) in the values of its claims,
    /// if that differs from `key`.
    escaped_key: Option<Pattern>,
}

/// A pattern with `*` wildcards, stored as the literals before, between and after them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pattern(Vec<Literal>);

/// A piece of a pattern without wildcards, stored as the texts before, between and after the
/// occurrences of `{vhost}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Literal(Vec<String>);

/// Why a scope allows nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidScope {
    /// The scope does not begin with a kind of access.
    #[error("it is none of configure:, write:, read: and tag:")]
    UnknownAccess,
    /// The pattern for the virtual host is empty.
    #[error("it names no virtual host; / is written %2F")]
    NoVhost,
    /// The scope has fewer than two parts or more than three.
    #[error("it needs VHOST/NAME or VHOST/EXCHANGE/KEY; a / within a name is written %2F")]
    PartCount,
    /// A part has an invalid `%` escape.
    #[error("its percent-encoding is invalid")]
    PercentEncoding,
    /// A part is too long as it is written.
    #[error("it is too long")]
    TooLong,
    /// A part is too long once its claims are filled in.
    #[error("it is too long with its claims")]
    TooLongWithClaims,
    /// A variable lacks its closing brace.
    #[error("it has a {{ without a }}")]
    UnclosedBrace,
    /// The named claim is missing or empty, or would put a wildcard into a routing key.
    #[error("the token has no text in the claim {0:?}, or a wildcard in a key")]
    UnusableClaim(String),
}

impl From<Vec<Scope>> for Scopes {
    fn from(scopes: Vec<Scope>) -> Self {
        Self(scopes.into())
    }
}

impl From<Scopes> for Vec<Scope> {
    fn from(scopes: Scopes) -> Self {
        scopes.0.to_vec()
    }
}

impl Scopes {
    /// Parses a token's scopes, and leaves out those that [`Scope::parse`] refuses. `claim` gives
    /// the value for a `{CLAIM}`.
    pub fn parse<'a>(
        scopes: impl IntoIterator<Item = &'a str>,
        claim: impl Fn(&str) -> Option<&'a str>,
    ) -> Self {
        Self(
            scopes
                .into_iter()
                .filter_map(|scope| Scope::parse(scope, &claim).ok())
                .collect(),
        )
    }

    /// The scopes, in the token's order.
    pub fn iter(&self) -> impl Iterator<Item = &Scope> {
        self.0.iter()
    }

    /// Whether some scope gives this access to at least some names in the virtual host.
    pub fn allows_any_name(&self, vhost: &str, access: Access) -> bool {
        self.iter()
            .any(|scope| scope.access == access && scope.vhost.matches(vhost, vhost))
    }

    /// Whether any scope allows what `check` asks for in `vhost`. Any scope for a virtual host
    /// allows entering it.
    pub fn allows(&self, vhost: &str, check: PermissionCheck<&str>) -> bool {
        self.find_allowing_scope(vhost, check, false, 0).is_some()
    }

    /// The position of a scope that allows what `check` asks for in `vhost`; `None` if none does.
    /// The scope at `likely_position` is tried first. `escapes_dots` says whether the client's
    /// routing keys [escape](routing_key_word) the dots within names.
    pub fn find_allowing_scope(
        &self,
        vhost: &str,
        check: PermissionCheck<&str>,
        escapes_dots: bool,
        likely_position: usize,
    ) -> Option<usize> {
        let allows = |position: &usize| {
            self.0
                .get(*position)
                .is_some_and(|scope| scope.allows(vhost, check, escapes_dots))
        };
        std::iter::once(likely_position)
            .chain(0..self.0.len())
            .find(allows)
    }
}

impl Scope {
    /// Parses a scope without its prefix, such as `read:%2F/*`. `claim` gives the value for a
    /// `{CLAIM}`.
    ///
    /// # Errors
    ///
    /// Fails if the scope is malformed or too long, or uses a claim that has no usable value.
    pub fn parse<'a>(
        text: &str,
        claim: &dyn Fn(&str) -> Option<&'a str>,
    ) -> Result<Self, InvalidScope> {
        let (access, path) = match text.split_once(':') {
            Some(("configure", path)) => (Access::Configure, path),
            Some(("write", path)) => (Access::Write, path),
            Some(("read", path)) => (Access::Read, path),
            _ => return Err(InvalidScope::UnknownAccess),
        };
        let parts: Vec<&str> = path.split('/').collect();
        let (vhost, name, key_text) = match parts[..] {
            ["", ..] => return Err(InvalidScope::NoVhost),
            [vhost, name] => (vhost, name, None),
            [vhost, name, key] => (vhost, name, Some(key)),
            _ => return Err(InvalidScope::PartCount),
        };

        let mut key = None;
        let mut escaped_key = None;
        if let Some(key_text) = key_text {
            let plain = Pattern::parse(key_text, &|name| routing_key_word(claim(name)?, false))?;
            let escaped = Pattern::parse(key_text, &|name| routing_key_word(claim(name)?, true));
            escaped_key = escaped.ok().filter(|escaped| *escaped != plain);
            key = Some(plain);
        }

        let claim_as_name = |name: &str| claim(name).map(str::to_owned);
        Ok(Self {
            access,
            vhost: Pattern::parse(vhost, &claim_as_name)?,
            name: Pattern::parse(name, &claim_as_name)?,
            key,
            escaped_key,
        })
    }

    /// Whether this is a scope for writing or reading that has no pattern for routing keys, and so
    /// is of no use with a topic exchange.
    pub fn lacks_routing_key_pattern(&self) -> bool {
        self.access != Access::Configure && self.key.is_none()
    }

    /// Whether this scope allows what `check` asks for in `vhost`. `escapes_dots` says whether the
    /// client's routing keys escape the dots within names.
    fn allows(&self, vhost: &str, check: PermissionCheck<&str>, escapes_dots: bool) -> bool {
        let allows_name = |access, name| self.access == access && self.name.matches(name, vhost);
        let is_covered = match check {
            PermissionCheck::Vhost(_) => true,
            PermissionCheck::Queue(access, name) | PermissionCheck::Exchange(access, name) => {
                allows_name(access, name)
            }
            PermissionCheck::Topic(access, exchange, key) => {
                allows_name(access, exchange) && self.allows_routing_key(vhost, key, escapes_dots)
            }
        };
        is_covered && self.vhost.matches(vhost, vhost)
    }

    /// Whether the scope's pattern for routing keys matches `key` in `vhost`.
    fn allows_routing_key(&self, vhost: &str, key: &str, escapes_dots: bool) -> bool {
        let pattern = match (&self.escaped_key, &self.key) {
            (Some(escaped), _) if escapes_dots => escaped,
            (_, Some(plain)) => plain,
            (_, None) => return false,
        };

        if !pattern.has_vhost_variable() {
            return pattern.matches(key, "");
        }
        routing_key_word(vhost, escapes_dots)
            .is_some_and(|vhost_word| pattern.matches(key, &vhost_word))
    }
}

impl Pattern {
    /// Parses one part of a scope, and fills in the values that `claim` gives for its claims.
    fn parse(text: &str, claim: &dyn Fn(&str) -> Option<String>) -> Result<Self, InvalidScope> {
        let mut bytes_left = PATTERN_BYTES_MAX
            .checked_sub(text.len())
            .ok_or(InvalidScope::TooLong)?;
        let mut literals = Vec::new();
        for literal in text.split('*') {
            literals.push(Literal::parse(literal, claim, &mut bytes_left)?);
        }
        Ok(Self(literals))
    }

    fn has_vhost_variable(&self) -> bool {
        self.0.iter().any(|Literal(texts)| texts.len() > 1)
    }

    /// Whether the pattern matches all of `text`, with `vhost` in place of each `{vhost}`.
    fn matches(&self, text: &str, vhost: &str) -> bool {
        self.try_match(text, vhost).is_some()
    }

    /// Does the work of [`Pattern::matches`]. Returns `None` at the first literal that does not
    /// fit.
    fn try_match(&self, text: &str, vhost: &str) -> Option<()> {
        let (first, later) = self.0.split_first()?;
        let mut unmatched = text.strip_prefix(&*first.expand_vhost(vhost, text.len())?)?;

        let Some((last, middle)) = later.split_last() else {
            // The pattern has no wildcard.
            return unmatched.is_empty().then_some(());
        };
        unmatched = unmatched.strip_suffix(&*last.expand_vhost(vhost, text.len())?)?;

        // The first occurrence of a literal leaves the most room for those after it.
        for literal in middle {
            let (_, after) = unmatched.split_once(&*literal.expand_vhost(vhost, text.len())?)?;
            unmatched = after;
        }
        Some(())
    }
}

impl Literal {
    /// Parses a text without wildcards, and fills in its claims. Their lengths are subtracted from
    /// `bytes_left`.
    fn parse(
        text: &str,
        claim: &dyn Fn(&str) -> Option<String>,
        bytes_left: &mut usize,
    ) -> Result<Self, InvalidScope> {
        let mut texts = Vec::new();
        let mut current = String::new();
        let mut unparsed = text;

        while let Some((before_brace, after_brace)) = unparsed.split_once('{') {
            let (variable, after_variable) = after_brace
                .split_once('}')
                .ok_or(InvalidScope::UnclosedBrace)?;
            unparsed = after_variable;
            current += &decode_url_query(before_brace)?;

            if variable == "vhost" {
                texts.push(std::mem::take(&mut current));
                continue;
            }

            // With an empty claim, `{team}*` would match everything.
            let Some(value) = claim(variable).filter(|value| !value.is_empty()) else {
                return Err(InvalidScope::UnusableClaim(variable.to_owned()));
            };
            *bytes_left = bytes_left
                .checked_sub(value.len())
                .ok_or(InvalidScope::TooLongWithClaims)?;
            current += &value;
        }

        current += &decode_url_query(unparsed)?;
        texts.push(current);
        Ok(Self(texts))
    }

    /// The literal's text with `vhost` in place of each `{vhost}`. Returns `None` if the copies of
    /// `vhost` alone have more than `len_max` bytes, to avoid building a text that is too long to
    /// match.
    fn expand_vhost(&self, vhost: &str, len_max: usize) -> Option<Cow<'_, str>> {
        let (first, later) = self.0.split_first()?;
        if later.is_empty() {
            return Some(Cow::Borrowed(first));
        }
        if later.len() * vhost.len() > len_max {
            return None;
        }
        Some(Cow::Owned(self.0.join(vhost)))
    }
}

/// Decodes a text as in a URL's query: `+` is a space, and `%XX` a byte.
fn decode_url_query(text: &str) -> Result<String, InvalidScope> {
    percent_decode(&text.replace('+', " ")).ok_or(InvalidScope::PercentEncoding)
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.access, self.vhost, self.name)?;
        if let Some(key) = &self.key {
            write!(f, "/{key}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let literals: Vec<String> = self.0.iter().map(Literal::to_string).collect();
        f.write_str(&literals.join("*"))
    }
}

impl fmt::Display for Literal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts: Vec<String> = self
            .0
            .iter()
            .map(|text| percent_encode(text).to_string())
            .collect();
        f.write_str(&texts.join("{vhost}"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::auth::Access::{Configure, Read, Write};

    fn claim<'a>(name: &str) -> Option<&'a str> {
        let all = [
            ("sub", "ann"),
            ("star", "*"),
            ("slash", "x/*"),
            ("code", "%61+"),
            ("inner", "{vhost}"),
            ("empty", ""),
        ];
        all.into_iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value)
    }

    #[test]
    fn a_scope_allows_what_it_names() {
        use PermissionCheck::{Exchange, Queue, Topic};
        let stars = format!("read:*/{}b*", "*a".repeat(120));
        let long = "a".repeat(255);
        let enter = PermissionCheck::Vhost([127, 0, 0, 1].into());
        for (scope, vhost, question, is_allowed) in [
            ("read:%2F/q", "/", enter, true),
            ("read:%2f/q", "v", enter, false),
            ("tag:administrator", "/", enter, false),
            ("read:v/q", "v", Queue(Read, "q"), true),
            ("read:v/q", "v", Queue(Read, "qq"), false),
            ("read:v/q", "vv", Queue(Read, "q"), false),
            ("read:v/q", "v", Queue(Write, "q"), false),
            ("configure:*/a+%2Bä", "v", Exchange(Configure, "a +ä"), true),
            ("read:*/%2A", "v", Queue(Read, "q"), false),
            ("write:*/*", "v", Topic(Write, "x", "k"), false),
            ("write:*/x/k.*", "v", Topic(Write, "x", "k.1.2"), true),
            ("write:*/x/k.*", "v", Topic(Write, "y", "k.1"), false),
            ("write:*/x/k.*", "v", Topic(Read, "x", "k.1"), false),
            ("write:*/x/k.*", "v", Topic(Write, "x", "#"), false),
            ("write:*/x/k.*", "v", Exchange(Write, "x"), true),
            ("read:*/{vhost}-{sub}-*", "v", Queue(Read, "v-ann-1"), true),
            ("read:*/{vhost}-{sub}-*", "w", Queue(Read, "v-ann-1"), false),
            ("read:*/{vhost}", "*", Queue(Read, "q"), false),
            ("read:*/{star}", "v", Queue(Read, "q"), false),
            ("read:*/{star}", "v", Queue(Read, "*"), true),
            ("read:*/{slash}", "v", Topic(Read, "x", "k"), false),
            ("read:*/{code}", "v", Queue(Read, "%61+"), true),
            ("read:*/{inner}", "v", Queue(Read, "v"), false),
            ("read:*/%7Bsub%7D", "v", Queue(Read, "ann"), false),
            (&stars, "v", Queue(Read, &long), false),
        ] {
            let scopes = Scopes::parse([scope], claim);
            assert_eq!(
                scopes.allows(vhost, question),
                is_allowed,
                "{scope} for {question:?} in {vhost}"
            );
            for scope in scopes.iter() {
                assert_eq!(
                    Scope::parse(&scope.to_string(), &|_| None).as_ref(),
                    Ok(scope)
                );
            }
        }
    }

    #[test]
    fn a_variable_in_a_key_is_one_word_with_or_without_escapes() {
        let scopes = Scopes::parse(["read:*/x/{vhost}.{sub}.*"], |_| Some("a.b"));
        let allows = |vhost, key, escapes| {
            scopes
                .find_allowing_scope(vhost, PermissionCheck::Topic(Read, "x", key), escapes, 0)
                .is_some()
        };
        assert!(allows("v", "v.a.b.c", false) && allows("v", "v.a%2Eb.c", true));
        assert!(
            !allows("v", "v.a.b.c", true)
                && !allows("v", "v.a%2Eb.c", false)
                && !allows("*", "*.a.b.c", false)
        );
    }

    #[test]
    fn a_malformed_scope_allows_nothing() {
        let long = format!("read:*/{}", "*".repeat(766));
        let grown = format!("read:*/{}", "{sub}".repeat(100));
        let short = "read read:* Read:*/* read://* read:*/*/*/* read:*/%zz read:*/%ff read:*/*{sub read:*/{no}* read:*/{empty}* read:*/x/a.{star}";
        for scope in short.split(' ').chain([&*long, &grown]) {
            assert!(Scope::parse(scope, &claim).is_err(), "{scope}");
        }
    }

    fn backtracks(pattern: &[u8], text: &[u8]) -> bool {
        match pattern {
            [] => text.is_empty(),
            [b'*', rest @ ..] => (0..=text.len()).any(|skipped| backtracks(rest, &text[skipped..])),
            [first, rest @ ..] => text.first() == Some(first) && backtracks(rest, &text[1..]),
        }
    }

    proptest! {
        #[test]
        fn matching_agrees_with_backtracking(pattern in "[aä**]{0,6}", text in "[aä]{0,5}") {
            let parsed = Pattern::parse(&pattern, &|_| None).expect("it is well-formed");
            prop_assert_eq!(parsed.matches(&text, "v"), backtracks(pattern.as_bytes(), text.as_bytes()));
        }
    }
}
