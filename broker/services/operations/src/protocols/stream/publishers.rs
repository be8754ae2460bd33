//! Lists the publishers of the stream protocol.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};

use super::connections::{StreamConnectionDetails, StreamSelection, clients_in_vhost};
use crate::Broker;
use crate::clients::consumers::ObjectInVhost;
use crate::clients::session_pid;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListStreamPublishers>(broker);
    handlers.add::<DescribeStreamPublishers>(broker);
}

/// Lists the stream protocol's publishers in a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListStreamPublishers {
    pub vhost: String,
}

/// A publisher on the command line. Its counts are those of [`StreamPublisherRow`].
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedStreamPublisher {
    /// The virtual host of the request. It is not sent back.
    #[serde(skip)]
    pub vhost: String,
    pub connection_pid: String,
    pub publisher_id: u8,
    pub stream: String,
    /// The publisher's name; empty: none.
    pub reference: String,
    pub messages_published: u64,
    pub messages_confirmed: u64,
    pub messages_errored: u64,
    pub node: String,
}

impl ListedStreamPublisher {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "connection_pid",
        "publisher_id",
        "stream",
        "reference",
        "messages_published",
        "messages_confirmed",
        "messages_errored",
        "node",
    ];
}

impl Row for ListedStreamPublisher {
    fn name(&self) -> &str {
        &self.stream
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListStreamPublishers {
    const NAME: &str = "list_stream_publishers";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedStreamPublisher>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let mut rows = Vec::new();
        for client in clients_in_vhost(broker, &self.vhost).await? {
            for publisher in client.listing.publishers {
                rows.push(ListedStreamPublisher {
                    vhost: self.vhost.clone(),
                    connection_pid: session_pid(broker, client.connection.session),
                    publisher_id: publisher.publisher_id,
                    stream: publisher.stream,
                    reference: publisher.reference,
                    messages_published: publisher.published,
                    messages_confirmed: publisher.confirmed,
                    messages_errored: publisher.errored,
                    node: client.connection.node.clone(),
                });
            }
        }
        Ok(rows)
    }
}

/// Lists publishers of the stream protocol. A user without the tag monitoring sees only their own.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeStreamPublishers {
    #[serde(flatten)]
    pub selection: StreamSelection,
    /// Only those that publish to this stream.
    pub queue: Option<String>,
}

/// A publisher of the stream protocol. It counts publishing ids, so a sub-entry counts once.
#[derive(Serialize, JsonSchema)]
pub struct StreamPublisherRow {
    publisher_id: u8,
    stream: String,
    /// The publisher's name; empty: none.
    reference: String,
    published: u64,
    confirmed: u64,
    errored: u64,
    queue: ObjectInVhost,
    connection_details: StreamConnectionDetails,
}

impl Row for StreamPublisherRow {
    fn name(&self) -> &str {
        &self.stream
    }

    fn scope(&self) -> Scope<'_> {
        self.connection_details.owner_scope()
    }
}

impl Operation for DescribeStreamPublishers {
    const NAME: &str = "describe_stream_publishers";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<StreamPublisherRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        self.selection.scope()
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let mut rows = Vec::new();
        for client in self.selection.clients(broker, caller).await? {
            for publisher in client.listing.publishers {
                rows.push(StreamPublisherRow {
                    queue: ObjectInVhost::new(&publisher.stream, &client.connection.vhost),
                    connection_details: StreamConnectionDetails::new(&client.connection),
                    publisher_id: publisher.publisher_id,
                    stream: publisher.stream,
                    reference: publisher.reference,
                    published: publisher.published,
                    confirmed: publisher.confirmed,
                    errored: publisher.errored,
                });
            }
        }

        if let Some(stream) = &self.queue {
            rows.retain(|row| row.stream == *stream);
        }
        Ok(rows)
    }
}
