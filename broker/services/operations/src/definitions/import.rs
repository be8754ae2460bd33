//! Plans an import: every entry is validated before anything is changed.
//!
//! A document is interpreted as in RabbitMQ, but the import continues in some cases where RabbitMQ
//! aborts half-way. Entries that refer to objects that exports omit, and entries that have no
//! effect here, are listed in the plan's notes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde_json::{Map, Value};
use warren_cluster::NodeId;
use warren_machines::auth::HashAlgorithm;
use warren_machines::metadata::{BulkPlacer, Catalog, Change, Kind, Limits, NodeIncarnation};
use warren_model::exchange;

use super::entry::{BOOLEAN, Checked, Entry, FLAG, INTEGER, OBJECT, TAGS, TEXT};
use super::{Phase, PlannedChange};
use crate::Rules;

mod accounts;
mod settings;
mod topology;

/// The destination and the defaults of an import.
pub(crate) struct Target<'a> {
    /// The vhost for entries that specify none.
    pub(super) vhost: Option<&'a str>,
    pub(super) home: NodeIncarnation,
    pub(super) members: &'a [NodeId],
    /// The nodes that new queues avoid, because their disks are slow.
    pub(super) lagging: &'a [NodeId],
    pub(super) group_size: usize,
    /// The queue type to use if neither the entry nor its vhost specifies one.
    pub(super) default_queue_type: Kind,
    /// The algorithm for passwords that the document gives in plaintext.
    pub(super) password_hashing: HashAlgorithm,
    pub(super) rules: &'a Rules,
    /// The default user and vhost, if this import may be a new cluster's first change.
    pub(super) first: Option<&'a DefaultAccount>,
    pub(super) purpose: Purpose,
    /// The vhost to which this node publishes events, if it does.
    pub(super) event_vhost: Option<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Import,
    /// The document comes from a backup: see [`for_backup`](super::export::for_backup).
    Restore,
    /// The document lists what a running broker has, and its messages will follow.
    Migration,
}

/// A new cluster's default user and vhost, which the definitions imported at boot replace. Until
/// that import, the user has no password and no tags.
#[derive(Clone, Debug)]
pub struct DefaultAccount {
    pub user: String,
    pub vhost: String,
}

/// The changes that an import will make.
#[derive(Debug, Default)]
pub struct Plan {
    /// Phases run in order. The changes within a phase are independent of each other.
    pub phases: BTreeMap<Phase, Vec<PlannedChange>>,
    /// Notes for the operator about entries that were skipped or have no effect.
    pub notes: Vec<String>,
}

impl Plan {
    fn add(&mut self, phase: Phase, entry: String, change: Change, may_exist: bool) {
        self.phases.entry(phase).or_default().push(PlannedChange {
            change,
            entry,
            may_exist,
        });
    }
}

/// Builds a [`Plan`] from a document.
struct Importer<'a> {
    /// The metadata before the document's entries are applied.
    catalog: &'a Catalog,
    target: &'a Target<'a>,
    /// Existing and planned vhosts, each with its default queue type.
    vhosts: BTreeMap<String, String>,
    users: BTreeSet<String>,
    queues: BTreeSet<(String, String)>,
    exchanges: BTreeMap<(String, String), exchange::Kind>,
    /// The document's limits and their entry's label, by vhost.
    limits: BTreeMap<String, (String, Limits)>,
    /// The number of queues to create, by vhost.
    new_queues: BTreeMap<String, u64>,
    /// The number of skipped bindings, by missing queue or exchange.
    dangling_bindings: BTreeMap<String, u64>,
    /// Whether the document comes from RabbitMQ before 3.6.
    is_before_3_6: bool,
    placer: BulkPlacer,
    plan: Plan,
}

/// The changes that `document` asks for, or an error for the first invalid entry.
pub(super) fn plan(catalog: &Catalog, document: &Value, target: &Target<'_>) -> Checked<Plan> {
    let Value::Object(document) = document else {
        return Err("the definitions are no JSON object".to_owned());
    };
    let first = target
        .first
        .filter(|first| accounts::is_untouched(catalog, first));
    let mut plan = Plan::default();
    if let Some(first) = first {
        for change in accounts::replace_first(catalog, document, first) {
            // Another node may have imported the same definitions first.
            plan.add(
                Phase::First,
                format!("the first user '{}'", first.user),
                change,
                true,
            );
        }
    }
    let begun = catalog.dry_run(
        plan.phases
            .values()
            .flatten()
            .map(|planned| &planned.change),
    );
    let begun = begun.map_err(|refused| refused.refusal.to_string())?;
    let mut importer = Importer {
        catalog: &begun,
        target,
        vhosts: begun
            .vhosts()
            .map(|vhost| (vhost.name.to_string(), vhost.default_queue_type.clone()))
            .collect(),
        users: begun.users().map(|user| user.name.to_string()).collect(),
        queues: BTreeSet::new(),
        exchanges: BTreeMap::new(),
        limits: BTreeMap::new(),
        new_queues: BTreeMap::new(),
        dangling_bindings: BTreeMap::new(),
        is_before_3_6: accounts::is_before_3_6(document),
        placer: BulkPlacer::new(begun.clone(), target.lagging),
        plan,
    };
    if let Some(first) = first.filter(|first| begun.vhost(&first.vhost).is_some()) {
        importer.default_users(&first.vhost);
    }
    importer.read(document)?;
    importer.stage_limits()?;
    Ok(importer.plan)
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
                // RabbitMQ skips entries that are not objects.
                let Value::Object(fields) = entry else {
                    continue;
                };
                let is_moving = entry["vhost"].as_str().is_some_and(|vhost| {
                    !self.catalog.migration_stage(vhost).is_switch_committed()
                });
                let entry = Entry {
                    section,
                    at,
                    fields,
                };
                // A node must start, although its file has entries for a vhost that takes no
                // changes now.
                if is_moving && self.target.first.is_some() {
                    self.leave_out(entry.label(), "its vhost is being migrated")?;
                } else {
                    take(self, &entry)?;
                }
            }
        }
        let loose = std::mem::take(&mut self.dangling_bindings);
        self.plan
            .notes
            .extend(loose.into_iter().map(|(missing, count)| {
                let bindings = if count == 1 { "binding" } else { "bindings" };
                format!("{count} {bindings} left out: no {missing}")
            }));
        Ok(())
    }

    fn phase(&mut self, phase: Phase, entry: &Entry<'_>, change: Change, may_exist: bool) {
        self.plan.add(phase, entry.label(), change, may_exist);
    }

    /// Notes that something is skipped. The import goes on.
    fn leave_out(&mut self, what: impl Display, why: impl Display) -> Checked<()> {
        self.note(format!("{what} left out: {why}"));
        Ok(())
    }

    fn note(&mut self, note: String) {
        self.plan.notes.push(note);
    }

    fn known_vhost(&self, entry: &Entry<'_>) -> Checked<String> {
        let vhost = match self.target.vhost {
            _ if entry.has("vhost") => entry.text("vhost")?,
            Some(vhost) => vhost,
            None => return entry.fault("names no virtual host, and none was named for the import"),
        };
        if self.vhosts.contains_key(vhost) {
            Ok(vhost.to_owned())
        } else {
            entry.fault(format_args!("virtual host '{vhost}' does not exist"))
        }
    }
}
