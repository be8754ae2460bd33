//! Converts between MQTT's topics and AMQP's routing keys.

use super::properties::is_allowed;
use crate::name::percent_encode;
use crate::types::short_str::LEN_MAX;

/// What [`Mapping::Exact`] writes in a routing key for these characters.
const ESCAPES: [(char, &str); 3] = [('.', "%2E"), ('*', "%2A"), ('%', "%25")];

/// How topics become routing keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mapping {
    /// As in RabbitMQ: `/` and `.` both become `.`, which comes back as `/`.
    #[default]
    Plain,
    /// Like `Plain`, but the dot of a first level such as `spBv1.0` is `___` in the routing key.
    Sparkplug,
    /// Every topic comes back as it was: `.`, `*` and `%` are percent-encoded in the routing key.
    Exact,
}

impl Mapping {
    /// The routing key of a valid topic, or the binding key of a valid filter. `None` if it has
    /// more than 255 bytes.
    #[inline]
    pub fn routing_key(self, topic: &str) -> Option<String> {
        if topic.len() > LEN_MAX {
            return None;
        }
        let mut key = String::with_capacity(topic.len());
        let mut rest = topic;
        if let Some((major, minor)) = self.split_version(topic, ".", '/') {
            key.extend([major, "___"]);
            rest = minor;
        }
        for c in rest.chars() {
            match (
                c,
                ESCAPES
                    .iter()
                    .find(|(plain, _)| self == Self::Exact && *plain == c),
            ) {
                ('/', _) => key.push('.'),
                ('+', _) => key.push('*'),
                (_, Some((_, escape))) => key.push_str(escape),
                _ => key.push(c),
            }
        }
        (key.len() <= LEN_MAX).then_some(key)
    }

    /// Replaces `topic` with the topic of a message with this routing key. That is a valid topic
    /// unless it is empty: `+`, `#` and the characters that no string of MQTT may have are
    /// percent-encoded. `*` stays.
    pub fn topic(self, routing_key: &str, topic: &mut String) {
        topic.clear();
        let mut rest = routing_key.chars();
        if let Some((major, minor)) = self.split_version(routing_key, "___", '.') {
            topic.extend([major, "."]);
            rest = minor.chars();
        }
        while let Some(c) = rest.next() {
            match c {
                '.' => topic.push('/'),
                '%' if self == Self::Exact => {
                    let unescape = |(plain, escape): (char, &str)| {
                        Some((plain, rest.as_str().strip_prefix(&escape[1..])?))
                    };
                    let (plain, after) = ESCAPES
                        .into_iter()
                        .find_map(unescape)
                        .unwrap_or((c, rest.as_str()));
                    topic.push(plain);
                    rest = after.chars();
                }
                _ if c != '+' && c != '#' && is_allowed(c) => topic.push(c),
                _ => topic.push_str(&percent_encode(c.encode_utf8(&mut [0; 4])).to_string()),
            }
        }
    }

    /// The filter with this binding key.
    pub fn filter(self, binding_key: &str) -> String {
        let level = |word| {
            let mut level = String::new();
            match word {
                "*" => level.push('+'),
                "#" => level.push('#'),
                _ => self.topic(word, &mut level),
            }
            level
        };
        binding_key
            .split('.')
            .map(level)
            .collect::<Vec<_>>()
            .join("/")
    }

    /// Splits `name` at `dot`, if its first level is a version of Sparkplug such as `spBv1.0`.
    #[inline]
    fn split_version<'a>(
        self,
        name: &'a str,
        dot: &str,
        separator: char,
    ) -> Option<(&'a str, &'a str)> {
        let (major, rest) = (self == Self::Sparkplug).then(|| name.split_once(dot))??;
        let numbers = [
            major
                .strip_prefix("spAv")
                .or_else(|| major.strip_prefix("spBv"))?,
            rest.split(separator).next()?,
        ];
        let is_number =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        numbers.into_iter().all(is_number).then_some((major, rest))
    }
}
