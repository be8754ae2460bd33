//! A stream that reports when a client's socket can be read. It can be paused to slow the client
//! down, and is fair to other connections of the thread.
//!
//! Each item of the stream gives the connection a *turn*: one bounded read and its handling. A
//! connection is *busy* if it read much in its last turn, or has unfinished work. The busy
//! connections of a thread get their turns one after the other.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_util::Stream;
use futures_util::future::LocalBoxFuture;
use tokio::net::TcpStream;
use warren_directory::fairness::yield_fairly;
use warren_session::session::catch_up::BUSY_CONNECTION_PERMIT;

/// The connection actor's control over its `ReadinessStream` stream: pauses and resumes the reading
/// of the socket, and says when the actor must run without input.
#[derive(Debug, Default)]
pub(super) struct ReadGate {
    state: Cell<GateState>,
    /// The connection has unfinished work, so its actor must run even if the socket has no input.
    has_unfinished_work: Cell<bool>,
    /// The connection's last read was so large that its next one must wait in line with the
    /// thread's other busy connections.
    is_busy: Cell<bool>,
    /// Wakes the [`ReadinessStream`] stream, if that waits.
    waker: RefCell<Option<Waker>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum GateState {
    #[default]
    Open,
    Paused,
    Ended,
}

impl ReadGate {
    /// Resumes or pauses the reading.
    pub(super) fn set_open(&self, open: bool) {
        if self.state.get() != GateState::Ended {
            self.set_state(if open {
                GateState::Open
            } else {
                GateState::Paused
            });
        }
    }

    /// Sets whether the connection's actor must run again without new input. Other connections run
    /// first.
    pub(super) fn set_has_unfinished_work(&self, has_work: bool) {
        let had_work = self.has_unfinished_work.replace(has_work);
        if has_work != had_work {
            self.wake();
        }
    }

    /// Sets whether the connection's next read has to wait in line with those of the thread's other
    /// busy connections.
    pub(super) fn set_busy(&self, is_busy: bool) {
        self.is_busy.set(is_busy);
    }

    /// Ends the stream, which releases the socket.
    pub(super) fn end_stream(&self) {
        self.set_state(GateState::Ended);
    }

    fn set_state(&self, state: GateState) {
        let previous = self.state.replace(state);
        if state != previous {
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Yields an item whenever the socket may have input or the connection has unfinished work.
pub(super) struct ReadinessStream {
    socket: Rc<TcpStream>,
    gate: Rc<ReadGate>,
    /// Whether the last poll returned an item.
    has_just_yielded: bool,
    /// Completes when the next item may be returned.
    next_turn: Option<LocalBoxFuture<'static, ()>>,
}

/// Lets the other tasks of the thread run before a connection reads again. A busy connection, one
/// with much input or unfinished work, first waits for those that were busy before it.
async fn wait_for_turn(is_busy: bool) {
    let busy_turn = BUSY_CONNECTION_PERMIT.with(Arc::clone);
    let _permit = if is_busy {
        busy_turn.acquire().await.ok()
    } else {
        None
    };
    yield_fairly().await;
}

impl ReadinessStream {
    pub(super) fn new(socket: Rc<TcpStream>, gate: Rc<ReadGate>) -> Self {
        Self {
            socket,
            gate,
            has_just_yielded: false,
            next_turn: None,
        }
    }
}

impl Stream for ReadinessStream {
    type Item = ();

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<()>> {
        let has_work = self.gate.has_unfinished_work.get();
        match self.gate.state.get() {
            GateState::Open => {}
            GateState::Paused if has_work => {}
            GateState::Paused => {
                // A paused connection must leave the line of busy connections, or it would block
                // those behind it.
                self.next_turn = None;
                self.gate.waker.replace(Some(context.waker().clone()));
                return Poll::Pending;
            }
            GateState::Ended => return Poll::Ready(None),
        }

        if self.next_turn.is_none() {
            // A socket error counts as readiness here, because the next read reports it.
            if !has_work && self.socket.poll_read_ready(context).is_pending() {
                self.has_just_yielded = false;
                self.gate.waker.replace(Some(context.waker().clone()));
                return Poll::Pending;
            }
            let is_busy = has_work || self.gate.is_busy.get();
            if self.has_just_yielded || is_busy {
                self.next_turn = Some(Box::pin(wait_for_turn(is_busy)));
            }
        }

        if let Some(next_turn) = &mut self.next_turn {
            ready!(next_turn.as_mut().poll(context));
            self.next_turn = None;
        }
        self.has_just_yielded = true;
        Poll::Ready(Some(()))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use futures_util::StreamExt as _;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    async fn pair() -> (TcpStream, Rc<TcpStream>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound address");
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        (
            client.expect("connected"),
            Rc::new(accepted.expect("accepted").0),
        )
    }

    /// Many clients always have more input, and another one sends single bytes that have to be read
    /// in time.
    #[tokio::test]
    async fn a_quiet_client_gets_a_turn_between_those_of_clients_that_never_stop_sending() {
        const ROUNDS: u64 = 200;
        let set = LocalSet::new();
        let turns = set.run_until(async {
            let turns = Rc::new(Cell::new(0_u64));
            for _ in 0..20 {
                let (endless, socket) = pair().await;
                endless.writable().await.expect("a new socket");
                endless.try_write(b"more").expect("room for it");
                let counter = turns.clone();
                let gate = Rc::new(ReadGate::default());
                gate.set_busy(true);
                spawn_local(async move {
                    let mut ready = ReadinessStream::new(socket, gate);
                    while ready.next().await.is_some() {
                        counter.set(counter.get() + 1);
                    }
                    drop(endless);
                });
            }
            let (other, socket) = pair().await;
            other.writable().await.expect("a new socket");
            let mut ready = ReadinessStream::new(socket.clone(), Rc::default());
            turns.set(0);
            for _ in 0..ROUNDS {
                other.try_write(b"x").expect("room for a byte");
                while socket.try_read(&mut [0; 2]).is_err() {
                    ready.next().await.expect("the gate is open");
                }
                // Read the socket until it is empty: only then does the runtime wait for it again.
                assert!(socket.try_read(&mut [0; 2]).is_err());
            }
            turns.get()
        });
        let turns = turns.await;
        assert!(
            turns <= 3 * ROUNDS,
            "{turns} turns of the busy clients while the other one had {ROUNDS}"
        );
    }
}
