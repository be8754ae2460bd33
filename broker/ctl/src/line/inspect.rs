//! Diagnostic commands that RabbitMQ does not have.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Inspection {
    /// Explains why a queue's messages are or are not being delivered
    ExplainQueue { queue: String },
    /// Lists a queue's effective settings and their sources
    ListQueueSettings { queue: String },
    /// What happened in the cluster lately: nodes, alarms, leaders, policies
    ListEvents,
    /// AMQP 1.0 sessions of all nodes [default columns: connection, channel, windows, unsettled deliveries]
    ListSessions { columns: Vec<String> },
    /// AMQP 1.0 links of all nodes [default columns: all]
    ListLinks { columns: Vec<String> },
    /// Predicts how the loss of a node would affect the queues
    PredictNodeLoss {
        #[arg(value_name = "NODE")]
        member: String,
    },
    /// The queues that a message would go to, without publishing it
    RouteMessage { exchange: String, routing_key: String },
}
