//! `cluster.sh drill`, and `warren-perf --check` behind it.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use warren_tests::client::{Event, Session, Tags};
use warren_tests::cluster::{Cluster, PATIENCE, await_some, send};
use warren_tests::program::{own, warren};
use warren_tests::script::{Scripted, script};

/// The number in a row of the account.
#[track_caller]
fn row(output: &str, name: &str) -> u64 {
    let number = |line: &str| {
        let word = line.strip_prefix(name)?.split_whitespace().next()?;
        word.replace(',', "").parse().ok()
    };
    let found = output.lines().find_map(number);
    found.unwrap_or_else(|| panic!("no row {name} in {output}"))
}

#[track_caller]
fn assert_good(cluster: &Scripted, output: &str) {
    assert!(row(output, "confirmed") > 0, "{output}");
    assert!(row(output, "delivered") >= row(output, "confirmed"), "{output}");
    for name in ["lost", "delivered twice without the flag", "out of order"] {
        assert_eq!(row(output, name), 0, "{output}");
    }
    let status = cluster.run(&["status"]);
    assert!(!status.contains(": down") && !status.contains("frozen"), "{status}");
    let queues = cluster.run(&["ctl", "-q", "list_queues", "name"]);
    assert!(!queues.contains("drill"), "{queues}");
}

#[test]
fn a_drill_loses_nothing_and_cleans_up_also_when_it_is_interrupted() {
    let cluster = Scripted::start(3);
    let output = cluster.run(&["drill", "1"]);
    assert!(
        output.contains("node 1 killed") && output.contains("reconnected"),
        "{output}"
    );
    assert_good(&cluster, &output);

    let mut drill = cluster.command(&script());
    let mut drill = drill
        .args(["drill", "3600"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    await_some("the second fault", 2 * PATIENCE, || {
        let pid = fs::read_to_string(cluster.directory.join("node2/pid")).unwrap_or_default();
        let status = fs::read_to_string(format!("/proc/{}/status", pid.trim())).unwrap_or_default();
        status
            .contains("State:\tT")
            .then_some(())
            .ok_or_else(|| format!("{:?}", drill.try_wait()))
    });
    assert!(send(drill.id(), "INT"));
    let ended = drill.wait_with_output().expect("it ends");
    let output = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success() && output.contains("node 2 frozen"), "{output}");
    assert_good(&cluster, &output);
}

#[test]
fn the_check_fails_when_a_message_is_lost() {
    let cluster = Cluster::start();
    let mut check = own(warren());
    check.args("perf --check --rate 200 --seconds 600 --stall 5 --fault nothing true true --uri".split(' '));
    check.arg(format!("amqp://{}", cluster.address(0)));
    let mut check = check.stdout(Stdio::piped()).spawn().expect("it runs");
    let mut lines = BufReader::new(check.stdout.take().expect("it is piped")).lines();
    assert!(lines.next().is_some(), "its clients work");

    // A consumer that the check does not know takes one message for good. The next one goes back to the queue.
    let mut thief = Session::open(&cluster.address(1), PATIENCE).expect("the cluster serves");
    thief.consume("perf-1", 1, PATIENCE).expect("the check has declared it");
    let Ok(Some(Event::Delivered(delivery))) = thief.next(PATIENCE) else {
        panic!("a second consumer gets a share of the messages")
    };
    let (tag, multiple) = (delivery.tag, false);
    thief.ack(Tags { tag, multiple }).expect("the node lives");
    thief.close(PATIENCE).expect("the node lives");

    assert!(send(check.id(), "TERM"));
    let output = lines.map_while(Result::ok).collect::<Vec<_>>().join("\n");
    assert_eq!(check.wait().expect("it ends").code(), Some(1), "{output}");
    assert_eq!(row(&output, "lost"), 1, "{output}");
    assert_eq!(row(&output, "delivered") + 1, row(&output, "confirmed"), "{output}");
    cluster.finish();
}
