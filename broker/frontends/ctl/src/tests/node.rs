//! Commands about one node: their requests and their output.

use serde_json::json;
use warren_api::{Cause, Failure};

use super::{asks, check, parse, shown, words};
use crate::{Exit, Next};

#[test]
fn lines_become_calls() {
    for (line, verb, fields) in [
        ("stop", "stop", json!({})),
        ("stop /run/rabbit.pid", "stop", json!({})),
        ("shutdown --no-wait", "stop", json!({})),
        ("stop_app", "stop_app", json!({})),
        ("start_app", "start_app", json!({})),
        ("reset", "reset", json!({"force": false})),
        ("force_reset", "reset", json!({"force": true})),
        ("force_boot", "force_boot", json!({})),
        ("environment", "environment", json!({})),
        ("report", "report", json!({})),
        (
            "set_log_level debug",
            "set_log_level",
            json!({"level": "debug"}),
        ),
        ("clear_password u", "clear_password", json!({"user": "u"})),
        (
            "set_vm_memory_high_watermark 0.4",
            "set_vm_memory_high_watermark",
            json!({"thousandths": 400}),
        ),
        (
            "set_vm_memory_high_watermark 0.0000001",
            "set_vm_memory_high_watermark",
            json!({"thousandths": 0}),
        ),
        (
            "set_vm_memory_high_watermark absolute 2GB",
            "set_vm_memory_high_watermark",
            json!({"bytes": 2_000_000_000}),
        ),
        (
            "set_disk_free_limit 50MB",
            "set_disk_free_limit",
            json!({"bytes": 50_000_000}),
        ),
        (
            "set_disk_free_limit -1",
            "set_disk_free_limit",
            json!({"bytes": 0}),
        ),
        (
            "set_disk_free_limit mem_relative 1.5",
            "set_disk_free_limit",
            json!({"thousandths": 1_500}),
        ),
        ("suspend_listeners", "suspend_listeners", json!({})),
        ("resume_listeners", "resume_listeners", json!({})),
        ("trace_on -p v", "trace_on", json!({"vhost": "v"})),
        ("trace_off", "trace_off", json!({"vhost": "/"})),
        (
            "list_unresponsive_queues --local --queue-timeout 100",
            "list_unresponsive_queues",
            json!({"vhost": "/", "queue_timeout": 100, "local": true}),
        ),
        (
            "set_cluster_name prod-mq",
            "set_cluster_name",
            json!({"name": "prod-mq"}),
        ),
        (
            "list_queues --online",
            "list_queues",
            json!({"columns": ["name", "messages"], "online": true}),
        ),
        (
            "list_queues --offline name",
            "list_queues",
            json!({"columns": ["name"], "offline": true}),
        ),
        (
            "list_queues --local name",
            "list_queues",
            json!({"columns": ["name"], "local": true}),
        ),
        (
            "list_queues --online --offline name",
            "list_queues",
            json!({"online": true, "offline": true, "local": false}),
        ),
    ] {
        asks(&words(line), verb, &fields);
    }
}

#[test]
fn invalid_values_differ_from_usage_errors() {
    for (line, status, text) in [
        (
            &["set_vm_memory_high_watermark", "bogus"][..],
            65,
            "Bad argument.",
        ),
        (
            &["set_vm_memory_high_watermark", "40%"],
            65,
            "Bad argument.",
        ),
        (
            &["set_vm_memory_high_watermark", "1.5"],
            65,
            "The threshold should be a fraction between 0.0 and 1.0",
        ),
        (
            &["set_vm_memory_high_watermark", "-1"],
            65,
            "The threshold should be a fraction between 0.0 and 1.0",
        ),
        (
            &["set_vm_memory_high_watermark", "absolute", "bogus"],
            65,
            "Bad argument.",
        ),
        (
            &["set_vm_memory_high_watermark", "absolute"],
            64,
            "not enough arguments.",
        ),
        (
            &["set_vm_memory_high_watermark", "relative", "0.5"],
            64,
            "too many arguments.",
        ),
        (&["set_vm_memory_high_watermark"], 64, ""),
        (&["set_disk_free_limit", "bogus"], 65, "Bad argument."),
        (
            &["set_disk_free_limit", "mem_relative"],
            64,
            "not enough arguments.",
        ),
        (
            &["set_disk_free_limit", "mem_relative", "x"],
            65,
            "Bad argument.",
        ),
        (&["set_disk_free_limit"], 64, ""),
        (&["set_log_level"], 64, ""),
        (&["set_cluster_name"], 64, ""),
        (
            &["list_queues", "name", "bogus"],
            64,
            "Info key(s) bogus are not supported",
        ),
        (
            &["list_feature_flags", "bogus"],
            64,
            "Info key(s) bogus are not supported",
        ),
    ] {
        let Err(exit) = parse(line, &[]) else {
            panic!("{line:?} was taken")
        };
        assert_eq!(exit.status, status, "{line:?}: {}", exit.text);
        assert!(exit.text.contains(text), "{line:?}: {}", exit.text);
    }
}

#[test]
fn banners_and_results_are_rabbitmqctls() {
    let none = json!([]);
    for (line, expected) in [
        (
            &["stop_app", "-n", "a"][..],
            "Stopping rabbit application on node a ...\n",
        ),
        (&["start_app", "-n", "a"], "Starting node a ...\n"),
        (&["reset", "-n", "a"], "Resetting node a ...\n"),
        (
            &["set_vm_memory_high_watermark", "0.4", "-n", "a"],
            "Setting memory threshold on a to 0.4 ...\n",
        ),
        (
            &["set_disk_free_limit", "mem_relative", "1.5", "-n", "a"],
            "Setting disk free limit on a to 1.5 times the total RAM ...\n",
        ),
        (
            &["set_log_level", "debug"],
            "Setting log level to \"debug\" ...\n",
        ),
        (
            &["set_cluster_name", "prod-mq"],
            "Setting cluster name to prod-mq ...\n",
        ),
        (
            &["clear_password", "anna"],
            "Clearing password for user \"anna\" ...\n",
        ),
        (
            &["trace_on"],
            "Starting tracing for vhost \"/\" ...\nTrace enabled for vhost /\n",
        ),
        (
            &["trace_off", "-p", "v"],
            "Stopping tracing for vhost \"v\" ...\nTrace disabled for vhost v\n",
        ),
        (
            &["list_unresponsive_queues"],
            "Listing unresponsive queues for vhost / ...\n",
        ),
    ] {
        let line: Vec<&str> = ["-c", "file.toml"].iter().chain(line).copied().collect();
        check(&line, &none, expected);
    }
}

#[test]
fn a_cluster_is_joined_by_any_name_of_its_node() {
    for (existing, address) in [
        ("b", "10.0.0.2:7101"),
        ("10.0.0.9:7101", "10.0.0.9:7101"),
        ("x=10.0.0.9:7101", "10.0.0.9:7101"),
        // As in RabbitMQ, a node's name contains its host. The port is assumed to be the same as
        // this node's.
        ("rabbit@mq9", "mq9:7109"),
    ] {
        let line = ["-c", "file.toml", "join_cluster", existing];
        let mut invocation = parse(&line, &[]).expect("the line means something");
        assert!(invocation.is_order() && invocation.joins().is_some());
        assert_eq!(invocation.node, address, "{existing}");
        assert_eq!(invocation.own, "127.0.0.1:7109");
        // The node's process is running, so it performs the join itself.
        invocation.set_node("127.0.0.1:7109");
        assert!(invocation.is_order() && invocation.joins().is_none());
        assert_eq!(invocation.node, "127.0.0.1:7109");
        assert_eq!(invocation.call().name, "join_cluster");
        assert_eq!(invocation.sent("address"), address);
    }
}

#[test]
fn the_tool_waits_until_a_stopping_process_has_exited() {
    let process = json!({"node": "a", "pid": 7, "started": 4_711});
    let next = |line: &[&str]| {
        let invocation = parse(line, &[]).expect("the line means something");
        (
            invocation.judge_json(Ok(vec![process.clone()])),
            invocation.banner(),
        )
    };
    let (Next::AwaitEnd(ending, exit), banner) = next(&["shutdown"]) else {
        panic!("it ends without waiting")
    };
    assert_eq!((ending.pid, ending.started), (7, 4_711));
    assert_eq!(
        exit.text,
        "RabbitMQ node a running at PID 7 successfully shut down\n"
    );
    assert_eq!(banner.as_deref(), Some("Shutting down node warren ...\n"));
    let (Next::AwaitEnd(_, exit), banner) = next(&["stop"]) else {
        panic!("it ends without waiting")
    };
    assert_eq!((exit.status, exit.text.as_str()), (0, ""));
    assert_eq!(
        banner.as_deref(),
        Some("Stopping and halting node warren ...\n")
    );
    assert!(matches!(
        next(&["shutdown", "--no-wait"]).0,
        Next::Exit(Exit { status: 0, .. })
    ));

    let away = |line: &[&str]| {
        let invocation = parse(line, &[]).expect("the line means something");
        match invocation.judge_json(Err(Failure::new(Cause::Unreachable, "nobody is there"))) {
            Next::Exit(exit) => exit,
            other => panic!("{line:?}: {other:?}"),
        }
    };
    assert_eq!(away(&["stop"]).status, 69);
    assert_eq!(away(&["shutdown"]).status, 69);
    let exit = away(&["stop", "--idempotent"]);
    assert_eq!(
        (exit.status, exit.text.as_str()),
        (0, "Node warren is no longer running\n")
    );
}

#[test]
fn settings_are_found_line_by_line_and_as_json() {
    let row = json!([{"rabbit": {"consumer_timeout": 1_800_000, "default_user": "guest", "heartbeat": 60,
                                 "loopback_users": ["a\"b"], "vhost_max": "infinity"},
                      "warren": {"definitions_path": null}}]);
    check(
        &["environment"],
        &row,
        "Application environment ...\n\
         [{rabbit,\n     [{consumer_timeout,1800000},\n      {default_user,<<\"guest\">>},\n      {heartbeat,60},\n      \
         {loopback_users,[<<\"a\\\"b\">>]},\n      {vhost_max,infinity}]},\n \
         {warren,\n     [{definitions_path,undefined}]}]\n",
    );
    let text = shown(&["environment", "--formatter", "json"], &row);
    assert_eq!(text, format!("{}\n", row[0]));
}

#[test]
fn a_report_has_everything_under_headings() {
    let parts = json!([
        {"status": {"node": "a", "pid": 7}},
        {"cluster_status": {"node": "a", "cluster_name": "blue", "cluster_tags": {"env": "prod", "n": 5}}},
        {"environment": {"rabbit": {"heartbeat": 60}}},
        {"listing": {"title": "Listing users ...", "columns": ["user", "tags"]}},
        {"row": {"user": "guest", "tags": ["administrator"]}},
        {"listing": {"title": "Listing queues for vhost / ...", "columns": ["name"]}},
        {"listing": {"title": "Listing queues for vhost v ...", "columns": ["name"]}},
        {"row": {"name": "q"}},
    ]);
    let text = shown(&["-q", "report"], &parts);
    assert!(
        text.starts_with("Status of node a ...\nRuntime\n\nOS PID: 7\n"),
        "{text}"
    );
    assert!(
        text.contains("\n\nCluster status of node a ...\nBasics\n\nCluster name: blue\n"),
        "{text}"
    );
    assert!(
        text.contains("\nCluster Tags\n\nenv: prod\nn: 5\n"),
        "{text}"
    );
    assert!(text.contains("{heartbeat,60}"), "{text}");
    let end = "\nListing users ...\nuser\ttags\nguest\t[administrator]\n\nListing queues for vhost / ...\n\n\
        Listing queues for vhost v ...\nname\nq\n\n";
    assert!(text.ends_with(end), "{text}");
}
