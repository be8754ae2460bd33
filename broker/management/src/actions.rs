//! Performs `warrenctl`'s [`ActionCall`]s with the handlers of the HTTP API, so that both do exactly the same.
//!
//! The tool has proved that it knows the cluster's secret, so the user needs neither a password nor a management tag.

use std::net::Ipv4Addr;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use serde_json::Value;
use warren_admin::Failure;
use warren_admin::actions::Receiver;
use warren_admin_api::{Action, ActionCall, status};
use warren_runtime::contain::contain_future;

use super::answer::{Answer, Answered};
use super::body::ChunkSink;
use super::console::replay;
use super::request::{Call, Login};
use super::{Api, bindings, exchanges, messages, outage, queues};

/// Performs the actions that `warrenctl` requests, for as long as the HTTP API runs.
pub(super) async fn serve(api: Rc<Api>, mut actions_rx: Receiver) {
    while let Some((call, result_tx)) = actions_rx.recv().await {
        let api = api.clone();
        actix_rt::spawn(async move {
            match contain_future(perform(api, call)).await {
                // Ignore a failed send: the operator may have stopped waiting.
                Ok(result) => drop(result_tx.send(result)),
                Err(panic) => tracing::error!(%panic, "an operator's request has crashed"),
            }
        });
    }
}

async fn perform(api: Rc<Api>, asked: ActionCall) -> Result<Vec<String>, Failure> {
    let user = api
        .admin
        .view()
        .user(&asked.user)
        .ok_or_else(|| Failure { status: status::NO_USER, text: format!("User \"{}\" does not exist", asked.user) })?;
    let mut names = vec![("vhost", asked.vhost)];
    match &asked.action {
        Action::DeclareQueue | Action::Replay => names.push(("queue", asked.name)),
        Action::DeclareExchange | Action::DeleteExchange | Action::Publish => names.push(("exchange", asked.name)),
        Action::Bind { destination, to_exchange } | Action::Unbind { destination, to_exchange } => {
            let kind = if *to_exchange { "exchange" } else { "queue" };
            names.extend([("source", asked.name), (kind, destination.clone())]);
        }
    }
    let call = Call {
        peer: Ipv4Addr::LOCALHOST.into(),
        headers: hyper::HeaderMap::new(),
        names,
        query: Vec::new(),
        body: asked.body.to_string().into(),
        login: Some(Login { user }),
        outlet: ChunkSink::default(),
    };
    let handler = handle(&asked.action, api.clone(), call);
    match outage::run(api, handler).await {
        Ok(answer) if answer.body.is_empty() => Ok(Vec::new()),
        Ok(answer) => Ok(vec![String::from_utf8_lossy(&answer.body).into_owned()]),
        Err(answer) => Err(failure(&answer)),
    }
}

fn handle(action: &Action, api: Rc<Api>, call: Call) -> LocalBoxFuture<'static, Answered> {
    match action {
        Action::DeclareQueue => Box::pin(queues::put(api, call)),
        Action::DeclareExchange => Box::pin(exchanges::put(api, call)),
        Action::DeleteExchange => Box::pin(exchanges::delete(api, call)),
        Action::Bind { .. } => Box::pin(bindings::bind(api, call)),
        Action::Unbind { .. } => Box::pin(bindings::unbind_by_body(api, call)),
        Action::Publish => Box::pin(messages::publish(api, call)),
        Action::Replay => Box::pin(replay::begin(api, call)),
    }
}

fn failure(answer: &Answer) -> Failure {
    let body: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    Failure {
        status: match answer.status {
            503 => status::UNAVAILABLE,
            _ => status::DATA,
        },
        text: body["reason"].as_str().unwrap_or_default().to_owned(),
    }
}
