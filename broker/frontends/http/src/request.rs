//! A request as handlers see it: path, query and body, read as leniently as RabbitMQ reads them.

use std::net::IpAddr;

use bytes::Bytes;
use hyper::HeaderMap;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};
use warren_api::{Caller, Columns, Form};
use warren_machines::auth::HttpCaller;
use warren_model::name::percent_decode;

use super::body::ChunkSink;
use super::login::Login;
use super::response::Response;
use super::route::Options;

/// Limits for the values in a body, and for the arrays and objects among them. Parsed JSON can take
/// a hundred times as much memory as its text, so a limit on the body's size is not enough.
const VALUES_MAX: usize = 10_000;
const CONTAINERS_MAX: usize = 1_000;

/// The placeholders of a route's path, each with its value.
pub(super) type Names = Vec<(&'static str, String)>;

/// An HTTP request as handlers see it: path, query and body.
#[derive(Clone)]
pub(crate) struct Call {
    pub(super) peer: IpAddr,
    pub(super) headers: HeaderMap,
    /// The path parameters, keyed by their names in the route.
    pub(super) names: Names,
    pub(super) query: Vec<(String, String)>,
    pub(super) body: Bytes,
    /// The authenticated user; `None` only on routes that need no credentials.
    pub(super) login: Option<Login>,
    /// The sink for streaming a response that is too large to buffer.
    pub(super) outlet: ChunkSink,
    /// The options of the call's route.
    pub(super) options: Options,
}

/// What the body of a deletion or a purge may have, besides the names of the path.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case")]
struct DeletionBody {
    mode: String,
    if_empty: bool,
    if_unused: bool,
}

impl Call {
    /// A call of which only the headers are known yet.
    pub(super) fn new(peer: IpAddr, headers: HeaderMap) -> Self {
        Self {
            peer,
            headers,
            names: Names::new(),
            query: Vec::new(),
            body: Bytes::new(),
            login: None,
            outlet: ChunkSink::default(),
            options: Options::default(),
        }
    }

    /// The user who has logged in, if the route needs one.
    pub(super) fn user(&self) -> Option<&HttpCaller> {
        self.login.as_ref().map(|login| &login.user)
    }

    pub(crate) fn caller(&self) -> Caller {
        match &self.login {
            Some(login) => Caller::User(login.user.clone()),
            None => Caller::Anonymous(self.peer),
        }
    }

    /// Whether the route has the path parameter `key`.
    pub(crate) fn has_name(&self, key: &str) -> bool {
        self.names.iter().any(|(name, _)| *name == key)
    }

    /// The fields that the query's parameter `columns` selects.
    pub(crate) fn columns(&self) -> Columns {
        Columns::parse(self.query("columns").unwrap_or_default())
    }

    /// The path parameter `key`, or empty if the route has no such parameter.
    pub(crate) fn name(&self, key: &str) -> &str {
        self.optional_name(key).unwrap_or_default()
    }

    /// The path parameter `key`, if the route has it.
    pub(super) fn optional_name(&self, key: &str) -> Option<&str> {
        let (_, value) = self.names.iter().find(|(name, _)| *name == key)?;
        Some(value)
    }

    /// Replaces the value of the path parameter `key`.
    pub(super) fn rename(&mut self, key: &str, new_value: &str) {
        for (name, value) in &mut self.names {
            if *name == key {
                new_value.clone_into(value);
            }
        }
    }

    /// The path parameter `key` as the name of an exchange: `amq.default` becomes the empty name.
    pub(super) fn exchange(&self, key: &str) -> &str {
        match self.name(key) {
            "amq.default" => "",
            name => name,
        }
    }

    /// The first value of the parameter `key` in the query.
    pub(crate) fn query(&self, key: &str) -> Option<&str> {
        let found = self.query.iter().find(|(name, _)| name == key);
        found.map(|(_, value)| value.as_str())
    }

    /// Whether the query has the flag `key`, and it is true.
    pub(super) fn is_set(&self, key: &str) -> bool {
        self.query(key)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Fails unless the query has only these flags, each at most once, and true or false.
    pub(super) fn check_flags(&self, known: &[&str]) -> Result<(), Response> {
        for (name, value) in &self.query {
            if !known.contains(&name.as_str()) {
                let known = if known.is_empty() {
                    "none".to_owned()
                } else {
                    known.join(" and ")
                };
                let text = format!("unknown parameter '{name}'; this request takes {known}");
                return Err(Response::bad_request(text));
            }
            if !value.eq_ignore_ascii_case("true") && !value.eq_ignore_ascii_case("false") {
                let text = format!("{name} must be true or false, not '{value}'");
                return Err(Response::bad_request(text));
            }
            if self.query(name) != Some(value) {
                return Err(Response::bad_request(format!("{name} is given twice")));
            }
        }
        Ok(())
    }

    /// Fails if the body of a deletion or a purge asks for anything else. Some of RabbitMQ's tools
    /// repeat the path there.
    pub(super) fn check_body(&self, mode: &str) -> Result<(), Response> {
        let mut fields = self.fields()?;
        let form = Form::of::<DeletionBody>();
        let known = ["vhost", "name", "mode"];
        fields.retain(|key, _| !["vhost", "name"].contains(&key.as_str()));
        if let Some(other) = fields.keys().find(|key| form.field(key).is_none()) {
            let text = format!(
                "unknown field '{other}'; the fields are: {}",
                known.join(", ")
            );
            return Err(Response::bad_request(text));
        }
        let body: DeletionBody = form.read(fields)?;

        // A condition changes nothing if the query agrees with it.
        for (key, is_set) in [("if-empty", body.if_empty), ("if-unused", body.if_unused)] {
            if is_set && !self.is_set(key) {
                let text = format!("{key} belongs in the query, not in the body");
                return Err(Response::bad_request(text));
            }
        }
        if !body.mode.is_empty() && body.mode != mode {
            let text = format!("mode must be {mode} for this path, not '{}'", body.mode);
            return Err(Response::bad_request(text));
        }
        Ok(())
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The body's fields; none if it is empty or `null`.
    pub(crate) fn fields(&self) -> Result<Map<String, Value>, Response> {
        let not_json = || Response::bad_request("not_json");
        let text = std::str::from_utf8(&self.body).map_err(|_| not_json())?;
        if text.trim().is_empty() {
            return Ok(Map::new());
        }
        let shape = warren_api::json::shape(text);
        if shape.values > VALUES_MAX || shape.containers > CONTAINERS_MAX {
            let text = format!(
                "a body may have {VALUES_MAX} values, and {CONTAINERS_MAX} arrays and objects"
            );
            return Err(Response::bad_request(text));
        }
        match warren_api::json::read(text).map_err(|_| not_json())? {
            Value::Object(fields) => Ok(fields),
            Value::Null => Ok(Map::new()),
            _ => Err(not_json()),
        }
    }
}

/// The parameters of a query, in order. What cannot be decoded stays as it is, so that no condition
/// vanishes.
pub(super) fn parameters(query: &str) -> Vec<(String, String)> {
    let decode =
        |text: &str| percent_decode(&text.replace('+', " ")).unwrap_or_else(|| text.to_owned());
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs
        .map(|(name, value)| (decode(name), decode(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_strings_are_form_decoded() {
        let expected = [("name", "a b&"), ("x", ""), ("y", "1=2"), ("bad", "%4")];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(parameters("name=a+b%26&x&&y=1=2&bad=%4"), expected);
    }

    fn call(body: &str) -> Call {
        let mut call = Call::new(IpAddr::from([127, 0, 0, 1]), HeaderMap::new());
        call.body = Bytes::copy_from_slice(body.as_bytes());
        call
    }

    #[test]
    fn bodies_with_too_many_values_are_refused() {
        for (item, count, is_accepted) in [
            ("0", VALUES_MAX - 1, true),
            ("0", VALUES_MAX, false),
            ("[0]", CONTAINERS_MAX - 2, true),
            ("[0]", CONTAINERS_MAX - 1, false),
            (r#""[,{,""#, VALUES_MAX - 1, true),
        ] {
            let body = format!(r#"{{"a":[{}]}}"#, vec![item; count].join(","));
            assert_eq!(
                call(&body).fields().is_ok(),
                is_accepted,
                "{count} times {item}"
            );
        }
    }

    #[test]
    fn a_body_is_an_object_or_empty() {
        for body in ["", " ", "null", "{}"] {
            assert!(call(body).fields().expect("no fields").is_empty(), "{body}");
        }
        for body in ["[1]", "{\"a\":", "1", "\"a\""] {
            assert_eq!(
                call(body).fields().expect_err("no object").status,
                400,
                "{body}"
            );
        }
    }
}
