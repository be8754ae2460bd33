//! The status, the configuration and all listings in one answer, for support requests.
//!
//! Reports are passed on to others, so no URI in them has credentials or a query.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{
    Access, Answer, Caller, Columns, Effect, Failure, Handlers, Operation, Reply as _, Row, Scope,
    json,
};
use warren_codec::uri::without_secrets;

use super::environment::{NodeEnvironment, ShowEnvironment};
use super::status::{ClusterStatus, NodeStatus, ShowClusterStatus, ShowStatus};
use crate::Broker;
use crate::accounts::permissions::ListPermissions;
use crate::accounts::users::ListUsers;
use crate::clients::channels::{ListChannels, ListedChannel};
use crate::clients::connections::{ListConnections, ListedConnection};
use crate::queues::listing::ListQueues;
use crate::topology::bindings::listing::ListBindings;
use crate::topology::exchanges::listing::ListExchanges;
use crate::topology::parameters::listing::{ListGlobalParameters, ListParameters};
use crate::topology::policies::listing::ListPolicies;
use crate::topology::vhosts::listing::ListVhosts;

/// The columns of queues, without those that are expensive.
const QUEUE_COLUMNS: &[&str] = &[
    "name",
    "type",
    "state",
    "durable",
    "auto_delete",
    "arguments",
    "policy",
    "leader",
    "members",
    "online",
    "messages",
    "messages_ready",
    "messages_unacknowledged",
    "message_bytes",
    "consumers",
    "consumer_utilisation",
];
const EXCHANGE_COLUMNS: &[&str] = &[
    "name",
    "type",
    "durable",
    "auto_delete",
    "internal",
    "arguments",
    "policy",
];
const PERMISSION_COLUMNS: &[&str] = &["user", "configure", "write", "read"];
const PARAMETER_COLUMNS: &[&str] = &["component", "name", "value"];
const ALL_COLUMNS: &[&str] = &[];

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<Report>(broker);
}

/// Collects the status, the configuration and all listings, for troubleshooting.
///
/// A part that fails is left out, because reports are needed when something does not work.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Report {}

/// A row of a report. In JSON it is an object with one field.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReportPart {
    Status(Box<NodeStatus>),
    ClusterStatus(Box<ClusterStatus>),
    Environment(Box<NodeEnvironment>),
    /// A listing begins.
    Listing {
        title: String,
        /// The fields to show of each row. An empty list means all.
        columns: Vec<String>,
    },
    /// A row of the listing that has begun last.
    Row(Value),
}

impl Row for ReportPart {
    fn name(&self) -> &str {
        ""
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for Report {
    const NAME: &str = "report";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ReportPart>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Vec<ReportPart>, Failure> {
        let mut report = Collector {
            handlers: broker.handlers(),
            caller,
            parts: Vec::new(),
        };
        report.add_document(ShowStatus {}, ReportPart::Status).await;
        report
            .add_document(ShowClusterStatus {}, ReportPart::ClusterStatus)
            .await;
        report
            .add_document(ShowEnvironment {}, ReportPart::Environment)
            .await;
        report.add_cluster_listings().await;
        for vhost in broker.catalog().vhosts() {
            report.add_vhost_listings(&vhost.name).await;
        }
        Ok(report.parts)
    }
}

/// A report that is being collected.
struct Collector<'a> {
    handlers: &'a Handlers,
    caller: &'a Caller,
    parts: Vec<ReportPart>,
}

impl Collector<'_> {
    async fn add_cluster_listings(&mut self) {
        self.begin_listing("connections", owned(ListedConnection::COLUMNS));
        self.add_rows(ListConnections {}).await;

        self.begin_listing("channels", owned(ListedChannel::COLUMNS));
        self.add_rows(ListChannels {}).await;

        self.begin_listing("users", owned(ALL_COLUMNS));
        self.add_rows(ListUsers {}).await;

        self.begin_listing("vhosts", owned(ALL_COLUMNS));
        self.add_rows(ListVhosts {}).await;

        self.begin_listing("global runtime parameters", owned(ALL_COLUMNS));
        self.add_rows(ListGlobalParameters {}).await;
    }

    async fn add_vhost_listings(&mut self, vhost: &str) {
        let queues = ListQueues {
            vhost: vhost.to_owned(),
            columns: owned(QUEUE_COLUMNS),
            online: false,
            offline: false,
            local: false,
        };
        self.begin_listing(&format!("queues for vhost {vhost}"), owned(QUEUE_COLUMNS));
        self.add_rows(queues).await;

        let exchanges = ListExchanges {
            vhost: vhost.to_owned(),
            columns: owned(EXCHANGE_COLUMNS),
        };
        self.begin_listing(
            &format!("exchanges for vhost {vhost}"),
            owned(EXCHANGE_COLUMNS),
        );
        self.add_rows(exchanges).await;

        let bindings = ListBindings {
            vhost: vhost.to_owned(),
        };
        self.begin_listing(&format!("bindings for vhost {vhost}"), owned(ALL_COLUMNS));
        self.add_rows(bindings).await;

        let permissions = ListPermissions {
            vhost: Some(vhost.to_owned()),
            user: None,
        };
        self.begin_listing(
            &format!("permissions for vhost \"{vhost}\""),
            owned(PERMISSION_COLUMNS),
        );
        self.add_rows(permissions).await;

        let policies = ListPolicies {
            vhost: vhost.to_owned(),
        };
        self.begin_listing(
            &format!("policies for vhost \"{vhost}\""),
            owned(ALL_COLUMNS),
        );
        self.add_rows(policies).await;

        let parameters = ListParameters {
            vhost: Some(vhost.to_owned()),
        };
        self.begin_listing(
            &format!("runtime parameters for vhost \"{vhost}\""),
            owned(PARAMETER_COLUMNS),
        );
        self.add_rows(parameters).await;
    }

    /// Adds the reply of an operation as the variant `part`.
    async fn add_document<O>(&mut self, operation: O, part: fn(Box<O::Reply>) -> ReportPart)
    where
        O: Operation<Reply: Serialize + DeserializeOwned>,
    {
        let Ok(reply) = self.handlers.perform(operation, self.caller.clone()).await else {
            return;
        };

        // Any text may hold a URI, so all of them are masked in the reply's JSON.
        let shown = serde_json::to_value(reply).map(masked);
        if let Ok(reply) = shown.and_then(serde_json::from_value) {
            self.parts.push(part(reply));
        }
    }

    fn begin_listing(&mut self, subject: &str, columns: Vec<String>) {
        let title = format!("Listing {subject} ...");
        self.parts.push(ReportPart::Listing { title, columns });
    }

    async fn add_rows<O: Operation>(&mut self, listing: O) {
        let Ok(reply) = self.handlers.perform(listing, self.caller.clone()).await else {
            return;
        };
        let Answer::Rows(rows) = reply.into_answer() else {
            return;
        };

        for position in 0..rows.len() {
            if let Ok(row) = json::read(&rows.json(position, &Columns::ALL)) {
                self.parts.push(ReportPart::Row(masked(row)));
            }
            // The thread is that of the metadata, and there may be many rows.
            tokio::task::consume_budget().await;
        }
    }
}

fn owned(columns: &[&str]) -> Vec<String> {
    columns.iter().map(|name| (*name).to_owned()).collect()
}

/// Removes the credentials and the query from each URI in the value.
fn masked(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(masked).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, field)| (name, masked(field)))
            .collect(),
        Value::String(text) => Value::String(masked_text(text)),
        other => other,
    }
}

fn masked_text(text: String) -> String {
    if !text.contains(['@', '?']) {
        return text;
    }
    // A parameter's value is JSON in a string.
    if let Ok(inner) = serde_json::from_str(&text) {
        return masked(inner).to_string();
    }
    if text.contains("://") {
        return without_secrets(&text);
    }
    text
}
