//! Limits for what is expensive in the HTTP API: long responses and large request bodies.

use std::rc::Rc;

pub(super) use warren_api::permits::{Permit, Permits};
use warren_directory::contain::catch_future_panic;
use warren_machines::auth::UserKey;

use super::response::{Handled, Response};

/// How many bodies of the largest size may be in memory. One user may hold one.
const LARGE_BODIES: usize = 3;
/// How many responses of heavy routes may be in progress, in total and for one user.
const HEAVY_MAX: usize = 8;
const HEAVY_PER_USER_MAX: usize = 3;

/// Everything that the requests of authenticated users wait for.
pub(super) struct Budget {
    /// A permit is one byte.
    pub(super) large_bodies: Permits<UserKey>,
    pub(super) heavy: Permits<UserKey>,
}

impl Budget {
    pub(super) fn new(body_size_max: usize) -> Self {
        Self {
            large_bodies: Permits::new(LARGE_BODIES * body_size_max, body_size_max),
            heavy: Permits::new(HEAVY_MAX, HEAVY_PER_USER_MAX),
        }
    }
}

/// Awaits a response, and attaches `permit` to it.
///
/// With a permit, `respond` continues if the client disconnects. Its queries keep other nodes busy
/// in any case, so disconnecting must not release the permit early.
pub(super) async fn run(
    permit: Option<Rc<Permit>>,
    respond: impl Future<Output = Handled> + 'static,
) -> Handled {
    if permit.is_none() {
        return respond.await;
    }
    let task = tokio::task::spawn_local(async move {
        let mut answered = catch_future_panic(respond).await.unwrap_or_else(|panic| {
            tracing::error!(%panic, "a request to the HTTP API has crashed");
            Err(Response::error(
                500,
                "internal_server_error",
                "the request has crashed",
            ))
        });
        let (Ok(answer) | Err(answer)) = &mut answered;
        answer.permit = permit;
        answered
    });
    task.await
        .map_err(|_| Response::unavailable("the node is stopping"))?
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test]
    async fn a_disconnect_releases_the_permit_only_after_the_handler() {
        let test = async {
            let permits = Permits::new(1, 1);
            let permit = Some(Rc::new(permits.acquire("user", 1).await));
            let (finish_tx, finish_rx) = oneshot::channel::<()>();
            let respond = async move {
                finish_rx.await.expect("the test sends it");
                Ok(Response::done())
            };
            assert!(run(permit, respond).now_or_never().is_none());
            assert!(permits.acquire("user", 1).now_or_never().is_none());
            finish_tx.send(()).expect("the handler still runs");
            let permit = Some(Rc::new(permits.acquire("user", 1).await));
            let answered = run(permit, async { Ok(Response::done()) }).await;
            assert!(answered.expect("it does not fail").permit.is_some());
        };
        LocalSet::new().run_until(test).await;
    }
}
