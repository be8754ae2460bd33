//! Users, their permissions and their limits.

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt as _, ok};
use serde_json::{Value, json};
use warren_api::Request;
use warren_api::columns::{Column, both, http, tool};
use warren_machines::auth::PasswordHash;
use warren_machines::metadata::{
    Access, AddUser, Catalog, Change, Permission, SetPermissions, SetTopicPermission,
    TopicPermission, USER_LIMIT_NAMES, User,
};
use warren_session::passwords::PasswordVerifier;

use super::settings::{limits_of, limits_row};
use super::{Admin, Failure, Rows, json};

pub(super) const USERS: &[Column<User>] = &[
    tool("user", |user| user.name.as_str().into()),
    http("name", |user| user.name.as_str().into()),
    http("password_hash", |user| {
        user.password
            .as_ref()
            .map(PasswordHash::to_base64)
            .unwrap_or_default()
            .into()
    }),
    http("hashing_algorithm", |user| {
        user.password
            .as_ref()
            .map(PasswordHash::algorithm)
            .unwrap_or_default()
            .name()
            .into()
    }),
    both("tags", |user| user.tags.clone().into()),
    http("limits", |user| json!(user.limits.0)),
];

impl Admin {
    /// Fails as rabbitmqctl does for listings of a missing user.
    fn known_user(&self, user: &str) -> Result<Arc<User>, Failure> {
        self.view.user(user).ok_or_else(|| {
            Failure::refused(format!("User \"{user}\" does not exist (no_such_user)"))
        })
    }

    /// Fails if the request names a vhost or a user that does not exist.
    pub(super) fn check_named(&self, request: &Request) -> Result<(), Failure> {
        request
            .optional("vhost")
            .map(|vhost| self.known_vhost(vhost))
            .transpose()?;
        request
            .optional("user")
            .map(|user| self.known_user(user))
            .transpose()
            .map(drop)
    }

    /// Submits a change that removes something. A missing user or vhost has nothing to remove: as
    /// in RabbitMQ, the request then succeeds.
    pub(super) fn clear(&self, request: &Request, change: Change) -> BoxFuture<'_, Rows> {
        if self.check_named(request).is_ok() {
            self.submit(change)
        } else {
            ok(Vec::new()).boxed()
        }
    }

    pub(super) fn list_users(&self, request: &Request) -> Vec<String> {
        let catalog = self.view.catalog();
        let has_permissions = |user: &User| catalog.permissions().any(|(of, ..)| *of == user.name);
        let users = catalog
            .users()
            .filter(|user| request.selects("user", &user.name));
        let users =
            users.filter(|user| !(request.is_set("without_permissions") && has_permissions(user)));
        users
            .map(|user| json(&request.front.row(USERS, user)))
            .collect()
    }

    pub(super) async fn add_user(&self, request: &Request) -> Rows {
        let (name, password) = (
            request.name("user").into(),
            Some(self.password_hash(request).await?),
        );
        self.submit(Change::AddUser(AddUser {
            name,
            password,
            tags: Vec::new(),
        }))
        .await
    }

    pub(super) async fn change_password(&self, request: &Request) -> Rows {
        let password = Some(self.password_hash(request).await?);
        self.submit(Change::ChangePassword {
            name: request.name("user").into(),
            password,
        })
        .await
    }

    /// The hash to store. A password that is hashed already has salt and digest in base64, and its
    /// length tells the algorithm.
    async fn password_hash(&self, request: &Request) -> Result<PasswordHash, Failure> {
        if !request.is_set("pre_hashed_password") {
            return self.hash_password(request.name("password")).await;
        }
        let text = "the password is no salted hash of sha256, sha512, md5 or argon2id in base64";
        PasswordHash::from_base64_any_algorithm(request.name("password"))
            .ok_or_else(|| Failure::invalid(text))
    }

    /// The hash of a new password, unless it breaks the rules for passwords.
    pub async fn hash_password(&self, password: &str) -> Result<PasswordHash, Failure> {
        self.info
            .rules
            .passwords
            .check(password)
            .map_err(Failure::invalid)?;
        Ok(PasswordVerifier::hash_password(
            self.info.password_hashing,
            password.as_bytes().to_vec(),
        )
        .await)
    }

    pub(super) fn list_permissions(&self, request: &Request) -> Rows {
        self.check_named(request)?;
        Ok(permission_rows(&self.view.catalog(), request)
            .map(|row| json(&row))
            .collect())
    }

    pub(super) async fn set_permissions(&self, vhost: &str, request: &Request) -> Rows {
        let pattern = |key| request.text(key).map(str::to_owned);
        let (configure, write, read) = (pattern("configure")?, pattern("write")?, pattern("read")?);
        Permission::new(&configure, &write, &read)
            .check_patterns_compile()
            .map_err(|refusal| Failure::refused(refusal.to_string()))?;
        let (user, vhost) = (request.name("user").into(), vhost.into());
        self.submit(Change::SetPermissions(SetPermissions {
            user,
            vhost,
            configure,
            write,
            read,
        }))
        .await
    }

    /// Sets a user's permissions in all existing vhosts.
    pub(super) async fn set_permissions_globally(&self, request: &Request) -> Rows {
        let vhosts: Vec<_> = self
            .view
            .catalog()
            .vhosts()
            .map(|vhost| vhost.name.clone())
            .collect();
        for vhost in vhosts {
            let done = self.set_permissions(&vhost, request).await;
            // Ignore the error if the virtual host was deleted in the meantime.
            if done.is_err() && self.view.vhost_exists(&vhost) {
                return done;
            }
        }
        Ok(Vec::new())
    }

    /// A row for each user, vhost and exchange.
    pub(super) fn list_topic_permissions(&self, request: &Request) -> Rows {
        self.check_named(request)?;
        Ok(topic_permission_rows(&self.view.catalog(), request)
            .map(|row| json(&row))
            .collect())
    }

    pub(super) fn set_topic_permissions(&self, request: &Request) -> Result<Change, Failure> {
        let (user, vhost, exchange) = (
            request.name("user"),
            request.name("vhost"),
            request.text("exchange")?.into(),
        );
        let (write, read) = (
            request.text("write")?.to_owned(),
            request.text("read")?.to_owned(),
        );
        let checked = TopicPermission::new(user, vhost, &write, &read).check_patterns_compile();
        checked.map_err(|refusal| Failure::invalid(refusal.to_string()))?;
        let (user, vhost) = (user.into(), self.known_vhost(vhost)?);
        Ok(Change::SetTopicPermission(SetTopicPermission {
            user,
            vhost,
            exchange,
            write,
            read,
        }))
    }

    /// Clears the permissions for one exchange, or for all if the request names none.
    pub(super) fn clear_topic_permissions(&self, request: &Request) -> BoxFuture<'_, Rows> {
        let (user, vhost) = (request.name("user").into(), request.name("vhost").into());
        let exchange = request.optional("exchange").map(Into::into);
        self.clear(
            request,
            Change::ClearTopicPermission {
                user,
                vhost,
                exchange,
            },
        )
    }

    pub(super) fn list_user_limits(&self, request: &Request) -> Rows {
        self.check_named(request)?;
        Ok(self
            .view
            .catalog()
            .users()
            .filter_map(|of| limits_row(request, "user", &of.name, &of.limits))
            .collect())
    }

    /// Sets the given limits of the user, and keeps the user's other limits.
    pub(super) fn set_user_limits(&self, request: &Request) -> Result<Change, Failure> {
        let user = self.known_user(request.name("user"))?;
        let mut limits = user.limits.clone();
        limits
            .0
            .extend(limits_of(request, "definition", USER_LIMIT_NAMES)?.0);
        Ok(Change::SetUserLimits {
            user: user.name.clone(),
            limits,
        })
    }

    /// `limit` is a limit's name, or `all`.
    pub(super) fn clear_user_limits(&self, user: &str, limit: &str) -> Result<Change, Failure> {
        let mut limits = self.known_user(user)?.limits.clone();
        limits.0.retain(|name, _| limit != "all" && name != limit);
        Ok(Change::SetUserLimits {
            user: user.into(),
            limits,
        })
    }
}

pub(super) fn permission_rows(catalog: &Catalog, request: &Request) -> impl Iterator<Item = Value> {
    catalog.permissions().filter(|(user, vhost, _)| is_selected(request, user, vhost)).map(|(user, vhost, granted)| {
        let [configure, write, read] = [Access::Configure, Access::Write, Access::Read].map(|to| granted.pattern_text(to));
        json!({"user": user, "vhost": vhost, "configure": configure, "write": write, "read": read})
    })
}

pub(super) fn topic_permission_rows(
    catalog: &Catalog,
    request: &Request,
) -> impl Iterator<Item = Value> {
    let selected = catalog
        .all_topic_permissions()
        .filter(|(user, vhost, _)| is_selected(request, user, vhost));
    selected.flat_map(|(user, vhost, permissions)| {
        permissions.iter().map(move |(exchange, granted)| {
            let (write, read) = (granted.pattern_text(Access::Write), granted.pattern_text(Access::Read));
            json!({"user": user, "vhost": vhost, "exchange": exchange, "write": write, "read": read})
        })
    })
}

fn is_selected(request: &Request, user: &str, vhost: &str) -> bool {
    request.selects("user", user) && request.selects("vhost", vhost)
}
