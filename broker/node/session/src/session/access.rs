//! Checks of the user's permissions.
//!
//! A *question* asks for one permission. A *backend* is a source of logins and permissions, such as
//! an LDAP server. A *local* user is one whose permissions are in the metadata. A *grant* is a
//! cached yes of a remote backend. A *review* checks again the permissions for all that the session
//! holds. A *device* is a client with a client id, as in MQTT.

use std::collections::VecDeque;
use std::sync::Arc;

use warren_directory::direct_reply::is_reply_name;
use warren_machines::auth::{Denial, Device, Question, Rights};
use warren_machines::metadata::{
    Access, Destination, Permission, TopicPermissions, check_exchange_name,
};
use warren_model::exchange;

use super::grants::{Decision, Grants};
use super::life::Ending;
use super::opening::printable;
use super::review::Review;
use super::{Reason, Refusal, Session, precondition};

/// Maximum number of successful permission checks that a session remembers.
const GRANTED_MAX: usize = 12;

/// A permission that a protocol has the session check: before the client uses it, or again later.
/// Requests and publishes make their own checks.
#[derive(Clone, Copy)]
pub enum Need<'a> {
    Queue(Access, &'a str),
    Exchange(Access, &'a str),
    /// Publishing to this exchange, with this routing key if it is known. For the default exchange,
    /// the queue must exist.
    Publish(&'a str, Option<&'a str>),
    /// Publishing with this user id.
    UserId(&'a str),
    /// A binding with this source, destination and key.
    Binding(&'a str, &'a Destination, &'a str),
}

/// The user's permissions in the session's virtual host.
#[derive(Default)]
pub(super) struct Permissions {
    /// The user's permissions as last read from the metadata, kept to notice a change. Only for a
    /// user whose permissions are in the metadata.
    permission: Option<Arc<Permission>>,
    /// Whether `permission` and `topics` were read from the metadata in this turn.
    pub(super) is_current: bool,
    /// A local user's permissions for topic exchanges; `None`: every routing key is allowed.
    topics: Option<Arc<TopicPermissions>>,
    /// What a client with a client id, such as an MQTT client, has said of itself.
    pub(super) device: Option<Box<Device>>,
    /// `topics` with the client's id filled in; `None` unless they depend on it.
    device_topics: Option<Box<TopicPermissions>>,
    /// Recent successful checks of queues and exchanges, to save matching regular expressions or
    /// scopes again.
    pub(super) granted: VecDeque<Question>,
    /// The position of the token's scope that has allowed the last routing key. It probably allows
    /// the next one too.
    topic_scope: usize,
    /// The cached answers of the user's remote backend, and the checks that it has yet to answer.
    pub(super) grants: Grants,
    /// The state of checking again the permissions for what the session holds, such as its
    /// consumers.
    pub(super) review: Review,
}

impl Session {
    /// Refuses unless the user may do this. After [`Reason::Undecided`], the protocol checks again
    /// at [`Event::Decided`](super::Event::Decided).
    pub fn check(&mut self, need: Need<'_>) -> Result<(), Refusal> {
        match need {
            Need::Queue(access, name) => self.allow(Question::Queue(access, name)),
            Need::Exchange(access, name) => self.allow(Question::Exchange(access, name)),
            Need::Publish(exchange, routing_key) => self.check_target(exchange, routing_key),
            Need::UserId(user_id) => self.allow_user_id(user_id),
            Need::Binding(source, destination, key) => self.allow_binding(source, destination, key),
        }
    }

    /// Refuses unless the user is known to have this permission. The reason is
    /// [`Reason::Undecided`] while the user's backend is being asked.
    pub(super) fn allow(&mut self, mut question: Question<&str>) -> Result<(), Refusal> {
        // Permissions call the default exchange by this name, as in RabbitMQ.
        if let Question::Exchange(_, name @ "") = &mut question {
            *name = "amq.default";
        }
        if !self.permissions.is_current {
            self.permissions.is_current = true;
            self.read_permissions();
        }

        let recent = &self.permissions.granted;
        if recent
            .iter()
            .any(|granted| granted.map(String::as_str) == question)
        {
            return Ok(());
        }
        match self.decide(question) {
            Decision::Allowed => {
                self.remember_granted(question);
                Ok(())
            }
            Decision::Denied(denial) => Err(self.refusal_for(question, &denial)),
            Decision::Awaited => Err(Refusal::new(
                Reason::Undecided,
                "the user's backend has not answered yet",
            )),
        }
    }

    /// Remembers a successful check of a queue or exchange. A remote backend's answers expire, so
    /// only [`Grants`] keeps those.
    fn remember_granted(&mut self, question: Question<&str>) {
        let is_about_resource = matches!(question, Question::Queue(..) | Question::Exchange(..));
        if !is_about_resource || matches!(self.principal.rights, Rights::Remote(_)) {
            return;
        }
        let granted = &mut self.permissions.granted;
        if granted.len() == GRANTED_MAX {
            granted.pop_front();
        }
        granted.push_back(question.map(ToString::to_string));
    }

    /// Refuses unless the user has at least one permission for a queue or exchange. `question_for`
    /// makes the question for one kind of access.
    pub(super) fn allow_any<'a>(
        &mut self,
        question_for: impl Fn(Access) -> Question<&'a str>,
    ) -> Result<(), Refusal> {
        // Permissions that are in the cache are tried first: refusals are not cached, so the
        // backend would be asked for them again each time.
        let mut questions = [Access::Configure, Access::Write, Access::Read].map(&question_for);
        questions.sort_by_key(|question| !self.permissions.grants.has_grant(*question));

        for question in questions {
            let decision = self.decide(question);
            if !matches!(
                decision,
                Decision::Denied(Denial::Refused(_) | Denial::Disclosed(_))
            ) {
                return self.allow(question);
            }
        }
        // All three are refused. The client is told of the first.
        self.allow(question_for(Access::Configure))
    }

    /// For topic exchanges: refuses unless the user may publish (or bind) with this routing key. To
    /// be called after [`Session::allow`] has granted access to the exchange itself.
    pub(super) fn allow_topic(
        &mut self,
        access: Access,
        exchange: &str,
        routing_key: &str,
    ) -> Result<(), Refusal> {
        // Most keys are allowed without a look at the exchange's type.
        let permissions = &self.permissions;
        let topics = permissions
            .device_topics
            .as_deref()
            .or(permissions.topics.as_deref());
        let is_allowed = match &self.principal.rights {
            Rights::All | Rights::Local => {
                topics.is_none_or(|topics| topics.allows(access, exchange, routing_key))
            }
            Rights::Scopes(_) | Rights::Remote(_) => exchange.is_empty(),
        };
        if is_allowed {
            return Ok(());
        }

        let catalog = self.catalog.get_or_insert_with(|| self.view.catalog());
        let is_topic_exchange = catalog
            .exchange(&self.vhost, exchange)
            .is_some_and(|exchange| exchange.kind == exchange::Kind::Topic);
        if !is_topic_exchange {
            return Ok(());
        }
        self.allow(Question::Topic(access, exchange, routing_key))
    }

    /// Refuses unless the user's topic permissions let the broker publish to this exchange later on
    /// the user's behalf, as for dead-lettering: with `key`, or with any routing key if that is
    /// `None`. Nothing is checked at that later time, because those messages are confirmed already.
    pub(super) fn allow_forwarded_key(
        &mut self,
        exchange: &str,
        key: Option<&str>,
    ) -> Result<(), Refusal> {
        let catalog = self.catalog();
        // An exchange that does not exist yet may become a topic exchange.
        let has_other_type = catalog
            .exchange(&self.vhost, exchange)
            .is_some_and(|exchange| exchange.kind != exchange::Kind::Topic);
        if has_other_type || exchange.is_empty() {
            return Ok(());
        }

        let question = Question::Topic(Access::Write, exchange, key.unwrap_or("#"));
        if key.is_none()
            && self
                .principal
                .has_key_limit(&catalog, &self.vhost, exchange)
        {
            return Err(self.refusal_for(question, &Denial::Refused(String::new())));
        }
        self.allow(question)
    }

    /// Refuses a message whose `user_id` property names another user, unless the session's user has
    /// the tag `impersonator`.
    pub(super) fn allow_user_id(&mut self, user_id: &str) -> Result<(), Refusal> {
        let is_same_name = self.principal.name == *user_id;
        if is_same_name && self.principal.is_local() {
            return Ok(());
        }
        // Another backend's user may only use a name that no local user has: consumers could not
        // tell the two apart.
        let catalog = self.catalog();
        if is_same_name && catalog.user(user_id).is_none() {
            return Ok(());
        }
        if self.principal.has_tag(&catalog, "impersonator") {
            return Ok(());
        }

        let realm = if is_same_name {
            " of another backend"
        } else {
            ""
        };
        precondition(format!(
            "user_id property set to '{user_id}' but authenticated user was '{}'{realm}",
            self.user
        ))
    }

    /// Refuses unless the user may add or remove this binding.
    pub(super) fn allow_binding(
        &mut self,
        source: &str,
        destination: &Destination,
        key: &str,
    ) -> Result<(), Refusal> {
        match destination {
            Destination::Queue(name) if is_reply_name(name) => {
                let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
                return Err(Refusal::new(Reason::Forbidden, text));
            }
            Destination::Queue(name) => self.allow(Question::Queue(Access::Write, name))?,
            Destination::Exchange(name) => {
                check_exchange_name(name)?;
                check_exchange_name(source)?;
                self.allow(Question::Exchange(Access::Write, name))?;
            }
        }
        self.allow(Question::Exchange(Access::Read, source))?;
        self.allow_topic(Access::Read, source, key)
    }

    /// Reads the user's permissions from the metadata, if they are stored there. If they have
    /// changed, marks what the session holds, such as its consumers, to be checked again.
    pub(super) fn read_permissions(&mut self) {
        let Rights::Local = self.principal.rights else {
            return;
        };
        let catalog = self.catalog();
        let user = &self.principal.name;
        let cached = &mut self.permissions;

        // The metadata replace an entry when it changes, so comparing addresses is enough.
        let topics = catalog.topic_permissions(user, &self.vhost);
        if topics.map(Arc::as_ptr) != cached.topics.as_ref().map(Arc::as_ptr) {
            cached.device_topics = match (topics, &cached.device) {
                (Some(topics), Some(device)) => {
                    topics.of_client(user, &self.vhost, device).map(Box::new)
                }
                _ => None,
            };
            cached.topics = topics.cloned();
            cached.review.is_outdated = true;
        }

        let permission = catalog.permission(user, &self.vhost);
        if permission.map(Arc::as_ptr) != cached.permission.as_ref().map(Arc::as_ptr) {
            cached.granted.clear();
            if cached.permission.is_some() {
                cached.review.is_outdated = true;
            }
            cached.permission = permission.cloned();
        }
    }

    /// Decides whether the user has a permission: from the metadata, the token's scopes or the
    /// backend's earlier answers. If none of them tells, the backend is asked.
    fn decide(&mut self, question: Question<&str>) -> Decision {
        if let Rights::Scopes(scopes) = &self.principal.rights
            && let Question::Topic(..) = question
        {
            let escapes = self
                .permissions
                .device
                .as_ref()
                .is_some_and(|device| device.escapes);
            let likely_position = self.permissions.topic_scope;
            let Some(position) = scopes.find(&self.vhost, question, escapes, likely_position)
            else {
                return Decision::refused();
            };
            if position != likely_position {
                // The search has tried all scopes before this one.
                self.add_work(position);
                self.permissions.topic_scope = position;
            }
            return Decision::Allowed;
        }

        let catalog = self.catalog.get_or_insert_with(|| self.view.catalog());
        let is_allowed = match (&self.permissions.device_topics, question) {
            (Some(topics), Question::Topic(access, exchange, key)) => {
                Some(topics.allows(access, exchange, key))
            }
            _ => self.principal.decide(catalog, &self.vhost, question),
        };
        match is_allowed {
            Some(true) => Decision::Allowed,
            Some(false) => Decision::refused(),
            None => self.decide_by_backend(question),
        }
    }

    /// Decides a question that only the user's backend can answer.
    fn decide_by_backend(&mut self, question: Question<&str>) -> Decision {
        if self.ending != Ending::No {
            // The backend is not asked, because nobody would get its answer.
            return Decision::Awaited;
        }
        if self.permissions.review.is_checking {
            return self.permissions.review.decide(question);
        }
        let grace_ms = self.limits.logins.grace_ms;
        self.permissions
            .grants
            .decide(question, self.now_ms, grace_ms, &mut self.effects)
    }

    /// Makes the refusal that the client gets for a denied permission, and logs a backend's reason.
    #[cold]
    fn refusal_for(&self, question: Question<&str>, denial: &Denial) -> Refusal {
        let (reason, access_to) = match question {
            Question::Vhost(_) => (Reason::NoVhostAccess, "access to".to_owned()),
            Question::Queue(access, name) => (
                Reason::AccessRefused,
                format!("{access} access to queue '{name}' in"),
            ),
            Question::Exchange(access, name) => (
                Reason::AccessRefused,
                format!("{access} access to exchange '{name}' in"),
            ),
            Question::Topic(access, exchange, key) => (
                Reason::AccessRefused,
                format!("{access} access to topic '{key}' in exchange '{exchange}' in"),
            ),
        };
        let mut text = format!(
            "{access_to} vhost '{}' refused for user '{}'",
            self.vhost, self.user
        );

        if let Rights::Remote(remote) = &self.principal.rights {
            let peer = self.endpoints.peer;
            let backend = remote.backend.name();
            let logged = printable(&format!("{text}: {denial}"));
            tracing::warn!(%peer, backend, reason = %logged, "a permission was refused");
            match denial {
                Denial::Refused(_) => {}
                Denial::Disclosed(why) => {
                    text += &format!(" by backend rabbit_auth_backend_{backend}: {why}");
                }
                Denial::Failed(_) => {
                    text += &format!(", backend rabbit_auth_backend_{backend} returned an error");
                }
            }
        }
        Refusal::new(reason, text)
    }
}
