//! Actors' mailboxes, with a way to bypass their capacity for messages whose loss would stall
//! something forever.
//!
//! Everything that a client can trigger uses [`Mailbox::try_deliver`]. Each caller of
//! [`Mailbox::force_send`] says what else bounds its messages. Senders do not depend on actors, so
//! a simulation can substitute its own queues.

use std::fmt::Debug;
use std::sync::Arc;

use actix::dev::{MessageResponse, ToEnvelope, channel};
use actix::prelude::*;

/// A shared handle to a mailbox.
pub type MailboxRef<M> = Arc<dyn Mailbox<M>>;

/// Why a mailbox did not take a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The mailbox is at capacity.
    #[error("the mailbox is full")]
    Full,
    /// The mailbox's receiver has ended.
    #[error("the mailbox is closed")]
    Closed,
}

impl<M> From<SendError<M>> for Refused {
    fn from(error: SendError<M>) -> Self {
        match error {
            SendError::Full(_) => Self::Full,
            SendError::Closed(_) => Self::Closed,
        }
    }
}

/// A FIFO queue of messages for one receiver.
pub trait Mailbox<M>: Debug + Send + Sync {
    /// Enqueues `message` unless the mailbox is full.
    fn try_deliver(&self, message: M) -> Result<(), Refused>;

    /// Enqueues `message` even if the mailbox is full. It is dropped if the receiver has stopped.
    fn force_send(&self, message: M);
}

impl<M> Mailbox<M> for Recipient<M>
where
    M: Message + Send,
    M::Result: Send,
{
    fn try_deliver(&self, message: M) -> Result<(), Refused> {
        Ok(self.try_send(message)?)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the callers bound what they send, each says by what"
    )]
    fn force_send(&self, message: M) {
        self.do_send(message);
    }
}

impl<M: Send> Mailbox<M> for tokio::sync::mpsc::UnboundedSender<M> {
    fn try_deliver(&self, message: M) -> Result<(), Refused> {
        self.send(message).map_err(|_| Refused::Closed)
    }

    fn force_send(&self, message: M) {
        let _ = self.send(message);
    }
}

impl<M> Mailbox<M> for MailboxRef<M> {
    fn try_deliver(&self, message: M) -> Result<(), Refused> {
        self.as_ref().try_deliver(message)
    }

    fn force_send(&self, message: M) {
        self.as_ref().force_send(message);
    }
}

/// Sends a message to an actor's address even if its mailbox is full, like [`Mailbox::force_send`].
#[expect(
    clippy::disallowed_methods,
    reason = "the callers bound what they send, each says by what"
)]
pub fn force_send_to<A, M>(actor: &Addr<A>, message: M)
where
    A: Actor + Handler<M>,
    A::Context: ToEnvelope<A, M>,
    M: Message + Send + 'static,
    M::Result: Send + MessageResponse<A, M>,
{
    actor.do_send(message);
}

/// Starts an actor on `arbiter`. `register` publishes its mailbox before the actor runs, because
/// the reply to the actor's first action may come at once and must find the mailbox.
pub fn start_registered<A: Actor<Context = Context<A>>>(
    arbiter: &ArbiterHandle,
    capacity: usize,
    register: impl FnOnce(Addr<A>),
    make: impl FnOnce(&mut Context<A>) -> A + Send + 'static,
) {
    let (sender, receiver) = channel::channel(capacity);
    register(Addr::new(sender));
    arbiter.spawn_fn(move || {
        let mut ctx = Context::with_receiver(receiver);
        let actor = make(&mut ctx);
        ctx.run(actor);
    });
}
