//! Browses a queue's messages and shows where its dead letters come from.

use std::rc::Rc;

use warren_api::Request;
use warren_proto::record::SessionId;
use warren_session::session::Refusal;

use crate::access::user_of;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::{Api, queues};
use warren_operations::dispatch;

pub const COUNT: u64 = 50;

pub fn number(call: &Call, key: &str) -> Result<Option<u64>, Response> {
    let text = call.query(key).filter(|text| !text.is_empty());
    let number = text.map(str::parse).transpose();
    number.map_err(|_| {
        Response::bad_request(format!(
            "{key} must be a number, not {}",
            text.unwrap_or_default()
        ))
    })
}

/// Fails unless the user may read the queue in the path, and no connection has it for itself.
async fn check_readable(api: &Api, call: &Call) -> Result<(), Response> {
    let queue = queues::known(&api.broker.catalog(), call)?;
    api.check_read(user_of(call)?, &queue.vhost, &queue.name)
        .await?;
    Ok(queue
        .check_exclusive_access(SessionId::SYSTEM)
        .map_err(Refusal::from)?)
}

pub async fn findings(api: Rc<Api>, call: Call) -> Handled {
    let mut request = call.request("explain_queue");
    let is_grouped = queues::known(&api.broker.catalog(), &call)?
        .settings
        .grouping
        .is_some();
    request.set(
        "hides_keys",
        !is_grouped || check_readable(&api, &call).await.is_err(),
    );
    Ok(Response::json(&api.rows(&call, request).await?.into()))
}

pub async fn message_groups(api: Rc<Api>, call: Call) -> Handled {
    check_readable(&api, &call).await?;
    let mut request = call.request("list_message_groups");
    request.set("count", number(&call, "count")?);
    Ok(Response::json(&api.rows(&call, request).await?.into()))
}

pub async fn ask(api: &Api, request: Request) -> Handled {
    let rows = dispatch::perform(&api.broker, request).await?;
    let row = rows.into_iter().next();
    row.map(|row| Response::json(&row))
        .ok_or_else(|| Response::unavailable("the queue's leader did not answer"))
}
