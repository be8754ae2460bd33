//! Tries a login for an operator, and says what each backend has answered and what the user may do.

use std::net::IpAddr;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::clock;
use warren_machines::auth::{
    Credentials, DenialReason, Password, PermissionCheck, PermissionSource, Principal,
    may_connect_from,
};
use warren_machines::metadata::Access::{Configure, Read, Write};
use warren_machines::metadata::Catalog;
use warren_session::logins::LoginTrace;

use super::logins::LOCAL_CLIENT;
use crate::Broker;

/// The maximum number of virtual hosts to check. Each costs a request to the backend's server.
const VHOSTS_MAX: usize = 50;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ExplainLogin>(broker);
}

/// Tries a login, and says what each backend answers and what the user may do.
///
/// No answer comes from the cache.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ExplainLogin {
    /// Empty if the password is a token.
    pub user: String,
    pub password: String,
    /// Assumes that a client certificate has proved the name, and ignores the password.
    pub certificate: bool,
    /// Uses the backends of the HTTP API.
    pub http: bool,
    /// The client's IP address; 127.0.0.1 by default.
    pub from: Option<IpAddr>,
    /// The virtual host to check. By default all are checked, or `/` if an object is named.
    pub vhost: Option<String>,
    /// Checks the permissions for this queue.
    pub queue: Option<String>,
    /// Checks the permissions for this exchange.
    pub exchange: Option<String>,
    /// Checks the topic permissions for this key in `exchange`.
    pub routing_key: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LoginExplanation {
    /// What the backends have answered, in the order in which they were asked.
    pub backends: Vec<LoginFinding>,
    /// Absent if the login is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<AcceptedUser>,
    /// The permissions that were checked. Absent if the login is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checks: Option<Vec<LoginFinding>>,
}

impl Document for LoginExplanation {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AcceptedUser {
    pub name: String,
    pub tags: Vec<String>,
    /// Seconds until the user's token expires; null if the login does not expire.
    pub expires_in_s: Option<u64>,
    /// A line for each permission that is known without asking a server.
    pub permissions: Vec<String>,
}

/// The answer to one question, with the steps that have led to it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LoginFinding {
    /// The backend that was asked, or the permission that was checked.
    pub subject: String,
    pub result: LoginVerdict,
    /// Why the answer is not yes.
    pub reason: Option<String>,
    pub steps: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LoginVerdict {
    /// The backend accepts the login.
    Accepted,
    /// The user has the permission.
    Allowed,
    Refused,
    /// The backend has given no usable answer.
    Failed,
    #[default]
    #[serde(rename = "not checked")]
    NotChecked,
}

impl LoginFinding {
    fn granted(subject: String, result: LoginVerdict, trace: &LoginTrace) -> Self {
        Self {
            subject,
            result,
            reason: None,
            steps: trace.take_steps(),
        }
    }

    fn denied(subject: String, denial: &DenialReason, trace: &LoginTrace) -> Self {
        let result = match denial {
            DenialReason::NoUsableAnswer(_) => LoginVerdict::Failed,
            DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_) => {
                LoginVerdict::Refused
            }
        };
        Self {
            subject,
            result,
            reason: Some(denial.to_string()),
            steps: trace.take_steps(),
        }
    }
}

impl Operation for ExplainLogin {
    const NAME: &str = "explain_login";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = LoginExplanation;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<LoginExplanation, Failure> {
        let mut explanation = LoginExplanation::default();
        let Some(principal) =
            try_login(broker, &self.credentials(), &mut explanation.backends).await
        else {
            return Ok(explanation);
        };

        let catalog = broker.catalog();
        let expires_in_ms = principal
            .expires_ms
            .map(|at_ms| at_ms.saturating_sub(clock::now_ms()));
        explanation.user = Some(AcceptedUser {
            name: principal.name.to_string(),
            tags: principal.tags(&catalog).map(str::to_owned).collect(),
            expires_in_s: expires_in_ms.map(|ms| ms / 1_000),
            permissions: known_permissions(&principal, &catalog),
        });
        explanation.checks = Some(self.check_permissions(broker, &principal).await?);
        Ok(explanation)
    }
}

impl ExplainLogin {
    fn client_address(&self) -> IpAddr {
        self.from.unwrap_or(LOCAL_CLIENT)
    }

    fn credentials(&self) -> Credentials {
        let password = if self.certificate {
            None
        } else {
            Some(Password(self.password.as_str().into()))
        };
        Credentials {
            client_address: self.client_address(),
            user: self.user.clone(),
            password,
            is_http_api_login: self.http,
            vhost: None,
            client_id: None,
        }
    }

    /// The permissions to check in each virtual host.
    fn permissions(&self) -> Vec<PermissionCheck<&str>> {
        let mut permissions = vec![PermissionCheck::Vhost(self.client_address())];
        if let Some(queue) = self.queue.as_deref() {
            for access in [Configure, Write, Read] {
                permissions.push(PermissionCheck::Queue(access, queue));
            }
        }

        let exchange = match self.exchange.as_deref() {
            None => return permissions,
            Some("") => "amq.default",
            Some(name) => name,
        };
        for access in [Configure, Write, Read] {
            permissions.push(PermissionCheck::Exchange(access, exchange));
        }
        if let Some(key) = self.routing_key.as_deref() {
            for access in [Write, Read] {
                permissions.push(PermissionCheck::Topic(access, exchange, key));
            }
        }
        permissions
    }

    /// The virtual hosts in which to check the permissions, sorted by name.
    fn vhosts<'a>(&'a self, catalog: &'a Catalog) -> Result<Vec<&'a str>, Failure> {
        let names_object = self.queue.is_some() || self.exchange.is_some();
        let named = match self.vhost.as_deref() {
            Some(vhost) => vhost,
            None if names_object => "/",
            None => {
                let mut all: Vec<&str> =
                    catalog.vhosts().map(|vhost| vhost.name.as_str()).collect();
                all.sort_unstable();
                return Ok(all);
            }
        };

        if catalog.vhost(named).is_none() {
            let text = format!("Virtual host '{named}' does not exist");
            return Err(Failure::invalid(text));
        }
        Ok(vec![named])
    }

    async fn check_permissions(
        &self,
        broker: &Broker,
        principal: &Principal,
    ) -> Result<Vec<LoginFinding>, Failure> {
        let catalog = broker.catalog();
        let vhosts = self.vhosts(&catalog)?;
        let permissions = self.permissions();

        let mut checks = Vec::new();
        for vhost in vhosts.iter().take(VHOSTS_MAX) {
            for permission in &permissions {
                checks.push(check_permission(broker, principal, vhost, *permission));
            }
        }
        let mut findings = join_all(checks).await;

        if vhosts.len() > VHOSTS_MAX {
            findings.push(LoginFinding {
                subject: format!("{} more vhosts", vhosts.len() - VHOSTS_MAX),
                result: LoginVerdict::NotChecked,
                reason: Some("name one with -p".to_owned()),
                steps: Vec::new(),
            });
        }
        Ok(findings)
    }
}

/// Asks one backend after the other, and adds their answers to `findings`. Returns the user if the
/// login is accepted.
async fn try_login(
    broker: &Broker,
    credentials: &Credentials,
    findings: &mut Vec<LoginFinding>,
) -> Option<Principal> {
    let trace = LoginTrace::recording();
    for pair in broker.logins.chain_for(credentials) {
        let subject = pair.to_string();
        let trying = broker
            .logins
            .try_backend_pair(&broker.view, *pair, credentials, &trace);
        let principal = match trying.await {
            Ok(principal) => principal,
            Err(error) => {
                findings.push(LoginFinding::denied(subject, &error.denial, &trace));
                continue;
            }
        };
        findings.push(LoginFinding::granted(
            subject,
            LoginVerdict::Accepted,
            &trace,
        ));

        let name = &principal.name;
        if may_connect_from(
            name,
            credentials.client_address,
            &broker.info.loopback_users,
        ) {
            return Some(principal);
        }
        let denial = DenialReason::Refused(format!("user '{name}' can only connect via localhost"));
        findings.push(LoginFinding::denied(
            "loopback_users".to_owned(),
            &denial,
            &trace,
        ));
        return None;
    }
    None
}

/// A line for each permission that is known without asking a server.
fn known_permissions(principal: &Principal, catalog: &Catalog) -> Vec<String> {
    match &principal.rights {
        PermissionSource::Scopes(scopes) => scopes.iter().map(ToString::to_string).collect(),
        PermissionSource::Remote(remote) => vec![format!(
            "{} is asked for each one; try --queue, --exchange and --routing-key",
            remote.backend.name()
        )],
        PermissionSource::All | PermissionSource::Local => stored_permissions(principal, catalog),
    }
}

/// A line for each of the user's permissions in the metadata.
fn stored_permissions(principal: &Principal, catalog: &Catalog) -> Vec<String> {
    let mut lines = Vec::new();
    for vhost in catalog.vhosts().map(|vhost| &vhost.name) {
        let Some(permission) = catalog.permission(&principal.name, vhost) else {
            continue;
        };
        let configure = permission.pattern_text(Configure);
        let write = permission.pattern_text(Write);
        let read = permission.pattern_text(Read);
        lines.push(format!(
            "vhost '{vhost}': configure '{configure}', write '{write}', read '{read}'"
        ));

        let Some(topics) = catalog.topic_permissions(&principal.name, vhost) else {
            continue;
        };
        for (exchange, keys) in topics.iter() {
            let write = keys.pattern_text(Write);
            let read = keys.pattern_text(Read);
            lines.push(format!(
                "vhost '{vhost}', topics of '{exchange}': write '{write}', read '{read}'"
            ));
        }
    }
    lines
}

async fn check_permission(
    broker: &Broker,
    principal: &Principal,
    vhost: &str,
    permission: PermissionCheck<&str>,
) -> LoginFinding {
    let subject = match permission {
        PermissionCheck::Vhost(_) => format!("enter vhost '{vhost}'"),
        PermissionCheck::Queue(access, name) => format!("{access} queue '{name}'"),
        PermissionCheck::Exchange(access, name) => format!("{access} exchange '{name}'"),
        PermissionCheck::Topic(access, exchange, key) => {
            format!("{access} topic '{key}' in exchange '{exchange}'")
        }
    };

    let trace = LoginTrace::recording();
    let checking =
        broker
            .logins
            .check_permission(&broker.view, principal, vhost, permission, &trace);
    match checking.await {
        Ok(()) => LoginFinding::granted(subject, LoginVerdict::Allowed, &trace),
        Err(denial) => LoginFinding::denied(subject, &denial, &trace),
    }
}
