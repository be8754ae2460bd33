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
//! In a wave of honest clients, logins can take longer than that. So each login that succeeds
//! protects the connections that have waited about as long as it has, except those of an address
//! that holds many slots and has no login to show.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

/// How long a new connection is safe from eviction.
const GRACE: Duration = Duration::from_secs(1);
/// A flood is over when no connection was evicted for this long.
const FLOOD_ENDS_AFTER: Duration = Duration::from_secs(3);
/// An address with more than this part of the slots, and without a login, is taken for the source
/// of a flood.
const MODEST_SHARE: usize = 64;
/// How often a waiting connection tries to evict another one.
const RETRY: Duration = Duration::from_millis(20);

/// The unauthenticated connections of one service. Clones share them.
#[derive(Clone, Debug)]
pub struct Admission {
    max: usize,
    /// An evicted connection keeps its permit until its ticket is dropped, so the limit holds for
    /// open sockets.
    permits: Arc<Semaphore>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    next_number: u64,
    /// The unauthenticated connections, by source address. None has no connection.
    sources: BTreeMap<IpAddr, Source>,
    /// The latest time of a login plus twice its duration. A connection is safe while it is younger
    /// than the time left.
    patience_ends: Option<Instant>,
    /// The number of evictions in a row, and the time of the last one.
    evictions: Option<(usize, Instant)>,
}

#[derive(Debug, Default)]
struct Source {
    /// In the order of arrival.
    connections: BTreeMap<u64, Admitted>,
    has_logged_in: bool,
}

#[derive(Debug)]
struct Admitted {
    since: Instant,
    evict_tx: oneshot::Sender<()>,
}

/// Counts a connection as unauthenticated. Its owner drops it after the authentication, or with the
/// socket.
#[derive(Debug)]
pub struct Ticket {
    admission: Admission,
    source: IpAddr,
    number: u64,
    _permit: OwnedSemaphorePermit,
}

/// Completes with `Ok` if the connection must be closed, and with `Err` once its [`Ticket`] is
/// dropped.
pub type Eviction = oneshot::Receiver<()>;

impl Admission {
    /// Admits at most `max` connections at a time.
    pub fn new(max: usize) -> Self {
        Self {
            max,
            permits: Arc::new(Semaphore::new(max)),
            state: Arc::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until there is room for a connection from `peer`, and evicts another one if necessary.
    pub async fn admit(&self, peer: IpAddr) -> (Ticket, Eviction) {
        let permit = loop {
            if self.permits.available_permits() == 0 {
                self.state().evict(self.max, Instant::now());
            }
            if let Ok(permit) = timeout(RETRY, Arc::clone(&self.permits).acquire_owned()).await {
                break permit.expect("the semaphore is never closed");
            }
        };
        let source = source_of(peer);
        let since = Instant::now();
        let (evict_tx, eviction) = oneshot::channel();
        let mut state = self.state();
        let number = state.next_number;
        state.next_number += 1;
        let of_source = state.sources.entry(source).or_default();
        of_source
            .connections
            .insert(number, Admitted { since, evict_tx });
        let ticket = Ticket {
            admission: self.clone(),
            source,
            number,
            _permit: permit,
        };
        (ticket, eviction)
    }
}

/// The address under which a peer is counted: for IPv6 its /64 network, because one host can use
/// all of it.
pub fn source_of(peer: IpAddr) -> IpAddr {
    match peer.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        peer @ IpAddr::V4(_) => peer,
    }
}

impl State {
    /// Evicts one connection, if possible. `max` evictions in a row count as a flood.
    fn evict(&mut self, max: usize, now: Instant) {
        let oldest = self.sources.iter().filter_map(
            |(
                source,
                Source {
                    connections,
                    has_logged_in,
                },
            )| {
                let (number, admitted) = connections.first_key_value()?;
                Some((
                    connections.len(),
                    Reverse(*number),
                    *source,
                    admitted.since,
                    *has_logged_in,
                ))
            },
        );
        let Some((count, Reverse(number), source, since, has_logged_in)) = oldest.max() else {
            return;
        };
        let is_in_time = self
            .patience_ends
            .is_some_and(|end| now.duration_since(since) < end.duration_since(now));
        if is_in_time && (has_logged_in || count <= max / MODEST_SHARE) {
            return;
        }
        let recent = self
            .evictions
            .filter(|(_, last)| now < *last + FLOOD_ENDS_AFTER);
        let evictions = recent.map_or(0, |(evictions, _)| evictions);
        if evictions < max && now < since + GRACE {
            return;
        }
        if evictions == 0 {
            tracing::warn!(%source, count, max, "too many unauthenticated connections: the oldest are closed");
        }
        self.evictions = Some((evictions + 1, now));
        if let Some(evicted) = self.remove(source, number) {
            // Ignore a failed send: the evicted connection is then closing anyway.
            let _ = evicted.evict_tx.send(());
        }
    }

    fn note_login(&mut self, source: IpAddr, number: u64, now: Instant) {
        if let Some(source) = self.sources.get_mut(&source)
            && let Some(admitted) = source.connections.get(&number)
        {
            source.has_logged_in = true;
            self.patience_ends = self
                .patience_ends
                .max(Some(now + 2 * now.duration_since(admitted.since)));
        }
    }

    fn remove(&mut self, source: IpAddr, number: u64) -> Option<Admitted> {
        let connections = &mut self.sources.get_mut(&source)?.connections;
        let removed = connections.remove(&number);
        if connections.is_empty() {
            self.sources.remove(&source);
        }
        removed
    }
}

impl Ticket {
    /// From now on the connection is not evicted, although it keeps its slot. Further calls do
    /// nothing.
    pub fn on_logged_in(&self) {
        let mut state = self.admission.state();
        state.note_login(self.source, self.number, Instant::now());
        state.remove(self.source, self.number);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.admission.state().remove(self.source, self.number);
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
        let admission = Admission::new(4);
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
        let admission = Admission::new(4);
        let before = Instant::now();
        let mut connections = Vec::new();
        for _ in 0..4 {
            connections.push(admission.admit(host(1)).await);
        }
        let later = Instant::now() + GRACE;
        // Two evictions in a row count as a flood here.
        for (now, oldest, is_evicted) in [
            (before, 0, false),
            (later, 0, true),
            (before, 1, false),
            (later, 1, true),
            (before, 2, true),
        ] {
            admission.state().evict(2, now);
            assert_eq!(
                connections[oldest].1.try_recv().is_ok(),
                is_evicted,
                "{oldest}"
            );
        }
        drop(connections);
        assert!(admission.state().sources.is_empty());
    }

    #[tokio::test]
    async fn a_client_that_has_logged_in_is_not_evicted_and_makes_the_next_one_wait() {
        let admission = Admission::new(1);
        let (ticket, mut eviction) = admission.admit(host(1)).await;
        ticket.on_logged_in();
        admission.state().evict(1, Instant::now() + 100 * GRACE);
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
            let admission = Admission::new(MAX.into());
            let mut connections = Vec::new();
            for nth in 0..MAX {
                connections.push(admission.admit(host(nth.min(last_host))).await);
            }
            let start = Instant::now();
            admission
                .state()
                .note_login(host(0), 0, start + 100 * GRACE);
            connections.remove(0);
            admission.state().evict(MAX.into(), start + 110 * GRACE);
            assert_eq!(connections[0].1.try_recv().is_err(), is_protected);
            // No further login has succeeded.
            admission.state().evict(MAX.into(), start + 200 * GRACE);
            assert!(connections[usize::from(!is_protected)].1.try_recv().is_ok());
        }
    }
}
