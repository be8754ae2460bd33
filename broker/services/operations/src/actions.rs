//! Passes an operator's actions to the thread of the HTTP API, which performs them. An action is
//! what otherwise only clients do: to declare, bind, publish or move messages, with the permissions
//! and limits of a user.

use std::sync::atomic::Ordering;

use tokio::sync::{mpsc, oneshot};
use warren_api::{Cause, Request};

use crate::{Broker, Failure, Rows};

const WAITING_MAX: usize = 64;

/// A call, and where its result goes.
pub type Pending = (Request, oneshot::Sender<Rows>);

pub type Sender = mpsc::Sender<Pending>;
pub type Receiver = mpsc::Receiver<Pending>;

/// Creates the pipe for action calls. The sender is for [`crate::Broker`], the receiver for the HTTP
/// API.
pub fn channel() -> (Sender, Receiver) {
    mpsc::channel(WAITING_MAX)
}

pub(crate) async fn act(broker: &Broker, request: &Request) -> Rows {
    let not_serving = || Failure::new(Cause::Temporary, "the node does not serve clients");
    // Refuse calls while the node starts: a queued call could run long after the operator has
    // given up.
    if !broker.started.load(Ordering::Acquire) {
        return Err(not_serving());
    }
    let (result_tx, result_rx) = oneshot::channel();
    broker
        .actions_tx
        .send((request.clone(), result_tx))
        .await
        .map_err(|_| not_serving())?;
    let result = result_rx.await;
    result.map_err(|_| Failure::new(Cause::Failed, "the request ended without a result"))?
}
