//! Plans the import of users and their permissions.

use serde_json::{Map, Value};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_machines::metadata::{
    AddUser, Change, Permission, SetPermissions, SetTopicPermission, TopicPermission,
    USER_LIMIT_NAMES,
};

use super::{Checked, Entry, Importer, Phase};

/// Whether the document comes from RabbitMQ before 3.6, which used MD5 for passwords without naming
/// the algorithm.
pub(super) fn is_before_3_6(document: &Map<String, Value>) -> bool {
    let version = document
        .get("rabbitmq_version")
        .or_else(|| document.get("rabbit_version"));
    let version = version.and_then(Value::as_str).and_then(major_and_minor);
    version.is_some_and(|version| version < (3, 6))
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

fn tags_of(entry: &Entry<'_>) -> Checked<Vec<String>> {
    if let Some(tags) = entry.fields.get("tags") {
        return entry.as_tags(tags);
    }

    // RabbitMQ before 2.4 exports a flag instead of tags.
    let flag = entry.value("administrator");
    if flag.as_bool() == Some(true) || flag.as_str() == Some("true") {
        Ok(vec!["administrator".to_owned()])
    } else {
        Ok(Vec::new())
    }
}

impl Importer<'_> {
    pub(super) fn user(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let name = entry.name("name")?;
        let tags = tags_of(entry)?;
        let password = self.password(entry, name)?;

        if let Some(known) = self.catalog.user(name) {
            if known.password != password {
                let name = name.into();
                let change = Change::ChangePassword { name, password };
                self.plan.require(Phase::Users, entry.label(), change);
            }
            if known.tags != tags {
                let name = name.into();
                let change = Change::SetTags { name, tags };
                self.plan.require(Phase::Users, entry.label(), change);
            }
        } else {
            let change = Change::AddUser(AddUser {
                name: name.into(),
                password,
                tags,
            });
            self.plan.ensure(Phase::Users, entry.label(), change);
            self.users.insert(name.to_owned());
            self.nested_permissions(entry, name)?;
        }

        if let Some(limits) = entry.limits("limits", USER_LIMIT_NAMES)? {
            let user = name.into();
            let change = Change::SetUserLimits { user, limits };
            self.plan.require(Phase::UserLimits, entry.label(), change);
        }
        Ok(())
    }

    /// The hash to store for a user; `None` if the user cannot log in with a password.
    fn password(&mut self, entry: &Entry<'_>, user: &str) -> Checked<Option<PasswordHash>> {
        let hash = entry.text_or("password_hash", "")?;
        let plaintext = entry.text_or("password", "")?;
        if hash.is_empty() {
            self.hash_plaintext(entry, user, plaintext)
        } else {
            self.read_hash(entry, user, hash)
        }
    }

    fn hash_plaintext(
        &self,
        entry: &Entry<'_>,
        user: &str,
        plaintext: &str,
    ) -> Checked<Option<PasswordHash>> {
        // An unchanged password keeps its hash, so that a repeated import changes nothing.
        if let Some(known) = self.catalog.user(user)
            && known.verify_password(plaintext.as_bytes())
        {
            return Ok(known.password.clone());
        }
        if plaintext.is_empty() {
            return Ok(None);
        }

        let rules = &self.target.rules.passwords;
        rules
            .check(plaintext)
            .map_err(|reason| entry.error(reason))?;
        let algorithm = self.target.password_hashing;
        let hash = PasswordHash::new(algorithm, rand::random(), plaintext.as_bytes());
        Ok(Some(hash))
    }

    fn read_hash(
        &mut self,
        entry: &Entry<'_>,
        user: &str,
        hash: &str,
    ) -> Checked<Option<PasswordHash>> {
        let named = entry.text_or("hashing_algorithm", "")?;
        let algorithm = if named.is_empty() {
            self.is_before_3_6.then_some(HashAlgorithm::Md5)
        } else if let Some(algorithm) = HashAlgorithm::from_name(named) {
            Some(algorithm)
        } else {
            let reason = format!("'{named}' is no hashing algorithm that is known here");
            self.note_no_password(user, &reason);
            return Ok(None);
        };

        let hash = PasswordHash::from_definitions(algorithm, hash)
            .map_err(|error| entry.error(format!("password_hash is {error}")))?;
        if hash.is_none() {
            self.note_no_password(user, "the password_hash is no salted hash");
        }
        Ok(hash)
    }

    fn note_no_password(&mut self, user: &str, reason: &str) {
        let note = format!("user '{user}' cannot log in with a password: {reason}");
        self.plan.note(note);
    }

    /// Imports the permissions that are nested in a new user's entry, keyed by vhost.
    fn nested_permissions(&mut self, entry: &Entry<'_>, user: &str) -> Checked<()> {
        for (vhost, permission) in entry.object("permissions")? {
            let Value::Object(mut fields) = permission else {
                return Err(entry.error(format!("permissions in '{vhost}' must be an object")));
            };
            fields.insert("user".to_owned(), user.into());
            fields.insert("vhost".to_owned(), vhost.into());
            self.permission(&entry.nested(&fields))?;
        }
        Ok(())
    }

    /// The entry's user, who must exist or be planned.
    fn known_user(&self, entry: &Entry<'_>) -> Checked<String> {
        let user = entry.text("user")?;
        if !self.users.contains(user) {
            return Err(entry.error(format!("user '{user}' does not exist")));
        }
        Ok(user.to_owned())
    }

    pub(super) fn permission(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let user = self.known_user(entry)?;
        let vhost = self.known_vhost(entry)?;
        let configure = entry.text("configure")?;
        let write = entry.text("write")?;
        let read = entry.text("read")?;

        let permission = Permission::new(configure, write, read);
        permission
            .check_patterns_compile()
            .map_err(|refusal| entry.error(refusal))?;
        let known = self.catalog.permission(&user, &vhost);
        if known.is_some_and(|known| **known == permission) {
            return Ok(());
        }

        let change = Change::SetPermissions(SetPermissions {
            user: user.into(),
            vhost: vhost.into(),
            configure: configure.into(),
            write: write.into(),
            read: read.into(),
        });
        self.plan.require(Phase::Permissions, entry.label(), change);
        Ok(())
    }

    pub(super) fn topic_permission(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let user = self.known_user(entry)?;
        let vhost = self.known_vhost(entry)?;
        let exchange = entry.name("exchange")?;
        let write = entry.text("write")?;
        let read = entry.text("read")?;

        TopicPermission::new(&user, &vhost, write, read)
            .check_patterns_compile()
            .map_err(|refusal| entry.error(refusal))?;

        let change = Change::SetTopicPermission(SetTopicPermission {
            user: user.into(),
            vhost: vhost.into(),
            exchange: exchange.into(),
            write: write.into(),
            read: read.into(),
        });
        self.plan.require(Phase::Permissions, entry.label(), change);
        Ok(())
    }
}
