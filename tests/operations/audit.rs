//! The audit trail: what it records, who sees it, and what it survives.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};
use warren_tests::amqp::method::{QueueDeclare, QueuePurge};
use warren_tests::amqp::shorthand::{bind, delete, durable, exclusive, fill, until_ready};
use warren_tests::amqp::wire::Properties;
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::http::{GUEST, ask, spawn_with_http};
use warren_tests::mqtt;

/// The user `shop` with the password `shop-secret`.
const SHOP: &str = "authorization: Basic c2hvcDpzaG9wLXNlY3JldA==";
/// The user `watcher` with the password `watcher-secret`.
const WATCHER: &str = "authorization: Basic d2F0Y2hlcjp3YXRjaGVyLXNlY3JldA==";

/// Starts one node with its HTTP API. The user `shop` has the tag `management`, and all permissions
/// in the virtual host `/`.
fn start() -> Cluster {
    start_with_log_format("text")
}

fn start_with_log_format(format: &str) -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    cluster.configure(0, "log", &format!("format = {format:?}"));
    spawn_with_http(&mut cluster, 0);
    cluster.await_ready(0);
    add_user(&cluster, "shop", "management");
    cluster
}

fn add_user(cluster: &Cluster, user: &str, tag: &str) {
    ctl(cluster, 0, &["add_user", user, &format!("{user}-secret")]);
    ctl(cluster, 0, &["set_user_tags", user, tag]);
    ctl(cluster, 0, &["set_permissions", user, ".*", ".*", ".*"]);
}

#[track_caller]
fn ctl(cluster: &Cluster, node: usize, arguments: &[&str]) -> String {
    cluster.ctl(node, arguments).expect("the command succeeds")
}

/// Sends a request, checks the response's status, and returns its body.
#[track_caller]
fn http(cluster: &Cluster, login: &str, request: &str, body: &str, status: u16) -> String {
    let response = ask(&cluster.tls_address(0), request, login, body);
    let (head, body) = response.split_once("\r\n\r\n").expect("it is HTTP");
    assert!(
        head.contains(&format!(" {status} ")),
        "{request}: {response}"
    );
    body.to_owned()
}

/// The records that pass the filters in `query`, as this user sees them.
#[track_caller]
fn records(cluster: &Cluster, login: &str, query: &str) -> Vec<Value> {
    let request = format!("GET /api/warren/events?source=audit&count=20&{query}");
    let body = http(cluster, login, &request, "", 200);
    let events: Vec<Value> = serde_json::from_str(&body).expect("it is a list");
    events.iter().map(|event| event["audit"].clone()).collect()
}

/// Asserts that exactly one record passes the filters, and that it has the expected fields.
#[track_caller]
fn assert_one(cluster: &Cluster, query: &str, expected: &Value) {
    let found = await_some("the change is recorded", PATIENCE, || {
        let found = records(cluster, GUEST, query);
        if found.is_empty() {
            return Err(query.to_owned());
        }
        Ok(found)
    });
    assert_eq!(found.len(), 1, "{found:#?}");
    for (field, value) in expected.as_object().expect("it is an object") {
        assert_eq!(&found[0][field], value, "{field} of {found:#?}");
    }
}

/// The number of the log's audit lines that contain `text`.
fn logged(cluster: &Cluster, text: &str) -> usize {
    let is_meant = |line: &&str| line.contains("warren_audit") && line.contains(text);
    cluster.log(0).lines().filter(is_meant).count()
}

fn purge(queue: &str) -> QueuePurge {
    QueuePurge {
        queue: queue.into(),
        ..Default::default()
    }
}

#[test]
fn each_change_leaves_one_record_and_one_line_without_secrets() {
    let cluster = start();
    let by_tool = json!({
        "outcome": "done", "front": "cli", "user": null, "address": "127.0.0.1", "node": name(0),
    });
    assert_one(&cluster, "operation=add_user", &by_tool);
    assert_eq!(logged(&cluster, "add_user"), 1);

    let mallory = r#"{"password":"mallory-secret","tags":"administrator"}"#;
    http(&cluster, GUEST, "PUT /api/users/mallory", mallory, 201);
    let by_guest = json!({
        "outcome": "done", "front": "http", "user": "guest", "backend": "internal",
        "address": "127.0.0.1",
    });
    assert_one(&cluster, "object=mallory", &by_guest);
    assert_eq!(logged(&cluster, "mallory"), 1);

    http(&cluster, SHOP, "PUT /api/users/eve", mallory, 401);
    let refused = json!({"outcome": "refused", "user": "shop"});
    assert_one(&cluster, "object=eve", &refused);

    let failure = cluster.ctl(0, &["change_password", "nobody", "nobody-secret"]);
    assert!(failure.is_err());
    assert_one(&cluster, "object=nobody", &json!({"outcome": "failed"}));

    let declaration = ["declare_queue", "by-proxy", "--user", "shop"];
    ctl(&cluster, 0, &declaration);
    let as_user = json!({"front": "cli", "user": "shop", "address": "127.0.0.1", "vhost": "/"});
    assert_one(&cluster, "object=by-proxy", &as_user);

    let lines = logged(&cluster, "");
    ctl(&cluster, 0, &["list_users"]);
    http(&cluster, SHOP, "GET /api/users", "", 401);
    let route_test = "POST /api/warren/exchanges/foreign/amq.topic/route";
    http(&cluster, SHOP, route_test, "{}", 404);
    assert_eq!(logged(&cluster, ""), lines, "reading leaves no line");

    let everything = ctl(&cluster, 0, &["list_events"]) + &cluster.log(0);
    assert!(!everything.contains("-secret"), "{everything}");
    cluster.finish();
}

#[test]
fn an_import_names_each_user_that_it_lets_in() {
    let cluster = start();
    let definitions = json!({
        "users": [{"name": "backdoor", "password": "backdoor-secret", "tags": "administrator"}],
        "permissions": [{"user": "backdoor", "vhost": "/", "configure": "c", "write": "w", "read": "r"}],
    });
    http(
        &cluster,
        GUEST,
        "POST /api/definitions",
        &definitions.to_string(),
        204,
    );

    let details = json!({"user": "backdoor", "tags": "administrator", "password": "set"});
    let expected = json!({"user": "guest", "details": details});
    assert_one(&cluster, "operation=import_user", &expected);
    assert_one(
        &cluster,
        "operation=import_permissions&object=backdoor",
        &json!({"vhost": "/"}),
    );
    assert_eq!(logged(&cluster, "backdoor"), 2);
    assert_eq!(logged(&cluster, "-secret"), 0);
    cluster.finish();
}

#[test]
fn what_has_not_happened_is_not_recorded_as_done() {
    let cluster = start();
    http(&cluster, GUEST, "DELETE /api/policies/%2F/absent", "", 404);
    assert_one(
        &cluster,
        "object=absent",
        &json!({"outcome": "failed", "reason": "not found"}),
    );

    ctl(&cluster, 0, &["add_vhost", "foreign"]);
    ctl(&cluster, 0, &["set_user_tags", "shop", "policymaker"]);
    let shovel = json!({"value": {
        "src-uri": "amqp:///foreign", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b",
    }});
    http(
        &cluster,
        SHOP,
        "PUT /api/parameters/shovel/%2F/steal",
        &shovel.to_string(),
        400,
    );
    assert_one(&cluster, "object=steal", &json!({"outcome": "refused"}));
    cluster.finish();
}

#[test]
fn removed_messages_are_recorded_once() {
    let cluster = start();
    let mut login = cluster.login(0);
    let connection_name = ("connection_name".into(), "billing-worker-7".into());
    login.properties.0.push(connection_name);
    let mut client = login.connect();
    let channel = client.channel();
    let mut declare_filled = |queue: QueueDeclare| {
        client.call(channel, &queue);
        fill(&mut client, &queue.queue, &["a", "b", "c"]);
    };
    for queue in ["purged", "deleted", "abandoned", "by-http", "by-tool"] {
        declare_filled(durable(queue));
    }
    declare_filled(exclusive("transient"));

    client.call(channel, &purge("purged"));
    client.call(channel, &delete("deleted"));
    // Neither an empty queue nor a transient one is recorded.
    client.call(channel, &delete("purged"));
    client.call(channel, &purge("transient"));
    // This client does not wait for the answer.
    client.send(channel, &purge("abandoned"));
    drop(client);

    for (queue, operation) in [
        ("purged", "purge_queue"),
        ("deleted", "delete_queue"),
        ("abandoned", "purge_queue"),
    ] {
        let expected = json!({
            "operation": operation, "outcome": "done", "user": "guest", "front": "amqp091",
            "connection_name": "billing-worker-7", "vhost": "/", "messages_removed": 3,
        });
        assert_one(&cluster, &format!("object={queue}"), &expected);
    }
    assert!(records(&cluster, GUEST, "object=transient").is_empty());

    let request = "DELETE /api/queues/%2F/by-http/contents";
    http(&cluster, SHOP, request, "", 204);
    let by_http = json!({"front": "http", "user": "shop", "messages_removed": 3});
    assert_one(&cluster, "object=by-http&operation=purge_queue", &by_http);

    ctl(&cluster, 0, &["delete_queue", "by-tool"]);
    let by_tool = json!({"front": "cli", "messages_removed": 3});
    assert_one(&cluster, "object=by-tool", &by_tool);
    cluster.finish();
}

#[test]
fn a_deletion_counts_unacknowledged_messages() {
    let cluster = start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    let queues = ["by-client", "by-http", "by-tool"];
    for queue in queues {
        client.call(channel, &durable(queue));
        fill(&mut client, queue, &["a"]);
        assert!(client.get(channel, queue, false).is_some());
    }

    // The answers count only the ready messages.
    assert_eq!(client.call(channel, &delete("by-client")).messages, 0);
    http(&cluster, SHOP, "DELETE /api/queues/%2F/by-http", "", 204);
    let printed = ctl(&cluster, 0, &["delete_queue", "by-tool"]);
    assert!(printed.contains(" 0 "), "{printed}");

    for queue in queues {
        let expected = json!({"operation": "delete_queue", "messages_removed": 1});
        assert_one(&cluster, &format!("object={queue}"), &expected);
    }
    cluster.finish();
}

#[test]
fn a_clean_start_that_deletes_an_imported_queue_is_recorded() {
    let cluster = start();
    let queue = "mqtt-subscription-sensorqos1";
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &durable(queue));
    client.call(channel, &bind(queue, "amq.topic", "t"));
    fill(&mut client, queue, &["a"]);

    mqtt::connect(&cluster, 0, &mqtt::clean("sensor")).disconnect();
    let expected = json!({
        "operation": "delete_queue", "outcome": "done", "user": "guest", "connection_name": "sensor",
    });
    assert_one(&cluster, &format!("object={queue}"), &expected);
    cluster.finish();
}

#[test]
fn a_removed_shovel_records_the_deletion_of_its_own_queue() {
    let cluster = start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    // The destination refuses all messages, so they stay in the shovel's queue.
    client.call(channel, &durable("full"));
    let refusal = r#"{"max-length":0,"overflow":"reject-publish"}"#;
    ctl(&cluster, 0, &["set_policy", "full", "^full$", refusal]);
    let shovel = json!({
        "src-uri": "amqp://", "src-exchange": "amq.fanout", "src-exchange-key": "",
        "dest-uri": "amqp://", "dest-queue": "full",
    });
    ctl(
        &cluster,
        0,
        &["set_parameter", "shovel", "copy", &shovel.to_string()],
    );
    await_some("the shovel has bound its queue", PATIENCE, || {
        let bindings = cluster.ctl(0, &["list_bindings"])?;
        if bindings.contains("amq.fanout") {
            Ok(())
        } else {
            Err(bindings)
        }
    });

    client.confirm(channel);
    client.publish(channel, "amq.fanout", "", &Properties::persistent(), b"a");
    client.confirmed(channel);
    ctl(&cluster, 0, &["clear_parameter", "shovel", "copy"]);
    let expected = json!({"front": "bridge", "user": null, "messages_removed": 1});
    assert_one(&cluster, "operation=delete_queue", &expected);
    cluster.finish();
}

#[test]
fn a_backup_and_a_restore_are_done_when_the_tool_has_finished() {
    let cluster = start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &durable("invoices"));
    fill(&mut client, "invoices", &["a"]);

    // The tool calls the node, and then cannot write.
    assert!(cluster.ctl(0, &["backup", "-p", "/", "/dev/full"]).is_err());
    assert_one(&cluster, "operation=backup", &json!({"outcome": "unknown"}));

    let file = cluster.path(0).join("backup");
    let file = file.to_str().expect("it is UTF-8");
    ctl(&cluster, 0, &["backup", file]);
    let backups = records(&cluster, GUEST, "operation=backup");
    assert_eq!(backups.len(), 2, "{backups:#?}");
    assert_eq!(backups[1]["outcome"], "done");

    client.call(channel, &delete("invoices"));
    ctl(&cluster, 0, &["restore", file]);
    until_ready(&mut client, channel, "invoices", 1);
    assert_one(&cluster, "operation=restore", &json!({"outcome": "done"}));
    cluster.finish();
}

/// A name with a newline, a terminal's control character, and a change of the text's direction.
const HOSTILE: &str = "x\nforged\u{9b}\u{202e}";
/// [`HOSTILE`], escaped once.
const ESCAPED: &str = r"x\nforged\u{9b}\u{202e}";

/// Makes a record and a warning that have [`HOSTILE`] as a user's and a connection's name.
fn use_hostile_names(cluster: &Cluster) {
    let mut login = cluster.login(0);
    let connection_name = ("connection_name".into(), HOSTILE.into());
    login.properties.0.push(connection_name);
    let mut client = login.connect();
    let channel = client.channel();
    client.refused(channel, &purge("missing"));

    ctl(cluster, 0, &["add_user", HOSTILE, "x"]);
}

#[test]
fn a_clients_text_is_escaped_once() {
    let cluster = start();
    use_hostile_names(&cluster);

    let detail = format!(r#"user="{ESCAPED}""#);
    let name = format!(r#"connection_name="{ESCAPED}""#);
    let log = cluster.log(0);
    assert!(log.contains(&detail) && log.contains(&name), "{log}");

    // A filter takes the name as it is, or as it is shown.
    for object in [HOSTILE, ESCAPED] {
        let listed = ctl(&cluster, 0, &["list_events", "--object", object]);
        assert!(listed.contains(&detail), "{listed}");
    }

    // The console shows these texts as they are.
    let added = records(&cluster, GUEST, "operation=add_user");
    assert_eq!(added[1]["details"]["user"], ESCAPED);
    let warnings = http(&cluster, GUEST, "GET /api/warren/warnings", "", 200);
    let name_in_json = json!(name).to_string();
    assert!(
        warnings.contains(name_in_json.trim_matches('"')),
        "{warnings}"
    );
    cluster.finish();
}

#[test]
fn a_log_in_json_has_a_clients_text_as_it_is() {
    let cluster = start_with_log_format("json");
    use_hostile_names(&cluster);

    let log = cluster.log(0);
    assert!(!log.contains(['\u{9b}', '\u{202e}']), "{log}");
    let lines: Vec<Value> = log.lines().flat_map(serde_json::from_str).collect();
    let has = |field: &str, value: &str| lines.iter().any(|line| line["fields"][field] == value);
    assert!(has("connection_name", HOSTILE), "{log}");
    assert!(has("details", &format!(r#"{{user="{HOSTILE}"}}"#)), "{log}");
    cluster.finish();
}

#[test]
fn hostile_names_are_escaped_and_cut() {
    let cluster = start();
    let request = "PUT /api/users/x%0Aforged%1B%5B2J%22%20outcome=%22done";
    http(&cluster, SHOP, request, "{}", 401);
    let request = format!("PUT /api/users/{}", "y".repeat(4_000));
    http(&cluster, SHOP, &request, "{}", 401);

    let listed = ctl(&cluster, 0, &["-s", "list_events", "--user", "shop"]);
    assert_eq!(listed.lines().count(), 2, "{listed}");
    for text in [listed, cluster.log(0)] {
        assert!(text.contains("forged"), "{text}");
        assert!(
            !text.contains("\nforged") && !text.contains('\u{1b}'),
            "{text}"
        );
        assert!(!text.contains(&"y".repeat(300)), "{text}");
    }
    assert_eq!(logged(&cluster, r#"" outcome="done"#), 0);
    cluster.finish();
}

#[test]
fn monitors_see_only_ordinary_changes_in_their_virtual_hosts() {
    let cluster = start();
    add_user(&cluster, "watcher", "monitoring");
    ctl(&cluster, 0, &["add_vhost", "foreign"]);
    for vhost in ["/", "foreign"] {
        let policy = r#"{"max-length":1}"#;
        ctl(
            &cluster,
            0,
            &["set_policy", "-p", vhost, "short", "^$", policy],
        );
    }
    http(&cluster, SHOP, "DELETE /api/permissions/%2F/guest", "", 401);

    assert_eq!(records(&cluster, GUEST, "object=short").len(), 2);
    assert_eq!(records(&cluster, WATCHER, "object=short").len(), 1);
    for query in ["in_vhost=foreign", "object=shop", "user=shop"] {
        assert!(!records(&cluster, GUEST, query).is_empty(), "{query}");
        assert!(records(&cluster, WATCHER, query).is_empty(), "{query}");
    }
    http(&cluster, SHOP, "GET /api/warren/events", "", 401);
    let everything = http(&cluster, WATCHER, "GET /api/warren/events", "", 200);
    assert!(!everything.contains("shop"), "{everything}");

    // The next virtual host of that name belongs to another tenant.
    ctl(&cluster, 0, &["delete_vhost", "foreign"]);
    ctl(&cluster, 0, &["add_vhost", "foreign"]);
    ctl(
        &cluster,
        0,
        &["set_permissions", "-p", "foreign", "watcher", "", "", ""],
    );
    assert!(records(&cluster, WATCHER, "in_vhost=foreign").is_empty());
    cluster.finish();
}

#[test]
fn the_trail_survives_restarts_and_the_loss_of_a_node() {
    let mut cluster = Cluster::start();
    let await_users = |cluster: &Cluster, node: usize, count: usize| {
        await_some("the node shows each record once", PATIENCE, || {
            let rows = cluster.rows(node, &["list_events", "--operation", "add_user"])?;
            if rows.len() == count {
                Ok(())
            } else {
                Err(format!("{rows:?}"))
            }
        });
    };

    for node in 0..NODES {
        let next = (node + 1) % NODES;
        ctl(
            &cluster,
            node,
            &["add_user", &format!("before-{node}"), "x"],
        );
        cluster.stop(node);
        await_users(&cluster, next, 2 * node + 1);
        ctl(
            &cluster,
            next,
            &["add_user", &format!("during-{node}"), "x"],
        );
        cluster.start_node(node);
        await_users(&cluster, node, 2 * node + 2);
    }

    for node in 0..NODES {
        cluster.stop(node);
    }
    cluster.start_all();
    await_users(&cluster, 0, 2 * NODES);
    cluster.finish();
}

#[test]
fn operations_go_on_if_the_trail_cannot_be_written() {
    let mut cluster = start();
    cluster.stop(0);
    // Opening a named pipe that nobody writes to blocks, as a hung disk does.
    let file = cluster.data(0).join("audit/records.jsonl");
    std::fs::remove_file(&file).expect("the node has written it");
    let made = std::process::Command::new("mkfifo").arg(&file).status();
    assert!(made.is_ok_and(|status| status.success()));

    cluster.start_node(0);
    ctl(&cluster, 0, &["add_user", "late", "x"]);
    assert!(ctl(&cluster, 0, &["list_events", "--object", "late"]).contains("add_user"));
    cluster.finish();
}

/// Sends the same request without a body many times on one connection.
fn flood(cluster: &Cluster, request: &str, count: usize) {
    let stream = TcpStream::connect(cluster.tls_address(0)).expect("the node listens");
    let mut reader = BufReader::new(&stream);
    let text = format!("{request} HTTP/1.1\r\nhost: warren\r\n{SHOP}\r\n\r\n");
    for _ in 0..count {
        (&stream).write_all(text.as_bytes()).expect("it is open");
        let mut body_len = 0;
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            assert!(reader.read_line(&mut line).is_ok_and(|len| len > 0));
            if let Some(len) = line.to_lowercase().strip_prefix("content-length:") {
                body_len = len.trim().parse().expect("it is a number");
            }
        }
        let mut body = vec![0; body_len];
        reader.read_exact(&mut body).expect("the body follows");
    }
}

#[test]
fn a_flood_pushes_out_only_itself() {
    const FLOOD_LEN: usize = 20_000;

    let cluster = start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &durable("invoices"));
    fill(&mut client, "invoices", &["a"]);
    client.call(channel, &purge("invoices"));

    // Each of these records takes about a kilobyte, so the flood has ten times the trail's room.
    let long = "x".repeat(255);
    let request = format!("DELETE /api/permissions/{long}/{long}");
    flood(&cluster, &request, FLOOD_LEN);

    assert_one(&cluster, "operation=add_user", &json!({"outcome": "done"}));
    assert_one(&cluster, "object=invoices", &json!({"messages_removed": 1}));
    let kept = cluster.rows(0, &["list_events"]).expect("it answers");
    assert!(kept.len() < FLOOD_LEN / 5, "{} records", kept.len());

    let file = cluster.data(0).join("audit/records.jsonl");
    let file_len = std::fs::metadata(file).expect("it exists").len();
    assert!(file_len < 14 << 20, "{file_len} bytes");
    assert!(logged(&cluster, "") < FLOOD_LEN / 10);
    await_some("the log says what it has left out", PATIENCE, || {
        if cluster
            .log(0)
            .contains("left out of the log for user \"shop\"")
        {
            Ok(())
        } else {
            Err(cluster.tail(0))
        }
    });
    cluster.finish();
}
