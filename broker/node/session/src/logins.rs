//! The chain of backends that checks logins, and checks those permissions that need an external
//! server.
//!
//! The first backend that accepts a login decides. If a backend refuses or fails, the next one is
//! tried. A slow backend is waited for and not skipped, because otherwise a user whom two backends
//! know could get the rights of either.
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
    AuthBackendPair, BackendKind, Credentials, DenialReason, PermissionCheck, PermissionSource,
    Principal, looks_like_jwt,
};
use warren_machines::metadata::{Catalog, LocalDecision, View};

pub use self::gate::{BackendGate, CachePolicy};
pub use self::names::is_same_ldap_name;
use crate::passwords::PasswordVerifier;

mod gate;
mod names;
#[cfg(test)]
mod tests;

/// The default for [`LoginBackends::outage_grace_ms`].
const DEFAULT_OUTAGE_GRACE_MS: u64 = 3_600_000;

/// A source of logins and permissions other than the broker's user table, such as an LDAP server.
/// Its [`BackendGate`] limits, caches and counts the calls to it, merges identical ones, and runs
/// them on a thread that serves no client. A call's future is dropped when it times out.
pub trait Backend: Send + Sync + 'static {
    /// Checks the credentials. The answer must not depend on the client's address, because it is
    /// cached without that.
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>>;

    /// Finds the tags and rights of a user whom another backend has authenticated.
    fn authorize<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>> {
        self.authenticate(credentials, trace)
    }

    /// Answers whether a principal has a permission. Only called for principals to whom this
    /// backend has given [`PermissionSource::Remote`].
    fn check_permission<'a>(
        &'a self,
        _inquiry: &'a PermissionRequest,
        _trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<(), DenialReason>> {
        Box::pin(async {
            Err(DenialReason::NoUsableAnswer(
                "the backend takes no questions".into(),
            ))
        })
    }
}

/// One backend's reason for not accepting a login.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {denial}", backend.name())]
pub struct BackendDenial {
    pub backend: BackendKind,
    pub denial: DenialReason,
}

/// Why no backend has accepted a login. The text is for the log, and not for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The user table is the only backend, so the text does not name it.
    #[error("{0}")]
    UserTable(DenialReason),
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

/// Which part of a login a backend is asked to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum LoginStep {
    /// Check the credentials, and find the user's tags and rights.
    Authenticate,
    /// Only find the tags and rights: another backend has checked the credentials.
    Authorize,
}

/// The priority of a permission check, which decides how it waits for a busy backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum CheckPriority {
    /// A client waits for the answer before it can go on.
    Interactive,
    /// A session's periodic recheck of its permissions needs the answer. It can wait until the
    /// backend has time.
    Background,
}

/// A request to a backend to check whether a user has a permission in a virtual host.
#[derive(Clone, Debug, Hash)]
pub struct PermissionRequest {
    pub user: String,
    /// The user's tags from all backends.
    pub tags: Vec<String>,
    pub remote: warren_machines::auth::ExternalAuthorization,
    pub vhost: String,
    pub check: PermissionCheck,
}

/// Collects the steps of a login for `explain_login`. The default collects nothing.
#[derive(Clone, Debug, Default)]
pub struct LoginTrace(Option<Arc<Mutex<Vec<String>>>>);

impl LoginTrace {
    /// Creates a trace that records the steps of a login.
    pub fn recording() -> Self {
        Self(Some(Arc::default()))
    }

    fn is_recording(&self) -> bool {
        self.0.is_some()
    }

    /// Adds a step, if the trace is recording. `step` returns a plain sentence without secrets.
    pub fn record_step(&self, step: impl FnOnce() -> String) {
        if let Some(steps) = &self.0 {
            steps.lock().push(step());
        }
    }

    /// Removes and returns the steps that were recorded so far.
    pub fn take_steps(&self) -> Vec<String> {
        match &self.0 {
            Some(steps) => std::mem::take(&mut *steps.lock()),
            None => Vec::new(),
        }
    }
}

/// A node's login backends, which all its clients share. The default has only the user table.
#[derive(Debug)]
pub struct LoginBackends {
    /// The backends for the messaging protocols, in the configured order.
    pub chain: Vec<AuthBackendPair>,
    /// The backends for the HTTP API.
    pub http_chain: Vec<AuthBackendPair>,
    pub gates: BTreeMap<BackendKind, Arc<BackendGate>>,
    pub passwords: Arc<PasswordVerifier>,
    /// For how long sessions keep using the permissions that a backend's server has given, while
    /// that server does not answer.
    pub outage_grace_ms: u64,
}

impl Default for LoginBackends {
    fn default() -> Self {
        let chain = vec![Internal.into()];
        Self {
            http_chain: chain.clone(),
            chain,
            gates: BTreeMap::new(),
            passwords: Arc::default(),
            outage_grace_ms: DEFAULT_OUTAGE_GRACE_MS,
        }
    }
}

impl LoginBackends {
    /// The chain that checks these credentials: the HTTP API has one of its own.
    pub fn chain_for(&self, credentials: &Credentials) -> &[AuthBackendPair] {
        if credentials.is_http_api_login {
            &self.http_chain
        } else {
            &self.chain
        }
    }

    /// The fast path of a login. Returns the principal if the user table is first in the chain, and
    /// can accept the credentials without computing a slow password hash. If this returns `None`,
    /// the caller must use [`LoginBackends::log_in`].
    pub fn try_fast_login(
        &self,
        catalog: &Catalog,
        credentials: &Credentials,
    ) -> Option<Principal> {
        let user = catalog.user(&credentials.user)?;
        if self.chain_for(credentials).first() != Some(&Internal.into()) {
            return None;
        }
        if let Some(password) = &credentials.password {
            let attempt =
                catalog.login_attempt(credentials.client_address, &credentials.user, &password.0);
            if !self.passwords.is_known_correct(&attempt) {
                return None;
            }
        }
        Some(Principal::internal_user(user.name.clone()))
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
        for pair in self.ordered_backend_pairs(view, credentials) {
            match self
                .try_backend_pair(view, pair, credentials, &LoginTrace::default())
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
    fn ordered_backend_pairs(
        &self,
        view: &View,
        credentials: &Credentials,
    ) -> Vec<AuthBackendPair> {
        let mut chain = self.chain_for(credentials).to_vec();
        let Some(password) = &credentials.password else {
            return chain;
        };
        let has_local_password = view
            .user(&credentials.user)
            .is_some_and(|user| user.password.is_some());
        let is_oauth_token =
            looks_like_jwt(&password.0) && chain.iter().any(|pair| pair.authn == OAuth2);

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
    pub async fn try_backend_pair(
        &self,
        view: &View,
        pair: AuthBackendPair,
        credentials: &Credentials,
        trace: &LoginTrace,
    ) -> Result<Principal, BackendDenial> {
        let AuthBackendPair { authn, authz } = pair;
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

        trace.record_step(|| format!("{} says that this is '{}'", authn.name(), principal.name));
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

    /// Refuses an LDAP login if the user table has a differently spelled name that LDAP treats as
    /// the same one. Only applies if the chain lets the user table authorize LDAP's users. The
    /// other spelling would give the user another account, or the rights of a later entry of the
    /// chain.
    fn check_ldap_spelling(
        &self,
        view: &View,
        credentials: &Credentials,
    ) -> Result<(), DenialReason> {
        let ldap_with_user_table = AuthBackendPair {
            authn: BackendKind::Ldap,
            authz: Internal,
        };
        if !self.chain_for(credentials).contains(&ldap_with_user_table) {
            return Ok(());
        }
        for user in view.catalog().users() {
            let name = user.name.as_str();
            if name != credentials.user && is_same_ldap_name(name, &credentials.user) {
                let reason =
                    format!("the user table has '{name}', which LDAP takes for the same name");
                return Err(DenialReason::Refused(reason));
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
        trace: &LoginTrace,
    ) -> Result<Principal, DenialReason> {
        if backend != Internal {
            return self.gate(backend)?.log_in(credentials, step, trace).await;
        }

        trace.record_step(|| match view.user(&credentials.user) {
            Some(user) if user.password.is_none() => {
                "the user table has this user, without a password".into()
            }
            Some(_) => "the user table has this user".into(),
            None => "the user table has no such user".into(),
        });
        if step == LoginStep::Authenticate
            && let Some(password) = &credentials.password
        {
            let attempt = view.catalog().login_attempt(
                credentials.client_address,
                &credentials.user,
                &password.0,
            );
            self.passwords
                .reserve_for_users(view.catalog().users().len());
            if !self.passwords.verify(attempt).await {
                return Err(DenialReason::Refused("invalid credentials".into()));
            }
        }
        match view.user(&credentials.user) {
            Some(user) => Ok(Principal::internal_user(user.name.clone())),
            None => Err(DenialReason::Refused("not found".into())),
        }
    }

    fn gate(&self, backend: BackendKind) -> Result<&Arc<BackendGate>, DenialReason> {
        self.gates.get(&backend).ok_or_else(|| {
            DenialReason::NoUsableAnswer("this node does not use the backend".into())
        })
    }

    /// Checks a permission of any principal, and asks its backend if
    /// [`Principal::decide_permission_locally`] cannot tell.
    ///
    /// # Errors
    ///
    /// The principal lacks the permission, or its backend has failed.
    pub async fn check_permission(
        &self,
        view: &View,
        principal: &Principal,
        vhost: &str,
        question: PermissionCheck<&str>,
        trace: &LoginTrace,
    ) -> Result<(), DenialReason> {
        self.check_permission_with_priority(
            view,
            principal,
            vhost,
            question,
            CheckPriority::Interactive,
            trace,
        )
        .await
    }

    /// Checks one permission, asking the principal's backend if necessary. `urgency` is the
    /// priority with which the check waits for a busy backend.
    pub(crate) async fn check_permission_with_priority(
        &self,
        view: &View,
        principal: &Principal,
        vhost: &str,
        question: PermissionCheck<&str>,
        urgency: CheckPriority,
        trace: &LoginTrace,
    ) -> Result<(), DenialReason> {
        let decision = principal.decide_permission_locally(&view.catalog(), vhost, question);
        match (decision, &principal.rights) {
            (LocalDecision::Allowed, _) => Ok(()),
            (LocalDecision::AskBackend, PermissionSource::Remote(remote)) => {
                let inquiry = PermissionRequest {
                    user: principal.name.to_string(),
                    tags: principal.tags(&view.catalog()).map(str::to_owned).collect(),
                    remote: remote.clone(),
                    vhost: vhost.to_owned(),
                    check: question.map_names(ToString::to_string),
                };
                self.gate(remote.backend)?
                    .check_permission(inquiry, urgency, trace)
                    .await
            }
            _ => Err(DenialReason::Refused("no permission matches".into())),
        }
    }

    /// For how long a permission that this backend has given may be used without asking again.
    pub fn permission_cache_ttl(&self, backend: BackendKind) -> Duration {
        self.gates
            .get(&backend)
            .map_or(Duration::ZERO, |gate| gate.cache_ttl())
    }

    /// Clears the cached answers of all backends.
    pub fn clear_cache(&self) {
        for gate in self.gates.values() {
            gate.clear_cache();
        }
    }
}
