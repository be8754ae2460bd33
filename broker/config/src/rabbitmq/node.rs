//! Who a node is in RabbitMQ's layout: its name, its data directory, its cluster's secret and its seeds.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use sha2::{Digest as _, Sha256};
use warren_host::data_dir::{INCARNATION, LOG};

use super::entries::{Entry, NODES, Variables, read_if_present, take, take_list};
use super::{Reader, Translation};
use crate::sources::Value;
use crate::{Config, Error, Node, Origin, SECRET_LEN_MIN};

/// The port between RabbitMQ's nodes, which firewalls and network policies already allow.
const CLUSTER_PORT: &str = "25672";
/// Our directory within the one that RabbitMQ would use. So RabbitMQ's own data can stay where they are.
const DATA: &str = "warren";

pub(super) fn translate(
    own: &Config,
    variables: &mut Variables<'_>,
    entries: &mut Vec<Entry>,
    reader: Reader,
    out: &mut Translation,
) -> Result<(), Error> {
    let home = &own.rabbitmq.home;
    let base = variables.take("MNESIA_BASE");
    let base = base.map_or_else(|| home.join("mnesia"), |entry| entry.value.into());
    let (mut name, origin) = name(own, variables);
    let port = variables.take("DIST_PORT");
    let port_text = port.as_ref().map_or(CLUSTER_PORT, |port| &port.value);
    let has_peers = seeds(&name, port_text, entries, out)? || !own.cluster.seeds.is_empty();
    let named_dir = variables.take("MNESIA_DIR");
    if named_dir.is_none() && !base.join(&name).join(DATA).exists() {
        // A container gets a new host name each time that it is made, and its queues should still be there.
        let mut others = stopped_nodes(&base, reader);
        if origin == Origin::Default && !has_peers && others.len() == 1 {
            let earlier = others.remove(0);
            out.warn(format!(
                "this node keeps the name {earlier}, under which it has stored its data, instead of {name}"
            ));
            name = earlier;
        }
        for other in others {
            out.error(format!(
                "{name} starts empty, although {} has the data of {other}: RABBITMQ_NODENAME={other} goes on with those",
                base.display()
            ));
        }
    }
    let dir = named_dir.map_or_else(|| base.join(&name), |entry| entry.value.into());
    out.set_text("node.name", &name, &origin);
    out.set_text("node.data_dir", dir.join(DATA).display(), &Origin::Default);
    for other in directories(&base).filter(|other| other.join("msg_stores").exists()) {
        out.error(format!(
            "{} has data of RabbitMQ, which Warren leaves alone: its queues, users and messages were not taken over",
            other.display()
        ));
    }

    let has_own_secret = !own.cluster.secret.is_empty() || own.cluster.secret_file.is_some();
    let has_secret = has_own_secret || secret(home, variables, reader, out)?;
    let is_loopback = |entry: &mut Entry| entry.key == "distribution.listener.interface" && entry.value == "127.0.0.1";
    let is_local = entries.extract_if(.., is_loopback).count() > 0;
    let mut flags = variables.erlang_flags().into_iter();
    let host = match flags.any(|(flag, arguments)| flag.key == "-proto_dist" && arguments.concat().contains('6')) {
        _ if !has_secret || is_local => "127.0.0.1",
        true => "[::]",
        false => "0.0.0.0",
    };
    let origin = port.as_ref().map_or(&Origin::Default, |port| &port.origin);
    out.set_text("cluster.listen", format!("{host}:{port_text}"), origin);
    Ok(())
}

/// The node's name, `rabbit@HOST` by default.
fn name(own: &Config, variables: &mut Variables<'_>) -> (String, Origin) {
    let is_long = variables.take("USE_LONGNAME").is_some_and(|entry| entry.value == "true");
    let host = || host(is_long);
    match variables.take("NODENAME") {
        _ if own.node.name != Node::default().name => (own.node.name.clone(), Origin::Flag("node.name".to_owned())),
        Some(entry) if entry.value.contains('@') => (entry.value, entry.origin),
        Some(entry) => (format!("{}@{}", entry.value, host()), entry.origin),
        None => (format!("rabbit@{}", host()), Origin::Default),
    }
}

/// This machine's name, with or without its domain.
fn host(is_long: bool) -> String {
    let host = warren_host::process::host_name();
    if !is_long {
        return host.split('.').next().unwrap_or_default().to_owned();
    }
    // Only the resolver knows the domain, and the standard library cannot ask it for that.
    let asked = Command::new("hostname").arg("--fqdn").output().ok().filter(|asked| asked.status.success());
    asked.map_or(host, |asked| String::from_utf8_lossy(&asked.stdout).trim().to_owned())
}

fn directories(base: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(base).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The names of the nodes that have data below `base`. A starting node leaves out those that run, because several
/// containers may share a volume.
fn stopped_nodes(base: &Path, reader: Reader) -> Vec<String> {
    let is_running = |dir: &Path| {
        let lock = File::options().write(true).open(dir.join(DATA).join(LOG).join("LOCK"));
        let exclusive = rustix::fs::FlockOperation::NonBlockingLockExclusive;
        lock.is_ok_and(|lock| rustix::fs::fcntl_lock(&lock, exclusive).is_err())
    };
    directories(base)
        .filter(|dir| dir.join(DATA).join(INCARNATION).exists() && !(reader == Reader::Node && is_running(dir)))
        .filter_map(|dir| dir.file_name()?.to_str().map(str::to_owned))
        .collect()
}

/// Translates peer discovery. Returns whether the node has peers.
fn seeds(name: &str, port: &str, entries: &mut Vec<Entry>, out: &mut Translation) -> Result<bool, Error> {
    let backend = take(entries, "cluster_formation.peer_discovery_backend");
    let kind = backend.as_ref().map_or("classic_config", |entry| &entry.value);
    let member = |name: &String| format!("{name}={}:{port}", name.rsplit('@').next().unwrap_or_default());
    let mut seeds: Vec<String> = Vec::new();
    let mut origin = backend.as_ref().map_or(Origin::Default, |entry| entry.origin.clone());
    match kind.trim_start_matches("rabbit_peer_discovery_") {
        "classic_config" => {
            for entry in take_list(entries, NODES).unwrap_or((Vec::new(), Origin::Default)).0 {
                if !entry.value.contains('@') {
                    return Err(entry.wrong("must be a node's name, such as rabbit@host"));
                }
                seeds.extend((!seeds.contains(&entry.value)).then_some(entry.value));
                origin = entry.origin;
            }
        }
        "k8s" | "kubernetes" => {
            let start = take(entries, "cluster_formation.k8s.ordinal_start");
            let start = start
                .map_or(Ok(0_u16), |start| start.value.parse().map_err(|_| start.wrong("must be a whole number")))?;
            let others = (1..=2).filter_map(|after| with_ordinal(name, u32::from(start) + after));
            let others = others.filter(|other| other != name);
            out.found.contacts = others.filter_map(|other| member(&other).parse().ok()).collect();
            let first = take(entries, "cluster_formation.k8s.seed_node").map(|entry| entry.value);
            seeds.extend(first.or_else(|| with_ordinal(name, start.into())));
            if seeds.is_empty() {
                let text = format!("{origin}: {name} is not the name of a StatefulSet's pod, so this node runs alone");
                out.error(text);
            }
        }
        other => out.error(format!(
            "{origin}: Warren has no peer discovery by {other}, so this node runs alone: \
             list the nodes in cluster_formation.classic_config.nodes"
        )),
    }
    if seeds.iter().all(|seed| seed == name) {
        return Ok(false);
    }
    // The listed nodes form the cluster together, and any other joins them.
    if !seeds.iter().any(|seed| seed == name) {
        out.set_text("cluster.join", true, &origin);
        seeds.push(name.to_owned());
    }
    out.set("cluster.seeds", Value::List(seeds.iter().map(member).collect()), &origin);
    Ok(true)
}

/// The name of another pod of the same StatefulSet: `rabbit@mq-2.nodes.shop` with 0 is `rabbit@mq-0.nodes.shop`.
fn with_ordinal(name: &str, ordinal: u32) -> Option<String> {
    let host = name.find('@')?;
    let (pod, domain) = name.split_at(name[host..].find('.').map_or(name.len(), |dot| host + dot));
    let (set, own) = pod.rsplit_once('-')?;
    own.parse::<u32>().ok().map(|_| format!("{set}-{ordinal}{domain}"))
}

/// Derives the cluster's secret from the Erlang cookie. Returns false if there is none.
fn secret(home: &Path, variables: &mut Variables<'_>, reader: Reader, out: &mut Translation) -> Result<bool, Error> {
    let mut flags = variables.erlang_flags().into_iter();
    let flag = flags.find(|(flag, _)| flag.key == "-setcookie");
    let flag = flag.map(|(flag, arguments)| (arguments.concat().trim_matches(['"', '\'']).to_owned(), flag.origin));
    let variable = variables.take("ERLANG_COOKIE").map(|entry| (entry.value, entry.origin));
    let (cookie, origin) = match variable.or(flag).filter(|(cookie, _)| !cookie.is_empty()) {
        Some((cookie, origin)) => (cookie, Origin::Derived(origin.to_string())),
        None => {
            let path = home.join(".erlang.cookie");
            let Some(cookie) = cookie_file(&path, reader, out)? else {
                return Ok(false);
            };
            (cookie, Origin::Derived(path.display().to_string()))
        }
    };
    if cookie.len() < SECRET_LEN_MIN {
        out.warn(format!(
            "{origin}: a cookie of less than {SECRET_LEN_MIN} bytes can be guessed, and gives full access to the cluster"
        ));
    }
    let digest = Sha256::new().chain_update("the secret for the cookie ").chain_update(cookie);
    out.set_text("cluster.secret", format!("{:x}", digest.finalize()), &origin);
    Ok(true)
}

/// Reads the cookie. A starting node creates it if it is missing, as Erlang does.
fn cookie_file(path: &Path, reader: Reader, out: &mut Translation) -> Result<Option<String>, Error> {
    let text = read_if_present(path)?.unwrap_or_default();
    if !text.trim().is_empty() {
        if fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o007 != 0) {
            out.warn(format!("{0} is open to all users: chmod 600 {0}", path.display()));
        }
        return Ok(Some(text.trim().to_owned()));
    }
    if reader != Reader::Node {
        return Ok(None);
    }
    match create_cookie(path) {
        Ok(()) => {
            out.found.has_new_cookie = true;
            cookie_file(path, Reader::Printer, out)
        }
        Err(error) => {
            out.warn(format!("{} cannot be made, so no other node can connect: {error}", path.display()));
            Ok(None)
        }
    }
}

/// Makes the whole file appear at once. Of several nodes that share a home and start together, the first one wins.
fn create_cookie(path: &Path) -> io::Result<()> {
    let new = path.with_extension(format!("{:x}", rand::random::<u64>()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
    write!(file, "{:032X}", rand::random::<u128>())?;
    file.sync_all()?;
    match fs::hard_link(&new, path) {
        // The file system has no links, or the file exists and is empty.
        Err(_) if !fs::metadata(path).is_ok_and(|file| file.len() > 0) => fs::rename(&new, path),
        _ => fs::remove_file(&new),
    }
}
