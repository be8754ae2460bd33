//! Publishers: DeclarePublisher, Publish, and the confirms.
//!
//! An *entry* is one message, or one batch of messages (a sub-entry), with a publishing id. A
//! *bundle* is the entries of one publisher that arrive together, even in several frames. A bundle
//! is appended to the stream as one publish, and its confirm applies to all its publishing ids. The
//! *open* bundle is the one that still collects entries.
//!
//! A publisher with a name never gets a PublishError. For de-duplication, the stream remembers only
//! the highest publishing id of each name. So if a failed id were repeated after a later one was
//! stored, it would be confirmed as a duplicate, and lost. Instead the broker ends the publisher,
//! and leaves its unconfirmed ids unanswered. The client then declares the publisher again, and
//! repeats those ids in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_machines::client::BATCH_BYTES_MAX;
use warren_machines::metadata::{Access, Queue};
use warren_model::message::bundle::{Builder, Entry};
use warren_proto::GroupId;
use warren_proto::queue::{Append, IdRange};
use warren_session::session::publish::Message;
use warren_session::session::{Call, Confirm, Expect, NackCause, Need, Request};

use super::listed::ListedPublisher;
use super::{Connection, NAME_LEN_MAX, NotPerformed, Wait};
use crate::codec::{Code, ENTRY_SIZE_FIELD_LEN, Entries, RequestId, key};

/// The maximum number of publishing ids in a bundle. A subscription from `last` begins at the start
/// of a bundle, so this also bounds how far back it begins.
const IDS_MAX: usize = 256;
/// The bytes that are reserved for each publishing id, to compute how many ids fit into one
/// PublishConfirm or PublishError frame. An id with its error code needs ten.
const FRAME_BYTES_PER_ID: usize = 16;
/// The estimated memory of a publisher, without its name.
const PUBLISHER_BYTES: usize = 512;
/// The estimated memory of an unconfirmed bundle, without its publishing ids.
const UNCONFIRMED_BYTES: usize = 128;

/// The publishers of one connection, and their bundles.
#[derive(Default)]
pub(super) struct Publishers {
    by_id: BTreeMap<u8, Publisher>,
    /// The publisher ids whose latest declaration had a name, even if it was refused or the
    /// publisher has ended since. A Publish with such an id never gets a PublishError.
    named_ids: BTreeSet<u8>,
    /// The number of publishers that were ever declared.
    declared_count: u64,
    /// The bundle that collects the latest entries, and is not sent yet.
    open_bundle: Option<Bundle>,
    /// The bundles that wait for their confirms, by their sequence numbers.
    unconfirmed: BTreeMap<u64, BundleOrigin>,
    /// The sequence number of the last bundle that was sent.
    last_sequence: u64,
    /// The estimated memory of `unconfirmed`.
    pub(super) unconfirmed_bytes: usize,
}

struct Publisher {
    stream: Arc<Queue>,
    key: PublisherKey,
    listed: ListedPublisher,
    /// The publisher has a name, and one of its bundles has failed. It gets no further confirms,
    /// and is about to end.
    has_failed: bool,
}

/// Identifies a publisher for the whole life of the connection, although clients reuse ids.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PublisherKey {
    /// The id that the client has chosen.
    id: u8,
    /// The publisher's position among all that the connection has declared, from 1.
    serial: u64,
}

/// Entries of one publisher that are appended to its stream together.
struct Bundle {
    entries: Builder,
    /// The publishing ids of `entries`, with which the stream de-duplicates them. Empty if the
    /// publisher has no name.
    entry_ids: Vec<IdRange>,
    origin: BundleOrigin,
    /// The number of publishing ids in `origin`.
    id_count: usize,
}

/// Whom to tell of a bundle's outcome: its publisher, and the publishing ids to confirm or refuse.
struct BundleOrigin {
    publisher: PublisherKey,
    ids: Vec<IdRange>,
}

impl Publisher {
    /// Whether the publisher has a name, under which the stream de-duplicates its messages.
    fn is_named(&self) -> bool {
        !self.listed.reference.is_empty()
    }
}

impl Bundle {
    fn new(publisher: PublisherKey) -> Self {
        Self {
            entries: Builder::default(),
            entry_ids: Vec::new(),
            origin: BundleOrigin {
                publisher,
                ids: Vec::new(),
            },
            id_count: 0,
        }
    }

    #[inline]
    fn has_room_for(&self, entry: &Entry<'_>) -> bool {
        self.entries.bytes() + entry.encoded.len() <= BATCH_BYTES_MAX && self.id_count < IDS_MAX
    }

    /// Adds an entry. If the publisher `is_named` and the entry is a duplicate within the bundle,
    /// only its id is kept, so that it is confirmed with the others.
    #[inline]
    fn push(&mut self, publishing_id: u64, entry: &Entry<'_>, is_named: bool) {
        push_id(&mut self.origin.ids, publishing_id);
        self.id_count += 1;

        if is_named {
            // An id that does not exceed an earlier one of this bundle is a duplicate, whatever the
            // stream has stored.
            if last_id(&self.entry_ids).is_some_and(|last| publishing_id <= last) {
                return;
            }
            push_id(&mut self.entry_ids, publishing_id);
        }
        self.entries.push(entry);
    }
}

impl BundleOrigin {
    /// The estimated memory that the bundle takes while it is unconfirmed.
    fn bytes(&self) -> usize {
        UNCONFIRMED_BYTES + self.ids.capacity() * size_of::<IdRange>()
    }

    fn publishing_ids(&self) -> impl Iterator<Item = u64> {
        self.ids
            .iter()
            .flat_map(|range| (0..range.len).map(|index| range.first + u64::from(index)))
    }
}

/// The last publishing id in the last of the ranges.
fn last_id(ranges: &[IdRange]) -> Option<u64> {
    let range = ranges.last()?;
    Some(range.first + u64::from(range.len - 1))
}

/// Appends a publishing id to the ranges. An id that directly follows the last range extends that
/// range.
#[inline]
fn push_id(ranges: &mut Vec<IdRange>, id: u64) {
    match ranges.last_mut() {
        Some(last) if last.first.checked_add(last.len.into()) == Some(id) => last.len += 1,
        _ => ranges.push(IdRange { first: id, len: 1 }),
    }
}

fn publishing_ids(entries: Entries<'_>) -> impl Iterator<Item = u64> {
    entries.map(|(publishing_id, _)| publishing_id)
}

/// The code that a publisher gets for a bundle that was not stored.
fn nack_code(cause: NackCause) -> Code {
    match cause {
        NackCause::Deleted => Code::NoStream,
        NackCause::Unavailable(_) => Code::NotAvailable,
        NackCause::Full(_) => Code::InternalError,
    }
}

impl Publishers {
    /// The stream of each publisher.
    pub(super) fn streams(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.by_id.values().map(|publisher| &publisher.stream)
    }

    /// Describes the publishers for operators.
    pub(super) fn listed(&self) -> Vec<ListedPublisher> {
        self.by_id
            .values()
            .map(|publisher| publisher.listed.clone())
            .collect()
    }

    /// The estimated memory of the publishers, without their bundles.
    pub(super) fn bytes(&self) -> usize {
        self.by_id.len() * PUBLISHER_BYTES
    }

    /// Whether a publisher to the stream with this group id has this name. An empty name is never
    /// in use.
    fn is_name_in_use(&self, group: GroupId, name: &str) -> bool {
        if name.is_empty() {
            return false;
        }
        self.by_id
            .values()
            .any(|publisher| publisher.stream.group == group && publisher.listed.reference == name)
    }

    /// Removes the oldest unconfirmed bundle whose sequence number is in `first..=last`.
    fn take_unconfirmed(&mut self, first: u64, last: u64) -> Option<BundleOrigin> {
        let (&sequence, _) = self.unconfirmed.range(first..=last).next()?;
        let origin = self.unconfirmed.remove(&sequence)?;
        self.unconfirmed_bytes -= origin.bytes();
        Some(origin)
    }
}

impl Connection {
    /// Handles DeclarePublisher. `name` is empty for a publisher without de-duplication. The
    /// response is sent later, when the stream has answered.
    pub(super) fn declare_publisher(
        &mut self,
        request_id: RequestId,
        id: u8,
        name: &str,
        stream: &str,
    ) -> Result<(), NotPerformed> {
        // Record first whether the id is named, so that it gets no PublishError even if this
        // declaration is refused.
        let is_id_in_use = self.publishers.by_id.contains_key(&id);
        if !is_id_in_use {
            if name.is_empty() {
                self.publishers.named_ids.remove(&id);
            } else {
                self.publishers.named_ids.insert(id);
            }
        }

        let stream = self.find_stream(Access::Write, stream)?;
        let is_duplicate = is_id_in_use || self.publishers.is_name_in_use(stream.group, name);
        if is_duplicate || name.len() > NAME_LEN_MAX || self.session.is_alarmed() {
            return Err(Code::PreconditionFailed.into());
        }

        // The session only learns of a stream's deletion if it has sent that stream a request, so
        // it inspects the stream now.
        let inspect = Request::InspectQueue {
            name: &stream.name,
            is_counted: true,
        };
        self.session.request(self.channel, inspect);
        self.wait = Some(Wait::Publisher(request_id, id));

        self.publishers.declared_count += 1;
        let listed = ListedPublisher {
            publisher_id: id,
            reference: name.into(),
            stream: stream.name.to_string(),
            ..ListedPublisher::default()
        };
        let publisher = Publisher {
            stream,
            key: PublisherKey {
                id,
                serial: self.publishers.declared_count,
            },
            listed,
            has_failed: false,
        };
        self.publishers.by_id.insert(id, publisher);
        Ok(())
    }

    /// Responds to DeclarePublisher with `code`, and removes the publisher if that is a refusal.
    pub(super) fn on_publisher_declared(&mut self, request_id: RequestId, id: u8, code: Code) {
        if code != Code::Ok {
            self.publishers.by_id.remove(&id);
        }
        self.respond(request_id, code);
    }

    pub(super) fn delete_publisher(
        &mut self,
        request_id: RequestId,
        id: u8,
    ) -> Result<(), NotPerformed> {
        self.publishers.named_ids.remove(&id);
        self.publishers.by_id.remove(&id).ok_or(Code::NoPublisher)?;
        self.respond(request_id, Code::Ok);
        Ok(())
    }

    /// Removes the publishers of the stream with this group id. Returns the stream if it had any.
    pub(super) fn end_publishers(&mut self, group: GroupId) -> Option<Arc<Queue>> {
        let removed = self
            .publishers
            .by_id
            .extract_if(.., |_, publisher| publisher.stream.group == group);
        let mut stream = None;
        for (_, publisher) in removed {
            stream = Some(publisher.stream);
        }
        stream
    }

    /// Handles a Publish frame from the publisher with this id: checks the permission to write, and
    /// adds the entries to the open bundle.
    pub(super) fn publish(&mut self, id: u8, entries: Entries<'_>) -> Result<(), NotPerformed> {
        let Some(publisher) = self.publishers.by_id.get(&id) else {
            if !self.publishers.named_ids.contains(&id) {
                self.send_outcomes(id, publishing_ids(entries), Code::NoPublisher);
            }
            return Ok(());
        };
        let publisher_key = publisher.key;
        let is_named = publisher.is_named();

        // The permission is only checked for a frame that does not continue the open bundle.
        let open_bundle = self.publishers.open_bundle.as_ref();
        if open_bundle.is_none_or(|bundle| bundle.origin.publisher != publisher_key) {
            let stream = Arc::clone(&publisher.stream);
            self.send_bundle();

            let permission = self.session.check(Need::Queue(Access::Write, &stream.name));
            match permission.map_err(NotPerformed::from) {
                Ok(()) => {}
                Err(NotPerformed::Postponed) => return Err(NotPerformed::Postponed),
                Err(NotPerformed::Refused(code)) => {
                    if !is_named {
                        self.send_outcomes(id, publishing_ids(entries), code);
                    }
                    self.leave_stream(stream.group);
                    return Ok(());
                }
            }
        }

        self.bundle_entries(publisher_key, is_named, entries);
        Ok(())
    }

    /// Adds a publisher's entries to the open bundle, and sends each bundle that becomes full. The
    /// first invalid entry is refused, together with all that follow it.
    fn bundle_entries(
        &mut self,
        publisher: PublisherKey,
        is_named: bool,
        mut entries: Entries<'_>,
    ) {
        while let Some((publishing_id, entry)) = entries.next() {
            if let Some(reason) = self.reason_to_refuse(&entry) {
                if is_named {
                    // Close the whole connection. If only the publisher ended, its client would
                    // declare it again and repeat the same invalid message forever.
                    let reason = format!("the publishing id {publishing_id}: {reason}");
                    self.close_with_error(Code::PreconditionFailed, &reason);
                } else {
                    let peer = self.session.endpoints().peer;
                    tracing::debug!(%peer, reason, "the rest of a Publish frame is refused");
                    let refused_ids = std::iter::once(publishing_id).chain(publishing_ids(entries));
                    self.send_outcomes(publisher.id, refused_ids, Code::PreconditionFailed);
                }
                return;
            }

            if let Some(bundle) = &self.publishers.open_bundle
                && !bundle.has_room_for(&entry)
            {
                self.send_bundle();
            }
            let bundle = self
                .publishers
                .open_bundle
                .get_or_insert_with(|| Bundle::new(publisher));
            bundle.push(publishing_id, &entry, is_named);
        }
    }

    /// The text that says why an entry is too large or malformed; `None` if it is valid.
    #[inline]
    fn reason_to_refuse(&self, entry: &Entry<'_>) -> Option<String> {
        let size_max = self.session.limits().message_size_max;
        if (entry.encoded.len() - ENTRY_SIZE_FIELD_LEN) as u64 > size_max {
            return Some("a message is larger than amqp.message_size_max".to_owned());
        }

        // With this limit for a whole sub-entry, none of its messages can be too large either.
        let uncompressed_max = self.settings.sub_entry_bytes_max.min(size_max as usize);
        let error = entry.check(uncompressed_max).err()?;
        Some(error.to_string())
    }

    /// Sends the open bundle, if there is one, to its stream.
    pub(super) fn send_bundle(&mut self) {
        let Some(bundle) = self.publishers.open_bundle.take() else {
            return;
        };
        // The stream's memory limit for producer names only matters if the publisher has a name.
        let names_bytes = if bundle.entry_ids.is_empty() {
            0
        } else {
            self.names_bytes()
        };

        let publishers = &mut self.publishers;
        let publisher = publishers
            .by_id
            .get_mut(&bundle.origin.publisher.id)
            .expect("a bundle is sent before its publisher ends");
        publisher.listed.published += bundle.id_count as u64;

        let append = Append {
            messages: bundle.entries.messages,
            producer: publisher.listed.reference.clone(),
            ids: bundle.entry_ids,
            names_bytes,
        };
        let (head, body) = bundle.entries.finish();
        let message = Message {
            exchange: "".into(),
            routing_key: publisher.stream.name.as_str().into(),
            head,
            body: vec![body].into(),
            is_mandatory: false,
            is_settled: false,
        };
        self.session.call(
            self.channel,
            publisher.stream.group,
            Call::Append(&message, append),
            Expect::Confirm,
        );

        publishers.last_sequence += 1;
        publishers.unconfirmed_bytes += bundle.origin.bytes();
        let previous = publishers
            .unconfirmed
            .insert(publishers.last_sequence, bundle.origin);
        assert!(previous.is_none(), "each bundle has its own number");
    }

    /// Sends PublishConfirm or PublishError for each bundle whose outcome is known. If a bundle of
    /// a named publisher has failed, no error is sent. Instead all publishers and subscriptions of
    /// this connection on that stream are ended.
    pub(super) fn send_confirms(&mut self) {
        let mut confirms = Vec::new();
        self.session.take_confirms(self.channel, &mut confirms);

        let mut failed_streams = BTreeSet::new();
        for confirm in confirms {
            let (first, last, code) = match confirm {
                Confirm::Ack {
                    tag,
                    multiple: true,
                } => (0, tag, Code::Ok),
                Confirm::Ack { tag, .. } => (tag, tag, Code::Ok),
                Confirm::Nack { tag, cause } => (tag, tag, nack_code(cause)),
            };
            while let Some(origin) = self.publishers.take_unconfirmed(first, last) {
                let Some(publisher) = self.publishers.by_id.get_mut(&origin.publisher.id) else {
                    continue;
                };
                if publisher.key != origin.publisher || publisher.has_failed {
                    continue;
                }

                if code != Code::Ok && publisher.is_named() {
                    publisher.has_failed = true;
                    failed_streams.insert(publisher.stream.group);
                } else {
                    self.send_outcomes(origin.publisher.id, origin.publishing_ids(), code);
                }
            }
        }

        for group in failed_streams {
            self.leave_stream(group);
        }
    }

    /// Sends PublishConfirm for these publishing ids if `code` is [`Code::Ok`], and PublishError
    /// otherwise. Uses as many frames as the size limit requires.
    fn send_outcomes(&mut self, publisher_id: u8, ids: impl Iterator<Item = u64>, code: Code) {
        let is_confirm = code == Code::Ok;
        let key = if is_confirm {
            key::PUBLISH_CONFIRM
        } else {
            key::PUBLISH_ERROR
        };
        let ids_per_frame = if self.frame_max == 0 {
            IDS_MAX
        } else {
            (self.frame_max as usize / FRAME_BYTES_PER_ID).max(1)
        };

        let mut ids = ids.peekable();
        let mut count = 0;
        while ids.peek().is_some() {
            let mut frame = self.begin_frame(key);
            frame.u8(publisher_id);
            frame.list(ids.by_ref().take(ids_per_frame), |frame, id| {
                count += 1;
                frame.u64(id);
                if !is_confirm {
                    frame.u16(code as u16);
                }
                frame
            });
        }

        if let Some(publisher) = self.publishers.by_id.get_mut(&publisher_id) {
            if is_confirm {
                publisher.listed.confirmed += count;
            } else {
                publisher.listed.errored += count;
            }
        }
    }
}
