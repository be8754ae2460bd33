//! TLS for clients and between nodes: authentication, errors for invalid files, and certificate
//! renewal with open connections.

use std::fs;

use openssl::ssl::Ssl;
use warren_tests::amqp::fallible::{Connection, End};
use warren_tests::amqp::wire::Table;
use warren_tests::amqp::{self, Client, Input, Login, PROTOCOL_HEADER, Socket};
use warren_tests::amqp10;
use warren_tests::certificates::{Authority, LEAF, P256, tls_options};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::http;
use warren_tests::program::own;

/// Connects to a node's TLS port.
fn dial(cluster: &Cluster, node: usize, tls: Ssl) -> Socket {
    Socket::dial_to(&cluster.tls_address(node)).with_tls(tls)
}

fn external() -> Login {
    Login {
        mechanism: "EXTERNAL".into(),
        response: Vec::new(),
        properties: Table::default(),
        ..Login::default()
    }
}

/// Logs in with the socket's client certificate.
fn log_in(socket: Socket) -> Client {
    let client = external()
        .attempt_over(socket)
        .expect("the certificate names a user");
    let mechanisms = String::from_utf8_lossy(&client.start.mechanisms);
    assert!(
        mechanisms.split(' ').any(|one| one == "EXTERNAL"),
        "{mechanisms}"
    );
    client
}

fn certificate(client: &Client) -> Vec<u8> {
    client.socket.certificate().expect("the handshake is over")
}

#[test]
fn certificates_log_clients_in_and_are_reloaded_and_invalid_ones_are_reported() {
    let mut cluster = Cluster::prepare(&[]);
    let authority = Authority::new(cluster.path(0).join("tls"));
    authority.issue("node", "node");
    authority.issue("peers", "peers");
    authority.issue("client", "guest");
    for node in 0..NODES {
        cluster.configure(node, "cluster", &tls_options(&authority, "tls_", "peers"));
        let mut keys = tls_options(&authority, "", "node");
        keys += &format!(
            "\nlisten = [{:?}]\nverify_peer = true\n",
            cluster.tls_address(node)
        );
        keys += "cert_login_from = \"common_name\"";
        cluster.configure(node, "tls", &keys);
        cluster.spawn(node);
    }
    cluster.await_healthy();

    // The plaintext port still works alongside the TLS port.
    let connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    connection.close(PATIENCE).expect("a whole cluster closes");
    let client = log_in(dial(&cluster, 1, authority.client(Some("client"))));
    let rows = cluster.rows(
        0,
        &[
            "list_connections",
            "user",
            "ssl",
            "peer_cert_subject",
            "auth_mechanism",
        ],
    );
    let rows = rows.expect("a whole cluster answers");
    assert_eq!(rows.len(), 1, "{rows:?}");
    assert_eq!(
        (
            &rows[0]["ssl"],
            &rows[0]["peer_cert_subject"],
            &rows[0]["auth_mechanism"]
        ),
        (
            &true.into(),
            &"CN=guest,O=warren".into(),
            &"EXTERNAL".into()
        )
    );

    let socket = dial(&cluster, 1, authority.client(Some("client")));
    assert_eq!(amqp10::Client::start(socket).log_in(&external()), Some(0));

    // EXTERNAL is not offered without a client certificate. A certificate from an unknown CA is
    // rejected.
    let nameless = Login::start_over(dial(&cluster, 1, authority.client(None)));
    assert_eq!(nameless.start.mechanisms, b"PLAIN AMQPLAIN ANONYMOUS");
    let strange = Authority::new(cluster.path(0).join("strange"));
    strange.issue("client", "guest");
    fs::copy(authority.file("ca.pem"), strange.file("ca.pem")).expect("copied");
    let mut stranger = dial(&cluster, 1, strange.client(Some("client")));
    let is_refused = stranger.try_send(&PROTOCOL_HEADER).is_err()
        || matches!(stranger.frame(PATIENCE), Input::Gone);
    assert!(
        is_refused,
        "a certificate of another authority was believed"
    );

    // SIGHUP loads renewed certificates immediately, without affecting open connections.
    let before = certificate(&client);
    for label in ["node", "peers"] {
        authority.issue(label, label);
    }
    for node in 0..NODES {
        cluster.signal(node, "HUP");
    }
    let after = await_some("the new certificate is shown", PATIENCE, || {
        let client = log_in(dial(&cluster, 1, authority.client(Some("client"))));
        if certificate(&client) == before {
            return Err("the old one".to_owned());
        }
        Ok(client)
    });
    println!("renewed on {}", name(1));
    client.close();
    // A restarted node and its peers trust each other.
    cluster.kill(2);
    cluster.start_node(2);
    cluster.await_healthy();

    // Invalid certificate files are not loaded.
    let good = fs::read(authority.file("node.pem")).expect("it was written");
    fs::write(authority.file("node.pem"), "no certificate").expect("the directory can be written");
    let shown = certificate(&after);
    let marks: Vec<usize> = (0..NODES).map(|node| cluster.log(node).len()).collect();
    cluster.signal(1, "HUP");
    await_some("it says what is wrong", PATIENCE, || {
        let log = cluster.log(1).split_off(marks[1]);
        let text = "node.pem holds no certificate in PEM";
        if log.contains(text) { Ok(()) } else { Err(log) }
    });
    let again = log_in(dial(&cluster, 1, authority.client(Some("client"))));
    assert_eq!(certificate(&again), shown);
    again.close();

    // At startup an invalid file is fatal, and the error names it.
    cluster.kill(2);
    let failed = cluster.refused(2, &[]);
    assert_eq!(failed.status.code(), Some(78), "{}", failed.log);
    assert!(
        failed.log.contains("node.pem holds no certificate in PEM"),
        "{}",
        failed.log
    );
    fs::write(authority.file("node.pem"), good).expect("the directory can be written");
    let missing = authority.file("missing.key").display().to_string();
    let failed = cluster.refused(2, &[("WARREN_CLUSTER_TLS_KEY_FILE", &missing)]);
    assert_eq!(failed.status.code(), Some(78), "{}", failed.log);
    assert!(
        failed.log.contains(&format!("{missing} cannot be read")),
        "{}",
        failed.log
    );

    // The peers refuse a node without TLS, and log it.
    let mark = cluster.log(0).len();
    let plain = [
        ("WARREN_CLUSTER_TLS_CERT_FILE", ""),
        ("WARREN_CLUSTER_TLS_KEY_FILE", ""),
        ("WARREN_CLUSTER_TLS_CA_FILE", ""),
    ];
    cluster.spawn_with(2, &plain);
    await_some("it is named", PATIENCE, || {
        let log = cluster.log(0).split_off(mark);
        let text = format!("has no TLS connection to \\\"{}\\\"", name(2));
        let plain = text.replace('\\', "");
        if log.contains(&text) || log.contains(&plain) {
            Ok(())
        } else {
            Err(log)
        }
    });
    cluster.kill(2);
    cluster.start_node(2);
    cluster.await_healthy();
    after.close();
    cluster.finish();
}

#[test]
fn all_listeners_share_the_connection_limit_and_a_subject_alternative_name_logs_in() {
    let mut cluster = Cluster::prepare(&[("WARREN_AMQP_CONNECTIONS_MAX", "2")]);
    let authority = Authority::new(cluster.path(0).join("tls"));
    authority.issue("node", "node");
    // The certificate's subject alternative name is the IP address.
    authority.issue("client", "nobody");
    for node in 0..NODES {
        let mut keys = tls_options(&authority, "", "node");
        keys += &format!(
            "\nlisten = [{:?}]\nverify_peer = true\n",
            cluster.tls_address(node)
        );
        keys += "cert_login_from = \"subject_alternative_name\"\ncert_login_san_type = \"ip\"";
        cluster.configure(node, "tls", &keys);
        cluster.spawn(node);
    }
    cluster.await_healthy();
    let ctl = |arguments: &[&str]| cluster.ctl(0, arguments).expect("a whole cluster obeys");
    ctl(&["add_user", "127.0.0.1", "no matter"]);
    ctl(&["set_permissions", "127.0.0.1", ".*", ".*", ".*"]);
    let secured = || dial(&cluster, 0, authority.client(Some("client")));
    let plain = || Connection::open(&cluster.address(0), PATIENCE);
    let connection = plain().expect("the first");
    let client = log_in(secured());
    let text = "NOT_ALLOWED - connection refused: node connection limit (2) is reached";
    match plain().map(drop) {
        Err(End::Closed {
            code: 530,
            text: told,
        }) => assert_eq!(told, text),
        other => panic!("a third connection: {other:?}"),
    }
    let Err(amqp::End::Closed(told)) = external().attempt_over(secured()) else {
        panic!("a third connection is not told")
    };
    assert_eq!((told.code, told.text.as_str()), (530, text));
    connection.close(PATIENCE).expect("a whole cluster closes");
    // Retry, because a refused connection briefly still counts against the connection limit.
    await_some("room again", PATIENCE, || match plain() {
        Ok(connection) => connection.close(PATIENCE).map_err(|end| end.to_string()),
        Err(end) => Err(end.to_string()),
    });
    client.close();
    cluster.finish();
}

#[test]
fn check_config_finds_a_certificate_that_cannot_work() {
    let cluster = Cluster::prepare(&[]);
    let authority = Authority::new(cluster.path(0).join("tls"));
    authority.write("other.cnf", "subjectAltName=DNS:elsewhere");
    authority.write(
        "server.cnf",
        "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth",
    );
    authority.issue("good", "node");
    authority.make("expired", "node", P256, "ca", &format!("{LEAF} -days -1"));
    authority.make("elsewhere", "node", P256, "ca", "-extfile other.cnf");
    authority.make("only-server", "node", P256, "ca", "-extfile server.cnf");
    authority.make("self-signed", "node", P256, "self-signed", LEAF);

    let check = |prefix: &str, label: &str| {
        let mut command = own(&cluster.program);
        command.arg("--check-config").arg("-c").arg(cluster.file(0));
        for (option, file) in [
            ("cert", format!("{label}.pem")),
            ("key", format!("{label}.key")),
            ("ca", "ca.pem".to_owned()),
        ] {
            command.arg(format!("--{prefix}-{option}-file"));
            command.arg(authority.file(&file));
        }
        if prefix == "tls" {
            command.args(["--tls-listen", &cluster.tls_address(0)]);
        }
        command.output().expect("the program runs")
    };
    for prefix in ["cluster-tls", "tls"] {
        let output = check(prefix, "good");
        assert!(output.status.success(), "{output:?}");
    }
    for (prefix, label, reason) in [
        ("tls", "expired", "has expired"),
        ("cluster-tls", "expired", "has expired"),
        ("cluster-tls", "elsewhere", "mismatch"),
        ("cluster-tls", "only-server", "purpose"),
        ("cluster-tls", "self-signed", "self-signed"),
    ] {
        let output = check(prefix, label);
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(78), "{label}: {said}");
        assert!(said.contains(&format!("{label}.pem")), "{said}");
        assert!(said.contains(reason), "{said}");
    }
    cluster.finish();
}

#[test]
fn the_tool_reaches_a_node_by_its_name_and_the_metrics_have_the_expiry() {
    const DAY_S: u64 = 86_400;
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    let authority = Authority::new(cluster.path(0).join("tls"));
    authority.write("name.cnf", "subjectAltName=DNS:localhost");
    authority.make("node", "node", P256, "ca", "-extfile name.cnf -days 10");
    let text = fs::read_to_string(cluster.file(0)).expect("the file was written");
    let text = text.replace("=127.0.0.1:", "=localhost:");
    fs::write(cluster.file(0), text).expect("the file can be written");
    cluster.configure(0, "cluster", &tls_options(&authority, "tls_", "node"));

    http::spawn_with_http(&mut cluster, 0);
    cluster.await_ready(0);
    let file = authority.file("node.pem");
    let series = format!("warren_certificate_expiry_seconds{{file={file:?}}}");
    let seconds = http::metric(&cluster, &[0], &series);
    assert!((9 * DAY_S..=10 * DAY_S).contains(&seconds), "{seconds}");
    cluster.finish();
}
