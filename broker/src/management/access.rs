//! Authentication and authorisation: Basic authentication, the console's tokens, user tags, and access to virtual hosts.
//!
//! Password guessing is throttled: an address with many failed logins gets one check per second. Credentials that
//! recently succeeded from that address are exempt, so that a monitor behind the same proxy keeps working.
//! Failures from one IPv6 /64 count as failures from one address.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustc_hash::FxHashMap;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep_until};
use warren_cluster::admission::source_of;
use warren_core::auth::may_connect_from;
use warren_core::metadata::{Catalog, User, View};
use warren_runtime::passwords::Passwords;
use warren_runtime::statistics::Statistics;

use super::answer::Answer;
use super::request::{Call, Login};
use super::sign_in;
use crate::admin::Admin;

/// An address is throttled after this many failed logins. The count resets after a [`WINDOW`] without failures.
const FREE_FAILURES: u32 = 20;
const WINDOW: Duration = Duration::from_secs(60);
/// The interval between password checks for a throttled address.
const THROTTLE_INTERVAL: Duration = Duration::from_secs(1);
/// How many requests from one throttled address may wait for a password check. Further ones are refused.
const WAITING_MAX: u32 = 16;
/// How long credentials are exempt from throttling after a successful login.
const EXEMPTION_TTL: Duration = Duration::from_secs(600);
/// The size limit for the table of addresses, and for the table of successful logins.
const REMEMBERED_MAX: usize = 4_096;

/// The access level that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// No credentials are needed.
    Anybody,
    /// Any user, so that one who has lost all tags can still sign out.
    Authenticated,
    /// A user with any of the tags that the management API knows.
    Management,
    /// Like `Management`, with access to the virtual host in the path.
    Vhost,
    /// Like `Vhost`, but a user with the tag monitoring needs no access to the virtual host.
    VhostOrMonitoring,
    Monitoring,
    /// A policymaker with access to the virtual host in the path.
    Policymaker,
    Administrator,
}

impl Access {
    /// Describes this access level for the OpenAPI document.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Anybody => "No credentials needed.",
            Self::Authenticated => "For any user.",
            Self::Management => "For users with any management tag.",
            Self::Vhost => "For users with any management tag and access to the virtual host.",
            Self::VhostOrMonitoring => {
                "For users with access to the virtual host and any management tag, or with the tag monitoring."
            }
            Self::Monitoring => "For users with the tag monitoring or administrator.",
            Self::Policymaker => "For users with the tag policymaker or administrator.",
            Self::Administrator => "For users with the tag administrator.",
        }
    }

    /// Whether the user's tags and permissions suffice for the call.
    pub(super) fn check(self, user: &User, call: &Call, catalog: &Catalog) -> Result<(), Answer> {
        if self != Self::Authenticated && !is_manager(user) {
            return Err(Answer::not_authorised("Not management user"));
        }
        let refused = match self {
            Self::Monitoring if !is_monitor(user) => Some("Not monitor user"),
            Self::Policymaker if !is_policymaker(user) => Some("User not authorised to access object"),
            Self::Administrator if !is_administrator(user) => Some("Not administrator user"),
            _ => None,
        };
        if let Some(reason) = refused {
            return Err(Answer::not_authorised(reason));
        }
        let needs_vhost = match self {
            Self::Vhost | Self::Policymaker => true,
            Self::VhostOrMonitoring => !is_monitor(user),
            _ => false,
        };
        if needs_vhost {
            let named = call.names.iter().filter(|(key, _)| *key == "vhost");
            let named = named.map(|(_, vhost)| vhost.as_str()).chain(call.header("x-vhost"));
            for vhost in named {
                if !may_see(user, vhost, catalog) {
                    return Err(Answer::missing("Not Found"));
                }
            }
        }
        Ok(())
    }
}

fn is_manager(user: &User) -> bool {
    let tags = ["management", "policymaker", "monitoring", "administrator"];
    tags.iter().any(|tag| user.has_tag(tag))
}

/// Whether the user may see other users' objects, such as their connections.
pub(super) fn is_monitor(user: &User) -> bool {
    user.has_tag("monitoring") || is_administrator(user)
}

fn is_policymaker(user: &User) -> bool {
    user.has_tag("policymaker") || is_administrator(user)
}

pub(super) fn is_administrator(user: &User) -> bool {
    user.has_tag("administrator")
}

/// Whether the user may see the objects in the virtual host.
pub(super) fn may_see(user: &User, vhost: &str, catalog: &Catalog) -> bool {
    is_administrator(user) || catalog.permission(&user.name, vhost).is_some()
}

/// Whether the user may see the virtual host itself and its totals.
pub(super) fn may_list(user: &User, vhost: &str, catalog: &Catalog) -> bool {
    is_monitor(user) || may_see(user, vhost, catalog)
}

/// The failed logins and the throttling state of one address.
#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    since: Instant,
    /// The time of the latest scheduled password check.
    next: Instant,
    waiting: u32,
}

/// Authenticates requests and throttles password guessing.
pub(super) struct Logins {
    view: View,
    passwords: Arc<Passwords>,
    loopback_users: Vec<String>,
    failures: RefCell<FxHashMap<IpAddr, Failures>>,
    /// Digests of the address and credentials of successful logins, each with its expiry time.
    known: RefCell<FxHashMap<[u8; 32], Instant>>,
    salt: [u8; 16],
    statistics: Arc<Statistics>,
}

impl Logins {
    pub(super) fn new(
        view: View,
        passwords: Arc<Passwords>,
        loopback_users: Vec<String>,
        statistics: Arc<Statistics>,
    ) -> Self {
        Self {
            view,
            passwords,
            loopback_users,
            failures: RefCell::default(),
            known: RefCell::default(),
            salt: rand::random(),
            statistics,
        }
    }

    /// Authenticates a request by its `Authorization` header.
    pub(super) async fn login(
        &self,
        admin: &Admin,
        peer: IpAddr,
        authorization: Option<&str>,
    ) -> Result<Login, Answer> {
        let challenge = |answer: Answer| answer.with("www-authenticate", r#"Basic realm="RabbitMQ Management""#);
        let Some(authorization) = authorization else {
            return Err(challenge(refused()));
        };
        if let Some(id) = sign_in::id_in(authorization) {
            return self.login_with_token(admin, peer, &id).await;
        }
        let Some((name, password)) = credentials(authorization) else {
            return Err(refused());
        };
        let digest = self.digest(peer, &name, &password);
        let source = source_of(peer);
        self.throttle(source, &digest).await?;
        // Read the user before checking the password. Otherwise, if the password changes meanwhile, the old password
        // could get a token that is bound to the new one.
        let user = self.view.user(&name);
        let attempt = self.view.catalog().login_attempt(peer, &name, password.as_bytes());
        let is_right = self.passwords.is_known(&attempt) || {
            // Count the attempt as failed until it is verified. Otherwise a client could guess without limit by
            // disconnecting early or by sending many requests at once.
            self.failed(source);
            let is_right = self.passwords.check(attempt).await;
            if is_right {
                self.undo_failure(source);
            }
            is_right
        };
        // The user may have been deleted meanwhile.
        let user = user.filter(|_| is_right && self.view.user(&name).is_some());
        self.statistics.http_login(peer, &name, user.is_some());
        let Some(user) = user else {
            return Err(refused());
        };
        self.check_address(&name, peer)?;
        let mut known = self.known.borrow_mut();
        if known.len() >= REMEMBERED_MAX && !known.contains_key(&digest) {
            let now = Instant::now();
            known.retain(|_, until| *until > now);
        }
        if known.len() < REMEMBERED_MAX {
            known.insert(digest, Instant::now() + EXEMPTION_TTL);
        }
        Ok(Login { user })
    }

    async fn login_with_token(&self, admin: &Admin, peer: IpAddr, id: &str) -> Result<Login, Answer> {
        // An unknown token costs a query of all nodes, so it is throttled like a guessed password.
        let (source, is_unknown) = (source_of(peer), !admin.knows_sign_in(id));
        if is_unknown {
            self.throttle(source, &self.digest(peer, "", id)).await?;
            self.failed(source);
        }
        let user = sign_in::user(admin, id).await.ok_or_else(refused)?;
        if is_unknown {
            self.undo_failure(source);
        }
        self.check_address(user.name.as_str(), peer)?;
        Ok(Login { user })
    }

    fn check_address(&self, user: &str, peer: IpAddr) -> Result<(), Answer> {
        if !may_connect_from(user, peer, &self.loopback_users) {
            return Err(Answer::not_authorised("User can only log in via localhost"));
        }
        Ok(())
    }

    fn digest(&self, peer: IpAddr, name: &str, password: &str) -> [u8; 32] {
        let digest = Sha256::new_with_prefix(self.salt);
        let digest = digest.chain_update(peer.to_string()).chain_update([0]);
        let digest = digest.chain_update(name).chain_update([0]).chain_update(password);
        digest.finalize().into()
    }

    /// If the address is throttled, waits until its next password check is due.
    async fn throttle(&self, peer: IpAddr, digest: &[u8; 32]) -> Result<(), Answer> {
        let now = Instant::now();
        let turn = {
            let mut failures = self.failures.borrow_mut();
            let Some(failures) = failures.get_mut(&peer) else {
                return Ok(());
            };
            if failures.since + WINDOW < now && failures.waiting == 0 {
                failures.count = 0;
            }
            let is_known = self.known.borrow().get(digest).is_some_and(|until| *until > now);
            if failures.count < FREE_FAILURES || is_known {
                return Ok(());
            }
            if failures.waiting >= WAITING_MAX {
                let answer = Answer::error(429, "too_many_requests", "Too many wrong logins from this address");
                return Err(answer.with("retry-after", WAITING_MAX.to_string()));
            }
            failures.waiting += 1;
            failures.next = failures.next.max(now) + THROTTLE_INTERVAL;
            failures.next
        };
        let _guard = WaitGuard(self, peer);
        sleep_until(turn).await;
        Ok(())
    }

    /// Undoes one call of [`Self::failed`].
    fn undo_failure(&self, peer: IpAddr) {
        if let Some(failures) = self.failures.borrow_mut().get_mut(&peer) {
            failures.count = failures.count.saturating_sub(1);
        }
    }

    fn failed(&self, peer: IpAddr) {
        let now = Instant::now();
        let mut failures = self.failures.borrow_mut();
        if failures.len() >= REMEMBERED_MAX && !failures.contains_key(&peer) {
            evict_oldest(&mut failures);
        }
        let entry = failures.entry(peer).or_insert(Failures {
            count: 0,
            since: now,
            next: now,
            waiting: 0,
        });
        entry.count = entry.count.saturating_add(1);
        entry.since = now;
    }
}

fn refused() -> Answer {
    Answer::error(401, "not_authorized", "Not_Authorized")
}

/// Removes the address whose last failure is the oldest. Addresses with waiting requests are evicted last.
fn evict_oldest(failures: &mut FxHashMap<IpAddr, Failures>) {
    let oldest = failures
        .iter()
        .min_by_key(|(_, known)| (known.waiting > 0, known.since));
    if let Some((&address, _)) = oldest {
        failures.remove(&address);
    }
}

/// Releases a throttled request's waiting slot on drop, even if the client disconnects during the wait.
struct WaitGuard<'a>(&'a Logins, IpAddr);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if let Some(failures) = self.0.failures.borrow_mut().get_mut(&self.1) {
            failures.waiting = failures.waiting.saturating_sub(1);
        }
    }
}

/// User and password of Basic authentication.
fn credentials(authorization: &str) -> Option<(String, String)> {
    let (scheme, value) = authorization.trim().split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = String::from_utf8(BASE64.decode(value.trim()).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

/// The authenticated user, or 401.
pub(super) fn user_of(call: &Call) -> Result<&Arc<User>, Answer> {
    let login = call.login.as_ref();
    login
        .map(|login| &login.user)
        .ok_or_else(|| Answer::not_authorised("Not management user"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_address_without_waiting_requests_is_evicted() {
        let now = Instant::now();
        let address = |host: u8| IpAddr::from([10, 0, 0, host]);
        let mut failures = FxHashMap::default();
        for (host, waiting) in [(1_u8, 1), (2, 0), (3, 0)] {
            let known = Failures {
                count: 1,
                since: now + Duration::from_secs(u64::from(host)),
                next: now,
                waiting,
            };
            failures.insert(address(host), known);
        }
        evict_oldest(&mut failures);
        let kept = [1, 2, 3].map(|host| failures.contains_key(&address(host)));
        assert_eq!(kept, [true, false, true]);
    }
}
