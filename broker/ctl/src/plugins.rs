//! The commands of rabbitmq-plugins.
//!
//! Built-in plugins need no loading. `enable` and `disable` only record the operator's choice in a file in RabbitMQ's
//! format, `[rabbitmq_management,rabbitmq_mqtt].`, so that a playbook finds its changes when it runs again. The server
//! logs which of them it lacks, and starts without the HTTP API or the metrics if the file lacks their plugins. Without
//! the file, all built-in plugins count as explicitly enabled, except those that RabbitMQ enables as dependencies.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use warren_admin_api::{StatusRow, status};
use warren_config::plugins::{BUILT_IN, IMPLICIT, closed_ports, is_built_in, listed};
use warren_core::RABBITMQ_VERSION;
use warren_core::pattern::Pattern;

use super::Exit;
use super::format::Style;
use super::line::Plugins;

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
            let explicit = names.filter(|name| !IMPLICIT.contains(name));
            return Self(explicit.map(str::to_owned).collect());
        };
        Self(listed(text))
    }

    fn text(&self) -> String {
        let names: Vec<&str> = self.0.iter().map(String::as_str).collect();
        format!("[{}].\n", names.join(","))
    }

    /// The explicitly enabled and the built-in plugins.
    fn with_built_in(&self) -> BTreeSet<&str> {
        let built_in = BUILT_IN.iter().map(|(name, _)| *name);
        built_in.chain(self.0.iter().map(String::as_str)).collect()
    }
}

/// The result of a command that needs no call to a node; `None` for the others. `file` is the path of the file with the
/// enabled plugins.
pub(super) fn result_without_node(
    command: &Plugins,
    style: Style,
    node: &str,
    file: &str,
    enabled_plugins: &EnabledPlugins,
) -> Option<PluginChange> {
    let (verb, names, next) = match command {
        Plugins::Enable { names, all, .. } => {
            let mut next = enabled_plugins.0.clone();
            next.extend(names.iter().cloned());
            if *all {
                next.extend(BUILT_IN.iter().map(|(name, _)| (*name).to_owned()));
            }
            ("Enabling", names, next)
        }
        Plugins::Disable { names, all, .. } => {
            let mut next = enabled_plugins.0.clone();
            next.retain(|name| !all && !names.contains(name));
            ("Disabling", names, next)
        }
        Plugins::Set { names, .. } => ("Enabling", names, names.iter().cloned().collect()),
        Plugins::IsEnabled { names, mode } if mode.offline => {
            let exit = are_enabled(names, style, "");
            return Some(PluginChange { exit, file: None });
        }
        Plugins::Directories { .. } => {
            let text = format!(
                "Plugin archives directory: (none: plugins are built in)\nPlugin expansion directory: (none)\n\
                 Enabled plugins file: {file}\n"
            );
            let text = if style.is_json() {
                format!("{}\n", json!({"enabled_plugins_file": file, "plugins_dir": "", "plugins_expand_dir": ""}))
            } else {
                text
            };
            return Some(PluginChange { exit: Exit { status: 0, text }, file: None });
        }
        Plugins::List { .. } | Plugins::IsEnabled { .. } => return None,
    };
    let next = EnabledPlugins(next);
    let exit = Exit { status: 0, text: changed(verb, names, style, node, enabled_plugins, &next) };
    let file = (next != *enabled_plugins).then(|| next.text());
    Some(PluginChange { exit, file })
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
        let row = json!({"mode": "online", "enabled": added, "disabled": removed, "set": configured});
        return format!("{row}\n");
    }
    let mut text = String::new();
    if style.banner {
        text.push_str(&format!("{verb} plugins on node {node}:\n"));
        text.extend(names.iter().map(|name| format!("{name}\n")));
    }
    let missing: Vec<&str> = next.0.iter().map(String::as_str).filter(|name| !is_built_in(name)).collect();
    if !missing.is_empty() {
        let missing = missing.join(", ");
        text.push_str(&format!("WARNING - plugins currently enabled but missing: {missing}\n\n"));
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
    let stays: Vec<&str> = removed.iter().map(|name| name.as_str()).filter(|name| is_built_in(name)).collect();
    if !stays.is_empty() {
        text.push_str(&format!("Built in, and there all the same: {}\n", stays.join(", ")));
    }
    if closed_ports(&before.0) != closed_ports(&next.0) {
        text.push_str("The ports of the HTTP API and the metrics open or close at the node's next start.\n");
    }
    if added.is_empty() && removed.is_empty() {
        text.push_str("Plugin configuration unchanged.\n");
    }
    text
}

/// The result of a command that asks the node. `row` is the node's status, or `None` if it does not answer.
pub(super) fn result_from_node(
    command: &Plugins,
    style: Style,
    node: &str,
    enabled_plugins: &EnabledPlugins,
    row: Option<&StatusRow>,
) -> Exit {
    match command {
        Plugins::IsEnabled { names, .. } => are_enabled(names, style, &format!(" on node {node}")),
        Plugins::List { pattern, verbose, minimal, enabled, implicitly_enabled: _ } => {
            let Ok(pattern) = Pattern::new(pattern) else {
                return Exit {
                    status: status::USAGE,
                    text: format!("Error (argument validation): {pattern} is not a valid pattern\n"),
                };
            };
            let known = enabled_plugins.with_built_in();
            let shown = known
                .into_iter()
                .filter(|name| pattern.matches(name) && (!enabled || enabled_plugins.0.contains(*name)));
            let rows: Vec<Listed<'_>> = shown
                .map(|name| Listed {
                    name,
                    is_explicit: enabled_plugins.0.contains(name),
                    runs: row.is_some() && is_built_in(name),
                })
                .collect();
            let text = if style.is_json() {
                as_json(&rows, *minimal, row.is_some())
            } else if *minimal {
                rows.iter().map(|row| format!("{}\n", row.name)).collect()
            } else {
                table(&rows, *verbose, style, node, row.is_some())
            };
            Exit { status: 0, text }
        }
        Plugins::Enable { .. } | Plugins::Disable { .. } | Plugins::Set { .. } | Plugins::Directories { .. } => {
            Exit { status: 0, text: String::new() }
        }
    }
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
        text = format!(" Configured: E = explicitly enabled; e = implicitly enabled\n | Status: {state}\n |/\n");
    }
    let width = rows.iter().map(|row| row.name.len()).max().unwrap_or(0);
    for row in rows {
        let (configured, runs) = (if row.is_explicit { 'E' } else { 'e' }, if row.runs { '*' } else { ' ' });
        let name = row.name;
        if verbose {
            let known = BUILT_IN.iter().find(|(known, _)| *known == name);
            let about = known.map_or("not part of this program", |(_, about)| about);
            text.push_str(&format!(
                "[{configured}{runs}] {name}\n     Version:     \t{RABBITMQ_VERSION}\n     Dependencies:\t[]\n     Description: \t{about}\n"
            ));
        } else {
            text.push_str(&format!("[{configured}{runs}] {name:<width$} {RABBITMQ_VERSION}\n"));
        }
    }
    text
}

fn are_enabled(names: &[String], style: Style, place: &str) -> Exit {
    let missing: Vec<&str> = names.iter().map(String::as_str).filter(|name| !is_built_in(name)).collect();
    let told = |names: &[&str], negation: &str| match names {
        [name] => format!("Plugin {name} is {negation}enabled{place}"),
        several => format!("Plugins {} are {negation}enabled{place}", several.join(", ")),
    };
    if missing.is_empty() {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let text = told(&names, "");
        let text = if style.is_json() { json!({"result": "ok", "message": text}).to_string() } else { text };
        return Exit { status: 0, text: text + "\n" };
    }
    let there: Vec<&str> = BUILT_IN.iter().map(|(name, _)| *name).collect();
    Exit {
        status: status::UNAVAILABLE,
        text: format!("Error:\n{}. Enabled plugins and dependencies: {}\n", told(&missing, "not "), there.join(", ")),
    }
}
