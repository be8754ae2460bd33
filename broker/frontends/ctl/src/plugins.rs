//! The commands of rabbitmq-plugins.
//!
//! Built-in plugins need no loading. `enable` and `disable` only record the operator's choice in a
//! file in RabbitMQ's format, `[rabbitmq_management,rabbitmq_mqtt].`, so that a playbook finds its
//! changes when it runs again. The server logs which of them it lacks, and starts without the HTTP
//! API or the metrics if the file lacks their plugins. Without the file, all built-in plugins count
//! as explicitly enabled, except those that RabbitMQ enables as dependencies. MQTT, STOMP and the
//! stream protocol are off unless the file names them.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use warren_api::Cause;
use warren_config::plugins::{
    BUILT_IN, IMPLICIT, ON_REQUEST, closed_ports, is_active, is_built_in, listed,
};
use warren_model::RABBITMQ_VERSION;
use warren_model::pattern::Pattern;

use super::Exit;
use super::command::{Command, arg, command};
use super::format::{Style, line};
use super::output::Shown;
use super::plan::Plan;

/// The timeout is short, so that install scripts do not hang while the node is down.
const TIMEOUT_S: u64 = 10;

pub(super) fn commands() -> Vec<Command> {
    let mode = || {
        [
            arg(
                "--offline",
                "Runs the command offline, without calling the node",
            ),
            arg(
                "--online",
                "Accepted for scripts: online mode is the default",
            )
            .conflicts_with("offline"),
        ]
    };
    let names = || {
        [
            arg("[PLUGIN]...", "").required_unless_present("all"),
            arg("--all", ""),
        ]
    };
    let commands = [
        command("list", "Lists the built-in and the enabled plugins")
            .arg("[PATTERN] (.*)", "Regular expression for the names")
            .arg("-v/--verbose", "Includes descriptions")
            .arg("-m/--minimal", "Only the names")
            .arg("-E/--enabled", "Only explicitly enabled plugins")
            .arg("-e/--implicitly-enabled", "Only explicitly and implicitly enabled plugins")
            .banner("Listing plugins with pattern \"{pattern}\" ...")
            .output(list),
        command("enable", "Enables plugins. Built-in plugins other than MQTT, STOMP and streams are always active")
            .args(names())
            .args(mode()),
        command("disable", "Disables plugins. Built-in plugins other than MQTT, STOMP and streams stay active")
            .args(names())
            .args(mode()),
        command("set [PLUGIN]...", "Enables these plugins and disables all others").args(mode()),
        command("is_enabled <PLUGIN>...", "Health check: exits with 69 unless all these plugins are available")
            .args(mode())
            .banner("Asking node {called} if plugins {plugin} are enabled...")
            .prepare(|plan| {
                let is_one = plan.request.names("plugin").len() == 1;
                plan.banner_if(is_one, "Asking node {called} if plugin {plugin} is enabled...")
            })
            .output(|shown| {
                are_enabled(shown.plan, &shown.invocation.enabled_plugins, &line(" on node {node}", shown.first))
            }),
        command("directories", "Shows the path of the file with the enabled plugins").args(mode()),
    ];
    commands
        .map(|command| command.verb("status").timeout_s(TIMEOUT_S))
        .into()
}

/// The explicitly enabled plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EnabledPlugins(BTreeSet<String>);

/// The result of a command that does not call a node.
#[derive(Debug, PartialEq, Eq)]
pub struct PluginChange {
    pub exit: Exit,
    /// The new content of the file with the enabled plugins, if it changes.
    pub file: Option<String>,
}

impl EnabledPlugins {
    /// Parses the file of enabled plugins. `text` is its content, if it exists.
    pub(super) fn read(text: Option<&str>) -> Self {
        let Some(text) = text else {
            let names = BUILT_IN.iter().map(|(name, _)| *name);
            let explicit =
                names.filter(|name| !IMPLICIT.contains(name) && !ON_REQUEST.contains(name));
            return Self(explicit.map(str::to_owned).collect());
        };
        Self(listed(text))
    }

    fn text(&self) -> String {
        let names: Vec<&str> = self.0.iter().map(String::as_str).collect();
        format!("[{}].\n", names.join(","))
    }

    /// The explicitly enabled and the active plugins.
    fn with_built_in(&self) -> BTreeSet<&str> {
        self.active()
            .chain(self.0.iter().map(String::as_str))
            .collect()
    }

    fn active(&self) -> impl Iterator<Item = &str> {
        BUILT_IN
            .iter()
            .map(|(name, _)| *name)
            .filter(|name| is_active(name, &self.0))
    }
}

/// The result of a command that needs no call to a node; `None` for the others. `file` is the path
/// of the file with the enabled plugins.
pub(super) fn result_without_node(
    plan: &Plan,
    node: &str,
    file: &str,
    before: &EnabledPlugins,
) -> Option<PluginChange> {
    let (names, all, mut next) = (
        plan.request.names("plugin"),
        plan.request.is_set("all"),
        before.clone(),
    );
    let unchanged = |result: Result<String, Exit>| {
        Some(PluginChange {
            exit: result.into(),
            file: None,
        })
    };
    match plan.name {
        "enable" => {
            next.0.extend(names.iter().cloned());
            next.0.extend(
                BUILT_IN
                    .iter()
                    .filter(|_| all)
                    .map(|(name, _)| (*name).to_owned()),
            );
        }
        "disable" => next.0.retain(|name| !all && !names.contains(name)),
        "set" => next.0 = names.iter().cloned().collect(),
        "is_enabled" if plan.request.is_set("offline") => {
            return unchanged(are_enabled(plan, before, ""));
        }
        "directories" => {
            let text = format!(
                "Plugin archives directory: (none: plugins are built in)\n\
                 Plugin expansion directory: (none)\n\
                 Enabled plugins file: {file}"
            );
            let json =
                json!({"enabled_plugins_file": file, "plugins_dir": "", "plugins_expand_dir": ""});
            return unchanged(Ok(plan.style.result(&text, &json)));
        }
        _ => return None,
    }
    let verb = if plan.name == "disable" {
        "Disabling"
    } else {
        "Enabling"
    };
    let exit = Exit::success(changed(verb, &names, plan.style, node, before, &next));
    Some(PluginChange {
        exit,
        file: (next != *before).then(|| next.text()),
    })
}

/// The output of `enable`, `disable` and `set`.
fn changed(
    verb: &str,
    names: &[String],
    style: Style,
    node: &str,
    before: &EnabledPlugins,
    next: &EnabledPlugins,
) -> String {
    let configured = next.with_built_in();
    let added: Vec<&String> = next.0.difference(&before.0).collect();
    let removed: Vec<&String> = before.0.difference(&next.0).collect();
    if style.is_json() {
        let row =
            json!({"mode": "online", "enabled": added, "disabled": removed, "set": configured});
        return format!("{row}\n");
    }
    let mut text = String::new();
    if style.banner {
        text.push_str(&format!("{verb} plugins on node {node}:\n"));
        text.extend(names.iter().map(|name| format!("{name}\n")));
    }
    let missing: Vec<&str> = next
        .0
        .iter()
        .map(String::as_str)
        .filter(|name| !is_built_in(name))
        .collect();
    if !missing.is_empty() {
        let missing = missing.join(", ");
        text.push_str(&format!(
            "WARNING - plugins currently enabled but missing: {missing}\n\n"
        ));
    }
    text.push_str("The following plugins have been configured:\n");
    text.extend(configured.iter().map(|name| format!("  {name}\n")));
    text.push_str(&format!("Applying plugin configuration to {node}...\n"));
    for (names, what) in [(&added, "enabled"), (&removed, "disabled")] {
        if !names.is_empty() {
            text.push_str(&format!("The following plugins have been {what}:\n"));
            text.extend(names.iter().map(|name| format!("  {name}\n")));
        }
    }
    let stays: Vec<&str> = removed
        .iter()
        .map(|name| name.as_str())
        .filter(|name| is_active(name, &next.0))
        .collect();
    if !stays.is_empty() {
        text.push_str(&format!(
            "Built in, and there all the same: {}\n",
            stays.join(", ")
        ));
    }
    if closed_ports(&before.0) != closed_ports(&next.0) {
        text.push_str(
            "The ports of the HTTP API and the metrics open or close at the node's next start.\n",
        );
    }
    if before.active().ne(next.active()) {
        text.push_str(
            "MQTT, STOMP, the stream protocol and the event exchange start or stop at the node's \
             next start.\n",
        );
    }
    if added.is_empty() && removed.is_empty() {
        text.push_str("Plugin configuration unchanged.\n");
    }
    text
}

/// The row is the node's status. There is none if the node does not answer.
fn list(
    &Shown {
        invocation,
        request,
        style,
        first,
        ..
    }: &Shown<'_>,
) -> Result<String, Exit> {
    let pattern = request.name("pattern");
    let pattern = Pattern::new(pattern)
        .map_err(|_| Exit::usage(&format!("{pattern} is not a valid pattern")))?;
    let (enabled, answers) = (&invocation.enabled_plugins, !first.is_null());
    let listed = |name| Listed {
        name,
        is_explicit: enabled.0.contains(name),
        runs: answers && is_built_in(name),
    };
    let mut rows: Vec<Listed<'_>> = enabled.with_built_in().into_iter().map(listed).collect();
    rows.retain(|row| pattern.matches(row.name) && (row.is_explicit || !request.is_set("enabled")));
    Ok(if style.is_json() {
        as_json(&rows, request.is_set("minimal"), answers)
    } else if request.is_set("minimal") {
        rows.iter().map(|row| format!("{}\n", row.name)).collect()
    } else {
        table(
            &rows,
            request.is_set("verbose"),
            style,
            first["node"].as_str().unwrap_or(&invocation.called),
            answers,
        )
    })
}

struct Listed<'a> {
    name: &'a str,
    is_explicit: bool,
    runs: bool,
}

fn as_json(rows: &[Listed<'_>], minimal: bool, answers: bool) -> String {
    let plugin = |row: &Listed<'_>| {
        if minimal {
            return json!({"name": row.name});
        }
        json!({
            "name": row.name,
            "enabled": if row.is_explicit { "enabled" } else { "implicit" },
            "running": row.runs,
            "version": RABBITMQ_VERSION,
            "running_version": if row.runs { RABBITMQ_VERSION } else { "" },
        })
    };
    let plugins: Vec<Value> = rows.iter().map(plugin).collect();
    let row = json!({
        "status": if answers { "running" } else { "node_down" },
        "format": if minimal { "minimal" } else { "normal" },
        "plugins": plugins,
    });
    format!("{row}\n")
}

fn table(rows: &[Listed<'_>], verbose: bool, style: Style, node: &str, answers: bool) -> String {
    let mut text = String::new();
    if style.banner {
        let state = if answers {
            format!("* = running on {node}")
        } else {
            format!("[failed to contact {node} - status not shown]")
        };
        text = format!(
            " Configured: E = explicitly enabled; e = implicitly enabled\n | Status: {state}\n |/\n"
        );
    }
    let width = rows.iter().map(|row| row.name.len()).max().unwrap_or(0);
    for row in rows {
        let (configured, runs) = (
            if row.is_explicit { 'E' } else { 'e' },
            if row.runs { '*' } else { ' ' },
        );
        let name = row.name;
        if verbose {
            let known = BUILT_IN.iter().find(|(known, _)| *known == name);
            let about = known.map_or("not part of this program", |(_, about)| about);
            text.push_str(&format!(
                "[{configured}{runs}] {name}\n     Version:     \t{RABBITMQ_VERSION}\n     \
                 Dependencies:\t[]\n     Description: \t{about}\n"
            ));
        } else {
            text.push_str(&format!(
                "[{configured}{runs}] {name:<width$} {RABBITMQ_VERSION}\n"
            ));
        }
    }
    text
}

fn are_enabled(plan: &Plan, enabled: &EnabledPlugins, place: &str) -> Result<String, Exit> {
    let names = plan.request.names("plugin");
    let missing: Vec<&str> = names
        .iter()
        .map(String::as_str)
        .filter(|name| !is_active(name, &enabled.0))
        .collect();
    let told = |names: &[&str], negation: &str| match names {
        [name] => format!("Plugin {name} is {negation}enabled{place}"),
        several => format!(
            "Plugins {} are {negation}enabled{place}",
            several.join(", ")
        ),
    };
    if missing.is_empty() {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let text = told(&names, "");
        return Ok(plan
            .style
            .result(&text, &json!({"result": "ok", "message": text})));
    }
    let there: Vec<&str> = enabled.active().collect();
    let text = format!(
        "{}. Enabled plugins and dependencies: {}",
        told(&missing, "not "),
        there.join(", ")
    );
    Err(Exit::error(Cause::Unavailable, &text))
}
