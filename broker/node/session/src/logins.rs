//! The chain of backends that checks logins, and answers the questions about permissions that need
//! a server.
//!
//! The first backend that accepts a login decides. One that refuses or fails passes the login on to
//! the next one. One that is slow does not, or a user whom two backends know could get the rights
//! of either.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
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

/// A backend other than the user table. Its [`Gate`] bounds, shares, caches and counts the calls,
/// and runs them on a thread that serves no client. A call is dropped when its time is up.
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

    /// Answers for a principal to whom it has given [`Rights::Remote`].
    fn ask<'a>(
        &'a self,
        _inquiry: &'a Inquiry,
        _trace: &'a Trace,
    ) -> BoxFuture<'a, Result<(), Denial>> {
        Box::pin(async { Err(Denial::Failed("the backend takes no questions".into())) })
    }
}

/// A question about a principal.
#[derive(Clone, Debug, Hash)]
pub struct Inquiry {
    pub user: String,
    /// From all backends.
    pub tags: Vec<String>,
    pub remote: warren_machines::auth::Remote,
    pub vhost: String,
    pub question: Question,
}

/// Collects the steps of a login for `explain_login`. The default collects nothing.
#[derive(Clone, Debug, Default)]
pub struct Trace(Option<Arc<Mutex<Vec<String>>>>);

impl Trace {
    pub fn recording() -> Self {
        Self(Some(Arc::default()))
    }

    /// Adds a plain sentence, which must have no secret.
    pub fn note(&self, step: impl FnOnce() -> String) {
        if let Some(steps) = &self.0 {
            steps
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push(step());
        }
    }

    /// Removes the steps so far.
    pub fn take(&self) -> Vec<String> {
        let take = |steps: &Arc<Mutex<_>>| {
            std::mem::take(&mut *steps.lock().unwrap_or_else(PoisonError::into_inner))
        };
        self.0.as_ref().map(take).unwrap_or_default()
    }
}

/// All logins of a node share one. The default has only the user table.
#[derive(Debug)]
pub struct Logins {
    pub chain: Vec<BackendPair>,
    /// For the HTTP API.
    pub http_chain: Vec<BackendPair>,
    pub gates: BTreeMap<BackendKind, Arc<Gate>>,
    pub passwords: Arc<Passwords>,
    /// For how long sessions go on with what a server has allowed, while it gives no answer.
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
    pub fn chain_for(&self, credentials: &Credentials) -> &[BackendPair] {
        if credentials.is_http {
            &self.http_chain
        } else {
            &self.chain
        }
    }

    /// The principal, if the user table is first in the chain and accepts the credentials without a
    /// wait. Otherwise [`Logins::log_in`] decides.
    pub fn known(&self, catalog: &Catalog, credentials: &Credentials) -> Option<Principal> {
        let user = catalog
            .user(&credentials.user)
            .filter(|_| self.chain_for(credentials).first() == Some(&Internal.into()))?;
        let attempt = credentials
            .password
            .as_ref()
            .map(|given| catalog.login_attempt(credentials.peer, &credentials.user, &given.0));
        attempt
            .is_none_or(|attempt| self.passwords.is_known(&attempt))
            .then(|| Principal::local(user.name.clone()))
    }

    /// Tries the chain. The error has each backend's reason, for the log. The caller checks
    /// `loopback_users`.
    pub async fn log_in(
        &self,
        view: &View,
        credentials: &Credentials,
    ) -> Result<Principal, String> {
        let mut chain = self.chain_for(credentials).to_vec();
        let is_alone = chain == [Internal.into()];
        // The user table slows down those whom it refuses, so it comes last for the users of other
        // backends.
        let has_password = view
            .user(&credentials.user)
            .is_some_and(|user| user.password.is_some());
        let is_token = credentials
            .password
            .as_ref()
            .is_some_and(|given| is_token(&given.0))
            && chain.iter().any(|pair| pair.authn == OAuth2);
        if credentials.password.is_some() && (is_token || !has_password) {
            chain.retain(|pair| pair.authn != Internal || has_password || !is_token);
            chain.sort_by_key(|pair| pair.authn == Internal);
        }
        let mut reasons = Vec::new();
        for pair in chain {
            match self
                .try_pair(view, pair, credentials, &Trace::default())
                .await
            {
                Ok(principal) => return Ok(principal),
                Err((_, denial)) if is_alone => return Err(denial.to_string()),
                Err((backend, denial)) => reasons.push(format!("{}: {denial}", backend.name())),
            }
        }
        Err(reasons.join("; "))
    }

    /// Tries one entry of the chain. The error names the backend that has not accepted the
    /// credentials.
    pub async fn try_pair(
        &self,
        view: &View,
        BackendPair { authn, authz }: BackendPair,
        credentials: &Credentials,
        trace: &Trace,
    ) -> Result<Principal, (BackendKind, Denial)> {
        let mut principal = self
            .call(view, authn, credentials, false, trace)
            .await
            .map_err(|denial| (authn, denial))?;
        if authn == BackendKind::Ldap
            && self.chain_for(credentials).contains(&BackendPair {
                authn,
                authz: Internal,
            })
        {
            // Another spelling would give the user another account, or the rights of a later entry
            // of the chain.
            let is_twin = |name: &str| {
                name != credentials.user && is_same_in_directory(name, &credentials.user)
            };
            if let Some(twin) = view.catalog().users().find(|user| is_twin(&user.name)) {
                let reason = format!(
                    "the user table has '{}', which LDAP takes for the same name",
                    twin.name
                );
                return Err((authz, Denial::Refused(reason)));
            }
        }
        if authz != authn {
            trace.note(|| format!("{} says that this is '{}'", authn.name(), principal.name));
            let credentials = Credentials {
                user: principal.name.to_string(),
                ..credentials.clone()
            };
            let mut second = self
                .call(view, authz, &credentials, true, trace)
                .await
                .map_err(|denial| (authz, denial))?;
            second
                .external_tags
                .retain(|tag| !principal.external_tags.contains(tag));
            principal.external_tags.extend(second.external_tags);
            principal.expires_ms = principal
                .expires_ms
                .into_iter()
                .chain(second.expires_ms)
                .min();
            principal.rights = second.rights;
        }
        Ok(principal)
    }

    async fn call(
        &self,
        view: &View,
        backend: BackendKind,
        credentials: &Credentials,
        is_proven: bool,
        trace: &Trace,
    ) -> Result<Principal, Denial> {
        if backend != Internal {
            return self
                .gate(backend)?
                .log_in(credentials, is_proven, trace)
                .await;
        }
        trace.note(|| match view.user(&credentials.user) {
            Some(user) if user.password.is_none() => {
                "the user table has this user, without a password".into()
            }
            Some(_) => "the user table has this user".into(),
            None => "the user table has no such user".into(),
        });
        if let Some(password) = credentials.password.as_ref().filter(|_| !is_proven) {
            let attempt =
                view.catalog()
                    .login_attempt(credentials.peer, &credentials.user, &password.0);
            self.passwords.expect_users(view.catalog().users().len());
            if !self.passwords.check(attempt).await {
                return Err(Denial::Refused("invalid credentials".into()));
            }
        }
        let user = view
            .user(&credentials.user)
            .ok_or_else(|| Denial::Refused("not found".into()))?;
        Ok(Principal::local(user.name.clone()))
    }

    fn gate(&self, backend: BackendKind) -> Result<&Arc<Gate>, Denial> {
        self.gates
            .get(&backend)
            .ok_or_else(|| Denial::Failed("this node does not use the backend".into()))
    }

    /// Checks a permission of any principal, and asks its backend if [`Principal::decide`] cannot
    /// tell.
    pub async fn ask(
        &self,
        view: &View,
        principal: &Principal,
        vhost: &str,
        question: Question<&str>,
        trace: &Trace,
    ) -> Result<(), Denial> {
        self.inquire(view, principal, (vhost, question), false, trace)
            .await
    }

    /// The same. A review waits for as long as it takes until the backend has time for it.
    pub(crate) async fn inquire(
        &self,
        view: &View,
        principal: &Principal,
        (vhost, question): (&str, Question<&str>),
        is_review: bool,
        trace: &Trace,
    ) -> Result<(), Denial> {
        let decided = principal.decide(&view.catalog(), vhost, question);
        match (decided, &principal.rights) {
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
                    .ask(inquiry, is_review, trace)
                    .await
            }
            _ => Err(Denial::Refused("no permission matches".into())),
        }
    }

    /// For how long the yes of a principal's backend may be used without asking again.
    pub fn ttl(&self, backend: BackendKind) -> Duration {
        self.gates
            .get(&backend)
            .map_or(Duration::ZERO, |gate| gate.ttl())
    }

    /// Forgets the cached answers.
    pub fn clear_cache(&self) {
        self.gates.values().for_each(|gate| gate.clear());
    }
}
