//! The session in which the HTTP API executes a user's requests, and the checks that a protocol's
//! encoding would make.

use warren_machines::auth::HttpCaller;
use warren_model::message::InvalidProperties;
use warren_model::types::{ShortStr, Table};
use warren_session::internal::Client;
use warren_session::session::{Limits, Reason, Refusal};

use super::Api;

/// The bytes that precede a message's properties in the frame that an AMQP consumer gets.
const PROPERTIES_OFFSET: usize = 12;

/// Opens a session of the requesting user.
pub(super) async fn open(api: &Api, user: &HttpCaller, vhost: &str) -> Result<Client, Refusal> {
    let sessions = &api.budget_of(user).sessions;
    let closed = |error| {
        Refusal::new(
            Reason::InternalError,
            format!("the node does not serve clients: {error}"),
        )
    };
    let permit = sessions.acquire_permit().await.map_err(closed)?;
    Client::open(
        sessions.shared(),
        (user.principal.clone(), user.client_address),
        vhost,
        Some(permit),
    )
    .await
}

/// Converts a name or property to a short string, or refuses it if it is too long to be stored.
pub(super) fn short(text: &str) -> Result<ShortStr, Refusal> {
    ShortStr::new(text).map_err(|_| {
        let shown: String = text.chars().take(32).collect();
        Refusal::new(
            Reason::PreconditionFailed,
            format!("'{shown}...' is longer than 255 bytes"),
        )
    })
}

/// Refuses arguments that are too large, or nested too deep to be read back once they are stored.
pub(super) fn check_arguments(arguments: &Table, limits: &Limits) -> Result<(), Refusal> {
    let encoded = arguments.to_bytes();
    check_encoded_len("arguments", encoded.len(), limits)?;
    Table::decode(&encoded).map_err(InvalidProperties::from)?;
    Ok(())
}

/// Refuses what an AMQP client could neither send nor receive, because it does not fit into one
/// frame.
pub(super) fn check_encoded_len(what: &str, len: usize, limits: &Limits) -> Result<(), Refusal> {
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
