//! Publishing and getting messages.

use std::rc::Rc;

use warren_operations::messages::get::GetMessages;
use warren_operations::messages::publish::PublishMessage;

use crate::Api;
use crate::body::CHUNK_LEN;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::{PathCheck, Routes};

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    // These operations have RabbitMQ's own texts for the names that do not exist.
    routes.post::<PublishMessage>("/exchanges/{vhost}/{exchange}/publish").large_body().path_check(PathCheck::Skipped);
    routes.post::<GetMessages>("/queues/{vhost}/{queue}/get").path_check(PathCheck::Skipped).handler(stream_messages);
}

/// Streams the messages, because their JSON can be several times as large as they are.
async fn stream_messages(api: Rc<Api>, call: Call, get: GetMessages) -> Handled {
    let messages = api.perform(&call, get).await?;

    let mut chunk = String::new();
    for piece in messages.json_pieces() {
        if chunk.len() >= CHUNK_LEN {
            call.outlet.pass_on(std::mem::take(&mut chunk)).await;
        }
        chunk.push_str(&piece);
    }
    Ok(Response::text(chunk))
}
