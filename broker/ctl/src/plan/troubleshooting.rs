//! Plans of the commands for troubleshooting.

use warren_admin_api::{CheckCall, PolicyRow, Request, status};

use super::{Columns, Exit, Plan, Show};
use crate::line::Troubleshooting;

/// The columns of the listing of login attempts. The first two are shown only with `--by-source`.
const LOGIN_COLUMNS: [&str; 6] =
    ["remote_address", "username", "protocol", "auth_attempts", "auth_attempts_failed", "auth_attempts_succeeded"];

/// The request and output format for a troubleshooting command.
pub(super) fn plan(command: Troubleshooting, vhost: String) -> Result<Plan, Exit> {
    match command {
        Troubleshooting::OsEnv => {
            let banner = "Listing RabbitMQ-specific environment variables defined on node {node}...";
            Ok(ask(CheckCall::Variables, Show::Variables, banner))
        }
        Troubleshooting::ResolveHostname { hostname, address_family: family, offline } => {
            let banner = format!("Resolving hostname {hostname} to {family} addresses...");
            let call = CheckCall::Resolve { hostname: hostname.clone(), ipv6: family.eq_ignore_ascii_case("ipv6") };
            Ok(ask(call, Show::Addresses { hostname, family, offline }, &banner))
        }
        Troubleshooting::LogTailStream { duration } => {
            let (call, show) =
                (CheckCall::LogSince { position: u64::MAX }, Show::LogStream(duration.unwrap_or(u64::MAX)));
            Ok(ask(call, show, "Streaming logs from node {node} ..."))
        }
        Troubleshooting::ListNodeAuthAttemptStats { by_source } => {
            let first = if by_source { 0 } else { 2 };
            let banner = "Listing authentication attempts for node \"{node}\" ...";
            Ok(ask(CheckCall::Logins { by_source }, table(&LOGIN_COLUMNS[first..]), banner))
        }
        Troubleshooting::ResetNodeAuthAttemptMetrics => Ok(Plan::done(Request::Check(CheckCall::ResetLogins), "")),
        Troubleshooting::ListPoliciesThatMatch { name, object_type } => {
            let banner = format!("Listing policies that match {object_type} '{name}' in vhost '{vhost}' ...");
            let is_exchange = object_type == "exchange";
            let request = Request::Check(CheckCall::MatchingPolicies { vhost, name, is_exchange });
            Ok(Plan::rows::<PolicyRow>(request, Vec::new(), &[])?.framed().with_banner(banner))
        }
        Troubleshooting::MessageSizeStats => {
            let banner = "Gathering message size statistics across the cluster using node {node} ...";
            Ok(ask(CheckCall::MessageSizes, table(&["Message Size", "Count", "Percentage"]), banner))
        }
        Troubleshooting::CommandLineArguments(_) => {
            Err(unsupported("there is no Erlang VM; use 'environment' or 'os_env'"))
        }
        Troubleshooting::ConsumeEventStream(_) => {
            Err(unsupported("there is no Erlang event bus; use 'list_events' or 'log_tail_stream'"))
        }
        Troubleshooting::DeactivateFreeDiskSpaceMonitoring(_) => Err(unsupported("use 'set_disk_free_limit 0'")),
        Troubleshooting::Encode(_) => {
            Err(unsupported("encrypted values in configuration files are not read; decrypt them with RabbitMQ's tool"))
        }
        Troubleshooting::ErlangCookieSources(_) => {
            Err(unsupported("nodes share cluster.secret; compare it with 'erlang_cookie_hash'"))
        }
        Troubleshooting::ForceStandaloneKhepriBoot(_) => {
            Err(unsupported("there is no Khepri; use 'recover_lost_majority'"))
        }
        Troubleshooting::ListNetworkInterfaces(_) => {
            Err(unsupported("use 'listeners', or 'ip address' on the node's machine"))
        }
        Troubleshooting::Observer(_) => {
            Err(unsupported("there is no Erlang VM; use 'runtime_thread_stats' or the web console"))
        }
        Troubleshooting::RemoteShell(_) => Err(unsupported("there is no Erlang VM; use 'report'")),
        Troubleshooting::ResolverInfo(_) => {
            Err(unsupported("nodes use the system's resolver; test it with 'resolve_hostname'"))
        }
        Troubleshooting::SetChannelInterceptorPriorities(_) => Err(unsupported("there are no channel interceptors")),
    }
}

fn ask(call: CheckCall, show: Show, banner: &str) -> Plan {
    Plan { show, ..Plan::done(Request::Check(call), "") }.with_banner(banner.to_owned())
}

fn table(names: &[&str]) -> Show {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    Show::Rows { columns: Columns { names, framed: true } }
}

fn unsupported(advice: &str) -> Exit {
    Exit { status: status::USAGE, text: format!("Error:\nWarren does not support this command: {advice}\n") }
}
