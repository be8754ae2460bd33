//! Health checks: 200 if all is well, and 503 with a reason if not.

use std::rc::Rc;

use warren_api::{Operation, json};
use warren_operations::node::health::HealthReport;
use warren_operations::node::health::alarms::{CheckAlarms, CheckLocalAlarms, CheckNode};
use warren_operations::node::health::data::{
    CheckElectedLeaders, CheckMetadataStore, CheckMirrorSyncCritical, CheckQuorumCritical,
    CheckVhosts,
};
use warren_operations::node::health::service::{
    CheckAliveness, CheckCertificates, CheckClusterSize, CheckConnectionLimit, CheckInService,
    CheckPortListener, CheckProtocolListeners, CheckReady,
};

use crate::Api;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::{PathCheck, RouteOf, Routes};

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    check::<CheckAlarms>(routes, "/health/checks/alarms");
    check::<CheckLocalAlarms>(routes, "/health/checks/local-alarms");
    check::<CheckNode>(routes, "/healthchecks/node");
    check::<CheckNode>(routes, "/healthchecks/node/{node}");

    check::<CheckInService>(routes, "/health/checks/is-in-service");
    check::<CheckReady>(routes, "/health/checks/ready-to-serve-clients");
    check::<CheckConnectionLimit>(routes, "/health/checks/below-node-connection-limit");
    check::<CheckClusterSize>(routes, "/health/checks/reached-target-cluster-size");
    check::<CheckPortListener>(routes, "/health/checks/port-listener/{port}");
    check::<CheckProtocolListeners>(routes, "/health/checks/protocol-listener/{protocols}");
    check::<CheckCertificates>(routes, "/health/checks/certificate-expiration/{within}/{unit}");
    check::<CheckAliveness>(routes, "/aliveness-test/{vhost}");

    check::<CheckVhosts>(routes, "/health/checks/virtual-hosts");
    check::<CheckMetadataStore>(routes, "/health/checks/metadata-store/initialized");
    check::<CheckMetadataStore>(routes, "/health/checks/metadata-store/initialized/with-data");
    check::<CheckQuorumCritical>(routes, "/health/checks/node-is-quorum-critical");
    check::<CheckMirrorSyncCritical>(routes, "/health/checks/node-is-mirror-sync-critical");

    check::<CheckElectedLeaders>(routes, "/health/checks/quorum-queues-without-elected-leaders/all-vhosts").checking_samples();
    check::<CheckElectedLeaders>(routes, "/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}").checking_samples().heavy();
    // A virtual host that does not exist has no queue without a leader.
    check::<CheckElectedLeaders>(routes, "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}").checking_samples().path_check(PathCheck::Skipped);
    check::<CheckElectedLeaders>(routes, "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}/pattern/{pattern}").checking_samples().path_check(PathCheck::Skipped).heavy();
}

/// Adds the route of a health check.
fn check<'a, O>(routes: &'a mut Routes, path: &'static str) -> RouteOf<'a, O>
where
    O: Operation<Reply = HealthReport>,
{
    routes
        .get::<O>(path)
        .handler(respond_with_health)
        .responds::<HealthReport>(503, "The check has failed.")
}

async fn respond_with_health<O>(api: Rc<Api>, call: Call, check: O) -> Handled
where
    O: Operation<Reply = HealthReport>,
{
    let report = api.perform(&call, check).await?;
    let response = Response::text(json::write(&report));
    if report.has_failed() {
        return Err(response.with_status(503));
    }
    Ok(response)
}
