//! The data about a connection's publishers and subscriptions that operators see in listings. The
//! fields have RabbitMQ's names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Connection;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConnectionListing {
    pub(crate) publishers: Vec<PublisherInfo>,
    pub(crate) subscriptions: Vec<SubscriptionInfo>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PublisherInfo {
    pub(crate) publisher_id: u8,
    pub(crate) stream: String,
    /// The publisher's name; empty: none.
    pub(crate) reference: String,
    /// How many publishing ids were sent to the stream. A sub-entry has one id, so it counts once.
    pub(crate) published: u64,
    /// How many publishing ids have got a PublishConfirm.
    pub(crate) confirmed: u64,
    /// How many publishing ids have got a PublishError.
    pub(crate) errored: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SubscriptionInfo {
    pub(crate) subscription_id: u8,
    /// The session's id for the consumer that Subscribe has started. In a consumer group, this id
    /// identifies the member.
    pub(crate) consumer: u32,
    pub(crate) stream: String,
    /// How many more chunks the broker may deliver to the subscription.
    pub(crate) credits: u32,
    /// How many messages the subscription was sent.
    pub(crate) consumed: u64,
    /// The offset of the last message that was sent to the subscription.
    pub(crate) offset: u64,
    /// Whether the subscription gets chunks. Only a member of a consumer group can be inactive.
    pub(crate) active: bool,
    /// Whether the subscription is a member of a group with a single active consumer.
    pub(crate) is_single: bool,
    pub(crate) properties: BTreeMap<String, String>,
}

impl Connection {
    /// Describes the connection's publishers and subscriptions for operators.
    pub(super) fn describe_for_operators(&self) -> ConnectionListing {
        let subscriptions = self
            .subscriptions
            .values()
            .map(|subscription| subscription.info.clone())
            .collect();
        ConnectionListing {
            publishers: self.publishers.describe_all(),
            subscriptions,
        }
    }
}
