//! Hands a client's socket to a *relay*, which forwards the connection to another broker that still
//! has the client's vhost. The actor and its session stay, so that operators can list and close the
//! connection.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

use actix::prelude::*;
use bytes::{Bytes, BytesMut};
use futures_util::future::LocalBoxFuture;
use tokio::io::Interest;
use tokio::sync::oneshot;
use warren_model::output::Output;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::{Drive as _, End, Phase, Refusal};

use super::layer::{Layered, is_transient};
use super::registry::CountedSocket;
use super::{ConnectionActor, READ_MIN};

/// Connects clients to the broker that still has their vhost.
pub trait Relay: Send + Sync {
    /// Connects to the other broker, and logs in there as the client. `password` is `None` after a
    /// login by certificate.
    fn dial(
        &self,
        client: ConnectionInfo,
        password: Option<Bytes>,
    ) -> LocalBoxFuture<'static, Result<Dialed, Refusal>>;
}

/// The function that runs a relay after a successful [`Relay::dial`]. It tells the client that its
/// vhost is open, and relays until either end closes. Its arguments are the client's socket, the
/// input that was read ahead, and a signal to close both ends, which carries the reason.
pub type Dialed =
    Box<dyn FnOnce(Socket, BytesMut, oneshot::Receiver<String>) -> LocalBoxFuture<'static, ()>>;

/// A client's socket, with its layers. A read or write that is cancelled loses nothing.
pub struct Socket {
    layered: RefCell<Layered>,
}

/// The state of forwarding a client's connection to another broker.
#[derive(Default)]
pub(super) enum State {
    /// The connection is not relayed.
    #[default]
    None,
    /// The node is connecting to the other broker.
    Dialing,
    /// The relay has the socket. It stops when a reason is sent here.
    Running(oneshot::Sender<String>),
}

impl Socket {
    /// Waits for input and appends it to `input`. Returns the number of new bytes; 0 at the end of
    /// the input.
    ///
    /// # Errors
    /// Fails if the socket or one of its layers fails.
    pub async fn read(&self, input: &mut BytesMut) -> io::Result<usize> {
        let read = || self.layered.borrow_mut().read(input, READ_MIN, usize::MAX);
        self.retry_when_ready(Interest::READABLE, read).await
    }

    /// Writes a first part of `output`, which must not be empty, and removes that part from it.
    ///
    /// # Errors
    /// Fails if the socket or one of its layers fails.
    pub async fn write(&self, output: &mut Output) -> io::Result<()> {
        let write = || self.layered.borrow_mut().write(output);
        let written = self.retry_when_ready(Interest::WRITABLE, write).await?;
        output.advance(written);
        Ok(())
    }

    /// Tells the client that no more output follows.
    pub fn shut_down(&self) {
        let mut layered = self.layered.borrow_mut();
        layered.close();
        layered.shut_down_output();
    }

    /// Calls `attempt` whenever the socket is ready for `interest`, until it succeeds or fails for
    /// good.
    async fn retry_when_ready(
        &self,
        interest: Interest,
        mut attempt: impl FnMut() -> io::Result<usize>,
    ) -> io::Result<usize> {
        let stream = Rc::clone(&self.layered.borrow().stream);
        loop {
            // A socket that is always ready must not monopolize the thread.
            tokio::task::consume_budget().await;
            stream.ready(interest).await?;
            match attempt() {
                Err(error) if is_transient(&error) => {}
                result => return result,
            }
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.shut_down();
    }
}

impl ConnectionActor {
    /// Stops forwarding the client to another broker if the session asks for that. Starts to
    /// connect to the other broker once the session is ready to be forwarded.
    pub(super) fn update_relay(&mut self, context: &mut Context<Self>) {
        let session = self.core.session_mut();
        if let Some(reason) = session.relay_end.take() {
            let state = std::mem::take(&mut self.relay);
            if let State::Running(stop_tx) = state {
                // The relay may have ended by itself.
                let _ = stop_tx.send(reason);
            }
        }

        let is_ready_to_dial = session.phase() == Phase::Dialing && session.output().is_empty();
        if !is_ready_to_dial || !matches!(self.relay, State::None) {
            return;
        }

        self.relay = State::Dialing;
        let password = session.password();
        let second_socket = self.port.service.connections.count_socket();
        let dial = self.port.service.relay.dial(self.core.describe(), password);
        context.spawn(dial.into_actor(self).map(|result, actor, context| {
            actor.on_dialed(result, second_socket, context);
        }));
    }

    /// Tells the session the result of connecting to the other broker. If that has succeeded and
    /// the session still wants to be forwarded, hands the client's socket to the relay.
    /// `second_socket` counts the socket to the other broker until the relay ends.
    fn on_dialed(
        &mut self,
        result: Result<Dialed, Refusal>,
        second_socket: CountedSocket,
        context: &mut Context<Self>,
    ) {
        self.relay = State::None;
        let outcome = match &result {
            Ok(_) => Ok(()),
            Err(refusal) => Err(refusal.clone()),
        };
        self.tell_session(context, |session| session.on_dialed(outcome));

        let Ok(run_relay) = result else {
            return;
        };
        if self.core.session().phase() != Phase::Relayed {
            return;
        }
        let Some(layered) = self.socket.take() else {
            return;
        };

        self.gate.end();
        let (stop_tx, stop_rx) = oneshot::channel();
        self.relay = State::Running(stop_tx);
        let socket = Socket {
            layered: RefCell::new(layered),
        };
        let read_ahead = std::mem::take(&mut self.input);
        let relay = actix_rt::spawn(run_relay(socket, read_ahead, stop_rx));
        context.spawn(relay.into_actor(self).map(|_, actor, context| {
            drop(second_socket);
            actor.tell_session(context, |session| session.end(End::HangUp));
        }));
    }
}
