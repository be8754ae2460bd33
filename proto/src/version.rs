//! Format versions, which let two releases run in one cluster.
//!
//! One number covers all that nodes store and send, and what the entries of a log mean. A build
//! supports a range of versions, and a cluster uses one: until an operator raises that through the
//! metadata log, a newer build writes and sends only what the older one understands. Leaders stamp
//! each entry with it, so a replica never guesses: it stops at the first entry whose version it
//! does not support. `broker/changing.md` has the rules for a new version.

/// The oldest version that this build supports.
pub const OLDEST_SUPPORTED: u16 = 1;
/// The format version that adds message groups (messages with the same key), and de-duplication
/// within a time window.
pub const MESSAGE_GROUPS: u16 = 2;
/// The format version that adds limits for the rate of a queue's deliveries.
pub const RATE_LIMITS: u16 = 2;
/// The format version that adds the event exchange, and the connections that are tracked for it.
pub const EVENT_EXCHANGE: u16 = 2;
/// The format version that adds what the stream protocol needs: bundles of messages, names and
/// consumer groups in streams, advertised addresses, and several changes of the metadata in one.
pub const STREAM_PROTOCOL: u16 = 2;
/// From this version on, an operator can pause a queue's deliveries.
pub const QUEUE_PAUSE: u16 = 2;
/// From this version on, a queue that de-duplicates by key accepts a replayed message even if it
/// has another one with the same key.
pub const REPLAY_SKIPS_DEDUPLICATION: u16 = 2;
/// From this version on, a delivery that has passed a de-duplication carries a mark, by which its
/// retry is told from a repeat.
pub const DEDUPLICATION_MARKS: u16 = 2;
/// From this version on, a queue remembers the number of each message that was restored into it
/// from a backup, and not only the highest number.
pub const PER_MESSAGE_RESTORE_TRACKING: u16 = 2;
/// From this version on, a queue's log says how far its time lags behind the cluster time, on which
/// most nodes' clocks agree.
pub const CLOCK_LAG: u16 = 2;
/// From this version on, a shovel's checkpoint names two messages by which it recognizes a remote
/// stream.
pub const STREAM_LANDMARKS: u16 = 2;
/// From this version on, an operator can declare a queue for stored replicas whose declaration was
/// lost.
pub const ORPHANED_REPLICA_ADOPTION: u16 = 2;
/// From this version on, a queue with a delivery limit tells crashes from orderly closes, and
/// delivers the messages that have been through several crashes one at a time.
pub const POISON_SUSPECTS: u16 = 2;
/// A node that supports this version keeps the records of the audit trail that others send it.
pub const AUDIT_TRAIL: u16 = 2;
/// From this version on, an operator can select, move, discard and reschedule messages, and a queue
/// knows since when each of its unacknowledged messages is held.
pub const OPERATOR_COMMANDS: u16 = 2;
/// From this version on, a virtual host may have a policy for each of thousands of queues.
pub const MANY_POLICIES: u16 = 2;
/// From this version on, a queue's leader says which damage it knows of when it reports a loss, and
/// the numbers of a queue's messages before and after a loss can be told apart.
pub const KNOWN_DAMAGE: u16 = 2;
/// The newest version that this build supports. A new cluster begins with it.
pub const LATEST: u16 = MESSAGE_GROUPS;
/// For tests of rolling upgrades: a node that supports this version stands in for the next build.
/// It applies such entries like those of [`LATEST`].
pub const NEXT_FOR_UPGRADE_TESTS: u16 = LATEST + 1;
