//! The login backend that asks an HTTP service, which answers `allow` or `deny`. The protocol is
//! that of RabbitMQ's `rabbitmq_auth_backend_http`.

use std::time::Duration;

use futures_util::future::BoxFuture;
use warren_config::Secret;
use warren_config::auth::{HttpService, Method};
use warren_machines::auth::{
    BackendKind, Credentials, DenialReason, ExternalAuthorization, PermissionCheck,
    PermissionSource, Principal,
};
use warren_session::logins::{Backend, LoginTrace, PermissionRequest};
use warren_web::{Client, Limits, Request, Response, Retry};

use crate::HTTP_RESPONSE_BYTES_MAX;

/// The maximum size of the service's answer. It also bounds the user tags in that answer, which
/// each connection of the user keeps in memory.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// The longest user name, with room for the subject of a certificate.
const USER_NAME_BYTES_MAX: usize = 1 << 10;

/// The reason that is reported for a `deny` if the service gives none, or if the service's reason
/// contains the password.
const GENERIC_DENIAL_REASON: &str = "the service denies it";

/// The login backend that asks an HTTP service about each login and permission.
pub(crate) struct HttpBackend {
    options: HttpService,
    client: Client,
}

impl HttpBackend {
    pub(crate) fn new(options: &HttpService) -> anyhow::Result<Self> {
        let tls = warren_cluster::tls::Credentials::load_for_client(options.tls.clone())?;
        let limits = Limits {
            connect_timeout: Duration::from_millis(options.connect_timeout_ms),
            request_timeout: Duration::from_millis(options.timeout_ms),
            response_bytes_max: HTTP_RESPONSE_BYTES_MAX,
        };
        Ok(Self {
            options: options.clone(),
            client: Client::new(Some(tls), limits),
        })
    }

    /// Sends `fields` to the service at `url`, and returns the text that follows `allow` in its
    /// answer. A `deny` with a reason becomes [`DenialReason::RefusedWithPublicReason`].
    async fn ask_service(
        &self,
        url: &Secret,
        fields: &[(&str, &str)],
        trace: &LoginTrace,
    ) -> Result<String, DenialReason> {
        let url = url.reveal();
        let response = match self.options.method {
            Method::Get => self.client.get(url, fields).await,
            // The request only asks a question, whatever its method.
            Method::Post => {
                let head = Request::post(url);
                self.client.send_form(head, fields, Retry::Allowed).await
            }
        };
        let Response { status, body } =
            response.map_err(|error| DenialReason::NoUsableAnswer(error.to_string()))?;

        // An error page may repeat the request with its password, so no error quotes the body.
        let safe_url = warren_web::redact_url(&url.parse().unwrap_or_default());
        if !matches!(status, 200 | 201) {
            let reason = format!("{safe_url} answers with status {status}");
            return Err(match status {
                401 | 403 => DenialReason::Refused(reason),
                _ => DenialReason::NoUsableAnswer(reason),
            });
        }

        let text = match str::from_utf8(&body) {
            Ok(text) if text.len() <= RESPONSE_BYTES_MAX => text.trim(),
            _ => "",
        };
        let (verdict, details) = text.split_once(' ').unwrap_or((text, ""));
        let verdict = verdict.to_ascii_lowercase();
        let answer = match verdict.as_str() {
            "allow" => Ok(details.to_owned()),
            "deny" if details.is_empty() => {
                Err(DenialReason::Refused(GENERIC_DENIAL_REASON.into()))
            }
            "deny" => Err(DenialReason::RefusedWithPublicReason(details.to_owned())),
            _ => {
                return Err(DenialReason::NoUsableAnswer(format!(
                    "{safe_url} answers with {} bytes that are neither allow nor deny",
                    body.len()
                )));
            }
        };
        trace.record_step(|| format!("{safe_url} answers {verdict}"));
        answer
    }

    /// Asks the service whether the user may log in. The words after `allow` are the user's tags.
    async fn log_in(
        &self,
        credentials: &Credentials,
        trace: &LoginTrace,
    ) -> Result<Principal, DenialReason> {
        validate_user_name(&credentials.user)?;
        let password = validated_password(credentials)?;

        let mut fields = vec![("username", credentials.user.as_str())];
        if let Some(password) = password {
            fields.push(("password", password));
        }
        if let Some(vhost) = credentials.vhost.as_deref() {
            fields.push(("vhost", vhost));
        }
        let client_id = credentials.client_id.as_deref();
        if let Some(client_id) = client_id {
            fields.push(("client_id", client_id));
        }

        let tags = match self
            .ask_service(&self.options.user_url, &fields, trace)
            .await
        {
            Ok(tags) => tags,
            // A client is never told why its login failed, and the log must not get the password.
            Err(DenialReason::RefusedWithPublicReason(reason)) => {
                if password.is_some_and(|password| contains_password(&reason, password)) {
                    return Err(DenialReason::Refused(GENERIC_DENIAL_REASON.into()));
                }
                return Err(DenialReason::Refused(reason));
            }
            Err(denial) => return Err(denial),
        };

        Ok(Principal {
            name: credentials.user.as_str().into(),
            authn: BackendKind::Http,
            external_tags: tags.split_whitespace().map(str::to_lowercase).collect(),
            expires_ms: None,
            rights: PermissionSource::Remote(ExternalAuthorization {
                backend: BackendKind::Http,
                subject: client_id.unwrap_or_default().to_owned(),
                password: None,
                allows_resources: false,
                allows_topics: false,
            }),
        })
    }

    /// Asks the service whether a user who has logged in may use a virtual host, a queue, an
    /// exchange or a topic.
    async fn check_permission(
        &self,
        inquiry: &PermissionRequest,
        trace: &LoginTrace,
    ) -> Result<(), DenialReason> {
        let user = inquiry.user.as_str();
        let vhost = inquiry.vhost.as_str();
        let tags = inquiry.tags.join(" ");
        let mut fields = vec![("username", user), ("vhost", vhost), ("tags", &tags)];

        let ip;
        let permission;
        let mut client_id_field = "client_id";
        let url = match &inquiry.check {
            PermissionCheck::Vhost(peer) => {
                ip = peer.to_canonical().to_string();
                fields.push(("ip", &ip));
                &self.options.vhost_url
            }
            PermissionCheck::Queue(access, name) => {
                permission = access.to_string();
                fields.extend(resource_fields("queue", name, &permission));
                &self.options.resource_url
            }
            PermissionCheck::Exchange(access, name) => {
                permission = access.to_string();
                fields.extend(resource_fields("exchange", name, &permission));
                &self.options.resource_url
            }
            PermissionCheck::Topic(access, exchange, routing_key) => {
                permission = access.to_string();
                fields.extend(resource_fields("topic", exchange, &permission));
                fields.push(("routing_key", routing_key));
                fields.push(("variable_map.username", user));
                fields.push(("variable_map.vhost", vhost));
                client_id_field = "variable_map.client_id";
                &self.options.topic_url
            }
        };

        // `log_in` has stored the client id in `subject`.
        let client_id = inquiry.remote.subject.as_str();
        if !client_id.is_empty() {
            fields.push((client_id_field, client_id));
        }

        match self.ask_service(url, &fields, trace).await {
            Ok(details) if details.is_empty() => Ok(()),
            Ok(_) => Err(DenialReason::NoUsableAnswer(
                "the service answers with words after allow".into(),
            )),
            Err(DenialReason::RefusedWithPublicReason(reason))
                if !self.options.disclose_reasons =>
            {
                Err(DenialReason::Refused(reason))
            }
            Err(denial) => Err(denial),
        }
    }
}

/// Refuses a user name that is empty, too long, or has a control character.
fn validate_user_name(name: &str) -> Result<(), DenialReason> {
    let has_valid_length = (1..=USER_NAME_BYTES_MAX).contains(&name.len());
    if !has_valid_length || name.contains(char::is_control) {
        return Err(DenialReason::Refused(
            "the name is empty, too long, or has a control character".into(),
        ));
    }
    Ok(())
}

/// Returns the password as text, or `None` for a login without one. Refuses a password that is not
/// UTF-8, or is blank.
fn validated_password(credentials: &Credentials) -> Result<Option<&str>, DenialReason> {
    let Some(password) = &credentials.password else {
        return Ok(None);
    };
    let Ok(password) = str::from_utf8(&password.0) else {
        return Err(DenialReason::Refused("the password is not UTF-8".into()));
    };

    // Refuse a blank password. Many web frameworks drop empty parameters, and the service takes a
    // missing password to mean that the broker has verified a certificate.
    let is_blank = password.chars().all(|c| c <= ' ');
    if is_blank {
        return Err(DenialReason::Refused("the password is empty".into()));
    }
    Ok(Some(password))
}

/// The request fields that name a resource and the permission that is asked for.
fn resource_fields<'a>(
    kind: &'a str,
    name: &'a str,
    permission: &'a str,
) -> [(&'a str, &'a str); 3] {
    [
        ("resource", kind),
        ("name", name),
        ("permission", permission),
    ]
}

/// Whether `reason` contains the password, either plain or URL-encoded as it was sent.
fn contains_password(reason: &str, password: &str) -> bool {
    let encoded: String = form_urlencoded::byte_serialize(password.as_bytes()).collect();
    reason.contains(password.trim()) || reason.contains(&encoded)
}

impl Backend for HttpBackend {
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>> {
        Box::pin(self.log_in(credentials, trace))
    }

    /// Authorizes a user whom another backend has authenticated. As in RabbitMQ, the service is
    /// asked about the login too, but the tags in its answer are ignored.
    fn authorize<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>> {
        Box::pin(async move {
            let mut principal = self.log_in(credentials, trace).await?;
            principal.external_tags = Vec::new();
            Ok(principal)
        })
    }

    fn check_permission<'a>(
        &'a self,
        inquiry: &'a PermissionRequest,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<(), DenialReason>> {
        Box::pin(self.check_permission(inquiry, trace))
    }
}
