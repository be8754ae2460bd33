//! Tokens let in whom the keys' owner has named and nobody else, whatever clients and the provider
//! do.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::{fs, thread};

use openssl::pkey::PKey;
use serde_json::{Value, json};
use warren_tests::amqp::shorthand::{bind, exclusive};
use warren_tests::amqp::{End, Login, plain};
use warren_tests::certificates::Authority;
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::tokens::{DISCOVERY, EVERYTHING, Key, Provider, base64, claims, now_s};

/// A cluster of one that is not started yet, and its provider.
fn prepare(keys: &[&Key]) -> (Cluster, Provider) {
    let mut cluster = Cluster::prepare(&[("WARREN_AUTH_BACKENDS", "oauth2,internal")]);
    cluster.prepare_single();
    let provider = Provider::start(cluster.path(0).join("provider"), keys);
    let Provider {
        issuer, ca_file, ..
    } = &provider;
    cluster.configure(
        0,
        "oauth2",
        &format!("resource_server_id = 'rabbitmq'\nissuer = {issuer:?}\ntls_ca_file = {ca_file:?}"),
    );
    (cluster, provider)
}

fn login(cluster: &Cluster, token: &str) -> Login {
    Login {
        response: plain("", token),
        ..cluster.login(0)
    }
}

fn enters(cluster: &Cluster, token: &str) -> bool {
    match login(cluster, token).attempt() {
        Ok(client) => client.close(),
        Err(End::Closed(closed)) if closed.code == 403 => return false,
        Err(end) => panic!("a refusal must look like a wrong password: {end:?}"),
    }
    true
}

fn token(key: &Key) -> String {
    key.sign(&claims("ann", EVERYTHING))
}

fn await_log(cluster: &Cluster, text: &str) {
    await_some(text, PATIENCE, || {
        cluster
            .log(0)
            .contains(text)
            .then_some(())
            .ok_or_else(|| cluster.tail(0))
    });
}

#[test]
fn every_kind_of_key_verifies_its_own_signatures_only() {
    let [rsa, p256, p384, ed, secret] =
        ["RS256", "ES256", "ES384", "EdDSA", "HS256"].map(|name| Key::new(name, name));
    let (mut cluster, _provider) = prepare(&[&rsa, &p256, &p384, &ed]);
    let authority = Authority::new(cluster.path(0).join("own"));
    let private = PKey::private_key_from_pem(&fs::read(authority.file("ca.key")).expect("a file"))
        .expect("a key");
    let mut keys = vec![Key {
        id: "certified".into(),
        algorithm: "ES256",
        private,
    }];
    let mut inline = json!({"HS256": secret.jwk()});
    for key in [&rsa, &p256, &p384, &ed] {
        let id = format!("{} in PEM", key.id);
        inline[&id] = key.pem().replace('\n', "\n    ").into();
        keys.extend([key.clone(), Key { id, ..key.clone() }]);
    }
    keys.extend(
        ["RS384", "RS512", "PS256", "PS384", "PS512"].map(|algorithm| Key {
            algorithm,
            ..rsa.clone()
        }),
    );
    keys.extend(["HS256", "HS384", "HS512"].map(|algorithm| Key {
        algorithm,
        ..secret.clone()
    }));
    let files = |name| format!("certified={}", authority.file(name).display());
    let refused = cluster.refused(0, &[("WARREN_OAUTH2_SIGNING_KEYS", &files("ca.cnf"))]);
    assert!(
        refused.log.contains("oauth2.signing_keys: certified"),
        "{}",
        refused.log
    );
    assert_eq!(refused.status.code(), Some(78));
    let fixed = format!(
        "signing_keys = [{:?}]\ninline_keys = '{inline}'\ndefault_key = 'EdDSA'",
        files("ca.pem")
    );
    cluster.configure(0, "oauth2", &fixed);
    cluster.start_node(0);

    for key in &keys {
        let good = token(key);
        let other = key.sign(&claims("bob", EVERYTHING));
        assert!(
            enters(&cluster, &good),
            "{} with {}: {}",
            key.id,
            key.algorithm,
            cluster.tail(0)
        );
        let ((message, _), (_, signature)) = good
            .rsplit_once('.')
            .zip(other.rsplit_once('.'))
            .expect("three parts");
        for wrong in [signature, "", "AAAA", &"A".repeat(signature.len())] {
            assert!(
                !enters(&cluster, &format!("{message}.{wrong}")),
                "{} with {wrong:?}",
                key.algorithm
            );
        }
    }
    let unnamed =
        |key: &Key| key.sign_with(&json!({"alg": key.algorithm}), &claims("ann", EVERYTHING));
    assert!(enters(&cluster, &unnamed(&ed)) && !enters(&cluster, &unnamed(&rsa)));
    let shown = cluster.log(0) + &cluster.ctl(0, &["environment"]).expect("the node runs");
    assert!(!shown.contains(secret.jwk()["k"].as_str().expect("a secret")));
    cluster.finish();
}

#[test]
fn forged_and_foreign_tokens_are_refused() {
    let [key, own, cipher] = ["k", "k", "cipher"].map(|id| Key::new(id, "ES256"));
    let published = Key::new("published", "HS256");
    let unlisted = Key::new("unlisted", "EdDSA");
    let (mut cluster, provider) = prepare(&[]);
    let mut for_encryption = cipher.jwk();
    for_encryption["use"] = "enc".into();
    provider.answer(
        "/keys",
        &json!({"keys": [for_encryption, 7, {"kty": "new"}, published.jwk(), unlisted.jwk(), key.jwk()]}),
    );
    provider.answer("/own", &json!({"keys": [own.jwk()]}));
    cluster.configure(
        0,
        "oauth2",
        "verify_issuer = true\nalgorithms = ['ES256', 'HS256']",
    );
    cluster.start_node(0);

    let mut good = claims("guest", EVERYTHING);
    good["iss"] = provider.issuer.clone().into();
    good["star"] = "*".into();
    good["slash"] = "amq.topic/*".into();
    let with = |name: &str, value: Value| {
        let mut changed = good.clone();
        changed[name] = value;
        key.sign(&changed)
    };
    let unsigned = |name| {
        format!(
            "{}.{}.",
            base64(json!({"alg": name, "kid": "k"}).to_string()),
            base64(good.to_string())
        )
    };
    let confused = |public: &[u8]| Key {
        algorithm: "HS256",
        private: PKey::hmac(public).expect("a key"),
        ..key.clone()
    };
    let der = key.private.public_key_to_der().expect("a public key");
    let own_header = json!({"alg": "ES256", "kid": "k", "jwk": own.jwk(), "jku": provider.issuer.clone() + "/own"});
    assert!(
        enters(&cluster, &with("groups", "g".repeat(20_000).into())),
        "{}",
        cluster.tail(0)
    );
    for (attack, token) in [
        ("none", unsigned("none")),
        ("none in capitals", unsigned("NONE")),
        ("no signature", unsigned("ES256")),
        (
            "the PEM text as a secret",
            confused(key.pem().as_bytes()).sign(&good),
        ),
        (
            "the curve's point as a secret",
            confused(&der[der.len() - 65..]).sign(&good),
        ),
        ("a key in the header", own.sign_with(&own_header, &good)),
        ("a published secret", published.sign(&good)),
        ("a key for encryption", cipher.sign(&good)),
        ("an algorithm that is not allowed", unlisted.sign(&good)),
        (
            "an extension",
            key.sign_with(&json!({"alg": "ES256", "kid": "k", "crit": ["b64"]}), &good),
        ),
        ("a foreign audience", with("aud", json!(["rabbitmq2", "*"]))),
        (
            "a foreign issuer",
            with("iss", (provider.issuer.clone() + ".example").into()),
        ),
        ("too early", with("nbf", (now_s() + 900).into())),
        ("too late", with("exp", now_s().into())),
        ("no end", with("exp", Value::Null)),
        ("a line for the log", with("sub", "a\nERROR".into())),
        ("no claims", key.sign(&json!([]))),
        (
            "nesting",
            format!("{}.e30.", base64(r#"{"a":"#.repeat(5_000))),
        ),
        ("a fourth part", key.sign(&good) + ".e30"),
        ("an empty password", String::new()),
    ] {
        assert!(!enters(&cluster, &token), "{attack}");
    }
    assert!(provider.requests("/own").is_empty());

    // The local user guest may do everything.
    let end = login(&cluster, &with("scope", "rabbitmq.read:{star}/*".into())).refused();
    assert!(
        matches!(&end, End::Closed(closed) if closed.code == 530),
        "{end:?}"
    );
    let scopes = "rabbitmq.configure:*/{star} rabbitmq.write:*/* rabbitmq.read:*/{slash} rabbitmq.read:*/amq.topic/{sub}.*";
    let mut client = login(&cluster, &with("scope", scopes.into())).connect();
    let [first, second] = [client.channel(), client.channel()];
    client.call(first, &exclusive("*"));
    client.call(first, &bind("*", "amq.topic", "guest.1"));
    assert_eq!(client.refused(first, &exclusive("q")).code, 403);
    assert_eq!(
        client.refused(second, &bind("*", "amq.topic", "#")).code,
        403
    );
    client.close();
    assert!(!cluster.log(0).contains("eyJ"), "a token is in the log");
    cluster.finish();
}

#[test]
fn a_rotation_is_followed_through_a_flood_of_unknown_keys() {
    let [old, new] = ["old", "new"].map(|id| Key::new(id, "ES256"));
    let (mut cluster, provider) = prepare(&[&old]);
    cluster.configure(
        0,
        "oauth2",
        "timeout_ms = 60000\ndiscovery_endpoint_params = ['appid=a&b']",
    );
    let metrics = cluster.tls_address(0);
    cluster.spawn_with(
        0,
        &[
            ("WARREN_PROMETHEUS_LISTEN", &metrics),
            ("WARREN_AMQP_HANDSHAKE_TIMEOUT_MS", "60000"),
        ],
    );
    cluster.await_ready(0);
    assert!(enters(&cluster, &token(&old)));
    assert!(provider.requests(DISCOVERY)[0].contains("?appid=a%26b "));

    // The old id now names another key, so that its refusal needs no further fetch.
    provider.publish(&[&new, &Key::new("old", "ES256")]);
    thread::scope(|scope| {
        for nth in 0..50 {
            let cluster = &cluster;
            let token = token(&Key {
                id: nth.to_string(),
                ..new.clone()
            });
            scope.spawn(move || assert!(!enters(cluster, &token)));
        }
        assert!(enters(&cluster, &token(&new)), "{}", cluster.tail(0));
    });
    assert!(!enters(&cluster, &token(&old)));
    assert_eq!(provider.requests("/keys").len(), 2);
    let mut stream = TcpStream::connect(metrics).expect("metrics are served");
    let mut page = String::new();
    stream
        .write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
        .and_then(|()| stream.read_to_string(&mut page))
        .expect("a page");
    assert!(
        page.contains("warren_oauth2_key_fetches_total{result=\"ok\"} 2\n"),
        "{page}"
    );
    cluster.finish();
}

#[test]
fn known_keys_do_not_wait_for_a_provider_that_hangs() {
    let [known, unknown] = ["known", "unknown"].map(|id| Key::new(id, "ES256"));
    let (mut cluster, provider) = prepare(&[&known]);
    cluster.configure(0, "oauth2", "timeout_ms = 600000");
    cluster.start_node(0);
    assert!(enters(&cluster, &token(&known)));
    provider.answer_raw("/keys", "");
    let stranger = login(&cluster, &token(&unknown));
    let mut waiting = stranger.start();
    waiting.send(0, &stranger.start_ok());
    await_some("the provider is asked again", PATIENCE, || {
        provider
            .requests("/keys")
            .get(1)
            .cloned()
            .ok_or_else(String::new)
    });
    assert!(enters(&cluster, &token(&known)));
    cluster.login(0).connect().close();
    cluster.finish();
}

#[test]
fn a_provider_that_misbehaves_lets_nobody_in() {
    let key = Key::new("k", "ES256");
    let (mut cluster, provider) = prepare(&[&key]);
    let set = json!({"keys": [key.jwk()]});
    let issuer = &provider.issuer;
    provider.answer_raw(
        "/short",
        &format!("HTTP/1.1 200 OK\r\ncontent-length: 999999999999\r\n\r\n{set}"),
    );
    provider.answer_raw(
        "/endless",
        &format!("HTTP/1.1 200 OK\r\n\r\n{set}{}", " ".repeat(2 << 20)),
    );
    provider.answer_raw(
        "/moved",
        "HTTP/1.1 302 Found\r\nlocation: /keys\r\ncontent-length: 0\r\n\r\n",
    );
    provider.answer(
        "/plain",
        &json!({"jwks_uri": issuer.replace("https", "http") + "/keys"}),
    );
    for (option, value, timeout_ms, reason) in [
        (
            "JWKS_URI",
            format!("{issuer}/short"),
            "300",
            "/short: no answer within 300 ms",
        ),
        (
            "JWKS_URI",
            format!("{issuer}/endless"),
            "8000",
            "length limit exceeded",
        ),
        (
            "JWKS_URI",
            format!("{issuer}/moved"),
            "8000",
            "the status 302",
        ),
        (
            "DISCOVERY_ENDPOINT_PATH",
            "plain".into(),
            "8000",
            "no jwks_uri with HTTPS",
        ),
        ("TLS_CA_FILE", String::new(), "8000", "certificate"),
    ] {
        cluster.spawn_with(
            0,
            &[
                (&format!("WARREN_OAUTH2_{option}"), &value),
                ("WARREN_OAUTH2_TIMEOUT_MS", timeout_ms),
            ],
        );
        cluster.await_ready(0);
        assert!(!enters(&cluster, &token(&key)), "{reason}");
        await_log(&cluster, reason);
        cluster.stop_all();
    }
    assert!(provider.requests("/keys").is_empty());
    cluster.finish();
}
