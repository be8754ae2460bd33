//! What a document asks for: every entry is checked before anything is done.
//!
//! A document is taken as RabbitMQ takes it, and more of it where RabbitMQ stops half-way: entries that cannot be carried out
//! because an export leaves out what they point to, or because nothing here would obey them, are named in the plan's notes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use warren_cluster::NodeId;

use super::entry::{Checked, Entry};
use super::{Stage, Staged};
use crate::auth::PasswordHash;
use crate::exchange;
use crate::metadata::{BulkPlacer, Change, Kind, Limits, Picture, Run};

mod accounts;
mod settings;
mod topology;

/// Where the document goes.
pub(in crate::admin) struct Target<'a> {
    /// For what names no vhost.
    pub(super) vhost: Option<&'a str>,
    pub(super) home: Run,
    pub(super) members: &'a [NodeId],
    pub(super) group_size: usize,
    /// Of queues that name no type, where their vhost has no default.
    pub(super) default_queue_type: Kind,
    /// The user and the vhost that a new cluster begins with, if the document is the first thing that happens to it.
    pub(super) first: Option<&'a First>,
}

/// The user and the vhost that a new cluster begins with unless definitions say otherwise. Until they are imported the user
/// has no password.
#[derive(Clone, Debug)]
pub struct First {
    pub user: String,
    pub password: PasswordHash,
    pub vhost: String,
}

/// What an import is to do.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Stages one after the other; in a stage no change needs another.
    pub(super) stages: BTreeMap<Stage, Vec<Staged>>,
    /// What was left out or has no effect, in words.
    pub(super) notes: Vec<String>,
}

/// See the module.
struct Importer<'a> {
    /// The metadata as they are before the entries' own changes.
    picture: &'a Picture,
    target: &'a Target<'a>,
    /// What is there or will be, vhosts with the type of queues that name none.
    vhosts: BTreeMap<String, String>,
    users: BTreeSet<String>,
    queues: BTreeMap<(String, String), Kind>,
    exchanges: BTreeMap<(String, String), exchange::Kind>,
    /// By vhost.
    limits: BTreeMap<String, (String, Limits)>,
    /// By vhost.
    new_queues: BTreeMap<String, u64>,
    /// How many bindings there are of what is not there.
    loose_bindings: BTreeMap<String, u64>,
    /// See `accounts`.
    is_old: bool,
    placer: BulkPlacer,
    plan: Plan,
}

/// The changes that `document` asks for, or the first entry that does not do.
pub(super) fn plan(picture: &Picture, document: &Value, target: &Target<'_>) -> Checked<Plan> {
    let Value::Object(document) = document else {
        return Err("the definitions are no JSON object".to_owned());
    };
    let mut before = accounts::replace_first(picture, document, target);
    let begun = picture.rehearse(before.iter().map(|staged| &staged.change));
    let begun = begun.map_err(|refused| refused.1.to_string())?;
    let mut importer = Importer {
        picture: &begun,
        target,
        vhosts: begun
            .vhosts()
            .map(|vhost| (vhost.name.to_string(), vhost.default_queue_type.clone()))
            .collect(),
        users: begun.users().map(|user| user.name.to_string()).collect(),
        queues: BTreeMap::new(),
        exchanges: BTreeMap::new(),
        limits: BTreeMap::new(),
        new_queues: BTreeMap::new(),
        loose_bindings: BTreeMap::new(),
        is_old: accounts::is_old(document),
        placer: BulkPlacer::new(begun.clone()),
        plan: Plan::default(),
    };
    importer.read(document)?;
    importer.stage_limits()?;
    let mut plan = importer.plan;
    plan.stages.entry(Stage::First).or_default().append(&mut before);
    Ok(plan)
}

impl<'a> Importer<'a> {
    fn read(&mut self, document: &Map<String, Value>) -> Checked<()> {
        type Take<'a> = fn(&mut Importer<'a>, &Entry<'_>) -> Checked<()>;
        let sections: [(&'static str, Take<'a>); 10] = [
            ("vhosts", Self::vhost),
            ("users", Self::user),
            ("permissions", Self::permission),
            ("exchanges", Self::exchange),
            ("topic_permissions", Self::topic_permission),
            ("global_parameters", Self::global_parameter),
            ("policies", Self::policy),
            ("parameters", Self::parameter),
            ("queues", Self::queue),
            ("bindings", Self::binding),
        ];
        for (section, take) in sections {
            let entries = match document.get(section) {
                None | Some(Value::Null) => continue,
                Some(Value::Array(entries)) => entries,
                Some(_) => return Err(format!("{section} must be a list")),
            };
            for (at, entry) in entries.iter().enumerate() {
                // RabbitMQ passes over what is no object.
                if let Value::Object(fields) = entry {
                    take(self, &Entry { section, at, fields })?;
                }
            }
        }
        let loose = std::mem::take(&mut self.loose_bindings);
        self.plan.notes.extend(loose.into_iter().map(|(missing, count)| {
            let bindings = if count == 1 { "binding" } else { "bindings" };
            format!("{count} {bindings} left out: no {missing}")
        }));
        Ok(())
    }

    fn stage(&mut self, stage: Stage, entry: &Entry<'_>, change: Change, may_be_there: bool) {
        let entry = entry.label();
        self.plan.stages.entry(stage).or_default().push(Staged {
            change,
            entry,
            may_be_there,
        });
    }

    fn note(&mut self, note: String) {
        self.plan.notes.push(note);
    }

    fn known_vhost(&self, entry: &Entry<'_>) -> Checked<String> {
        let vhost = match (entry.fields.get("vhost"), self.target.vhost) {
            (None | Some(Value::Null), Some(vhost)) => vhost,
            (None | Some(Value::Null), None) => {
                return entry.fault("names no virtual host, and none was named for the import");
            }
            (Some(_), _) => entry.text("vhost")?,
        };
        if self.vhosts.contains_key(vhost) {
            Ok(vhost.to_owned())
        } else {
            entry.fault(format_args!("virtual host '{vhost}' does not exist"))
        }
    }
}
