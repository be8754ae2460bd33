//! Attach and detach: addresses, refusals, permissions and dynamic queues.

use warren_tests::amqp::method::ExchangeDeclare;

use super::management::Management;
use super::*;
use crate::case::{delete, durable, exchange, exclusive, passive};

#[test]
fn the_brokers_attach_says_what_is_in_force() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("classic");
    let (link, answer) =
        client.attach(to(&queue).with(of!(attach: name = "mine", snd_settle_mode = 0u8)));
    answer.has(of!(attach: name = "mine", snd_settle_mode = 0u8, rcv_settle_mode = 0u8, source = of!(source),
        target = of!(target: address = &queue), max_message_size = 16u64 << 20));
    client.expect(of!(flow: handle = link, delivery_count = FIRST, link_credit = 170u32));
    let filter = map! { symbol("unknown") => described(symbol("unknown"), 1) };
    let source = of!(source: address = &queue, filter = filter);
    for (asked, given) in [(0u8, 0u8), (1, 1), (2, 0)] {
        let (_, answer) =
            client.attach(from(Null).with(of!(attach: snd_settle_mode = asked, source = &source)));
        answer.has(
            of!(attach: snd_settle_mode = given, initial_delivery_count = 0u32, source = of!(source:
            address = &queue, default_outcome = of!(released), distribution_mode = symbol("move"))),
        );
        answer["source"]["filter"]["unknown"].has(Null);
        assert!(
            answer["source"]["outcomes"]
                .items()
                .contains(&symbol("amqp:accepted:list"))
        );
    }
}

#[test]
fn addresses_are_percent_encoded_in_targets_and_in_messages() {
    let (mut stage, mut client) = begin();
    let exchange = stage.exchange("direct");
    let plain = stage
        .case
        .bound(&mut stage.old, 1, "a/ü b", name(&exchange), "k/+");
    stage.old.call(1, &bind(&plain, name(&exchange), ""));
    let queue = format!("/queues/{}.a%2F%c3%BC%20b", stage.case.prefix());
    let anonymous = client.sender(Null);
    let receiver = client.receiver(&queue);
    for (address, exchange, key) in [
        (&format!("{exchange}/k%2F%2B"), name(&exchange), "k/+"),
        (&format!("{exchange}/"), name(&exchange), ""),
        (&exchange, name(&exchange), ""),
        (&queue, "", &plain),
    ] {
        for link in [client.sender(address), anonymous] {
            client.publish(link, &[of!(properties: to = address), data("")]);
            let route = map! { symbol("x-exchange") => exchange, symbol("x-routing-key") => key };
            assert_eq!(client.take(receiver).annotations, route);
        }
    }
}

#[test]
fn a_bad_address_is_refused() {
    let mut client = connect(0);
    let bad = "bare /queue/q /topic/t /amq/queue/q /queues/a/b /queues/%zz /queues/%4 /queues/ü /exchanges/ \
        /exchanges//key /exchanges/amq.default/key /exchanges/amq.direct/a/b";
    for attach in bad
        .split(' ')
        .flat_map(|address| [to(address), from(address)])
    {
        refused(&mut client, attach).has_error("invalid-field", "Attach refused");
    }
    for attach in [to("/queues/"), from("/exchanges/amq.direct")] {
        refused(&mut client, attach).has_error("invalid-field", "Attach refused");
    }
    let long = format!("/exchanges/amq.direct/{}", "k".repeat(256));
    if differs("amqp10-long-keys") {
        client.sender(long);
    } else {
        refused(&mut client, to(long)).has_error("invalid-field", "Attach refused");
    }
}

#[test]
fn what_is_missing_locked_or_internal_is_refused() {
    let (Stage { mut old, case }, mut client) = begin();
    let locked = case.queue("locked");
    let inner = case.exchange("inner");
    old.call(1, &exclusive(&locked));
    old.call(
        1,
        &ExchangeDeclare {
            internal: true,
            ..exchange(&inner, "fanout")
        },
    );
    for attach in [to("/queues/missing"), from("/queues/missing")] {
        refused(&mut client, attach).has_error("not-found", "no queue 'missing' in vhost '/'");
    }
    refused(&mut client, to("/exchanges/missing"))
        .has_error("not-found", "no exchange 'missing' in vhost '/'");
    let text = format!(
        "cannot obtain exclusive access to locked {}",
        in_queue(&locked)
    );
    refused(&mut client, from(format!("/queues/{locked}"))).has_error("resource-locked", &text);
    client.fill(&format!("/queues/{locked}"), &["anybody may publish"]);
    let text = format!("forbidden to publish to internal {}", in_exchange(&inner));
    refused(&mut client, to(format!("/exchanges/{inner}"))).has_error("unauthorized-access", &text);
    let link = client.sender(Null);
    client.post(
        link,
        &[
            of!(properties: to = format!("/exchanges/{inner}")),
            data(""),
        ],
    );
    client
        .detached(link)
        .has_error("unauthorized-access", "publish to internal");
}

#[test]
fn what_is_not_implemented_is_refused() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("classic");
    let outcomes = of!(source: address = &queue, outcomes = Array(vec![symbol("amqp:other:list")]));
    for (attach, fields, text) in [
        (
            to(Null),
            of!(attach: target = of!(coordinator)),
            "Transactions not supported",
        ),
        (
            to(&queue),
            of!(attach: unsettled = map! { binary("t") => Null }),
            "Link recovery not supported",
        ),
        (
            from(&queue),
            of!(attach: incomplete_unsettled = true),
            "Link recovery not supported",
        ),
        (
            to(&queue),
            of!(attach: rcv_settle_mode = 1u8),
            "rcv-settle-mode second not supported",
        ),
        (
            from(Null),
            of!(attach: source = outcomes),
            "Outcomes not supported",
        ),
    ] {
        refused(&mut client, attach.with(fields)).has_error("not-implemented", text);
    }
}

#[test]
fn a_missing_permission_ends_the_session() {
    let case = Case::new();
    let account = Account::new(&case);
    let user = &account.name;
    let mut old = account.login(0).connect();
    old.channel();
    old.call(1, &durable("q"));
    old.call(1, &durable("mine"));
    ctl(&format!(
        "set_permissions -p {user} {user} ^mine '^(amq.topic|mine)' '^(amq.topic|mine)'"
    ));
    ctl(&format!(
        "set_topic_permissions -p {user} {user} amq.topic ^open ^open"
    ));
    let mut client = Client::connect(&account.login(0));
    let check = |client: &mut Client, what: &str| {
        let text = format!("{what} in vhost '{user}' refused for user '{user}'");
        client.ended().has_error("unauthorized-access", &text);
    };
    for (attach, what) in [
        (from("/queues/q"), "read access to queue 'q'"),
        (to("/queues/q"), "write access to exchange 'amq.default'"),
        (
            to("/exchanges/amq.direct"),
            "write access to exchange 'amq.direct'",
        ),
    ] {
        client.send_attach(attach);
        check(&mut client, what);
    }
    for (address, what) in [
        (
            "/exchanges/amq.direct",
            "write access to exchange 'amq.direct'",
        ),
        (
            "/exchanges/amq.topic/shut",
            "access to topic 'shut' in exchange 'amq.topic'",
        ),
    ] {
        let link = client.sender(Null);
        let open = of!(properties: to = "/exchanges/amq.topic/open");
        client
            .try_publish(link, &[open, data("")])
            .has(of!(released));
        client.post(link, &[of!(properties: to = address), data("")]);
        check(&mut client, what);
    }
    let binding = |source: &str, queue: &str| {
        map! { "source" => source, "destination_queue" => queue, "binding_key" => "shut", "arguments" => map! {} }
    };
    let naming = |key: &str| map! { "arguments" => map! { key => "x" } };
    for (request, body, what) in [
        ("GET /queues/q", Null, "access to queue 'q'"),
        ("PUT /queues/q", map! {}, "configure access to queue 'q'"),
        ("DELETE /queues/q", Null, "configure access to queue 'q'"),
        (
            "DELETE /queues/q/messages",
            Null,
            "read access to queue 'q'",
        ),
        (
            "PUT /exchanges/x",
            map! {},
            "configure access to exchange 'x'",
        ),
        (
            "DELETE /exchanges/x",
            Null,
            "configure access to exchange 'x'",
        ),
        (
            "PUT /queues/mine2",
            naming("x-dead-letter-exchange"),
            "write access to exchange 'x'",
        ),
        (
            "PUT /exchanges/mine",
            naming("alternate-exchange"),
            "write access to exchange 'x'",
        ),
        (
            "POST /bindings",
            binding("amq.topic", "q"),
            "write access to queue 'q'",
        ),
        (
            "POST /bindings",
            binding("amq.direct", "mine"),
            "read access to exchange 'amq.direct'",
        ),
        (
            "POST /bindings",
            binding("amq.topic", "mine"),
            "topic 'shut' in exchange 'amq.topic'",
        ),
        (
            "GET /bindings?src=amq.topic&dstq=q&key=open",
            Null,
            "write access to queue 'q'",
        ),
    ] {
        Management::attach(&mut client).send(request, body);
        check(&mut client, what);
    }
    drop((client, old));
    remove(&account);
}

#[test]
fn deleting_a_queue_detaches_its_links() {
    for kind in ["classic", "quorum", "stream"] {
        let (mut stage, mut consumer) = begin();
        let mut publisher = connect(0);
        let queue = stage.queue(kind);
        let receiver = consumer.receiver(&queue);
        let sender = publisher.sender(&queue);
        publisher.publish(sender, &[data("")]);
        let held = consumer.take(receiver);
        stage.old.call(1, &delete(name(&queue)));
        consumer
            .detached(receiver)
            .has_error("resource-deleted", "");
        publisher.detached(sender).has_error("resource-deleted", "");
        consumer.settle(&held, of!(accepted));
        consumer.sender(Null);
    }
}

#[test]
fn a_dynamic_queue_is_exclusive_and_ends_with_its_link() {
    let temporary = of!(source: dynamic = true, capabilities = Array(vec![symbol("temporary-queue")]),
        expiry_policy = symbol("link-detach"));
    for (attach, terminus) in [
        (from(Null).with(of!(attach: source = &temporary)), "source"),
        (
            to(Null).with(of!(attach: target = of!(target).with(temporary))),
            "target",
        ),
    ] {
        let (mut stage, mut client) = begin();
        let (link, answer) = client.attach(attach);
        let queue = answer[terminus]["address"].text();
        let properties = &answer[terminus]["dynamic_node_properties"];
        assert!(queue.starts_with("/queues/amq.dyn-"), "{queue}");
        assert_eq!(
            queue.contains("tests-link"),
            differs("amqp10-dynamic-names"),
            "{queue}"
        );
        answer[terminus]["dynamic"].has(true);
        let forms = [0x2bu64.into(), symbol("amqp:delete-on-close:list")]
            .map(|it| described(it, List(Vec::new())));
        assert!(
            forms.contains(&properties["lifetime-policy"]),
            "{properties:?}"
        );
        assert_eq!(properties["supported-dist-modes"].items(), [symbol("move")]);
        let (sender, receiver) = match terminus {
            "source" => (client.sender(queue), link),
            _ => (link, client.receiver(queue)),
        };
        client.publish(sender, &[data("mine")]);
        client.take(receiver).body.has(binary("mine"));
        refused(&mut connect(1), from(queue)).has_error("resource-locked", "");
        client.detach(link + 1);
        client.detach(link);
        stage.old.until("the queue is deleted", |old| {
            let channel = old.channel();
            (old.refused(channel, &passive(name(queue))).code == 404).then_some(())
        });
    }
}
