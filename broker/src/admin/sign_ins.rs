//! Sign-ins to the console, which its users know as sessions.
//!
//! Every node keeps a copy of each sign-in in memory. They are not in the metadata, because operators must be able to
//! sign in and out while the cluster has no majority. Nodes exchange their copies when a sign-in begins or ends, and
//! every [`SYNC_INTERVAL_MS`] while it is used. So a restarted node gets it back, and a node that was cut off learns of
//! its end: an ended sign-in stays as a tombstone until it expires.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use warren_runtime::clock;

use super::Admin;
use super::local::Question;

const SYNC_INTERVAL_MS: u64 = 10_000;
/// Beyond this number, the user with the most sign-ins loses the oldest one.
const SIGN_INS_MAX: usize = 4_096;

/// One sign-in. Its id is a digest of its token, which only the browser keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignIn {
    pub(crate) user: String,
    /// A digest of the user's password hash, so that a new password ends the sign-in.
    pub(crate) password_digest: String,
    /// In milliseconds since 1970.
    pub(crate) expires_at: u64,
    pub(crate) has_ended: bool,
}

/// This node's copies, by id.
#[derive(Debug, Default)]
pub(super) struct SignIns(Mutex<BTreeMap<String, Entry>>);

#[derive(Clone, Debug)]
struct Entry {
    sign_in: SignIn,
    synced_at: u64,
}

impl SignIns {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, id: &str, now: u64) -> Option<Entry> {
        self.all()
            .get(id)
            .filter(|entry| entry.sign_in.expires_at > now)
            .cloned()
    }

    /// Merges a copy into this node's, and returns the result unless it has expired.
    pub(super) fn merge(&self, id: &str, copy: Option<&SignIn>, now: u64) -> Option<SignIn> {
        if let Some(copy) = copy {
            let mut all = self.all();
            if !all.contains_key(id) {
                make_room(&mut all, now);
            }
            let entry = all.entry(id.to_owned()).or_insert_with(|| Entry {
                sign_in: copy.clone(),
                synced_at: 0,
            });
            entry.sign_in.has_ended |= copy.has_ended;
        }
        self.get(id, now).map(|entry| entry.sign_in)
    }

    fn set_synced(&self, id: &str, now: u64) {
        if let Some(entry) = self.all().get_mut(id) {
            entry.synced_at = now;
        }
    }
}

fn make_room(all: &mut BTreeMap<String, Entry>, now: u64) {
    all.retain(|_, entry| entry.sign_in.expires_at > now);
    if all.len() < SIGN_INS_MAX {
        return;
    }
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for entry in all.values() {
        *counts.entry(entry.sign_in.user.as_str()).or_default() += 1;
    }
    let rank = |sign_in: &SignIn| (counts[sign_in.user.as_str()], std::cmp::Reverse(sign_in.expires_at));
    let evicted = all.iter().max_by_key(|(_, entry)| rank(&entry.sign_in));
    if let Some(id) = evicted.map(|(id, _)| id.clone()) {
        all.remove(&id);
    }
}

impl Admin {
    /// Whether this node has a copy of the sign-in, ended or not.
    pub(crate) fn knows_sign_in(&self, id: &str) -> bool {
        self.inner.sign_ins.all().contains_key(id)
    }

    /// The sign-in, unless it has ended or expired. Asks the other nodes if this node has no recent copy.
    pub(crate) async fn valid_sign_in(&self, id: &str) -> Option<SignIn> {
        let (sign_ins, now) = (&self.inner.sign_ins, clock::wall_ms());
        match sign_ins.get(id, now) {
            Some(entry) if now.abs_diff(entry.synced_at) < SYNC_INTERVAL_MS => {}
            Some(entry) => self.sync_sign_in(id, Some(entry.sign_in)).await,
            // This node has a copy of the sign-in, but it has expired.
            None if self.knows_sign_in(id) => {}
            None => self.sync_sign_in(id, None).await,
        }
        let sign_in = sign_ins.get(id, now)?.sign_in;
        (!sign_in.has_ended).then_some(sign_in)
    }

    /// Gives `copy` to all reachable nodes, this one included, and merges their copies into this node's.
    pub(crate) async fn sync_sign_in(&self, id: &str, copy: Option<SignIn>) {
        let question = Question::SignIn {
            id: id.to_owned(),
            copy,
        };
        let rows = self.inner.rows_of_all(question).await;
        let now = clock::wall_ms();
        for copy in rows.iter().filter_map(|row| serde_json::from_str::<SignIn>(row).ok()) {
            self.inner.sign_ins.merge(id, Some(&copy), now);
        }
        self.inner.sign_ins.set_synced(id, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sign_in(user: &str, expires_at: u64) -> SignIn {
        SignIn {
            user: user.to_owned(),
            password_digest: String::new(),
            expires_at,
            has_ended: false,
        }
    }

    #[test]
    fn a_sign_in_expires_however_often_it_is_exchanged() {
        let (all, copy) = (SignIns::default(), sign_in("ann", 100));
        assert!(all.merge("a", Some(&copy), 99).is_some());
        assert!(all.merge("b", None, 99).is_none());
        assert!(all.merge("a", Some(&copy), 100).is_none());
    }

    #[test]
    fn a_stale_copy_does_not_revive_an_ended_sign_in() {
        let (all, stale) = (SignIns::default(), sign_in("ann", 100));
        let ended = SignIn {
            has_ended: true,
            ..sign_in("ann", 100)
        };
        all.merge("a", Some(&stale), 0);
        all.merge("a", Some(&ended), 1);
        assert_eq!(all.merge("a", Some(&stale), 2), Some(ended));
    }

    #[test]
    fn one_user_cannot_evict_another() {
        let all = SignIns::default();
        all.merge("a", Some(&sign_in("ann", 1)), 0);
        for number in 0..SIGN_INS_MAX as u64 {
            all.merge(&number.to_string(), Some(&sign_in("bob", 2 + number)), 0);
        }
        assert_eq!(["a", "0", "1"].map(|id| all.get(id, 0).is_some()), [true, false, true]);
    }
}
