//! Plans the import of users, vhosts, permissions and limits.

use serde_json::{Map, Value};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_machines::metadata::{
    AddUser, Change, Kind, Limits, Permission, SetPermissions, SetTopicPermission, TopicPermission,
    USER_LIMIT_NAMES, VHOST_LIMIT_NAMES, Vhost, VhostAttributes,
};

use super::{
    BOOLEAN, Catalog, Checked, DefaultAccount, Entry, Importer, OBJECT, Phase, TAGS, TEXT,
};

/// Whether the document comes from RabbitMQ before 3.6, which used MD5 for passwords without naming
/// the algorithm.
pub(super) fn is_before_3_6(document: &Map<String, Value>) -> bool {
    let version = document
        .get("rabbitmq_version")
        .or_else(|| document.get("rabbit_version"));
    let numbers = version
        .and_then(Value::as_str)
        .map(|version| version.split('.'));
    let mut numbers = numbers.into_iter().flatten().map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < (3, 6))
}

/// Whether the cluster is new, and still waits for its first import.
pub(super) fn is_untouched(catalog: &Catalog, first: &DefaultAccount) -> bool {
    catalog.users().count() == 1
        && catalog
            .user(&first.user)
            .is_some_and(|user| user.password.is_none() && user.tags.is_empty())
}

/// The changes to a new cluster's default user and vhost. The user and its permissions are deleted
/// unless the document lists them. The vhost is deleted if it has no queues and the document lists
/// only other vhosts.
pub(super) fn replace_first(
    catalog: &Catalog,
    document: &Map<String, Value>,
    first: &DefaultAccount,
) -> Vec<Change> {
    let listed = |section: &str| {
        document
            .get(section)
            .and_then(Value::as_array)
            .map_or(&[][..], Vec::as_slice)
    };
    let (user, vhost) = (first.user.as_str(), first.vhost.as_str());
    // Several nodes import at once, so a default user that the document lists is updated in place:
    // deleting it could fail another node's import. A user whose entry has nested permissions is
    // still deleted first, because those are only imported for a new user.
    let keeps_user = |entry: &Value| entry["name"] == user && entry["permissions"].is_null();
    let keeps_permission = |entry: &Value| entry["user"] == user && entry["vhost"] == vhost;
    let keeps_vhost = |entry: &Value| entry.get("name").unwrap_or(entry).as_str() == Some(vhost);
    let mut changes = Vec::new();
    if !listed("users").iter().any(keeps_user) {
        changes.push(Change::DeleteUser { name: user.into() });
    } else if catalog.permission(user, vhost).is_some()
        && !listed("permissions").iter().any(keeps_permission)
    {
        changes.push(Change::ClearPermissions {
            user: user.into(),
            vhost: vhost.into(),
        });
    }
    let vhosts = listed("vhosts");
    let is_unused = catalog.vhost(vhost).is_some() && catalog.queues(vhost).next().is_none();
    if is_unused && !vhosts.is_empty() && !vhosts.iter().any(keeps_vhost) {
        changes.push(Change::DeleteVhost { name: vhost.into() });
    }
    changes
}

impl Importer<'_> {
    /// Adds the default users of a new cluster's vhost, now that it is known to stay.
    pub(super) fn default_users(&mut self, vhost: &str) {
        for (add, [configure, write, read]) in self.target.rules.defaults(vhost).users {
            self.users.insert(add.name.to_string());
            let entry = format!("the default user '{}'", add.name);
            let set = SetPermissions {
                user: add.name.clone(),
                vhost: vhost.into(),
                configure,
                write,
                read,
            };
            self.plan
                .add(Phase::Vhosts, entry.clone(), Change::AddUser(add), true);
            self.plan.add(
                Phase::DefaultPermissions,
                entry,
                Change::SetPermissions(set),
                true,
            );
        }
    }

    fn known_user(&self, entry: &Entry<'_>) -> Checked<String> {
        let user = entry.text("user")?;
        if self.users.contains(user) {
            Ok(user.to_owned())
        } else {
            entry.fault(format_args!("user '{user}' does not exist"))
        }
    }

    pub(super) fn user(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let name = entry.name("name")?;
        let tags = match entry.fields.get("administrator") {
            // RabbitMQ before 2.4 exports an administrator flag instead of tags.
            Some(flag) if !entry.fields.contains_key("tags") => {
                let is_set = flag == &Value::Bool(true) || flag.as_str() == Some("true");
                is_set
                    .then(|| "administrator".to_owned())
                    .into_iter()
                    .collect()
            }
            _ => entry.read("tags", TAGS)?,
        };
        let password = self.password(entry, name)?;
        match self.catalog.user(name) {
            None => {
                let add = AddUser {
                    name: name.into(),
                    password,
                    tags,
                };
                self.phase(Phase::Users, entry, Change::AddUser(add), true);
                self.users.insert(name.to_owned());
                self.own_permissions(entry, name)?;
            }
            Some(known) => {
                if known.password != password {
                    let name = name.into();
                    self.phase(
                        Phase::Users,
                        entry,
                        Change::ChangePassword { name, password },
                        false,
                    );
                }
                if known.tags != tags {
                    let name = name.into();
                    self.phase(Phase::Users, entry, Change::SetTags { name, tags }, false);
                }
            }
        }
        if let Some(limits) = entry.limits("limits", USER_LIMIT_NAMES)? {
            let user = name.into();
            self.phase(
                Phase::UserLimits,
                entry,
                Change::SetUserLimits { user, limits },
                false,
            );
        }
        Ok(())
    }

    fn password(&mut self, entry: &Entry<'_>, name: &str) -> Checked<Option<PasswordHash>> {
        let (hash, password) = (
            entry.text_or("password_hash", "")?,
            entry.text_or("password", "")?,
        );
        if hash.is_empty() {
            // An unchanged password keeps its hash, so that a repeated import changes nothing.
            if let Some(known) = self.catalog.user(name)
                && known.verify_password(password.as_bytes())
            {
                return Ok(known.password.clone());
            }
            if !password.is_empty() {
                self.target
                    .rules
                    .passwords
                    .check(password)
                    .or_else(|reason| entry.fault(reason))?;
            }
            let hashed = || {
                PasswordHash::new(
                    self.target.password_hashing,
                    rand::random(),
                    password.as_bytes(),
                )
            };
            return Ok((!password.is_empty()).then(hashed));
        }
        let mut unusable = |why: &str| {
            self.plan.notes.push(format!(
                "user '{name}' cannot log in with a password: {why}"
            ));
            Ok(None)
        };
        let named = entry.text_or("hashing_algorithm", "")?;
        let algorithm = match HashAlgorithm::from_name(named) {
            _ if named.is_empty() => self.is_before_3_6.then_some(HashAlgorithm::Md5),
            None => {
                return unusable(&format!(
                    "'{named}' is no hashing algorithm that is known here"
                ));
            }
            known => known,
        };
        match PasswordHash::from_definitions(algorithm, hash) {
            Ok(Some(hash)) => Ok(Some(hash)),
            Ok(None) => unusable("the password_hash is no salted hash"),
            Err(error) => entry.fault(format_args!("password_hash is {error}")),
        }
    }

    /// Imports the permissions that are nested in a new user's entry, keyed by vhost.
    fn own_permissions(&mut self, entry: &Entry<'_>, user: &str) -> Checked<()> {
        for (vhost, permission) in entry.read("permissions", OBJECT)? {
            let Value::Object(mut fields) = permission else {
                return entry.fault(format_args!("permissions in '{vhost}' must be an object"));
            };
            fields.insert("user".to_owned(), user.into());
            fields.insert("vhost".to_owned(), vhost.into());
            self.permission(&Entry {
                fields: &fields,
                ..*entry
            })?;
        }
        Ok(())
    }

    pub(super) fn vhost(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let name = entry.name("name")?;
        if name.is_empty() {
            self.note("a virtual host without a name left out".to_owned());
            return Ok(());
        }
        let metadata = entry.read("metadata", OBJECT)?;
        let known = self.catalog.vhost(name);
        let field = |key: &str| metadata.get(key).or_else(|| entry.fields.get(key));
        // Fields that the entry omits keep their values.
        let mut vhost = known.map(|known| Vhost::clone(known)).unwrap_or_default();
        if let Some(value) = field("default_queue_type") {
            let named = entry.convert("default_queue_type", value, TEXT)?;
            let mut kinds = [Kind::Classic, Kind::Quorum, Kind::Stream].into_iter();
            vhost.default_queue_type = match kinds
                .find(|kind| named == kind.name() || named == kind.erlang_module_name())
            {
                Some(kind) => kind.name().to_owned(),
                // RabbitMQ writes `undefined` if there is no default.
                None if named.is_empty() || named == "undefined" => String::new(),
                None => return entry.fault(format_args!("unsupported queue type '{named}'")),
            };
        }
        if let Some(value) = field("description") {
            vhost.description = entry.convert("description", value, TEXT)?;
        }
        if let Some(value) = field("tags") {
            vhost.tags = entry.convert("tags", value, TAGS)?;
        }
        if let Some(value) = metadata.get("protected_from_deletion") {
            vhost.is_protected = entry.convert("protected_from_deletion", value, BOOLEAN)?;
        }
        let is_changed = known.is_some_and(|known| **known != vhost);
        let Vhost {
            description,
            tags,
            default_queue_type,
            is_protected,
            ..
        } = vhost;
        let defaults = self.target.rules.defaults(name);
        let describe = VhostAttributes {
            name: name.into(),
            description,
            tags,
            default_queue_type,
            is_protected,
            defaults,
        };
        let is_new = self
            .vhosts
            .insert(name.to_owned(), describe.default_queue_type.clone())
            .is_none();
        if is_new {
            self.users.extend(
                describe
                    .defaults
                    .users
                    .iter()
                    .map(|(user, _)| user.name.to_string()),
            );
            self.phase(Phase::Vhosts, entry, Change::AddVhost(describe), true);
        } else if is_changed {
            self.phase(Phase::Vhosts, entry, Change::SetVhost(describe), false);
        }
        match entry.limits("limits", VHOST_LIMIT_NAMES) {
            Ok(limits) => self
                .limits
                .extend(limits.map(|limits| (name.to_owned(), (entry.label(), limits)))),
            // Invalid limits only cause a note: RabbitMQ does not read this field, so it accepts
            // any value.
            Err(fault) => self.note(format!("limits left out of {fault}")),
        }
        Ok(())
    }

    /// Vhost limits restrict clients, not the queues of the same document. So they are set last,
    /// unless the document's queues only fit under the new limits.
    pub(super) fn stage_limits(&mut self) -> Checked<()> {
        for (vhost, new) in &self.new_queues {
            let there = self.catalog.queues(vhost).count() as u64;
            let known = self.catalog.vhost(vhost).map(|vhost| vhost.limits.clone());
            let fits = |limits: &Limits| limits.queues_max().is_none_or(|max| there + new <= max);
            let known = known.unwrap_or_else(|| self.target.rules.defaults(vhost).limits);
            if fits(&known) {
                continue;
            }
            match self.limits.remove(vhost) {
                Some((entry, limits)) if fits(&limits) => {
                    let vhost = vhost.as_str().into();
                    self.plan.add(
                        Phase::Limits,
                        entry,
                        Change::SetVhostLimits { vhost, limits },
                        false,
                    );
                }
                _ => {
                    let max = known.queues_max().unwrap_or_default();
                    return Err(format!(
                        "Adding {new} queue(s) to virtual host \"{vhost}\" would exceed the limit \
                         of {max} queue(s).\n\
                         \n\
                         This virtual host currently has {there} queue(s) defined.\n\
                         \n\
                         Import aborted!"
                    ));
                }
            }
        }
        for (vhost, (entry, limits)) in std::mem::take(&mut self.limits) {
            self.plan.add(
                Phase::LastLimits,
                entry,
                Change::SetVhostLimits {
                    vhost: vhost.into(),
                    limits,
                },
                false,
            );
        }
        Ok(())
    }

    pub(super) fn permission(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let (user, vhost) = (self.known_user(entry)?, self.known_vhost(entry)?);
        let (configure, write, read) = (
            entry.text("configure")?,
            entry.text("write")?,
            entry.text("read")?,
        );
        let permission = Permission::new(configure, write, read);
        permission
            .check_patterns_compile()
            .or_else(|refusal| entry.fault(refusal))?;
        if self
            .catalog
            .permission(&user, &vhost)
            .is_none_or(|known| **known != permission)
        {
            let set = SetPermissions {
                user: user.into(),
                vhost: vhost.into(),
                configure: configure.into(),
                write: write.into(),
                read: read.into(),
            };
            self.phase(
                Phase::Permissions,
                entry,
                Change::SetPermissions(set),
                false,
            );
        }
        Ok(())
    }

    pub(super) fn topic_permission(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let (user, vhost) = (self.known_user(entry)?, self.known_vhost(entry)?);
        let (exchange, write, read) = (
            entry.name("exchange")?,
            entry.text("write")?,
            entry.text("read")?,
        );
        let permission = TopicPermission::new(&user, &vhost, write, read);
        permission
            .check_patterns_compile()
            .or_else(|refusal| entry.fault(refusal))?;
        let set = SetTopicPermission {
            user: user.into(),
            vhost: vhost.into(),
            exchange: exchange.into(),
            write: write.into(),
            read: read.into(),
        };
        self.phase(
            Phase::Permissions,
            entry,
            Change::SetTopicPermission(set),
            false,
        );
        Ok(())
    }
}
