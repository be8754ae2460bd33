//! Passes an operator's actions to the thread of the HTTP API, which performs them. An action is
//! what otherwise only clients do: to declare, bind, publish or move messages, with the permissions
//! and limits of a user.

use std::sync::atomic::Ordering;

use tokio::sync::{mpsc, oneshot};
use warren_api::{Cause, Request};

use super::{Admin, Failure, Rows};

const WAITING_MAX: usize = 64;

/// A call, and where its result goes.
pub type Pending = (Request, oneshot::Sender<Rows>);

pub type Sender = mpsc::Sender<Pending>;
pub type Receiver = mpsc::Receiver<Pending>;

/// Creates the pipe for action calls. The sender is for [`super::Admin`], the receiver for the HTTP
/// API.
pub fn channel() -> (Sender, Receiver) {
    mpsc::channel(WAITING_MAX)
}

impl Admin {
    pub(super) async fn act(&self, request: &Request) -> Rows {
        let not_serving = || Failure::new(Cause::Temporary, "the node does not serve clients");
        // Refuse calls while the node starts: a queued call could run long after the operator has
        // given up.
        if !self.started.load(Ordering::Acquire) {
            return Err(not_serving());
        }
        let (result_tx, result_rx) = oneshot::channel();
        self.actions_tx
            .send((request.clone(), result_tx))
            .await
            .map_err(|_| not_serving())?;
        let result = result_rx.await;
        result.map_err(|_| Failure::new(Cause::Failed, "the request ended without a result"))?
    }
}
