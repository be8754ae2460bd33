//! Runs `tests/compatibility/command-lines.txt`, command lines written for RabbitMQ's tools, with
//! the script beside it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use warren_tests::amqp::{Login, endpoints};
use warren_tests::brokers;

use crate::case::{Case, attempt_ctl, ctl, differs, fill, ours_or_stock};

const TOOLS: [&str; 6] = [
    "rabbitmqctl",
    "rabbitmq-diagnostics",
    "rabbitmq-plugins",
    "rabbitmq-queues",
    "rabbitmq-streams",
    "rabbitmq-upgrade",
];

#[test]
fn command_lines_have_rabbitmqs_exit_statuses() {
    if differs("command-lines") {
        return;
    }
    let case = Case::new();
    let tools = std::env::temp_dir().join(case.prefix());
    // The program goes by the name under which it is called, in place of its first argument.
    let ctl = brokers::ctl().replacen(" ctl ", " ", 1);
    fs::create_dir_all(&tools).expect("the directory for temporary files can be written");
    for name in TOOLS {
        let file = tools.join(name);
        fs::write(&file, format!("#!/bin/bash\nexec -a {name} {ctl} \"$@\"\n"))
            .expect("the directory was made");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755))
            .expect("the file was written");
    }
    let first = &endpoints()[0];
    let port = first.rsplit_once(':').map_or("5672", |(_, port)| port);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("compatibility/command-lines.sh");
    let output = Command::new(script)
        .arg(&tools)
        .arg(port)
        .output()
        .expect("the script runs");
    fs::remove_dir_all(&tools).expect("the directory is ours");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Command lines that RabbitMQ 4 refuses, but that scripts for older versions still use.
#[test]
fn command_lines_for_older_rabbitmq_versions_succeed() {
    let case = Case::new();
    let mut client = Login::default().connect();
    let channel = client.channel();
    let queue = case.declared(&mut client, channel, "old");
    fill(&mut client, &queue, &["one"]);
    let policy = case.prefix();
    for (line, status) in [
        (
            format!("sync_queue {queue}"),
            ours_or_stock("old-commands", 0, 64),
        ),
        (
            format!("cancel_sync_queue {queue}"),
            ours_or_stock("old-commands", 0, 64),
        ),
        (
            "change_cluster_node_type disc".to_owned(),
            ours_or_stock("old-commands", 0, 64),
        ),
        (
            format!(r#"set_policy {policy} '^none$' '{{"ha-mode":"all"}}'"#),
            ours_or_stock("ha-policies", 0, 69),
        ),
        (
            format!("clear_policy {policy}"),
            ours_or_stock("ha-policies", 0, 69),
        ),
        (
            format!("peek {queue} 1"),
            ours_or_stock("peek-classic", 0, 64),
        ),
    ] {
        let (found, text) = attempt_ctl(&line);
        assert_eq!(found, status, "{line}: {text}");
    }
}

#[test]
fn list_exchanges_shows_the_effective_policy_definition() {
    if differs("command-lines") {
        return;
    }
    let case = Case::new();
    let mut client = Login::default().connect();
    let channel = client.channel();
    let exchange = case.declared_exchange(&mut client, channel, "listed", "direct");
    let policy = case.prefix();
    let definition = r#"{"alternate-exchange":"other"}"#;
    ctl(&format!(
        "set_policy {policy} '^{exchange}$' '{definition}'"
    ));
    let listed = ctl("list_exchanges name effective_policy_definition");
    ctl(&format!("clear_policy {policy}"));
    assert!(
        listed.contains(&format!("{exchange}\t{definition}")),
        "{listed}"
    );
}
