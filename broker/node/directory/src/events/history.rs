//! What a node remembers for `list_events`: its observations of the cluster, and the audit trail.
//!
//! The history is in memory, and nobody who adds to it waits. Its readers copy the audit trail to
//! the disk and to the other nodes. They keep their place by a *position*, which counts the records
//! in the order in which this process has got them.
//!
//! Each of three pools has its own bound: observations, changes of access, and all other records. A
//! full pool drops an entry of whoever uses the most of it, so a flood only pushes out itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::audit::{AuditRecord, Logging, Outcome};
use crate::client_text::{printable, shortened};
use crate::clock;

/// The bound of each of the audit trail's two pools: about 5,000 ordinary records.
const RECORD_BYTES_MAX: usize = 2 << 20;
/// The number of observations that a node keeps.
const OBSERVATIONS_MAX: usize = 500;
/// The length at which an observation's text is cut, in bytes.
const OBSERVATION_LEN_MAX: usize = 2 << 10;

/// Something that this node has noticed, such as that another one is down.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    pub kind: &'static str,
    pub text: String,
}

/// A record of the audit trail, with its position in this process's history.
#[derive(Clone, Debug)]
pub struct KeptRecord {
    /// Positions begin at 1.
    pub position: u64,
    pub record: Arc<AuditRecord>,
}

pub struct History {
    state: Mutex<State>,
    /// The position of the latest record.
    position_tx: watch::Sender<u64>,
}

struct State {
    observations: Pool<Observation>,
    access_changes: Pool<KeptRecord>,
    other_records: Pool<KeptRecord>,
    last_position: u64,
    /// The last number that this process has given to an observation or a record of its own.
    last_serial: u64,
}

impl Default for History {
    fn default() -> Self {
        Self {
            state: Mutex::new(State {
                observations: Pool::new(OBSERVATIONS_MAX),
                access_changes: Pool::new(RECORD_BYTES_MAX),
                other_records: Pool::new(RECORD_BYTES_MAX),
                last_position: 0,
                last_serial: 0,
            }),
            position_tx: watch::Sender::new(0),
        }
    }
}

impl History {
    pub fn observe(&self, kind: &'static str, text: &str) {
        let observation = Observation {
            at_ms: clock::wall_clock_ms(),
            kind,
            text: printable(&shortened(text, OBSERVATION_LEN_MAX)).into_owned(),
        };
        let key = EntryKey {
            at_ms: observation.at_ms,
            serial: self.next_serial(),
            node: String::new(),
        };
        let place = Place {
            owner: Some(kind.to_owned()),
            lane: String::new(),
            key,
        };
        self.state.lock().observations.insert(place, 1, observation);
    }

    /// This node's observations, the oldest first.
    pub fn observations(&self) -> Vec<Observation> {
        let state = self.state.lock();
        let mut all = Vec::from_iter(state.observations.entries());
        all.sort_by_key(|(key, _)| key.serial);
        all.into_iter().map(|(_, kept)| kept.clone()).collect()
    }

    /// Logs a change that has happened on this node, and adds it to the audit trail.
    pub fn record(&self, mut record: AuditRecord, logging: Logging) {
        record.at_ms = clock::wall_clock_ms();
        record.serial = self.next_serial();
        record.shorten_texts();
        record.log(logging);
        self.keep(record);
    }

    /// Adds a record from the disk or from another node, unless the history has it already.
    pub fn keep(&self, record: AuditRecord) {
        let place = Place::of(&record);
        let size = record.memory_bytes();
        // Anybody can make attempts, so those must not be in the pool of the changes of access.
        let is_access_change =
            record.changes_access && matches!(record.outcome, Outcome::Done | Outcome::Unknown);

        let mut state = self.state.lock();
        let position = state.last_position + 1;
        let pool = if is_access_change {
            &mut state.access_changes
        } else {
            &mut state.other_records
        };
        if pool.contains(&place) {
            return;
        }
        let record = Arc::new(record);
        pool.insert(place, size, KeptRecord { position, record });
        state.last_position = position;
        self.position_tx.send_replace(position);
    }

    /// The records after `position` that the history still has, by their positions.
    pub fn records_after(&self, position: u64) -> Vec<KeptRecord> {
        let mut records = Vec::new();
        let state = self.state.lock();
        for pool in [&state.access_changes, &state.other_records] {
            for (_, kept) in pool.entries() {
                if kept.position > position {
                    records.push(kept.clone());
                }
            }
        }
        drop(state);

        records.sort_unstable_by_key(|kept| kept.position);
        records
    }

    /// Watches the position of the latest record.
    pub fn watch_position(&self) -> watch::Receiver<u64> {
        self.position_tx.subscribe()
    }

    fn next_serial(&self) -> u64 {
        let mut state = self.state.lock();
        state.last_serial += 1;
        state.last_serial
    }
}

/// Identifies an entry in the cluster, and orders entries by age.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EntryKey {
    at_ms: u64,
    serial: u64,
    node: String,
}

/// Where an entry lies in its pool. Owners share a pool fairly, and lanes their owner's part.
struct Place {
    owner: Option<String>,
    lane: String,
    key: EntryKey,
}

impl Place {
    /// A record belongs to its virtual host, in a lane for its user, its operation and the
    /// magnitude of its removal. A refused request may name any virtual host, so all refusals have one owner.
    fn of(record: &AuditRecord) -> Self {
        let owner = if record.outcome == Outcome::Refused {
            None
        } else {
            Some(record.vhost.clone().unwrap_or_default())
        };
        let user = record.origin.user.as_deref().unwrap_or_default();
        let outcome = record.outcome.name();
        let magnitude = record.removal_magnitude().unwrap_or(0);
        Self {
            owner,
            lane: format!("{} {outcome} {magnitude} {user}", record.operation),
            key: EntryKey {
                at_ms: record.at_ms,
                serial: record.serial,
                node: record.node.clone(),
            },
        }
    }
}

/// A bounded set of entries. It makes room in the largest lane of the largest owner.
struct Pool<T> {
    size_max: usize,
    size: usize,
    owners: BTreeMap<Option<String>, Owner<T>>,
}

struct Owner<T> {
    size: usize,
    /// Not empty.
    lanes: BTreeMap<String, Lane<T>>,
}

struct Lane<T> {
    size: usize,
    /// Not empty.
    entries: BTreeMap<EntryKey, Entry<T>>,
}

struct Entry<T> {
    size: usize,
    value: T,
}

impl<T> Pool<T> {
    fn new(size_max: usize) -> Self {
        Self {
            size_max,
            size: 0,
            owners: BTreeMap::new(),
        }
    }

    fn contains(&self, place: &Place) -> bool {
        self.owners
            .get(&place.owner)
            .and_then(|owner| owner.lanes.get(&place.lane))
            .is_some_and(|lane| lane.entries.contains_key(&place.key))
    }

    fn entries(&self) -> impl Iterator<Item = (&EntryKey, &T)> {
        self.owners
            .values()
            .flat_map(|owner| owner.lanes.values())
            .flat_map(|lane| &lane.entries)
            .map(|(key, entry)| (key, &entry.value))
    }

    /// Adds an entry that the pool does not contain.
    fn insert(&mut self, place: Place, size: usize, value: T) {
        let owner = self.owners.entry(place.owner).or_insert_with(|| Owner {
            size: 0,
            lanes: BTreeMap::new(),
        });
        let lane = owner.lanes.entry(place.lane).or_insert_with(|| Lane {
            size: 0,
            entries: BTreeMap::new(),
        });
        lane.entries.insert(place.key, Entry { size, value });
        lane.size += size;
        owner.size += size;
        self.size += size;

        while self.size > self.size_max {
            self.evict();
        }
    }

    /// Drops the oldest entry of the largest lane of the largest owner. Sizes are compared by their
    /// order of magnitude, and then the oldest entry decides. Otherwise a pool of many small owners
    /// would drop new entries just because they are a little larger than old ones.
    fn evict(&mut self) {
        let (owner_name, owner) = self
            .owners
            .iter_mut()
            .max_by_key(|(_, owner)| eviction_rank(owner.size, owner.oldest_ms()))
            .expect("a pool with a size has an owner");
        let (lane_name, lane) = owner
            .lanes
            .iter_mut()
            .max_by_key(|(_, lane)| eviction_rank(lane.size, lane.oldest_ms()))
            .expect("an owner has a lane");
        let (_, entry) = lane.entries.pop_first().expect("a lane has an entry");
        lane.size -= entry.size;
        owner.size -= entry.size;
        self.size -= entry.size;

        if lane.entries.is_empty() {
            let lane_name = lane_name.clone();
            owner.lanes.remove(&lane_name);
        }
        if owner.lanes.is_empty() {
            let owner_name = owner_name.clone();
            self.owners.remove(&owner_name);
        }
    }
}

/// Of two owners or lanes, the one with the greater rank loses an entry.
fn eviction_rank(size: usize, oldest_ms: Option<u64>) -> impl Ord {
    (size.checked_ilog2(), std::cmp::Reverse(oldest_ms))
}

impl<T> Owner<T> {
    fn oldest_ms(&self) -> Option<u64> {
        self.lanes.values().filter_map(Lane::oldest_ms).min()
    }
}

impl<T> Lane<T> {
    fn oldest_ms(&self) -> Option<u64> {
        self.entries.first_key_value().map(|(key, _)| key.at_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(operation: &str, vhost: &str) -> AuditRecord {
        AuditRecord {
            operation: operation.to_owned(),
            vhost: Some(vhost.to_owned()),
            outcome: Outcome::Done,
            ..AuditRecord::default()
        }
    }

    fn access_change(outcome: Outcome, vhost: &str) -> AuditRecord {
        AuditRecord {
            changes_access: true,
            outcome,
            ..change("set_permissions", vhost)
        }
    }

    #[test]
    fn a_flood_pushes_out_only_itself() {
        let history = History::default();
        history.record(access_change(Outcome::Done, "flooded"), Logging::Always);
        history.record(change("purge_queue", "flooded"), Logging::Always);
        history.record(change("publish", "quiet"), Logging::Always);
        for number in 0..30_000 {
            history.record(change("publish", "flooded"), Logging::Always);
            let attempt = access_change(Outcome::Refused, &format!("guess {number}"));
            history.record(attempt, Logging::Always);
        }

        let kept = history.records_after(0);
        let positions = Vec::from_iter(kept.iter().map(|kept| kept.position));
        assert_eq!(positions[..3], [1, 2, 3]);
        assert_eq!(positions.last(), Some(&60_003));
        let bytes: usize = kept.iter().map(|kept| kept.record.memory_bytes()).sum();
        assert!(bytes <= RECORD_BYTES_MAX + 1_000, "{bytes}");
    }

    #[test]
    fn a_purge_cannot_be_hidden_among_smaller_ones() {
        let purge = |count| AuditRecord {
            messages_removed: Some(count),
            ..change("purge_queue", "/")
        };
        let history = History::default();
        history.record(purge(50), Logging::Always);
        for number in 0..30_000 {
            history.record(purge(number % 10), Logging::Always);
        }
        let oldest = &history.records_after(0)[0].record;
        assert_eq!(oldest.messages_removed, Some(50));
    }

    #[test]
    fn a_copy_of_a_known_record_is_ignored() {
        let history = History::default();
        history.record(change("purge_queue", "/"), Logging::Always);
        let copy = AuditRecord::clone(&history.records_after(0)[0].record);
        history.keep(copy);
        assert!(history.records_after(1).is_empty());
    }

    #[test]
    fn frequent_observations_do_not_push_out_rare_ones() {
        let history = History::default();
        history.observe("node_down", "Node b is down");
        for _ in 0..2 * OBSERVATIONS_MAX {
            history.observe("policy", "A policy was set");
        }
        let kept = history.observations();
        assert_eq!(kept.len(), OBSERVATIONS_MAX);
        assert_eq!(kept[0].kind, "node_down");
    }
}
