//! Tries a login for an operator, and says what each backend has answered and what the user may do.

use std::net::{IpAddr, Ipv4Addr};

use futures_util::future::join_all;
use serde_json::{Value, json};
use warren_api::Request;
use warren_directory::clock;
use warren_machines::auth::{
    Credentials, DenialReason, Password, PermissionCheck, PermissionSource, Principal,
    may_connect_from,
};
use warren_machines::metadata::Access::{Configure, Read, Write};
use warren_machines::metadata::Catalog;
use warren_session::logins::LoginTrace;

use crate::{Broker, Failure, Rows};

/// Each virtual host costs a request to the backend's server.
const VHOSTS_MAX: usize = 50;

fn credentials(request: &Request) -> Result<Credentials, Failure> {
    let client_address = request
        .parse::<Option<IpAddr>>("from")?
        .unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
    let password =
        (!request.is_set("certificate")).then(|| Password(request.name("password").into()));
    Ok(Credentials {
        client_address,
        user: request.name("user").to_owned(),
        password,
        is_http_api_login: request.is_set("http"),
        vhost: None,
        client_id: None,
    })
}

/// One line of an explanation, with the steps that have led to it.
fn finding(
    subject: &str,
    yes: &str,
    outcome: Result<(), &DenialReason>,
    trace: &LoginTrace,
) -> Value {
    let result = match outcome {
        Ok(()) => yes,
        Err(DenialReason::NoUsableAnswer(_)) => "failed",
        Err(DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_)) => "refused",
    };
    json!({"subject": subject, "result": result, "reason": outcome.err().map(DenialReason::to_string), "steps": trace.take_steps()})
}

/// The permissions that are known without asking a server.
fn permissions(principal: &Principal, catalog: &Catalog) -> Vec<String> {
    let mut lines = Vec::new();
    match &principal.rights {
        PermissionSource::Scopes(scopes) => lines.extend(scopes.iter().map(ToString::to_string)),
        PermissionSource::Remote(remote) => {
            lines.push(format!(
                "{} is asked for each one; try --queue, --exchange and --routing-key",
                remote.backend.name()
            ));
        }
        PermissionSource::All | PermissionSource::Local => {
            for vhost in catalog.vhosts().map(|vhost| &vhost.name) {
                let Some(permission) = catalog.permission(&principal.name, vhost) else {
                    continue;
                };
                let [configure, write, read] =
                    [Configure, Write, Read].map(|access| permission.pattern_text(access));
                lines.push(format!(
                    "vhost '{vhost}': configure '{configure}', write '{write}', read '{read}'"
                ));
                for (exchange, keys) in catalog
                    .topic_permissions(&principal.name, vhost)
                    .iter()
                    .flat_map(|all| all.iter())
                {
                    let [write, read] = [Write, Read].map(|access| keys.pattern_text(access));
                    lines.push(format!(
                        "vhost '{vhost}', topics of '{exchange}': write '{write}', read '{read}'"
                    ));
                }
            }
        }
    }
    lines
}

pub(crate) async fn authenticate_user(broker: &Broker, request: &Request) -> Rows {
    let credentials = credentials(request)?;
    let wrong = |_| {
        Failure::invalid(format!(
            "Error: failed to authenticate user \"{}\"",
            credentials.user
        ))
    };
    broker
        .logins
        .log_in(&broker.view, &credentials)
        .await
        .map(|_| Vec::new())
        .map_err(wrong)
}

/// One row with `backends`, and with `user` and `checks` if the login is accepted. No answer
/// comes from the cache.
pub(crate) async fn explain_login(broker: &Broker, request: &Request) -> Rows {
    let (credentials, trace, mut backends) =
        (credentials(request)?, LoginTrace::recording(), Vec::new());
    for pair in broker.logins.chain_for(&credentials) {
        let outcome = broker
            .logins
            .try_backend_pair(&broker.view, *pair, &credentials, &trace)
            .await
            .map_err(|error| error.denial);
        backends.push(finding(
            &pair.to_string(),
            "accepted",
            outcome.as_ref().map(drop),
            &trace,
        ));
        let Ok(principal) = outcome else { continue };
        if !may_connect_from(
            &principal.name,
            credentials.client_address,
            &broker.info.loopback_users,
        ) {
            let denial = DenialReason::Refused(format!(
                "user '{}' can only connect via localhost",
                principal.name
            ));
            backends.push(finding("loopback_users", "", Err(&denial), &trace));
            break;
        }
        let catalog = broker.view.catalog();
        let user = json!({
            "name": principal.name.as_str(),
            "tags": Vec::from_iter(principal.tags(&catalog)),
            "expires_in_s": principal.expires_ms.map(|at_ms| at_ms.saturating_sub(clock::now_ms()) / 1_000),
            "permissions": permissions(&principal, &catalog),
        });
        let checks =
            check_permissions(broker, request, &principal, credentials.client_address).await?;
        return Ok(vec![
            json!({"backends": backends, "user": user, "checks": checks}).to_string(),
        ]);
    }
    Ok(vec![json!({"backends": backends}).to_string()])
}

/// Checks the objects that the request names, or else the virtual hosts.
async fn check_permissions(
    broker: &Broker,
    request: &Request,
    who: &Principal,
    peer: IpAddr,
) -> Result<Vec<Value>, Failure> {
    let exchange = request
        .optional("exchange")
        .map(|name| if name.is_empty() { "amq.default" } else { name });
    let mut questions = vec![PermissionCheck::Vhost(peer)];
    if let Some(queue) = request.optional("queue") {
        questions
            .extend([Configure, Write, Read].map(|access| PermissionCheck::Queue(access, queue)));
    }
    if let Some(exchange) = exchange {
        questions.extend(
            [Configure, Write, Read].map(|access| PermissionCheck::Exchange(access, exchange)),
        );
    }
    if let Some((exchange, key)) = exchange.zip(request.optional("routing_key")) {
        questions.extend([Write, Read].map(|access| PermissionCheck::Topic(access, exchange, key)));
    }
    let catalog = broker.view.catalog();
    let mut vhosts: Vec<&str> = catalog.vhosts().map(|vhost| vhost.name.as_str()).collect();
    vhosts.sort_unstable();
    if let Some(named) = request
        .optional("vhost")
        .or_else(|| (questions.len() > 1).then_some("/"))
    {
        vhosts.retain(|vhost| *vhost == named);
        if vhosts.is_empty() {
            return Err(Failure::invalid(format!(
                "Virtual host '{named}' does not exist"
            )));
        }
    }
    let mut checks = Vec::new();
    for vhost in vhosts.iter().take(VHOSTS_MAX) {
        for question in &questions {
            checks.push(check_permission(broker, who, vhost, *question));
        }
    }
    let mut checks = join_all(checks).await;
    if vhosts.len() > VHOSTS_MAX {
        let subject = format!("{} more vhosts", vhosts.len() - VHOSTS_MAX);
        checks
            .push(json!({"subject": subject, "result": "not checked", "reason": "name one with -p", "steps": []}));
    }
    Ok(checks)
}

async fn check_permission(
    broker: &Broker,
    who: &Principal,
    vhost: &str,
    question: PermissionCheck<&str>,
) -> Value {
    let subject = match question {
        PermissionCheck::Vhost(_) => format!("enter vhost '{vhost}'"),
        PermissionCheck::Queue(access, name) => format!("{access} queue '{name}'"),
        PermissionCheck::Exchange(access, name) => format!("{access} exchange '{name}'"),
        PermissionCheck::Topic(access, exchange, key) => {
            format!("{access} topic '{key}' in exchange '{exchange}'")
        }
    };
    let trace = LoginTrace::recording();
    let outcome = broker
        .logins
        .check_permission(&broker.view, who, vhost, question, &trace)
        .await;
    finding(&subject, "allowed", outcome.as_ref().copied(), &trace)
}
