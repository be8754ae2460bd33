//! Sign-ins to the console. The console calls them sessions.
//!
//! Every node keeps a copy of each sign-in in memory. Sign-ins are not in the metadata, because operators must be able
//! to sign in and out while the cluster has no majority. Nodes exchange their copies when a sign-in begins or ends, and
//! every [`SYNC_INTERVAL_MS`] while it is used, so a restarted node gets its copies back.
//!
//! An ended sign-in stays as a tombstone until it expires. Each node regularly asks the others for tombstones of all
//! its sign-ins, even idle ones. A node that missed a sign-out thus learns of it before the others restart and lose the
//! tombstone.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use warren_core::auth::PasswordHash;
use warren_core::metadata::Change;
use warren_runtime::clock;

use super::local::Question;
use super::{Admin, Inner};

const SYNC_INTERVAL_MS: u64 = 10_000;
/// Maximum number of sign-ins kept. Beyond it, the user with the most sign-ins loses those that expire first.
const SIGN_INS_MAX: usize = 4_096;
/// An eviction removes 1/`EVICTION_DIVISOR` of a user's sign-ins at once, so that a flood of sign-ins does not cost a
/// scan of the table for each one.
const EVICTION_DIVISOR: usize = 16;

/// One sign-in. Its id is a digest of its token, which only the browser keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignIn {
    pub user: String,
    /// A digest of the user's password hash, so that a new password ends the sign-in.
    pub password_digest: String,
    /// When the sign-in expires, in milliseconds since 1970.
    pub expires_at: u64,
    pub has_ended: bool,
}

/// Users whose sign-ins end, each with the digest of the new password hash. `None`: the user is deleted.
///
/// Comparing digests at each request is not enough, because importing definitions can bring the old hash back.
pub(super) type Revocations = BTreeMap<String, Option<String>>;

/// This node's copies of the console's sign-ins, by id.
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

    /// Merges `copy` into this node's copy of the sign-in, and returns the result unless it has expired.
    pub(super) fn merge(&self, id: &str, copy: Option<&SignIn>, now: u64) -> Option<SignIn> {
        if let Some(copy) = copy {
            let mut all = self.all();
            if all.len() >= SIGN_INS_MAX && !all.contains_key(id) {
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

    /// Ends the sign-ins of these users, except those made with the new password.
    pub(super) fn revoke(&self, users: &Revocations) {
        for Entry { sign_in, .. } in self.all().values_mut() {
            if let Some(new) = users.get(&sign_in.user) {
                sign_in.has_ended |= new.as_ref() != Some(&sign_in.password_digest);
            }
        }
    }

    /// The subset of `ids` for which this node has a tombstone.
    pub(super) fn ended_among(&self, ids: &[String]) -> Vec<String> {
        let all = self.all();
        let has_ended = |id: &str| all.get(id).is_some_and(|entry| entry.sign_in.has_ended);
        ids.iter().filter(|id| has_ended(id)).cloned().collect()
    }

    fn valid_ids(&self, now: u64) -> Vec<String> {
        let all = self.all();
        let valid = all
            .iter()
            .filter(|(_, entry)| !entry.sign_in.has_ended && entry.sign_in.expires_at > now);
        valid.map(|(id, _)| id.clone()).collect()
    }

    fn end(&self, id: &str) {
        if let Some(entry) = self.all().get_mut(id) {
            entry.sign_in.has_ended = true;
        }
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
    let mut by_user: BTreeMap<&str, Vec<(u64, &str)>> = BTreeMap::new();
    for (id, Entry { sign_in, .. }) in all.iter() {
        by_user
            .entry(sign_in.user.as_str())
            .or_default()
            .push((sign_in.expires_at, id.as_str()));
    }
    let mut most = by_user.into_values().max_by_key(Vec::len).unwrap_or_default();
    most.sort_unstable();
    most.truncate(most.len().div_ceil(EVICTION_DIVISOR));
    let evicted: Vec<String> = most.into_iter().map(|(_, id)| id.to_owned()).collect();
    for id in evicted {
        all.remove(&id);
    }
}

pub fn digest(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(text))
}

/// Digests a user's password hash. A sign-in stores the digest, so that a new password ends it.
pub fn password_digest(hash: Option<&PasswordHash>) -> String {
    digest(&hash.map(PasswordHash::to_base64).unwrap_or_default())
}

/// The users whose sign-ins these changes end.
pub(super) fn revocations<'a>(changes: impl IntoIterator<Item = &'a Change>) -> Revocations {
    let revocation = |change: &Change| match change {
        Change::DeleteUser { name } => Some((name.to_string(), None)),
        Change::ChangePassword { name, password } => Some((name.to_string(), Some(password_digest(password.as_ref())))),
        _ => None,
    };
    changes.into_iter().filter_map(revocation).collect()
}

impl Inner {
    /// Ends these users' sign-ins on all reachable nodes. Callers run this concurrently with the password change or
    /// user deletion, not after it: such a change can commit although its request has timed out or was cancelled.
    pub(super) async fn revoke_sign_ins(&self, users: Revocations) {
        if !users.is_empty() {
            Box::pin(self.ask_all(Question::RevokeSignIns { users })).await;
        }
    }
}

impl Admin {
    /// Regularly ends the sign-ins that have ended on other nodes. Never returns.
    pub async fn watch_sign_ins(self) {
        loop {
            tokio::time::sleep(Duration::from_millis(SYNC_INTERVAL_MS)).await;
            let ids = self.inner.sign_ins.valid_ids(clock::wall_ms());
            if !ids.is_empty() {
                for id in self.inner.rows_of_all(Question::EndedSignIns { ids }).await {
                    self.inner.sign_ins.end(&id);
                }
            }
        }
    }

    /// Whether this node has a copy of the sign-in, ended or not.
    pub fn knows_sign_in(&self, id: &str) -> bool {
        self.inner.sign_ins.all().contains_key(id)
    }

    /// The sign-in, unless it has ended or expired. Asks the other nodes if this node has no recent copy.
    pub async fn valid_sign_in(&self, id: &str) -> Option<SignIn> {
        let (sign_ins, now) = (&self.inner.sign_ins, clock::wall_ms());
        match sign_ins.get(id, now) {
            // Requests with a known token are not throttled, so an ended sign-in must not cause a query of all nodes.
            Some(entry) if entry.sign_in.has_ended => {}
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
    pub async fn sync_sign_in(&self, id: &str, copy: Option<SignIn>) {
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
    use warren_core::auth::Algorithm;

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
        assert_eq!(
            ["a", "0", "1000"].map(|id| all.get(id, 0).is_some()),
            [true, false, true]
        );
        assert!(all.all().len() <= SIGN_INS_MAX);
    }

    #[test]
    fn a_node_learns_of_an_end_that_it_missed() {
        let (cut_off, other) = (SignIns::default(), SignIns::default());
        for id in ["a", "b"] {
            cut_off.merge(id, Some(&sign_in("ann", 100)), 0);
            other.merge(id, Some(&sign_in("ann", 100)), 0);
        }
        other.end("a");
        for id in other.ended_among(&cut_off.valid_ids(1)) {
            cut_off.end(&id);
        }
        assert_eq!(cut_off.valid_ids(1), ["b"]);
    }

    #[test]
    fn a_restored_password_hash_does_not_revive_a_sign_in() {
        let hash = |password: &str| PasswordHash::new(Algorithm::Sha256, [1; 16], password.as_bytes());
        let set = |password: Option<&str>| Change::ChangePassword {
            name: "ann".into(),
            password: password.map(hash),
        };
        let copy = SignIn {
            password_digest: password_digest(Some(&hash("old"))),
            ..sign_in("ann", 100)
        };
        for (change, ends) in [
            (Change::DeleteUser { name: "ann".into() }, true),
            (Change::DeleteUser { name: "bob".into() }, false),
            (set(Some("new")), true),
            (set(None), true),
            (set(Some("old")), false),
        ] {
            let all = SignIns::default();
            all.merge("a", Some(&copy), 0);
            all.revoke(&revocations([&change]));
            all.revoke(&revocations([&set(Some("old"))]));
            assert_eq!(all.valid_ids(1).is_empty(), ends, "{change:?}");
        }
    }
}
