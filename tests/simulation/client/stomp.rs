//! Clients that speak STOMP: publishers with receipts, and consumers with two subscriptions to one
//! queue. Both use transactions at times.
//!
//! Only the second subscription's ACK is cumulative. It is renewed now and then while it holds
//! messages, which are settled later.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_stomp::codec::{Decoder, Frame, FrameHead};

use super::{
    Checker, Client, MessageId, Mutation, Options, Phase, Purpose, Random, body, queue_name,
};

/// The seeds from this one on have such clients, and no devices.
pub(crate) const FIRST_SEED: u64 = 3 * crate::logins::FIRST_SEED;

pub(super) const CONNECT: &[u8] = b"CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest\n\n\0";

/// A client's present connection.
#[derive(Debug, Default)]
pub(super) struct State {
    decoder: Decoder,
    /// By delivery tag: the header `ack` of each held message, and the number of its subscription.
    /// That is 0 for the one with individual ACKs.
    acks: BTreeMap<u64, (String, u64)>,
    /// The number of the present cumulative subscription, and the receipts for its renewals so far.
    renewals: u64,
    renewed: u64,
    /// [`Client::last`] of each subscription: two consumers have no common order.
    last: BTreeMap<u64, BTreeMap<(usize, u64, u64), u64>>,
}

impl Client {
    fn send(&mut self, head: FrameHead, body: Vec<u8>) {
        head.write_frame(Bytes::from(body), &mut self.out, |_, _| {});
    }

    /// A frame for a queue, which it declares as the other clients do.
    fn for_queue(command: &str, queue: usize, options: &Options) -> FrameHead {
        let head = FrameHead::new(command)
            .with_header("destination", format_args!("/queue/{}", queue_name(queue)));
        if options.queues[queue].quorum {
            head.with_header("x-queue-type", "quorum")
        } else {
            head
        }
    }

    fn subscribe(&mut self, queue: usize, ack: &str, options: &Options, random: &mut Random) {
        let head = Self::for_queue("SUBSCRIBE", queue, options)
            .with_header("id", ack)
            .with_header("ack", ack);
        self.send(
            head.with_header("prefetch-count", random.pick(&options.prefetch)),
            Vec::new(),
        );
    }

    pub(super) fn hear_stomp(
        &mut self,
        now_ms: u64,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        while self.phase != Phase::Closed
            && let Some(frame) = self
                .stomp
                .decoder
                .decode(&mut self.read, usize::MAX)
                .expect("the frames are valid")
        {
            match (frame.command(), self.purpose) {
                ("CONNECTED", Purpose::Consume(queue)) => {
                    self.stomp.renewals = 1;
                    self.stomp.renewed = 1;
                    self.subscribe(queue, "client-individual", options, random);
                    self.subscribe(queue, "client", options, random);
                    self.enter(Phase::Running, now_ms);
                }
                ("CONNECTED", _) => self.enter(Phase::Running, now_ms),
                ("RECEIPT", Purpose::Consume(_)) => self.stomp.renewed += 1,
                ("RECEIPT", _) => self.on_receipt(&frame, checker),
                ("MESSAGE", _) => self.on_message(&frame, checker),
                _ => {
                    let code = match frame.header("message").unwrap_or_default() {
                        "connection_forced" => 320,
                        "Bad CONNECT" => 403,
                        "not_found" | "Server cancelled subscription" => 404,
                        "Message refused" if frame.body.ends_with(b"deleted") => 404,
                        "Message refused" | "internal_error" => 541,
                        _ => 0,
                    };
                    // As for basic.cancel, a queue may also end a consumer whose node is cut off.
                    if frame.header("subscription").is_none() {
                        self.check_close(
                            code,
                            &String::from_utf8_lossy(&frame.body),
                            options,
                            checker,
                        );
                    }
                    checker.doubt(self.id);
                    self.enter(Phase::Closed, now_ms);
                }
            }
        }
    }

    /// A receipt names the first and the last publish that it stands for.
    fn on_receipt(&mut self, frame: &Frame, checker: &mut Checker) {
        let tags = frame
            .header("receipt-id")
            .and_then(|id| id.split_once('-'))
            .expect("the client has asked for it");
        let [first, last] = [tags.0, tags.1].map(|tag| tag.parse::<u64>().expect("a number"));
        for tag in first..=last {
            self.answered(tag, false, checker)
                .into_iter()
                .for_each(|id| checker.confirmed(id));
            checker.receipts += 1;
        }
    }

    fn on_message(&mut self, frame: &Frame, checker: &mut Checker) {
        let ack = frame.header("ack").expect("an ACK is due");
        let tag = ack
            .rsplit('@')
            .next()
            .and_then(|tag| tag.parse().ok())
            .expect("an id ends with its delivery tag");
        let subscription = if frame.header("subscription") == Some("client") {
            self.stomp.renewed
        } else {
            0
        };
        self.stomp.acks.insert(tag, (ack.to_owned(), subscription));
        self.last = self.stomp.last.remove(&subscription).unwrap_or_default();
        self.delivered(
            tag,
            frame.header("redelivered") == Some("true"),
            || None,
            &frame.body,
            checker,
        );
        self.stomp
            .last
            .insert(subscription, std::mem::take(&mut self.last));
    }

    /// Sends messages that have the tags from `first` on: each with a receipt, or all in a
    /// transaction with one.
    pub(super) fn send_all(
        &mut self,
        first: u64,
        messages: &[(MessageId, usize)],
        options: &Options,
        random: &mut Random,
    ) {
        let is_transaction = random.below(4) == 0;
        let all = format!("{first}-{}", self.next_tag - 1);
        let is_hasty = self.mutation == Some(Mutation::AnswersCommitAtOnce);
        let bound = |command, has_receipt: bool| {
            let head = FrameHead::new(command).with_header("transaction", "t");
            if has_receipt {
                head.with_header("receipt", &all)
            } else {
                head
            }
        };
        if is_transaction {
            self.send(bound("BEGIN", is_hasty), Vec::new());
        }
        for (tag, (id, len)) in (first..).zip(messages) {
            let head = Self::for_queue("SEND", id.queue, options).with_header("persistent", true);
            let head = if is_transaction {
                head.with_header("transaction", "t")
            } else {
                head.with_header("receipt", format_args!("{tag}-{tag}"))
            };
            self.send(head, body(*id, *len));
        }
        if is_transaction {
            self.send(bound("COMMIT", !is_hasty), Vec::new());
        }
    }

    pub(super) fn settle_stomp(
        &mut self,
        queue: usize,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        if !self.draining && self.stomp.renewals == self.stomp.renewed && random.below(30) == 0 {
            self.stomp.renewals += 1;
            self.send(
                FrameHead::new("UNSUBSCRIBE")
                    .with_header("id", "client")
                    .with_header("receipt", "renewed"),
                Vec::new(),
            );
            self.subscribe(queue, "client", options, random);
        }
        let tags = Vec::from_iter(self.held.keys().copied());
        let chosen = match &tags[..] {
            [] => return,
            _ if self.draining => tags,
            _ => (0..random.from(1, 5))
                .map(|_| *random.pick(&tags))
                .collect(),
        };
        for tag in chosen.into_iter().rev() {
            let Some((ack, subscription)) = self.stomp.acks.get(&tag).cloned() else {
                continue;
            };
            let requeues =
                !self.draining && random.below(100) < options.mix.requeue + options.mix.reject;
            let mut head =
                FrameHead::new(if requeues { "NACK" } else { "ACK" }).with_header("id", ack);
            // An aborted transaction settles nothing.
            let end = (random.below(8) == 0).then(|| {
                if self.draining || random.below(2) == 0 {
                    "COMMIT"
                } else {
                    "ABORT"
                }
            });
            if end.is_some() {
                self.send(
                    FrameHead::new("BEGIN").with_header("transaction", "t"),
                    Vec::new(),
                );
                head.add_header("transaction", "t");
            }
            self.send(head, Vec::new());
            if let Some(end) = end {
                let end = if self.mutation == Some(Mutation::CommitsAbort) {
                    "COMMIT"
                } else {
                    end
                };
                self.send(
                    FrameHead::new(end).with_header("transaction", "t"),
                    Vec::new(),
                );
            }
            let is_covered = |other: &u64, (_, of): &mut (String, u64)| {
                *other == tag || (*of > 0 && *of == subscription)
            };
            for (covered, _) in self.stomp.acks.extract_if(..=tag, |other, ack| {
                end != Some("ABORT") && is_covered(other, ack)
            }) {
                match self.held.remove(&covered) {
                    Some(id) if requeues => checker.requeued(self.id, id),
                    Some(id) => checker.settled(id),
                    None => {}
                }
            }
        }
    }
}
