//! Verifies and creates deliberately slow password hashes, off the threads that serve clients.
//!
//! A hash of [`Algorithm::Argon2id`] takes about 25 ms of processor time. Three things ensure that this cost only slows
//! down clients that guess passwords:
//! - A password that was right is remembered, so that only the first login of a client on each node takes that long.
//! - At most half of the processors, rounded up, check passwords at a time. For each client address and user, only one
//!   login at a time is checked or waits for a processor.
//! - After a wrong password, the next login of that user from the same address waits some time.
//!
//! The other algorithms take less than a microsecond and are checked at once. But unless the node is busy with other
//! logins, every refusal takes equally long, so that clients cannot find out which users exist.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use rustc_hash::{FxHashMap, FxHashSet};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use warren_cluster::admission::source_of;
use warren_core::auth::{Algorithm, LoginAttempt, PasswordHash};

/// The size of the cache of verified passwords. The oldest are evicted first.
const KNOWN_MAX: usize = 10_000;
/// Refusing a login takes this many times as long as a password check.
const REFUSAL_FACTOR: u32 = 3;
/// The assumed duration of a password check until one has been measured.
const CHECK_TIME: Duration = Duration::from_millis(20);
/// Logins wait in one line per address and user. When there are this many lines, the empty ones are removed.
const LINES_KEPT: usize = 1_024;

/// Verifies and creates slow password hashes. All logins of a node share one.
#[derive(Debug)]
pub struct Passwords {
    /// A random salt for the cache of verified passwords, so that its digests alone reveal nothing.
    salt: [u8; 16],
    state: Mutex<State>,
    checks: Arc<Semaphore>,
}

/// Makes the logins of one user from one address check their passwords one at a time.
type Line = tokio::sync::Mutex<()>;

#[derive(Debug)]
struct State {
    /// For each password that was right: the salted SHA-256 digest of the user's password hash and the password.
    known: FxHashSet<[u8; 32]>,
    /// The digests of the verified passwords in `known`, oldest first, for eviction.
    order: VecDeque<[u8; 32]>,
    lines: FxHashMap<(IpAddr, String), Weak<Line>>,
    /// How long the last check took.
    check_time: Duration,
}

impl Default for Passwords {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            salt: rand::random(),
            state: Mutex::new(State {
                known: FxHashSet::default(),
                order: VecDeque::new(),
                lines: FxHashMap::default(),
                check_time: CHECK_TIME,
            }),
            checks: Arc::new(Semaphore::new(processors.div_ceil(2))),
        }
    }
}

impl Passwords {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the password can be accepted without computing a slow hash: it is in the cache of verified passwords, or
    /// it matches a fast hash.
    pub fn is_known(&self, attempt: &LoginAttempt) -> bool {
        let LoginAttempt { hash, password, .. } = attempt;
        hash.as_ref().is_some_and(|hash| match hash.algorithm() {
            Algorithm::Argon2id => self.state().known.contains(&self.digest(hash, password)),
            Algorithm::Sha256 | Algorithm::Sha512 | Algorithm::Md5 => hash.verify(password),
        })
    }

    fn digest(&self, hash: &PasswordHash, password: &[u8]) -> [u8; 32] {
        let digest = Sha256::new_with_prefix(self.salt).chain_update(hash.as_bytes());
        digest.chain_update(password).finalize().into()
    }

    /// Whether the password is right.
    ///
    /// If the future is dropped while it waits in line, there is no check. A check that has begun runs to completion
    /// and keeps its permit, so a client cannot start extra checks by disconnecting.
    pub async fn check(self: &Arc<Self>, attempt: LoginAttempt) -> bool {
        if self.is_known(&attempt) {
            return true;
        }
        let turn = self.line(attempt.peer, attempt.user.clone()).lock_owned().await;
        // Another login may have verified the same password while this one waited.
        if self.is_known(&attempt) {
            return true;
        }
        let LoginAttempt { hash, password, .. } = attempt;
        let Some(hash) = hash.filter(|hash| hash.algorithm() == Algorithm::Argon2id) else {
            let check_time = self.state().check_time;
            tokio::time::sleep(check_time * REFUSAL_FACTOR).await;
            return false;
        };
        let Ok(permit) = Arc::clone(&self.checks).acquire_owned().await else {
            return false;
        };
        let passwords = Arc::clone(self);
        let check = tokio::spawn(async move {
            let digest = passwords.digest(&hash, &password);
            let started = Instant::now();
            let is_right = tokio::task::spawn_blocking(move || hash.verify(&password)).await;
            let took = started.elapsed();
            drop(permit);
            passwords.state().check_time = took;
            let is_right = is_right.unwrap_or(false);
            if is_right {
                passwords.remember(digest);
            } else {
                tokio::time::sleep(took * (REFUSAL_FACTOR - 1)).await;
            }
            drop(turn);
            is_right
        });
        check.await.unwrap_or(false)
    }

    /// The line in which logins of this user from this address wait.
    fn line(&self, peer: IpAddr, user: String) -> Arc<Line> {
        let lines = &mut self.state().lines;
        if lines.len() >= LINES_KEPT {
            lines.retain(|_, line| line.strong_count() > 0);
        }
        let line = lines.entry((source_of(peer), user)).or_default();
        line.upgrade().unwrap_or_else(|| {
            let new = Arc::default();
            *line = Arc::downgrade(&new);
            new
        })
    }

    fn remember(&self, digest: [u8; 32]) {
        let mut state = self.state();
        if !state.known.insert(digest) {
            return;
        }
        state.order.push_back(digest);
        if state.order.len() > KNOWN_MAX
            && let Some(oldest) = state.order.pop_front()
        {
            state.known.remove(&oldest);
        }
    }

    /// The hash of a new password.
    pub async fn hash(algorithm: Algorithm, password: Vec<u8>) -> PasswordHash {
        let hash = move || PasswordHash::new(algorithm, rand::random(), &password);
        match algorithm {
            Algorithm::Argon2id => tokio::task::spawn_blocking(hash)
                .await
                .expect("hashing a password cannot fail"),
            _ => hash(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const PEER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn attempt(hash: Option<&PasswordHash>, password: &[u8]) -> LoginAttempt {
        LoginAttempt {
            peer: PEER,
            user: "mole".to_owned(),
            hash: hash.cloned(),
            password: password.to_vec(),
        }
    }

    async fn check(passwords: &Arc<Passwords>, hash: Option<&PasswordHash>, password: &[u8]) -> bool {
        passwords.check(attempt(hash, password)).await
    }

    #[tokio::test]
    async fn a_password_that_was_right_is_known_until_it_changes() {
        let passwords = Arc::new(Passwords::default());
        let hash = Passwords::hash(Algorithm::Argon2id, b"secret".to_vec()).await;
        assert!(!passwords.is_known(&attempt(Some(&hash), b"secret")));
        assert!(!check(&passwords, Some(&hash), b"Secret").await);
        assert!(!passwords.is_known(&attempt(Some(&hash), b"Secret")));
        assert!(check(&passwords, Some(&hash), b"secret").await);
        assert!(passwords.is_known(&attempt(Some(&hash), b"secret")));
        assert!(!passwords.is_known(&attempt(Some(&hash), b"Secret")));
        let same_password = Passwords::hash(Algorithm::Argon2id, b"secret".to_vec()).await;
        assert!(!passwords.is_known(&attempt(Some(&same_password), b"secret")));
        assert!(!check(&passwords, None, b"secret").await);
    }

    #[tokio::test]
    async fn hashes_of_rabbitmq_are_checked_at_once() {
        let passwords = Arc::new(Passwords::default());
        let hash = Passwords::hash(Algorithm::Sha256, b"secret".to_vec()).await;
        assert!(
            passwords.is_known(&attempt(Some(&hash), b"secret")) && check(&passwords, Some(&hash), b"secret").await
        );
        assert!(
            !passwords.is_known(&attempt(Some(&hash), b"other")) && !check(&passwords, Some(&hash), b"other").await
        );
    }

    #[tokio::test]
    async fn what_is_kept_in_memory_is_bounded() {
        let passwords = Passwords::default();
        for number in 0..KNOWN_MAX + 10 {
            let mut digest = [0; 32];
            digest[..8].copy_from_slice(&number.to_le_bytes());
            passwords.remember(digest);
            drop(passwords.line(PEER, number.to_string()));
        }
        let state = passwords.state();
        assert_eq!((state.known.len(), state.order.len()), (KNOWN_MAX, KNOWN_MAX));
        assert!(state.lines.len() <= LINES_KEPT);
    }
}
