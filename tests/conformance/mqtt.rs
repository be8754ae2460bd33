//! MQTT 3.1, 3.1.1 and 5, packet by packet. Each case has a virtual host of its own.
//!
//! To show that a message does not arrive, its publisher sends another one after it, which must be
//! the next to arrive.

mod connections;
mod crossing;
mod permissions;
mod publishing;
mod retained;
mod sessions;
mod subscriptions;
mod wills;

use std::time::{Duration, Instant};

use bytes::Bytes;
use warren_model::mqtt::properties::{USER_PROPERTY, put_property};
use warren_tests::amqp::{self, PATIENCE, Socket};
use warren_tests::brokers;
use warren_tests::cluster::await_some;
use warren_tests::mqtt::Version::{V5, V31, V311};
use warren_tests::mqtt::*;

use crate::case::{Account, Case, bind, ctl, durable, passive, since, with};

const OK: ReasonCode = ReasonCode::SUCCESS;

/// A virtual host with a user, who has the same name.
struct Stage {
    account: Account,
    _case: Case,
}

impl Stage {
    fn new() -> Self {
        let case = Case::new();
        Self {
            account: Account::new(&case),
            _case: case,
        }
    }

    /// Adds the stage's login.
    fn login(&self, connect: Connect) -> Connect {
        Connect {
            user: Some(format!("{0}:{0}", self.account.name)),
            password: Some("secret".into()),
            ..connect
        }
    }

    #[track_caller]
    fn connect(&self, node: usize, connect: Connect) -> Client {
        Client::connect(&address(node), &self.login(connect))
    }

    #[track_caller]
    fn refusal(&self, connect: Connect) -> Option<ReasonCode> {
        Client::attempt(&address(0), &self.login(connect)).err()?
    }

    /// A client with one subscription.
    #[track_caller]
    fn subscriber(&self, node: usize, connect: Connect, filter: &str, qos: u8) -> Client {
        let mut client = self.connect(node, connect);
        client.subscribe(filter, qos);
        client
    }

    /// A clean session at the second node.
    #[track_caller]
    fn publisher(&self) -> Client {
        self.connect(1, clean("publisher"))
    }

    /// An AMQP 0-9-1 client with channel 1.
    fn amqp(&self) -> amqp::Client {
        let mut client = self.account.login(0).connect();
        client.channel();
        client
    }

    /// Runs an operator's command, in which `NAME` stands for the name of the virtual host and of
    /// the user.
    #[track_caller]
    fn ctl(&self, command: &str) -> String {
        ctl(&command.replace("NAME", &self.account.name))
    }

    /// Waits until `list_mqtt_sessions` has this row for a client id, or none.
    #[track_caller]
    fn await_session(&self, client_id: &str, columns: &str, expected: Option<&str>) {
        await_some(
            &format!("the session's {columns} are {expected:?}"),
            PATIENCE,
            || {
                let rows = self
                    .ctl(&format!(
                        "-s -p NAME list_mqtt_sessions client_id {columns}"
                    ))
                    .replace('\t', " ");
                let row = rows
                    .lines()
                    .find_map(|row| row.strip_prefix(client_id)?.strip_prefix(' '));
                if row == expected {
                    Ok(())
                } else {
                    Err(rows.clone())
                }
            },
        );
    }

    /// Waits until a queue is deleted.
    #[track_caller]
    fn await_no_queue(&self, queue: &str) {
        let mut client = self.amqp();
        client.until("the queue's end", |client| {
            client.try_call(1, &passive(queue)).err()
        });
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.ctl("delete_vhost NAME");
            self.ctl("delete_user NAME");
        }
    }
}

/// The address of a node; the number wraps around.
pub(crate) fn address(node: usize) -> String {
    let mut all = brokers::addresses("MQTT");
    all.swap_remove(node % all.len())
}

/// Both kinds of session, whose messages take different ways through the broker.
fn sessions() -> [Connect; 2] {
    [clean("clean"), persistent("persistent")]
}

fn in_version(version: Version, connect: Connect) -> Connect {
    Connect { version, ..connect }
}

/// Changes the properties of a CONNECT.
fn asking(mut connect: Connect, change: impl FnOnce(&mut Properties)) -> Connect {
    change(&mut connect.properties);
    connect
}

/// Changes the properties of a message.
fn having(mut message: Publish, change: impl FnOnce(&mut Properties)) -> Publish {
    change(&mut message.properties);
    message
}

fn retained(message: Publish) -> Publish {
    Publish {
        retain: true,
        ..message
    }
}

/// Encodes properties with one value, and then User Properties.
fn forwarded(single: &[(u8, &str)], user: &[(&str, &str)]) -> Bytes {
    let mut out = Vec::new();
    for (id, value) in single.iter() {
        put_property(&mut out, *id, &[value.as_bytes()]);
    }
    for (name, value) in user.iter() {
        put_property(
            &mut out,
            USER_PROPERTY,
            &[name.as_bytes(), value.as_bytes()],
        )
    }
    out.into()
}

/// Takes the next messages, which must have these payloads.
#[track_caller]
fn expect(client: &mut Client, payloads: &[&str]) {
    for (at, payload) in payloads.iter().enumerate() {
        assert_eq!(
            text(&client.take()),
            *payload,
            "message {at} of {payloads:?}"
        );
    }
}
