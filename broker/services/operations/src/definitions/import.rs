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
use warren_machines::metadata::{BulkPlacer, Catalog, Change, Kind, NodeIncarnation};
use warren_model::exchange;

use self::vhosts::PendingLimits;
use super::entry::{Checked, Entry};
use super::{Phase, PlannedChange};
use crate::Rules;

mod accounts;
mod default_account;
mod settings;
mod topology;
mod vhosts;

/// The destination and the defaults of an import.
pub(super) struct Target {
    /// The vhost for entries that specify none.
    pub(super) vhost: Option<String>,
    /// The process that performs the import.
    pub(super) home: NodeIncarnation,
    pub(super) members: Vec<NodeId>,
    /// The nodes that new queues avoid, because their disks are slow.
    pub(super) lagging: Vec<NodeId>,
    pub(super) group_size: usize,
    /// The queue type to use if neither the entry nor its vhost specifies one.
    pub(super) default_queue_type: Kind,
    /// The algorithm for passwords that the document gives in plaintext.
    pub(super) password_hashing: HashAlgorithm,
    pub(super) rules: Rules,
    /// It is set for an import at boot, which may be a new cluster's first change.
    pub(super) default_account: Option<DefaultAccount>,
    pub(super) purpose: Purpose,
    /// The vhost to which this node publishes events, if it does.
    pub(super) event_vhost: Option<String>,
}

/// Where a document comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// An operator has given the document.
    Import,
    /// The document comes from a backup, so its arguments are AMQP tables in base64.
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
    /// All changes, in the order of their phases.
    pub(super) fn changes(&self) -> impl Iterator<Item = &Change> {
        let planned = self.phases.values().flatten();
        planned.map(|planned| &planned.change)
    }

    /// Adds a change whose refusal fails the import.
    fn require(&mut self, phase: Phase, entry: String, change: Change) {
        self.phases.entry(phase).or_default().push(PlannedChange {
            change,
            entry,
            may_exist: false,
        });
    }

    /// Adds a change that somebody else may make first, such as another node with the same file.
    fn ensure(&mut self, phase: Phase, entry: String, change: Change) {
        self.phases.entry(phase).or_default().push(PlannedChange {
            change,
            entry,
            may_exist: true,
        });
    }

    fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Notes that something is skipped. The import goes on.
    fn leave_out(&mut self, what: impl Display, why: impl Display) {
        self.note(format!("{what} left out: {why}"));
    }
}

/// Builds a [`Plan`] from a document.
struct Importer<'a> {
    /// The metadata before the document's entries are applied.
    catalog: &'a Catalog,
    target: &'a Target,
    /// Existing and planned vhosts, each with its default queue type.
    vhosts: BTreeMap<String, String>,
    /// Existing and planned users.
    users: BTreeSet<String>,
    /// The names of the planned queues, by vhost.
    new_queues: BTreeMap<String, BTreeSet<String>>,
    /// How the planned exchanges route, by vhost and name.
    new_exchanges: BTreeMap<(String, String), exchange::Kind>,
    /// The document's limits, by vhost.
    limits: BTreeMap<String, PendingLimits>,
    /// The number of skipped bindings, by missing queue or exchange.
    dangling_bindings: BTreeMap<String, u64>,
    /// Whether the document comes from RabbitMQ before 3.6.
    is_before_3_6: bool,
    placer: BulkPlacer,
    plan: Plan,
}

/// The changes that `document` asks for, or an error for the first invalid entry.
pub(super) fn plan(catalog: &Catalog, document: &Value, target: &Target) -> Checked<Plan> {
    let Value::Object(document) = document else {
        return Err("the definitions are no JSON object".to_owned());
    };

    let mut plan = Plan::default();
    let replaced_account = target
        .default_account
        .as_ref()
        .filter(|account| account.is_untouched(catalog));
    if let Some(account) = replaced_account {
        for change in account.removals(catalog, document) {
            let label = format!("the first user '{}'", account.user);
            plan.ensure(Phase::DefaultAccount, label, change);
        }
    }
    let catalog = catalog
        .dry_run(plan.changes())
        .map_err(|refused| refused.refusal.to_string())?;

    let mut importer = Importer::new(&catalog, document, target, plan);
    if let Some(account) = replaced_account
        && catalog.vhost(&account.vhost).is_some()
    {
        importer.add_default_users(&account.vhost);
    }
    importer.read_sections(document)?;
    importer.note_dangling_bindings();
    importer.plan_limits()?;
    Ok(importer.plan)
}

impl<'a> Importer<'a> {
    fn new(
        catalog: &'a Catalog,
        document: &Map<String, Value>,
        target: &'a Target,
        plan: Plan,
    ) -> Self {
        let vhosts = catalog
            .vhosts()
            .map(|vhost| (vhost.name.to_string(), vhost.default_queue_type.clone()))
            .collect();
        Self {
            catalog,
            target,
            vhosts,
            users: catalog.users().map(|user| user.name.to_string()).collect(),
            new_queues: BTreeMap::new(),
            new_exchanges: BTreeMap::new(),
            limits: BTreeMap::new(),
            dangling_bindings: BTreeMap::new(),
            is_before_3_6: accounts::is_before_3_6(document),
            placer: BulkPlacer::new(catalog.clone(), &target.lagging),
            plan,
        }
    }

    /// Reads each section after those that its entries can refer to.
    fn read_sections(&mut self, document: &Map<String, Value>) -> Checked<()> {
        self.read_section(document, "vhosts", Self::vhost)?;
        self.read_section(document, "users", Self::user)?;
        self.read_section(document, "permissions", Self::permission)?;
        self.read_section(document, "exchanges", Self::exchange)?;
        self.read_section(document, "topic_permissions", Self::topic_permission)?;
        self.read_section(document, "global_parameters", Self::global_parameter)?;
        self.read_section(document, "policies", Self::policy)?;
        self.read_section(document, "parameters", Self::parameter)?;
        self.read_section(document, "queues", Self::queue)?;
        self.read_section(document, "bindings", Self::binding)
    }

    fn read_section(
        &mut self,
        document: &Map<String, Value>,
        section: &'static str,
        read_entry: fn(&mut Self, &Entry<'_>) -> Checked<()>,
    ) -> Checked<()> {
        let items = match document.get(section) {
            None | Some(Value::Null) => return Ok(()),
            Some(Value::Array(items)) => items,
            Some(_) => return Err(format!("{section} must be a list")),
        };

        for (index, item) in items.iter().enumerate() {
            // RabbitMQ skips entries that are not objects.
            let Value::Object(fields) = item else {
                continue;
            };
            let entry = Entry {
                section,
                index,
                fields,
            };

            // A node must start, although its file has entries for a vhost that takes no changes
            // now.
            if self.target.default_account.is_some() && self.is_being_migrated(&entry) {
                self.plan
                    .leave_out(entry.label(), "its vhost is being migrated");
            } else {
                read_entry(self, &entry)?;
            }
        }
        Ok(())
    }

    fn is_being_migrated(&self, entry: &Entry<'_>) -> bool {
        let vhost = entry.value("vhost").as_str();
        vhost.is_some_and(|vhost| !self.catalog.migration_stage(vhost).is_switch_committed())
    }

    fn note_dangling_bindings(&mut self) {
        for (missing, count) in &self.dangling_bindings {
            let noun = if *count == 1 { "binding" } else { "bindings" };
            self.plan
                .leave_out(format!("{count} {noun}"), format!("no {missing}"));
        }
    }

    /// The entry's vhost, which must exist or be planned.
    fn known_vhost(&self, entry: &Entry<'_>) -> Checked<String> {
        let vhost = if entry.has("vhost") {
            entry.text("vhost")?
        } else if let Some(vhost) = &self.target.vhost {
            vhost
        } else {
            return Err(entry.error("names no virtual host, and none was named for the import"));
        };

        if !self.vhosts.contains_key(vhost) {
            return Err(entry.error(format!("virtual host '{vhost}' does not exist")));
        }
        Ok(vhost.to_owned())
    }
}
