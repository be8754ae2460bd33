//! Listing and counting messages, and finding and replaying dead letters.

use std::rc::Rc;

use warren_operations::messages::browse::{ListDeadLetters, ListMessages};
use warren_operations::messages::count::CountMessages;
use warren_operations::messages::dead_letter_queues::ListDeadLetterQueues;
use warren_operations::messages::replay::{self, ReplayMessages, StartedReplay};
use warren_operations::messages::replays::{ListReplays, StopVisibleReplay};

use crate::Api;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::Routes;

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<ListMessages>("/warren/queues/{vhost}/{queue}/messages").heavy().rest_from_query();
    routes.get::<ListMessages>("/warren/exchanges/{vhost}/{delayed_exchange}/messages").heavy().rest_from_query();
    routes.get::<ListMessages>("/warren/vhosts/{vhost}/messages").heavy().rest_from_query();
    routes.get::<CountMessages>("/warren/queues/{vhost}/{queue}/message-counts").heavy().rest_from_query();
    routes.get::<CountMessages>("/warren/exchanges/{vhost}/{delayed_exchange}/message-counts").heavy().rest_from_query();
    routes.get::<CountMessages>("/warren/vhosts/{vhost}/message-counts").heavy().rest_from_query();

    routes.get::<ListDeadLetters>("/warren/queues/{vhost}/{queue}/dead-letters").heavy().rest_from_query();
    routes.get::<ListDeadLetterQueues>("/warren/dead-letters").heavy();

    routes.post::<ReplayMessages>("/warren/queues/{vhost}/{source_queue}/replay").handler(begin_replay)
        .responds::<StartedReplay>(202, "The replay runs in the background.").never_responds(200);
    routes.get::<ListReplays>("/warren/replays").all_rows();
    routes.delete::<StopVisibleReplay>("/warren/replays/{replay}");
}

/// Responds as soon as the replay runs.
async fn begin_replay(api: Rc<Api>, call: Call, request: ReplayMessages) -> Handled {
    let started = replay::begin_in_background(&api.broker, request, call.caller()).await?;
    Ok(Response::document(&started).with_status(202))
}
