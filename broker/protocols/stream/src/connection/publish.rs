//! Publishers. Their entries go to the stream in bundles, and a bundle's confirm becomes that of
//! all its publishing ids.
//!
//! A bundle has the entries of one publisher that arrive together, whatever their frames.
//!
//! A publisher with a name never gets a PublishError. The stream remembers only a name's highest
//! id, so an id that has failed would be confirmed as a duplicate once a later one is stored.
//! Instead the publisher ends, and its unconfirmed ids get no answer. Its client then declares it
//! again, and repeats them in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_machines::client::BATCH_BYTES_MAX;
use warren_machines::metadata::{Access, Queue};
use warren_model::message::bundle::Builder;
use warren_proto::queue::{Append, IdRange};
use warren_session::session::publish::Message;
use warren_session::session::{Call, Confirm, Expect, NackCause, Need, Refusal, Request};

use super::listed::ListedPublisher;
use super::{Awaits, Connection, NAME_LEN_MAX, Stop, code_of};
use crate::codec::{Asked, Code, Entries, key};

/// A bundle is sent when it has the size of a batch, or this many publishing ids. A subscription
/// from `last` begins with a bundle.
const IDS_MAX: usize = 256;
/// The estimated memory of a publisher, and of a bundle that is not confirmed, without their names
/// and ids.
const PUBLISHER_BYTES: usize = 512;
const UNCONFIRMED_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Publishers {
    by_id: BTreeMap<u8, Publisher>,
    /// The ids that the client has last declared with a name, even if their publishers were refused
    /// or have ended since.
    named_ids: BTreeSet<u8>,
    /// The number of publishers that were ever declared.
    declared: u64,
    open: Option<Bundle>,
    /// The bundles that wait for their confirms, by their sequence numbers, and the number of the
    /// last one.
    unconfirmed: BTreeMap<u64, Sent>,
    sequence: u64,
    pub(super) unconfirmed_bytes: usize,
}

struct Publisher {
    stream: Arc<Queue>,
    /// Tells it apart from others that have had its id.
    number: u64,
    listed: ListedPublisher,
    /// The publisher has a name, and one of its bundles has failed. It gets no further confirms,
    /// and is about to end.
    has_failed: bool,
}

struct Bundle {
    entries: Builder,
    /// The ids of the entries, if the publisher has a name.
    stored: Vec<IdRange>,
    sent: Sent,
    ids_len: usize,
}

/// Whom to tell of a bundle's outcome, and for which publishing ids.
struct Sent {
    publisher: (u8, u64),
    ids: Vec<IdRange>,
}

impl Sent {
    fn bytes(&self) -> usize {
        UNCONFIRMED_BYTES + self.ids.capacity() * size_of::<IdRange>()
    }
}

fn last_id(ranges: &[IdRange]) -> Option<u64> {
    ranges
        .last()
        .map(|last| last.first + u64::from(last.len - 1))
}

#[inline]
fn push_id(ranges: &mut Vec<IdRange>, id: u64) {
    match ranges.last_mut() {
        Some(last) if last.first.checked_add(last.len.into()) == Some(id) => last.len += 1,
        _ => ranges.push(IdRange { first: id, len: 1 }),
    }
}

impl Publishers {
    pub(super) fn streams(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.by_id.values().map(|publisher| &publisher.stream)
    }

    pub(super) fn listed(&self) -> Vec<ListedPublisher> {
        self.by_id
            .values()
            .map(|publisher| publisher.listed.clone())
            .collect()
    }

    pub(super) fn bytes(&self) -> usize {
        self.by_id.len() * PUBLISHER_BYTES
    }
}

impl Connection {
    pub(super) fn declare_publisher(
        &mut self,
        asked: Asked,
        id: u8,
        name: &str,
        stream: &str,
    ) -> Result<(), Stop> {
        if !self.publishers.by_id.contains_key(&id) {
            if name.is_empty() {
                self.publishers.named_ids.remove(&id);
            } else {
                self.publishers.named_ids.insert(id);
            }
        }
        let stream = self.stream(Access::Write, stream)?;
        let publishers = &mut self.publishers;
        let has_name = |other: &Publisher| {
            other.stream.group == stream.group && other.listed.reference == name
        };
        let is_taken = publishers.by_id.contains_key(&id)
            || (!name.is_empty() && publishers.by_id.values().any(has_name));
        if is_taken || name.len() > NAME_LEN_MAX || self.session.is_alarmed() {
            return Err(Code::PreconditionFailed.into());
        }
        // A session hears of the deletion of those streams only that it has asked for something.
        self.session.request(
            self.channel,
            Request::InspectQueue {
                name: &stream.name,
                is_counted: true,
            },
        );
        self.awaits = Some(Awaits::Publisher(asked, id));
        publishers.declared += 1;
        let listed = ListedPublisher {
            publisher_id: id,
            reference: name.into(),
            stream: stream.name.to_string(),
            ..Default::default()
        };
        publishers.by_id.insert(
            id,
            Publisher {
                stream,
                number: publishers.declared,
                listed,
                has_failed: false,
            },
        );
        Ok(())
    }

    pub(super) fn on_publisher_declared(
        &mut self,
        asked: Asked,
        id: u8,
        result: Result<(), Refusal>,
    ) {
        if result.is_err() {
            self.publishers.by_id.remove(&id);
        }
        self.respond_with(
            asked,
            result.map_or_else(|refusal| code_of(&refusal), |()| Code::Ok),
        );
    }

    pub(super) fn delete_publisher(&mut self, asked: Asked, id: u8) -> Result<(), Stop> {
        self.publishers.named_ids.remove(&id);
        self.publishers.by_id.remove(&id).ok_or(Code::NoPublisher)?;
        self.respond_with(asked, Code::Ok);
        Ok(())
    }

    /// Removes the publishers of the stream with this group id. Returns the stream if it had any.
    pub(super) fn end_publishers(&mut self, group: u64) -> Option<Arc<Queue>> {
        let ended = self
            .publishers
            .by_id
            .extract_if(.., |_, publisher| publisher.stream.group == group);
        ended.last().map(|(_, publisher)| publisher.stream)
    }

    pub(super) fn publish(&mut self, id: u8, mut entries: Entries<'_>) -> Result<(), Stop> {
        let Some(publisher) = self.publishers.by_id.get(&id) else {
            if !self.publishers.named_ids.contains(&id) {
                self.send_outcomes(id, entries.map(|(id, _)| id), Code::NoPublisher);
            }
            return Ok(());
        };
        let owner = (id, publisher.number);
        let is_named = !publisher.listed.reference.is_empty();
        if self
            .publishers
            .open
            .as_ref()
            .is_none_or(|open| open.sent.publisher != owner)
        {
            let stream = Arc::clone(&publisher.stream);
            self.send_bundle();
            match self
                .session
                .check(Need::Queue(Access::Write, &stream.name))
                .map_err(Stop::from)
            {
                Err(Stop::Refused(code)) => {
                    if !is_named {
                        self.send_outcomes(id, entries.map(|(id, _)| id), code);
                    }
                    self.leave_stream(stream.group);
                    return Ok(());
                }
                result => result?,
            }
        }
        let size_max = self.session.limits().message_size_max;
        // So no message in a sub-entry is too large either.
        let plain_max = self.settings.sub_entry_bytes_max.min(size_max as usize);
        while let Some((publishing_id, entry)) = entries.next() {
            let too_large = (entry.encoded.len() as u64 - 4 > size_max)
                .then(|| "a message is larger than amqp.message_size_max".to_owned());
            if let Some(reason) =
                too_large.or_else(|| entry.check(plain_max).err().map(|error| error.to_string()))
            {
                if is_named {
                    // If only the publisher ended, its client would repeat the same message for
                    // ever.
                    self.fail(
                        Code::PreconditionFailed,
                        &format!("the publishing id {publishing_id}: {reason}"),
                    );
                    break;
                }
                tracing::debug!(peer = %self.session.endpoints().peer, reason, "the rest of a Publish frame is refused");
                let rest = [publishing_id].into_iter().chain(entries.map(|(id, _)| id));
                self.send_outcomes(id, rest, Code::PreconditionFailed);
                break;
            }
            let is_full = |open: &Bundle| {
                open.entries.bytes() + entry.encoded.len() > BATCH_BYTES_MAX
                    || open.ids_len == IDS_MAX
            };
            if self.publishers.open.as_ref().is_some_and(is_full) {
                self.send_bundle();
            }
            let open = self.publishers.open.get_or_insert_with(|| Bundle {
                entries: Builder::default(),
                stored: Vec::new(),
                sent: Sent {
                    publisher: owner,
                    ids: Vec::new(),
                },
                ids_len: 0,
            });
            push_id(&mut open.sent.ids, publishing_id);
            open.ids_len += 1;
            // Whatever the stream knows, an id that does not exceed an earlier one is a duplicate.
            if is_named && Some(publishing_id) <= last_id(&open.stored) {
                continue;
            }
            if is_named {
                push_id(&mut open.stored, publishing_id);
            }
            open.entries.push(&entry);
        }
        Ok(())
    }

    pub(super) fn send_bundle(&mut self) {
        let Some(Bundle {
            entries,
            stored,
            sent,
            ids_len,
        }) = self.publishers.open.take()
        else {
            return;
        };
        let names_bytes = if stored.is_empty() {
            0
        } else {
            self.names_bytes()
        };
        let publishers = &mut self.publishers;
        let publisher = publishers
            .by_id
            .get_mut(&sent.publisher.0)
            .expect("a bundle is sent before its publisher ends");
        publisher.listed.published += ids_len as u64;
        let append = Append {
            messages: entries.messages,
            producer: publisher.listed.reference.clone(),
            ids: stored,
            names_bytes,
        };
        let (head, body) = entries.finish();
        let exchange = "".into();
        let routing_key = publisher.stream.name.as_str().into();
        let body = vec![body].into();
        let bundle = Message {
            exchange,
            routing_key,
            head,
            body,
            is_mandatory: false,
            is_settled: false,
        };
        self.session.call(
            self.channel,
            publisher.stream.group,
            Call::Append(&bundle, append),
            Expect::Confirm,
        );
        (publishers.sequence, publishers.unconfirmed_bytes) = (
            publishers.sequence + 1,
            publishers.unconfirmed_bytes + sent.bytes(),
        );
        publishers.unconfirmed.insert(publishers.sequence, sent);
    }

    /// Tells the publishers of the bundles whose outcome is known, and ends those with a name whose
    /// bundles have failed.
    pub(super) fn confirm(&mut self) {
        let mut confirms = Vec::new();
        let mut failed_streams = BTreeSet::new();
        self.session.take_confirms(self.channel, &mut confirms);
        for confirm in confirms {
            let (numbers, code) = match confirm {
                Confirm::Ack { tag, multiple } => (if multiple { 0 } else { tag }..=tag, Code::Ok),
                Confirm::Nack {
                    tag,
                    cause: NackCause::Deleted,
                } => (tag..=tag, Code::NoStream),
                Confirm::Nack {
                    tag,
                    cause: NackCause::Unavailable(_),
                } => (tag..=tag, Code::NotAvailable),
                Confirm::Nack {
                    tag,
                    cause: NackCause::Full(_),
                } => (tag..=tag, Code::InternalError),
            };
            for (_, sent) in
                Vec::from_iter(self.publishers.unconfirmed.extract_if(numbers, |_, _| true))
            {
                self.publishers.unconfirmed_bytes -= sent.bytes();
                let (id, number) = sent.publisher;
                let Some(publisher) = self.publishers.by_id.get_mut(&id) else {
                    continue;
                };
                if publisher.number != number || publisher.has_failed {
                    continue;
                }
                if code != Code::Ok && !publisher.listed.reference.is_empty() {
                    publisher.has_failed = true;
                    failed_streams.insert(publisher.stream.group);
                    continue;
                }
                let ids = sent
                    .ids
                    .iter()
                    .flat_map(|range| (0..range.len).map(|nth| range.first + u64::from(nth)));
                self.send_outcomes(id, ids, code);
            }
        }
        for group in failed_streams {
            self.leave_stream(group);
        }
    }

    /// Sends PublishConfirm, or PublishError with any other code.
    fn send_outcomes(&mut self, publisher: u8, ids: impl Iterator<Item = u64>, code: Code) {
        let per_frame = if self.frame_max == 0 {
            IDS_MAX
        } else {
            (self.frame_max as usize / 16).max(1)
        };
        let mut ids = ids.peekable();
        let mut count = 0;
        while ids.peek().is_some() {
            let mut frame = self.send(if code == Code::Ok {
                key::PUBLISH_CONFIRM
            } else {
                key::PUBLISH_ERROR
            });
            frame
                .u8(publisher)
                .list(ids.by_ref().take(per_frame), |frame, id| {
                    count += 1;
                    if code == Code::Ok {
                        frame.u64(id)
                    } else {
                        frame.u64(id).u16(code as u16)
                    }
                });
        }
        if let Some(Publisher { listed, .. }) = self.publishers.by_id.get_mut(&publisher) {
            *(if code == Code::Ok {
                &mut listed.confirmed
            } else {
                &mut listed.errored
            }) += count;
        }
    }
}
