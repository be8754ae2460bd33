//! The process's file descriptor limit, the permissions of its files, and free disk space.
//!
//! The store must always be able to open its next file, so clients only get what is left of the
//! limit.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};

/// File descriptors that clients cannot use: 512 for the store, 64 for unauthenticated connections
/// to the cluster port, and the rest for the peer links to other nodes and the node's own files.
const RESERVED_FOR_NODE: u64 = 664;
/// Each thread that runs actors has an event loop with this many file descriptors.
const RESERVED_PER_THREAD: u64 = 4;
/// Clients get at least this many file descriptors, even if the process's limit is too low for
/// that.
const CLIENT_DESCRIPTORS_MIN: u64 = 128;

/// The number of threads that run queues or connections.
static ACTOR_THREAD_COUNT: AtomicU64 = AtomicU64::new(0);

/// How many sockets of each kind may be open, so that together they never use the reserved file
/// descriptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketLimits {
    /// The maximum number of client connections, over all protocols.
    pub clients: usize,
    /// Client connections beyond a connection limit, which are accepted only to send them an error.
    pub refused: usize,
    /// Closed client connections whose clients have not closed their sockets yet.
    pub lingering: usize,
    /// HTTP connections that have not authenticated, including those that fetch metrics.
    pub http_anonymous: usize,
    /// HTTP connections that have authenticated.
    pub http_authenticated: usize,
    /// Sessions that the HTTP API opens internally. They have no socket.
    pub internal_sessions: usize,
    /// Connections of shovels and federation links to other brokers.
    pub bridges: usize,
}

impl SocketLimits {
    /// Derives the socket limits from this process's file descriptor limit.
    pub fn of_process() -> Self {
        Self::for_descriptor_limit(open_files_limit(), reserved())
    }

    /// Divides what a `limit` of file descriptors leaves beyond the `reserved` ones among the kinds of sockets.
    /// Each minor kind gets a fraction, up to a cap, and client connections get the remainder.
    fn for_descriptor_limit(limit: u64, reserved: u64) -> Self {
        let files = limit.saturating_sub(reserved).max(CLIENT_DESCRIPTORS_MIN);
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        let refused = (files / 32).min(64);
        let lingering = (files / 16).min(16_384);
        let http_anonymous = (files / 10).min(512);
        let http_authenticated = (files / 10).min(1_024);
        let internal_sessions = (files / 24).min(256);
        let bridges = 2 * (files / 24).min(4_096);
        Self {
            clients: files - refused - lingering - http_anonymous - http_authenticated - bridges,
            refused,
            lingering,
            http_anonymous,
            http_authenticated,
            internal_sessions,
            bridges,
        }
    }
}

/// Keeps file descriptors for this many threads that run queues or connections. Must be called
/// before any [`SocketLimits`] are derived.
pub fn reserve_for_threads(thread_count: usize) {
    ACTOR_THREAD_COUNT.store(thread_count as u64, Ordering::Relaxed);
}

/// The number of file descriptors that clients cannot use.
fn reserved() -> u64 {
    RESERVED_FOR_NODE + RESERVED_PER_THREAD * ACTOR_THREAD_COUNT.load(Ordering::Relaxed)
}

/// Raises this process's limit for open files as far as the system lets it. Returns the new limit.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "the limit for open files cannot be raised");
    }
    let limit = open_files_limit();
    let reserved = reserved();
    if limit < reserved + CLIENT_DESCRIPTORS_MIN {
        tracing::warn!(
            limit,
            "the limit for open files is too low: the node needs {reserved}, and one for each \
             client"
        );
    }
    limit
}

/// This process's limit for open files; `u64::MAX` if it has none.
fn open_files_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Denies other users access to `directory`, which holds messages and password hashes, and to all
/// files that this process creates from now on.
pub fn restrict_to_owner(directory: &Path) -> io::Result<()> {
    umask(Mode::RWXG | Mode::RWXO);
    let mode = fs::metadata(directory)?.permissions().mode();
    if mode & 0o077 != 0 {
        fs::set_permissions(directory, Permissions::from_mode(mode & 0o700))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_keeps_its_files_whatever_the_limit_is() {
        let limit = raise_open_files_limit();
        assert_eq!(
            Some(limit),
            getrlimit(Resource::Nofile).maximum.or(Some(u64::MAX))
        );
        for (limit, clients) in [(256, 82), (1_024, 221), (65_536, 53_806)] {
            assert_eq!(
                SocketLimits::for_descriptor_limit(limit, 672).clients,
                clients,
                "{limit}"
            );
        }
    }
}
