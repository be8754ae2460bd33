//! The messages in queues: publishing and getting them, looking at them, and moving or discarding them.

use warren_api::{Caller, Failure, Handlers};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::Access;

use crate::Broker;

pub mod browse;
pub mod contents;
pub mod count;
pub mod dead_letter_queues;
pub mod get;
mod holders;
pub mod interventions;
pub mod paging;
pub mod peek;
pub mod properties;
pub mod publish;
pub mod replay;
pub mod replays;
pub mod scan;
pub mod sections;
pub mod selection;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    browse::register(handlers, broker);
    count::register(handlers, broker);
    dead_letter_queues::register(handlers, broker);
    get::register(handlers, broker);
    holders::register(handlers, broker);
    paging::register(handlers, broker);
    peek::register(handlers, broker);
    publish::register(handlers, broker);
    scan::register(handlers, broker);

    let replays = replays::Replays::new(broker);
    interventions::register(handlers, &replays);
    replay::register(handlers, &replays);
    replays::register(handlers, &replays);
}

/// Checks that the caller has the permission to consume from the queue.
async fn check_read_permission(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    queue: &str,
) -> Result<(), Failure> {
    let reading = [PermissionCheck::Queue(Access::Read, queue)];
    let authority = &broker.authority;
    authority.check_permissions(caller, vhost, &reading).await
}
