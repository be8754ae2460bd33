use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use prost::Message as _;
use warren_cluster::transport::{MailboxKind, OutgoingSnapshot, PeerState, SendError, Transport};
use warren_machines::metadata::{NodeIncarnation, View};
use warren_proto::MessageNumber;
use warren_proto::node::{NodeMessage, node_message::Kind};
use warren_proto::queue::{self, reply::Kind as ReplyKind};

use super::*;

#[derive(Default)]
struct PeerLink {
    full: AtomicBool,
    sent: Mutex<Vec<Envelope>>,
}

impl Transport for PeerLink {
    fn send(&self, _: NodeId, envelope: Envelope) -> Result<(), SendError> {
        if self.full.load(Ordering::Relaxed) {
            return Err(SendError::Full(envelope));
        }
        self.sent.lock().expect("one thread").push(envelope);
        Ok(())
    }

    fn peer_states(&self) -> Vec<(NodeId, PeerState)> {
        vec![(NodeId(2), PeerState::Up { incarnation: 3 })]
    }

    fn send_snapshot(&self, _: NodeId, _: OutgoingSnapshot) {}
}

fn outbox() -> (Arc<PeerLink>, Outbox) {
    let link = Arc::new(PeerLink::default());
    let process = NodeIncarnation {
        node: NodeId(1),
        incarnation: 1,
    };
    let directory = Arc::new(Directory::new(process, View::new(), link.clone()));
    (link, Outbox::new(GroupId(7), directory))
}

fn session(id: u64) -> SessionId {
    SessionId {
        node: NodeId(2),
        incarnation: 3,
        id,
    }
}

#[test]
fn messages_for_a_full_peer_link_stay_in_order() {
    let (link, mut outbox) = outbox();
    let session = session(4);
    let apply = |outbox: &mut Outbox, last_applied_seq| {
        outbox.add_effect(
            Effect::Applied {
                session,
                last_applied_seq,
            },
            1,
            |_| None,
        );
        outbox.send_deferred(|_| None);
        assert!(outbox.flush().is_empty());
    };
    link.full.store(true, Ordering::Relaxed);
    apply(&mut outbox, 1);
    // The peer link has room again, but the outbox was not told yet.
    link.full.store(false, Ordering::Relaxed);
    apply(&mut outbox, 2);
    outbox.on_peer_link_writable(NodeId(2));
    apply(&mut outbox, 3);
    let sent = link.sent.lock().expect("one thread");
    let applied = sent.iter().map(|envelope| {
        let events = Events::decode(&envelope.payload.slice(8..)).expect("it was encoded");
        events.last_applied_seq
    });
    // The deferred `Applied` for sequence number 2 is merged into the `Applied` for 3.
    assert_eq!(applied.collect::<Vec<_>>(), [1, 3]);
}

/// What was sent: the message number of each delivery, and 0 for anything else.
fn sent(link: &PeerLink) -> Vec<u64> {
    let sent = std::mem::take(&mut *link.sent.lock().expect("one thread"));
    let sent = sent
        .iter()
        .filter(|envelope| envelope.port == MailboxKind::SESSION);
    let events =
        sent.map(|envelope| Events::decode(&envelope.payload.slice(8..)).expect("it was encoded"));
    let mut numbers = Vec::new();
    for events in events {
        numbers.extend(
            events
                .deliveries
                .iter()
                .map(|delivery| delivery.number.get()),
        );
        numbers.extend((events.last_applied_seq > 0).then_some(0));
    }
    numbers
}

#[test]
fn no_empty_message_follows_a_full_one() {
    let (link, mut outbox) = outbox();
    outbox.add_effect(deliver(4, 1, 1), 1, |_| {
        Some(vec![0; EVENTS_BYTES_MAX + 1].into())
    });
    outbox.flush();
    assert_eq!(link.sent.lock().expect("one thread").len(), 1);
}

fn deliver(id: u64, consumer: u32, seq: u64) -> Effect {
    Effect::Deliver {
        session: session(id),
        consumer,
        delivery_id: seq,
        get_seq: 0,
        number: MessageNumber(seq),
        is_redelivered: false,
        is_early: false,
        consumer_annotations: None,
        acquired_count: 0,
        failed_count: 0,
        log_ref: LogRef {
            index: seq,
            offset: 0,
            len: 1 << 20,
        },
    }
}

#[test]
fn deferred_messages_are_read_when_the_peer_link_has_room() {
    let (link, mut outbox) = outbox();
    let body = Bytes::from(vec![0; EVENTS_BYTES_MAX + 1]);
    let read = std::cell::RefCell::new(Vec::new());
    let payload = |at: LogRef| {
        read.borrow_mut().push(at.index);
        (at.index != 5).then(|| body.clone())
    };
    link.full.store(true, Ordering::Relaxed);
    for effect in [
        deliver(4, 1, 1),
        deliver(4, 1, 2),
        deliver(5, 1, 3),
        // A message for a basic.get is read at once, because the log may not have it later.
        deliver(4, 0, 4),
        deliver(5, 1, 5),
        Effect::Applied {
            session: session(5),
            last_applied_seq: 9,
        },
        deliver(4, 1, 6),
    ] {
        outbox.add_effect(effect, 1, payload);
    }
    assert!(outbox.flush().is_empty());
    assert_eq!(
        read.take(),
        [1, 4],
        "only the first message and the basic.get are read"
    );
    assert_eq!(outbox.stalled_nodes(), [2, 2].map(NodeId));
    outbox.send_deferred(payload);
    assert!(read.take().is_empty(), "the peer link is still full");

    // The resync repeats this session's deliveries.
    outbox.on_resync(&resync(4, 1));
    link.full.store(false, Ordering::Relaxed);
    outbox.on_peer_link_writable(NodeId(2));
    assert!(outbox.can_send_deferred());
    outbox.send_deferred(payload);
    assert!(outbox.flush().is_empty());
    assert_eq!(read.take(), [3, 5]);
    assert_eq!(
        sent(&link),
        [1, 3, 4, 0],
        "message 5 is no longer in the log"
    );
    assert!(!outbox.can_send_deferred() && outbox.stalled_nodes().is_empty());

    // A peer link reset discards what was waiting for the peer link.
    link.full.store(true, Ordering::Relaxed);
    for seq in 10..12 {
        outbox.add_effect(deliver(4, 1, seq), 1, payload);
    }
    outbox.on_peer_link_reset(NodeId(2));
    link.full.store(false, Ordering::Relaxed);
    outbox.on_peer_link_writable(NodeId(2));
    outbox.send_deferred(payload);
    assert!(outbox.flush().is_empty() && sent(&link).is_empty());
}

fn resync(id: u64, consumer: u32) -> Resync {
    let SessionId {
        node,
        incarnation,
        id,
    } = session(id);
    let consumers = vec![queue::ResyncConsumer {
        consumer,
        ..Default::default()
    }];
    Resync {
        node: node.get(),
        incarnation,
        id,
        consumers,
        ..Resync::default()
    }
}

#[test]
fn a_message_that_is_being_fetched_holds_up_deliveries_but_no_other_sessions_confirms() {
    let (link, mut outbox) = outbox();
    let without = |index| {
        move |at: LogRef| {
            if at.index == index {
                Poll::Pending
            } else {
                Poll::Ready(Some(Bytes::new()))
            }
        }
    };
    let applied = |id| Effect::Applied {
        session: session(id),
        last_applied_seq: 9,
    };
    for effect in [
        deliver(4, 1, 1),
        deliver(4, 0, 2),
        applied(4),
        applied(5),
        deliver(6, 1, 3),
        Effect::SessionEnded {
            session: session(6),
        },
    ] {
        outbox.add_effect(effect, 1, |_| PayloadPoll::Pending);
    }
    // This resync repeats neither delivery.
    outbox.on_resync(&resync(4, 2));
    for (pending, expected) in [(1, &[0][..]), (2, &[1]), (0, &[2, 0])] {
        outbox.send_deferred(without(pending));
        outbox.flush();
        assert_eq!(sent(&link), expected);
    }
    assert!(outbox.deferred_counts.is_empty());
}

/// The terms in which this node has announced that it leads the queue.
fn announced_terms(link: &PeerLink) -> Vec<u64> {
    let sent = std::mem::take(&mut *link.sent.lock().expect("one thread"));
    let messages = sent
        .iter()
        .filter(|envelope| envelope.port == MailboxKind::NODE);
    let kinds = messages.map(|envelope| {
        NodeMessage::decode(envelope.payload.clone())
            .expect("it was encoded")
            .kind
    });
    kinds
        .map(|kind| match kind {
            Some(Kind::LeaderAnnouncement(is)) => {
                assert_eq!((is.group, is.leader), (7, 1));
                is.term
            }
            other => panic!("told {other:?}"),
        })
        .collect()
}

#[test]
fn leadership_is_announced_when_the_peer_link_has_room() {
    let (link, mut outbox) = outbox();
    outbox.announce_leadership_to(NodeId(2));
    assert!(
        announced_terms(&link).is_empty(),
        "a follower announces nothing"
    );
    link.full.store(true, Ordering::Relaxed);
    outbox.start_leading((0, 5));
    link.full.store(false, Ordering::Relaxed);
    outbox.on_peer_link_writable(NodeId(3));
    assert!(announced_terms(&link).is_empty());
    outbox.on_peer_link_writable(NodeId(2));
    assert_eq!(announced_terms(&link), [5]);
    outbox.on_peer_link_writable(NodeId(2));
    assert!(announced_terms(&link).is_empty());
    // After a peer link reset the announcement is repeated.
    outbox.announce_leadership_to(NodeId(2));
    assert_eq!(announced_terms(&link), [5]);
    link.full.store(true, Ordering::Relaxed);
    outbox.announce_leadership_to(NodeId(2));
    outbox.stop_leading();
    link.full.store(false, Ordering::Relaxed);
    outbox.on_peer_link_writable(NodeId(2));
    assert!(
        announced_terms(&link).is_empty(),
        "this replica no longer leads"
    );
}

#[test]
fn the_reply_to_a_deletion_is_sent_before_the_queue_disappears() {
    let (link, mut outbox) = outbox();
    let reply = || Effect::Reply {
        session: session(4),
        seq: 1,
        reply: queue::Reply {
            kind: Some(ReplyKind::Deleted(queue::Deleted {
                count: 5,
                removed: Some(5),
            })),
        },
    };
    outbox.add_effect(reply(), 1, |_| None);
    outbox.add_effect(Effect::QueueDeleted, 1, |_| None);
    assert!(
        !outbox.has_ended_and_flushed(),
        "the reply was not sent yet"
    );
    assert!(outbox.flush().is_empty());
    assert_eq!(link.sent.lock().expect("one thread").len(), 1);
    assert!(outbox.has_ended_and_flushed());

    link.full.store(true, Ordering::Relaxed);
    outbox.add_effect(reply(), 1, |_| None);
    outbox.add_effect(Effect::QueueDeleted, 1, |_| None);
    assert!(outbox.flush().is_empty());
    assert!(
        !outbox.has_ended_and_flushed(),
        "the reply waits for the peer link"
    );
    link.full.store(false, Ordering::Relaxed);
    outbox.on_peer_link_writable(NodeId(2));
    assert!(outbox.has_ended_and_flushed());
}
