//! The routes of RabbitMQ's `rabbitmq_stream_management`. A user sees the same connections here as
//! in `/api/connections`.

use std::rc::Rc;

use serde_json::{Value, json};
use warren_admin_api::Fields;
use warren_machines::auth::Question;
use warren_machines::metadata::Access;
use warren_management::access::user_of;
use warren_management::connections::{self, connection_row, visible};
use warren_management::request::Call;
use warren_management::response::{Handled, Response};
use warren_management::routes::Route;
use warren_management::{Api, routes, verbs};

use crate::verbs::{Client, clients, consumers, partition_keys, publishers};

#[rustfmt::skip]
pub(crate) const ROUTES: &[Route] = routes! {
    heavy GET "/stream/connections" Management self::list_connections "Connections of the stream protocol";
    heavy GET "/stream/connections/{vhost}" Vhost self::list_connections "The same in a virtual host";
    heavy GET "/stream/connections/{vhost}/{connection}" Vhost self::one_connection "One of them";
    heavy DELETE "/stream/connections/{vhost}/{connection}" Vhost self::close "Close it";
    heavy GET "/stream/connections/{vhost}/{connection}/publishers" Vhost self::list(true) "Its publishers";
    heavy GET "/stream/connections/{vhost}/{connection}/consumers" Vhost self::list(false) "Its subscriptions";
    heavy GET "/stream/publishers" Management self::list(true) "Publishers of the stream protocol";
    heavy GET "/stream/publishers/{vhost}" Vhost self::list(true) "The same in a virtual host";
    heavy GET "/stream/publishers/{vhost}/{queue}" Vhost self::list(true) "The same for one stream";
    heavy GET "/stream/consumers" Management self::list(false) "Subscriptions of the stream protocol";
    heavy GET "/stream/consumers/{vhost}" Vhost self::list(false) "The same in a virtual host";
    heavy GET "/stream/{vhost}/{queue}/tracking" Vhost self::tracking "A stream's stored offsets and its producers' sequences";
    heavy PUT "/stream/super-streams/{vhost}/{name}" Vhost self::add_super_stream "Declare a super stream";
};

/// The clients that the user may see, and of these only the one that the path names.
async fn selected(api: &Api, call: &Call) -> Result<Vec<Client>, Response> {
    api.check_path(call)?;
    let mut all = clients(visible(api, call, false).await?);
    let name = call.name("connection");
    all.retain(|(connection, _)| name.is_empty() || connection.name == name);
    if all.is_empty() && !name.is_empty() {
        Err(Response::not_found())
    } else {
        Ok(all)
    }
}

async fn list_connections(api: Rc<Api>, call: Call) -> Handled {
    let rows = selected(&api, &call)
        .await?
        .iter()
        .map(|(connection, _)| connection_row(connection))
        .collect();
    verbs::listed(&call, rows, "name").await
}

async fn one_connection(api: Rc<Api>, call: Call) -> Handled {
    Ok(Response::json(&connection_row(
        &selected(&api, &call)
            .await?
            .first()
            .ok_or_else(Response::not_found)?
            .0,
    )))
}

async fn close(api: Rc<Api>, call: Call) -> Handled {
    selected(&api, &call).await?;
    connections::close(api, call).await
}

async fn list(api: Rc<Api>, call: Call, is_of_publishers: bool) -> Handled {
    let clients = selected(&api, &call).await?;
    let mut rows = if is_of_publishers {
        publishers(&clients)
    } else {
        consumers(&api.admin, &clients).await
    };
    rows.retain(|(_, row)| call.name("queue").is_empty() || row["stream"] == call.name("queue"));
    let rows = rows.into_iter().map(|(at, mut row)| {
        let connection = &clients[at].0;
        row["queue"] = json!({"name": row["stream"], "vhost": connection.vhost});
        row["connection_details"] = json!({
            "name": connection.name, "node": connection.node, "user": connection.user,
            "peer_host": connection.peer.ip().to_canonical(), "peer_port": connection.peer.port(),
        });
        row
    });
    verbs::listed(&call, rows.collect(), "stream").await
}

/// The query's `type` may select `offset` or `writer`.
async fn tracking(api: Rc<Api>, call: Call) -> Handled {
    api.check_path(&call)?;
    api.check_all(
        user_of(&call)?,
        call.name("vhost"),
        &[Question::Queue(Access::Read, call.name("queue"))],
    )
    .await?;
    let kinds = Vec::from_iter(["offset", "writer"].into_iter().filter(|kind| {
        call.query("type")
            .is_none_or(|only| only == "all" || only == *kind)
    }));
    let request = kinds
        .iter()
        .fold(call.request("list_stream_tracking"), |request, kind| {
            request.with(kind, true)
        });
    let rows = api
        .admin
        .perform(request.with("stream", call.name("queue")))
        .await?;
    let of_kind = |kind: &str| {
        let own = rows.iter().filter(|row| row["type"] == kind);
        Value::from_iter(own.map(|row| {
            (
                row["name"].as_str().unwrap_or_default(),
                row["tracking_value"].clone(),
            )
        }))
    };
    Ok(Response::json(&Value::from_iter(
        kinds.iter().map(|kind| (format!("{kind}s"), of_kind(kind))),
    )))
}

/// The body has `partitions` or `binding-keys`, and may have the streams' `arguments`.
async fn add_super_stream(api: Rc<Api>, call: Call) -> Handled {
    api.check_path(&call)?;
    let (fields, name): (Fields, _) = (call.fields()?, call.name("name"));
    let mut request = call
        .request("add_super_stream")
        .with("partitions", fields.integer("partitions")?);
    request.set("binding_keys", fields.get("binding-keys").cloned());
    for (key, value) in fields.object("arguments")? {
        // These become fields of the request, and must not replace the names in the path.
        let known = crate::arguments::STREAM_ARGUMENTS
            .iter()
            .find(|(known, _)| known.trim_start_matches("x-") == key.trim_start_matches("x-"));
        let (key, _) =
            known.ok_or_else(|| Response::bad_request(format!("unknown argument '{key}'")))?;
        request.set(
            &crate::verbs::field(key),
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned),
        );
    }
    let streams = Vec::from_iter(
        partition_keys(&api.admin, &request)?
            .iter()
            .map(|key| format!("{name}-{key}")),
    );
    let of_streams = streams.iter().flat_map(|name| {
        [Access::Configure, Access::Write].map(|access| Question::Queue(access, name.as_str()))
    });
    let questions = [Access::Configure, Access::Read]
        .map(|access| Question::Exchange(access, name))
        .into_iter()
        .chain(of_streams);
    api.check_all(
        user_of(&call)?,
        call.name("vhost"),
        &Vec::from_iter(questions),
    )
    .await?;
    api.admin.perform(request).await?;
    Ok(Response::put(true))
}
