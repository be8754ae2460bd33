//! The management HTTP API, as RabbitMQ's tools use it.
//!
//! `http/cases.txt` has requests and the answers to them; the other cases need AMQP as well.
//! `WARREN_TEST_HTTP` names the APIs of all nodes (`host:port,host:port,host:port`). Each request
//! goes to the next one, so that what is declared by one node must show at all others at once.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use warren_tests::amqp::wire::Properties;
use warren_tests::cluster::await_some;

use crate::case::{Account, Case, ack, consume, ctl, differs, durable};

mod diagnosis;
mod figures;
mod interventions;
mod metrics;
mod mqtt;
mod on_call;
mod selections;
mod tenants;

const CASES: &str = include_str!("http/cases.txt");
const PATIENCE: Duration = Duration::from_secs(20);
/// The Basic authentication header for `guest:guest`.
const GUEST: &str = "authorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n";

#[derive(Debug)]
struct Response {
    status: u16,
    headers: String,
    body: String,
}

impl Response {
    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Whether the broker is RabbitMQ, for which the cases of `http/tenants.rs` do not hold.
fn lacks_tenant_rules() -> bool {
    differs("tenants")
}

fn addresses() -> Vec<String> {
    warren_tests::brokers::addresses("HTTP")
}

/// Connects to the next node's API, round-robin.
fn next() -> TcpStream {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let all = addresses();
    let stream = TcpStream::connect(&all[NEXT.fetch_add(1, Ordering::Relaxed) % all.len()])
        .expect("the API is served");
    stream
        .set_read_timeout(Some(PATIENCE))
        .expect("a time is given");
    stream
}

/// Reads one response, using its `Content-Length` header to find the end of the body.
fn read(stream: &TcpStream, method: &str) -> Response {
    let mut reader = BufReader::new(stream);
    let mut headers = String::new();
    while !headers.ends_with("\r\n\r\n") {
        assert!(
            reader.read_line(&mut headers).expect("an answer in time") > 0,
            "no answer: {headers}"
        );
    }
    let headers = headers.to_lowercase();
    let field = |name: &str| {
        headers
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .map(str::trim)
    };
    let len: usize = field("content-length:").map_or(0, |len| len.parse().expect("a number"));
    let mut body = vec![0; if method == "HEAD" { 0 } else { len }];
    reader.read_exact(&mut body).expect("the whole body");
    Response {
        status: headers
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok())
            .expect("a status"),
        body: String::from_utf8(body).expect("answers are text"),
        headers,
    }
}

fn send(method: &str, path: &str, headers: &str, body: &str) -> Response {
    let stream = next();
    let len = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: test\r\ncontent-length: {len}\r\n{headers}\r\n{body}"
    );
    (&stream)
        .write_all(head.as_bytes())
        .expect("the API takes a request");
    read(&stream, method)
}

fn ask(method: &str, path: &str, body: &str) -> Response {
    send(method, &format!("/api{path}"), GUEST, body)
}

#[track_caller]
fn get(path: &str) -> Value {
    let response = ask("GET", path, "");
    assert_eq!(response.status, 200, "{path}: {response:?}");
    response.json()
}

/// Polls `path` until the response satisfies `is_so`, because statistics from other nodes may lag.
#[track_caller]
fn until(path: &str, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    await_some(&format!("{path} is {what}"), PATIENCE, || {
        let found = get(path);
        if is_so(&found) {
            Ok(found)
        } else {
            Err(found.to_string())
        }
    })
}

/// Whether `found` matches `expected`. Objects may have extra fields; arrays must have the same
/// length.
fn has(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => {
            let has_field = |(key, value): (&String, &Value)| {
                found.get(key).is_some_and(|found| has(found, value))
            };
            expected.iter().all(has_field)
        }
        (Value::Array(found), Value::Array(expected)) => {
            found.len() == expected.len()
                && found
                    .iter()
                    .zip(expected)
                    .all(|(found, expected)| has(found, expected))
        }
        _ => found == expected,
    }
}

/// Sends the request in one line of `http/cases.txt` and checks the response.
fn check(line: &str) -> Result<(), String> {
    let (request, expected) = line.split_once(" => ").expect("a line has an answer");
    let mut parts = request.splitn(3, ' ');
    let method = parts.next().unwrap_or_default();
    let path = parts.next().unwrap_or_default();
    let response = ask(method, path, parts.next().unwrap_or_default());
    let (status, expected) = expected.split_once(' ').unwrap_or((expected, ""));
    if response.status.to_string() != status {
        return Err(format!("{line}\n    {} {}", response.status, response.body));
    }
    let is_as_expected = match (expected, expected.strip_prefix("location: ")) {
        ("", _) => true,
        (_, Some(location)) => response
            .headers
            .contains(&format!("location: {}\r\n", location.to_lowercase())),
        (expected, None) => {
            let expected: Value =
                serde_json::from_str(expected).expect("the expected answer is JSON");
            serde_json::from_str(&response.body).is_ok_and(|found| has(&found, &expected))
        }
    };
    is_as_expected.then_some(()).ok_or_else(|| {
        format!(
            "{line}\n    {}\n    {}",
            response.headers.trim_end(),
            response.body
        )
    })
}

#[test]
fn requests_get_the_responses_listed_in_the_table() {
    let is_rabbitmq = std::env::var("WARREN_TEST_PEER").is_ok_and(|peer| peer == "rabbitmq");
    let case = Case::new();
    let mut wrong = Vec::new();
    for (at, section) in CASES.split("\n## ").skip(1).enumerate() {
        let name = format!("{}.{at}", case.prefix());
        for line in section
            .lines()
            .skip(1)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let line = line.replace("$V", &name);
            match line.strip_prefix("! ") {
                // Lines that start with `!` are skipped for RabbitMQ, which responds differently.
                Some(_) if is_rabbitmq => {}
                Some(line) => wrong.extend(check(line).err()),
                // Retry health checks: concurrent cases declare queues, which briefly have no
                // leader.
                None if line.starts_with("GET /health/checks/") => {
                    await_some("the cluster is as healthy as expected", PATIENCE, || {
                        check(&line)
                    });
                }
                None => wrong.extend(check(&line).err()),
            }
        }
        for path in [format!("/vhosts/{name}"), format!("/users/{name}")] {
            ask("DELETE", &path, "");
        }
    }
    assert!(
        wrong.is_empty(),
        "{} answers are wrong:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

#[test]
fn requests_need_credentials_and_user_tags_decide_access() {
    let none = send("GET", "/api/overview", "", "");
    assert_eq!(none.status, 401);
    assert!(
        none.headers
            .contains("www-authenticate: basic realm=\"rabbitmq management\""),
        "{none:?}"
    );
    let wrong = send(
        "GET",
        "/api/overview",
        "authorization: Basic Z3Vlc3Q6eA==\r\n",
        "",
    );
    assert_eq!(
        (wrong.status, wrong.body.as_str()),
        (
            401,
            r#"{"error":"not_authorized","reason":"Not_Authorized"}"#
        )
    );
    assert!(!wrong.headers.contains("www-authenticate"), "{wrong:?}");

    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let header = format!(
        "authorization: Basic {}\r\n",
        base64(&format!("{vhost}:secret"))
    );
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.call(channel, &durable("q"));
    let status = |path: &str| send("GET", &format!("/api{path}"), &header, "").status;
    for (tags, allowed, refused) in [
        ("", vec![], vec!["/whoami", "/overview"]),
        (
            "management",
            vec!["/whoami", "/overview", "/queues"],
            vec!["/nodes", "/users", "/parameters"],
        ),
        (
            "monitoring",
            vec!["/nodes", "/connections"],
            vec!["/users", "/definitions"],
        ),
        (
            "policymaker",
            vec!["/parameters", "/overview"],
            vec!["/nodes", "/users"],
        ),
        (
            "administrator",
            vec!["/nodes", "/users", "/definitions"],
            vec![],
        ),
    ] {
        ctl(&format!("set_user_tags {vhost} {tags}"));
        for path in allowed {
            assert_eq!(status(path), 200, "{tags}: {path}");
        }
        for path in refused {
            assert_eq!(status(path), 401, "{tags}: {path}");
        }
    }
    ctl(&format!("set_user_tags {vhost} management"));
    assert_eq!(status(&format!("/queues/{vhost}/q")), 200);
    // A vhost that the user cannot access is reported as not found.
    assert_eq!(status("/queues/%2F"), 404);
    let seen = send("GET", "/api/vhosts?columns=name", &header, "");
    assert_eq!(seen.json(), json!([{"name": vhost}]));
    // A user without permissions is refused, as over AMQP.
    ctl(&format!("set_permissions -p {vhost} {vhost} '' '' ''"));
    let put = send("PUT", &format!("/api/queues/{vhost}/other"), &header, "{}");
    assert_eq!(
        (put.status, put.body.as_str()),
        (
            401,
            r#"{"error":"not_authorised","reason":"Access refused."}"#
        )
    );
}

fn base64(text: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::new();
    for piece in text.as_bytes().chunks(3) {
        let bits = piece
            .iter()
            .fold(0_u32, |bits, byte| bits << 8 | u32::from(*byte))
            << (8 * (3 - piece.len()));
        for digit in 0..4 {
            let index = (bits >> (18 - 6 * digit)) & 63;
            out.push(if digit <= piece.len() {
                DIGITS[index as usize].into()
            } else {
                '='
            });
        }
    }
    out
}

#[test]
fn connections_are_listed_with_their_channels_and_consumers() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);
    client.call(channel, &durable("q"));
    client.call(channel, &consume("q", "tag"));
    client.publish(channel, "", "q", &Properties::default(), b"body");
    client.confirmed(channel);
    let delivery = client.delivery(channel);

    let queue = until(&format!("/queues/{vhost}/q"), "delivered", |queue| {
        queue["messages_unacknowledged"] == 1
    });
    let consumer = &queue["consumer_details"][0];
    let expected = json!({
        "consumer_tag": "tag", "active": true, "activity_status": "up", "ack_required": true, "exclusive": false,
        "queue": {"name": "q", "vhost": vhost}, "channel_details": {"number": channel, "user": vhost},
    });
    assert!(has(consumer, &expected), "{queue}");
    assert!(
        consumer["consumer_timeout"].is_u64() && consumer["arguments"].is_object(),
        "{consumer}"
    );
    let all = get(&format!("/consumers/{vhost}"));
    assert!(has(&all, &json!([expected])), "{all}");

    let connections = get(&format!("/vhosts/{vhost}/connections"));
    let connection = &connections[0];
    let expected = json!({
        "vhost": vhost, "user": vhost, "state": "running", "protocol": "AMQP 0-9-1", "channels": 1, "type": "network",
    });
    assert!(has(connection, &expected), "{connections}");
    let name = connection["name"].as_str().expect("a name");
    assert_eq!(consumer["channel_details"]["connection_name"], name);
    // Some clients do not escape the `>` in a connection's name.
    let path = format!("/connections/{}", name.replace(' ', "%20"));
    assert_eq!(get(&path)["name"], name);
    let channels = get(&format!("{path}/channels"));
    let expected = json!([{"number": channel, "confirm": true, "consumer_count": 1, "connection_details": {"name": name}}]);
    assert!(has(&channels, &expected), "{channels}");
    client.send(channel, &ack(delivery.tag));

    assert_eq!(ask("DELETE", &path, "").status, 204);
    until(&format!("/vhosts/{vhost}/connections"), "closed", |all| {
        has(all, &json!([]))
    });
    assert_eq!(ask("DELETE", &path, "").status, 404);
}

#[test]
fn broken_requests_are_refused_and_harm_nobody() {
    let put = |body: &str| ask("PUT", "/queues/%2F/http.never", body);
    for body in [
        "{",
        "[1]",
        "{\"durable\":\"maybe\"}",
        "{\"arguments\":7}",
        "\"\\ud800\"",
    ] {
        let response = put(body);
        assert_eq!(
            (response.status, &response.json()["error"]),
            (400, &json!("bad_request")),
            "{body}"
        );
    }
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    assert_eq!(put(&deep).status, 400);
    assert_eq!(put(&" ".repeat(2 << 20)).status, 413);
    // An unauthenticated request is refused before its body is read.
    let stream = next();
    (&stream)
        .write_all(
            b"POST /api/definitions HTTP/1.1\r\nhost: test\r\ncontent-length: 19000000\r\n\r\n",
        )
        .expect("a request begins");
    assert_eq!(read(&stream, "POST").status, 401);
    // Idle connections do not starve other clients.
    let silent: Vec<TcpStream> = (0..500).map(|_| next()).collect();
    for stream in &silent[..250] {
        let mut stream = stream;
        stream
            .write_all(b"GET /api/whoami HTTP/1.1\r\nx: ")
            .expect("a request begins");
    }
    assert_eq!(get("/whoami")["name"], "guest");
    drop(silent);
    // Try a path with each printable ASCII character, and one with a non-ASCII character.
    for byte in (0x21..0x7f_u8).chain([0xc3]) {
        let path = format!("/api/queues/%2F/http.{}", char::from(byte));
        let status = send("GET", &path, GUEST, "").status;
        assert!(matches!(status, 404 | 400 | 405), "{path}: {status}");
    }
}
