//! The HTTP routes for MQTT sessions and retained messages. To read or change one, a user needs the
//! permissions that a client would need.

use std::rc::Rc;

use warren_http::access::user_of;
use warren_http::console::messages::{COUNT, ask, number};
use warren_http::request::Call;
use warren_http::response::{Handled, Response};
use warren_http::routes::LegacyRoute;
use warren_http::{Api, routes, verbs};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::Access;
use warren_model::mqtt::Qos;

use crate::names::{normalize_client_id, session_queue_name};
use crate::verbs::{mqtt_settings, routing_key};

#[rustfmt::skip]
pub(crate) const ROUTES: &[LegacyRoute] = routes! {
    heavy GET "/warren/mqtt/{vhost}/sessions" Management self::list_page("list_mqtt_sessions") "One page of the MQTT sessions, with their subscriptions";
    small DELETE "/warren/mqtt/{vhost}/sessions/{client_id}" Management self::delete_session "End an MQTT session";
    heavy GET "/warren/mqtt/{vhost}/retained" Management self::list_page("list_retained_messages") "One page of the retained messages, without payloads";
    heavy GET "/warren/mqtt/{vhost}/retained/{topic}" Management self::get_retained "A topic's retained message";
    small DELETE "/warren/mqtt/{vhost}/retained/{topic}" Management self::delete_retained "Delete it";
};

/// One page of a listing, which the query's `prefix`, `from` and `count` select.
async fn list_page(api: Rc<Api>, call: Call, verb: &str) -> Handled {
    api.check_path(&call)?;
    let request = call
        .request(verb)
        .with("prefix", call.query("prefix"))
        .with("from", call.query("from"));
    let count = number(&call, "count")?.unwrap_or(COUNT);
    ask(&api, request.with("count", count)).await
}

/// Ends a session, if the user may configure the queue that RabbitMQ would have for it.
async fn delete_session(api: Rc<Api>, call: Call) -> Handled {
    let queue = session_queue_name(
        &normalize_client_id(call.name("client_id")),
        Qos::AtLeastOnce,
    );
    api.check_all(
        user_of(&call)?,
        call.name("vhost"),
        &[PermissionCheck::Queue(Access::Configure, &queue)],
    )
    .await?;
    verbs::run(api, call, "delete_mqtt_session", "").await
}

/// Returns a topic's retained message, if the user may read the topic.
async fn get_retained(api: Rc<Api>, call: Call) -> Handled {
    check_topic_permissions(&api, &call, Access::Read).await?;
    verbs::one(api, call, "get_retained_message").await
}

/// Deletes a topic's retained message, if the user may publish to the topic.
async fn delete_retained(api: Rc<Api>, call: Call) -> Handled {
    check_topic_permissions(&api, &call, Access::Write).await?;
    verbs::run(api, call, "delete_retained_message", "").await
}

/// Checks that the user has this access to MQTT's exchange, and to the topic in the path.
async fn check_topic_permissions(api: &Api, call: &Call, access: Access) -> Result<(), Response> {
    let exchange = mqtt_settings(&api.broker).exchange.as_str();
    let key = routing_key(&api.broker, call.name("topic"))?;
    let questions = [
        PermissionCheck::Exchange(access, exchange),
        PermissionCheck::Topic(access, exchange, &key),
    ];
    api.check_all(user_of(call)?, call.name("vhost"), &questions)
        .await
}
