//! The LDAP backend: a bind checks the password, and queries decide about tags and permissions.
//!
//! ```text
//! logins and checks (here) ─▶ query ─▶ Directory: pool ─▶ connection ─▶ server
//! ```
//!
//! A *bind* is LDAP's login, and a *DN* (distinguished name) identifies an entry of the directory.
//! A *query* is a configured condition, such as `vhost_access_query`.
//!
//! As in RabbitMQ, a user who has logged in keeps the name as the client has spelled it, even if
//! the directory spells it differently.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ldap3::Scope;
use warren_config::auth::ldap::{ANONYMOUS, AS_USER, Ldap as Options, Parsed, Query};
use warren_config::{Config, Secret};
use warren_machines::auth::DenialReason::{NoUsableAnswer, Refused};
use warren_machines::auth::{
    BackendKind, Credentials, DenialReason, ExternalAuthorization, Password, PermissionCheck,
    PermissionSource, Principal,
};
use warren_session::logins::{Backend, LoginTrace, PermissionRequest, is_same_ldap_name};

use self::directory::{BindCredentials, Directory, Search};
use self::names::{Variables, split_dn, without_domain};
use self::pool::Pool;
use self::query::QueryEvaluator;

mod connection;
mod directory;
mod names;
mod pool;
mod query;
#[cfg(test)]
mod tests;

/// The maximum length of a user name. It is Active Directory's limit for a user principal name.
const USER_NAME_BYTES_MAX: usize = 1_024;

/// The login backend that asks an LDAP directory.
pub(crate) struct LdapBackend {
    options: Options,
    /// The servers, templates and queries of `options`, in parsed form.
    parsed_options: Parsed,
    /// The users who may only connect from this machine.
    loopback_users: Vec<String>,
    pool: Arc<Pool>,
}

impl Backend for LdapBackend {
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>> {
        let password = credentials.password.as_ref();
        Box::pin(async move {
            let mut directory = self.pool.open_directory(trace);
            self.log_in(&mut directory, &credentials.user, password, trace)
                .await
        })
    }

    fn authorize<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>> {
        // Another backend has checked the password. It is sent to the directory only if the queries
        // must bind as the user.
        let password = if self.options.other_bind == AS_USER {
            credentials.password.as_ref()
        } else {
            None
        };
        Box::pin(async move {
            let mut directory = self.pool.open_directory(trace);
            self.log_in(&mut directory, &credentials.user, password, trace)
                .await
        })
    }

    fn check_permission<'a>(
        &'a self,
        inquiry: &'a PermissionRequest,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<(), DenialReason>> {
        Box::pin(async {
            let mut directory = self.pool.open_directory(trace);
            self.check_permission(&mut directory, inquiry, trace).await
        })
    }
}

impl LdapBackend {
    /// Parses the options and reads the files for TLS. No server is contacted yet.
    pub(crate) fn new(config: &Config) -> anyhow::Result<Self> {
        let options = config.ldap.clone();
        let parsed_options = options
            .parse()
            .map_err(|(key, reason)| anyhow::anyhow!("{key}: {reason}"))?;
        warn_of_unsafe_options(config, &parsed_options);

        let check_timeout = Duration::from_millis(Self::total_timeout_ms(&options));
        let pool = Pool::new(&options, &parsed_options.servers, check_timeout)?;
        Ok(Self {
            options,
            parsed_options,
            loopback_users: config.users.loopback_users.clone(),
            pool,
        })
    }

    /// The time limit for a whole login or permission check, which may need many requests.
    pub(crate) fn total_timeout_ms(options: &Options) -> u64 {
        options.timeout_ms.max(Options::default().timeout_ms)
    }

    /// Finds the user's DN and tags, and checks the password. `None` as the password means that the
    /// user is already authenticated, by a certificate or by another backend.
    async fn log_in(
        &self,
        directory: &mut impl Directory,
        name: &str,
        password: Option<&Password>,
        trace: &LoginTrace,
    ) -> Result<Principal, DenialReason> {
        if !is_valid_user_name(name) {
            return Err(Refused(
                "the name is empty or too long, or has control characters or outer spaces".into(),
            ));
        }

        let mut variables = Variables::for_user(name);
        let dn = match password {
            Some(password) => {
                self.check_password(directory, &variables, password, trace)
                    .await?
            }
            None => {
                self.find_dn_without_password(directory, &variables, trace)
                    .await?
            }
        };
        trace.record_step(|| format!("the user's DN is '{dn}'"));
        self.refuse_alias_of_loopback_user(name, &dn)?;

        variables.add("user_dn", &dn);
        let external_tags = self.find_tags(directory, variables, trace).await?;

        let kept_password = if self.permission_checks_bind_as_user() {
            password.cloned()
        } else {
            None
        };
        let rights = PermissionSource::Remote(ExternalAuthorization {
            backend: BackendKind::Ldap,
            subject: dn,
            password: kept_password,
            allows_resources: self.parsed_options.resource_access == Query::Constant(true),
            allows_topics: self.parsed_options.topic_access == Query::Constant(true),
        });
        Ok(Principal {
            name: name.into(),
            authn: BackendKind::Ldap,
            external_tags,
            expires_ms: None,
            rights,
        })
    }

    /// Returns the tags whose queries are true for the user. Fails if the directory cannot answer
    /// one of the queries.
    async fn find_tags(
        &self,
        directory: &mut impl Directory,
        variables: Variables<'_>,
        trace: &LoginTrace,
    ) -> Result<Vec<String>, DenialReason> {
        if let Some(account) = self.query_credentials() {
            directory.set_bind_credentials(account);
        }
        let mut evaluation = QueryEvaluator {
            directory,
            variables,
            group_search_base: self.options.groups_base(),
            trace,
        };

        let mut tags = Vec::new();
        for (tag, query) in &self.parsed_options.tags {
            let title = format!("the query for the tag {tag}");
            match evaluation.require_true(&title, query).await {
                Ok(()) if !tags.contains(tag) => tags.push(tag.clone()),
                Err(failure @ NoUsableAnswer(_)) => return Err(failure),
                _ => {}
            }
        }
        Ok(tags)
    }

    /// Whether later permission checks bind as the user, and therefore need the user's password.
    fn permission_checks_bind_as_user(&self) -> bool {
        let mut access_queries = self.parsed_options.access_queries().into_iter();
        self.options.other_bind == AS_USER && access_queries.any(Query::reads_directory)
    }

    /// Checks the password by binding as the user, and returns the user's DN.
    async fn check_password(
        &self,
        directory: &mut impl Directory,
        variables: &Variables<'_>,
        password: &Password,
        trace: &LoginTrace,
    ) -> Result<String, DenialReason> {
        let lookup_credentials = self.dn_lookup_credentials();
        let binds_before_lookup = lookup_credentials.is_none();
        if let Some(account) = lookup_credentials {
            directory.set_bind_credentials(account);
        } else {
            let bind_name = variables.fill_bind_name(&self.parsed_options.user_bind)?;
            directory
                .bind(BindCredentials::for_user(&bind_name, password)?)
                .await?;
        }

        // A DN that the search has found always needs its own bind. Even after a successful bind
        // above, the search may find another user with the same name, such as one from another
        // domain.
        if let Some(dn) = self.look_up_dn(directory, variables, trace).await? {
            directory
                .bind(BindCredentials::for_user(&dn, password)?)
                .await?;
            return Ok(dn);
        }

        let dn = variables.fill_bind_name(&self.parsed_options.user_dn)?;
        if !binds_before_lookup {
            directory
                .bind(BindCredentials::for_user(&dn, password)?)
                .await?;
        }
        Ok(dn)
    }

    /// Finds the DN of a user who is already authenticated. The user's entry must exist.
    async fn find_dn_without_password(
        &self,
        directory: &mut impl Directory,
        variables: &Variables<'_>,
        trace: &LoginTrace,
    ) -> Result<String, DenialReason> {
        let Some(query_credentials) = self.query_credentials() else {
            return Err(Refused(
                "a login without a password needs other_bind".into(),
            ));
        };
        directory.set_bind_credentials(self.dn_lookup_credentials().unwrap_or(query_credentials));

        if let Some(dn) = self.look_up_dn(directory, variables, trace).await? {
            return Ok(dn);
        }
        let dn = variables.fill_bind_name(&self.parsed_options.user_dn)?;
        directory.read_entry(&dn, None).await?;
        Ok(dn)
    }

    /// Searches for the user's DN by `dn_lookup_attribute`. Returns `None` if the DN is to be taken
    /// from `user_dn_pattern` instead. Refuses a name that several entries have.
    async fn look_up_dn(
        &self,
        directory: &mut impl Directory,
        variables: &Variables<'_>,
        trace: &LoginTrace,
    ) -> Result<Option<String>, DenialReason> {
        let Options {
            dn_lookup_attribute: Some(attribute),
            dn_lookup_base: Some(base),
            ..
        } = &self.options
        else {
            return Ok(None);
        };

        let value = variables.fill_text(&self.parsed_options.user_dn)?;
        let search = Search {
            base,
            scope: Scope::Subtree,
            attribute_filter: Some((attribute, &value)),
            returned_attribute: None,
        };
        let entries = directory
            .search(search)
            .await
            .map_err(|denial| NoUsableAnswer(denial.to_string()))?;
        let summary = format!(
            "entries below '{base}' with {attribute} '{value}': {}",
            entries.len()
        );
        trace.record_step(|| summary.clone());

        // If the search finds nothing, `user_dn_pattern` is used, because configurations for
        // RabbitMQ rely on that. The exception is a pattern that is just one variable, which would
        // let the client name any entry.
        let pattern_pieces = &self.parsed_options.user_dn.0;
        let may_use_pattern = pattern_pieces.len() > 1;
        match &entries[..] {
            [entry] => Ok(Some(entry.dn.clone())),
            [] if may_use_pattern => Ok(None),
            _ => Err(Refused(summary)),
        }
    }

    /// Refuses a name that the directory may treat as equal to one of `loopback_users`, unless it
    /// is spelled exactly as in that list. The broker compares names with that list exactly, so
    /// `Guest` would otherwise evade the rule that `guest` may only connect from this machine.
    fn refuse_alias_of_loopback_user(&self, name: &str, dn: &str) -> Result<(), DenialReason> {
        if self.loopback_users.iter().any(|user| user == name) {
            return Ok(());
        }

        let parts = split_dn(dn);
        // This is `guest` in `cn=guest,o=x`.
        let first_value = parts.get(1);
        for user in &self.loopback_users {
            let short_name = without_domain(user);
            let matches_name = is_same_ldap_name(short_name, without_domain(name));
            let matches_first_value =
                first_value.is_some_and(|value| is_same_ldap_name(short_name, &value.text));
            let matches_dn = split_dn(user) == parts;
            if matches_name || matches_first_value || matches_dn {
                return Err(Refused(format!(
                    "the name may be another spelling of '{user}', who is one of loopback_users"
                )));
            }
        }
        Ok(())
    }

    /// Evaluates the access query for a virtual host, a resource or a topic. Succeeds only if the
    /// query is true.
    async fn check_permission(
        &self,
        directory: &mut impl Directory,
        inquiry: &PermissionRequest,
        trace: &LoginTrace,
    ) -> Result<(), DenialReason> {
        let remote = &inquiry.remote;
        let mut variables = Variables::for_user(&inquiry.user);
        variables.add("user_dn", &remote.subject);
        variables.add("vhost", &inquiry.vhost);

        let permission;
        let (title, query) = match &inquiry.check {
            PermissionCheck::Vhost(_) => ("vhost_access_query", &self.parsed_options.vhost_access),
            PermissionCheck::Queue(access, name) => {
                permission = access.to_string();
                variables.add_resource("queue", name, &permission);
                (
                    "resource_access_query",
                    &self.parsed_options.resource_access,
                )
            }
            PermissionCheck::Exchange(access, name) => {
                permission = access.to_string();
                variables.add_resource("exchange", name, &permission);
                (
                    "resource_access_query",
                    &self.parsed_options.resource_access,
                )
            }
            PermissionCheck::Topic(access, exchange, routing_key) => {
                permission = access.to_string();
                variables.add("routing_key", routing_key);
                variables.add("variable_map.username", &inquiry.user);
                variables.add("variable_map.vhost", &inquiry.vhost);
                variables.add_resource("topic", exchange, &permission);
                ("topic_access_query", &self.parsed_options.topic_access)
            }
        };

        if let Some(account) = self.query_credentials() {
            directory.set_bind_credentials(account);
        } else if let Some(password) = &remote.password
            && query.reads_directory()
        {
            // If this bind is refused, the user was removed or has a new password, and the
            // permission is denied.
            let account = BindCredentials::for_user(&remote.subject, password)?;
            directory.bind(account).await?;
        }

        let mut evaluation = QueryEvaluator {
            directory,
            variables,
            group_search_base: self.options.groups_base(),
            trace,
        };
        evaluation.require_true(title, query).await
    }

    /// The credentials with which the user's DN is searched for before the user's own bind. `None`
    /// if no such search is configured, or if the user binds first and the search runs as the user.
    fn dn_lookup_credentials(&self) -> Option<BindCredentials> {
        let options = &self.options;
        if options.dn_lookup_attribute.is_some() {
            configured_credentials(&options.dn_lookup_bind, &options.dn_lookup_bind_password)
        } else {
            None
        }
    }

    /// The credentials with which the tag and access queries run. `None` if they run as the user.
    fn query_credentials(&self) -> Option<BindCredentials> {
        configured_credentials(&self.options.other_bind, &self.options.other_bind_password)
    }
}

/// Logs a warning if LDAP lets every user into every virtual host, or if passwords travel without
/// verified TLS.
fn warn_of_unsafe_options(config: &Config, parsed: &Parsed) {
    let auth = &config.auth;
    let mut backend_pairs = auth.backends.iter().chain(&auth.management_backends);
    let ldap_authorizes = backend_pairs.any(|pair| pair.authz == BackendKind::Ldap);
    if ldap_authorizes && parsed.vhost_access == Query::Constant(true) {
        let addition = if parsed.resource_access == Query::Constant(true) {
            " and do everything there"
        } else {
            ""
        };
        tracing::warn!(
            "every user of the LDAP directory may enter every virtual host{addition}: see \
             ldap.vhost_access_query"
        );
    }

    let options = &config.ldap;
    let uses_tls = options.use_ssl || options.use_starttls;
    if !uses_tls || !options.tls.verify_peer {
        tracing::warn!(
            "passwords go to the LDAP servers without verified TLS: see ldap.use_ssl and \
             ldap.tls_verify_peer"
        );
    }
}

/// Whether a user name has an allowed length, no outer spaces and no control characters.
fn is_valid_user_name(name: &str) -> bool {
    let has_valid_length = (1..=USER_NAME_BYTES_MAX).contains(&name.len());
    has_valid_length && name.trim() == name && !name.contains(char::is_control)
}

/// The credentials that an option such as `other_bind` names. `None` if the option says to act as
/// the user who logs in.
fn configured_credentials(name: &str, password: &Secret) -> Option<BindCredentials> {
    match name {
        AS_USER => None,
        ANONYMOUS => Some(BindCredentials::default()),
        _ => Some(BindCredentials {
            name: name.to_owned(),
            password: password.clone(),
        }),
    }
}
