//! A service that answers `allow` or `deny` over HTTP, in the protocol of RabbitMQ's
//! `rabbitmq_auth_backend_http`.

use std::time::Duration;

use futures_util::future::BoxFuture;
use warren_config::Secret;
use warren_config::auth::{HttpService, Method};
use warren_machines::auth::{
    BackendKind, Credentials, Denial, Principal, Question, Remote, Rights,
};
use warren_session::logins::{Backend, Inquiry, Trace};

use crate::web::{self, Client};

/// Room for the tags that every connection of the user keeps.
const ANSWER_BYTES_MAX: usize = 4 << 10;

/// Room for the subject of a certificate.
const NAME_BYTES_MAX: usize = 1 << 10;

pub(crate) struct Service {
    options: HttpService,
    client: Client,
}

impl Service {
    pub(crate) fn new(options: &HttpService) -> anyhow::Result<Self> {
        let [timeout, connect_timeout] =
            [options.timeout_ms, options.connect_timeout_ms].map(Duration::from_millis);
        Ok(Self {
            options: options.clone(),
            client: Client::new(&options.tls, timeout, connect_timeout)?,
        })
    }

    /// Returns what follows `allow`. A reason after `deny` is [`Denial::Disclosed`].
    async fn request(
        &self,
        url: &Secret,
        fields: &[(&str, &str)],
        trace: &Trace,
    ) -> Result<String, Denial> {
        let url = url.reveal();
        let sent = match self.options.method {
            Method::Get => self.client.get(url, fields).await,
            Method::Post => self.client.post(url, None, fields).await,
        };
        let (status, body) = sent.map_err(Denial::Failed)?;
        let url = web::shown(&url.parse().unwrap_or_default());
        // An error page may repeat the request with its password, so it is not quoted.
        let unusable = |what: String| Err(Denial::Failed(format!("{url} answers with {what}")));
        if matches!(status, 401 | 403) {
            return Err(Denial::Refused(format!(
                "{url} answers with status {status}"
            )));
        } else if !matches!(status, 200 | 201) {
            return unusable(format!("status {status}"));
        }
        let text = str::from_utf8(&body)
            .ok()
            .filter(|text| text.len() <= ANSWER_BYTES_MAX)
            .unwrap_or_default()
            .trim();
        let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
        let word = word.to_ascii_lowercase();
        let answer = match word.as_str() {
            "allow" => Ok(rest.to_owned()),
            "deny" if rest.is_empty() => Err(Denial::Refused("the service denies it".into())),
            "deny" => Err(Denial::Disclosed(rest.to_owned())),
            _ => {
                return unusable(format!(
                    "{} bytes that are neither allow nor deny",
                    body.len()
                ));
            }
        };
        trace.note(|| format!("{url} answers {word}"));
        answer
    }

    async fn log_in(&self, credentials: &Credentials, trace: &Trace) -> Result<Principal, Denial> {
        if !(1..=NAME_BYTES_MAX).contains(&credentials.user.len())
            || credentials.user.contains(char::is_control)
        {
            return Err(Denial::Refused(
                "the name is empty, too long, or has a control character".into(),
            ));
        }
        let password = credentials
            .password
            .as_ref()
            .map(|password| str::from_utf8(&password.0))
            .transpose();
        let password = password.map_err(|_| Denial::Refused("the password is not UTF-8".into()))?;
        // Many web frameworks drop empty parameters, and a missing password stands for a verified
        // certificate.
        if password.is_some_and(|password| password.trim_matches(|c: char| c <= ' ').is_empty()) {
            return Err(Denial::Refused("the password is empty".into()));
        }
        let mut fields = vec![("username", credentials.user.as_str())];
        fields.extend(password.map(|password| ("password", password)));
        fields.extend(credentials.vhost.as_deref().map(|vhost| ("vhost", vhost)));
        fields.extend(credentials.client_id.as_deref().map(|id| ("client_id", id)));
        let tags = self
            .request(&self.options.user_url, &fields, trace)
            .await
            .map_err(|denial| match denial {
                Denial::Disclosed(reason)
                    if password.is_some_and(|password| quotes(&reason, password)) =>
                {
                    Denial::Refused("the service denies it".into())
                }
                Denial::Disclosed(reason) => Denial::Refused(reason),
                other => other,
            })?;
        Ok(Principal {
            name: credentials.user.as_str().into(),
            authn: BackendKind::Http,
            external_tags: tags.split_whitespace().map(str::to_lowercase).collect(),
            expires_ms: None,
            rights: Rights::Remote(Remote {
                backend: BackendKind::Http,
                subject: credentials
                    .client_id
                    .as_ref()
                    .map(String::from)
                    .unwrap_or_default(),
                password: None,
                allows_resources: false,
                allows_topics: false,
            }),
        })
    }

    async fn check(
        &self,
        Inquiry {
            user,
            tags,
            remote,
            vhost,
            question,
        }: &Inquiry,
        trace: &Trace,
    ) -> Result<(), Denial> {
        let HttpService {
            vhost_url,
            resource_url,
            topic_url,
            disclose_reasons,
            ..
        } = &self.options;
        let tags = tags.join(" ");
        let value = match question {
            Question::Vhost(peer) => peer.to_canonical().to_string(),
            Question::Queue(access, _)
            | Question::Exchange(access, _)
            | Question::Topic(access, ..) => access.to_string(),
        };
        let of = |kind, name| {
            vec![
                ("resource", kind),
                ("name", name),
                ("permission", value.as_str()),
            ]
        };
        let (url, mut fields) = match question.map(String::as_str) {
            Question::Vhost(_) => (vhost_url, vec![("ip", value.as_str())]),
            Question::Queue(_, name) => (resource_url, of("queue", name)),
            Question::Exchange(_, name) => (resource_url, of("exchange", name)),
            Question::Topic(_, exchange, key) => {
                let more = vec![
                    ("routing_key", key),
                    ("variable_map.username", user),
                    ("variable_map.vhost", vhost),
                ];
                (topic_url, [of("topic", exchange), more].concat())
            }
        };
        let client_id = if matches!(question, Question::Topic(..)) {
            "variable_map.client_id"
        } else {
            "client_id"
        };
        fields.extend((!remote.subject.is_empty()).then_some((client_id, remote.subject.as_str())));
        fields.splice(
            ..0,
            [
                ("username", user.as_str()),
                ("vhost", vhost),
                ("tags", &tags),
            ],
        );
        match self.request(url, &fields, trace).await {
            Ok(rest) if rest.is_empty() => Ok(()),
            Ok(_) => Err(Denial::Failed(
                "the service answers with words after allow".into(),
            )),
            Err(Denial::Disclosed(reason)) if !disclose_reasons => Err(Denial::Refused(reason)),
            Err(denial) => Err(denial),
        }
    }
}

/// Whether the reason has the password, as it is or as it was sent.
fn quotes(reason: &str, password: &str) -> bool {
    reason.contains(password.trim())
        || reason.contains(&String::from_iter(form_urlencoded::byte_serialize(
            password.as_bytes(),
        )))
}

impl Backend for Service {
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<Principal, Denial>> {
        Box::pin(self.log_in(credentials, trace))
    }

    /// As in RabbitMQ, the service sees the login too, but gives no tags.
    fn authorize<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<Principal, Denial>> {
        Box::pin(async move {
            Ok(Principal {
                external_tags: Vec::new(),
                ..self.log_in(credentials, trace).await?
            })
        })
    }

    fn ask<'a>(
        &'a self,
        inquiry: &'a Inquiry,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<(), Denial>> {
        Box::pin(self.check(inquiry, trace))
    }
}
