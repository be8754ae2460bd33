//! Verifies and creates deliberately slow password hashes, off the threads that serve clients.
//!
//! A hash of [`Algorithm::Argon2id`] takes about 25 ms of processor time; the other algorithms less
//! than a microsecond. Whatever the algorithm, and whether or not the user exists:
//! - Verdicts are remembered, also for wrong passwords. So clients that repeat an outdated password
//!   delay nobody.
//! - Other passwords wait in one line for each address and user, the newest first, and a refusal
//!   takes a while.
//! - Several different passwords in one line mean guessing. Then each refusal holds up the line for
//!   [`GUESS_PAUSE`], and no password is accepted at once any more, or a guesser need not wait for
//!   refusals. One that has worked from this address before skips the line, and is accepted after
//!   that same pause.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustc_hash::{FxHashMap, FxHashSet};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep};
use warren_cluster::admission::source_of;
use warren_machines::auth::{Algorithm, LoginAttempt, PasswordHash};

/// How many verdicts of each kind are remembered. Right passwords get further room for each user.
const REMEMBERED_MAX: usize = 20_000;
/// Refusing a login takes this many times as long as a password check.
const REFUSAL_FACTOR: u32 = 3;
/// The assumed duration of a password check until one has been measured.
const CHECK_TIME: Duration = Duration::from_millis(20);
/// More different passwords than this in one line are guesses, until no new one has come for
/// [`GUESSES_KEPT`].
const MISTAKES_MAX: usize = 3;
const GUESSES_KEPT: Duration = Duration::from_secs(10);
const GUESS_PAUSE: Duration = Duration::from_millis(500);

/// A salted hash of parts of a login, which alone reveals nothing.
type Digest = [u8; 32];

/// Verifies and creates slow password hashes. All logins of a node share one.
#[derive(Debug)]
pub struct Passwords {
    salt: [u8; 16],
    state: Mutex<State>,
    /// At most half of the processors, rounded up, check passwords at a time.
    checks: Semaphore,
}

#[derive(Debug)]
struct State {
    /// The [`Digests::password`] of successful logins with a slow hash.
    right: Recent,
    /// The [`Digests::from_address`] of all successful logins. Clients that roam do not push
    /// anything out of `right`.
    right_from: Recent,
    wrong: Recent,
    lines: FxHashMap<Digest, Line>,
    /// When unused lines were last removed.
    swept_at: Instant,
    /// How long the last check took.
    check_time: Duration,
}

struct Digests {
    /// Of the address and the user.
    line: Digest,
    /// Of the user, the stored hash and the password.
    password: Digest,
    /// Of all of these.
    from_address: Digest,
}

/// The logins of one user from one address.
#[derive(Debug)]
struct Line {
    /// Holds one permit while no login has its [`Turn`].
    turns: Arc<Notify>,
    /// The different passwords that have entered the line; at most one more than [`MISTAKES_MAX`].
    tried: Vec<Digest>,
    tried_at: Instant,
}

impl Line {
    fn new() -> Self {
        let turns = Arc::new(Notify::new());
        turns.notify_one();
        Self {
            turns,
            tried: Vec::new(),
            tried_at: Instant::now(),
        }
    }

    fn is_outdated(&self) -> bool {
        self.tried_at.elapsed() > GUESSES_KEPT
    }
}

/// A login's turn in its line. It passes to the newest login, so that a backlog of guesses does not
/// hold up its owner.
struct Turn(Arc<Notify>);

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.notify_last();
    }
}

/// A set that forgets its oldest members.
#[derive(Debug, Default)]
struct Recent {
    all: FxHashSet<Digest>,
    order: VecDeque<Digest>,
    /// Room beyond [`REMEMBERED_MAX`].
    extra: usize,
}

impl Recent {
    fn insert(&mut self, digest: Digest) {
        if self.all.insert(digest) {
            self.order.push_back(digest);
        }
        while self.order.len() > REMEMBERED_MAX + self.extra
            && let Some(oldest) = self.order.pop_front()
        {
            self.all.remove(&oldest);
        }
    }
}

impl State {
    fn is_guessing(&self, digests: &Digests) -> bool {
        let line = self.lines.get(&digests.line);
        line.is_some_and(|line| line.tried.len() > MISTAKES_MAX && !line.is_outdated())
    }

    /// Whether the password is right, as far as that can be told without a slow hash.
    fn accept(&mut self, attempt: &LoginAttempt, digests: &Digests) -> bool {
        let is_right = attempt
            .hash
            .as_ref()
            .is_some_and(|hash| match hash.algorithm() {
                Algorithm::Argon2id => self.right.all.contains(&digests.password),
                Algorithm::Sha256 | Algorithm::Sha512 | Algorithm::Md5 => {
                    hash.verify(&attempt.password)
                }
            });
        if is_right {
            self.right_from.insert(digests.from_address);
        }
        is_right
    }

    /// Notes a password in its line, and returns the line's turns.
    fn enter(&mut self, digests: &Digests) -> Arc<Notify> {
        if self.swept_at.elapsed() > GUESSES_KEPT {
            self.swept_at = Instant::now();
            self.lines
                .retain(|_, line| !line.is_outdated() || Arc::strong_count(&line.turns) > 1);
        }
        let line = self.lines.entry(digests.line).or_insert_with(Line::new);
        if line.is_outdated() {
            line.tried.clear();
        }
        if line.tried.len() <= MISTAKES_MAX && !line.tried.contains(&digests.password) {
            line.tried.push(digests.password);
        }
        line.tried_at = Instant::now();
        Arc::clone(&line.turns)
    }
}

impl Default for Passwords {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            salt: rand::random(),
            state: Mutex::new(State {
                right: Recent::default(),
                right_from: Recent::default(),
                wrong: Recent::default(),
                lines: FxHashMap::default(),
                swept_at: Instant::now(),
                check_time: CHECK_TIME,
            }),
            checks: Semaphore::new(processors.div_ceil(2)),
        }
    }
}

impl Passwords {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn digests(&self, attempt: &LoginAttempt) -> Digests {
        let of = |parts: &[&[u8]]| -> Digest {
            let add = |digest: Sha256, part: &&[u8]| {
                digest
                    .chain_update(part.len().to_le_bytes())
                    .chain_update(part)
            };
            let salted = Sha256::new_with_prefix(self.salt);
            parts.iter().fold(salted, add).finalize().into()
        };
        let user = attempt.user.as_bytes();
        let source = source_of(attempt.peer).to_string();
        let hash = attempt
            .hash
            .as_ref()
            .map_or(&[][..], |hash| hash.as_bytes());
        let line = of(&[source.as_bytes(), user]);
        let password = of(&[user, hash, &attempt.password]);
        Digests {
            line,
            password,
            from_address: of(&[&line, &password]),
        }
    }

    /// Makes room for the passwords of so many users, so that a fleet of devices that returns needs
    /// no slow hashes.
    pub fn expect_users(&self, count: usize) {
        self.state().right.extra = count;
    }

    /// Whether the login may be accepted at once. If not, [`Passwords::check`] decides.
    pub fn is_known(&self, attempt: &LoginAttempt) -> bool {
        let digests = self.digests(attempt);
        let mut state = self.state();
        !state.is_guessing(&digests) && state.accept(attempt, &digests)
    }

    /// Whether the password is right.
    ///
    /// If the future is dropped while it waits in line, there is no check. A check that has begun
    /// runs to completion and keeps its turn, so a client cannot get extra checks by disconnecting.
    pub async fn check(self: &Arc<Self>, attempt: LoginAttempt) -> bool {
        if self.is_known(&attempt) {
            return true;
        }
        let digests = self.digests(&attempt);
        if self.state().right_from.all.contains(&digests.from_address) {
            sleep(GUESS_PAUSE).await;
            return true;
        }
        let is_wrong = || self.state().wrong.all.contains(&digests.password);
        if !is_wrong() {
            let turns = self.state().enter(&digests);
            turns.notified().await;
            let turn = Turn(turns);
            // Another login may have tried the same password while this one waited.
            if !is_wrong() {
                let check = tokio::spawn(Arc::clone(self).check_in_turn(attempt, digests, turn));
                return check.await.unwrap_or(false);
            }
        }
        let check_time = self.state().check_time;
        sleep(check_time * REFUSAL_FACTOR).await;
        false
    }

    async fn check_in_turn(
        self: Arc<Self>,
        attempt: LoginAttempt,
        digests: Digests,
        _turn: Turn,
    ) -> bool {
        let started = Instant::now();
        if self.state().accept(&attempt, &digests) {
            return true;
        }
        if let Some(hash) = attempt
            .hash
            .clone()
            .filter(|hash| hash.algorithm() == Algorithm::Argon2id)
        {
            let _permit = self.checks.acquire().await;
            // Meanwhile, a login from another address may have proved the same password.
            if self.state().accept(&attempt, &digests) {
                return true;
            }
            let began = Instant::now();
            let password = attempt.password;
            let Ok(is_right) = tokio::task::spawn_blocking(move || hash.verify(&password)).await
            else {
                return false;
            };
            let mut state = self.state();
            state.check_time = began.elapsed();
            if is_right {
                state.right.insert(digests.password);
                state.right_from.insert(digests.from_address);
                return true;
            }
        }
        let pause = {
            let state = self.state();
            let least = state.is_guessing(&digests).then_some(GUESS_PAUSE);
            (state.check_time * REFUSAL_FACTOR).max(least.unwrap_or_default())
        };
        tokio::time::sleep_until(started + pause).await;
        self.state().wrong.insert(digests.password);
        false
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
    use std::net::{IpAddr, Ipv4Addr};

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

    async fn check(
        passwords: &Arc<Passwords>,
        hash: Option<&PasswordHash>,
        password: &[u8],
    ) -> bool {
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
            passwords.is_known(&attempt(Some(&hash), b"secret"))
                && check(&passwords, Some(&hash), b"secret").await
        );
        assert!(
            !passwords.is_known(&attempt(Some(&hash), b"other"))
                && !check(&passwords, Some(&hash), b"other").await
        );
    }

    /// Starts logins with these wrong passwords, and returns when all have arrived.
    async fn guess(
        passwords: &Arc<Passwords>,
        hash: &PasswordHash,
        wrong: impl Iterator<Item = u32>,
    ) {
        for number in wrong {
            let passwords = passwords.clone();
            let attempt = attempt(Some(hash), &number.to_le_bytes());
            tokio::spawn(async move { passwords.check(attempt).await });
        }
        tokio::spawn(async {}).await.expect("tasks run in order");
    }

    #[tokio::test]
    async fn an_outdated_password_delays_nobody() {
        let hash = Passwords::hash(Algorithm::Sha256, b"secret".to_vec()).await;
        let passwords = Arc::default();
        guess(&passwords, &hash, std::iter::repeat_n(0, 200)).await;
        assert!(passwords.is_known(&attempt(Some(&hash), b"secret")));
    }

    #[tokio::test]
    async fn guesses_get_no_quick_answer_and_the_right_password_overtakes_them() {
        let hash = Passwords::hash(Algorithm::Sha256, b"secret".to_vec()).await;
        for has_worked_before in [false, true] {
            let passwords = Arc::default();
            assert!(!has_worked_before || check(&passwords, Some(&hash), b"secret").await);
            guess(&passwords, &hash, 0..200).await;
            assert!(!passwords.is_known(&attempt(Some(&hash), b"secret")));
            assert!(check(&passwords, Some(&hash), b"secret").await);
            assert!(passwords.state().wrong.all.len() <= 3);
            let mut elsewhere = attempt(Some(&hash), b"secret");
            elsewhere.peer = Ipv4Addr::new(192, 0, 2, 1).into();
            assert!(passwords.is_known(&elsewhere));
        }
    }

    #[test]
    fn every_user_has_room_for_a_password() {
        let passwords = Passwords::default();
        let users = 2 * REMEMBERED_MAX;
        passwords.expect_users(users);
        for number in 0..users {
            let mut digest = Digest::default();
            digest[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            passwords.state().right.insert(digest);
        }
        assert_eq!(passwords.state().right.all.len(), users);
    }

    #[test]
    fn what_is_kept_in_memory_is_bounded() {
        let passwords = Passwords::default();
        let mut state = passwords.state();
        for number in 0..REMEMBERED_MAX + 10 {
            let mut attempt = attempt(None, b"");
            attempt.user = number.to_string();
            let digests = passwords.digests(&attempt);
            state.wrong.insert(digests.password);
            state.enter(&digests);
        }
        state.swept_at -= 2 * GUESSES_KEPT;
        for line in state.lines.values_mut() {
            line.tried_at -= 2 * GUESSES_KEPT;
        }
        state.enter(&passwords.digests(&attempt(None, b"")));
        assert_eq!(
            (state.wrong.all.len(), state.lines.len()),
            (REMEMBERED_MAX, 1)
        );
    }
}
