//! Commands for policies, limits, topic permissions, parameters, definitions, closing connections,
//! shovels and federation.

use clap::builder::PossibleValue;
use clap::{Arg, value_parser};
use serde_json::{Value, json};

use super::general::tags;
use crate::command::{Command, LONG_TIMEOUT_S, arg, command};
use crate::plan::Plan;
use crate::{Exit, output};

pub(super) fn commands() -> Vec<Command> {
    vec![
        command(
            "set_policy",
            "Sets a policy: settings for all queues and exchanges of the virtual host whose names \
             match",
        )
        .args(policy())
        .banner(
            "Setting policy \"{policy}\" for pattern \"{pattern}\" to \"{definition}\" with \
             priority \"{priority}\" for vhost \"{vhost}\" ...",
        ),
        command("clear_policy POLICY:<NAME>", "Removes a policy")
            .banner("Clearing policy \"{policy}\" on vhost \"{vhost}\" ..."),
        command("list_policies", "Policies of the virtual host")
            .banner("Listing policies for vhost \"{vhost}\" ...")
            .rows(""),
        command(
            "set_operator_policy",
            "Sets an operator policy, which applies on top of regular policies and wins where it \
             is stricter",
        )
        .args(policy())
        .banner(
            "Setting operator policy override \"{policy}\" for pattern \"{pattern}\" to \
             \"{definition}\" with priority \"{priority}\" for vhost \"{vhost}\" ...",
        ),
        command("clear_operator_policy POLICY:<NAME>", "Removes an operator policy")
            .banner("Clearing operator policy \"{policy}\" on vhost \"{vhost}\" ..."),
        command("list_operator_policies", "Operator policies of the virtual host")
            .banner("Listing operator policy overrides for vhost \"{vhost}\" ...")
            .rows(""),
        command("set_vhost_limits", "Replaces the limits of the virtual host: max-connections, max-queues")
            .arg("<DEFINITION>", "The limits, as a JSON object; a number below 0 is no limit")
            .banner("Setting vhost limits to \"{definition}\" for vhost \"{vhost}\" ..."),
        command("clear_vhost_limits", "Removes all limits of the virtual host")
            .verb("set_vhost_limits")
            .with("definition", "{}")
            .banner("Clearing vhost \"{vhost}\" limits ..."),
        command("list_vhost_limits", "Limits of the virtual host")
            .arg("--global", "Lists the limits of all virtual hosts")
            .banner("Listing limits for vhost \"{vhost}\" ...")
            .prepare(|plan| plan.all_if("global", "vhost", "Listing limits for all vhosts ..."))
            .output(|shown| output::limits(shown, "")),
        command("set_user_limits <USER>", "Adds to the limits of a user: max-connections, max-channels")
            .arg("<DEFINITION>", "The limits, as a JSON object; a number below 0 is no limit")
            .banner("Setting user limits to \"{definition}\" for user \"{user}\" ..."),
        command("clear_user_limits <USER> <LIMIT>", "Removes a limit of a user, or all")
            .banner("Clearing \"{limit}\" limits for user \"{user}\" ..."),
        command("list_user_limits", "Limits of a user, or of all")
            .arg("--user=USER (guest)", "The user whose limits are listed")
            .arg("--global", "Lists the limits of all users")
            .global()
            .banner("Listing limits for user \"{user}\" ...")
            .prepare(|plan| plan.all_if("global", "user", "Listing limits for all users ..."))
            .output(|shown| output::limits(shown, "{}")),
        command(
            "set_topic_permissions <USER> <EXCHANGE> <WRITE> <READ>",
            "Sets with which routing keys a user may publish to a topic exchange, and bind to it",
        )
        .banner("Setting topic permissions on \"{exchange}\" for user \"{user}\" in vhost \"{vhost}\" ..."),
        command(
            "clear_topic_permissions <USER> [EXCHANGE]",
            "Clears a user's topic permissions, for one exchange or for all",
        )
        .banner("Clearing topic permissions on \"{exchange}\" for user \"{user}\" in vhost \"{vhost}\" ...")
        .prepare(|plan| {
            let banner = "Clearing topic permissions for user \"{user}\" in vhost \"{vhost}\" ...";
            plan.banner_if(plan.request.get("exchange").is_none(), banner)
        }),
        command("list_topic_permissions", "Permissions for topics in the virtual host")
            .banner("Listing topic permissions for vhost \"{vhost}\" ...")
            .rows("user exchange write read"),
        command("list_user_topic_permissions <USER>", "A user's permissions for topics, in all virtual hosts")
            .verb("list_topic_permissions")
            .global()
            .banner("Listing topic permissions for user \"{user}\" ...")
            .rows("vhost exchange write read"),
        command("set_vhost_tags <VHOST> [TAGS]...", "Replaces the tags of a virtual host")
            .verb("update_vhost_metadata")
            .with("tags", json!([]))
            .banner("Setting tags for vhost \"{vhost}\" to [{tags}] ..."),
        command("update_vhost_metadata <VHOST> --description=DESCRIPTION", "Updates a virtual host's metadata")
            .args([tags(), arg("--default-queue-type=DEFAULT_QUEUE_TYPE", "")])
            .typed("--protected-from-deletion=PROTECTED", "", value_parser!(bool))
            .banner("Updating metadata of vhost \"{vhost}\" ..."),
        command("enable_vhost_deletion_protection <VHOST>", "Protects a virtual host from deletion")
            .aliases("enable_vhost_protection_from_deletion")
            .verb("update_vhost_metadata")
            .with("protected_from_deletion", true)
            .banner("Protecting virtual host \"{vhost}\" from removal by updating its metadata..."),
        command("disable_vhost_deletion_protection <VHOST>", "Removes a virtual host's deletion protection")
            .aliases("disable_vhost_protection_from_deletion")
            .verb("update_vhost_metadata")
            .with("protected_from_deletion", false)
            .banner("Removing deletion protection from virtual host \"{vhost}\" by updating its metadata..."),
        command("set_parameter <COMPONENT> <NAME>", "Sets a runtime parameter in the virtual host")
            .arg("<VALUE>", "The parameter's value, as JSON")
            .banner(
                "Setting runtime parameter \"{name}\" for component \"{component}\" to \"{value}\" \
                 in vhost \"{vhost}\" ...",
            ),
        command("clear_parameter <COMPONENT> <NAME>", "Clears a runtime parameter")
            .banner("Clearing runtime parameter \"{name}\" for component \"{component}\" on vhost \"{vhost}\" ..."),
        command("list_parameters", "Runtime parameters of the virtual host")
            .banner("Listing runtime parameters for vhost \"{vhost}\" ...")
            .rows("component name value"),
        command("set_global_parameter <NAME>", "Sets a global runtime parameter")
            .arg("<VALUE>", "The parameter's value, as JSON")
            .verb("set_parameter")
            .global()
            .banner("Setting global runtime parameter \"{name}\" to \"{value}\" ..."),
        command("clear_global_parameter <NAME>", "Clears a global runtime parameter")
            .verb("clear_parameter")
            .global()
            .banner("Clearing global runtime parameter \"{name}\" ..."),
        command("list_global_parameters", "Global runtime parameters")
            .banner("Listing global runtime parameters ...")
            .rows(""),
        command("close_connection <PID> <REASON>", "Closes a connection, by its pid or name in list_connections")
            .verb("close_connections")
            .global()
            .banner("Closing connection {pid}, reason: {reason}..."),
        command("close_all_connections <REASON>", "Closes the connections of the virtual host, or all")
            .arg("--global", "Closes the connections of all virtual hosts")
            .typed("--limit=LIMIT", "Closes at most this many, and only on the called node", value_parser!(u64))
            .typed(
                "--per-connection-delay=PER_CONNECTION_DELAY",
                "No effect: the connections are closed at once",
                value_parser!(u64),
            )
            .verb("close_connections")
            .banner("Closing all connections in vhost {vhost} (reason: {reason}) ...")
            .prepare(|plan| plan.all_if("global", "vhost", "Closing all connections (reason: {reason}) ..."))
            .output(output::closed),
        command("close_all_user_connections <USER> <REASON>", "Closes the connections of a user")
            .verb("close_connections")
            .global()
            .banner("Closing all connections of user \"{user}\" (reason: {reason}) ..."),
        command(
            "export_definitions",
            "Writes users, vhosts, permissions, policies, queues, exchanges and bindings to a \
             file, or to standard output",
        )
        .arg("[FILE]", "The file to write, or - for standard output")
        .args([arg("--only-vhost", "Exports only the virtual host"), file_format()])
        .prepare(export)
        .output(|shown| Ok(shown.rows.iter().filter_map(Value::as_str).collect::<String>() + "\n")),
        command("import_definitions", "Imports definitions from a file or from standard input")
            .args([arg("[FILE]", "The file to read, or - for standard input"), file_format()])
            .arg("--skip-if-unchanged", "No effect: an import changes only what differs")
            .global_by_default()
            .timeout_s(LONG_TIMEOUT_S)
            .banner("Importing definitions in JSON from a file at \"{file}\" ...")
            .prepare(|plan| {
                plan.banner_if(plan.file.is_none(), "Importing definitions in JSON from standard input ...")
            })
            .output(output::imported),
        command("shovel_status", "The shovels of all virtual hosts, and why they are down")
            .global()
            .banner("Listing shovels ...")
            .rows(""),
        command("restart_shovel SHOVEL:<NAME>", "Restarts a shovel")
            .banner("Restarting dynamic Shovel {shovel} in virtual host {vhost}"),
        command("delete_shovel SHOVEL:<NAME>", "Deletes a shovel")
            .arg("--force", "Deletes it even if it is marked as internal")
            .banner("Deleting shovel {shovel} in vhost {vhost}"),
        command("federation_status", "The federation links of all virtual hosts, and why they are down")
            .arg("--only-down", "Only links that are neither starting nor running")
            .global()
            .banner("Listing federation links ...")
            .rows(""),
        command("restart_federation_link <ID>", "Restarts the federation link with this id of federation_status")
            .global()
            .banner("Restarting federation link {id}"),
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

fn export(plan: &mut Plan) -> Result<(), Exit> {
    if !plan.request.is_set("only_vhost") {
        plan.request.set("vhost", Value::Null);
    }
    // No banner if the document goes to standard output.
    plan.banner_if(
        plan.file.is_some(),
        "Exporting definitions in JSON to a file at \"{file}\" ...",
    )
}
