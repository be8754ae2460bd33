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
use warren_session::session::{
    Confirm, ExpectedResult, MachineCall, NackCause, Request, RequiredPermission,
};

use super::listed::PublisherInfo;
use super::{AwaitedAnswer, Connection, NotPerformed, REFERENCE_LEN_MAX};
use crate::codec::{ENTRY_SIZE_FIELD_LEN, PublishEntries, RequestId, ResponseCode, key};

/// The maximum number of publishing ids in a bundle. A subscription from `last` begins at the start
/// of a bundle, so this also bounds how far back it begins.
const IDS_PER_BUNDLE_MAX: usize = 256;
/// The bytes that are reserved for each publishing id, to compute how many ids fit into one
/// PublishConfirm or PublishError frame. An id with its error code needs ten.
const FRAME_BYTES_PER_ID: usize = 16;
/// The estimated memory of a publisher, without its name.
const PUBLISHER_MEMORY_BYTES: usize = 512;
/// The estimated memory of an unconfirmed bundle, without its publishing ids.
const UNCONFIRMED_OVERHEAD_BYTES: usize = 128;

/// The publishers of one connection, and their bundles.
#[derive(Default)]
pub(super) struct Publishers {
    by_id: BTreeMap<u8, Publisher>,
    /// The publisher ids whose latest declaration had a name, even if it was refused or the
    /// publisher has ended since. A Publish with such an id never gets a PublishError.
    named_publisher_ids: BTreeSet<u8>,
    /// The number of publishers that were ever declared.
    declared_count: u64,
    /// The bundle that collects the latest entries, and is not sent yet.
    open_bundle: Option<Bundle>,
    /// The bundles that wait for their confirms, by their sequence numbers.
    unconfirmed_bundles: BTreeMap<u64, ConfirmTarget>,
    /// The sequence number of the last bundle that was sent.
    last_sequence: u64,
    /// The estimated memory of `unconfirmed_bundles`.
    pub(super) unconfirmed_bytes: usize,
}

struct Publisher {
    stream: Arc<Queue>,
    key: PublisherKey,
    info: PublisherInfo,
    /// Whether a bundle of this named publisher has failed. The publisher then gets no further
    /// confirms, and is about to end. Never set for a publisher without a name.
    has_failed: bool,
}

/// Identifies a publisher for the whole life of the connection, although clients reuse ids.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PublisherKey {
    /// The id that the client has chosen.
    id: u8,
    /// The publisher's position among all that the connection has declared, from 1.
    declaration_number: u64,
}

/// Entries of one publisher that are appended to its stream together.
struct Bundle {
    entries: Builder,
    /// The publishing ids of `entries`, with which the stream de-duplicates them. Empty if the
    /// publisher has no name.
    deduplication_ids: Vec<IdRange>,
    confirm_target: ConfirmTarget,
    /// The number of publishing ids in `origin`.
    id_count: usize,
}

/// The publisher and the publishing ids that get a bundle's confirm or error.
struct ConfirmTarget {
    publisher: PublisherKey,
    publishing_id_ranges: Vec<IdRange>,
}

impl Publisher {
    /// Whether the publisher has a name, under which the stream de-duplicates its messages.
    fn is_named(&self) -> bool {
        !self.info.reference.is_empty()
    }
}

impl Bundle {
    fn new(publisher: PublisherKey) -> Self {
        Self {
            entries: Builder::default(),
            deduplication_ids: Vec::new(),
            confirm_target: ConfirmTarget {
                publisher,
                publishing_id_ranges: Vec::new(),
            },
            id_count: 0,
        }
    }

    #[inline]
    fn has_room_for(&self, entry: &Entry<'_>) -> bool {
        self.entries.encoded_len() + entry.encoded.len() <= BATCH_BYTES_MAX
            && self.id_count < IDS_PER_BUNDLE_MAX
    }

    /// Adds an entry. If the publisher `is_named` and the entry is a duplicate within the bundle,
    /// only its id is kept, so that it is confirmed with the others.
    #[inline]
    fn push(&mut self, publishing_id: u64, entry: &Entry<'_>, is_named: bool) {
        push_publishing_id(&mut self.confirm_target.publishing_id_ranges, publishing_id);
        self.id_count += 1;

        if is_named {
            // An id that does not exceed an earlier one of this bundle is a duplicate, whatever the
            // stream has stored.
            if last_publishing_id(&self.deduplication_ids).is_some_and(|last| publishing_id <= last)
            {
                return;
            }
            push_publishing_id(&mut self.deduplication_ids, publishing_id);
        }
        self.entries.push(entry);
    }
}

impl ConfirmTarget {
    /// The estimated memory that the bundle takes while it is unconfirmed.
    fn memory_bytes(&self) -> usize {
        UNCONFIRMED_OVERHEAD_BYTES + self.publishing_id_ranges.capacity() * size_of::<IdRange>()
    }

    fn publishing_ids(&self) -> impl Iterator<Item = u64> {
        self.publishing_id_ranges
            .iter()
            .flat_map(|range| (0..range.len).map(|index| range.first + u64::from(index)))
    }
}

/// The last publishing id in the last of the ranges.
fn last_publishing_id(ranges: &[IdRange]) -> Option<u64> {
    let range = ranges.last()?;
    Some(range.first + u64::from(range.len - 1))
}

/// Appends a publishing id to the ranges. An id that directly follows the last range extends that
/// range.
#[inline]
fn push_publishing_id(ranges: &mut Vec<IdRange>, id: u64) {
    match ranges.last_mut() {
        Some(last) if last.first.checked_add(last.len.into()) == Some(id) => last.len += 1,
        _ => ranges.push(IdRange { first: id, len: 1 }),
    }
}

fn publishing_ids(entries: PublishEntries<'_>) -> impl Iterator<Item = u64> {
    entries.map(|(publishing_id, _)| publishing_id)
}

/// The code that a publisher gets for a bundle that was not stored.
fn nack_code(cause: NackCause) -> ResponseCode {
    match cause {
        NackCause::Deleted => ResponseCode::StreamDoesNotExist,
        NackCause::Unavailable(_) => ResponseCode::StreamNotAvailable,
        NackCause::Full(_) => ResponseCode::InternalError,
    }
}

impl Publishers {
    /// The stream of each publisher.
    pub(super) fn streams(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.by_id.values().map(|publisher| &publisher.stream)
    }

    /// Describes the publishers for operators.
    pub(super) fn describe_all(&self) -> Vec<PublisherInfo> {
        self.by_id
            .values()
            .map(|publisher| publisher.info.clone())
            .collect()
    }

    /// The estimated memory of the publishers, without their bundles.
    pub(super) fn memory_bytes(&self) -> usize {
        self.by_id.len() * PUBLISHER_MEMORY_BYTES
    }

    /// Whether a publisher to the stream with this group id has this name. An empty name is never
    /// in use.
    fn is_name_in_use(&self, group: GroupId, name: &str) -> bool {
        if name.is_empty() {
            return false;
        }
        self.by_id
            .values()
            .any(|publisher| publisher.stream.group == group && publisher.info.reference == name)
    }

    /// Removes the oldest unconfirmed bundle whose sequence number is in `first..=last`.
    fn take_unconfirmed(&mut self, first: u64, last: u64) -> Option<ConfirmTarget> {
        let (&sequence, _) = self.unconfirmed_bundles.range(first..=last).next()?;
        let origin = self.unconfirmed_bundles.remove(&sequence)?;
        self.unconfirmed_bytes -= origin.memory_bytes();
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
                self.publishers.named_publisher_ids.remove(&id);
            } else {
                self.publishers.named_publisher_ids.insert(id);
            }
        }

        let stream = self.find_stream(Access::Write, stream)?;
        let is_duplicate = is_id_in_use || self.publishers.is_name_in_use(stream.group, name);
        if is_duplicate || name.len() > REFERENCE_LEN_MAX || self.session.has_resource_alarm() {
            return Err(ResponseCode::PreconditionFailed.into());
        }

        // The session only learns of a stream's deletion if it has sent that stream a request, so
        // it inspects the stream now.
        let inspect = Request::InspectQueue {
            name: &stream.name,
            wants_counts: true,
        };
        self.session.start_request(self.channel, inspect);
        self.awaited_answer = Some(AwaitedAnswer::PublisherDeclaration(request_id, id));

        self.publishers.declared_count += 1;
        let info = PublisherInfo {
            publisher_id: id,
            reference: name.into(),
            stream: stream.name.to_string(),
            ..PublisherInfo::default()
        };
        let publisher = Publisher {
            stream,
            key: PublisherKey {
                id,
                declaration_number: self.publishers.declared_count,
            },
            info,
            has_failed: false,
        };
        self.publishers.by_id.insert(id, publisher);
        Ok(())
    }

    /// Responds to DeclarePublisher with `code`, and removes the publisher if that is a refusal.
    pub(super) fn on_publisher_declared(
        &mut self,
        request_id: RequestId,
        id: u8,
        code: ResponseCode,
    ) {
        if code != ResponseCode::Ok {
            self.publishers.by_id.remove(&id);
        }
        self.respond_with_code(request_id, code);
    }

    pub(super) fn delete_publisher(
        &mut self,
        request_id: RequestId,
        id: u8,
    ) -> Result<(), NotPerformed> {
        self.publishers.named_publisher_ids.remove(&id);
        self.publishers
            .by_id
            .remove(&id)
            .ok_or(ResponseCode::PublisherDoesNotExist)?;
        self.respond_with_code(request_id, ResponseCode::Ok);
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
    pub(super) fn publish(
        &mut self,
        id: u8,
        entries: PublishEntries<'_>,
    ) -> Result<(), NotPerformed> {
        let Some(publisher) = self.publishers.by_id.get(&id) else {
            if !self.publishers.named_publisher_ids.contains(&id) {
                self.send_publish_outcomes(
                    id,
                    publishing_ids(entries),
                    ResponseCode::PublisherDoesNotExist,
                );
            }
            return Ok(());
        };
        let publisher_key = publisher.key;
        let is_named = publisher.is_named();

        // The permission is only checked for a frame that does not continue the open bundle.
        let open_bundle = self.publishers.open_bundle.as_ref();
        if open_bundle.is_none_or(|bundle| bundle.confirm_target.publisher != publisher_key) {
            let stream = Arc::clone(&publisher.stream);
            self.send_open_bundle();

            let permission = self
                .session
                .check_permission(RequiredPermission::Queue(Access::Write, &stream.name));
            match permission.map_err(NotPerformed::from) {
                Ok(()) => {}
                Err(NotPerformed::Postponed) => return Err(NotPerformed::Postponed),
                Err(NotPerformed::Refused(code)) => {
                    if !is_named {
                        self.send_publish_outcomes(id, publishing_ids(entries), code);
                    }
                    self.end_publishers_and_subscriptions(stream.group);
                    return Ok(());
                }
            }
        }

        self.add_entries_to_bundle(publisher_key, is_named, entries);
        Ok(())
    }

    /// Adds a publisher's entries to the open bundle, and sends each bundle that becomes full. The
    /// first invalid entry is refused, together with all that follow it.
    fn add_entries_to_bundle(
        &mut self,
        publisher: PublisherKey,
        is_named: bool,
        mut entries: PublishEntries<'_>,
    ) {
        while let Some((publishing_id, entry)) = entries.next() {
            if let Some(reason) = self.reason_to_refuse(&entry) {
                if is_named {
                    // Close the whole connection. If only the publisher ended, its client would
                    // declare it again and repeat the same invalid message forever.
                    let reason = format!("the publishing id {publishing_id}: {reason}");
                    self.close_with_error(ResponseCode::PreconditionFailed, &reason);
                } else {
                    self.session
                        .log_notice("the rest of a Publish frame is refused", &reason);
                    let refused_ids = std::iter::once(publishing_id).chain(publishing_ids(entries));
                    self.send_publish_outcomes(
                        publisher.id,
                        refused_ids,
                        ResponseCode::PreconditionFailed,
                    );
                }
                return;
            }

            if let Some(bundle) = &self.publishers.open_bundle
                && !bundle.has_room_for(&entry)
            {
                self.send_open_bundle();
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
        let error = entry.validate(uncompressed_max).err()?;
        Some(error.to_string())
    }

    /// Sends the open bundle, if there is one, to its stream.
    pub(super) fn send_open_bundle(&mut self) {
        let Some(bundle) = self.publishers.open_bundle.take() else {
            return;
        };
        // The stream's memory limit for producer names only matters if the publisher has a name.
        let names_bytes = if bundle.deduplication_ids.is_empty() {
            0
        } else {
            self.name_memory_limit_bytes()
        };

        let publishers = &mut self.publishers;
        let publisher = publishers
            .by_id
            .get_mut(&bundle.confirm_target.publisher.id)
            .expect("a bundle is sent before its publisher ends");
        publisher.info.published += bundle.id_count as u64;

        let append = Append {
            messages: bundle.entries.message_count,
            producer: publisher.info.reference.clone(),
            ids: bundle.deduplication_ids,
            names_bytes,
        };
        let (head, body) = bundle.entries.finish();
        let message = Message {
            exchange: "".into(),
            routing_key: publisher.stream.name.as_str().into(),
            head,
            body: vec![body].into(),
            is_mandatory: false,
            is_presettled: false,
        };
        self.session.call_machine(
            self.channel,
            publisher.stream.group,
            MachineCall::Append(&message, append),
            ExpectedResult::Confirm,
        );

        publishers.last_sequence += 1;
        publishers.unconfirmed_bytes += bundle.confirm_target.memory_bytes();
        let previous = publishers
            .unconfirmed_bundles
            .insert(publishers.last_sequence, bundle.confirm_target);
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
                } => (0, tag, ResponseCode::Ok),
                Confirm::Ack { tag, .. } => (tag, tag, ResponseCode::Ok),
                Confirm::Nack { tag, cause } => (tag, tag, nack_code(cause)),
            };
            while let Some(origin) = self.publishers.take_unconfirmed(first, last) {
                let Some(publisher) = self.publishers.by_id.get_mut(&origin.publisher.id) else {
                    continue;
                };
                if publisher.key != origin.publisher || publisher.has_failed {
                    continue;
                }

                if code != ResponseCode::Ok && publisher.is_named() {
                    publisher.has_failed = true;
                    failed_streams.insert(publisher.stream.group);
                } else {
                    self.send_publish_outcomes(origin.publisher.id, origin.publishing_ids(), code);
                }
            }
        }

        for group in failed_streams {
            self.end_publishers_and_subscriptions(group);
        }
    }

    /// Sends PublishConfirm for these publishing ids if `code` is [`ResponseCode::Ok`], and
    /// PublishError otherwise. Uses as many frames as the size limit requires.
    fn send_publish_outcomes(
        &mut self,
        publisher_id: u8,
        ids: impl Iterator<Item = u64>,
        code: ResponseCode,
    ) {
        let is_confirm = code == ResponseCode::Ok;
        let key = if is_confirm {
            key::PUBLISH_CONFIRM
        } else {
            key::PUBLISH_ERROR
        };
        let ids_per_frame = if self.frame_max == 0 {
            IDS_PER_BUNDLE_MAX
        } else {
            (self.frame_max as usize / FRAME_BYTES_PER_ID).max(1)
        };

        let mut ids = ids.peekable();
        let mut count = 0;
        while ids.peek().is_some() {
            let mut frame = self.begin_frame(key);
            frame.put_u8(publisher_id);
            frame.put_list(ids.by_ref().take(ids_per_frame), |frame, id| {
                count += 1;
                frame.put_u64(id);
                if !is_confirm {
                    frame.put_u16(code as u16);
                }
                frame
            });
        }

        if let Some(publisher) = self.publishers.by_id.get_mut(&publisher_id) {
            if is_confirm {
                publisher.info.confirmed += count;
            } else {
                publisher.info.errored += count;
            }
        }
    }
}
