//! RabbitMQ's configuration as one more source of our options. It is read only if `rabbitmq.config_dir` is set.
//!
//! ```text
//! rabbitmq.conf, conf.d, Erlang terms, variables ─▶ entries, by their keys in rabbitmq.conf ─▶ settings and notes
//!                                     (`entries`)                                      (`keys`)
//! the host's name, the home directory ─▶ the node's name, its data directory, the cluster's secret (`node`)
//! ```
//!
//! A wrong value is an error, as in RabbitMQ. A key without a meaning here is not: it gets a [`Note`] for the log.

use std::collections::BTreeMap;
use std::path::Path;

use super::sources::{Setting, Value};
use super::{Config, Error, Member, Origin, options};
use crate::plugins;

mod defaults;
mod entries;
mod keys;
mod node;
#[cfg(test)]
mod tests;

use entries::Variables;
pub use keys::size;

/// What a starting node logs about RabbitMQ's configuration. It never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Note {
    /// Something is ignored or adjusted, and clients are unlikely to notice.
    Warning(String),
    /// Something that was asked for will not work.
    Error(String),
}

/// What the translation yields apart from settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    pub notes: Vec<Note>,
    /// Nodes that peer discovery suggests beside the seeds. A new node asks them for their cluster.
    pub contacts: Vec<Member>,
    /// Whether this process has made the cookie, so that no cluster can know this node.
    pub has_new_cookie: bool,
}

/// Who reads the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    /// A node that is about to start. It creates the cookie if there is none.
    Node,
    /// `--print-config`, which changes nothing.
    Printer,
    /// The command-line tool. It only has to find the node, so a file that a node would refuse does not stop it.
    Tool,
}

#[derive(Default)]
pub(super) struct Translation {
    pub(super) settings: Vec<Setting>,
    pub(super) found: Findings,
}

impl Translation {
    fn set(&mut self, key: &str, value: Value, origin: &Origin) {
        let found = key.split_once('.').map(|(section, name)| options::find(section, name));
        let option = found.and_then(Result::ok).expect("the key is one of ours");
        let origin = origin.clone();
        self.settings.push(Setting { option, value, origin });
    }

    fn set_text(&mut self, key: &str, text: impl ToString, origin: &Origin) {
        self.set(key, Value::Untyped(text.to_string()), origin);
    }

    fn warn(&mut self, text: String) {
        self.found.notes.push(Note::Warning(text));
    }

    fn error(&mut self, text: String) {
        self.found.notes.push(Note::Error(text));
    }
}

/// Translates RabbitMQ's configuration. `own` has Warren's own settings, which will override the result.
pub(super) fn translate(
    config_dir: &Path,
    own: &Config,
    env: &BTreeMap<String, String>,
    reader: Reader,
) -> Result<Translation, Error> {
    let mut out = Translation::default();
    let mut variables = Variables::read(config_dir, env)?;
    if reader == Reader::Tool {
        node::translate(own, &mut variables, &mut Vec::new(), reader, &mut out)?;
        return Ok(out);
    }
    let mut entries = entries::read(config_dir, &mut variables, &mut out)?;
    node::translate(own, &mut variables, &mut entries, reader, &mut out)?;
    keys::translate(entries, &mut out)?;
    note_missing_plugins(config_dir, &mut variables, &mut out);
    let unused = variables.unused();
    if !unused.is_empty() {
        out.warn(format!("these variables have no effect: {}", unused.join(", ")));
    }
    Ok(out)
}

fn note_missing_plugins(config_dir: &Path, variables: &mut Variables<'_>, out: &mut Translation) {
    let named = variables.take("ENABLED_PLUGINS_FILE");
    let path = named.map_or_else(|| config_dir.join(plugins::FILE), |entry| entry.value.into());
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    for name in plugins::listed(&text).iter().filter(|name| !plugins::is_built_in(name)) {
        out.error(format!("{}: Warren has no plugin {name}, so what needs it will not work", path.display()));
    }
}
