//! The options of the LDAP backend.

use std::net::Ipv6Addr;

use warren_machines::auth::{AuthBackendPair, BackendKind};
use warren_proto::tls::Settings as TlsSettings;

pub use self::query::{Operand, Piece, Query, Template};
use crate::error::{Conflict, require};
use crate::options::Spelling::{Same, Switch, Words};
use crate::options::parsers::*;
use crate::options::{Opt, fields, sections};
use crate::sections::{Config, tls};
use crate::values::{Address, Secret};

mod query;

/// Instead of an account's name: the user's own name and password.
pub const AS_USER: &str = "as_user";
/// Instead of an account's name: an anonymous bind.
pub const ANONYMOUS: &str = "anon";

const NONE: &[(&str, &str)] = &[("none", "")];
const EVERYTHING: &str = "{constant, true}";

sections! {
    pub struct Ldap {
        /// The directory's servers, in the order in which they are tried
        servers: Vec<String> => texts("HOST[:PORT],..."),
        /// The port of the servers that are given without one
        port: u16 = 389 => number("PORT", 1..=65_535).rabbitmq("auth_ldap.port", Same),
        /// Whether connections begin with TLS (LDAPS)
        use_ssl: bool => switch().rabbitmq("auth_ldap.use_ssl", Switch),
        /// Whether connections change to TLS before the first bind
        use_starttls: bool => switch().rabbitmq("auth_ldap.use_starttls", Switch),
        tls: TlsSettings = TlsSettings::with_peer_verification() =>
            tls::options("tls_", &["fail_if_no_peer_cert", "honor_cipher_order", "dh_file"]),
        /// How long a server may take for a request
        timeout_ms: u64 = 8_000 =>
            number("MS", 1..=i32::MAX.into()).rabbitmq("auth_ldap.timeout", Words(&[("infinity", "8000")])),
        /// Connections in use at a time: half of them for logins, and half for permissions
        pool_size: usize = 64 => number("N", 1..=1_000_000).rabbitmq("auth_ldap.connection_pool_size", Same),
        /// For how long an unused connection is kept
        idle_timeout_ms: u64 = 300_000 =>
            number("MS", 0..=i32::MAX.into()).rabbitmq("auth_ldap.idle_timeout", Words(&[("infinity", "2147483647")])),
        /// The user's DN, or the value that dn_lookup_attribute must have
        user_dn_pattern: String = "${username}".into() => text("PATTERN").rabbitmq("auth_ldap.user_dn_pattern", Same),
        /// The name with which the user binds; empty: user_dn_pattern
        user_bind_pattern: Option<String> => optional("PATTERN").rabbitmq("auth_ldap.user_bind_pattern", Words(NONE)),
        /// The attribute by which the user's DN is searched; empty: no search
        dn_lookup_attribute: Option<String> => optional("NAME").rabbitmq("auth_ldap.dn_lookup_attribute", Words(NONE)),
        /// Where users are searched
        dn_lookup_base: Option<String> => optional("DN").rabbitmq("auth_ldap.dn_lookup_base", Words(NONE)),
        /// Who searches for the user's DN
        dn_lookup_bind: String = AS_USER.into() => non_empty("as_user|anon|DN")
            .rabbitmq("auth_ldap.dn_lookup_bind.user_dn", Same)
            .rabbitmq("auth_ldap.dn_lookup_bind", Same),
        /// That account's password
        dn_lookup_bind_password: Secret => text("TEXT").secret().rabbitmq("auth_ldap.dn_lookup_bind.password", Same),
        /// Who runs the queries
        other_bind: String = AS_USER.into() => non_empty("as_user|anon|DN")
            .rabbitmq("auth_ldap.other_bind.user_dn", Same)
            .rabbitmq("auth_ldap.other_bind", Same),
        /// That account's password
        other_bind_password: Secret => text("TEXT").secret().rabbitmq("auth_ldap.other_bind.password", Same),
        /// Where nested groups are searched; empty: dn_lookup_base
        group_lookup_base: Option<String> => optional("DN").rabbitmq("auth_ldap.group_lookup_base", Words(NONE)),
        /// Who may enter a virtual host
        vhost_access_query: String = EVERYTHING.into() => text("QUERY").rabbitmq("auth_ldap.queries.vhost_access", Same),
        /// Who may configure, write and read a queue or an exchange
        resource_access_query: String = EVERYTHING.into() =>
            text("QUERY").rabbitmq("auth_ldap.queries.resource_access", Same),
        /// Who may use a routing key of a topic exchange
        topic_access_query: String = EVERYTHING.into() => text("QUERY").rabbitmq("auth_ldap.queries.topic_access", Same),
        /// Who has which tags
        tag_queries: String = "[]".into() => text("[{TAG,QUERY},...]").rabbitmq("auth_ldap.queries.tags", Same),
    }
}

/// The options that have a syntax of their own.
#[derive(Debug)]
pub struct Parsed {
    pub servers: Vec<Address>,
    pub user_dn: Template,
    pub user_bind: Template,
    pub vhost_access: Query,
    pub resource_access: Query,
    pub topic_access: Query,
    pub tags: Vec<(String, Query)>,
}

impl Ldap {
    /// The error has an option's key, and what is wrong with it.
    pub fn parse(&self) -> Result<Parsed, (String, String)> {
        let blame = |name: &'static str| move |reason: String| (format!("ldap.{name}"), reason);
        let address = |server: &String| match server.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
            Ok(host) => format!("[{host}]:{}", self.port).parse(),
            Err(_) if server.contains(':') => server.parse(),
            Err(_) => format!("{server}:{}", self.port).parse::<Address>(),
        };
        let user_bind = self
            .user_bind_pattern
            .as_ref()
            .unwrap_or(&self.user_dn_pattern);
        Ok(Parsed {
            servers: self
                .servers
                .iter()
                .map(address)
                .collect::<Result<_, _>>()
                .map_err(blame("servers"))?,
            user_dn: Template::for_user(&self.user_dn_pattern).map_err(blame("user_dn_pattern"))?,
            user_bind: Template::for_user(user_bind).map_err(blame("user_bind_pattern"))?,
            vhost_access: self
                .vhost_access_query
                .parse()
                .map_err(blame("vhost_access_query"))?,
            resource_access: self
                .resource_access_query
                .parse()
                .map_err(blame("resource_access_query"))?,
            topic_access: self
                .topic_access_query
                .parse()
                .map_err(blame("topic_access_query"))?,
            tags: query::tags(&self.tag_queries).map_err(blame("tag_queries"))?,
        })
    }

    /// Where nested groups are searched.
    pub fn groups_base(&self) -> Option<&str> {
        self.group_lookup_base
            .as_deref()
            .or(self.dn_lookup_base.as_deref())
    }
}

impl Parsed {
    pub fn access_queries(&self) -> [&Query; 3] {
        [
            &self.vhost_access,
            &self.resource_access,
            &self.topic_access,
        ]
    }
}

pub(crate) fn check(Config { auth, ldap, .. }: &Config) -> Result<(), Conflict> {
    if !auth.uses(BackendKind::Ldap) {
        return Ok(());
    }
    let parsed = ldap.parse()?;
    require(
        !parsed.servers.is_empty(),
        "ldap.servers",
        "the backend ldap needs a server (auth_ldap.servers.1)",
    )?;
    require(
        !(ldap.use_ssl && ldap.use_starttls),
        "ldap.use_starttls",
        "cannot be combined with use_ssl",
    )?;
    if let Some(attribute) = &ldap.dn_lookup_attribute {
        require(
            query::is_attribute(attribute),
            "ldap.dn_lookup_attribute",
            "must be the name of an attribute",
        )?;
        require(
            ldap.dn_lookup_base.is_some(),
            "ldap.dn_lookup_base",
            "must be given with dn_lookup_attribute",
        )?;
    }
    for (key, name, password) in [
        (
            "ldap.dn_lookup_bind_password",
            &ldap.dn_lookup_bind,
            &ldap.dn_lookup_bind_password,
        ),
        (
            "ldap.other_bind_password",
            &ldap.other_bind,
            &ldap.other_bind_password,
        ),
    ] {
        let is_complete = name == AS_USER || name == ANONYMOUS || !password.is_empty();
        require(
            is_complete,
            key,
            "must be given unless the bind is as_user or anon",
        )?;
        require(
            !password.reveal().starts_with("encrypted:"),
            key,
            "encrypted values are not supported",
        )?;
    }
    let mut queries = parsed
        .access_queries()
        .into_iter()
        .chain(parsed.tags.iter().map(|(_, query)| query));
    let is_nested =
        queries.any(|query| query.contains(|part| matches!(part, Query::InGroupNested { .. })));
    require(
        !is_nested || ldap.groups_base().is_some(),
        "ldap.group_lookup_base",
        "in_group_nested needs it",
    )?;
    let for_tokens = AuthBackendPair {
        authn: BackendKind::OAuth2,
        authz: BackendKind::Ldap,
    };
    let has_tokens =
        auth.backends.contains(&for_tokens) || auth.management_backends.contains(&for_tokens);
    require(
        !has_tokens || ldap.other_bind != AS_USER,
        "ldap.other_bind",
        "oauth2+ldap needs an account or anon",
    )
}
