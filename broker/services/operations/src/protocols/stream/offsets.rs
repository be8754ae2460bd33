//! A stream's stored offsets and its producers' sequences, and the truncation of a stream.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Query, Row,
    Scope,
};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::{self, Queue};
use warren_machines::stream::{self, NamesPage};
use warren_proto::GroupId;
use warren_proto::queue::stream_request;

use super::{known_stream, no_leader, propose};
use crate::{Broker, protocols};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListStreamTracking>(broker);
    handlers.add::<DescribeStreamTracking>(broker);
    handlers.add::<ResetOffset>(broker);
    handlers.add::<TruncateStream>(broker);
    handlers.add_query::<ReadNames>(broker);
}

/// Lists a stream's stored offsets and its producers' sequences. Without either flag it lists both.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListStreamTracking {
    pub vhost: String,
    pub stream: String,
    /// Lists the stored offsets.
    #[serde(default)]
    pub offset: bool,
    /// Lists the sequences.
    #[serde(default)]
    pub writer: bool,
}

/// A stored offset, a producer's sequence, or the number of names that the stream has dropped.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TrackingRow {
    /// The virtual host of the request. It is not sent back.
    #[serde(skip)]
    pub vhost: String,
    #[serde(rename = "type")]
    pub kind: TrackingKind,
    /// The name of the reader or the producer. For dropped names it is `offset` or `writer`.
    pub name: String,
    pub tracking_value: u64,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TrackingKind {
    #[default]
    Offset,
    Writer,
    /// The stream has dropped names, because it had too many.
    Dropped,
}

impl Row for TrackingRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListStreamTracking {
    const NAME: &str = "list_stream_tracking";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<TrackingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let stream = known_stream(broker, &self.vhost, &self.stream)?;

        let mut rows = Vec::new();
        if self.offset || !self.writer {
            let offsets = fetch_names(broker, &stream, stream::Query::Offsets).await?;
            rows.extend(self.rows(offsets, TrackingKind::Offset, "offset"));
        }
        if self.writer || !self.offset {
            let sequences = fetch_names(broker, &stream, stream::Query::Sequences).await?;
            rows.extend(self.rows(sequences, TrackingKind::Writer, "writer"));
        }
        Ok(rows)
    }
}

impl ListStreamTracking {
    /// A row for each name. If the stream has dropped names, a last row says how many.
    fn rows(&self, all: NamesPage, kind: TrackingKind, kind_name: &str) -> Vec<TrackingRow> {
        let row = |kind, name, tracking_value| TrackingRow {
            vhost: self.vhost.clone(),
            kind,
            name,
            tracking_value,
        };

        let mut rows = Vec::new();
        for (name, value) in all.names {
            rows.push(row(kind, name, value));
        }
        if all.dropped > 0 {
            rows.push(row(
                TrackingKind::Dropped,
                kind_name.to_owned(),
                all.dropped,
            ));
        }
        rows
    }
}

/// Shows a stream's stored offsets and its producers' sequences. A user needs the permission to
/// read the stream.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeStreamTracking {
    pub vhost: String,
    /// The stream.
    pub queue: String,
    /// `offset`, `writer`, or `all`, which is the default.
    #[serde(rename = "type")]
    pub kind: Option<String>,
}

/// What a stream keeps for its named readers and producers.
#[derive(Default, Serialize, JsonSchema)]
pub struct StreamTracking {
    /// The stored offsets by their names.
    #[serde(skip_serializing_if = "Option::is_none")]
    offsets: Option<BTreeMap<String, u64>>,
    /// The highest publishing id of each producer.
    #[serde(skip_serializing_if = "Option::is_none")]
    writers: Option<BTreeMap<String, u64>>,
}

impl Document for StreamTracking {}

impl Operation for DescribeStreamTracking {
    const NAME: &str = "describe_stream_tracking";
    const ACCESS: Access = Access::Management;
    type Reply = StreamTracking;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<StreamTracking, Failure> {
        let permission = PermissionCheck::Queue(metadata::Access::Read, self.queue.as_str());
        broker
            .authority
            .check_permissions(caller, &self.vhost, &[permission])
            .await?;
        let stream = known_stream(broker, &self.vhost, &self.queue)?;

        let kind = self.kind.as_deref().unwrap_or("all");
        let mut tracking = StreamTracking::default();
        if matches!(kind, "all" | "offset") {
            let offsets = fetch_names(broker, &stream, stream::Query::Offsets).await?;
            tracking.offsets = Some(BTreeMap::from_iter(offsets.names));
        }
        if matches!(kind, "all" | "writer") {
            let sequences = fetch_names(broker, &stream, stream::Query::Sequences).await?;
            tracking.writers = Some(BTreeMap::from_iter(sequences.names));
        }
        Ok(tracking)
    }
}

/// Fetches all pages of a stream's stored offsets or sequences, and joins them. `page_after` builds
/// the question for the page after a name.
async fn fetch_names(
    broker: &Broker,
    stream: &Queue,
    page_after: fn(Option<String>) -> stream::Query,
) -> Result<NamesPage, Failure> {
    let mut all = NamesPage::default();
    loop {
        let last_name = all.names.last().map(|(name, _)| name.clone());
        let query = ReadNames {
            stream: stream.group,
            question: page_after(last_name),
        };
        let Some(page) = protocols::ask_all(broker, &query).await.pop() else {
            return Err(no_leader(stream));
        };

        if page.names.is_empty() {
            all.dropped = page.dropped;
            return Ok(all);
        }
        all.names.extend(page.names);
    }
}

/// Asks for a page of stored offsets or sequences. Only the node that leads the stream answers with
/// a row.
#[derive(Serialize, Deserialize)]
struct ReadNames {
    stream: GroupId,
    question: stream::Query,
}

impl Query for ReadNames {
    const NAME: &str = "stream_names";
    type Row = NamesPage;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<NamesPage> {
        let page = protocols::query_here(broker, self.stream, &self.question).await;
        Vec::from_iter(page)
    }
}

/// Sets a stored offset to 0.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResetOffset {
    pub vhost: String,
    /// The request fails without it.
    pub stream: Option<String>,
    /// The offset's name. The request fails without it.
    pub reference: Option<String>,
}

impl Operation for ResetOffset {
    const NAME: &str = "reset_offset";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("stream", self.stream.as_ref())
            .with_optional("reference", self.reference.as_ref());
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let Some(stream) = self.stream else {
            return Err(missing_field(Self::NAME, "stream"));
        };
        let Some(reference) = self.reference else {
            return Err(missing_field(Self::NAME, "reference"));
        };

        let command = stream_request::Kind::ResetOffset(reference.clone());
        let answer = propose(broker, &self.vhost, &stream, command).await?;
        if answer.value.is_none() {
            let text = format!("stream '{stream}' has no stored offset '{reference}'");
            return Err(Failure::new(Cause::NotFound, text));
        }
        Ok(())
    }
}

/// Drops a stream's oldest messages for good.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TruncateStream {
    pub vhost: String,
    pub stream: String,
    /// The offset of the first message that must stay. The request fails without it.
    pub before: Option<u64>,
}

/// The offsets that a truncated stream has left.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TruncatedStream {
    pub first_offset: u64,
    /// The offset that the next message will get.
    pub next_offset: u64,
    #[serde(skip)]
    messages_removed: u64,
}

impl Document for TruncatedStream {
    fn messages_removed(&self) -> Option<u64> {
        Some(self.messages_removed)
    }
}

impl Operation for TruncateStream {
    const NAME: &str = "truncate_stream";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = TruncatedStream;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("stream", &self.stream)
            .with_optional("before", self.before);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<TruncatedStream, Failure> {
        let Some(before) = self.before else {
            return Err(missing_field(Self::NAME, "before"));
        };

        // A truncation before offset 0 drops nothing, and tells where the stream begins.
        let truncate = stream_request::Kind::Truncate;
        let old = propose(broker, &self.vhost, &self.stream, truncate(0)).await?;
        let new = propose(broker, &self.vhost, &self.stream, truncate(before)).await?;
        Ok(TruncatedStream {
            first_offset: new.first,
            next_offset: new.next,
            messages_removed: new.first.saturating_sub(old.first),
        })
    }
}

/// The failure of a destructive request that lacks a field. The command line does not require
/// these options itself.
fn missing_field(operation: &str, field: &str) -> Failure {
    let text = format!("{operation}: the field '{field}' is missing");
    Failure::new(Cause::Usage, text)
}
