//! A load generator for any AMQP 0-9-1 broker: `warren-perf`. Its publishers and consumers can also
//! speak AMQP 1.0, MQTT, STOMP and the stream protocol.
//!
//! It must cost much less per message than the broker it measures, so a publish is encoded once and
//! only its timestamp and sequence number are updated, and [`warren_client`] parses frames in
//! place.
//!
//! ```text
//! options -> run: declares, starts one task and one connection per publisher and per consumer
//!              publisher --(timestamp in the body)--> broker --> consumer
//!              each counts into its own Meter; run reads them every second and at the end -> report
//! ```
//!
//! With `--check` it does not measure speed, but verifies that no message is lost, duplicated or
//! reordered while nodes fail: see [`check`]. With `--fleet` it simulates many idle MQTT devices:
//! see [`fleet`].
//!
//! The load generator assumes nothing specific to Warren about the broker. It relies only on the
//! protocols and on RabbitMQ's documentation of them.

use std::io;

use tokio::runtime::{Builder, Runtime};

mod amqp10;
pub mod check;
mod connection;
mod consumer;
pub mod fleet;
mod latency;
mod meter;
mod mqtt;
pub mod options;
mod process;
mod publisher;
mod rate_limiter;
pub mod report;
pub mod run;
pub use warren_codec::uri;
mod stomp;
mod stream;
mod template;
mod topology;
mod window;

#[cfg(test)]
mod tests;

pub use options::Options;
pub use report::Report;

/// Why a run failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Usage(String),
    #[error("cannot connect to {address}: {source}")]
    Connect { address: String, source: io::Error },
    #[error(transparent)]
    Client(#[from] warren_client::Error),
    #[error("connection lost: {0}")]
    Io(#[from] io::Error),
    #[error("the server speaks another protocol: it offers {0:02x?}")]
    OtherProtocol(Vec<u8>),
    #[error("the server sent a performative that cannot be read: {0}")]
    Performative(#[from] warren_model::amqp10::value::Error),
    #[error("the server sent a packet that cannot be read: {0}")]
    Packet(#[from] warren_mqtt::codec::MqttError),
    #[error("the server sent something that is not STOMP: {0}")]
    Frame(#[from] warren_stomp::codec::Error),
    #[error("the server sent a frame that {0}")]
    StreamFrame(#[from] warren_stream::codec::FieldError),
    #[error("the server answered {packet} with the code {code:02X}")]
    Answered { packet: &'static str, code: u8 },
    #[error("the server refused the login")]
    LoginRefused,
    #[error("the server ended the {what}: {reason}")]
    Ended { what: &'static str, reason: String },
    #[error("nothing moved for {seconds} s: {waiting}")]
    Stalled { seconds: u64, waiting: String },
    #[error("queue {0} has messages or consumers already: choose another --queue-prefix")]
    QueueInUse(String),
    #[error("the command `{command}` failed: {reason}")]
    Command { command: String, reason: String },
    #[error("interrupted again, before the messages were accounted for")]
    Interrupted,
    #[error("the missing messages may not be lost: {0}")]
    Undelivered(String),
    #[error("the broker broke its guarantees for {0} of the messages")]
    Violations(usize),
    #[error("the broker had lost the session at {0} reconnects")]
    SessionsLost(u32),
    #[error("interrupted: {0}")]
    Incomplete(String),
    #[error("a task of the load generator ended early: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// Builds the error for something that the server has sent at the wrong time. `what` names it.
fn unexpected_from_server(what: &'static str) -> Error {
    warren_client::Error::UnexpectedFrame(what).into()
}

/// Runs the load test to its end. `options` must have passed [`Options::validate`].
pub fn measure(options: &Options) -> Result<Report, Error> {
    build_runtime(options.threads)?.block_on(run::run(options))
}

/// Builds the tokio runtime. A single thread gets the current-thread runtime, which saves
/// cross-thread wake-ups.
fn build_runtime(threads: u32) -> io::Result<Runtime> {
    if threads == 1 {
        Builder::new_current_thread().enable_all().build()
    } else {
        Builder::new_multi_thread()
            .worker_threads(threads as usize)
            .enable_all()
            .build()
    }
}
