//! Format versions, which let two releases run in one cluster.
//!
//! One number covers all that nodes store and send, and what the entries of a log mean. A build
//! supports a range of versions, and a cluster uses one: until an operator raises that through the
//! metadata log, a newer build writes and sends only what the older one understands. Leaders stamp
//! each entry with it, so a replica never guesses: it stops at the first entry whose version it
//! does not support. `broker/changing.md` has the rules for a new version.

/// The oldest version that this build supports.
pub const FIRST: u16 = 1;
/// The format version that adds message groups (messages with the same key), and de-duplication
/// within a time window.
pub const MESSAGE_GROUPS: u16 = 2;
/// The format version that adds the event exchange, and the connections that are tracked for it.
pub const EVENTS: u16 = 2;
/// The format version that adds what the stream protocol needs: bundles of messages, names and
/// consumer groups in streams, advertised addresses, and several changes of the metadata in one.
pub const STREAM_PROTOCOL: u16 = 2;
/// From this version on, a queue that de-duplicates by key accepts a replayed message even if it
/// has another one with the same key.
pub const REPLAYED_DUPLICATES: u16 = 2;
/// From this version on, a queue remembers each message that a restore has stored in it, and not
/// only the highest number.
pub const EXACT_RESTORES: u16 = 2;
/// From this version on, a queue's log says how far its time lags behind the time that the nodes
/// agree on.
pub const CLOCK_LAG: u16 = 2;
/// From this version on, a shovel's checkpoint names two messages by which it recognizes a remote
/// stream.
pub const STREAM_LANDMARKS: u16 = 2;
/// From this version on, an operator can declare a queue for stored replicas whose declaration was
/// lost.
pub const ADOPTION: u16 = 2;
/// The newest version that this build supports. A new cluster begins with it.
pub const LATEST: u16 = MESSAGE_GROUPS;
/// For tests of rolling upgrades: a node that supports this version stands in for the next build.
/// It applies such entries like those of [`LATEST`].
pub const NEXT: u16 = LATEST + 1;
