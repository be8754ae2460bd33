//! RabbitMQ's configuration as one more source of our options. It is read from
//! `rabbitmq.config_dir` or `default_dir`.
//!
//! ```text
//! rabbitmq.conf, conf.d, Erlang terms, variables ─▶ entries, by their keys in rabbitmq.conf ─▶ settings and notes
//!                                     (`entries`)                                      (`keys`)
//! the host's name, the home directory ─▶ the node's name, its data directory, the cluster's secret (`node`)
//! ```
//!
//! A wrong value is an error, as in RabbitMQ. A key that is not translated gets a `Note` by its
//! class (`classes`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use warren_machines::auth::BackendKind;

use crate::error::{Error, Place};
use crate::plugins;
use crate::sections::Config;

mod backends;
mod classes;
mod conf;
mod defaults;
mod entries;
mod http;
mod keys;
mod ldap;
mod node;
mod oauth2;
mod ports;
mod shell;
mod tls;

pub use self::classes::{Class, class_of};
pub(crate) use self::node::secret_of_cookie;
use crate::schema::Schema;
pub use crate::sections::settings::{Entry, Translation};
use entries::Variables;
pub(super) use node::has_run;
pub use ports::translate_ports;

/// Who reads the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    /// A node that is about to start. It creates the cookie if there is none.
    Node,
    /// `--print-config`, which changes nothing.
    Printer,
    /// `--check-config`, which changes nothing either.
    Checker,
    /// The command-line tool. It only has to find the node, so a file that a node would refuse does
    /// not stop it.
    Tool,
}

/// RabbitMQ's usual directory, if its configuration is meant although `rabbitmq.config_dir` is not
/// set: the program was started as `rabbitmq-server`, or a variable names one of RabbitMQ's files.
pub(super) fn default_dir(
    env: &BTreeMap<String, String>,
    is_rabbitmq_server: bool,
) -> Option<PathBuf> {
    let is_set = |name| {
        env.get(&format!("RABBITMQ_{name}"))
            .is_some_and(|value| !value.is_empty())
    };
    let names = [
        "CONFIG_FILE",
        "CONFIG_FILES",
        "ADVANCED_CONFIG_FILE",
        "CONF_ENV_FILE",
    ];
    (is_rabbitmq_server || names.into_iter().any(is_set)).then(|| "/etc/rabbitmq".into())
}

/// Translates RabbitMQ's configuration. `own` has Warren's own settings, which will override the
/// result.
pub(super) fn translate(
    schema: &'static Schema,
    config_dir: &Path,
    own: &Config,
    env: &BTreeMap<String, String>,
    reader: Reader,
) -> Result<Translation, Error> {
    let mut out = Translation::new(schema.options());
    let mut variables = Variables::read(config_dir, env)?;
    let entries = entries::read(config_dir, &mut variables, &mut out);
    if reader == Reader::Tool {
        let mut entries = entries::take_below(&mut entries.unwrap_or_default(), node::INTERFACE);
        node::translate(own, &mut variables, &mut entries, reader, &mut out)?;
        return Ok(out);
    }
    let mut obeyed = entries?;
    // A later entry replaces one with the same key.
    let mut keys = BTreeSet::new();
    obeyed.reverse();
    obeyed.retain(|entry| keys.insert(entry.key.clone()));
    obeyed.reverse();
    let mut entries = obeyed.clone();
    node::translate(own, &mut variables, &mut entries, reader, &mut out)?;
    keys::translate(&mut entries, &mut out)?;
    let enabled = read_plugins(config_dir, &mut variables, &mut entries, &mut out);
    own.protocols
        .iter()
        .try_for_each(|section| section.translate(&enabled, &mut entries, &mut out))?;
    // The keys of a login backend that no chain has restrict nothing, nor do those of a protocol
    // without a port.
    let theirs = schema.apply(&out.settings)?;
    let unused = BackendKind::ALL
        .into_iter()
        .filter(|kind| !own.auth.uses(*kind) && !theirs.auth.uses(*kind));
    let mut ignored_keys = own.rabbitmq.ignored_keys.clone();
    ignored_keys.extend(unused.map(|kind| format!("auth_{}", kind.name())));
    for (section, their_section) in own.protocols.iter().zip(theirs.protocols.iter()) {
        let mut listeners = section
            .listeners(own)
            .into_iter()
            .chain(their_section.listeners(&theirs));
        ignored_keys.extend(
            listeners
                .all(|listener| listener.addresses.is_empty())
                .then(|| section.rabbitmq_keys().into()),
        );
    }
    out.found.notes.extend(
        entries
            .iter()
            .filter_map(|entry| classes::note(entry, &ignored_keys)),
    );
    variables.note(&mut out);
    for entry in obeyed {
        let start = format!("{}: {} ", entry.place, entry.key);
        if !out
            .found
            .notes
            .iter()
            .any(|note| note.to_string().starts_with(&start))
        {
            out.obeyed.push(start + "is obeyed");
        }
    }
    Ok(out)
}

/// Closes the ports of the plugins that the list of enabled ones lacks, and notes those that Warren
/// lacks. Returns the list.
fn read_plugins(
    dir: &Path,
    variables: &mut Variables,
    entries: &mut Vec<Entry>,
    out: &mut Translation,
) -> BTreeSet<String> {
    let named = variables.take("ENABLED_PLUGINS_FILE");
    let path = named.map_or_else(|| dir.join(plugins::FILE), |entry| entry.value.into());
    let listed = variables.take("ENABLED_PLUGINS");
    let place = listed.as_ref().map_or_else(
        || path.display().to_string(),
        |entry| entry.place.to_string(),
    );
    let Some(text) = listed
        .map(|entry| entry.value)
        .or_else(|| std::fs::read_to_string(&path).ok())
    else {
        return BTreeSet::new();
    };
    let names = plugins::listed(&text);
    for section in plugins::closed_ports(&names) {
        out.warn(format!(
            "{place} lacks rabbitmq_{section}, so its port stays closed"
        ));
        for option in ["listen", "tls_listen"] {
            out.set_text(&format!("{section}.{option}"), "", &Place::Default);
        }
    }
    if names.contains(plugins::EVENT_EXCHANGE) {
        out.set_text("events.enabled", "true", &Place::Default);
    }
    for name in names.iter().filter(|name| !plugins::is_built_in(name)) {
        out.error(format!(
            "{place}: Warren has no plugin {name}, so what needs it will not work"
        ));
        // This plugin restricts access without any key.
        if name == "rabbitmq_trust_store" {
            entries.push(Entry {
                key: name.clone(),
                value: String::new(),
                place: entries::at(&path, 1),
            });
        }
    }
    names
}
