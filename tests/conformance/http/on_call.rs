//! Plays the incidents of the guide's page "On call", with the commands that the page has.

use std::time::Duration;

use serde_json::json;
use warren_tests::amqp::Client;
use warren_tests::amqp::method::{BasicReject, ExchangeDeclare, QueuePurge};
use warren_tests::amqp::shorthand::{ack, consume};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::cluster::await_some;

use super::interventions::{assert_says, dead_letters_to, hold, reject};
use super::{PATIENCE, lacks_tenant_rules};
use crate::case::{
    Account, Case, bind, counts, ctl, drain, durable, exchange, fill, prefetch, until_ready, with,
};

const PAGE: &str = include_str!("../../../deploy/guide/on-call.md");

/// A virtual host with the page's queues and its exchange, and the commands of one section.
struct Incident {
    client: Client,
    account: Account,
    /// The section's commands that were not run yet, the next one at the end.
    commands: Vec<&'static str>,
}

impl Incident {
    /// Returns `None` if the broker under test is not one that the page is about.
    fn begin(case: &Case, heading: &str) -> Option<Self> {
        if lacks_tenant_rules() {
            return None;
        }
        let mut sections = PAGE.split("\n## ");
        let section = sections.find(|section| section.starts_with(heading));
        let lines = section.expect("the page has the section").lines();
        let commands: Vec<&str> = lines
            .rev()
            .filter_map(|line| line.strip_prefix("warrenctl "))
            .collect();
        assert!(commands.len() <= 3, "{commands:?}");

        let account = Account::new(case);
        let mut client = account.login(0).connect();
        let channel = client.channel();
        client.call(channel, &durable("orders.dead"));
        client.call(
            channel,
            &with("orders", "classic", dead_letters_to("orders.dead")),
        );
        let reminders = ExchangeDeclare {
            arguments: Table::from([("x-delayed-type", "fanout")]),
            ..exchange("reminders", "x-delayed-message")
        };
        client.call(channel, &reminders);
        client.call(channel, &bind("orders", "reminders", ""));
        Some(Self {
            client,
            account,
            commands,
        })
    }

    fn take_command(&mut self) -> String {
        let command = self
            .commands
            .pop()
            .expect("the section has another command");
        format!("-p {} {command}", self.account.name)
    }

    /// Runs the next command, which must print `expected`.
    #[track_caller]
    fn run(&mut self, expected: &str) -> String {
        let output = ctl(&self.take_command());
        assert_says(&output, expected);
        output
    }

    /// Repeats the next command, which only looks, until it prints `expected`.
    #[track_caller]
    fn run_until(&mut self, expected: &str) -> String {
        let command = self.take_command();
        // The diagnosis waits for 30 s before it complains of a worker.
        let patience = Duration::from_secs(30) + 3 * PATIENCE;
        await_some(expected, patience, || {
            let output = ctl(&command);
            if output.contains(expected) {
                Ok(output)
            } else {
                Err(output)
            }
        })
    }

    fn place_orders(&mut self, numbers: impl IntoIterator<Item = u32>) {
        let bodies: Vec<String> = numbers.into_iter().map(order).collect();
        let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
        fill(&mut self.client, "orders", &bodies);
    }

    fn schedule(&mut self, body: &str) {
        let in_an_hour = Properties {
            headers: Some(Table::from([("x-delay", Value::I32(3_600_000))])),
            ..Properties::persistent()
        };
        let channel = self.client.channel();
        self.client.confirm(channel);
        self.client
            .publish(channel, "reminders", "", &in_an_hour, body.as_bytes());
        self.client.confirmed(channel);
    }

    #[track_caller]
    fn assert_has_run_all(self) {
        assert!(self.commands.is_empty(), "{:?}", self.commands);
    }
}

fn order(number: u32) -> String {
    json!({"order": number, "customer": format!("cust-{number}")}).to_string()
}

#[test]
fn a_poison_message_loops() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "A poison message loops") else {
        return;
    };
    incident.place_orders([666, 2]);
    let worker = incident.client.channel();
    let fail = |client: &mut Client, delivery_tag| {
        let rejection = BasicReject {
            delivery_tag,
            requeue: true,
        };
        client.send(worker, &rejection);
    };
    incident.client.call(worker, &prefetch(1));
    incident.client.call(worker, &consume("orders", "worker"));
    for _ in 0..12 {
        let poison = incident.client.delivery(worker);
        fail(&mut incident.client, poison.tag);
    }
    let poison = incident.client.delivery(worker);

    incident.run_until("Message number 1 loops");
    incident.run("cust-666");
    incident.run("1 pending");

    fail(&mut incident.client, poison.tag);
    assert_eq!(incident.client.delivery(worker).text(), order(2));
    until_ready(&mut incident.client, 1, "orders.dead", 1);
    incident.assert_has_run_all();
}

#[test]
fn a_worker_hangs() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "A worker hangs") else {
        return;
    };
    incident.place_orders(100..120);
    let mut hung = incident.account.login(1).connect();
    let hung_channel = hung.channel();
    hung.call(hung_channel, &prefetch(1));
    hung.call(hung_channel, &consume("orders", "sleeper"));
    hung.delivery(hung_channel);
    let peer = incident.client.channel();
    incident.client.call(peer, &consume("orders", "peer"));
    for _ in 101..120 {
        let delivery = incident.client.delivery(peer);
        incident.client.send(peer, &ack(delivery.tag));
    }

    let findings = incident.run_until("hang: consumer 'sleeper'");
    incident.run_until("cust-100");
    let (_, advice) = findings
        .split_once("close_connection '")
        .expect("the diagnosis names the connection");
    let (connection, _) = advice.split_once('\'').expect("it is in quotes");
    ctl(&incident.take_command().replace("<CONNECTION>", connection));

    assert_eq!(incident.client.delivery(peer).text(), order(100));
    incident.assert_has_run_all();
}

#[test]
fn a_service_is_down() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "A service is down") else {
        return;
    };
    let worker = incident.client.channel();
    incident.client.call(worker, &consume("orders", "worker"));

    incident.run("");
    incident.place_orders([1]);
    assert_eq!(counts(&mut incident.client, 1, "orders"), (1, 1));
    incident.run("");
    assert_eq!(incident.client.delivery(worker).text(), order(1));
    incident.assert_has_run_all();
}

#[test]
fn one_customers_dead_letters_are_retried() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "Retry one customer's") else {
        return;
    };
    incident.place_orders([17, 170, 17, 117]);
    for _ in 0..4 {
        let tag = hold(&mut incident.client, "orders");
        reject(&mut incident.client, tag, false);
    }
    until_ready(&mut incident.client, 1, "orders.dead", 4);

    incident.run("cust-170");
    incident.run("2 moved");
    assert_eq!(
        drain(&mut incident.client, 1, "orders"),
        [17, 17].map(order)
    );
    let others = drain(&mut incident.client, 1, "orders.dead");
    assert_eq!(others, [170, 117].map(order));
    incident.assert_has_run_all();
}

#[test]
fn one_job_is_removed() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "Remove one job") else {
        return;
    };
    incident.place_orders([14711, 4711, 47110]);

    assert_says(&incident.run("1 would be discarded"), "cust-4711");
    incident.run("1 discarded");
    for number in [14711, 47110] {
        let (delivery, _) = incident
            .client
            .get(1, "orders", true)
            .expect("it has stayed");
        assert_eq!(
            (delivery.text(), delivery.redelivered),
            (order(number), false)
        );
    }
    incident.assert_has_run_all();
}

#[test]
fn a_scheduled_message_is_cancelled() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "Cancel a scheduled message") else {
        return;
    };
    incident.schedule(r#"{"user":12}"#);
    incident.schedule(r#"{"user":13}"#);

    incident.run("scheduled");
    incident.run("1 discarded");
    incident.run("1 rescheduled, of 1 scanned");
    until_ready(&mut incident.client, 1, "orders", 1);
    assert_eq!(drain(&mut incident.client, 1, "orders"), [r#"{"user":13}"#]);
    incident.assert_has_run_all();
}

#[test]
fn an_order_is_found_wherever_it_is() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "Where is order 4711") else {
        return;
    };
    incident.place_orders([4711, 4711, 14711]);
    incident.schedule(&order(4711));
    let tag = hold(&mut incident.client, "orders");
    reject(&mut incident.client, tag, false);
    until_ready(&mut incident.client, 1, "orders.dead", 1);
    hold(&mut incident.client, "orders");

    let found = incident.run("orders.dead");
    assert_says(&found, "unacked");
    assert_says(&found, "reminders");
    assert!(!found.contains("14711"), "{found}");
    incident.assert_has_run_all();
}

#[test]
fn a_purge_is_traced_to_its_user() {
    let case = Case::new();
    let Some(mut incident) = Incident::begin(&case, "Who purged it") else {
        return;
    };
    incident.place_orders([1, 2, 3]);
    let purge = QueuePurge {
        queue: "orders".into(),
        ..QueuePurge::default()
    };
    incident.client.call(1, &purge);

    let user = incident.account.name.clone();
    assert_says(&incident.run_until(&user), "messages_removed=3");
    incident.assert_has_run_all();
}
