use warren_cluster::transport::{OutgoingSnapshot, PeerState, SendError};

use super::inbound::MAILBOX_BYTES_MAX;
use super::*;

/// A mailbox that records its messages.
#[derive(Clone, Debug, Default)]
struct Kept(Arc<Mutex<Vec<Inbound>>>);

impl std::fmt::Debug for Inbound {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a message")
    }
}

impl Mailbox<Inbound> for Kept {
    fn try_deliver(&self, message: Inbound) -> Result<(), Refused> {
        self.force_send(message);
        Ok(())
    }

    fn force_send(&self, message: Inbound) {
        self.0.lock().push(message);
    }
}

/// A transport without peers.
struct Unlinked;

impl Transport for Unlinked {
    fn send(&self, _: NodeId, envelope: Envelope) -> Result<(), SendError> {
        Err(SendError::NoPeer(envelope))
    }

    fn peer_states(&self) -> Vec<(NodeId, PeerState)> {
        Vec::new()
    }

    fn send_snapshot(&self, _: NodeId, _: OutgoingSnapshot) {}
}

fn alone() -> Directory {
    let node_incarnation = NodeIncarnation {
        node: NodeId(1),
        incarnation: 1,
    };
    Directory::new(node_incarnation, View::new(), Arc::new(Unlinked))
}

fn session(node: NodeId, incarnation: u64) -> SessionId {
    SessionId {
        node,
        incarnation,
        id: 1,
    }
}

#[test]
fn bytes_that_wait_for_an_actor_are_bounded() {
    let directory = alone();
    let kept = Kept::default();
    directory.register_actor(GroupId(7), Arc::new(kept.clone()));
    let mailbox = directory
        .group_mailbox(GroupId(7))
        .expect("it was registered");
    let large = Bytes::from(vec![0; MAILBOX_BYTES_MAX / 4 + 1]);
    for _ in 0..3 {
        assert_eq!(
            mailbox.try_deliver(Inbound::batch(NodeId(2), large.clone())),
            Ok(())
        );
    }
    assert_eq!(
        mailbox.try_deliver(Inbound::batch(NodeId(2), large.clone())),
        Err(Refused::Full)
    );
    let sent = directory.send_batch(GroupId(7), &Leader::Local(mailbox.clone()), large.clone());
    assert_eq!(sent, Err(NotSent::Full), "its session sends it again");
    // Raft messages have their own budget, and control messages need none.
    assert_eq!(mailbox.try_deliver(Inbound::raft(large.clone())), Ok(()));
    assert_eq!(
        mailbox.try_deliver(Inbound::PeerLinkReset(NodeId(2))),
        Ok(())
    );
    kept.0.lock().remove(0);
    assert_eq!(
        mailbox.try_deliver(Inbound::batch(NodeId(2), large)),
        Ok(()),
        "one was taken out"
    );
    kept.0.lock().clear();
    let huge = Bytes::from(vec![0; MAILBOX_BYTES_MAX + 1]);
    assert_eq!(
        mailbox.try_deliver(Inbound::batch(NodeId(2), huge)),
        Ok(()),
        "it would never fit"
    );
}

#[test]
fn an_incarnation_counts_as_ended_until_it_is_back() {
    let directory = alone();
    assert!(!directory.has_session_ended(session(NodeId(2), 5)));
    directory.on_node_marked_down(NodeId(2), 5);
    assert!(
        directory.has_session_ended(session(NodeId(2), 5))
            && directory.has_session_ended(session(NodeId(2), 4))
    );
    assert!(
        !directory.has_session_ended(session(NodeId(2), 6))
            && !directory.has_session_ended(session(NodeId(3), 5))
    );
    directory.on_node_marked_alive(NodeId(2), 5, 0);
    assert!(
        !directory.has_session_ended(session(NodeId(2), 5))
            && directory.has_session_ended(session(NodeId(2), 4))
    );
    assert_eq!(
        directory.update_peer_state(NodeId(2), PeerState::Dead { incarnation: 5 }),
        None
    );
    assert!(
        !directory.has_session_ended(session(NodeId(2), 5)),
        "this node may be the one that is cut off"
    );
    assert_eq!(
        directory.update_peer_state(NodeId(2), PeerState::Up { incarnation: 6 }),
        Some(5)
    );
    assert!(
        directory.has_session_ended(session(NodeId(2), 5))
            && !directory.has_session_ended(session(NodeId(2), 6))
    );
}

#[test]
fn a_leader_that_is_elected_again_is_announced_again() {
    #[derive(Debug)]
    struct Counted(Arc<Mutex<u32>>);
    impl Mailbox<SessionEvent> for Counted {
        fn try_deliver(&self, _: SessionEvent) -> Result<(), Refused> {
            Err(Refused::Full)
        }

        fn force_send(&self, _: SessionEvent) {
            *self.0.lock() += 1;
        }
    }
    let directory = alone();
    let count = Arc::new(Mutex::new(0));
    directory.watch_leader(GroupId(7), directory.open_session(Counted(count.clone())));
    for (term, leader) in [(1, Some(2)), (1, Some(2)), (2, None), (2, Some(2))] {
        directory.record_leader(GroupId(7), (0, term), leader.map(NodeId));
    }
    assert_eq!(*count.lock(), 2);
}

#[test]
fn an_abandoned_leader_is_ignored_whatever_its_term() {
    let directory = alone();
    directory.watch_leader(GroupId(7), session(NodeId(1), 1));
    let led_by =
        |directory: &Directory| match directory.watch_leader(GroupId(7), session(NodeId(1), 1)) {
            Leader::Remote(node) => Some(node),
            Leader::Local(_) | Leader::Unknown => None,
        };
    directory.record_leader(GroupId(7), (0, 9), Some(NodeId(2)));
    assert_eq!(led_by(&directory), Some(NodeId(2)));
    directory.record_leader(GroupId(7), (0, 8), Some(NodeId(3)));
    assert_eq!(
        led_by(&directory),
        Some(NodeId(2)),
        "it leads in an earlier term"
    );
    directory.record_leader(GroupId(7), (4, 6), Some(NodeId(3)));
    directory.record_leader(GroupId(7), (0, 10), Some(NodeId(2)));
    assert_eq!(led_by(&directory), Some(NodeId(3)));
}

#[test]
fn sessions_of_a_run_that_was_counted_as_ended_do_not_come_back_with_it() {
    let directory = alone();
    let numbered = |incarnation, id| SessionId {
        id,
        ..session(NodeId(2), incarnation)
    };
    directory.on_node_marked_alive(NodeId(2), 5, 0);
    assert!(!directory.has_session_ended(numbered(5, 1)));
    directory.on_node_marked_down(NodeId(2), 5);
    directory.on_node_marked_alive(NodeId(2), 5, 4);
    assert!(
        directory.has_session_ended(numbered(5, 3)) && !directory.has_session_ended(numbered(5, 4))
    );
    directory.on_node_marked_alive(NodeId(2), 5, 0);
    assert!(
        directory.has_session_ended(numbered(5, 3)),
        "an earlier word of it was late"
    );
    directory.on_node_marked_alive(NodeId(2), 6, 0);
    directory.on_node_marked_down(NodeId(2), 5);
    assert!(
        directory.has_session_ended(numbered(5, 4)) && !directory.has_session_ended(numbered(6, 1))
    );
}

#[test]
fn a_leader_counts_as_unknown_while_it_is_unreachable() {
    let directory = alone();
    let watch = || directory.watch_leader(GroupId(7), session(NodeId(1), 1));
    watch();
    directory.record_leader(GroupId(7), (0, 1), Some(NodeId(3)));
    directory.update_peer_state(NodeId(2), PeerState::Unreachable { incarnation: 1 });
    directory.record_leader(GroupId(7), (0, 2), Some(NodeId(2)));
    assert!(matches!(watch(), Leader::Unknown));
    directory.update_peer_state(NodeId(2), PeerState::Up { incarnation: 1 });
    directory.record_leader(GroupId(7), (0, 2), Some(NodeId(2)));
    assert!(matches!(watch(), Leader::Remote(NodeId(2))));
}

#[test]
fn a_term_without_a_leader_does_not_hide_the_leader_of_an_earlier_one() {
    let directory = alone();
    directory.watch_leader(GroupId(7), session(NodeId(1), 1));
    directory.record_leader(GroupId(7), (0, 6), None);
    directory.record_leader(GroupId(7), (0, 5), Some(NodeId(2)));
    assert!(matches!(
        directory.watch_leader(GroupId(7), session(NodeId(1), 1)),
        Leader::Remote(NodeId(2))
    ));
}
