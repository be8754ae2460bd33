use std::{ffi::OsString, io};

use serde_json::{Value, json};
use warren_api::{Cause, Failure};

use super::{Exit, Invocation, Next};

mod actions;
mod definitions;
mod node;
mod scripts;

const FILE: &str = r#"
cluster.name = "blue"
cluster.listen = "0.0.0.0:7109"
cluster.secret = "0123456789abcdef"
cluster.seeds = ["a=10.0.0.1:7101", "b=10.0.0.2:7101"]
"#;

static SCHEMA: std::sync::LazyLock<warren_config::Schema> =
    std::sync::LazyLock::new(|| warren_config::Schema::new(Vec::new()));

pub(crate) fn parse(line: &[&str], env: &[(&str, &str)]) -> Result<Invocation, Exit> {
    let args = std::iter::once("warrenctl")
        .chain(line.iter().copied())
        .map(OsString::from);
    let env = env
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Invocation::parse(&SCHEMA, args, env, |path| match path.to_str() {
        Some("file.toml") => Ok(FILE.to_owned()),
        _ => Err(io::Error::from(io::ErrorKind::NotFound)),
    })
}

impl Invocation {
    fn judge_json(&self, outcome: Result<Vec<Value>, Failure>) -> Next {
        self.judge(outcome.map(|rows| texts(&rows)))
    }

    /// A field of the request; null if it is absent.
    fn sent(&self, field: &str) -> &Value {
        self.call().fields.get(field).unwrap_or(&Value::Null)
    }
}

fn texts(rows: &[Value]) -> Vec<String> {
    rows.iter().map(Value::to_string).collect()
}

/// Everything that `line` writes to standard output when the node answers with `rows`.
fn shown(line: &[&str], rows: &Value) -> String {
    let invocation = parse(line, &[]).expect("the line means something");
    let rows = rows.as_array().cloned().unwrap_or_default();
    match invocation.judge_json(Ok(rows)) {
        Next::Exit(Exit { status: 0, text }) => invocation.banner().unwrap_or_default() + &text,
        other => panic!("{line:?} ends with {other:?}"),
    }
}

#[track_caller]
fn check(line: &[&str], rows: &Value, expected: &str) {
    assert_eq!(shown(line, rows), expected, "{line:?}");
}

/// Asserts that the command line sends this verb, with at least these fields. A null field must be
/// absent.
#[track_caller]
fn asks(line: &[&str], verb: &str, fields: &Value) -> Invocation {
    let invocation = parse(line, &[]).expect("the line means something");
    assert_eq!(invocation.call().name, verb, "{line:?}");
    for (key, value) in super::format::entries(fields) {
        assert_eq!(invocation.sent(key), value, "{line:?}: {key}");
    }
    invocation
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn queues() -> Value {
    json!([
        {"name": "cl", "messages": 0, "messages_ready": 0, "durable": true, "policy": "", "leader": "a",
         "members": ["a", "b"], "arguments": [["x-max-priority", "long", 3], ["x-queue-type", "longstr", "classic"]]},
        {"name": "q\tq\u{1b}[2J", "messages": 17, "messages_ready": 2, "durable": false, "policy": "", "leader": "",
         "members": [], "arguments": [], "later": true},
    ])
}

#[test]
fn tables_are_formatted_as_by_rabbitmqctl() {
    check(
        &["list_queues"],
        &queues(),
        "Timeout: 60.0 seconds ...\nListing queues for vhost / ...\nname\tmessages\ncl\t0\nq\\tq\\u{1b}[2J\t17\n",
    );
    check(
        &["list_queues", "-q", "name,", "messages"],
        &queues(),
        "name\tmessages\ncl\t0\nq\\tq\\u{1b}[2J\t17\n",
    );
    check(
        &["-s", "list_queues", "messages", "durable"],
        &queues(),
        "0\ttrue\n17\tfalse\n",
    );
    check(
        &[
            "list_queues",
            "-p",
            "v",
            "messages",
            "--no-table-headers",
            "-t",
            "5",
        ],
        &queues(),
        "Timeout: 5.0 seconds ...\nListing queues for vhost v ...\n0\n17\n",
    );
    check(
        &[
            "-q",
            "list_queues",
            "members",
            "arguments",
            "policy",
            "type",
        ],
        &queues(),
        "members\targuments\tpolicy\ttype\n\
         [a, b]\t[{\"x-max-priority\",3},{\"x-queue-type\",\"classic\"}]\t\t\n[]\t[]\t\t\n",
    );
    check(
        &["list_consumers"],
        &json!([]),
        "Listing consumers in vhost / ...\n",
    );
    check(
        &["list_bindings"],
        &json!([{"source_name": "", "source_kind": "exchange", "destination_name": "q", "destination_kind": "queue",
                 "routing_key": "q", "arguments": [["t", "table", [["x", "long", 1]]]]}]),
        "Listing bindings for vhost /...\n\
         source_name\tsource_kind\tdestination_name\tdestination_kind\trouting_key\targuments\n\
         \texchange\tq\tqueue\tq\t[{\"t\",[{\"x\",1}]}]\n",
    );
    check(
        &["list_users"],
        &json!([{"user": "guest", "tags": ["administrator", "x"]}]),
        "Listing users ...\nuser\ttags\nguest\t[administrator, x]\n",
    );
}

#[test]
fn other_formatters() {
    check(
        &["list_queues", "--formatter", "json", "-p", "v"],
        &json!([]),
        "[\n]\n",
    );
    check(
        &["list_queues", "--formatter", "json", "name", "arguments"],
        &queues(),
        "[\n{\"name\":\"cl\",\"arguments\":[[\"x-max-priority\",\"long\",3],[\"x-queue-type\",\"longstr\",\"classic\"]]}\n\
         ,{\"name\":\"q\\tq\\u001b[2J\",\"arguments\":[]}\n]\n",
    );
    check(
        &["list_exchanges", "--formatter=csv", "name", "durable"],
        &json!([{"name": "a \"b\"", "durable": true}]),
        "\"name\",\"durable\"\n\"a \"\"b\"\"\",\"true\"\n",
    );
    check(
        &[
            "list_queues",
            "-q",
            "--formatter",
            "pretty_table",
            "messages",
            "policy",
        ],
        &queues(),
        "┌──────────┬────────┐\n\
         │ messages │ policy │\n\
         ├──────────┼────────┤\n\
         │ 0        │        │\n\
         ├──────────┼────────┤\n\
         │ 17       │        │\n\
         └──────────┴────────┘\n",
    );
    let replicas = json!([{"Node Name": "a", "Raft State": "leader", "Membership": null, "Last Log Index": 1,
        "Term": 3, "Snapshot Index": -1}]);
    let text = shown(&["quorum_status", "q"], &replicas);
    assert!(
        text.starts_with("Status of queue q on node warren ...\n┌"),
        "{text}"
    );
    assert!(
        text.contains("│ Node Name │ Raft State │ Membership │ Last Log Index │"),
        "{text}"
    );
    assert!(
        shown(&["quorum_status", "q", "--formatter", "json"], &replicas)
            .contains("\"Membership\":null")
    );
}

/// The request and the banner of each command about replicas.
#[test]
fn commands_about_replicas() {
    let asks = |line: &str, verb: &str, fields: &Value, banner: &str| {
        assert_eq!(
            asks(&words(line), verb, fields).banner(),
            Some(format!("{banner}\n")),
            "{line}"
        );
    };
    let replica = json!({"vhost": "v", "queue": "q", "node": "a"});
    for options in [
        "-p v",
        "--vhost v --membership voter",
        "--vhost v --membership promotable",
    ] {
        asks(
            &format!("add_member q a {options}"),
            "add_member",
            &replica,
            "Adding a member for queue q on node a...",
        );
    }
    asks(
        "delete_member -p v q a",
        "delete_member",
        &replica,
        "Removing a replica of queue q on node a...",
    );
    let banner = "Transferring leadership of queue q to node a...";
    asks(
        "transfer_leadership -p v q a",
        "transfer_leadership",
        &replica,
        banner,
    );
    let all = json!({"node": "a", "strategy": "all", "vhost_pattern": ".*", "queue_pattern": ".*"});
    asks("grow a all", "grow", &all, "Growing all queues on a...");
    let even = json!({"strategy": "even", "vhost_pattern": "^v", "queue_pattern": "^q", "errors_only": false});
    let line = "grow a even --vhost-pattern ^v --queue-pattern ^q --membership voter";
    asks(line, "grow", &even, "Growing even queues on a...");
    asks(
        "shrink a",
        "shrink",
        &json!({"node": "a", "errors_only": false}),
        "Shrinking queues on a...",
    );
    asks(
        "shrink a --errors-only",
        "shrink",
        &json!({"errors_only": true}),
        "Shrinking queues on a...",
    );
    for kind in ["all", "quorum", "classic"] {
        let fields = json!({"kind": kind, "vhost_pattern": ".*", "queue_pattern": "^q"});
        let banner = format!("Re-balancing leaders of {kind} queues...");
        asks(
            &format!("rebalance {kind} --queue-pattern ^q"),
            "rebalance",
            &fields,
            &banner,
        );
    }
    let critical = "Checking if node warren is critical for quorum of any queues/streams ...";
    asks(
        "check_if_node_is_quorum_critical",
        "check_quorum",
        &json!({}),
        critical,
    );
    let waits = "Will wait for a quorum + 1 of nodes to be online for all queues ...";
    asks(
        "await_online_quorum_plus_one",
        "check_quorum",
        &json!({}),
        waits,
    );
    for line in [
        &["grow", "a", "odd"][..],
        &["grow", "a"],
        &["add_member", "q"],
        &["add_member", "q", "a", "--membership", "leader"],
        &["delete_member", "q"],
        &["shrink"],
        &["rebalance", "streams and more"],
        &["transfer_leadership", "q"],
    ] {
        let Err(refused) = parse(line, &[]) else {
            panic!("{line:?} was taken")
        };
        assert_eq!(refused.status, 64, "{line:?}: {}", refused.text);
    }
}

#[test]
fn commands_without_rows() {
    check(
        &["ping"],
        &json!([]),
        "Will ping warren ...\nPing succeeded\n",
    );
    check(&["await_startup"], &json!([]), "");
    check(
        &["purge_queue", "q"],
        &json!([]),
        "Purging queue 'q' in vhost '/' ...\n",
    );
    check(
        &["delete_queue", "q", "-p", "v"],
        &json!([{"messages": 2}]),
        "Deleting queue 'q' on vhost 'v' ...\n\
         Queue was successfully deleted with 2 ready messages\n",
    );
    check(
        &["delete_user", "u", "--formatter", "json"],
        &json!([]),
        "{\"status\":\"ok\",\"result\":\"ok\",\"node\":\"warren\"}\n",
    );
}

#[test]
fn reports() {
    let row = json!([{"node": "a", "cluster_name": "blue", "disk_nodes": ["a", "b"], "running_nodes": ["a"],
        "cpu_cores": {"a": 2, "b": 4}, "versions": {"a": {"product_name": "Warren", "product_version": "0.1.0",
                                                         "rabbitmq_name": "RabbitMQ", "rabbitmq_version": "4.3.6"}},
        "partitions": {"a": ["b"]},
        "listeners": {"a": [{"node": "a", "protocol": "amqp", "interface": "127.0.0.1", "port": 5672,
                             "purpose": "AMQP 0-9-1"}]}}]);
    let text = shown(&["cluster_status"], &row);
    let beginning = "Cluster status of node a ...\nBasics\n\nCluster name: blue\n\
        Total CPU cores available cluster-wide: 6\n\nCluster Tags\n\n(none)\n\nDisk Nodes\n\na\nb\n\n\
        Running Nodes\n\na\n\nVersions\n\na: RabbitMQ 4.3.6 (Warren 0.1.0)\n\n";
    assert!(text.starts_with(beginning), "{text}");
    assert!(
        text.contains("\nNetwork Partitions\n\nNode a cannot communicate with b\n"),
        "{text}"
    );
    assert!(text.contains(
        "\nNode: a, interface: 127.0.0.1, port: 5672, protocol: amqp, purpose: AMQP 0-9-1\n"
    ));
    assert!(shown(&["-q", "cluster_status"], &row).starts_with("Basics\n"));
    assert_eq!(
        shown(&["cluster_status", "--formatter", "json"], &row),
        format!("{}\n", row[0])
    );

    let row = json!([{"node": "a", "pid": 7, "is_running": true, "rabbitmq_version": "4.3.6", "memory_used": 1_234_567_890_u64,
                      "totals": {"queue_count": 3}, "is_under_maintenance": false,
                      "listeners": [{"node": "a", "protocol": "amqp", "interface": "127.0.0.1", "port": 5672,
                                     "purpose": "AMQP 0-9-1"}]}]);
    let text = shown(&["status"], &row);
    assert!(
        text.starts_with("Status of node a ...\nRuntime\n\nOS PID: 7\n"),
        "{text}"
    );
    assert!(
        text.contains("Total memory used: 1.2345 gb\n") && text.contains("Queue count: 3\n"),
        "{text}"
    );
    for line in [
        "RabbitMQ version: 4.3.6",
        "Is under maintenance?: false",
        "Interface: 127.0.0.1, port: 5672, protocol: amqp, purpose: AMQP 0-9-1",
    ] {
        assert!(
            text.lines().any(|shown| shown == line),
            "{line} is not in {text}"
        );
    }
    for (unit, amount) in [
        ("MB", "1234.5678 mb"),
        ("mib", "1177.3756 mib"),
        ("bytes", "1234567890 bytes"),
    ] {
        let text = shown(&["status", "--unit", unit], &row);
        assert!(
            text.contains(&format!("Total memory used: {amount}\n")),
            "{text}"
        );
    }
}

#[test]
fn lines_become_requests() {
    for (line, verb, fields) in [
        (
            "list_queues name",
            "list_queues",
            json!({"vhost": "/", "columns": ["name"]}),
        ),
        (
            "-p v list_exchanges",
            "list_exchanges",
            json!({"vhost": "v", "columns": ["name", "type"]}),
        ),
        (
            "add_user u p",
            "add_user",
            json!({"user": "u", "password": "p", "pre_hashed_password": false}),
        ),
        (
            "change_password u p --pre-hashed-password",
            "change_password",
            json!({"pre_hashed_password": true}),
        ),
        (
            "set_policy --priority -1 --apply-to queues p ^q {}",
            "set_policy",
            json!({"policy": "p", "pattern": "^q", "apply_to": "queues", "priority": -1, "definition": "{}"}),
        ),
        (
            "clear_operator_policy -p v p",
            "clear_operator_policy",
            json!({"vhost": "v", "policy": "p"}),
        ),
        (
            "clear_vhost_limits -p v",
            "set_vhost_limits",
            json!({"vhost": "v", "definition": "{}"}),
        ),
        (
            "clear_topic_permissions u",
            "clear_topic_permissions",
            json!({"vhost": "/", "user": "u", "exchange": null}),
        ),
        (
            "close_all_connections --global why",
            "close_connections",
            json!({"vhost": null, "user": null, "reason": "why"}),
        ),
        (
            "update_vhost_metadata v --tags a,b",
            "update_vhost_metadata",
            json!({"vhost": "v", "description": null, "tags": ["a", "b"], "protected_from_deletion": null}),
        ),
        (
            "export_definitions --only-vhost -p v -",
            "export_definitions",
            json!({"vhost": "v"}),
        ),
        (
            "set_user_tags u a b",
            "set_user_tags",
            json!({"user": "u", "tags": ["a", "b"]}),
        ),
        (
            "set_permissions -p v u ^a  .*",
            "set_permissions",
            json!({"vhost": "v", "user": "u", "configure": "^a", "write": "", "read": ".*"}),
        ),
        (
            "delete_queue q --if-empty",
            "delete_queue",
            json!({"queue": "q", "if_unused": false, "if_empty": true}),
        ),
        (
            "add_vhost v --tags a,b",
            "add_vhost",
            json!({"vhost": "v", "description": "", "tags": ["a", "b"]}),
        ),
        ("await_online_nodes 3", "cluster_status", json!({})),
    ] {
        asks(&words(line), verb, &fields);
    }
}

/// These operations refuse unknown fields, so a new field must not be sent to a node of 0.1.0.
#[test]
fn destructive_commands_send_only_fields_that_old_nodes_take() {
    let closing: &[&str] = &[
        "reason",
        "vhost",
        "user",
        "pid",
        "limit",
        "global",
        "per_connection_delay",
    ];
    let migration: &[&str] = &[
        "vhost",
        "step",
        "url",
        "password",
        "amqp",
        "max_pause",
        "follow",
        "force",
    ];
    let cases: &[(&str, &[&str])] = &[
        (
            "delete_queue q -e -u --force",
            &["vhost", "queue", "if_empty", "if_unused", "force"],
        ),
        ("purge_queue q", &["vhost", "queue"]),
        (
            "force_shrink_member_to_current_member q",
            &["vhost", "queue"],
        ),
        (
            "resume_queue q --skip-entry 1",
            &["vhost", "queue", "skip_entry"],
        ),
        ("delete_member q n", &["vhost", "queue", "node"]),
        ("shrink n --errors-only", &["node", "errors_only"]),
        ("forget_cluster_node n", &["node", "leaves", "offline"]),
        ("reset", &["force"]),
        ("force_reset", &["force"]),
        ("delete_vhost v", &["vhost"]),
        ("delete_user u", &["user"]),
        ("clear_password u", &["user"]),
        ("clear_permissions u", &["vhost", "user"]),
        (
            "clear_topic_permissions u x",
            &["vhost", "user", "exchange"],
        ),
        ("clear_user_limits u all", &["user", "limit"]),
        ("clear_policy p", &["vhost", "policy"]),
        ("clear_operator_policy p", &["vhost", "policy"]),
        ("clear_parameter c n", &["vhost", "component", "name"]),
        ("clear_global_parameter n", &["vhost", "component", "name"]),
        ("delete_shovel s --force", &["vhost", "shovel", "force"]),
        ("close_connection p why", closing),
        (
            "close_all_connections --global --limit 1 --per-connection-delay 1 why",
            closing,
        ),
        ("close_all_user_connections u why", closing),
        ("migrate start http://u:p@h --amqp amqp://h", migration),
        ("migrate switch --force --follow q", migration),
        ("migrate abandon", migration),
    ];
    for (line, known) in cases {
        let invocation = parse(&words(line), &[]).expect(line);
        for field in invocation.call().fields.keys() {
            assert!(known.contains(&field.as_str()), "{line}: {field}");
        }
    }
}

#[test]
fn passwords_come_from_the_line_or_from_input_and_do_not_show() {
    let mut invocation = parse(&["change_password", "u"], &[]).expect("legal");
    assert!(invocation.wants_password());
    invocation.set_password("hush hush\n").expect("a password");
    assert_eq!(invocation.sent("password"), "hush hush");
    assert!(!format!("{invocation:?}").contains("hush"));
    assert!(
        !parse(&["add_user", "u", "p"], &[])
            .expect("legal")
            .wants_password()
    );
}

#[test]
fn definitions_come_from_a_file_and_go_to_one() {
    let mut import = parse(&["import_definitions", "in.json"], &[]).expect("legal");
    assert_eq!(import.file(), Some("in.json".as_ref()));
    import
        .set_document("{}".to_owned())
        .expect("any text is sent");
    assert!(import.sent("vhost").is_null());
    assert_eq!(import.sent("text"), "{}");
    let stdin = parse(&["import_definitions"], &[]).expect("legal");
    assert_eq!(stdin.file(), None);
    let export = parse(&["export_definitions", "out.json"], &[]).expect("legal");
    assert_eq!(export.file(), Some("out.json".as_ref()));
    // The tool concatenates the pieces of the exported document, and prints nothing else to
    // standard output.
    check(
        &["export_definitions"],
        &json!(["{\"a\":", "1}"]),
        "{\"a\":1}\n",
    );
}

#[test]
fn a_password_is_hashed_without_a_node() {
    let check = |exit: &Exit, line: usize| {
        assert_eq!(exit.status, 0);
        let hash = exit.text.lines().nth(line).unwrap_or_default();
        let hash =
            warren_machines::auth::PasswordHash::from_base64_any_algorithm(hash).expect("a hash");
        assert!(hash.verify(b"secret"));
    };
    let told = parse(&["hash_password", "secret"], &[]).expect_err("no call is made");
    check(&told, 1);
    let alone = parse(&["-q", "hash_password", "secret"], &[]).expect_err("no call is made");
    check(&alone, 0);
    let mut asked = parse(&["-q", "hash_password"], &[]).expect("it waits for a password");
    assert!(asked.wants_password());
    check(
        &asked.set_password("secret\n").expect_err("no call is made"),
        0,
    );
}

#[test]
fn the_node_is_found() {
    let config: &[(&str, &str)] = &[("WARREN_CONFIG", "file.toml")];
    let named: &[(&str, &str)] = &[("WARREN_CONFIG", "file.toml"), ("WARREN_NODE", "b")];
    for (line, env, node, cluster) in [
        (&["ping"][..], &[][..], "127.0.0.1:7101", "warren"),
        (&["ping", "-n", "h:1"], &[], "h:1", "warren"),
        (&["ping"], config, "127.0.0.1:7109", "blue"),
        (
            &["ping", "--config", "file.toml", "--node", "a"],
            &[],
            "10.0.0.1:7101",
            "blue",
        ),
        (&["ping"], named, "10.0.0.2:7101", "blue"),
        (&["-n", "h:1", "ping"], named, "h:1", "blue"),
    ] {
        let invocation = parse(line, env).expect("legal");
        assert_eq!(
            (invocation.node.as_str(), invocation.cluster.name.as_str()),
            (node, cluster),
            "{line:?}"
        );
    }
    assert_eq!(
        parse(&["ping"], config)
            .expect("legal")
            .cluster
            .shared_secret(),
        "0123456789abcdef"
    );
}

#[test]
fn inspection_commands() {
    for (line, verb, fields) in [
        (
            "explain_queue -p v q",
            "explain_queue",
            json!({"vhost": "v", "queue": "q"}),
        ),
        ("list_events", "list_events", json!({})),
        ("list_sessions", "list_sessions", json!({})),
        ("list_links address credit", "list_links", json!({})),
        (
            "predict_node_loss a",
            "predict_node_loss",
            json!({"node": "a"}),
        ),
    ] {
        asks(&words(line), verb, &fields);
    }
}

#[test]
fn each_command_is_defined_once() {
    let line = super::command();
    line.clone().debug_assert();
    let mut names = std::collections::BTreeSet::new();
    for command in line.get_subcommands() {
        assert!(
            names.insert(command.get_name().to_owned()),
            "{}",
            command.get_name()
        );
    }
}

#[test]
fn faults_have_rabbitmqctls_statuses() {
    let cases: [(&[&str], u8, &str); 8] = [
        (&[], 64, "Usage"),
        (&["nosuch"], 64, "nosuch"),
        (&["add_user"], 64, "USER"),
        (
            &["list_queues", "bogus", "name", "none"],
            64,
            "Info key(s) bogus,none are not supported; there are name ",
        ),
        (&["list_queues", "--formatter", "xml"], 64, "xml"),
        (
            &["eval", "os:cmd(\"ls\")."],
            64,
            "cannot evaluate Erlang code",
        ),
        (
            &["ping", "--config", "gone.toml"],
            78,
            "gone.toml: cannot be read",
        ),
        (&["--help"], 0, "list_queues"),
    ];
    for (line, status, text) in cases {
        let exit = parse(line, &[]).expect_err("no call is made");
        assert_eq!(exit.status, status, "{line:?}: {}", exit.text);
        assert!(exit.text.contains(text), "{line:?}: {}", exit.text);
    }
}

#[test]
fn failed_calls() {
    let refused = |status| {
        Err(Failure::new(
            Cause::from_code(status),
            "User \"u\" does not exist",
        ))
    };
    let list = parse(&["list_queues"], &[]).expect("legal");
    let awaits = parse(&["await_startup"], &[]).expect("legal");
    let exit = |status, text: &str| Exit {
        status,
        text: text.to_owned(),
    };

    assert_eq!(
        list.judge_json(refused(67)),
        Next::Exit(exit(67, "Error:\nUser \"u\" does not exist\n"))
    );
    assert!(matches!(
        list.judge_json(refused(75)),
        Next::Exit(Exit { status: 75, .. })
    ));
    assert!(matches!(
        awaits.judge_json(refused(75)),
        Next::Again(Exit { status: 75, .. })
    ));
    assert!(matches!(
        awaits.judge_json(refused(70)),
        Next::Exit(Exit { status: 70, .. })
    ));

    let away = || Err(Failure::new(Cause::Unreachable, "Connection refused"));
    let text = "Error: unable to perform an operation on node 'warren'. Connection refused\n\
        If that is the wrong node, name another with --node, or its configuration file with --config.\n";
    assert_eq!(list.judge_json(away()), Next::Exit(exit(69, text)));
    assert_eq!(awaits.judge_json(away()), Next::Again(exit(69, text)));
    assert!(matches!(
        list.judge_json(Err(Failure::timed_out())),
        Next::Exit(Exit { status: 75, .. })
    ));
    assert_eq!(awaits.timeout.as_secs(), 300);

    let online = parse(&["await_online_nodes", "2"], &[]).expect("legal");
    let rows = |nodes: Value| Ok(vec![json!({"running_nodes": nodes})]);
    assert!(matches!(
        online.judge_json(rows(json!(["a"]))),
        Next::Again(Exit { status: 75, .. })
    ));
    assert_eq!(
        online.judge_json(rows(json!(["a", "b"]))),
        Next::Exit(exit(0, ""))
    );
}

#[test]
fn errors_name_the_option_that_helps() {
    let absent = || Failure::invalid("no such queue").with_hint(warren_api::Hint::OtherVhost);
    let error = |line: &str, failure| {
        parse(&words(line), &[])
            .expect("legal")
            .failed(failure)
            .text
    };
    assert!(error("purge_queue q", absent()).contains("--vhost"));
    assert!(!error("purge_queue q -p /", absent()).contains("--vhost"));
    assert!(error("status", Failure::timed_out()).contains("--timeout"));
    assert!(
        error(
            "status",
            Failure::new(Cause::Denied, "\"warrenctl\" has another cluster secret")
        )
        .contains("--config")
    );
}

#[test]
fn the_help_begins_with_everyday_commands_and_a_typo_gets_one_suggestion() {
    let text = |line: &str| parse(&words(line), &[]).expect_err("no call is made").text;
    let help = text("--help");
    assert!(
        help.lines()
            .take(8)
            .any(|line| line.starts_with("  list_queues ")),
        "{help}"
    );
    assert!(
        help.lines().count() < 90 && help.contains(" set_topic_permissions"),
        "{help}"
    );
    assert!(
        text("help users").contains("Removes a user")
            && text("-c file.toml help user") == text("help users")
    );
    assert!(parse(&words("add_user help users"), &[]).is_ok());
    assert!(text("help add_user").contains("--pre-hashed-password"));
    assert!(
        text("list_queus").contains("a similar subcommand exists: 'list_queues'\n"),
        "{}",
        text("list_queus")
    );
}

#[test]
fn a_typo_never_suggests_a_destructive_command() {
    let text = |line: &str| parse(&words(line), &[]).expect_err("no call is made").text;
    assert!(text("puase_queue").contains("'pause_queue'"));
    for typo in ["purg_queue", "delete_queu", "force_rest", "stop_ap"] {
        assert!(!text(typo).contains("similar"), "{}", text(typo));
    }

    // A reminder for whoever adds a command. The hidden ones with such names do nothing.
    let verbs = [
        "clear", "close", "delete", "discard", "force", "forget", "move", "purge", "replay",
        "reset", "stop", "truncate",
    ];
    for command in crate::commands::all() {
        let name = command.name();
        let verb = name.split('_').next().expect("a first word");
        if verbs.contains(&verb) && !command.definition.line.is_hide_set() {
            assert!(command.definition.is_destructive, "{name}");
        }
    }
}

#[test]
fn tables_show_times_as_dates() {
    let rows = json!([{"at": 86_400_000, "text": "t"}]);
    check(
        &["list_events", "-s"],
        &rows,
        "1970-01-02T00:00:00.000+00:00\tt\n",
    );
    check(
        &["list_events", "--formatter", "json"],
        &rows,
        "[\n{\"at\":86400000,\"text\":\"t\"}\n]\n",
    );
}

#[test]
fn a_certificate_that_expires_soon_is_an_error() {
    let rows = json!([{"file": "/c.pem", "subject": "CN=a", "validity": "then - now", "expires_in": 3 * 86_400}]);
    let outcome = |line: &[&str]| {
        let invocation = parse(line, &[]).expect("the line means something");
        match invocation.judge_json(Ok(rows.as_array().cloned().unwrap_or_default())) {
            Next::Exit(exit) => exit,
            other => panic!("{other:?}"),
        }
    };
    let check = "check_certificate_expiration";
    assert_eq!(
        outcome(&[check, "--within", "2", "--unit", "days"]).status,
        0
    );
    for line in [
        &[check][..],
        &[check, "--within", "3", "--unit", "days"],
        &[check, "--within", "1"],
        &[check, "--within", "1", "--unit", "years"],
    ] {
        let exit = outcome(line);
        assert_eq!(exit.status, 69, "{line:?}");
        assert!(
            exit.text.contains("/c.pem (CN=a): then - now"),
            "{}",
            exit.text
        );
    }
}

#[test]
fn nodes_join_and_leave() {
    // The request goes to an existing member. The joining node's directory id is filled in later.
    for existing in ["b", "b=10.0.0.2:7101", "10.0.0.2:7101"] {
        let mut joins =
            parse(&["--config", "file.toml", "join_cluster", existing], &[]).expect("legal");
        assert_eq!(joins.node, "10.0.0.2:7101");
        assert_eq!(
            joins.banner(),
            Some(format!("Clustering this node with {existing}\n"))
        );
        let own = joins.joins().expect("it joins").node.name.clone();
        let refused = joins
            .set_data_dir_id(7, 1)
            .expect_err("it listens everywhere and does not say where it is");
        assert!(refused.to_string().contains("0.0.0.0:7109"), "{refused}");
        assert_eq!(own, "warren");
    }
    let env = [("WARREN_NODE_NAME", "a")];
    let mut joins = parse(&["--config", "file.toml", "join_cluster", "b"], &env).expect("legal");
    joins
        .set_data_dir_id(7, 1)
        .expect("cluster.seeds says where it is");
    assert_eq!(joins.sent("name"), "a");
    assert_eq!(joins.sent("address"), "10.0.0.1:7101");
    assert_eq!(joins.sent("data_dir_id"), 7);
    assert_eq!(joins.sent("seeds").as_array().map(Vec::len), Some(0));
    let forgets = parse(&["-n", "h:1", "forget_cluster_node", "b"], &[]).expect("legal");
    assert_eq!(forgets.node, "h:1");
    assert_eq!(forgets.sent("node"), "b");
    assert_eq!(forgets.sent("leaves"), false);
    assert_eq!(
        forgets.banner().as_deref(),
        Some("Removing node b from the cluster\n")
    );
    assert!(forgets.joins().is_none() && forgets.ends_offline(|_, _, _| unreachable!()).is_none());
}

#[test]
fn offline_commands_call_no_node() {
    let env = [("WARREN_NODE_DATA_DIR", "/nowhere/at/all")];
    let line = ["recover_lost_majority", "--survivors", "a,b"];
    let exit = parse(&line, &env)
        .expect("legal")
        .ends_offline(|config, _, _| {
            Err(format!(
                "there is no data of a node in {}",
                config.node.data_dir.display()
            ))
        })
        .expect("no call is made");
    assert_eq!(exit.status, 70);
    assert!(
        exit.text
            .contains("there is no data of a node in /nowhere/at/all"),
        "{}",
        exit.text
    );
    assert!(
        parse(&["recover_lost_majority"], &[]).is_err(),
        "nobody survives"
    );
}

#[test]
fn unsupported_commands_say_so_whatever_their_arguments() {
    for line in [
        &["observer", "--interval", "5"][..],
        &["-q", "remote_shell"],
    ] {
        let exit = parse(line, &[]).expect_err("it needs an Erlang VM");
        assert_eq!(exit.status, 64);
        assert!(exit.text.contains("there is no Erlang VM"), "{}", exit.text);
    }
}

#[test]
fn commands_for_encrypted_values_are_refused_without_showing_their_arguments() {
    for command in [
        "encode",
        "decode",
        "encrypt_conf_value",
        "decrypt_conf_value",
        "list_ciphers",
        "list_hashes",
    ] {
        let exit = parse(&[command, "--cipher", "aes_256_cbc", "value", "hush"], &[])
            .expect_err("it is refused");
        assert_eq!(exit.status, 64);
        assert!(
            exit.text.contains("encrypted values") && !exit.text.contains("hush"),
            "{}",
            exit.text
        );
    }
}
