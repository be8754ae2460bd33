//! The name of a queue or an exchange, as replies and errors print it.

use std::fmt;
use std::sync::Arc;

use warren_model::name::VhostName;

/// How replies and errors name a queue or an exchange: `queue 'q' in vhost '/'`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    kind: &'static str,
    vhost: VhostName,
    name: Arc<str>,
}

impl Resource {
    /// Names the queue `name` in `vhost`.
    pub fn queue(vhost: &str, name: &str) -> Self {
        Self {
            kind: "queue",
            vhost: vhost.into(),
            name: name.into(),
        }
    }

    /// Names the exchange `name` in `vhost`.
    pub fn exchange(vhost: &str, name: &str) -> Self {
        Self {
            kind: "exchange",
            vhost: vhost.into(),
            name: name.into(),
        }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}' in vhost '{}'", self.kind, self.name, self.vhost)
    }
}
