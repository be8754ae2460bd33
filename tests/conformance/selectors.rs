//! Exchanges that route by JMS selectors: `x-jms-topic`.

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};

use crate::case::{Case, bind, counts, differs, drain};

fn selecting(queue: &str, exchange: &str, selector: &str) -> QueueBind {
    QueueBind {
        arguments: Table::from([("rjms_erlang_selector", selector)]),
        ..bind(queue, exchange, "topic")
    }
}

#[test]
fn a_queue_gets_the_messages_that_its_selector_selects() {
    if differs("exchange-plugins") {
        return;
    }
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let name = case.declared_exchange(&mut client, channel, "jms", "x-jms-topic");
    let blue = case.declared(&mut client, channel, "blue");
    let heavy = case.declared(&mut client, channel, "heavy");
    let unselected = case.bound(&mut client, channel, "unselected", &name, "topic");
    let like = r#"{'like',{'ident',<<"colour">>},<<"bl%">>,no_escape}."#;
    client.call(channel, &selecting(&blue, &name, like));
    let weight = r#"{'and',{'not_null',{'ident',<<"weight">>}},{'>',{'ident',<<"weight">>},10}}."#;
    client.call(channel, &selecting(&heavy, &name, weight));
    client.confirm(channel);
    for (body, colour, weight) in [
        ("1", "blue", 5),
        ("2", "green", 50),
        ("3", "black", 11),
        ("4", "red", 1),
    ] {
        let properties = Properties {
            headers: Some(Table::from([
                ("colour", Value::from(colour)),
                ("weight", weight.into()),
            ])),
            ..Properties::persistent()
        };
        client.publish(
            channel,
            &name,
            "another topic",
            &properties,
            body.as_bytes(),
        );
    }
    client.publish(channel, &name, "topic", &Properties::persistent(), b"5");
    client.confirmed(channel);
    assert_eq!(drain(&mut client, channel, &blue), ["1", "3"]);
    assert_eq!(drain(&mut client, channel, &heavy), ["2", "3"]);
    assert_eq!(counts(&mut client, channel, &unselected).0, 0);

    let refused = client.refused(channel, &selecting(&blue, &name, "nonsense("));
    assert_eq!((refused.hard, refused.code), (false, 406));
    let text = "PRECONDITION_FAILED - invalid JMS selector: ";
    assert!(refused.text.starts_with(text), "{}", refused.text);
    client.close();
}
