//! How many connections, channels and queues a vhost or a user may have.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::refusal::Refusal;

/// The names of a vhost's limits.
pub const VHOST_LIMIT_NAMES: &[&str] = &[CONNECTION_LIMIT_NAME, QUEUE_LIMIT_NAME];
/// The names of a user's limits.
pub const USER_LIMIT_NAMES: &[&str] = &[CHANNEL_LIMIT_NAME, CONNECTION_LIMIT_NAME];

const CONNECTION_LIMIT_NAME: &str = "max-connections";
const CHANNEL_LIMIT_NAME: &str = "max-channels";
const QUEUE_LIMIT_NAME: &str = "max-queues";

/// Limits by name. A negative value means no limit; 0 allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits(pub BTreeMap<String, i64>);

impl Limits {
    /// The limit on open connections in the whole cluster, if any.
    pub fn connections_max(&self) -> Option<u64> {
        self.get(CONNECTION_LIMIT_NAME)
    }

    /// The limit on open channels in the whole cluster, if any.
    pub fn channels_max(&self) -> Option<u64> {
        self.get(CHANNEL_LIMIT_NAME)
    }

    /// The limit on the number of queues of all types, if any.
    pub fn queues_max(&self) -> Option<u64> {
        self.get(QUEUE_LIMIT_NAME)
    }

    /// The limit called `name`; `None` if it is not set, or negative.
    fn get(&self, name: &str) -> Option<u64> {
        let limit = self.0.get(name)?;
        u64::try_from(*limit).ok()
    }

    /// Checks the names of the limits. Called before a change is proposed.
    ///
    /// # Errors
    ///
    /// Refuses the first limit whose name is not in `valid_names`.
    pub fn check_names(&self, valid_names: &[&str]) -> Result<(), Refusal> {
        for name in self.0.keys() {
            if !valid_names.contains(&name.as_str()) {
                let choices = valid_names.join(", ");
                return Err(Refusal::InvalidLimit(format!(
                    "<<\"{name}\">> is not a recognised limit; there are {choices}"
                )));
            }
        }
        Ok(())
    }
}

impl FromIterator<(String, i64)> for Limits {
    fn from_iter<I: IntoIterator<Item = (String, i64)>>(limits: I) -> Self {
        Self(limits.into_iter().collect())
    }
}
