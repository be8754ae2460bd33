//! Queues: their listings, their diagnosis, and declaring, pausing, purging and deleting them.

use std::sync::Arc;

use warren_api::{Caller, Cause, Failure, Handlers};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::{self, Catalog, Queue};
use warren_model::name::VhostName;
use warren_proto::record::SessionId;

use crate::cluster::lookup;
use crate::{Broker, user_sessions};

pub mod columns;
pub mod declaration;
pub mod details;
mod diagnosis;
pub mod explain;
pub mod hidden;
pub mod listing;
pub mod message_groups;
pub mod overview;
pub mod pause;
pub mod removal;
pub mod row;
pub mod settings;
pub mod status;
pub mod table;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    declaration::register(handlers, broker);
    details::register(handlers, broker);
    explain::register(handlers, broker);
    hidden::register(handlers, broker);
    listing::register(handlers, broker);
    message_groups::register(handlers, broker);
    overview::register(handlers, broker);
    pause::register(handlers, broker);
    removal::register(handlers, broker);
    settings::register(handlers, broker);
    table::register(handlers, broker);
}

/// The queue with this name. Fails as rabbitmqctl does if there is none.
fn existing_queue(broker: &Broker, vhost: &str, name: &str) -> Result<Arc<Queue>, Failure> {
    lookup::queue(broker, vhost, name, Cause::Invalid)
}

/// The sorted names of the virtual hosts that the caller may see.
pub(crate) fn visible_vhosts(catalog: &Catalog, caller: &Caller) -> Vec<VhostName> {
    catalog
        .vhosts()
        .filter(|vhost| caller.may_see_vhost(&vhost.name, catalog))
        .map(|vhost| vhost.name.clone())
        .collect()
}

/// Checks that the caller may see the contents of the queue's messages. A user needs the permission
/// to read the queue, which must not be exclusive to a connection.
async fn check_readable(broker: &Broker, caller: &Caller, queue: &Queue) -> Result<(), Failure> {
    check_permitted(broker, caller, queue, metadata::Access::Read).await
}

/// Checks that the caller is an operator, or a user who has this `access` to the queue. No user has
/// any to a queue that is exclusive to a connection.
async fn check_permitted(
    broker: &Broker,
    caller: &Caller,
    queue: &Queue,
    access: metadata::Access,
) -> Result<(), Failure> {
    if caller.is_operator() {
        return Ok(());
    }

    let permission = [PermissionCheck::Queue(access, queue.name.as_str())];
    broker
        .authority
        .check_permissions(caller, &queue.vhost, &permission)
        .await?;
    queue
        .check_exclusive_access(SessionId::SYSTEM)
        .map_err(|locked| user_sessions::failure_of(locked.into()))
}
