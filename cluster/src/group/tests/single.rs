//! A group of one, without a network.

use bytes::Buf;

use super::*;
use crate::version::FormatVersions;

/// The only replica of a group, on a store that outlives it.
pub(super) struct Single {
    pub(super) core: GroupCore<Tape>,
    pub(super) store: Arc<MemoryStore>,
}

impl Single {
    pub(super) fn open(store: &Arc<MemoryStore>, versions: &FormatVersions) -> Self {
        let options = Options {
            versions: versions.clone(),
            ..options()
        };
        Self::open_with(store, options).expect("a replica opens on what it wrote")
    }

    pub(super) fn open_with(store: &Arc<MemoryStore>, options: Options) -> Result<Self, Error> {
        let mut effects = Vec::new();
        let log: Arc<dyn LogStore> = store.clone();
        let core = GroupCore::open(
            NodeId(1),
            GROUP,
            &[NodeId(1)],
            log,
            Tape::default(),
            options,
            &mut effects,
        )?;
        let mut alone = Self {
            core,
            store: store.clone(),
        };
        alone.write(effects);
        Ok(alone)
    }

    fn write(&mut self, effects: Vec<Effect<(u64, u64)>>) {
        for effect in effects {
            if let Effect::Write {
                writes,
                sync,
                number,
            } = effect
            {
                self.store.write(&writes, sync).expect("memory takes all");
                if let Some(number) = number {
                    self.core.handle(Event::Persisted(number));
                }
            }
        }
    }

    /// Polls the core once and performs its writes. Returns whether there were any effects.
    pub(super) fn round(&mut self) -> Result<bool, Error> {
        let mut effects = Vec::new();
        self.core.poll(&mut effects)?;
        let is_busy = !effects.is_empty();
        self.write(effects);
        Ok(is_busy)
    }

    /// Runs until the core is idle.
    pub(super) fn settle(&mut self) -> Result<(), Error> {
        while self.round()? {}
        Ok(())
    }

    pub(super) fn lead(&mut self) {
        self.core.handle(Event::Campaign);
        self.settle().expect("a healthy store");
        assert_eq!(self.core.role(), Role::Leader);
    }

    /// Proposes a value, and returns the version that it was stamped with.
    pub(super) fn propose(&mut self, value: u64) -> u16 {
        self.propose_at(value, 5)
    }

    /// Like [`Single::propose`], with the node's clock at `now_ms`.
    pub(super) fn propose_at(&mut self, value: u64, now_ms: u64) -> u16 {
        let payload = Bytes::copy_from_slice(&value.to_le_bytes());
        self.core.propose(&[payload], now_ms).expect("it leads");
        self.settle().expect("a healthy store");
        let last = self.core.status().last_index;
        let stored = self
            .store
            .entry(GROUP, 0, last)
            .expect("a healthy store")
            .expect("it was written");
        (&stored.data[..]).get_u16_le()
    }
}

#[test]
fn the_caches_of_many_groups_have_a_common_limit() {
    let shared = Options {
        cache_bytes_max: 160,
        ..options()
    };
    let mut groups = Vec::new();
    for _ in 0..200 {
        let mut alone =
            Single::open_with(&Arc::new(MemoryStore::new()), shared.clone()).expect("a new store");
        alone.lead();
        for value in 0..20 {
            alone.propose(value);
        }
        groups.push(alone);
    }
    let cached: u64 = groups
        .iter()
        .map(|alone| alone.core.cache_stats().bytes)
        .sum();
    assert!(
        (5_000..8_000).contains(&cached),
        "{cached} bytes: 32 full caches, and little of the others"
    );
    drop(groups);
    let mut next = Single::open_with(&Arc::new(MemoryStore::new()), shared).expect("a new store");
    next.lead();
    for value in 0..20 {
        next.propose(value);
    }
    assert!(
        next.core.cache_stats().bytes > 100,
        "what is gone no longer counts"
    );
}

#[test]
fn many_small_caches_are_bounded_too() {
    let cache_budget = Arc::new(crate::group::SharedCacheBudget::with_limit(500));
    let shared = Options {
        cache_bytes_max: 16_000,
        cache_budget,
        ..options()
    };
    let mut groups = Vec::new();
    for _ in 0..100 {
        let mut alone =
            Single::open_with(&Arc::new(MemoryStore::new()), shared.clone()).expect("a new store");
        alone.lead();
        for value in 0..5 {
            alone.propose(value);
        }
        groups.push(alone);
    }
    let cached: u64 = groups
        .iter()
        .map(|alone| alone.core.cache_stats().bytes)
        .sum();
    assert!((500..=1_000).contains(&cached), "{cached} bytes");
}
