//! Verifies and creates deliberately slow password hashes, off the threads that serve clients.
//!
//! A hash of [`Algorithm::Argon2id`] takes about 25 ms of processor time; the other algorithms less
//! than a microsecond. Whatever the algorithm, and whether or not the user exists:
//! - Verdicts are remembered, also for wrong passwords. So clients that repeat an outdated password
//!   delay nobody.
//! - Other passwords wait in one line for each address and user, the newest first, and a refusal
//!   takes a while.
//! - Several different passwords in one line mean guessing. Then each refusal holds up the line for
//!   `GUESS_PAUSE`, and no password is accepted at once any more, or a guesser need not wait for
//!   refusals. One that has worked from this address before skips the line, and is accepted after
//!   that same pause.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep};
use warren_cluster::admission::source_of;
use warren_machines::auth::{Algorithm, LoginAttempt, PasswordHash};

/// How many right passwords are remembered, and how many wrong ones. For right passwords there is
/// one further place for each user.
const REMEMBERED_MAX: usize = 20_000;
/// Refusing a login takes this many times as long as a password check.
const REFUSAL_FACTOR: u32 = 3;
/// The assumed duration of a password check until one has been measured.
const CHECK_TIME: Duration = Duration::from_millis(20);
/// If one user from one address tries more different passwords than this, that counts as guessing,
/// until no login of theirs has come for [`GUESSES_KEPT`].
const MISTAKES_MAX: usize = 3;
/// The passwords that one user has tried from one address are forgotten after this long without a
/// further attempt.
const GUESSES_KEPT: Duration = Duration::from_secs(10);
/// The shortest time that a login takes while somebody is guessing that user's password from the
/// same address.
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

/// What the node remembers of recent logins.
#[derive(Debug)]
struct State {
    /// The [`Digests::password`] of successful logins with a slow hash.
    right: RecentDigests,
    /// The [`Digests::from_address`] of all successful logins. It is a separate set, so that
    /// clients that change their address do not push anything out of `right`.
    right_from_address: RecentDigests,
    /// The [`Digests::password`] of refused logins.
    wrong: RecentDigests,
    /// The waiting line of each user and address, by [`Digests::line`].
    lines: FxHashMap<Digest, LoginLine>,
    /// When unused lines were last removed.
    swept_at: Instant,
    /// How long the last check took.
    check_time: Duration,
}

/// The keys under which one login attempt is remembered.
struct Digests {
    /// Identifies the address and the user.
    line: Digest,
    /// Identifies the user, the stored hash and the given password.
    password: Digest,
    /// Identifies the address, the user, the stored hash and the given password.
    from_address: Digest,
}

/// The logins of one user from one address. They are checked one at a time.
#[derive(Debug)]
struct LoginLine {
    /// Holds one permit while no login has the [`LinePermit`].
    permit: Arc<Notify>,
    /// The different passwords that have entered the line; at most one more than [`MISTAKES_MAX`].
    tried: Vec<Digest>,
    tried_at: Instant,
}

impl LoginLine {
    fn new() -> Self {
        let permit = Arc::new(Notify::new());
        permit.notify_one();
        Self {
            permit,
            tried: Vec::new(),
            tried_at: Instant::now(),
        }
    }

    fn is_outdated(&self) -> bool {
        self.tried_at.elapsed() > GUESSES_KEPT
    }

    /// Whether a login waits in the line, or is being checked.
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.permit) > 1
    }
}

/// A login's right to be checked while the other logins of the same user and address wait. When the
/// permit is dropped, it passes to the newest login, so that a backlog of guesses does not hold up
/// the real user.
struct LinePermit(Arc<Notify>);

impl Drop for LinePermit {
    fn drop(&mut self) {
        self.0.notify_last();
    }
}

/// A set of digests that forgets its oldest members.
#[derive(Debug, Default)]
struct RecentDigests {
    all: FxHashSet<Digest>,
    /// The members of `all`, oldest first.
    order: VecDeque<Digest>,
    /// Room beyond [`REMEMBERED_MAX`].
    extra_room: usize,
}

impl RecentDigests {
    fn contains(&self, digest: &Digest) -> bool {
        self.all.contains(digest)
    }

    fn insert(&mut self, digest: Digest) {
        let is_new = self.all.insert(digest);
        if is_new {
            self.order.push_back(digest);
        }
        while self.order.len() > REMEMBERED_MAX + self.extra_room
            && let Some(oldest) = self.order.pop_front()
        {
            self.all.remove(&oldest);
        }
        assert_eq!(
            self.all.len(),
            self.order.len(),
            "each member is in the order once"
        );
    }
}

impl State {
    /// Whether too many different passwords were lately tried for this login's user and address.
    fn is_guessing(&self, digests: &Digests) -> bool {
        let line = self.lines.get(&digests.line);
        line.is_some_and(|line| line.tried.len() > MISTAKES_MAX && !line.is_outdated())
    }

    /// Whether the password is right, as far as that can be told without a slow hash. If so, the
    /// login's address is remembered.
    fn verify_quickly(&mut self, attempt: &LoginAttempt, digests: &Digests) -> bool {
        let Some(hash) = &attempt.hash else {
            return false;
        };
        let is_right = match hash.algorithm() {
            Algorithm::Argon2id => self.right.contains(&digests.password),
            Algorithm::Sha256 | Algorithm::Sha512 | Algorithm::Md5 => {
                hash.verify(&attempt.password)
            }
        };
        if is_right {
            self.right_from_address.insert(digests.from_address);
        }
        is_right
    }

    /// Records the password among those tried for this user and address, and returns the permit
    /// that the login has to wait for. Also removes unused waiting lines from time to time.
    fn enter_line(&mut self, digests: &Digests) -> Arc<Notify> {
        if self.swept_at.elapsed() > GUESSES_KEPT {
            self.swept_at = Instant::now();
            self.lines
                .retain(|_, line| !line.is_outdated() || line.is_in_use());
        }

        let line = self
            .lines
            .entry(digests.line)
            .or_insert_with(LoginLine::new);
        if line.is_outdated() {
            line.tried.clear();
        }
        if line.tried.len() <= MISTAKES_MAX && !line.tried.contains(&digests.password) {
            line.tried.push(digests.password);
        }
        line.tried_at = Instant::now();
        Arc::clone(&line.permit)
    }

    /// How long the refusal of a newly checked password must take.
    fn refusal_time(&self, digests: &Digests) -> Duration {
        let usual = self.check_time * REFUSAL_FACTOR;
        if self.is_guessing(digests) {
            usual.max(GUESS_PAUSE)
        } else {
            usual
        }
    }
}

impl Default for Passwords {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            salt: rand::random(),
            state: Mutex::new(State {
                right: RecentDigests::default(),
                right_from_address: RecentDigests::default(),
                wrong: RecentDigests::default(),
                lines: FxHashMap::default(),
                swept_at: Instant::now(),
                check_time: CHECK_TIME,
            }),
            checks: Semaphore::new(processors.div_ceil(2)),
        }
    }
}

impl Passwords {
    /// The salted hash of these parts. Their lengths are included, so that they cannot run into
    /// each other.
    fn digest(&self, parts: &[&[u8]]) -> Digest {
        let mut hasher = Sha256::new_with_prefix(self.salt);
        for part in parts {
            hasher.update(part.len().to_le_bytes());
            hasher.update(part);
        }
        hasher.finalize().into()
    }

    fn digests(&self, attempt: &LoginAttempt) -> Digests {
        let user = attempt.user.as_bytes();
        let source = source_of(attempt.peer).to_string();
        let stored_hash: &[u8] = match &attempt.hash {
            Some(hash) => hash.as_bytes(),
            None => &[],
        };
        let line = self.digest(&[source.as_bytes(), user]);
        let password = self.digest(&[user, stored_hash, &attempt.password]);
        Digests {
            line,
            password,
            from_address: self.digest(&[&line, &password]),
        }
    }

    /// Makes room to remember the passwords of `count` users, so that no slow hashes are needed
    /// when many devices reconnect at once.
    pub fn expect_users(&self, count: usize) {
        self.state.lock().right.extra_room = count;
    }

    /// Whether the login may be accepted at once. If not, [`Passwords::check`] decides.
    pub fn is_known(&self, attempt: &LoginAttempt) -> bool {
        let digests = self.digests(attempt);
        let mut state = self.state.lock();
        if state.is_guessing(&digests) {
            return false;
        }
        state.verify_quickly(attempt, &digests)
    }

    /// Whether this password was refused lately.
    fn is_known_wrong(&self, digests: &Digests) -> bool {
        self.state.lock().wrong.contains(&digests.password)
    }

    /// Whether the password is right.
    ///
    /// If the future is dropped while it waits in line, there is no check. A check that has begun
    /// runs to completion and holds up its line, so a client cannot get extra checks by
    /// disconnecting.
    pub async fn check(self: &Arc<Self>, attempt: LoginAttempt) -> bool {
        if self.is_known(&attempt) {
            return true;
        }
        let digests = self.digests(&attempt);
        let has_worked_before = self
            .state
            .lock()
            .right_from_address
            .contains(&digests.from_address);
        if has_worked_before {
            sleep(GUESS_PAUSE).await;
            return true;
        }

        if !self.is_known_wrong(&digests) {
            let line = self.state.lock().enter_line(&digests);
            line.notified().await;
            let permit = LinePermit(line);
            // Another login may have tried the same password while this one waited.
            if !self.is_known_wrong(&digests) {
                let task =
                    tokio::spawn(Arc::clone(self).check_first_in_line(attempt, digests, permit));
                return task.await.unwrap_or(false);
            }
        }

        let check_time = self.state.lock().check_time;
        sleep(check_time * REFUSAL_FACTOR).await;
        false
    }

    /// Checks the password of the login that is first in the waiting line of its user and address,
    /// and remembers the verdict. A refusal keeps the line's permit during its delay.
    async fn check_first_in_line(
        self: Arc<Self>,
        attempt: LoginAttempt,
        digests: Digests,
        _permit: LinePermit,
    ) -> bool {
        let started = Instant::now();
        if self.state.lock().verify_quickly(&attempt, &digests) {
            return true;
        }

        if let Some(hash) = attempt.hash.clone()
            && hash.algorithm() == Algorithm::Argon2id
        {
            let _processor = self.checks.acquire().await;
            // Meanwhile, a login from another address may have proved the same password.
            if self.state.lock().verify_quickly(&attempt, &digests) {
                return true;
            }

            let hash_started = Instant::now();
            let password = attempt.password;
            let verification = tokio::task::spawn_blocking(move || hash.verify(&password));
            let Ok(is_right) = verification.await else {
                return false;
            };

            let mut state = self.state.lock();
            state.check_time = hash_started.elapsed();
            if is_right {
                state.right.insert(digests.password);
                state.right_from_address.insert(digests.from_address);
                return true;
            }
        }

        let refusal_time = self.state.lock().refusal_time(&digests);
        tokio::time::sleep_until(started + refusal_time).await;
        self.state.lock().wrong.insert(digests.password);
        false
    }

    /// Hashes a new password with a random salt. A slow algorithm runs on another thread.
    pub async fn hash(algorithm: Algorithm, password: Vec<u8>) -> PasswordHash {
        let compute = move || PasswordHash::new(algorithm, rand::random(), &password);
        if algorithm == Algorithm::Argon2id {
            tokio::task::spawn_blocking(compute)
                .await
                .expect("hashing a password cannot fail")
        } else {
            compute()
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
            assert!(passwords.state.lock().wrong.all.len() <= 3);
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
            passwords.state.lock().right.insert(digest);
        }
        assert_eq!(passwords.state.lock().right.all.len(), users);
    }

    #[test]
    fn what_is_kept_in_memory_is_bounded() {
        let passwords = Passwords::default();
        let mut state = passwords.state.lock();
        for number in 0..REMEMBERED_MAX + 10 {
            let mut attempt = attempt(None, b"");
            attempt.user = number.to_string();
            let digests = passwords.digests(&attempt);
            state.wrong.insert(digests.password);
            state.enter_line(&digests);
        }
        state.swept_at -= 2 * GUESSES_KEPT;
        for line in state.lines.values_mut() {
            line.tried_at -= 2 * GUESSES_KEPT;
        }
        state.enter_line(&passwords.digests(&attempt(None, b"")));
        assert_eq!(
            (state.wrong.all.len(), state.lines.len()),
            (REMEMBERED_MAX, 1)
        );
    }
}
