//! Requests about shovels and federation links.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BridgeCall {
    /// Lists the shovels of all vhosts, with [`SHOVEL_COLUMNS`].
    Shovels,
    /// Lists the federation links of all vhosts, with [`LINK_COLUMNS`].
    Links {
        only_down: bool,
    },
    RestartShovel {
        vhost: String,
        name: String,
    },
    DeleteShovel {
        vhost: String,
        name: String,
        /// Whether an internal shovel is deleted too.
        force: bool,
    },
    RestartLink {
        id: String,
    },
}

/// The columns of `shovel_status`, separated by spaces. After a `=` comes the HTTP API's name for the field, if it differs.
pub const SHOVEL_COLUMNS: &str = "name vhost type state source=src_uri destination=dest_uri \
    source_protocol=src_protocol destination_protocol=dest_protocol last_changed=timestamp termination_reason=reason \
    source_queue=src_queue source_exchange=src_exchange source_exchange_key=src_exchange_key \
    destination_queue=dest_queue destination_exchange=dest_exchange destination_exchange_key=dest_exchange_key \
    remaining remaining_unacked pending forwarded unroutable backlog warning node";

/// The columns of `federation_status`, in the same form.
pub const LINK_COLUMNS: &str = "vhost upstream id type status exchange upstream_exchange queue upstream_queue \
    consumer_tag uri local_connection last_changed=timestamp error forwarded unconfirmed backlog warning node";

/// The name of each column in such a list, with the name of its field in the HTTP API.
pub fn bridge_columns(list: &str) -> impl Iterator<Item = (&str, &str)> {
    list.split(' ').map(|name| name.split_once('=').unwrap_or((name, name)))
}
