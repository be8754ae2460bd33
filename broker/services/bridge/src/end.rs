//! An *endpoint* is a bridge's source or destination: a session of this node, or a connection to
//! another broker. Both kinds take AMQP 0-9-1's methods.

use std::rc::Rc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use warren_codec::amqp091::{Method, ReplyCode, ShortStr, Value};
use warren_codec::uri::Uri;
use warren_machines::auth::{BridgeOwner, Credentials, Password, Principal};
use warren_machines::metadata::{Destination, View};
use warren_session::internal::{Client, QueueFilter};
use warren_session::session::topology::{ExchangeDeclaration, QueueDeclaration};
use warren_session::session::{Answer, Refusal, Request};

use crate::context::Context;
use crate::definition::Bridge;
use crate::owner::{LOOPBACK, uri_means_owner};
use crate::port::{Command, Error, Event, Message, Port, Result, Role, SessionAdapter};
use crate::remote::{RemoteEndpoint, Tenant, dial};

/// An open source or destination of a bridge.
pub(crate) struct Endpoint {
    backend: Backend,
    role: Role,
    pub(crate) uri: Uri,
    context: Rc<Context>,
}

/// What a bridge's source or destination talks to: a session of this node, or another broker.
enum Backend {
    Local {
        client: Client,
        local: SessionAdapter,
    },
    Remote(RemoteEndpoint),
}

/// What is needed to open a bridge's source or destination.
#[derive(Clone, Copy)]
pub(crate) struct Connector<'a> {
    pub(crate) context: &'a Rc<Context>,
    /// The bridge's vhost.
    pub(crate) vhost: &'a str,
    /// The user who owns the bridge; `None` if that is an administrator.
    pub(crate) owner: Option<&'a BridgeOwner>,
    /// The name under which other brokers list the bridge's connections.
    pub(crate) connection_name: &'a str,
}

impl<'a> Connector<'a> {
    pub(crate) fn new(
        context: &'a Rc<Context>,
        bridge: &'a Bridge,
        connection_name: &'a str,
    ) -> Self {
        Self {
            context,
            vhost: &bridge.vhost,
            owner: bridge.owner.as_ref(),
            connection_name,
        }
    }

    /// Opens a bridge's source or destination at the first of the URIs that works, trying them in
    /// random order. Its error texts begin with its `role`, such as "source".
    ///
    /// # Errors
    /// If no URI works: the error of the last one.
    pub(crate) async fn open_endpoint(self, role: Role, uris: &[Uri]) -> Result<Endpoint> {
        let mut uris: Vec<&Uri> = uris.iter().collect();
        uris.shuffle(&mut rand::rng());
        let mut failure = Error::new("there is no URI");
        for uri in uris {
            match self.open_backend(uri).await {
                Ok(backend) => {
                    let uri = uri.clone();
                    let context = Rc::clone(self.context);
                    return Ok(Endpoint {
                        backend,
                        role,
                        uri,
                        context,
                    });
                }
                Err(error) => failure = error.at_endpoint(role, uri),
            }
        }
        Err(failure)
    }

    /// Connects to the URI's broker or, if it has no host, opens a session on this node.
    async fn open_backend(self, uri: &Uri) -> Result<Backend> {
        let shared = &self.context.shared;
        let owner = self.owner.map(BridgeOwner::principal);
        let tenant = owner.as_ref().map(|principal| Tenant {
            principal,
            loopback_users: &shared.limits.loopback_users,
        });
        if !uri.host.is_empty() {
            let permit = self.context.reserve_socket(self.vhost)?;
            let connection =
                Box::pin(dial(uri, &self.context.tls, self.connection_name, tenant)).await?;
            return Ok(Backend::Remote(RemoteEndpoint::start(
                connection,
                shared.limits.message_size_max,
                permit,
            )));
        }

        let principal = match tenant {
            Some(tenant) if uri_means_owner(tenant.principal, uri) => tenant.principal.clone(),
            None if !uri.has_user => Principal::broker_itself(),
            // An administrator may act as any local user without a password.
            None if !uri.has_password => Principal::internal_user(uri.user.as_str().into()),
            _ => Box::pin(self.log_in(uri, tenant)).await?,
        };
        let login = (principal.into(), LOOPBACK);
        let client = Client::open_for_bridge(shared, login, &uri.vhost, self.connection_name).await;
        Ok(Backend::Local {
            client: client.map_err(Error::from_refusal)?,
            local: SessionAdapter::default(),
        })
    }

    /// Logs in with the credentials of a local URI, as a client would.
    async fn log_in(self, uri: &Uri, tenant: Option<Tenant<'_>>) -> Result<Principal> {
        let check_user = |user: &str| match tenant {
            Some(tenant) => tenant.check_local_login(user),
            None => Ok(()),
        };
        check_user(&uri.user)?;

        let shared = &self.context.shared;
        let password = Some(Password(uri.password.clone().into_bytes()));
        let credentials = Credentials {
            client_address: LOOPBACK,
            user: uri.user.clone(),
            password,
            is_http_api_login: false,
            vhost: None,
            client_id: None,
        };
        let logins = &shared.limits.login_backends;
        let principal = match logins.log_in(shared.metadata.view(), &credentials).await {
            Ok(principal) => principal,
            Err(reason) => {
                tracing::info!(bridge = self.connection_name, %reason, "the login of a bridge was refused");
                let code = ReplyCode::AccessRefused.code();
                return Err(Error::from_reply(
                    code,
                    "ACCESS_REFUSED - Login was refused",
                ));
            }
        };

        // If the password was a token, the user's name comes from the token, and may differ from
        // the URI's.
        check_user(&principal.name)?;
        Ok(principal)
    }
}

impl Endpoint {
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.backend, Backend::Local { .. })
    }

    /// The name of the cluster at this endpoint; empty if another broker does not tell it.
    pub(crate) fn cluster_name(&self) -> String {
        match &self.backend {
            Backend::Local { .. } => self.context.cluster_name(),
            Backend::Remote(remote) => remote
                .connection()
                .server_property("cluster_name")
                .unwrap_or_default()
                .to_owned(),
        }
    }

    /// Whether the broker at this endpoint announces a capability. This cluster counts as having
    /// all.
    pub(crate) fn has_capability(&self, name: &str) -> bool {
        let Backend::Remote(remote) = &self.backend else {
            return true;
        };
        let connection = remote.connection();
        let capabilities = connection
            .server_properties
            .get("capabilities")
            .and_then(Value::as_table);
        capabilities.and_then(|all| all.get(name)?.as_bool()) == Some(true)
    }

    /// Declares, binds or deletes something, or selects confirms. Call it only before the first
    /// delivery or publish. Returns the name of a declared queue; for other methods, an empty name.
    pub(crate) async fn call(&mut self, method: Method) -> Result<ShortStr> {
        let answer = match &mut self.backend {
            Backend::Local { client, .. } => call_session(client, &method)
                .await
                .map_err(Error::from_refusal),
            Backend::Remote(remote) => remote.call(&method).await.map(|answer| match answer {
                Method::QueueDeclareOk { queue, .. } => queue,
                _ => ShortStr::default(),
            }),
        };
        answer.map_err(|error| error.at_endpoint(self.role, &self.uri))
    }

    /// Makes a passive declaration, and returns whether its queue or exchange exists.
    pub(crate) async fn check_exists(&mut self, declaration: Method) -> Result<bool> {
        match self.call(declaration).await {
            Ok(_) => Ok(true),
            Err(error) if error.has_code(ReplyCode::NotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends one AMQP method for each item, in order, with one round trip to another broker for
    /// all. `method` builds the method from an item and the value for its `no_wait` flag.
    pub(crate) async fn call_pipelined<T>(
        &mut self,
        items: &[T],
        method: impl Fn(&T, bool) -> Method,
    ) -> Result<()> {
        for (index, item) in items.iter().enumerate() {
            let is_last = index + 1 == items.len();
            if let Backend::Remote(remote) = &self.backend
                && !is_last
                && remote.connection().is_channel_open
            {
                remote.send(&method(item, true));
            } else {
                self.call(method(item, false)).await?;
            }
        }
        Ok(())
    }

    /// Makes a remote endpoint take messages with `basic.get` instead of a consumer. A local
    /// endpoint ignores this.
    pub(crate) fn use_polling(&self) {
        if let Backend::Remote(remote) = &self.backend {
            remote.use_polling();
        }
    }

    /// Makes a remote endpoint send a method that has no answer once in each `period`. A local
    /// endpoint ignores this.
    pub(crate) fn send_periodically(&self, method: Method, period: Duration) {
        if let Backend::Remote(remote) = &self.backend {
            remote.send_periodically(method, period);
        }
    }

    /// Waits until this source or destination may have new events, room for publishes, or a
    /// failure.
    pub(crate) async fn wait_for_change(&self) {
        match &self.backend {
            Backend::Local { client, .. } => client.wait_for_next_turn().await,
            Backend::Remote(remote) => remote.wait_for_change().await,
        }
    }

    /// Why the broker blocks publishers, if it does.
    pub(crate) fn blocked_reason(&self) -> Option<String> {
        match &self.backend {
            Backend::Local { client, .. } => client.active_alarm().map(str::to_owned),
            Backend::Remote(remote) => remote.connection().blocked_reason.clone().map(String::from),
        }
    }

    /// Closes this source or destination, and gives back the unacknowledged deliveries without
    /// using up their delivery limits. Returns once the broker has all acknowledgements.
    pub(crate) async fn close(self) -> Result<()> {
        let result = match self.backend {
            Backend::Local { client, .. } => client
                .requeue_and_close()
                .await
                .map_err(Error::from_refusal),
            Backend::Remote(remote) => remote.close().await,
        };
        result.map_err(|error| error.at_endpoint(self.role, &self.uri))
    }
}

impl Port for Endpoint {
    fn next_event(&mut self) -> Option<Event> {
        match &mut self.backend {
            Backend::Local { client, local } => {
                client.take_from_state(|state| local.next_event(state))
            }
            Backend::Remote(remote) => remote.next_event(),
        }
    }

    fn check_alive(&self) -> Result<()> {
        let result = match &self.backend {
            Backend::Local { client, local } => match &local.failure {
                Some(refusal) => Err(Error::from_refusal(refusal.clone())),
                None => client.check_failure().map_err(Error::from_refusal),
            },
            Backend::Remote(remote) => remote.check_alive(),
        };
        result.map_err(|error| error.at_endpoint(self.role, &self.uri))
    }

    fn send(&mut self, command: Command) {
        match &mut self.backend {
            Backend::Local { client, local } => {
                if let Err(refusal) = client.update_state(|state| local.send(state, command)) {
                    local.failure.get_or_insert(refusal);
                }
            }
            Backend::Remote(remote) => remote.send_command(command),
        }
    }

    fn replaces_consumer(&self) -> bool {
        !self.is_local()
    }

    fn has_room(&self, message: &Message) -> bool {
        match &self.backend {
            Backend::Local { client, .. } => client.try_reserve_room(message.len()) == Ok(true),
            Backend::Remote(remote) => remote.has_room(),
        }
    }

    fn publish(&mut self, message: &mut Message, queues: QueueFilter) -> Result<()> {
        match &mut self.backend {
            Backend::Local { client, local } => {
                // Consumers get the properties in one frame. Headers grow with each hop.
                let len = message.properties.len();
                let max = self.context.shared.limits.frame_max;
                if message.amqp10_sections.is_none() && len > max as usize {
                    let text = format!(
                        "a message's properties have {len} bytes, more than frame_max ({max})"
                    );
                    return Err(Error::new(text).at_endpoint(self.role, &self.uri));
                }
                let published = client.update_state(|state| local.publish(state, message, queues));
                published.map_err(|refusal| {
                    Error::from_refusal(refusal).at_endpoint(self.role, &self.uri)
                })
            }
            Backend::Remote(remote) => remote.publish(message),
        }
    }

    fn local_metadata(&self) -> Option<&View> {
        self.is_local().then(|| self.context.shared.metadata.view())
    }
}

/// Performs an AMQP method in a session of this node. Returns the name of a declared queue; for
/// other methods, an empty name.
async fn call_session(client: &mut Client, method: &Method) -> Result<ShortStr, Refusal> {
    match client.request(to_session_request(method)).await? {
        Answer::Queue { name, .. } => Ok(ShortStr::truncated(&name)),
        _ => Ok(ShortStr::default()),
    }
}

/// Translates an AMQP method into a request for a session.
///
/// # Panics
/// If the method is not one that bridges use.
fn to_session_request(method: &Method) -> Request<'_> {
    match method {
        Method::QueueDeclare {
            queue,
            passive: true,
            ..
        } => Request::InspectQueue {
            name: queue,
            wants_counts: true,
        },
        &Method::QueueDeclare {
            ref queue,
            durable,
            exclusive,
            auto_delete,
            ref arguments,
            ..
        } => {
            let new = QueueDeclaration {
                name: queue,
                durable,
                exclusive,
                auto_delete,
                arguments,
            };
            Request::DeclareQueue {
                new,
                wants_counts: true,
            }
        }
        Method::QueueBind {
            queue,
            exchange,
            routing_key,
            arguments,
            ..
        }
        | Method::QueueUnbind {
            queue,
            exchange,
            routing_key,
            arguments,
        } => {
            let should_exist = matches!(method, Method::QueueBind { .. });
            let destination = Destination::Queue(queue.as_str().into());
            Request::SetBinding {
                source: exchange,
                destination,
                key: routing_key,
                arguments,
                should_exist,
            }
        }
        &Method::QueueDelete {
            ref queue,
            if_unused,
            if_empty,
            ..
        } => Request::DeleteQueue(
            queue,
            warren_proto::queue::Delete {
                if_unused,
                if_empty,
                ..Default::default()
            },
        ),
        Method::ExchangeDeclare {
            exchange,
            passive: true,
            ..
        } => Request::InspectExchange(exchange),
        &Method::ExchangeDeclare {
            ref exchange,
            ref kind,
            durable,
            auto_delete,
            internal,
            ref arguments,
            ..
        } => {
            let new = ExchangeDeclaration {
                name: exchange,
                kind,
                durable,
                auto_delete,
                internal,
                arguments,
            };
            Request::DeclareExchange(new)
        }
        Method::ExchangeBind {
            destination,
            source,
            routing_key,
            arguments,
            ..
        }
        | Method::ExchangeUnbind {
            destination,
            source,
            routing_key,
            arguments,
            ..
        } => {
            let destination = Destination::Exchange(destination.as_str().into());
            let should_exist = matches!(method, Method::ExchangeBind { .. });
            Request::SetBinding {
                source,
                destination,
                key: routing_key,
                arguments,
                should_exist,
            }
        }
        &Method::ExchangeDelete {
            ref exchange,
            if_unused,
            ..
        } => Request::DeleteExchange {
            name: exchange,
            if_unused,
        },
        Method::ConfirmSelect { .. } => Request::EnableConfirms,
        other => unreachable!("no bridge calls {}", other.name()),
    }
}
