//! Entry versions, which let nodes of different builds run in one cluster.
//!
//! An entry's version determines how it is applied, so a replica of an older build never guesses: it stops at the first
//! entry whose version it does not support. Leaders stamp entries with the version that the cluster has agreed on. That
//! version is raised through the metadata log once every node supports the next one.

/// The entry version of the first release. All later builds support it.
pub const FIRST: u16 = 1;
/// The newest entry version that this build supports.
pub const LATEST: u16 = 1;
/// For tests of rolling upgrades: a node that supports this version stands in for the next build. It applies such
/// entries like those of [`LATEST`].
pub const NEXT: u16 = LATEST + 1;
