//! The optional sections of a snapshot. A section is only written if it has content. Sections are in the order of their
//! tags.
//!
//! ```text
//! section        = tag:u8 ...
//! totals         = 1 total:u64*5
//! levels         = 2 levels:u32 (priority:u8 next_seq:u64 ready)*                        ascending
//! attributes     = 3 messages:u64 (seq:u64 expires_ms:u64 size:u32)*                     ascending
//! dead letters   = 4 next:u64 dead_letters:u64 (id:u64 log_ref reason:u8 time_ms:u64
//!                                               failed:u32 len:u32 annotations)*         ascending
//! refused        = 5 sessions:u32 (session:u32 ranges:u32 (first:u64 len:u32)*)*         ascending
//! received       = 6 queues:u32 (group:u64 floor:u64 index:u64 numbers:u32 id:u64*)*     ascending
//! last used      = 7 time_ms:u64
//! timeouts       = 8 next_timeout_ms:u64 unacked:u64 (seq:u64 delivered_ms:u64)*         ascending
//! active         = 9 consumer:u32
//! config         = 10 len:u32 queue.Configure
//! delayed        = 11 messages:u64 (seq:u64 until_ms:u64 log_ref acquired:u32 failed:u32
//!                                   expires_ms:u64 size:u32)*                            ascending
//! keys           = 12 messages:u64 (seq:u64 key:u128)*                                   ascending
//! stream         = 13 next:u64 segment_start:u64 segment_bytes:u64
//!                     chunks:u64 (first_index:u64 entries:u64 first_offset:u64 bytes:u64 last_ms:u64)*
//!                     skipped:u64 (index:u64 ranges:u32 (first:u64 len:u32)*)*           ascending
//! term           = 14 term:u64 lease:u32 speculates:u8 doubted_term:u64
//! handover       = 15 is_in_doubt:u8 is_purged:u8 awaited:u32 session:u32*               ascending
//!                     leased:u32 (seq:u64 is_claimed:u8)*                                ascending
//!                     skipped:u32 (start:u64 end:u64)*
//! nodes down     = 16 nodes:u32 session*                                                 ascending
//! modified       = 17 messages:u64 (seq:u64 len:u32 annotations)*                        ascending
//! losses         = 18 entries:u64 messages:u64 may_be_truncated:u8 salvage_since:u64     0: no salvage
//! missing        = 19 chunks:u32 (first_index:u64 messages:u64)*                         ascending
//! cuts           = 20 cuts:u32 (backup:u64 opened:u64 is_closed:u8
//!                               chunks:u32 (len:u32 bytes)*)*                            ascending; each is a snapshot
//! ```

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;
use warren_proto::queue::Configure;
use warren_proto::record::NumberRange;

use super::{Ascending, Error, NUMBER_MAX, QueueMachine, Reader, Result, Writer, write_level};
use crate::queue::machine::attribute_index::Attributes;
use crate::queue::machine::dead_letters::DeadLetters;
use crate::queue::machine::delayed::DelayedMessage;
use crate::queue::machine::handover::Handover;
use crate::queue::machine::ready::Message;
use crate::queue::machine::received_origins::{RANGES_MAX, ReceivedFrom, SOURCES_MAX};
use crate::queue::machine::stream::{Chunk, Stream};
use crate::queue::machine::{Cut, DeadLetter, Losses, Modified, Reason, Totals};

const TOTALS: u8 = 1;
const LEVELS: u8 = 2;
const ATTRIBUTES: u8 = 3;
const DEAD_LETTERS: u8 = 4;
const REFUSED: u8 = 5;
const RECEIVED_ORIGINS: u8 = 6;
const LAST_USED: u8 = 7;
const DELIVERY_TIMEOUTS: u8 = 8;
const ACTIVE: u8 = 9;
const CONFIG: u8 = 10;
const DELAYED: u8 = 11;
const KEYS: u8 = 12;
const STREAM: u8 = 13;
const TERM: u8 = 14;
const HANDOVER: u8 = 15;
const NODES_DOWN: u8 = 16;
const MODIFIED: u8 = 17;
const LOSSES: u8 = 18;
const MISSING: u8 = 19;
const CUTS: u8 = 20;

impl Totals {
    fn later(&self) -> [u64; 6] {
        [self.expired, self.overflowed, self.refused, self.dead_lettered, self.dead_letters_removed, self.migrated]
    }

    fn set_later(&mut self, later: [u64; 6]) {
        [self.expired, self.overflowed, self.refused, self.dead_lettered, self.dead_letters_removed, self.migrated] =
            later;
    }
}

impl QueueMachine {
    pub(super) fn write_sections(
        &self,
        out: &mut Writer,
        session_at: &BTreeMap<u32, u32>,
        consumer_at: &BTreeMap<u32, u32>,
    ) {
        if self.totals.later() != [0; 6] {
            out.u8(TOTALS);
            self.totals.later().into_iter().for_each(|total| out.u64(total));
        }
        let levels = || self.ready.levels().skip(1);
        if levels().next().is_some() {
            out.u8(LEVELS);
            out.count(levels().count());
            for (priority, level) in levels() {
                out.u8(priority);
                out.u64(level.next_seq());
                write_level(level, out);
            }
        }
        // The attributes of delayed messages are written in the `delayed` section, and deduplication keys in `keys`.
        let attributes = || {
            let attributes = self.attribute_index.iter().filter(|(seq, _)| !self.delayed.contains(*seq));
            attributes.filter(|(_, attributes)| attributes.expires_ms > 0 || attributes.size > 0)
        };
        if attributes().next().is_some() {
            out.u8(ATTRIBUTES);
            out.u64(attributes().count() as u64);
            for (seq, attributes) in attributes() {
                out.u64(seq);
                out.u64(attributes.expires_ms);
                out.u32(attributes.size);
            }
        }
        if self.dead_letters.next() > 1 {
            out.u8(DEAD_LETTERS);
            out.u64(self.dead_letters.next());
            out.u64(self.dead_letters.len() as u64);
            for (id, dead_letter) in self.dead_letters.from(0) {
                out.u64(id);
                out.log_ref(dead_letter.log_ref);
                out.u8(dead_letter.reason as u8);
                out.u64(dead_letter.time_ms);
                out.u32(dead_letter.failed);
                let annotations = dead_letter.modified.as_ref().map_or(&[][..], |modified| &modified.0);
                out.count(annotations.len());
                out.bytes(annotations);
            }
        }
        let refused = || self.session_slots.values().filter(|slot| !self.sessions[**slot].refused.is_empty());
        if refused().next().is_some() {
            out.u8(REFUSED);
            out.count(refused().count());
            for slot in refused() {
                out.u32(session_at[slot]);
                let ranges = &self.sessions[*slot].refused;
                out.count(ranges.len());
                for range in ranges {
                    out.u64(range.first);
                    out.u32(range.len);
                }
            }
        }
        if self.received_origins.len() > 0 {
            out.u8(RECEIVED_ORIGINS);
            out.count(self.received_origins.len());
            for (group, seen) in self.received_origins.iter() {
                out.u64(group);
                out.u64(seen.floor);
                out.u64(seen.index);
                out.count(seen.ranges.len());
                for (first, last) in &seen.ranges {
                    out.u64(*first);
                    out.u64(*last);
                }
            }
        }
        if self.last_used_ms > 0 {
            out.u8(LAST_USED);
            out.u64(self.last_used_ms);
        }
        if self.next_timeout_ms > 0 {
            out.u8(DELIVERY_TIMEOUTS);
            out.u64(self.next_timeout_ms);
            let since = || self.unacked.iter().filter(|(_, unacked)| unacked.delivered_ms > 0);
            out.u64(since().count() as u64);
            for (seq, unacked) in since() {
                out.u64(seq);
                out.u64(unacked.delivered_ms);
            }
        }
        if let Some(active) = self.consumers.active() {
            out.u8(ACTIVE);
            out.u32(consumer_at[&active]);
        }
        if self.config_version > 0 {
            out.u8(CONFIG);
            let configure = self.config.to_proto(self.config_version).encode_to_vec();
            out.count(configure.len());
            out.bytes(&configure);
        }
        if !self.delayed.is_empty() {
            out.u8(DELAYED);
            out.u64(self.delayed.len() as u64);
            for (seq, DelayedMessage { until_ms, message }) in self.delayed.iter() {
                out.u64(seq);
                out.u64(*until_ms);
                out.log_ref(message.log_ref);
                out.u32(message.acquired);
                out.u32(message.failed);
                let attributes = self.attribute_index.get(seq);
                out.u64(attributes.expires_ms);
                out.u32(attributes.size);
            }
        }
        if self.attribute_index.keys_len() > 0 {
            out.u8(KEYS);
            out.u64(self.attribute_index.keys_len() as u64);
            for (seq, attributes) in self.attribute_index.iter().filter(|(_, attributes)| attributes.key > 0) {
                out.u64(seq);
                out.bytes(&attributes.key.to_le_bytes());
            }
        }
        if let Some(stream) = &self.stream {
            write_stream(stream, out);
        }
        if self.term > 0 {
            out.u8(TERM);
            out.u64(self.term);
            out.u32(self.lease.messages);
            out.u8(u8::from(self.lease.speculates));
            out.u64(self.doubted_term);
        }
        if let Some(handover) = &self.handover {
            out.u8(HANDOVER);
            out.u8(u8::from(handover.is_in_doubt));
            out.u8(u8::from(handover.is_purged));
            out.count(handover.awaited.len());
            for session in &handover.awaited {
                out.u32(session_at[&self.session_slots[session]]);
            }
            out.count(handover.leased.len());
            for (seq, is_claimed) in &handover.leased {
                out.u64(*seq);
                out.u8(u8::from(*is_claimed));
            }
            out.count(handover.skipped.len());
            for numbers in &handover.skipped {
                out.u64(numbers.start);
                out.u64(numbers.end);
            }
        }
        if !self.ended_with_node.is_empty() {
            out.u8(NODES_DOWN);
            out.count(self.ended_with_node.len());
            self.ended_with_node.values().for_each(|session| out.session(*session));
        }
        let modified = self.attribute_index.all_modified();
        if !modified.is_empty() {
            out.u8(MODIFIED);
            out.u64(modified.len() as u64);
            for (seq, Modified(annotations)) in modified {
                out.u64(*seq);
                out.count(annotations.len());
                out.bytes(annotations);
            }
        }
        if self.losses != Losses::default() {
            out.u8(LOSSES);
            out.u64(self.losses.entries);
            out.u64(self.losses.messages);
            out.u8(self.losses.may_be_truncated.into());
            out.u64(self.salvage_since.unwrap_or(0));
        }
        if let Some(stream) = self.stream.as_ref().filter(|stream| !stream.missing.is_empty()) {
            out.u8(MISSING);
            out.count(stream.missing.len());
            for (index, messages) in &stream.missing {
                out.u64(*index);
                out.u64(*messages);
            }
        }
        if !self.cuts.is_empty() {
            out.u8(CUTS);
            out.count(self.cuts.len());
            for (backup, cut) in &self.cuts {
                out.u64(*backup);
                out.u64(cut.opened);
                out.u8(cut.is_closed.into());
                let chunks = cut.queue.snapshot();
                out.count(chunks.len());
                for chunk in chunks {
                    out.count(chunk.len());
                    out.bytes(&chunk);
                }
            }
        }
    }

    /// Reads all sections. Returns the slot of the single active consumer, if there is one.
    pub(super) fn read_sections(
        &mut self,
        reader: &mut Reader<'_>,
        sessions: &[u32],
        consumers: &[u32],
    ) -> Result<Option<u32>> {
        let mut active = None;
        let mut tags = Ascending(None);
        while !reader.at_end() {
            let [tag] = reader.array()?;
            tags.check(tag, "section")?;
            match tag {
                LOSSES => {
                    self.losses =
                        Losses { entries: reader.u64()?, messages: reader.u64()?, may_be_truncated: reader.flag()? };
                    self.salvage_since = Some(reader.u64()?).filter(|index| *index > 0);
                    if self.losses == Losses::default() || self.losses.entries.max(self.losses.messages) > NUMBER_MAX {
                        return Err(Error::Invalid("losses"));
                    }
                }
                MISSING => {
                    for _ in 0..reader.u32()? {
                        let (index, messages) = (reader.u64()?, reader.u64()?);
                        if self.stream.as_mut().is_none_or(|stream| stream.set_missing(index, messages) == 0) {
                            return Err(Error::Invalid("missing messages"));
                        }
                    }
                }
                TOTALS => {
                    let mut later = [0; 6];
                    for total in &mut later {
                        *total = reader.u64()?;
                    }
                    self.totals.set_later(later);
                }
                CUTS => self.read_cuts(reader)?,
                LEVELS => self.read_levels(reader)?,
                ATTRIBUTES => self.read_attributes(reader)?,
                DEAD_LETTERS => self.read_dead_letters(reader)?,
                REFUSED => self.read_refused(reader, sessions)?,
                RECEIVED_ORIGINS => self.read_received_origins(reader)?,
                LAST_USED => self.last_used_ms = reader.u64()?,
                TERM => {
                    (self.term, self.lease.messages) = (reader.u64()?, reader.u32()?);
                    (self.lease.speculates, self.doubted_term) = (reader.flag()?, reader.u64()?);
                }
                HANDOVER => self.read_handover(reader, sessions)?,
                NODES_DOWN => {
                    let mut nodes = Ascending(None);
                    for _ in 0..reader.u32()? {
                        let session = reader.session()?;
                        nodes.check(session.node, "node")?;
                        self.ended_with_node.insert(session.node, session);
                    }
                }
                DELIVERY_TIMEOUTS => self.read_delivery_timeouts(reader)?,
                ACTIVE => {
                    let consumer = consumers.get(reader.u32()? as usize);
                    active = Some(*consumer.ok_or(Error::Invalid("active consumer"))?);
                }
                CONFIG => {
                    let configure = Configure::decode(&*reader.blob()?).map_err(|_| Error::Invalid("settings"))?;
                    if configure.version == 0 {
                        return Err(Error::Invalid("settings"));
                    }
                    self.config = self.config.changed_by(&configure).ok_or(Error::Invalid("settings"))?;
                    self.config_version = configure.version;
                }
                DELAYED => self.read_delayed(reader)?,
                MODIFIED => self.read_modified(reader)?,
                KEYS => self.read_keys(reader)?,
                STREAM if self.stream.is_some() => self.stream = Some(Box::new(read_stream(reader)?)),
                _ => return Err(Error::Invalid("section")),
            }
        }
        Ok(active)
    }

    fn read_cuts(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        for _ in 0..reader.u32()? {
            let (backup, opened, is_closed) = (reader.u64()?, reader.u64()?, reader.flag()?);
            let chunks = (0..reader.u32()?).map(|_| Ok(reader.blob()?.into())).collect::<Result<Vec<_>>>()?;
            let queue = Box::new(Self::restore(self.declared.clone(), &chunks)?);
            self.cuts.insert(backup, Cut { opened, is_closed, queue });
        }
        Ok(())
    }

    fn read_handover(&mut self, reader: &mut Reader<'_>, sessions: &[u32]) -> Result<()> {
        let mut handover = Handover { is_in_doubt: reader.flag()?, is_purged: reader.flag()?, ..Handover::default() };
        for _ in 0..reader.u32()? {
            let slot = sessions.get(reader.u32()? as usize).ok_or(Error::Invalid("handover"))?;
            handover.awaited.insert(self.sessions[*slot].id);
        }
        for _ in 0..reader.u32()? {
            let seq = reader.u64()?;
            if !self.ready.was_delivered(seq) {
                return Err(Error::Invalid("handover"));
            }
            handover.leased.insert(seq, reader.flag()?);
        }
        for _ in 0..reader.u32()? {
            handover.skipped.push(reader.u64()?..reader.u64()?);
        }
        self.handover = Some(Box::new(handover));
        Ok(())
    }

    fn read_levels(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        let mut priorities = Ascending(None);
        for _ in 0..reader.u32()? {
            let [priority] = reader.array()?;
            priorities.check(priority, "level")?;
            if priority == self.config.default_priority() {
                return Err(Error::Invalid("level"));
            }
            let next_seq = reader.u64()?;
            self.read_level(reader, priority, next_seq)?;
        }
        Ok(())
    }

    fn read_attributes(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        let mut seqs = Ascending(Some(0));
        for _ in 0..reader.u64()? {
            let seq = reader.u64()?;
            let attributes = Attributes { expires_ms: reader.u64()?, size: reader.u32()?, key: 0 };
            seqs.check(seq, "attributes")?;
            let is_ready = self.ready.contains(seq);
            if attributes == Attributes::default() || !(is_ready || self.unacked.get(seq).is_some()) {
                return Err(Error::Invalid("attributes"));
            }
            self.attribute_index.add(seq, attributes);
            if is_ready {
                self.attribute_index.mark_ready(seq);
            }
        }
        Ok(())
    }

    fn read_delayed(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        const INVALID: Error = Error::Invalid("delayed message");
        let mut seqs = Ascending(Some(0));
        for _ in 0..reader.u64()? {
            let (seq, until_ms, log_ref) = (reader.u64()?, reader.u64()?, reader.log_ref()?);
            let (acquired, failed) = (reader.u32()?, reader.u32()?);
            let attributes = Attributes { expires_ms: reader.u64()?, size: reader.u32()?, key: 0 };
            seqs.check(seq, "delayed message")?;
            let was_delivered = self.ready.is_valid_seq(seq) && self.ready.was_delivered(seq);
            if !was_delivered || self.ready.contains(seq) || self.unacked.get(seq).is_some() {
                return Err(INVALID);
            }
            let message = Message { log_ref, acquired, failed };
            self.delayed.insert(seq, DelayedMessage { until_ms, message });
            self.attribute_index.add(seq, attributes);
            self.live_entries.restore(log_ref.index, 1);
        }
        Ok(())
    }

    fn has_message(&self, seq: u64) -> bool {
        self.ready.contains(seq) || self.unacked.get(seq).is_some() || self.delayed.contains(seq)
    }

    fn read_modified(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        let mut seqs = Ascending(Some(0));
        for _ in 0..reader.u64()? {
            let seq = reader.u64()?;
            seqs.check(seq, "annotations")?;
            if !self.has_message(seq) {
                return Err(Error::Invalid("annotations"));
            }
            self.attribute_index.set_modified(seq, Modified(reader.blob()?.into()));
        }
        Ok(())
    }

    fn read_keys(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        let mut seqs = Ascending(Some(0));
        for _ in 0..reader.u64()? {
            let (seq, key) = (reader.u64()?, u128::from_le_bytes(reader.array()?));
            seqs.check(seq, "key")?;
            if !self.has_message(seq) || !self.attribute_index.restore_key(seq, key) {
                return Err(Error::Invalid("key"));
            }
        }
        Ok(())
    }

    fn read_dead_letters(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        let next = reader.u64()?;
        if next > NUMBER_MAX {
            return Err(Error::Invalid("dead letters"));
        }
        self.dead_letters = DeadLetters::with_next(next);
        let mut ids = Ascending(Some(0));
        for _ in 0..reader.u64()? {
            let (id, log_ref) = (reader.u64()?, reader.log_ref()?);
            let ([reason], time_ms) = (reader.array()?, reader.u64()?);
            let (failed, annotations) = (reader.u32()?, reader.blob()?);
            ids.check(id, "dead letters")?;
            let reason = Reason::decode(reason).ok_or(Error::Invalid("reason of a dead letter"))?;
            if !self.dead_letters.restore(
                id,
                DeadLetter {
                    log_ref,
                    reason,
                    time_ms,
                    failed,
                    modified: (!annotations.is_empty()).then(|| Modified(annotations.into())),
                },
            ) {
                return Err(Error::Invalid("dead letters"));
            }
            self.live_entries.restore(log_ref.index, 1);
        }
        Ok(())
    }

    fn read_refused(&mut self, reader: &mut Reader<'_>, sessions: &[u32]) -> Result<()> {
        const INVALID: Error = Error::Invalid("refused publishes");
        let mut order = Ascending(None);
        for _ in 0..reader.u32()? {
            let at = reader.u32()?;
            order.check(at, "refused publishes")?;
            let slot = *sessions.get(at as usize).ok_or(INVALID)?;
            let mut next = 0;
            for _ in 0..reader.u32()? {
                let range = NumberRange { first: reader.u64()?, len: reader.u32()? };
                if range.len == 0 || range.first <= next || range.first > NUMBER_MAX {
                    return Err(INVALID);
                }
                next = range.first + u64::from(range.len) - 1;
                self.sessions[slot].refused.push(range);
            }
            if next == 0 {
                return Err(INVALID);
            }
        }
        Ok(())
    }

    fn read_received_origins(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        const INVALID: Error = Error::Invalid("received dead letters");
        let queues = reader.u32()?;
        if queues as usize > SOURCES_MAX {
            return Err(INVALID);
        }
        let mut groups = Ascending(None);
        for _ in 0..queues {
            let group = reader.u64()?;
            groups.check(group, "received dead letters")?;
            let (floor, index) = (reader.u64()?, reader.u64()?);
            let ranges = reader.u32()?;
            if ranges as usize > RANGES_MAX {
                return Err(INVALID);
            }
            let mut seen = ReceivedFrom { floor, index, ..ReceivedFrom::default() };
            let mut ids = Ascending(None);
            for _ in 0..ranges {
                let (first, last) = (reader.u64()?, reader.u64()?);
                ids.check(first, "received dead letters")?;
                seen.ranges.insert(first, last);
            }
            self.received_origins.restore(group, seen);
        }
        Ok(())
    }

    fn read_delivery_timeouts(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        const INVALID: Error = Error::Invalid("time of a delivery");
        self.next_timeout_ms = reader.u64()?;
        let mut seqs = Ascending(Some(0));
        for _ in 0..reader.u64()? {
            let (seq, delivered_ms) = (reader.u64()?, reader.u64()?);
            seqs.check(seq, "time of a delivery")?;
            let unacked = self.unacked.get_mut(seq).ok_or(INVALID)?;
            if unacked.consumer == super::Unacked::GET || delivered_ms == 0 {
                return Err(INVALID);
            }
            unacked.delivered_ms = delivered_ms;
        }
        Ok(())
    }
}

fn write_stream(stream: &Stream, out: &mut Writer) {
    let (segment, segment_bytes, chunks, skipped) = stream.parts();
    out.u8(STREAM);
    out.u64(stream.next());
    out.u64(segment);
    out.u64(segment_bytes);
    out.u64(chunks.len() as u64);
    for chunk in chunks {
        out.u64(chunk.first_index);
        out.u64(chunk.entries);
        out.u64(chunk.first_offset);
        out.u64(chunk.bytes);
        out.u64(chunk.last_ms);
    }
    out.u64(skipped.len() as u64);
    for (index, ranges) in skipped {
        out.u64(*index);
        out.count(ranges.len());
        for range in ranges {
            out.u64(range.first);
            out.u32(range.len);
        }
    }
}

fn read_stream(reader: &mut Reader<'_>) -> Result<Stream> {
    const INVALID: Error = Error::Invalid("stream");
    let next = reader.u64()?;
    let segment = (reader.u64()?, reader.u64()?);
    let mut chunks = VecDeque::new();
    for _ in 0..reader.u64()? {
        chunks.push_back(Chunk {
            first_index: reader.u64()?,
            entries: reader.u64()?,
            first_offset: reader.u64()?,
            bytes: reader.u64()?,
            last_ms: reader.u64()?,
        });
    }
    let mut skipped = BTreeMap::new();
    for _ in 0..reader.u64()? {
        let index = reader.u64()?;
        let mut ranges: Vec<NumberRange> = Vec::new();
        for _ in 0..reader.u32()? {
            let range = NumberRange { first: reader.u64()?, len: reader.u32()? };
            let behind = ranges.last().map_or(0, |last| last.first + u64::from(last.len));
            if range.first < behind || range.len == 0 || range.first > NUMBER_MAX {
                return Err(INVALID);
            }
            ranges.push(range);
        }
        if ranges.is_empty() || skipped.insert(index, ranges).is_some() {
            return Err(INVALID);
        }
    }
    if next > NUMBER_MAX {
        return Err(INVALID);
    }
    Stream::restore(next, segment, chunks, skipped).ok_or(INVALID)
}
