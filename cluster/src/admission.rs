//! Admission control for connections that have not authenticated yet, on any port.
//!
//! Anybody who can reach a port can open connections, so their number is limited. Refusing new ones
//! at the limit would let a stranger lock everybody out. Instead a new connection evicts the oldest
//! one from the address with the most connections.
//!
//! A connection is not evicted in its first second, so that a burst of honest clients waits in the
//! listener's backlog and none of them fails. That grace period is suspended during a flood, which
//! would otherwise keep the backlog full.
//!
//! In a wave of honest clients, logins can take longer than the grace period. So each login that
//! succeeds protects the connections that have waited about as long as it has. This does not apply
//! to an address that holds many slots and has had no successful login.
//!
//! Each unauthenticated connection takes one of a fixed number of *slots*. To *evict* a connection
//! is to close it, in order to free its slot. A *source* is an IPv4 address or an IPv6 /64 network.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

/// How long a new connection is safe from eviction.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// A flood of unauthenticated connections counts as over when none was evicted for this long.
const FLOOD_ENDS_AFTER: Duration = Duration::from_secs(3);
/// An address is suspected of flooding if it has had no successful login, and has more
/// unauthenticated connections than the limit for all addresses divided by this number.
const FLOOD_SUSPECT_SLOT_DIVISOR: usize = 64;
/// How often a waiting connection tries to evict another one.
const EVICTION_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The bits of an IPv6 address that name its /64 network.
const IPV6_NETWORK_MASK: u128 = u128::MAX << 64;

/// Limits the unauthenticated connections of one service. Clones share the limit.
#[derive(Clone, Debug)]
pub struct AdmissionControl {
    slot_count: usize,
    /// One permit for each slot. An evicted connection keeps its permit until its ticket is
    /// dropped, so the limit holds for open sockets.
    permits: Arc<Semaphore>,
    state: Arc<Mutex<PendingConnections>>,
}

/// The unauthenticated connections, and the recent logins and evictions that decide whether one of
/// them may be evicted.
#[derive(Debug, Default)]
struct PendingConnections {
    /// The number for the next connection. Numbers give the order of arrival.
    next_connection_number: u64,
    /// The unauthenticated connections, by source address. Each source has at least one.
    sources: BTreeMap<IpAddr, SourceConnections>,
    /// Protects connections from eviction while logins are slow. A connection is protected while
    /// its age is less than the time left until this instant. Each successful login moves the
    /// instant to at least the login's end plus twice its duration.
    login_protection_ends_at: Option<Instant>,
    eviction_streak: Option<EvictionStreak>,
}

/// The unauthenticated connections from one source address.
#[derive(Debug, Default)]
struct SourceConnections {
    /// The connections by their number, and thus in the order of arrival.
    connections: BTreeMap<u64, PendingConnection>,
    /// Whether a connection from this address has logged in since the address last had no
    /// unauthenticated connections.
    has_logged_in: bool,
}

/// A connection that was admitted and has not logged in yet.
#[derive(Debug)]
struct PendingConnection {
    admitted_at: Instant,
    evict_tx: oneshot::Sender<()>,
}

/// Evictions that followed each other within [`FLOOD_ENDS_AFTER`].
#[derive(Clone, Copy, Debug)]
struct EvictionStreak {
    count: usize,
    last_eviction_at: Instant,
}

/// The connection that is evicted next, unless something protects it.
struct EvictionCandidate {
    source: IpAddr,
    connection_number: u64,
    admitted_at: Instant,
    /// The number of unauthenticated connections from `source`.
    source_connection_count: usize,
    source_has_logged_in: bool,
}

/// Counts a connection as unauthenticated for as long as it exists. The connection's task drops the
/// ticket after the authentication, or with the socket.
#[derive(Debug)]
pub struct AdmissionTicket {
    admission: AdmissionControl,
    source: IpAddr,
    connection_number: u64,
    _permit: OwnedSemaphorePermit,
}

/// A future that completes with `Ok` if the connection must be closed, and with `Err` once it has
/// logged in or its [`AdmissionTicket`] is dropped.
pub type EvictionSignal = oneshot::Receiver<()>;

impl AdmissionControl {
    /// Creates an admission control that admits at most `slot_count` connections at a time.
    pub fn new(slot_count: usize) -> Self {
        Self {
            slot_count,
            permits: Arc::new(Semaphore::new(slot_count)),
            state: Arc::default(),
        }
    }

    /// Waits until there is room for a connection from `peer`, and evicts another one if necessary.
    pub async fn admit(&self, peer: IpAddr) -> (AdmissionTicket, EvictionSignal) {
        let permit = self.acquire_slot().await;

        let source = source_address_of(peer);
        let (evict_tx, eviction) = oneshot::channel();
        let connection = PendingConnection {
            admitted_at: Instant::now(),
            evict_tx,
        };
        let connection_number = self.state.lock().insert(source, connection);

        let ticket = AdmissionTicket {
            admission: self.clone(),
            source,
            connection_number,
            _permit: permit,
        };
        (ticket, eviction)
    }

    /// Waits for a free slot. While there is none, keeps trying to evict a connection.
    async fn acquire_slot(&self) -> OwnedSemaphorePermit {
        loop {
            if self.permits.available_permits() == 0 {
                self.state
                    .lock()
                    .try_evict_connection(self.slot_count, Instant::now());
            }
            let acquisition = Arc::clone(&self.permits).acquire_owned();
            if let Ok(permit) = timeout(EVICTION_RETRY_INTERVAL, acquisition).await {
                return permit.expect("the semaphore is never closed");
            }
        }
    }
}

/// Returns the address under which a peer is counted. For IPv6 that is its /64 network, because one
/// host can use all of it.
pub fn source_address_of(peer: IpAddr) -> IpAddr {
    match peer.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => {
            let network = address.to_bits() & IPV6_NETWORK_MASK;
            IpAddr::V6(Ipv6Addr::from_bits(network))
        }
    }
}

impl PendingConnections {
    /// Adds a connection from `source`, and returns its number.
    fn insert(&mut self, source: IpAddr, connection: PendingConnection) -> u64 {
        let number = self.next_connection_number;
        self.next_connection_number += 1;
        let connections = &mut self.sources.entry(source).or_default().connections;
        connections.insert(number, connection);
        number
    }

    /// Evicts the oldest connection of the address with the most connections, unless recent logins
    /// or its grace period protect it.
    fn try_evict_connection(&mut self, slot_count: usize, now: Instant) {
        let Some(candidate) = self.eviction_candidate() else {
            return;
        };
        if self.is_protected_by_logins(&candidate, slot_count, now) {
            return;
        }

        // As many evictions in a row as there are slots count as a flood.
        let recent_evictions = self.recent_eviction_count(now);
        let is_flood = recent_evictions >= slot_count;
        let is_in_grace_period = now < candidate.admitted_at + EVICTION_GRACE_PERIOD;
        if is_in_grace_period && !is_flood {
            return;
        }

        if recent_evictions == 0 {
            tracing::warn!(
                source = %candidate.source,
                count = candidate.source_connection_count,
                max = slot_count,
                "too many unauthenticated connections: the oldest are closed"
            );
        }
        self.eviction_streak = Some(EvictionStreak {
            count: recent_evictions + 1,
            last_eviction_at: now,
        });
        if let Some(connection) = self.remove(candidate.source, candidate.connection_number) {
            // Ignore a failed send: the evicted connection is then closing anyway.
            let _ = connection.evict_tx.send(());
        }
    }

    /// Finds the oldest connection among those of the addresses with the most connections.
    fn eviction_candidate(&self) -> Option<EvictionCandidate> {
        let oldest_of_each_source = self.sources.iter().filter_map(|(address, source)| {
            let (number, connection) = source.connections.first_key_value()?;
            Some(EvictionCandidate {
                source: *address,
                connection_number: *number,
                admitted_at: connection.admitted_at,
                source_connection_count: source.connections.len(),
                source_has_logged_in: source.has_logged_in,
            })
        });
        oldest_of_each_source.max_by_key(|candidate| {
            (
                candidate.source_connection_count,
                Reverse(candidate.connection_number),
            )
        })
    }

    /// Whether the connection `candidate` is safe from eviction, because recent successful logins
    /// have taken about as long as it has waited, and its address is not suspected of flooding.
    fn is_protected_by_logins(
        &self,
        candidate: &EvictionCandidate,
        slot_count: usize,
        now: Instant,
    ) -> bool {
        let Some(protection_ends) = self.login_protection_ends_at else {
            return false;
        };
        let holds_many_slots =
            candidate.source_connection_count > slot_count / FLOOD_SUSPECT_SLOT_DIVISOR;
        if holds_many_slots && !candidate.source_has_logged_in {
            return false;
        }

        let age = now.duration_since(candidate.admitted_at);
        age < protection_ends.duration_since(now)
    }

    /// Returns the number of evictions in the current streak, or 0 if that has ended.
    fn recent_eviction_count(&self, now: Instant) -> usize {
        match self.eviction_streak {
            Some(streak) if now < streak.last_eviction_at + FLOOD_ENDS_AFTER => streak.count,
            Some(_) | None => 0,
        }
    }

    /// Records that a connection has logged in, which protects others that wait about as long. Does
    /// nothing if the connection was evicted or has logged in before.
    fn record_login(&mut self, address: IpAddr, number: u64, now: Instant) {
        let Some(source) = self.sources.get_mut(&address) else {
            return;
        };
        let Some(connection) = source.connections.get(&number) else {
            return;
        };
        source.has_logged_in = true;

        let login_duration = now.duration_since(connection.admitted_at);
        let protection_ends = now + 2 * login_duration;
        self.login_protection_ends_at = self.login_protection_ends_at.max(Some(protection_ends));
    }

    /// Removes and returns a connection. Its source is forgotten with its last connection.
    fn remove(&mut self, source: IpAddr, number: u64) -> Option<PendingConnection> {
        let connections = &mut self.sources.get_mut(&source)?.connections;
        let connection = connections.remove(&number);
        if connections.is_empty() {
            self.sources.remove(&source);
        }
        connection
    }
}

impl AdmissionTicket {
    /// Records that the connection has logged in. From now on it is not evicted, although it keeps
    /// its slot. Further calls do nothing.
    pub fn on_logged_in(&self) {
        let mut state = self.admission.state.lock();
        state.record_login(self.source, self.connection_number, Instant::now());
        state.remove(self.source, self.connection_number);
    }
}

impl Drop for AdmissionTicket {
    fn drop(&mut self) {
        self.admission
            .state
            .lock()
            .remove(self.source, self.connection_number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    #[tokio::test]
    async fn a_flood_evicts_only_its_own_connections() {
        let admission = AdmissionControl::new(4);
        let (_ticket, mut honest) = admission.admit(host(1)).await;
        let mut flood = Vec::new();
        for _ in 0..1_000 {
            let (ticket, eviction) = admission.admit(host(2)).await;
            flood.push(tokio::spawn(async move {
                let _ = eviction.await;
                drop(ticket);
            }));
        }
        assert!(honest.try_recv().is_err());
        assert!(
            flood[..997]
                .iter()
                .all(tokio::task::JoinHandle::is_finished)
        );
    }

    #[tokio::test]
    async fn new_connections_are_only_evicted_during_a_flood() {
        let admission = AdmissionControl::new(4);
        let before = Instant::now();
        let mut connections = Vec::new();
        for _ in 0..4 {
            connections.push(admission.admit(host(1)).await);
        }
        let later = Instant::now() + EVICTION_GRACE_PERIOD;
        // Two evictions in a row count as a flood here.
        for (now, oldest, is_evicted) in [
            (before, 0, false),
            (later, 0, true),
            (before, 1, false),
            (later, 1, true),
            (before, 2, true),
        ] {
            admission.state.lock().try_evict_connection(2, now);
            assert_eq!(
                connections[oldest].1.try_recv().is_ok(),
                is_evicted,
                "{oldest}"
            );
        }
        drop(connections);
        assert!(admission.state.lock().sources.is_empty());
    }

    #[tokio::test]
    async fn a_client_that_has_logged_in_is_not_evicted_and_makes_the_next_one_wait() {
        let admission = AdmissionControl::new(1);
        let (ticket, mut eviction) = admission.admit(host(1)).await;
        ticket.on_logged_in();
        admission
            .state
            .lock()
            .try_evict_connection(1, Instant::now() + 100 * EVICTION_GRACE_PERIOD);
        assert!(eviction.try_recv().is_err());
        assert_eq!(admission.permits.available_permits(), 0);
        drop(ticket);
        assert_eq!(admission.permits.available_permits(), 1);
    }

    #[tokio::test]
    async fn slow_logins_protect_a_wave_but_not_a_flood_from_elsewhere() {
        const MAX: u8 = 128;
        // A load balancer, an address for each client, and one honest client beside a flood.
        for (last_host, is_protected) in [(0, true), (MAX, true), (1, false)] {
            let admission = AdmissionControl::new(MAX.into());
            let mut connections = Vec::new();
            for nth in 0..MAX {
                connections.push(admission.admit(host(nth.min(last_host))).await);
            }
            let start = Instant::now();
            admission
                .state
                .lock()
                .record_login(host(0), 0, start + 100 * EVICTION_GRACE_PERIOD);
            connections.remove(0);
            admission
                .state
                .lock()
                .try_evict_connection(MAX.into(), start + 110 * EVICTION_GRACE_PERIOD);
            assert_eq!(connections[0].1.try_recv().is_err(), is_protected);
            // No further login has succeeded.
            admission
                .state
                .lock()
                .try_evict_connection(MAX.into(), start + 200 * EVICTION_GRACE_PERIOD);
            assert!(connections[usize::from(!is_protected)].1.try_recv().is_ok());
        }
    }
}
