//! Chooses among the LDAP servers, and keeps connections open between checks. A *check* is one
//! login or one permission check. A *kept* connection is one that is still open from an earlier
//! request.
//!
//! A check has its connection to itself and binds before its first search, so no search runs under
//! another check's bind. A server that has failed is tried last until it answers again. A *probe*,
//! which is a request in the background, detects the recovery, so that no client has to wait for a
//! dead server.

use std::sync::{Arc, Weak};
use std::time::Duration;

use ldap3::{LdapResult, Scope, SearchEntry};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use warren_cluster::tls::Credentials;
use warren_config::Address;
use warren_config::auth::ldap::Ldap as Options;
use warren_machines::auth::DenialReason::{self, NoUsableAnswer, Refused};
use warren_session::logins::LoginTrace;

use super::connection::Connection;
use super::directory::{BindCredentials, Directory, Search};

/// The pause between the probes of a server that has failed.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// How often the background task closes a server's idle connections, and checks whether a probe is
/// due.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

// Result codes: RFC 4511, appendix A.
const SUCCESS: u32 = 0;
const INAPPROPRIATE_AUTHENTICATION: u32 = 48;
const BUSY_OR_UNAVAILABLE_CODES: [u32; 2] = [51, 52];
/// The result codes with which servers refuse a bind for a wrong name or password, or a locked
/// account.
const BIND_REFUSED_CODES: [u32; 7] = [19, 32, 34, 48, 49, 50, 53];

/// What Active Directory means by `data 52e` and the like in its answer to a bind.
const ACTIVE_DIRECTORY_CODES: [(&str, &str); 10] = [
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

/// The configured LDAP servers, with their idle connections.
pub(super) struct Pool {
    servers: Vec<Server>,
    tls: Option<Credentials>,
    use_starttls: bool,
    /// The time limit for the last attempt at a request.
    last_attempt_timeout: Duration,
    /// The time limit for each attempt but the last. It is short enough that one login or
    /// permission check has time to try a pooled connection, and then a new connection to each
    /// server.
    attempt_timeout: Duration,
    /// For how long an unused connection is kept. With zero, none is kept.
    idle_timeout: Duration,
}

struct Server {
    address: Address,
    state: Mutex<ServerState>,
}

#[derive(Default)]
struct ServerState {
    /// The unused connections, oldest first. Their number never exceeds that of the checks that
    /// have run concurrently.
    idle_connections: Vec<IdleConnection>,
    /// When the server last failed. `None` if it has never failed, or has answered since.
    failed_at: Option<Instant>,
}

struct IdleConnection {
    connection: Connection,
    last_used_at: Instant,
}

/// The [`Directory`] of one login or permission check. It takes a connection from the pool only
/// when it first needs one. Dropping it returns the connection to the pool.
pub(super) struct PooledDirectory<'a> {
    pool: &'a Pool,
    trace: &'a LoginTrace,
    /// The credentials with which the searches run; `None` until they are set.
    credentials: Option<BindCredentials>,
    /// The connection in use, with its server. A request takes it out of this field while it runs,
    /// so that cancelling the request closes the connection.
    held_connection: Option<(&'a Server, Connection)>,
    /// Whether the held connection is already bound with `credentials`.
    is_bound: bool,
    /// The first `DenialReason::NoUsableAnswer` of this check. All further requests return it at
    /// once, so that the check neither waits for a second timeout nor repeats a bind with a wrong
    /// password.
    first_failure: Option<DenialReason>,
}

/// The entries that a search has found, or none for a bind without a search.
type SearchResult = Result<Vec<SearchEntry>, DenialReason>;

impl Pool {
    /// Reads the files for TLS, and starts a maintenance task for each server. `check_timeout` is
    /// the limit for a whole login or permission check.
    pub(super) fn new(
        options: &Options,
        addresses: &[Address],
        check_timeout: Duration,
    ) -> anyhow::Result<Arc<Self>> {
        let tls = if options.use_ssl || options.use_starttls {
            Some(Credentials::load_for_client(options.tls.clone())?)
        } else {
            None
        };
        let servers = addresses
            .iter()
            .map(|address| Server {
                address: address.clone(),
                state: Mutex::default(),
            })
            .collect();
        let request_timeout = Duration::from_millis(options.timeout_ms);
        let attempts_max = u32::try_from(addresses.len() + 1)?;

        let pool = Arc::new(Self {
            servers,
            tls,
            use_starttls: options.use_starttls,
            last_attempt_timeout: request_timeout,
            attempt_timeout: request_timeout.min(check_timeout / attempts_max),
            idle_timeout: Duration::from_millis(options.idle_timeout_ms),
        });
        for index in 0..addresses.len() {
            crate::LOGIN_RUNTIME.spawn(Self::maintain_server(Arc::downgrade(&pool), index));
        }
        Ok(pool)
    }

    /// Returns the handle through which one login or permission check accesses the directory. No
    /// connection is taken yet.
    pub(super) fn open_directory<'a>(&'a self, trace: &'a LoginTrace) -> PooledDirectory<'a> {
        PooledDirectory {
            pool: self,
            trace,
            credentials: None,
            held_connection: None,
            is_bound: false,
            first_failure: None,
        }
    }

    async fn connect(&self, server: &Server) -> anyhow::Result<Connection> {
        let opening = Connection::open(&server.address, self.tls.as_ref(), self.use_starttls);
        Box::pin(opening).await
    }

    /// Closes a server's connections that have been idle for too long, and probes the server after
    /// a failure. Ends when the pool is dropped.
    async fn maintain_server(pool: Weak<Self>, index: usize) {
        while let Some(pool) = pool.upgrade() {
            let server = &pool.servers[index];
            server.close_connections_idle_for(pool.idle_timeout);

            let is_probe_due = server
                .failed_at()
                .is_some_and(|failed_at| failed_at.elapsed() >= PROBE_INTERVAL);
            if is_probe_due {
                match timeout(pool.attempt_timeout, pool.probe_server(server)).await {
                    Ok(Ok(())) => server.on_answer(),
                    _ => server.state.lock().failed_at = Some(Instant::now()),
                }
            }
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Reads a server's root entry on a new connection. Any answer but "busy" or "unavailable" is a
    /// success.
    async fn probe_server(&self, server: &Server) -> anyhow::Result<()> {
        let root_entry = Search {
            base: "",
            scope: Scope::Base,
            attribute_filter: None,
            returned_attribute: None,
        };
        let mut connection = self.connect(server).await?;
        let (result, _entries) = connection.search(root_entry).await?;
        ensure_available(&result)
    }
}

impl Server {
    fn failed_at(&self) -> Option<Instant> {
        self.state.lock().failed_at
    }

    /// Takes the most recently used of the idle connections.
    fn take_idle_connection(&self) -> Option<Connection> {
        let idle = self.state.lock().idle_connections.pop()?;
        Some(idle.connection)
    }

    fn close_connections_idle_for(&self, idle_timeout: Duration) {
        let idle_connections = &mut self.state.lock().idle_connections;
        idle_connections.retain(|idle| idle.last_used_at.elapsed() < idle_timeout);
    }

    /// Notes that the server works, and logs that if it had failed.
    fn on_answer(&self) {
        let previous_failure = self.state.lock().failed_at.take();
        if previous_failure.is_some() {
            tracing::info!(server = %self.address, "an LDAP server answers again");
        }
    }

    /// Notes that the server has failed, and logs that unless it had failed already.
    fn on_failure(&self, reason: &str) {
        let previous_failure = self.state.lock().failed_at.replace(Instant::now());
        if previous_failure.is_none() {
            tracing::warn!(server = %self.address, reason, "an LDAP server has failed");
        }
    }
}

impl Directory for PooledDirectory<'_> {
    fn set_bind_credentials(&mut self, account: BindCredentials) {
        self.credentials = Some(account);
        self.is_bound = false;
    }

    async fn bind(&mut self, account: BindCredentials) -> Result<(), DenialReason> {
        self.set_bind_credentials(account);
        self.bind_and_search(None).await?;
        Ok(())
    }

    async fn search(&mut self, search: Search<'_>) -> SearchResult {
        self.bind_and_search(Some(search)).await
    }
}

impl<'a> PooledDirectory<'a> {
    /// Binds if that is needed, and then runs `search` if one is given. After one failure, all
    /// requests fail at once.
    async fn bind_and_search(&mut self, search: Option<Search<'_>>) -> SearchResult {
        if let Some(failure) = &self.first_failure {
            return Err(failure.clone());
        }

        let answer = Box::pin(self.try_servers(search)).await;
        if let Err(failure @ NoUsableAnswer(_)) = &answer {
            self.first_failure = Some(failure.clone());
        }
        answer
    }

    /// Tries the request on an already open connection, if there is one, and then on a new
    /// connection to each server, until a server answers.
    async fn try_servers(&mut self, search: Option<Search<'_>>) -> SearchResult {
        let mut untried_servers: Vec<&'a Server> = self.pool.servers.iter().collect();
        let mut failures = Vec::new();

        while let Some(best) = best_server_index(&untried_servers) {
            let mut kept = self.held_connection.take();
            if kept.is_none() {
                self.is_bound = false;
                let is_first_attempt = failures.is_empty();
                if is_first_attempt {
                    let server = untried_servers[best];
                    kept = server.take_idle_connection().map(|idle| (server, idle));
                }
            }

            // A server counts as tried only after an attempt on a new connection.
            let (server, kept_connection) = match kept {
                Some((server, connection)) => (server, Some(connection)),
                None => (untried_servers.remove(best), None),
            };
            let is_new_connection = kept_connection.is_none();
            let limit = if untried_servers.is_empty() {
                self.pool.last_attempt_timeout
            } else {
                self.pool.attempt_timeout
            };

            let outcome = timeout(limit, self.try_on_server(server, kept_connection, search)).await;
            let (reason, has_server_failed) = match outcome {
                Ok(Ok((connection, answer))) => {
                    server.on_answer();
                    self.held_connection = Some((server, connection));
                    return answer;
                }
                // An error on a reused connection does not mean that the server has failed: servers
                // close idle connections.
                Ok(Err(error)) => (format!("{error:#}"), is_new_connection),
                Err(_) => (format!("no answer within {} ms", limit.as_millis()), true),
            };

            server.state.lock().idle_connections.clear();
            if has_server_failed {
                server.on_failure(&reason);
            }
            let failure = format!("{}: {reason}", server.address);
            self.trace.record_step(|| failure.clone());
            failures.push(failure);
        }
        Err(NoUsableAnswer(failures.join("; ")))
    }

    /// Makes one attempt at a request, on `kept_connection` or else on a new connection: binds if
    /// necessary, and then runs `search`, if any. Returns the connection with the server's answer,
    /// which is final even if it is a refusal. An `Err` means that the request should be retried on
    /// another connection.
    async fn try_on_server(
        &mut self,
        server: &Server,
        kept_connection: Option<Connection>,
        search: Option<Search<'_>>,
    ) -> anyhow::Result<(Connection, SearchResult)> {
        let mut connection = match kept_connection {
            Some(connection) => connection,
            None => self.pool.connect(server).await?,
        };
        let Some(account) = &self.credentials else {
            let failure =
                NoUsableAnswer("the query needs the user's password, or other_bind".into());
            return Ok((connection, Err(failure)));
        };

        if !self.is_bound {
            let result = connection.bind(account).await?;
            ensure_available(&result)?;
            let summary = describe_bind(server, account, &result);
            self.trace.record_step(|| summary.clone());

            let is_anonymous = account.name.is_empty();
            match result.rc {
                SUCCESS => {}
                // The server refuses anonymous binds, but may allow anonymous searches. A refused
                // bind leaves the connection anonymous too (RFC 4513, 4), so the search is tried.
                INAPPROPRIATE_AUTHENTICATION if is_anonymous && search.is_some() => {}
                // A bind without a search checks a user's password, so its failure refuses the
                // user. A failed bind before a search counts as a failure of the backend.
                code if search.is_none() && BIND_REFUSED_CODES.contains(&code) => {
                    return Ok((connection, Err(Refused(summary))));
                }
                _ => return Ok((connection, Err(NoUsableAnswer(summary)))),
            }
            self.is_bound = true;
        }

        let Some(search) = search else {
            return Ok((connection, Ok(Vec::new())));
        };
        let (result, entries) = connection.search(search).await?;
        ensure_available(&result)?;
        if result.rc != SUCCESS {
            let explanation = describe_result(&result, account);
            let refusal = Refused(format!("search at '{}': {explanation}", search.base));
            return Ok((connection, Err(refusal)));
        }
        Ok((connection, Ok(entries)))
    }
}

impl Drop for PooledDirectory<'_> {
    fn drop(&mut self) {
        let Some((server, connection)) = self.held_connection.take() else {
            return;
        };
        if !self.pool.idle_timeout.is_zero() {
            server.state.lock().idle_connections.push(IdleConnection {
                connection,
                last_used_at: Instant::now(),
            });
        }
    }
}

/// The index of the server to try next: the first that has not failed, or else the one whose
/// failure is longest ago.
fn best_server_index(servers: &[&Server]) -> Option<usize> {
    (0..servers.len()).min_by_key(|index| servers[*index].failed_at())
}

/// Fails if the server answers that it is busy or unavailable, so that another server is tried.
fn ensure_available(result: &LdapResult) -> anyhow::Result<()> {
    anyhow::ensure!(
        !BUSY_OR_UNAVAILABLE_CODES.contains(&result.rc),
        "the server is busy or unavailable"
    );
    Ok(())
}

/// Says who has bound at which server with what result, for the trace and for a denial.
fn describe_bind(server: &Server, account: &BindCredentials, result: &LdapResult) -> String {
    let name = if account.name.is_empty() {
        "nobody".into()
    } else {
        format!("'{}'", account.name)
    };
    let explanation = describe_result(result, account);
    format!("{}: bind as {name}: {explanation}", server.address)
}

/// Describes an LDAP result for traces and errors. The server's own text is included, unless it
/// contains the account's password.
fn describe_result(result: &LdapResult, account: &BindCredentials) -> String {
    let LdapResult { rc, text, .. } = result;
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

    for (code, explanation) in ACTIVE_DIRECTORY_CODES {
        if text.contains(&format!("data {code},")) {
            return format!("{meaning} (data {code}: {explanation})");
        }
    }

    let has_password = !account.password.is_empty() && text.contains(account.password.reveal());
    if text.is_empty() || has_password {
        return meaning.into();
    }
    let printable_text = text.replace(char::is_control, " ");
    format!("{meaning} ({:.200})", printable_text.trim())
}
