//! What operators and tenants see of MQTT, and what they can delete.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};
use warren_tests::brokers::addresses;
use warren_tests::cluster::await_some;
use warren_tests::mqtt::{Client, Connect, Publish, ReasonCode, clean, message, persistent};

use super::{PATIENCE, Response, ask, base64, get, has, lacks_tenant_rules, metrics, send, until};
use crate::case::{Account, Case, ctl, ctl_refused};

/// An account that has the tag `management`, and shares its virtual host with `guest`. `None` for
/// RabbitMQ.
fn tenant(case: &Case) -> Option<String> {
    let name = (!lacks_tenant_rules()).then(|| Account::new(case).name)?;
    ctl(&format!("set_user_tags {name} management"));
    ctl(&format!("set_permissions -p {name} guest '.*' '.*' '.*'"));
    Some(name)
}

fn connect(name: &str, node: usize, connect: Connect) -> Client {
    let connect = Connect {
        user: Some(format!("{name}:{name}")),
        password: Some("secret".into()),
        ..connect
    };
    Client::connect(&crate::mqtt::address(node), &connect)
}

fn ask_as(name: &str, method: &str, path: &str) -> Response {
    let header = format!(
        "authorization: Basic {}\r\n",
        base64(&format!("{name}:secret"))
    );
    send(method, &format!("/api{path}"), &header, "")
}

#[track_caller]
fn assert_has(found: &Value, expected: &Value) {
    assert!(has(found, expected), "{found}");
}

#[test]
fn mqtt_sessions_are_listed_and_ended() {
    let case = Case::new();
    let Some(name) = tenant(&case) else { return };
    let sessions = format!("/warren/mqtt/{name}/sessions");
    assert_eq!(
        get(&sessions),
        json!({"items": [], "next": null, "total": 0})
    );
    let mut away = connect(&name, 0, persistent("a/way"));
    away.subscribe("rooms/+/heat", 2);
    away.subscribe("$share/team/jobs/#", 1);
    away.disconnect();
    let mut here = connect(
        &name,
        1,
        Connect {
            keep_alive_s: 600,
            ..clean("here")
        },
    );
    here.subscribe("news/#", 0);

    let stored =
        json!([{"filter": "rooms/+/heat", "qos": 2}, {"filter": "$share/team/jobs/#", "qos": 1}]);
    let first = json!({"client_id": "a/way", "connected": false, "max_length": 100_000, "subscriptions": stored});
    let second = json!({"client_id": "here", "connected": true, "subscriptions": [{"filter": "news/#", "qos": 0}]});
    let page = json!({"items": [first], "next": "here", "total": 2});
    until(&format!("{sessions}?count=1"), "the first page", |found| {
        has(found, &page)
    });
    for query in ["from=here", "prefix=h"] {
        assert_has(
            &get(&format!("{sessions}?{query}")),
            &json!({"items": [second], "next": null}),
        );
    }
    assert_eq!(
        ctl(&format!(
            "-s -p {name} list_mqtt_sessions client_id subscription_count"
        )),
        "a/way\t2\nhere\t1\n"
    );
    metrics::until(
        "/metrics/per-object",
        &format!("warren_mqtt_sessions{{vhost=\"{name}\"}}"),
        |sum| sum == 2.0,
    );

    let row = json!({"protocol": "MQTT 5-0", "client_properties": {"client_id": "here"}, "timeout": 600, "channels": 0});
    until(
        &format!("/vhosts/{name}/connections"),
        "one connection",
        |found| has(found, &json!([row])),
    );
    assert!(
        ctl("-s list_mqtt_connections vhost client_id clean_sess")
            .contains(&format!("{name}\there\ttrue\n"))
    );

    assert_eq!(
        ask_as(&name, "GET", "/warren/mqtt/%2F/sessions").status,
        404
    );
    ctl(&format!("set_permissions -p {name} {name} here '.*' '.*'"));
    assert_eq!(
        ask_as(&name, "DELETE", &format!("{sessions}/a%2Fway")).status,
        401
    );
    assert_eq!(
        ask_as(&name, "DELETE", &format!("{sessions}/here")).status,
        204
    );
    assert_eq!(here.ended(), Some(ReasonCode::TAKEN_OVER));
    assert_eq!(ask("DELETE", &format!("{sessions}/here"), "").status, 404);
    ctl(&format!("-p {name} delete_mqtt_session a/way"));
    until(
        &format!("/queues/{name}"),
        "without the session's queues",
        |found| !found.to_string().contains("mqtt-"),
    );
}

#[test]
fn a_retained_mqtt_payload_is_only_for_those_who_may_read_its_topic() {
    let case = Case::new();
    let Some(name) = tenant(&case) else { return };
    let mut client = connect(&name, 0, clean("sensor"));
    for topic in ["open/a", "open/b", "secret/a"] {
        client.publish(Publish {
            retain: true,
            ..message(topic, 1, format!("of {topic}"))
        });
    }
    let retained = format!("/warren/mqtt/{name}/retained");
    let page =
        json!({"items": [{"topic": "open/a"}, {"topic": "open/b"}], "next": null, "total": 3});
    assert_has(&get(&format!("{retained}?prefix=open/")), &page);
    assert!(
        ctl(&format!("-p {name} list_retained_messages --count 2"))
            .ends_with("--from=\"secret.a\"\n")
    );

    ctl(&format!(
        "set_topic_permissions -p {name} {name} amq.topic '^open.b' '^open'"
    ));
    let of = |method, topic: &str| {
        ask_as(
            &name,
            method,
            &format!("{retained}/{}", topic.replace('/', "%2F")),
        )
    };
    assert_has(
        &of("GET", "open/b").json(),
        &json!({"payload": "of open/b"}),
    );
    for (method, topic, status) in [
        ("GET", "secret/a", 401),
        ("GET", "open/c", 404),
        ("DELETE", "open/a", 401),
        ("DELETE", "open/b", 204),
        ("DELETE", "open/b", 404),
        ("GET", "open/b", 404),
    ] {
        assert_eq!(of(method, topic).status, status, "{method} {topic}");
    }
    assert!(ctl(&format!("-p {name} get_retained_message secret/a")).contains("of secret/a"));

    // The store is a queue only for the commands that look after replicas.
    assert_eq!(
        ctl(&format!(
            "-s -p {name} --formatter csv quorum_status amq.mqtt.store"
        ))
        .matches("leader")
        .count(),
        1
    );
    for command in ["delete_queue", "purge_queue"] {
        ctl_refused(&format!("-p {name} {command} amq.mqtt.store"));
    }
    assert_eq!(
        ask(
            "GET",
            &format!("/warren/queues/{name}/amq.mqtt.store/messages"),
            ""
        )
        .status,
        404
    );
    assert_eq!(get(&retained)["total"], 2);
}

#[test]
fn mqtt_over_websocket_is_listed_as_such() {
    let case = Case::new();
    let Some(id) = tenant(&case) else { return };
    let mut socket = TcpStream::connect(&addresses("WS")[0]).expect("it listens");
    socket
        .set_read_timeout(Some(PATIENCE))
        .expect("a time is given");
    let request = "GET /ws HTTP/1.1\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-key: a\r\n\
                   sec-websocket-version: 13\r\nsec-websocket-protocol: mqtt\r\n\r\n";
    let mut connect = b"\0\x04MQTT\x04\xc2\0\0".to_vec();
    for text in [id.clone(), format!("{id}:{id}"), "secret".to_owned()] {
        connect.extend([0, text.len() as u8]);
        connect.extend(text.bytes());
    }
    let headers = [
        0x82,
        0x80 | (2 + connect.len() as u8),
        0,
        0,
        0,
        0,
        0x10,
        connect.len() as u8,
    ];
    socket
        .write_all(&[request.as_bytes(), &headers[..], &connect[..]].concat())
        .expect("it reads");
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n\x82\x04\x20\x02\0\0") {
        let mut byte = [0];
        socket
            .read_exact(&mut byte)
            .unwrap_or_else(|error| panic!("{error}: {}", answer.escape_ascii()));
        answer.extend(byte);
    }
    await_some("the connection is listed", PATIENCE, || {
        let rows = ctl("-s list_web_mqtt_connections client_id protocol_title");
        if rows.contains(&format!("{id}\tWeb MQTT 3-1-1\n")) {
            Ok(())
        } else {
            Err(rows)
        }
    });
    assert!(!ctl("-s list_mqtt_connections client_id").contains(&format!("{id}\n")));
}

/// Connects over WebSocket without a login, as a page of this origin would. Returns CONNACK's code.
fn connect_as_page(origin: &str) -> u8 {
    let mut socket = TcpStream::connect(&addresses("WS")[0]).expect("it listens");
    socket
        .set_read_timeout(Some(PATIENCE))
        .expect("a time is given");
    let request = format!(
        "GET /ws HTTP/1.1\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-key: a\r\n\
         sec-websocket-version: 13\r\nsec-websocket-protocol: mqtt\r\norigin: {origin}\r\n\r\n"
    );
    // A binary frame whose mask is zeros, with a CONNECT that has a clean session and no client id.
    let connect = b"\x82\x8e\0\0\0\0\x10\x0c\0\x04MQTT\x04\x02\0\0\0\0";
    socket
        .write_all(&[request.as_bytes(), connect].concat())
        .expect("it reads");

    let mut answer = Vec::new();
    loop {
        let mut byte = [0];
        socket.read_exact(&mut byte).expect("it answers");
        if answer.ends_with(b"\r\n\r\n\x82\x04\x20\x02\0") {
            return byte[0];
        }
        answer.extend(byte);
    }
}

#[test]
fn a_foreign_page_is_not_let_in_as_guest() {
    const ACCEPTED: u8 = 0;
    const NOT_AUTHORIZED: u8 = 5;
    if tenant(&Case::new()).is_none() {
        return;
    }
    assert_eq!(connect_as_page("http://localhost:3000"), ACCEPTED);
    assert_eq!(connect_as_page("https://shop.example"), NOT_AUTHORIZED);
    assert_eq!(connect_as_page("null"), NOT_AUTHORIZED);
}
