//! What a connection tells operators of its publishers and subscriptions. The fields have
//! RabbitMQ's names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Connection;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) publishers: Vec<ListedPublisher>,
    pub(crate) subscriptions: Vec<ListedSubscription>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ListedPublisher {
    pub(crate) publisher_id: u8,
    pub(crate) stream: String,
    /// Its name; empty: none.
    pub(crate) reference: String,
    /// These count publishing ids, so a sub-entry counts once.
    pub(crate) published: u64,
    pub(crate) confirmed: u64,
    pub(crate) errored: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ListedSubscription {
    pub(crate) subscription_id: u8,
    /// The session's number for its first consumer.
    pub(crate) consumer: u32,
    pub(crate) stream: String,
    /// How many more chunks the client takes.
    pub(crate) credits: u32,
    /// The number of messages that it was sent, and the offset of the last one.
    pub(crate) consumed: u64,
    pub(crate) offset: u64,
    /// Whether it gets chunks. Only the member of a group, which `is_single`, may not.
    pub(crate) active: bool,
    pub(crate) is_single: bool,
    pub(crate) properties: BTreeMap<String, String>,
}

impl Connection {
    pub(super) fn listed(&self) -> Listed {
        let subscriptions = self
            .subscriptions
            .values()
            .map(|subscription| subscription.listed.clone())
            .collect();
        Listed {
            publishers: self.publishers.listed(),
            subscriptions,
        }
    }
}
