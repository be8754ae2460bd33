//! AMQP 1.0 with addresses of version 1, and with other limits on sessions and links.

use warren_tests::amqp::{Login, plain};
use warren_tests::amqp10::*;
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::of;

fn start(options: &[(&str, &str)]) -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(options);
    cluster.start_single();
    let client = Client::connect(&cluster.login(0));
    (cluster, client)
}

#[track_caller]
fn await_queues(cluster: &Cluster, expected: &[&str]) {
    await_some("only the expected queues exist", PATIENCE, || {
        let listed = cluster.ctl(0, &["-s", "list_queues", "name", "durable"])?;
        listed
            .lines()
            .eq(expected.iter().copied())
            .then_some(())
            .ok_or(listed)
    });
}

fn about(subject: &str) -> [Value; 2] {
    [of!(properties: subject = subject), data("")]
}

#[test]
fn a_client_gets_only_the_sessions_links_and_addresses_that_are_permitted() {
    let (cluster, mut client) = start(&[
        ("WARREN_AMQP_SESSIONS_MAX", "200"),
        ("WARREN_AMQP_LINKS_MAX", "2"),
    ]);
    for attach in [to("orders"), from("/topic/a")] {
        let (link, _) = client.attach(attach);
        client
            .detached(link)
            .has_error("invalid-field", "amqp_address_v1_not_permitted");
    }
    client.send_attach(to(Value::Null).with(of!(attach: handle = 2u32)));
    client
        .ended()
        .has_error("connection:framing-error", "maximum link handle value (1)");
    client.open["channel_max"].has(199u16);
    client.begin_on(199, of!(begin))["handle_max"].has(1u32);
    let begin = of!(begin: next_outgoing_id = 0u32, incoming_window = 1u32, outgoing_window = 1u32);
    client.socket.send(&frame(0, 200, &begin.bytes()));
    client
        .expect(of!(close))
        .has_error("connection:framing-error", "maximum channel number (199)");
    drop(client);
    cluster.finish();
}

#[test]
fn addresses_of_version_1_declare_bind_and_route() {
    let (cluster, mut client) = start(&[("WARREN_AMQP_ADDRESS_V1", "true")]);
    client.attach(to("").with(of!(attach: target = of!(target: address = "kept", durable = 1u32))));
    for (source, target, subject) in [
        ("a%2Fb c", "/queues/a%2Fb%20c", ""),
        ("/queue/kept", "kept", "ignored"),
        ("/amq/queue/kept", "/queue", "kept"),
        ("/queues/kept", "/amq/queue/kept", ""),
        (
            "/exchange/amq.direct/key",
            "/exchange/amq.direct/key",
            "ignored",
        ),
        ("/exchange/amq.direct/key", "/exchange/amq.direct", "key"),
        ("/exchange/amq.direct", "/exchange/amq.direct/", ""),
        ("/topic/a.#", "/topic/a.b", ""),
    ] {
        let receiver = client.receiver(source);
        let sender = client.sender(target);
        client.publish(sender, &about(subject));
        let delivery = client.take(receiver);
        delivery.properties["subject"].has(subject);
        client.settle(&delivery, of!(accepted));
        client.detach(receiver);
    }
    let sender = client.sender("/exchange/amq.direct");
    client
        .try_publish(sender, &about(&"k".repeat(256)))
        .has(of!(rejected));
    for (attach, condition) in [
        (to("/amq/queue/missing"), "not-found"),
        (from("/amq/queue/missing"), "not-found"),
        (to("/exchange/missing"), "not-found"),
        (from("/exchange/missing/key"), "not-found"),
        (to("/exchange/amq.rabbitmq.trace"), "unauthorized-access"),
        (to("amq.reserved"), "unauthorized-access"),
        (from("/queue"), "invalid-field"),
        (to("/exchange//kept"), "invalid-field"),
        (to("a/b"), "invalid-field"),
        (to("a\nb"), "invalid-field"),
    ] {
        let (link, _) = client.attach(attach);
        client.detached(link).has_error(condition, "");
    }
    await_queues(&cluster, &["a/b c\tfalse", "kept\ttrue"]);
    drop(client);
    cluster.finish();
}

#[test]
fn addresses_of_version_1_need_permissions() {
    let (cluster, mut client) = start(&[("WARREN_AMQP_ADDRESS_V1", "true")]);
    client.sender("old");
    let ctl = |arguments: &[&str]| cluster.ctl(0, arguments).expect("it is legal");
    ctl(&["add_user", "fern", "moss"]);
    ctl(&[
        "set_topic_permissions",
        "fern",
        "amq.topic",
        "^own$",
        "^own$",
    ]);
    let login = Login {
        response: plain("fern", "moss"),
        ..cluster.login(0)
    };
    for ([configure, write, read], attach, text) in [
        (
            ["^$", ".*", ".*"],
            to("new"),
            "configure access to queue 'new'",
        ),
        (
            ["^$", ".*", ".*"],
            from("old"),
            "configure access to queue 'old'",
        ),
        (
            ["^$", ".*", ".*"],
            from("/topic/own"),
            "configure access to queue 'amq.gen",
        ),
        (
            [".*", "^$", ".*"],
            to("/amq/queue/old"),
            "write access to exchange 'amq.default'",
        ),
        (
            [".*", "^$", ".*"],
            to("/queue"),
            "write access to exchange 'amq.default'",
        ),
        (
            [".*", "^$", ".*"],
            from("/topic/own"),
            "write access to queue 'amq.gen",
        ),
        (
            [".*", ".*", "^$"],
            from("old"),
            "read access to queue 'old'",
        ),
        (
            [".*", ".*", "gen"],
            from("/topic/own"),
            "read access to exchange 'amq.topic'",
        ),
        (
            [".*", ".*", "topic"],
            from("/topic/own"),
            "read access to queue 'amq.gen",
        ),
        ([".*", ".*", ".*"], from("/topic/other"), "topic 'other'"),
        ([".*", ".*", ".*"], to("/topic/other"), "topic 'other'"),
    ] {
        ctl(&["set_permissions", "fern", configure, write, read]);
        client = Client::connect(&login);
        client.send_attach(attach);
        client.ended().has_error("unauthorized-access", text);
        await_queues(&cluster, &["old\tfalse"]);
    }
    let sender = client.sender("/exchange/amq.topic");
    client.try_publish(sender, &about("own")).has(of!(released));
    client.post(sender, &about("other"));
    client
        .ended()
        .has_error("unauthorized-access", "topic 'other'");
    drop(client);
    cluster.finish();
}
