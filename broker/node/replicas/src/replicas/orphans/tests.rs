//! The sweep finds exclusive queues of ended sessions and retries their deletion, one request per
//! session at a time.

use std::cell::RefCell;

use warren_machines::metadata::{Change, DeclareQueue, Placement};
use warren_proto::NodeId;

use super::*;
use crate::replicas::tests::catalog::{Node, declare, process, session};

fn declare_exclusive(name: &str, owner: SessionId) -> Change {
    Change::DeclareQueue(DeclareQueue {
        durable: false,
        exclusive_owner: Some(owner),
        placement: Placement::Transient {
            home: process(owner.node, 1),
        },
        ..declare(name)
    })
}

#[test]
fn deleting_orphaned_queues_is_retried() {
    let mut node = Node::bootstrapped();
    for (name, id) in [("a", 1), ("b", 2), ("c", 2)] {
        node.apply(&declare_exclusive(name, session(id)));
    }
    // The sweep ignores the sessions of other nodes, which clean up their own.
    let of_other = SessionId {
        node: NodeId(2),
        ..session(3)
    };
    node.apply(&Change::NodeUp {
        process: process(NodeId(2), 1),
        name: "two".into(),
        address: String::new(),
        zone: String::new(),
        data_dir_id: 0,
        version: warren_cluster::version::LATEST,
        sessions_from: 0,
    });
    node.apply(&declare_exclusive("d", of_other));

    let mut orphans = OrphanedQueues::new(process(NodeId(1), 1));
    let open = RefCell::new(Vec::new());
    let mut sweep = |node: &Node, living: u64| {
        let lives = |session: SessionId| session.id == living;
        orphans.request_deletions(node.catalog(), lives, |session| {
            let (answer_tx, answer) = oneshot::channel();
            open.borrow_mut().push((session, answer_tx));
            answer
        });
        let asked: Vec<SessionId> = open.borrow().iter().map(|(session, _)| *session).collect();
        asked
    };
    assert_eq!(sweep(&node, 1), [session(2)]);
    assert_eq!(sweep(&node, 1), [session(2)], "an outcome is awaited");
    open.borrow_mut().clear();
    assert_eq!(sweep(&node, 1), [session(2)], "none will come: again");
    node.apply(&Change::SessionEnded {
        session: session(2),
    });
    let (_, answer_tx) = open.borrow_mut().remove(0);
    answer_tx.send(Outcome::Done).expect("it is awaited");
    assert!(sweep(&node, 1).is_empty());
    assert_eq!(sweep(&node, 0), [session(1)]);
}
