//! What a cluster keeps since release 0.2.0, and the check that it is still there: message groups,
//! keys for de-duplication, a rate limit, a pause, a pending move, and a stream's names.
//!
//! The queues are in the default virtual host, and their names begin with a prefix.

use warren_tests::amqp::Client;
use warren_tests::amqp::shorthand::{ack, consume, drain, fill, until_ready, with};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::operator::ctl;
use warren_tests::sample::{GARBAGE_LEN, Origin, await_snapshots};
use warren_tests::stream::{self, client::put_store_offset, key};

const TEN_YEARS_MS: i64 = 315_360_000_000;
/// The queues that have state of their own. A stream is not among them.
const QUEUES: [&str; 5] = ["grouped", "remembering", "slow", "paused", "looping"];

/// The queues of one prefix, and a client of theirs. It holds the message whose move is pending.
pub(super) struct Additions {
    prefix: &'static str,
    client: Client,
}

impl Additions {
    pub(super) fn connect(cluster: &Cluster, node: usize, prefix: &'static str) -> Self {
        let mut client = cluster.login(node).connect();
        let channel = client.channel();
        client.confirm(channel);
        Self { prefix, client }
    }

    /// Whether an export of definitions has the queues.
    pub(super) fn are_in(&self, definitions: &str) -> bool {
        definitions.contains(&self.name("grouped"))
    }

    fn name(&self, queue: &str) -> String {
        format!("{}.{queue}", self.prefix)
    }

    /// Publishes a message with a header, and waits for its confirm.
    fn publish(&mut self, queue: &str, (header, value): (&str, &str), body: &[u8]) {
        let properties = Properties {
            headers: Some(Table::from([(header, value)])),
            ..Properties::persistent()
        };
        let queue = self.name(queue);
        self.client.publish(1, "", &queue, &properties, body);
        self.client.confirmed(1);
    }

    /// Declares the queues and gives them their state. Node 0 must serve the stream protocol.
    pub(super) fn fill(&mut self, cluster: &Cluster) {
        self.declare();

        self.publish("grouped", ("tenant", "a"), b"a1");
        self.publish("grouped", ("tenant", "a"), b"a2");
        self.publish("grouped", ("tenant", "b"), b"b1");

        self.publish("remembering", ("x-deduplication-header", "key"), b"first");
        let remembering = self.name("remembering");
        assert_eq!(drain(&mut self.client, 1, &remembering), ["first"]);

        self.publish("slow", ("tenant", "a"), b"limited");
        self.publish("paused", ("tenant", "a"), b"waiting");
        ctl(cluster, 0, &["pause_queue", &self.name("paused")]);

        self.publish("looping", ("tenant", "a"), b"poison");
        let (looping, parked) = (self.name("looping"), self.name("parked"));
        let (poison, _) = self.client.get(1, &looping, false).expect("it is ready");
        assert_eq!(poison.text(), "poison");
        let command = ["move_messages", &looping, "--all", "--to-queue", &parked];
        ctl(cluster, 0, &command);

        let tracked = self.name("tracked");
        let mut producer = stream::Client::connect(&cluster.stream_address(0));
        producer.declare_publisher("producer", &tracked);
        producer.publish(0..10);
        put_store_offset(&mut producer.out, "reader", &tracked, 5);
        assert_eq!(producer.query(key::QUERY_OFFSET, "reader", &tracked), 5);
    }

    fn declare(&mut self) {
        let remembers = Table::from([
            ("x-message-deduplication", true.into()),
            ("x-cache-ttl", Value::I64(TEN_YEARS_MS)),
        ]);
        let is_grouped = Table::from([("x-message-group-by", "header:tenant")]);
        let is_short = Table::from([
            ("x-max-length-bytes", 2_000),
            ("x-stream-max-segment-size-bytes", 1_000),
        ]);
        for (queue, kind, arguments) in [
            ("grouped", "quorum", is_grouped),
            ("remembering", "quorum", remembers),
            ("slow", "classic", Table::from([("x-delivery-rate", "1/h")])),
            ("paused", "quorum", Table::default()),
            ("looping", "quorum", Table::default()),
            ("parked", "quorum", Table::default()),
            ("tracked", "stream", is_short),
        ] {
            let declare = with(&self.name(queue), kind, arguments);
            self.client.call(1, &declare);
        }
    }

    /// Makes the queues' replicas take snapshots of their state.
    pub(super) fn compact(&mut self, cluster: &Cluster) {
        let garbage = vec![b' '; GARBAGE_LEN];
        for queue in QUEUES {
            self.publish(queue, ("garbage", "yes"), &garbage);
            let name = self.name(queue);
            let filter = "headers.garbage = 'yes'";
            ctl(cluster, 0, &["discard_messages", &name, "--where", filter]);
        }

        // Retention drops the garbage once newer segments exist.
        self.publish("tracked", ("garbage", "yes"), &garbage);
        let tracked = self.name("tracked");
        for _ in 0..6 {
            fill(&mut self.client, &tracked, &[&" ".repeat(1_000)]);
        }

        for queue in QUEUES.into_iter().chain(["tracked"]) {
            await_snapshots(cluster, "/", &self.name(queue));
        }
    }

    /// Takes the messages, and asserts that the queues treat them as they did.
    pub(super) fn check(&mut self, cluster: &Cluster, node: usize, origin: Origin) {
        self.check_message_groups();

        let slow = self.name("slow");
        let channel = self.client.channel();
        self.client.call(channel, &consume(&slow, ""));
        assert_eq!(self.client.delivery(channel).text(), "limited");

        let tracked = self.name("tracked");
        let names = ctl(cluster, node, &["list_stream_tracking", "-s", &tracked]);
        assert!(names.contains("offset\treader\t5"), "{names}");
        assert!(names.contains("writer\tproducer\t9"), "{names}");

        // A backup has no remembered keys, no pause and no pending move.
        if origin == Origin::Disk {
            self.check_remembered_key();
            self.check_pause(cluster, node);
            self.check_pending_move();
        }
    }

    fn check_message_groups(&mut self) {
        let grouped = self.name("grouped");
        let client = &mut self.client;
        let held = Vec::from_iter(std::iter::from_fn(|| client.get(1, &grouped, false)));
        let mut bodies = Vec::from_iter(held.iter().map(|(delivery, _)| delivery.text()));
        bodies.sort();
        assert_eq!(bodies, ["a1", "b1"]);

        for (delivery, _) in held {
            client.send(1, &ack(delivery.tag));
        }
        assert_eq!(drain(client, 1, &grouped), ["a2"]);
    }

    fn check_remembered_key(&mut self) {
        self.publish("remembering", ("x-deduplication-header", "key"), b"repeat");
        self.publish("remembering", ("x-deduplication-header", "other"), b"new");
        let remembering = self.name("remembering");
        assert_eq!(drain(&mut self.client, 1, &remembering), ["new"]);
    }

    fn check_pause(&mut self, cluster: &Cluster, node: usize) {
        let paused = self.name("paused");
        await_some("the queue is paused", PATIENCE, || {
            let row = cluster.queue(node, &paused)?;
            if row["state"] == "paused" {
                Ok(())
            } else {
                Err(row.to_string())
            }
        });
        ctl(cluster, node, &["resume_queue", &paused]);
        assert_eq!(drain(&mut self.client, 1, &paused), ["waiting"]);
    }

    /// The client that held the message is gone, so the move takes place.
    fn check_pending_move(&mut self) {
        let (looping, parked) = (self.name("looping"), self.name("parked"));
        until_ready(&mut self.client, 1, &parked, 1);
        assert_eq!(drain(&mut self.client, 1, &parked), ["poison"]);
        assert!(drain(&mut self.client, 1, &looping).is_empty());
    }
}
