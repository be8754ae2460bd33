//! Decides who handles a message for an actor: the actor, or the sender's thread, which saves a
//! wake-up.
//!
//! The *inline queue* holds the messages that a sender's thread is to handle. A *job* is that
//! thread's attempt to handle them, which it makes after the event that it is handling.
//!
//! ```text
//!            short, and the mailbox is empty
//! send ──┬─────────────────────────────────▶ inline queue ──▶ the sender's job ──┐
//!        │                                        │ what the job leaves          ├─▶ state
//!        │ otherwise                              ▼                              │   (locked)
//!        └─────────────────────────────────────▶ mailbox ───▶ the actor ─────────┘
//! ```
//!
//! Invariants:
//! - Messages are handled one at a time, in the order in which they were sent. The inline queue
//!   only has messages while the mailbox has none, and a message only stops counting in either
//!   when its handler has locked the state.
//! - No message is left behind. Whoever adds to the inline queue runs a job afterwards, and every
//!   job ends by moving what is left there to the mailbox.
//! - There is no deadlock. A sender never waits for the state's lock, and nobody takes that lock
//!   while holding the queues' lock.
//!
//! The code is generic over its locks and its mailbox, so that the tests can run it in a model
//! checker. It knows nothing of actix or of replicas.

use std::collections::VecDeque;
use std::ops::DerefMut;

use warren_directory::mailbox::Refused;

use crate::queue::SendMode;

/// The capacity of the inline queue, and so the most messages that a sender's thread handles for
/// the actor in one go.
const INLINE_MESSAGES_MAX: usize = 4;

/// The actor's mailbox, together with the types that a [`Bypass`] in front of it works with.
pub(super) trait ActorMailbox {
    type Message;
    /// What the handler of a message changes.
    type State;
    type Lock<T>: Lock<T>;

    /// Enqueues a message and wakes the actor, unless the mailbox is full or closed.
    fn offer(&self, message: Self::Message) -> Result<(), Refused>;

    /// Enqueues a message and wakes the actor, even if the mailbox is full.
    fn force_send(&self, message: Self::Message);

    /// Wakes the actor, which must then call [`Bypass::lock_for_timers`] and set its timers.
    fn request_timers(&self);
}

/// A mutex: `parking_lot`'s in the broker, and the model checker's in the tests.
pub(super) trait Lock<T> {
    fn new(value: T) -> Self;

    fn lock(&self) -> impl DerefMut<Target = T>;

    /// Returns `None` instead of waiting if the mutex is locked.
    fn try_lock(&self) -> Option<impl DerefMut<Target = T>>;
}

impl<T> Lock<T> for parking_lot::Mutex<T> {
    fn new(value: T) -> Self {
        Self::new(value)
    }

    fn lock(&self) -> impl DerefMut<Target = T> {
        Self::lock(self)
    }

    fn try_lock(&self) -> Option<impl DerefMut<Target = T>> {
        Self::try_lock(self)
    }
}

/// How a sender's thread handles messages in place of the actor, with the actor's state.
pub(super) trait InlineHandler<M: ActorMailbox> {
    /// Whether this thread may handle the next message. If not, the actor gets it.
    fn may_handle(&self, state: &M::State) -> bool;

    /// Handles one message. It may send further messages to the same [`Bypass`].
    fn handle(&self, state: &mut M::State, message: M::Message);

    /// Whether the state needs a timer that is not running. Only the actor can start one.
    fn needs_new_timer(&self, state: &mut M::State) -> bool;
}

/// An actor's state and mailbox, with a way for senders to handle their messages themselves.
pub(super) struct Bypass<M: ActorMailbox> {
    mailbox: M,
    /// `None` before the actor starts, and once it has stopped.
    state: M::Lock<Option<M::State>>,
    pending_messages: M::Lock<PendingMessages<M::Message>>,
}

/// The messages that were sent and are not being handled yet.
struct PendingMessages<T> {
    /// The messages that wait to be handled by a sender's thread. Empty unless `mailbox_len` is 0.
    inline_queue: VecDeque<T>,
    /// The number of messages in the mailbox, including one that the actor has taken out but has
    /// not locked the state for.
    mailbox_len: usize,
    /// Whether the actor has yet to act on an [`ActorMailbox::request_timers`].
    has_timer_request: bool,
}

impl<M: ActorMailbox> Bypass<M> {
    /// Creates a bypass without the actor's state. Until the actor sets the state, all messages end
    /// up in the mailbox.
    pub(super) fn new(mailbox: M) -> Self {
        let queues = PendingMessages {
            inline_queue: VecDeque::new(),
            mailbox_len: 0,
            has_timer_request: false,
        };
        Self {
            mailbox,
            state: Lock::new(None),
            pending_messages: Lock::new(queues),
        }
    }

    /// Puts a message into the inline queue, for the sender's thread to handle, if possible.
    /// Otherwise puts it into the actor's mailbox.
    ///
    /// `schedule_job` is only called if the inline queue can take the message. By returning true,
    /// it promises that [`Bypass::run_job`] will be called after this function has returned.
    ///
    /// # Errors
    ///
    /// Fails if `mode` is [`SendMode::Offer`] and the mailbox refuses the message.
    pub(super) fn send(
        &self,
        message: M::Message,
        mode: SendMode,
        schedule_job: impl FnOnce() -> bool,
    ) -> Result<(), Refused> {
        let mut queues = self.pending_messages.lock();
        let has_room = queues.mailbox_len == 0 && queues.inline_queue.len() < INLINE_MESSAGES_MAX;
        if has_room && schedule_job() {
            queues.inline_queue.push_back(message);
            return Ok(());
        }

        // The messages in the inline queue are older, so they go first.
        self.move_inline_to_mailbox(&mut queues);
        match mode {
            SendMode::Force => self.mailbox.force_send(message),
            SendMode::Offer => self.mailbox.offer(message)?,
        }
        queues.mailbox_len += 1;
        Ok(())
    }

    /// Handles the inline queue on the calling thread as far as possible, and leaves the remaining
    /// messages to the actor. Never waits for another handler.
    pub(super) fn run_job(&self, handler: &impl InlineHandler<M>) {
        let lacks_timer = self.try_handle_inline(handler);

        // Messages remain if the state was locked, if this thread had to stop, or if they have
        // arrived in the meantime.
        let mut queues = self.pending_messages.lock();
        self.move_inline_to_mailbox(&mut queues);
        if lacks_timer && !queues.has_timer_request {
            queues.has_timer_request = true;
            self.mailbox.request_timers();
        }
    }

    /// Handles messages of the inline queue on the calling thread, unless the actor's state is
    /// locked or absent. Returns whether the actor must start a timer afterwards.
    fn try_handle_inline(&self, handler: &impl InlineHandler<M>) -> bool {
        let Some(mut guard) = self.state.try_lock() else {
            return false;
        };
        let Some(state) = guard.as_mut() else {
            return false;
        };

        for _ in 0..INLINE_MESSAGES_MAX {
            if !handler.may_handle(state) {
                break;
            }
            // The queues are unlocked again before the handler runs, because it may send.
            let Some(message) = self.pending_messages.lock().inline_queue.pop_front() else {
                break;
            };
            handler.handle(state, message);
        }
        handler.needs_new_timer(state)
    }

    /// Moves all messages of the inline queue to the mailbox. They were accepted already, so the
    /// mailbox must not refuse them.
    fn move_inline_to_mailbox(&self, queues: &mut PendingMessages<M::Message>) {
        assert!(
            queues.inline_queue.is_empty() || queues.mailbox_len == 0,
            "the inline queue only has messages while the mailbox has none"
        );
        while let Some(message) = queues.inline_queue.pop_front() {
            self.mailbox.force_send(message);
            queues.mailbox_len += 1;
        }
    }

    /// Locks the state for work of the actor that no message has caused, such as a timer's.
    pub(super) fn lock_state(&self) -> impl DerefMut<Target = Option<M::State>> {
        self.state.lock()
    }

    /// Locks the state for a message that the actor has taken from its mailbox. Must be called once
    /// for each such message.
    pub(super) fn lock_for_message(&self) -> impl DerefMut<Target = Option<M::State>> {
        // Locking comes first. Once the count is 0, a later message may be handled inline, and it
        // must not overtake this one.
        let state = self.state.lock();
        self.pending_messages.lock().mailbox_len -= 1;
        state
    }

    /// Locks the state so that the actor can act on an [`ActorMailbox::request_timers`].
    pub(super) fn lock_for_timers(&self) -> impl DerefMut<Target = Option<M::State>> {
        // The flag is cleared before the timers are set, so a later job makes a new request.
        self.pending_messages.lock().has_timer_request = false;
        self.state.lock()
    }
}

#[cfg(test)]
mod tests;
