//! The plans of the commands that declare, bind, publish and replay.

use serde_json::{Value, json};
use warren_admin_api::{Action, ActionCall, InspectCall, ReplayRow, Request};

use super::{Columns, Exit, Plan, Show};
use crate::line::{BindingLine, ClientAction, ReplayLine, Subject};

pub(super) fn plan(command: ClientAction, vhost: String) -> Result<Plan, Exit> {
    let act = |Subject { name, user }: Subject, action: Action, body: Value| {
        let call = ActionCall { user, vhost, name, action, body };
        Plan::done(Request::Act(Box::new(call)), "")
    };
    Ok(match command {
        ClientAction::DeclareQueue { subject, transient, arguments } => {
            let body = json!({"durable": !transient, "arguments": arguments});
            act(subject, Action::DeclareQueue, body)
        }
        ClientAction::DeclareExchange { subject, kind, arguments } => {
            let body = json!({"type": kind, "durable": true, "arguments": arguments});
            act(subject, Action::DeclareExchange, body)
        }
        ClientAction::DeleteExchange(subject) => act(subject, Action::DeleteExchange, json!({})),
        ClientAction::DeclareBinding(line) => {
            let body = binding_body(&line);
            let action = Action::Bind { destination: line.destination, to_exchange: line.to_exchange };
            act(line.subject, action, body)
        }
        ClientAction::DeleteBinding(line) => {
            let body = binding_body(&line);
            let action = Action::Unbind { destination: line.destination, to_exchange: line.to_exchange };
            act(line.subject, action, body)
        }
        ClientAction::PublishMessage { subject, routing_key, payload, properties } => {
            let body = json!({
                "routing_key": routing_key,
                "payload": payload,
                "payload_encoding": "string",
                "properties": properties,
            });
            with_column(act(subject, Action::Publish, body), "routed")
        }
        ClientAction::ReplayMessages(line) => {
            let body = replay_body(&line);
            with_column(act(line.subject, Action::Replay, body), "id")
        }
        ClientAction::ListReplays { columns } => {
            let usual = ["id", "vhost", "queue", "target", "state", "moved", "total", "reason"];
            Plan::rows::<ReplayRow>(Request::Inspect(InspectCall::Replays), columns, &usual)?
        }
        ClientAction::StopReplay { id } => Plan::done(Request::Inspect(InspectCall::StopReplay { id }), ""),
    })
}

fn with_column(plan: Plan, name: &str) -> Plan {
    let names = vec![name.to_owned()];
    let columns = Columns { names, framed: false };
    Plan { show: Show::Rows { columns }, ..plan }
}

fn binding_body(line: &BindingLine) -> Value {
    json!({"routing_key": line.routing_key, "arguments": line.arguments})
}

fn replay_body(line: &ReplayLine) -> Value {
    let to = match (line.to_origin, line.discard) {
        (true, _) => "origin",
        (_, true) => "nowhere",
        _ => "queue",
    };
    let mut body = json!({
        "to": to,
        "queue": line.to_queue,
        "origin": line.origin,
        "search": line.search,
        "digests": line.digests,
        "limit": line.limit,
        "per_second": line.per_second,
    });
    // The console resumes a replay from this body, and expects unset options to be absent.
    if let Some(fields) = body.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    body
}
