//! Values for options, and what the translation of RabbitMQ's keys takes and yields.

use std::fmt;

use crate::error::{Error, Place};
use crate::options::{self, Opt};
use crate::sections::Config;
use crate::values::{Member, Value};

pub(crate) struct Setting {
    pub(crate) option: &'static Opt<Config>,
    pub(crate) value: Value,
    pub(crate) place: Place,
}

impl Setting {
    /// The error for a wrong value. It does not show a secret.
    pub(crate) fn wrong(&self, reason: String) -> Error {
        let value = if self.option.secret {
            "***".to_owned()
        } else {
            self.value.to_string()
        };
        Error::Value {
            place: self.place.clone(),
            key: self.option.key(),
            value,
            reason,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub(crate) key: String,
    pub value: String,
    pub place: Place,
}

pub struct Translation {
    /// The options that can be set.
    pub(crate) options: &'static [Opt<Config>],
    pub(crate) settings: Vec<Setting>,
    pub(crate) found: Findings,
    /// A line for each key that is obeyed.
    pub(crate) obeyed: Vec<String>,
}

impl Translation {
    pub(crate) fn new(options: &'static [Opt<Config>]) -> Self {
        Self {
            options,
            settings: Vec::new(),
            found: Findings::default(),
            obeyed: Vec::new(),
        }
    }

    /// Notes each of RabbitMQ's settings that one of Warren's own replaces.
    pub(crate) fn overridden_by(mut self, own: &[Setting]) -> Self {
        for Setting { option, place, .. } in &self.settings {
            if matches!(place, Place::File { .. } | Place::Variable(_))
                && let Some(winner) = own.iter().rfind(|own| std::ptr::eq(own.option, *option))
            {
                self.obeyed
                    .retain(|line| !line.starts_with(&format!("{place}: ")));
                let text = format!(
                    "{place}: {} is overridden by {}",
                    option.key(),
                    winner.place
                );
                self.found.notes.push(Note::Warning(text));
            }
        }
        self
    }

    /// Sets one of our options.
    pub fn set(&mut self, key: &str, value: Value, place: &Place) {
        let option = options::find(self.options, key).expect("the key is one of ours");
        self.settings.push(Setting {
            option,
            value,
            place: place.clone(),
        });
    }

    /// Changes the default of one of our options. Every other setting wins.
    pub fn set_default(&mut self, key: &str, text: &str) {
        self.set_text(key, text, &Place::Default);
        self.settings.rotate_right(1);
    }

    pub(crate) fn set_text(&mut self, key: &str, text: impl ToString, place: &Place) {
        self.set(key, Value::Untyped(text.to_string()), place);
    }

    pub fn warn(&mut self, text: String) {
        self.found.notes.push(Note::Warning(text));
    }

    pub(crate) fn error(&mut self, text: String) {
        self.found.notes.push(Note::Error(text));
    }
}

/// What a starting node logs about RabbitMQ's configuration. It never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Note {
    /// Something is ignored or adjusted, and clients are unlikely to notice.
    Warning(String),
    /// Something that was asked for will not work.
    Error(String),
    /// The node must not start.
    Refusal(String),
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Warning(text) | Self::Error(text) | Self::Refusal(text)) = self;
        f.write_str(text)
    }
}

/// What the translation yields apart from settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    pub notes: Vec<Note>,
    /// Nodes that peer discovery suggests beside the seeds. A new node asks them for their cluster.
    pub contacts: Vec<Member>,
    /// Whether this process has made the cookie, so that no cluster can know this node.
    pub has_new_cookie: bool,
    /// With `--check-config`: what to print instead of starting.
    pub report: Option<String>,
}
