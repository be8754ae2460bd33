//! The plans of commands about shovels and federation links.

use warren_admin_api::{BridgeCall, LINK_COLUMNS, Request, SHOVEL_COLUMNS, bridge_columns};

use super::{Columns, Plan, Show};
use crate::line::Bridge;

pub(super) fn plan(command: Bridge, vhost: String) -> Plan {
    let done = |call, banner: String| Plan::done(Request::Bridge(call), "").with_banner(banner);
    let rows = |call, columns, banner: &str| {
        let names = bridge_columns(columns).map(|(name, _)| name.to_owned()).collect();
        let columns = Columns { names, framed: false };
        Plan { show: Show::Rows { columns }, ..done(call, banner.to_owned()) }
    };
    match command {
        Bridge::ShovelStatus => rows(BridgeCall::Shovels, SHOVEL_COLUMNS, "Listing shovels ..."),
        Bridge::FederationStatus { only_down } => {
            rows(BridgeCall::Links { only_down }, LINK_COLUMNS, "Listing federation links ...")
        }
        Bridge::RestartShovel { name } => {
            let banner = format!("Restarting dynamic Shovel {name} in virtual host {vhost}");
            done(BridgeCall::RestartShovel { vhost, name }, banner)
        }
        Bridge::DeleteShovel { name, force } => {
            let banner = format!("Deleting shovel {name} in vhost {vhost}");
            done(BridgeCall::DeleteShovel { vhost, name, force }, banner)
        }
        Bridge::RestartFederationLink { id } => {
            let banner = format!("Restarting federation link {id}");
            done(BridgeCall::RestartLink { id }, banner)
        }
    }
}
