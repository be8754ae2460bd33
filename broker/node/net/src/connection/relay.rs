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
use warren_session::session::{CloseMode, DriveSession as _, Phase, Refusal};

use super::layer::{LayeredSocket, is_retryable};
use super::registry::SocketCountGuard;
use super::{ConnectionActor, READ_BYTES_MIN};

/// Connects clients to the broker that still has their vhost.
pub trait Relay: Send + Sync {
    /// Connects to the other broker, and logs in there as the client. `password` is `NotRelayed`
    /// after a login by certificate.
    fn dial(
        &self,
        client: ConnectionInfo,
        password: Option<Bytes>,
    ) -> LocalBoxFuture<'static, Result<RelayRunner, Refusal>>;
}

/// The function that runs a relay after a successful [`Relay::dial`]. It tells the client that its
/// vhost is open, and relays until either end closes. Its arguments are the client's socket, the
/// input that was read ahead, and a signal to close both ends, which carries the reason.
pub type RelayRunner =
    Box<dyn FnOnce(Socket, BytesMut, oneshot::Receiver<String>) -> LocalBoxFuture<'static, ()>>;

/// A client's socket, with its layers. A read or write that is cancelled loses nothing.
pub struct Socket {
    layered: RefCell<LayeredSocket>,
}

/// The state of forwarding a client's connection to another broker.
#[derive(Default)]
pub(super) enum RelayState {
    /// The connection is not relayed.
    #[default]
    NotRelayed,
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
        let read = || {
            self.layered
                .borrow_mut()
                .read(input, READ_BYTES_MIN, usize::MAX)
        };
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
                Err(error) if is_retryable(&error) => {}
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
        let session = self.protocol.session_mut();
        if let Some(reason) = session.relay_close_reason.take() {
            let state = std::mem::take(&mut self.relay_state);
            if let RelayState::Running(stop_tx) = state {
                // The relay may have ended by itself.
                let _ = stop_tx.send(reason);
            }
        }

        let is_ready_to_dial =
            session.phase() == Phase::DialingOldBroker && session.output().is_empty();
        if !is_ready_to_dial || !matches!(self.relay_state, RelayState::NotRelayed) {
            return;
        }

        self.relay_state = RelayState::Dialing;
        let password = session.password();
        let second_socket = self.listener_config.service.connections.count_socket();
        let dial = self
            .listener_config
            .service
            .relay
            .dial(self.protocol.describe(), password);
        context.spawn(dial.into_actor(self).map(|result, actor, context| {
            actor.on_dialed(result, second_socket, context);
        }));
    }

    /// Tells the session the result of connecting to the other broker. If that has succeeded and
    /// the session still wants to be forwarded, hands the client's socket to the relay.
    /// `second_socket` counts the socket to the other broker until the relay ends.
    fn on_dialed(
        &mut self,
        result: Result<RelayRunner, Refusal>,
        second_socket: SocketCountGuard,
        context: &mut Context<Self>,
    ) {
        self.relay_state = RelayState::NotRelayed;
        let outcome = match &result {
            Ok(_) => Ok(()),
            Err(refusal) => Err(refusal.clone()),
        };
        self.run_session_event(context, |session| session.on_old_broker_login(outcome));

        let Ok(run_relay) = result else {
            return;
        };
        if self.protocol.session().phase() != Phase::Relayed {
            return;
        }
        let Some(layered) = self.socket.take() else {
            return;
        };

        self.read_gate.end_stream();
        let (stop_tx, stop_rx) = oneshot::channel();
        self.relay_state = RelayState::Running(stop_tx);
        let socket = Socket {
            layered: RefCell::new(layered),
        };
        let read_ahead = std::mem::take(&mut self.input);
        let relay = actix_rt::spawn(run_relay(socket, read_ahead, stop_rx));
        context.spawn(relay.into_actor(self).map(|_, actor, context| {
            drop(second_socket);
            actor.run_session_event(context, |session| session.begin_close(CloseMode::HangUp));
        }));
    }
}
