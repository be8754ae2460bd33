//! The contents of a message, and the filter that selects messages by them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use warren_api::{Failure, json};
use warren_model::message::Message;
use warren_model::message::format::published_amqp10_sections;
use warren_model::message::marks::{MARKS_ANNOTATION, MARKS_HEADER};
use warren_model::types::{Properties, Value};
use warren_proto::record::StoredMessage;
use warren_session::internal::ReceivedMessage;
use warren_session::session::{Reason, Refusal};

use super::properties::MessageProperties;

/// The maximum number of search terms. Each takes a pass over every message.
const WORDS_MAX: usize = 100;
/// How many bytes of its hash a message's digest has.
const DIGEST_LEN: usize = 12;
/// The headers that a queue adds when it delivers a message.
const DELIVERY_HEADERS: [&str; 4] = [
    "x-delivery-count",
    "x-acquired-count",
    MARKS_HEADER,
    MARKS_ANNOTATION,
];

/// A message's contents, independent of where it was read from.
pub(super) struct Contents {
    pub(super) exchange: String,
    pub(super) routing_key: String,
    pub(super) properties: Properties,
    pub(super) body: Bytes,
    /// The message as its queue stores it: a publish payload.
    pub(super) stored: Bytes,
}

/// The origin of dead letters: the queue that first dead-lettered them, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FirstDeath {
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`; empty for messages that were never
    /// dead-lettered.
    pub reason: String,
    pub queue: String,
    /// The exchange that the dead letters were published to.
    pub exchange: String,
}

/// How the body of a message is written in JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PayloadEncoding {
    #[default]
    String,
    Base64,
}

impl Contents {
    /// Decodes a stored message; `None` if it is malformed.
    pub(super) fn read(stored: &Bytes) -> Option<Self> {
        let message = Message::read(stored).ok()?;
        Some(Self::new(stored, &message, message.properties()?))
    }

    /// A message from a get or a delivery, with the headers that its queue adds for a consumer.
    pub(super) fn of(received: &ReceivedMessage) -> Result<Self, Refusal> {
        let unreadable = || Refusal::new(Reason::InternalError, "a message cannot be read");
        let stored = &received.delivery.payload;
        let message = Message::read(stored).map_err(|_| unreadable())?;
        let properties = received.content().decoded_properties();
        Ok(Self::new(
            stored,
            &message,
            properties.ok_or_else(unreadable)?,
        ))
    }

    fn new(stored: &Bytes, message: &Message<'_>, properties: Properties) -> Self {
        Self {
            exchange: String::from_utf8_lossy(message.stored.exchange).into_owned(),
            routing_key: String::from_utf8_lossy(message.stored.routing_key).into_owned(),
            properties,
            body: message.body(stored),
            stored: stored.clone(),
        }
    }

    /// The encoded sections before an AMQP 1.0 message's body. They have more than `properties`,
    /// such as the subject.
    fn sections(&self) -> &[u8] {
        match StoredMessage::decode(&self.stored) {
            Ok(stored) if published_amqp10_sections(&stored).is_some() => stored.properties,
            _ => &[],
        }
    }

    fn header(&self, name: &str) -> Option<&Value> {
        self.properties.headers.as_ref()?.get(name)
    }

    fn header_text(&self, name: &str) -> String {
        let text = self.header(name).and_then(Value::as_str);
        text.unwrap_or_default().to_owned()
    }

    /// Where the message was first dead-lettered; empty if it never was.
    pub(super) fn origin(&self) -> FirstDeath {
        FirstDeath {
            reason: self.header_text("x-first-death-reason"),
            queue: self.header_text("x-first-death-queue"),
            exchange: self.header_text("x-first-death-exchange"),
        }
    }

    /// When `queue` first dead-lettered the message, in seconds since 1970.
    pub(super) fn died_at(&self, queue: &str) -> Option<u64> {
        // The most recent death comes first.
        let deaths = self.header("x-death")?.as_array()?;
        let mut oldest_first = deaths.iter().rev().filter_map(Value::as_table);
        let death =
            oldest_first.find(|death| death.get("queue").and_then(Value::as_str) == Some(queue))?;
        match death.get("time") {
            Some(Value::Timestamp(seconds)) => Some(*seconds),
            _ => None,
        }
    }

    /// The properties without the headers that the queue adds on delivery.
    fn published_properties(&self) -> MessageProperties {
        let mut properties = MessageProperties::from(&self.properties);
        if let Some(headers) = &mut properties.headers {
            headers.retain(|name, _| !DELIVERY_HEADERS.contains(&name.as_str()));
            if headers.is_empty() {
                properties.headers = None;
            }
        }
        properties
    }

    /// A hash of exchange, routing key, published properties and body.
    pub(super) fn digest(&self) -> String {
        let properties = json::write(&self.published_properties());
        let head = format!("{}\0{}\0{properties}\0", self.exchange, self.routing_key);
        let hash = Sha256::new_with_prefix(head)
            .chain_update(self.sections())
            .chain_update(&self.body)
            .finalize();
        URL_SAFE_NO_PAD.encode(&hash[..DIGEST_LEN])
    }

    /// All parts of the message as one text, in lower case.
    fn searchable_text(&self) -> String {
        let parts: [&str; 5] = [
            &self.exchange,
            &self.routing_key,
            &json::write(&MessageProperties::from(&self.properties)),
            &String::from_utf8_lossy(self.sections()),
            &String::from_utf8_lossy(&self.body),
        ];
        parts.join("\n").to_lowercase()
    }

    /// A message without a body that has these headers.
    #[cfg(test)]
    pub(super) fn with_headers(fields: &[(&str, &str)]) -> Self {
        use warren_model::types::{ShortStr, Table};

        let mut headers = Table::new();
        for (name, text) in fields {
            headers.insert(ShortStr::truncated(name), (*text).to_owned());
        }
        Self {
            exchange: "shop".to_owned(),
            routing_key: "order.new".to_owned(),
            properties: Properties {
                headers: Some(headers),
                ..Properties::default()
            },
            body: Bytes::new(),
            stored: Bytes::new(),
        }
    }
}

/// Selects messages by their contents.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    /// The terms that must all occur in a message, in lower case.
    words: Vec<String>,
    wants_whole_words: bool,
    origin: Option<FirstDeath>,
}

impl Filter {
    /// `search` must have passed [`check_search`].
    pub(super) fn new(search: &str, origin: Option<FirstDeath>) -> Self {
        Self {
            words: search.split_whitespace().map(str::to_lowercase).collect(),
            wants_whole_words: false,
            origin,
        }
    }

    /// Says whether a term must not be part of a longer word, so that `4711` does not find `14711`.
    pub(super) fn with_whole_words(self, wants_whole_words: bool) -> Self {
        Self {
            wants_whole_words,
            ..self
        }
    }

    /// Whether every message matches, so that none has to be decoded.
    pub(super) fn is_empty(&self) -> bool {
        self.words.is_empty() && self.origin.is_none()
    }

    pub(super) fn matches(&self, contents: &Contents) -> bool {
        if let Some(origin) = &self.origin
            && *origin != contents.origin()
        {
            return false;
        }
        if self.words.is_empty() {
            return true;
        }
        let text = contents.searchable_text();
        if self.wants_whole_words {
            self.words.iter().all(|word| has_whole_word(&text, word))
        } else {
            self.words.iter().all(|word| text.contains(word))
        }
    }
}

/// Whether `word` occurs in `text` without a letter or digit that continues it on either side.
fn has_whole_word(text: &str, word: &str) -> bool {
    let are_joined = |left: &str, right: &str| {
        left.ends_with(char::is_alphanumeric) && right.starts_with(char::is_alphanumeric)
    };
    text.match_indices(word).any(|(start, _)| {
        !are_joined(&text[..start], word) && !are_joined(word, &text[start + word.len()..])
    })
}

/// Refuses a search with too many terms.
pub(super) fn check_search(search: &str) -> Result<(), Failure> {
    if search.split_whitespace().count() > WORDS_MAX {
        let text = format!("a search may have {WORDS_MAX} words");
        return Err(Failure::invalid(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(headers: &[(&str, &str)], body: &'static str) -> Contents {
        Contents {
            body: body.into(),
            ..Contents::with_headers(headers)
        }
    }

    #[test]
    fn search_covers_all_parts_of_a_message() {
        let contents = message(&[("customer", "Müller")], r#"{"total": 12}"#);
        for (search, is_found) in [
            ("", true),
            ("SHOP order", true),
            ("müller total", true),
            ("customer 13", false),
        ] {
            let filter = Filter::new(search, None);
            assert_eq!(filter.matches(&contents), is_found, "{search}");
        }
    }

    #[test]
    fn an_origin_selects_the_dead_letters_of_its_queue() {
        let contents = message(&[("x-first-death-queue", "orders")], "");
        for (queue, is_found) in [("orders", true), ("others", false)] {
            let origin = FirstDeath {
                queue: queue.to_owned(),
                ..FirstDeath::default()
            };
            let filter = Filter::new("", Some(origin));
            assert_eq!(filter.matches(&contents), is_found, "{queue}");
        }
    }

    #[test]
    fn the_words_of_a_search_are_bounded() {
        assert!(check_search(&"a ".repeat(WORDS_MAX)).is_ok());
        assert!(check_search(&"a ".repeat(WORDS_MAX + 1)).is_err());
    }

    #[test]
    fn a_digest_tells_messages_apart_but_not_their_deliveries() {
        let plain = message(&[], "x").digest();
        assert_eq!(plain, message(&[("x-delivery-count", "1")], "x").digest());
        assert_ne!(plain, message(&[("a", "1")], "x").digest());
        assert_ne!(plain, message(&[], "y").digest());
    }
}
