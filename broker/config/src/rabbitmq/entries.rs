//! Reads RabbitMQ's files and variables. Whatever their syntax, settings become [`Entry`]s with the
//! keys of `rabbitmq.conf`, in ascending order of precedence. See
//! <https://www.rabbitmq.com/docs/configure>.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use warren_model::erlang::{self, Term};

use super::{backends, classes, conf, shell};
use crate::error::{Error, Place};
use crate::sections::settings::{Entry, Note, Translation};
use crate::values::log_directives;

/// The list of the nodes that form a cluster.
pub(super) const NODES: &str = "cluster_formation.classic_config.nodes";

/// Variables that stand for one key, without their prefix. The official image refuses most of them
/// by now.
const VARIABLE_KEYS: &[(&str, &str)] = &[
    ("DEFAULT_USER", "default_user"),
    ("DEFAULT_PASS", "default_pass"),
    ("DEFAULT_VHOST", "default_vhost"),
    ("SSL_CACERTFILE", "ssl_options.cacertfile"),
    ("SSL_CERTFILE", "ssl_options.certfile"),
    ("SSL_KEYFILE", "ssl_options.keyfile"),
    ("SSL_VERIFY", "ssl_options.verify"),
    (
        "SSL_FAIL_IF_NO_PEER_CERT",
        "ssl_options.fail_if_no_peer_cert",
    ),
    ("SSL_DEPTH", "ssl_options.depth"),
    ("MANAGEMENT_SSL_DEPTH", "management.ssl.depth"),
    ("MANAGEMENT_SSL_VERIFY", "management.ssl.verify"),
    (
        "MANAGEMENT_SSL_FAIL_IF_NO_PEER_CERT",
        "management.ssl.fail_if_no_peer_cert",
    ),
    ("MANAGEMENT_SSL_CACERTFILE", "management.ssl.cacertfile"),
    ("MANAGEMENT_SSL_CERTFILE", "management.ssl.certfile"),
    ("MANAGEMENT_SSL_KEYFILE", "management.ssl.keyfile"),
    ("QUORUM_DIR", "raft.data_dir"),
    ("STREAM_DIR", "stream.data_dir"),
];

/// What those variables imply, unless a file says otherwise: the variable, a key and its value.
const IMPLIED: [(&str, &str, &str); 3] = [
    ("SSL_CERTFILE", "listeners.ssl.default", "5671"),
    ("SSL_CACERTFILE", "ssl_options.verify", "verify_peer"),
    ("SSL_CACERTFILE", "ssl_options.fail_if_no_peer_cert", "true"),
];

/// Variables that need no mention in the log: the image sets them, or they ask for what Warren does
/// anyway.
const SILENT: [&str; 5] = ["CONF_ENV_FILE", "DATA_DIR", "HOME", "PID_FILE", "VERSION"];

impl Entry {
    /// Another entry from the same place.
    pub(super) fn with(&self, key: &str, value: &str) -> Self {
        Self {
            key: key.to_owned(),
            value: value.to_owned(),
            place: self.place.clone(),
        }
    }

    /// The value in our words, given pairs of RabbitMQ's word and ours. Any other value stays as it
    /// is.
    pub(super) fn word(&self, words: &[(&str, &'static str)]) -> &str {
        words
            .iter()
            .find(|(theirs, _)| *theirs == self.value)
            .map_or(&self.value, |(_, ours)| ours)
    }

    /// The error for a wrong value. Not for secrets, because it shows the value.
    pub(super) fn wrong(&self, reason: &str) -> Error {
        Error::Value {
            place: self.place.clone(),
            key: self.key.clone(),
            value: self.value.clone(),
            reason: reason.to_owned(),
        }
    }
}

/// The variables `RABBITMQ_*` and those of `rabbitmq-env.conf`, by their names without that prefix.
/// An empty one counts as unset.
pub(super) struct Variables {
    /// The environment after `rabbitmq-env.conf`.
    env: BTreeMap<String, String>,
    /// The commands of that file that were not understood.
    code: Vec<Entry>,
    entries: BTreeMap<String, Entry>,
    used: BTreeSet<String>,
}

impl Variables {
    pub(super) fn read(config_dir: &Path, env: &BTreeMap<String, String>) -> Result<Self, Error> {
        let named = env
            .get("RABBITMQ_CONF_ENV_FILE")
            .filter(|path| !path.is_empty());
        let path = named.map_or_else(|| config_dir.join("rabbitmq-env.conf"), PathBuf::from);
        let mut after = env.clone();
        let shell::Script {
            assignments: mut all,
            code,
        } = shell::read(
            &path,
            &read_if_present(&path)?.unwrap_or_default(),
            &mut after,
        );
        after.retain(|_, value| !value.contains(shell::UNKNOWN));
        // Kubernetes and Docker's links describe a service called `rabbitmq` in variables with the
        // same prefix.
        let is_of_service = |name: &str, value: &str| {
            value.starts_with("tcp://") || name.contains("_SERVICE_") || name.contains("_TCP")
        };
        for (name, value) in env {
            if name.starts_with("RABBITMQ_") && !is_of_service(name, value) {
                all.push(Entry {
                    key: name.clone(),
                    value: value.clone(),
                    place: Place::Variable(name.clone()),
                });
            }
        }
        let entries = all.into_iter().filter(|entry| !entry.value.is_empty());
        let entries =
            entries.map(|entry| (entry.key.trim_start_matches("RABBITMQ_").to_owned(), entry));
        Ok(Self {
            env: after,
            code,
            entries: entries.collect(),
            used: BTreeSet::new(),
        })
    }

    /// Looks a variable up, and marks it as used.
    pub(super) fn take(&mut self, name: &str) -> Option<Entry> {
        self.used.insert(name.to_owned());
        self.entries
            .get(name)
            .filter(|entry| !entry.value.contains(shell::UNKNOWN))
            .cloned()
    }

    /// Notes the variables that were not used, and those that were needed but have no known value.
    pub(super) fn note(&self, out: &mut Translation) {
        let mut unused = Vec::new();
        for (name, Entry { key, value, place }) in &self.entries {
            if !self.used.contains(name) {
                unused.extend((!SILENT.contains(&name.as_str())).then_some(key.as_str()));
            } else if value.contains(shell::UNKNOWN) {
                out.found.notes.push(Note::Refusal(format!(
                    "{place}: {key} needs a shell. Write its value, or set RABBITMQ_{name} in the \
                     environment"
                )));
            }
        }
        if !unused.is_empty() {
            out.warn(format!(
                "these variables have no effect: {}",
                unused.join(", ")
            ));
        }
    }

    /// The flags for the Erlang runtime, each with its arguments.
    pub(super) fn erlang_flags(&mut self) -> Vec<(Entry, Vec<String>)> {
        let mut flags: Vec<(Entry, Vec<String>)> = Vec::new();
        for name in [
            "SERVER_ERL_ARGS",
            "SERVER_ADDITIONAL_ERL_ARGS",
            "SERVER_START_ARGS",
        ] {
            let Some(variable) = self.take(name) else {
                continue;
            };
            for word in words(&variable.value) {
                match flags.last_mut() {
                    Some((_, arguments)) if !word.starts_with(['-', '+']) => arguments.push(word),
                    Some((flag, arguments)) if flag.key == "-setcookie" && arguments.is_empty() => {
                        arguments.push(word)
                    }
                    _ => flags.push((variable.with(&word, ""), Vec::new())),
                }
            }
        }
        flags
    }
}

/// Reads everything that has a key in `rabbitmq.conf`.
pub(super) fn read(
    config_dir: &Path,
    variables: &mut Variables,
    out: &mut Translation,
) -> Result<Vec<Entry>, Error> {
    let mut entries = variables.code.clone();
    for (name, key, value) in IMPLIED {
        entries.extend(
            variables
                .take(name)
                .map(|variable| variable.with(key, value)),
        );
    }
    // Files with Erlang terms override all others.
    let mut terms = Vec::new();
    for path in files(config_dir, variables, out)? {
        if path.is_dir() {
            let place = path.display();
            out.warn(format!(
                "{place} is a directory: Docker makes one when the file to mount is missing"
            ));
        } else if let Some(text) = read_if_present(&path)? {
            let text = text.trim_start_matches('\u{feff}');
            // Like RabbitMQ, tell the syntax by the content and not by the name.
            if erlang::without_comments(text).trim_start().starts_with('[') {
                read_terms(&path, text, &mut terms)?;
            } else {
                conf::read(&path, text, 0, &mut entries)?;
            }
        }
    }
    let mut entries = conf::substitute(&entries, &variables.env)?;
    read_flags(variables, &mut terms, out);
    super::tls::drop_replaced(&mut entries, &terms, out);
    entries.extend(terms);
    // Ignoring an encrypted password would leave the default one.
    let is_encrypted =
        |entry: &&Entry| entry.value.starts_with("encrypted:") || entry.key.ends_with(".encrypted");
    // The passwords for LDAP are checked only if that backend is used.
    let counts =
        |entry: &&Entry| classes::may_be_obeyed(entry) && !entry.key.ends_with("_bind.password");
    if let Some(entry) = entries.iter().filter(is_encrypted).find(counts) {
        return Err(entry
            .with(&entry.key, "")
            .wrong("encrypted values are not supported"));
    }
    read_variables(variables, &mut entries)?;
    Ok(entries)
}

/// The configuration files, which need not exist.
fn files(
    config_dir: &Path,
    variables: &mut Variables,
    out: &mut Translation,
) -> Result<Vec<PathBuf>, Error> {
    let named = variables.take("CONFIG_FILE");
    let main = named.as_ref().map(|entry| PathBuf::from(&entry.value));
    let main = main.unwrap_or_else(|| config_dir.join("rabbitmq"));
    let mut files = if main.is_file() {
        vec![main]
    } else {
        [".conf", ".config"]
            .map(|ending| format!("{}{ending}", main.display()).into())
            .to_vec()
    };
    if let Some(named) = named.filter(|_| !files.iter().any(|file| file.exists())) {
        out.warn(format!("{}: there is no file {}", named.place, named.value));
    }
    let more = variables.take("CONFIG_FILES");
    let more = more.map_or_else(
        || config_dir.join("conf.d/*.conf"),
        |entry| entry.value.into(),
    );
    files.extend(conf::matching(&if more.is_dir() {
        more.join("*")
    } else {
        more
    })?);
    let advanced = variables.take("ADVANCED_CONFIG_FILE");
    files.push(advanced.map_or_else(
        || config_dir.join("advanced.config"),
        |entry| entry.value.into(),
    ));
    Ok(files)
}

/// Reads a file of the form `[{application, [{key, value}]}].`
fn read_terms(path: &Path, text: &str, entries: &mut Vec<Entry>) -> Result<(), Error> {
    let code = erlang::without_comments(text);
    let line_at = |offset: usize| 1 + code[..offset].matches('\n').count();
    let wrong = |offset| Error::Syntax {
        path: path.display().to_string(),
        line: line_at(offset),
        reason: "expected Erlang terms: [{application, [{key, value}]}].".to_owned(),
    };
    let terms = erlang::parse(&code).map_err(wrong)?;
    // Terms do not know their place, so each key is looked for after the previous one.
    let mut offset = 0;
    let mut place = |key: &str| {
        offset += code[offset..].find(key).unwrap_or(0);
        at(path, line_at(offset))
    };
    for (application, settings) in terms.first().and_then(pairs).ok_or_else(|| wrong(0))? {
        place(application);
        for (key, term) in pairs(settings).ok_or_else(|| wrong(0))? {
            flatten(
                &conf_key(application, key),
                term,
                place(key),
                &mut place,
                entries,
            );
        }
    }
    Ok(())
}

/// The pairs of a list like `[{key, value}]`.
fn pairs(term: &Term) -> Option<Vec<(&str, &Term)>> {
    let Term::List(items) = term else { return None };
    items.iter().map(pair).collect()
}

fn pair(term: &Term) -> Option<(&str, &Term)> {
    if let [Term::Atom(key), value] = term.tuple_elements() {
        Some((key, value))
    } else {
        None
    }
}

/// The key in `rabbitmq.conf` for a setting of an Erlang application.
fn conf_key(application: &str, key: &str) -> String {
    if let Some(name) = key.strip_prefix("quorum_membership_reconciliation_") {
        return format!("quorum_queue.continuous_membership_reconciliation.{name}");
    }
    let key = match key {
        "tcp_listeners" => "listeners.tcp",
        "ssl_listeners" => "listeners.ssl",
        "tcp_config" => "tcp",
        "ssl_config" => "ssl",
        "cors_allow_origins" => "cors.allow_origins",
        "cluster_nodes" => NODES,
        "quorum_cluster_size" => "quorum_queue.initial_cluster_size",
        "quorum_queue_member_placement_tag" => "quorum_queue.member_placement_tag",
        "permit_deprecated_features" => "deprecated_features.permit",
        "local_random_exchange_enabled" => "exchange_types.local_random.enabled",
        "management_db_cache_multiplier" => "db_cache_multiplier",
        "hide_http_allow_header" => "http.hide_allow_header",
        "require_definition_json_extension" => "definitions.require_json_extension",
        "max_http_body_size" => "http.max_body_size",
        "cors_max_age" => "cors.max_age",
        "content_security_policy" => "csp.policy",
        "strict_transport_security" => "hsts.policy",
        other => other,
    };
    match application {
        "kernel" if key == "inet_dist_use_interface" => {
            "distribution.listener.interface".to_owned()
        }
        "rabbit" => key.to_owned(),
        other => format!(
            "{}.{key}",
            other
                .trim_start_matches("rabbitmq_")
                .replace("auth_backend_", "auth_")
        ),
    }
}

/// Appends the entries for a term: nested keys are joined with dots, and the items of a list are
/// numbered.
fn flatten(
    key: &str,
    term: &Term,
    place: Place,
    locate: &mut dyn FnMut(&str) -> Place,
    entries: &mut Vec<Entry>,
) {
    let mut push = |key: String, value: String| {
        let place = place.clone();
        entries.push(Entry { key, value, place });
    };
    if let Some(own) = super::ldap::flatten(key, term) {
        return own.into_iter().for_each(|(key, value)| push(key, value));
    }
    match (key, term) {
        ("loopback_users", Term::List(users)) => {
            push(key.to_owned(), "none".to_owned());
            for user in users.iter() {
                push(format!("{key}.{}", text(user)), "true".to_owned());
            }
        }
        (
            "listeners.tcp"
            | "listeners.ssl"
            | "mqtt.listeners.tcp"
            | "mqtt.listeners.ssl"
            | "stomp.listeners.tcp"
            | "stomp.listeners.ssl"
            | "stream.listeners.tcp"
            | "stream.listeners.ssl"
            | "auth_mechanisms"
            | "management.cors.allow_origins"
            | NODES,
            Term::List(items),
        ) => {
            push(key.to_owned(), String::new());
            (1..)
                .zip(items)
                .for_each(|(nth, item)| push(format!("{key}.{nth}"), text(item)));
        }
        ("auth_backends" | "web_dispatch.auth_backends", Term::List(chain)) => {
            push(key.to_owned(), String::new());
            (1..).zip(chain).for_each(|(nth, pair)| {
                backends::flatten(&format!("{key}.{nth}"), pair, &mut push)
            });
        }
        (backends::CACHED, _) => backends::flatten(key, term, &mut push),
        _ if key.starts_with("auth_oauth2.") => {
            super::oauth2::flatten(&key["auth_oauth2.".len()..], term, &mut push)
        }
        ("default_permissions", Term::List(patterns)) if patterns.len() == 3 => {
            for (name, pattern) in ["configure", "write", "read"].iter().zip(patterns) {
                push(format!("{key}.{name}"), text(pattern));
            }
        }
        ("default_user_tags", Term::List(tags)) => {
            push(key.to_owned(), String::new());
            for tag in tags.iter() {
                push(format!("{key}.{}", text(tag)), "true".to_owned());
            }
        }
        (_, Term::List(tags)) if key.starts_with("default_users.") && key.ends_with(".tags") => {
            push(
                key.to_owned(),
                tags.iter().map(text).collect::<Vec<_>>().join(","),
            );
        }
        // The names and the keys of these rules are binaries.
        (_, Term::List(items))
            if [
                "default_users",
                "default_limits",
                "default_policies",
                "node_tags",
            ]
            .iter()
            .any(|rules| key.starts_with(rules))
                || (key.starts_with("management.oauth_") && key.ends_with("_params")) =>
        {
            for item in items {
                let (key, value) = match item {
                    Term::Tuple(parts) if parts.len() == 2 => {
                        (format!("{key}.{}", text(&parts[0])), &parts[1])
                    }
                    _ => (key.to_owned(), item),
                };
                flatten(&key, value, place.clone(), locate, entries);
            }
        }
        ("vm_memory_high_watermark", Term::Float(_) | Term::Integer(_)) => {
            push(format!("{key}.relative"), text(term))
        }
        ("disk_free_limit", Term::Text(_) | Term::Integer(_)) => {
            push(format!("{key}.absolute"), text(term))
        }
        (NODES, Term::Tuple(parts)) if !parts.is_empty() => {
            flatten(key, &parts[0], place, locate, entries);
        }
        (_, Term::List(items)) => {
            for (nth, item) in (1..).zip(items) {
                match pair(item) {
                    Some(_) => flatten(key, item, place.clone(), locate, entries),
                    None => flatten(
                        &format!("{key}.{nth}"),
                        item,
                        place.clone(),
                        locate,
                        entries,
                    ),
                }
            }
        }
        _ => match pair(term) {
            Some((name, value)) => {
                let key = format!("{key}.{}", name.trim_start_matches("mem_"));
                flatten(&key, value, locate(name), locate, entries);
            }
            None => push(key.to_owned(), text(term)),
        },
    }
}

/// A value as `rabbitmq.conf` writes it. A tuple is an address, or a host and a port.
pub(super) fn text(term: &Term) -> String {
    match term {
        Term::Atom(_) | Term::Text(_) => term.as_text().unwrap_or_default().to_owned(),
        Term::Integer(number) => number.to_string(),
        Term::Float(number) => format!("{number:?}"),
        Term::Tuple(parts) if matches!(parts[..], [Term::Integer(_), _, _, _]) => {
            parts.iter().map(text).collect::<Vec<_>>().join(".")
        }
        Term::Tuple(parts) if parts.len() == 8 => {
            let hex = |part: &Term| {
                if let Term::Integer(number) = part {
                    format!("{number:x}")
                } else {
                    text(part)
                }
            };
            parts.iter().map(hex).collect::<Vec<_>>().join(":")
        }
        Term::Tuple(parts) | Term::List(parts) => {
            parts.iter().map(text).collect::<Vec<_>>().join(":")
        }
        Term::Call { function, .. } => function.clone(),
    }
}

/// Reads flags of the form `-APPLICATION KEY VALUE...`.
fn read_flags(variables: &mut Variables, entries: &mut Vec<Entry>, out: &mut Translation) {
    let is_application = |name: &&str| {
        name.starts_with("rabbit")
            || ["kernel", "ssl", "ra", "osiris", "amqp_client"].contains(name)
    };
    for (flag, arguments) in variables.erlang_flags() {
        if let Some(application) = flag.key.strip_prefix('-').filter(is_application) {
            for [key, value] in arguments.as_chunks().0 {
                let value = value.replace("\\\"", "\"");
                let value = value.trim_matches('\'');
                let term = erlang::parse(&format!("{value}."))
                    .ok()
                    .and_then(|mut terms| terms.pop());
                let term = term.unwrap_or_else(|| Term::Text(value.into()));
                let (key, place) = (conf_key(application, key), flag.place.clone());
                flatten(&key, &term, place, &mut |_| flag.place.clone(), entries);
            }
        } else if flag.key == "-proto_dist" && arguments.concat().contains("tls") {
            entries.push(flag.with("proto_dist", &arguments.concat()));
        } else if ["-config", "-args_file"].contains(&flag.key.as_str()) {
            entries.push(flag.with(&flag.key[1..], ""));
        } else if !["-setcookie", "-proto_dist"].contains(&flag.key.as_str()) {
            out.warn(format!("{}: {} has no effect", flag.place, flag.key));
        }
    }
}

/// Splits at white space that is not within brackets or double quotes.
fn words(text: &str) -> Vec<String> {
    let (mut depth, mut is_quoted) = (0, false);
    let words = text.split(|c: char| {
        match c {
            '"' => is_quoted = !is_quoted,
            '[' | '{' => depth += 1,
            ']' | '}' => depth -= 1,
            _ => {}
        }
        c.is_whitespace() && depth <= 0 && !is_quoted
    });
    let words = words.filter(|word| !word.is_empty());
    // In a compose file's list of variables, quotes around the whole value become a part of it.
    match text
        .strip_prefix('"')
        .and_then(|inner| inner.strip_suffix('"'))
    {
        Some(inner) => self::words(inner),
        None => words.map(str::to_owned).collect(),
    }
}

fn read_variables(variables: &mut Variables, entries: &mut Vec<Entry>) -> Result<(), Error> {
    for (name, key) in VARIABLE_KEYS {
        entries.extend(
            variables
                .take(name)
                .map(|variable| variable.with(key, &variable.value)),
        );
    }
    for (name, key) in [
        ("DEFAULT_USER_FILE", "default_user"),
        ("DEFAULT_PASS_FILE", "default_pass"),
    ] {
        if let Some(variable) = variables.take(name) {
            let text = std::fs::read_to_string(&variable.value);
            let text = text.map_err(|error| variable.wrong(&format!("cannot be read: {error}")))?;
            entries.push(variable.with(key, text.trim_end_matches(['\r', '\n'])));
        }
    }
    if let Some(variable) = variables.take("LOG") {
        // Beside the level it may have categories and flags, which have no effect:
        // `connection=debug,warning,+color`.
        let key = |word| log_directives(word).map_or(word, |_| "log.console.level");
        entries.extend(
            variable
                .value
                .split(',')
                .map(|word| variable.with(key(word), word)),
        );
    }
    if let Some(variable) = variables.take("VM_MEMORY_HIGH_WATERMARK") {
        let percent = variable
            .value
            .strip_suffix('%')
            .and_then(|text| text.parse::<f64>().ok());
        let value = percent.map_or_else(
            || variable.value.clone(),
            |percent| format!("{:?}", percent / 100.0),
        );
        let kind = if value.contains('.') {
            "relative"
        } else {
            "absolute"
        };
        entries.push(variable.with(&format!("vm_memory_high_watermark.{kind}"), &value));
    }
    let (host, port) = (
        variables.take("NODE_IP_ADDRESS"),
        variables.take("NODE_PORT"),
    );
    if let Some(variable) = port.as_ref().or(host.as_ref()) {
        let host = host
            .as_ref()
            .map(|host| format!("{}:", host.value))
            .unwrap_or_default();
        let address = host + port.as_ref().map_or("5672", |port| &port.value);
        entries.extend([
            variable.with("listeners.tcp", ""),
            variable.with("listeners.tcp.default", &address),
        ]);
    }
    if variables
        .entries
        .get("LOGS")
        .is_some_and(|logs| logs.value == "-")
    {
        variables.take("LOGS");
    }
    Ok(())
}

pub(super) fn at(path: &Path, line: usize) -> Place {
    let path = path.display().to_string();
    Place::File { path, line }
}

pub(super) fn read_if_present(path: &Path) -> Result<Option<String>, Error> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            let path = path.display().to_string();
            Err(Error::Unreadable { path, error })
        }
    }
}

/// Removes and returns the entries whose key is `prefix` or lies below it.
pub(super) fn take_below(entries: &mut Vec<Entry>, prefix: &str) -> Vec<Entry> {
    let is_below = |entry: &mut Entry| {
        let rest = entry.key.strip_prefix(prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    entries.extract_if(.., is_below).collect()
}

/// Removes the list `key`, and returns its items and the place of its last entry; `None` if it is
/// not set. An item overrides an earlier one with its key. The key itself with `none` empties the
/// list for good, and without a value begins a new one.
pub(super) fn take_list(entries: &mut Vec<Entry>, key: &str) -> Option<(Vec<Entry>, Place)> {
    let all = take_below(entries, key);
    let place = all.last()?.place.clone();
    let (mut items, mut is_none) = (Vec::<Entry>::new(), false);
    for entry in all {
        if entry.key == key && ["", "none"].contains(&entry.value.as_str()) {
            is_none = entry.value == "none";
            items.clear();
        } else if !is_none {
            items.retain(|item| item.key != entry.key);
            items.push(entry);
        }
    }
    Some((items, place))
}

/// Removes and returns the last entry with one of the keys, which are separated by spaces. The
/// entries that it overrides are removed too, but not those that have another of the keys and
/// another value.
pub(super) fn take(entries: &mut Vec<Entry>, keys: &str) -> Option<Entry> {
    let has_key = |entry: &Entry| keys.split(' ').any(|key| key == entry.key);
    let last = entries.iter().rfind(|entry| has_key(entry))?.clone();
    entries.retain(|entry| entry.key != last.key && !(has_key(entry) && entry.value == last.value));
    Some(last)
}
