//! Performs the changes of vhosts and of what operators set in them: limits, policies, runtime
//! parameters with the leases of their bridges, and migration records.
//!
//! A *bridge* is a shovel or a federation link, and its *lease* says which node runs it. A shovel's
//! *checkpoint* is its progress. Its *substitute queue* is the server-named queue that it uses if
//! its user may not declare the configured one. A *migration* moves a vhost in from another broker.

use std::sync::Arc;

use warren_model::name::VhostName;

use super::accounts::new_user;
use super::bridge_leases::{BridgeLease, LeaseOperation};
use super::change::{Bootstrap, Change, VhostAttributes};
use super::edit::CatalogEditor;
use super::limits::Limits;
use super::migration::Migration;
use super::objects::Vhost;
use super::parameter::{Parameter, ParameterKey};
use super::permission::{Permission, SetPermissions};
use super::policy::{Policy, PolicyKey, SetPolicy};
use super::refusal::Refusal;

/// Sets the cluster's id, and creates its first vhost and user. Does nothing if the cluster has
/// been bootstrapped.
pub(super) fn bootstrap_cluster(edit: &mut CatalogEditor<'_>, bootstrap: Bootstrap) {
    if edit.catalog.is_bootstrapped() {
        return;
    }
    edit.catalog.format_version = bootstrap.version;
    edit.catalog.cluster_id = bootstrap.cluster_id;
    edit.catalog.token_signing_key = bootstrap.token_key;

    if edit.catalog.vhost(&bootstrap.vhost).is_none() {
        let describe = VhostAttributes {
            name: bootstrap.vhost.clone(),
            defaults: bootstrap.defaults,
            ..VhostAttributes::default()
        };
        create_with_defaults(edit, describe);
    }

    let user_name = bootstrap.user.name.clone();
    edit.put_user(new_user(bootstrap.user, edit.command_id));

    let permission = match &bootstrap.permissions {
        Some([configure, write, read]) => Permission::new(configure, write, read),
        None => Permission::new(".*", ".*", ".*"),
    };
    edit.put_permission(user_name, bootstrap.vhost, permission);
}

/// Creates a vhost. Refuses a name that is taken.
pub(super) fn add_vhost(
    edit: &mut CatalogEditor<'_>,
    describe: VhostAttributes,
) -> Result<(), Refusal> {
    if edit.catalog.vhost(&describe.name).is_some() {
        return Err(Refusal::VhostExists(describe.name));
    }
    create_with_defaults(edit, describe);
    Ok(())
}

/// Creates a vhost that does not exist yet, with its default limits, policies and users. Each
/// default is reported as if an operator had set it.
fn create_with_defaults(edit: &mut CatalogEditor<'_>, describe: VhostAttributes) {
    let vhost = describe.name;
    let defaults = describe.defaults;
    edit.add_vhost(Vhost {
        name: vhost.clone(),
        description: describe.description,
        tags: describe.tags,
        default_queue_type: describe.default_queue_type,
        is_protected: describe.is_protected,
        limits: defaults.limits,
        migration: None,
    });

    for set in defaults.policies {
        edit.report_setting_change(Change::SetPolicy(set.clone()));
        edit.put_policy(&vhost, Policy::new(set));
    }

    for (add, [configure, write, read]) in defaults.users {
        let user = add.name.clone();
        if edit.catalog.user(&user).is_none() {
            edit.report_setting_change(Change::AddUser(add.clone()));
            edit.put_user(new_user(add, edit.command_id));
        }

        let permission = Permission::new(&configure, &write, &read);
        edit.put_permission(user.clone(), vhost.clone(), permission);
        edit.report_setting_change(Change::SetPermissions(SetPermissions {
            user,
            vhost: vhost.clone(),
            configure,
            write,
            read,
        }));
    }
}

/// Replaces a vhost's attributes. Its limits and its migration record stay.
pub(super) fn update_vhost(
    edit: &mut CatalogEditor<'_>,
    describe: VhostAttributes,
) -> Result<(), Refusal> {
    let vhost = vhost_mut(edit, &describe.name)?;
    vhost.description = describe.description;
    vhost.tags = describe.tags;
    vhost.default_queue_type = describe.default_queue_type;
    vhost.is_protected = describe.is_protected;
    Ok(())
}

/// Deletes a vhost with everything in it. Refuses a protected vhost.
pub(super) fn delete_vhost(edit: &mut CatalogEditor<'_>, name: &VhostName) -> Result<(), Refusal> {
    let contents = edit.catalog.require_vhost_contents(name)?;
    if contents.vhost.is_protected {
        return Err(Refusal::VhostProtected);
    }
    edit.remove_vhost(name);
    Ok(())
}

pub(super) fn set_vhost_limits(
    edit: &mut CatalogEditor<'_>,
    name: &VhostName,
    limits: Limits,
) -> Result<(), Refusal> {
    let vhost = vhost_mut(edit, name)?;
    vhost.limits = limits;
    Ok(())
}

/// Stores a migration record under a new revision, and creates its vhost if that is missing.
/// Refuses a record that is not based on the stored revision.
pub(super) fn set_migration(
    edit: &mut CatalogEditor<'_>,
    name: &VhostName,
    mut migration: Box<Migration>,
) -> Result<(), Refusal> {
    edit.catalog
        .check_migration_revision(name, migration.revision)?;

    if edit.catalog.vhost(name).is_none() {
        let describe = VhostAttributes {
            name: name.clone(),
            ..VhostAttributes::default()
        };
        create_with_defaults(edit, describe);
    }

    migration.revision = edit.command_id;
    let vhost = vhost_mut(edit, name).expect("the vhost existed, or was just created");
    vhost.migration = Some(migration);
    Ok(())
}

/// Mutable access to a vhost's attributes, or the refusal for a vhost that does not exist. The
/// attributes are copied on write, so catalogs that were already published keep the old ones.
fn vhost_mut<'a>(
    edit: &'a mut CatalogEditor<'_>,
    name: &VhostName,
) -> Result<&'a mut Vhost, Refusal> {
    match edit.catalog.vhosts.get_mut(name) {
        Some(contents) => Ok(Arc::make_mut(&mut contents.vhost)),
        None => Err(Refusal::NoVhost(name.clone())),
    }
}

/// Adds or replaces a policy, if the vhost's policies stay within their bounds.
pub(super) fn set_policy(edit: &mut CatalogEditor<'_>, set: SetPolicy) -> Result<(), Refusal> {
    let vhost = set.vhost.clone();
    let policy = Policy::new(set);
    edit.catalog
        .require_vhost_contents(&vhost)?
        .check_policy_limits(&policy, edit.catalog.format_version())?;
    edit.put_policy(&vhost, policy);
    Ok(())
}

/// Removes a user policy or an operator policy. Refuses one that does not exist.
pub(super) fn clear_policy(
    edit: &mut CatalogEditor<'_>,
    vhost: &VhostName,
    name: String,
    is_operator: bool,
) -> Result<(), Refusal> {
    let key = PolicyKey { is_operator, name };
    let contents = edit.catalog.require_vhost_contents(vhost)?;
    if !contents.policies.contains_key(&key) {
        return Err(Refusal::NoParameter);
    }
    edit.remove_policy(vhost, &key);
    Ok(())
}

/// Adds or replaces a runtime parameter. A shovel that is replaced keeps its checkpoint and its
/// substitute queue.
pub(super) fn set_parameter(
    edit: &mut CatalogEditor<'_>,
    mut parameter: Parameter,
) -> Result<(), Refusal> {
    edit.catalog.check_parameter_count(&parameter)?;
    if !parameter.is_global() {
        edit.catalog.require_vhost_contents(&parameter.vhost)?;
    }

    let key = parameter.key();
    if let Some(old) = edit.catalog.parameters.get(&key) {
        parameter.checkpoint = old.checkpoint_for_definition(&parameter.value);
        parameter.substitute.clone_from(&old.substitute);
    }
    edit.catalog.parameters.insert(key, Arc::new(parameter));
    Ok(())
}

/// Removes a runtime parameter. Refuses one that does not exist.
pub(super) fn clear_parameter(
    edit: &mut CatalogEditor<'_>,
    key: &ParameterKey,
) -> Result<(), Refusal> {
    match edit.catalog.parameters.remove(key) {
        Some(_) => Ok(()),
        None => Err(Refusal::NoParameter),
    }
}

/// Performs `step` on the lease for a shovel or federation link, if the lease still has
/// `expected_epoch`. So a node that has lost the lease can change nothing.
pub(super) fn apply_lease_operation(
    edit: &mut CatalogEditor<'_>,
    bridge: u64,
    expected_epoch: u64,
    step: LeaseOperation,
) {
    let leases = &mut edit.catalog.bridge_leases;
    let current_epoch = leases.get(&bridge).map_or(0, |lease| lease.epoch);
    if current_epoch != expected_epoch {
        return;
    }

    match step {
        LeaseOperation::Take(holder) => {
            let lease = BridgeLease {
                epoch: edit.command_id,
                holder: Some(holder),
            };
            leases.insert(bridge, lease);
        }
        LeaseOperation::Release => {
            let lease = BridgeLease {
                epoch: edit.command_id,
                holder: None,
            };
            leases.insert(bridge, lease);
        }
        LeaseOperation::Forget => {
            leases.remove(&bridge);
        }
        LeaseOperation::Record(report) => record_shovel_progress(edit, &report),
    }
}

/// Copies a shovel's checkpoint and substitute queue from `report` into the shovel's stored
/// parameter. The report comes from the node that runs the shovel. Deletes the shovel if it has no
/// more messages to move.
fn record_shovel_progress(edit: &mut CatalogEditor<'_>, report: &Parameter) {
    let key = report.key();
    let Some(stored) = edit.catalog.parameters.get(&key) else {
        return;
    };

    let mut updated = Parameter::clone(stored);
    if let Some(substitute) = &report.substitute {
        updated.substitute = Some(substitute.clone());
    }
    if let Some(checkpoint) = report.checkpoint_for_definition(&stored.value) {
        updated.checkpoint = Some(checkpoint);
    }

    let is_finished = updated
        .checkpoint
        .is_some_and(|checkpoint| checkpoint.remaining == Some(0));
    if is_finished {
        edit.catalog.parameters.remove(&key);
    } else {
        edit.catalog.parameters.insert(key, Arc::new(updated));
    }
}
