//! Verifies and creates deliberately slow password hashes, off the threads that serve clients.
//!
//! A hash of [`HashAlgorithm::Argon2id`] takes about 25 ms of processor time; the other algorithms
//! less than a microsecond. Whatever the algorithm, and whether or not the user exists:
//! - Results are cached, also for wrong passwords. So clients that repeat an outdated password
//!   delay nobody.
//! - Uncached passwords wait in one *login queue* for each pair of address and user, the newest
//!   first, and a refusal is delayed.
//! - Several different passwords in one login queue count as a brute-force attack. Each refusal
//!   then blocks that queue for `BRUTE_FORCE_DELAY`. No password is accepted at once any more,
//!   because otherwise an attacker would not need to wait for refusals. A password that has worked
//!   from this address before skips the queue, and is accepted after that same delay.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep};
use warren_cluster::admission::source_address_of;
use warren_machines::auth::{HashAlgorithm, LoginAttempt, PasswordHash};

/// How many correct passwords are cached, and how many wrong ones. The cache of correct passwords
/// has one further place for each user.
const CACHED_VERDICTS_MAX: usize = 20_000;
/// Refusing a login takes this many times as long as a password check.
const REFUSAL_DELAY_FACTOR: u32 = 3;
/// The assumed duration of a password check until one has been measured.
const INITIAL_CHECK_DURATION: Duration = Duration::from_millis(20);
/// If more different passwords than this are tried for one user from one address, that counts as a
/// brute-force attack, until there has been no such attempt for [`GUESS_HISTORY_TTL`].
const DISTINCT_PASSWORDS_MAX: usize = 3;
/// The passwords that one user has tried from one address are forgotten after this long without a
/// further attempt.
const GUESS_HISTORY_TTL: Duration = Duration::from_secs(10);
/// The shortest time that a login takes while somebody is guessing that user's password from the
/// same address.
const BRUTE_FORCE_DELAY: Duration = Duration::from_millis(500);

/// A salted hash of parts of a login, which alone reveals nothing.
type Digest = [u8; 32];

/// Verifies and creates slow password hashes. All logins of a node share one.
#[derive(Debug)]
pub struct PasswordVerifier {
    salt: [u8; 16],
    history: Mutex<LoginHistory>,
    /// At most half of the processors, rounded up, check passwords at a time.
    hashing_permits: Semaphore,
}

/// The cached results of recent logins, and the queues of logins that wait to be checked.
#[derive(Debug)]
struct LoginHistory {
    /// The [`AttemptDigests::credentials`] of successful logins with a slow hash.
    accepted: RecentDigests,
    /// The [`AttemptDigests::address_and_credentials`] of all successful logins. It is a separate
    /// set, so that clients that change their address do not push anything out of `accepted`.
    accepted_from_address: RecentDigests,
    /// The [`AttemptDigests::credentials`] of refused logins.
    refused: RecentDigests,
    /// The queue of waiting logins for each pair of address and user, by
    /// [`AttemptDigests::address_and_user`].
    login_queues: FxHashMap<Digest, LoginQueue>,
    /// When unused login queues were last removed.
    queues_pruned_at: Instant,
    /// How long the last check took.
    last_check_duration: Duration,
}

/// The keys under which one login attempt is remembered.
struct AttemptDigests {
    /// Identifies the address and the user.
    address_and_user: Digest,
    /// Identifies the user, the stored hash and the given password.
    credentials: Digest,
    /// Identifies the address, the user, the stored hash and the given password.
    address_and_credentials: Digest,
}

/// The logins of one user from one address. They are checked one at a time.
#[derive(Debug)]
struct LoginQueue {
    /// Holds a notification while no login has the [`LoginPermit`], so that the next login gets the
    /// permit at once.
    permit: Arc<Notify>,
    /// The different passwords that were tried in this queue; at most one more than
    /// [`DISTINCT_PASSWORDS_MAX`].
    tried_passwords: Vec<Digest>,
    last_attempt_at: Instant,
}

impl LoginQueue {
    fn new() -> Self {
        let permit = Arc::new(Notify::new());
        permit.notify_one();
        Self {
            permit,
            tried_passwords: Vec::new(),
            last_attempt_at: Instant::now(),
        }
    }

    fn has_expired(&self) -> bool {
        self.last_attempt_at.elapsed() > GUESS_HISTORY_TTL
    }

    /// Whether a login waits in this queue, or is being checked.
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.permit) > 1
    }
}

/// A login's right to be checked while the other logins of the same user and address wait. When the
/// permit is dropped, it passes to the newest login, so that a backlog of guesses does not hold up
/// the real user.
struct LoginPermit(Arc<Notify>);

impl Drop for LoginPermit {
    fn drop(&mut self) {
        self.0.notify_last();
    }
}

/// A bounded set of digests that evicts its oldest members.
#[derive(Debug, Default)]
struct RecentDigests {
    members: FxHashSet<Digest>,
    /// The members of `members`, oldest first.
    insertion_order: VecDeque<Digest>,
    /// The number of digests that the set may hold in addition to [`CACHED_VERDICTS_MAX`].
    extra_capacity: usize,
}

impl RecentDigests {
    fn contains(&self, digest: &Digest) -> bool {
        self.members.contains(digest)
    }

    fn insert(&mut self, digest: Digest) {
        let is_new = self.members.insert(digest);
        if is_new {
            self.insertion_order.push_back(digest);
        }
        while self.insertion_order.len() > CACHED_VERDICTS_MAX + self.extra_capacity
            && let Some(oldest) = self.insertion_order.pop_front()
        {
            self.members.remove(&oldest);
        }
        assert_eq!(
            self.members.len(),
            self.insertion_order.len(),
            "each member is in the order once"
        );
    }
}

impl LoginHistory {
    /// Whether too many different passwords were lately tried for this login's user and address.
    fn is_brute_force_suspected(&self, digests: &AttemptDigests) -> bool {
        let line = self.login_queues.get(&digests.address_and_user);
        line.is_some_and(|line| {
            line.tried_passwords.len() > DISTINCT_PASSWORDS_MAX && !line.has_expired()
        })
    }

    /// Whether the password is right, as far as that can be told without a slow hash. If so, the
    /// login's address is remembered.
    fn verify_without_slow_hash(
        &mut self,
        attempt: &LoginAttempt,
        digests: &AttemptDigests,
    ) -> bool {
        let Some(hash) = &attempt.password_hash else {
            return false;
        };
        let is_right = match hash.algorithm() {
            HashAlgorithm::Argon2id => self.accepted.contains(&digests.credentials),
            HashAlgorithm::Sha256 | HashAlgorithm::Sha512 | HashAlgorithm::Md5 => {
                hash.verify(&attempt.password)
            }
        };
        if is_right {
            self.accepted_from_address
                .insert(digests.address_and_credentials);
        }
        is_right
    }

    /// Records the password among those tried for this user and address, and returns the permit
    /// that the login has to wait for. Also removes unused login queues from time to time.
    fn join_login_queue(&mut self, digests: &AttemptDigests) -> Arc<Notify> {
        if self.queues_pruned_at.elapsed() > GUESS_HISTORY_TTL {
            self.queues_pruned_at = Instant::now();
            self.login_queues
                .retain(|_, line| !line.has_expired() || line.is_in_use());
        }

        let line = self
            .login_queues
            .entry(digests.address_and_user)
            .or_insert_with(LoginQueue::new);
        if line.has_expired() {
            line.tried_passwords.clear();
        }
        if line.tried_passwords.len() <= DISTINCT_PASSWORDS_MAX
            && !line.tried_passwords.contains(&digests.credentials)
        {
            line.tried_passwords.push(digests.credentials);
        }
        line.last_attempt_at = Instant::now();
        Arc::clone(&line.permit)
    }

    /// How long the refusal of a newly checked password must take.
    fn refusal_delay(&self, digests: &AttemptDigests) -> Duration {
        let usual = self.last_check_duration * REFUSAL_DELAY_FACTOR;
        if self.is_brute_force_suspected(digests) {
            usual.max(BRUTE_FORCE_DELAY)
        } else {
            usual
        }
    }
}

impl Default for PasswordVerifier {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            salt: rand::random(),
            history: Mutex::new(LoginHistory {
                accepted: RecentDigests::default(),
                accepted_from_address: RecentDigests::default(),
                refused: RecentDigests::default(),
                login_queues: FxHashMap::default(),
                queues_pruned_at: Instant::now(),
                last_check_duration: INITIAL_CHECK_DURATION,
            }),
            hashing_permits: Semaphore::new(processors.div_ceil(2)),
        }
    }
}

impl PasswordVerifier {
    /// The salted hash of these byte strings. Their lengths are hashed too, so that different
    /// splits of the same bytes give different hashes.
    fn salted_digest(&self, parts: &[&[u8]]) -> Digest {
        let mut hasher = Sha256::new_with_prefix(self.salt);
        for part in parts {
            hasher.update(part.len().to_le_bytes());
            hasher.update(part);
        }
        hasher.finalize().into()
    }

    fn attempt_digests(&self, attempt: &LoginAttempt) -> AttemptDigests {
        let user = attempt.user.as_bytes();
        let source = source_address_of(attempt.client_address).to_string();
        let stored_hash: &[u8] = match &attempt.password_hash {
            Some(hash) => hash.as_bytes(),
            None => &[],
        };
        let address_and_user = self.salted_digest(&[source.as_bytes(), user]);
        let credentials = self.salted_digest(&[user, stored_hash, &attempt.password]);
        AttemptDigests {
            address_and_user,
            credentials,
            address_and_credentials: self.salted_digest(&[&address_and_user, &credentials]),
        }
    }

    /// Makes room to remember the passwords of `count` users, so that no slow hashes are needed
    /// when many devices reconnect at once.
    pub fn reserve_for_users(&self, count: usize) {
        self.history.lock().accepted.extra_capacity = count;
    }

    /// Whether the password can be accepted at once: it is correct without computing a slow hash,
    /// and no brute-force attack is suspected. If not, [`PasswordVerifier::verify`] decides.
    pub fn is_known_correct(&self, attempt: &LoginAttempt) -> bool {
        let digests = self.attempt_digests(attempt);
        let mut state = self.history.lock();
        if state.is_brute_force_suspected(&digests) {
            return false;
        }
        state.verify_without_slow_hash(attempt, &digests)
    }

    /// Whether this password was refused lately.
    fn is_known_wrong(&self, digests: &AttemptDigests) -> bool {
        self.history.lock().refused.contains(&digests.credentials)
    }

    /// Whether the password is right.
    ///
    /// If the future is dropped while it waits in its login queue, there is no check. A check that
    /// has begun runs to completion and blocks that queue, so a client cannot get extra checks by
    /// disconnecting.
    pub async fn verify(self: &Arc<Self>, attempt: LoginAttempt) -> bool {
        if self.is_known_correct(&attempt) {
            return true;
        }
        let digests = self.attempt_digests(&attempt);
        let has_worked_before = self
            .history
            .lock()
            .accepted_from_address
            .contains(&digests.address_and_credentials);
        if has_worked_before {
            sleep(BRUTE_FORCE_DELAY).await;
            return true;
        }

        if !self.is_known_wrong(&digests) {
            let line = self.history.lock().join_login_queue(&digests);
            line.notified().await;
            let permit = LoginPermit(line);
            // Another login may have tried the same password while this one waited.
            if !self.is_known_wrong(&digests) {
                let task =
                    tokio::spawn(Arc::clone(self).verify_with_permit(attempt, digests, permit));
                return task.await.unwrap_or(false);
            }
        }

        let check_time = self.history.lock().last_check_duration;
        sleep(check_time * REFUSAL_DELAY_FACTOR).await;
        false
    }

    /// Checks the password of the login that holds the permit of its login queue, and caches the
    /// result. A refusal keeps the permit during its delay, so that the next attempt has to wait.
    async fn verify_with_permit(
        self: Arc<Self>,
        attempt: LoginAttempt,
        digests: AttemptDigests,
        _permit: LoginPermit,
    ) -> bool {
        let started = Instant::now();
        if self
            .history
            .lock()
            .verify_without_slow_hash(&attempt, &digests)
        {
            return true;
        }

        if let Some(hash) = attempt.password_hash.clone()
            && hash.algorithm() == HashAlgorithm::Argon2id
        {
            let _processor = self.hashing_permits.acquire().await;
            // Meanwhile, a login from another address may have proved the same password.
            if self
                .history
                .lock()
                .verify_without_slow_hash(&attempt, &digests)
            {
                return true;
            }

            let hash_started = Instant::now();
            let password = attempt.password;
            let verification = tokio::task::spawn_blocking(move || hash.verify(&password));
            let Ok(is_right) = verification.await else {
                return false;
            };

            let mut state = self.history.lock();
            state.last_check_duration = hash_started.elapsed();
            if is_right {
                state.accepted.insert(digests.credentials);
                state
                    .accepted_from_address
                    .insert(digests.address_and_credentials);
                return true;
            }
        }

        let refusal_time = self.history.lock().refusal_delay(&digests);
        tokio::time::sleep_until(started + refusal_time).await;
        self.history.lock().refused.insert(digests.credentials);
        false
    }

    /// Hashes a new password with a random salt. A slow algorithm runs on another thread.
    pub async fn hash_password(algorithm: HashAlgorithm, password: Vec<u8>) -> PasswordHash {
        let compute = move || PasswordHash::new(algorithm, rand::random(), &password);
        if algorithm == HashAlgorithm::Argon2id {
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
            client_address: PEER,
            user: "mole".to_owned(),
            password_hash: hash.cloned(),
            password: password.to_vec(),
        }
    }

    async fn check(
        passwords: &Arc<PasswordVerifier>,
        hash: Option<&PasswordHash>,
        password: &[u8],
    ) -> bool {
        passwords.verify(attempt(hash, password)).await
    }

    #[tokio::test]
    async fn a_password_that_was_right_is_known_until_it_changes() {
        let passwords = Arc::new(PasswordVerifier::default());
        let hash =
            PasswordVerifier::hash_password(HashAlgorithm::Argon2id, b"secret".to_vec()).await;
        assert!(!passwords.is_known_correct(&attempt(Some(&hash), b"secret")));
        assert!(!check(&passwords, Some(&hash), b"Secret").await);
        assert!(!passwords.is_known_correct(&attempt(Some(&hash), b"Secret")));
        assert!(check(&passwords, Some(&hash), b"secret").await);
        assert!(passwords.is_known_correct(&attempt(Some(&hash), b"secret")));
        assert!(!passwords.is_known_correct(&attempt(Some(&hash), b"Secret")));
        let same_password =
            PasswordVerifier::hash_password(HashAlgorithm::Argon2id, b"secret".to_vec()).await;
        assert!(!passwords.is_known_correct(&attempt(Some(&same_password), b"secret")));
        assert!(!check(&passwords, None, b"secret").await);
    }

    #[tokio::test]
    async fn hashes_of_rabbitmq_are_checked_at_once() {
        let passwords = Arc::new(PasswordVerifier::default());
        let hash = PasswordVerifier::hash_password(HashAlgorithm::Sha256, b"secret".to_vec()).await;
        assert!(
            passwords.is_known_correct(&attempt(Some(&hash), b"secret"))
                && check(&passwords, Some(&hash), b"secret").await
        );
        assert!(
            !passwords.is_known_correct(&attempt(Some(&hash), b"other"))
                && !check(&passwords, Some(&hash), b"other").await
        );
    }

    /// Starts logins with these wrong passwords, and returns when all have arrived.
    async fn guess(
        passwords: &Arc<PasswordVerifier>,
        hash: &PasswordHash,
        wrong: impl Iterator<Item = u32>,
    ) {
        for number in wrong {
            let passwords = passwords.clone();
            let attempt = attempt(Some(hash), &number.to_le_bytes());
            tokio::spawn(async move { passwords.verify(attempt).await });
        }
        tokio::spawn(async {}).await.expect("tasks run in order");
    }

    #[tokio::test]
    async fn an_outdated_password_delays_nobody() {
        let hash = PasswordVerifier::hash_password(HashAlgorithm::Sha256, b"secret".to_vec()).await;
        let passwords = Arc::default();
        guess(&passwords, &hash, std::iter::repeat_n(0, 200)).await;
        assert!(passwords.is_known_correct(&attempt(Some(&hash), b"secret")));
    }

    #[tokio::test]
    async fn guesses_get_no_quick_answer_and_the_right_password_overtakes_them() {
        let hash = PasswordVerifier::hash_password(HashAlgorithm::Sha256, b"secret".to_vec()).await;
        for has_worked_before in [false, true] {
            let passwords = Arc::default();
            assert!(!has_worked_before || check(&passwords, Some(&hash), b"secret").await);
            guess(&passwords, &hash, 0..200).await;
            assert!(!passwords.is_known_correct(&attempt(Some(&hash), b"secret")));
            assert!(check(&passwords, Some(&hash), b"secret").await);
            assert!(passwords.history.lock().refused.members.len() <= 3);
            let mut elsewhere = attempt(Some(&hash), b"secret");
            elsewhere.client_address = Ipv4Addr::new(192, 0, 2, 1).into();
            assert!(passwords.is_known_correct(&elsewhere));
        }
    }

    #[test]
    fn every_user_has_room_for_a_password() {
        let passwords = PasswordVerifier::default();
        let users = 2 * CACHED_VERDICTS_MAX;
        passwords.reserve_for_users(users);
        for number in 0..users {
            let mut digest = Digest::default();
            digest[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            passwords.history.lock().accepted.insert(digest);
        }
        assert_eq!(passwords.history.lock().accepted.members.len(), users);
    }

    #[test]
    fn what_is_kept_in_memory_is_bounded() {
        let passwords = PasswordVerifier::default();
        let mut state = passwords.history.lock();
        for number in 0..CACHED_VERDICTS_MAX + 10 {
            let mut attempt = attempt(None, b"");
            attempt.user = number.to_string();
            let digests = passwords.attempt_digests(&attempt);
            state.refused.insert(digests.credentials);
            state.join_login_queue(&digests);
        }
        state.queues_pruned_at -= 2 * GUESS_HISTORY_TTL;
        for line in state.login_queues.values_mut() {
            line.last_attempt_at -= 2 * GUESS_HISTORY_TTL;
        }
        state.join_login_queue(&passwords.attempt_digests(&attempt(None, b"")));
        assert_eq!(
            (state.refused.members.len(), state.login_queues.len()),
            (CACHED_VERDICTS_MAX, 1)
        );
    }
}
