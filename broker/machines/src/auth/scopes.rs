//! The permissions in a token: `configure`, `write` or `read`, then `:VHOST/NAME` or
//! `:VHOST/EXCHANGE/KEY`.
//!
//! In each part `*` matches anything, and the rest is decoded as in a URL's query. `{vhost}` and
//! `{CLAIM}` are filled in after parsing, so their values are never patterns, and in a key no
//! wildcards either. Matching does not backtrack.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Access, Question, key_word};
use warren_model::name::{percent_decode, percent_encode};

/// For a part, before and after its claims are filled in: the longest name with each byte
/// percent-encoded.
const PATTERN_BYTES_MAX: usize = 3 * 255;

/// The permission scopes of a token. Clones share them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Scope>", into = "Vec<Scope>")]
pub struct Scopes(Arc<[Scope]>);

/// It is displayed as it is written, with the claims filled in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    access: Access,
    vhost: Pattern,
    name: Pattern,
    /// Without it, the scope allows no routing key of a topic exchange.
    key: Option<Pattern>,
    /// The same with [escapes](key_word) in its claims, if that is another pattern.
    escaped_key: Option<Pattern>,
}

/// The literals before, between and after the wildcards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pattern(Vec<Literal>);

/// The texts before, between and after the occurrences of `{vhost}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Literal(Vec<String>);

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
    /// Keeps the scopes that [`Scope::parse`] accepts.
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

    pub fn iter(&self) -> impl Iterator<Item = &Scope> {
        self.0.iter()
    }

    /// Whether a scope gives this access to any name in the virtual host.
    pub fn allows_some(&self, vhost: &str, access: Access) -> bool {
        self.iter()
            .any(|scope| scope.access == access && scope.vhost.matches(vhost, vhost))
    }

    /// Any scope for a virtual host allows entering it.
    pub fn allows(&self, vhost: &str, question: Question<&str>) -> bool {
        self.find(vhost, question, false, 0).is_some()
    }

    /// The position of a scope that allows it. The one at `likely` is tried first. `escapes`: see
    /// [`key_word`].
    pub fn find(
        &self,
        vhost: &str,
        question: Question<&str>,
        escapes: bool,
        likely: usize,
    ) -> Option<usize> {
        std::iter::once(likely).chain(0..self.0.len()).find(|at| {
            let Some(scope) = self.0.get(*at) else {
                return false;
            };
            let covers = |access, name| scope.access == access && scope.name.matches(name, vhost);
            let is_covered = match question {
                Question::Vhost(_) => true,
                Question::Queue(access, name) | Question::Exchange(access, name) => {
                    covers(access, name)
                }
                Question::Topic(access, exchange, key) => {
                    let matches =
                        |keys: &Pattern| match keys.0.iter().any(|literal| literal.0.len() > 1) {
                            true => key_word(vhost, escapes)
                                .is_some_and(|word| keys.matches(key, &word)),
                            false => keys.matches(key, ""),
                        };
                    let escaped = scope.escaped_key.as_ref().filter(|_| escapes);
                    covers(access, exchange) && escaped.or(scope.key.as_ref()).is_some_and(matches)
                }
            };
            is_covered && scope.vhost.matches(vhost, vhost)
        })
    }
}

impl Scope {
    /// Parses a scope without its prefix, such as `read:%2F/*`. `claim` gives the value for a
    /// `{CLAIM}`. The error says why the scope allows nothing.
    pub fn parse<'a>(text: &str, claim: &dyn Fn(&str) -> Option<&'a str>) -> Result<Self, String> {
        let (access, parts) = match text.split_once(':') {
            Some(("configure", parts)) => (Access::Configure, parts),
            Some(("write", parts)) => (Access::Write, parts),
            Some(("read", parts)) => (Access::Read, parts),
            _ => return Err("it is none of configure:, write:, read: and tag:".into()),
        };
        let name = |text| Pattern::parse(text, &|name| claim(name).map(str::to_owned));
        let keys = |text, escapes| Pattern::parse(text, &|name| key_word(claim(name)?, escapes));
        let mut parts = parts.split('/');
        match (
            parts.next().map(name),
            parts.next().map(name),
            parts.next(),
            parts.next(),
        ) {
            (Some(Ok(vhost)), ..) if vhost.to_string().is_empty() => {
                Err("it names no virtual host; / is written %2F".into())
            }
            (Some(vhost), Some(name), text, None) => {
                let key = text.map(|text| keys(text, false)).transpose()?;
                let escaped_key = text
                    .and_then(|text| keys(text, true).ok())
                    .filter(|escaped| key.as_ref() != Some(escaped));
                Ok(Self {
                    access,
                    vhost: vhost?,
                    name: name?,
                    key,
                    escaped_key,
                })
            }
            _ => Err(
                "it needs VHOST/NAME or VHOST/EXCHANGE/KEY; a / within a name is written %2F"
                    .into(),
            ),
        }
    }

    /// Whether it is about messages, but lacks the routing keys that a topic exchange needs.
    pub fn lacks_key(&self) -> bool {
        self.access != Access::Configure && self.key.is_none()
    }
}

impl Pattern {
    fn parse(text: &str, claim: &dyn Fn(&str) -> Option<String>) -> Result<Self, String> {
        let decode = |text: &str| {
            percent_decode(&text.replace('+', " ")).ok_or("its percent-encoding is invalid")
        };
        let mut room = PATTERN_BYTES_MAX
            .checked_sub(text.len())
            .ok_or("it is too long")?;
        let mut literals = Vec::new();
        for mut rest in text.split('*') {
            let mut texts = Vec::new();
            let mut current = String::new();
            while let Some((before, after)) = rest.split_once('{') {
                let name;
                (name, rest) = after.split_once('}').ok_or("it has a { without a }")?;
                current += &decode(before)?;
                if name == "vhost" {
                    texts.push(std::mem::take(&mut current));
                    continue;
                }
                // With an empty claim, `{team}*` would match everything.
                let value = claim(name).filter(|value| !value.is_empty());
                let value = value.ok_or_else(|| {
                    format!("the token has no text in the claim {name:?}, or a wildcard in a key")
                })?;
                room = room
                    .checked_sub(value.len())
                    .ok_or("it is too long with its claims")?;
                current += &value;
            }
            texts.push(current + &decode(rest)?);
            literals.push(Literal(texts));
        }
        Ok(Self(literals))
    }

    fn matches(&self, text: &str, vhost: &str) -> bool {
        let mut literals = self.0.iter().map(|literal| literal.text(vhost, text.len()));
        let mut fit = || {
            let rest = text.strip_prefix(&*literals.next()??)?;
            let Some(last) = literals.next_back() else {
                return rest.is_empty().then_some(rest);
            };
            // The first occurrence of a literal leaves the most room for those after it.
            literals.try_fold(rest.strip_suffix(&*last?)?, |rest, literal| {
                Some(rest.split_once(&*literal?)?.1)
            })
        };
        fit().is_some()
    }
}

impl Literal {
    /// `None` if the names of the virtual host alone have more than `len_max` bytes.
    fn text(&self, vhost: &str, len_max: usize) -> Option<Cow<'_, str>> {
        match self.0.split_first()? {
            (only, []) => Some(only.into()),
            (_, more) => (more.len() * vhost.len() <= len_max).then(|| self.0.join(vhost).into()),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.access, self.vhost, self.name)?;
        self.key.iter().try_for_each(|key| write!(f, "/{key}"))
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let written = |Literal(texts): &Literal| {
            texts
                .iter()
                .map(|text| percent_encode(text).to_string())
                .collect::<Vec<_>>()
                .join("{vhost}")
        };
        f.write_str(&self.0.iter().map(written).collect::<Vec<_>>().join("*"))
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
        use Question::{Exchange, Queue, Topic};
        let stars = format!("read:*/{}b*", "*a".repeat(120));
        let long = "a".repeat(255);
        let enter = Question::Vhost([127, 0, 0, 1].into());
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
            scopes.iter().for_each(|scope| {
                assert_eq!(
                    Scope::parse(&scope.to_string(), &|_| None).as_ref(),
                    Ok(scope)
                )
            });
        }
    }

    #[test]
    fn a_variable_in_a_key_is_one_word_with_or_without_escapes() {
        let scopes = Scopes::parse(["read:*/x/{vhost}.{sub}.*"], |_| Some("a.b"));
        let allows = |vhost, key, escapes| {
            scopes
                .find(vhost, Question::Topic(Read, "x", key), escapes, 0)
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
