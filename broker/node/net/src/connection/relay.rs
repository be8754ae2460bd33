//! Hands the socket of a client to whoever relays it to another broker. The actor and its session
//! stay, so that operators can list and close the connection.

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

use super::layer::Layered;
use super::{ConnectionActor, READ_MIN};

/// Connects clients to the broker that still has their vhost.
pub trait Relay: Send + Sync {
    /// Logs in there as the client. `password` is `None` after a login by certificate.
    fn dial(
        &self,
        client: ConnectionInfo,
        password: Option<Bytes>,
    ) -> LocalBoxFuture<'static, Result<Dialed, Refusal>>;
}

/// Tells a client that its vhost is open, and relays until either end closes. It gets the client's
/// socket, the input that was read ahead, and a signal to close both ends, with the reason.
pub type Dialed =
    Box<dyn FnOnce(Socket, BytesMut, oneshot::Receiver<String>) -> LocalBoxFuture<'static, ()>>;

/// A client's socket, with its layers. A read or write that is cancelled loses nothing.
pub struct Socket(RefCell<Layered>);

#[derive(Default)]
pub(super) enum State {
    #[default]
    None,
    Dialing,
    Running(oneshot::Sender<String>),
}

impl Socket {
    /// Returns 0 at the end of the input.
    pub async fn read(&self, input: &mut BytesMut) -> io::Result<usize> {
        self.when(Interest::READABLE, || {
            self.0.borrow_mut().read(input, READ_MIN, usize::MAX)
        })
        .await
    }

    /// Writes a part of `output`, which must not be empty, and removes it.
    pub async fn write(&self, output: &mut Output) -> io::Result<()> {
        let written = self.when(Interest::WRITABLE, || self.0.borrow_mut().write(output));
        written.await.map(|written| output.advance(written))
    }

    /// Tells the client that no more output follows.
    pub fn shut_down(&self) {
        self.0.borrow_mut().close();
        // This fails if the client is gone, which the next read reports.
        drop(socket2::SockRef::from(&*self.0.borrow().stream).shutdown(std::net::Shutdown::Write));
    }

    async fn when(
        &self,
        interest: Interest,
        mut attempt: impl FnMut() -> io::Result<usize>,
    ) -> io::Result<usize> {
        let stream = Rc::clone(&self.0.borrow().stream);
        loop {
            // A socket that is always ready must not keep the thread.
            tokio::task::consume_budget().await;
            stream.ready(interest).await?;
            match attempt() {
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                    ) => {}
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
    /// Starts or stops the relay, as the session's phase says.
    pub(super) fn follow_relay(&mut self, context: &mut Context<Self>) {
        let session = self.core.session_mut();
        if let Some(reason) = session.relay_end.take()
            && let State::Running(stop_tx) = std::mem::take(&mut self.relay)
        {
            // The relay may have ended by itself.
            drop(stop_tx.send(reason));
        }
        if session.phase() != Phase::Dialing
            || !session.output().is_empty()
            || !matches!(self.relay, State::None)
        {
            return;
        }
        self.relay = State::Dialing;
        let password = session.password();
        let counted = self.port.service.connections.count_socket();
        let dialed = self.port.service.relay.dial(self.core.describe(), password);
        context.spawn(dialed.into_actor(self).map(|dialed, actor, context| {
            actor.relay = State::None;
            actor.act(context, |session| {
                session.on_dialed(dialed.as_ref().map(drop).map_err(Refusal::clone))
            });
            if let Ok(run) = dialed
                && actor.core.session().phase() == Phase::Relayed
                && let Some(socket) = actor.socket.take()
            {
                actor.gate.end();
                let (stop_tx, stop_rx) = oneshot::channel();
                actor.relay = State::Running(stop_tx);
                let socket = Socket(RefCell::new(socket));
                let relay = actix_rt::spawn(run(socket, std::mem::take(&mut actor.input), stop_rx));
                context.spawn(relay.into_actor(actor).map(|_, actor, context| {
                    drop(counted);
                    actor.act(context, |session| session.end(End::HangUp));
                }));
            }
        }));
    }
}
