//! Queues, and the console's views of them.

use std::rc::Rc;

use warren_api::{Listing, Operation};
use warren_operations::queues::declaration::DeclareQueue;
use warren_operations::queues::details::DescribeQueue;
use warren_operations::queues::explain::ExplainQueue;
use warren_operations::queues::hidden::{DiscardEndedQueue, ListEndedQueues};
use warren_operations::queues::message_groups::ListMessageGroups;
use warren_operations::queues::overview::DescribeQueues;
use warren_operations::queues::pause::{PauseQueue, ResumeQueue};
use warren_operations::queues::removal::{DeleteQueueAsUser, PurgeQueueAsUser};
use warren_operations::queues::settings::ListQueueSettings;
use warren_operations::queues::table::PageQueues;
use warren_operations::search::Search;

use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::{PathCheck, Routes};
use crate::{Api, list, queues};

/// The parameters that say which statistics a queue's row has.
const STATISTICS: &[&str] = &[
    "disable_stats",
    "enable_queue_totals",
    "lengths_age",
    "lengths_incr",
    "msg_rates_age",
    "msg_rates_incr",
    "data_rates_age",
    "data_rates_incr",
    "node_stats_age",
    "node_stats_incr",
];

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<DescribeQueues>("/queues").heavy().query(STATISTICS).handler(queues::list);
    routes.get::<DescribeQueues>("/queues/detailed").heavy().query(STATISTICS).handler(queues::list);
    routes.get::<DescribeQueues>("/queues/{vhost}").heavy().query(STATISTICS).handler(queues::list);
    routes.get::<DescribeQueue>("/queues/{vhost}/{queue}").heavy().query(STATISTICS).with_columns().handler(describe);
    routes.put::<DeclareQueue>("/queues/{vhost}/{queue}").path_check(PathCheck::Skipped).lenient_body();
    routes.delete::<DeleteQueueAsUser>("/queues/{vhost}/{queue}").query(&["if-empty", "if-unused"]).handler(delete);
    routes.delete::<PurgeQueueAsUser>("/queues/{vhost}/{queue}/contents").handler(purge);
    routes.put::<PauseQueue>("/queues/{vhost}/{queue}/pause").no_body().all_rows().never_responds(200).responds_empty(204, "The queue is paused").handler(without_findings);
    routes.put::<ResumeQueue>("/queues/{vhost}/{queue}/resume").no_body().all_rows().never_responds(200).responds_empty(204, "The queue is not paused").handler(without_findings);

    routes.get::<PageQueues>("/warren/queues").heavy().rest_from_query();
    routes.get::<ExplainQueue>("/warren/queues/{vhost}/{queue}/findings").heavy().all_rows();
    routes.get::<ListQueueSettings>("/warren/queues/{vhost}/{queue}/settings").all_rows();
    routes.get::<ListMessageGroups>("/warren/queues/{vhost}/{queue}/message-groups").heavy().query(&["count"]).all_rows();
    routes.get::<ListEndedQueues>("/warren/ended-queues").heavy();
    routes.delete::<DiscardEndedQueue>("/warren/ended-queues/{vhost}/{id}");
    routes.get::<Search>("/warren/search").query(&["text"]).all_rows();
}

/// Responds with a queue. Its consumers may be many, so they are streamed.
async fn describe(api: Rc<Api>, call: Call, request: DescribeQueue) -> Handled {
    let mut queue = api.perform(&call, request).await?;
    let consumers = Listing::new(std::mem::take(&mut queue.consumer_details)).into_rows();
    Ok(list::document_with_rows(&call, &queue, "consumer_details", &consumers).await)
}

async fn delete(api: Rc<Api>, call: Call, deletion: DeleteQueueAsUser) -> Handled {
    call.check_body("delete")?;
    api.perform(&call, deletion).await?;
    Ok(Response::done())
}

async fn purge(api: Rc<Api>, call: Call, purge: PurgeQueueAsUser) -> Handled {
    call.check_body("purge")?;
    api.perform(&call, purge).await?;
    Ok(Response::done())
}

/// Responds without a body, as LavinMQ does on these routes.
async fn without_findings<O: Operation>(api: Rc<Api>, call: Call, request: O) -> Handled {
    api.perform(&call, request).await?;
    Ok(Response::done())
}
