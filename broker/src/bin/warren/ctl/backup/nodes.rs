//! The command-line tool's connection for a backup or a restore. It moves to another node when the
//! node in use fails. An *item* is one request on that connection.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};
use warren_api::call::Call;
use warren_api::{Cause, Failure};
use warren_cluster::transport::{AdminItem, AdminRows};
use warren_ctl::Invocation;
use warren_machines::backup::{RENEW_INTERVAL_MS, STALL_TIMEOUT_MS};
use warren_operations::backup::Greeting;

use super::super::{resolve_node_address, start_call};
use super::malformed_answer_failure;

/// The initial time limit for a node's answer. It is short enough that a frozen node does not let
/// the queues' backup snapshots expire.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(2 * RENEW_INTERVAL_MS);
/// The pause before the next node is tried, about as long as an election.
const FAILOVER_DELAY: Duration = Duration::from_millis(200);

/// A client that is connected to one node of a cluster, and fails over to the next node if that one
/// does not answer.
pub(super) struct FailoverClient<'a> {
    invocation: &'a Invocation,
    /// The call with which each connection begins.
    opening_call: &'a Call,
    /// The cluster's id; empty until the first node has answered.
    cluster_id: String,
    /// The addresses of all known nodes. The first is that of the node in use.
    addresses: VecDeque<String>,
    connection: Option<AdminRows>,
    /// The time limit for one attempt. It doubles after a timeout, for large messages on slow
    /// links, and shrinks with each answer.
    attempt_timeout: Duration,
}

impl<'a> FailoverClient<'a> {
    /// Connects to the node that the command names.
    pub(super) async fn open(
        invocation: &'a Invocation,
        opening_call: &'a Call,
    ) -> Result<Self, Failure> {
        let opened = async {
            let addresses = [resolve_node_address(invocation).await?].into();
            let mut nodes = Self {
                invocation,
                opening_call,
                cluster_id: String::new(),
                addresses,
                connection: None,
                attempt_timeout: ANSWER_TIMEOUT,
            };
            nodes.connection = Some(nodes.connect().await?);
            Ok(nodes)
        };
        timeout(invocation.timeout, opened)
            .await
            .map_err(|_| Failure::timed_out())?
    }

    /// Returns a second client for the same cluster, which opens its own connection when needed,
    /// and begins it with `opening_call`.
    pub(super) fn second_client(&self, opening_call: &'a Call) -> Self {
        Self {
            opening_call,
            cluster_id: self.cluster_id.clone(),
            addresses: self.addresses.clone(),
            connection: None,
            ..*self
        }
    }

    /// Connects to the node in use, checks that it belongs to the same cluster as the earlier ones,
    /// and learns the addresses of the other nodes from it.
    async fn connect(&mut self) -> Result<AdminRows, Failure> {
        let mut connection =
            start_call(self.invocation, &self.addresses[0], self.opening_call).await?;
        let AdminItem::Row(row) = receive_item(&mut connection).await? else {
            return Err(malformed_answer_failure());
        };
        let Greeting(cluster_id, mut others) =
            serde_json::from_str(&row).map_err(|_| malformed_answer_failure())?;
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

    /// Closes the connection, so that the next call goes to the next node.
    pub(super) fn switch_to_next_node(&mut self) {
        self.connection = None;
        self.addresses.rotate_left(1);
    }

    /// Sends the request `item`, to one node after the other, until a node answers or refuses it,
    /// or the time is up. Returns the answer, and the backup record that follows it.
    pub(super) async fn call<T: DeserializeOwned>(
        &mut self,
        item: Bytes,
    ) -> Result<(T, Bytes), Failure> {
        let started_at = Instant::now();
        let patience = Duration::from_millis(STALL_TIMEOUT_MS);
        // The reason that a node has given for being unavailable. It is reported in preference to a
        // later connection error, which tells the operator less.
        let mut node_reason = None;
        loop {
            let time_limit = self.attempt_timeout.min(self.invocation.timeout);
            let last_reason = match timeout(time_limit, self.call_current_node(item.clone())).await
            {
                Ok(Err(failure)) if failure.kind == Cause::Unavailable => {
                    node_reason = Some(failure.text.clone());
                    failure.text
                }
                Ok(Err(failure)) if failure.kind == Cause::Unreachable => {
                    format!("no node can be reached: {}", failure.text)
                }
                Ok(answer_or_refusal) => return answer_or_refusal,
                Err(_elapsed) => {
                    let doubled = self.attempt_timeout.saturating_mul(2);
                    self.attempt_timeout = doubled.min(self.invocation.timeout);
                    "no node completes the step in time: the cluster or the queue may lack a \
                     majority"
                        .to_owned()
                }
            };
            self.switch_to_next_node();

            let elapsed = started_at.elapsed();
            let is_unavailable_too_long = node_reason.is_some() && elapsed >= patience;
            if elapsed >= self.invocation.timeout || is_unavailable_too_long {
                let reason = node_reason.unwrap_or(last_reason);
                return Err(Failure::new(Cause::Temporary, reason));
            }
            sleep(FAILOVER_DELAY).await;
        }
    }

    /// Sends a request that may take long and should not run on two nodes at once. Unlike
    /// [`FailoverClient::call`], gives one node the command's whole timeout to answer.
    pub(super) async fn call_with_full_timeout<T: DeserializeOwned>(
        &mut self,
        item: Bytes,
    ) -> Result<(T, Bytes), Failure> {
        self.attempt_timeout = self.invocation.timeout;
        let answer = self.call(item).await;
        self.attempt_timeout = ANSWER_TIMEOUT;
        answer
    }

    /// Sends the last item, which tells the audit trail that the work is complete, and waits until
    /// the node ends the call. The work does not depend on that, so any failure is ignored. A node
    /// of release 0.1.0 refuses the item.
    pub(super) async fn finish(&mut self, item: Bytes) {
        let finishing = async {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.connect().await.ok()?,
            };
            connection.send_data(item).await;
            connection.next_item().await
        };
        let _ = timeout(ANSWER_TIMEOUT, finishing).await;
    }

    /// Sends the request `item` once, to the node in use. The answer is a line of JSON, followed by
    /// a backup record.
    ///
    /// If this fails or is cancelled, the connection is dropped, so that a late answer cannot be
    /// mistaken for the answer to a later request.
    async fn call_current_node<T: DeserializeOwned>(
        &mut self,
        item: Bytes,
    ) -> Result<(T, Bytes), Failure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            // On the tool's machine, a node's address may lead to something else, which refuses the
            // call. So any failure counts as an unreachable node.
            None => self
                .connect()
                .await
                .map_err(|failure| Failure::new(Cause::Unreachable, failure.text))?,
        };
        connection.send_data(item).await;
        let AdminItem::Data(data) = receive_item(&mut connection).await? else {
            return Err(malformed_answer_failure());
        };
        let end = data
            .iter()
            .position(|byte| *byte == b'\n')
            .ok_or_else(malformed_answer_failure)?;
        let answer =
            serde_json::from_slice(&data[..end]).map_err(|_| malformed_answer_failure())?;
        self.connection = Some(connection);
        self.attempt_timeout = ANSWER_TIMEOUT.max(self.attempt_timeout - self.attempt_timeout / 8);
        Ok((answer, data.slice(end + 1..)))
    }
}

async fn receive_item(connection: &mut AdminRows) -> Result<AdminItem, Failure> {
    let item = connection.next_item().await.ok_or_else(|| {
        Failure::new(Cause::Unreachable, "the node has ended the call".to_owned())
    })?;
    item.map_err(warren_broker::cluster_port::failure_from_admin_error)
}
