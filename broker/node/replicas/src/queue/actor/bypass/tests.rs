//! Runs [`Bypass`] in the model checker `shuttle`, which decides at every lock, unlock and mailbox
//! operation which thread goes on.
//!
//! The small scenarios run in all interleavings with up to a few preemptions, and the large one in
//! a seeded sample. Each run checks that no two handlers overlap, that each sender's messages are
//! handled in order, and that no message and no timer is left when all threads have ended.
//! `shuttle` itself reports a deadlock. The bypass has no atomics, so weak memory orderings need no
//! model.

use std::cell::Cell;
use std::sync::Arc;

use shuttle::scheduler::{
    DfsScheduler, PctScheduler, RandomScheduler, Schedule, Scheduler, Task, TaskId,
};
use shuttle::sync::atomic::{AtomicBool, Ordering};
use shuttle::sync::{Mutex, mpsc};
use shuttle::{Config, Runner, thread};

use self::Step::{EndTurn, EndTurnWithoutHandling, Post};
use super::*;

const SEED: u64 = 1;
/// How many interleavings each of the two sampling schedulers tries.
const SAMPLES: usize = 1_000;
/// The most scheduling decisions that a bug may need for the PCT scheduler to aim at it.
const BUG_DEPTH: usize = 3;
/// The number of senders, of which the last stands for the handlers.
const SENDERS: usize = 4;
const HANDLERS: usize = SENDERS - 1;

/// What a sender's thread does next.
#[derive(Clone, Copy)]
enum Step {
    Post(Kind),
    /// Runs the scheduled job.
    EndTurn,
    /// Runs the scheduled job as a thread that may not handle messages.
    EndTurnWithoutHandling,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// May be handled inline.
    Short,
    /// Always goes to the mailbox.
    Long,
    /// Finds the mailbox full.
    Refused,
    /// May be handled inline, and its handler sends a short message to the same actor.
    Echoing,
}

/// A wrong use of the bypass's parts, which the checks have to find.
#[derive(Clone, Copy, PartialEq)]
enum Bug {
    /// A job that has unlocked the state, or failed to lock it, does not check the inline queue.
    NoRecheckAfterUnlock,
    /// The actor stops counting a message before it has locked the state.
    CountsBeforeLocking,
    /// The actor clears the timer request after it has unlocked the state.
    ClearsTimerRequestLate,
    /// A job locks the queues before the state, and the actor the other way round.
    LocksInWrongOrder,
}

struct Message {
    kind: Kind,
    sender: usize,
    /// How many messages of the sender were accepted before this one.
    number: usize,
}

enum Envelope {
    Message(Message),
    SetTimers,
    /// All senders have ended.
    End,
}

#[derive(Default)]
struct State {
    handled: [usize; SENDERS],
    echoes: usize,
    /// Set by every handler, and cleared only by the actor.
    lacks_timer: bool,
}

impl<T> Lock<T> for Mutex<T> {
    fn new(value: T) -> Self {
        Self::new(value)
    }

    fn lock(&self) -> impl DerefMut<Target = T> {
        Self::lock(self).expect("no thread has panicked")
    }

    fn try_lock(&self) -> Option<impl DerefMut<Target = T>> {
        Self::try_lock(self).ok()
    }
}

struct ModelMailbox(mpsc::Sender<Envelope>);

impl ModelMailbox {
    fn post(&self, envelope: Envelope) {
        assert!(self.0.send(envelope).is_ok(), "the actor is running");
    }
}

impl ActorMailbox for ModelMailbox {
    type Message = Message;
    type State = State;
    type Lock<T> = Mutex<T>;

    fn offer(&self, message: Message) -> Result<(), Refused> {
        if message.kind == Kind::Refused {
            return Err(Refused::Full);
        }
        self.force_send(message);
        Ok(())
    }

    fn force_send(&self, message: Message) {
        self.post(Envelope::Message(message));
    }

    fn request_timers(&self) {
        self.post(Envelope::SetTimers);
    }
}

/// What all threads of one run share.
struct Model {
    bypass: Bypass<ModelMailbox>,
    is_handling: AtomicBool,
    bug: Option<Bug>,
}

/// One thread of the model. It keeps its scheduled job as `warren_cluster::inline` does.
struct ModelThread<'a> {
    model: &'a Model,
    has_job: Cell<bool>,
    may_handle: Cell<bool>,
}

impl InlineHandler<ModelMailbox> for ModelThread<'_> {
    fn may_handle(&self, _: &State) -> bool {
        self.may_handle.get()
    }

    fn handle(&self, state: &mut State, message: Message) {
        let was_handling = self.model.is_handling.swap(true, Ordering::SeqCst);
        assert!(!was_handling, "two handlers run at once");
        assert_eq!(
            message.number, state.handled[message.sender],
            "a message is handled out of order"
        );
        state.handled[message.sender] += 1;
        state.lacks_timer = true;

        if message.kind == Kind::Echoing {
            let sent = self.send(Kind::Short, HANDLERS, state.echoes);
            assert_eq!(sent, Ok(()));
            state.echoes += 1;
        }
        self.model.is_handling.store(false, Ordering::SeqCst);
    }

    fn needs_new_timer(&self, state: &mut State) -> bool {
        state.lacks_timer
    }
}

impl<'a> ModelThread<'a> {
    fn new(model: &'a Model) -> Self {
        Self {
            model,
            has_job: Cell::new(false),
            may_handle: Cell::new(true),
        }
    }

    fn send(&self, kind: Kind, sender: usize, number: usize) -> Result<(), Refused> {
        let message = Message {
            kind,
            sender,
            number,
        };
        let mode = if sender == HANDLERS {
            SendMode::Force
        } else {
            SendMode::Offer
        };
        self.model.bypass.send(message, mode, || {
            let is_short = matches!(kind, Kind::Short | Kind::Echoing);
            if is_short {
                self.has_job.set(true);
            }
            is_short
        })
    }

    fn end_turn(&self) {
        let bypass = &self.model.bypass;
        while self.has_job.take() {
            match self.model.bug {
                Some(Bug::NoRecheckAfterUnlock) => {
                    if bypass.try_handle_inline(self) {
                        bypass.mailbox.request_timers();
                    }
                }
                Some(Bug::LocksInWrongOrder) => {
                    let mut queues = Lock::lock(&bypass.pending_messages);
                    let _state = bypass.lock_state();
                    bypass.move_inline_to_mailbox(&mut queues);
                }
                _ => bypass.run_job(self),
            }
        }
    }

    /// Performs a sender's steps, and returns how many of its messages were accepted.
    fn run_sender(&self, sender: usize, steps: &[Step]) -> usize {
        let mut accepted = 0;
        for step in steps {
            match *step {
                Post(kind) => {
                    if self.send(kind, sender, accepted).is_ok() {
                        accepted += 1;
                    }
                }
                EndTurn | EndTurnWithoutHandling => {
                    self.may_handle.set(matches!(step, EndTurn));
                    self.end_turn();
                }
            }
        }
        assert!(!self.has_job.get(), "a scenario ends its last turn");
        accepted
    }

    /// Plays the actor, which only ever looks at its mailbox.
    fn run_actor(&self, mailbox: &mpsc::Receiver<Envelope>) {
        *self.model.bypass.lock_state() = Some(State::default());
        loop {
            match mailbox.recv().expect("the model has the sending end") {
                Envelope::End => break,
                envelope => self.receive(envelope),
            }
        }
        // The actor's own handlers may have sent more.
        while let Ok(envelope) = mailbox.try_recv() {
            self.receive(envelope);
        }
    }

    fn receive(&self, envelope: Envelope) {
        let bypass = &self.model.bypass;
        match (envelope, self.model.bug) {
            (Envelope::Message(message), Some(Bug::CountsBeforeLocking)) => {
                Lock::lock(&bypass.pending_messages).mailbox_len -= 1;
                self.act(&mut bypass.lock_state(), Some(message));
            }
            (Envelope::Message(message), _) => {
                self.act(&mut bypass.lock_for_message(), Some(message));
            }
            (Envelope::SetTimers, Some(Bug::ClearsTimerRequestLate)) => {
                self.act(&mut bypass.lock_state(), None);
                Lock::lock(&bypass.pending_messages).has_timer_request = false;
            }
            (Envelope::SetTimers, _) => self.act(&mut bypass.lock_for_timers(), None),
            (Envelope::End, _) => unreachable!("the end is sent once"),
        }
        self.end_turn();
    }

    /// Handles the message, if there is one, and sets the timers as the actor does.
    fn act(&self, state: &mut Option<State>, message: Option<Message>) {
        let state = state.as_mut().expect("the actor has started");
        if let Some(message) = message {
            self.handle(state, message);
        }
        state.lacks_timer = false;
    }
}

/// The steps of each sender.
type Scenario = &'static [&'static [Step]];

/// Runs the actor and the senders in one interleaving, and checks that nothing is left.
fn run(scenario: Scenario, bug: Option<Bug>) {
    let (mailbox_tx, mailbox_rx) = mpsc::channel();
    let model = Arc::new(Model {
        bypass: Bypass::new(ModelMailbox(mailbox_tx)),
        is_handling: AtomicBool::new(false),
        bug,
    });

    let actor = thread::spawn({
        let model = model.clone();
        move || ModelThread::new(&model).run_actor(&mailbox_rx)
    });
    let mut other_senders = Vec::new();
    for (sender, steps) in scenario.iter().enumerate().skip(1) {
        let model = model.clone();
        let run_sender = move || ModelThread::new(&model).run_sender(sender, steps);
        other_senders.push((sender, thread::spawn(run_sender)));
    }

    let mut accepted = [0; SENDERS];
    accepted[0] = ModelThread::new(&model).run_sender(0, scenario[0]);
    for (sender, thread) in other_senders {
        accepted[sender] = thread.join().expect("the sender has not panicked");
    }
    model.bypass.mailbox.post(Envelope::End);
    actor.join().expect("the actor has not panicked");

    let state = model.bypass.lock_state().take().expect("the actor has run");
    accepted[HANDLERS] = state.echoes;
    assert_eq!(state.handled, accepted, "a message is left unhandled");
    assert!(!state.lacks_timer, "a timer is left unset");
    let in_mailbox = Lock::lock(&model.bypass.pending_messages).mailbox_len;
    assert_eq!(in_mailbox, 0, "the bypass is left closed");
}

fn explore(scheduler: impl Scheduler + 'static, scenario: Scenario, bug: Option<Bug>) {
    Runner::new(scheduler, Config::new()).run(move || run(scenario, bug));
}

/// Tries every interleaving in which threads that could go on are interrupted at most
/// `preemptions_max` times. Without that bound, the number of interleavings grows exponentially.
struct BoundedSearch {
    search: DfsScheduler,
    preemptions: usize,
    preemptions_max: usize,
}

impl Scheduler for BoundedSearch {
    fn new_execution(&mut self) -> Option<Schedule> {
        self.preemptions = 0;
        self.search.new_execution()
    }

    fn next_task(
        &mut self,
        runnable: &[&Task],
        current: Option<TaskId>,
        is_yielding: bool,
    ) -> Option<TaskId> {
        let Some(running) = runnable.iter().find(|task| Some(task.id()) == current) else {
            return self.search.next_task(runnable, current, is_yielding);
        };
        if self.preemptions == self.preemptions_max {
            return current;
        }
        let next = self.search.next_task(runnable, current, is_yielding);
        if next != Some(running.id()) {
            self.preemptions += 1;
        }
        next
    }

    fn next_u64(&mut self) -> u64 {
        self.search.next_u64()
    }
}

/// Runs a small scenario in all interleavings with up to three preemptions, or up to two if it has
/// several senders.
fn explore_all(scenario: Scenario, bug: Option<Bug>) {
    let scheduler = BoundedSearch {
        search: DfsScheduler::new(None, false),
        preemptions: 0,
        preemptions_max: if scenario.len() == 1 { 3 } else { 2 },
    };
    explore(scheduler, scenario, bug);
}

/// Three senders that use every path. One of them overfills the inline queue.
fn explore_three_senders(bug: Option<Bug>) {
    const SHORT: Step = Post(Kind::Short);
    const ECHOING: Step = Post(Kind::Echoing);
    const LONG: Step = Post(Kind::Long);
    const REFUSED: Step = Post(Kind::Refused);
    const SCENARIO: Scenario = &[
        &[LONG, SHORT, EndTurn, ECHOING, EndTurn, SHORT, EndTurn],
        &[SHORT, EndTurnWithoutHandling, SHORT, REFUSED, EndTurn],
        &[SHORT, SHORT, SHORT, SHORT, SHORT, EndTurn, SHORT, EndTurn],
    ];
    explore(RandomScheduler::new_from_seed(SEED, SAMPLES), SCENARIO, bug);
    let scheduler = PctScheduler::new_from_seed(SEED, BUG_DEPTH, SAMPLES);
    explore(scheduler, SCENARIO, bug);
}

const ONE_SHORT: Scenario = &[&[Post(Kind::Short), EndTurn]];
const LONG_THEN_SHORT: Scenario = &[&[Post(Kind::Long), Post(Kind::Short), EndTurn]];
const TWO_TURNS: Scenario = &[&[Post(Kind::Short), EndTurn, Post(Kind::Short), EndTurn]];

#[test]
fn a_short_message_is_handled_although_the_actor_is_starting() {
    explore_all(ONE_SHORT, None);
}

#[test]
fn a_short_message_never_overtakes_one_in_the_mailbox() {
    explore_all(LONG_THEN_SHORT, None);
}

#[test]
fn the_actor_sets_its_timers_after_the_last_inline_message() {
    explore_all(TWO_TURNS, None);
}

#[test]
fn a_handler_can_send_to_its_own_actor_while_another_sender_runs_a_job() {
    const SCENARIO: Scenario = &[
        &[Post(Kind::Echoing), EndTurn],
        &[Post(Kind::Short), EndTurn],
    ];
    explore_all(SCENARIO, None);
}

#[test]
fn the_messages_of_three_senders_are_all_handled_in_order() {
    explore_three_senders(None);
}

#[test]
#[should_panic(expected = "a message is left unhandled")]
fn the_checks_find_a_missing_recheck_after_unlocking() {
    explore_all(ONE_SHORT, Some(Bug::NoRecheckAfterUnlock));
}

#[test]
#[should_panic(expected = "a message is handled out of order")]
fn the_checks_find_an_actor_that_counts_before_locking() {
    explore_all(LONG_THEN_SHORT, Some(Bug::CountsBeforeLocking));
}

#[test]
#[should_panic(expected = "a timer is left unset")]
fn the_checks_find_a_timer_request_that_is_cleared_late() {
    explore_all(TWO_TURNS, Some(Bug::ClearsTimerRequestLate));
}

#[test]
#[should_panic(expected = "deadlock")]
fn the_checks_find_locks_that_are_taken_in_the_wrong_order() {
    explore_three_senders(Some(Bug::LocksInWrongOrder));
}
