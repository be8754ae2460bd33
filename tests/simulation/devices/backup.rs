//! What a backup must have of the MQTT store.

use std::collections::{BTreeMap, BTreeSet};

use warren_model::message;
use warren_mqtt::wire::Saved;
use warren_proto::backup::Message;

use super::promises::number_in;
use crate::world::World;

/// The lasting sessions, and by routing key the last retained messages, that were acknowledged at
/// some time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stored {
    client_ids: BTreeSet<String>,
    retained: BTreeMap<Vec<u8>, usize>,
}

impl World {
    pub(crate) fn stored_for_devices(&self) -> Stored {
        let Some(devices) = &self.devices else {
            return Stored::default();
        };
        let lasting = devices
            .all
            .iter()
            .filter(|device| device.is_lasting && device.accepted.is_some());
        let retained = devices.shared.promises.retained.iter();
        Stored {
            client_ids: lasting.map(|device| device.client_id.clone()).collect(),
            retained: retained
                .map(|(topic, number)| (topic.replace('/', ".").into(), *number))
                .collect(),
        }
    }
}

impl Stored {
    /// Checks the store's messages in a backup that began later.
    pub(crate) fn check<'a>(
        &self,
        messages: impl Iterator<Item = &'a Message>,
    ) -> Result<(), String> {
        let mut missing = self.clone();
        for Message { state, payload } in messages {
            let state = state.clone().unwrap_or_default();
            let saved = <Saved as prost::Message>::decode(&state.own[..])
                .map_err(|error| error.to_string())?;
            if let Some(session) = saved.session {
                missing.client_ids.remove(&session.client_id);
            } else if let Some(read) = message::Message::read(payload)
                .ok()
                .filter(|_| saved.retained_by.is_some())
            {
                let number = number_in(&read.body(payload));
                missing
                    .retained
                    .retain(|key, least| key != read.stored.routing_key || number < Some(*least));
            }
        }
        if missing == Self::default() {
            Ok(())
        } else {
            Err(format!("lacks {missing:?}"))
        }
    }
}
