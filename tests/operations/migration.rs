//! `warrenctl migrate`, with a single Warren as the source. `compatibility/migration.py` moves in
//! from a RabbitMQ.

use serde_json::{Value as Json, json};
use warren_tests::amqp::method::{BasicConsume, BasicReject, QueueDeclare};
use warren_tests::amqp::shorthand::{
    bind, consume, counts, delete, drain, durable, fill, passive, prefetch, until_ready, with,
};
use warren_tests::amqp::wire::{Properties, Table};
use warren_tests::amqp::{Client, Login, Socket, plain};
use warren_tests::certificates::Authority;
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::operator::ctl;
use warren_tests::tokens::{EVERYTHING, Key, claims};

/// Starts a source with the user `app`. Returns it and its URL.
fn start_source(new: &Cluster) -> (Cluster, String) {
    let mut old = new.prepare_another(&[("WARREN_AMQP_CHANNEL_MAX", "77")]);
    old.prepare_single();
    let http = old.tls_address(0);
    old.spawn_with(0, &[("WARREN_MANAGEMENT_LISTEN", &http)]);
    old.await_ready(0);
    add_user(&old, "app");
    (old, format!("http://guest:guest@{http}"))
}

fn add_user(cluster: &Cluster, user: &str) {
    ctl(cluster, 0, &["add_user", user, "secret"]);
    ctl(cluster, 0, &["set_permissions", user, ".*", ".*", ".*"]);
}

fn login(cluster: &Cluster, node: usize, user: &str) -> Login {
    Login {
        response: plain(user, "secret"),
        ..cluster.login(node)
    }
}

fn connect(cluster: &Cluster, node: usize) -> (Client, u16) {
    let mut client = login(cluster, node, "app").connect();
    let channel = client.channel();
    (client, channel)
}

fn argument(name: &str, value: &str) -> Table {
    Table(vec![(name.into(), value.into())])
}

#[track_caller]
fn refused(cluster: &Cluster, arguments: &[&str], reason: &str) {
    let error = cluster.ctl(0, arguments).expect_err("it is refused");
    assert!(error.contains(reason), "{error}");
}

#[track_caller]
fn await_status(cluster: &Cluster, node: usize, is_awaited: impl Fn(&Json) -> bool) -> Json {
    await_some("the migration goes on", PATIENCE, || {
        let row = cluster.rows(node, &["migrate", "status"])?.remove(0);
        if is_awaited(&row) {
            Ok(row)
        } else {
            Err(row.to_string())
        }
    })
}

#[test]
fn clients_are_relayed_and_then_find_their_messages_here_although_a_node_dies() {
    let mut new = Cluster::start();
    let (old, url) = start_source(&new);
    add_user(&old, "leaver");
    let (mut direct, channel) = connect(&old, 0);
    let work = with(
        "work",
        "quorum",
        argument("x-dead-letter-exchange", "amq.direct"),
    );
    for queue in [
        durable("obsolete"),
        with("log", "stream", Table::default()),
        work,
    ] {
        direct.call(channel, &queue);
    }
    direct.call(channel, &bind("work", "amq.direct", "key"));
    fill(&mut direct, "log", &["a", "b"]);
    ctl(&new, 0, &["migrate", "start", &url]);
    refused(
        &new,
        &["set_policy", "p", ".*", r#"{"max-length":1}"#],
        "has not moved to this cluster yet",
    );
    refused(
        &new,
        &["purge_queue", "work"],
        "has not moved to this cluster yet",
    );
    refused(
        &new,
        &["delete_queue", "work"],
        "has not moved to this cluster yet",
    );

    let (mut relayed, _) = connect(&new, 1);
    relayed.call(channel, &delete("obsolete"));
    relayed.call(channel, &durable("late"));
    fill(&mut relayed, "late", &["1", "2", "3"]);
    relayed.publish(
        channel,
        "amq.direct",
        "key",
        &Properties {
            user_id: Some("app".into()),
            ..Properties::persistent()
        },
        b"job",
    );
    // A rejection leads back into the queue, with one more death.
    let reject = |client: &mut Client| {
        let (job, _) = client.until("the job is there", |client| {
            client.get(channel, "work", false)
        });
        client.send(
            channel,
            &BasicReject {
                delivery_tag: job.tag,
                requeue: false,
            },
        );
        job
    };
    (0..5).for_each(|_| drop(reject(&mut direct)));
    until_ready(&mut direct, channel, "work", 1);
    ctl(&old, 0, &["delete_user", "leaver"]);
    refused(&new, &["migrate", "switch"], "user 'app' at 127.0.0.1");

    refused(
        &new,
        &["migrate", "switch", "--force", "--follow", "none"],
        "has no queue 'none'",
    );
    let account = &new
        .rows(0, &["migrate", "switch", "--force", "--follow", "late"])
        .expect("it is committed")[0];
    assert_eq!([relayed.closed(0).code, direct.closed(0).code], [320; 2]);
    login(&old, 0, "app").refused();
    login(&new, 0, "leaver").refused();
    refused(&new, &["migrate", "abort"], "cannot be aborted");
    new.kill(0);
    await_status(&new, 1, |row| row["state"] == "done");
    assert_eq!(
        json!(["queue", "found", "moved", "left"].map(|field| &account["queues"][1][field])),
        json!(["log", 2, 2, 0])
    );
    let (mut client, _) = connect(&new, 1);
    client.until("the shovel has moved the backlog", |client| {
        (counts(client, channel, "late").0 >= 3).then_some(())
    });
    assert!(drain(&mut client, channel, "late").ends_with(&["3".to_owned()]));
    let job = reject(&mut client);
    assert_eq!(
        (
            &*job.exchange,
            &*job.routing_key,
            job.content.properties().user_id
        ),
        ("amq.direct", "key", Some("app".into()))
    );
    // A repeat may come between.
    let deaths = [(); 2].map(|()| reject(&mut client).content.properties().headers);
    assert!(
        format!("{deaths:?}").contains(r#"("count", I64(6))"#),
        "{deaths:?}"
    );
    client.call(channel, &prefetch(10));
    client.call(
        channel,
        &BasicConsume {
            arguments: argument("x-stream-offset", "first"),
            ..consume("log", "")
        },
    );
    assert_eq!(
        [
            client.delivery(channel).text(),
            client.delivery(channel).text()
        ],
        ["a", "b"]
    );
    assert_eq!(client.refused(channel, &passive("obsolete")).code, 404);
    new.start_node(0);
    new.finish();
    old.finish();
}

#[test]
fn a_switch_that_meets_a_message_which_it_cannot_take_is_undone_and_uses_up_no_delivery_limit() {
    let mut new = Cluster::prepare(&[]);
    let (old, url) = start_source(&new);
    new.prepare_single();
    new.spawn_with(0, &[("WARREN_AMQP_MESSAGE_SIZE_MAX", "1024")]);
    new.await_ready(0);
    let (mut direct, channel) = connect(&old, 0);
    let limited = Table::from([("x-delivery-limit", 3)]);
    for queue in [
        with("jobs", "quorum", limited),
        durable("large"),
        QueueDeclare {
            auto_delete: true,
            ..durable("unused")
        },
    ] {
        direct.call(channel, &queue);
        fill(&mut direct, &queue.queue, &["first", "second"]);
    }
    fill(&mut direct, "large", &[&"x".repeat(2_000)]);
    direct.close();
    ctl(&new, 0, &["migrate", "start", &url]);
    for _ in 0..2 {
        refused(
            &new,
            &["migrate", "switch"],
            "undone: queue 'large': a message has 2000 bytes",
        );
    }
    refused(
        &new,
        &["migrate", "switch"],
        "queue 'jobs' has a delivery limit of 3",
    );
    assert!(
        new.rows(0, &["list_queues", "messages"])
            .expect("a list")
            .iter()
            .all(|row| row["messages"] == 0)
    );
    let (mut relayed, _) = connect(&new, 0);
    assert_eq!(
        ["jobs", "large", "unused"].map(|queue| counts(&mut relayed, channel, queue).0),
        [2, 3, 2]
    );
    assert_eq!(drain(&mut relayed, channel, "large").len(), 3);
    relayed.close();

    ctl(&new, 0, &["migrate", "switch", "--follow", "jobs"]);
    let (mut client, _) = connect(&new, 0);
    until_ready(&mut client, channel, "jobs", 2);
    assert_eq!(
        ["jobs", "unused"].map(|queue| drain(&mut client, channel, queue)),
        [["first", "second"]; 2]
    );
    new.finish();
    old.finish();
}

#[test]
fn bad_input_changes_nothing_and_an_aborted_migration_goes_on_relaying() {
    let mut new = Cluster::prepare(&[]);
    let (old, url) = start_source(&new);
    new.prepare_single();
    let authority = Authority::new(new.path(0).join("tls"));
    authority.issue("server", "localhost");
    let listen = new.tls_address(0);
    let [certificate, key] = ["server.pem", "server.key"].map(|name| authority.file(name));
    new.configure(
        0,
        "tls",
        &format!("listen = [{listen:?}]\ncert_file = {certificate:?}\nkey_file = {key:?}"),
    );
    new.start_node(0);
    ctl(&old, 0, &["add_vhost", "foreign"]);
    ctl(&old, 0, &["set_user_tags", "app", "monitoring"]);
    let start = ["migrate", "start", &url, "-p", "/"];
    refused(
        &new,
        &["migrate", "start", &url.replace(":guest", ":wrong")],
        "or the password",
    );
    refused(
        &new,
        &[
            "migrate",
            "start",
            &url.replace("guest:guest", "app:secret"),
        ],
        "no administrator",
    );
    refused(
        &new,
        &["migrate", "start", &url.replace("http", "amqp")],
        "HTTP API",
    );
    refused(&new, &start[..3], "lacks permissions in vhost 'foreign'");
    let mut own = new.login(0).connect();
    let channel = own.channel();
    own.call(channel, &durable("own"));
    fill(&mut own, "own", &["x"]);
    refused(&new, &start, "is in use here, by user 'guest'");
    own.close();
    refused(&new, &start, "it has 1 messages");
    ctl(&new, 0, &["purge_queue", "own"]);
    for name in ["b", "a"] {
        let definition = r#"{"alternate-exchange":"rest"}"#;
        ctl(&old, 0, &["set_policy", name, "^amq.match$", definition]);
    }
    let plan = ctl(&new, 0, &["migrate", "plan", &url, "-p", "/"]);
    assert!(plan.contains("queue 'own' is deleted here"), "{plan}");
    assert!(plan.contains("'a' ties with 'b' at priority 0"), "{plan}");
    assert!(!ctl(&new, 0, &["list_users"]).contains("app"));

    ctl(&new, 0, &start);
    ctl(&new, 0, &["migrate", "abort"]);
    let socket = Socket::dial_to(&listen).with_tls(authority.client(None));
    let mut relayed = login(&new, 0, "app")
        .attempt_over(socket)
        .expect("it is relayed");
    let channel = relayed.channel();
    let large = "x".repeat(5 << 20);
    assert_eq!(relayed.tune.channel_max, 77);
    relayed.call(channel, &durable("q"));
    fill(&mut relayed, "q", &[&large]);
    assert_eq!(counts(&mut connect(&old, 0).0, channel, "q"), (1, 0));
    assert!(drain(&mut relayed, channel, "q") == [large]);
    await_status(&new, 0, |row| {
        row["state"] == "aborted" && row["relayed"] == 1
    });
    ctl(&new, 0, &["delete_vhost", "/"]);
    assert_eq!(relayed.closed(0).code, 320);
    new.finish();
    old.finish();
}

#[test]
fn a_token_is_relayed_as_it_is_and_gets_nothing_of_a_namesake() {
    let key = Key::new("k", "HS256");
    let mut new = Cluster::prepare(&[("WARREN_AUTH_BACKENDS", "internal,oauth2")]);
    new.prepare_single();
    new.configure(
        0,
        "oauth2",
        &format!(
            "resource_server_id = 'rabbitmq'\ninline_keys = '{{\"k\": {}}}'",
            key.jwk()
        ),
    );
    new.start_node(0);
    let (old, url) = start_source(&new);
    ctl(&new, 0, &["migrate", "start", &url]);
    let [token, foreign] =
        [EVERYTHING, "rabbitmq.read:other/*"].map(|scopes| key.sign(&claims("app", scopes)));
    let enters = |token| {
        Login {
            response: plain("", token),
            ..new.login(0)
        }
        .attempt()
        .is_ok()
    };
    assert!(!enters(&token));
    // The source has no OAuth 2, but accepts a token that is its user's password.
    for (token, is_relayed) in [(&token, true), (&foreign, false)] {
        ctl(&old, 0, &["change_password", "app", token]);
        assert_eq!(enters(token), is_relayed);
    }
    new.finish();
    old.finish();
}
