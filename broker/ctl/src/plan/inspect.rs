//! The plans of commands that RabbitMQ does not have.

use serde_json::Map;
use warren_admin_api::{
    EventRow, FindingRow, InspectCall, LinkRow, NodeLossRow, Request, RouteRow, SessionRow, SettingRow,
};

use super::{Exit, Plan};
use crate::line::Inspection;

/// The request and output format for a diagnostic command.
pub(super) fn plan(command: Inspection, vhost: String) -> Result<Plan, Exit> {
    let all = Vec::new;
    let plan = match command {
        Inspection::ExplainQueue { queue } => {
            Plan::rows::<FindingRow>(Request::Inspect(InspectCall::Queue { vhost, queue }), all(), &[])?
        }
        Inspection::ListQueueSettings { queue } => {
            let request = Request::Inspect(InspectCall::Settings { vhost, queue });
            Plan::rows::<SettingRow>(request, all(), &["name", "value", "source", "policy"])?
        }
        Inspection::ListEvents => Plan::rows::<EventRow>(Request::Inspect(InspectCall::Events), all(), &[])?,
        Inspection::ListSessions { columns } => {
            let usual = [
                "connection",
                "channel_number",
                "incoming_window",
                "remote_incoming_window",
                "outgoing_unsettled_deliveries",
            ];
            Plan::rows::<SessionRow>(Request::Inspect(InspectCall::Sessions), columns, &usual)?
        }
        Inspection::ListLinks { columns } => Plan::rows::<LinkRow>(Request::Inspect(InspectCall::Links), columns, &[])?,
        Inspection::PredictNodeLoss { member: node } => {
            let shown = ["unaffected", "moving", "stopping", "lost", "connections"];
            Plan::rows::<NodeLossRow>(Request::Inspect(InspectCall::NodeLoss { node }), all(), &shown)?
        }
        Inspection::RouteMessage { exchange, routing_key } => {
            let headers = Map::new();
            let request = Request::Inspect(InspectCall::Route { vhost, exchange, routing_key, headers });
            Plan::rows::<RouteRow>(request, all(), &["queue"])?
        }
    };
    Ok(plan)
}
