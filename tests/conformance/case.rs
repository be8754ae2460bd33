//! Helpers for all cases: unique names with cleanup, operator commands, and expected differences
//! from RabbitMQ.

use std::cell::RefCell;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use warren_tests::amqp::method::*;
pub(crate) use warren_tests::amqp::shorthand::*;
use warren_tests::amqp::{Client, End, Login, plain};
use warren_tests::brokers;
use warren_tests::warnings::assert_no_false_alarm;

use crate::differences;

/// Whether the broker under test is RabbitMQ. `row` names the entry in `differences-for-clients.md`
/// that describes the deviation.
#[track_caller]
pub(crate) fn differs(row: &str) -> bool {
    assert!(
        differences::rows().contains(&row),
        "no row {row} in differences-for-clients.md"
    );
    std::env::var("WARREN_TEST_PEER").is_ok_and(|peer| peer == "rabbitmq")
}

/// Returns `ours` for Warren and `stock_answer` for RabbitMQ. `row` names the entry in
/// `differences-for-clients.md`.
#[track_caller]
pub(crate) fn ours_or_stock<T>(row: &str, ours: T, stock_answer: T) -> T {
    if differs(row) { stock_answer } else { ours }
}

/// Runs an operator command that must succeed, and returns its output.
#[track_caller]
pub(crate) fn ctl(arguments: &str) -> String {
    match attempt_ctl(arguments) {
        (0, text) => text,
        (status, text) => panic!("{arguments}: status {status}: {text}"),
    }
}

/// Runs an operator command that must fail, and returns its output.
#[track_caller]
pub(crate) fn ctl_refused(arguments: &str) -> String {
    match attempt_ctl(arguments) {
        (0, text) => panic!("{arguments}: succeeded: {text}"),
        (_, text) => text,
    }
}

/// Runs an operator command and returns its status and output.
#[track_caller]
pub(crate) fn attempt_ctl(arguments: &str) -> (i32, String) {
    let ctl = brokers::ctl();
    let output = Command::new("sh")
        .arg("-c")
        .arg(format!("{ctl} {arguments}"))
        .output()
        .expect("sh runs");
    let status = output.status.code().expect("it ends by itself");
    let text = [output.stdout, output.stderr].concat();
    (status, String::from_utf8_lossy(&text).into_owned())
}

/// Provides names unique to this case and run, and deletes the named objects when the case ends.
pub(crate) struct Case {
    prefix: String,
    queues: RefCell<Vec<String>>,
    exchanges: RefCell<Vec<String>>,
}

impl Case {
    pub(crate) fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("the clock is past 1970");
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("conf.{:x}.{count}", now.as_millis());
        Self {
            prefix,
            queues: RefCell::default(),
            exchanges: RefCell::default(),
        }
    }

    /// A name for a queue.
    pub(crate) fn queue(&self, label: &str) -> String {
        let name = format!("{}.{label}", self.prefix);
        self.queues.borrow_mut().push(name.clone());
        name
    }

    /// The common prefix of this case's names.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// A name for an exchange.
    pub(crate) fn exchange(&self, label: &str) -> String {
        let name = format!("{}.{label}", self.prefix);
        self.exchanges.borrow_mut().push(name.clone());
        name
    }

    /// Declares a durable queue and returns its name.
    #[track_caller]
    pub(crate) fn declared(&self, client: &mut Client, channel: u16, label: &str) -> String {
        let name = self.queue(label);
        client.call(channel, &durable(&name));
        name
    }

    /// A queue bound to an exchange with a key.
    #[track_caller]
    pub(crate) fn bound(
        &self,
        client: &mut Client,
        channel: u16,
        label: &str,
        exchange: &str,
        routing_key: &str,
    ) -> String {
        let name = self.declared(client, channel, label);
        client.call(channel, &bind(&name, exchange, routing_key));
        name
    }

    /// Declares a durable exchange and returns its name.
    #[track_caller]
    pub(crate) fn declared_exchange(
        &self,
        client: &mut Client,
        channel: u16,
        label: &str,
        kind: &str,
    ) -> String {
        let name = self.exchange(label);
        client.call(channel, &exchange(&name, kind));
        name
    }
}

impl Drop for Case {
    fn drop(&mut self) {
        let queues = self.queues.take();
        let exchanges = self.exchanges.take();
        // Clean up in another thread: the case may be unwinding already, and a second panic would
        // abort the process.
        let cleaner = std::thread::spawn(move || {
            let Ok(mut client) = Login::default().attempt() else {
                return;
            };
            let mut channel = client.channel();
            for queue in queues {
                if client
                    .try_call(
                        channel,
                        &QueueDelete {
                            queue,
                            ..Default::default()
                        },
                    )
                    .is_err()
                {
                    channel = client.channel();
                }
            }
            for exchange in exchanges {
                if client
                    .try_call(
                        channel,
                        &ExchangeDelete {
                            exchange,
                            ..Default::default()
                        },
                    )
                    .is_err()
                {
                    channel = client.channel();
                }
            }
        });
        let cleaned = cleaner.join();
        if !std::thread::panicking() {
            assert!(
                cleaned.is_ok(),
                "the case's queues and exchanges could not be deleted"
            );
            // The nodes are shared, so the cause may be another case.
            assert_no_false_alarm(&brokers::new_log_lines());
        }
    }
}

/// Asserts that a connection was closed because its virtual host was deleted.
#[track_caller]
pub(crate) fn vhost_deleted(end: End, vhost: &str) {
    let End::Closed(closed) = end else {
        panic!("dropped without a close")
    };
    assert_eq!(closed.code, 320);
    let text = |what: &str| format!("CONNECTION_FORCED - vhost '{vhost}' is {what}");
    let is_down = differs("vhost-deleted") && closed.text == text("down");
    assert!(is_down || closed.text == text("deleted"), "{}", closed.text);
}

/// The most time that can have passed on a broker's clock. A broker truncates times to milliseconds,
/// and Warren slews its clock towards the wall clock by up to a hundredth, in steps of 1 ms.
pub(crate) fn since(began: Instant) -> Duration {
    let elapsed = began.elapsed();
    let truncation = Duration::from_millis(1);
    let slew = elapsed / 100 + Duration::from_millis(1);
    elapsed + truncation + slew
}

pub(crate) fn in_queue(queue: &str) -> String {
    format!("queue '{queue}' in vhost '/'")
}

pub(crate) fn in_exchange(exchange: &str) -> String {
    format!("exchange '{exchange}' in vhost '/'")
}

/// A user with all rights in a vhost of its own.
pub(crate) struct Account {
    pub(crate) name: String,
}

impl Account {
    pub(crate) fn new(case: &Case) -> Self {
        let name = format!("{}.account", case.prefix());
        ctl(&format!("add_vhost {name}"));
        ctl(&format!("add_user {name} secret"));
        ctl(&format!("set_permissions -p {name} {name} '.*' '.*' '.*'"));
        Self { name }
    }

    pub(crate) fn login(&self, endpoint: usize) -> Login {
        Login {
            endpoint,
            response: plain(&self.name, "secret"),
            vhost: self.name.clone(),
            ..Login::default()
        }
    }
}
