//! Output and exit statuses that scripts rely on: health checks, results with `-q`, plugins,
//! missing passwords, node names.

use serde_json::{Value, json};
use warren_api::{Cause, Failure, MemberRow};

use super::{check, parse, shown, texts};
use crate::{Exit, Next};

/// Command lines that need no call to a node.
#[test]
fn commands_without_a_call() {
    let cases: [(&[&str], &str); 8] = [
        (&["version"], "4.3.6\n"),
        (
            &["--version"],
            concat!("warrenctl ", env!("CARGO_PKG_VERSION"), "\n"),
        ),
        (&["-q", "version"], "4.3.6\n"),
        (
            &["--dry-run", "delete_user", "u"],
            "Deleting user \"u\" ...\n",
        ),
        (&["-q", "--dry-run", "delete_user", "u"], ""),
        (&["list_deprecated_features", "--used"], ""),
        (&["autocomplete", "list_queues"], "list_queues\n"),
        (
            &["list_deprecated_features", "--used", "--formatter", "json"],
            "[\n]\n",
        ),
    ];
    for (line, expected) in cases {
        let exit = parse(line, &[]).expect_err("no call is made");
        assert_eq!((exit.status, exit.text.as_str()), (0, expected), "{line:?}");
    }
}

fn listener(protocol: &str, port: u16) -> Value {
    json!({"node": "a", "protocol": protocol, "interface": "::", "port": port, "purpose": "P"})
}

#[test]
fn health_checks() {
    let well = json!({"missing_nodes": 0, "node": "a", "is_running": true, "rabbitmq_version": "4.3.6", "memory_used": 2_000_000_000_u64,
                      "memory_parts": [{"name": "connection_readers", "bytes": 5_000_000, "budget": 128_000_000},
                                       {"name": "other_system", "bytes": 1_995_000_000}],
                      "listeners": [listener("clustering", 7_101), listener("amqp", 5_672)]});
    let stopped = json!({"node": "a"});
    let booting = json!({"node": "a", "is_booting": true});
    let ill = json!({"node": "a", "is_running": true, "missing_nodes": 1,
                     "alarms": ["Memory alarm on node b", "Free disk space alarm on node a"]});
    let full = json!({"node": "a", "is_running": true, "alarms": ["Memory alarm on node b"]});
    let runs = "RabbitMQ on node a is fully booted and running";
    let down =
        "RabbitMQ on node a is not running or has not fully booted yet (check with is_booting)";
    let no_alarms = "Node a reported no alarms, local or clusterwide";
    let cases: [(&Value, &str, u8, &str); 34] = [
        (&well, "check_running", 0, runs),
        (&stopped, "check_running", 69, down),
        (&booting, "check_running", 69, down),
        (&well, "is_running", 0, runs),
        (&stopped, "is_running", 0, down),
        (&booting, "is_booting", 0, "RabbitMQ on node a is booting"),
        (
            &stopped,
            "check_alarms",
            64,
            "Error: this command requires the 'rabbit' app to be running on the target node. Start \
             it with 'rabbitmqctl start_app'.\n\
             If it has been started, it may wait for its cluster: see 'cluster_status'.",
        ),
        (
            &well,
            "check_local_alarms",
            0,
            "Node a reported no local alarms",
        ),
        (
            &full,
            "check_local_alarms",
            0,
            "Node a reported no local alarms",
        ),
        (
            &ill,
            "check_local_alarms",
            69,
            "Free disk space alarm on node a",
        ),
        (&well, "check_alarms", 0, no_alarms),
        (&full, "check_alarms", 69, "Memory alarm on node b"),
        (&well, "alarms", 0, no_alarms),
        (&full, "alarms", 0, "Memory alarm on node b"),
        (
            &well,
            "check_port_listener 5672",
            0,
            "A listener for port 5672 is running on node a.",
        ),
        (
            &well,
            "check_port_listener 1",
            69,
            "No listener for port 1 is active on node a. Found listeners that use the following \
             ports: 5672, 7101",
        ),
        (
            &well,
            "check_protocol_listener amqp",
            0,
            "A listener for protocol amqp is running on node a.",
        ),
        (
            &well,
            "check_protocol_listener AMQP091",
            0,
            "A listener for protocol amqp is running on node a.",
        ),
        (
            &well,
            "check_protocol_listener mqtt",
            69,
            "No listener for protocol mqtt is active on node a. Found listeners for the following \
             protocols: amqp, clustering",
        ),
        (
            &well,
            "check_port_connectivity",
            0,
            "Successfully connected to ports 5672, 7101 on node a (using node hostname resolution)",
        ),
        (
            &well,
            "check_virtual_hosts",
            0,
            "Node a reported all vhosts as running",
        ),
        (
            &well,
            "listeners",
            0,
            "Interface: ::, port: 7101, protocol: clustering, purpose: P\n\
             Interface: ::, port: 5672, protocol: amqp, purpose: P",
        ),
        (&well, "server_version", 0, "4.3.6"),
        (
            &well,
            "memory_breakdown --unit mb",
            0,
            "connection_readers: 5.0000 mb (0.25%), budget 128.0000 mb\n\
             other_system: 1995.0000 mb (99.75%)",
        ),
        (&well, "node_health_check", 0, "Health check passed"),
        (&well, "check_if_node_is_mirror_sync_critical", 0, "ok"),
        (
            &well,
            "has_reached_target_cluster_size",
            0,
            "Target cluster size has been reached on node a",
        ),
        (
            &ill,
            "has_reached_target_cluster_size",
            69,
            "The cluster of a waits for 1 more node(s) to join",
        ),
        (
            &well,
            "check_running --formatter json",
            0,
            "{\"message\":\"RabbitMQ on node a is fully booted and running\"}",
        ),
        (
            &well,
            "check_alarms --formatter json",
            0,
            "{\"result\":\"ok\"}",
        ),
        (
            &well,
            "check_port_listener 5672 --formatter json",
            0,
            "{\"result\":\"ok\",\"node\":\"a\",\"port\":\"5672\"}",
        ),
        (
            &well,
            "memory_breakdown --unit Megabytes",
            0,
            "connection_readers: 5.0000 mb (0.25%), budget 128.0000 mb\n\
             other_system: 1995.0000 mb (99.75%)",
        ),
        (
            &well,
            "check_if_any_deprecated_features_are_used --formatter json",
            0,
            "{\"result\":\"ok\",\"message\":\"Cluster reported no deprecated features in use\"}",
        ),
        (
            &well,
            "alarms --formatter json",
            0,
            "{\"result\":\"ok\",\"node\":\"a\",\"alarms\":[]}",
        ),
    ];
    for (row, line, status, expected) in cases {
        for quiet in ["-q", "-s"] {
            let words: Vec<&str> = std::iter::once(quiet).chain(line.split(' ')).collect();
            let invocation = parse(&words, &[]).expect("the line means something");
            assert_eq!(invocation.banner(), None, "{line}");
            let Next::Exit(exit) = invocation.judge_json(Ok(vec![row.clone()])) else {
                panic!("{line} waits")
            };
            let text = exit
                .text
                .trim_start_matches("Error:\n")
                .trim_end_matches('\n');
            assert_eq!((exit.status, text), (status, expected), "{line}");
        }
    }
}

#[test]
fn connectivity_is_checked_at_the_listeners_addresses() {
    let listeners = [listener("clustering", 7_101), listener("amqp", 5_672)];
    let row = texts(&[json!({"node": "a", "listeners": listeners})]);
    for (line, expected) in [
        (
            &["check_port_connectivity"][..],
            ["127.0.0.1:7101", "127.0.0.1:5672"],
        ),
        (
            &["-n", "mq2:7101", "check_port_connectivity"],
            ["mq2:7101", "mq2:5672"],
        ),
        (
            &["check_port_connectivity", "--address", "::1"],
            ["[::1]:7101", "[::1]:5672"],
        ),
    ] {
        let invocation = parse(line, &[]).expect("legal");
        let node = invocation.node.clone();
        assert_eq!(
            invocation.ports_to_connect(&row, &node),
            expected,
            "{line:?}"
        );
        let exit = invocation.ports_failed(&row, &expected.map(str::to_owned));
        assert_eq!(exit.status, 69);
        assert!(exit.text.contains(expected[1]), "{}", exit.text);
    }
    assert!(
        parse(&["status"], &[])
            .expect("legal")
            .ports_to_connect(&row, "a:1")
            .is_empty()
    );
}

/// `-q` and `-s` suppress banners and hints, but no results.
#[test]
fn results_are_printed_with_quiet_options() {
    let limits = json!([{"vhost": "v", "limits": "{\"max-queues\":5}"}]);
    let none = json!([{"vhost": "v", "limits": ""}]);
    let policy = json!([{"vhost": "v", "name": "p", "pattern": "^q", "apply-to": "all",
                         "definition": "{\"max-length\":5}", "priority": 0}]);
    let cases: [(&[&str], &Value, &str); 11] = [
        (&["ping"], &json!([]), "Ping succeeded\n"),
        (&["authenticate_user", "u", "p"], &json!([]), "Success\n"),
        (
            &["delete_queue", "q"],
            &json!([{"messages": 2}]),
            "Queue was successfully deleted with 2 ready messages\n",
        ),
        (&["add_user", "u", "p"], &json!([]), ""),
        (
            &["list_vhost_limits", "-p", "v"],
            &limits,
            "{\"max-queues\":5}\n",
        ),
        (&["list_vhost_limits", "-p", "v"], &none, "\n"),
        (
            &["list_user_limits", "--user", "u"],
            &json!([{"user": "u", "limits": "{\"max-queues\":5}"}]),
            "{\"max-queues\":5}\n",
        ),
        (
            &["list_global_parameters", "--no-table-headers"],
            &json!([{"name": "house", "value": "\"north\""}]),
            "house\t\"north\"\n",
        ),
        (
            &["list_policies", "--no-table-headers"],
            &policy,
            "v\tp\t^q\tall\t{\"max-length\":5}\t0\n",
        ),
        (
            &["log_tail", "-N", "2"],
            &json!(["one", "two"]),
            "one\ntwo\n",
        ),
        (
            &["list_users", "--formatter", "erlang"],
            &json!([{"user": "u", "tags": ["a"]}]),
            "[[{user,<<\"u\">>},{tags,[a]}]]\n",
        ),
    ];
    for (line, rows, expected) in cases {
        for quiet in ["-q", "-s"] {
            let line: Vec<&str> = std::iter::once(quiet).chain(line.iter().copied()).collect();
            check(&line, rows, expected);
        }
    }
}

/// Runs a plugin command with `file` as the content of `enabled_plugins`. Returns its result and
/// the new content.
fn plugins(line: &[&str], file: Option<&str>) -> (Exit, Option<String>) {
    let mut invocation = parse(line, &[]).expect("the line means something");
    let place = invocation.plugins_file().and_then(|file| file.to_str());
    assert_eq!(place, Some("/etc/warren/enabled_plugins"));
    if let Some(noted) = invocation.set_plugins(file) {
        return (noted.exit, noted.file);
    }
    match invocation.judge_json(Ok(vec![json!({"node": "a", "is_running": true})])) {
        Next::Exit(exit) => (exit, None),
        other => panic!("{line:?} ends with {other:?}"),
    }
}

/// A test case: the plugin command, the content of `enabled_plugins` before it, the expected exit
/// status, a part of the expected output, and the expected new content of the file.
type PluginCase<'a> = (&'a str, Option<&'a str>, u8, &'a str, Option<&'a str>);

#[test]
fn plugins_are_built_in_or_explicitly_enabled() {
    let management = Some("% made by hand\n[rabbitmq_management].\n");
    let mqtt = Some("[rabbitmq_mqtt].");
    let cases: [PluginCase<'_>; 18] = [
        ("enable rabbitmq_management", None, 0, "unchanged", None),
        (
            "enable --offline rabbitmq_management",
            None,
            0,
            "unchanged",
            None,
        ),
        (
            "enable rabbitmq_tracing",
            management,
            0,
            "WARNING - plugins currently enabled but missing: rabbitmq_tracing\n",
            Some("[rabbitmq_management,rabbitmq_tracing].\n"),
        ),
        (
            "enable rabbitmq_mqtt",
            management,
            0,
            "the event exchange start or stop",
            Some("[rabbitmq_management,rabbitmq_mqtt].\n"),
        ),
        (
            "is_enabled rabbitmq_mqtt",
            Some("[rabbitmq_web_mqtt]."),
            0,
            "is enabled",
            None,
        ),
        ("is_enabled rabbitmq_mqtt", None, 69, "is not enabled", None),
        (
            "disable rabbitmq_management",
            management,
            0,
            "Built in, and there all the same: rabbitmq_management\n",
            Some("[].\n"),
        ),
        ("disable nosuch", management, 0, "unchanged", None),
        (
            "set rabbitmq_tracing",
            management,
            0,
            "rabbitmq_tracing",
            Some("[rabbitmq_tracing].\n"),
        ),
        (
            "list -q -E -m",
            management,
            0,
            "rabbitmq_management\n",
            None,
        ),
        ("list -q -E -m mqtt", mqtt, 0, "rabbitmq_mqtt\n", None),
        (
            "list delayed",
            None,
            0,
            "[E*] rabbitmq_delayed_message_exchange 4.3.6\n",
            None,
        ),
        ("list delayed", management, 0, "[e*] rabbitmq_delayed", None),
        (
            "list rabbitmq_management_agent",
            None,
            0,
            "[e*] rabbitmq_management_agent",
            None,
        ),
        ("list mqtt", mqtt, 0, "[E*] rabbitmq_mqtt 4.3.6\n", None),
        (
            "-q is_enabled rabbitmq_management",
            management,
            0,
            "Plugin rabbitmq_management is enabled on node a\n",
            None,
        ),
        (
            "is_enabled --offline rabbitmq_management",
            None,
            0,
            "is enabled\n",
            None,
        ),
        (
            "is_enabled rabbitmq_management rabbitmq_web_mqtt",
            mqtt,
            69,
            "Plugin rabbitmq_web_mqtt is not enabled on node a. ",
            None,
        ),
    ];
    for (line, file, status, text, written) in cases {
        let words: Vec<&str> = line.split(' ').collect();
        let (exit, next) = plugins(&words, file);
        assert_eq!(
            (exit.status, next.as_deref()),
            (status, written),
            "{line}: {}",
            exit.text
        );
        assert!(exit.text.contains(text), "{line}: {}", exit.text);
    }
    let list = parse(&["list", "-E"], &[]).expect("legal");
    match list.judge_json(Err(Failure::new(Cause::Unreachable, "Connection refused"))) {
        Next::Exit(Exit { status: 0, text }) => {
            assert!(text.contains("failed to contact warren"), "{text}")
        }
        other => panic!("{other:?}"),
    }
}

/// An unset variable in a script leaves out the argument, and standard input is usually empty.
#[test]
fn a_missing_password_is_an_error() {
    for (line, status) in [
        (&["change_password", "u"][..], 70),
        (&["add_user", "u"], 65),
        (&["authenticate_user", "u"], 70),
        (&["hash_password"], 70),
    ] {
        let mut invocation = parse(line, &[]).expect("legal");
        assert!(invocation.wants_password(), "{line:?}");
        let exit = invocation.set_password("").expect_err("nothing was given");
        assert_eq!(exit.status, status, "{line:?}");
        assert!(
            exit.text.contains("Password is not provided"),
            "{}",
            exit.text
        );
    }
    assert_eq!(
        parse(&["add_user", "", "p"], &[])
            .map(drop)
            .expect_err("no name")
            .status,
        65
    );
    for given in ["p", ""] {
        let line = ["change_password", "u", given];
        assert!(
            !parse(&line, &[]).expect("legal").wants_password(),
            "{given:?}"
        );
    }
}

/// The local node is asked for the address of a node that the configuration does not know. The
/// command itself never falls back to the local node.
#[test]
fn an_unknown_node_is_looked_up() {
    let file = ("WARREN_CONFIG", "file.toml");
    let named: &[(&str, &str)] = &[file, ("RABBITMQ_NODENAME", "rabbit@mq2")];
    for (line, env, name) in [
        (
            &["-n", "rabbit", "purge_queue", "q"][..],
            &[file][..],
            "rabbit",
        ),
        (&["purge_queue", "q"], named, "rabbit@mq2"),
        (&["purge_queue", "q", "-n", "hare@mq3"], named, "hare@mq3"),
    ] {
        let invocation = parse(line, env).expect("legal");
        assert_eq!(invocation.node, "127.0.0.1:7109");
        let name = name.to_owned();
        assert_eq!(
            invocation.node_lookup().map(|lookup| lookup.name),
            Some(name),
            "{line:?}"
        );
        let resolved = |address: &str| {
            invocation.resolved_address(MemberRow {
                name: "a".to_owned(),
                address: address.to_owned(),
            })
        };
        assert_eq!(resolved(""), "127.0.0.1:7109");
        assert_eq!(resolved("10.0.0.2:7101"), "10.0.0.2:7101");
    }
    let local = parse(&["ping"], &[file]).expect("legal");
    assert!(local.node_lookup().is_none());
    let seed = parse(&["-n", "rabbit@10.0.0.2", "ping"], &[file]).expect("legal");
    assert_eq!(seed.node, "10.0.0.2:7101");
    assert!(seed.node_lookup().is_none());
}

#[test]
fn what_a_policy_does_goes_to_standard_error_only() {
    let rows = [
        json!({"severity": "info", "finding": "It applies to 'a\nb'"}),
        json!({"severity": "warning", "finding": "It ties", "advice": "Decide"}),
    ];
    for command in ["set_policy", "set_operator_policy"] {
        let warning = "warning: It ties. Decide.\n";
        let all = format!("note: It applies to 'a\\nb'.\n{warning}");
        for (option, expected) in [("--formatter=json", &*all), ("-q", warning)] {
            let line = [command, option, "p", "^q", "{}"];
            assert_eq!(shown(&line, &json!(rows)), shown(&line, &json!([])));
            let invocation = parse(&line, &[]).expect("the line means something");
            assert_eq!(invocation.warning(&texts(&rows)).as_deref(), Some(expected));
        }
    }
}
