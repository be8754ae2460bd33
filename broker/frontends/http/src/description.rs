//! The OpenAPI 3.1 description of the API, generated from the route table and the operations' types.
//!
//! The schemas of requests are written where they are used. Those of responses are named after
//! their types, under `components/schemas`, and describe what the types serialize to.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use warren_api::{Access, Form, ReplyShape};

use crate::Api;
use crate::body::StaticBody;
use crate::list::{ListQuery, PageCounts};
use crate::request::Call;
use crate::response::{ErrorBody, Response};
use crate::route::{Endpoint, Parameter, Route, RowsShown, Signature};

#[cfg(test)]
mod tests;

/// This description, as OpenAPI.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct GetDescription {}

/// An OpenAPI 3.1 document.
#[derive(JsonSchema)]
#[schemars(with = "Map<String, Value>")]
pub(crate) struct OpenApiDocument(Response);

impl From<OpenApiDocument> for Response {
    fn from(document: OpenApiDocument) -> Self {
        document.0
    }
}

impl Endpoint for GetDescription {
    const NAME: &'static str = "get_description";
    const ACCESS: Access = Access::Anybody;
    type Reply = OpenApiDocument;

    async fn handle(self, api: Rc<Api>, call: Call) -> Result<OpenApiDocument, Response> {
        let render = || StaticBody::new(describe(&api.routes, &api.path_prefix).to_string());
        let body = api.description.get_or_init(render);
        Ok(OpenApiDocument(body.response_for(&call.headers)))
    }
}

fn describe(routes: &[Arc<Route>], path_prefix: &str) -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let mut generator = settings.into_generator();

    let mut paths: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
    for route in routes {
        let method = route.method.as_str().to_lowercase();
        let operation = describe_route(route, &mut generator);
        paths
            .entry(route.path)
            .or_default()
            .insert(method, operation);
    }

    let error = json_response(
        "An error.",
        generator.subschema_for::<ErrorBody<'_>>().into(),
    );
    let mut schemas = generator.take_definitions(true);
    schemas.sort_keys();
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "RabbitMQ's HTTP API, served by Warren",
            "version": warren_model::RABBITMQ_VERSION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": format!("{path_prefix}/api")}],
        "paths": paths,
        "components": {
            "securitySchemes": {
                "basic": {"type": "http", "scheme": "basic"},
                "bearer": {"type": "http", "scheme": "bearer"},
            },
            "responses": {"Error": error},
            "schemas": schemas,
        },
    })
}

fn describe_route(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let signature = &route.signature;
    let form = (signature.form)();
    let shape = (signature.reply)(generator);

    let doc = DocComment::parse(&form.description);
    let mut operation = json!({
        "operationId": operation_id(route),
        "x-operation": signature.name,
        "tags": [tag(route)],
        "summary": doc.summary,
        "description": format!("{}\n\n{}", doc.details, access_text(route)).trim_start(),
        "security": security(route),
        "parameters": parameters(route, signature, &form, &shape),
        "responses": responses(route, signature, shape, generator),
    });
    if let Some(body) = request_body(route, &form) {
        operation["requestBody"] = body;
    } else if let Some(description) = signature.handler_body {
        let schema = json!({"type": "object", "description": description});
        operation["requestBody"] = json!({"required": true, "content": json_content(schema)});
    }
    operation
}

/// A doc comment, split after its first sentence.
#[derive(Debug, PartialEq, Eq)]
struct DocComment {
    /// The first sentence on one line, without its full stop.
    summary: String,
    details: String,
}

impl DocComment {
    fn parse(text: &str) -> Self {
        let ends_sentence = |(at, _): &(usize, &str)| text[at + 1..].starts_with([' ', '\n']);
        let end = text.match_indices('.').find(ends_sentence);
        let (first, rest) = text.split_at(end.map_or(text.len(), |(at, _)| at + 1));
        Self {
            summary: first.trim_end_matches('.').replace('\n', " "),
            details: rest.trim().to_owned(),
        }
    }
}

/// A name such as `get_queues_by_vhost`. It is made of the method and the path, because one
/// operation may have several routes.
fn operation_id(route: &Route) -> String {
    let method = route.method.as_str().to_lowercase();
    if route.path == "/" {
        return format!("{method}_root");
    }
    let path = route.path.replace('{', "by_").replace('}', "");
    method + &path.replace(['/', '-', '.'], "_")
}

/// The group in which API explorers show the route: the first segment of its path.
fn tag(route: &Route) -> &'static str {
    let mut segments = route.path.split('/');
    segments
        .find(|segment| !segment.is_empty())
        .unwrap_or("warren")
}

fn access_text(route: &Route) -> &'static str {
    if route.checks_own_token {
        "For whoever has the token."
    } else {
        route.access.describe()
    }
}

fn security(route: &Route) -> Value {
    if route.checks_own_token {
        json!([{"bearer": []}])
    } else if route.access == Access::Anybody {
        json!([])
    } else {
        json!([{"basic": []}, {"bearer": []}])
    }
}

fn parameters(route: &Route, signature: &Signature, form: &Form, shape: &ReplyShape) -> Vec<Value> {
    let mut parameters = Vec::new();
    for name in route.placeholders() {
        let schema = form.field(name).map(|field| &field.schema);
        parameters.push(path_parameter(name, schema));
    }

    let list_form = Form::of::<ListQuery>();
    let handler_form = signature.handler_query.map(|form| form());
    let mut query = route
        .options
        .query
        .parameters(form, |name| route.has_placeholder(name));
    if let Some(handler_form) = &handler_form {
        query.extend(handler_form.fields.iter().map(Parameter::of));
    }
    if matches!(shape, ReplyShape::Rows(_)) && route.options.rows == RowsShown::Paged {
        query.extend(list_form.fields.iter().map(Parameter::of));
    } else if route.options.selects_columns {
        query.extend(list_form.field("columns").map(Parameter::of));
    }

    for (at, parameter) in query.iter().enumerate() {
        // An operation may have a field with the name of one of a list's parameters.
        let is_repeated = query[..at].iter().any(|other| other.key == parameter.key);
        if !is_repeated {
            let field = parameter.field;
            parameters.push(parameter_object(
                parameter.key,
                "query",
                field.is_required,
                &field.schema,
            ));
        }
    }
    parameters
}

/// A parameter of the path. It is a string unless the operation's field has a `schema`.
fn path_parameter(name: &str, schema: Option<&Value>) -> Value {
    let text = json!({"type": "string"});
    let mut parameter = parameter_object(name, "path", true, schema.unwrap_or(&text));
    if let Some(schema) = parameter["schema"].as_object_mut() {
        schema.shift_remove("default");
    }
    parameter
}

fn parameter_object(name: &str, location: &str, is_required: bool, schema: &Value) -> Value {
    let mut parameter = json!({"name": name, "in": location, "required": is_required});
    let mut schema = schema.as_object().cloned().unwrap_or_default();
    if let Some(description) = schema.shift_remove("description") {
        parameter["description"] = description;
    }

    // A URL cannot have null, which the schema of an `Option` allows.
    if let Some(Value::Array(types)) = schema.get("type")
        && let [only, null] = types.as_slice()
        && null == "null"
    {
        schema.insert("type".to_owned(), only.clone());
    }
    if let Some(Value::Array(values)) = schema.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    if schema.get("default").is_some_and(Value::is_null) {
        schema.shift_remove("default");
    }

    // A list is one parameter with commas.
    if schema.get("type").is_some_and(|name| name == "array") {
        parameter["explode"] = false.into();
    }
    parameter["schema"] = schema.into();
    parameter
}

/// The description of the route's body; `None` if it takes no field from there.
fn request_body(route: &Route, form: &Form) -> Option<Value> {
    let parameters = route
        .options
        .body
        .parameters(form, |name| route.has_placeholder(name));
    if parameters.is_empty() {
        return None;
    }

    let mut properties = Map::new();
    let mut required = Vec::new();
    for Parameter { key, field } in parameters {
        properties.insert(key.to_owned(), field.schema.clone());
        if field.is_required {
            required.push(key);
        }
    }

    let mut schema = json!({"type": "object", "properties": properties, "required": required});
    if form.denies_unknown_fields {
        schema["additionalProperties"] = false.into();
    }
    Some(json!({"required": !required.is_empty(), "content": json_content(schema)}))
}

fn responses(
    route: &Route,
    signature: &Signature,
    shape: ReplyShape,
    generator: &mut SchemaGenerator,
) -> Map<String, Value> {
    let mut by_status = BTreeMap::new();
    let may_be_absent = matches!(shape, ReplyShape::Removal)
        || route.options.rows == RowsShown::First
        || route.placeholders().next().is_some();
    match shape {
        ReplyShape::Done => {
            by_status.insert(204, empty_response("Done."));
        }
        ReplyShape::Written => {
            by_status.insert(201, empty_response("The object was created."));
            by_status.insert(204, empty_response("The object has existed before."));
        }
        ReplyShape::Removal => {
            by_status.insert(204, empty_response("The object was removed."));
        }
        ReplyShape::Document(schema) => {
            by_status.insert(200, json_response("Success.", schema.into()));
        }
        ReplyShape::Rows(row) => {
            by_status.insert(200, rows_response(route.options.rows, row));
        }
    }
    if route.access != Access::Anybody {
        let text = "The credentials are invalid, or the user lacks a tag or a permission.";
        by_status.insert(401, error_response(text));
    }
    if may_be_absent {
        by_status.insert(404, error_response("The object does not exist."));
    }

    for status in &signature.omitted_statuses {
        by_status.remove(status);
    }
    for declared in &signature.declared_responses {
        let mut response = match declared.body {
            // Any route may also fail with such a status, and an error object.
            Some(schema_of) if declared.status >= 400 => {
                let bodies = [
                    schema_of(generator),
                    generator.subschema_for::<ErrorBody<'_>>(),
                ];
                json_response(declared.description, json!({"anyOf": bodies}))
            }
            Some(schema_of) => json_response(declared.description, schema_of(generator).into()),
            None => empty_response(declared.description),
        };
        if declared.has_location {
            let description = "The URL of the new object, relative to that of the request.";
            let header = json!({"description": description, "schema": {"type": "string"}});
            response["headers"] = json!({"Location": header});
        }
        by_status.insert(declared.status, response);
    }

    let mut responses = Map::new();
    for (status, response) in by_status {
        responses.insert(status.to_string(), response);
    }
    responses.insert("default".to_owned(), error_response("An error."));
    responses
}

fn rows_response(shown: RowsShown, row: Schema) -> Value {
    let rows = json!({"type": "array", "items": row});
    match shown {
        RowsShown::First => json_response("Success.", row.into()),
        RowsShown::All => json_response("The list.", rows),
        RowsShown::Paged => {
            let text = "The list; or one page of it, if the query has `page`.";
            json_response(text, json!({"oneOf": [rows, page_schema(&rows)]}))
        }
    }
}

/// The schema of a page whose `items` have the schema `rows`.
fn page_schema(rows: &Value) -> Value {
    let mut properties = Map::new();
    for field in Form::of::<PageCounts>().fields {
        properties.insert(field.name, field.schema);
    }
    properties.insert("items".to_owned(), rows.clone());
    let required: Vec<&String> = properties.keys().collect();
    json!({"type": "object", "properties": properties, "required": required})
}

fn empty_response(description: &str) -> Value {
    json!({"description": description})
}

fn json_response(description: &str, schema: Value) -> Value {
    let mut response = empty_response(description);
    response["content"] = json_content(schema);
    response
}

fn error_response(description: &str) -> Value {
    json!({"$ref": "#/components/responses/Error", "description": description})
}

fn json_content(schema: Value) -> Value {
    let mut content = json!({"application/json": {}});
    content["application/json"]["schema"] = schema;
    content
}
