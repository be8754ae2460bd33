//! Nodes obey the defaults, rules and interceptors of RabbitMQ's configuration.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::{Value as Json, json};
use warren_tests::amqp::method::*;
use warren_tests::amqp::shorthand::*;
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::amqp::{Login, plain};
use warren_tests::amqp10;
use warren_tests::cluster::{Cluster, name};

/// A time in 2023.
const RECENT_MS: i64 = 1_700_000_000_000;
const DEFAULTS: &str = "
    default_limits.vhosts.1.pattern = ^tenant
    default_limits.vhosts.1.max_queues = 1
    default_limits.vhosts.1.max_connections = 1
    default_limits.vhosts.2.max_queues = 7
    default_policies.operator.cap.max_length = 2
    default_users.watcher.vhost_pattern = ^(tenant|/)
    default_users.watcher.password = watching
    default_users.watcher.configure = ^own";

/// Prepares a single node with these files in RabbitMQ's directory, for which `DIR` stands.
fn node_with(files: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    for (name, text) in files {
        write(&cluster, name, text);
    }
    read_files(&cluster, 0);
    cluster
}

fn read_files(cluster: &Cluster, node: usize) {
    cluster.configure(
        node,
        "rabbitmq",
        &format!(
            "config_dir = {:?}\nhome = {:?}",
            cluster.path(0),
            cluster.path(node)
        ),
    );
}

fn write(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.path(0).join(name);
    fs::write(
        &path,
        text.replace("DIR", &cluster.path(0).to_string_lossy()),
    )
    .expect("the directory can be written");
    path.display().to_string()
}

fn ctl(cluster: &Cluster, line: &str) -> Result<String, String> {
    cluster.ctl(0, &Vec::from_iter(line.split(' ')))
}

fn import(cluster: &Cluster, document: &Json) -> Result<String, String> {
    cluster.ctl(
        0,
        &[
            "import_definitions",
            &write(cluster, "import.json", &document.to_string()),
        ],
    )
}

/// Sends a PUT as `guest`, and returns the whole response.
fn put(address: &str, path: &str, body: &str) -> String {
    let mut socket = TcpStream::connect(address).expect("the HTTP API listens");
    let head = "host: a\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\ncontent-type: application/json\r\nconnection: close";
    write!(
        socket,
        "PUT /api{path} HTTP/1.1\r\n{head}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .expect("it reads");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("it answers");
    response
}

fn login(cluster: &Cluster, user: &str, password: &str, vhost: &str) -> Login {
    Login {
        response: plain(user, password),
        vhost: vhost.to_owned(),
        ..cluster.login(0)
    }
}

/// Checks that a vhost has the user, the policy and the limits of [`DEFAULTS`].
fn has_defaults(cluster: &Cluster, vhost: &str, password: &str) {
    let login = login(cluster, "watcher", password, vhost);
    let mut client = login.connect();
    let [one, other] = [client.channel(), client.channel()];
    client.call(one, &durable("own"));
    fill(&mut client, "own", &["1", "2", "3"]);
    assert_eq!(drain(&mut client, one, "own"), ["2", "3"], "{vhost}");
    assert_eq!(
        client.refused(one, &durable("foreign")).code,
        403,
        "{vhost}"
    );
    if vhost == "/" {
        assert!(
            ctl(cluster, "list_vhost_limits")
                .expect("a listing")
                .contains('7')
        );
    } else {
        assert_eq!(client.refused(other, &durable("own2")).code, 406, "{vhost}");
        login.refused();
    }
}

#[test]
fn new_vhosts_and_passwords_follow_the_rules_however_they_are_made() {
    let conf = format!(
        "{DEFAULTS}
        default_user_tags.administrator = true
        default_user_tags.impersonator = true
        credential_validator.validation_backend = rabbit_credential_validator_min_password_length"
    );
    let mut cluster = node_with(&[("rabbitmq.conf", &conf)]);
    let http = cluster.tls_address(0);
    cluster.spawn_with(0, &[("WARREN_MANAGEMENT_LISTEN", &http)]);
    cluster.await_ready(0);
    assert!(
        ctl(&cluster, "list_users")
            .expect("a listing")
            .contains("impersonator")
    );

    ctl(&cluster, "change_password watcher changed").expect("the first start has made the user");
    ctl(&cluster, "add_vhost tenant1").expect("a new vhost");
    assert!(put(&http, "/vhosts/tenant2", "{}").starts_with("HTTP/1.1 201"));
    import(
        &cluster,
        &json!({"vhosts": [{"name": "tenant3", "limits": []}, {"name": "other"}]}),
    )
    .expect("valid");
    for vhost in ["/", "tenant1", "tenant2", "tenant3"] {
        has_defaults(&cluster, vhost, "changed");
    }
    login(&cluster, "watcher", "changed", "other").refused();

    for answer in [
        ctl(&cluster, "add_user new four").expect_err("too short"),
        ctl(&cluster, "change_password watcher four").expect_err("too short"),
        import(
            &cluster,
            &json!({"users": [{"name": "new", "password": "four", "tags": []}]}),
        )
        .expect_err("too short"),
        put(&http, "/users/new", r#"{"password": "four", "tags": ""}"#),
    ] {
        assert!(
            answer.contains("minimum required password length is 5"),
            "{answer}"
        );
    }
    assert!(!(ctl(&cluster, "report").expect("a report") + &cluster.log(0)).contains("watching"));
    cluster.finish();
}

#[test]
fn the_default_user_gets_no_weak_password_and_only_its_tags() {
    let conf =
        "credential_validator.validation_backend = rabbit_credential_validator_password_regexp
        credential_validator.regexp = ^(?=.*[0-9]).{5,}$
        default_user_tags.administrator = false";
    let mut cluster = node_with(&[("rabbitmq.conf", conf)]);
    cluster.start_node(0);
    cluster.login(0).refused();
    assert!(cluster.log(0).contains("the default user cannot log in"));
    assert!(
        !ctl(&cluster, "list_users")
            .expect("a listing")
            .contains("administrator")
    );
    ctl(&cluster, "change_password guest letters").expect_err("it has no digit");
    ctl(&cluster, "change_password guest letters1").expect("it matches");
    login(&cluster, "guest", "letters1", "/").connect();
    cluster.finish();
}

#[test]
fn logins_and_the_default_users_permissions_are_restricted() {
    let conf = "auth_mechanisms.1 = PLAIN\nauth_mechanisms.2 = ANONYMOUS\nanonymous_login_user = none
        default_permissions.configure = ^own\ndefault_permissions.write = ^$\ndefault_permissions.read = ^$";
    let mut cluster = node_with(&[("rabbitmq.conf", conf)]);
    cluster.start_node(0);
    let table = b"\x05LOGINS\0\0\0\x05guest\x08PASSWORDS\0\0\0\x05guest";
    for (mechanism, response) in [("ANONYMOUS", Vec::new()), ("AMQPLAIN", table.to_vec())] {
        Login {
            mechanism: mechanism.to_owned(),
            response,
            ..cluster.login(0)
        }
        .refused();
    }
    let mut client = cluster.login(0).connect();
    let [configure, write, read] = [client.channel(), client.channel(), client.channel()];
    client.call(configure, &durable("own"));
    assert_eq!(client.refused(configure, &durable("foreign")).code, 403);
    assert_eq!(client.refused(read, &consume("own", "tag")).code, 403);
    client.publish(write, "", "own", &Properties::default(), b"");
    assert_eq!(client.closed(write).code, 403);
    drop(client);
    cluster.finish();
}

#[test]
fn neither_a_restart_nor_a_new_node_imports_unchanged_definitions() {
    let conf = format!(
        "{DEFAULTS}
        default_users.shop.password = overridden
        definitions.local.path = DIR/definitions.json
        definitions.skip_if_unchanged = true"
    );
    let definitions = r#"{"vhosts": [{"name": "/"}, {"name": "tenant"}],
        "users": [{"name": "shop", "password": "leaked", "tags": []}]}"#;
    let mut cluster = node_with(&[("rabbitmq.conf", &conf), ("definitions.json", definitions)]);
    cluster.start_node(0);
    assert!(
        !ctl(&cluster, "list_users")
            .expect("a listing")
            .contains("guest")
    );
    has_defaults(&cluster, "/", "watching");
    has_defaults(&cluster, "tenant", "watching");
    ctl(&cluster, "authenticate_user shop leaked")
        .expect("the definitions override a default user");

    ctl(&cluster, "change_password shop fresh").expect("the user exists");
    let foreign_hash =
        json!({"global_parameters": [{"name": "imported_definition_hash_value", "value": "0"}]});
    import(&cluster, &foreign_hash).expect("valid");
    cluster.stop(0);
    cluster.start_node(0);
    cluster.prepare_new(1);
    cluster.configure(1, "cluster", "join = true");
    read_files(&cluster, 1);
    cluster.start_node(1);
    cluster.has_members(&[0, 1]);
    ctl(&cluster, "authenticate_user shop fresh").expect("nothing was imported");

    write(
        &cluster,
        "definitions.json",
        &definitions.replace("leaked", "edited"),
    );
    cluster.stop(1);
    cluster.start_node(1);
    ctl(&cluster, "authenticate_user shop edited").expect("a changed file is imported");
    cluster.finish();
}

#[test]
fn clients_get_the_configured_defaults_and_refusals() {
    let conf = "deprecated_features.permit.transient_nonexcl_queues = false
        deprecated_features.permit.global_qos = false
        deprecated_features.permit.amqp_address_v1 = true
        queue_types.stream.enabled = false
        quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true
        channel_tx_message_max = 1";
    let advanced = "[{rabbit, [{default_consumer_prefetch, {false, 2}}]}].";
    let mut cluster = node_with(&[("rabbitmq.conf", conf), ("advanced.config", advanced)]);
    cluster.start_node(0);
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    for allowed in [
        exclusive("own"),
        quorum("q"),
        with("q", "classic", Table::from([("x-max-priority", 3)])),
    ] {
        client.call(channel, &allowed);
    }
    let stream =
        json!({"queues": [{"name": "s", "vhost": "/", "arguments": {"x-queue-type": "stream"}}]});
    import(&cluster, &stream).expect("the stream is left out");
    for (refused, text) in [
        (
            QueueDeclare {
                durable: false,
                ..durable("t")
            },
            "transient_nonexcl_queues",
        ),
        (with("s", "stream", Table::default()), "not enabled"),
        (
            with("q", "classic", Table::from([("x-max-length", 3)])),
            "x-max-length",
        ),
    ] {
        let channel = client.channel();
        assert!(
            client.refused(channel, &refused).text.contains(text),
            "{text}"
        );
    }

    amqp10::Client::connect(&cluster.login(0)).fill("plain", &["m"]);
    let features =
        ctl(&cluster, "-s list_deprecated_features --formatter table").expect("a listing");
    for row in [
        "amqp_address_v1\tdenied_by_default\tpermitted",
        "global_qos\tdenied_by_default\tdenied",
    ] {
        assert!(features.contains(row), "{features}");
    }

    fill(&mut client, "q", &["m"; 9]);
    client.call(channel, &consume("q", "default"));
    until_ready(&mut client, channel, "q", 7);
    client.call(
        channel,
        &BasicQos {
            global: true,
            ..prefetch(3)
        },
    );
    client.call(channel, &consume("q", "by itself"));
    until_ready(&mut client, channel, "q", 4);

    let channel = client.channel();
    client.call(channel, &TxSelect {});
    for _ in 0..2 {
        client.publish(channel, "", "q", &Properties::default(), b"");
    }
    assert!(client.closed(channel).text.contains("at most 1 messages"));

    // The kernel lists the node's end of the connection as established (01), with a keepalive timer
    // (02).
    let port = cluster
        .address(0)
        .parse::<SocketAddr>()
        .expect("an address")
        .port();
    client.until("a keepalive timer", |_| {
        let sockets = fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets");
        let mut rows = sockets
            .lines()
            .map(|line| Vec::from_iter(line.split_whitespace()));
        rows.any(|row| {
            row[1].ends_with(&format!(":{port:04X}")) && row[3] == "01" && row[5].starts_with("02")
        })
        .then_some(())
    });
    drop(client);
    cluster.finish();
}

#[test]
fn interceptors_annotate_messages_in_both_protocols() {
    for overwrites in [false, true] {
        let conf = format!(
            "message_interceptors.incoming.set_header_timestamp.overwrite = {overwrites}
            message_interceptors.incoming.set_header_routing_node.overwrite = {overwrites}
            message_interceptors.outgoing.timestamp.enabled = true"
        );
        let mut cluster = node_with(&[("rabbitmq.conf", &conf)]);
        cluster.start_node(0);
        let mut old = cluster.login(0).connect();
        let mut new = amqp10::Client::connect(&cluster.login(0));
        let channel = old.channel();
        old.call(channel, &durable("q"));
        old.confirm(channel);
        let headers = Table::from([
            ("timestamp_in_ms", Value::I64(1_000)),
            ("x-routed-by", "own".into()),
        ]);
        let own = Properties {
            timestamp: Some(1),
            headers: Some(headers),
            ..Properties::default()
        };
        for _ in 0..2 {
            new.fill("/queues/q", &["m"]);
            old.publish(channel, "", "q", &Properties::default(), b"m");
            old.publish(channel, "", "q", &own, b"m");
            old.confirmed(channel);
        }
        let node = name(0);
        let nodes: [&str; 3] = [&node, &node, if overwrites { &node } else { "own" }];
        for node in nodes {
            let got = old
                .get(channel, "q", true)
                .expect("a message")
                .0
                .content
                .properties();
            let headers = got.headers.expect("headers");
            let times =
                ["timestamp_in_ms", "x-opt-rabbitmq-sent-time"].map(|name| headers.get(name));
            let [Some(&Value::I64(received)), Some(&Value::I64(sent))] = times else {
                panic!("{headers:?}")
            };
            assert_eq!(got.timestamp, Some(received.unsigned_abs() / 1_000));
            assert_eq!(
                (received == 1_000, headers.get("x-routed-by")),
                (node == "own", Some(&node.into()))
            );
            assert!(received <= sent && sent >= RECENT_MS);
        }
        let link = new.receiver("/queues/q");
        for node in nodes {
            let got = new.take(link).annotations;
            got["x-routed-by"].has(node);
            assert!(matches!(
                got["x-opt-rabbitmq-received-time"],
                amqp10::Value::Timestamp(RECENT_MS..)
            ));
            assert!(matches!(
                got["x-opt-rabbitmq-sent-time"],
                amqp10::Value::I64(RECENT_MS..)
            ));
        }
        drop((old, new));
        cluster.finish();
    }
}
