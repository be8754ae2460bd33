//! The sessions in which operations do what otherwise only clients do: declare, bind, publish, get
//! and delete, with the permissions and the limits of a user.

use actix::ArbiterHandle;
use serde_json::{Map, Value};
use warren_api::arguments::table_from_json;
use warren_api::caller::has_remote_permissions;
use warren_api::{Caller, Cause, Failure};
use warren_codec::amqp091::Exception;
use warren_model::message::InvalidProperties;
use warren_model::types::{ShortStr, Table};
use warren_net::listener::InternalSessions;
use warren_session::internal::Client;
use warren_session::session::{Answer, Limits, Reason, Refusal, Request};

use crate::Broker;

/// The bytes that precede a message's properties in the frame that an AMQP consumer gets.
const PROPERTIES_OFFSET: usize = 12;

/// What a node has once it serves clients.
pub struct UserSessions {
    local: InternalSessions,
    /// For users whose requests may wait for a login backend, so that a slow backend holds up
    /// nobody else.
    remote: InternalSessions,
    /// The thread for such sessions. They must not run on that of the metadata.
    pub thread: ArbiterHandle,
}

impl UserSessions {
    pub fn new(sessions: InternalSessions, thread: ArbiterHandle) -> Self {
        Self {
            remote: sessions.with_own_permits(),
            local: sessions,
            thread,
        }
    }

    /// The limits of all sessions.
    pub fn limits(&self) -> &Limits {
        &self.local.shared().limits
    }
}

/// Opens a session of the caller's user. If the node has no session left, it waits for one.
pub async fn open(broker: &Broker, caller: &Caller, vhost: &str) -> Result<Client, Refusal> {
    let not_serving = |reason: &dyn std::fmt::Display| {
        let text = format!("the node does not serve clients: {reason}");
        Refusal::new(Reason::InternalError, text)
    };
    let Some(user) = caller.user() else {
        return Err(Refusal::new(Reason::AccessRefused, "nobody is logged in"));
    };
    let all = broker
        .user_sessions()
        .map_err(|_| not_serving(&"it is starting"))?;
    let sessions = if has_remote_permissions(user) {
        &all.remote
    } else {
        &all.local
    };

    let permit = sessions
        .acquire_permit()
        .await
        .map_err(|error| not_serving(&error))?;
    let login = (user.principal.clone(), user.client_address);
    Client::open(sessions.shared(), login, vhost, Some(permit)).await
}

/// Executes one request in a session of the caller's user.
pub async fn execute(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    request: Request<'_>,
) -> Result<(), Failure> {
    ask(broker, caller, vhost, request).await?;
    Ok(())
}

/// Executes one request in a session of the caller's user, and returns the session's answer.
pub(crate) async fn ask(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    request: Request<'_>,
) -> Result<Answer, Failure> {
    let mut client = open(broker, caller, vhost).await.map_err(failure_of)?;
    let answer = client.request(request).await.map_err(failure_of)?;
    client.close().await.map_err(failure_of)?;
    broker.caches.invalidate();
    Ok(answer)
}

/// What the caller is told about a session's refusal.
pub fn failure_of(refusal: Refusal) -> Failure {
    match refusal.reason {
        Reason::AccessRefused
        | Reason::Expired
        | Reason::Forbidden
        | Reason::NoVhost
        | Reason::NoVhostAccess
        | Reason::ClientLimit => Failure::not_authorised("Access refused."),
        Reason::InternalError
        | Reason::Exhausted
        | Reason::Forced
        | Reason::Shutdown
        | Reason::AuthorizationPending => Failure::new(Cause::Unavailable, refusal.text),
        Reason::NotFound => Failure::missing(refusal.text),
        Reason::Locked
        | Reason::PreconditionFailed
        | Reason::Conflict
        | Reason::LimitReached
        | Reason::NotSupported => Failure::invalid(refusal.text),
    }
}

/// What the caller is told about a refusal to publish or to get messages. As in RabbitMQ, the text
/// of a client's mistake begins with the AMQP reply code and its name.
pub fn failure_with_reply_code(refusal: Refusal) -> Failure {
    let failure = failure_of(refusal.clone());
    if matches!(failure.kind, Cause::NotAuthorised | Cause::Unavailable) {
        return failure;
    }
    let exception = Exception::from(refusal);
    Failure::invalid(format!("{} {exception}", exception.code.code()))
}

/// Converts the arguments of a declaration or a binding into an AMQP table, and checks its size.
pub fn arguments_of(broker: &Broker, arguments: &Map<String, Value>) -> Result<Table, Failure> {
    let table = table_from_json(arguments).map_err(|error| Failure::invalid(error.to_string()))?;
    check_arguments(&table, broker.user_sessions()?.limits()).map_err(failure_of)?;
    Ok(table)
}

/// Converts a name or property to a short string, or refuses it if it is too long to be stored.
pub fn short(text: &str) -> Result<ShortStr, Refusal> {
    ShortStr::new(text).map_err(|_| {
        let shown: String = text.chars().take(32).collect();
        Refusal::new(
            Reason::PreconditionFailed,
            format!("'{shown}...' is longer than 255 bytes"),
        )
    })
}

/// Refuses arguments that are too large, or nested too deep to be read back once they are stored.
pub fn check_arguments(arguments: &Table, limits: &Limits) -> Result<(), Refusal> {
    let encoded = arguments.to_bytes();
    check_encoded_len("arguments", encoded.len(), limits)?;
    Table::decode(&encoded).map_err(InvalidProperties::from)?;
    Ok(())
}

/// Refuses what an AMQP client could neither send nor receive, because it does not fit into one
/// frame.
pub fn check_encoded_len(what: &str, len: usize, limits: &Limits) -> Result<(), Refusal> {
    let max = (limits.frame_max as usize).saturating_sub(PROPERTIES_OFFSET);
    if len <= max {
        return Ok(());
    }
    let text = format!("the {what} have {len} bytes, and frame_max allows {max}");
    Err(Refusal::new(Reason::PreconditionFailed, text))
}

#[cfg(test)]
mod tests {
    use warren_model::types::Value;
    use warren_model::types::table::DEPTH_MAX;

    use super::*;

    fn with_one(value: impl Into<Value>) -> Table {
        let mut table = Table::new();
        table.insert("a", value);
        table
    }

    #[test]
    fn arguments_are_bounded_in_size_and_depth() {
        let is_accepted = |table: Table| check_arguments(&table, &Limits::default()).is_ok();
        assert!(is_accepted(with_one("x".repeat(100_000))));
        assert!(!is_accepted(with_one("x".repeat(200_000))));
        let nested = |depth: usize| (1..depth).fold(Table::new(), |inner, _| with_one(inner));
        assert!(is_accepted(nested(DEPTH_MAX)));
        assert!(!is_accepted(nested(DEPTH_MAX + 1)));
    }
}
