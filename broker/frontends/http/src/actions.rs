//! Performs `warrenctl`'s actions with the handlers of the HTTP API, so that both do exactly the
//! same.
//!
//! The tool has proved that it knows the cluster's secret, so the user needs neither a password nor
//! a management tag.

use std::net::Ipv4Addr;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use warren_api::{Cause, Failure, Request, Rows};
use warren_directory::contain::catch_future_panic;
use warren_machines::auth::{HttpCaller, Principal};
use warren_operations::actions::Receiver;

use super::body::ChunkSink;
use super::login::Login;
use super::request::Call;
use super::response::Handled;
use super::{Api, outage, queues};

/// Performs the actions that `warrenctl` requests, for as long as the HTTP API runs.
pub(super) async fn serve(api: Rc<Api>, mut actions_rx: Receiver) {
    while let Some((call, result_tx)) = actions_rx.recv().await {
        let api = api.clone();
        actix_rt::spawn(async move {
            match catch_future_panic(perform(api, call)).await {
                // Ignore a failed send: the operator may have stopped waiting.
                Ok(result) => drop(result_tx.send(result)),
                Err(panic) => tracing::error!(%panic, "an operator's request has crashed"),
            }
        });
    }
}

/// The request has the names of the HTTP path and the `body`. The response's body, if there is one,
/// is the only row.
async fn perform(api: Rc<Api>, request: Request) -> Rows {
    let name = request.name("user");
    let no_user = || Failure::new(Cause::NoUser, format!("User \"{name}\" does not exist"));
    let named = |key| Some((key, request.optional(key)?.to_owned()));
    let (catalog, peer) = (api.broker.catalog(), Ipv4Addr::LOCALHOST.into());
    let user = HttpCaller::new(
        Principal::internal_user(catalog.user(name).ok_or_else(no_user)?.name.clone()),
        peer,
        &catalog,
    );
    let call = Call {
        peer,
        headers: hyper::HeaderMap::new(),
        names: ["vhost", "source", "queue", "exchange"]
            .into_iter()
            .filter_map(named)
            .collect(),
        query: Vec::new(),
        body: request.name("body").to_owned().into(),
        login: Some(Login {
            user,
            account: None,
        }),
        outlet: ChunkSink::default(),
        options: Default::default(),
    };
    let handler: LocalBoxFuture<'static, Handled> = match request.name("action") {
        "declare_queue" => Box::pin(queues::put(api.clone(), call)),
        other => {
            return Err(Failure::new(
                Cause::Usage,
                format!("the node does not understand the call: {other}"),
            ));
        }
    };
    let answer = match outage::run(api, name.into(), handler).await {
        Ok(answer) => answer,
        Err(answer) => {
            return Err(answer
                .failure
                .map_or_else(Failure::unavailable, |failure| *failure));
        }
    };
    if answer.body.is_empty() {
        return Ok(Vec::new());
    }
    Ok(vec![String::from_utf8_lossy(&answer.body).into_owned()])
}
