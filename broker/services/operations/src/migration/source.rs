//! A client of the source's HTTP API. It needs no plugin but RabbitMQ's management.

use std::cell::Cell;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tokio::time::timeout;
use warren_api::Cause;
use warren_bridge::migration::{self, Probe, load_credentials};
use warren_codec::uri::Uri;
use warren_machines::metadata::migration::SourceBroker;
use warren_model::name::percent_encode;
use warren_proto::tls::Settings;
use warren_web::{Client, Limits, Method, Request, Retry};

use super::refused;
use crate::Failure;

/// How long the source has to answer. Exporting the definitions of 100,000 queues takes it seconds.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a busy RabbitMQ may take to accept a connection, or to close one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 256 << 20;
const CONCURRENT_CALLS_MAX: usize = 8;
const URL_FORM: &str =
    "the URL is that of RabbitMQ's HTTP API: http[s]://ADMINISTRATOR:PASSWORD@HOST:PORT";

pub(super) struct Api {
    pub(super) source: SourceBroker,
    pub(super) password: String,
    pub(super) tls: Settings,
    /// The position of the URL that has answered last.
    current: Cell<usize>,
}

/// The text in a field; empty if there is none.
pub(crate) fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// A path of the API: `start`, and then these names.
pub(super) fn path(start: &str, names: &[&str]) -> String {
    names.iter().fold(start.to_owned(), |path, name| {
        format!("{path}/{}", percent_encode(name))
    })
}

/// Makes a few of the calls at a time.
pub(super) async fn all<T>(
    calls: impl Iterator<Item = impl Future<Output = Result<T, Failure>>>,
) -> Result<Vec<T>, Failure> {
    stream::iter(calls)
        .buffered(CONCURRENT_CALLS_MAX)
        .try_collect()
        .await
}

/// The parts of an HTTP URL. They are those of an AMQP URI, with the API's path prefix in place of
/// the vhost.
fn parse(url: &str) -> Result<Uri, String> {
    let (scheme, rest) = url
        .strip_prefix("http")
        .and_then(|url| url.split_once("://"))
        .ok_or(URL_FORM)?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if prefix.contains('@') || query.contains('@') {
        return Err("a / in a password is written %2F, and a ? %3F".to_owned());
    }
    let mut uri =
        Uri::parse(&format!("amqp{scheme}://{authority}?{query}"), "").map_err(|_| URL_FORM)?;
    if !authority.ends_with(&format!(":{}", uri.port)) {
        uri.port = if uri.is_tls { 443 } else { 80 };
    }
    uri.vhost = prefix
        .trim_end_matches(['/', '#'])
        .trim_end_matches("/api")
        .to_owned();
    Ok(uri)
}

/// The text of `uri` with this scheme, and without its user.
fn written(scheme: &str, uri: &Uri, path: &str) -> String {
    let query: Vec<String> = uri
        .query
        .iter()
        .map(|(key, value)| format!("{key}={}", percent_encode(value)))
        .collect();
    format!(
        "{scheme}{}://{}{path}?{}",
        if uri.is_tls { "s" } else { "" },
        uri.address(),
        query.join("&")
    )
}

/// Whether a node of the cluster with this overview may call its cluster so. Unless the cluster was
/// given a name, each node uses its own, with the host's domain.
fn is_name_of(name: &str, overview: &Value) -> bool {
    let is_node = |name: &str| {
        let mut nodes = items(&overview["listeners"])
            .iter()
            .map(|listener| text(listener, "node"));
        nodes.any(|node| {
            name.strip_prefix(node)
                .is_some_and(|domain| domain.is_empty() || domain.starts_with('.'))
        })
    };
    name == text(overview, "cluster_name")
        || (is_node(name) && is_node(text(overview, "cluster_name")))
}

/// The source's URL without its query, which may have the password of a key.
pub(super) fn shown(source: &SourceBroker) -> &str {
    source
        .api
        .first()
        .and_then(|url| url.split('?').next())
        .unwrap_or_default()
}

impl Api {
    pub(super) fn new(source: SourceBroker, password: String, tls: &Settings) -> Self {
        Self {
            source,
            password,
            tls: tls.clone(),
            current: Cell::new(0),
        }
    }

    /// Logs in as the administrator in `url`. `password` is for a URL without one.
    pub(super) async fn log_in(url: &str, password: &str, tls: &Settings) -> Result<Self, Failure> {
        let uri = parse(url).map_err(refused)?;
        if !uri.has_user || uri.host.is_empty() {
            return Err(refused(URL_FORM));
        }
        let password = if uri.has_password {
            &uri.password
        } else {
            password
        }
        .to_owned();
        let source = SourceBroker {
            api: vec![written("http", &uri, &uri.vhost)],
            user: uri.user,
            ..SourceBroker::default()
        };
        let mut api = Self::new(source, password, tls);
        // The tags are a list, and in older versions a text.
        if !api.get("whoami").await?["tags"]
            .to_string()
            .contains("administrator")
        {
            return Err(refused(format!(
                "user '{}' is no administrator of {}",
                api.source.user,
                shown(&api.source)
            )));
        }
        api.source.cluster_id = api.cluster_id().await?;
        Ok(api)
    }

    /// Finds the source's nodes and their limits. With `given` addresses for AMQP, those are its
    /// nodes.
    pub(super) async fn discover(&mut self, given: &[String], vhost: &str) -> Result<(), Failure> {
        let (overview, first) = (
            self.get("overview").await?,
            parse(&self.source.api[0]).map_err(refused)?,
        );
        text(&overview, "rabbitmq_version").clone_into(&mut self.source.version);
        // Passwords that came over TLS never go on without it.
        let (http, amqp) = if first.is_tls {
            ("https", "amqp/ssl")
        } else {
            ("http", "amqp")
        };
        let mut found = Vec::new();
        for listener in items(&overview["listeners"]) {
            let is_first = listener["node"] == overview["node"];
            let host = if is_first {
                &first.host
            } else {
                text(listener, "node")
                    .rsplit('@')
                    .next()
                    .unwrap_or_default()
            };
            let port = listener["port"]
                .as_u64()
                .and_then(|port| port.try_into().ok())
                .unwrap_or_default();
            let uri = Uri {
                host: host.to_owned(),
                port,
                ..first.clone()
            };
            if listener["protocol"] == http && !is_first {
                let source = SourceBroker {
                    api: vec![written("http", &uri, &uri.vhost)],
                    ..self.source.clone()
                };
                let other = Self::new(source, self.password.clone(), &self.tls);
                if other.check_identity().await.is_ok() {
                    self.source.api.extend(other.source.api);
                }
            } else if listener["protocol"] == amqp && given.is_empty() {
                found.push(uri);
            }
        }
        for uri in given {
            found.push(Uri::parse(uri, "").map_err(|fault| refused(format!("--amqp: {fault}")))?);
        }
        let mut failure = format!("it has no listener for {amqp}");
        for uri in found {
            let source = SourceBroker {
                amqp: vec![written("amqp", &uri, "")],
                ..self.source.clone()
            };
            failure = match migration::connect_as_admin(&source, &self.password, vhost, &self.tls)
                .await
                .map(Probe)
            {
                Ok(probe) if is_name_of(probe.cluster_name(), &overview) => {
                    (self.source.channel_max, self.source.frame_max) =
                        probe.channel_and_frame_max();
                    self.source.amqp.extend(source.amqp);
                    drop(timeout(CONNECT_TIMEOUT, probe.close()).await);
                    continue;
                }
                Ok(probe) => format!(
                    "{} belongs to the cluster '{}'",
                    uri.address(),
                    probe.cluster_name()
                ),
                Err(error) => error.to_string(),
            };
            if !given.is_empty() {
                return Err(refused(format!("--amqp: {failure}")));
            }
        }
        if self.source.amqp.is_empty() {
            Err(refused(format!(
                "the source is not reached by AMQP ({failure}); --amqp names other addresses"
            )))
        } else {
            Ok(())
        }
    }

    /// Opens the vhost by AMQP.
    pub(super) async fn open(&self, vhost: &str) -> Result<Probe, Failure> {
        let opened =
            migration::connect_as_admin(&self.source, &self.password, vhost, &self.tls).await;
        opened
            .map(Probe)
            .map_err(|error| Failure::new(Cause::Unavailable, error.to_string()))
    }

    async fn cluster_id(&self) -> Result<String, Failure> {
        let id = self
            .call(Method::GET, "global-parameters/internal_cluster_id", None)
            .await?;
        Ok(text(&id.unwrap_or_default(), "value").to_owned())
    }

    /// Fails if the source's address leads to another cluster now, such as this one.
    pub(super) async fn check_identity(&self) -> Result<(), Failure> {
        if self.cluster_id().await? == self.source.cluster_id {
            Ok(())
        } else {
            Err(refused(format!(
                "{} is another cluster than the migration began with",
                shown(&self.source)
            )))
        }
    }

    pub(super) async fn get(&self, path: &str) -> Result<Value, Failure> {
        let missing = || refused(format!("{} has no /api/{path}", shown(&self.source)));
        self.call(Method::GET, path, None)
            .await?
            .ok_or_else(missing)
    }

    /// Tries each of the source's nodes. `None` is the status 404.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Option<Value>, Failure> {
        let (urls, shown, first) = (&self.source.api, shown(&self.source), self.current.get());
        let mut failure = String::new();
        for at in (first..first + urls.len()).map(|at| at % urls.len()) {
            self.current.set(at);
            let answer = Box::pin(self.exchange(&urls[at], &method, path, &body)).await;
            failure = match answer {
                Ok((404, _)) => return Ok(None),
                Ok((200..300, answer)) if method != Method::GET || !answer.is_null() => {
                    return Ok(Some(answer));
                }
                Ok((401, answer)) => {
                    let (user, reason) = (&self.source.user, text(&answer, "reason"));
                    return Err(refused(format!(
                        "{shown} refuses user '{user}' or the password: {reason:.200}"
                    )));
                }
                Ok((code, Value::Null)) => format!("status {code}, without JSON"),
                Ok((code, answer)) => format!("status {code}: {:.200}", text(&answer, "reason")),
                Err(reason) => reason,
            };
        }
        Err(Failure::new(
            Cause::Unavailable,
            format!("{method} {shown}/api/{path}: {failure}"),
        ))
    }

    /// Sends one request to the node at `url`. Returns the status and the JSON of its response, or
    /// the reason why there is none.
    async fn exchange(
        &self,
        url: &str,
        method: &Method,
        path: &str,
        body: &Option<Value>,
    ) -> Result<(u16, Value), String> {
        let uri = parse(url)?;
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
        let body = body.as_ref().map(Value::to_string).unwrap_or_default();

        match client.send(head, body, Retry::Never).await {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::is_name_of;

    #[test]
    fn the_nodes_of_a_cluster_without_a_name_each_report_their_own() {
        let overview = |name| json!({"cluster_name": name, "listeners": [{"node": "rabbit@a"}, {"node": "rabbit@b"}]});
        assert!(is_name_of(
            "rabbit@b.example.com",
            &overview("rabbit@a.example.com")
        ));
        assert!(!is_name_of("rabbit@b2", &overview("rabbit@a")));
        assert!(
            is_name_of("blue", &overview("blue")) && !is_name_of("rabbit@b", &overview("blue"))
        );
    }
}
