//! What `ping`, `report` and `stream_status` tell an operator.

use warren_tests::amqp10::Client;
use warren_tests::cluster::{Cluster, PATIENCE, await_some};

#[test]
fn a_node_that_waits_to_join_answers_ping_and_logs_what_to_do() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    cluster.prepare_new(1);
    cluster.configure(1, "cluster", "join = true");
    for is_last in [false, true] {
        cluster.spawn(1);
        await_some("the node answers", PATIENCE, || cluster.ctl(1, &["ping"]));
        assert!(is_last || cluster.stop(1).success());
    }
    for command in ["status", "check_running"] {
        let error = cluster
            .ctl(1, &[command])
            .expect_err("the node does not serve");
        assert!(error.contains("waiting to join"), "{error}");
    }
    await_some("the advice", PATIENCE, || {
        cluster
            .log(1)
            .find("remove cluster.join")
            .ok_or_else(String::new)
    });
    cluster.start_node(0);
    cluster.await_ready(1);
    cluster.has_members(&[0, 1]);
    cluster.finish();
}

#[test]
fn a_report_has_no_passwords() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    let ctl = |arguments: &[&str]| cluster.ctl(0, arguments).expect("it is legal");
    let upstream =
        r#"{"uri":["amqp://fern:hunter2@one.invalid","amqp://two.invalid?password=hunter2"]}"#;
    ctl(&["set_parameter", "federation-upstream", "far", upstream]);
    ctl(&[
        "set_global_parameter",
        "hook",
        r#""https:\/\/fern:hunter2@three.invalid""#,
    ]);
    let report = ctl(&["report"]);
    assert_eq!(
        (report.matches(".invalid").count(), report.find("hunter2")),
        (3, None),
        "{report}"
    );
    cluster.finish();
}

#[test]
fn stream_status_has_offsets_and_readers() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    let declare = [
        "declare_queue",
        "audit",
        "--user",
        "guest",
        "--arguments",
        r#"{"x-queue-type":"stream"}"#,
    ];
    cluster.ctl(0, &declare).expect("it is legal");
    let shows = |expected: [i64; 4]| {
        await_some("the stream's numbers", PATIENCE, || {
            let row = cluster.rows(0, &["stream_status", "audit"])?.remove(0);
            let shown = ["first_offset", "offset", "committed_offset", "readers"]
                .map(|name| row[name].as_i64());
            (shown == expected.map(Some))
                .then_some(())
                .ok_or_else(|| row.to_string())
        });
    };
    shows([0, -1, -1, 0]);
    let mut client = Client::connect(&cluster.login(0));
    client.fill("/queues/audit", &["a", "b", "c"]);
    client.receiver("/queues/audit");
    shows([0, 2, 2, 1]);
    drop(client);
    cluster.finish();
}
