use warren_cluster::transport::{OutgoingSnapshot, PeerState, SendError};

use super::inbound::WAITING_BYTES_MAX;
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
    fn offer(&self, message: Inbound) -> Result<(), Refused> {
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

    fn peers(&self) -> Vec<(NodeId, PeerState)> {
        Vec::new()
    }

    fn send_snapshot(&self, _: NodeId, _: OutgoingSnapshot) {}
}

fn alone() -> Directory {
    let node_incarnation = NodeIncarnation {
        node: 1,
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
    directory.register(7, Arc::new(kept.clone()));
    let mailbox = directory.mailbox(7).expect("it was registered");
    let large = Bytes::from(vec![0; WAITING_BYTES_MAX / 4 + 1]);
    for _ in 0..3 {
        assert_eq!(mailbox.offer(Inbound::batch(2, large.clone())), Ok(()));
    }
    assert_eq!(
        mailbox.offer(Inbound::batch(2, large.clone())),
        Err(Refused::Full)
    );
    let sent = directory.send(7, &Leader::Local(mailbox.clone()), large.clone());
    assert_eq!(sent, Err(NotSent::Full), "its session sends it again");
    // Raft messages have their own budget, and control messages need none.
    assert_eq!(mailbox.offer(Inbound::raft(large.clone())), Ok(()));
    assert_eq!(mailbox.offer(Inbound::PeerLinkReset(2)), Ok(()));
    kept.0.lock().remove(0);
    assert_eq!(
        mailbox.offer(Inbound::batch(2, large)),
        Ok(()),
        "one was taken out"
    );
    kept.0.lock().clear();
    let huge = Bytes::from(vec![0; WAITING_BYTES_MAX + 1]);
    assert_eq!(
        mailbox.offer(Inbound::batch(2, huge)),
        Ok(()),
        "it would never fit"
    );
}

#[test]
fn an_incarnation_counts_as_ended_until_it_is_back() {
    let directory = alone();
    assert!(!directory.has_ended(session(2, 5)));
    directory.marked_down(2, 5);
    assert!(directory.has_ended(session(2, 5)) && directory.has_ended(session(2, 4)));
    assert!(!directory.has_ended(session(2, 6)) && !directory.has_ended(session(3, 5)));
    directory.marked_alive(2, 5, 0);
    assert!(!directory.has_ended(session(2, 5)) && directory.has_ended(session(2, 4)));
    assert_eq!(
        directory.update_peer_state(2, PeerState::Dead { incarnation: 5 }),
        None
    );
    assert!(
        !directory.has_ended(session(2, 5)),
        "this node may be the one that is cut off"
    );
    assert_eq!(
        directory.update_peer_state(2, PeerState::Up { incarnation: 6 }),
        Some(5)
    );
    assert!(directory.has_ended(session(2, 5)) && !directory.has_ended(session(2, 6)));
}

#[test]
fn a_leader_that_is_elected_again_is_announced_again() {
    #[derive(Debug)]
    struct Counted(Arc<Mutex<u32>>);
    impl Mailbox<SessionEvent> for Counted {
        fn offer(&self, _: SessionEvent) -> Result<(), Refused> {
            Err(Refused::Full)
        }

        fn force_send(&self, _: SessionEvent) {
            *self.0.lock() += 1;
        }
    }
    let directory = alone();
    let count = Arc::new(Mutex::new(0));
    directory.watch(7, directory.open_session(Counted(count.clone())));
    for (term, leader) in [(1, Some(2)), (1, Some(2)), (2, None), (2, Some(2))] {
        directory.leader_is(7, (0, term), leader);
    }
    assert_eq!(*count.lock(), 2);
}

#[test]
fn an_abandoned_leader_is_ignored_whatever_its_term() {
    let directory = alone();
    directory.watch(7, session(1, 1));
    let led_by = |directory: &Directory| match directory.watch(7, session(1, 1)) {
        Leader::Remote(node) => Some(node),
        Leader::Local(_) | Leader::Unknown => None,
    };
    directory.leader_is(7, (0, 9), Some(2));
    assert_eq!(led_by(&directory), Some(2));
    directory.leader_is(7, (0, 8), Some(3));
    assert_eq!(led_by(&directory), Some(2), "it leads in an earlier term");
    directory.leader_is(7, (4, 6), Some(3));
    directory.leader_is(7, (0, 10), Some(2));
    assert_eq!(led_by(&directory), Some(3));
}

#[test]
fn sessions_of_a_run_that_was_counted_as_ended_do_not_come_back_with_it() {
    let directory = alone();
    let numbered = |incarnation, id| SessionId {
        id,
        ..session(2, incarnation)
    };
    directory.marked_alive(2, 5, 0);
    assert!(!directory.has_ended(numbered(5, 1)));
    directory.marked_down(2, 5);
    directory.marked_alive(2, 5, 4);
    assert!(directory.has_ended(numbered(5, 3)) && !directory.has_ended(numbered(5, 4)));
    directory.marked_alive(2, 5, 0);
    assert!(
        directory.has_ended(numbered(5, 3)),
        "an earlier word of it was late"
    );
    directory.marked_alive(2, 6, 0);
    directory.marked_down(2, 5);
    assert!(directory.has_ended(numbered(5, 4)) && !directory.has_ended(numbered(6, 1)));
}

#[test]
fn a_leader_counts_as_unknown_while_it_is_unreachable() {
    let directory = alone();
    let watch = || directory.watch(7, session(1, 1));
    watch();
    directory.leader_is(7, (0, 1), Some(3));
    directory.update_peer_state(2, PeerState::Unreachable { incarnation: 1 });
    directory.leader_is(7, (0, 2), Some(2));
    assert!(matches!(watch(), Leader::Unknown));
    directory.update_peer_state(2, PeerState::Up { incarnation: 1 });
    directory.leader_is(7, (0, 2), Some(2));
    assert!(matches!(watch(), Leader::Remote(2)));
}

#[test]
fn a_term_without_a_leader_does_not_hide_the_leader_of_an_earlier_one() {
    let directory = alone();
    directory.watch(7, session(1, 1));
    directory.leader_is(7, (0, 6), None);
    directory.leader_is(7, (0, 5), Some(2));
    assert!(matches!(
        directory.watch(7, session(1, 1)),
        Leader::Remote(2)
    ));
}
