//! Mutation testing: bugs injected around the production code. The checkers must catch each one.

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use warren_cluster::NodeId;
use warren_cluster::disk_health::WriteLatencySample;
use warren_cluster::log::Write;
use warren_cluster::log::bodies::BodyRecordChange;
use warren_cluster::machine::Meta;
use warren_codec::amqp091::{Method, Value};
use warren_directory::directory::{Inbound, SessionEvent};
use warren_machines::base::AnyMachine;
use warren_machines::metadata::{self, GROUP_ID};
use warren_mqtt::codec::{Packet, Qos, ReasonCode};
use warren_proto::GroupId;
use warren_proto::queue::ClockLag;
use warren_proto::record::{
    BATCH_HEADER_LEN, Batch, BatchWriter, Command, Events, NumberRange, Outcome, RemovalReason,
    SessionEnd, SessionId, decode_batches, encode_system_batch,
};
use warren_proto::transport::{RepairMessage, repair_message};
use warren_replicas::queue::transient::TransientQueue;
use warren_replicas::replicas::exchange::BindingUpdate;
use warren_stream::client::BrokerFrame;
use warren_stream::codec::{self as stream, FrameWriter, key};

use crate::boxes::Letter;

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    /// The disk reports writes as durable without syncing them.
    NeverSyncs,
    /// A restarted replica does not know of its last term, nor whom it voted for.
    ForgetsVote,
    /// A restarted replica has lost the last entry of its log.
    ForgetsTail,
    /// Compaction removes one entry too many.
    RemovesTooMuch,
    /// A snapshot arrives without one of its live entries.
    DropsLiveEntry,
    /// A transferred snapshot lacks the sessions' de-duplication state.
    ForgetsSessions,
    /// A transferred snapshot lacks the sessions' unsettled messages.
    DropsHeld,
    /// A batch is reported to its session as applied as soon as it is sent.
    ConfirmsEarly,
    /// Vote rejections are turned into grants in transit.
    GrantsVotes,
    /// A follower's acknowledgement counts one entry that it does not hold.
    AcksEarly,
    /// A restarted node reuses its previous incarnation.
    ReusesIncarnation,
    /// A batch is sent again under another session's id.
    RenamesSessions,
    /// A peer link sometimes silently drops a queue's events for a session.
    LosesEvents,
    /// A node that lost its disk claims to still have the old one, so its replicas wake with a
    /// vote.
    HidesLoss,
    /// A message body is corrupted before one node writes it to disk.
    FlipsBits,
    /// Replicas from an earlier recovery epoch are not fenced off.
    DoesNotFence,
    /// A node that lost its disk bootstraps again with the original founders, ignoring its peers.
    FoundsAnew,
    /// A restarted node does not know its cluster until a leader has told it what is committed.
    ForgetsCluster,
    /// A corrupt replica state is read as if it had never been written.
    SkipsCorrupt,
    /// A replica is sometimes not told that its read is done.
    LosesReads,
    /// An error of the device is taken for damage.
    BlamesData,
    /// A replica that is asked for an entry says that it has no copy.
    DeniesCopies,
    /// A replica that is asked for all its entries sends none.
    ScansNothing,
    /// A leader's report of a loss does not say which damage the leader knows of.
    OmitsKnownDamage,
    /// A replica never admits that it has no copy of an entry, so the others wait for it.
    NeverGivesUp,
    /// A restarted replica does not know of the entries that it has kept for an absent member.
    ForgetsRetained,
    /// A replica without a vote understates its log, so that the others go on without it.
    HidesLongerLog,
    /// A bridge takes a publish for its confirm.
    AcksUnconfirmed,
    /// A bridge does not pass on that a message is redelivered.
    HidesRepeats,
    /// A bridge's consumer does not fence that of its earlier holder.
    KeepsOldHolder,
    /// A node takes a bridge although its holder can be reached.
    SkipsHandover,
    /// A shovel's new holder counts anew.
    ForgetsCheckpoint,
    /// A shovel's new holder does not know the first message of its stream.
    ForgetsFirstLandmark,
    /// A shovel's new holder does not know the message at which it goes on.
    ForgetsLatestLandmark,
    /// A bridge sends a refused message to all its queues again.
    RetriesAllQueues,
    /// A federated queue asks for twice what its consumers can take.
    OverstatesDemand,
    /// Exchanges ignore new bindings.
    IgnoresBind,
    /// Exchanges keep bindings that were removed.
    IgnoresUnbind,
    /// A transient queue drops its ready messages.
    PurgesTransient,
    /// A transient queue keeps the sessions of a node that has crashed, and their unsettled
    /// messages.
    KeepsDeadSessions,
    /// A node's queues go on ignoring a peer that was declared dead and is heard again.
    StaysDead,
    /// A node that finds out that it has forgotten keeps its votes.
    KeepsOldCopy,
    /// A node without room gives up its entries, whatever has become of the other replicas.
    TrustsAbsentCopies,
    /// Replicas keep their spare entries although the disk is short of space.
    NeverGivesWay,
    /// Dormant replicas are not woken to remove their spare entries.
    SparesDormant,
    /// A snapshot is staged whether or not the disk can hold it.
    StagesWithoutRoom,
    /// A replica that lacks room is never told that its peers have its entries.
    NeverConfirmsCopies,
    /// A replica that has lost its log counts for the majority that lets another one discard its
    /// own.
    ConfirmsLostLog,
    /// A replica discards its log without the mark of a lost log.
    DiscardsUnmarked,
    /// The copy of a store with a gap in its writes keeps the entries whose terms it cannot know.
    TrustsStoredTerms,
    /// A replica stores the start of a term only once.
    NeverRepeatsTerms,
    /// The copy of a store with a gap does not mark a queue's replica as salvaged, so its node
    /// takes a lost declaration for a deletion.
    HidesSalvage,
    /// A hole in a log is read as an empty entry.
    FillsHoles,
    /// The entries of messages that are gone stay on the disk.
    KeepsLog,
    /// A backup closes each snapshot as soon as it is open.
    ClosesEarly,
    /// A new leader goes on reading a backup snapshot one message too far.
    ResumesTooFar,
    /// A backup does not renew its leases while its output is full.
    NeverRenews,
    /// A restarted store does not know which entries hold its shared bodies.
    ForgetsHolders,
    /// A shared body is deleted with the first of its holders.
    FreesBodyEarly,
    /// A new or repaired entry relies on a shared body that is damaged.
    TrustsDamagedBody,
    /// The receiver of a snapshot takes every shared body for stored.
    AsksForNoBody,
    /// Sessions on other nodes than the leader's send no receipts for early deliveries.
    SendsNoReceipts,
    /// Sessions on other nodes than the leader's accept early deliveries from a leader that they
    /// have fenced off.
    IgnoresFence,
    /// Leased messages that a lost session may have got are not marked as redelivered.
    ForgetsLeased,
    /// Sessions on other nodes than the leader's do not say that they have sent a batch before.
    HidesResend,
    /// A leader counts itself as confirmed as soon as it has asked.
    ConfirmsItself,
    /// A node judges its disk only by the writes that have ended.
    IgnoresRunningWrite,
    /// A node says that its disk is quick, whatever it has measured.
    ClaimsQuickDisk,
    /// A queue's running replicas are not told that a disk is sick.
    FollowsSickLeader,
    /// A node whose disk hangs keeps the clients that it cannot serve.
    KeepsStuckClients,
    /// A node that lags makes the others wait at every barrier.
    NeverDefers,
    /// A node that has deferred a barrier does not make its clients wait.
    ServesOutdated,
    /// A node that was frozen or cut off confirms what it routes by its old bindings.
    KeepsLease,
    /// A node that passes a barrier does not say which leases it has granted.
    HidesGrants,
    /// A node answers at once for a binding that it has, while other nodes may lack it.
    AnswersExisting,
    /// A node does not forward a barrier between two nodes that do not reach each other.
    NeverForwards,
    /// The failure of a login backend counts as a grant.
    FailsOpen,
    /// A backend's refusal leaves an earlier grant in force.
    NeverRevokes,
    /// A session outlives its token by a moment.
    ExtendsTokens,
    /// A session is sometimes not told its backend's answer.
    LosesAnswers,
    /// One node acknowledges publishes with QoS 1 that it routes to nobody.
    RoutesNowhere,
    /// A QoS 2 message that a device sends again is taken for a new one.
    ForgetsPacketIds,
    /// A connection is not told that another one has taken its session over.
    IgnoresTakeover,
    /// A will is published without its delay.
    HurriesWills,
    /// One node ignores the retain flag.
    RetainsNothing,
    /// A message keeps its retain flag on its way to the subscribers that were there before it.
    KeepsRetainFlag,
    /// A store takes its filters for routed, although the metadata have not got them.
    DropsFilters,
    /// A store's repeats do not say that an earlier connection may have sent them.
    HidesResends,
    /// A consumer outlives the no of a review.
    KeepsConsumers,
    /// Some acknowledgements requeue their messages.
    RequeuesAcked,
    /// Some rejected messages are dropped as if they were acknowledged.
    AcksRejected,
    /// A rollback commits its transaction.
    CommitsRollback,
    /// A queue is deleted although it is not empty, or not unused.
    IgnoresConditions,
    /// A queue removes its dead letters before their targets have them.
    DropsDeadLetters,
    /// A queue that has ended does not wait for its dead letters.
    EndsWithDeadLetters,
    /// A queue ends the sessions of a node that only its own node takes for dead.
    TrustsOwnVerdict,
    /// A node without a majority keeps its clients.
    KeepsClients,
    /// The nodes do not tell the metadata their zones.
    HidesZones,
    /// A node starts the replicas of its stored metadata before it knows whether their queues still
    /// exist.
    JoinsEarly,
    /// The reconciler's moves are lost.
    NeverReconciles,
    /// The reconciler forgets what an operator has wished for a queue.
    ForgetsWish,
    /// The sweep is not told that a node has changed, so it wakes no queue for that.
    LosesWakeUp,
    /// The sweep sets no timer for the deadlines of dormant queues.
    MissesDeadline,
    /// Dormant replicas never find out that they are behind.
    NeverCompares,
    /// A leader does not tick for the acknowledgements that it has deferred.
    ForgetsDeferred,
    /// A leader proposes each acknowledgement at once.
    NeverDefersAcks,
    /// A leader's request to follow its clients has no effect.
    NeverFollows,
    /// A node takes its own clock for the agreed time until a majority has another.
    TrustsOwnClock,
    /// A queue's log says that its time does not lag, so that its next leader jumps to the agreed
    /// time.
    ForgetsLag,
    /// A node that starts learns nothing about a correction of the time from its peers or from its
    /// disk.
    MissesCorrection,
    /// A node that has followed a correction of the time does not see that a peer has not.
    OverlooksOldTime,
    /// A message group in strict order lets a second message go.
    ReleasesSuccessor,
    /// A queue forgets de-duplication keys before their time.
    ForgetsKeys,
    /// A queue takes messages for repeats that have another key.
    ConfusesKeys,
    /// A queue takes a worker's retry for a repeat, because the retry lacks its mark.
    SwallowsRetry,
    /// A fair queue does not tell its keys apart, and delivers in the order of arrival.
    TakesNoTurns,
    /// A queue delivers ten times as fast as its rate limit allows.
    ExceedsRate,
    /// A key gets deliveries ten times as fast as its rate limit allows.
    ExceedsKeyRate,
    /// A session does not tell its queues that its client has crashed.
    HidesCrash,
    /// A queue's running replicas get its new settings without its pause.
    IgnoresPause,
    /// A queue counts a message as moved before its target has taken it.
    DropsMoves,
    /// STOMP's COMMIT has its receipt before its messages are confirmed.
    AnswersCommitAtOnce,
    /// STOMP's ABORT performs its transaction.
    CommitsAbort,
    /// A stream does not know a producer by its name.
    ForgetsProducer,
    /// A node answers the oldest publish of a named producer with an error when that has timed out.
    FailsSingleIds,
    /// A group activates its next member before the last one has stepped down.
    SkipsStepDown,
    /// A stream's follower begins one message too far, and says that it has left out nothing.
    SkipsLocally,
}

pub(crate) const ALL: [Mutation; 127] = [
    Mutation::NeverSyncs,
    Mutation::ForgetsVote,
    Mutation::ForgetsTail,
    Mutation::RemovesTooMuch,
    Mutation::DropsLiveEntry,
    Mutation::ForgetsSessions,
    Mutation::DropsHeld,
    Mutation::ConfirmsEarly,
    Mutation::GrantsVotes,
    Mutation::AcksEarly,
    Mutation::ReusesIncarnation,
    Mutation::RenamesSessions,
    Mutation::LosesEvents,
    Mutation::HidesLoss,
    Mutation::FlipsBits,
    Mutation::DoesNotFence,
    Mutation::FoundsAnew,
    Mutation::ForgetsCluster,
    Mutation::SkipsCorrupt,
    Mutation::LosesReads,
    Mutation::BlamesData,
    Mutation::DeniesCopies,
    Mutation::ScansNothing,
    Mutation::OmitsKnownDamage,
    Mutation::NeverGivesUp,
    Mutation::ForgetsRetained,
    Mutation::HidesLongerLog,
    Mutation::AcksUnconfirmed,
    Mutation::HidesRepeats,
    Mutation::KeepsOldHolder,
    Mutation::SkipsHandover,
    Mutation::ForgetsCheckpoint,
    Mutation::ForgetsFirstLandmark,
    Mutation::ForgetsLatestLandmark,
    Mutation::RetriesAllQueues,
    Mutation::OverstatesDemand,
    Mutation::IgnoresBind,
    Mutation::IgnoresUnbind,
    Mutation::PurgesTransient,
    Mutation::KeepsDeadSessions,
    Mutation::StaysDead,
    Mutation::KeepsOldCopy,
    Mutation::TrustsAbsentCopies,
    Mutation::NeverGivesWay,
    Mutation::SparesDormant,
    Mutation::StagesWithoutRoom,
    Mutation::NeverConfirmsCopies,
    Mutation::ConfirmsLostLog,
    Mutation::DiscardsUnmarked,
    Mutation::TrustsStoredTerms,
    Mutation::NeverRepeatsTerms,
    Mutation::HidesSalvage,
    Mutation::FillsHoles,
    Mutation::KeepsLog,
    Mutation::ClosesEarly,
    Mutation::ResumesTooFar,
    Mutation::NeverRenews,
    Mutation::ForgetsHolders,
    Mutation::FreesBodyEarly,
    Mutation::TrustsDamagedBody,
    Mutation::AsksForNoBody,
    Mutation::SendsNoReceipts,
    Mutation::IgnoresFence,
    Mutation::ForgetsLeased,
    Mutation::HidesResend,
    Mutation::ConfirmsItself,
    Mutation::IgnoresRunningWrite,
    Mutation::ClaimsQuickDisk,
    Mutation::FollowsSickLeader,
    Mutation::KeepsStuckClients,
    Mutation::NeverDefers,
    Mutation::ServesOutdated,
    Mutation::KeepsLease,
    Mutation::HidesGrants,
    Mutation::AnswersExisting,
    Mutation::NeverForwards,
    Mutation::FailsOpen,
    Mutation::NeverRevokes,
    Mutation::ExtendsTokens,
    Mutation::LosesAnswers,
    Mutation::RoutesNowhere,
    Mutation::ForgetsPacketIds,
    Mutation::IgnoresTakeover,
    Mutation::HurriesWills,
    Mutation::RetainsNothing,
    Mutation::KeepsRetainFlag,
    Mutation::DropsFilters,
    Mutation::HidesResends,
    Mutation::KeepsConsumers,
    Mutation::RequeuesAcked,
    Mutation::AcksRejected,
    Mutation::CommitsRollback,
    Mutation::IgnoresConditions,
    Mutation::DropsDeadLetters,
    Mutation::EndsWithDeadLetters,
    Mutation::TrustsOwnVerdict,
    Mutation::KeepsClients,
    Mutation::HidesZones,
    Mutation::JoinsEarly,
    Mutation::NeverReconciles,
    Mutation::ForgetsWish,
    Mutation::LosesWakeUp,
    Mutation::MissesDeadline,
    Mutation::NeverCompares,
    Mutation::ForgetsDeferred,
    Mutation::NeverDefersAcks,
    Mutation::NeverFollows,
    Mutation::TrustsOwnClock,
    Mutation::ForgetsLag,
    Mutation::MissesCorrection,
    Mutation::OverlooksOldTime,
    Mutation::ReleasesSuccessor,
    Mutation::ForgetsKeys,
    Mutation::ConfusesKeys,
    Mutation::SwallowsRetry,
    Mutation::TakesNoTurns,
    Mutation::ExceedsRate,
    Mutation::ExceedsKeyRate,
    Mutation::HidesCrash,
    Mutation::IgnoresPause,
    Mutation::DropsMoves,
    Mutation::AnswersCommitAtOnce,
    Mutation::CommitsAbort,
    Mutation::ForgetsProducer,
    Mutation::FailsSingleIds,
    Mutation::SkipsStepDown,
    Mutation::SkipsLocally,
];

/// What [`Mutation::FailsSingleIds`] remembers of a connection of the stream protocol.
#[derive(Default)]
pub(crate) struct SingleFailures {
    highest_confirmed: Option<u64>,
}

impl SingleFailures {
    /// Replaces the end of a publisher, in the output of a turn, with an error for its oldest
    /// unconfirmed id.
    pub(crate) fn spoil(&mut self, output: &mut BytesMut) {
        let mut frames = output.clone();
        loop {
            let start = output.len() - frames.len();
            match (
                BrokerFrame::take_from_input(&mut frames).expect("the frames are valid"),
                self.highest_confirmed,
            ) {
                (None, _) => return,
                (Some(BrokerFrame::PublishOutcomes(_, outcomes)), highest) => {
                    self.highest_confirmed = outcomes.iter().map(|(id, _)| *id).max().max(highest);
                }
                (Some(BrokerFrame::MetadataUpdate(_)), Some(highest)) => {
                    output.truncate(start);
                    // A producer skips at most one id.
                    let ids = [highest + 1, highest + 2];
                    let code = stream::ResponseCode::StreamNotAvailable as u16;
                    FrameWriter::new(output, key::PUBLISH_ERROR, 1)
                        .put_u8(0)
                        .put_list(ids, |frame, id| frame.put_u64(id).put_u16(code));
                    return;
                }
                (Some(_), _) => {}
            }
        }
    }
}

/// A queue's declaration with another value of an argument that it has.
fn with_argument(method: &Method, name: &str, value: Value) -> Option<Method> {
    let mut method = method.clone();
    let Method::QueueDeclare { arguments, .. } = &mut method else {
        return None;
    };
    arguments
        .0
        .iter_mut()
        .find(|(known, _)| known.as_str() == name)?
        .1 = value;
    Some(method)
}

impl Mutation {
    /// Where the search for a seed that catches this mutation begins. For those that few seeds
    /// catch, it is a seed that has done so before, which saves time.
    pub(crate) fn first_seed(self) -> u64 {
        match self {
            Self::ForgetsVote => 46,
            Self::DropsLiveEntry => 199,
            Self::LosesEvents => 273,
            Self::HidesLoss => 349,
            Self::FoundsAnew => 294,
            Self::ForgetsCluster => 10,
            Self::HidesLongerLog => 699,
            Self::KeepsOldHolder => 17,
            Self::SkipsHandover => 6,
            Self::ForgetsCheckpoint => 8,
            Self::ForgetsFirstLandmark | Self::ForgetsLatestLandmark => {
                crate::world::bridges::streams::SEEDS.start
            }
            Self::RetriesAllQueues => 18,
            Self::OverstatesDemand => 12,
            Self::FillsHoles => 10,
            Self::NeverRenews => 226,
            Self::HidesResend => 184,
            Self::NeverForwards => 24,
            Self::IgnoresConditions => 18,
            Self::EndsWithDeadLetters => 38,
            Self::SkipsCorrupt => 1321,
            Self::DeniesCopies => 14,
            Self::ScansNothing => crate::world::lost_snapshots::SEEDS.start,
            Self::OmitsKnownDamage => crate::world::second_loss::SEEDS.start,
            Self::TrustsAbsentCopies => 67,
            Self::MissesDeadline => 34,
            Self::KeepsDeadSessions => 16,
            Self::KeepsOldCopy => 27,
            Self::TrustsDamagedBody => 33,
            Self::IgnoresFence => 970,
            Self::SendsNoReceipts => 19,
            Self::ClosesEarly => 29,
            Self::JoinsEarly => 22,
            Self::NeverGivesWay
            | Self::SparesDormant
            | Self::StagesWithoutRoom
            | Self::NeverConfirmsCopies
            | Self::ConfirmsLostLog
            | Self::DiscardsUnmarked => crate::world::space::SEEDS.start,
            Self::ClaimsQuickDisk => crate::world::sickness::SEEDS.start + 33,
            Self::IgnoresRunningWrite | Self::FollowsSickLeader | Self::KeepsStuckClients => {
                crate::world::sickness::SEEDS.start
            }
            Self::FailsOpen
            | Self::NeverRevokes
            | Self::ExtendsTokens
            | Self::LosesAnswers
            | Self::KeepsConsumers => crate::logins::FIRST_SEED,
            Self::RoutesNowhere
            | Self::ForgetsPacketIds
            | Self::IgnoresTakeover
            | Self::HurriesWills
            | Self::RetainsNothing
            | Self::DropsFilters
            | Self::HidesResends
            | Self::KeepsRetainFlag => crate::devices::FIRST_SEED,
            Self::AnswersCommitAtOnce => crate::client::stomp::FIRST_SEED + 8,
            Self::CommitsAbort => crate::client::stomp::FIRST_SEED,
            Self::TrustsOwnClock | Self::MissesCorrection => {
                crate::world::Scenario::FIRST_CLOCKS_SEED + 18
            }
            Self::OverlooksOldTime => crate::world::Scenario::FIRST_CLOCKS_SEED + 99,
            Self::ForgetsLag => crate::world::Scenario::FIRST_CLOCKS_SEED + 12,
            Self::TrustsStoredTerms => crate::world::gaps::SEEDS.start + 48,
            Self::NeverRepeatsTerms => crate::world::gaps::SEEDS.start + 5,
            Self::HidesSalvage => crate::world::lost_declaration::SEEDS.start,
            Self::TakesNoTurns => 24,
            Self::ExceedsRate => 37,
            Self::ExceedsKeyRate => 475,
            Self::HidesCrash => crate::world::crashing_workers::SEEDS.start,
            Self::IgnoresPause => crate::world::interventions::SEEDS.start,
            Self::DropsMoves => crate::world::interventions::SEEDS.start + 7,
            Self::FailsSingleIds => crate::client::stream::FIRST_SEED + 22,
            Self::ForgetsProducer | Self::SkipsStepDown | Self::SkipsLocally => {
                crate::client::stream::FIRST_SEED
            }
            _ => 1,
        }
    }

    /// Applies the mutations of what a node measures of its disk.
    pub(crate) fn spoil_sample(
        mutation: Option<Self>,
        sample: WriteLatencySample,
    ) -> WriteLatencySample {
        match mutation {
            Some(Self::IgnoresRunningWrite) => WriteLatencySample {
                running_write_age_ms: sample.running_write_age_ms.map(|_| 0),
                ..sample
            },
            Some(Self::ClaimsQuickDisk) => WriteLatencySample {
                slowest_write_ms: Some(0),
                running_write_age_ms: sample.running_write_age_ms.map(|_| 0),
                ..sample
            },
            _ => sample,
        }
    }

    /// Whether this mutation only affects the routing workload. Other mutations run without that
    /// workload.
    pub(crate) fn needs_routing(self) -> bool {
        matches!(
            self,
            Self::IgnoresBind
                | Self::IgnoresUnbind
                | Self::PurgesTransient
                | Self::KeepsDeadSessions
        )
    }

    /// Whether only the feature workload shows this mutation.
    pub(crate) fn needs_features(self) -> bool {
        matches!(
            self,
            Self::AcksRejected
                | Self::MissesDeadline
                | Self::CommitsRollback
                | Self::IgnoresConditions
                | Self::DropsDeadLetters
                | Self::EndsWithDeadLetters
                | Self::JoinsEarly
                | Self::ReleasesSuccessor
                | Self::ForgetsKeys
                | Self::ConfusesKeys
                | Self::SwallowsRetry
                | Self::TakesNoTurns
                | Self::ExceedsRate
                | Self::ExceedsKeyRate
        )
    }

    /// What a node makes of a client's method, if this mutation changes it.
    pub(crate) fn spoil_method(self, method: &Method) -> Option<Method> {
        Some(match (self, method) {
            (
                Self::RequeuesAcked,
                &Method::BasicAck {
                    delivery_tag: delivery_tag @ 7,
                    multiple,
                },
            ) => Method::BasicNack {
                delivery_tag,
                multiple,
                requeue: true,
            },
            (
                Self::AcksRejected,
                &Method::BasicReject {
                    delivery_tag: delivery_tag @ 7,
                    requeue: false,
                },
            ) => Method::BasicAck {
                delivery_tag,
                multiple: false,
            },
            (Self::CommitsRollback, Method::TxRollback {}) => Method::TxCommit {},
            (Self::IgnoresConditions, Method::QueueDelete { queue, .. }) => Method::QueueDelete {
                queue: queue.clone(),
                if_unused: false,
                if_empty: false,
                no_wait: false,
            },
            (Self::ReleasesSuccessor, _) => {
                with_argument(method, "x-message-group-concurrency", Value::I64(2))?
            }
            (Self::TakesNoTurns, Method::QueueDeclare { arguments, .. })
                if arguments.get("x-message-group-concurrency") == Some(&Value::I64(0)) =>
            {
                with_argument(method, "x-message-group-by", "header:missing".into())?
            }
            (Self::ExceedsRate, _) => with_argument(method, "x-delivery-rate", "1000/s".into())?,
            (Self::ExceedsKeyRate, _) => {
                with_argument(method, "x-message-group-rate", "400/s".into())?
            }
            (Self::ForgetsKeys, _) => with_argument(method, "x-cache-ttl", Value::I64(1))?,
            (Self::ConfusesKeys, _) => with_argument(
                method,
                "x-deduplication-header",
                crate::features::KEYS[0].into(),
            )?,
            _ => return None,
        })
    }

    /// Applies this mutation to a change of the metadata that a node submits.
    pub(crate) fn spoil_change(self, command: &mut Option<Bytes>, request: metadata::RequestId) {
        let json = command
            .as_ref()
            .and_then(|command| command.splitn(2, |byte| *byte == b' ').nth(1));
        let mut change = json
            .and_then(|json| serde_json::from_slice(json).ok())
            .unwrap_or(metadata::Change::NoOp);
        match (self, &mut change) {
            (
                Self::NeverReconciles | Self::NeverFollows,
                metadata::Change::PlaceQueue {
                    expected: Some(_), ..
                },
            ) => change = metadata::Change::NoOp,
            (
                Self::ForgetsWish,
                metadata::Change::PlaceQueue {
                    expected: Some(_),
                    wish,
                    ..
                },
            ) => *wish = Default::default(),
            (Self::DropsFilters, metadata::Change::ChangeFilters(filters))
                if filters.exchange.is_some() =>
            {
                filters.added.pop();
            }
            _ => return,
        }
        *command = Some(change.encode(request));
    }

    /// Whether [`Mutation::forged_command`] follows this message to a queue's replica.
    pub(crate) fn forges_after(self, message: &Inbound) -> bool {
        match self {
            Self::DropsDeadLetters | Self::EndsWithDeadLetters | Self::DropsMoves => {
                matches!(message, Inbound::DeadLetterEvent(..))
            }
            Self::ForgetsLag => matches!(message, Inbound::Batch { .. }),
            _ => false,
        }
    }

    /// The command with which this mutation removes a queue's dead letters, or its lag.
    pub(crate) fn forged_command(self, machine: &AnyMachine) -> Option<Bytes> {
        if self == Self::ForgetsLag {
            return Some(encode_system_batch(&Command::ClockLag(ClockLag {
                lag_ms: Some(0),
                follows_correction: false,
            })));
        }
        let drops = matches!(self, Self::DropsDeadLetters | Self::DropsMoves)
            || (self == Self::EndsWithDeadLetters && machine.stats().is_deleted);
        let all = || {
            encode_system_batch(&Command::RemoveDeadLetters(
                RemovalReason::DeadLettered,
                vec![NumberRange {
                    first: 1,
                    len: u32::MAX,
                }],
            ))
        };
        (drops && machine.base().has_dead_letters()).then(all)
    }

    /// Whether this mutation only affects bridges.
    pub(crate) fn needs_bridge(self) -> bool {
        matches!(
            self,
            Self::AcksUnconfirmed
                | Self::HidesRepeats
                | Self::KeepsOldHolder
                | Self::SkipsHandover
                | Self::ForgetsCheckpoint
                | Self::RetriesAllQueues
                | Self::OverstatesDemand
        )
    }

    /// Whether this mutation only affects early deliveries. Other mutations run without the workers
    /// that get many.
    pub(crate) fn needs_workers(self) -> bool {
        matches!(
            self,
            Self::SendsNoReceipts | Self::IgnoresFence | Self::ForgetsLeased | Self::HidesResend
        )
    }

    /// Applies this mutation to a queue's events for a session.
    pub(crate) fn spoil_events(self, events: &mut Events) {
        for delivery in &mut events.deliveries {
            match self {
                Self::SendsNoReceipts => delivery.is_early = false,
                Self::HidesResends
                    if delivery.consumer == warren_machines::base::PROTOCOL_DELIVERY_CONSUMER =>
                {
                    delivery.get_seq_or_previous_offset &= !4
                }
                Self::IgnoresFence if delivery.is_early => events.recovery_epoch = u64::MAX,
                // In these runs no client requeues, so a message without a failed delivery was
                // marked by a handover.
                Self::ForgetsLeased if delivery.failed_delivery_count == 0 => {
                    delivery.redelivered = false
                }
                _ => {}
            }
        }
    }

    /// Applies a mutation to what a session and a stream's follower on its node tell each other.
    pub(crate) fn spoil_local_read(mutation: Option<Self>, mut letter: Letter) -> Letter {
        match (mutation, &mut letter) {
            (Some(Self::SkipsLocally), Letter::Inbound(Inbound::Resync(request))) => {
                request
                    .local
                    .iter_mut()
                    .for_each(|asked| asked.offset = asked.offset.map(|offset| offset + 1));
            }
            // Only a follower gives no credit.
            (Some(Self::SkipsLocally), Letter::Session(SessionEvent::QueueEvents(events)))
                if events.credit_bytes == 0 =>
            {
                events
                    .deliveries
                    .iter_mut()
                    .for_each(|delivery| delivery.get_seq_or_previous_offset = 0);
            }
            _ => {}
        }
        letter
    }

    /// Applies this mutation to a device's packet for a node. Returns what the node makes of it.
    pub(crate) fn spoil_packet(self, mut packet: Packet, node: NodeId) -> Vec<Packet> {
        match (self, &mut packet) {
            (Self::RoutesNowhere, Packet::Publish(publish))
                if node == NodeId(1) && publish.qos == Qos::AtLeastOnce && !publish.retain =>
            {
                publish.topic = "nowhere".into();
            }
            (Self::ForgetsPacketIds, Packet::Publish(publish))
                if publish.dup && publish.qos == Qos::ExactlyOnce =>
            {
                return vec![
                    Packet::PubRel(publish.packet_id, ReasonCode::SUCCESS),
                    packet,
                ];
            }
            (Self::HurriesWills, Packet::Connect(connect)) => {
                connect
                    .will
                    .iter_mut()
                    .for_each(|will| will.properties.will_delay_s = None);
            }
            (Self::RetainsNothing, Packet::Publish(publish)) => publish.retain &= node != NodeId(1),
            (Self::KeepsRetainFlag, Packet::Subscribe { filters, .. }) => {
                for (_, options) in filters.iter_mut() {
                    options.retain_as_published = true;
                }
            }
            _ => {}
        }
        vec![packet]
    }

    /// Applies this mutation to a message between replicas. `None` unless it is an answer to a
    /// repair.
    pub(crate) fn spoil_answer(self, payload: &[u8]) -> Option<Bytes> {
        let mark = [u8::MAX; 4];
        let mut message = RepairMessage::decode(payload.strip_prefix(&mark)?).ok()?;
        let Some(repair_message::Kind::Answer(answer)) = &mut message.kind else {
            return None;
        };
        match self {
            Self::DeniesCopies => answer
                .absent
                .extend(answer.entries.drain(..).map(|entry| entry.index)),
            Self::ScansNothing if answer.scanned.is_some() => answer.entries.clear(),
            Self::ScansNothing => return None,
            Self::NeverGivesUp => answer.absent.clear(),
            Self::NeverConfirmsCopies => answer.log = None,
            Self::ConfirmsLostLog => answer.log.as_mut()?.is_whole = true,
            _ => {
                answer
                    .log
                    .as_mut()
                    .filter(|log| log.may_have_lost_log)?
                    .last_index = 0
            }
        }
        Some([&mark[..], &message.encode_to_vec()].concat().into())
    }

    /// Whether an exchange misses this change of its bindings.
    pub(crate) fn drops_update(self, update: &BindingUpdate) -> bool {
        matches!(
            (self, update),
            (Self::IgnoresBind, BindingUpdate::Bound(_))
                | (Self::IgnoresUnbind, BindingUpdate::Unbound(_))
        )
    }

    /// Passes a message to a transient queue on that incarnation of a node, and applies this
    /// mutation.
    pub(crate) fn spoil_transient(
        self,
        queue: &mut TransientQueue,
        message: Inbound,
        (node, incarnation): (NodeId, u64),
        wall_ms: u64,
    ) {
        match (self, &message) {
            (
                Self::KeepsDeadSessions,
                Inbound::IncarnationEnded { .. } | Inbound::PeerLinkReset(_),
            ) => return,
            (Self::PurgesTransient, Inbound::Batch { .. }) => {
                // Inject a purge from a made-up session. The queue ends that session at once, so
                // each purge needs a new session id.
                let mut batch = BatchWriter::new(
                    SessionId {
                        node,
                        incarnation,
                        id: wall_ms,
                    },
                    1,
                );
                batch.push(&Command::Purge);
                queue.handle(Inbound::batch(node, batch.finish()), wall_ms);
            }
            _ => {}
        }
        queue.handle(message, wall_ms);
    }

    /// Applies this mutation to a node's writes.
    pub(crate) fn spoil_writes(self, writes: &mut [Write]) {
        for write in writes {
            match (self, write) {
                (Self::RemovesTooMuch, Write::RemoveEntries { ranges, .. }) => {
                    for range in ranges {
                        range.end += 1;
                    }
                }
                (Self::ForgetsRetained, Write::ReplicaState { state, .. }) => {
                    (state.compacted_index, state.compacted_term) =
                        (state.snapshot_index, state.snapshot_term);
                }
                (Self::DiscardsUnmarked, Write::ReplicaState { state, .. })
                    if state.promised_index > 0 =>
                {
                    state.may_have_lost_log = false;
                }
                (Self::KeepsLog, Write::RemoveEntries { ranges, .. }) => ranges.clear(),
                (Self::FlipsBits, Write::Append { group, entries, .. }) if *group != GROUP_ID => {
                    for entry in entries.iter_mut().filter(|entry| entry.data.len() > 200) {
                        let mut data = BytesMut::from(&entry.data[..]);
                        let last = data.len() - 1;
                        data[last] ^= 1;
                        entry.data = data.freeze();
                    }
                }
                _ => {}
            }
        }
    }

    /// Whether this mutation only affects shared bodies. Other mutations run without them.
    pub(crate) fn needs_broadcasts(self) -> bool {
        matches!(
            self,
            Self::ForgetsHolders
                | Self::FreesBodyEarly
                | Self::TrustsDamagedBody
                | Self::AsksForNoBody
        )
    }

    /// Applies this mutation to a store's changes of shared bodies.
    pub(crate) fn spoil_bodies(self, changes: &mut Vec<BodyRecordChange>) {
        for change in std::mem::take(changes) {
            match (self, &change) {
                (Self::ForgetsHolders, BodyRecordChange::PutReference(..)) => {}
                (Self::FreesBodyEarly, &BodyRecordChange::DeleteReference(_, key)) => {
                    changes.extend([change, BodyRecordChange::DeleteBody(key)])
                }
                (Self::TrustsDamagedBody, BodyRecordChange::PutBody(key, ..))
                    if changes.ends_with(&[BodyRecordChange::DeleteBody(*key)]) =>
                {
                    changes.pop();
                }
                _ => changes.push(change),
            }
        }
    }

    /// Forges events that report this batch as applied as soon as it is sent, before it is
    /// committed.
    pub(crate) fn early(group: GroupId, batch: &Bytes) -> Option<(Batch<'_>, Events)> {
        let batch = decode_batches(batch).next()?.ok()?;
        let events = Events {
            group,
            last_applied_seq: batch.first_seq + u64::from(batch.command_count) - 1,
            ..Events::default()
        };
        Some((batch, events))
    }

    /// Copies a batch with a different session id.
    pub(crate) fn renamed(batch: &Bytes) -> Bytes {
        let mut renamed = BytesMut::with_capacity(batch.len());
        renamed.extend_from_slice(&batch[..BATCH_HEADER_LEN]);
        renamed.extend_from_slice(&batch[BATCH_HEADER_LEN..]);
        let mut id = &mut renamed[16..24];
        id.put_u64_le(1 << 40);
        renamed.freeze()
    }

    /// Applies this mutation to a queue's snapshot state.
    pub(crate) fn spoil_state(self, like: &AnyMachine, chunks: &[Bytes]) -> Option<Vec<Bytes>> {
        let mut machine = like.restore_as_same_kind(chunks).ok()?;
        let sessions: Vec<_> = machine.base().session_ids().collect();
        for session in sessions {
            let entry = match self {
                Self::ForgetsSessions => {
                    encode_system_batch(&Command::SessionDown(session, SessionEnd::Unknown))
                }
                Self::DropsHeld => {
                    let mut batch =
                        BatchWriter::new(session, machine.base().last_applied_seq(session) + 1);
                    let all = NumberRange {
                        first: 1,
                        len: u32::MAX,
                    };
                    batch.settle(Outcome::Ack, &[all]);
                    batch.finish()
                }
                _ => return None,
            };
            machine.apply(&Meta::default(), &entry, &mut Vec::new());
        }
        Some(machine.snapshot())
    }
}
