//! Diagnostic commands that RabbitMQ does not have.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(in crate::ctl) enum Inspection {
    /// Why a queue's messages move or do not
    ExplainQueue { queue: String },
    /// The settings that a queue obeys, and where they come from
    ListQueueSettings { queue: String },
    /// What happened in the cluster lately: nodes, alarms, leaders, policies
    ListEvents,
    /// What would become of the queues if a node died
    PredictNodeLoss {
        #[arg(value_name = "NODE")]
        member: String,
    },
    /// The queues that a message would go to, without publishing it
    RouteMessage { exchange: String, routing_key: String },
}
