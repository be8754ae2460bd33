//! A disk that does not answer reads holds up only those who need its messages.

use std::fs;
use std::path::Path;
use std::process::Command;

use warren_tests::amqp::method::BasicConsume;
use warren_tests::amqp::shorthand::{consume, drain, prefetch, quorum, until_ready, with};
use warren_tests::amqp::wire::{Properties, Table};
use warren_tests::cluster::Cluster;

/// So many bodies of this size cause a snapshot, so a restarted replica does not read the first ones again.
const COUNT: u32 = 30;
const SIZE: usize = 200_000;

fn body(number: u32) -> String {
    format!("{number:04}").repeat(SIZE / 4)
}

#[test]
fn the_only_worker_goes_on_while_a_backlog_a_stream_and_dead_letters_wait_for_the_disk() {
    let mut cluster = Cluster::prepare(&[("WARREN_RUNTIME_WORKERS", "1")]);
    let [library, switch] = ["slow_disk.so", "slow"].map(|name| cluster.path(0).join(name).display().to_string());
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("bench/slow_disk.c");
    let status = Command::new("cc").args(["-shared", "-fPIC", "-o", &library]).arg(source).arg("-ldl").status();
    assert!(status.as_ref().is_ok_and(|status| status.success()), "{status:?}");
    let connect = |cluster: &Cluster| {
        let mut client = cluster.login(0).connect();
        let channel = client.channel();
        client.confirm(channel);
        client
    };
    cluster.start_single();
    let mut client = connect(&cluster);
    let mut limited = Table::from([("x-dead-letter-exchange", ""), ("x-dead-letter-routing-key", "dead")]);
    limited.0.extend(Table::from([("x-max-length", COUNT as i32)]).0);
    for queue in
        [quorum("dead"), quorum("jobs"), with("log", "stream", Table::default()), with("full", "quorum", limited)]
    {
        client.call(1, &queue);
    }
    let publish = |client: &mut warren_tests::amqp::Client, number| {
        for queue in ["jobs", "log", "full"] {
            client.publish(1, "", queue, &Properties::persistent(), body(number).as_bytes());
        }
        client.confirmed(1);
    };
    (0..COUNT).for_each(|number| publish(&mut client, number));
    drop(client);
    cluster.stop_all();
    cluster.spawn_with(0, &[("LD_PRELOAD", &library), ("READ_MS", "3600000"), ("SLOW_READS_WHILE", &switch)]);
    cluster.await_healthy();
    let (mut client, mut worker, mut reader) = (connect(&cluster), connect(&cluster), connect(&cluster));
    // This shows that all replicas have applied their logs.
    publish(&mut client, COUNT);
    until_ready(&mut client, 1, "dead", 1);

    fs::write(&switch, "").expect("the node's directory can be written");
    worker.call(1, &consume("jobs", ""));
    reader.call(1, &prefetch(100));
    reader.call(1, &BasicConsume { arguments: Table::from([("x-stream-offset", "first")]), ..consume("log", "") });
    (COUNT + 1..2 * COUNT).for_each(|number| publish(&mut client, number));
    fs::remove_file(&switch).expect("it was written");

    for number in 0..2 * COUNT {
        assert!(worker.delivery(1).text() == body(number) && reader.delivery(1).text() == body(number), "{number}");
    }
    until_ready(&mut client, 1, "dead", COUNT);
    assert!(drain(&mut client, 1, "dead").into_iter().eq((0..COUNT).map(body)));
    drop((client, worker, reader));
    cluster.finish();
}
