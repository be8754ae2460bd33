//! One end of a bridge: a session of this node, or a connection to another broker. Both take AMQP
//! 0-9-1's methods.

use std::rc::Rc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use warren_codec::amqp091::{Method, ReplyCode, ShortStr, Value};
use warren_codec::uri::Uri;
use warren_machines::auth::{Credentials, Owner, Password, Principal};
use warren_machines::metadata::{Destination, View};
use warren_session::internal::{Client, Queues};
use warren_session::session::topology::{NewExchange, NewQueue};
use warren_session::session::{Answer, Refusal, Request};

use crate::context::Context;
use crate::definition::Bridge;
use crate::owner::{LOOPBACK, acts_as};
use crate::port::{Command, Error, Event, Local, Message, Port, Result};
use crate::remote::{Remote, Tenant, dial};

pub(crate) struct End {
    side: Side,
    /// What errors begin with: the end's role and URI.
    place: String,
    pub(crate) uri: Uri,
    context: Rc<Context>,
}

enum Side {
    Local { client: Client, local: Local },
    Remote(Remote),
}

/// What is needed to open an end.
#[derive(Clone, Copy)]
pub(crate) struct Dial<'a> {
    pub(crate) context: &'a Rc<Context>,
    /// The bridge's vhost.
    pub(crate) vhost: &'a str,
    /// See [`Bridge::user`].
    pub(crate) user: Option<&'a Owner>,
    /// The name of connections to other brokers.
    pub(crate) name: &'a str,
}

impl<'a> Dial<'a> {
    pub(crate) fn of(context: &'a Rc<Context>, bridge: &'a Bridge, name: &'a str) -> Self {
        Self {
            context,
            vhost: &bridge.vhost,
            user: bridge.user.as_ref(),
            name,
        }
    }

    /// Tries the URIs in random order.
    pub(crate) async fn open(self, role: &str, uris: &[Uri]) -> Result<End> {
        let mut uris: Vec<&Uri> = uris.iter().collect();
        uris.shuffle(&mut rand::rng());
        let mut failure = Error::new("there is no URI");
        for uri in uris {
            let place = format!("{role} {}", uri.shown);
            match self.open_side(uri).await {
                Ok(side) => {
                    let uri = uri.clone();
                    let context = Rc::clone(self.context);
                    return Ok(End {
                        side,
                        place,
                        uri,
                        context,
                    });
                }
                Err(error) => failure = error.at(&place),
            }
        }
        Err(failure)
    }

    async fn open_side(self, uri: &Uri) -> Result<Side> {
        let shared = &self.context.shared;
        let owner = self.user.map(Owner::principal);
        let tenant = owner.as_ref().map(|principal| Tenant {
            principal,
            loopback_users: &shared.limits.loopback_users,
        });
        if !uri.host.is_empty() {
            let permit = self.context.socket_permit(self.vhost)?;
            let connection = Box::pin(dial(uri, &self.context.tls, self.name, tenant)).await?;
            return Ok(Side::Remote(Remote::start(
                connection,
                shared.limits.message_size_max,
                permit,
            )));
        }
        let principal = match tenant {
            Some(tenant) if acts_as(tenant.principal, uri) => tenant.principal.clone(),
            None if !uri.has_user => Principal::broker(),
            // An administrator may act as any local user without a password.
            None if !uri.has_password => Principal::local(uri.user.as_str().into()),
            _ => Box::pin(self.log_in(uri, tenant)).await?,
        };
        let client = Client::open(shared, (principal.into(), LOOPBACK), &uri.vhost, None).await;
        Ok(Side::Local {
            client: client.map_err(Error::of_session)?,
            local: Local::default(),
        })
    }

    /// Logs in with the credentials of a local URI, as a client would.
    async fn log_in(self, uri: &Uri, tenant: Option<Tenant<'_>>) -> Result<Principal> {
        let check = |user: &str| tenant.map_or(Ok(()), |tenant| tenant.check_local_login(user));
        check(&uri.user)?;
        let shared = &self.context.shared;
        let password = Some(Password(uri.password.clone().into_bytes()));
        let credentials = Credentials {
            peer: LOOPBACK,
            user: uri.user.clone(),
            password,
            is_http: false,
            vhost: None,
            client_id: None,
        };
        let principal = shared
            .limits
            .logins
            .log_in(shared.metadata.view(), &credentials)
            .await
            .map_err(|reason| {
                tracing::info!(bridge = self.name, %reason, "the login of a bridge was refused");
                Error::of_peer(
                    ReplyCode::AccessRefused.code(),
                    "ACCESS_REFUSED - Login was refused",
                )
            })?;
        // A token has a name of its own.
        check(&principal.name)?;
        Ok(principal)
    }
}

impl End {
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.side, Side::Local { .. })
    }

    pub(crate) fn cluster_name(&self) -> String {
        match &self.side {
            Side::Local { .. } => self.context.cluster_name(),
            Side::Remote(remote) => remote
                .connection()
                .server_property("cluster_name")
                .unwrap_or_default()
                .to_owned(),
        }
    }

    pub(crate) fn has_capability(&self, name: &str) -> bool {
        let Side::Remote(remote) = &self.side else {
            return true;
        };
        let connection = remote.connection();
        let capabilities = connection
            .server_properties
            .get("capabilities")
            .and_then(Value::as_table);
        capabilities.and_then(|all| all.get(name)?.as_bool()) == Some(true)
    }

    /// Declares, binds or deletes something, or selects confirms. Only before the first delivery or
    /// publish. For a queue's declaration, returns its name and the number of its ready messages.
    pub(crate) async fn call(&mut self, method: Method) -> Result<(ShortStr, u64)> {
        let answer = match &mut self.side {
            Side::Local { client, .. } => call_session(client, &method)
                .await
                .map_err(Error::of_session),
            Side::Remote(remote) => remote.call(&method).await.map(|answer| match answer {
                Method::QueueDeclareOk {
                    queue,
                    message_count,
                    ..
                } => (queue, message_count.into()),
                _ => Default::default(),
            }),
        };
        answer.map_err(|error| error.at(&self.place))
    }

    /// Makes a passive declaration. `None` if there is no such queue or exchange.
    pub(crate) async fn find(&mut self, method: Method) -> Result<Option<(ShortStr, u64)>> {
        match self.call(method).await {
            Err(error) if error.is(ReplyCode::NotFound) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Makes calls in order, with one round trip to another broker for all. `method` is told
    /// whether to set `no_wait`.
    pub(crate) async fn call_all<T>(
        &mut self,
        items: &[T],
        method: impl Fn(&T, bool) -> Method,
    ) -> Result<()> {
        for (at, item) in items.iter().enumerate() {
            match &self.side {
                Side::Remote(remote)
                    if at + 1 < items.len() && remote.connection().is_channel_open =>
                {
                    remote.send(&method(item, true))
                }
                _ => drop(self.call(method(item, false)).await?),
            }
        }
        Ok(())
    }

    /// See [`Remote::poll`].
    pub(crate) fn poll(&self) {
        if let Side::Remote(remote) = &self.side {
            remote.poll();
        }
    }

    /// See [`Remote::repeat`].
    pub(crate) fn repeat(&self, method: Method, period: Duration) {
        if let Side::Remote(remote) = &self.side {
            remote.repeat(method, period);
        }
    }

    /// Waits until there may be new events, room or a failure.
    pub(crate) async fn changed(&self) {
        match &self.side {
            Side::Local { client, .. } => client.next_turn().await,
            Side::Remote(remote) => remote.changed().await,
        }
    }

    /// Why the broker blocks publishers, if it does.
    pub(crate) fn blocked(&self) -> Option<String> {
        match &self.side {
            Side::Local { client, .. } => client.alarm().map(str::to_owned),
            Side::Remote(remote) => remote.connection().blocked.clone().map(String::from),
        }
    }

    /// Gives back the unacknowledged deliveries without using up their delivery limits. Returns
    /// once the broker has all acknowledgements.
    pub(crate) async fn close(self) -> Result<()> {
        match self.side {
            Side::Local { client, .. } => {
                client.requeue_and_close().await.map_err(Error::of_session)
            }
            Side::Remote(remote) => remote.close().await,
        }
        .map_err(|error| error.at(&self.place))
    }
}

impl Port for End {
    fn next_event(&mut self) -> Option<Event> {
        match &mut self.side {
            Side::Local { client, local } => client.take(|state| local.next_event(state)),
            Side::Remote(remote) => remote.next_event(),
        }
    }

    fn check(&self) -> Result<()> {
        match &self.side {
            Side::Local { client, local } => local
                .failure
                .clone()
                .map_or_else(|| client.check(), Err)
                .map_err(Error::of_session),
            Side::Remote(remote) => remote.check(),
        }
        .map_err(|error| error.at(&self.place))
    }

    fn send(&mut self, command: Command) {
        match &mut self.side {
            Side::Local { client, local } => {
                if let Err(refusal) = client.update(|state| local.send(state, command)) {
                    local.failure.get_or_insert(refusal);
                }
            }
            Side::Remote(remote) => remote.command(command),
        }
    }

    fn replaces_consumer(&self) -> bool {
        !self.is_local()
    }

    fn has_room(&self, message: &Message) -> bool {
        match &self.side {
            Side::Local { client, .. } => client.has_room(message.len()) == Ok(true),
            Side::Remote(remote) => remote.has_room(),
        }
    }

    fn publish(&mut self, message: &mut Message, queues: Queues) -> Result<()> {
        match &mut self.side {
            Side::Local { client, local } => {
                // Consumers get the properties in one frame. Headers grow with each hop.
                let len = message.properties.len();
                let max = self.context.shared.limits.frame_max;
                if message.sections.is_none() && len > max as usize {
                    let text = format!(
                        "a message's properties have {len} bytes, more than frame_max ({max})"
                    );
                    return Err(Error::new(text).at(&self.place));
                }
                let published = client.update(|state| local.publish(state, message, queues));
                published.map_err(|refusal| Error::of_session(refusal).at(&self.place))
            }
            Side::Remote(remote) => remote.publish(message),
        }
    }

    fn view(&self) -> Option<&View> {
        self.is_local().then(|| self.context.shared.metadata.view())
    }
}

async fn call_session(client: &mut Client, method: &Method) -> Result<(ShortStr, u64), Refusal> {
    let answer = client.ask(match method {
        Method::QueueDeclare {
            queue,
            passive: true,
            ..
        } => Request::InspectQueue {
            name: queue,
            is_counted: true,
        },
        &Method::QueueDeclare {
            ref queue,
            durable,
            exclusive,
            auto_delete,
            ref arguments,
            ..
        } => {
            let new = NewQueue {
                name: queue,
                durable,
                exclusive,
                auto_delete,
                arguments,
            };
            Request::DeclareQueue {
                new,
                is_counted: true,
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
            let is_bound = matches!(method, Method::QueueBind { .. });
            let destination = Destination::Queue(queue.as_str().into());
            Request::Bind {
                source: exchange,
                destination,
                key: routing_key,
                arguments,
                is_bound,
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
            let new = NewExchange {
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
            let is_bound = matches!(method, Method::ExchangeBind { .. });
            Request::Bind {
                source,
                destination,
                key: routing_key,
                arguments,
                is_bound,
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
        Method::ConfirmSelect { .. } => Request::UseConfirms,
        other => unreachable!("no bridge calls {}", other.name()),
    });
    Ok(match answer.await? {
        Answer::Queue { name, ready, .. } => (ShortStr::cut(&name), ready),
        _ => Default::default(),
    })
}
