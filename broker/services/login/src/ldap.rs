//! The LDAP backend: a bind checks the password, and queries decide about tags and permissions.
//!
//! ```text
//! logins and questions (here) ─▶ query ─▶ Directory: pool ─▶ connection ─▶ server
//! ```
//!
//! A principal has the name as the client has spelled it, as in RabbitMQ.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ldap3::Scope;
use warren_config::auth::ldap::{ANONYMOUS, AS_USER, Ldap as Options, Parsed, Query};
use warren_config::{Config, Secret};
use warren_machines::auth::Denial::{Failed, Refused};
use warren_machines::auth::{
    BackendKind, Credentials, Denial, Password, Principal, Question, Remote, Rights,
};
use warren_session::logins::{Backend, Inquiry, Trace, is_same_in_directory};

use self::directory::{Account, Directory, Search};
use self::names::{Variables, dn_parts};
use self::pool::Pool;
use self::query::Evaluation;

mod connection;
mod directory;
mod names;
mod pool;
mod query;
#[cfg(test)]
mod tests;

/// Active Directory's limit for a user principal name.
const NAME_BYTES_MAX: usize = 1_024;

pub(crate) struct Ldap {
    options: Options,
    parsed: Parsed,
    loopback_users: Vec<String>,
    pool: Arc<Pool>,
}

impl Backend for Ldap {
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<Principal, Denial>> {
        Box::pin(async {
            self.log_in(
                &mut self.pool.lease(trace),
                &credentials.user,
                credentials.password.as_ref(),
                trace,
            )
            .await
        })
    }

    fn authorize<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<Principal, Denial>> {
        // Another backend's password goes to the directory only if the queries need it.
        let password = credentials
            .password
            .as_ref()
            .filter(|_| self.options.other_bind == AS_USER);
        Box::pin(async move {
            self.log_in(
                &mut self.pool.lease(trace),
                &credentials.user,
                password,
                trace,
            )
            .await
        })
    }

    fn ask<'a>(
        &'a self,
        inquiry: &'a Inquiry,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<(), Denial>> {
        Box::pin(async {
            self.answer(&mut self.pool.lease(trace), inquiry, trace)
                .await
        })
    }
}

impl Ldap {
    pub(crate) fn new(config: &Config) -> anyhow::Result<Self> {
        let options = config.ldap.clone();
        let parsed = options
            .parse()
            .map_err(|(key, reason)| anyhow::anyhow!("{key}: {reason}"))?;
        let mut pairs = config
            .auth
            .backends
            .iter()
            .chain(&config.auth.management_backends);
        if pairs.any(|pair| pair.authz == BackendKind::Ldap)
            && parsed.vhost_access == Query::Constant(true)
        {
            let and = if parsed.resource_access == Query::Constant(true) {
                " and do everything there"
            } else {
                ""
            };
            tracing::warn!(
                "every user of the LDAP directory may enter every virtual host{and}: see \
                 ldap.vhost_access_query"
            );
        }
        if !((options.use_ssl || options.use_starttls) && options.tls.verify_peer) {
            tracing::warn!(
                "passwords go to the LDAP servers without verified TLS: see ldap.use_ssl and \
                 ldap.tls_verify_peer"
            );
        }
        let pool = Pool::new(
            &options,
            &parsed.servers,
            Duration::from_millis(Self::check_ms_max(&options)),
        )?;
        Ok(Self {
            options,
            parsed,
            loopback_users: config.users.loopback_users.clone(),
            pool,
        })
    }

    /// The time for a whole check, which may need many requests.
    pub(crate) fn check_ms_max(options: &Options) -> u64 {
        options.timeout_ms.max(Options::default().timeout_ms)
    }

    /// Without a password, the name has been proved in another way.
    async fn log_in(
        &self,
        directory: &mut impl Directory,
        name: &str,
        password: Option<&Password>,
        trace: &Trace,
    ) -> Result<Principal, Denial> {
        if name.is_empty()
            || name.len() > NAME_BYTES_MAX
            || name.trim() != name
            || name.contains(char::is_control)
        {
            return Err(Refused(
                "the name is empty or too long, or has control characters or outer spaces".into(),
            ));
        }
        let mut variables = Variables::of_user(name);
        let dn = match password {
            Some(password) => {
                self.check_password(directory, &variables, password, trace)
                    .await?
            }
            None => self.find_proven(directory, &variables, trace).await?,
        };
        trace.note(|| format!("the user's DN is '{dn}'"));
        self.check_spelling(name, &dn)?;
        variables.0.push(("user_dn", &dn));
        if let Some(account) = self.query_account() {
            directory.act_as(account);
        }
        let mut evaluation = Evaluation {
            directory,
            variables,
            groups_base: self.options.groups_base(),
            trace,
        };
        let mut external_tags = Vec::new();
        for (tag, query) in &self.parsed.tags {
            match evaluation
                .decide(&format!("the query for the tag {tag}"), query)
                .await
            {
                Ok(()) if !external_tags.contains(tag) => external_tags.push(tag.clone()),
                Err(failure @ Failed(_)) => return Err(failure),
                _ => {}
            }
        }
        let binds_again = self.options.other_bind == AS_USER
            && self
                .parsed
                .access_queries()
                .into_iter()
                .any(Query::reads_directory);
        let rights = Rights::Remote(Remote {
            backend: BackendKind::Ldap,
            subject: dn,
            password: password.filter(|_| binds_again).cloned(),
            allows_resources: self.parsed.resource_access == Query::Constant(true),
            allows_topics: self.parsed.topic_access == Query::Constant(true),
        });
        Ok(Principal {
            name: name.into(),
            authn: BackendKind::Ldap,
            external_tags,
            expires_ms: None,
            rights,
        })
    }

    /// Binds as the user, and returns the user's DN.
    async fn check_password(
        &self,
        directory: &mut impl Directory,
        variables: &Variables<'_>,
        password: &Password,
        trace: &Trace,
    ) -> Result<String, Denial> {
        let searcher = self.lookup_account();
        let mut is_proved = searcher.is_none();
        match searcher {
            Some(account) => directory.act_as(account),
            None => {
                directory
                    .bind(Account::user(
                        &variables.user(&self.parsed.user_bind)?,
                        password,
                    )?)
                    .await?
            }
        }
        let found = self.look_up(directory, variables, trace).await?;
        // The search may find a namesake of the account that has bound, such as one from another
        // domain.
        is_proved &= found.is_none();
        let dn = found.map_or_else(|| variables.user(&self.parsed.user_dn), Ok)?;
        if !is_proved {
            directory.bind(Account::user(&dn, password)?).await?;
        }
        Ok(dn)
    }

    /// The DN of a user without a password, who must have an entry.
    async fn find_proven(
        &self,
        directory: &mut impl Directory,
        variables: &Variables<'_>,
        trace: &Trace,
    ) -> Result<String, Denial> {
        let account = self
            .query_account()
            .ok_or_else(|| Refused("a login without a password needs other_bind".into()))?;
        directory.act_as(self.lookup_account().unwrap_or(account));
        if let Some(dn) = self.look_up(directory, variables, trace).await? {
            return Ok(dn);
        }
        let dn = variables.user(&self.parsed.user_dn)?;
        directory.read(&dn, None).await?;
        Ok(dn)
    }

    /// Searches for the user's DN. `None`: `user_dn_pattern` gives it.
    async fn look_up(
        &self,
        directory: &mut impl Directory,
        variables: &Variables<'_>,
        trace: &Trace,
    ) -> Result<Option<String>, Denial> {
        let Options {
            dn_lookup_attribute: Some(attribute),
            dn_lookup_base: Some(base),
            ..
        } = &self.options
        else {
            return Ok(None);
        };
        let value = variables.text(&self.parsed.user_dn)?;
        let search = Search {
            base,
            scope: Scope::Subtree,
            having: Some((attribute, &value)),
            attribute: None,
        };
        let found = directory
            .search(search)
            .await
            .map_err(|denial| Failed(denial.to_string()))?;
        let outcome = format!(
            "entries below '{base}' with {attribute} '{value}': {}",
            found.len()
        );
        trace.note(|| outcome.clone());
        match &found[..] {
            [entry] => Ok(Some(entry.dn.clone())),
            // Configurations for RabbitMQ rely on this. A bare variable would let the client name
            // any entry.
            [] if self.parsed.user_dn.0.len() > 1 => Ok(None),
            _ => Err(Refused(outcome)),
        }
    }

    /// `loopback_users` are compared exactly, so such a user must not log in under another form of
    /// the name.
    fn check_spelling(&self, name: &str, dn: &str) -> Result<(), Denial> {
        let parts = dn_parts(dn);
        let is_alias = |user: &&String| {
            let short = names::without_domain(user);
            is_same_in_directory(short, names::without_domain(name))
                || parts
                    .get(1)
                    .is_some_and(|(first_value, _)| is_same_in_directory(short, first_value))
                || dn_parts(user) == parts
        };
        match self.loopback_users.iter().find(is_alias) {
            Some(user) if !self.loopback_users.iter().any(|user| user == name) => {
                Err(Refused(format!(
                    "the name may be another spelling of '{user}', who is one of loopback_users"
                )))
            }
            _ => Ok(()),
        }
    }

    async fn answer(
        &self,
        directory: &mut impl Directory,
        inquiry: &Inquiry,
        trace: &Trace,
    ) -> Result<(), Denial> {
        let Inquiry {
            user,
            remote,
            vhost,
            question,
            ..
        } = inquiry;
        let Parsed {
            vhost_access,
            resource_access,
            topic_access,
            ..
        } = &self.parsed;
        let mut variables = Variables::of_user(user);
        variables
            .0
            .extend([("user_dn", remote.subject.as_str()), ("vhost", vhost)]);
        let (title, query, resource) = match question {
            Question::Vhost(_) => ("vhost_access_query", vhost_access, None),
            Question::Queue(access, name) => (
                "resource_access_query",
                resource_access,
                Some(("queue", access, name)),
            ),
            Question::Exchange(access, name) => (
                "resource_access_query",
                resource_access,
                Some(("exchange", access, name)),
            ),
            Question::Topic(access, name, key) => {
                variables.0.push(("routing_key", key));
                variables.0.extend([
                    ("variable_map.username", user.as_str()),
                    ("variable_map.vhost", vhost),
                ]);
                (
                    "topic_access_query",
                    topic_access,
                    Some(("topic", access, name)),
                )
            }
        };
        let permission;
        if let Some((kind, access, name)) = resource {
            permission = access.to_string();
            variables.0.extend([
                ("resource", kind),
                ("name", name),
                ("permission", &permission),
            ]);
        }
        match (self.query_account(), &remote.password) {
            (Some(account), _) => directory.act_as(account),
            // If this bind is refused, the account or its password is gone, and so are its
            // permissions.
            (None, Some(password)) if query.reads_directory() => {
                directory
                    .bind(Account::user(&remote.subject, password)?)
                    .await?;
            }
            (None, _) => {}
        }
        Evaluation {
            directory,
            variables,
            groups_base: self.options.groups_base(),
            trace,
        }
        .decide(title, query)
        .await
    }

    /// Who searches for the DN before the user's bind.
    fn lookup_account(&self) -> Option<Account> {
        self.options.dn_lookup_attribute.as_ref()?;
        configured(
            &self.options.dn_lookup_bind,
            &self.options.dn_lookup_bind_password,
        )
    }

    /// Who runs the queries, unless the user does.
    fn query_account(&self) -> Option<Account> {
        configured(&self.options.other_bind, &self.options.other_bind_password)
    }
}

fn configured(name: &str, password: &Secret) -> Option<Account> {
    match name {
        AS_USER => None,
        ANONYMOUS => Some(Account::default()),
        _ => Some(Account {
            name: name.to_owned(),
            password: password.clone(),
        }),
    }
}
