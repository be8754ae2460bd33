//! Places for connections whose clients have not logged in yet.
//!
//! Whoever can reach the port can open connections, so their number is bounded. When all places are taken, a new
//! connection takes the place of an idle one from the address that has the most. Clients that log in at once, as all
//! libraries do, are not affected by somebody who only opens connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use crate::amqp::ReplyCode;
use crate::directory::SessionEvent;
use crate::mailbox::Post;

/// A client that has not logged in for this long may lose its place.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// See the module's text.
#[derive(Debug)]
pub struct Places {
    max: usize,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    next: u64,
    /// By number, and so from the oldest on.
    clients: BTreeMap<u64, Client>,
}

#[derive(Debug)]
struct Client {
    address: IpAddr,
    since: Instant,
    /// Where to tell the connection that it has lost its place; `None` until its actor runs.
    connection: Option<Post<SessionEvent>>,
}

/// A place. Dropped when the client has logged in, or has gone.
#[derive(Debug)]
pub struct Place {
    places: Arc<Places>,
    number: u64,
}

impl Places {
    /// For at most `max` connections at a time.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            waiting: Mutex::default(),
        })
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A place for a connection from `address`. `None`: all are taken by clients that have just connected.
    pub fn take(self: &Arc<Self>, address: IpAddr, now: Instant) -> Option<Place> {
        let mut waiting = self.waiting();
        if waiting.clients.len() >= self.max {
            let number = waiting.idle(now)?;
            let idle = waiting.clients.remove(&number)?;
            tracing::warn!(peer = %idle.address, "a connection without login was closed, because others wait for its place");
            if let Some(connection) = idle.connection {
                // One message for each connection, which ends with it.
                connection.always(SessionEvent::Close {
                    code: ReplyCode::ConnectionForced,
                    text: "no login, and too many connections wait for theirs".to_owned(),
                });
            }
        }
        let number = waiting.next;
        waiting.next += 1;
        let client = Client {
            address,
            since: now,
            connection: None,
        };
        waiting.clients.insert(number, client);
        Some(Place {
            places: self.clone(),
            number,
        })
    }
}

impl Waiting {
    /// The oldest idle connection of the address that has the most of them.
    fn idle(&self, now: Instant) -> Option<u64> {
        let is_idle = |client: &&Client| client.connection.is_some() && now >= client.since + IDLE_AFTER;
        let mut counts: FxHashMap<IpAddr, usize> = FxHashMap::default();
        for client in self.clients.values().filter(is_idle) {
            *counts.entry(client.address).or_default() += 1;
        }
        let idle = self.clients.iter().filter(|(_, client)| is_idle(client));
        // Of equal ones the last is taken, so the order is reversed.
        idle.rev()
            .max_by_key(|(_, client)| counts.get(&client.address))
            .map(|(number, _)| *number)
    }
}

impl Place {
    /// The connection's actor runs, and can be told to close.
    pub fn connected(&self, connection: Post<SessionEvent>) {
        if let Some(client) = self.places.waiting().clients.get_mut(&self.number) {
            client.connection = Some(connection);
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.waiting().clients.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::mailbox::{Mailbox, Refused};

    #[derive(Debug, Default)]
    struct Closed(AtomicUsize);

    impl Mailbox<SessionEvent> for Closed {
        fn offer(&self, message: SessionEvent) -> Result<(), Refused> {
            self.always(message);
            Ok(())
        }

        fn always(&self, message: SessionEvent) {
            assert!(matches!(message, SessionEvent::Close { .. }));
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn connect(places: &Arc<Places>, host: u8, now: Instant) -> Option<(Place, Arc<Closed>)> {
        let place = places.take([10, 0, 0, host].into(), now)?;
        let closed = Arc::new(Closed::default());
        place.connected(closed.clone());
        Some((place, closed))
    }

    #[test]
    fn an_idle_connection_of_the_greediest_address_makes_room() {
        let places = Places::new(4);
        let start = Instant::now();
        let honest = connect(&places, 1, start).expect("there is room");
        let greedy: Vec<_> = (0..3)
            .map(|_| connect(&places, 2, start).expect("there is room"))
            .collect();
        assert!(connect(&places, 3, start).is_none(), "nobody is idle yet");
        let later = start + IDLE_AFTER;
        let _late = connect(&places, 3, later).expect("an idle connection makes room");
        let closed = |client: &(Place, Arc<Closed>)| client.1.0.load(Ordering::Relaxed);
        assert_eq!(greedy.iter().map(closed).collect::<Vec<_>>(), [1, 0, 0]);
        assert_eq!(closed(&honest), 0);
        drop(honest);
        connect(&places, 2, later).expect("a client that has logged in leaves its place");
    }
}
