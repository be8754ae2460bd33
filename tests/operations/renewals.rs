//! A connection lasts as long as its token, in both protocols, and a login as long as its client.

use std::net::TcpListener;

use warren_tests::amqp::method::{BasicCancel, ConnectionUpdateSecret};
use warren_tests::amqp::shorthand::{consume, durable};
use warren_tests::amqp::{Login, plain};
use warren_tests::amqp10::{Client, amqp_value, binary};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::of;
use warren_tests::tokens::{EVERYTHING, Key, claims, now_s};

fn update_secret(token: &str) -> ConnectionUpdateSecret {
    ConnectionUpdateSecret {
        secret: token.into(),
        reason: String::new(),
    }
}

/// Uses a new AMQP 1.0 session, and returns to the first.
fn put_token(client: &mut Client, channel: u16, token: &str) {
    let first = client.channel;
    client.begin_on(channel, of!(begin));
    let halves = [
        warren_tests::amqp10::to("/management"),
        warren_tests::amqp10::from("/management"),
    ];
    let [(sender, _), (receiver, _)] =
        halves.map(|half| client.attach(half.with(of!(attach: name = "pair"))));
    client.flow(of!(flow: handle = receiver, link_credit = 1u32));
    client.post(
        sender,
        &[
            of!(properties: to = "/auth/tokens", subject = "PUT"),
            amqp_value(binary(token)),
        ],
    );
    client.channel = first;
}

#[test]
fn a_token_expires_unless_its_own_user_renews_it() {
    let key = Key::new("k", "HS256");
    let mut cluster = Cluster::prepare(&[("WARREN_AUTH_BACKENDS", "internal,oauth2")]);
    cluster.prepare_single();
    cluster.configure(
        0,
        "oauth2",
        &format!(
            "resource_server_id = 'rabbitmq'\ninline_keys = '{{\"k\": {}}}'",
            key.jwk()
        ),
    );
    cluster.start_node(0);
    // They have 40 KB, as with many groups.
    let token = |user, scopes, lifetime_s: u64| {
        let mut claims = claims(user, scopes);
        claims["exp"] = (now_s() + lifetime_s).into();
        claims["groups"] = "g".repeat(30_000).into();
        key.sign(&claims)
    };
    let login = |token: &str| Login {
        response: plain("", token),
        ..cluster.login(0)
    };
    let short = login(&token("guest", EVERYTHING, 8));
    let long = token("guest", EVERYTHING, 600);
    let mut idle = short.connect();
    let mut idle10 = Client::connect(&short);
    let mut renewed = short.connect();
    let mut renewed10 = Client::connect(&short);
    renewed.call(0, &update_secret(&long));
    put_token(&mut renewed10, 5, &long);
    idle.closed(0)
        .connection_error_like(320, &["credential expired"]);
    idle10
        .expect(of!(close))
        .has_error("unauthorized-access", "credential expired");

    let channel = renewed.channel();
    let lesser = token("guest", "rabbitmq.read:*/other", 600);
    renewed.call(channel, &durable("q"));
    renewed.call(channel, &consume("q", "c"));
    renewed10.receiver("/queues/q");
    renewed.call(0, &update_secret(&lesser));
    renewed.expect::<BasicCancel>(channel);
    put_token(&mut renewed10, 6, &lesser);
    renewed10
        .ended()
        .has_error("unauthorized-access", "read access to queue 'q'");

    // Neither the local namesake's password nor another user's token is accepted.
    renewed
        .refused(0, &update_secret("guest"))
        .connection_error_like(530, &["New secret was refused"]);
    put_token(&mut renewed10, 7, &token("other", EVERYTHING, 600));
    renewed10
        .expect(of!(close))
        .has_error("unauthorized-access", "New secret was refused");

    Login {
        response: plain(&long, ""),
        ..cluster.login(0)
    }
    .refused();
    await_some("the refusal", PATIENCE, || {
        cluster
            .log(0)
            .find("(a token)")
            .ok_or_else(|| cluster.tail(0))
    });
    assert!(!cluster.log(0).contains("eyJ"));
    cluster.finish();
}

#[test]
fn a_login_that_waits_for_a_backend_ends_with_its_client() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let mut cluster = Cluster::prepare(&[
        ("WARREN_AUTH_BACKENDS", "internal,http"),
        ("WARREN_AMQP_HANDSHAKE_TIMEOUT_MS", "600000"),
    ]);
    cluster.prepare_single();
    let address = silent.local_addr().expect("it is bound");
    cluster.configure(
        0,
        "auth_http",
        &format!("user_url = 'http://{address}/'\ntimeout_ms = 600000"),
    );
    cluster.start_node(0);
    let login = Login {
        response: plain("ann", "secret"),
        ..cluster.login(0)
    };
    let mut client = login.start();
    client.send(0, &login.start_ok());
    let _request = silent.accept();
    let count = || {
        cluster
            .rows(0, &["list_connections"])
            .map(|rows| rows.len())
    };
    assert_eq!(count(), Ok(1));
    drop(client);
    await_some("the connection ends", PATIENCE, || {
        (count()? == 0).then_some(()).ok_or_else(String::new)
    });
    cluster.finish();
}
