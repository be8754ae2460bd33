//! A node's configuration: built-in defaults, then RabbitMQ's configuration if `rabbitmq.config_dir` is set, then one TOML
//! file ([`DEFAULT_FILE`] unless another one is given), then variables, then flags. Each layer overrides the one before it.
//!
//! Every option is defined once, in [`options`]. The file's keys, the variables, the flags, the help text and
//! `deploy/warren.toml` are all checked against that list. An unknown key or an invalid value is an error that says
//! where it was set; nothing is silently ignored. Secrets never appear in `Debug` output or in errors.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fmt, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use warren_core::auth::{Algorithm, Credentials, Mechanism};
use warren_core::message::interceptors::Interceptors;
use warren_core::metadata::arguments::LeaderLocator;
use warren_core::metadata::{Kind as QueueType, QueueRules};
use warren_host::resources::Watermark;
use warren_proto::tls::Settings as TlsSettings;

pub mod defaults;
pub mod erlang;
mod http;
mod options;
pub mod plugins;
mod print;
mod rabbitmq;
mod sources;
#[cfg(test)]
mod tests;
mod tls;
mod values;

pub use http::HttpRules;
pub use rabbitmq::{Findings, Note, size as rabbitmq_size};
use rabbitmq::{Reader, Translation};
pub use sources::{CONFIG_VARIABLE, command};
pub use tls::{Bridge, Tls};
pub use values::{Address, LogFormat, Member, Secret, log_directives};

/// The exit status of a node whose configuration is wrong (`EX_CONFIG`).
pub const EXIT_CONFIG: u8 = 78;
/// The configuration file that is read if none is named. Commands started by `sudo` or cron have no `WARREN_CONFIG`.
pub const DEFAULT_FILE: &str = "/etc/warren/warren.toml";
/// Minimum length of the cluster's secret, in bytes. A shorter one can be guessed.
pub const SECRET_LEN_MIN: usize = 16;

/// A node's whole configuration. `Debug` redacts secrets, so it may be logged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config {
    pub node: Node,
    pub cluster: Cluster,
    pub amqp: Amqp,
    pub tls: Tls,
    pub management: Management,
    pub prometheus: Prometheus,
    pub users: Users,
    pub definitions: Definitions,
    pub defaults: defaults::Defaults,
    pub queues: QueueRules,
    pub interceptors: Interceptors,
    pub shovel: Shovel,
    pub bridge: Bridge,
    pub limits: Limits,
    pub log: Log,
    pub runtime: Runtime,
    pub rabbitmq: RabbitMq,
}

/// Where RabbitMQ's configuration and data would be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RabbitMq {
    /// The directory with `rabbitmq.conf`; `None` if the node does not use RabbitMQ's layout.
    pub config_dir: Option<PathBuf>,
    /// The directory with the cookie and with `mnesia`, below which the data are.
    pub home: PathBuf,
    /// Keys that are not supported, and that the node may start without. Each also stands for those below it.
    pub ignored_keys: Vec<String>,
    /// Whether the node may start beside RabbitMQ's data, without the users and messages in them.
    pub leave_data_behind: bool,
    /// Not an option: what the node has learned from that configuration.
    pub found: Findings,
}

impl Default for RabbitMq {
    fn default() -> Self {
        Self {
            config_dir: None,
            home: "/var/lib/rabbitmq".into(),
            ignored_keys: Vec::new(),
            leave_data_behind: false,
            found: Findings::default(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node's name: unique in the cluster, and kept for the node's life. 1 to 255 characters of `A-Za-z0-9._@-`.
    pub name: String,
    pub data_dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's name. Nodes that have a different one are refused.
    pub name: String,
    /// The name that clients and operators see until `set_cluster_name` sets one. Empty: `name`.
    pub display_name: String,
    /// How many nodes the cluster is meant to have; 0: unknown. Definitions are not imported before they have joined.
    pub target_size: usize,
    /// The listener for peer links from other nodes and for `warrenctl`.
    pub listen: Address,
    /// Every node of the cluster, this one included, names and addresses distinct. Empty: a cluster of one.
    pub seeds: Vec<Member>,
    /// With an empty data directory, join the existing cluster of the other `seeds` instead of bootstrapping a new one.
    pub join: bool,
    /// The secret that authenticates peer links and `warrenctl`. At least [`SECRET_LEN_MIN`] bytes, except in a cluster
    /// of one that only listens on loopback. Read from `secret_file` when that is given.
    pub secret: Secret,
    pub secret_file: Option<PathBuf>,
    /// With a certificate, nodes and `warrenctl` use only mutual TLS.
    pub tls: TlsSettings,
    /// A node not heard from for this long counts as down.
    pub silence_ms: u64,
    /// Replicas of a new durable queue; never more than there are nodes.
    pub group_size: usize,
    /// Which node leads a new durable queue, unless its arguments or a policy override it.
    pub queue_leader_locator: LeaderLocator,
    /// The highest entry version that this node agrees to; 0: the latest it supports. Pinning an older version keeps a
    /// downgrade to the older build possible.
    pub version_max: u16,
    /// Indexes of entries of the metadata's log that are not applied. Must be the same on all nodes.
    pub skip_metadata_entries: Vec<u64>,
    /// Maximum number of queues in the cluster; 0: no limit. Like `exchanges_max` and `vhosts_max`, it is enforced for
    /// declarations through this node.
    pub queues_max: u64,
    pub exchanges_max: u64,
    pub vhosts_max: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Amqp {
    pub listen: Vec<Address>,
    /// The SASL mechanisms that clients may use.
    pub auth_mechanisms: Vec<Mechanism>,
    pub channel_max: u16,
    pub frame_max: u32,
    /// The heartbeat timeout proposed to clients, in seconds; 0: no heartbeats.
    pub heartbeat_s: u16,
    pub connections_max: usize,
    /// Maximum number of channels on this node; 0: no limit.
    pub channels_max: u64,
    /// Maximum number of consumers per channel; 0: no limit.
    pub consumers_max: usize,
    /// Maximum AMQP 1.0 sessions per connection.
    pub sessions_max: u16,
    /// Maximum AMQP 1.0 links per session.
    pub links_max: u32,
    /// Whether AMQP 1.0 links may have addresses of version 1.
    pub address_v1: bool,
    /// The type of a durable queue if neither its declaration nor its virtual host specifies one.
    pub default_queue_type: QueueType,
    /// The prefetch limit of a consumer whose channel has set none; 0: no limit.
    pub default_prefetch: u16,
    /// Whether basic.qos with `global` limits the whole channel.
    pub global_prefetch: bool,
    /// 0: no limit.
    pub transaction_messages_max: usize,
    /// Whether clients' sockets have TCP keepalive.
    pub keepalive: bool,
    pub message_size_max: u64,
    pub handshake_timeout_ms: u64,
    /// How long a consumer of a quorum queue may hold a message, unless it or the queue sets a timeout; 0: no limit.
    pub consumer_timeout_ms: u64,
    /// A publish that could not be committed for this long is nacked.
    pub publish_timeout_ms: u64,
    /// Whether connections, also those with TLS, must begin with a header of the PROXY protocol.
    pub proxy_protocol: bool,
}

/// The HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Management {
    pub listen: Vec<Address>,
    /// HTTPS listeners.
    pub tls_listen: Vec<Address>,
    /// See [`Tls::for_https`].
    pub tls: TlsSettings,
    /// The prefix of all paths: empty, or `/prefix` without a trailing slash.
    pub path_prefix: String,
    /// Whether connections must begin with a header of the PROXY protocol.
    pub proxy_protocol: bool,
    pub rules: HttpRules,
}

/// Metrics for Prometheus, with RabbitMQ's metric names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prometheus {
    pub listen: Vec<Address>,
    /// HTTPS listeners.
    pub tls_listen: Vec<Address>,
    /// See [`Tls::for_https`].
    pub tls: TlsSettings,
    /// Whether `/metrics` has a series for each queue, connection and so on, instead of aggregates.
    pub return_per_object_metrics: bool,
    /// The path of the metrics, without a trailing slash.
    pub path: String,
    /// Whether only users with the tag `monitoring` or `administrator` get the metrics.
    pub authentication: bool,
}

/// The first start of a cluster creates this user and vhost; later starts leave users alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Users {
    pub default_user: String,
    pub default_pass: Secret,
    pub default_tags: Vec<String>,
    pub default_vhost: String,
    /// What the user may configure, write and read in the vhost, as regular expressions.
    pub default_permissions: [String; 3],
    /// How new passwords are hashed.
    pub password_hashing: Algorithm,
    pub password_rules: defaults::PasswordRules,
    /// Users who may only connect from this machine.
    pub loopback_users: Vec<String>,
    /// The user for the ANONYMOUS mechanism; empty disables it.
    pub anonymous_login_user: String,
    pub anonymous_login_pass: Secret,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Definitions {
    /// A file of definitions that is imported at every start, before clients are accepted.
    pub path: Option<PathBuf>,
    /// Skip the import if the cluster has last imported the same text at a start.
    pub skip_if_unchanged: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Shovel {
    /// The default of a shovel's `src-predeclared` and `dest-predeclared`.
    pub predeclared: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Back-pressure: once a connection has this many bytes in flight to queues, its socket is no longer read.
    pub unapplied_bytes_max: u64,
    /// Bytes of recent log entries that a queue's leader keeps in memory.
    pub queue_cached_bytes_max: u64,
    /// The size of each of three memory budgets: one for deliveries that clients have not read, one for channels and
    /// consumers, and one for queues, exchanges and bindings.
    pub client_memory_max: Watermark,
    /// If this node's resident memory exceeds this, publishers are blocked on all nodes.
    pub memory_high_watermark: Watermark,
    /// If fewer bytes are free on the file system of `data_dir`, publishers are blocked on all nodes.
    pub disk_free_limit: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// Directives as `tracing_subscriber::EnvFilter` reads them: `info`, or `warn,warren_cluster=debug`.
    pub filter: String,
    pub format: LogFormat,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Runtime {
    /// Threads that run actors. 0: one per processor.
    pub workers: usize,
}

impl Default for Node {
    fn default() -> Self {
        Self { name: "warren".into(), data_dir: "/var/lib/warren".into() }
    }
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            name: "warren".into(),
            display_name: String::new(),
            target_size: 0,
            listen: Address::loopback(7101),
            seeds: Vec::new(),
            join: false,
            secret: Secret::default(),
            secret_file: None,
            tls: TlsSettings::verifying(),
            silence_ms: 1_000,
            group_size: 3,
            queue_leader_locator: LeaderLocator::ClientLocal,
            version_max: 0,
            skip_metadata_entries: Vec::new(),
            queues_max: 0,
            exchanges_max: 0,
            vhosts_max: 0,
        }
    }
}

impl Default for Amqp {
    fn default() -> Self {
        Self {
            listen: vec![Address::loopback(5672)],
            auth_mechanisms: Mechanism::ALL.to_vec(),
            channel_max: 2_047,
            frame_max: 131_072,
            heartbeat_s: 60,
            connections_max: 10_000,
            channels_max: 0,
            consumers_max: 0,
            sessions_max: 64,
            links_max: 256,
            address_v1: false,
            default_queue_type: QueueType::Classic,
            default_prefetch: 0,
            global_prefetch: true,
            transaction_messages_max: 0,
            keepalive: true,
            message_size_max: 16 << 20,
            handshake_timeout_ms: 10_000,
            consumer_timeout_ms: 1_800_000,
            publish_timeout_ms: 30_000,
            proxy_protocol: false,
        }
    }
}

impl Limits {
    /// `client_memory_max` in bytes.
    pub fn client_bytes_max(&self) -> usize {
        let max = self.client_memory_max.bytes(warren_host::resources::memory_bytes);
        max.and_then(|max| usize::try_from(max).ok()).unwrap_or(usize::MAX)
    }
}

impl Default for Management {
    fn default() -> Self {
        Self {
            listen: vec![Address::loopback(15672)],
            tls_listen: Vec::new(),
            tls: TlsSettings::default(),
            path_prefix: String::new(),
            proxy_protocol: false,
            rules: HttpRules::default(),
        }
    }
}

impl Default for Prometheus {
    fn default() -> Self {
        Self {
            listen: vec![Address::loopback(15692)],
            tls_listen: Vec::new(),
            tls: TlsSettings::default(),
            return_per_object_metrics: false,
            path: "/metrics".into(),
            authentication: false,
        }
    }
}

impl Users {
    /// The credentials for the ANONYMOUS mechanism; `None` if it is not offered.
    pub fn anonymous(&self) -> Option<Credentials> {
        let user = self.anonymous_login_user.clone();
        let password = Bytes::copy_from_slice(self.anonymous_login_pass.reveal().as_bytes());
        (!user.is_empty()).then_some(Credentials { user, password })
    }
}

impl Default for Users {
    fn default() -> Self {
        Self {
            default_user: "guest".into(),
            default_pass: Secret::new("guest"),
            default_tags: vec!["administrator".into()],
            default_vhost: "/".into(),
            default_permissions: [".*"; 3].map(str::to_owned),
            password_hashing: Algorithm::Argon2id,
            password_rules: defaults::PasswordRules::default(),
            loopback_users: vec!["guest".into()],
            anonymous_login_user: "guest".into(),
            anonymous_login_pass: Secret::new("guest"),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            unapplied_bytes_max: 16 << 20,
            queue_cached_bytes_max: 2 << 20,
            client_memory_max: Watermark::Part(150),
            memory_high_watermark: Watermark::Part(600),
            disk_free_limit: 50_000_000,
        }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self { filter: "info".into(), format: LogFormat::Text }
    }
}

impl Cluster {
    /// The configured name that clients and operators see.
    pub fn shown_name(&self) -> String {
        let is_set = !self.display_name.is_empty();
        if is_set { &self.display_name } else { &self.name }.clone()
    }

    /// The shared secret that authenticates peer links and `warrenctl`. A cluster of one without a secret uses a
    /// placeholder; it then listens only on loopback.
    pub fn shared_secret(&self) -> &str {
        if self.secret.is_empty() { "alone" } else { self.secret.reveal() }
    }

    /// This node's advertised address: its entry in `seeds`, or else `listen`. A wildcard host is replaced by the host
    /// in the node's name, as in `rabbit@mq1`, if there is one.
    pub fn advertised_address(&self, own: &str) -> Address {
        let said = self.address_of(own).unwrap_or(&self.listen);
        let named = own.split_once('@').filter(|_| said.is_unspecified());
        let named = named.and_then(|(_, host)| format!("{host}:{}", said.port()).parse().ok());
        named.unwrap_or_else(|| said.clone())
    }

    /// Where other nodes reach the node called `name`.
    pub fn address_of(&self, name: &str) -> Option<&Address> {
        self.seeds.iter().find(|member| member.name == name).map(|member| &member.address)
    }
}

impl Config {
    /// Loads the configuration. `args` excludes the program's name. `env` has (name, value) pairs; unrelated ones are
    /// ignored. The configuration file may be missing unless it was given explicitly.
    /// The file that holds the cluster's secret must be accessible to its owner only.
    pub fn load(
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, Error> {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let flags =
            sources::Flags { is_rabbitmq_server: program.ends_with("rabbitmq-server"), ..sources::flags(args)? };
        let read = |path: &Path| std::fs::read_to_string(path);
        Self::gather(flags, env, Reader::Node, read, |config, secret_origin| {
            if let Some(path) = &config.cluster.secret_file {
                check_secret(path).map_err(|reason| ("cluster.secret_file", reason))?;
            } else if let Origin::File { path, .. } = secret_origin
                && !config.cluster.secret.is_empty()
            {
                check_secret(Path::new(path)).map_err(|reason| ("cluster.secret", reason))?;
            }
            config.check()
        })
    }

    /// Loads the configuration from this process's arguments and environment. Non-Unicode variables are ignored.
    pub fn of_process() -> Result<Self, Error> {
        Self::load(std::env::args_os().skip(1), process_env())
    }

    /// Like [`Config::load`], but reads our own files through `read`.
    pub fn load_with(
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (String, String)>,
        read: impl Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, Error> {
        Self::gather(sources::flags(args)?, env, Reader::Node, read, |config, _| config.check())
    }

    /// The configuration that `warrenctl` needs to call a node. Like [`Config::load_with`], but does not check the
    /// constraints between options.
    pub fn for_tool(
        file: Option<String>,
        env: impl IntoIterator<Item = (String, String)>,
        read: impl Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, Error> {
        Self::gather(sources::Flags { config: file, ..sources::Flags::default() }, env, Reader::Tool, read, |_, _| {
            Ok(())
        })
    }

    /// Merges defaults, file, environment variables and flags into one configuration. `check` validates it, and is also
    /// told where `cluster.secret` was set.
    fn gather(
        flags: sources::Flags,
        env: impl IntoIterator<Item = (String, String)>,
        reader: Reader,
        read: impl Fn(&Path) -> io::Result<String>,
        check: impl Fn(&Self, &Origin) -> Result<(), (&'static str, String)>,
    ) -> Result<Self, Error> {
        let mut env: BTreeMap<String, String> = env.into_iter().collect();
        let file = flags.config.or_else(|| env.remove(sources::CONFIG_VARIABLE).filter(|path| !path.is_empty()));

        let mut settings = Vec::new();
        let is_named = file.is_some();
        let path = file.unwrap_or_else(|| DEFAULT_FILE.to_owned());
        match read(Path::new(&path)) {
            Ok(text) => settings.extend(sources::file(&path, &text)?),
            Err(error) if !is_named && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(Error::Unreadable { path, error }),
        }
        let overrides = sources::environment(&env)?.into_iter().chain(flags.settings);
        let in_file = settings.len();
        settings.extend(overrides);

        let (own, _) = Self::of(&settings)?;
        let seeks_such_node = reader == Reader::Tool && settings.is_empty() && rabbitmq::has_run(&own.rabbitmq.home);
        let default_dir = rabbitmq::default_dir(&env, flags.is_rabbitmq_server || seeks_such_node);
        let config_dir = own.rabbitmq.config_dir.clone().or(default_dir);
        let reader = if flags.is_check { Reader::Checker } else { flags.print.map_or(reader, |_| Reader::Printer) };
        let translation = config_dir.as_ref().map(|dir| rabbitmq::translate(dir, &own, &env, reader)).transpose()?;
        if translation.is_none() {
            settings.splice(in_file..in_file, sources::rabbitmq_variables(&env));
        }
        let Translation { settings: theirs, mut found, obeyed } =
            translation.unwrap_or_default().overridden_by(&settings);
        settings.splice(..0, theirs);
        let (mut config, given) = Self::of(&settings)?;
        if let Some(shows_secrets) = flags.print {
            return Err(Error::Help(print::toml(&settings, &found.notes, shows_secrets)));
        }
        let (refusals, others): (Vec<_>, Vec<_>) =
            found.notes.iter().partition(|note| matches!(note, Note::Refusal(_)));
        let lines = obeyed.into_iter().chain(others.iter().map(ToString::to_string)).filter(|_| flags.is_check);
        let report = lines.chain(refusals.iter().map(ToString::to_string)).map(|line| line + "\n").collect();
        if !refusals.is_empty() && reader != Reader::Tool {
            return Err(Error::Refused(report));
        }
        found.report = flags.is_check.then_some(report);
        (config.rabbitmq.config_dir, config.rabbitmq.found) = (config_dir, found);

        let blame = |(key, reason): (&'static str, String)| {
            let (origin, value) = given.get(key).cloned().unwrap_or((Origin::Default, String::new()));
            Error::Value { origin, key: key.to_owned(), value, reason }
        };
        config.read_secret(&read).map_err(blame)?;
        let secret_origin = given.get("cluster.secret").map_or(&Origin::Default, |(origin, _)| origin);
        check(&config, secret_origin).map_err(blame)?;
        Ok(config)
    }

    /// Applies the settings to the defaults. Also returns what was set.
    fn of(settings: &[sources::Setting]) -> Result<(Self, Given), Error> {
        let mut config = Self::default();
        let mut given = BTreeMap::new();
        for sources::Setting { option, value, origin } in settings {
            let shown = if option.secret { "***".to_owned() } else { value.to_string() };
            if let Err(reason) = (option.set)(&mut config, value) {
                return Err(Error::Value { origin: origin.clone(), key: option.key(), value: shown, reason });
            }
            given.insert(option.key(), (origin.clone(), shown));
        }
        Ok((config, given))
    }

    fn read_secret(&mut self, read: impl Fn(&Path) -> io::Result<String>) -> Result<(), (&'static str, String)> {
        let Some(path) = &self.cluster.secret_file else {
            return Ok(());
        };
        if !self.cluster.secret.is_empty() {
            return Err(("cluster.secret_file", "cluster.secret is given too; give one of them".into()));
        }
        let text = read(path).map_err(|error| ("cluster.secret_file", format!("cannot be read: {error}")))?;
        self.cluster.secret = Secret::new(text.trim_end_matches(['\r', '\n']));
        Ok(())
    }

    /// Checks the constraints between options. The error has the key that should be changed.
    fn check(&self) -> Result<(), (&'static str, String)> {
        let Cluster { seeds, listen, secret, secret_file, .. } = &self.cluster;
        for (i, member) in seeds.iter().enumerate() {
            let earlier = || seeds.iter().take(i);
            if earlier().any(|other| other.name == member.name) {
                return Err(("cluster.seeds", format!("the name {} stands twice", member.name)));
            }
            if earlier().any(|other| other.address == member.address) {
                return Err(("cluster.seeds", format!("the address {} stands twice", member.address)));
            }
        }
        if !seeds.is_empty() && self.cluster.address_of(&self.node.name).is_none() {
            return Err((
                "cluster.seeds",
                format!("must name every node, and node.name {} is missing", self.node.name),
            ));
        }
        if self.cluster.join && seeds.len() < 2 {
            return Err(("cluster.join", "cluster.seeds must name a node of the cluster to join, and this one".into()));
        }
        self.defaults.check(&self.users)?;
        let alone = seeds.len() <= 1 && listen.is_loopback();
        if secret.len() < SECRET_LEN_MIN && !(alone && secret.is_empty()) {
            let key = if secret_file.is_some() { "cluster.secret_file" } else { "cluster.secret" };
            let reason = format!(
                "the secret must have {SECRET_LEN_MIN} bytes or more; only a cluster of one that listens on loopback may do without"
            );
            return Err((key, reason));
        }
        tls::check(self)?;
        if u64::from(self.amqp.frame_max) > self.limits.unapplied_bytes_max {
            return Err(("limits.unapplied_bytes_max", "must not be less than amqp.frame_max".into()));
        }
        Ok(())
    }
}

/// Returns an error if users other than its owner have access to a file that holds a secret.
fn check_secret(path: &Path) -> Result<(), String> {
    let mode = std::fs::metadata(path).map_err(|error| format!("cannot be read: {error}"))?;
    let mode = mode.permissions().mode() & 0o777;
    match mode & 0o077 {
        0 => Ok(()),
        _ => Err(format!(
            "users other than the file's owner have access to it (mode {mode:03o}): chmod go= {}",
            path.display()
        )),
    }
}

/// This process's environment, without variables that are not Unicode: those cannot be ours.
pub fn process_env() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// The origin and the printable value of each option that was set, by its key.
type Given = BTreeMap<String, (Origin, String)>;

/// Where a setting came from, for error messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Default,
    File {
        path: String,
        line: usize,
    },
    /// The place of the cookie from which the cluster's secret is derived.
    Derived(String),
    Variable(String),
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "{path}:{line}"),
            Self::Derived(name) | Self::Variable(name) | Self::Flag(name) => f.write_str(name),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An unknown option. The error omits the value, because the key may be the misspelt name of a secret.
    #[error("{origin}: there is no option {key}; {known}")]
    Unknown { origin: Origin, key: String, known: String },
    #[error("{origin}: {key}{}: {reason}", shown(value))]
    Value { origin: Origin, key: String, value: String, reason: String },
    #[error("{path}:{line}: {reason}")]
    Syntax { path: String, line: usize, reason: String },
    #[error("{path}: cannot be read: {error}")]
    Unreadable { path: String, error: io::Error },
    #[error("{0}")]
    Usage(String),
    /// RabbitMQ's configuration or data ask for what Warren cannot do. The text has a line for each reason.
    #[error("{0}The node does not start with this configuration.")]
    Refused(String),
    /// Not an error: the output of `--help`, `--version` or `--print-config`.
    #[error("{0}")]
    Help(String),
}

fn shown(value: &str) -> String {
    if value.is_empty() { String::new() } else { format!(" = {value}") }
}

impl Error {
    /// The exit status to end with.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Help(_) => 0,
            Self::Unknown { .. }
            | Self::Value { .. }
            | Self::Syntax { .. }
            | Self::Unreadable { .. }
            | Self::Refused(_)
            | Self::Usage(_) => EXIT_CONFIG,
        }
    }
}
