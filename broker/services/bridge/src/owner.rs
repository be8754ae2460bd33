//! What a tenant, a user who is no administrator, may put into a shovel or an upstream, and for how
//! long its bridge runs.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::Instant;
use warren_codec::amqp091::ReplyCode;
use warren_codec::uri::Uri;
use warren_machines::auth::{BackendKind, Caller, Denial, Owner, Principal, Question};
use warren_machines::metadata::{Parameter, View};
use warren_session::logins::{Logins, Trace};
use warren_session::session::host::Shared;

use crate::definition::{Bridge, UPSTREAM, ends};
use crate::port::Error;

/// The address under which local ends log in and are counted.
pub(crate) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The keys of a URI's query that name files of the node.
const FILE_OPTIONS: [&str; 3] = ["cacertfile", "certfile", "keyfile"];

/// The time for all questions about one parameter: a little more than a backend has for one by
/// default.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The node's cache spares the backend most of these questions.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Whether the end at a local URI acts as the bridge's owner, without a login.
pub(crate) fn acts_as(owner: &Principal, uri: &Uri) -> bool {
    !uri.has_user || (!uri.has_password && owner.name.as_str() == uri.user)
}

/// Why the tenant may not set the parameter, a line for each reason.
pub async fn refusals(
    logins: &Logins,
    view: &View,
    parameter: &Parameter,
    tenant: &Caller,
) -> Vec<String> {
    // The questions are asked as the bridge will ask them, without the tenant's password.
    let owner = Owner::of(&tenant.principal).principal();
    let check = Check {
        logins,
        view,
        owner,
        enter: Question::Vhost(tenant.peer),
    };
    let all = async {
        let mut refusals = Vec::new();
        if parameter.component == UPSTREAM {
            refusals.extend(
                check
                    .ask(&check.owner, &parameter.vhost, &check.enter)
                    .await
                    .err(),
            );
        }
        for (uris, needs) in ends(parameter) {
            for uri in &uris {
                refusals.extend(check.uri(uri, needs.as_ref()).await.err());
            }
        }
        refusals
    };
    let late = |_| vec!["the login backend has not answered in time".to_owned()];
    tokio::time::timeout(TIMEOUT, all)
        .await
        .unwrap_or_else(late)
}

struct Check<'a> {
    logins: &'a Logins,
    view: &'a View,
    owner: Principal,
    /// The question for a virtual host, with the tenant's address.
    enter: Question,
}

impl Check<'_> {
    /// Checks that the owner may use a URI, and that the user of a local one has the permission
    /// that it `needs`.
    async fn uri(&self, uri: &Uri, needs: Option<&Question>) -> Result<(), String> {
        if let Some(key) = FILE_OPTIONS
            .into_iter()
            .find(|key| uri.option(key).is_some())
        {
            return Err(format!(
                "only an administrator may set {key} in \"{}\"",
                uri.shown
            ));
        }
        if !uri.host.is_empty() {
            return Ok(());
        }
        if acts_as(&self.owner, uri) {
            for question in std::iter::once(&self.enter).chain(needs) {
                self.ask(&self.owner, &uri.vhost, question).await?;
            }
        } else if self.logins.chain == [BackendKind::Internal.into()] {
            // With other backends, only the login tells who the URI's user is. That user's further
            // permissions are not disclosed to somebody who may not know the password.
            self.ask(
                &Principal::local(uri.user.as_str().into()),
                &uri.vhost,
                &self.enter,
            )
            .await?;
        }
        Ok(())
    }

    async fn ask(
        &self,
        principal: &Principal,
        vhost: &str,
        question: &Question,
    ) -> Result<(), String> {
        let user = &principal.name;
        let trace = Trace::default();
        let answer = self
            .logins
            .ask(
                self.view,
                principal,
                vhost,
                question.map(String::as_str),
                &trace,
            )
            .await;
        answer.map_err(|denial| match (denial, question) {
            (Denial::Failed(reason), _) => {
                tracing::warn!(%user, %reason, "the permissions for a bridge cannot be checked");
                format!("the login backend cannot check the permissions of user '{user}': see the node's log")
            }
            (_, Question::Vhost(_)) => format!("user \"{user}\" may not connect to vhost \"{vhost}\""),
            (
                _,
                Question::Queue(access, name) | Question::Exchange(access, name) | Question::Topic(access, name, _),
            ) => {
                format!("{access} access to '{name}' in vhost '{vhost}' refused for user '{user}'")
            }
        })
    }
}

/// A tenant's bridge runs only while its owner may enter its virtual host, whomever its ends log in
/// as.
pub(crate) struct Lease<'a> {
    shared: &'a Shared,
    vhost: &'a str,
    owner: Option<Principal>,
    renewed: Instant,
}

impl<'a> Lease<'a> {
    pub(crate) fn of(shared: &'a Shared, bridge: &'a Bridge) -> Self {
        Self {
            shared,
            vhost: &bridge.vhost,
            owner: bridge.user.as_ref().map(Owner::principal),
            renewed: Instant::now(),
        }
    }

    pub(crate) async fn renew(&mut self) -> Result<(), Error> {
        let (Some(owner), limits) = (&self.owner, &self.shared.limits) else {
            return Ok(());
        };
        let view = self.shared.metadata.view();
        let trace = &Trace::default();
        let reason = match limits
            .logins
            .ask(view, owner, self.vhost, Question::Vhost(LOOPBACK), trace)
            .await
        {
            _ if owner.has_expired((limits.wall_ms)()) => "credential expired",
            Ok(()) => {
                self.renewed = Instant::now();
                return Ok(());
            }
            Err(Denial::Failed(_))
                if self.renewed.elapsed().as_millis() < limits.logins.grace_ms.into() =>
            {
                return Ok(());
            }
            Err(Denial::Failed(_)) => "its backend gives no answer",
            Err(_) => "it has no permission",
        };
        let text = format!(
            "access to vhost '{}' refused for user '{}', who owns the bridge: {reason}",
            self.vhost, owner.name
        );
        Err(Error::of_peer(
            ReplyCode::AccessRefused.code(),
            &format!("ACCESS_REFUSED - {text}"),
        ))
    }

    pub(crate) async fn ended(&mut self) -> Error {
        while self.owner.is_some() {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
        std::future::pending().await
    }
}
