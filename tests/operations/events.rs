//! The event exchange: what each action publishes, and the ends of connections when nodes die or
//! drop events.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use warren_tests::amqp::method::{
    BasicCancel, BasicConsume, ChannelClose, ChannelOpen, ExchangeDeclare, ExchangeDelete,
    QueuePurge,
};
use warren_tests::amqp::shorthand::{
    bind, consume, delete, durable, exchange, exclusive, unbind, with,
};
use warren_tests::amqp::wire::{Table, Value};
use warren_tests::amqp::{Client, Login, PATIENCE, plain};
use warren_tests::cluster::{Cluster, NODES, await_some, name};
use warren_tests::http::{GUEST, ask};
use warren_tests::stomp;

const EXCHANGE: &str = "amq.rabbitmq.event";

/// An event's routing key under the name `key`, and its headers, as texts.
type Event = BTreeMap<String, String>;

/// Reads the durable queue `events`.
struct Subscriber {
    client: Client,
    channel: u16,
    unexpected: Vec<Event>,
}

fn text(value: &Value) -> String {
    match value {
        Value::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Value::Bool(truth) => truth.to_string(),
        Value::I64(number) => number.to_string(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(";"),
        Value::Table(table) => table
            .0
            .iter()
            .map(|(name, value)| format!("{name}:{};", text(value)))
            .collect(),
        other => format!("{other:?}"),
    }
}

impl Subscriber {
    fn new(login: &Login, keys: &[&str]) -> Self {
        let mut client = login.connect();
        let channel = client.channel();
        client.call(channel, &durable("events"));
        for key in keys.iter() {
            _ = client.call(channel, &bind("events", EXCHANGE, key))
        }
        Self {
            client,
            channel,
            unexpected: Vec::new(),
        }
    }

    /// Waits for an event for each line, in any order. A line has the key, and then headers as
    /// `name=value`; `by` is short for `user_who_performed_action`.
    #[track_caller]
    fn await_all(&mut self, lines: &str) {
        for line in lines.lines().map(|line| {
            format!(
                "key={}",
                line.trim().replace(" by=", " user_who_performed_action=")
            )
        }) {
            let is_meant = |event: &Event| {
                let mut fields = line.split(' ').filter_map(|field| field.split_once('='));
                fields.all(|(name, value)| event.get(name).map_or("", String::as_str) == value)
            };
            await_some(&line, PATIENCE, || {
                while let Some((got, _)) = self.client.get(self.channel, "events", true) {
                    let headers = got.content.properties().headers.unwrap_or_default().0;
                    let fields = headers
                        .iter()
                        .map(|(name, value)| (name.clone(), text(value)));
                    self.unexpected.push(
                        fields
                            .chain([("key".to_owned(), got.routing_key)])
                            .collect(),
                    );
                }
                let at = self
                    .unexpected
                    .iter()
                    .position(is_meant)
                    .ok_or_else(|| format!("{:#?}", self.unexpected))?;
                Ok(self.unexpected.remove(at))
            });
        }
    }

    /// The same, and there must be no other events.
    #[track_caller]
    fn expect(&mut self, lines: &str) {
        self.await_all(lines);
        // What nodes notice by themselves depends on the time.
        self.unexpected.retain(|event| {
            !["node.", "warren.", "shovel."]
                .iter()
                .any(|it| event["key"].starts_with(it))
        });
        assert!(self.unexpected.is_empty(), "{:#?}", self.unexpected);
    }
}

/// Has the listener of this section of the node's options use the address that is meant for TLS.
fn serve_http(cluster: &Cluster, node: usize, section: &str) {
    let text = std::fs::read_to_string(cluster.file(node)).expect("it was written");
    let open = format!("[{section}]\nlisten = [{:?}]", cluster.tls_address(node));
    let text = text.replace(&format!("[{section}]\nlisten = []"), &open);
    std::fs::write(cluster.file(node), text).expect("the directory can be written");
}

/// The first node serves its metrics.
fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    for node in 0..3 {
        cluster.configure(node, "events", "enabled = true");
        cluster.configure(node, "limits", "memory_high_watermark = \"400MiB\"");
        cluster.listen_for_stomp(node, "");
    }
    serve_http(&cluster, 0, "prometheus");
    cluster.start_all();
    cluster
}

fn ctl(cluster: &Cluster, node: usize, command: &str) {
    cluster
        .ctl(node, &Vec::from_iter(command.split(' ')))
        .unwrap_or_else(|error| panic!("{command}: {error}"));
}

fn connect(cluster: &Cluster, node: usize, name: &str) -> Client {
    Login {
        properties: Table::from([("connection_name", name)]),
        ..cluster.login(node)
    }
    .connect()
}

#[test]
fn each_action_is_published_once_with_its_user() {
    let cluster = start();
    let mut events = Subscriber::new(&cluster.login(0), &["#"]);
    events.expect(
        "binding.created source_name=amq.rabbitmq.event destination_name=events routing_key=# \
         vhost=/ by=guest",
    );
    for (command, expected) in [
        ("add_user u p", "user.created name=u by=rmq-cli"),
        ("set_user_tags u a b", "user.tags.set name=u tags=a;b"),
        ("clear_password u", "user.password.cleared name=u"),
        (
            "change_password u q",
            "user.password.changed name=u password=",
        ),
        (
            r#"set_user_limits u {"max-channels":9}"#,
            "user.limits.set username=u max-channels=9",
        ),
        (
            "set_permissions u .* .+ ^",
            "permission.created user=u vhost=/ configure=.* write=.+ read=^",
        ),
        (
            "set_topic_permissions u amq.topic a b",
            "topic.permission.created user=u exchange=amq.topic write=a read=b",
        ),
        (
            r#"set_vhost_limits {"max-queues":9}"#,
            "vhost.limits.set vhost=/ max-queues=9",
        ),
        ("clear_vhost_limits", "vhost.limits.cleared vhost=/"),
        (
            "set_global_parameter g 1",
            "parameter.set component=global name=g value=1 vhost=",
        ),
        (
            r#"set_parameter federation-upstream up {"uri":"amqp://u:secret@host"}"#,
            "parameter.set component=federation-upstream name=up value=uri:amqp://host;",
        ),
        (
            "clear_parameter federation-upstream up",
            "parameter.cleared component=federation-upstream name=up",
        ),
    ] {
        ctl(&cluster, 1, command);
        events.expect(expected);
    }

    Login {
        response: plain("u", "wrong"),
        ..cluster.login(2)
    }
    .refused();
    events.expect("user.authentication.failure name=u auth_mechanism=PLAIN peer_host={127,0,0,1} protocol={0,9,1}");
    let properties = Table::from([("connection_name", "mine")]);
    let mut client = Login {
        response: plain("u", "q"),
        properties,
        ..cluster.login(2)
    }
    .connect();
    let channel = client.channel();
    client.call(channel, &with("q", "quorum", Table::default()));
    client.call(channel, &exclusive("own"));
    client.call(channel, &exchange("e", "topic"));
    client.call(channel, &bind("q", "e", "a"));
    client.call(channel, &unbind("q", "e", "a"));
    client.call(channel, &bind("own", "e", "b"));
    client.call(channel, &consume("own", "tag"));
    events.expect(
        r#"user.authentication.success name=u
        connection.created user=u vhost=/ user_provided_name=mine client_properties={<<"connection_name">>,longstr,<<"mine">>}
        channel.created number=1 by=u
        queue.created name=q type=rabbit_quorum_queue durable=true arguments={<<"x-queue-type">>,longstr,<<"quorum">>} by=u
        queue.created name=own exclusive=true durable=false
        exchange.created name=e type=topic internal=false by=u
        binding.created source_name=e destination_kind=queue destination_name=q routing_key=a by=u
        binding.deleted destination_name=q by=u
        binding.created destination_name=own
        consumer.created queue=own consumer_tag=tag ack_required=true by=u"#,
    );
    ctl(
        &cluster,
        1,
        r#"set_policy p ^q$ {"dead-letter-exchange":"e"}"#,
    );
    events.expect(
        "policy.set name=p pattern=^q$ apply-to=all\n\
         queue.policy.updated name=q definition=dead-letter-exchange:e;",
    );
    ctl(&cluster, 1, "clear_policy p");
    events.expect("policy.cleared name=p by=rmq-cli\nqueue.policy.cleared name=q");
    // The queue's leader is the first to tell the metadata.
    cluster.lead(0, "q", 0);
    client.call(channel, &delete("q"));
    events.expect("queue.deleted name=q vhost=/ by=u");
    client.close();
    events.expect(
        "consumer.deleted queue=own consumer_tag=tag\nchannel.closed number=1\nconnection.closed user_provided_name=mine node_down=
        binding.deleted destination_name=own\nqueue.deleted name=own by=rmq-internal",
    );
    // An exchange that goes with its last binding, and one that takes its binding along.
    let client = &mut events.client;
    let channel = events.channel;
    client.call(
        channel,
        &ExchangeDeclare {
            auto_delete: true,
            ..exchange("brief", "topic")
        },
    );
    for source in ["brief", "e"].iter() {
        _ = client.call(channel, &bind("events", source, ""))
    }
    client.call(channel, &unbind("events", "brief", ""));
    client.call(
        channel,
        &ExchangeDelete {
            exchange: "e".into(),
            ..Default::default()
        },
    );
    events.expect(&format!(
        "exchange.created{}",
        "\nbinding.created\nbinding.deleted\nexchange.deleted".repeat(2)
    ));
    ctl(&cluster, 2, "delete_user u");
    events
        .expect("permission.deleted user=u\ntopic.permission.deleted user=u\nuser.deleted name=u");

    drop(stomp::Client::connect(&cluster.stomp_address(1), "/"));
    events.expect(
        "user.authentication.success\n\
         connection.created protocol={'STOMP',{1,2}}\n\
         channel.created\n\
         channel.closed\n\
         connection.closed",
    );
    ctl(&cluster, 0, "add_vhost v");
    ctl(
        &cluster,
        0,
        r#"set_parameter -p v shovel s {"src-uri":"amqp:///v","src-queue":"a","dest-uri":"amqp:///v","dest-queue":"b"}"#,
    );
    events.await_all("vhost.created name=v\nshovel.worker.status vhost=v name=s status=running");
    ctl(
        &cluster,
        0,
        r#"set_parameter -p v federation-upstream up {"uri":"amqp:///v","queue":"b"}"#,
    );
    ctl(
        &cluster,
        0,
        r#"set_policy -p v f ^a$ {"federation-upstream":"up"}"#,
    );
    events
        .await_all("federation.link.status vhost=v upstream=up type=queue queue=a status=running");
    ctl(&cluster, 0, "delete_vhost v");
    events.await_all(
        "vhost.deleted name=v\nqueue.deleted vhost=v name=a by=rmq-cli\nshovel.worker.removed name=s status=
        federation.link.removed vhost=v upstream=up",
    );
    cluster.finish();
}

#[test]
fn the_connections_of_dead_nodes_are_reported_as_closed() {
    let mut cluster = start();
    let _early = connect(&cluster, 2, "early");
    let mut events = Subscriber::new(&cluster.login(0), &["connection.*", "node.*"]);
    let _clients = [(0, "first"), (1, "stopped"), (2, "killed")]
        .map(|(node, name)| connect(&cluster, node, name));
    events.expect(&"connection.created\n".repeat(3));
    await_tracked(&cluster, 5);
    cluster.kill(2);
    events.expect(&format!(
        "connection.closed user_provided_name=killed user=guest vhost=/ node={0} node_down=true
        connection.closed user_provided_name=early node_down=true\nnode.down node={0}",
        name(2)
    ));
    cluster.start_node(2);
    events.expect(&format!("node.up node={}", name(2)));
    cluster.await_healthy();
    assert!(cluster.stop(1).success());
    events.expect("connection.closed user_provided_name=stopped node_down=");
    await_tracked(&cluster, 2);
    cluster.kill_all(&[0, 2]);
    cluster.start_all();
    let mut events = Subscriber::new(&cluster.login(0), &[]);
    events.await_all("connection.closed user_provided_name=first node_down=true");
    await_tracked(&cluster, 1);
    events.client.call(events.channel, &delete("events"));
    await_tracked(&cluster, 0);
    cluster.finish();
}

#[test]
fn a_new_leader_is_reported_once_its_queue_is_no_longer_new() {
    let cluster = start();
    let declared = Instant::now();
    let mut events = Subscriber::new(&cluster.login(0), &["warren.leader"]);
    let mut leader = 0;
    let (event, _) = await_some("a new leader is reported", 2 * PATIENCE, || {
        leader = (leader + 1) % NODES;
        cluster.ctl(0, &["transfer_leadership", "events", &name(leader)])?;
        events
            .client
            .get(events.channel, "events", true)
            .ok_or_else(String::new)
    });
    assert!(
        declared.elapsed() > Duration::from_secs(9),
        "after {:?}",
        declared.elapsed()
    );
    let headers = format!(
        "{:?}",
        event
            .content
            .properties()
            .headers
            .map(|headers| text(&Value::Table(headers)))
    );
    assert!(headers.contains("now leads queue 'events'"), "{headers}");
    cluster.finish();
}

#[test]
fn changes_of_the_members_are_published_and_a_request_over_http_names_its_user() {
    let mut cluster = start();
    let mut events = Subscriber::new(&cluster.login(0), &["node.*", "maintenance.*", "vhost.*"]);
    cluster.prepare_new(NODES);
    serve_http(&cluster, NODES, "management");
    cluster.configure(NODES, "cluster", "join = true");
    cluster.configure(NODES, "events", "enabled = true");
    cluster.start_node(NODES);
    let node = name(NODES);
    events.expect(&format!("node.added node={node}"));
    let answer = ask(
        &cluster.tls_address(NODES),
        "PUT /api/vhosts/v",
        &format!("host: localhost\r\n{GUEST}"),
        "",
    );
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
    events.expect("vhost.created name=v by=guest");
    for (command, key) in [("drain", "draining"), ("revive", "revived")] {
        ctl(&cluster, NODES, command);
        events.expect(&format!("maintenance.{key} node={node}"));
    }
    assert!(cluster.stop(NODES).success());
    await_some("it can be forgotten", PATIENCE, || {
        cluster.ctl_within(0, 40, &["forget_cluster_node", &node])
    });
    events.expect(&format!("node.deleted node={node} by=rmq-cli"));
    cluster.finish();
}

fn await_tracked(cluster: &Cluster, count: usize) {
    let line = format!("\nwarren_tracked_connections {count}\n");
    await_some(&line, PATIENCE, || {
        metrics(cluster)
            .contains(&line)
            .then_some(())
            .ok_or_else(String::new)
    });
}

fn metrics(cluster: &Cluster) -> String {
    ask(&cluster.tls_address(0), "GET /metrics", "host: node", "")
}

#[test]
fn during_an_alarm_events_wait_and_no_end_of_a_connection_is_lost() {
    let cluster = start();
    let mut events = Subscriber::new(
        &cluster.login(1),
        &["connection.*", "alarm.*", "consumer.created"],
    );
    let mut client = connect(&cluster, 0, "flood");
    events.expect("connection.created");
    let channel = client.channel();
    client.call(channel, &exclusive("own"));
    ctl(&cluster, 0, "set_disk_free_limit 1000000GB");
    events.expect(&format!("alarm.set source=disk node={}", name(0)));
    // The backlog has room for 12.5 MiB. The small events leave none for a connection's.
    for (count, len) in [(2_000, 7_000), (30, 0)] {
        let arguments = Table::from([("padding", "x".repeat(len).as_str())]);
        for _ in 0..count {
            client.call(
                channel,
                &BasicConsume {
                    arguments: arguments.clone(),
                    ..consume("own", "tag")
                },
            );
            client.call(
                channel,
                &BasicCancel {
                    consumer_tag: "tag".into(),
                    ..Default::default()
                },
            );
        }
    }
    client.close();
    let _late = connect(&cluster, 0, "late");
    assert!(metrics(&cluster).contains("warren_events_dropped_total{reason=\"backlog_full\"}"));
    assert!(events.client.get(events.channel, "events", true).is_none());
    ctl(&cluster, 0, "set_disk_free_limit 1MB");
    events.await_all(
        "alarm.cleared source=disk\n\
         consumer.created\n\
         connection.closed user_provided_name=flood timeout= node_down=",
    );
    // The subscriber's connection, and the one whose start was dropped.
    await_tracked(&cluster, 2);
    cluster.finish();
}

#[test]
fn a_queue_that_is_down_holds_up_no_other_and_gets_events_again_when_it_is_back() {
    let mut cluster = Cluster::prepare(&[]);
    for node in 0..3 {
        cluster.configure(node, "events", "enabled = true");
        cluster.configure(node, "amqp", "publish_timeout_ms = 2000");
    }
    cluster.start_all();
    let mut events = Subscriber::new(&cluster.login(0), &["user.created"]);
    let mut client = cluster.login(2).connect();
    let channel = client.channel();
    client.call(
        channel,
        &with(
            "lone",
            "quorum",
            Table::from([("x-quorum-initial-group-size", 1)]),
        ),
    );
    client.call(channel, &bind("lone", EXCHANGE, "channel.*"));
    assert_eq!(cluster.leader(0, "lone"), 2);
    cluster.kill(2);
    // More events than a session may have on their way.
    let mut client = cluster.login(0).connect();
    for _ in 0..10_000 {
        client.call(1, &ChannelOpen::default());
        client.call(1, &ChannelClose::default());
    }
    ctl(&cluster, 0, "add_user u p");
    events.expect("user.created name=u");
    cluster.start_node(2);
    let channel = events.channel;
    await_some("the queue gets events", PATIENCE, || {
        let mut client = cluster.login(0).connect();
        events.client.call(
            channel,
            &QueuePurge {
                queue: "lone".into(),
                ..Default::default()
            },
        );
        client.channel();
        client.close();
        events
            .client
            .get(channel, "lone", true)
            .ok_or_else(String::new)
    });
    cluster.finish();
}

#[test]
fn the_exchange_is_where_the_options_say_and_definitions_can_bind_to_it() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    let definitions = cluster.path(0).join("definitions.json");
    let document = serde_json::json!({
        "vhosts": [{"name": "audit"}],
        "users": [{"name": "guest", "password": "guest", "tags": ""}],
        "permissions": [{"user": "guest", "vhost": "audit", "configure": ".*", "write": ".*", "read": ".*"}],
        "queues": [{"vhost": "audit", "name": "events", "durable": true}],
        "bindings": [{"vhost": "audit", "source": EXCHANGE, "destination": "events", "routing_key": "user.*"}],
    });
    std::fs::write(&definitions, document.to_string()).expect("the directory can be written");
    cluster.configure(0, "definitions", &format!("path = {definitions:?}"));
    cluster.configure(
        0,
        "events",
        "enabled = true\nvhost = \"audit\"\nprotocol = \"amqp_1_0\"",
    );
    cluster.start_node(0);
    ctl(&cluster, 0, "add_user u p");
    let mut events = Subscriber::new(
        &Login {
            vhost: "audit".into(),
            ..cluster.login(0)
        },
        &[],
    );
    events.expect("user.created x-opt-name=u x-opt-user-who-performed-action=rmq-cli name=");
    events.client.publish(
        events.channel,
        EXCHANGE,
        "user.created",
        &Default::default(),
        b"forged",
    );
    assert_eq!(events.client.closed(events.channel).code, 403);
    cluster.finish();
}
