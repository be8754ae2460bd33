//! Checks of the user's permissions.
//!
//! A *backend* is a source of logins and permissions, such as an LDAP server. A *local* user is one
//! whose permissions are in the metadata. A *review* checks again the permissions for all that the
//! session holds. A *device* is a client with a client id, as in MQTT. A check is *pending* while
//! it waits for the backend's answer.

use std::collections::VecDeque;
use std::sync::Arc;

use warren_directory::direct_reply::is_reply_name;
use warren_machines::auth::{DenialReason, IdentifiedClient, PermissionCheck, PermissionSource};
use warren_machines::metadata::{
    Access, Destination, LocalDecision, Permission, TopicPermissions, check_exchange_name,
};
use warren_model::exchange;

use super::lifecycle::ShutdownStage;
use super::permission_cache::{Decision, PermissionCache};
use super::review::PermissionReview;
use super::{Reason, Refusal, Session, precondition_failed};

/// Maximum number of successful permission checks that a session remembers.
const RECENTLY_ALLOWED_MAX: usize = 12;

/// A permission that a protocol asks the session to check, either before the client uses it or
/// again later. Requests and publishes do not need this, because the session checks them itself.
#[derive(Clone, Copy)]
pub enum RequiredPermission<'a> {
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
    vhost_permission: Option<Arc<Permission>>,
    /// Whether `permission` and `topics` were read from the metadata in this turn.
    pub(super) is_loaded_this_turn: bool,
    /// A local user's permissions for topic exchanges; `None`: every routing key is allowed.
    topic_permissions: Option<Arc<TopicPermissions>>,
    /// The client id and virtual host of a client that has a client id, such as an MQTT client.
    pub(super) device: Option<Box<IdentifiedClient>>,
    /// `topics` with the client's id filled in; `None` unless they depend on it.
    device_topic_permissions: Option<Box<TopicPermissions>>,
    /// Recent successful checks of queues and exchanges, to save matching regular expressions or
    /// scopes again.
    pub(super) recently_allowed: VecDeque<PermissionCheck>,
    /// The position of the token's scope that has allowed the last routing key. It probably allows
    /// the next one too.
    last_topic_scope_index: usize,
    /// The cached answers of the user's remote backend, and the checks that it has yet to answer.
    pub(super) backend_cache: PermissionCache,
    /// The state of checking again the permissions for what the session holds, such as its
    /// consumers.
    pub(super) review: PermissionReview,
}

impl Session {
    /// Refuses unless the user has this permission. If the reason is
    /// [`Reason::AuthorizationPending`], the user's backend has not answered yet, and the protocol
    /// repeats the check at [`Event::RetryChecks`](super::Event::RetryChecks).
    pub fn check_permission(&mut self, need: RequiredPermission<'_>) -> Result<(), Refusal> {
        match need {
            RequiredPermission::Queue(access, name) => {
                self.authorize(PermissionCheck::Queue(access, name))
            }
            RequiredPermission::Exchange(access, name) => {
                self.authorize(PermissionCheck::Exchange(access, name))
            }
            RequiredPermission::Publish(exchange, routing_key) => {
                self.check_publish_target(exchange, routing_key)
            }
            RequiredPermission::UserId(user_id) => self.authorize_user_id(user_id),
            RequiredPermission::Binding(source, destination, key) => {
                self.authorize_binding(source, destination, key)
            }
        }
    }

    /// Refuses unless the user is known to have this permission. The reason is
    /// [`Reason::AuthorizationPending`] while the user's backend is being asked.
    pub(super) fn authorize(&mut self, mut question: PermissionCheck<&str>) -> Result<(), Refusal> {
        // Permissions call the default exchange by this name, as in RabbitMQ.
        if let PermissionCheck::Exchange(_, name @ "") = &mut question {
            *name = "amq.default";
        }
        if !self.permissions.is_loaded_this_turn {
            self.permissions.is_loaded_this_turn = true;
            self.reload_permissions();
        }

        let recent = &self.permissions.recently_allowed;
        if recent
            .iter()
            .any(|granted| granted.map_names(String::as_str) == question)
        {
            return Ok(());
        }
        match self.decide_permission(question) {
            Decision::Allowed => {
                self.remember_allowed(question);
                Ok(())
            }
            Decision::Denied(denial) => Err(self.permission_refusal(question, &denial)),
            Decision::Pending => Err(Refusal::new(
                Reason::AuthorizationPending,
                "the user's backend has not answered yet",
            )),
        }
    }

    /// Remembers a successful check of a queue or exchange. A remote backend's answers expire, so
    /// only [`PermissionCache`] keeps those.
    fn remember_allowed(&mut self, question: PermissionCheck<&str>) {
        let is_about_resource = matches!(
            question,
            PermissionCheck::Queue(..) | PermissionCheck::Exchange(..)
        );
        if !is_about_resource || matches!(self.principal.rights, PermissionSource::Remote(_)) {
            return;
        }
        let granted = &mut self.permissions.recently_allowed;
        if granted.len() == RECENTLY_ALLOWED_MAX {
            granted.pop_front();
        }
        granted.push_back(question.map_names(ToString::to_string));
    }

    /// Refuses unless the user has at least one of the configure, write and read permissions for a
    /// queue or exchange. `check_for_access` builds the permission check for one kind of access.
    pub(super) fn authorize_any_access<'a>(
        &mut self,
        check_for_access: impl Fn(Access) -> PermissionCheck<&'a str>,
    ) -> Result<(), Refusal> {
        // Permissions that are in the cache are tried first: refusals are not cached, so the
        // backend would be asked for them again each time.
        let mut questions = [Access::Configure, Access::Write, Access::Read].map(&check_for_access);
        questions.sort_by_key(|question| !self.permissions.backend_cache.is_cached(*question));

        for question in questions {
            let decision = self.decide_permission(question);
            if !matches!(
                decision,
                Decision::Denied(
                    DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_)
                )
            ) {
                return self.authorize(question);
            }
        }
        // All three are refused. The client is told of the first.
        self.authorize(check_for_access(Access::Configure))
    }

    /// For topic exchanges: refuses unless the user may publish (or bind) with this routing key. To
    /// be called after [`Session::authorize`] has granted access to the exchange itself.
    pub(super) fn authorize_topic(
        &mut self,
        access: Access,
        exchange: &str,
        routing_key: &str,
    ) -> Result<(), Refusal> {
        // Most keys are allowed without a look at the exchange's type.
        let permissions = &self.permissions;
        let topics = permissions
            .device_topic_permissions
            .as_deref()
            .or(permissions.topic_permissions.as_deref());
        let is_allowed = match &self.principal.rights {
            PermissionSource::All | PermissionSource::Local => {
                topics.is_none_or(|topics| topics.allows(access, exchange, routing_key))
            }
            PermissionSource::Scopes(_) | PermissionSource::Remote(_) => exchange.is_empty(),
        };
        if is_allowed {
            return Ok(());
        }

        let catalog = self
            .catalog
            .get_or_insert_with(|| self.metadata_view.catalog());
        let is_topic_exchange = catalog
            .exchange(&self.vhost, exchange)
            .is_some_and(|exchange| exchange.kind == exchange::Kind::Topic);
        if !is_topic_exchange {
            return Ok(());
        }
        self.authorize(PermissionCheck::Topic(access, exchange, routing_key))
    }

    /// Refuses unless the user's topic permissions let the broker publish to this exchange later on
    /// the user's behalf, as for dead-lettering: with `key`, or with any routing key if that is
    /// `None`. Nothing is checked at that later time, because those messages are confirmed already.
    pub(super) fn authorize_forwarded_key(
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

        let question = PermissionCheck::Topic(Access::Write, exchange, key.unwrap_or("#"));
        if key.is_none()
            && self
                .principal
                .has_routing_key_restriction(&catalog, &self.vhost, exchange)
        {
            return Err(self.permission_refusal(question, &DenialReason::Refused(String::new())));
        }
        self.authorize(question)
    }

    /// Refuses a message whose `user_id` property names another user, unless the session's user has
    /// the tag `impersonator`.
    pub(super) fn authorize_user_id(&mut self, user_id: &str) -> Result<(), Refusal> {
        let is_same_name = self.principal.name == *user_id;
        if is_same_name && self.principal.is_internal_user() {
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
        precondition_failed(format!(
            "user_id property set to '{user_id}' but authenticated user was '{}'{realm}",
            self.display_user_name
        ))
    }

    /// Refuses unless the user may add or remove this binding.
    pub(super) fn authorize_binding(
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
            Destination::Queue(name) => {
                self.authorize(PermissionCheck::Queue(Access::Write, name))?
            }
            Destination::Exchange(name) => {
                check_exchange_name(name)?;
                check_exchange_name(source)?;
                self.authorize(PermissionCheck::Exchange(Access::Write, name))?;
            }
        }
        self.authorize(PermissionCheck::Exchange(Access::Read, source))?;
        self.authorize_topic(Access::Read, source, key)
    }

    /// Reads the user's permissions from the metadata, if they are stored there. If they have
    /// changed, marks what the session holds, such as its consumers, to be checked again.
    pub(super) fn reload_permissions(&mut self) {
        let PermissionSource::Local = self.principal.rights else {
            return;
        };
        let catalog = self.catalog();
        let user = &self.principal.name;
        let cached = &mut self.permissions;

        // The metadata replace an entry when it changes, so comparing addresses is enough.
        let topics = catalog.topic_permissions(user, &self.vhost);
        if topics.map(Arc::as_ptr) != cached.topic_permissions.as_ref().map(Arc::as_ptr) {
            cached.device_topic_permissions = match (topics, &cached.device) {
                (Some(topics), Some(device)) => topics
                    .expanded_for_client(user, &self.vhost, device)
                    .map(Box::new),
                _ => None,
            };
            cached.topic_permissions = topics.cloned();
            cached.review.have_permissions_changed = true;
        }

        let permission = catalog.permission(user, &self.vhost);
        if permission.map(Arc::as_ptr) != cached.vhost_permission.as_ref().map(Arc::as_ptr) {
            cached.recently_allowed.clear();
            if cached.vhost_permission.is_some() {
                cached.review.have_permissions_changed = true;
            }
            cached.vhost_permission = permission.cloned();
        }
    }

    /// Decides whether the user has a permission: from the metadata, the token's scopes or the
    /// backend's earlier answers. If none of them tells, the backend is asked.
    fn decide_permission(&mut self, question: PermissionCheck<&str>) -> Decision {
        if let PermissionSource::Scopes(scopes) = &self.principal.rights
            && let PermissionCheck::Topic(..) = question
        {
            let escapes = self
                .permissions
                .device
                .as_ref()
                .is_some_and(|device| device.escapes_dots);
            let likely_position = self.permissions.last_topic_scope_index;
            let Some(position) =
                scopes.find_allowing_scope(&self.vhost, question, escapes, likely_position)
            else {
                return Decision::refused();
            };
            if position != likely_position {
                // The search has tried all scopes before this one.
                self.add_work_steps(position);
                self.permissions.last_topic_scope_index = position;
            }
            return Decision::Allowed;
        }

        let catalog = self
            .catalog
            .get_or_insert_with(|| self.metadata_view.catalog());
        let decision = match (&self.permissions.device_topic_permissions, question) {
            (Some(topics), PermissionCheck::Topic(access, exchange, key)) => {
                LocalDecision::allowed_if(topics.allows(access, exchange, key))
            }
            _ => self
                .principal
                .decide_permission_locally(catalog, &self.vhost, question),
        };
        match decision {
            LocalDecision::Allowed => Decision::Allowed,
            LocalDecision::Denied => Decision::refused(),
            LocalDecision::AskBackend => self.decide_by_backend(question),
        }
    }

    /// Decides a permission that only the user's remote backend can give: from the backend's cached
    /// answers, or by asking it.
    fn decide_by_backend(&mut self, question: PermissionCheck<&str>) -> Decision {
        if self.shutdown_stage != ShutdownStage::NotStarted {
            // The backend is not asked, because nobody would get its answer.
            return Decision::Pending;
        }
        if self.permissions.review.is_inside_review_check {
            return self.permissions.review.decide(question);
        }
        let grace_ms = self.limits.login_backends.outage_grace_ms;
        self.permissions
            .backend_cache
            .decide(question, self.now_ms, grace_ms, &mut self.effects)
    }

    /// Makes the refusal that the client gets for a denied permission, and logs a backend's reason.
    #[cold]
    fn permission_refusal(
        &self,
        question: PermissionCheck<&str>,
        denial: &DenialReason,
    ) -> Refusal {
        let (reason, access_to) = match question {
            PermissionCheck::Vhost(_) => (Reason::NoVhostAccess, "access to".to_owned()),
            PermissionCheck::Queue(access, name) => (
                Reason::AccessRefused,
                format!("{access} access to queue '{name}' in"),
            ),
            PermissionCheck::Exchange(access, name) => (
                Reason::AccessRefused,
                format!("{access} access to exchange '{name}' in"),
            ),
            PermissionCheck::Topic(access, exchange, key) => (
                Reason::AccessRefused,
                format!("{access} access to topic '{key}' in exchange '{exchange}' in"),
            ),
        };
        let mut text = format!(
            "{access_to} vhost '{}' refused for user '{}'",
            self.vhost, self.display_user_name
        );

        if let PermissionSource::Remote(remote) = &self.principal.rights {
            let backend = remote.backend.name();
            let reason = format!("{text} by the backend {backend}: {denial}");
            self.log_error("a permission was refused", reason);
            match denial {
                DenialReason::Refused(_) => {}
                DenialReason::RefusedWithPublicReason(why) => {
                    text += &format!(" by backend rabbit_auth_backend_{backend}: {why}");
                }
                DenialReason::NoUsableAnswer(_) => {
                    text += &format!(", backend rabbit_auth_backend_{backend} returned an error");
                }
            }
        }
        Refusal::new(reason, text)
    }
}
