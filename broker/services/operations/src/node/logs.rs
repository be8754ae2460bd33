//! Reads the nodes' logs, and sets their level.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Details, Document, Effect, Failure, Handlers, Operation, Query, Row, Scope,
};

use super::log_level;
use super::log_line::{self, LoggedWarning};
use crate::{Broker, peers};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<LogTail>(broker);
    handlers.add::<LogTailStream>(broker);
    handlers.add::<ListWarnings>(broker);
    handlers.add::<SetLogLevel>(broker);
    handlers.add_query::<OwnWarnings>(broker);
}

/// Shows the end of the node's log.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct LogTail {
    /// The maximum number of lines.
    pub number: usize,
}

/// A line of the log, without its line end.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct LogLine(pub String);

impl Row for LogLine {
    fn name(&self) -> &str {
        &self.0
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for LogTail {
    const NAME: &str = "log_tail";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<LogLine>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<Vec<LogLine>, Failure> {
        let lines = log_line::recent(self.number);
        Ok(lines.into_iter().map(LogLine).collect())
    }
}

/// Shows the lines that the node has logged since an earlier request.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct LogTailStream {
    /// The position in the previous reply. The first request sends the greatest number.
    pub position: u64,
}

/// The newest lines of the log. In JSON it is a pair.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(from = "(u64, Vec<String>)", into = "(u64, Vec<String>)")]
pub struct NewLogLines {
    /// The position for the next request.
    pub position: u64,
    /// Those of the new lines that the node still has in memory.
    pub lines: Vec<String>,
}

impl Document for NewLogLines {}

impl From<(u64, Vec<String>)> for NewLogLines {
    fn from((position, lines): (u64, Vec<String>)) -> Self {
        Self { position, lines }
    }
}

impl From<NewLogLines> for (u64, Vec<String>) {
    fn from(new: NewLogLines) -> Self {
        (new.position, new.lines)
    }
}

impl Operation for LogTailStream {
    const NAME: &str = "log_tail_stream";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = NewLogLines;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<NewLogLines, Failure> {
        Ok(log_line::since(self.position).into())
    }
}

/// Lists the latest warnings and errors in the log of each node that answers.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListWarnings {}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct NodeWarnings {
    pub node: String,
    /// The oldest comes first.
    pub warnings: Vec<LoggedWarning>,
}

impl Row for NodeWarnings {
    fn name(&self) -> &str {
        &self.node
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListWarnings {
    const NAME: &str = "list_warnings";
    const ACCESS: Access = Access::Administrator;
    type Reply = Vec<NodeWarnings>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Vec<NodeWarnings>, Failure> {
        Ok(peers::ask_all(broker, &OwnWarnings).await)
    }
}

/// Asks a node for the latest warnings and errors in its log.
#[derive(Serialize, Deserialize)]
struct OwnWarnings;

impl Query for OwnWarnings {
    const NAME: &str = "warnings";
    type Row = NodeWarnings;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<NodeWarnings> {
        vec![NodeWarnings {
            node: broker.own_name().to_owned(),
            warnings: log_line::warnings(),
        }]
    }
}

/// Sets the node's log level until its next start.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetLogLevel {
    /// `debug`, `info`, `warning`, `error`, `critical` or `none`.
    pub level: String,
}

impl Operation for SetLogLevel {
    const NAME: &str = "set_log_level";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("level", &self.level))
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<(), Failure> {
        log_level::set(&self.level).map_err(Failure::refused)?;
        tracing::warn!(level = self.level, "an operator has set the log level");
        Ok(())
    }
}
