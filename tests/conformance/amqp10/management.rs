//! The management node, through which RabbitMQ's client libraries declare their topology.

use super::*;
use crate::case::exclusive;

/// A pair of links to the management node.
pub(super) struct Management<'a> {
    client: &'a mut Client,
    sender: u32,
    receiver: u32,
    requests: u64,
}

impl<'a> Management<'a> {
    /// Attaches the sender first on even channels, and the receiver first on odd ones.
    pub(super) fn attach(client: &'a mut Client) -> Self {
        let paired = of!(attach: name = "pair", snd_settle_mode = 1u8, rcv_settle_mode = 0u8,
            source = of!(source: address = "/management"), target = of!(target: address = "/management"),
            properties = map! { symbol("paired") => true });
        let mut halves = [to(Null), from(Null)];
        let turn = usize::from(client.channel % 2);
        halves.rotate_left(turn);
        let links = halves.map(|half| {
            let (link, answer) = client.attach(half.with(paired.clone()));
            answer.has(&paired);
            link
        });
        let sender = links[turn];
        let receiver = links[1 - turn];
        client.expect(of!(flow: handle = sender, link_credit = given(8)));
        Self {
            client,
            sender,
            receiver,
            requests: 0,
        }
    }

    /// Sends a request, which is a method and a path.
    pub(super) fn send(&mut self, request: &str, body: Value) {
        let (method, path) = request.split_once(' ').expect("a method and a path");
        self.requests += 1;
        self.client
            .flow(of!(flow: handle = self.receiver, link_credit = 9u32));
        let properties = of!(properties: message_id = self.requests, to = path, subject = method, reply_to = "$me");
        let message = encode(&[properties, amqp_value(body)]);
        self.client.deliver(
            of!(transfer: handle = self.sender, settled = true),
            &message,
        );
    }

    /// Returns the body of the response, which must have this status.
    #[track_caller]
    fn ask(&mut self, request: &str, body: Value, status: u16) -> Value {
        self.send(request, body);
        let got = self.client.receive(self.receiver);
        assert_eq!(
            got.properties["subject"],
            status.to_string().into(),
            "{request}: {:?}",
            got.body
        );
        got.properties["correlation_id"].has(self.requests);
        got.application.has(map! { "http:response" => "1.1" });
        got.transfer["settled"].has(true);
        got.body
    }

    #[track_caller]
    fn refuses(&mut self, request: &str, body: Value, status: u16, text: &str) {
        let reason = self.ask(request, body, status);
        assert!(reason.text().contains(text), "{request}: {reason:?}");
    }
}

#[test]
fn a_queue_is_declared_inspected_purged_and_deleted() {
    for kind in KINDS {
        let (stage, mut client) = begin();
        let mut node = Management::attach(&mut client);
        let plain = stage.case.queue("a/b");
        let queue = format!("/queues/{}.a%2Fb", stage.case.prefix());
        let [put, get, delete] = ["PUT", "GET", "DELETE"].map(|method| format!("{method} {queue}"));
        let arguments = map! { "x-queue-type" => kind, "x-max-length" => 9i64 };
        for status in [201, 200] {
            let got = node.ask(&put, map! { "arguments" => &arguments }, status);
            got.has(map! {
                "name" => &plain, "vhost" => "/", "durable" => true, "auto_delete" => false, "exclusive" => false,
                "type" => kind, "arguments" => &arguments, "message_count" => 0u64, "consumer_count" => 0u32,
            });
            let own = &node.client.open["properties"]["node"];
            let Array(replicas) = &got["replicas"] else {
                panic!("{got:?}")
            };
            assert!(
                replicas.contains(own) && replicas.contains(&got["leader"]),
                "{got:?}"
            );
        }
        let other = map! { "arguments" => map! { "x-queue-type" => kind } };
        node.refuses(&put, other, 409, "inequivalent arg 'x-max-length'");
        node.client.fill(&queue, &["1", "2"]);
        let link = node.client.receiver(&queue);
        node.ask(&get, Null, 200)
            .has(map! { "message_count" => 2u64, "consumer_count" => 1u32 });
        node.client.detach(link);
        node.ask(&format!("{delete}/messages"), Null, 200)["message_count"].has(2u64);

        node.client.fill(&queue, &["3"]);
        for count in [1u64, 0] {
            node.ask(&delete, Null, 200)["message_count"].has(count);
        }
        node.refuses(&get, Null, 404, &format!("{} not found", in_queue(&plain)));
        node.ask(&format!("{delete}/messages"), Null, 404);
    }
}

#[test]
fn only_a_queue_that_a_client_has_declared_has_its_type_as_an_argument() {
    let (stage, mut client) = begin();
    let source = of!(source: dynamic = true, capabilities = Array(vec![symbol("temporary-queue")]));
    let (_, answer) = client.attach(of!(attach: role = true, source = source));
    let mut node = Management::attach(&mut client);
    let dynamic = node.ask(
        &format!("GET {}", answer["source"]["address"].text()),
        Null,
        200,
    );
    assert_eq!(dynamic["arguments"], map! {});
    let declared = node.ask(
        &format!("PUT /queues/{}", stage.case.queue("plain")),
        map! {},
        201,
    );
    assert_eq!(declared["arguments"], map! { "x-queue-type" => "classic" });
}

#[test]
fn exchanges_and_bindings_are_declared_listed_and_deleted() {
    let (mut stage, mut client) = begin();
    let mut node = Management::attach(&mut client);
    let source = stage.case.exchange("source");
    let next = stage.exchange("fanout");
    let queue = stage.queue("classic");
    stage.old.call(1, &bind(name(&queue), name(&next), ""));
    let put = format!("PUT /exchanges/{source}");
    node.ask(&put, map! {}, 204);
    node.ask(
        &put,
        map! { "type" => "direct", "durable" => true, "internal" => false },
        204,
    );
    node.refuses(
        &put,
        map! { "type" => "topic" },
        409,
        "inequivalent arg 'type'",
    );
    let link = node.client.sender(format!("/exchanges/{source}/a%3Bb"));
    for (field, short, target) in [
        ("destination_queue", "dstq", name(&queue)),
        ("destination_exchange", "dste", name(&next)),
    ] {
        let binding = |arguments: Value| {
            map! { "source" => &source, field => target, "binding_key" => "a;b", "arguments" => arguments }
        };
        let list = format!("GET /bindings?src={source}&{short}={target}&key=a%3Bb");
        node.ask("POST /bindings", binding(map! {}), 204);
        node.ask("POST /bindings", binding(map! { "n" => 1 }), 204);
        node.client.publish(link, &[data("")]);
        assert_eq!(node.ask(&list, Null, 200).items().len(), 2);
        for _ in 0..2 {
            node.ask(
                &format!("DELETE /bindings/src={source};{short}={target};key=a%3Bb;args="),
                Null,
                204,
            );
        }
        let left = node.ask(&list, Null, 200).items()[0].clone();
        left.has(binding(map! { "n" => 1 }));
        node.ask(&format!("DELETE {}", left["location"].text()), Null, 204);
        node.ask(&list, Null, 200).has(List(Vec::new()));
        node.client
            .try_publish(link, &[data("")])
            .has(of!(released));
    }
    for _ in 0..2 {
        node.ask(&format!("DELETE /exchanges/{source}"), Null, 204);
    }
    refused(&mut client, to(format!("/exchanges/{source}"))).has_error("not-found", "");
}

#[test]
fn a_request_does_not_overtake_a_large_message_for_many_queues() {
    let (mut stage, mut client) = begin();
    let exchange = stage.exchange("fanout");
    let queues = Vec::from_iter(
        (0..4).map(|at| stage.queue_with(&at.to_string(), "classic", Table::default())),
    );
    for queue in &queues {
        stage.old.call(1, &bind(name(queue), name(&exchange), ""));
    }
    let mut node = Management::attach(&mut client);
    let link = node.client.sender(&exchange);
    // The broker holds the message and the purge until it has answered the declarations.
    for label in ["a", "b", "c"] {
        let queue = stage.case.queue(label);
        node.send(&format!("PUT /queues/{queue}"), map! {});
    }
    for _ in 0..30 {
        node.client.post(link, &[data([0; 100_000])]);
    }
    node.send(&format!("DELETE {}/messages", queues[3]), Null);
    let last = (0..node.requests)
        .map(|_| node.client.receive(node.receiver))
        .last();
    last.expect("an answer").body["message_count"].has(30u64);
}

#[test]
fn a_refusal_has_a_status_and_a_text() {
    let (mut stage, mut client) = begin();
    let mut node = Management::attach(&mut client);
    let locked = stage.case.queue("locked");
    let stream = stage.queue("stream");
    stage.old.call(1, &exclusive(&locked));
    let unknown = || map! { "unknown" => 1 };
    let negative = map! { "arguments" => map! { "x-message-ttl" => -1 } };
    let binding = |source: &str| {
        map! { "source" => source, "destination_queue" => "missing", "binding_key" => "", "arguments" => map! {} }
    };
    let default = "operation not permitted on the default exchange";
    for (request, body, status, text) in [
        (
            "PUT /queues/",
            map! {},
            400,
            "declare queue with empty name not allowed",
        ),
        (
            "PUT /queues/a%0Ab",
            map! {},
            400,
            "line feed and carriage return",
        ),
        (
            "PUT /queues/amq.q",
            map! {},
            403,
            "starts with reserved prefix 'amq.'",
        ),
        ("PUT /queues/missing", unknown(), 400, "bad queue property"),
        (
            "PUT /queues/missing",
            negative,
            409,
            "invalid arg 'x-message-ttl'",
        ),
        (
            &format!("PUT /queues/{locked}"),
            map! {},
            400,
            "exclusive access",
        ),
        (
            &format!("DELETE /queues/{locked}"),
            Null,
            400,
            "exclusive access",
        ),
        (
            &format!("DELETE {stream}/messages"),
            Null,
            400,
            "purge not supported",
        ),
        ("PUT /exchanges/", map! {}, 403, default),
        (
            "PUT /exchanges/amq.x",
            map! {},
            403,
            "reserved prefix 'amq.'",
        ),
        (
            "DELETE /exchanges/amq.direct",
            Null,
            403,
            "reserved prefix 'amq.'",
        ),
        (
            "PUT /exchanges/missing",
            map! { "type" => "x" },
            400,
            "exchange type 'x'",
        ),
        (
            "PUT /exchanges/missing",
            unknown(),
            400,
            "bad exchange property",
        ),
        (
            "POST /bindings",
            binding("amq.direct"),
            400,
            "no queue 'missing'",
        ),
        ("POST /bindings", binding(""), 403, default),
        ("GET /bindings?src=&dstq=q&key=q", Null, 403, default),
        ("POST /bindings", unknown(), 400, "bad binding field"),
    ] {
        node.refuses(request, body, status, text);
    }
    node.ask("PUT /exchanges/amq.direct", map! {}, 204);
    if differs("amqp10-bad-request") {
        node.send("GET /unknown", Null);
        return client.ended().has_error("internal-error", "");
    }
    node.ask("GET /unknown", Null, 404);
    node.ask("POST /queues/missing", Null, 405);
    node.ask("DELETE /queues/missing?if-empty=true", Null, 400);
    node.ask("PUT /queues/missing", 1.into(), 400);
}

#[test]
fn a_queue_beyond_the_vhosts_limit_is_forbidden() {
    let account = Account::new(&Case::new());
    ctl(&format!(
        r#"set_vhost_limits -p {} '{{"max-queues":1}}'"#,
        account.name
    ));
    let mut client = Client::connect(&account.login(0));
    let mut node = Management::attach(&mut client);
    node.ask("PUT /queues/one", map! { "exclusive" => true }, 201)["exclusive"].has(true);
    node.refuses("PUT /queues/two", map! {}, 403, "queue limit");
    drop(client);
    remove(&account);
}
