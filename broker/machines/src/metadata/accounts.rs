//! Performs the changes of users, their tokens and their permissions.
//!
//! Each function refuses its change if the user or the vhost that it names does not exist.

use std::sync::Arc;

use warren_model::name::{ExchangeName, UserName, VhostName};

use super::catalog::Catalog;
use super::change::AddUser;
use super::edit::CatalogEditor;
use super::limits::Limits;
use super::objects::{RevokedTokens, User};
use super::permission::{Permission, SetPermissions, SetTopicPermission};
use super::refusal::Refusal;
use crate::auth::PasswordHash;

/// Builds the user that `add` describes. `password_epoch` is the id of the command that adds it.
pub(super) fn new_user(add: AddUser, password_epoch: u64) -> User {
    User {
        name: add.name,
        password: add.password,
        tags: add.tags,
        limits: Limits::default(),
        password_epoch,
        revoked_tokens: RevokedTokens::default(),
    }
}

/// Creates a user. Refuses a name that is taken.
pub(super) fn add_user(edit: &mut CatalogEditor<'_>, add: AddUser) -> Result<(), Refusal> {
    if edit.catalog.user(&add.name).is_some() {
        return Err(Refusal::UserExists(add.name));
    }
    edit.put_user(new_user(add, edit.command_id));
    Ok(())
}

pub(super) fn delete_user(edit: &mut CatalogEditor<'_>, name: &UserName) -> Result<(), Refusal> {
    require_user(edit.catalog, name)?;
    edit.remove_user(name);
    Ok(())
}

/// Replaces a user's password hash. The user's console tokens stay valid if the hash is the same.
pub(super) fn change_password(
    edit: &mut CatalogEditor<'_>,
    name: &UserName,
    password: Option<PasswordHash>,
) -> Result<(), Refusal> {
    let user = require_user(edit.catalog, name)?.clone();
    if password != user.password {
        edit.put_user(User {
            password,
            password_epoch: edit.command_id,
            ..user
        });
    }
    Ok(())
}

pub(super) fn set_user_tags(
    edit: &mut CatalogEditor<'_>,
    name: &UserName,
    tags: Vec<String>,
) -> Result<(), Refusal> {
    let user = require_user(edit.catalog, name)?.clone();
    edit.put_user(User { tags, ..user });
    Ok(())
}

pub(super) fn set_user_limits(
    edit: &mut CatalogEditor<'_>,
    name: &UserName,
    limits: Limits,
) -> Result<(), Refusal> {
    let user = require_user(edit.catalog, name)?.clone();
    edit.put_user(User { limits, ..user });
    Ok(())
}

/// Revokes a web console token of a user from the broker's internal user database.
pub(super) fn revoke_token(
    edit: &mut CatalogEditor<'_>,
    name: &UserName,
    token: u64,
) -> Result<(), Refusal> {
    let mut user = require_user(edit.catalog, name)?.clone();
    user.revoked_tokens.insert(token);
    edit.put_user(user);
    Ok(())
}

/// Revokes a web console token of a user from an external authentication backend. `bucket` is the
/// bucket to which the user's name hashes.
pub(super) fn revoke_external_token(edit: &mut CatalogEditor<'_>, bucket: u8, token: u64) {
    let tokens = edit
        .catalog
        .revoked_external_tokens
        .entry(bucket)
        .or_default();
    Arc::make_mut(tokens).insert(token);
}

pub(super) fn set_permissions(
    edit: &mut CatalogEditor<'_>,
    set: SetPermissions,
) -> Result<(), Refusal> {
    check_user_and_vhost_exist(edit.catalog, &set.user, &set.vhost)?;
    let permission = Permission::new(&set.configure, &set.write, &set.read);
    edit.put_permission(set.user, set.vhost, permission);
    Ok(())
}

pub(super) fn clear_permissions(
    edit: &mut CatalogEditor<'_>,
    user: UserName,
    vhost: VhostName,
) -> Result<(), Refusal> {
    check_user_and_vhost_exist(edit.catalog, &user, &vhost)?;
    edit.catalog.permissions.remove(&(user, vhost));
    Ok(())
}

pub(super) fn set_topic_permission(
    edit: &mut CatalogEditor<'_>,
    set: SetTopicPermission,
) -> Result<(), Refusal> {
    check_user_and_vhost_exist(edit.catalog, &set.user, &set.vhost)?;
    edit.put_topic_permission(set);
    Ok(())
}

/// Removes a user's topic permission for `exchange`, or with `None` all those in the vhost.
pub(super) fn clear_topic_permission(
    edit: &mut CatalogEditor<'_>,
    user: UserName,
    vhost: VhostName,
    exchange: Option<ExchangeName>,
) -> Result<(), Refusal> {
    check_user_and_vhost_exist(edit.catalog, &user, &vhost)?;
    edit.remove_topic_permission(user, vhost, exchange);
    Ok(())
}

/// The user with this name, or the refusal for a user that does not exist.
fn require_user<'a>(catalog: &'a Catalog, name: &UserName) -> Result<&'a User, Refusal> {
    match catalog.user(name) {
        Some(user) => Ok(user),
        None => Err(Refusal::NoUser(name.clone())),
    }
}

/// Checks that the user exists, and then that the vhost does.
fn check_user_and_vhost_exist(
    catalog: &Catalog,
    user: &UserName,
    vhost: &VhostName,
) -> Result<(), Refusal> {
    require_user(catalog, user)?;
    catalog.require_vhost_contents(vhost)?;
    Ok(())
}
