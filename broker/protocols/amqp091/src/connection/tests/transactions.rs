use bytes::{Bytes, BytesMut};
use warren_codec::amqp091::{Method, Properties, Table, Value};
use warren_session::session::{DriveSession as _, Session};

use super::Broker;
use warren_testkit::harness::{ack, bind_to_fanout, declare, get, put_publish};

/// A client with a queue `q` and a channel in transaction mode.
fn with_transaction(broker: &mut Broker) -> usize {
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    assert_eq!(
        broker.call(at, 1, &Method::TxSelect {}),
        [Method::TxSelectOk {}]
    );
    at
}

/// A client with an open transaction that has acknowledged the only message of `q`.
fn with_settlement() -> (Broker, usize) {
    let mut broker = Broker::new();
    let at = with_transaction(&mut broker);
    broker.publish(at, 1, "", "q", b"1");
    broker.call(at, 1, &Method::TxCommit {});
    broker.call(at, 1, &get("q", false));
    broker.call(at, 1, &ack(1));
    (broker, at)
}

fn is_partial_completion(method: &Method) -> bool {
    matches!(method, Method::ChannelClose { reply_text, .. } if reply_text.ends_with("partial tx completion"))
}

#[test]
fn commit_ok_waits_for_the_queue() {
    let mut broker = Broker::new();
    let at = with_transaction(&mut broker);
    broker.publish(at, 1, "", "q", b"1");
    assert_eq!(broker.stats("q").ready_count, 0);
    broker.wire.is_full = true;
    assert_eq!(broker.call(at, 1, &Method::TxCommit {}), []);
    // Methods after tx.commit wait for its answer.
    assert_eq!(broker.call(at, 1, &Method::TxSelect {}), []);
    broker.wire.is_full = false;
    broker.tick(20);
    assert_eq!(
        broker.clients[at].methods(),
        [Method::TxCommitOk {}, Method::TxSelectOk {}]
    );
    assert_eq!(broker.stats("q").ready_count, 1);
}

#[test]
fn commit_ok_waits_for_settlements() {
    let (mut broker, at) = with_settlement();
    assert_eq!(broker.stats("q").unacked_count, 1);
    broker.wire.is_full = true;
    assert_eq!(broker.call(at, 1, &Method::TxCommit {}), []);
    broker.wire.is_full = false;
    broker.tick(20);
    assert_eq!(broker.clients[at].methods(), [Method::TxCommitOk {}]);
    assert_eq!(broker.stats("q").unacked_count, 0);
}

#[test]
fn a_commit_survives_changes_of_leaders() {
    let mut broker = Broker::new();
    let at = with_transaction(&mut broker);
    broker.publish(at, 1, "", "q", b"1");
    broker.wire.is_full = true;
    broker.call(at, 1, &Method::TxCommit {});
    broker.wire.is_full = false;
    let core = &mut broker.clients[at].core;
    core.begin_turn(20);
    core.with_session(Session::on_tick);
    assert!(broker.turn(), "the commit is on its way");
    broker.change_leaders();
    broker.run();
    assert_eq!(broker.clients[at].methods(), [Method::TxCommitOk {}]);
    assert_eq!(broker.stats("q").ready_count, 1);
}

#[test]
fn a_commit_without_a_leader_fails_after_a_timeout() {
    let mut broker = Broker::new();
    let at = with_transaction(&mut broker);
    broker.publish(at, 1, "", "q", b"1");
    broker.wire.is_full = true;
    broker.call(at, 1, &Method::TxCommit {});
    broker.tick(29_000);
    assert_eq!(broker.clients[at].methods(), []);
    broker.tick(1_000);
    let received = broker.clients[at].methods();
    assert!(
        matches!(received.as_slice(), [close] if is_partial_completion(close)),
        "{received:?}"
    );
}

/// Sends tx.commit, and deletes the queue `q` before the transaction's commands reach it. Returns
/// the broker's reply.
fn commit_and_delete(broker: &mut Broker, at: usize) -> Vec<Method> {
    broker.wire.is_full = true;
    assert_eq!(broker.call(at, 1, &Method::TxCommit {}), []);
    let group = broker.view.queue("/", "q").expect("it is declared").group;
    broker.change(warren_machines::metadata::Change::DeleteQueue { group });
    broker.run();
    broker.wire.is_full = false;
    broker.tick(20);
    broker.clients[at].methods()
}

#[test]
fn a_commit_fails_if_the_only_queue_of_a_message_is_deleted() {
    let (mut broker, at) = with_settlement();
    broker.publish(at, 1, "", "unroutable", b"2");
    broker.publish(at, 1, "", "q", b"3");
    let received = commit_and_delete(&mut broker, at);
    assert!(
        matches!(received.as_slice(), [close] if is_partial_completion(close)),
        "{received:?}"
    );
}

#[test]
fn a_commit_succeeds_without_a_deleted_queue_if_another_one_holds_its_messages() {
    let (mut broker, at) = with_settlement();
    broker.send(at, 1, &declare("other"));
    for queue in ["q", "other"] {
        broker.send(at, 1, &bind_to_fanout(queue));
    }
    broker.publish(at, 1, "amq.fanout", "", b"2");
    assert_eq!(commit_and_delete(&mut broker, at), [Method::TxCommitOk {}]);
    assert_eq!(broker.stats("other").ready_count, 1);
}

#[test]
fn the_size_of_open_transactions_is_limited() {
    const BODY: usize = 1_000;
    let mut broker = Broker::new();
    broker.limits.transaction_bytes_max = 10 * (BODY + 300);
    let at = with_transaction(&mut broker);
    let body = Bytes::from(vec![b'.'; BODY]);
    let mut bytes = BytesMut::new();
    for _ in 0..10 {
        put_publish(&mut bytes, 1, "", "q", false, &Properties::default(), &body);
    }
    // Both a commit and a rollback free the memory of the transaction.
    for end in [
        Method::TxRollback {},
        Method::TxCommit {},
        Method::TxCommit {},
    ] {
        broker.bytes(at, &bytes);
        let received = broker.call(at, 1, &end);
        assert!(matches!(
            received.as_slice(),
            [Method::TxCommitOk {} | Method::TxRollbackOk {}]
        ));
    }
    assert_eq!(broker.stats("q").ready_count, 20);
    broker.bytes(at, &bytes);
    broker.publish(at, 1, "", "q", &body);
    let received = broker.clients[at].methods();
    assert!(
        matches!(
            received.as_slice(),
            [Method::ChannelClose {
                reply_code: 406,
                ..
            }]
        ),
        "{received:?}"
    );
    // Closing the channel also frees the memory of the transaction.
    broker.send(at, 1, &Method::ChannelCloseOk {});
    broker.send(at, 1, &Method::ChannelOpen {});
    broker.send(at, 1, &Method::TxSelect {});
    broker.bytes(at, &bytes);
    broker.clients[at].received.clear();
    assert_eq!(
        broker.call(at, 1, &Method::TxCommit {}),
        [Method::TxCommitOk {}]
    );
    assert_eq!(broker.stats("q").ready_count, 30);
}

/// The frames of a message with this many empty routing keys in its CC header.
fn with_cc(keys: usize) -> BytesMut {
    let mut headers = Table::new();
    headers.insert("CC", Value::Array(vec![Value::LongStr(Bytes::new()); keys]));
    let properties = Properties {
        headers: Some(headers),
        ..Properties::default()
    };
    let mut bytes = BytesMut::new();
    put_publish(&mut bytes, 1, "", "q", false, &properties, b"1");
    bytes
}

#[test]
fn a_message_with_cc_does_not_keep_the_read_buffer() {
    let mut broker = Broker::new();
    let at = with_transaction(&mut broker);
    let mut input = with_cc(1);
    let len = input.len();
    input.extend_from_slice(b"rest");
    let rest = input.split_off(len).freeze();
    let core = &mut broker.clients[at].core;
    core.begin_turn(1);
    core.process_input(&mut input, len);
    drop(input);
    assert!(rest.is_unique());
    broker.call(at, 1, &Method::TxCommit {});
    assert_eq!(broker.stats("q").ready_count, 1);
}

#[test]
fn the_keys_of_cc_count_towards_the_size_of_a_transaction() {
    let mut broker = Broker::new();
    broker.limits.transaction_bytes_max = 1_000 * size_of::<String>();
    let at = with_transaction(&mut broker);
    broker.bytes(at, &with_cc(1_000));
    assert!(matches!(
        broker.clients[at].methods()[..],
        [Method::ChannelClose {
            reply_code: 406,
            ..
        }]
    ));
}

#[test]
fn closing_a_channel_requeues_messages_with_uncommitted_settlements() {
    let (mut broker, at) = with_settlement();
    broker.call(at, 1, &ack(1));
    assert_eq!(
        (
            broker.stats("q").ready_count,
            broker.stats("q").unacked_count
        ),
        (1, 0)
    );
}
