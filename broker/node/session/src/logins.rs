//! The chain of backends that checks logins, and answers the questions about permissions that need
//! a server.
//!
//! The first backend that accepts a login decides. One that refuses or fails passes the login on to
//! the next one. One that is slow does not, or a user whom two backends know could get the rights
//! of either.
//!
//! A *backend* is a source of logins and permissions, such as an LDAP server. The *user table* is
//! the broker's own backend, in the metadata. Each entry of the *chain* is a pair of backends: one
//! authenticates, and one gives the rights. A *principal* is an authenticated user with its rights.
//! A *gate* limits and caches the calls to one backend.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use warren_machines::auth::BackendKind::{Internal, OAuth2};
use warren_machines::auth::{
    BackendKind, BackendPair, Credentials, Denial, Principal, Question, Rights, is_token,
};
use warren_machines::metadata::{Catalog, View};

pub use self::gate::{Caching, Gate};
pub use self::names::is_same_in_directory;
use crate::passwords::Passwords;

mod gate;
mod names;
#[cfg(test)]
mod tests;

/// The default for [`Logins::grace_ms`].
const GRACE_MS: u64 = 3_600_000;

/// A source of logins and permissions other than the broker's user table, such as an LDAP server.
/// Its [`Gate`] limits, caches and counts the calls to it, merges identical ones, and runs them on
/// a thread that serves no client. A call is dropped when its time is up.
pub trait Backend: Send + Sync + 'static {
    /// Checks the credentials. The answer must not depend on the client's address, because it is
    /// cached without that.
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<Principal, Denial>>;

    /// Finds the tags and rights of a user whom another backend has authenticated.
    fn authorize<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<Principal, Denial>> {
        self.authenticate(credentials, trace)
    }

    /// Answers whether a principal has a permission. Only called for principals to whom this
    /// backend has given [`Rights::Remote`].
    fn ask<'a>(
        &'a self,
        _inquiry: &'a Inquiry,
        _trace: &'a Trace,
    ) -> BoxFuture<'a, Result<(), Denial>> {
        Box::pin(async { Err(Denial::Failed("the backend takes no questions".into())) })
    }
}

/// One backend's reason for not accepting a login.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {denial}", backend.name())]
pub struct BackendDenial {
    pub backend: BackendKind,
    pub denial: Denial,
}

/// Why no backend has accepted a login. The text is for the log, and not for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The user table is the only backend, so the text does not name it.
    #[error("{0}")]
    UserTable(Denial),
    /// The reason of each entry of the chain, in the order in which they were tried.
    #[error("{}", join_denials(.0))]
    Chain(Vec<BackendDenial>),
}

impl From<BackendDenial> for LoginError {
    fn from(denial: BackendDenial) -> Self {
        Self::Chain(vec![denial])
    }
}

fn join_denials(denials: &[BackendDenial]) -> String {
    let texts: Vec<String> = denials.iter().map(ToString::to_string).collect();
    texts.join("; ")
}

/// What a backend is asked to do for a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum LoginStep {
    /// Check the credentials, and find the user's tags and rights.
    Authenticate,
    /// Only find the tags and rights: another backend has checked the credentials.
    Authorize,
}

/// Who needs the answer to a question about a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Urgency {
    /// A client waits for the answer before it can go on.
    Client,
    /// A session's periodic recheck of its permissions needs the answer. It can wait until the
    /// backend has time.
    Review,
}

/// A question to a backend: whether a user has a permission in a virtual host.
#[derive(Clone, Debug, Hash)]
pub struct Inquiry {
    pub user: String,
    /// The user's tags from all backends.
    pub tags: Vec<String>,
    pub remote: warren_machines::auth::Remote,
    pub vhost: String,
    pub question: Question,
}

/// Collects the steps of a login for `explain_login`. The default collects nothing.
#[derive(Clone, Debug, Default)]
pub struct Trace(Option<Arc<Mutex<Vec<String>>>>);

impl Trace {
    /// A trace that keeps the steps of a login that are noted in it.
    pub fn recording() -> Self {
        Self(Some(Arc::default()))
    }

    fn is_recording(&self) -> bool {
        self.0.is_some()
    }

    /// Adds a step, if the trace is recording. `step` returns a plain sentence without secrets.
    pub fn note(&self, step: impl FnOnce() -> String) {
        if let Some(steps) = &self.0 {
            steps.lock().push(step());
        }
    }

    /// Removes and returns the steps that were recorded so far.
    pub fn take(&self) -> Vec<String> {
        match &self.0 {
            Some(steps) => std::mem::take(&mut *steps.lock()),
            None => Vec::new(),
        }
    }
}

/// A node's login backends, which all its clients share. The default has only the user table.
#[derive(Debug)]
pub struct Logins {
    /// The backends for the messaging protocols, in the configured order.
    pub chain: Vec<BackendPair>,
    /// The backends for the HTTP API.
    pub http_chain: Vec<BackendPair>,
    pub gates: BTreeMap<BackendKind, Arc<Gate>>,
    pub passwords: Arc<Passwords>,
    /// For how long sessions keep using the permissions that a backend's server has given, while
    /// that server does not answer.
    pub grace_ms: u64,
}

impl Default for Logins {
    fn default() -> Self {
        let chain = vec![Internal.into()];
        Self {
            http_chain: chain.clone(),
            chain,
            gates: BTreeMap::new(),
            passwords: Arc::default(),
            grace_ms: GRACE_MS,
        }
    }
}

impl Logins {
    /// The chain that checks these credentials: the HTTP API has one of its own.
    pub fn chain_for(&self, credentials: &Credentials) -> &[BackendPair] {
        if credentials.is_http {
            &self.http_chain
        } else {
            &self.chain
        }
    }

    /// Returns the principal if the user table is first in the chain and accepts the credentials
    /// without hashing a password. After `None`, [`Logins::log_in`] has to decide.
    pub fn accept_at_once(
        &self,
        catalog: &Catalog,
        credentials: &Credentials,
    ) -> Option<Principal> {
        let user = catalog.user(&credentials.user)?;
        if self.chain_for(credentials).first() != Some(&Internal.into()) {
            return None;
        }
        if let Some(password) = &credentials.password {
            let attempt = catalog.login_attempt(credentials.peer, &credentials.user, &password.0);
            if !self.passwords.is_known(&attempt) {
                return None;
            }
        }
        Some(Principal::local(user.name.clone()))
    }

    /// Tries the entries of the chain until one accepts the credentials. The caller checks
    /// `loopback_users`.
    ///
    /// # Errors
    ///
    /// Every entry has refused the credentials, or has failed.
    pub async fn log_in(
        &self,
        view: &View,
        credentials: &Credentials,
    ) -> Result<Principal, LoginError> {
        let has_only_user_table = self.chain_for(credentials) == [Internal.into()];
        let mut denials = Vec::new();
        for pair in self.pairs_to_try(view, credentials) {
            match self
                .try_pair(view, pair, credentials, &Trace::default())
                .await
            {
                Ok(principal) => return Ok(principal),
                Err(error) if has_only_user_table => {
                    return Err(LoginError::UserTable(error.denial));
                }
                Err(error) => denials.push(error),
            }
        }
        Err(LoginError::Chain(denials))
    }

    /// The entries of the chain in the order in which these credentials are tried.
    ///
    /// The user table delays each refusal. So it is tried last for a user without a local password,
    /// or for a token, and is left out if both apply.
    fn pairs_to_try(&self, view: &View, credentials: &Credentials) -> Vec<BackendPair> {
        let mut chain = self.chain_for(credentials).to_vec();
        let Some(password) = &credentials.password else {
            return chain;
        };
        let has_local_password = view
            .user(&credentials.user)
            .is_some_and(|user| user.password.is_some());
        let is_oauth_token = is_token(&password.0) && chain.iter().any(|pair| pair.authn == OAuth2);

        if is_oauth_token && !has_local_password {
            chain.retain(|pair| pair.authn != Internal);
        } else if is_oauth_token || !has_local_password {
            // The sort is stable, so the other entries keep their order.
            chain.sort_by_key(|pair| pair.authn == Internal);
        }
        chain
    }

    /// Tries one entry of the chain: its first backend authenticates the user, and its second one
    /// gives the rights.
    ///
    /// # Errors
    ///
    /// One of the two backends has refused the credentials, or has failed.
    pub async fn try_pair(
        &self,
        view: &View,
        pair: BackendPair,
        credentials: &Credentials,
        trace: &Trace,
    ) -> Result<Principal, BackendDenial> {
        let BackendPair { authn, authz } = pair;
        let denied_by = |backend| move |denial| BackendDenial { backend, denial };

        let mut principal = self
            .call_backend(view, authn, credentials, LoginStep::Authenticate, trace)
            .await
            .map_err(denied_by(authn))?;
        if authn == BackendKind::Ldap {
            self.check_ldap_spelling(view, credentials)
                .map_err(denied_by(authz))?;
        }
        if authz == authn {
            return Ok(principal);
        }

        trace.note(|| format!("{} says that this is '{}'", authn.name(), principal.name));
        let credentials = Credentials {
            user: principal.name.to_string(),
            ..credentials.clone()
        };
        let mut authorized = self
            .call_backend(view, authz, &credentials, LoginStep::Authorize, trace)
            .await
            .map_err(denied_by(authz))?;

        // The user gets the tags of both backends, the earlier expiry, and the second one's rights.
        authorized
            .external_tags
            .retain(|tag| !principal.external_tags.contains(tag));
        principal.external_tags.extend(authorized.external_tags);
        principal.expires_ms = match (principal.expires_ms, authorized.expires_ms) {
            (Some(first_ms), Some(second_ms)) => Some(first_ms.min(second_ms)),
            (first_ms, second_ms) => first_ms.or(second_ms),
        };
        principal.rights = authorized.rights;
        Ok(principal)
    }

    /// Where the user table authorizes LDAP's users, refuses a name that the table spells
    /// differently. The other spelling would give the user another account, or the rights of a
    /// later entry of the chain.
    fn check_ldap_spelling(&self, view: &View, credentials: &Credentials) -> Result<(), Denial> {
        let ldap_with_user_table = BackendPair {
            authn: BackendKind::Ldap,
            authz: Internal,
        };
        if !self.chain_for(credentials).contains(&ldap_with_user_table) {
            return Ok(());
        }
        for user in view.catalog().users() {
            let name = user.name.as_str();
            if name != credentials.user && is_same_in_directory(name, &credentials.user) {
                let reason =
                    format!("the user table has '{name}', which LDAP takes for the same name");
                return Err(Denial::Refused(reason));
            }
        }
        Ok(())
    }

    /// Has one backend authenticate or authorize a user. The user table is consulted here, and any
    /// other backend through its gate, which limits and caches the calls.
    async fn call_backend(
        &self,
        view: &View,
        backend: BackendKind,
        credentials: &Credentials,
        step: LoginStep,
        trace: &Trace,
    ) -> Result<Principal, Denial> {
        if backend != Internal {
            return self.gate(backend)?.log_in(credentials, step, trace).await;
        }

        trace.note(|| match view.user(&credentials.user) {
            Some(user) if user.password.is_none() => {
                "the user table has this user, without a password".into()
            }
            Some(_) => "the user table has this user".into(),
            None => "the user table has no such user".into(),
        });
        if step == LoginStep::Authenticate
            && let Some(password) = &credentials.password
        {
            let attempt =
                view.catalog()
                    .login_attempt(credentials.peer, &credentials.user, &password.0);
            self.passwords.expect_users(view.catalog().users().len());
            if !self.passwords.check(attempt).await {
                return Err(Denial::Refused("invalid credentials".into()));
            }
        }
        match view.user(&credentials.user) {
            Some(user) => Ok(Principal::local(user.name.clone())),
            None => Err(Denial::Refused("not found".into())),
        }
    }

    fn gate(&self, backend: BackendKind) -> Result<&Arc<Gate>, Denial> {
        self.gates
            .get(&backend)
            .ok_or_else(|| Denial::Failed("this node does not use the backend".into()))
    }

    /// Checks a permission of any principal, and asks its backend if [`Principal::decide`] cannot
    /// tell.
    ///
    /// # Errors
    ///
    /// The principal lacks the permission, or its backend has failed.
    pub async fn ask(
        &self,
        view: &View,
        principal: &Principal,
        vhost: &str,
        question: Question<&str>,
        trace: &Trace,
    ) -> Result<(), Denial> {
        self.inquire(view, principal, vhost, question, Urgency::Client, trace)
            .await
    }

    /// Checks one permission, asking the principal's backend if necessary. `urgency` decides how
    /// the question waits for a busy backend.
    pub(crate) async fn inquire(
        &self,
        view: &View,
        principal: &Principal,
        vhost: &str,
        question: Question<&str>,
        urgency: Urgency,
        trace: &Trace,
    ) -> Result<(), Denial> {
        let is_allowed = principal.decide(&view.catalog(), vhost, question);
        match (is_allowed, &principal.rights) {
            (Some(true), _) => Ok(()),
            (None, Rights::Remote(remote)) => {
                let inquiry = Inquiry {
                    user: principal.name.to_string(),
                    tags: principal.tags(&view.catalog()).map(str::to_owned).collect(),
                    remote: remote.clone(),
                    vhost: vhost.to_owned(),
                    question: question.map(ToString::to_string),
                };
                self.gate(remote.backend)?
                    .ask(inquiry, urgency, trace)
                    .await
            }
            _ => Err(Denial::Refused("no permission matches".into())),
        }
    }

    /// For how long a permission that this backend has given may be used without asking again.
    pub fn ttl(&self, backend: BackendKind) -> Duration {
        self.gates
            .get(&backend)
            .map_or(Duration::ZERO, |gate| gate.ttl())
    }

    /// Forgets the cached answers of all backends.
    pub fn clear_cache(&self) {
        for gate in self.gates.values() {
            gate.clear_cache();
        }
    }
}
