//! The OpenAPI description, generated from the route table.

use std::rc::Rc;

use hyper::Method;
use serde_json::{Map, Value, json};

use super::Api;
use super::access::Access;
use super::request::Call;
use super::response::{Handled, Response};
use super::route::Route;
use super::routes;

pub(super) async fn get(api: Rc<Api>, _: Call) -> Handled {
    Ok(Response::json(&description(&api.path_prefix)))
}

fn description(prefix: &str) -> Value {
    let mut paths: Map<String, Value> = Map::new();
    for route in routes::all() {
        let operations = paths.entry(route.path).or_insert_with(|| json!({}));
        operations[route.method.as_str().to_lowercase()] = operation(route);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "RabbitMQ's HTTP API, served by Warren",
            "version": warren_model::RABBITMQ_VERSION,
            "license": {"name": "Apache-2.0"},
        },
        "servers": [{"url": format!("{prefix}/api")}],
        "components": {"securitySchemes": {
            "basic": {"type": "http", "scheme": "basic"},
            "bearer": {"type": "http", "scheme": "bearer"},
        }},
        "paths": paths,
    })
}

fn operation(route: &Route) -> Value {
    let names = route.placeholders();
    let parameters = names.map(
        |name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}),
    );
    let mut operation = json!({
        "summary": route.summary,
        "description": route.access.describe(),
        "parameters": parameters.collect::<Vec<_>>(),
        "responses": {"default": {"description": "An error is an object with the texts error and reason."}},
    });
    // Generated clients and API explorers cannot send a body unless it is declared.
    if route.method == Method::PUT
        || route.method == Method::POST
        || route.path.ends_with("/replicas/delete")
    {
        operation["requestBody"] =
            json!({"content": {"application/json": {"schema": {"type": "object"}}}});
    }
    if route.access != Access::Anybody {
        operation["security"] = json!([{"basic": []}, {"bearer": []}]);
    } else if route.path == "/warren/session" {
        operation["security"] = json!([{"bearer": []}]);
        operation["description"] = "For whoever has the token.".into();
    }
    operation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_described() {
        let description = description("/x");
        assert_eq!(description["servers"][0]["url"], "/x/api");
        let operation = &description["paths"]["/queues/{vhost}/{queue}"]["put"];
        assert_eq!(operation["parameters"][1]["name"], "queue");
        assert!(operation["requestBody"].is_object());
        assert!(description["paths"]["/queues"]["get"]["requestBody"].is_null());
        let paths = description["paths"].as_object().expect("an object");
        let count: usize = paths
            .values()
            .filter_map(Value::as_object)
            .map(Map::len)
            .sum();
        assert_eq!(count, routes::all().count());
    }
}
