//! Long lists of queues are cached as they are sent: rendered and compressed.

use std::rc::Rc;
use std::sync::{Arc, Weak};

use warren_api::{Caller, Operation as _, Reply as _};
use warren_machines::metadata::Catalog;
use warren_model::name::VhostName;
use warren_operations::queues::overview::DescribeQueues;

use super::Api;
use super::cache::UNCACHED_QUEUES_MAX;
use super::request::Call;
use super::response::Handled;
use super::route::respond;

/// What a cached list of queues depends on, apart from statistics.
pub(super) struct ListKey {
    /// The catalog that the list was built from. Compared by address, so any metadata change
    /// invalidates the list.
    catalog: Weak<Catalog>,
    /// The count of changes that operations have made to queues.
    changes: u64,
    running: Vec<String>,
    /// The virtual hosts that the list covers. Users who see the same ones share the list.
    vhosts: Vec<VhostName>,
    query: Vec<(String, String)>,
}

impl PartialEq for ListKey {
    fn eq(&self, other: &Self) -> bool {
        self.catalog.ptr_eq(&other.catalog)
            && self.changes == other.changes
            && self.running == other.running
            && self.vhosts == other.vhosts
            && self.query == other.query
    }
}

/// Responds with a list of queues, from the cache if it is a long one.
pub(super) async fn list(api: Rc<Api>, call: Call, mut listing: DescribeQueues) -> Handled {
    if call.query("page").is_some() {
        listing.counts_required = super::list::name_filter(&call);
    }

    let broker = &api.broker;
    let mut caller = call.caller();
    if broker
        .catalog()
        .all_queues()
        .nth(UNCACHED_QUEUES_MAX)
        .is_none()
    {
        return render(&api, &call, listing, caller).await;
    }

    // A cached list is sent without performing the operation, so its check has to be made here.
    broker
        .authority
        .authorize(&mut caller, DescribeQueues::ACCESS, listing.scope())
        .await?;
    let catalog = broker.catalog();
    let vhosts = listing.vhosts(&catalog, &caller);
    let queue_count: usize = vhosts.iter().map(|vhost| catalog.queue_count(vhost)).sum();
    if queue_count <= UNCACHED_QUEUES_MAX {
        return render(&api, &call, listing, caller).await;
    }

    listing.within_vhosts = Some(vhosts.clone());
    let key = ListKey {
        catalog: Arc::downgrade(&catalog),
        changes: broker.caches.changes().get(),
        running: broker.running(),
        vhosts,
        query: call.query.clone(),
    };
    let rendering = Box::pin(render(&api, &call, listing, caller));
    api.caches
        .queue_lists
        .get(key, &call.outlet, rendering)
        .await
}

async fn render(api: &Api, call: &Call, listing: DescribeQueues, caller: Caller) -> Handled {
    let queues = api.broker.handlers().perform(listing, caller).await?;
    respond(call, queues.into_answer()).await
}
