//! The tool's connection for a backup or a restore. It moves to another node when its own fails.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};
use warren_admin_api::{Cause, Failure, Request};
use warren_cluster::transport::{AdminItem, AdminRows};
use warren_ctl::Invocation;
use warren_machines::backup::{PATIENCE_MS, RENEW_MS};

use super::super::{connect, find_node};
use super::not_understood;

/// How long a node has for its first attempt at an answer. A frozen one must not let the backup
/// snapshots expire.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(2 * RENEW_MS);
/// The pause before the next node is tried, about as long as an election.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Nodes<'a> {
    invocation: &'a Invocation,
    request: &'a Request,
    /// Empty until a node has named it.
    cluster_id: String,
    /// The first is the one in use.
    addresses: VecDeque<String>,
    connection: Option<AdminRows>,
    /// The time for an attempt. It doubles when it passes, for large messages on slow links, and
    /// shrinks with each answer.
    limit: Duration,
}

impl<'a> Nodes<'a> {
    /// Connects to the node that the command names.
    pub(super) async fn open(
        invocation: &'a Invocation,
        request: &'a Request,
    ) -> Result<Self, Failure> {
        let opened = async {
            let addresses = [find_node(invocation).await?].into();
            let mut nodes = Self {
                invocation,
                request,
                cluster_id: String::new(),
                addresses,
                connection: None,
                limit: ANSWER_TIMEOUT,
            };
            nodes.connection = Some(nodes.connect().await?);
            Ok(nodes)
        };
        timeout(invocation.timeout, opened)
            .await
            .map_err(|_| Failure::timed_out())?
    }

    /// Another connection to the same cluster.
    pub(super) fn fork(&self) -> Self {
        Self {
            cluster_id: self.cluster_id.clone(),
            addresses: self.addresses.clone(),
            connection: None,
            ..*self
        }
    }

    async fn connect(&mut self) -> Result<AdminRows, Failure> {
        let mut connection = connect(self.invocation, &self.addresses[0], self.request).await?;
        let AdminItem::Row(row) = receive(&mut connection).await? else {
            return Err(not_understood());
        };
        let (cluster_id, mut others): (String, Vec<String>) =
            serde_json::from_str(&row).map_err(|_| not_understood())?;
        if !self.cluster_id.is_empty() && self.cluster_id != cluster_id {
            return Err(Failure::new(
                Cause::Unreachable,
                format!("{} belongs to another cluster", self.addresses[0]),
            ));
        }
        self.cluster_id = cluster_id;
        others.retain(|address| !self.addresses.contains(address));
        self.addresses.extend(others);
        Ok(connection)
    }

    pub(super) fn move_on(&mut self) {
        self.connection = None;
        self.addresses.rotate_left(1);
    }

    /// Sends an item until a node answers or refuses it. Returns the answer, and the record that
    /// follows it.
    pub(super) async fn call<T: DeserializeOwned>(
        &mut self,
        item: Bytes,
    ) -> Result<(T, Bytes), Failure> {
        let began = Instant::now();
        let patience = Duration::from_millis(PATIENCE_MS);
        // A node's own reason says more than that another one is down.
        let mut reason = None;
        loop {
            let failure = match timeout(
                self.limit.min(self.invocation.timeout),
                self.attempt(item.clone()),
            )
            .await
            {
                Ok(Err(Failure {
                    kind: Cause::Unavailable,
                    text,
                })) => reason.insert(text).clone(),
                Ok(Err(Failure {
                    kind: Cause::Unreachable,
                    text: why,
                })) => format!("no node can be reached: {why}"),
                Ok(ended) => return ended,
                Err(_) => {
                    self.limit = self.limit.saturating_mul(2).min(self.invocation.timeout);
                    "no node completes the step in time: the cluster or the queue may lack a majority".to_owned()
                }
            };
            self.move_on();
            if began.elapsed() >= self.invocation.timeout
                || reason.is_some() && began.elapsed() >= patience
            {
                return Err(Failure {
                    kind: Cause::Temporary,
                    text: reason.unwrap_or(failure),
                });
            }
            sleep(PAUSE).await;
        }
    }

    /// Like [`Nodes::call`], for an item that may take long and should not run on two nodes at
    /// once.
    pub(super) async fn call_slow<T: DeserializeOwned>(
        &mut self,
        item: Bytes,
    ) -> Result<(T, Bytes), Failure> {
        self.limit = self.invocation.timeout;
        let answer = self.call(item).await;
        self.limit = ANSWER_TIMEOUT;
        answer
    }

    /// If this fails or is cancelled, the connection is dropped, so that no answer is taken for
    /// that of a later item.
    async fn attempt<T: DeserializeOwned>(&mut self, item: Bytes) -> Result<(T, Bytes), Failure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            // From here, an address may lead to something else than the node, which then refuses
            // the call.
            None => self
                .connect()
                .await
                .map_err(|failure| Failure::new(Cause::Unreachable, failure.text))?,
        };
        connection.send_data(item).await;
        let AdminItem::Data(data) = receive(&mut connection).await? else {
            return Err(not_understood());
        };
        let end = data
            .iter()
            .position(|byte| *byte == b'\n')
            .ok_or_else(not_understood)?;
        let answer = serde_json::from_slice(&data[..end]).map_err(|_| not_understood())?;
        self.connection = Some(connection);
        self.limit = ANSWER_TIMEOUT.max(self.limit - self.limit / 8);
        Ok((answer, data.slice(end + 1..)))
    }
}

async fn receive(connection: &mut AdminRows) -> Result<AdminItem, Failure> {
    let item = connection.next_item().await.ok_or_else(|| {
        Failure::new(Cause::Unreachable, "the node has ended the call".to_owned())
    })?;
    item.map_err(warren_broker::cluster_port::failure)
}
