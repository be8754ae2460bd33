//! Whether a user who has logged in may open a session in a virtual host, and a channel in it.

use warren_core::metadata::Catalog;
use warren_core::name::VhostName;

use super::counts::{ConnectionCounts, LimitUsage};
use super::{Limits, Reason, Refusal};

/// Refuses if the number of connections, including the new one, exceeds a limit of the virtual host or the user.
pub fn check_connection_limits(catalog: &Catalog, user: &str, vhost: &str, count: LimitUsage) -> Result<(), Refusal> {
    let refused = |text| Err(Refusal::new(Reason::NotAllowed, text));
    let (of_vhost, of_user) = connections_max(catalog, user, vhost);
    if let Some(max) = of_vhost.filter(|max| count.vhost > *max) {
        return refused(format!(
            "access to vhost '{vhost}' refused for user '{user}': connection limit ({max}) is reached"
        ));
    }
    if let Some(max) = of_user.filter(|max| count.user > *max) {
        return refused(format!(
            "connection refused for user '{user}': user connection limit ({max}) is reached"
        ));
    }
    Ok(())
}

/// The maximum number of connections of the virtual host and of the user.
pub fn connections_max(catalog: &Catalog, user: &str, vhost: &str) -> (Option<u64>, Option<u64>) {
    let of_vhost = catalog.vhost(vhost).and_then(|vhost| vhost.limits.connections_max());
    let of_user = catalog.user(user).and_then(|user| user.limits.connections_max());
    (of_vhost, of_user)
}

/// Refuses if the number of channels, including the new one, exceeds the user's limit.
pub fn check_channel_limit(catalog: &Catalog, user: &str, count: LimitUsage) -> Result<(), Refusal> {
    match channels_max(catalog, user).filter(|max| count.channels > *max) {
        None => Ok(()),
        Some(max) => Err(Refusal::new(
            Reason::NotAllowed,
            format!("number of channels opened for user '{user}' has reached the maximum allowed user limit of {max}"),
        )),
    }
}

/// Checks that the virtual host exists and that the user has permissions there.
pub fn check_vhost(catalog: &Catalog, user: &str, vhost: &str) -> Result<VhostName, Refusal> {
    let refused = |text| Err(Refusal::new(Reason::NotAllowed, text));
    let Some(known) = catalog.vhost(vhost) else {
        return refused(format!("vhost {vhost} not found"));
    };
    if catalog.permission(user, vhost).is_none() {
        return refused(format!("access to vhost '{vhost}' refused for user '{user}'"));
    }
    Ok(known.name.clone())
}

/// Refuses a new channel if this node has reached its channel limit.
pub fn check_node_channels(limits: &Limits, counts: &ConnectionCounts) -> Result<(), Refusal> {
    let (node, max) = (&limits.node_name, limits.channels_max);
    if max == 0 || counts.channels() < max {
        return Ok(());
    }
    let text = format!("number of channels opened on node '{node}' has reached the maximum allowed limit of {max}");
    Err(Refusal::new(Reason::NotAllowed, text))
}

/// The maximum number of the user's channels.
pub fn channels_max(catalog: &Catalog, user: &str) -> Option<u64> {
    catalog.user(user).and_then(|user| user.limits.channels_max())
}
