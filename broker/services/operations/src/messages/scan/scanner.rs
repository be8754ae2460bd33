//! Filters the parts of one step of a scan, and collects the result within its bounds.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_directory::clock;
use warren_machines::base::{BrowsedPage, MessageState};
use warren_machines::metadata::Queue;
use warren_model::selection::{Filter, GroupingField, SyntaxError, TooCostly};
use warren_proto::MessageNumber;

use super::rows::{ScannedMessage, row_bytes};
use super::{Projection, SHOWN_BYTES_MAX, Scan, Step};
use crate::messages::browse::{DeadLetterGroup, ROWS_MAX};
use crate::messages::contents::{self, Contents};
use crate::messages::count::CountRow;
use crate::messages::selection::Hit;

/// The maximum number of routing keys listed for a group of dead letters.
const KEYS_MAX: usize = 3;
/// A step ends when it has counted this many different values of a field.
const VALUES_MAX: usize = 1_000;

/// A step in progress.
pub(super) struct Scanner {
    queue: Arc<Queue>,
    filter: Option<Filter>,
    search: contents::Filter,
    since_ms: u64,
    found: Found,
}

impl Scanner {
    pub(super) fn new(
        queue: Arc<Queue>,
        scan: &Scan,
        projection: &Projection,
    ) -> Result<Self, SyntaxError> {
        Ok(Self {
            queue,
            filter: scan.filter.as_deref().map(str::parse).transpose()?,
            search: contents::Filter::new(&scan.search, scan.origin.clone())
                .with_whole_words(scan.wants_whole_words),
            since_ms: scan.since,
            found: Found::new(projection)?,
        })
    }

    /// Adds the matching messages of `part`, until the result is full.
    pub(super) fn scan_part(mut self, part: &BrowsedPage) -> Self {
        let now_ms = clock::now_ms();
        self.found.step.next = part.next_page_start.map(MessageNumber::get);
        for browsed in &part.messages {
            if self.found.is_full() {
                self.found.step.next = Some(browsed.number.get());
                break;
            }
            self.found.step.scanned += 1;

            let message = ScannedMessage::new(&self.queue, browsed, part.queue.clock_lag, now_ms);
            match self.matches(&message) {
                Ok(true) => self.found.add(&message),
                Ok(false) => {}
                Err(TooCostly) => {
                    self.found.step.refusal = Some(format!(
                        "the filter takes too long for message {} of '{}'",
                        browsed.number, self.queue.name
                    ));
                    break;
                }
            }
        }
        self
    }

    /// The message with which the step can go on; `None` if the scan or the result is complete.
    pub(super) fn resumes_at(&self) -> Option<MessageNumber> {
        if self.found.is_full() || self.found.step.refusal.is_some() {
            return None;
        }
        self.found.step.next.map(MessageNumber)
    }

    pub(super) fn into_step(self) -> Step {
        Step {
            counts: self.found.counts_by_value.into_values().collect(),
            ..self.found.step
        }
    }

    fn matches(&self, message: &ScannedMessage<'_>) -> Result<bool, TooCostly> {
        let published_at_ms = message.candidate.facts().published_at_ms;
        if published_at_ms.is_some_and(|time_ms| time_ms < self.since_ms) {
            return Ok(false);
        }
        if let Some(filter) = &self.filter
            && !filter.matches(&message.candidate)?
        {
            return Ok(false);
        }
        if self.search.is_empty() {
            return Ok(true);
        }
        let contents = Contents::read(&message.browsed.payload);
        Ok(contents.is_some_and(|contents| self.search.matches(&contents)))
    }
}

/// The result of a step so far.
struct Found {
    projection: Projection,
    step: Step,
    grouping: Option<GroupingField>,
    /// Becomes [`Step::counts`].
    counts_by_value: BTreeMap<Option<Box<str>>, CountRow>,
}

impl Found {
    fn new(projection: &Projection) -> Result<Self, SyntaxError> {
        let mut grouping = None;
        let mut counts_by_value = BTreeMap::new();
        if let Projection::Counts { group_by } = projection {
            match group_by {
                Some(field) => grouping = Some(field.parse()?),
                // The one count is also reported if it is 0.
                None => counts_by_value.extend([(None, CountRow::default())]),
            }
        }
        Ok(Self {
            projection: projection.clone(),
            step: Step::default(),
            grouping,
            counts_by_value,
        })
    }

    fn is_full(&self) -> bool {
        let has_enough = match self.projection {
            Projection::Messages { count, .. } => {
                self.step.messages.len() as u64 >= count.min(ROWS_MAX)
            }
            Projection::Origins => false,
            Projection::Hits { count, .. } => self.step.hits.len() >= count,
            Projection::Counts { .. } => self.counts_by_value.len() >= VALUES_MAX,
        };
        has_enough || self.step.bytes >= SHOWN_BYTES_MAX
    }

    /// A malformed message has no row and no origin. It is counted, and can be acted on.
    fn add(&mut self, message: &ScannedMessage<'_>) {
        let payload = &message.browsed.payload;
        match self.projection {
            Projection::Messages { body_max, .. } => {
                if let Some(contents) = Contents::read(payload) {
                    let body_max = body_max.min(SHOWN_BYTES_MAX as u64) as usize;
                    self.add_row(message, &contents, body_max);
                }
            }
            Projection::Origins => {
                if let Some(contents) = Contents::read(payload) {
                    self.add_origin(&contents);
                }
            }
            Projection::Hits { wants_digests, .. } => {
                let mut hit = hit_of(message);
                if wants_digests {
                    hit.digest = Contents::read(payload).map(|contents| contents.digest());
                }
                self.step.bytes += hit.last_death_queue.as_ref().map_or(0, String::len);
                self.step.hits.push(hit);
            }
            Projection::Counts { .. } => self.count(message),
        }
    }

    fn add_row(&mut self, message: &ScannedMessage<'_>, contents: &Contents, body_max: usize) {
        if let MessageState::Unacked(holder) = &message.browsed.state {
            let position = self.step.messages.len();
            self.step.holders.push((position, holder.session));
        }
        let row = message.to_row(contents, body_max);
        self.step.bytes += row_bytes(&row, contents);
        self.step.messages.push(row);
    }

    fn add_origin(&mut self, contents: &Contents) {
        let origin = contents.origin();
        let died_at = contents.died_at(&origin.queue).unwrap_or(0);

        let groups = &mut self.step.groups;
        let group = match groups.iter().position(|group| group.origin == origin) {
            Some(index) => &mut groups[index],
            None => {
                self.step.bytes += origin.reason.len() + origin.queue.len() + origin.exchange.len();
                groups.push_mut(DeadLetterGroup {
                    origin,
                    oldest: died_at,
                    ..DeadLetterGroup::default()
                })
            }
        };

        group.count += 1;
        group.oldest = group.oldest.min(died_at);
        group.newest = group.newest.max(died_at);
        let key = &contents.routing_key;
        if group.routing_keys.len() < KEYS_MAX && !group.routing_keys.contains(key) {
            group.routing_keys.push(key.clone());
        }
    }

    fn count(&mut self, message: &ScannedMessage<'_>) {
        let grouping = self.grouping.as_ref();
        let value = grouping.and_then(|field| field.value_in(&message.candidate));
        let row = self
            .counts_by_value
            .entry(value)
            .or_insert_with_key(|value| CountRow {
                value: value.as_deref().map(str::to_owned),
                ..CountRow::default()
            });
        row.count(message.state);
    }
}

fn hit_of(message: &ScannedMessage<'_>) -> Hit {
    let last_death = message.candidate.last_death();
    Hit {
        number: message.browsed.number.get(),
        state: message.state,
        last_death_queue: last_death.map(|death| death.queue.clone()),
        digest: None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use warren_machines::base::BrowsedMessage;
    use warren_model::selection::{Candidate, QueueFacts};
    use warren_proto::record::Publish;

    use super::*;
    use crate::messages::browse::MessageRowState;

    fn add(found: &mut Found, contents: &Contents) {
        let mut payload = BytesMut::new();
        let publish = Publish {
            properties: &contents.properties.to_bytes(),
            body: std::slice::from_ref(&contents.body),
            ..Publish::default()
        };
        publish.encode(&mut payload);

        let browsed = BrowsedMessage {
            number: MessageNumber(0),
            state: MessageState::Ready,
            delivery_count: 0,
            expires_at_ms: 0,
            published_at_ms: 0,
            payload: payload.freeze(),
            truncated_bytes: 0,
        };
        found.add(&ScannedMessage {
            browsed: &browsed,
            state: MessageRowState::Ready,
            candidate: Candidate::new(QueueFacts::default(), &browsed.payload),
        });
    }

    #[test]
    fn large_headers_fill_an_answer() {
        let without_bodies = Projection::Messages {
            count: ROWS_MAX,
            body_max: 0,
        };
        for projection in [without_bodies, Projection::Origins] {
            let mut found = Found::new(&projection).expect("no field is named");
            for number in 0..50 {
                let queue = format!("{number}{}", "x".repeat(100_000));
                let contents = Contents::with_headers(&[("x-first-death-queue", &queue)]);
                add(&mut found, &contents);
                assert!(number > 30 || !found.is_full(), "{projection:?}");
            }
            assert!(found.is_full(), "{projection:?}");
        }
    }

    #[test]
    fn control_characters_count_with_their_escaped_length() {
        let contents = Contents {
            body: Bytes::from(vec![0; SHOWN_BYTES_MAX / 5]),
            ..Contents::with_headers(&[])
        };
        let projection = Projection::Messages {
            count: ROWS_MAX,
            body_max: u64::MAX,
        };
        let mut found = Found::new(&projection).expect("no field is named");
        add(&mut found, &contents);
        assert!(found.is_full());
    }

    #[test]
    fn different_values_fill_an_answer() {
        let projection = Projection::Counts {
            group_by: Some("headers.id".to_owned()),
        };
        let mut found = Found::new(&projection).expect("a field");
        for id in 0..VALUES_MAX {
            assert!(!found.is_full());
            add(&mut found, &Contents::with_headers(&[("id", "0")]));
            add(
                &mut found,
                &Contents::with_headers(&[("id", &id.to_string())]),
            );
        }
        assert!(found.is_full());
    }
}
