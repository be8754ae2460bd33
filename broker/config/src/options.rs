//! The list of all options. Each has a key in the file, from which its variable and flag are derived, and a parser.

use std::{ops::RangeInclusive, path::PathBuf, sync::LazyLock};

use tracing_subscriber::EnvFilter;
use warren_core::auth::Mechanism;
use warren_core::metadata::arguments::LeaderLocator;
use warren_core::metadata::{Kind, Permission};
use warren_proto::version;

use super::{
    Config, defaults,
    sources::Value,
    values::{Address, Secret, check_name, size, watermark},
};

mod tls;

/// The upper bound for options that are counts.
const COUNT_MAX: i64 = 1_000_000_000;

#[derive(Clone, Copy)]
pub(super) struct Opt {
    pub(super) section: &'static str,
    pub(super) name: &'static str,
    /// The value's placeholder in the help text.
    pub(super) shape: &'static str,
    pub(super) help: &'static str,
    /// Whether its value is redacted in messages.
    pub(super) secret: bool,
    /// Validates the value, then sets it. The error says what the value must be.
    pub(super) set: fn(&mut Config, &Value) -> Result<(), String>,
}

impl Opt {
    /// The option's key in the file, such as `amqp.heartbeat_s`.
    pub(super) fn key(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The option's environment variable, such as `WARREN_AMQP_HEARTBEAT_S`.
    pub(super) fn variable(&self) -> String {
        format!("WARREN_{}_{}", self.section, self.name).to_uppercase()
    }
}

/// Each option's command-line flag, such as `amqp-heartbeat-s`, in the order of [`OPTIONS`].
pub(super) static FLAGS: LazyLock<Vec<String>> =
    LazyLock::new(|| OPTIONS.iter().map(|option| option.key().replace(['.', '_'], "-")).collect());

const fn option(
    section: &'static str,
    name: &'static str,
    shape: &'static str,
    help: &'static str,
    set: fn(&mut Config, &Value) -> Result<(), String>,
) -> Opt {
    Opt { section, name, shape, help, secret: false, set }
}

const fn hidden(option: Opt) -> Opt {
    Opt { secret: true, ..option }
}

/// All options, grouped by section.
pub(super) static OPTIONS: LazyLock<Vec<Opt>> = LazyLock::new(|| {
    let mut all = [LISTED, &tls::options()].concat();
    all.sort_by_cached_key(|option| LISTED.iter().position(|first| first.section == option.section));
    all
});

static LISTED: &[Opt] = &[
    option("node", "name", "NAME", "This node's name: unique in the cluster, never changed", |c, v| {
        put(&mut c.node.name, name(v))
    }),
    option("node", "data_dir", "DIR", "The directory for all persistent data", |c, v| {
        put(&mut c.node.data_dir, non_empty(v).map(PathBuf::from))
    }),
    option("cluster", "name", "NAME", "The cluster's name: nodes of another are refused", |c, v| {
        put(&mut c.cluster.name, name(v))
    }),
    option(
        "cluster",
        "display_name",
        "TEXT",
        "The cluster's name for clients and operators; empty: cluster.name",
        |c, v| put(&mut c.cluster.display_name, v.text().map(str::to_owned)),
    ),
    option("cluster", "target_size", "N", "Definitions are imported when so many nodes have joined", |c, v| {
        put(&mut c.cluster.target_size, number(v, 0..=COUNT_MAX))
    }),
    option("cluster", "listen", "HOST:PORT", "Where other nodes and warrenctl connect", |c, v| {
        put(&mut c.cluster.listen, v.text().and_then(str::parse))
    }),
    option(
        "cluster",
        "seeds",
        "NAME=HOST:PORT,...",
        "All nodes, including this one; empty: a single-node cluster",
        |c, v| put(&mut c.cluster.seeds, v.list().and_then(|items| items.iter().map(|item| item.parse()).collect())),
    ),
    option("cluster", "join", "true|false", "A new node joins the cluster of the other seeds", |c, v| {
        put(&mut c.cluster.join, v.boolean())
    }),
    hidden(option("cluster", "secret", "TEXT", "The shared secret that authenticates nodes and warrenctl", |c, v| {
        put(&mut c.cluster.secret, v.text().map(Secret::new))
    })),
    option("cluster", "secret_file", "FILE", "The file that holds the secret", |c, v| {
        put(&mut c.cluster.secret_file, path(v))
    }),
    option("cluster", "silence_ms", "MS", "A node not heard from for this long is down", |c, v| {
        put(&mut c.cluster.silence_ms, number(v, 200..=60_000))
    }),
    option("cluster", "group_size", "N", "Replicas of a new durable queue", |c, v| {
        put(&mut c.cluster.group_size, number(v, 1..=7))
    }),
    option(
        "cluster",
        "queue_leader_locator",
        "WHERE",
        "Which node leads a new durable queue: client-local or balanced",
        |c, v| {
            let locator = match v.text()? {
                "client-local" => Ok(LeaderLocator::ClientLocal),
                "balanced" => Ok(LeaderLocator::Balanced),
                _ => Err("must be client-local or balanced".to_owned()),
            };
            put(&mut c.cluster.queue_leader_locator, locator)
        },
    ),
    option(
        "cluster",
        "version_max",
        "N",
        "The highest log entry version that this node agrees to; 0: the latest it supports",
        |c, v| put(&mut c.cluster.version_max, number(v, 0..=version::LATEST.into())),
    ),
    option(
        "cluster",
        "skip_metadata_entries",
        "INDEX,...",
        "Entries of the metadata's log at which all nodes crash; the same on every node",
        |c, v| {
            let index = |item: &str| item.parse().map_err(|_| "must be a list of numbers".to_owned());
            let indexes = v.list()?.iter().map(|item| index(item)).collect();
            put(&mut c.cluster.skip_metadata_entries, indexes)
        },
    ),
    option(
        "cluster",
        "queues_max",
        "N",
        "Maximum queues in the cluster, enforced for clients of this node; 0: no limit",
        |c, v| put(&mut c.cluster.queues_max, number(v, 0..=COUNT_MAX)),
    ),
    option("cluster", "exchanges_max", "N", "The same for exchanges", |c, v| {
        put(&mut c.cluster.exchanges_max, number(v, 0..=COUNT_MAX))
    }),
    option("cluster", "vhosts_max", "N", "The same for virtual hosts, through this node", |c, v| {
        put(&mut c.cluster.vhosts_max, number(v, 0..=COUNT_MAX))
    }),
    option("amqp", "listen", "HOST:PORT,...", "Where clients connect", |c, v| {
        put(&mut c.amqp.listen, v.list().and_then(|items| items.iter().map(|item| item.parse()).collect()))
    }),
    option("amqp", "auth_mechanisms", "NAME,...", "The SASL mechanisms that clients may use", |c, v| {
        let find = |name: &String| Mechanism::ALL.into_iter().find(|mechanism| mechanism.name() == name);
        let mechanisms: Option<_> = v.list()?.iter().map(find).collect();
        let reason = || "must be some of PLAIN, AMQPLAIN, EXTERNAL and ANONYMOUS".to_owned();
        put(&mut c.amqp.auth_mechanisms, mechanisms.ok_or_else(reason))
    }),
    option("amqp", "channel_max", "N", "Channels per connection", |c, v| {
        put(&mut c.amqp.channel_max, number(v, 1..=65_535))
    }),
    option("amqp", "frame_max", "SIZE", "The largest frame", |c, v| {
        put(&mut c.amqp.frame_max, bytes(v, 4_096..=16 << 20))
    }),
    option("amqp", "heartbeat_s", "S", "Heartbeat proposed to clients; 0: none", |c, v| {
        put(&mut c.amqp.heartbeat_s, number(v, 0..=65_535))
    }),
    option("amqp", "connections_max", "N", "Maximum client connections on this node", |c, v| {
        put(&mut c.amqp.connections_max, number(v, 1..=1_000_000))
    }),
    option("amqp", "channels_max", "N", "Maximum channels on this node; 0: no limit", |c, v| {
        put(&mut c.amqp.channels_max, number(v, 0..=COUNT_MAX))
    }),
    option("amqp", "consumers_max", "N", "Maximum consumers per channel; 0: no limit", |c, v| {
        put(&mut c.amqp.consumers_max, number(v, 0..=COUNT_MAX))
    }),
    option("amqp", "sessions_max", "N", "Maximum AMQP 1.0 sessions per connection", |c, v| {
        put(&mut c.amqp.sessions_max, number(v, 1..=65_535))
    }),
    option("amqp", "links_max", "N", "Maximum AMQP 1.0 links per session", |c, v| {
        put(&mut c.amqp.links_max, number(v, 1..=u32::MAX.into()))
    }),
    option("amqp", "address_v1", "true|false", "Accept the AMQP 1.0 addresses of RabbitMQ 3", |c, v| {
        put(&mut c.amqp.address_v1, v.boolean())
    }),
    option(
        "amqp",
        "default_queue_type",
        "TYPE",
        "The type of a durable queue declared without one: classic, quorum or stream",
        |c, v| {
            let kind = Kind::from_name(v.text()?).ok_or_else(|| "must be classic, quorum or stream".to_owned());
            put(&mut c.amqp.default_queue_type, kind)
        },
    ),
    option("amqp", "default_prefetch", "N", "The prefetch limit of consumers that set none; 0: no limit", |c, v| {
        put(&mut c.amqp.default_prefetch, number(v, 0..=65_535))
    }),
    option("amqp", "global_prefetch", "true|false", "Whether a whole channel can have a prefetch limit", |c, v| {
        put(&mut c.amqp.global_prefetch, v.boolean())
    }),
    option("amqp", "transaction_messages_max", "N", "Maximum messages per transaction; 0: no limit", |c, v| {
        put(&mut c.amqp.transaction_messages_max, number(v, 0..=COUNT_MAX))
    }),
    option("amqp", "keepalive", "true|false", "Whether clients' sockets have TCP keepalive", |c, v| {
        put(&mut c.amqp.keepalive, v.boolean())
    }),
    option("amqp", "message_size_max", "SIZE", "The largest message body", |c, v| {
        put(&mut c.amqp.message_size_max, bytes(v, 1_024..=512 << 20))
    }),
    option("amqp", "handshake_timeout_ms", "MS", "Time a client has to log in", |c, v| {
        put(&mut c.amqp.handshake_timeout_ms, number(v, 100..=600_000))
    }),
    option(
        "amqp",
        "consumer_timeout_ms",
        "MS",
        "How long a consumer of a quorum queue may hold a message; 0: for ever",
        |c, v| put(&mut c.amqp.consumer_timeout_ms, number(v, 0..=315_360_000_000)),
    ),
    option("amqp", "publish_timeout_ms", "MS", "A publish that cannot be committed for this long is nacked", |c, v| {
        put(&mut c.amqp.publish_timeout_ms, number(v, 1_000..=3_600_000))
    }),
    option(
        "amqp",
        "proxy_protocol",
        "true|false",
        "Clients come through a proxy that announces their addresses with the PROXY protocol",
        |c, v| put(&mut c.amqp.proxy_protocol, v.boolean()),
    ),
    option("tls", "listen", "HOST:PORT,...", "Where clients connect with TLS; empty: disabled", |c, v| {
        put(&mut c.tls.listen, v.list().and_then(|items| items.iter().map(|item| item.parse()).collect()))
    }),
    option("tls", "handshake_timeout_ms", "MS", "Time a client has for the TLS handshake", |c, v| {
        put(&mut c.tls.handshake_timeout_ms, number(v, 100..=600_000))
    }),
    option(
        "tls",
        "cert_login_from",
        "distinguished_name|common_name|subject_alternative_name",
        "The client certificate field that holds the user name for EXTERNAL",
        |c, v| put(&mut c.tls.cert_name.from, v.text().and_then(str::parse)),
    ),
    option(
        "tls",
        "cert_login_san_type",
        "dns|email|ip|uri",
        "The type of subject alternative name that holds the user name",
        |c, v| put(&mut c.tls.cert_name.san_type, v.text().and_then(str::parse)),
    ),
    option("tls", "cert_login_san_index", "N", "Which one of that type, from 0", |c, v| {
        put(&mut c.tls.cert_name.san_index, number(v, 0..=1000))
    }),
    option("management", "listen", "HOST:PORT,...", "Where the HTTP API is served; empty: disabled", |c, v| {
        put(&mut c.management.listen, addresses(v))
    }),
    option("management", "tls_listen", "HOST:PORT,...", "The same with TLS", |c, v| {
        put(&mut c.management.tls_listen, addresses(v))
    }),
    option(
        "management",
        "path_prefix",
        "PATH",
        "A prefix for every path of the HTTP API, such as /rabbitmq",
        |c, v| put(&mut c.management.path_prefix, prefix(v)),
    ),
    option(
        "management",
        "proxy_protocol",
        "true|false",
        "Requests come through a proxy that announces their addresses with the PROXY protocol",
        |c, v| put(&mut c.management.proxy_protocol, v.boolean()),
    ),
    option("management", "cors_allow_origins", "ORIGIN,...", "Sites whose pages may call the API", |c, v| {
        put(&mut c.management.rules.cors_allow_origins, v.list())
    }),
    option("management", "cors_max_age_s", "S", "How long browsers may remember that", |c, v| {
        put(&mut c.management.rules.cors_max_age_s, number(v, 0..=COUNT_MAX))
    }),
    option("management", "headers", "NAME:VALUE,...", "Headers that every response gets", |c, v| {
        put(&mut c.management.rules.headers, v.list()?.iter().map(|line| crate::http::header(line)).collect())
    }),
    option("management", "session_timeout_min", "MINUTES", "How long a sign-in to the console lasts", |c, v| {
        put(&mut c.management.rules.session_timeout_min, number(v, 1..=525_600))
    }),
    option("management", "body_size_max", "SIZE", "The largest body of a request", |c, v| {
        put(&mut c.management.rules.body_size_max, bytes(v, 1..=1 << 30))
    }),
    option(
        "management",
        "disable_operator_policy_changes",
        "true|false",
        "The API changes no operator policy",
        |c, v| put(&mut c.management.rules.disable_operator_policy_changes, v.boolean()),
    ),
    option("management", "disable_replica_operations", "true|false", "The API adds and removes no replica", |c, v| {
        put(&mut c.management.rules.disable_replica_operations, v.boolean())
    }),
    option(
        "management",
        "require_auth_for_api_reference",
        "true|false",
        "The API's description needs a user",
        |c, v| put(&mut c.management.rules.require_auth_for_api_reference, v.boolean()),
    ),
    option("prometheus", "listen", "HOST:PORT,...", "Where metrics are served; empty: disabled", |c, v| {
        put(&mut c.prometheus.listen, addresses(v))
    }),
    option("prometheus", "tls_listen", "HOST:PORT,...", "The same with TLS", |c, v| {
        put(&mut c.prometheus.tls_listen, addresses(v))
    }),
    option(
        "prometheus",
        "return_per_object_metrics",
        "true|false",
        "Whether /metrics has each queue and connection, and not their sums",
        |c, v| put(&mut c.prometheus.return_per_object_metrics, v.boolean()),
    ),
    option("prometheus", "path", "PATH", "The path of the metrics", |c, v| put(&mut c.prometheus.path, prefix(v))),
    option("prometheus", "authentication", "true|false", "Metrics need a user with the tag monitoring", |c, v| {
        put(&mut c.prometheus.authentication, v.boolean())
    }),
    option("users", "default_user", "NAME", "The administrator that the first start creates", |c, v| {
        put(&mut c.users.default_user, non_empty(v))
    }),
    hidden(option("users", "default_pass", "TEXT", "Its password", |c, v| {
        put(&mut c.users.default_pass, non_empty(v).map(|text| Secret::new(&text)))
    })),
    option("users", "default_vhost", "NAME", "The vhost that the first start creates", |c, v| {
        put(&mut c.users.default_vhost, non_empty(v))
    }),
    option("users", "default_configure", "REGEX", "What the default user may configure in that vhost", |c, v| {
        put(&mut c.users.default_permissions[0], permission(v))
    }),
    option("users", "default_write", "REGEX", "What the default user may write in that vhost", |c, v| {
        put(&mut c.users.default_permissions[1], permission(v))
    }),
    option("users", "default_read", "REGEX", "What the default user may read in that vhost", |c, v| {
        put(&mut c.users.default_permissions[2], permission(v))
    }),
    option("users", "default_tags", "TAG,...", "The default user's tags", |c, v| {
        put(&mut c.users.default_tags, v.list())
    }),
    option("users", "password_len_min", "N", "The least length of a new password", |c, v| {
        put(&mut c.users.password_rules.len_min, number(v, 0..=COUNT_MAX))
    }),
    option("users", "password_pattern", "REGEX", "What a new password must match", |c, v| {
        put(&mut c.users.password_rules.pattern, permission(v))
    }),
    option("users", "password_hashing", "argon2id|sha256|sha512", "How new passwords are hashed", |c, v| {
        put(&mut c.users.password_hashing, v.text().and_then(str::parse))
    }),
    option("users", "loopback_users", "NAME,...", "Users who may only connect from this machine", |c, v| {
        put(&mut c.users.loopback_users, v.list())
    }),
    option("users", "anonymous_login_user", "NAME", "The user for ANONYMOUS logins; empty: disabled", |c, v| {
        put(&mut c.users.anonymous_login_user, v.text().map(str::to_owned))
    }),
    hidden(option("users", "anonymous_login_pass", "TEXT", "That user's password", |c, v| {
        put(&mut c.users.anonymous_login_pass, v.text().map(Secret::new))
    })),
    option(
        "definitions",
        "path",
        "FILE",
        "Definitions in JSON that are imported at every start; empty: none",
        |c, v| {
            let path = v.text().map(|text| (!text.is_empty()).then(|| PathBuf::from(text)));
            put(&mut c.definitions.path, path)
        },
    ),
    option("definitions", "skip_if_unchanged", "true|false", "Whether a start skips unchanged definitions", |c, v| {
        put(&mut c.definitions.skip_if_unchanged, v.boolean())
    }),
    option("defaults", "vhost_limits", "NAME.KEY=VALUE,...", "The limits of new vhosts", |c, v| {
        put(&mut c.defaults.vhost_limits, defaults::limits(v))
    }),
    option("defaults", "operator_policies", "NAME.KEY=VALUE,...", "The operator policies of new vhosts", |c, v| {
        put(&mut c.defaults.operator_policies, defaults::policies(v))
    }),
    hidden(option("defaults", "users", "NAME.KEY=VALUE,...", "The users of new vhosts", |c, v| {
        put(&mut c.defaults.users, defaults::users(v))
    })),
    option("queues", "types", "TYPE,...", "The types that new queues may have", |c, v| {
        put(&mut c.queues.types, queue_types(v))
    }),
    option(
        "queues",
        "transient_nonexclusive",
        "true|false",
        "Whether queues may be neither durable nor exclusive",
        |c, v| put(&mut c.queues.transient_nonexclusive, v.boolean()),
    ),
    option(
        "queues",
        "relaxed_redeclaration",
        "true|false",
        "Whether a quorum queue may be redeclared as classic",
        |c, v| put(&mut c.queues.relaxed_redeclaration, v.boolean()),
    ),
    option(
        "interceptors",
        "timestamp",
        "off|if-absent|overwrite",
        "Whether messages get their time of arrival",
        |c, v| put(&mut c.interceptors.timestamp, v.text().and_then(str::parse)),
    ),
    option(
        "interceptors",
        "routing_node",
        "off|if-absent|overwrite",
        "Whether messages get this node's name",
        |c, v| put(&mut c.interceptors.routing_node, v.text().and_then(str::parse)),
    ),
    option("interceptors", "sent_time", "true|false", "Whether deliveries get their time of sending", |c, v| {
        put(&mut c.interceptors.sent_time, v.boolean())
    }),
    option(
        "shovel",
        "predeclared",
        "true|false",
        "Whether shovels wait for missing queues instead of declaring them",
        |c, v| put(&mut c.shovel.predeclared, v.boolean()),
    ),
    option("bridge", "tls_server_name", "NAME", "The name that other brokers' certificates must have", |c, v| {
        put(&mut c.bridge.tls.server_name, v.text().map(|name| (!name.is_empty()).then(|| name.to_owned())))
    }),
    option(
        "limits",
        "unapplied_bytes_max",
        "SIZE",
        "Published bytes in flight at which a connection's socket is no longer read",
        |c, v| put(&mut c.limits.unapplied_bytes_max, bytes(v, 64 << 10..=4 << 30)),
    ),
    option(
        "limits",
        "queue_cached_bytes_max",
        "SIZE",
        "Recent log entries that a queue's leader keeps in memory",
        |c, v| put(&mut c.limits.queue_cached_bytes_max, bytes(v, 64 << 10..=1 << 30)),
    ),
    option(
        "limits",
        "client_memory_max",
        "PART|SIZE",
        "Limit for each category of memory held for clients: a fraction of RAM (0.15) or a size (1GiB)",
        |c, v| {
            let max = v.loose_text().and_then(|text| watermark(&text));
            put(&mut c.limits.client_memory_max, max)
        },
    ),
    option(
        "limits",
        "memory_high_watermark",
        "PART|SIZE",
        "Memory use above which publishers are blocked: a fraction of RAM (0.6) or a size (2GiB)",
        |c, v| {
            let watermark = v.loose_text().and_then(|text| watermark(&text));
            put(&mut c.limits.memory_high_watermark, watermark)
        },
    ),
    option("limits", "disk_free_limit", "SIZE", "Free disk space below which publishers are blocked", |c, v| {
        put(&mut c.limits.disk_free_limit, bytes(v, 0..=i64::MAX))
    }),
    option("log", "filter", "DIRECTIVES", "What is logged: info, or warn,warren_cluster=debug", |c, v| {
        put(
            &mut c.log.filter,
            non_empty(v).and_then(|text| match EnvFilter::try_new(&text) {
                Ok(_) => Ok(text),
                Err(error) => Err(error.to_string()),
            }),
        )
    }),
    option("log", "format", "text|json", "How it is logged", |c, v| {
        put(&mut c.log.format, v.text().and_then(str::parse))
    }),
    option("runtime", "workers", "N", "Threads that run actors; 0: one per processor", |c, v| {
        put(&mut c.runtime.workers, number(v, 0..=256))
    }),
    option(
        "rabbitmq",
        "config_dir",
        "DIR",
        "Read RabbitMQ's configuration from there, and take its defaults and its variables",
        |c, v| put(&mut c.rabbitmq.config_dir, path(v)),
    ),
    option("rabbitmq", "home", "DIR", "With config_dir: where the cookie and the data are", |c, v| {
        put(&mut c.rabbitmq.home, non_empty(v).map(PathBuf::from))
    }),
    option("rabbitmq", "ignored_keys", "KEY,...", "Unsupported keys that the node may start without", |c, v| {
        put(&mut c.rabbitmq.ignored_keys, v.list())
    }),
    option(
        "rabbitmq",
        "leave_data_behind",
        "true|false",
        "Start without the users and messages in RabbitMQ's data",
        |c, v| put(&mut c.rabbitmq.leave_data_behind, v.boolean()),
    ),
];

/// The option with this key. The error lists the valid alternatives.
pub(super) fn find(section: &str, name: &str) -> Result<&'static Opt, String> {
    if let Some(found) = OPTIONS.iter().find(|option| option.section == section && option.name == name) {
        return Ok(found);
    }
    let siblings: Vec<&str> =
        OPTIONS.iter().filter(|option| option.section == section).map(|option| option.name).collect();
    Err(if siblings.is_empty() { sections() } else { format!("[{section}] has {}", siblings.join(", ")) })
}

/// Lists the valid sections, for error messages.
pub(super) fn sections() -> String {
    let mut names: Vec<&str> = OPTIONS.iter().map(|option| option.section).collect();
    names.dedup();
    format!("the sections are {}", names.join(", "))
}

fn put<T>(place: &mut T, value: Result<T, String>) -> Result<(), String> {
    *place = value?;
    Ok(())
}

fn non_empty(value: &Value) -> Result<String, String> {
    match value.text()? {
        "" => Err("must not be empty".into()),
        text => Ok(text.to_owned()),
    }
}

fn queue_types(value: &Value) -> Result<Vec<Kind>, String> {
    let kinds: Option<_> = value.list()?.iter().map(|name| Kind::from_name(name)).collect();
    kinds.ok_or_else(|| "must be some of classic, quorum and stream".to_owned())
}

fn permission(value: &Value) -> Result<String, String> {
    let text = value.text()?;
    match Permission::new(text, "", "").check() {
        Ok(()) => Ok(text.to_owned()),
        Err(_) => Err("must be a regular expression".into()),
    }
}

fn addresses(value: &Value) -> Result<Vec<Address>, String> {
    value.list()?.iter().map(|item| item.parse()).collect()
}

fn prefix(value: &Value) -> Result<String, String> {
    let text = value.text()?.trim_end_matches('/');
    if !text.is_empty() && (!text.starts_with('/') || text.contains(['?', '#', '%', ' '])) {
        return Err("must begin with / and hold no ?, #, % or space".into());
    }
    Ok(text.to_owned())
}

/// An empty string means no path.
fn path(value: &Value) -> Result<Option<PathBuf>, String> {
    let text = value.text()?;
    Ok((!text.is_empty()).then(|| PathBuf::from(text)))
}

fn name(value: &Value) -> Result<String, String> {
    let text = non_empty(value)?;
    check_name(&text)?;
    Ok(text)
}

fn number<T: TryFrom<i64>>(value: &Value, range: RangeInclusive<i64>) -> Result<T, String> {
    within(value.integer()?, range)
}

fn bytes<T: TryFrom<i64>>(value: &Value, range: RangeInclusive<i64>) -> Result<T, String> {
    let bytes = i64::try_from(size(&value.loose_text()?)?).map_err(|_| "is too large".to_owned())?;
    within(bytes, range)
}

fn within<T: TryFrom<i64>>(number: i64, range: RangeInclusive<i64>) -> Result<T, String> {
    let reason = || format!("must be {} to {}", range.start(), range.end());
    if !range.contains(&number) {
        return Err(reason());
    }
    T::try_from(number).map_err(|_| reason())
}
