//! Passes an operator's [`ActionCall`]s to the thread of the HTTP API, which performs them.

use std::sync::OnceLock;

use tokio::sync::{mpsc, oneshot};

use super::protocol::{ActionCall, status};
use super::{Admin, Failure, Inner, Rows};

const WAITING_MAX: usize = 64;

/// A call, and where its result goes.
pub(crate) type Pending = (ActionCall, oneshot::Sender<Result<Vec<String>, Failure>>);

/// Empty until the node serves clients.
pub(super) type Sender = OnceLock<mpsc::Sender<Pending>>;

impl Admin {
    /// Returns the receiver of operators' actions. Only the first caller's receiver gets any.
    pub(crate) fn take_actions(&self) -> mpsc::Receiver<Pending> {
        let (actions_tx, actions_rx) = mpsc::channel(WAITING_MAX);
        self.inner.actions_tx.get_or_init(|| actions_tx);
        actions_rx
    }
}

impl Inner {
    pub(super) async fn act(&self, call: ActionCall) -> Rows {
        let not_serving = || Failure::new(status::TEMPORARY, "the node does not serve clients");
        let actions_tx = self.actions_tx.get().ok_or_else(not_serving)?;
        let (result_tx, result_rx) = oneshot::channel();
        actions_tx.send((call, result_tx)).await.map_err(|_| not_serving())?;
        let result = result_rx.await;
        result.map_err(|_| Failure::new(status::SOFTWARE, "the request ended without a result"))?
    }
}
