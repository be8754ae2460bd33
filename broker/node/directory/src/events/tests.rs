use serde_json::json;
use warren_machines::metadata::{
    Bind, Change, DeclareExchange, Destination, MetadataMachine, RequestId,
};
use warren_model::exchange::Matcher;
use warren_proto::NodeId;
use warren_proto::machine::{Machine as _, Meta};
use warren_proto::version;

use super::*;

fn events(is_enabled: bool, changes: &[Change]) -> Events {
    let mut machine = MetadataMachine::new();
    let view = View::new();
    let bootstrap = r#"{"Bootstrap":{"version":2,"cluster_id":"c","token_key":"k","vhost":"v","permissions":null,
        "user":{"name":"u","password":null,"tags":[]},"defaults":{"limits":{},"policies":[],"users":[]}}}"#;
    let bootstrap: Change = serde_json::from_str(bootstrap).expect("a change");
    for (index, change) in (1..).zip([&bootstrap].into_iter().chain(changes)) {
        let meta = Meta {
            index,
            term: 1,
            timestamp_ms: 1,
            version: version::LATEST,
        };
        machine.apply(
            &meta,
            &change.encode(RequestId {
                node: NodeId(1),
                incarnation: 1,
                id: index,
            }),
            &mut Vec::new(),
        );
    }
    if let Some(exchange) = machine.catalog().exchange("v", EVENT_EXCHANGE) {
        let mut matcher = Matcher::clone(&exchange.routes());
        for binding in machine.catalog().bindings_from("v", EVENT_EXCHANGE) {
            matcher.bind(
                &binding.routing_key,
                &Table::new(),
                &binding.target,
                binding.sort_key(exchange.kind),
            );
        }
        exchange.publish_routes(matcher.into());
    }
    view.publish(machine.catalog().clone());
    Events::new(
        view,
        Settings {
            is_enabled,
            vhost: "v".into(),
            backlog_bytes_max: 20_000,
        },
    )
}

#[test]
fn an_event_that_can_reach_no_queue_is_not_even_made() {
    let vhost = "v".into();
    let kind = "headers".to_owned();
    let changes = [
        Change::DeclareEventExchange { vhost: "v".into() },
        Change::DeclareExchange(DeclareExchange {
            vhost,
            name: "by-fields".into(),
            kind,
            durable: true,
            ..Default::default()
        }),
        Change::Bind(Bind {
            vhost: "v".into(),
            source: EVENT_EXCHANGE.into(),
            destination: Destination::Exchange("by-fields".into()),
            routing_key: "user.*".into(),
            arguments: Table::new(),
            session: SessionId::SYSTEM,
        }),
    ];
    for events in [
        events(true, &[]),
        events(true, &changes[..2]),
        events(false, &changes),
    ] {
        events.publish("user.created", || unreachable!("nobody would get it"));
    }
    assert_eq!(
        ["user.created", "queue.created"].map(|key| events(true, &changes).should_publish(key)),
        [true, false]
    );
}

#[test]
fn a_full_backlog_drops_events_but_no_alarm_and_shows_the_gap() {
    let events = events(true, &[]);
    let large = || fields_from_json(json!({"name": "x".repeat(4_000)}));
    let connection_transition = Some(ConnectionTransition::Opened(
        SessionId::SYSTEM,
        Box::default(),
    ));
    (0..3).for_each(|_| events.enqueue(Event::new("queue.created", 0, large())));
    assert!(!events.take_missed_connection_flag());
    events.enqueue(Event {
        connection_transition,
        ..Event::new(CONNECTION_CREATED, 0, large())
    });
    events.enqueue(Event::new("alarm.set", 0, large()));
    assert!(events.take_missed_connection_flag() && !events.take_missed_connection_flag());
    let keys = |is_alarmed| -> Vec<String> {
        events
            .take_backlog(is_alarmed)
            .into_iter()
            .map(|event| event.routing_key)
            .collect()
    };
    assert_eq!(keys(true), ["alarm.set"]);
    assert_eq!(keys(false), ["queue.created"; 2]);
    assert!(events.is_backlog_empty());
}

#[test]
fn a_huge_field_is_left_out() {
    let event = Event::new(
        "key",
        0,
        fields_from_json(json!({"name": "q", "value": "x".repeat(PROPERTIES_LEN_MAX)})),
    );
    assert_eq!(
        event.fields.decode(),
        fields_from_json(json!({"name": "q"}))
    );
}
