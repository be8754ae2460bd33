//! MQTT sessions and retained messages. To read or change one, a user needs the permissions that a client would need.

use std::rc::Rc;

use warren_machines::auth::Question;
use warren_machines::metadata::Access;
use warren_model::mqtt::{Qos, client_id, session_queue};

use super::messages::{COUNT, ask, number};
use crate::access::user_of;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::{Api, verbs};

/// One page of a listing, which the query's `prefix`, `from` and `count` select.
pub(crate) async fn list(api: Rc<Api>, call: Call, verb: &str) -> Handled {
    api.check_path(&call)?;
    let request = call.request(verb).with("prefix", call.query("prefix")).with("from", call.query("from"));
    ask(&api, request.with("count", number(&call, "count")?.unwrap_or(COUNT))).await
}

pub(crate) async fn delete_session(api: Rc<Api>, call: Call) -> Handled {
    let queue = session_queue(&client_id(call.name("client_id")), Qos::AtLeastOnce);
    api.check_all(user_of(&call)?, call.name("vhost"), &[Question::Queue(Access::Configure, &queue)]).await?;
    verbs::run(api, call, "delete_mqtt_session", "").await
}

pub(crate) async fn retained(api: Rc<Api>, call: Call) -> Handled {
    check_topic(&api, &call, Access::Read).await?;
    verbs::one(api, call, "get_retained_message").await
}

pub(crate) async fn delete_retained(api: Rc<Api>, call: Call) -> Handled {
    check_topic(&api, &call, Access::Write).await?;
    verbs::run(api, call, "delete_retained_message", "").await
}

async fn check_topic(api: &Api, call: &Call, access: Access) -> Result<(), Response> {
    let (exchange, key) = (api.admin.mqtt_settings().exchange.as_str(), api.admin.routing_key(call.name("topic"))?);
    let questions = [Question::Exchange(access, exchange), Question::Topic(access, exchange, &key)];
    api.check_all(user_of(call)?, call.name("vhost"), &questions).await
}
