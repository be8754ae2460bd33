//! Lists AMQP 1.0 sessions and links, with the fields of RabbitMQ's HTTP API.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Columns, Effect, Failure, Handlers, Listing, Operation, Query, Row, RowSource,
    Scope,
};
use warren_directory::statistics::SampleRanges;
use warren_model::amqp10;
use warren_proto::record::SessionId;
use warren_session::session::describe::{Amqp10SessionInfo, ChannelInfo, ConnectionInfo, LinkInfo};

use super::{named_connection, owner_scope};
use crate::messages::sections::show;
use crate::{Broker, peers};

/// A filter with more values is shown without them. As JSON, they take many times the memory that
/// the client pays for.
const FILTER_VALUES_MAX: usize = 64;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListSessions>(broker);
    handlers.add::<DescribeSessions>(broker);
    handlers.add::<ListLinks>(broker);
    handlers.add_query::<OwnSessions>(broker);
    handlers.add_query::<OwnLinks>(broker);
}

/// Lists the AMQP 1.0 sessions of all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListSessions {}

impl Operation for ListSessions {
    const NAME: &str = "list_sessions";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<Amqp10SessionRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(peers::ask_all(broker, &OwnSessions { connection: None }).await)
    }
}

/// Lists the AMQP 1.0 sessions of a connection, with their links. Another user's need the tag
/// monitoring.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeSessions {
    /// The connection's name.
    pub connection: String,
}

impl Operation for DescribeSessions {
    const NAME: &str = "describe_sessions";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<SessionList>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let ranges = SampleRanges::default();
        let connection = named_connection(broker, caller, &self.connection, false, ranges).await?;
        let query = OwnSessions {
            connection: Some(connection.session),
        };
        let sessions = peers::ask_all(broker, &query).await;
        Ok(Listing::new(SessionList {
            connection,
            sessions,
        }))
    }
}

/// The sessions of one connection.
pub struct SessionList {
    connection: ConnectionInfo,
    sessions: Vec<Amqp10SessionRow>,
}

impl RowSource for SessionList {
    type Row<'a> = &'a Amqp10SessionRow;

    fn row_count(&self) -> usize {
        self.sessions.len()
    }

    fn name(&self, _: usize) -> &str {
        &self.connection.name
    }

    fn scope(&self, _: usize) -> Scope<'_> {
        owner_scope(&self.connection)
    }

    fn row(&self, index: usize, _: &Columns) -> &Amqp10SessionRow {
        &self.sessions[index]
    }
}

/// Lists the AMQP 1.0 links of all nodes that answer.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListLinks {}

impl Operation for ListLinks {
    const NAME: &str = "list_links";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ListedLink>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(peers::ask_all(broker, &OwnLinks).await)
    }
}

/// Asks a node for the sessions of one connection, or of all its connections.
#[derive(Serialize, Deserialize)]
struct OwnSessions {
    connection: Option<SessionId>,
}

impl Query for OwnSessions {
    const NAME: &str = "sessions";
    type Row = Amqp10SessionRow;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Amqp10SessionRow> {
        let mut connections = broker.registry.describe_all().await;
        if let Some(wanted) = self.connection {
            connections.retain(|connection| connection.session == wanted);
        }

        let mut rows = Vec::new();
        for connection in &connections {
            for channel in &connection.channels {
                if let Some(session) = &channel.amqp10 {
                    rows.push(Amqp10SessionRow::new(connection, channel, session));
                }
            }
        }
        rows
    }
}

/// Asks a node for its links.
#[derive(Serialize, Deserialize)]
struct OwnLinks;

impl Query for OwnLinks {
    const NAME: &str = "links";
    type Row = ListedLink;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<ListedLink> {
        let mut rows = Vec::new();
        for connection in &broker.registry.describe_all().await {
            for channel in &connection.channels {
                let Some(session) = &channel.amqp10 else {
                    continue;
                };
                for link in &session.incoming_links {
                    let direction = LinkDirection::Incoming;
                    rows.push(ListedLink::new(connection, channel, link, direction));
                }
                for link in &session.outgoing_links {
                    let direction = LinkDirection::Outgoing;
                    rows.push(ListedLink::new(connection, channel, link, direction));
                }
            }
        }
        rows
    }
}

/// An AMQP 1.0 session, as the node sees it. The windows and ids count transfer frames, and have
/// the names of the standard's section 2.5.6.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Amqp10SessionRow {
    /// The connection's name.
    pub connection: String,
    pub channel_number: u16,
    pub handle_max: u32,
    pub next_incoming_id: u32,
    pub incoming_window: u32,
    pub next_outgoing_id: u32,
    pub remote_incoming_window: u32,
    pub remote_outgoing_window: u32,
    pub outgoing_unsettled_deliveries: u64,
    pub incoming_links: Vec<IncomingLink>,
    pub outgoing_links: Vec<OutgoingLink>,
}

impl Amqp10SessionRow {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "connection",
        "channel_number",
        "handle_max",
        "next_incoming_id",
        "incoming_window",
        "next_outgoing_id",
        "remote_incoming_window",
        "remote_outgoing_window",
        "outgoing_unsettled_deliveries",
        "incoming_links",
        "outgoing_links",
    ];

    fn new(
        connection: &ConnectionInfo,
        channel: &ChannelInfo,
        session: &Amqp10SessionInfo,
    ) -> Self {
        let incoming_links = session.incoming_links.iter().map(IncomingLink::new);
        let outgoing_links = session.outgoing_links.iter().map(OutgoingLink::new);
        Self {
            connection: connection.name.clone(),
            channel_number: channel.number,
            handle_max: session.handle_max,
            next_incoming_id: session.next_incoming_id,
            incoming_window: session.incoming_window,
            next_outgoing_id: session.next_outgoing_id,
            remote_incoming_window: session.remote_incoming_window,
            remote_outgoing_window: session.remote_outgoing_window,
            outgoing_unsettled_deliveries: channel.gauges.messages_unacknowledged,
            incoming_links: incoming_links.collect(),
            outgoing_links: outgoing_links.collect(),
        }
    }
}

impl Row for Amqp10SessionRow {
    fn name(&self) -> &str {
        &self.connection
    }

    /// The row does not tell its owner, so only those who see all virtual hosts may see it.
    /// [`SessionList`] knows the owner.
    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }
}

/// A link on which the client sends.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IncomingLink {
    pub handle: u32,
    pub link_name: String,
    pub snd_settle_mode: SenderSettleMode,
    /// Null for the anonymous terminus.
    pub target_address: Option<String>,
    /// In bytes.
    pub max_message_size: Option<u64>,
    pub delivery_count: u32,
    pub credit: u32,
    /// The number of messages that have no outcome yet.
    pub unconfirmed_messages: u32,
}

/// Whether a sender settles all its deliveries, none, or some.
#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SenderSettleMode {
    Settled,
    Unsettled,
    #[default]
    Mixed,
}

impl IncomingLink {
    fn new(link: &LinkInfo) -> Self {
        let snd_settle_mode = match link.is_settled {
            Some(true) => SenderSettleMode::Settled,
            Some(false) => SenderSettleMode::Unsettled,
            None => SenderSettleMode::Mixed,
        };
        Self {
            handle: link.handle,
            link_name: link.name.clone(),
            snd_settle_mode,
            target_address: link.address.clone(),
            max_message_size: link.max_message_size,
            delivery_count: link.delivery_count,
            credit: link.credit,
            unconfirmed_messages: link.unconfirmed_count,
        }
    }
}

/// A link on which the client receives.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OutgoingLink {
    pub handle: u32,
    pub link_name: String,
    pub source_address: Option<String>,
    pub queue_name: String,
    /// Whether the node sends its deliveries settled.
    pub send_settled: bool,
    pub max_message_size: MessageSizeLimit,
    pub filter: Vec<LinkFilter>,
    pub delivery_count: u32,
    pub credit: u32,
    /// Whether the link is paused because it has exceeded its consumer timeout.
    pub consumer_timeout: bool,
}

/// The size limit of a link's messages: a number of bytes, or `unlimited`.
#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MessageSizeLimit {
    #[default]
    Unlimited,
    #[serde(untagged)]
    Bytes(u64),
}

impl OutgoingLink {
    fn new(link: &LinkInfo) -> Self {
        let max_message_size = link
            .max_message_size
            .map_or(MessageSizeLimit::Unlimited, MessageSizeLimit::Bytes);
        let filters = amqp10::Value::from_trusted(&link.filter)
            .map_entries()
            .take(FILTER_VALUES_MAX)
            .filter_map(|(name, filter)| LinkFilter::new(name, filter));
        Self {
            handle: link.handle,
            link_name: link.name.clone(),
            source_address: link.address.clone(),
            queue_name: link.queue.as_deref().unwrap_or_default().to_owned(),
            send_settled: link.is_settled == Some(true),
            max_message_size,
            filter: filters.collect(),
            delivery_count: link.delivery_count,
            credit: link.credit,
            consumer_timeout: link.has_timed_out,
        }
    }
}

/// One filter of a link's source.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LinkFilter {
    pub name: Option<String>,
    /// A symbol or a number.
    pub descriptor: Value,
    /// A map is shown as a list of objects with `key` and `value`, and a large value as `...`.
    pub value: Value,
}

impl LinkFilter {
    /// Returns `None` if `filter` is no valid described value.
    fn new(name: amqp10::Value<'_>, filter: amqp10::Value<'_>) -> Option<Self> {
        let amqp10::Value::Described(described) = filter else {
            return None;
        };
        let value = if filter.validate_and_count_elements().ok()? > FILTER_VALUES_MAX {
            "...".into()
        } else {
            show_filter_value(described.value())
        };
        Some(Self {
            name: name.as_str().map(str::to_owned),
            descriptor: show(described.descriptor()),
            value,
        })
    }
}

fn show_filter_value(value: amqp10::Value<'_>) -> Value {
    if !matches!(value, amqp10::Value::Map(_)) {
        return show(value);
    }

    let mut entries = Vec::new();
    for (key, value) in value.map_entries() {
        let mut entry = Map::new();
        entry.insert("key".to_owned(), show(key));
        entry.insert("value".to_owned(), show(value));
        entries.push(Value::Object(entry));
    }
    Value::Array(entries)
}

/// An AMQP 1.0 link on the command line.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListedLink {
    /// The connection's name.
    pub connection: String,
    pub channel_number: u16,
    pub handle: u32,
    pub link_name: String,
    pub direction: LinkDirection,
    /// The address at the node's end; empty for the anonymous terminus.
    pub address: String,
    pub delivery_count: u32,
    pub credit: u32,
}

/// On an incoming link the client sends, and on an outgoing link it receives.
#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LinkDirection {
    #[default]
    Incoming,
    Outgoing,
}

impl ListedLink {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "connection",
        "channel_number",
        "handle",
        "link_name",
        "direction",
        "address",
        "delivery_count",
        "credit",
    ];

    fn new(
        connection: &ConnectionInfo,
        channel: &ChannelInfo,
        link: &LinkInfo,
        direction: LinkDirection,
    ) -> Self {
        Self {
            connection: connection.name.clone(),
            channel_number: channel.number,
            handle: link.handle,
            link_name: link.name.clone(),
            direction,
            address: link.address.clone().unwrap_or_default(),
            delivery_count: link.delivery_count,
            credit: link.credit,
        }
    }
}

impl Row for ListedLink {
    fn name(&self) -> &str {
        &self.link_name
    }

    /// The row does not tell its owner, so only those who see all virtual hosts may see it.
    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }
}
