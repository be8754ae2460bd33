//! Converts between MQTT's topics and AMQP's routing keys.

use super::properties::is_allowed_in_string;
use crate::name::percent_encode;
use crate::types::short_str::LEN_MAX;

/// What [`Mapping::Exact`] writes in a routing key for these characters.
const EXACT_MAPPING_ESCAPES: [(char, &str); 3] = [('.', "%2E"), ('*', "%2A"), ('%', "%25")];

/// What [`Mapping::Sparkplug`] writes in a routing key for the dot of a version.
const SPARKPLUG_DOT_ESCAPE: &str = "___";

/// How topics become routing keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mapping {
    /// As in RabbitMQ: both `/` and `.` in a topic become `.` in the routing key, and every `.` is
    /// converted back to `/`.
    #[default]
    Plain,
    /// For Sparkplug: the dot of a first level such as `spBv1.0` is `___` in the routing key.
    /// Everything else is mapped as with `Plain`.
    Sparkplug,
    /// The lossless mapping: `.`, `*` and `%` are percent-encoded in the routing key, so every
    /// topic is converted back exactly as it was.
    Exact,
}

impl Mapping {
    /// The routing key of a valid topic, or the binding key of a valid filter. `None` if it has
    /// more than 255 bytes.
    #[inline]
    pub fn to_routing_key(self, topic: &str) -> Option<String> {
        if topic.len() > LEN_MAX {
            return None;
        }

        let mut key = String::with_capacity(topic.len());
        let mut unconverted = topic;
        if let Some((major, after_dot)) = self.split_sparkplug_version(topic, ".", '/') {
            key.push_str(major);
            key.push_str(SPARKPLUG_DOT_ESCAPE);
            unconverted = after_dot;
        }

        for character in unconverted.chars() {
            match character {
                '/' => key.push('.'),
                '+' => key.push('*'),
                _ => match self.escape_sequence(character) {
                    Some(escape) => key.push_str(escape),
                    None => key.push(character),
                },
            }
        }
        (key.len() <= LEN_MAX).then_some(key)
    }

    /// The escape sequence for a topic's character in a routing key, if this mapping has one.
    #[inline]
    fn escape_sequence(self, character: char) -> Option<&'static str> {
        if self != Self::Exact {
            return None;
        }
        let (_, escape) = EXACT_MAPPING_ESCAPES
            .into_iter()
            .find(|(plain, _)| *plain == character)?;
        Some(escape)
    }

    /// Converts a message's routing key to its topic, which replaces the contents of `topic`. The
    /// result is a valid topic unless it is empty: `+`, `#` and the characters that MQTT does not
    /// allow in strings are percent-encoded. `*` stays.
    pub fn write_topic(self, routing_key: &str, topic: &mut String) {
        topic.clear();
        let mut characters = routing_key.chars();
        if let Some((major, after_dot)) =
            self.split_sparkplug_version(routing_key, SPARKPLUG_DOT_ESCAPE, '.')
        {
            topic.push_str(major);
            topic.push('.');
            characters = after_dot.chars();
        }

        while let Some(character) = characters.next() {
            let needs_encoding = matches!(character, '+' | '#') || !is_allowed_in_string(character);
            if character == '.' {
                topic.push('/');
            } else if character == '%' && self == Self::Exact {
                let (plain, after_escape) = unescape(characters.as_str());
                topic.push(plain);
                characters = after_escape.chars();
            } else if needs_encoding {
                topic.push_str(&percent_encode(character.encode_utf8(&mut [0; 4])).to_string());
            } else {
                topic.push(character);
            }
        }
    }

    /// Converts a binding key to the topic filter that it stands for.
    pub fn to_topic_filter(self, binding_key: &str) -> String {
        let mut levels = Vec::new();
        for word in binding_key.split('.') {
            let mut level = String::new();
            match word {
                "*" => level.push('+'),
                "#" => level.push('#'),
                _ => self.write_topic(word, &mut level),
            }
            levels.push(level);
        }
        levels.join("/")
    }

    /// Splits `name` at `dot`, if this is the Sparkplug mapping and the first level of `name` is a
    /// version such as `spBv1.0`. Levels end at `separator`.
    #[inline]
    fn split_sparkplug_version<'a>(
        self,
        name: &'a str,
        dot: &str,
        separator: char,
    ) -> Option<(&'a str, &'a str)> {
        if self != Self::Sparkplug {
            return None;
        }

        let (before_dot, after_dot) = name.split_once(dot)?;
        let major = before_dot
            .strip_prefix("spAv")
            .or_else(|| before_dot.strip_prefix("spBv"))?;
        let minor = after_dot.split(separator).next()?;
        (is_number(major) && is_number(minor)).then_some((before_dot, after_dot))
    }
}

/// Decodes one of the [`EXACT_MAPPING_ESCAPES`], given the text after its `%`. Returns the
/// character and the text after the escape. A `%` that begins none of them stands for itself.
fn unescape(after_percent: &str) -> (char, &str) {
    for (plain, escape) in EXACT_MAPPING_ESCAPES {
        if let Some(after_escape) = after_percent.strip_prefix(&escape[1..]) {
            return (plain, after_escape);
        }
    }
    ('%', after_percent)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
