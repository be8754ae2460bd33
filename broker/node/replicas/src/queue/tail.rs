//! Samples the messages that arrive at a queue's leader, for the console's live tail.
//!
//! Sampling starts with the first read and stops when no read has come for a while. It is not
//! replicated and does not affect the queue. Messages are sampled on arrival, so one that the queue
//! then rejects, or that a session resends, can appear too.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_machines::base::{BrowsedMessage, BrowsedPage, MessageState};
use warren_model::message::{bundle, format};
use warren_proto::MessageNumber;
use warren_proto::record::{StoredMessage, publish_offsets_and_lens};

/// Sampling stops when nobody has read the samples for this long.
const IDLE_TIMEOUT_MS: u64 = 30_000;
/// The most messages that are sampled in a second.
const SAMPLES_PER_SECOND: usize = 20;
/// The most samples that are kept.
const SAMPLES_MAX: usize = 2 * SAMPLES_PER_SECOND;
/// The size limit for a sampled message's body. Longer bodies are truncated.
const BODY_BYTES_MAX: usize = 16 << 10;
/// A compressed group of stream messages (a sub-entry) that is larger than this is not sampled:
/// decompressing it would hold up the stream.
const SAMPLED_SUB_ENTRY_BYTES_MAX: usize = 256 << 10;

/// A queue's message sampler for the console's live tail.
#[derive(Default)]
pub(super) struct LiveTail {
    /// Boxed, because most queues are never tailed.
    sampler: Option<Box<Sampler>>,
}

#[derive(Default)]
struct Sampler {
    /// When sampling stops, unless the samples are read again.
    expires_at_ms: u64,
    /// The number of the next sample. It starts at the current time, so numbers keep rising after a
    /// leader change.
    next_sample_number: u64,
    /// The sampled messages, oldest first.
    samples: VecDeque<BrowsedMessage>,
}

impl LiveTail {
    /// Whether the queue is being tailed.
    pub(super) fn is_sampling(&self, now_ms: u64) -> bool {
        let sampler = self.sampler.as_ref();
        sampler.is_some_and(|sampler| now_ms <= sampler.expires_at_ms)
    }

    /// Samples the publishes in `batches`, if the queue is being tailed.
    pub(super) fn sample(&mut self, batches: &Bytes, now_ms: u64) {
        let Some(sampler) = &mut self.sampler else {
            return;
        };
        if now_ms > sampler.expires_at_ms {
            self.sampler = None;
            return;
        }

        let payloads = publish_offsets_and_lens(batches)
            .map(|(offset, len)| batches.slice(offset as usize..(offset + len) as usize));
        let messages = payloads
            .flat_map(|payload| bundle::unbundle_messages(payload, 0, SAMPLED_SUB_ENTRY_BYTES_MAX));
        for message in messages.take(sampler.allowed_sample_count(now_ms)) {
            sampler.push(&message.payload, now_ms);
        }
    }

    /// Starts or prolongs sampling. Returns the samples from number `from` on, and the number to
    /// ask for next.
    pub(super) fn read_samples(&mut self, from: u64, now_ms: u64) -> BrowsedPage {
        let sampler = self.sampler.get_or_insert_with(|| {
            Box::new(Sampler {
                next_sample_number: now_ms,
                ..Sampler::default()
            })
        });
        sampler.expires_at_ms = now_ms + IDLE_TIMEOUT_MS;

        let samples = sampler.samples.iter();
        let new_samples = samples.filter(|sample| sample.number.get() >= from);
        BrowsedPage {
            messages: new_samples.cloned().collect(),
            next_page_start: Some(MessageNumber(sampler.next_sample_number)),
            ..BrowsedPage::default()
        }
    }
}

impl Sampler {
    /// How many more samples the rate limit allows now.
    fn allowed_sample_count(&self, now_ms: u64) -> usize {
        let newest_first = self.samples.iter().rev();
        let in_last_second =
            newest_first.take_while(|sample| sample.published_at_ms + 1_000 > now_ms);
        SAMPLES_PER_SECOND.saturating_sub(in_last_second.count())
    }

    /// Keeps a copy of a publish payload, with its body truncated. Drops the oldest sample if there
    /// are too many.
    fn push(&mut self, payload: &[u8], now_ms: u64) {
        let Ok(stored) = StoredMessage::decode(payload) else {
            return;
        };
        // The body is the last part of the payload.
        let head = &payload[..payload.len() - stored.body.len()];
        let (body, truncated_bytes) = format::truncated_body(&stored, BODY_BYTES_MAX);
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(BrowsedMessage {
            number: MessageNumber(self.next_sample_number),
            state: MessageState::Ready,
            delivery_count: 0,
            expires_at_ms: 0,
            published_at_ms: now_ms,
            payload: Bytes::from([head, &body].concat()),
            truncated_bytes,
        });
        self.next_sample_number += 1;
    }
}

#[cfg(test)]
mod tests {
    use warren_proto::NodeId;
    use warren_proto::record::{BatchWriter, Publish, SessionId};

    use super::*;

    #[test]
    fn samples_are_bounded_in_rate_number_and_size() {
        let mut batch = BatchWriter::new(
            SessionId {
                node: NodeId(1),
                incarnation: 1,
                id: 1,
            },
            1,
        );
        batch.publish(&Publish {
            persistent: true,
            priority: None,
            ttl_ms: None,
            origin: None,
            is_moved: false,
            is_possible_duplicate: false,
            format: warren_proto::record::Format::Amqp091,
            annotations: &[],
            bcc: &[],
            exchange: b"",
            routing_key: b"q",
            properties: &[0, 0],
            body: &[vec![0; BODY_BYTES_MAX + 5].into()],
        });
        let batch = batch.finish();
        let mut tail = LiveTail::default();
        tail.read_samples(0, 0);
        for now_ms in 0..3_000 {
            tail.sample(&batch, now_ms);
        }
        let sampler = tail.sampler.expect("the sampler has not expired");
        assert_eq!(sampler.next_sample_number, 3 * SAMPLES_PER_SECOND as u64);
        assert_eq!(sampler.samples.len(), SAMPLES_MAX);
        assert_eq!(sampler.samples[0].truncated_bytes, 5);
    }

    #[test]
    fn sampling_stops_after_the_idle_timeout() {
        let mut tail = LiveTail::default();
        tail.read_samples(0, 0);
        tail.sample(&Bytes::new(), IDLE_TIMEOUT_MS);
        assert!(tail.sampler.is_some());
        tail.sample(&Bytes::new(), IDLE_TIMEOUT_MS + 1);
        assert!(tail.sampler.is_none());
    }
}
