//! MQTT sessions and retained messages.

use warren_operations::protocols::mqtt::retained::{
    DeleteRetainedMessage, GetRetainedMessage, ListRetainedMessages,
};
use warren_operations::protocols::mqtt::sessions::{DeleteMqttSession, ListMqttSessions};

use crate::route::{PathCheck, Routes};

const PAGE: &[&str] = &["prefix", "from", "count"];

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<ListMqttSessions>("/warren/mqtt/{vhost}/sessions").heavy().query(PAGE);
    routes.get::<ListRetainedMessages>("/warren/mqtt/{vhost}/retained").heavy().query(PAGE);

    // These need a client's permissions, and a virtual host that does not exist grants none.
    routes.delete::<DeleteMqttSession>("/warren/mqtt/{vhost}/sessions/{client_id}").path_check(PathCheck::Skipped);
    routes.get::<GetRetainedMessage>("/warren/mqtt/{vhost}/retained/{topic}").heavy().path_check(PathCheck::Skipped);
    routes.delete::<DeleteRetainedMessage>("/warren/mqtt/{vhost}/retained/{topic}").path_check(PathCheck::Skipped);
}
