//! The data about a connection's publishers and subscriptions that operators see in listings. The
//! fields have RabbitMQ's names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Connection;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ConnectionListing {
    pub publishers: Vec<PublisherInfo>,
    pub subscriptions: Vec<SubscriptionInfo>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PublisherInfo {
    pub publisher_id: u8,
    pub stream: String,
    /// The publisher's name; empty: none.
    pub reference: String,
    /// How many publishing ids were sent to the stream. A sub-entry has one id, so it counts once.
    pub published: u64,
    /// How many publishing ids have got a PublishConfirm.
    pub confirmed: u64,
    /// How many publishing ids have got a PublishError.
    pub errored: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SubscriptionInfo {
    pub subscription_id: u8,
    /// The session's id for the consumer that Subscribe has started. In a consumer group, this id
    /// identifies the member.
    pub consumer: u32,
    pub stream: String,
    /// How many more chunks the broker may deliver to the subscription.
    pub credits: u32,
    /// How many messages the subscription was sent.
    pub consumed: u64,
    /// The offset of the last message that was sent to the subscription.
    pub offset: u64,
    /// Whether the subscription gets chunks. Only a member of a consumer group can be inactive.
    pub active: bool,
    /// Whether the subscription is a member of a group with a single active consumer.
    pub is_single: bool,
    pub properties: BTreeMap<String, String>,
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
