//! Commands for policies, limits, topic permissions, parameters, definitions, closing connections,
//! shovels and federation.

use clap::builder::PossibleValue;
use clap::{Arg, value_parser};
use schemars::JsonSchema;
use serde::Deserialize;
use warren_operations::accounts::limits::{
    ClearUserLimits, ListUserLimits, SetUserLimits, UserLimitsText,
};
use warren_operations::accounts::topic_permissions::{
    ClearTopicPermissions, ListTopicPermissions, SetTopicPermissions,
};
use warren_operations::bridges::federation::{FederationStatus, RestartFederationLink};
use warren_operations::bridges::shovels::{DeleteShovel, RestartShovel, ShovelStatus};
use warren_operations::clients::closing::{CloseConnections, ClosedConnections};
use warren_operations::definitions::{ExportDefinitions, ImportDefinitions};
use warren_operations::topology::limits::{ListVhostLimits, SetVhostLimits, VhostLimitsText};
use warren_operations::topology::parameters::listing::{ListGlobalParameters, ListParameters};
use warren_operations::topology::parameters::{ClearParameter, SetParameter};
use warren_operations::topology::policies::listing::{ListOperatorPolicies, ListPolicies};
use warren_operations::topology::policies::{
    ClearOperatorPolicy, ClearPolicy, PolicyArguments, SetOperatorPolicy, SetPolicy,
};
use warren_operations::topology::vhosts::UpdateVhostMetadata;

use super::general::tags;
use crate::arguments::arg;
use crate::command::{Command, command, computed, table};
use crate::format::text;
use crate::plan::LONG_TIMEOUT_S;
use crate::summary::Summary;
use crate::task::{Printed, Shown};
use crate::{Exit, Invocation, Procedure, output};

#[derive(Deserialize, JsonSchema)]
struct VhostArgument {
    vhost: String,
}

/// The arguments of `list_vhost_limits`.
#[derive(Deserialize, JsonSchema)]
struct VhostOrAll {
    vhost: String,
    global: bool,
}

/// The arguments of `list_user_limits`.
#[derive(Deserialize, JsonSchema)]
struct UserOrAll {
    user: String,
    global: bool,
}

#[derive(Deserialize, JsonSchema)]
struct ExportArguments {
    vhost: String,
    only_vhost: bool,
}

pub(super) fn commands() -> Vec<Command> {
    table![
        command::<SetPolicy>(
            "set_policy",
            "Sets a policy: settings for all queues and exchanges of the virtual host \
             whose names match"
        )
        .args(policy())
        .banner(|op| policy_banner("policy", &op.arguments))
        .warning(output::findings),
        command::<ClearPolicy>("clear_policy POLICY:<NAME>", "Removes a policy")
            .destructive()
            .banner(|op| format!(
                "Clearing policy \"{}\" on vhost \"{}\" ...",
                op.policy, op.vhost
            )),
        command::<ListPolicies>("list_policies", "Policies of the virtual host")
            .banner(|op| format!("Listing policies for vhost \"{}\" ...", op.vhost))
            .rows(&[]),
        command::<SetOperatorPolicy>(
            "set_operator_policy",
            "Sets an operator policy, which applies on top of regular policies and wins \
             where it is stricter"
        )
        .args(policy())
        .banner(|op| policy_banner("operator policy override", &op.arguments))
        .warning(output::findings),
        command::<ClearOperatorPolicy>(
            "clear_operator_policy POLICY:<NAME>",
            "Removes an operator policy"
        )
        .destructive()
        .banner(|op| format!(
            "Clearing operator policy \"{}\" on vhost \"{}\" ...",
            op.policy, op.vhost
        )),
        command::<ListOperatorPolicies>(
            "list_operator_policies",
            "Operator policies of the virtual host"
        )
        .banner(|op| format!(
            "Listing operator policy overrides for vhost \"{}\" ...",
            op.vhost
        ))
        .rows(&[]),
        command::<SetVhostLimits>(
            "set_vhost_limits",
            "Replaces the limits of the virtual host: max-connections, max-queues"
        )
        .arg(
            "<DEFINITION>",
            "The limits, as a JSON object; a number below 0 is no limit"
        )
        .banner(|op| format!(
            "Setting vhost limits to \"{}\" for vhost \"{}\" ...",
            op.definition, op.vhost
        )),
        computed(
            "clear_vhost_limits",
            "Removes all limits of the virtual host",
            |given: &VhostArgument| Ok(SetVhostLimits {
                vhost: given.vhost.clone(),
                definition: "{}".to_owned()
            })
        )
        .destructive()
        .banner(|given| format!("Clearing vhost \"{}\" limits ...", given.vhost)),
        computed(
            "list_vhost_limits",
            "Limits of the virtual host",
            VhostOrAll::operation
        )
        .arg("--global", "Lists the limits of all virtual hosts")
        .banner(VhostOrAll::banner)
        .output(VhostOrAll::output),
        command::<SetUserLimits>(
            "set_user_limits <USER>",
            "Adds to the limits of a user: max-connections, max-channels"
        )
        .arg(
            "<DEFINITION>",
            "The limits, as a JSON object; a number below 0 is no limit"
        )
        .banner(|op| format!(
            "Setting user limits to \"{}\" for user \"{}\" ...",
            text(&op.definition),
            op.user
        )),
        command::<ClearUserLimits>(
            "clear_user_limits <USER> <LIMIT>",
            "Removes a limit of a user, or all"
        )
        .destructive()
        .banner(|op| format!(
            "Clearing \"{}\" limits for user \"{}\" ...",
            op.limit, op.user
        )),
        computed(
            "list_user_limits",
            "Limits of a user, or of all",
            UserOrAll::operation
        )
        .arg("--user=USER (guest)", "The user whose limits are listed")
        .arg("--global", "Lists the limits of all users")
        .banner(UserOrAll::banner)
        .output(UserOrAll::output),
        command::<SetTopicPermissions>(
            "set_topic_permissions <USER> <EXCHANGE> <WRITE> <READ>",
            "Sets with which routing keys a user may publish to a topic exchange, and \
             bind to it"
        )
        .banner(|op| format!(
            "Setting topic permissions on \"{}\" for user \"{}\" in vhost \"{}\" ...",
            op.exchange, op.user, op.vhost
        )),
        command::<ClearTopicPermissions>(
            "clear_topic_permissions <USER> [EXCHANGE]",
            "Clears a user's topic permissions, for one exchange or for all"
        )
        .destructive()
        .banner(clear_topic_banner),
        command::<ListTopicPermissions>(
            "list_topic_permissions",
            "Permissions for topics in the virtual host"
        )
        .banner(|op| format!(
            "Listing topic permissions for vhost \"{}\" ...",
            op.vhost.as_deref().unwrap_or_default()
        ))
        .rows(&["user", "exchange", "write", "read"]),
        command::<ListTopicPermissions>(
            "list_user_topic_permissions <USER>",
            "A user's permissions for topics, in all virtual hosts"
        )
        .global()
        .banner(|op| format!(
            "Listing topic permissions for user \"{}\" ...",
            op.user.as_deref().unwrap_or_default()
        ))
        .rows(&["vhost", "exchange", "write", "read"]),
        command::<UpdateVhostMetadata>(
            "set_vhost_tags <VHOST> [TAGS]...",
            "Replaces the tags of a virtual host"
        )
        .banner(|op| format!(
            "Setting tags for vhost \"{}\" to [{}] ...",
            op.vhost,
            op.tags.as_deref().unwrap_or_default().join(", ")
        ))
        .adjust(|op| {
            op.tags.get_or_insert_default();
        }),
        command::<UpdateVhostMetadata>(
            "update_vhost_metadata <VHOST> --description=DESCRIPTION",
            "Updates a virtual host's metadata"
        )
        .args([tags(), arg("--default-queue-type=DEFAULT_QUEUE_TYPE", "")])
        .typed(
            "--protected-from-deletion=PROTECTED",
            "",
            value_parser!(bool)
        )
        .banner(|op| format!("Updating metadata of vhost \"{}\" ...", op.vhost)),
        command::<UpdateVhostMetadata>(
            "enable_vhost_deletion_protection <VHOST>",
            "Protects a virtual host from deletion"
        )
        .aliases(&["enable_vhost_protection_from_deletion"])
        .banner(|op| format!(
            "Protecting virtual host \"{}\" from removal by updating its metadata...",
            op.vhost
        ))
        .adjust(|op| op.protected_from_deletion = Some(true)),
        command::<UpdateVhostMetadata>(
            "disable_vhost_deletion_protection <VHOST>",
            "Removes a virtual host's deletion protection"
        )
        .destructive()
        .aliases(&["disable_vhost_protection_from_deletion"])
        .banner(|op| format!(
            "Removing deletion protection from virtual host \"{}\" by updating its \
             metadata...",
            op.vhost
        ))
        .adjust(|op| op.protected_from_deletion = Some(false)),
        command::<SetParameter>(
            "set_parameter <COMPONENT> <NAME>",
            "Sets a runtime parameter in the virtual host"
        )
        .arg("<VALUE>", "The parameter's value, as JSON")
        .banner(|op| format!(
            "Setting runtime parameter \"{}\" for component \"{}\" to \"{}\" in vhost \
             \"{}\" ...",
            op.name, op.component, op.value, op.vhost
        )),
        command::<ClearParameter>(
            "clear_parameter <COMPONENT> <NAME>",
            "Clears a runtime parameter"
        )
        .destructive()
        .banner(|op| format!(
            "Clearing runtime parameter \"{}\" for component \"{}\" on vhost \"{}\" ...",
            op.name, op.component, op.vhost
        )),
        command::<ListParameters>("list_parameters", "Runtime parameters of the virtual host")
            .banner(|op| format!(
                "Listing runtime parameters for vhost \"{}\" ...",
                op.vhost.as_deref().unwrap_or_default()
            ))
            .rows(&["component", "name", "value"]),
        command::<SetParameter>(
            "set_global_parameter <NAME>",
            "Sets a global runtime parameter"
        )
        .arg("<VALUE>", "The parameter's value, as JSON")
        .global()
        .banner(|op| format!(
            "Setting global runtime parameter \"{}\" to \"{}\" ...",
            op.name, op.value
        )),
        command::<ClearParameter>(
            "clear_global_parameter <NAME>",
            "Clears a global runtime parameter"
        )
        .destructive()
        .global()
        .banner(|op| format!("Clearing global runtime parameter \"{}\" ...", op.name)),
        command::<ListGlobalParameters>("list_global_parameters", "Global runtime parameters")
            .fixed_banner("Listing global runtime parameters ...")
            .rows(&[]),
        command::<CloseConnections>(
            "close_connection <PID> <REASON>",
            "Closes a connection, by its pid or name in list_connections"
        )
        .destructive()
        .global()
        .banner(|op| format!(
            "Closing connection {}, reason: {}...",
            op.pid.as_deref().unwrap_or_default(),
            op.reason
        )),
        command::<CloseConnections>(
            "close_all_connections <REASON>",
            "Closes the connections of the virtual host, or all"
        )
        .destructive()
        .arg("--global", "Closes the connections of all virtual hosts")
        .typed(
            "--limit=LIMIT",
            "Closes at most this many, and only on the called node",
            value_parser!(u64)
        )
        .typed(
            "--per-connection-delay=PER_CONNECTION_DELAY",
            "No effect: the connections are closed at once",
            value_parser!(u64)
        )
        .adjust(|op| if op.global {
            op.vhost = None;
        })
        .banner(close_all_banner)
        .output(closed),
        command::<CloseConnections>(
            "close_all_user_connections <USER> <REASON>",
            "Closes the connections of a user"
        )
        .destructive()
        .global()
        .banner(|op| format!(
            "Closing all connections of user \"{}\" (reason: {}) ...",
            op.user.as_deref().unwrap_or_default(),
            op.reason
        )),
        computed(
            "export_definitions",
            "Writes users, vhosts, permissions, policies, queues, exchanges and bindings \
             to a file, or to standard output",
            |given: &ExportArguments| Ok(ExportDefinitions {
                vhost: given.only_vhost.then(|| given.vhost.clone())
            })
        )
        .arg("[FILE]", "The file to write, or - for standard output")
        .args([
            arg("--only-vhost", "Exports only the virtual host"),
            file_format()
        ])
        .ignores(&["format"])
        .uses_file()
        .procedure(|_| Procedure::Export)
        .tool_banner(|_, tool| export_banner(tool))
        .output(|_, chunks, _| Ok(output::exported(chunks) + "\n"))
        .warning(output::export_warning),
        command::<ImportDefinitions>(
            "import_definitions",
            "Imports definitions from a file or from standard input"
        )
        .destructive()
        .args([
            arg("[FILE]", "The file to read, or - for standard input"),
            file_format()
        ])
        .arg(
            "--skip-if-unchanged",
            "No effect: an import changes only what differs"
        )
        .global_by_default()
        .timeout_s(LONG_TIMEOUT_S)
        .ignores(&["format", "skip_if_unchanged"])
        .uses_file()
        .procedure(|_| Procedure::Import)
        .input(|op| &mut op.text)
        .tool_banner(|_, tool| import_banner(tool))
        .output(|_, summary, shown| output::imported(&summary, shown)),
        command::<ShovelStatus>(
            "shovel_status",
            "The shovels of all virtual hosts, and why they are down"
        )
        .global()
        .fixed_banner("Listing shovels ...")
        .rows(&[]),
        command::<RestartShovel>("restart_shovel SHOVEL:<NAME>", "Restarts a shovel").banner(
            |op| format!(
                "Restarting dynamic Shovel {} in virtual host {}",
                op.shovel, op.vhost
            )
        ),
        command::<DeleteShovel>("delete_shovel SHOVEL:<NAME>", "Deletes a shovel")
            .destructive()
            .arg("--force", "Deletes it even if it is marked as internal")
            .banner(|op| format!("Deleting shovel {} in vhost {}", op.shovel, op.vhost)),
        command::<FederationStatus>(
            "federation_status",
            "The federation links of all virtual hosts, and why they are down"
        )
        .arg(
            "--only-down",
            "Only links that are neither starting nor running"
        )
        .global()
        .fixed_banner("Listing federation links ...")
        .rows(&[]),
        command::<RestartFederationLink>(
            "restart_federation_link <ID>",
            "Restarts the federation link with this id of federation_status"
        )
        .global()
        .banner(|op| format!("Restarting federation link {}", op.id)),
    ]
}

fn policy() -> [Arg; 5] {
    [
        arg("POLICY:<NAME>", ""),
        arg(
            "<PATTERN>",
            "A regular expression that is looked for in names",
        ),
        arg("<DEFINITION>", "The policy's settings, as a JSON object"),
        arg(
            "--priority=PRIORITY (0)",
            "The matching policy with the highest priority applies",
        )
        .value_parser(value_parser!(i64))
        .allow_negative_numbers(true),
        arg(
            "--apply-to=APPLY_TO (all)",
            "all, queues, classic_queues, quorum_queues, streams or exchanges",
        ),
    ]
}

fn file_format() -> Arg {
    let erlang = PossibleValue::new("erlang")
        .help("For scripts that import their own exports: the file is still JSON");
    let option = arg(
        "--format=FORMAT (json)",
        "No effect: the file is always JSON",
    );
    option
        .value_parser([PossibleValue::new("json"), erlang])
        .ignore_case(true)
}

impl VhostOrAll {
    fn operation(&self) -> Result<ListVhostLimits, Exit> {
        let vhost = (!self.global).then(|| self.vhost.clone());
        Ok(ListVhostLimits { vhost })
    }

    fn banner(&self) -> String {
        if self.global {
            "Listing limits for all vhosts ...".to_owned()
        } else {
            format!("Listing limits for vhost \"{}\" ...", self.vhost)
        }
    }

    fn output(&self, rows: Vec<VhostLimitsText>, shown: &Shown<'_>) -> Printed {
        if self.global {
            return output::rows(shown);
        }
        output::limits(rows.first().map_or("", |row| &row.limits), shown)
    }
}

impl UserOrAll {
    fn operation(&self) -> Result<ListUserLimits, Exit> {
        let user = (!self.global).then(|| self.user.clone());
        Ok(ListUserLimits { user })
    }

    fn banner(&self) -> String {
        if self.global {
            "Listing limits for all users ...".to_owned()
        } else {
            format!("Listing limits for user \"{}\" ...", self.user)
        }
    }

    fn output(&self, rows: Vec<UserLimitsText>, shown: &Shown<'_>) -> Printed {
        if self.global {
            return output::rows(shown);
        }
        output::limits(rows.first().map_or("{}", |row| &row.limits), shown)
    }
}

fn policy_banner(kind: &str, policy: &PolicyArguments) -> String {
    format!(
        "Setting {kind} \"{}\" for pattern \"{}\" to \"{}\" with priority \"{}\" for vhost \
         \"{}\" ...",
        policy.policy, policy.pattern, policy.definition, policy.priority, policy.vhost
    )
}

fn clear_topic_banner(clear: &ClearTopicPermissions) -> String {
    let place = match &clear.exchange {
        Some(exchange) => format!(" on \"{exchange}\""),
        None => String::new(),
    };
    format!(
        "Clearing topic permissions{place} for user \"{}\" in vhost \"{}\" ...",
        clear.user, clear.vhost
    )
}

fn close_all_banner(close: &CloseConnections) -> String {
    let reason = &close.reason;
    match &close.vhost {
        Some(vhost) => format!("Closing all connections in vhost {vhost} (reason: {reason}) ..."),
        None => format!("Closing all connections (reason: {reason}) ..."),
    }
}

fn closed(_: &CloseConnections, closed: ClosedConnections, shown: &Shown<'_>) -> Printed {
    let text = format!("Closed {} connections", closed.connections);
    Ok(shown
        .style
        .result(&text, &Summary::message(&text).to_json()))
}

/// There is no banner if the document goes to standard output.
fn export_banner(tool: &Invocation) -> String {
    match tool.file() {
        Some(file) => format!(
            "Exporting definitions in JSON to a file at \"{}\" ...",
            file.display()
        ),
        None => String::new(),
    }
}

fn import_banner(tool: &Invocation) -> String {
    let source = match tool.file() {
        Some(file) => format!("a file at \"{}\"", file.display()),
        None => "standard input".to_owned(),
    };
    format!("Importing definitions in JSON from {source} ...")
}
