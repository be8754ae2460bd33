//! Finds the names of the connections that hold messages. A queue knows only their sessions.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use warren_api::{Handlers, Query};
use warren_proto::record::SessionId;

use super::scan::Step;
use super::selection::check_format_version;
use crate::{Broker, peers};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add_query::<ConnectionNames>(broker);
}

/// Asks a node for the names of those of these sessions' connections that it serves.
#[derive(Serialize, Deserialize)]
struct ConnectionNames {
    sessions: BTreeSet<SessionId>,
}

impl Query for ConnectionNames {
    const NAME: &str = "connection_names";
    type Row = (SessionId, String);
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Self::Row> {
        let sessions = self.sessions.iter();
        let own = sessions.filter(|session| session.node == broker.own_id());
        let numbers = own.map(|session| session.id).collect();
        let connections = broker.registry.describe_sessions(numbers).await;
        connections
            .into_iter()
            .map(|connection| (connection.session, connection.name))
            .collect()
    }
}

/// Fills in the connections of the unacked messages that a step has found.
pub(super) async fn name_connections(broker: &Broker, step: &mut Step) {
    // A node of 0.1.0 would not answer.
    if step.holders.is_empty() || check_format_version(broker).is_err() {
        return;
    }

    let query = ConnectionNames {
        sessions: step.holders.iter().map(|(_, session)| *session).collect(),
    };
    let names = BTreeMap::from_iter(peers::ask_all(broker, &query).await);
    for (position, session) in &step.holders {
        if let Some(row) = step.messages.get_mut(*position) {
            row.connection = names.get(session).cloned();
        }
    }
}
