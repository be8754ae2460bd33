//! What the caller itself may do in each virtual host.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_machines::auth::{HttpCaller, PermissionSource};
use warren_machines::metadata::{self, Catalog};

use super::permissions::Patterns;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListOwnRights>(broker);
}

/// Lists what the caller may do in each virtual host. The patterns are hints for hiding buttons:
/// other login backends have no such patterns, so their users may be offered too much.
#[derive(Deserialize, JsonSchema)]
pub struct ListOwnRights {}

/// What the caller may do in one virtual host.
#[derive(Serialize, JsonSchema)]
pub struct RightsRow {
    pub vhost: String,
    #[serde(flatten)]
    pub patterns: Patterns,
}

impl Row for RightsRow {
    fn name(&self) -> &str {
        &self.vhost
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListOwnRights {
    const NAME: &str = "list_own_rights";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<RightsRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let user = caller.required_user()?;
        let catalog = broker.catalog();
        let mut rows = Vec::new();
        for vhost in catalog.vhosts() {
            if let Some(patterns) = patterns_of(&catalog, user, &vhost.name) {
                let vhost = vhost.name.to_string();
                rows.push(RightsRow { vhost, patterns });
            }
        }
        Ok(rows)
    }
}

/// The user's patterns in a virtual host; `None` if the user table gives it no permissions there.
fn patterns_of(catalog: &Catalog, user: &HttpCaller, vhost: &str) -> Option<Patterns> {
    Some(Patterns {
        configure: pattern_of(catalog, user, vhost, metadata::Access::Configure)?,
        write: pattern_of(catalog, user, vhost, metadata::Access::Write)?,
        read: pattern_of(catalog, user, vhost, metadata::Access::Read)?,
    })
}

fn pattern_of(
    catalog: &Catalog,
    user: &HttpCaller,
    vhost: &str,
    access: metadata::Access,
) -> Option<String> {
    let pattern = match &user.principal.rights {
        PermissionSource::Local => {
            let permission = catalog.permission(&user.principal.name, vhost)?;
            permission.pattern_text(access)
        }
        PermissionSource::Scopes(scopes) if !scopes.allows_any_name(vhost, access) => "",
        _ => ".*",
    };
    Some(pattern.to_owned())
}
