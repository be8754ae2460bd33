//! Bridges (shovels and federation links): what they share, and the exchange type
//! `x-federation-upstream`.
//!
//! Virtual hosts stand in for other brokers. A bridge reaches one through a local URI, which has no
//! host, or through a remote URI that names the cluster's own addresses. The operations suite links
//! separate clusters.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value as Json, json};
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::amqp::{Client, Delivery, Login, PATIENCE};
use warren_tests::brokers::addresses;
use warren_tests::cluster::await_some;

use crate::case::*;

mod federation;
mod shovels;

/// `guest:guest`, encoded for Basic authentication.
const GUEST: &str = "Z3Vlc3Q6Z3Vlc3Q=";
const UPSTREAM_TYPE: &str = "x-federation-upstream";

/// Sends a request to the HTTP API, and returns the response's status and body.
fn request(credentials: &str, method: &str, path: &str, body: &Json) -> (u16, Json) {
    let mut stream = TcpStream::connect(&addresses("HTTP")[0]).expect("the API is served");
    stream
        .set_read_timeout(Some(PATIENCE))
        .expect("a time is given");
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let headers = format!(
        "authorization: Basic {credentials}\r\ncontent-length: {}",
        body.len()
    );
    let all = format!(
        "{method} /api{path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n{headers}\r\n\r\n{body}"
    );
    stream
        .write_all(all.as_bytes())
        .expect("the API takes a request");
    let mut response = String::new();
    stream
        .read_to_string(&mut response)
        .expect("an answer in time");
    let (head, body) = response.split_once("\r\n\r\n").expect("a whole response");
    let status = head[9..12].parse().expect("a status");
    (status, serde_json::from_str(body).unwrap_or_default())
}

/// Sends a request that must succeed, as `guest`.
#[track_caller]
fn api(method: &str, path: &str, body: &Json) -> Json {
    let (status, answer) = request(GUEST, method, path, body);
    assert!(status < 300, "{method} {path} {body}: {status} {answer}");
    answer
}

/// Polls a listing until `find` returns something for its rows.
#[track_caller]
fn await_rows<T>(path: &str, what: &str, find: impl Fn(&[Json]) -> Option<T>) -> T {
    await_some(&format!("{path}: {what}"), PATIENCE, || {
        let rows = api("GET", path, &Json::Null);
        find(rows.as_array().expect("a list")).ok_or_else(|| rows.to_string())
    })
}

/// Whether an object has all fields of `expected`.
fn has(found: &Json, expected: &Json) -> bool {
    let fields = expected.as_object().expect("an object");
    fields.iter().all(|(key, value)| found[key] == *value)
}

/// An object with the fields of both; those of `more` win.
fn merged(mut object: Json, more: Json) -> Json {
    if let (Json::Object(object), Json::Object(more)) = (&mut object, more) {
        object.extend(more);
    }
    object
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

fn texts(deliveries: &[Delivery]) -> Vec<String> {
    deliveries.iter().map(Delivery::text).collect()
}

fn with_headers(headers: Table) -> Properties {
    Properties {
        headers: Some(headers),
        ..Properties::persistent()
    }
}

fn headers(delivery: &Delivery) -> Table {
    delivery.content.properties().headers.unwrap_or_default()
}

/// The tables in a header that is an array of tables.
#[track_caller]
fn entries(delivery: &Delivery, header: &str) -> Vec<Table> {
    let all = headers(delivery);
    let Some(Value::Array(entries)) = all.get(header) else {
        panic!("no array {header} in {all:?}")
    };
    let table = |entry: &Value| match entry {
        Value::Table(table) => table.clone(),
        other => panic!("{other:?} in {header}"),
    };
    entries.iter().map(table).collect()
}

#[track_caller]
fn assert_texts(table: &Table, expected: &[(&str, &str)]) {
    for (key, text) in expected {
        assert_eq!(
            table.get(key),
            Some(&Value::from(*text)),
            "{key} in {table:?}"
        );
    }
}

/// A virtual host with a client in it. It is deleted with its bridges when the case ends.
struct Vhost {
    name: String,
    client: Client,
    /// A channel in confirm mode.
    channel: u16,
}

impl Vhost {
    fn new() -> Self {
        let name = Case::new().prefix().to_owned();
        api("PUT", &format!("/vhosts/{name}"), &json!({}));
        permit(&name, "guest", [".*"; 3]);
        let login = Login {
            vhost: name.clone(),
            ..Login::default()
        };
        let mut client = login.connect();
        let channel = client.channel();
        client.confirm(channel);
        Self {
            name,
            client,
            channel,
        }
    }

    fn local(&self) -> String {
        format!("amqp:///{}", self.name)
    }

    fn remote(&self) -> String {
        self.remote_as("guest:guest@")
    }

    /// The remote URI as status and headers show it.
    fn shown(&self) -> String {
        self.remote_as("")
    }

    fn remote_as(&self, credentials: &str) -> String {
        let address = addresses("AMQP").pop().expect("a node");
        format!("amqp://{credentials}{address}/{}", self.name)
    }

    fn cluster_name(&self) -> String {
        match self.client.start.server_properties.get("cluster_name") {
            Some(Value::Text(name)) => String::from_utf8_lossy(name).into_owned(),
            other => panic!("the cluster's name is {other:?}"),
        }
    }

    fn parameter(&self, component: &str, name: &str) -> String {
        format!("/parameters/{component}/{}/{name}", self.name)
    }

    #[track_caller]
    fn set(&self, component: &str, name: &str, value: &Json) {
        api(
            "PUT",
            &self.parameter(component, name),
            &json!({"value": value}),
        );
    }

    /// The lines with which the API refuses a parameter.
    #[track_caller]
    fn refusal(&self, credentials: &str, component: &str, value: &Json) -> String {
        let path = self.parameter(component, "p");
        let (status, answer) = request(credentials, "PUT", &path, &json!({"value": value}));
        assert_eq!(
            (status, &answer["error"]),
            (400, &json!("bad_request")),
            "{value}"
        );
        let reason = answer["reason"].as_str().expect("a reason");
        let lines = reason.strip_prefix("Validation failed\n\n");
        lines.unwrap_or_else(|| panic!("{reason}")).to_owned()
    }

    #[track_caller]
    fn call<C: Call>(&mut self, method: &C) -> C::Reply {
        self.client.call(self.channel, method)
    }

    /// Declares a durable queue and binds it.
    #[track_caller]
    fn bound(&mut self, queue: &str, exchange: &str, key: &str) {
        self.call(&durable(queue));
        self.call(&bind(queue, exchange, key));
    }

    /// Publishes a message and waits for its confirm.
    #[track_caller]
    fn publish(&mut self, exchange: &str, key: &str, properties: &Properties, body: &str) {
        self.client
            .publish(self.channel, exchange, key, properties, body.as_bytes());
        self.client.confirmed(self.channel);
    }

    /// Declares a durable queue, and publishes [`numbers`] to it.
    #[track_caller]
    fn filled(&mut self, queue: &str, count: usize) {
        self.call(&durable(queue));
        self.fill(queue, count);
    }

    #[track_caller]
    fn fill(&mut self, queue: &str, count: usize) {
        let bodies = numbers(count);
        let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
        fill(&mut self.client, queue, &bodies);
    }

    /// Waits until a queue exists and has exactly `count` ready messages.
    #[track_caller]
    fn await_ready(&mut self, queue: &str, count: usize) {
        await_some(
            &format!("{count} messages in {queue}"),
            PATIENCE,
            || match self.client.try_call(self.channel, &passive(queue)) {
                Ok(answer) if answer.messages as usize == count => Ok(()),
                Ok(answer) => Err(format!("{answer:?}; {}", self.statuses())),
                Err(closed) => {
                    self.channel = self.client.channel();
                    self.client.confirm(self.channel);
                    Err(format!("{closed:?}; {}", self.statuses()))
                }
            },
        );
    }

    fn statuses(&self) -> String {
        let list = |kind: &str| api("GET", &format!("/{kind}/{}", self.name), &Json::Null);
        format!("{} {}", list("shovels"), list("federation-links"))
    }

    /// Waits until a queue has exactly `count` messages, and takes them.
    #[track_caller]
    fn take(&mut self, queue: &str, count: usize) -> Vec<Delivery> {
        self.await_ready(queue, count);
        let mut next = || {
            self.client
                .get(self.channel, queue, true)
                .expect("it was counted")
                .0
        };
        (0..count).map(|_| next()).collect()
    }

    /// Waits until a listing of this virtual host has a row with the given fields, and returns that
    /// row.
    #[track_caller]
    fn await_row(&self, listing: &str, fields: &Json) -> Json {
        await_rows(
            &format!("/{listing}/{}", self.name),
            &fields.to_string(),
            |rows| rows.iter().find(|row| has(row, fields)).cloned(),
        )
    }

    /// Waits until a listing of this virtual host has no row with the given fields.
    #[track_caller]
    fn await_no_row(&self, listing: &str, fields: &Json) {
        await_rows(
            &format!("/{listing}/{}", self.name),
            &format!("no {fields}"),
            |rows| (!rows.iter().any(|row| has(row, fields))).then_some(()),
        );
    }
}

impl Drop for Vhost {
    fn drop(&mut self) {
        let path = format!("/vhosts/{}", self.name);
        // In another thread, because a second panic would abort the process.
        let deleted = std::thread::spawn(move || api("DELETE", &path, &Json::Null)).join();
        assert!(
            deleted.is_ok() || std::thread::panicking(),
            "{} stays",
            self.name
        );
    }
}

/// Creates or changes a user whose password is `secret`.
fn add_user(name: &str, tags: &str) {
    let user = json!({"password": "secret", "tags": tags});
    api("PUT", &format!("/users/{name}"), &user);
}

fn permit(vhost: &str, user: &str, [configure, write, read]: [&str; 3]) {
    let permissions = json!({"configure": configure, "write": write, "read": read});
    api("PUT", &format!("/permissions/{vhost}/{user}"), &permissions);
}

#[test]
fn an_upstream_exchange_is_a_fanout_that_stops_far_travelled_and_returning_messages() {
    let mut vhost = Vhost::new();
    let declare = |arguments| ExchangeDeclare {
        arguments,
        ..exchange("up", UPSTREAM_TYPE)
    };
    for (arguments, fault) in [
        (Table::default(), "missing"),
        (Table::from([("x-max-hops", "2")]), "must be of type long"),
    ] {
        let channel = vhost.client.channel();
        let closed = vhost.client.refused(channel, &declare(arguments));
        closed.channel_error::<ExchangeDeclare>(
            406,
            &format!("PRECONDITION_FAILED - Argument x-max-hops {fault}"),
        );
    }
    vhost.call(&declare(Table::from([
        ("x-max-hops", Value::I8(3)),
        ("x-downstream-name", "down".into()),
        ("x-downstream-vhost", "v".into()),
    ])));
    vhost.bound("q", "up", "any");
    let hop = |cluster: &str, vhost: &str| {
        Value::from(Table::from([("cluster-name", cluster), ("vhost", vhost)]))
    };
    vhost.publish("up", "key", &Properties::persistent(), "new");
    for (body, received_from) in [
        (
            "two hops",
            Value::Array(vec![hop("down", "other"), hop("other", "v")]),
        ),
        ("three hops", Value::Array(vec![hop("a", "v"); 3])),
        (
            "returning",
            Value::Array(vec![hop("a", "v"), hop("down", "v")]),
        ),
        ("no tables", Value::Array(vec![Value::Void])),
        ("no array", hop("down", "v")),
    ] {
        let properties = with_headers(Table::from([("x-received-from", received_from)]));
        vhost.publish("up", "key", &properties, body);
    }
    assert_eq!(
        texts(&vhost.take("q", 4)),
        ["new", "two hops", "no tables", "no array"]
    );
    let exported = api("GET", &format!("/definitions/{}", vhost.name), &Json::Null);
    assert_eq!(
        (&exported["exchanges"], &exported["bindings"]),
        (&json!([]), &json!([]))
    );
}

/// A shovel's keys, which replace those of a valid one, and a line of the refusal.
const SHOVEL_FAULTS: &str = r#"
{"foo":1} => Unrecognised terms [{<<"foo">>,1}] in p
{"reconnect-delay":"1"} => reconnect-delay should be a number, actually was <<"1">>
{"dest-add-forward-headers":1} => dest-add-forward-headers should be boolean, actually was 1
{"dest-queue":null} => dest-queue should be binary
{"ack-mode":"x"} => ack-mode should be one of [<<"no-ack">>,<<"on-publish">>,<<"on-confirm">>], actually was <<"x">>
{"src-exchange":"e"} => Cannot specify 'src-exchange' and 'src-queue'
{"dest-exchange":"e"} => Cannot specify 'dest-exchange' and 'dest-queue'
{"ack-mode":"no-ack","src-delete-after":1} => Cannot specify 'no-ack' and numerical 'delete-after'
{"src-delete-after":"x"} => src-delete-after should be a number greater than or equal to 0, "never" or "queue-length", actually was <<"x">>
{"src-delete-after":-1} => src-delete-after should be a number greater than or equal to 0
{"dest-queue-args":{"x-message-ttl":"x"}} => invalid arg 'x-message-ttl' in dest-queue-args: "expected integer, got longstr"
{"dest-publish-properties":{"headers":{}}} => headers
{"dest-protocol":"amqp10"} => amqp10
{"dest-uri":"http://u:hunter2@host"} => not a valid URI
{"dest-uri":"amqp://u:hunter2@host:port"} => not a valid URI
{"dest-uri":["amqp://host","amqp://u:hunter2@host/a/b"]} => not a valid URI
"#;

#[test]
fn invalid_parameters_and_policies_are_refused_in_rabbitmqs_words_and_without_passwords() {
    let vhost = Vhost::new();
    let refused = |component: &str, value: Json, line: &str| {
        let lines = vhost.refusal(GUEST, component, &value);
        assert!(
            lines.contains(line) && !lines.contains("hunter2"),
            "{value}: {lines}"
        );
    };
    let uris = json!({"src-uri": vhost.local(), "dest-uri": vhost.local()});
    let valid = merged(uris.clone(), json!({"src-queue": "a", "dest-queue": "b"}));
    for (keys, line) in SHOVEL_FAULTS
        .lines()
        .filter_map(|row| row.split_once(" => "))
    {
        let keys = serde_json::from_str(keys).expect("JSON");
        refused("shovel", merged(valid.clone(), keys), line);
    }
    refused("shovel", uris, "Must specify 'src-exchange' or 'src-queue'");
    refused(
        "shovel",
        json!({"src-queue": "a"}),
        r#"Key "src-uri" not found in p"#,
    );
    refused(
        "federation-upstream",
        json!([]),
        r#"Key "uri" not found in p"#,
    );
    let upstream = json!({"uri": "amqp://host", "max-hops": "1"});
    refused(
        "federation-upstream",
        upstream,
        "max-hops should be a number",
    );
    refused(
        "federation-upstream-set",
        json!([{}]),
        r#"Key "upstream" not found in p"#,
    );
    assert_eq!(
        api("GET", &format!("/shovels/{}", vhost.name), &Json::Null),
        json!([])
    );

    let policy = json!({"pattern": "", "definition": {"federation-upstream": "u", "federation-upstream-set": "all"}});
    let (status, answer) = request(
        GUEST,
        "PUT",
        &format!("/policies/{}/p", vhost.name),
        &policy,
    );
    let line = "cannot specify federation-upstream, federation-upstream-set or federation-upstream-pattern together";
    assert!(
        status == 400 && answer.to_string().contains(line),
        "{answer}"
    );
}

#[test]
fn whoever_sets_a_local_end_needs_the_permissions_that_it_uses() {
    const SETTER: &str = "bridge-setter";
    // `bridge-setter:secret`
    const CREDENTIALS: &str = "YnJpZGdlLXNldHRlcjpzZWNyZXQ=";
    let mut own = Vhost::new();
    let mut foreign = Vhost::new();
    add_user(SETTER, "policymaker");
    permit(&own.name, SETTER, ["^mine", "^mine|^amq.default$", "^mine"]);
    own.filled("mine", 1);
    own.filled("theirs", 1);
    foreign.filled("mine", 1);
    let valid = json!({"src-uri": own.local(), "src-queue": "mine", "dest-uri": own.local(), "dest-queue": "mine too"});
    let no_access = format!(
        r#"user "{SETTER}" may not connect to vhost "{}""#,
        foreign.name
    );
    let to_exchange = json!({
        "src-uri": own.local(), "src-queue": "mine", "dest-uri": own.local(), "dest-exchange": "amq.topic",
    });
    let but = |keys| merged(valid.clone(), keys);
    for (value, part) in [
        (but(json!({"src-uri": foreign.local()})), no_access.as_str()),
        (
            but(json!({"dest-uri": [own.local(), foreign.local()]})),
            &no_access,
        ),
        (but(json!({"src-queue": "theirs"})), "theirs"),
        (to_exchange, "amq.topic"),
        (
            but(json!({"dest-uri": "amqps://host?cacertfile=/etc/passwd"})),
            "administrator",
        ),
    ] {
        let lines = own.refusal(CREDENTIALS, "shovel", &value);
        assert!(lines.contains(part), "{value}: {lines}");
    }
    let lines = own.refusal(
        CREDENTIALS,
        "federation-upstream",
        &json!({"uri": foreign.local()}),
    );
    assert!(lines.contains(&no_access), "{lines}");

    // A user's name in a URI is no way around its password, or around the rule for loopback users.
    let put = |name: &str, value: Json| {
        request(
            CREDENTIALS,
            "PUT",
            &own.parameter("shovel", name),
            &json!({"value": value}),
        )
        .0
    };
    let address = addresses("AMQP").pop().expect("a node");
    let port = address.rsplit(':').next().expect("a port");
    let denied = [
        ("guest:guest@".to_owned(), "may log in as 'guest'"),
        ("guest@".to_owned(), "may log in as 'guest'"),
        (format!("0.0.0.0:{port}"), "may log in as 'guest'"),
        (format!("guest%00guest:@{address}"), "may log in as 'guest'"),
        (format!("{SETTER}:wrong@"), "Login was refused"),
        // A closed port and an open one look the same.
        ("127.0.0.1:1".to_owned(), "no AMQP 0-9-1 broker answers"),
        (addresses("HTTP").remove(0), "no AMQP 0-9-1 broker answers"),
    ];
    for (name, (authority, _)) in denied.iter().enumerate() {
        let source =
            json!({"src-uri": format!("amqp://{authority}/{}", own.name), "src-queue": "theirs"});
        assert_eq!(put(&name.to_string(), but(source)), 201);
    }
    for (name, (_, reason)) in denied.iter().enumerate() {
        let row = own.await_row(
            "shovels",
            &json!({"name": name.to_string(), "state": "terminated"}),
        );
        assert!(row["reason"].to_string().contains(reason), "{row}");
    }
    let valid = but(json!({"dest-uri": own.remote_as(&format!("{SETTER}:secret@"))}));
    assert_eq!(put("valid", valid), 201);
    own.take("mine too", 1);
    own.await_ready("theirs", 1);

    // A set's overrides do not get the permissions of whoever set the upstream.
    own.set(
        "federation-upstream",
        "admins",
        &json!({"uri": foreign.local()}),
    );
    let set = json!({"value": [{"upstream": "admins", "queue": "mine"}]});
    let path = own.parameter("federation-upstream-set", "set");
    assert_eq!(request(CREDENTIALS, "PUT", &path, &set).0, 201);
    let policy = json!({"pattern": "^mine too$", "definition": {"federation-upstream-set": "set"}});
    api("PUT", &format!("/policies/{}/federate", own.name), &policy);
    let link = own.await_row("federation-links", &json!({"status": "error"}));
    assert!(
        link["error"]
            .to_string()
            .contains("another user's local upstream"),
        "{link}"
    );
    api("DELETE", &format!("/users/{SETTER}"), &Json::Null);
}
