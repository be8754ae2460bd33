//! A client of the source's HTTP API. It needs no plugin but RabbitMQ's management.

use std::cell::Cell;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;
use warren_api::{Cause, Failure, json};
use warren_bridge::load_credentials;
use warren_codec::uri::Uri;
use warren_machines::metadata::migration::SourceBroker;
use warren_model::name::percent_encode;
use warren_proto::tls::Settings;
use warren_web::{Client, Limits, Method, Request, Retry};

use crate::amqp::connect_as_admin;
use crate::probe::Probe;

/// How long the source has to answer. Exporting the definitions of 100,000 queues takes it seconds.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a busy RabbitMQ may take to accept a connection, or to close one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 256 << 20;
const CONCURRENT_CALLS_MAX: usize = 8;
const URL_FORM: &str =
    "the URL is that of RabbitMQ's HTTP API: http[s]://ADMINISTRATOR:PASSWORD@HOST:PORT";

/// Calls the source as the migration's administrator. Paths are relative to `/api/`.
pub(crate) struct Api {
    pub(crate) source: SourceBroker,
    pub(crate) password: String,
    tls: Settings,
    /// The position of the URL that has answered last.
    current_url: Cell<usize>,
}

#[derive(Serialize)]
struct NewUser<'a> {
    password: &'a str,
    tags: &'a str,
}

#[derive(Serialize)]
struct NewPermission<'a> {
    configure: &'a str,
    write: &'a str,
    read: &'a str,
}

/// What the source's `/api/overview` says about its nodes.
struct Overview {
    cluster_name: String,
    version: String,
    /// The name of the node that has answered.
    node: String,
    listeners: Vec<Listener>,
}

struct Listener {
    /// The name of the listener's node, as `NAME@HOST`.
    node: String,
    protocol: String,
    port: u16,
}

impl Api {
    pub(crate) fn new(source: SourceBroker, password: String, tls: &Settings) -> Self {
        Self {
            source,
            password,
            tls: tls.clone(),
            current_url: Cell::new(0),
        }
    }

    /// Logs in as the administrator in `url`. `password` is for a URL without one.
    pub(crate) async fn log_in(url: &str, password: &str, tls: &Settings) -> Result<Self, Failure> {
        let uri = parse_url(url).map_err(Failure::invalid)?;
        if !uri.has_user || uri.host.is_empty() {
            return Err(Failure::invalid(URL_FORM));
        }
        let password = if uri.has_password {
            uri.password.clone()
        } else {
            password.to_owned()
        };
        let source = SourceBroker {
            api: vec![url_without_user("http", &uri, &uri.vhost)],
            user: uri.user,
            ..SourceBroker::default()
        };
        let mut api = Self::new(source, password, tls);

        // The tags are a list, and in older versions a text.
        let tags = api.get("whoami").await?["tags"].to_string();
        if !tags.contains("administrator") {
            return Err(Failure::invalid(format!(
                "user '{}' is no administrator of {}",
                api.source.user,
                shown_url(&api.source)
            )));
        }
        api.source.cluster_id = api.cluster_id().await?;
        Ok(api)
    }

    /// Finds the source's nodes and their limits. If any URIs for AMQP are `given`, those are its
    /// nodes. It tries them by opening `vhost`.
    pub(crate) async fn discover(&mut self, given: &[String], vhost: &str) -> Result<(), Failure> {
        let overview = Overview::read(&self.get("overview").await?);
        let first = parse_url(&self.source.api[0]).map_err(Failure::invalid)?;
        self.source.version.clone_from(&overview.version);

        // Passwords that came over TLS never go on without it.
        let http_protocol = if first.is_tls { "https" } else { "http" };
        let amqp_protocol = if first.is_tls { "amqp/ssl" } else { "amqp" };

        let mut amqp_uris = Vec::new();
        for listener in &overview.listeners {
            let is_first_node = listener.node == overview.node;
            let mut uri = first.clone();
            uri.port = listener.port;
            if !is_first_node {
                listener.host().clone_into(&mut uri.host);
            }

            if listener.protocol == http_protocol && !is_first_node {
                self.add_http_node(&uri).await;
            } else if listener.protocol == amqp_protocol && given.is_empty() {
                amqp_uris.push(uri);
            }
        }
        for text in given {
            let uri = Uri::parse(text, "");
            amqp_uris.push(uri.map_err(|fault| Failure::invalid(format!("--amqp: {fault}")))?);
        }

        let mut last_failure = format!("it has no listener for {amqp_protocol}");
        for uri in amqp_uris {
            if let Err(reason) = self.add_amqp_node(&uri, vhost, &overview).await {
                if !given.is_empty() {
                    return Err(Failure::invalid(format!("--amqp: {reason}")));
                }
                last_failure = reason;
            }
        }
        if self.source.amqp.is_empty() {
            return Err(Failure::invalid(format!(
                "the source is not reached by AMQP ({last_failure}); --amqp names other addresses"
            )));
        }
        Ok(())
    }

    /// Adds an address of the HTTP API, if a node of the source answers there.
    async fn add_http_node(&mut self, uri: &Uri) {
        let candidate = SourceBroker {
            api: vec![url_without_user("http", uri, &uri.vhost)],
            ..self.source.clone()
        };
        let candidate = Self::new(candidate, self.password.clone(), &self.tls);
        if candidate.check_identity().await.is_ok() {
            self.source.api.extend(candidate.source.api);
        }
    }

    /// Adds an address for AMQP and notes its limits, or says why no node of the source is there.
    async fn add_amqp_node(
        &mut self,
        uri: &Uri,
        vhost: &str,
        overview: &Overview,
    ) -> Result<(), String> {
        let candidate = SourceBroker {
            amqp: vec![url_without_user("amqp", uri, "")],
            ..self.source.clone()
        };
        let connection = connect_as_admin(&candidate, &self.password, vhost, &self.tls).await;
        let probe = Probe(connection.map_err(|error| error.to_string())?);

        let cluster_name = probe.cluster_name();
        if !overview.is_name_of_cluster(cluster_name) {
            let address = uri.address();
            return Err(format!("{address} belongs to the cluster '{cluster_name}'"));
        }

        (self.source.channel_max, self.source.frame_max) = probe.channel_and_frame_max();
        self.source.amqp.extend(candidate.amqp);
        // A source that is slow to close the connection is no failure.
        let _ = timeout(CONNECT_TIMEOUT, probe.close()).await;
        Ok(())
    }

    /// Opens the virtual host by AMQP.
    pub(crate) async fn open(&self, vhost: &str) -> Result<Probe, Failure> {
        match connect_as_admin(&self.source, &self.password, vhost, &self.tls).await {
            Ok(connection) => Ok(Probe(connection)),
            Err(error) => Err(Failure::new(Cause::Unavailable, error.to_string())),
        }
    }

    async fn cluster_id(&self) -> Result<String, Failure> {
        let parameter = self.find("global-parameters/internal_cluster_id").await?;
        Ok(text(&parameter.unwrap_or_default(), "value").to_owned())
    }

    /// Fails if the source's address leads to another cluster now, such as this one.
    pub(crate) async fn check_identity(&self) -> Result<(), Failure> {
        if self.cluster_id().await? != self.source.cluster_id {
            let url = shown_url(&self.source);
            let text = format!("{url} is another cluster than the migration began with");
            return Err(Failure::invalid(text));
        }
        Ok(())
    }

    /// Creates a user who may only read in `vhost`.
    pub(crate) async fn create_reader(
        &self,
        vhost: &str,
        user: &str,
        password: &str,
    ) -> Result<(), Failure> {
        let new_user = NewUser { password, tags: "" };
        self.put(&path("users", &[user]), &new_user).await?;

        let permission = NewPermission {
            configure: "",
            write: "",
            read: ".*",
        };
        self.put(&path("permissions", &[vhost, user]), &permission)
            .await
    }

    /// Reads something that must exist.
    pub(crate) async fn get(&self, path: &str) -> Result<Value, Failure> {
        self.find(path).await?.ok_or_else(|| {
            Failure::invalid(format!("{} has no /api/{path}", shown_url(&self.source)))
        })
    }

    /// Reads something that may not exist.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, Failure> {
        self.call(Method::GET, path, "").await
    }

    pub(crate) async fn put(&self, path: &str, body: &impl Serialize) -> Result<(), Failure> {
        self.call(Method::PUT, path, &json::write(body)).await?;
        Ok(())
    }

    /// Deletes something, if it exists.
    pub(crate) async fn delete(&self, path: &str) -> Result<(), Failure> {
        self.call(Method::DELETE, path, "").await?;
        Ok(())
    }

    /// Tries each of the source's nodes. Returns `None` for the status 404.
    async fn call(&self, method: Method, path: &str, body: &str) -> Result<Option<Value>, Failure> {
        let urls = &self.source.api;
        let shown_url = shown_url(&self.source);
        let first = self.current_url.get();

        let mut last_failure = String::new();
        for attempt in 0..urls.len() {
            let position = (first + attempt) % urls.len();
            self.current_url.set(position);
            let answer = Box::pin(self.exchange(&urls[position], &method, path, body)).await;
            last_failure = match answer {
                Ok((404, _)) => return Ok(None),
                Ok((200..300, answer)) if method != Method::GET || !answer.is_null() => {
                    return Ok(Some(answer));
                }
                Ok((401, answer)) => {
                    let user = &self.source.user;
                    let reason = text(&answer, "reason");
                    return Err(Failure::invalid(format!(
                        "{shown_url} refuses user '{user}' or the password: {reason:.200}"
                    )));
                }
                Ok((code, Value::Null)) => format!("status {code}, without JSON"),
                Ok((code, answer)) => format!("status {code}: {:.200}", text(&answer, "reason")),
                Err(reason) => reason,
            };
        }

        let text = format!("{method} {shown_url}/api/{path}: {last_failure}");
        Err(Failure::new(Cause::Unavailable, text))
    }

    /// Sends one request to the node at `url`. Returns the status and the JSON of its response, or
    /// the reason why there is none.
    async fn exchange(
        &self,
        url: &str,
        method: &Method,
        path: &str,
        body: &str,
    ) -> Result<(u16, Value), String> {
        let uri = parse_url(url)?;
        // Each URL has its own TLS settings in its query, so each request has its own client.
        let tls = load_credentials(&uri, &self.tls)
            .await
            .map_err(|error| error.text)?;
        let limits = Limits {
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: TIMEOUT,
            response_bytes_max: ANSWER_BYTES_MAX,
        };
        let client = Client::new(tls, limits);

        let scheme = if uri.is_tls { "https" } else { "http" };
        let login = BASE64_STANDARD.encode(format!("{}:{}", self.source.user, self.password));
        let head = Request::builder()
            .method(method)
            .uri(format!(
                "{scheme}://{}{}/api/{path}",
                uri.address(),
                uri.vhost
            ))
            .header("authorization", format!("Basic {login}"))
            .header("content-type", "application/json")
            .header("x-reason", "the vhost has moved to another broker");

        match client.send(head, body.to_owned(), Retry::Never).await {
            Ok(response) => {
                let answer = serde_json::from_slice(&response.body).unwrap_or_default();
                Ok((response.status, answer))
            }
            Err(warren_web::Error::Transport { cause, .. }) => Err(cause),
            Err(warren_web::Error::Timeout { .. }) => Err("it does not answer".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl Overview {
    fn read(overview: &Value) -> Self {
        let listeners = items(&overview["listeners"]).iter().map(|entry| Listener {
            node: text(entry, "node").to_owned(),
            protocol: text(entry, "protocol").to_owned(),
            port: number(entry, "port").try_into().unwrap_or_default(),
        });
        Self {
            cluster_name: text(overview, "cluster_name").to_owned(),
            version: text(overview, "rabbitmq_version").to_owned(),
            node: text(overview, "node").to_owned(),
            listeners: listeners.collect(),
        }
    }

    /// Whether a node of this cluster may call its cluster so. Unless the cluster was given a name,
    /// each node uses its own.
    fn is_name_of_cluster(&self, name: &str) -> bool {
        name == self.cluster_name
            || (self.is_name_of_node(name) && self.is_name_of_node(&self.cluster_name))
    }

    /// Whether it is the name of one of the nodes, perhaps with the domain of its host.
    fn is_name_of_node(&self, name: &str) -> bool {
        self.listeners.iter().any(|listener| {
            let domain = name.strip_prefix(&listener.node);
            domain.is_some_and(|domain| domain.is_empty() || domain.starts_with('.'))
        })
    }
}

impl Listener {
    fn host(&self) -> &str {
        self.node.rsplit('@').next().unwrap_or_default()
    }
}

/// The text in a field; empty if there is none.
pub(crate) fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

/// The number in a field; 0 if there is none.
pub(crate) fn number(object: &Value, field: &str) -> u64 {
    object[field].as_u64().unwrap_or_default()
}

/// The items of a list; none if the value is no list.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// A path of the API that begins with `start`, and has a segment for each of the `names`.
pub(crate) fn path(start: &str, names: &[&str]) -> String {
    let mut path = start.to_owned();
    for name in names {
        path += &format!("/{}", percent_encode(name));
    }
    path
}

/// Makes a few of the calls at a time, and stops at the first failure. The results are in the order
/// of the calls.
pub(crate) async fn try_all<T>(
    calls: impl Iterator<Item = impl Future<Output = Result<T, Failure>>>,
) -> Result<Vec<T>, Failure> {
    stream::iter(calls)
        .buffered(CONCURRENT_CALLS_MAX)
        .try_collect()
        .await
}

pub(crate) fn is_version_3(source: &SourceBroker) -> bool {
    source.version.starts_with("3.")
}

/// The source's URL without its query, which may have the password of a key.
pub(crate) fn shown_url(source: &SourceBroker) -> &str {
    source
        .api
        .first()
        .and_then(|url| url.split('?').next())
        .unwrap_or_default()
}

/// The parts of an HTTP URL. They are those of an AMQP URI, with the API's path prefix in place of
/// the virtual host.
fn parse_url(url: &str) -> Result<Uri, String> {
    let (tls_suffix, rest) = url
        .strip_prefix("http")
        .and_then(|url| url.split_once("://"))
        .ok_or(URL_FORM)?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if prefix.contains('@') || query.contains('@') {
        return Err("a / in a password is written %2F, and a ? %3F".to_owned());
    }

    let as_amqp = format!("amqp{tls_suffix}://{authority}?{query}");
    let mut uri = Uri::parse(&as_amqp, "").map_err(|_| URL_FORM)?;
    let has_port = authority.ends_with(&format!(":{}", uri.port));
    if !has_port {
        uri.port = if uri.is_tls { 443 } else { 80 };
    }
    let prefix = prefix.trim_end_matches(['/', '#']).trim_end_matches("/api");
    prefix.clone_into(&mut uri.vhost);
    Ok(uri)
}

/// The text of `uri` with this scheme and this path, and without its user. With TLS, the scheme
/// gets an `s`.
fn url_without_user(scheme: &str, uri: &Uri, path: &str) -> String {
    let parameters: Vec<String> = uri
        .query
        .iter()
        .map(|(key, value)| format!("{key}={}", percent_encode(value)))
        .collect();
    let query = parameters.join("&");
    let tls_suffix = if uri.is_tls { "s" } else { "" };
    format!("{scheme}{tls_suffix}://{}{path}?{query}", uri.address())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Overview;

    fn cluster_named(name: &str) -> Overview {
        let listeners = json!([{"node": "rabbit@a"}, {"node": "rabbit@b"}]);
        Overview::read(&json!({"cluster_name": name, "listeners": listeners}))
    }

    #[test]
    fn the_nodes_of_a_cluster_without_a_name_each_report_their_own() {
        assert!(cluster_named("rabbit@a.example.com").is_name_of_cluster("rabbit@b.example.com"));
        assert!(!cluster_named("rabbit@a").is_name_of_cluster("rabbit@b2"));
        assert!(cluster_named("blue").is_name_of_cluster("blue"));
        assert!(!cluster_named("blue").is_name_of_cluster("rabbit@b"));
    }
}
