//! Marks, by which a queue or an exchange knows a worker's retry.
//!
//! A *repeat* is the same publish, sent again. A *retry* is a message that was delivered, and is
//! published again with its headers. Both have the key of the first copy. So a delivery carries a
//! *mark* that names the delivered message, and the mark becomes part of the retry's key.
//!
//! - All deliveries of one message have the same mark. So its retry counts once, even if it is sent
//!   twice, or by two workers.
//! - A mark has a *tag*, which stands for one key at one queue or exchange, its [`Scope`]. The mark
//!   counts nowhere else. So two copies of one publish that have passed one queue are still repeats
//!   of each other in the next one.
//! - A delivery replaces the marks with its own tags, and keeps the others. So a retry can come
//!   back through other queues that de-duplicate.
//!
//! A queue with `x-message-group-max-length` marks its deliveries too, under a tag of its own. It
//! takes a retry in although its key is full, because a worker drops a job whose retry is refused.
//!
//! Queues read marks while they apply their logs, so their form must be the same in every build.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use warren_proto::{GroupId, MessageNumber};

use super::Message;
use crate::types::Table;

/// The header with a message's marks. It is a text, which every client can copy. Its name does not
/// begin with `x-`, because Spring Integration leaves such headers out when it publishes.
pub const MARKS_HEADER: &str = "delivery-mark";
/// The message annotation that stands for [`MARKS_HEADER`] in AMQP 1.0, where a broker must not
/// change a message's application properties. If a message has both, this is the newer one.
pub const MARKS_ANNOTATION: &str = "x-opt-delivery-mark";

/// The most marks that a message carries. Beyond it, the oldest one goes.
const MARKS_MAX: usize = 8;

/// Identifies a queue or an exchange that reads marks, among those of all clusters. It follows from the
/// name, so it stays the same if the queue or exchange is deleted and declared again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope(u64);

/// The marks of one message, the latest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks(Vec<Mark>);

/// Says that a message was delivered after it had passed one de-duplication or length limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    /// Where the mark counts, and for which key: see [`Scope::tag`].
    tag: u64,
    message: MessageName,
}

/// Names one message of one queue, among all that the queues of a cluster have ever had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageName(pub(super) u64);

impl Scope {
    /// The scope of a queue. `cluster_id` must be one that a forced recovery does not change.
    pub fn of_queue(cluster_id: &str, vhost: &str, name: &str) -> Self {
        let parts = ["queue", cluster_id, vhost, name];
        Self(hash_parts(&parts.map(str::as_bytes)))
    }

    /// The scope of an exchange. `cluster_id` must be one that a forced recovery does not change.
    pub fn of_exchange(cluster_id: &str, vhost: &str, name: &str) -> Self {
        let parts = ["exchange", cluster_id, vhost, name];
        Self(hash_parts(&parts.map(str::as_bytes)))
    }

    /// The tag of the marks that count here for the key with this digest. It depends on the key,
    /// because a worker may copy a message's headers to another job, which is no retry.
    pub(super) fn tag(self, key_digest: u128) -> u64 {
        self.0 ^ key_digest as u64
    }

    /// The tag of the marks that exempt a retry from this queue's `x-message-group-max-length`.
    pub(super) fn length_limit_tag(self) -> u64 {
        self.0
    }

    /// Whether the message in this publish payload has the mark that the queue gives its deliveries
    /// while it has `x-message-group-max-length`.
    pub fn has_delivered(self, payload: &[u8]) -> bool {
        let Ok(message) = Message::read(payload) else {
            return false;
        };
        // The annotation's name contains the header's.
        let Some(headers) = message.headers_if_named(MARKS_HEADER) else {
            return false;
        };
        let marks = Marks::from_headers(&headers);
        marks.find(self.length_limit_tag()).is_some()
    }
}

impl MessageName {
    /// Names the message with this `number` in the queue with this `group`. A queue may use its
    /// numbers again in another [`numbering_epoch`](warren_proto::record::numbering_epoch).
    pub fn new(group: GroupId, numbering_epoch: u64, number: MessageNumber) -> Self {
        Self(hash_parts(&[
            &group.get().to_le_bytes(),
            &numbering_epoch.to_le_bytes(),
            &number.get().to_le_bytes(),
        ]))
    }
}

impl Marks {
    /// Reads the marks in a message's headers. Skips those that are malformed.
    pub(super) fn from_headers(headers: &Table) -> Self {
        let value = headers
            .get(MARKS_ANNOTATION)
            .or_else(|| headers.get(MARKS_HEADER));
        let text = value.and_then(|value| value.as_str()).unwrap_or_default();
        let marks = text.split('.').take(MARKS_MAX).filter_map(Mark::parse);
        Self(marks.collect())
    }

    /// Replaces the marks in `headers` by these.
    pub(super) fn write_header(&self, headers: &mut Table) {
        headers.remove(MARKS_ANNOTATION);
        headers.remove(MARKS_HEADER);
        headers.insert(MARKS_HEADER, self.to_string());
    }

    /// The message that the mark with this tag names, if there is such a mark.
    pub(super) fn find(&self, tag: u64) -> Option<MessageName> {
        let mark = self.0.iter().find(|mark| mark.tag == tag)?;
        Some(mark.message)
    }

    /// One name that stands for all the marks together; `None` if there are none.
    pub(super) fn combined_name(&self) -> Option<MessageName> {
        if self.0.is_empty() {
            return None;
        }
        Some(MessageName(hash_parts(&[self.to_string().as_bytes()])))
    }

    /// Adds the latest mark, in place of an earlier one with the same tag.
    pub(super) fn replace(&mut self, tag: u64, message: MessageName) {
        self.0.retain(|mark| mark.tag != tag);
        self.0.truncate(MARKS_MAX - 1);
        self.0.insert(0, Mark { tag, message });
    }
}

/// The header's value: `TAG-MESSAGE` in hexadecimal digits for each mark, with dots between them.
impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, mark) in self.0.iter().enumerate() {
            if position > 0 {
                f.write_str(".")?;
            }
            write!(f, "{:016x}-{:016x}", mark.tag, mark.message.0)?;
        }
        Ok(())
    }
}

impl Mark {
    fn parse(text: &str) -> Option<Self> {
        let (tag, message) = text.split_once('-')?;
        Some(Self {
            tag: u64::from_str_radix(tag, 16).ok()?,
            message: MessageName(u64::from_str_radix(message, 16).ok()?),
        })
    }
}

/// Hashes a list of byte strings to 64 bits.
fn hash_parts(parts: &[&[u8]]) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let hash = hasher.finalize();
    u64::from_le_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Value;

    fn read(name: &'static str, value: impl Into<Value>) -> Marks {
        Marks::from_headers(&Table(vec![(name.into(), value.into())]))
    }

    #[test]
    fn a_delivery_replaces_its_own_mark_and_keeps_the_latest_others() {
        let mut marks = Marks::default();
        for round in 0..100 {
            marks.replace(1, MessageName(round));
            marks.replace(2, MessageName(round));
        }
        assert_eq!(
            marks.to_string(),
            "0000000000000002-0000000000000063.0000000000000001-0000000000000063"
        );

        for tag in 3..10 {
            marks.replace(tag, MessageName(0));
        }
        assert_eq!(marks.find(1), None);
        assert_eq!(marks.find(2), Some(MessageName(99)));
        assert_eq!(read(MARKS_HEADER, marks.to_string()), marks);
    }

    #[test]
    fn what_a_client_makes_up_is_bounded_or_ignored() {
        assert_eq!(read(MARKS_HEADER, 7), Marks::default());
        assert_eq!(read(MARKS_HEADER, "é-1..-.1-2-3"), Marks::default());
        assert_eq!(read(MARKS_HEADER, "1-2.".repeat(1_000)).0.len(), MARKS_MAX);
    }

    #[test]
    fn the_annotation_is_newer_than_the_header_until_the_header_is_written() {
        let mut headers = Table(vec![
            (MARKS_HEADER.into(), "1-1".into()),
            (MARKS_ANNOTATION.into(), "1-2".into()),
        ]);
        let mut marks = Marks::from_headers(&headers);
        assert_eq!(marks.find(1), Some(MessageName(2)));

        marks.replace(1, MessageName(3));
        marks.write_header(&mut headers);
        assert_eq!(Marks::from_headers(&headers), marks);
    }

    #[test]
    fn scopes_and_names_differ_in_each_of_their_parts() {
        let scopes = [
            Scope::of_queue("c", "v", "n"),
            Scope::of_exchange("c", "v", "n"),
            Scope::of_queue("d", "v", "n"),
            Scope::of_queue("c", "w", "n"),
            Scope::of_queue("c", "v", "m"),
            Scope::of_queue("c", "vn", ""),
        ];
        assert!(!scopes[1..].contains(&scopes[0]));

        let names = [(1, 0, 1), (2, 0, 1), (1, 1, 1), (1, 0, 2)].map(|(group, epoch, number)| {
            MessageName::new(GroupId(group), epoch, MessageNumber(number))
        });
        assert!(!names[1..].contains(&names[0]));
    }
}
