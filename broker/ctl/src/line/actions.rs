//! Commands for the console's actions that rabbitmqctl does not have.

use clap::{ArgGroup, Args, Subcommand};
use serde_json::Value;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum ClientAction {
    /// Declares a queue
    DeclareQueue {
        #[command(flatten)]
        subject: Subject,
        /// Declares the queue as not durable
        #[arg(long)]
        transient: bool,
        #[arg(long, value_name = "JSON", default_value = "{}", value_parser = object)]
        arguments: Value,
    },
    /// Declares a durable exchange
    DeclareExchange {
        #[command(flatten)]
        subject: Subject,
        #[arg(long = "type", value_name = "TYPE", default_value = "direct")]
        kind: String,
        #[arg(long, value_name = "JSON", default_value = "{}", value_parser = object)]
        arguments: Value,
    },
    /// Removes an exchange and its bindings
    DeleteExchange(Subject),
    /// Binds a queue or an exchange to the exchange NAME
    DeclareBinding(BindingLine),
    /// Removes a binding of the exchange NAME
    DeleteBinding(BindingLine),
    /// Publishes a message to an exchange, and waits for its confirm
    PublishMessage {
        #[command(flatten)]
        subject: Subject,
        #[arg(long = "routing-key", default_value = "")]
        routing_key: String,
        #[arg(long, default_value = "")]
        payload: String,
        #[arg(long, value_name = "JSON", default_value = "{}", value_parser = object)]
        properties: Value,
    },
    /// Starts moving messages out of a queue, and prints the id of that replay
    ReplayMessages(Box<ReplayLine>),
    /// Running and recent replays of all virtual hosts, with their progress
    ListReplays { columns: Vec<String> },
    /// Stops a replay
    StopReplay { id: u32 },
}

#[derive(Debug, Args)]
pub(crate) struct Subject {
    pub(crate) name: String,
    /// The user whose permissions and limits apply
    #[arg(long)]
    pub(crate) user: String,
}

#[derive(Debug, Args)]
pub(crate) struct BindingLine {
    #[command(flatten)]
    pub(crate) subject: Subject,
    pub(crate) destination: String,
    /// The destination is an exchange, not a queue
    #[arg(long)]
    pub(crate) to_exchange: bool,
    #[arg(long, default_value = "")]
    pub(crate) routing_key: String,
    #[arg(long, value_name = "JSON", default_value = "{}", value_parser = object)]
    pub(crate) arguments: Value,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("target").required(true)))]
pub(crate) struct ReplayLine {
    #[command(flatten)]
    pub(crate) subject: Subject,
    /// Moves the messages back to the queues that first dead-lettered them
    #[arg(long, group = "target")]
    pub(crate) to_origin: bool,
    /// Moves the messages to this queue
    #[arg(long, group = "target", value_name = "QUEUE")]
    pub(crate) to_queue: Option<String>,
    /// Deletes the messages instead of moving them
    #[arg(long, group = "target")]
    pub(crate) discard: bool,
    /// Only dead letters with this "reason", "queue" and "exchange"
    #[arg(long, value_name = "JSON", value_parser = object)]
    pub(crate) origin: Option<Value>,
    /// Only messages that contain all these words
    #[arg(long)]
    pub(crate) search: Option<String>,
    /// Only the messages with these digests, separated by commas
    #[arg(long)]
    pub(crate) digests: Option<String>,
    /// At most this many messages
    #[arg(long)]
    pub(crate) limit: Option<u64>,
    /// At most this many messages per second
    #[arg(long)]
    pub(crate) per_second: Option<u64>,
}

fn object(text: &str) -> Result<Value, String> {
    let fields = warren_admin_api::json::read(text);
    fields.map(Value::Object).map_err(|error| error.to_string())
}
