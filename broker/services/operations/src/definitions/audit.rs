//! Gives each change of access that an import makes its own record in the audit trail. The record
//! of the import itself names no user, so it would not tell who has become an administrator.

use warren_api::{AuditTrail, Details};
use warren_directory::events::audit::Origin;
use warren_machines::metadata::Change;

/// Records a change that has been made, if it is about access.
pub(super) fn record_if_access_change(trail: &AuditTrail, origin: &Origin, change: &Change) {
    let set_or_cleared = |is_set| if is_set { "set" } else { "cleared" };
    let (operation, vhost, details) = match change {
        Change::Migrate { change, .. } => return record_if_access_change(trail, origin, change),
        Change::AddUser(user) => {
            let details = Details::new()
                .with("user", &user.name)
                .with("tags", user.tags.join(","))
                .with("password", set_or_cleared(user.password.is_some()));
            ("import_user", None, details)
        }
        Change::ChangePassword { name, password } => {
            let details = Details::new()
                .with("user", name)
                .with("password", set_or_cleared(password.is_some()));
            ("import_user", None, details)
        }
        Change::SetTags { name, tags } => {
            let details = Details::new()
                .with("user", name)
                .with("tags", tags.join(","));
            ("import_user", None, details)
        }
        Change::SetPermissions(permissions) => {
            let details = Details::new()
                .with("user", &permissions.user)
                .with("configure", &permissions.configure)
                .with("write", &permissions.write)
                .with("read", &permissions.read);
            (
                "import_permissions",
                Some(permissions.vhost.as_str()),
                details,
            )
        }
        Change::SetTopicPermission(permission) => {
            let details = Details::new()
                .with("user", &permission.user)
                .with("exchange", &permission.exchange)
                .with("write", &permission.write)
                .with("read", &permission.read);
            (
                "import_topic_permissions",
                Some(permission.vhost.as_str()),
                details,
            )
        }
        Change::AddVhost(vhost) => ("import_vhost", Some(vhost.name.as_str()), Details::new()),
        _ => return,
    };
    trail.record_access_change(operation, origin, vhost, details);
}
