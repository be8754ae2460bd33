//! What every shell of a session does, with or without a socket: it registers the session with the
//! node, keeps the session's clock, carries out its effects and reports its statistics.
//!
//! The *shell* is the code that runs a session and does its IO. An *effect* is an action with IO
//! that the session asks its shell for. A *backend* is a source of logins and permissions, such as
//! an LDAP server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::ArbiterHandle;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::timeout;
use warren_directory::alarms::Alarms;
use warren_directory::directory::{Directory, SessionEvent};
use warren_directory::mailbox::Mailbox;
use warren_directory::metadata::MetadataClient;
use warren_machines::auth::{BackendPair, Credentials, Denial};
use warren_machines::metadata::{Change, Outcome};
use warren_proto::record::SessionId;

use super::counts::OtherNodes;
use super::grants::{Asking, Purpose};
use super::renewal::accepting_backends;
use super::{
    Completion, Drive as _, Effect, Endpoints, Leaders, Limits, Neighbours, Protocol, Session,
    activity, catch_up,
};
use crate::logins::{LoginError, Trace, Urgency};

/// How long a publisher waits for the login backend if it has an old cached permission to go on
/// with.
const BRIEF_WAIT: Duration = Duration::from_secs(1);

/// An action that the shell is carrying out for a session. It resolves to the result to pass to the
/// session.
type PendingEffect = LocalBoxFuture<'static, Completion>;

/// The parts of a node that its sessions use.
#[derive(Clone)]
pub struct Shared {
    pub directory: Arc<Directory>,
    pub metadata: MetadataClient,
    pub limits: Arc<Limits>,
    pub alarms: Arc<Alarms>,
    pub neighbours: Neighbours,
    pub other_nodes: Arc<dyn OtherNodes>,
    /// The threads that connections run on; not empty.
    pub threads: Arc<[ArbiterHandle]>,
}

/// Connects one session to its node.
pub struct Host {
    shared: Arc<Shared>,
    id: SessionId,
    endpoints: Endpoints,
    /// The zero of the session's clock.
    started: Instant,
    pub leaders: Leaders,
}

impl Host {
    /// Registers a session, whose events go to `mailbox`. [`Host::close`] must follow.
    pub fn open(
        shared: Arc<Shared>,
        mailbox: impl Mailbox<SessionEvent> + 'static,
        endpoints: Endpoints,
    ) -> Self {
        let id = shared.directory.open_session(mailbox);
        shared
            .directory
            .statistics()
            .connection_opened(id, endpoints.peer.ip());
        Self {
            leaders: Leaders::new(
                Arc::clone(&shared.directory),
                shared.metadata.view().clone(),
                id,
            ),
            shared,
            id,
            endpoints,
            started: Instant::now(),
        }
    }

    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Creates the session that this host has registered.
    pub fn session(&self) -> Session {
        let Shared {
            limits,
            neighbours,
            metadata,
            ..
        } = &*self.shared;
        let view = metadata.view().clone();
        let rng = StdRng::from_os_rng();
        Session::new(
            Arc::clone(limits),
            neighbours,
            self.id,
            self.endpoints,
            view,
            rng,
            self.now_ms(),
        )
    }

    /// The session's time: milliseconds since its start. It starts at 1, so that 0 can mean never.
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 + 1
    }

    /// Takes the actions with IO that the session has asked for, and starts them. The shell polls
    /// the returned futures, and passes their results to [`Session::complete`].
    pub fn perform(&self, session: &mut Session) -> Vec<PendingEffect> {
        let mut pending = Vec::new();
        for effect in session.take_effects() {
            if let Some(future) = self.start_effect(session, effect) {
                pending.push(future);
            }
        }
        pending
    }

    /// Starts an effect. Returns `None` if it is done at once and has no completion.
    fn start_effect(&self, session: &Session, effect: Effect) -> Option<PendingEffect> {
        let shared = &self.shared;
        match effect {
            Effect::Submit(channel, change) => {
                let outcome = self.submit(*change, &session.user);
                Some(Box::pin(
                    outcome.map(move |outcome| Completion::Submit(channel, outcome)),
                ))
            }
            Effect::PutInForce(channel) => {
                let outcome = shared.metadata.put_in_force();
                Some(Box::pin(outcome.map(move |outcome| {
                    Completion::Submit(channel, outcome.ok())
                })))
            }
            Effect::EndExclusive => {
                // If this fails, the periodic search for queues whose session has ended deletes the
                // exclusive queues later.
                let outcome = self.submit(Change::SessionEnded { session: self.id }, "");
                Some(Box::pin(outcome.map(|_| Completion::EndExclusive)))
            }
            Effect::CountConnections(channel) => {
                let count = shared
                    .other_nodes
                    .count(session.vhost.clone(), session.account_name());
                Some(Box::pin(count.map(move |count| {
                    Completion::CountConnections(channel, count)
                })))
            }
            Effect::LogIn(credentials) => Some(self.check_login(credentials)),
            Effect::Renew(backends, credentials) => Some(self.check_token(backends, credentials)),
            Effect::Ask(asking) => Some(self.ask_backend(session, asking)),
            Effect::CatchUp(channel) => {
                let have_read = catch_up::all_connections_have_read(Arc::clone(&shared.threads));
                Some(Box::pin(
                    have_read.map(move |()| Completion::CatchUp(channel)),
                ))
            }
            Effect::Reply(reply) => {
                shared.directory.send_reply(*reply);
                None
            }
            Effect::AskReply(channel, token) => {
                shared
                    .directory
                    .ask_reply(self.id, channel, &session.vhost, &token);
                None
            }
            Effect::EndSession(groups) => {
                shared.directory.end_session(groups, self.id);
                None
            }
        }
    }

    /// Proposes a change to the metadata group on behalf of `user`. The future resolves to `None`
    /// if the outcome is unknown.
    fn submit(&self, change: Change, user: &str) -> impl Future<Output = Option<Outcome>> + use<> {
        let metadata = self.shared.metadata.on_behalf_of(user);
        async move {
            let result = metadata.submit(change).await;
            if let Err(error) = &result {
                tracing::warn!(%error, "a client's change of the metadata has no known outcome");
            }
            result.ok()
        }
    }

    /// Checks a client's credentials with the whole chain of backends.
    fn check_login(&self, credentials: Box<Credentials>) -> PendingEffect {
        let logins = Arc::clone(&self.shared.limits.logins);
        let view = self.shared.metadata.view().clone();
        Box::pin(async move {
            let result = logins.log_in(&view, &credentials).await;
            Completion::LogIn(result.map(Arc::new))
        })
    }

    /// Checks a client's new token with the backends that have accepted its login.
    fn check_token(&self, backends: BackendPair, credentials: Box<Credentials>) -> PendingEffect {
        let logins = Arc::clone(&self.shared.limits.logins);
        let view = self.shared.metadata.view().clone();
        Box::pin(async move {
            let result = logins
                .try_pair(&view, backends, &credentials, &Trace::default())
                .await;
            Completion::Renew(result.map(Arc::new).map_err(LoginError::from))
        })
    }

    /// Asks the backend of the session's user for a permission.
    fn ask_backend(&self, session: &Session, asking: Box<Asking>) -> PendingEffect {
        let logins = Arc::clone(&self.shared.limits.logins);
        let view = self.shared.metadata.view().clone();
        let principal = Arc::clone(&session.principal);
        let vhost = session.vhost.clone();
        let (urgency, wait_max) = match asking.purpose {
            Purpose::Step | Purpose::Refresh => (Urgency::Client, Duration::MAX),
            Purpose::Brief => (Urgency::Client, BRIEF_WAIT),
            Purpose::Review => (Urgency::Review, Duration::MAX),
        };

        Box::pin(async move {
            let question = asking.question.map(String::as_str);
            let trace = Trace::default();
            let inquiry = logins.inquire(&view, &principal, &vhost, question, urgency, &trace);
            let answer = match timeout(wait_max, inquiry).await {
                Ok(answer) => answer,
                Err(_elapsed) => Err(Denial::Failed("no answer yet".into())),
            };
            let ttl = logins.ttl(accepting_backends(&principal).authz);
            Completion::Ask(asking, answer, ttl.as_millis() as u64)
        })
    }

    /// Publishes the node's events about this session, such as `channel.created`. Also passes the
    /// session's counters to the node's statistics, if a report is due.
    pub fn report(&self, protocol: &mut dyn Protocol) {
        activity::report(protocol, self.shared.directory.events());
        if let Some(report) = protocol.take_report() {
            self.shared.directory.statistics().report(self.id, report);
        }
    }

    /// After a panic: tells the queues that the session has ended, without using the session's
    /// state. The periodic search for queues whose session has ended deletes its exclusive queues.
    pub fn on_crashed(&self) {
        self.shared.directory.end_failed_session(self.id);
    }

    /// Removes the session from the node's directory and statistics.
    pub fn close(&self) {
        self.shared.directory.close_session(self.id);
        self.shared
            .directory
            .statistics()
            .connection_closed(self.id);
    }
}
