//! Listing and counting messages, and finding and replaying dead letters.

use std::rc::Rc;

use warren_api::Operation;
use warren_operations::messages::browse::{ListDeadLetters, ListMessages};
use warren_operations::messages::count::CountMessages;
use warren_operations::messages::dead_letter_queues::ListDeadLetterQueues;
use warren_operations::messages::interventions::{
    CancelPendingActions, DiscardMessages, MoveMessages, Report, RescheduleMessages,
};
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

    add_intervention::<MoveMessages>(routes, "/warren/queues/{vhost}/{queue}/messages/move");
    add_intervention::<DiscardMessages>(routes, "/warren/queues/{vhost}/{queue}/messages/discard");
    add_intervention::<RescheduleMessages>(routes, "/warren/queues/{vhost}/{queue}/messages/reschedule");
    add_intervention::<CancelPendingActions>(routes, "/warren/queues/{vhost}/{queue}/messages/cancel-pending");
    add_intervention::<MoveMessages>(routes, "/warren/exchanges/{vhost}/{delayed_exchange}/messages/move");
    add_intervention::<DiscardMessages>(routes, "/warren/exchanges/{vhost}/{delayed_exchange}/messages/discard");
    add_intervention::<RescheduleMessages>(routes, "/warren/exchanges/{vhost}/{delayed_exchange}/messages/reschedule");

    routes.post::<ReplayMessages>("/warren/queues/{vhost}/{source_queue}/replay").handler(begin_replay)
        .responds::<StartedReplay>(202, "The replay runs in the background. Only a dry run is answered at its end.");
    routes.get::<ListReplays>("/warren/replays").all_rows();
    routes.delete::<StopVisibleReplay>("/warren/replays/{replay}");
}

/// Adds a route whose status tells whether its intervention is complete.
fn add_intervention<O: Operation<Reply = Report>>(routes: &mut Routes, path: &'static str) {
    routes
        .post::<O>(path)
        .handler(run_intervention::<O>)
        .responds::<Report>(409, "It has done less than it was asked to.");
}

async fn run_intervention<O: Operation<Reply = Report>>(
    api: Rc<Api>,
    call: Call,
    request: O,
) -> Handled {
    let report = api
        .broker
        .handlers()
        .perform(request, call.caller())
        .await?;
    let status = if report.is_complete { 200 } else { 409 };
    Ok(Response::document(&report).with_status(status))
}

/// Responds as soon as the replay runs.
async fn begin_replay(api: Rc<Api>, call: Call, request: ReplayMessages) -> Handled {
    if request.dry_run {
        let report = api
            .broker
            .handlers()
            .perform(request, call.caller())
            .await?;
        return Ok(Response::document(&report));
    }
    let started = replay::begin_in_background(&api.broker, request, call.caller()).await?;
    Ok(Response::document(&started).with_status(202))
}
