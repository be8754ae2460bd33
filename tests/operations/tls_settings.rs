//! RabbitMQ's TLS settings: each listener has its own, and refuses what they forbid.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use openssl::ssl::{Ssl, SslStream, SslVersion};
use serde_json::json;
use warren_tests::certificates::{AUTHORITY, Authority, LEAF, P256};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};

/// The listeners, by the node whose TLS port they use.
const AMQP: usize = 0;
const API: usize = 1;
const METRICS: usize = 2;

const CONF: &str = "
listeners.ssl.1 = 127.0.0.1:PORT0
ssl_handshake_timeout = 4000
handshake_timeout = 600000
ssl_options.certfile = DIR/node.pem
ssl_options.keyfile = DIR/locked.key
ssl_options.password = carrots
ssl_options.cacertfile = DIR/all.pem
ssl_options.verify = verify_peer
ssl_options.depth = 1
ssl_options.versions.1 = tlsv1.3
ssl_options.ciphers.1 = TLS_AES_128_GCM_SHA256
ssl_options.ciphers.2 = ECDHE-ECDSA-AES128-GCM-SHA256
ssl_options.crl_check = best_effort
ssl_options.crl_sources.1 = dir
ssl_options.crl_sources.1.path = DIR/lists
management.ssl.ip = 127.0.0.1
management.ssl.port = PORT1
management.ssl.certfile = DIR/rsa.pem
management.ssl.keyfile = DIR/rsa.key
management.ssl.cacertfile = DIR/all.pem
management.ssl.verify = verify_peer
management.ssl.honor_cipher_order = true
management.ssl.ciphers.1 = ECDH-RSA-AES256-SHA
management.ssl.ciphers.2 = TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
management.ssl.ciphers.3 = ECDHE-RSA-AES256-GCM-SHA384
management.ssl.ciphers.4 = TLS_AES_128_GCM_SHA256
management.ssl.versions.1 = tlsv1.2
management.ssl.depth = 1
prometheus.ssl.ip = 127.0.0.1
prometheus.ssl.port = PORT2
prometheus.ssl.certfile = DIR/sha1.pem
prometheus.ssl.keyfile = DIR/sha1.key
prometheus.ssl.cacertfile = DIR/all.pem
prometheus.ssl.verify = verify_peer
prometheus.ssl.fail_if_no_peer_cert = false
prometheus.ssl.versions.1 = tlsv1.2
prometheus.ssl.versions.2 = tlsv1.1
prometheus.ssl.ciphers.1 = ECDHE-ECDSA-AES128-SHA
prometheus.ssl.depth = 1
amqp_client.ssl_options.versions.1 = tlsv1.3
amqp_client.ssl_options.cacertfile = DIR/ca.pem
amqp_client.ssl_options.certfile = DIR/node.pem
amqp_client.ssl_options.keyfile = DIR/locked.key
amqp_client.ssl_options.depth = 0
";
const ADVANCED: &str = r#"[
{rabbitmq_management, [{ssl_config, [{crl_check, peer}, {crl_cache, {ssl_crl_hash_dir, {internal, [{dir, "DIR/lists"}]}}}]}]},
{rabbitmq_prometheus, [{ssl_config, [{crl_check, true}, {crl_cache, {ssl_crl_hash_dir, {internal, [{dir, "DIR/lists"}]}}}]}]}
]."#;

/// Label, kind of key, issuer, further arguments, and whether the three listeners accept it from a
/// client. Without extensions, a certificate has version 1.
const CERTIFICATES: [(&str, &str, &str, &str, [bool; 3]); 26] = [
    ("good", P256, "ca", LEAF, [true; 3]),
    ("rsa", "rsa:1024", "ca", "", [true; 3]),
    (
        "pss",
        "rsa-pss -pkeyopt rsa_keygen_bits:1024",
        "ca",
        LEAF,
        [true; 3],
    ),
    ("ed448", "ed448", "ca", LEAF, [true; 3]),
    ("sha1", P256, "ca", "-sha1", [true; 3]),
    ("middle", "rsa:1024", "ca", AUTHORITY, [true; 3]),
    ("upper", P256, "ca", AUTHORITY, [true; 3]),
    ("lower", P256, "upper", AUTHORITY, [true; 3]),
    ("own", P256, "own", LEAF, [false; 3]),
    // The issuers of these have no revocation list.
    ("of-own", P256, "own", LEAF, [true, false, false]),
    (
        "node",
        "ec -pkeyopt ec_paramgen_curve:P-521",
        "middle",
        LEAF,
        [true, false, false],
    ),
    ("deep", P256, "lower", LEAF, [false; 3]),
    ("md5", P256, "middle", "-md5", [false; 3]),
    ("tiny", "rsa:768", "ca", LEAF, [false; 3]),
    ("expired", P256, "ca", "-days 0", [false; 3]),
    ("stranger", P256, "stranger", LEAF, [false; 3]),
    ("of-stranger", P256, "stranger", LEAF, [false; 3]),
    ("of-good", P256, "good", LEAF, [false; 3]),
    (
        "end",
        P256,
        "end",
        "-extfile ca.cnf -extensions end",
        [false; 3],
    ),
    ("of-end", P256, "end", LEAF, [false; 3]),
    (
        "server",
        P256,
        "ca",
        "-extfile ca.cnf -extensions server",
        [false; 3],
    ),
    (
        "curve",
        "ec -pkeyopt ec_paramgen_curve:secp256k1",
        "ca",
        LEAF,
        [false; 3],
    ),
    ("in-delta", P256, "ca", LEAF, [false; 3]),
    ("revoked", P256, "ca", LEAF, [false; 3]),
    ("revoked-ca", P256, "ca", AUTHORITY, [false; 3]),
    ("orphan", P256, "revoked-ca", LEAF, [false, true, false]),
];

fn start() -> (Cluster, Authority) {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    let directory = cluster.path(0).join("tls").display().to_string();
    let authority = Authority::new(directory.clone().into());
    for (label, key, issuer, more, _) in CERTIFICATES {
        authority.make(label, label, key, issuer, more);
    }
    authority.openssl("pkey -in node.key -aes256 -passout pass:carrots -out locked.key");
    let read = |label| {
        fs::read_to_string(authority.file(&format!("{label}.pem"))).expect("it was written")
    };
    authority.write(
        "all.pem",
        &["ca", "middle", "upper", "lower", "own", "end", "revoked-ca"]
            .map(read)
            .concat(),
    );
    for chain in [["of-stranger", "stranger"], ["of-good", "good"]] {
        authority.write(&format!("{}.pem", chain[0]), &chain.map(read).concat());
    }
    fs::create_dir(authority.file("lists")).expect("the directory can be written");
    authority.revoke(
        "ca",
        &["revoked", "revoked-ca"],
        "lists/0.r0 -crlexts base -crl_lastupdate 20200101000000Z",
    );
    authority.revoke("ca", &["in-delta"], "lists/0.r1 -crlexts delta");
    authority.revoke("upper", &[], "lists/upper.pem");
    authority.revoke("lower", &[], "lists/lower.crl");
    authority.revoke("revoked-ca", &[], "empty");
    authority.openssl("crl -in empty -outform DER -out lists/empty.crl");
    let conf = [AMQP, API, METRICS]
        .into_iter()
        .fold(CONF.to_owned(), |conf, listener| {
            conf.replace(
                &format!("PORT{listener}"),
                cluster
                    .tls_address(listener)
                    .trim_start_matches("127.0.0.1:"),
            )
        });
    authority.write("rabbitmq.conf", &conf.replace("DIR", &directory));
    authority.write("advanced.config", &ADVANCED.replace("DIR", &directory));
    cluster.configure(
        0,
        "rabbitmq",
        &format!("config_dir = {directory:?}\nhome = {directory:?}"),
    );
    cluster.start_node(0);
    (cluster, authority)
}

fn dial(cluster: &Cluster, listener: usize) -> TcpStream {
    let socket = TcpStream::connect(cluster.tls_address(listener)).expect("it listens");
    socket
        .set_read_timeout(Some(PATIENCE))
        .expect("a positive time-out is accepted");
    socket
}

/// The connection, if the listener answers over it. That of AMQP answers with its protocol header.
fn ask(cluster: &Cluster, listener: usize, session: Ssl) -> Option<SslStream<TcpStream>> {
    let mut stream = session.connect(dial(cluster, listener)).ok()?;
    stream
        .write_all(b"GET /none HTTP/1.0\r\n\r\n")
        .and_then(|()| stream.read_exact(&mut [0; 4]))
        .ok()?;
    Some(stream)
}

#[test]
fn each_listener_and_the_bridges_obey_their_own_settings() {
    let (mut cluster, authority) = start();
    let await_log = |cluster: &Cluster, text: &str| {
        await_some(text, PATIENCE, || {
            if cluster.log(0).contains(text) {
                Ok(())
            } else {
                Err(cluster.tail(0))
            }
        });
    };
    await_log(&cluster, "serving the Prometheus metrics");
    let mut silent = dial(&cluster, AMQP);
    let accepted = |cluster: &Cluster, label| {
        [AMQP, API, METRICS]
            .map(|listener| ask(cluster, listener, authority.client(label)).is_some())
    };
    for (label, .., expected) in CERTIFICATES {
        assert_eq!(
            accepted(&cluster, Some(label)),
            expected,
            "{label}: {}",
            cluster.tail(0)
        );
    }
    assert_eq!(accepted(&cluster, None), [false, false, true]);
    await_log(
        &cluster,
        "'CN=revoked,O=warren' from 'CN=ca,O=warren' is refused: certificate revoked",
    );
    await_log(
        &cluster,
        "'CN=curve,O=warren' from 'CN=ca,O=warren' is refused: wrong curve",
    );
    await_log(
        &cluster,
        "'CN=node,O=warren' from 'CN=middle,O=warren' is refused: unable to get certificate CRL",
    );

    for (listener, version, ciphers, expected) in [
        (AMQP, SslVersion::TLS1_2, "ALL", None),
        (
            AMQP,
            SslVersion::TLS1_3,
            "ALL",
            Some("TLS_AES_128_GCM_SHA256"),
        ),
        (API, SslVersion::TLS1_3, "ALL", None),
        (
            API,
            SslVersion::TLS1_2,
            "ALL",
            Some("ECDHE-RSA-AES128-GCM-SHA256"),
        ),
        (API, SslVersion::TLS1_2, "CHACHA20", None),
        (METRICS, SslVersion::TLS1_3, "ALL", None),
        (METRICS, SslVersion::TLS1_2, "AESGCM", None),
        (
            METRICS,
            SslVersion::TLS1_1,
            "AES128",
            Some("ECDHE-ECDSA-AES128-SHA"),
        ),
        (METRICS, SslVersion::TLS1, "ALL", None),
    ] {
        let mut session = authority.client(Some("good"));
        session
            .set_min_proto_version(Some(version))
            .expect("a version");
        session
            .set_max_proto_version(Some(version))
            .expect("a version");
        session.set_cipher_list(ciphers).expect("ciphers");
        let agreed = ask(&cluster, listener, session)
            .and_then(|stream| Some(stream.ssl().current_cipher()?.name()));
        assert_eq!(agreed, expected, "{listener} {version:?} {ciphers}");
    }

    // No TLS session can be resumed, so a new revocation list applies to every later connection.
    for listener in [AMQP, API] {
        let stream = ask(&cluster, listener, authority.client(Some("good"))).expect("an answer");
        assert!(
            stream
                .ssl()
                .session()
                .is_none_or(|session| session.id().is_empty())
        );
    }
    authority.revoke("ca", &["good"], "lists/0.r0");
    cluster.signal(0, "HUP");
    await_some("the new list applies", PATIENCE, || {
        match accepted(&cluster, Some("good")) {
            [false, false, false] => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    for (name, listener, query, expected) in [
        (
            "locked",
            AMQP,
            "password=parsnips",
            "the password is missing or wrong",
        ),
        ("old", API, "password=carrots", "protocol version"),
        (
            "deep",
            AMQP,
            "password=carrots",
            "certificate chain too long",
        ),
        ("allowed", AMQP, "password=carrots&depth=1", "running"),
    ] {
        let uri = format!("amqps://{}?{query}", cluster.tls_address(listener));
        let shovel =
            json!({"src-uri": "amqp://", "src-queue": "from", "dest-uri": uri, "dest-queue": "to"});
        cluster
            .ctl(0, &["set_parameter", "shovel", name, &shovel.to_string()])
            .expect("a valid shovel");
        await_some(expected, PATIENCE, || {
            let rows = cluster.rows(0, &["shovel_status"])?;
            let is_told = rows
                .iter()
                .any(|row| row["name"] == name && row.to_string().contains(expected));
            if is_told {
                Ok(())
            } else {
                Err(format!("{rows:?}"))
            }
        });
    }
    assert!(!cluster.log(0).contains("carrots"));
    silent
        .read_to_end(&mut Vec::new())
        .expect("the node ends a connection without a handshake");
    cluster.finish();
}
