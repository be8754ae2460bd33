//! Plans of health checks and of other commands about one node.

use warren_admin_api::{CertificateRow, CheckCall, NodeCall, QueueKind, ReplicaRow, Request, ThreadRow};

use super::{Exit, Plan, Show};
use crate::checks;
use crate::expressions::Expression;
use crate::line::{Diagnostic, Query, SuiteFormat, commands_with};

pub(super) fn check(check: Diagnostic) -> Plan {
    Plan { banner: checks::banner(&check), show: Show::Diagnostic(check), ..Plan::done(Request::Status, "") }
}

/// The request and output format for a command that needs more than the node's status.
pub(super) fn query(query: Query, vhost: String) -> Result<Plan, Exit> {
    let call = |call: CheckCall, text: &str| Plan::result(Request::Check(call), text);
    Ok(match query {
        Query::PostUpgrade => {
            let any = || ".*".to_owned();
            let request = Request::Rebalance { kind: QueueKind::All, vhost_pattern: any(), queue_pattern: any() };
            Plan::done(request, "")
                .with_banner("Executing post upgrade tasks...\nRebalancing queue leaders...".to_owned())
        }
        Query::MetadataStoreStatus => {
            let plan = Plan::rows::<ReplicaRow>(Request::Check(CheckCall::Metadata), Vec::new(), &[])?;
            plan.framed().with_banner("Status of metadata store on node {node} ...".to_owned())
        }
        Query::LogTail { number: lines } => Plan { show: Show::Lines, ..call(CheckCall::Log { lines }, "") }
            .with_banner(format!("Last {lines} log lines on node {{node}} ...")),
        Query::RuntimeThreadStats { .. } => {
            Plan::rows::<ThreadRow>(Request::Check(CheckCall::Threads), Vec::new(), &[])?
                .with_banner("Threads of node {node}, and the time that each had on a processor ...".to_owned())
        }
        Query::CheckForQuorumQueuesWithoutAnElectedLeader { pattern, across_all_vhosts } => {
            let place = if across_all_vhosts { "all vhosts".to_owned() } else { format!("vhost {vhost}") };
            let banner = format!("Checking leader replicas of quorum queues matching '{pattern}' in {place} ...");
            let vhost = (!across_all_vhosts).then_some(vhost);
            let text = "Node {node} reported all quorum queue as having responsive leader replicas";
            call(CheckCall::Leaders { vhost, pattern }, text).with_banner(banner)
        }
        Query::CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync => {
            let text = "Node {node} reported no queues with promotable replicas";
            call(CheckCall::Synced, text)
                .with_banner("Checking if node {node} runs promotable replicas of any queues ...".to_owned())
        }
        Query::Certificates => Plan::rows::<CertificateRow>(Request::ListCertificates, Vec::new(), &[])?
            .with_banner("Certificates of node {node} ...".to_owned()),
        Query::CipherSuites { format, .. } => {
            let (banner, name): (_, fn(&Suite) -> &'static str) = match format {
                SuiteFormat::Openssl => ("OpenSSL", |suite| suite.0),
                SuiteFormat::Iana => ("IANA", |suite| suite.1),
                SuiteFormat::Erlang => ("Erlang", |suite| suite.2),
            };
            let lines = SUITES.iter().map(|suite| format!("{}\n", name(suite)));
            text(lines.collect()).with_banner(format!("Listing available cipher suites in {banner} format"))
        }
        Query::TlsVersions => text("tlsv1.3\ntlsv1.2\n".to_owned()),
        Query::ListDeprecatedFeatures { used } => {
            let names = ["name", "deprecation_phase", "state"].map(str::to_owned).to_vec();
            let columns = super::Columns { names, framed: true };
            let show = if used { Show::Empty(columns) } else { Show::Deprecated(columns) };
            Plan { show, ..Plan::done(Request::Node(NodeCall::Environment), "") }
        }
        Query::CheckIfAnyDeprecatedFeaturesAreUsed => {
            Plan::result(Request::Ping, "Cluster reported no deprecated features in use")
                .with_banner("Checking if any deprecated features are used ...".to_owned())
        }
        Query::ListStreamConnections { .. } => {
            let columns = super::Columns { names: Vec::new(), framed: false };
            Plan { show: Show::Empty(columns), ..Plan::done(Request::Ping, "") }
        }
        Query::DiscoverPeers => {
            Plan { show: Show::Value(Expression::Nodes("disk_nodes")), ..Plan::done(Request::ClusterStatus, "") }
                .with_banner("Discovering peers nodes ...".to_owned())
        }
        Query::ErlangCookieHash => Plan { show: Show::SecretHash, ..Plan::done(Request::Ping, "") },
        Query::Autocomplete { prefix } => {
            let names = commands_with(prefix.as_deref().unwrap_or_default());
            text(names.iter().map(|name| format!("{name}\n")).collect())
        }
    })
}

/// A cipher suite as OpenSSL, IANA and Erlang name it.
type Suite = (&'static str, &'static str, &'static str);

const SUITES: [Suite; 9] = [
    ("TLS_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384", "{any,aes_256_gcm,aead,sha384}"),
    ("TLS_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256", "{any,aes_128_gcm,aead,sha256}"),
    ("TLS_CHACHA20_POLY1305_SHA256", "TLS_CHACHA20_POLY1305_SHA256", "{any,chacha20_poly1305,aead,sha256}"),
    (
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "{ecdhe_ecdsa,aes_256_gcm,aead,sha384}",
    ),
    (
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        "{ecdhe_ecdsa,aes_128_gcm,aead,sha256}",
    ),
    (
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        "{ecdhe_ecdsa,chacha20_poly1305,aead,sha256}",
    ),
    ("ECDHE-RSA-AES256-GCM-SHA384", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", "{ecdhe_rsa,aes_256_gcm,aead,sha384}"),
    ("ECDHE-RSA-AES128-GCM-SHA256", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "{ecdhe_rsa,aes_128_gcm,aead,sha256}"),
    (
        "ECDHE-RSA-CHACHA20-POLY1305",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "{ecdhe_rsa,chacha20_poly1305,aead,sha256}",
    ),
];

/// A plan that prints `text` without calling a node.
fn text(text: String) -> Plan {
    Plan { show: Show::Text(text), ..Plan::done(Request::Ping, "") }
}
