//! The log's lines about a client. Each names the client's address, user, virtual host and
//! connection name, has a bounded length, and passes the node's [`log_limit`].

use std::fmt::Display;

use tracing::Level;
use warren_directory::client_text::{Quoted, hide_tokens, shortened};
use warren_directory::log_limit::{self, LogLimit, Quota};

use super::Session;

/// The length at which a name is cut, in bytes.
const NAME_LEN_MAX: usize = 256;
/// The length at which a reason is cut, in bytes.
const REASON_LEN_MAX: usize = 1 << 10;

// The lines per minute within the limit of a user in a virtual host. An *application* is all
// connections with one name from one host, so that a client gains nothing by reconnecting.
const APPLICATION_LINES_MAX: u32 = 100;
const CONNECTION_LINES_MAX: u32 = 50;
/// For equal lines about one application.
const REPEATED_LINES_MAX: u32 = 10;

/// The texts that a line has about its client.
struct LoggedClient {
    user: Option<String>,
    vhost: Option<String>,
    connection_name: Option<String>,
}

/// `None` for an empty name, so that the line leaves it out.
fn logged_name(name: &str) -> Option<String> {
    if name.is_empty() {
        return None;
    }
    Some(shortened(&hide_tokens(name), NAME_LEN_MAX))
}

impl Session {
    /// Logs a warning about an error that ends the connection, or that its client would not notice.
    /// `what` says what has happened, such as "connection closed".
    #[cold]
    pub fn log_error(&self, what: &'static str, reason: impl Display) {
        self.log_problem(Level::WARN, what, None, &reason);
    }

    /// Logs a warning about an error that ends a channel, or a link or a consumer in it.
    #[cold]
    pub fn log_channel_error(&self, what: &'static str, channel: u16, reason: impl Display) {
        self.log_problem(Level::WARN, what, Some(channel), &reason);
    }

    /// Logs something that needs no warning, such as a connection's end at a shutdown.
    #[cold]
    pub fn log_notice(&self, what: &'static str, reason: impl Display) {
        self.log_problem(Level::INFO, what, None, &reason);
    }

    /// Sets the name by which the log calls a client whose properties have none.
    pub fn set_fallback_connection_name(&mut self, name: &str) {
        self.login.fallback_connection_name = logged_name(name).map(String::into_boxed_str);
    }

    /// The name that the client has given its connection, or else its client id.
    pub(super) fn connection_name(&self) -> Option<String> {
        let properties = self.login.client_properties.decode();
        for key in ["connection_name", "client_id"] {
            if let Some(name) = properties.get(key).and_then(|value| value.as_str()) {
                return logged_name(name);
            }
        }
        let fallback = self.login.fallback_connection_name.as_deref();
        fallback.map(str::to_owned)
    }

    /// Logs the orderly start or end of the connection.
    pub(super) fn log_connection(&self, what: &'static str, reply_text: Option<&str>) {
        if !tracing::enabled!(Level::INFO) {
            return;
        }
        let client = self.logged_client();
        let application = (self.endpoints.peer.ip(), &client.connection_name);
        // An application may have many connections, each with a start and an end.
        let quota = Quota::new(application, 5 * APPLICATION_LINES_MAX);
        if !self.admit_line(&log_limit::CONNECTIONS, &client, &[quota]) {
            return;
        }

        let reply_text = reply_text.and_then(logged_name);
        tracing::info!(
            peer = %self.endpoints.peer,
            user = client.user.as_deref(),
            vhost = client.vhost.as_deref(),
            connection_name = client.connection_name.as_deref(),
            reply_text = reply_text.as_deref(),
            "{what}"
        );
    }

    fn log_problem(&self, level: Level, what: &str, channel: Option<u16>, reason: &dyn Display) {
        if !tracing::enabled!(Level::WARN) {
            return;
        }
        let client = self.logged_client();
        let reason = shortened(&hide_tokens(&reason.to_string()), REASON_LEN_MAX);
        let peer = self.endpoints.peer;
        let application = (peer.ip(), &client.connection_name);
        let quotas = [
            Quota::new(application, APPLICATION_LINES_MAX),
            Quota::new(self.id.id, CONNECTION_LINES_MAX),
            Quota::new((application, what, &reason), REPEATED_LINES_MAX),
        ];
        if !self.admit_line(&log_limit::CLIENT_ERRORS, &client, &quotas) {
            return;
        }

        let user = client.user.as_deref();
        let vhost = client.vhost.as_deref();
        let connection_name = client.connection_name.as_deref();
        let reason = reason.as_str();
        if level == Level::WARN {
            tracing::warn!(%peer, user, vhost, connection_name, channel, reason, "{what}");
        } else {
            tracing::info!(%peer, user, vhost, connection_name, channel, reason, "{what}");
        }
    }

    /// Counts a line towards `limit`, or towards that for strangers if nobody has logged in.
    fn admit_line(&self, limit: &LogLimit, client: &LoggedClient, quotas: &[Quota]) -> bool {
        let Some(user) = &client.user else {
            let source = format!("address {}", self.endpoints.peer.ip());
            return log_limit::HANDSHAKE_ERRORS.admit(&source, quotas);
        };
        let vhost = client.vhost.as_deref().unwrap_or_default();
        let source = format!("user {} in vhost {}", Quoted(user), Quoted(vhost));
        limit.admit(&source, quotas)
    }

    fn logged_client(&self) -> LoggedClient {
        LoggedClient {
            user: logged_name(&self.display_user_name),
            vhost: logged_name(&self.vhost),
            connection_name: self.connection_name(),
        }
    }
}
