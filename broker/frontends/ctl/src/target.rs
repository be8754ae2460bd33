//! Finds the node that a command line names, and the files beside its configuration.

use std::path::{Path, PathBuf};

use warren_api::naming;
use warren_config::{self as config, Address, Config};

use crate::Exit;

/// Where the tool begins to look for a node.
pub(crate) struct Target {
    /// `host:port` of the node, or of one that can look it up.
    pub(crate) address: String,
    /// The name to look up, if the configuration has no address for it.
    pub(crate) lookup_name: Option<String>,
}

impl Target {
    /// Finds the node `named`, or else the local one.
    pub(crate) fn find(named: Option<String>, config: &Config) -> Self {
        let mut address = local_address(config);
        let Some(name) = named else {
            return Self {
                address,
                lookup_name: None,
            };
        };
        if let Some(address) = known_address(&name, config) {
            return Self {
                address,
                lookup_name: None,
            };
        }

        if config.rabbitmq.config_dir.is_some()
            && let Some(of_host) = host_address(&name, config)
        {
            address = of_host.to_string();
        }
        Self {
            address,
            lookup_name: Some(name),
        }
    }
}

/// The value of an environment variable, unless it is empty.
pub(crate) fn variable(env: &[(String, String)], name: &str) -> Option<String> {
    env.iter()
        .find(|(own, value)| own == name && !value.is_empty())
        .map(|(_, value)| value.clone())
}

/// `RABBITMQ_ENABLED_PLUGINS_FILE`, or `enabled_plugins` beside RabbitMQ's configuration, or else
/// beside ours.
pub(crate) fn plugins_file(
    env: &[(String, String)],
    config_file: Option<&str>,
    config: &Config,
) -> PathBuf {
    match (
        variable(env, "RABBITMQ_ENABLED_PLUGINS_FILE"),
        &config.rabbitmq.config_dir,
    ) {
        (Some(file), _) => file.into(),
        (None, Some(dir)) => dir.join(warren_config::plugins::FILE),
        (None, None) => Path::new(config_file.unwrap_or(config::DEFAULT_FILE))
            .with_file_name(warren_config::plugins::FILE),
    }
}

/// Whether `wanted` is the node that runs here in RabbitMQ's layout. A container that only runs the
/// tool may have the same variables and the same volume, so the host decides.
pub(crate) fn is_local_node(wanted: &str, config: &Config) -> bool {
    if config.rabbitmq.config_dir.is_none() {
        return false;
    }
    let Some((name, host)) = wanted.split_once('@') else {
        return false;
    };

    // A node that has kept its name from an earlier container answers to both names. The old host
    // no longer exists.
    let is_here = host.split('.').next() == warren_host::process::host_name().split('.').next();
    let resolves = || host_address(wanted, config).is_some_and(|address| address.resolve().is_ok());
    let is_gone = || wanted == config.node.name && !resolves();
    config.node.name.starts_with(&format!("{name}@"))
        && config.node.data_dir.exists()
        && (is_here || is_gone())
}

/// The address of the node `NAME@HOST`, assuming that it listens on the same port as the local one.
fn host_address(wanted: &str, config: &Config) -> Option<Address> {
    let (_, host) = wanted.split_once('@')?;
    format!("{host}:{}", config.cluster.listen.port())
        .parse()
        .ok()
}

/// A short hash of the cluster's secret. It is domain-separated, so it reveals nothing about the
/// secret's other hashes.
pub(crate) fn secret_hash(secret: &str) -> String {
    use base64::Engine as _;
    use sha2::{Digest as _, Sha256};
    let digest = Sha256::new()
        .chain_update("a hash that operators compare ")
        .chain_update(secret)
        .finalize();
    base64::engine::general_purpose::STANDARD.encode(&digest[..16])
}

/// The address of the node `wanted`, if it is an address or can be resolved with `cluster.seeds`.
fn known_address(wanted: &str, config: &Config) -> Option<String> {
    if let Ok(address) = address(wanted, config) {
        return Some(address);
    }
    let seeds = &config.cluster.seeds;
    let known: Vec<naming::Known<'_>> = seeds
        .iter()
        .map(|seed| naming::Known {
            name: &seed.name,
            host: seed.address.host(),
        })
        .collect();
    let host = warren_host::process::host_name();
    // The tool cannot know the local node's name: the node may have taken it from its own
    // environment.
    let here = naming::Here {
        host: &host,
        node: None,
    };
    let name = naming::find(wanted, here, &known)?;
    config.cluster.address_of(name).map(ToString::to_string)
}

/// The address of a node whose cluster is to be joined. A node that is only known as `rabbit@mq1`
/// is assumed to listen on `mq1`, on the same port as this node.
pub(crate) fn existing_address(wanted: &str, config: &Config) -> Result<String, Exit> {
    if let Some(address) = known_address(wanted, config) {
        return Ok(address);
    }
    host_address(wanted, config).map_or_else(
        || address(wanted, config),
        |address| Ok(address.to_string()),
    )
}

/// Resolves `wanted`, a seed's name or an address, to `host:port`.
fn address(wanted: &str, config: &Config) -> Result<String, Exit> {
    if let Some(address) = config.cluster.address_of(wanted) {
        return Ok(address.to_string());
    }
    let (_, wanted) = wanted.split_once('=').unwrap_or(("", wanted));
    let unknown = |_| {
        Exit::usage(&format!(
            "node {wanted} is neither HOST:PORT nor one of cluster.seeds"
        ))
    };
    wanted
        .parse::<Address>()
        .map(|address| address.to_string())
        .map_err(unknown)
}

/// Where the configured node is reached from its own machine.
fn local_address(config: &Config) -> String {
    // With TLS, the node's certificate must name the host that is dialled. It names the host that
    // the other nodes dial.
    let advertised = config.cluster.advertised_address(&config.node.name);
    if config.cluster.tls.cert_file.is_some() && !advertised.is_unspecified() {
        return advertised.to_string();
    }

    let listen = &config.cluster.listen;
    match listen.host() {
        "0.0.0.0" => format!("127.0.0.1:{}", listen.port()),
        "::" => format!("[::1]:{}", listen.port()),
        _ => listen.to_string(),
    }
}
