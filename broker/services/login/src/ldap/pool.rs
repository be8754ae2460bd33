//! Chooses the server, and keeps connections between checks.
//!
//! A check has its connection to itself and binds before its first search, so no search runs under
//! another check's bind. A server that has failed comes last until it answers again. A probe finds
//! that out, so that no client waits for it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use ldap3::{LdapResult, Scope, SearchEntry};
use tokio::time::{Instant, sleep, timeout};
use warren_cluster::tls::Credentials;
use warren_config::Address;
use warren_config::auth::ldap::Ldap as Options;
use warren_machines::auth::Denial::{self, Failed, Refused};
use warren_session::logins::Trace;

use super::connection::Connection;
use super::directory::{Account, Directory, Search};

/// The pause between the probes of a server that has failed.
const PROBE_PAUSE: Duration = Duration::from_secs(10);

// Result codes: RFC 4511, appendix A.
const SUCCESS: u32 = 0;
const INAPPROPRIATE_AUTHENTICATION: u32 = 48;
const BUSY_OR_UNAVAILABLE: [u32; 2] = [51, 52];
/// What servers answer to a bind with a wrong name or password, or with a locked account.
const ACCOUNT_REFUSED: [u32; 7] = [19, 32, 34, 48, 49, 50, 53];

/// What Active Directory means by `data 52e` and the like in its answer to a bind.
const ACTIVE_DIRECTORY: [(&str, &str); 10] = [
    ("525", "there is no such user"),
    ("52e", "the name or the password is wrong"),
    (
        "52f",
        "a restriction of the account forbids this kind of login",
    ),
    ("530", "the user may not log in at this time"),
    ("531", "the user may not log in from this machine"),
    ("532", "the password has expired"),
    ("533", "the account is disabled"),
    ("701", "the account has expired"),
    ("773", "the user must change the password"),
    ("775", "the account is locked"),
];

pub(super) struct Pool {
    servers: Vec<Server>,
    tls: Option<Credentials>,
    use_starttls: bool,
    /// The time for the last attempt at a request.
    timeout: Duration,
    /// The time for any other attempt. A check has enough for a kept connection and a new one to
    /// each server.
    patience: Duration,
    idle_timeout: Duration,
}

struct Server {
    address: Address,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each with the time of its last use, oldest first. There are no more than checks have run at
    /// a time.
    idle: Vec<(Instant, Connection)>,
    /// When it has last failed, unless it has answered since.
    failed: Option<Instant>,
}

/// One check's use of the pool. It takes a connection only when it needs one.
pub(super) struct Lease<'a> {
    pool: &'a Pool,
    trace: &'a Trace,
    account: Option<Account>,
    /// A request takes the connection out while it runs, so that a cancelled one drops it.
    held: Option<(&'a Server, Connection)>,
    /// Whether the held connection is bound as `account`.
    is_bound: bool,
    /// The answer to all further requests, so that a check neither waits twice nor repeats a wrong
    /// password.
    failure: Option<Denial>,
}

type Answer = Result<Vec<SearchEntry>, Denial>;

impl Pool {
    /// `check_time` is the limit for a whole check. Reads the files for TLS.
    pub(super) fn new(
        options: &Options,
        servers: &[Address],
        check_time: Duration,
    ) -> anyhow::Result<Arc<Self>> {
        let uses_tls = options.use_ssl || options.use_starttls;
        let timeout = Duration::from_millis(options.timeout_ms);
        let pool = Arc::new(Self {
            servers: servers
                .iter()
                .map(|address| Server {
                    address: address.clone(),
                    state: Mutex::default(),
                })
                .collect(),
            tls: uses_tls
                .then(|| Credentials::read_for_client(options.tls.clone()))
                .transpose()?,
            use_starttls: options.use_starttls,
            timeout,
            patience: timeout.min(check_time / u32::try_from(servers.len() + 1)?),
            idle_timeout: Duration::from_millis(options.idle_timeout_ms),
        });
        for index in 0..servers.len() {
            crate::RUNTIME.spawn(Self::maintain(Arc::downgrade(&pool), index));
        }
        Ok(pool)
    }

    pub(super) fn lease<'a>(&'a self, trace: &'a Trace) -> Lease<'a> {
        Lease {
            pool: self,
            trace,
            account: None,
            held: None,
            is_bound: false,
            failure: None,
        }
    }

    async fn connect(&self, server: &Server) -> anyhow::Result<Connection> {
        Box::pin(Connection::open(
            &server.address,
            self.tls.as_ref(),
            self.use_starttls,
        ))
        .await
    }

    /// Closes a server's idle connections, and probes it after a failure.
    async fn maintain(pool: Weak<Self>, index: usize) {
        while let Some(pool) = pool.upgrade() {
            let server = &pool.servers[index];
            server
                .state()
                .idle
                .retain(|(used, _)| used.elapsed() < pool.idle_timeout);
            if server
                .state()
                .failed
                .is_some_and(|failed| failed.elapsed() >= PROBE_PAUSE)
            {
                let root = Search {
                    base: "",
                    scope: Scope::Base,
                    having: None,
                    attribute: None,
                };
                let probe = async { available(pool.connect(server).await?.search(root).await?.0) };
                match timeout(pool.patience, probe).await {
                    Ok(Ok(_)) => server.on_answer(),
                    _ => server.state().failed = Some(Instant::now()),
                }
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}

impl Server {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn on_answer(&self) {
        if self.state().failed.take().is_some() {
            tracing::info!(server = %self.address, "an LDAP server answers again");
        }
    }

    fn on_failure(&self, reason: &str) {
        if self.state().failed.replace(Instant::now()).is_none() {
            tracing::warn!(server = %self.address, reason, "an LDAP server has failed");
        }
    }
}

impl Directory for Lease<'_> {
    fn act_as(&mut self, account: Account) {
        self.account = Some(account);
        self.is_bound = false;
    }

    async fn bind(&mut self, account: Account) -> Result<(), Denial> {
        self.act_as(account);
        self.request(None).await.map(drop)
    }

    async fn search(&mut self, search: Search<'_>) -> Answer {
        self.request(Some(search)).await
    }
}

impl<'a> Lease<'a> {
    /// Binds if that is needed, and then searches.
    async fn request(&mut self, search: Option<Search<'_>>) -> Answer {
        self.failure.clone().map_or(Ok(()), Err)?;
        let answer = Box::pin(self.try_servers(search)).await;
        if let Err(failure @ Failed(_)) = &answer {
            self.failure = Some(failure.clone());
        }
        answer
    }

    /// Tries a kept connection, and then a new one to each server.
    async fn try_servers(&mut self, search: Option<Search<'_>>) -> Answer {
        let (mut untried, mut reasons): (Vec<&'a Server>, _) =
            (self.pool.servers.iter().collect(), Vec::new());
        while let Some(best) = (0..untried.len()).min_by_key(|index| untried[*index].state().failed)
        {
            let mut kept = self.held.take();
            self.is_bound &= kept.is_some();
            if kept.is_none() && reasons.is_empty() {
                kept = untried[best]
                    .state()
                    .idle
                    .pop()
                    .map(|(_, connection)| (untried[best], connection));
            }
            let (server, kept) = kept.unzip();
            let server = server.unwrap_or_else(|| untried.remove(best));
            let is_new = kept.is_none();
            let limit = if untried.is_empty() {
                self.pool.timeout
            } else {
                self.pool.patience
            };
            let (reason, has_failed) =
                match timeout(limit, self.attempt(server, kept, search)).await {
                    Ok(Ok((connection, answer))) => {
                        server.on_answer();
                        self.held = Some((server, connection));
                        return answer;
                    }
                    // Servers close the connections that are idle for too long.
                    Ok(Err(error)) => (format!("{error:#}"), is_new),
                    Err(_) => (format!("no answer within {} ms", limit.as_millis()), true),
                };
            server.state().idle.clear();
            if has_failed {
                server.on_failure(&reason);
            }
            let reason = format!("{}: {reason}", server.address);
            self.trace.note(|| reason.clone());
            reasons.push(reason);
        }
        Err(Failed(reasons.join("; ")))
    }

    /// An error means that another connection may do better.
    async fn attempt(
        &mut self,
        server: &Server,
        kept: Option<Connection>,
        search: Option<Search<'_>>,
    ) -> anyhow::Result<(Connection, Answer)> {
        let mut connection = match kept {
            Some(connection) => connection,
            None => self.pool.connect(server).await?,
        };
        let Some(account) = &self.account else {
            return Ok((
                connection,
                Err(Failed(
                    "the query needs the user's password, or other_bind".into(),
                )),
            ));
        };
        if !self.is_bound {
            let result = available(connection.bind(account).await?)?;
            let is_anonymous = account.name.is_empty();
            let who = if is_anonymous {
                "nobody".into()
            } else {
                format!("'{}'", account.name)
            };
            let outcome = format!(
                "{}: bind as {who}: {}",
                server.address,
                explain(&result, account)
            );
            self.trace.note(|| outcome.clone());
            match result.rc {
                SUCCESS => {}
                // A refused bind leaves the connection anonymous too (RFC 4513, 4), and searches
                // may be allowed.
                INAPPROPRIATE_AUTHENTICATION if is_anonymous && search.is_some() => {}
                code if search.is_none() && ACCOUNT_REFUSED.contains(&code) => {
                    return Ok((connection, Err(Refused(outcome))));
                }
                _ => return Ok((connection, Err(Failed(outcome)))),
            }
            self.is_bound = true;
        }
        let Some(search) = search else {
            return Ok((connection, Ok(Vec::new())));
        };
        let (result, entries) = connection.search(search).await?;
        let answer = match available(result)? {
            LdapResult { rc: SUCCESS, .. } => Ok(entries),
            result => Err(Refused(format!(
                "search at '{}': {}",
                search.base,
                explain(&result, account)
            ))),
        };
        Ok((connection, answer))
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if let Some((server, connection)) = self
            .held
            .take()
            .filter(|_| !self.pool.idle_timeout.is_zero())
        {
            server.state().idle.push((Instant::now(), connection));
        }
    }
}

fn available(result: LdapResult) -> anyhow::Result<LdapResult> {
    anyhow::ensure!(
        !BUSY_OR_UNAVAILABLE.contains(&result.rc),
        "the server is busy or unavailable"
    );
    Ok(result)
}

/// The result in words, with the server's own text unless that has the account's password.
fn explain(LdapResult { rc, text, .. }: &LdapResult, account: &Account) -> String {
    let meaning = match *rc {
        SUCCESS => return "accepted".into(),
        3 | 4 | 11 => "a limit of the server is exceeded",
        8 | 13 => "the server demands TLS",
        10 => "a referral to another server, which is not followed",
        32 => "the entry does not exist or is hidden",
        34 => "invalid DN",
        49 => "invalid credentials",
        50 => "insufficient access rights",
        _ => &format!("result code {rc}"),
    };
    let has_password = !account.password.is_empty() && text.contains(account.password.reveal());
    match ACTIVE_DIRECTORY
        .iter()
        .find(|(code, _)| text.contains(&format!("data {code},")))
    {
        Some((code, words)) => format!("{meaning} (data {code}: {words})"),
        None if text.is_empty() || has_password => meaning.into(),
        None => format!(
            "{meaning} ({:.200})",
            text.replace(char::is_control, " ").trim()
        ),
    }
}
