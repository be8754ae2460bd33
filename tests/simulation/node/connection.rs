//! Stands in for a connection's actor: performs its session's effects, and writes its output.

use bytes::BytesMut;
use tokio::sync::oneshot;
use warren_cluster::GroupId;
use warren_machines::auth::DenialReason;
use warren_machines::metadata::Change;
use warren_proto::record::SessionEnd;
use warren_session::logins::LoginError;
use warren_session::session::DriveSession as _;

use super::{Completion, Effect, LimitUsage, Session};
use crate::mutation::Mutation;

impl Session {
    /// Whether the outcome of one of this session's metadata changes has arrived.
    pub(crate) fn has_answer(&mut self) -> bool {
        // Only peeks: an outcome that is taken off its channel has to be passed to the core at
        // once.
        let is_closed = |error| error == oneshot::error::TryRecvError::Closed;
        self.outcomes
            .iter_mut()
            .any(|(_, outcome)| !outcome.is_empty() || outcome.try_recv().is_err_and(is_closed))
    }

    pub(super) fn outcomes_to_core(&mut self) {
        let mut waiting = Vec::new();
        for (channel, mut outcome) in std::mem::take(&mut self.outcomes) {
            let result = match outcome.try_recv() {
                Ok(outcome) => Some(outcome),
                Err(oneshot::error::TryRecvError::Closed) => None,
                Err(oneshot::error::TryRecvError::Empty) => {
                    waiting.push((channel, outcome));
                    continue;
                }
            };
            match channel {
                Some(channel) => self.complete(Completion::ProposeChange(channel, result)),
                None => self.complete(Completion::DeleteExclusiveQueues),
            }
        }
        self.outcomes = waiting;
    }

    pub(super) fn complete(&mut self, completion: Completion) {
        self.core
            .with_session(|session| session.on_effect_completed(completion));
    }

    /// Takes the steps of the actor. Returns the queues that were found to be deleted.
    pub(super) fn end_turn(&mut self, out: &mut BytesMut) -> Vec<GroupId> {
        self.core.end_turn(&mut self.leaders);
        self.perform();
        self.write(out);
        self.core.flush(&mut self.leaders);
        self.perform();
        self.leaders.take_deleted_queues()
    }

    pub(super) fn perform(&mut self) {
        let client = self.metadata.clone();
        let directory = self.directory.clone();
        let mut effects = self.core.session_mut().take_effects();
        if let Some(backends) = &mut self.backends {
            effects = effects
                .into_iter()
                .filter_map(|effect| backends.take(effect))
                .collect();
        }
        for effect in effects {
            match effect {
                Effect::ProposeChange(channel, change) => self
                    .outcomes
                    .push((Some(channel), client.submit_with_receiver(*change))),
                Effect::AwaitMetadataPropagation(channel) => self
                    .outcomes
                    .push((Some(channel), client.request_routing_barrier())),
                // The simulation sets no connection limits, so report zero usage on other nodes.
                Effect::CountConnections(channel) => {
                    self.complete(Completion::CountConnections(channel, LimitUsage::default()))
                }
                // The password is right, so the node does not know the user yet.
                Effect::LogIn(_) => {
                    let error = LoginError::UserTable(DenialReason::Refused("not found".into()));
                    self.complete(Completion::LogIn(Err(error)));
                }
                Effect::RenewToken(..) | Effect::CheckPermission(_) => {
                    unreachable!("a local user has no other backend")
                }
                // No need to wait for the node's other connections to read their input: all run on
                // one thread and have done so.
                Effect::AwaitSocketReads(channel) => {
                    self.complete(Completion::AwaitSocketReads(channel))
                }
                Effect::SendDirectReply(reply) => directory.send_direct_reply(*reply),
                Effect::FindRemoteRequester(channel, token) => {
                    let vhost = self.core.describe().vhost;
                    directory.query_reply_consumer(
                        self.core.session().id(),
                        channel,
                        &vhost,
                        &token,
                    );
                }
                Effect::EndSession(groups, mut end) => {
                    if self.mutation == Some(Mutation::HidesCrash) {
                        end = SessionEnd::Unknown;
                    }
                    directory.end_session(groups, self.core.session().id(), end)
                }
                Effect::DeleteExclusiveQueues => {
                    let session = self.core.session().id();
                    self.outcomes.push((
                        None,
                        client.submit_with_receiver(Change::SessionEnded { session }),
                    ));
                }
            }
        }
    }

    /// Writes all pending output: the simulated socket is never full.
    pub(super) fn write(&mut self, out: &mut BytesMut) {
        loop {
            let written = {
                let mut slices = [std::io::IoSlice::new(&[]); 16];
                let count = self.core.session().output().fill_io_slices(&mut slices);
                for slice in &slices[..count] {
                    out.extend_from_slice(slice);
                }
                slices[..count]
                    .iter()
                    .map(|slice| slice.len())
                    .sum::<usize>()
            };
            if written == 0 {
                return;
            }
            self.core.session_mut().on_written(written);
        }
    }
}
