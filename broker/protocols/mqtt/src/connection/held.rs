//! The client's publishes that cannot be routed yet, in their order.
//!
//! A new subscription is first bound, and then looks up the retained messages. So a message with QoS 1 or 2 is first
//! retained, and routed when the store has confirmed that. The subscription then gets it in at least one of the two ways.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Connection;
use super::job::{Progress, Stop, Task};
use crate::codec::{Code, Fault, Publish, Qos, Version, kind};
use crate::names::RECEIVE_MAX;

/// The flags in the first byte of a PUBLISH.
const DUP: u8 = 8;
const EXACTLY_ONCE: u8 = (Qos::ExactlyOnce as u8) << 1;

#[derive(Default)]
pub(super) struct Held {
    entries: VecDeque<Entry>,
    /// Their estimated memory.
    pub(super) bytes: usize,
}

struct Entry {
    publish: Publish,
    stage: Stage,
    /// The sequence number of the store's confirm, or else the channel's last one before it.
    tag: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The store has yet to get it. Only the last one can be so.
    New,
    AwaitsStore,
    /// It can be routed. The code is an error if the store has not confirmed it.
    Ready(Code),
    /// The store has no room for it. It is not routed, or each of its client's attempts would be.
    Refused,
    /// It is routed and not acknowledged, because the connection ends.
    Abandoned,
}

impl Entry {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.publish.encoded_len(Version::V5)
    }

    fn is_ready(&self) -> bool {
        matches!(self.stage, Stage::Ready(_) | Stage::Refused | Stage::Abandoned)
    }
}

impl Held {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn is_first_ready(&self) -> bool {
        self.entries.front().is_some_and(Entry::is_ready)
    }

    pub(super) fn push(&mut self, mut publish: Publish, stage: Stage, tag: u64) {
        // A slice would keep the whole read buffer in memory.
        for slice in [&mut publish.payload, &mut publish.properties.forwarded] {
            *slice = Bytes::copy_from_slice(slice);
        }
        let entry = Entry { publish, stage, tag };
        self.bytes += entry.bytes();
        self.entries.push_back(entry);
    }

    /// Takes the confirm for the sequence numbers from `first` to `last`.
    pub(super) fn confirm(&mut self, first: u64, last: u64, code: Code) {
        let from = self.entries.partition_point(|entry| entry.tag < first);
        let covered = self.entries.range_mut(from..).take_while(|entry| entry.tag <= last);
        let stage = if code == Code::QUOTA_EXCEEDED { Stage::Refused } else { Stage::Ready(code) };
        covered.filter(|entry| entry.stage == Stage::AwaitsStore).for_each(|entry| entry.stage = stage);
    }
}

impl Connection {
    /// Whether the packet with this first byte has to stay in the input, if it is no acknowledgement or ping. A repeat
    /// could not be recognized yet, and a later retained message would reach the store before one that it forwards.
    pub(super) fn waits_for_held(&self, first: u8) -> bool {
        let waiting_flags = if self.client.is_persistent { DUP | EXACTLY_ONCE } else { DUP };
        !self.held.is_empty()
            && (first >> 4 != kind::PUBLISH || first & waiting_flags != 0 || self.held.len() >= RECEIVE_MAX.into())
    }

    pub(super) fn can_route_held(&self) -> bool {
        self.held.is_first_ready() && self.job.is_none() && !self.session.is_catalog_outdated()
    }

    /// Stops waiting for the store. The present subscribers should get what it will retain.
    pub(super) fn abandon_held(&mut self) -> Result<(), Fault> {
        if self.held.is_empty() || self.job.is_some() {
            return Ok(());
        }
        self.held.entries.retain(|entry| entry.stage != Stage::Refused);
        self.held.entries.iter_mut().for_each(|entry| entry.stage = Stage::Abandoned);
        self.start_job(Task::Publish, 0)
    }

    /// The job of the held publishes.
    pub(super) fn continue_held(&mut self, progress: &mut Progress) -> Result<(), Stop> {
        if let Some(mut last) = self.held.entries.pop_back_if(|last| last.stage == Stage::New) {
            let result = self.retain(&last.publish).map(|stage| last.stage = stage);
            self.held.entries.push_back(Entry { tag: self.publishes.last_tag, ..last });
            result?;
        }
        while let Some(first) = self.held.entries.pop_front_if(|first| first.is_ready()) {
            if let Err(stop) = self.publish(&first.publish, first.stage, progress) {
                match stop {
                    Stop::Wait(_) => self.held.entries.push_front(first),
                    Stop::Fault(_) => self.held = Held::default(),
                }
                return Err(stop);
            }
            self.held.bytes -= first.bytes();
            *progress = Progress::default();
            if !self.session.may_work() {
                break;
            }
        }
        if self.held.is_empty() {
            self.held = Held::default();
        }
        Ok(())
    }
}
