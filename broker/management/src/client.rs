//! The session in which the HTTP API executes a user's requests. Permissions, limits, error texts and statistics are
//! therefore the same as for any client.
//!
//! ```text
//!  handler ── Client ──▶ State: Session, Ledger ◀── task ◀──▶ queues, the metadata, statistics
//! ```
//!
//! A handler starts a request in the [`State`] and waits there for the result. The [`task`] does the IO. It outlives the
//! handler, so the session ends in order even if the HTTP client disconnects.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};
use warren_core::message::Invalid;
use warren_core::model::{Properties, ShortStr, Table};
use warren_core::queue::client::ChannelId;
use warren_proto::record::{Outcome as Settlement, Publish};
use warren_runtime::alarms::Alarms;
use warren_runtime::listener::InternalSessions;
use warren_runtime::session::consume::Consume;
use warren_runtime::session::{Answer, Confirm, Limits, Progress, Reason, Refusal, Session, Tags};

use self::state::{Reply, State};
use self::task::Handle;
use super::request::Call;

mod state;
mod task;

/// The timeout for each reply. A publish that cannot be committed is nacked shortly before this timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(35);
/// The bytes that precede a message's properties in the frame that an AMQP consumer gets.
const PROPERTIES_OFFSET: usize = 12;

/// A handler's session. It has one channel, with confirms. Dropping it ends the session.
pub(super) struct Client {
    handle: Rc<Handle>,
    alarms: Arc<Alarms>,
    _permit: OwnedSemaphorePermit,
}

/// A message from a get or from a delivery.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) delivery_tag: u64,
    pub(super) redelivered: bool,
    pub(super) exchange: String,
    pub(super) routing_key: String,
    /// The number of ready messages left in the queue.
    pub(super) message_count: u64,
    pub(super) properties: Properties,
    pub(super) body: Bytes,
    /// The message as its queue stores it: a publish payload.
    pub(super) stored: Bytes,
}

impl Client {
    /// Opens a session of the requesting user. For limits, it counts as one connection with one channel.
    pub(super) async fn open(internal_sessions: &InternalSessions, call: &Call, vhost: &str) -> Result<Self, Refusal> {
        let login = call.login.as_ref();
        let login = login.ok_or_else(|| Refusal::new(Reason::AccessRefused, "nobody is logged in"))?;
        let permit = internal_sessions.admit().await;
        let permit = permit.map_err(|error| unavailable(format!("the node does not serve clients: {error}")))?;
        let shared = internal_sessions.shared();
        let client = Self {
            handle: Handle::start(shared, login.user.name.clone(), call.peer),
            alarms: Arc::clone(&shared.alarms),
            _permit: permit,
        };
        client.handle.with(|state| state.session.open(vhost))?;
        client.wait(State::take_reply).await??;
        Ok(client)
    }

    /// Makes a request to the session and waits for its answer.
    pub(super) async fn ask(
        &mut self,
        request: impl FnOnce(&mut Session, ChannelId) -> Result<Progress, Refusal>,
    ) -> Result<Answer, Refusal> {
        self.update(|state| state.start(request))?;
        match self.wait(State::take_reply).await?? {
            Reply::Answer(answer) => Ok(answer),
            Reply::Message(_) => Err(unavailable("the queue answered with an unexpected message")),
        }
    }

    /// Takes the next message; `None` if there is none.
    pub(super) async fn get(&mut self, queue: &str, no_ack: bool) -> Result<Option<Received>, Refusal> {
        self.update(|state| state.start(|session, channel| session.get(channel, queue, no_ack)))?;
        match self.wait(State::take_reply).await?? {
            Reply::Message(received) => Ok(Some(*received)),
            Reply::Answer(_) => Ok(None),
        }
    }

    /// Waits until memory limits and alarms allow it, publishes a message, and returns whether it was routed. The
    /// message is only safe once [`Client::confirm`] has confirmed it. Sequence numbers start at 1.
    /// Without `properties`, `body` is an encoded AMQP 1.0 message.
    pub(super) async fn publish(
        &mut self,
        exchange: &str,
        routing_key: &str,
        properties: Option<&Properties>,
        body: &Bytes,
    ) -> Result<bool, Refusal> {
        let (exchange, routing_key) = (short(exchange)?, short(routing_key)?);
        self.update(|state| state.session.check_body_size(body.len() as u64))?;
        self.wait_for_room(body.len()).await?;
        self.update(|state| match properties {
            Some(properties) => state.publish(&exchange, &routing_key, &properties.to_bytes(), body),
            None => state.publish_sections(&exchange, &routing_key, body),
        })
    }

    /// Like [`Client::publish`], but writes a message from another queue straight into `queue`.
    pub(super) async fn put(&mut self, queue: &str, message: Publish<'_>) -> Result<(), Refusal> {
        self.wait_for_room(message.payload_len()).await?;
        self.update(|state| state.put(queue, message))
    }

    async fn wait_for_room(&self, size: usize) -> Result<(), Refusal> {
        self.update(|state| {
            state.announce(size);
            Ok(())
        })?;
        self.wait(|state| (state.has_room() && !self.alarms.active().is_any()).then_some(()))
            .await
    }

    /// Waits for the next confirm.
    pub(super) async fn confirm(&mut self) -> Result<Confirm, Refusal> {
        self.wait(State::take_confirm).await
    }

    /// The next confirm, if it has arrived.
    pub(super) fn try_confirm(&mut self) -> Result<Option<Confirm>, Refusal> {
        self.handle.with(State::take_confirm)
    }

    /// Starts a mover: a consumer that the queue does not count. Its messages have to be settled. It has no prefetch
    /// limit: the queue sends more as [`Client::delivery`] is called.
    pub(super) async fn consume(&mut self, queue: &str, tag: &str) -> Result<(), Refusal> {
        let consume = Consume {
            has_link_credit: false,
            no_ack: false,
            exclusive: false,
            prefetch: 0,
            is_mover: true,
            arguments: Table::new(),
            expressions: Bytes::new(),
        };
        let mut id = None;
        let attach = self.ask(|session, channel| {
            let consumer = session.check_consumer(channel, queue, consume)?;
            id = Some(consumer.id);
            Ok(session.attach(channel, tag, consumer, None))
        });
        attach.await?;
        self.handle.with(|state| state.consumer = id)
    }

    /// Waits for the consumer's next delivery; `None` if none arrives in time.
    pub(super) async fn delivery(&mut self, within: Duration) -> Result<Option<Received>, Refusal> {
        self.wait_within(within, State::take_delivery).await?.transpose()
    }

    /// Settles deliveries without waiting for their queue.
    pub(super) fn settle(&mut self, tags: Tags, outcome: Settlement) -> Result<(), Refusal> {
        self.update(|state| state.settle(tags, outcome))
    }

    /// Ends the consumer, requeues all unsettled messages, and closes the session. Unlike a plain close, this does not
    /// count as a failed delivery of those messages.
    pub(super) async fn requeue_and_close(self) -> Result<(), Refusal> {
        self.update(State::requeue_all)?;
        self.wait(|state| state.session.is_drained().then_some(())).await?;
        self.close().await
    }

    /// Ends the session. Waits for a limited time until the queues have applied everything that it has sent.
    pub(super) async fn close(self) -> Result<(), Refusal> {
        self.update(|state| {
            state.close();
            Ok(())
        })?;
        self.wait(|state| state.session.is_over().then_some(())).await
    }

    /// Applies `change` to the session's [`State`] and wakes the background task. Fails if the session has failed.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> Result<T, Refusal>) -> Result<T, Refusal> {
        self.handle.wake_task.notify_one();
        self.handle.with(|state| {
            state.check_failure()?;
            change(state)
        })?
    }

    async fn wait<T>(&self, poll: impl FnMut(&mut State) -> Option<T>) -> Result<T, Refusal> {
        let found = self.wait_within(REPLY_TIMEOUT, poll).await?;
        found.ok_or_else(|| unavailable("the cluster does not answer in time"))
    }

    /// Calls `poll` now and after each turn of the session, until `poll` returns `Some` or the session fails. Returns
    /// `None` on timeout.
    async fn wait_within<T>(
        &self,
        within: Duration,
        mut poll: impl FnMut(&mut State) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        // A handler that never has to wait must still let the task and other requests run.
        tokio::task::coop::consume_budget().await;
        let deadline = Instant::now() + within;
        loop {
            if let Some(found) = self.handle.with(&mut poll)? {
                self.handle.wake_task.notify_one();
                return Ok(Some(found));
            }
            self.handle.with(|state| state.check_failure())??;
            if timeout_at(deadline, self.handle.wake_handler.notified()).await.is_err() {
                return Ok(None);
            }
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // Ignore the error: it only occurs after a panic, which has ended the session.
        drop(self.handle.with(State::close));
        self.handle.wake_task.notify_one();
    }
}

fn unavailable(text: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InternalError, text)
}

/// Converts a name or property to a short string, or refuses it if it is too long to be stored.
pub(super) fn short(text: &str) -> Result<ShortStr, Refusal> {
    ShortStr::new(text).map_err(|_| {
        let shown: String = text.chars().take(32).collect();
        Refusal::new(
            Reason::PreconditionFailed,
            format!("'{shown}...' is longer than 255 bytes"),
        )
    })
}

/// Refuses arguments that are too large, or nested too deep to be read back once they are stored.
pub(super) fn check_arguments(arguments: &Table, limits: &Limits) -> Result<(), Refusal> {
    let encoded = arguments.to_bytes();
    check_encoded_len("arguments", encoded.len(), limits)?;
    Table::decode(&encoded).map_err(Invalid::from)?;
    Ok(())
}

/// Refuses what an AMQP client could neither send nor receive, because it does not fit into one frame.
fn check_encoded_len(what: &str, len: usize, limits: &Limits) -> Result<(), Refusal> {
    let max = (limits.frame_max as usize).saturating_sub(PROPERTIES_OFFSET);
    if len <= max {
        return Ok(());
    }
    let text = format!("the {what} have {len} bytes, and frame_max allows {max}");
    Err(Refusal::new(Reason::PreconditionFailed, text))
}

#[cfg(test)]
mod tests {
    use warren_core::model::Value;
    use warren_core::model::table::DEPTH_MAX;

    use super::*;

    fn with_one(value: impl Into<Value>) -> Table {
        let mut table = Table::new();
        table.insert("a", value);
        table
    }

    #[test]
    fn arguments_are_bounded_in_size_and_depth() {
        let is_accepted = |table: Table| check_arguments(&table, &Limits::default()).is_ok();
        assert!(is_accepted(with_one("x".repeat(100_000))));
        assert!(!is_accepted(with_one("x".repeat(200_000))));
        let nested = |depth: usize| (1..depth).fold(Table::new(), |inner, _| with_one(inner));
        assert!(is_accepted(nested(DEPTH_MAX)));
        assert!(!is_accepted(nested(DEPTH_MAX + 1)));
    }
}
