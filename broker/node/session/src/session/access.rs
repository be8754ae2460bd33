//! Checks of the user's permissions.

use super::review::Review;
use std::collections::VecDeque;
use std::sync::Arc;

use warren_directory::direct_reply::is_reply_name;
use warren_machines::auth::{Denial, Device, Question, Rights};
use warren_machines::metadata::{
    Access, Destination, Permission, TopicPermissions, check_exchange_name,
};
use warren_model::exchange;

use super::grants::Grants;
use super::life::Ending;
use super::opening::printable;
use super::{Reason, Refusal, Session, precondition};

/// Maximum number of remembered successful checks.
const GRANTED_MAX: usize = 12;

/// What a protocol can have checked ahead of its use, or again. Requests and publishes make their
/// own checks.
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
    /// A local user's entry in the metadata, by which a change is noticed.
    permission: Option<Arc<Permission>>,
    /// Whether `permission` and `topics` were read from the metadata in this turn.
    pub(super) is_current: bool,
    /// A local user's permissions for topic exchanges; `None`: every routing key is allowed.
    topics: Option<Arc<TopicPermissions>>,
    /// What a client with an id has said of itself, and `topics` with that filled in if they depend
    /// on it.
    pub(super) device: Option<Box<Device>>,
    own_topics: Option<Box<TopicPermissions>>,
    /// Recent successful checks of queues and exchanges, to save matching regular expressions or
    /// scopes again.
    pub(super) granted: VecDeque<Question>,
    /// The position of the token's scope that has allowed the last routing key. It probably allows
    /// the next one too.
    topic_scope: usize,
    pub(super) grants: Grants,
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

    /// Refuses unless the user is known to have this permission.
    pub(super) fn allow(&mut self, mut question: Question<&str>) -> Result<(), Refusal> {
        if let Question::Exchange(_, name @ "") = &mut question {
            *name = "amq.default";
        }
        if !std::mem::replace(&mut self.permissions.is_current, true) {
            self.read_permissions();
        }
        if self
            .permissions
            .granted
            .iter()
            .any(|granted| granted.map(String::as_str) == question)
        {
            return Ok(());
        }
        let undecided =
            || Refusal::new(Reason::Undecided, "the user's backend has not answered yet");
        self.decide(question)
            .ok_or_else(undecided)?
            .map_err(|denial| self.refusal(question, &denial))?;
        if matches!(question, Question::Queue(..) | Question::Exchange(..))
            && !matches!(self.principal.rights, Rights::Remote(_))
        {
            let granted = &mut self.permissions.granted;
            if granted.len() == GRANTED_MAX {
                granted.pop_front();
            }
            granted.push_back(question.map(ToString::to_string));
        }
        Ok(())
    }

    /// Refuses unless the user has at least one permission for a queue or exchange.
    pub(super) fn allow_any<'a>(
        &mut self,
        question: impl Fn(Access) -> Question<&'a str>,
    ) -> Result<(), Refusal> {
        let mut questions = [Access::Configure, Access::Write, Access::Read].map(&question);
        // Refusals are not remembered, and would be asked for again each time.
        questions.sort_by_key(|question| !self.permissions.grants.has(*question));
        let is_refused =
            |answer| matches!(answer, Some(Err(Denial::Refused(_) | Denial::Disclosed(_))));
        let open = questions
            .into_iter()
            .find(|question| !is_refused(self.decide(*question)));
        self.allow(open.unwrap_or_else(|| question(Access::Configure)))
    }

    /// For topic exchanges: refuses unless the user may publish (or bind) with this routing key. To
    /// be called after [`Session::allow`] has granted access to the exchange itself.
    pub(super) fn allow_topic(
        &mut self,
        access: Access,
        exchange: &str,
        routing_key: &str,
    ) -> Result<(), Refusal> {
        let topics = self
            .permissions
            .own_topics
            .as_deref()
            .or(self.permissions.topics.as_deref());
        let is_allowed = match &self.principal.rights {
            Rights::All | Rights::Local => {
                topics.is_none_or(|topics| topics.allows(access, exchange, routing_key))
            }
            Rights::Scopes(_) | Rights::Remote(_) => exchange.is_empty(),
        };
        if is_allowed {
            return Ok(());
        }
        match self
            .catalog
            .get_or_insert_with(|| self.view.catalog())
            .exchange(&self.vhost, exchange)
        {
            Some(known) if known.kind == exchange::Kind::Topic => {
                self.allow(Question::Topic(access, exchange, routing_key))
            }
            _ => Ok(()),
        }
    }

    /// Refuses unless the user may have the broker publish to this exchange later: with this key,
    /// or else with any. Nothing is checked then, because those messages are confirmed already.
    pub(super) fn allow_forwarded_key(
        &mut self,
        exchange: &str,
        key: Option<&str>,
    ) -> Result<(), Refusal> {
        let catalog = self.catalog();
        let question = Question::Topic(Access::Write, exchange, key.unwrap_or("#"));
        // An exchange that does not exist yet may become a topic exchange.
        if catalog
            .exchange(&self.vhost, exchange)
            .is_some_and(|it| it.kind != exchange::Kind::Topic)
            || exchange.is_empty()
        {
            return Ok(());
        }
        match key.is_none()
            && self
                .principal
                .has_key_limit(&catalog, &self.vhost, exchange)
        {
            true => Err(self.refusal(question, &Denial::Refused(String::new()))),
            false => self.allow(question),
        }
    }

    /// Refuses a message whose `user_id` property names another user, unless the session's user has
    /// the tag `impersonator`.
    pub(super) fn allow_user_id(&mut self, user_id: &str) -> Result<(), Refusal> {
        let is_own = self.principal.name == *user_id;
        if is_own && self.principal.is_local() {
            return Ok(());
        }
        let catalog = self.catalog();
        // Consumers could not tell a namesake from the local user.
        if is_own && catalog.user(user_id).is_none() {
            return Ok(());
        }
        if self.principal.has_tag(&catalog, "impersonator") {
            return Ok(());
        }
        let realm = if is_own { " of another backend" } else { "" };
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

    pub(super) fn read_permissions(&mut self) {
        let Rights::Local = self.principal.rights else {
            return;
        };
        let catalog = self.catalog();
        let known = &mut self.permissions;
        let permission = catalog.permission(&self.principal.name, &self.vhost);
        let topics = catalog.topic_permissions(&self.principal.name, &self.vhost);
        if topics.map(Arc::as_ptr) != known.topics.as_ref().map(Arc::as_ptr) {
            let own =
                || topics?.of_client(&self.principal.name, &self.vhost, known.device.as_ref()?);
            known.own_topics = own().map(Box::new);
            known.topics = topics.cloned();
            known.review.is_outdated = true;
        }
        if permission.map(Arc::as_ptr) != known.permission.as_ref().map(Arc::as_ptr) {
            known.granted.clear();
            known.review.is_outdated |= known.permission.is_some();
            known.permission = permission.cloned();
        }
    }

    /// `None`: the backend is being asked.
    fn decide(&mut self, question: Question<&str>) -> Option<Result<(), Denial>> {
        if let (Rights::Scopes(scopes), Question::Topic(..)) = (&self.principal.rights, question) {
            let escapes = self
                .permissions
                .device
                .as_ref()
                .is_some_and(|device| device.escapes);
            let Some(at) =
                scopes.find(&self.vhost, question, escapes, self.permissions.topic_scope)
            else {
                return Some(Err(Denial::Refused(String::new())));
            };
            let likely = std::mem::replace(&mut self.permissions.topic_scope, at);
            self.add_work(if at == likely { 0 } else { at });
            return Some(Ok(()));
        }
        let catalog = self.catalog.get_or_insert_with(|| self.view.catalog());
        let decision = match (&self.permissions.own_topics, question) {
            (Some(topics), Question::Topic(access, exchange, key)) => {
                Some(topics.allows(access, exchange, key))
            }
            _ => self.principal.decide(catalog, &self.vhost, question),
        };
        match decision {
            Some(true) => Some(Ok(())),
            Some(false) => Some(Err(Denial::Refused(String::new()))),
            // Nobody would hear the backend's answer.
            None if self.ending != Ending::No => None,
            None => self.permissions.review.decide(question).or_else(|| {
                self.permissions.grants.decide(
                    question,
                    (self.now_ms, self.limits.logins.grace_ms),
                    &mut self.effects,
                )
            }),
        }
    }

    /// Logs a backend's reason, and returns what the client is told.
    #[cold]
    fn refusal(&self, question: Question<&str>, denial: &Denial) -> Refusal {
        let (reason, what) = match question {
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
            "{what} vhost '{}' refused for user '{}'",
            self.vhost, self.user
        );
        if let Rights::Remote(remote) = &self.principal.rights {
            let peer = self.endpoints.peer;
            let backend = remote.backend.name();
            let why = printable(&format!("{text}: {denial}"));
            tracing::warn!(%peer, backend, reason = %why, "a permission was refused");
            match denial {
                Denial::Refused(_) => {}
                Denial::Disclosed(why) => {
                    text += &format!(" by backend rabbit_auth_backend_{backend}: {why}")
                }
                Denial::Failed(_) => {
                    text += &format!(", backend rabbit_auth_backend_{backend} returned an error")
                }
            }
        }
        Refusal::new(reason, text)
    }
}
