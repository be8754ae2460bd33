//! A client within the broker: a session without a socket. The HTTP API, shovels and
//! federation links use it, so their permissions, limits, error texts and statistics are the same
//! as for any client.
//!
//! ```text
//!  owner ── Client ──▶ State: Session ◀── task ◀──▶ queues, the metadata, statistics
//! ```
//!
//! The *owner* is the code that holds the `Client`. It starts a request in the [`State`] and waits
//! there for the result. The `task` does the IO. It outlives the owner, so the session ends in
//! order even if an HTTP client disconnects.
//!
//! A *turn* is one pass in which the session handles what is waiting for it. A *bridge* is a shovel
//! or a federation link.

use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};
use warren_cluster::GroupId;
use warren_directory::alarms::Alarms;
use warren_machines::auth::Principal;
use warren_machines::metadata::Kind;
use warren_model::message::content::DeliveryContent;
use warren_model::message::marks::Marks;
use warren_model::types::ShortStr;
use warren_proto::queue::BridgeNote;
use warren_proto::record::{Delivery, MessageOrigin, Outcome as Settlement};

pub use self::state::{Response, State};
use self::task::SessionHandle;
use crate::session::host::NodeServices;
use crate::session::{Answer, Confirm, Reason, Refusal, Request, TagSelection};

mod state;
mod task;

/// The timeout for each reply. A publish that cannot be committed is nacked shortly before this
/// timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(35);

/// A client within the broker, such as a shovel: a session with one channel in confirm mode.
/// Dropping it ends the session.
pub struct Client {
    handle: Rc<SessionHandle>,
    /// The cluster's memory and disk alarms; `None` if they do not block this client's publishes.
    alarms: Option<Arc<Alarms>>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// A message from a get or from a delivery.
#[derive(Debug)]
pub struct ReceivedMessage {
    pub delivery_tag: u64,
    /// For a get, the number of ready messages left in the queue.
    pub message_count: u64,
    pub delivery: Delivery,
    queue_kind: Kind,
    /// The marks that the session has given the delivery.
    marks: Option<Marks>,
}

impl ReceivedMessage {
    /// The message's properties and body.
    pub fn content(&self) -> DeliveryContent<'_> {
        DeliveryContent::from_delivery(&self.delivery, self.queue_kind, None)
            .expect("the ledger has read it")
            .with_marks(self.marks.clone())
    }
}

/// A message to publish.
#[derive(Clone, Debug, Default)]
pub struct OutgoingMessage {
    pub exchange: ShortStr,
    pub routing_key: ShortStr,
    /// The encoded AMQP 0-9-1 properties. If this is `None`, `body` is an encoded AMQP 1.0 message.
    pub properties: Option<Bytes>,
    pub body: Bytes,
    /// Set if a shovel or federation link passes the message on. Its user id is then not checked.
    pub forwarding: Option<ForwardingOptions>,
}

/// How a message that a shovel or a federation link passes on differs from a client's publish.
#[derive(Clone, Debug, Default)]
pub struct ForwardingOptions {
    /// The only queue that gets the message, whatever its exchange and routing keys are.
    pub target_queue: Option<ShortStr>,
    /// Becomes the message's [`origin`](warren_proto::record::PublishPayload::origin).
    pub origin: Option<MessageOrigin>,
    /// Becomes the message's
    /// [`is_possible_duplicate`](warren_proto::record::PublishPayload::is_possible_duplicate).
    pub is_repeat: bool,
    /// What the shovel or federation link adds to the message's annotations.
    pub bridge_note: Option<Box<BridgeNote>>,
    pub queue_filter: QueueFilter,
}

/// Which queues get a forwarded message, by their group ids.
#[derive(Clone, Debug, Default)]
pub enum QueueFilter {
    /// All queues that the message is routed to.
    #[default]
    All,
    /// The queues that the message is routed to, except these. The excepted ones are reported as
    /// full.
    Except(Vec<GroupId>),
    /// Only this queue. Used to retry a message that the queue has refused before.
    Only(GroupId),
}

impl Client {
    /// Opens an internal session on this thread, for a user whom the caller has authenticated. The
    /// session ends when that user's login expires. It counts towards the limits as one connection
    /// with one channel.
    pub async fn open(
        shared: &Arc<NodeServices>,
        login: (Arc<Principal>, IpAddr),
        vhost: &str,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Self, Refusal> {
        shared.metadata.wait_until_caught_up().await;
        let (user, peer) = login;
        let client = Self {
            handle: SessionHandle::start(shared, user, peer),
            alarms: Some(Arc::clone(&shared.alarms)),
            _permit: permit,
        };
        client.open_vhost(vhost, false).await?;
        Ok(client)
    }

    /// Opens a session for the shovel or federation link with this name. The audit trail records the
    /// queues that it deletes, as it does for a client with a socket.
    ///
    /// # Errors
    ///
    /// As for [`Client::open`].
    pub async fn open_for_bridge(
        shared: &Arc<NodeServices>,
        login: (Arc<Principal>, IpAddr),
        vhost: &str,
        name: &str,
    ) -> Result<Self, Refusal> {
        let client = Self::open(shared, login, vhost, None).await?;
        client.update_state(|state| {
            state.session.set_bridge_name(name);
            Ok(())
        })?;
        Ok(client)
    }

    /// Opens the session that publishes the node's events. Alarms do not block it: the caller
    /// decides what may be published during one.
    pub async fn open_for_events(shared: &Arc<NodeServices>, vhost: &str) -> Result<Self, Refusal> {
        let user = Arc::new(Principal::broker_itself());
        let client = Self {
            handle: SessionHandle::start(shared, user, Ipv4Addr::LOCALHOST.into()),
            alarms: None,
            _permit: None,
        };
        client.open_vhost(vhost, true).await?;
        Ok(client)
    }

    /// Opens the virtual host, and waits until the session's channel is open too.
    async fn open_vhost(&self, vhost: &str, is_event_source: bool) -> Result<(), Refusal> {
        self.update_state(|state| {
            state.session.is_event_source = is_event_source;
            state.session.open_vhost(vhost);
            Ok(())
        })?;
        self.wait_for_reply().await?;
        Ok(())
    }

    /// Waits for the result of the request that was started last.
    async fn wait_for_reply(&self) -> Result<Response, Refusal> {
        self.wait_for(State::take_response).await?
    }

    /// Makes a request to the session and waits for its answer.
    pub async fn request(&mut self, request: Request<'_>) -> Result<Answer, Refusal> {
        self.update_state(|state| state.start_request(request))?;
        match self.wait_for_reply().await? {
            Response::Answer(answer) => Ok(answer),
            Response::Message(_) => {
                Err(unavailable("the queue answered with an unexpected message"))
            }
        }
    }

    /// Takes the next message from a queue; `None` if the queue is empty.
    pub async fn get(
        &mut self,
        queue: &str,
        no_ack: bool,
    ) -> Result<Option<ReceivedMessage>, Refusal> {
        self.update_state(|state| state.start_request(Request::Get { queue, no_ack }))?;
        match self.wait_for_reply().await? {
            Response::Message(received) => Ok(Some(*received)),
            Response::Answer(_) => Ok(None),
        }
    }

    /// Waits until memory limits and alarms allow it, publishes a message, and returns whether it
    /// was routed. The message is only safe once [`Client::next_confirm`] has confirmed it.
    /// Sequence numbers start at 1.
    pub async fn publish(&mut self, message: &OutgoingMessage) -> Result<bool, Refusal> {
        self.update_state(|state| state.session.check_body_size(message.body.len() as u64))?;
        self.wait_for_room(message.body.len()).await?;
        self.update_state(|state| state.publish(message))?;
        self.wait_until_sent().await?;
        let is_unrouted = self.handle.with_state(State::take_unrouted)?;
        Ok(!is_unrouted)
    }

    /// Waits until the last published message was sent to its queues or refused. The message may be
    /// waiting for a permission check by the user's backend, or for the node's read lease on the
    /// metadata.
    async fn wait_until_sent(&self) -> Result<(), Refusal> {
        self.wait_for(State::take_send_result).await?
    }

    /// Tells the session that the next message has `size` bytes, and returns whether memory limits
    /// and alarms allow publishing it. If not, ask again after the [next
    /// turn](Client::wait_for_next_turn).
    pub fn try_reserve_room(&self, size: usize) -> Result<bool, Refusal> {
        self.handle.with_state(|state| {
            if !state.awaits_admission() {
                state.announce_message_size(size);
                self.handle.wake_task.notify_one();
            }
            state.may_publish() && self.active_alarm().is_none()
        })
    }

    /// Tells the session that the next message has `size` bytes, and waits until memory limits and
    /// alarms allow publishing it.
    async fn wait_for_room(&self, size: usize) -> Result<(), Refusal> {
        self.try_reserve_room(size)?;
        self.wait_until(|state| state.may_publish() && self.active_alarm().is_none())
            .await
    }

    /// The reason of the memory or disk alarm that blocks this client's publishes; `None` if there
    /// is none.
    pub fn active_alarm(&self) -> Option<&'static str> {
        let active = self.alarms.as_ref()?.cluster_alarms();
        active.is_any_active().then(|| active.blocked_reason())
    }

    /// Waits until the session's background task has run again, after which confirms, deliveries,
    /// room to publish or a failure may have arrived.
    pub async fn wait_for_next_turn(&self) {
        self.handle.wake_client.notified().await;
    }

    /// Fails if the broker has ended the session.
    pub fn check_failure(&self) -> Result<(), Refusal> {
        self.handle.with_state(|state| state.check_failure())?
    }

    /// Waits for the next confirm.
    pub async fn next_confirm(&mut self) -> Result<Confirm, Refusal> {
        self.wait_for(State::take_confirm).await
    }

    /// Settles deliveries without waiting for their queue.
    pub fn settle(&mut self, tags: TagSelection, outcome: Settlement) -> Result<(), Refusal> {
        self.update_state(|state| state.settle(tags, outcome))
    }

    /// Ends the consumer, requeues all unsettled messages, and closes the session. Unlike a plain
    /// close, this does not count as a failed delivery of those messages.
    pub async fn requeue_and_close(self) -> Result<(), Refusal> {
        self.update_state(State::requeue_and_close_channel)?;
        self.wait_until(|state| state.session.is_drained()).await?;
        self.close().await
    }

    /// Ends the session. Waits for a limited time until the queues have applied everything that it
    /// has sent.
    pub async fn close(self) -> Result<(), Refusal> {
        self.update_state(|state| {
            state.close();
            Ok(())
        })?;
        self.wait_until(|state| state.session.is_finished()).await
    }

    /// Calls `take` to remove a result, such as a confirm, from the session's [`State`]. This also
    /// works after the session has failed. If `take` returns a value, the background task is woken.
    pub fn take_from_state<T>(&self, take: impl FnOnce(&mut State) -> Option<T>) -> Option<T> {
        let Ok(Some(taken)) = self.handle.with_state(take) else {
            return None;
        };
        self.handle.wake_task.notify_one();
        Some(taken)
    }

    /// Applies `change` to the session's [`State`] and wakes the background task. Fails if the
    /// session has failed.
    pub fn update_state<T>(
        &self,
        change: impl FnOnce(&mut State) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        self.handle.wake_task.notify_one();
        self.handle.with_state(|state| {
            state.check_failure()?;
            change(state)
        })?
    }

    /// Waits until `condition` holds. Fails after [`REPLY_TIMEOUT`], or if the session fails.
    async fn wait_until(&self, condition: impl Fn(&State) -> bool) -> Result<(), Refusal> {
        self.wait_for(|state| condition(state).then_some(())).await
    }

    /// Waits until `poll` returns `Some`. Fails after [`REPLY_TIMEOUT`], or if the session fails.
    async fn wait_for<T>(
        &self,
        mut poll: impl FnMut(&mut State) -> Option<T>,
    ) -> Result<T, Refusal> {
        // A caller that never has to wait must still let the background task and other requests
        // run.
        tokio::task::coop::consume_budget().await;
        let deadline = Instant::now() + REPLY_TIMEOUT;
        loop {
            if let Some(found) = self.handle.with_state(&mut poll)? {
                self.handle.wake_task.notify_one();
                return Ok(found);
            }
            self.check_failure()?;
            let next_turn = timeout_at(deadline, self.wait_for_next_turn()).await;
            if next_turn.is_err() {
                return Err(unavailable("the cluster does not answer in time"));
            }
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // Ignore the error: it only occurs after a panic, which has ended the session.
        drop(self.handle.with_state(State::close));
        self.handle.wake_task.notify_one();
    }
}

/// The refusal for a request that the cluster cannot serve at present.
fn unavailable(text: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InternalError, text)
}
