//! Suspends a client's action while a check waits for the user's backend, or for the node's read
//! lease on the metadata, and retries the action afterwards.
//!
//! ```text
//!  check is pending ──▶ all input waits ── answers ──▶ the action is retried ──▶ input goes on
//! ```
//!
//! An action changes nothing before its last check, so it can be retried. The session itself
//! retries the opening of a vhost, a request, a consume and a token renewal. The protocol retries a
//! [`Session::publish`] or a [`Session::check_permission`], at [`Event::RetryChecks`]. Nothing can
//! overtake the action, not even a close. Deliveries, confirms and heartbeats go on.
//!
//! An *action* is one thing that the client asks for. Its check is *pending* while it waits for the
//! backend or the lease. A *backend* is a source of logins and permissions, such as an LDAP server.
//! The node's *lease* is the time for which it may route by its own copy of the metadata. The
//! *catalog* is this node's snapshot of the cluster's metadata.

use warren_cluster::GroupId;
use warren_directory::metadata::LAG_POLL_INTERVAL_MS;
use warren_machines::auth::DenialReason;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{DeclareExchange, DeclareQueue, Destination, SuperStream};
use warren_model::types::Table;
use warren_proto::queue::Delete;

use super::consume::ConsumeOptions;
use super::lifecycle::ShutdownStage;
use super::permission_cache::CheckPurpose;
use super::topology::InspectionPurpose;
use super::{BackendCheck, Event, PendingOperation, Phase, Reason, Refusal, Session, StepResult};

/// The error text for a request that is refused because this node's copy of the metadata may be
/// outdated, or the metadata group does not answer.
pub(super) const METADATA_UNAVAILABLE_TEXT: &str =
    "the cluster's metadata are not available at present";

/// A request that waits for a permission or for other nodes, with the arguments of the method that
/// repeats it.
#[derive(Debug)]
pub(super) enum SuspendedRequest {
    InspectExchange(String),
    DeclareExchange(DeclareExchange),
    DeleteExchange {
        name: String,
        if_unused: bool,
    },
    SetBinding {
        source: String,
        destination: Destination,
        key: String,
        arguments: Table,
        should_exist: bool,
    },
    InspectQueue(String, InspectionPurpose),
    DeclareQueue {
        declare: DeclareQueue,
        wants_counts: bool,
    },
    DeleteQueue(String, Delete),
    DeclareSuperStream(SuperStream),
    DeleteSuperStream(String),
    Purge(String),
    Get {
        queue: String,
        no_ack: bool,
    },
    /// `group` is the id that the queue had when the protocol chose the consumer's settings.
    Consume {
        id: u32,
        queue: String,
        group: Option<GroupId>,
        tag: String,
        consume: ConsumeOptions,
    },
}

impl SuspendedRequest {
    /// Suspends the request, to be retried once its pending checks have finished.
    pub(super) fn into_pending(self) -> StepResult {
        PendingOperation::AwaitCheck(Box::new(self)).into_pending()
    }
}

/// Converts the result of a check: `Ok(Some(_))` if it has succeeded, `Ok(None)` if it is still
/// pending ([`Reason::AuthorizationPending`]), and `Err` if it is refused.
#[inline]
pub fn none_if_pending<T>(result: Result<T, Refusal>) -> Result<Option<T>, Refusal> {
    match result {
        Err(refusal) if refusal.reason == Reason::AuthorizationPending => Ok(None),
        result => result.map(Some),
    }
}

/// Whether a check has no result yet, so that the request must wait and be repeated. A real refusal
/// is returned as the error.
pub(super) fn is_check_pending(check: Result<(), Refusal>) -> Result<bool, Refusal> {
    Ok(none_if_pending(check)?.is_none())
}

impl Session {
    /// Whether the session waits for the user's backend to check a permission or a new token.
    #[inline]
    pub(super) fn awaits_backend(&self) -> bool {
        self.permissions.backend_cache.awaits_backend() || self.token_renewal.is_some()
    }

    /// Whether an action of the client waits for the user's backend, or for the node's lease on the
    /// metadata.
    #[inline]
    pub(super) fn has_pending_check(&self) -> bool {
        self.awaits_backend() || self.io.awaits_read_lease
    }

    /// Whether an action that needs current metadata has to wait, because the node has lost its
    /// lease on them. Once the lease has been lost for the publish timeout, the action is refused
    /// instead.
    pub(super) fn must_await_read_lease(&self) -> bool {
        !self.io.has_read_lease
            && self.metadata_view.read_lease().ms_since_loss() < self.limits.publish_timeout_ms
    }

    /// In how many milliseconds a waiting session checks the metadata again. The interval grows
    /// with the time that the node's lease has been lost, because very many clients may be waiting.
    pub(super) fn metadata_poll_interval_ms(&self) -> u64 {
        (self.metadata_view.read_lease().ms_since_loss() / 8)
            .clamp(LAG_POLL_INTERVAL_MS, 10 * LAG_POLL_INTERVAL_MS)
    }

    /// Refuses unless this node's metadata have every change that any node has acknowledged to a
    /// client. The reason is [`Reason::AuthorizationPending`] while the node may still get its
    /// lease on the metadata back in time.
    pub(super) fn check_catalog_current(&mut self) -> Result<(), Refusal> {
        if self.must_await_read_lease() {
            self.io.awaits_read_lease = true;
        }
        if self.is_catalog_current() {
            return Ok(());
        }
        let reason = if self.io.awaits_read_lease {
            Reason::AuthorizationPending
        } else {
            Reason::InternalError
        };
        Err(Refusal::new(reason, METADATA_UNAVAILABLE_TEXT))
    }

    /// Whether the session's snapshot of the metadata is known to have every change that any node
    /// has acknowledged to a client.
    #[inline]
    pub(super) fn is_catalog_current(&self) -> bool {
        self.io.has_read_lease && !self.io.has_metadata_wait_expired
    }

    /// Handles the backend's answer to a permission check. The answer may be cached for `ttl_ms`.
    pub(super) fn on_backend_answer(
        &mut self,
        asking: BackendCheck,
        answer: Result<(), DenialReason>,
        ttl_ms: u64,
    ) {
        if self.shutdown_stage != ShutdownStage::NotStarted {
            return;
        }
        if asking.purpose == CheckPurpose::Review {
            self.on_review_answer(asking.permission, answer);
            return;
        }
        let grants = &mut self.permissions.backend_cache;
        grants.on_answer(&asking, answer, ttl_ms, self.now_ms, &mut self.effects);
        // No action of the client waits for a refresh.
        if asking.purpose != CheckPurpose::Refresh {
            self.retry_suspended_actions();
        }
    }

    /// Repeats what has had to wait for a check: opening the vhost, a token renewal, and the
    /// channels' requests. Then tells the protocol to repeat its own checks. Does nothing while the
    /// backend still owes an answer.
    pub(super) fn retry_suspended_actions(&mut self) {
        if self.permissions.backend_cache.awaits_backend() {
            return;
        }
        if matches!(self.phase, Phase::Opening | Phase::AwaitingMigrationSwitch) {
            self.try_open_vhost(&self.vhost.clone());
            return;
        }
        self.continue_renewal();

        let waiting_channels: Vec<ChannelId> = self
            .pending_operations
            .iter()
            .filter(|(_, operation)| matches!(operation, PendingOperation::AwaitCheck(_)))
            .map(|(channel, _)| *channel)
            .collect();
        for channel in waiting_channels {
            self.resume_operation(channel, |session, operation| match operation {
                PendingOperation::AwaitCheck(retry) => session.retry_request(channel, *retry),
                other => other.into_pending(),
            });
        }
        self.pending_events.push_back(Event::RetryChecks);
    }

    /// Runs a suspended request again, starting with its first check.
    pub(super) fn retry_request(
        &mut self,
        channel: ChannelId,
        retry: SuspendedRequest,
    ) -> StepResult {
        match retry {
            SuspendedRequest::InspectExchange(name) => self.inspect_exchange(channel, &name),
            SuspendedRequest::DeclareExchange(declare) => {
                self.declare_validated_exchange(channel, declare)
            }
            SuspendedRequest::DeleteExchange { name, if_unused } => {
                self.delete_exchange(channel, &name, if_unused)
            }
            SuspendedRequest::SetBinding {
                source,
                destination,
                key,
                arguments,
                should_exist,
            } => self.set_binding(
                channel,
                &source,
                destination,
                &key,
                &arguments,
                should_exist,
            ),
            SuspendedRequest::InspectQueue(name, inspection) => {
                self.inspect_queue(channel, &name, inspection)
            }
            SuspendedRequest::DeclareQueue {
                declare,
                wants_counts,
            } => self.declare_validated_queue(channel, declare, wants_counts),
            SuspendedRequest::DeleteQueue(name, delete) => {
                self.delete_queue(channel, &name, delete)
            }
            SuspendedRequest::DeclareSuperStream(new) => self.declare_super_stream(channel, new),
            SuspendedRequest::DeleteSuperStream(name) => self.delete_super_stream(channel, &name),
            SuspendedRequest::Purge(name) => self.purge_queue(channel, &name),
            SuspendedRequest::Get { queue, no_ack } => self.get_message(channel, &queue, no_ack),
            SuspendedRequest::Consume {
                id,
                queue,
                group,
                tag,
                consume,
            } => self.attach_consumer(channel, id, &queue, group, &tag, consume),
        }
    }
}
