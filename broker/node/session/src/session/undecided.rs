//! Waiting for the user's backend, or for the node's lease on the metadata.
//!
//! ```text
//!  check ── Undecided ──▶ all input waits ── answers ──▶ the step is repeated ──▶ input goes on
//! ```
//!
//! A step changes nothing before its last check, so it can be repeated. The session repeats an
//! open, a request, a consume and a renewal itself. The protocol repeats a [`Session::publish`] or
//! a [`Session::check`], at [`Event::Decided`]. Nothing can overtake the step, not even a close.
//! Deliveries, confirms and heartbeats go on.
//!
//! A *step* is one action of the client. Its check is *undecided* while it waits for the backend or
//! the lease. A *backend* is a source of logins and permissions, such as an LDAP server. The node's
//! *lease* is the time for which it may route by its own copy of the metadata. The *catalog* is
//! this node's snapshot of the cluster's metadata.

use warren_cluster::GroupId;
use warren_directory::metadata::LAG_POLL_MS;
use warren_machines::auth::Denial;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{DeclareExchange, DeclareQueue, Destination, SuperStream};
use warren_model::types::Table;
use warren_proto::queue::Delete;

use super::consume::Consume;
use super::grants::Purpose;
use super::life::Ending;
use super::topology::Inspection;
use super::{Asking, Event, Operation, Phase, Reason, Refusal, Session, Step};

/// The error text for a request that is refused because this node's copy of the metadata may be
/// outdated, or the metadata group does not answer.
pub(super) const METADATA_UNAVAILABLE: &str = "the cluster's metadata are not available at present";

/// A request that waits for a permission or for other nodes, with the arguments of the method that
/// repeats it.
#[derive(Debug)]
pub(super) enum Retry {
    InspectExchange(String),
    DeclareExchange(DeclareExchange),
    DeleteExchange {
        name: String,
        if_unused: bool,
    },
    Bind {
        source: String,
        destination: Destination,
        key: String,
        arguments: Table,
        is_bound: bool,
    },
    InspectQueue(String, Inspection),
    DeclareQueue {
        declare: DeclareQueue,
        is_counted: bool,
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
        consume: Consume,
    },
}

impl Retry {
    /// Makes the request wait, to be repeated once its checks are decided.
    pub(super) fn wait(self) -> Step {
        Operation::Permission(Box::new(self)).wait()
    }
}

/// Turns the refusal [`Reason::Undecided`] into `Ok(None)`, so that `?` passes only real refusals
/// on.
#[inline]
pub fn decided<T>(result: Result<T, Refusal>) -> Result<Option<T>, Refusal> {
    match result {
        Err(refusal) if refusal.reason == Reason::Undecided => Ok(None),
        result => result.map(Some),
    }
}

/// Whether a check has no result yet, so that the request must wait and be repeated. A real refusal
/// is returned as the error.
pub(super) fn must_wait(check: Result<(), Refusal>) -> Result<bool, Refusal> {
    Ok(decided(check)?.is_none())
}

impl Session {
    /// Whether the session waits for the user's backend to check a permission or a new token.
    #[inline]
    pub(super) fn awaits_backend(&self) -> bool {
        self.permissions.grants.is_awaiting() || self.renewal.is_some()
    }

    /// Whether an action of the client waits for the user's backend, or for the node's lease on the
    /// metadata.
    #[inline]
    pub(super) fn is_undecided(&self) -> bool {
        self.awaits_backend() || self.io.awaits_lease
    }

    /// Whether an action that needs current metadata has to wait, because the node has lost its
    /// lease on them. Once the lease has been lost for the publish timeout, the action is refused
    /// instead.
    pub(super) fn must_await_lease(&self) -> bool {
        !self.io.has_lease && self.view.lease().lost_for_ms() < self.limits.publish_timeout_ms
    }

    /// In how many milliseconds a waiting session checks the metadata again. The interval grows
    /// with the time that the node's lease has been lost, because very many clients may be waiting.
    pub(super) fn metadata_poll_ms(&self) -> u64 {
        (self.view.lease().lost_for_ms() / 8).clamp(LAG_POLL_MS, 10 * LAG_POLL_MS)
    }

    /// Refuses unless this node's metadata have every change that any node has acknowledged to a
    /// client. The reason is [`Reason::Undecided`] while the node may still get its lease on the
    /// metadata back in time.
    pub(super) fn check_catalog_current(&mut self) -> Result<(), Refusal> {
        if self.must_await_lease() {
            self.io.awaits_lease = true;
        }
        if self.is_catalog_current() {
            return Ok(());
        }
        let reason = if self.io.awaits_lease {
            Reason::Undecided
        } else {
            Reason::InternalError
        };
        Err(Refusal::new(reason, METADATA_UNAVAILABLE))
    }

    /// Whether the session's snapshot of the metadata is known to have every change that any node
    /// has acknowledged to a client.
    #[inline]
    pub(super) fn is_catalog_current(&self) -> bool {
        self.io.has_lease && !self.io.has_given_up
    }

    /// Handles the backend's answer to a question about a permission. The answer may be cached for
    /// `ttl_ms`.
    pub(super) fn on_backend_answer(
        &mut self,
        asking: Asking,
        answer: Result<(), Denial>,
        ttl_ms: u64,
    ) {
        if self.ending != Ending::No {
            return;
        }
        if asking.purpose == Purpose::Review {
            self.on_review_answer(asking.question, answer);
            return;
        }
        let grants = &mut self.permissions.grants;
        grants.on_answer(&asking, answer, ttl_ms, self.now_ms, &mut self.effects);
        // No step waits for a refresh.
        if asking.purpose != Purpose::Refresh {
            self.repeat_undecided();
        }
    }

    /// Repeats what has had to wait for a check: opening the vhost, a token renewal, and the
    /// channels' requests. Then tells the protocol to repeat its own checks. Does nothing while the
    /// backend still owes an answer.
    pub(super) fn repeat_undecided(&mut self) {
        if self.permissions.grants.is_awaiting() {
            return;
        }
        if matches!(self.phase, Phase::Opening | Phase::Switching) {
            self.try_open(&self.vhost.clone());
            return;
        }
        self.continue_renewal();

        let waiting_channels: Vec<ChannelId> = self
            .operations
            .iter()
            .filter(|(_, operation)| matches!(operation, Operation::Permission(_)))
            .map(|(channel, _)| *channel)
            .collect();
        for channel in waiting_channels {
            self.resume(channel, |session, operation| match operation {
                Operation::Permission(retry) => session.repeat_request(channel, *retry),
                other => other.wait(),
            });
        }
        self.events.push_back(Event::Decided);
    }

    /// Runs a request that has had to wait once more, from its first check.
    pub(super) fn repeat_request(&mut self, channel: ChannelId, retry: Retry) -> Step {
        match retry {
            Retry::InspectExchange(name) => self.inspect_exchange(channel, &name),
            Retry::DeclareExchange(declare) => self.declare_named_exchange(channel, declare),
            Retry::DeleteExchange { name, if_unused } => {
                self.delete_exchange(channel, &name, if_unused)
            }
            Retry::Bind {
                source,
                destination,
                key,
                arguments,
                is_bound,
            } => self.bind(channel, &source, destination, &key, &arguments, is_bound),
            Retry::InspectQueue(name, inspection) => self.inspect_queue(channel, &name, inspection),
            Retry::DeclareQueue {
                declare,
                is_counted,
            } => self.declare_named_queue(channel, declare, is_counted),
            Retry::DeleteQueue(name, delete) => self.delete_queue(channel, &name, delete),
            Retry::DeclareSuperStream(new) => self.declare_super_stream(channel, new),
            Retry::DeleteSuperStream(name) => self.delete_super_stream(channel, &name),
            Retry::Purge(name) => self.purge(channel, &name),
            Retry::Get { queue, no_ack } => self.get(channel, &queue, no_ack),
            Retry::Consume {
                id,
                queue,
                group,
                tag,
                consume,
            } => self.attach(channel, id, &queue, group, &tag, consume),
        }
    }
}
