//! AMQP 1.0, frame by frame. What needs alarms, dead nodes or special options is in the suites
//! `durability` and `operations`.

mod connections;
mod consuming;
mod crossing;
mod links;
mod management;
mod publishing;
mod streams;

use warren_tests::amqp::wire::Table;
use warren_tests::amqp::{self, Login};
use warren_tests::amqp10::Value::{Array, List, Null, Raw, Timestamp, Uuid};
use warren_tests::amqp10::*;
use warren_tests::{map, of};

use crate::case::{Account, Case, bind, ctl, differs, in_exchange, in_queue, ours_or_stock, with};

/// The queue types whose messages are consumed.
const KINDS: [&str; 2] = ["classic", "quorum"];

/// A case's names, and an AMQP 0-9-1 client with channel 1, which declares its topology.
struct Stage {
    old: amqp::Client,
    case: Case,
}

fn begin() -> (Stage, Client) {
    let mut old = amqp::Client::connect(0);
    let case = Case::new();
    old.channel();
    (Stage { old, case }, connect(0))
}

fn connect(endpoint: usize) -> Client {
    Client::connect(&Login {
        endpoint,
        ..Login::default()
    })
}

impl Stage {
    /// Declares a queue of type `kind`, and returns its address.
    fn queue(&mut self, kind: &str) -> String {
        self.queue_with(kind, kind, Table::default())
    }

    fn queue_with(&mut self, label: &str, kind: &str, arguments: Table) -> String {
        let queue = self.case.queue(label);
        self.old.call(1, &with(&queue, kind, arguments));
        format!("/queues/{queue}")
    }

    /// Declares a queue, and another one for its dead letters.
    fn mortal(&mut self, kind: &str, mut arguments: Table) -> (String, String) {
        let dead = self.queue_with("dead", kind, Table::default());
        let route = [
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", name(&dead)),
        ];
        arguments.0.extend(Table::from(route).0);
        (self.queue_with("mortal", kind, arguments), dead)
    }

    /// Declares an exchange of type `kind`, and returns its address.
    fn exchange(&mut self, kind: &str) -> String {
        format!(
            "/exchanges/{}",
            self.case.declared_exchange(&mut self.old, 1, kind, kind)
        )
    }

    /// Waits for a message, and takes it with AMQP 0-9-1.
    #[track_caller]
    fn get(&mut self, queue: &str) -> amqp::Content {
        self.old
            .until("a message", |old| old.get(1, name(queue), true))
            .0
            .content
    }
}

/// The name in the address of a queue or an exchange.
fn name(address: &str) -> &str {
    address.split('/').nth(2).expect("an address has a name")
}

/// Attaches a link that the broker must refuse, and returns the detach.
#[track_caller]
fn refused(client: &mut Client, attach: Value) -> Value {
    let theirs = if attach["role"].is_true() {
        "source"
    } else {
        "target"
    };
    let (link, answer) = client.attach(attach);
    answer[theirs].has(Null);
    let has_none = answer["source"] == answer["target"];
    assert_eq!(has_none, !differs("amqp10-refused-attach"), "{answer:?}");
    client.detached(link)
}

/// The credit or the window that the broker gives where RabbitMQ gives `stock`.
fn given(stock: u32) -> u32 {
    ours_or_stock("amqp10-credit", 4_096, stock)
}

fn remove(account: &Account) {
    ctl(&format!("delete_vhost {}", account.name));
    ctl(&format!("delete_user {}", account.name));
}

fn now_ms() -> i64 {
    std::time::UNIX_EPOCH
        .elapsed()
        .expect("the clock is past 1970")
        .as_millis() as i64
}
