//! `cluster.sh drill`, and `warren-perf --check` behind it.

use std::fs;
use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Command, Stdio};

use warren_tests::amqp::fallible::{Connection, Event, Tags};
use warren_tests::cluster::{Cluster, PATIENCE, await_some, send};
use warren_tests::program::{own, warren};
use warren_tests::script::{Scripted, script};

/// A load generator that runs until it gets a signal. It is killed if the test fails first.
pub(crate) struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().expect("it runs");
        let lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        Self { child, lines }
    }

    /// The next line of the output; empty at its end.
    pub(crate) fn next_line(&mut self) -> String {
        self.lines.next().and_then(Result::ok).unwrap_or_default()
    }

    /// Sends the signal, and returns the exit status and the rest of the output.
    pub(crate) fn end(mut self, signal: &str) -> (Option<i32>, String) {
        assert!(send(self.child.id(), signal));
        let lines: Vec<String> = self.lines.by_ref().map_while(Result::ok).collect();
        (self.child.wait().expect("it ends").code(), lines.join("\n"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // `kill` and `wait` fail only for a process that has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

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
pub(crate) fn assert_good(cluster: &Scripted, output: &str) {
    assert!(row(output, "confirmed") > 0, "{output}");
    assert!(
        row(output, "delivered") >= row(output, "confirmed"),
        "{output}"
    );
    for name in ["lost", "delivered twice without the flag", "out of order"] {
        assert_eq!(row(output, name), 0, "{output}");
    }
    let status = cluster.run(&["status"]);
    assert!(
        !status.contains(": down") && !status.contains("frozen"),
        "{status}"
    );
    let queues = cluster.run(&["ctl", "-q", "list_queues", "name"]);
    assert!(!queues.contains("drill"), "{queues}");
}

#[test]
fn a_drill_loses_nothing_and_cleans_up_also_when_it_is_interrupted() {
    let cluster = Scripted::start(3);
    for protocol in ["amqp", "amqp10", "groups"] {
        let output = cluster.run(&["drill", "1", protocol]);
        assert!(
            output.contains("node 1 killed") && output.contains("reconnected"),
            "{output}"
        );
        assert_good(&cluster, &output);
    }

    let drill = Running::start(cluster.command(&script()).args(["drill", "3600"]));
    await_some("the second fault", 2 * PATIENCE, || {
        let pid = fs::read_to_string(cluster.directory.join("node2/pid")).unwrap_or_default();
        let status = fs::read_to_string(format!("/proc/{}/status", pid.trim())).unwrap_or_default();
        status.contains("State:\tT").then_some(()).ok_or(status)
    });
    let (status, output) = drill.end("INT");
    assert!(
        status == Some(0) && output.contains("node 2 frozen"),
        "{output}"
    );
    assert_good(&cluster, &output);
}

#[test]
fn a_lone_node_grows_to_six_in_three_zones_and_loses_nothing_with_a_zone_or_a_replaced_node() {
    let cluster = Scripted::prepare(1);
    let run = |arguments: &[&str]| {
        let mut command = cluster.command(&script());
        command
            .env("WARREN_ZONES", "3")
            .env("WARREN_DRILL_RATE", "300");
        command
            .env("WARREN_CLUSTER_RECONCILE_DELAY_MS", "0")
            .args(arguments)
            .stdout(Stdio::piped())
            .output()
            .expect("it runs")
    };
    assert!(run(&["up"]).status.success());
    let drill = run(&["drill", "growth"]);
    let [output, errors] =
        [&drill.stdout, &drill.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(
        drill.status.success() && output.contains("zone3 killed"),
        "{output}{errors}"
    );
    assert!(
        row(&output, "confirmed") > 0 && row(&output, "lost") == 0,
        "{output}"
    );
}

#[test]
fn the_check_fails_when_a_message_is_lost() {
    let cluster = Cluster::start();
    let mut check = Running::start(
        own(warren())
            .args(
                "perf --check --rate 200 --seconds 600 --stall 10 --fault nothing true true --uri"
                    .split(' '),
            )
            .arg(format!("amqp://{}", cluster.address(0))),
    );
    assert!(!check.next_line().is_empty(), "its clients work");

    // A consumer that the check does not know takes one message for good. The next one goes back to
    // the queue.
    let mut thief = Connection::open(&cluster.address(1), PATIENCE).expect("the cluster serves");
    thief
        .consume("perf-1", 1, PATIENCE)
        .expect("the check has declared it");
    let Ok(Some(Event::Delivered(delivery))) = thief.next(PATIENCE) else {
        panic!("a second consumer gets a share of the messages")
    };
    let tag = delivery.tag;
    let multiple = false;
    thief.ack(Tags { tag, multiple }).expect("the node lives");
    thief.close(PATIENCE).expect("the node lives");

    let (status, output) = check.end("TERM");
    assert_eq!((status, row(&output, "lost")), (Some(1), 1), "{output}");
    cluster.finish();
}
