//! Exchanges that replay their most recent messages to new bindings: `x-recent-history`.

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};

use crate::case::{Case, bind, counts, differs, drain, exchange, until_ready};

fn of_len(name: &str, len: impl Into<Value>) -> ExchangeDeclare {
    ExchangeDeclare {
        arguments: Table::from([("x-recent-history-length", len.into())]),
        ..exchange(name, "x-recent-history")
    }
}

/// Declares an exchange that keeps `len` messages, with a channel in confirm mode. Returns `None`
/// for RabbitMQ, which needs a plugin for this exchange type.
#[track_caller]
fn begin(case: &Case, len: i32) -> Option<(Client, u16, String)> {
    if differs("exchange-plugins") {
        return None;
    }
    let mut client = Client::connect(0);
    let channel = client.channel();
    let name = case.exchange("news");
    client.call(channel, &of_len(&name, len));
    client.confirm(channel);
    Some((client, channel, name))
}

fn publish(client: &mut Client, channel: u16, exchange: &str, bodies: &[&str]) {
    for body in bodies {
        client.publish(
            channel,
            exchange,
            "k",
            &Properties::persistent(),
            body.as_bytes(),
        );
    }
    client.confirmed(channel);
}

#[test]
fn a_new_binding_brings_the_last_messages_in_their_order() {
    let case = Case::new();
    let Some((mut client, channel, name)) = begin(&case, 3) else {
        return;
    };
    let early = case.bound(&mut client, channel, "early", &name, "whatever");
    publish(&mut client, channel, &name, &["1", "2", "3", "4"]);
    assert_eq!(drain(&mut client, channel, &early), ["1", "2", "3", "4"]);

    // The history is in the queue by the time of bind-ok, also when binding through another node.
    let mut other = Client::connect(1);
    let far = other.channel();
    let late = case.declared(&mut other, far, "late");
    other.call(far, &bind(&late, &name, ""));
    assert_eq!(counts(&mut other, far, &late).0, 3);
    let first = other.get(far, &late, true).expect("a message").0;
    assert_eq!(
        (&*first.exchange, &*first.routing_key, &*first.text()),
        (&*name, "k", "2")
    );
    assert_eq!(drain(&mut other, far, &late), ["3", "4"]);
    // Repeating a binding does not replay the history, but an additional binding does.
    other.call(far, &bind(&late, &name, ""));
    assert_eq!(counts(&mut other, far, &late).0, 0);
    other.call(far, &bind(&late, &name, "further"));
    assert_eq!(drain(&mut other, far, &late), ["2", "3", "4"]);
    publish(&mut client, channel, &name, &["5"]);
    assert_eq!(drain(&mut other, far, &late), ["5"]);
    other.close();
    client.close();
}

#[test]
fn the_default_history_length_is_twenty() {
    let case = Case::new();
    let Some((mut client, channel, _)) = begin(&case, 1) else {
        return;
    };
    let name = case.declared_exchange(&mut client, channel, "usual", "x-recent-history");
    let bodies: Vec<String> = (1..=25).map(|number| number.to_string()).collect();
    publish(
        &mut client,
        channel,
        &name,
        &bodies.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    let queue = case.bound(&mut client, channel, "q", &name, "");
    until_ready(&mut client, channel, &queue, 20);
    assert_eq!(drain(&mut client, channel, &queue), bodies[5..]);
    client.close();
}

#[test]
fn no_store_skips_the_history_and_an_unroutable_message_is_returned() {
    let case = Case::new();
    let Some((mut client, channel, name)) = begin(&case, 5) else {
        return;
    };
    let mandatory = BasicPublish {
        exchange: name.clone(),
        mandatory: true,
        ..Default::default()
    };
    client.publish_with(channel, &mandatory, &Properties::persistent(), b"kept");
    let not_stored = Properties {
        headers: Some(Table::from([(
            "x-recent-history-no-store",
            Value::Bool(true),
        )])),
        ..Properties::persistent()
    };
    client.publish(channel, &name, "k", &not_stored, b"not kept");
    client.confirmed(channel);
    let returned = client.pending(channel);
    let codes: Vec<_> = returned
        .iter()
        .map(|back| back.get::<BasicReturn>().map(|back| back.code))
        .collect();
    assert_eq!(codes, [Some(312)], "a history is no queue");
    let queue = case.bound(&mut client, channel, "q", &name, "");
    assert_eq!(drain(&mut client, channel, &queue), ["kept"]);
    client.close();
}

#[test]
fn a_bound_exchange_gets_the_history_too() {
    let case = Case::new();
    let Some((mut client, channel, name)) = begin(&case, 5) else {
        return;
    };
    publish(&mut client, channel, &name, &["1", "2"]);
    let behind = case.declared_exchange(&mut client, channel, "behind", "direct");
    let wanted = case.bound(&mut client, channel, "wanted", &behind, "k");
    let other = case.bound(&mut client, channel, "other", &behind, "other");
    let to_exchange = ExchangeBind {
        destination: behind,
        source: name.clone(),
        ..Default::default()
    };
    client.call(channel, &to_exchange);
    assert_eq!(drain(&mut client, channel, &wanted), ["1", "2"]);
    assert_eq!(counts(&mut client, channel, &other).0, 0);
    publish(&mut client, channel, &name, &["3"]);
    until_ready(&mut client, channel, &wanted, 1);
    client.close();
}

#[test]
fn the_history_length_is_checked() {
    if differs("exchange-plugins") {
        return;
    }
    let case = Case::new();
    let mut client = Client::connect(0);
    let name = case.exchange("refused");
    for (len, printed) in [(Value::from(0), "0"), (Value::from("5"), "<<\"5\">>")] {
        let channel = client.channel();
        let text = format!(
            "PRECONDITION_FAILED - Invalid argument {printed}, 'x-recent-history-length' must be a \
             positive integer"
        );
        client
            .refused(channel, &of_len(&name, len))
            .channel_error::<ExchangeDeclare>(406, &text);
    }
    client.close();
}
