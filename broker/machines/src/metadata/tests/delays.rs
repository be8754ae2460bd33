//! Delayed exchanges.

use super::*;

fn delayed(name: &str) -> Change {
    let mut declare = exchange(name, "x-delayed-message");
    declare
        .arguments
        .insert("x-delayed-type", Value::LongStr("direct".into()));
    Change::DeclareExchange(declare)
}

/// The names of the queues that a message with this delay is routed to. Hidden queues are in
/// brackets.
fn routed_with_delay(node: &Node, exchange: &str, delay: Option<Value>) -> Vec<String> {
    let mut headers = Table::new();
    if let Some(delay) = delay {
        headers.insert("x-delay", delay);
    }
    let arrival = RoutingInput {
        headers: Some(&headers),
        ..RoutingInput::from_routing_keys(&["k"])
    };
    let queues = node
        .catalog()
        .route("/", exchange, &arrival)
        .expect("an exchange");
    let shown = queues.iter().map(|queue| {
        if queue.is_delay_queue() {
            format!("({})", queue.name)
        } else {
            queue.name.to_string()
        }
    });
    shown.collect()
}

#[test]
fn a_delayed_exchange_holds_back_messages_with_a_delay() {
    let mut node = Node::bootstrapped();
    node.apply(&delayed("later"));
    node.apply(&Change::DeclareQueue(declare("q")));
    node.apply(&Change::Bind(bind("later", to_queue("q"), "k")));
    for delay in [Value::I8(1), Value::U32(u32::MAX), Value::I64(i64::MAX)] {
        assert_eq!(routed_with_delay(&node, "later", Some(delay)), ["(later)"]);
    }
    let decimal = Value::Decimal {
        scale: 1,
        value: 15,
    };
    for delay in [
        Value::LongStr("5".into()),
        Value::F32(1.5),
        Value::F64(1e300),
        decimal,
    ] {
        assert_eq!(routed_with_delay(&node, "later", Some(delay)), ["(later)"]);
    }
    for none in [
        Value::I32(0),
        Value::I32(-5),
        Value::LongStr("soon".into()),
        Value::Void,
    ] {
        assert_eq!(routed_with_delay(&node, "later", Some(none)), ["q"]);
    }
    assert_eq!(routed_with_delay(&node, "later", None), ["q"]);

    // The message reaches the delayed exchange through a fanout exchange, which is also bound to a
    // queue.
    node.apply(&Change::DeclareExchange(exchange("front", "fanout")));
    node.apply(&Change::Bind(bind(
        "front",
        Destination::Exchange("later".into()),
        "",
    )));
    node.apply(&Change::DeclareQueue(declare("now")));
    node.apply(&Change::Bind(bind("front", to_queue("now"), "")));
    assert_eq!(
        routed_with_delay(&node, "front", Some(Value::I32(5))),
        ["(later)", "now"]
    );
    check_delays(&node, &["later"]);
}

/// Checks that exactly these exchanges have hidden queues, and that those cannot be looked up by
/// name.
fn check_delays(node: &Node, exchanges: &[&str]) {
    let catalog = node.catalog();
    let hidden = catalog.all_queues().filter(|queue| queue.is_hidden());
    let hidden: Vec<_> = hidden.map(|queue| queue.name.to_string()).collect();
    assert_eq!(hidden, exchanges);
    for name in exchanges {
        assert!(catalog.queue("/", name).is_none());
        let group = catalog
            .exchange("/", name)
            .and_then(|exchange| exchange.delay_queue_group());
        assert!(group.is_some_and(|group| catalog.queue_by_group(group).is_some()));
    }
}

#[test]
fn a_hidden_queue_is_placed_and_deleted_with_its_exchange() {
    let mut node = Node::bootstrapped();
    let effects = node.apply(&delayed("later"));
    let declared =
        |effect: &Effect| matches!(effect, Effect::QueueDeclared(queue) if queue.is_delay_queue());
    assert!(effects.iter().any(declared));
    let group = GroupId(node.catalog().exchange("/", "later").expect("declared").id);

    // The hidden queue cannot be deleted on its own, but moves like any queue.
    node.apply(&Change::DeleteQueue { group });
    check_delays(&node, &["later"]);
    node.apply(&Change::pin_queue(
        group,
        vec![NodeId(2), NodeId(3)],
        NodeId(3),
    ));
    check_delays(&node, &["later"]);
    let restored = node.restored();
    check_delays(&restored, &["later"]);
    let placed = restored
        .catalog()
        .queue_by_group(group)
        .expect("placed")
        .clone();
    assert_eq!(
        (placed.target_replicas(), placed.replicas()),
        (&[2, 3].map(NodeId)[..], &[1, 2, 3].map(NodeId)[..])
    );
    let placement_epoch = placed
        .move_epoch()
        .expect("a move that is to be carried out");
    node.apply(&Change::QueueMoved {
        group,
        placement_epoch,
    });
    check_delays(&node, &["later"]);
    let placed = node
        .restored()
        .catalog()
        .queue_by_group(group)
        .expect("placed")
        .clone();
    assert_eq!(
        (placed.replicas(), placed.preferred_leader()),
        (&[2, 3].map(NodeId)[..], NodeId(3))
    );

    // A client's queue with the same name is a separate queue.
    node.apply(&Change::DeclareQueue(declare("later")));
    let queue = node.catalog().queue("/", "later").expect("declared").group;
    assert_ne!(queue, group);
    let effects = node.apply(&Change::DeleteExchange(DeleteExchange {
        vhost: "/".into(),
        name: "later".into(),
        if_unused: false,
    }));
    let deleted =
        |effect: &Effect| matches!(effect, Effect::QueueDeleted(queue) if queue.group == group);
    assert!(effects.iter().any(deleted));
    check_delays(&node, &[]);
    assert!(node.catalog().queue("/", "later").is_some());

    node.apply(&delayed("later"));
    let effects = node.apply(&Change::DeleteVhost { name: "/".into() });
    let ended = effects
        .iter()
        .filter(|effect| matches!(effect, Effect::QueueDeleted(_)));
    assert_eq!(ended.count(), 2);
    assert_eq!(node.catalog().all_queues().count(), 0);
}

#[test]
fn a_delayed_exchange_needs_a_type_and_replicas() {
    let mut node = Node::bootstrapped();
    let with_type = |value: Option<&str>| {
        let mut declare = exchange("later", "x-delayed-message");
        if let Some(value) = value {
            let value = Value::LongStr(Bytes::copy_from_slice(value.as_bytes()));
            declare.arguments.insert("x-delayed-type", value);
        }
        declare
    };
    for (kind, text) in [
        (
            None,
            "Invalid argument, 'x-delayed-type' must be an existing exchange type",
        ),
        (Some("nope"), "unknown exchange type 'nope'"),
        (
            Some("x-delayed-message"),
            "Invalid argument, 'x-delayed-message' can't be used for 'x-delayed-type'",
        ),
    ] {
        let refusal = node.refused(&Change::DeclareExchange(with_type(kind)));
        assert_eq!(
            (refusal.reason(), refusal.to_string()),
            (Reason::PreconditionFailed, text.to_owned())
        );
    }
    let homeless = DeclareExchange {
        delays: None,
        ..with_type(Some("topic"))
    };
    node.refused(&Change::DeclareExchange(homeless));
    node.apply(&Change::DeclareExchange(with_type(Some("topic"))));
    let pattern = bind("later", to_queue("q"), "#.#.#");
    node.apply(&Change::DeclareQueue(declare("q")));
    assert!(
        node.refused(&Change::Bind(pattern))
            .to_string()
            .contains("wildcards"),
        "bindings are those of its own type"
    );
}
