//! What every shell of a session does, with or without a socket: registers it with the node, keeps
//! its clock, performs its effects and reports its statistics.

use super::grants::Purpose;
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
use warren_machines::auth::Denial;
use warren_machines::metadata::Change;
use warren_proto::record::SessionId;

use super::counts::OtherNodes;
use super::renewal::backends;
use super::{
    Completion, Drive as _, Effect, Endpoints, Leaders, Limits, Neighbours, Protocol, Session,
    activity, catch_up,
};
use crate::logins::Trace;

/// How long a backend can hold up a publisher that has an old grant to go on with.
const PATIENCE: Duration = Duration::from_secs(1);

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

/// One session's place in its node.
pub struct Host {
    shared: Arc<Shared>,
    id: SessionId,
    endpoints: Endpoints,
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

    /// The session as it begins.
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

    /// The session's time. It starts at 1, so that 0 can mean never.
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 + 1
    }

    /// Performs the session's effects. The shell polls the futures, and passes their results to
    /// [`Session::complete`].
    pub fn perform(&self, session: &mut Session) -> Vec<LocalBoxFuture<'static, Completion>> {
        let effects = session.take_effects().into_iter();
        effects
            .filter_map(|effect| self.start(session, effect))
            .collect()
    }

    fn start(
        &self,
        session: &Session,
        effect: Effect,
    ) -> Option<LocalBoxFuture<'static, Completion>> {
        let shared = &self.shared;
        let directory = &self.shared.directory;
        let submit = |change, user: &str| {
            let metadata = shared.metadata.on_behalf_of(user);
            async move {
                let warn = |error: &_| tracing::warn!(%error, "a client's change of the metadata has no known outcome");
                metadata.submit(change).await.inspect_err(warn).ok()
            }
        };
        let logins = || {
            (
                Arc::clone(&shared.limits.logins),
                shared.metadata.view().clone(),
            )
        };
        Some(match effect {
            Effect::Submit(channel, change) => Box::pin(
                submit(*change, &session.user)
                    .map(move |outcome| Completion::Submit(channel, outcome)),
            ),
            Effect::PutInForce(channel) => Box::pin(
                shared
                    .metadata
                    .put_in_force()
                    .map(move |outcome| Completion::Submit(channel, outcome.ok())),
            ),
            // If this fails, the periodic search for orphans deletes the exclusive queues later.
            Effect::EndExclusive => Box::pin(
                submit(Change::SessionEnded { session: self.id }, "")
                    .map(|_| Completion::EndExclusive),
            ),
            Effect::CountConnections(channel) => {
                let count = shared
                    .other_nodes
                    .count(session.vhost.clone(), session.account_name());
                Box::pin(count.map(move |count| Completion::CountConnections(channel, count)))
            }
            Effect::LogIn(credentials) => {
                let (logins, view) = logins();
                Box::pin(async move {
                    Completion::LogIn(logins.log_in(&view, &credentials).await.map(Arc::new))
                })
            }
            Effect::Renew(pair, credentials) => {
                let (logins, view) = logins();
                Box::pin(async move {
                    let result = logins
                        .try_pair(&view, pair, &credentials, &Trace::default())
                        .await;
                    Completion::Renew(
                        result
                            .map(Arc::new)
                            .map_err(|(by, denial)| format!("{}: {denial}", by.name())),
                    )
                })
            }
            Effect::Ask(asking) => {
                let (logins, view) = logins();
                let principal = Arc::clone(&session.principal);
                let vhost = session.vhost.clone();
                Box::pin(async move {
                    let question = asking.question.map(String::as_str);
                    let trace = &Trace::default();
                    let is_review = asking.purpose == Purpose::Review;
                    let patience = if asking.purpose == Purpose::Brief {
                        PATIENCE
                    } else {
                        Duration::MAX
                    };
                    let asked =
                        logins.inquire(&view, &principal, (&vhost, question), is_review, trace);
                    let answer = timeout(patience, asked).await;
                    let answer =
                        answer.unwrap_or_else(|_| Err(Denial::Failed("no answer yet".into())));
                    Completion::Ask(
                        asking,
                        answer,
                        logins.ttl(backends(&principal).authz).as_millis() as u64,
                    )
                })
            }
            Effect::CatchUp(channel) => {
                let have_read = catch_up::all_connections_have_read(Arc::clone(&shared.threads));
                Box::pin(have_read.map(move |()| Completion::CatchUp(channel)))
            }
            Effect::Reply(reply) => {
                directory.send_reply(*reply);
                return None;
            }
            Effect::AskReply(channel, token) => {
                directory.ask_reply(self.id, channel, &session.vhost, &token);
                return None;
            }
            Effect::EndSession(groups) => {
                directory.end_session(groups, self.id);
                return None;
            }
        })
    }

    /// Passes the session's events to the node, and its counters if that is due.
    pub fn report(&self, protocol: &mut dyn Protocol) {
        activity::report(protocol, self.shared.directory.events());
        if let Some(report) = protocol.take_report() {
            self.shared.directory.statistics().report(self.id, report);
        }
    }

    /// After a panic: tells the queues that the session has ended, without using its state. The
    /// periodic search for orphans deletes its exclusive queues.
    pub fn on_crashed(&self) {
        self.shared.directory.end_failed_session(self.id);
    }

    pub fn close(&self) {
        self.shared.directory.close_session(self.id);
        self.shared
            .directory
            .statistics()
            .connection_closed(self.id);
    }
}
