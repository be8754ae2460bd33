//! The HTTP routes of RabbitMQ's plugin `rabbitmq_stream_management`. A user may see the same
//! connections here as in `/api/connections`.

use std::rc::Rc;

use serde_json::{Value, json};
use warren_api::Fields;
use warren_http::access::user_of;
use warren_http::connections::{self, connection_row, visible};
use warren_http::request::Call;
use warren_http::response::{Handled, Response};
use warren_http::routes::LegacyRoute;
use warren_http::{Api, routes, verbs};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::Access;

use crate::verbs::{
    StreamClient, consumer_rows, partition_binding_keys, publisher_rows, select_stream_clients,
};
use warren_operations::dispatch;

#[rustfmt::skip]
pub(crate) const ROUTES: &[LegacyRoute] = routes! {
    heavy GET "/stream/connections" Management self::list_connections "Connections of the stream protocol";
    heavy GET "/stream/connections/{vhost}" Management self::list_connections "The same in a virtual host";
    heavy GET "/stream/connections/{vhost}/{connection}" Management self::get_connection "One of them";
    heavy DELETE "/stream/connections/{vhost}/{connection}" Management self::close_connection "Close it";
    heavy GET "/stream/connections/{vhost}/{connection}/publishers" Management self::list_publishers "Its publishers";
    heavy GET "/stream/connections/{vhost}/{connection}/consumers" Management self::list_consumers "Its subscriptions";
    heavy GET "/stream/publishers" Management self::list_publishers "Publishers of the stream protocol";
    heavy GET "/stream/publishers/{vhost}" Management self::list_publishers "The same in a virtual host";
    heavy GET "/stream/publishers/{vhost}/{queue}" Management self::list_publishers "The same for one stream";
    heavy GET "/stream/consumers" Management self::list_consumers "Subscriptions of the stream protocol";
    heavy GET "/stream/consumers/{vhost}" Management self::list_consumers "The same in a virtual host";
    heavy GET "/stream/{vhost}/{queue}/tracking" Management self::get_offsets_and_sequences "A stream's stored offsets and its producers' sequences";
    heavy PUT "/stream/super-streams/{vhost}/{name}" Management self::add_super_stream "Declare a super stream";
};

/// The stream clients that the user may see. If the path names a connection, only that one, which
/// must exist.
async fn selected_clients(api: &Api, call: &Call) -> Result<Vec<StreamClient>, Response> {
    api.check_path(call)?;
    let mut all = select_stream_clients(visible(api, call, false).await?);
    let name = call.name("connection");
    all.retain(|(connection, _)| name.is_empty() || connection.name == name);
    if all.is_empty() && !name.is_empty() {
        Err(Response::not_found())
    } else {
        Ok(all)
    }
}

async fn list_connections(api: Rc<Api>, call: Call) -> Handled {
    let rows = selected_clients(&api, &call)
        .await?
        .iter()
        .map(|(connection, _)| connection_row(connection))
        .collect();
    verbs::listed(&call, rows, "name").await
}

async fn get_connection(api: Rc<Api>, call: Call) -> Handled {
    let clients = selected_clients(&api, &call).await?;
    let (connection, _) = clients.first().ok_or_else(Response::not_found)?;
    Ok(Response::json(&connection_row(connection)))
}

async fn close_connection(api: Rc<Api>, call: Call) -> Handled {
    selected_clients(&api, &call).await?;
    connections::close(api, call).await
}

async fn list_publishers(api: Rc<Api>, call: Call) -> Handled {
    let clients = selected_clients(&api, &call).await?;
    let rows = to_http_rows(&call, &clients, publisher_rows(&clients));
    verbs::listed(&call, rows, "stream").await
}

async fn list_consumers(api: Rc<Api>, call: Call) -> Handled {
    let clients = selected_clients(&api, &call).await?;
    let rows = consumer_rows(&api.broker, &clients).await;
    let rows = to_http_rows(&call, &clients, rows);
    verbs::listed(&call, rows, "stream").await
}

/// Adds the fields `queue` and `connection_details` to rows of publishers or subscriptions. Each
/// row comes with the index of its connection in `clients`. If the URL's path names a stream, only
/// that stream's rows are kept.
fn to_http_rows(call: &Call, clients: &[StreamClient], rows: Vec<(usize, Value)>) -> Vec<Value> {
    let stream = call.name("queue");
    let mut complete = Vec::new();
    for (index, mut row) in rows {
        if !stream.is_empty() && row["stream"] != stream {
            continue;
        }
        let (connection, _) = &clients[index];
        row["queue"] = json!({"name": row["stream"], "vhost": connection.vhost});
        row["connection_details"] = json!({
            "name": connection.name,
            "node": connection.node,
            "user": connection.user,
            "peer_host": connection.peer.ip().to_canonical(),
            "peer_port": connection.peer.port(),
        });
        complete.push(row);
    }
    complete
}

/// Returns a stream's stored offsets and its producers' sequences. The query parameter `type` may
/// select only `offset` or only `writer`.
async fn get_offsets_and_sequences(api: Rc<Api>, call: Call) -> Handled {
    api.check_path(&call)?;
    api.check_all(
        user_of(&call)?,
        call.name("vhost"),
        &[PermissionCheck::Queue(Access::Read, call.name("queue"))],
    )
    .await?;

    let mut kinds = vec!["offset", "writer"];
    kinds.retain(|kind| {
        call.query("type")
            .is_none_or(|only| only == "all" || only == *kind)
    });
    let mut request = call.request("list_stream_tracking");
    for kind in &kinds {
        request = request.with(kind, true);
    }
    let rows = dispatch::perform(&api.broker, request.with("stream", call.name("queue"))).await?;

    let mut body = serde_json::Map::new();
    for kind in kinds {
        let mut values = serde_json::Map::new();
        for row in rows.iter().filter(|row| row["type"] == kind) {
            let name = row["name"].as_str().unwrap_or_default();
            values.insert(name.to_owned(), row["tracking_value"].clone());
        }
        body.insert(format!("{kind}s"), Value::Object(values));
    }
    Ok(Response::json(&Value::Object(body)))
}

/// Declares a super stream. The body has `partitions` or `binding-keys`, and may have the streams'
/// `arguments`.
async fn add_super_stream(api: Rc<Api>, call: Call) -> Handled {
    api.check_path(&call)?;
    let fields: Fields = call.fields()?;
    let name = call.name("name");
    let mut request = call
        .request("add_super_stream")
        .with("partitions", fields.integer("partitions")?);
    request.set("binding_keys", fields.get("binding-keys").cloned());
    for (key, value) in fields.object("arguments")? {
        // Arguments become fields of the request. Only known ones are accepted, so that none can
        // replace the virtual host or the name from the path.
        let known = crate::arguments::STREAM_ARGUMENTS
            .iter()
            .find(|(known, _)| known.trim_start_matches("x-") == key.trim_start_matches("x-"));
        let (key, _) =
            known.ok_or_else(|| Response::bad_request(format!("unknown argument '{key}'")))?;
        request.set(
            &crate::verbs::request_field_name(key),
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned),
        );
    }

    let keys = partition_binding_keys(&api.broker, &request)?;
    let streams: Vec<String> = keys.iter().map(|key| format!("{name}-{key}")).collect();
    let mut questions = vec![
        PermissionCheck::Exchange(Access::Configure, name),
        PermissionCheck::Exchange(Access::Read, name),
    ];
    for stream in &streams {
        questions.push(PermissionCheck::Queue(Access::Configure, stream.as_str()));
        questions.push(PermissionCheck::Queue(Access::Write, stream.as_str()));
    }
    api.check_all(user_of(&call)?, call.name("vhost"), &questions)
        .await?;

    dispatch::perform(&api.broker, request).await?;
    Ok(Response::put(true))
}
