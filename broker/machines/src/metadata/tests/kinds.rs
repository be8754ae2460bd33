//! Exchange types whose routes depend on where a message is published, or that store messages:
//! `x-local-random` and `x-recent-history`.

use super::*;

/// The names of the queues that a message published at `node` is routed to. History queues are in
/// brackets.
fn routed(
    catalog: &Catalog,
    exchange: &str,
    routing_node: NodeId,
    random_number: u64,
    headers: &Table,
) -> Vec<String> {
    let arrival = RoutingInput {
        headers: Some(headers),
        random_number,
        routing_node,
        ..RoutingInput::from_routing_keys(&["k"])
    };
    let queues = catalog.route("/", exchange, &arrival).expect("an exchange");
    let shown = queues.iter().map(|queue| {
        if queue.is_history_queue() {
            format!("({})", queue.name)
        } else {
            queue.name.to_string()
        }
    });
    shown.collect()
}

#[test]
fn a_local_random_exchange_chooses_among_the_queues_of_that_node() {
    let mut node = Node::bootstrapped();
    node.apply(&Change::DeclareExchange(exchange("near", "x-local-random")));
    let led_by = |leader| Placement::replicated(vec![NodeId(1), NodeId(2), NodeId(3)], leader);
    for (name, leader) in [("a", 1), ("b", 1), ("c", 2)] {
        let placement = led_by(NodeId(leader));
        node.apply(&Change::DeclareQueue(DeclareQueue {
            placement,
            ..declare(name)
        }));
        node.apply(&Change::Bind(bind("near", to_queue(name), "")));
    }
    let home = process(NodeId(2), 1);
    node.apply(&Change::DeclareQueue(DeclareQueue {
        durable: false,
        placement: Placement::Transient { home },
        ..declare("own")
    }));
    node.apply(&Change::Bind(bind("near", to_queue("own"), "")));
    let none = Table::new();
    let chosen = |at: u64| -> BTreeSet<Vec<String>> {
        let draws = 0..16;
        draws
            .map(|draw| routed(node.catalog(), "near", NodeId(at), draw, &none))
            .collect()
    };
    let one = |name: &str| vec![name.to_owned()];
    assert_eq!(chosen(1), BTreeSet::from([one("a"), one("b")]));
    assert_eq!(chosen(2), BTreeSet::from([one("c"), one("own")]));
    assert_eq!(
        chosen(3),
        BTreeSet::from([vec![]]),
        "nothing is led from there"
    );

    let quorum = [("x-queue-type".into(), Value::from("quorum"))]
        .into_iter()
        .collect();
    node.apply(&Change::DeclareQueue(DeclareQueue {
        arguments: quorum,
        ..declare("q")
    }));
    for (refused, text) in [
        (
            bind("near", to_queue("a"), "k"),
            "Non empty binding 'k' key not permitted",
        ),
        (
            bind("near", to_queue("q"), ""),
            "Queue type rabbit_quorum_queue not valid for this exchange type",
        ),
        (
            bind("near", Destination::Exchange("near".into()), ""),
            "Destination not found",
        ),
    ] {
        assert_eq!(node.refused(&Change::Bind(refused)).to_string(), text);
    }
}

#[test]
fn a_recent_history_exchange_stores_the_messages_that_it_routes() {
    let mut node = Node::bootstrapped();
    let declare_history = |len: Option<Value>| {
        let len = len.map(|len| ("x-recent-history-length".into(), len));
        DeclareExchange {
            arguments: len.into_iter().collect(),
            delays: Some(Placement::replicated(
                vec![NodeId(1), NodeId(2), NodeId(3)],
                NodeId(2),
            )),
            ..exchange("news", "x-recent-history")
        }
    };
    for (len, printed) in [
        (Value::I32(0), "0"),
        (Value::I64(-3), "-3"),
        (Value::from("5"), "<<\"5\">>"),
    ] {
        let refusal = node.refused(&Change::DeclareExchange(declare_history(Some(len))));
        let text = format!(
            "Invalid argument {printed}, 'x-recent-history-length' must be a positive integer"
        );
        assert_eq!(refusal.to_string(), text);
    }
    let homeless = DeclareExchange {
        delays: None,
        ..declare_history(None)
    };
    node.refused(&Change::DeclareExchange(homeless));
    node.apply(&Change::DeclareExchange(declare_history(Some(Value::I8(
        5,
    )))));
    node.apply(&Change::DeclareQueue(declare("q")));
    node.apply(&Change::Bind(bind("news", to_queue("q"), "any")));
    let none = Table::new();
    let not_stored = table(["x-recent-history-no-store=true"]);
    for node in [&node, &node.restored()] {
        let catalog = node.catalog();
        assert_eq!(
            routed(catalog, "news", NodeId(1), 0, &none),
            ["(news)", "q"]
        );
        assert_eq!(routed(catalog, "news", NodeId(1), 0, &not_stored), ["q"]);
        let group = catalog
            .exchange("/", "news")
            .and_then(|exchange| exchange.history_queue_group());
        let history = catalog
            .queue_by_group(group.expect("it keeps one"))
            .expect("placed");
        assert_eq!(
            (history.settings.len_max, history.preferred_leader()),
            (Some(5), NodeId(2))
        );
        assert!(catalog.queue("/", "news").is_none());
    }
    node.apply(&Change::DeleteExchange(DeleteExchange {
        vhost: "/".into(),
        name: "news".into(),
        if_unused: false,
    }));
    assert_eq!(node.catalog().all_queues().count(), 1);
}
