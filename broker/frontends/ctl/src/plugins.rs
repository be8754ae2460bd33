//! The commands of rabbitmq-plugins.
//!
//! Built-in plugins need no loading. `enable` and `disable` only record the operator's choice in a
//! file in RabbitMQ's format, `[rabbitmq_management,rabbitmq_mqtt].`, so that a playbook finds its
//! changes when it runs again. The server logs which of them it lacks, and starts without the HTTP
//! API or the metrics if the file lacks their plugins. Without the file, all built-in plugins count
//! as explicitly enabled, except those that RabbitMQ enables as dependencies. MQTT, STOMP and the
//! stream protocol are off unless the file names them.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::Cause;
use warren_config::plugins::{
    BUILT_IN, IMPLICIT, ON_REQUEST, closed_ports, is_active, is_built_in, listed,
};
use warren_model::RABBITMQ_VERSION;
use warren_model::pattern::Pattern;
use warren_operations::node::status::NodeStatus;

use crate::arguments::{NoArguments, arg};
use crate::checks::of_status;
use crate::command::{Command, Entry, procedural, table};
use crate::format::{Style, to_json};
use crate::summary::{Summary, Verdict};
use crate::task::{Printed, Shown};
use crate::{Exit, Invocation, Procedure};

/// The timeout is short, so that install scripts do not hang while the node is down.
const TIMEOUT_S: u64 = 10;

/// A command that uses the file of enabled plugins.
#[derive(Clone, Debug)]
pub enum PluginCommand {
    List,
    Enable { names: Vec<String>, all: bool },
    Disable { names: Vec<String>, all: bool },
    Set { names: Vec<String> },
    IsEnabled { names: Vec<String>, offline: bool },
    Directories,
}

#[derive(Deserialize, JsonSchema)]
struct ListArguments {
    pattern: String,
    verbose: bool,
    minimal: bool,
    enabled: bool,
}

#[derive(Deserialize, JsonSchema)]
struct Selection {
    plugin: Vec<String>,
    #[serde(default)]
    all: bool,
    offline: bool,
}

pub(super) fn commands() -> Vec<Command> {
    let names = [
        arg("[PLUGIN]...", "").required_unless_present("all"),
        arg("--all", ""),
    ];
    let list = of_status::<ListArguments>("list", "Lists the built-in and the enabled plugins")
        .arg("[PATTERN] (.*)", "Regular expression for the names")
        .arg("-v/--verbose", "Includes descriptions")
        .arg("-m/--minimal", "Only the names")
        .arg("-E/--enabled", "Only explicitly enabled plugins")
        .arg(
            "-e/--implicitly-enabled",
            "Only explicitly and implicitly enabled plugins",
        )
        .ignores(&["implicitly_enabled"])
        .procedure(|_| Procedure::Plugins(PluginCommand::List))
        .timeout_s(TIMEOUT_S)
        .banner(|given| format!("Listing plugins with pattern \"{}\" ...", given.pattern))
        .raw_output(list);
    let enable = procedural(
        "enable",
        "Enables plugins. Built-in plugins other than MQTT, STOMP and streams are always active",
        |given: &Selection| {
            Procedure::Plugins(PluginCommand::Enable {
                names: given.plugin.clone(),
                all: given.all,
            })
        },
    );
    let disable = procedural(
        "disable",
        "Disables plugins. Built-in plugins other than MQTT, STOMP and streams stay active",
        |given: &Selection| {
            Procedure::Plugins(PluginCommand::Disable {
                names: given.plugin.clone(),
                all: given.all,
            })
        },
    )
    .destructive();
    let set = procedural(
        "set [PLUGIN]...",
        "Enables these plugins and disables all others",
        |given: &Selection| {
            Procedure::Plugins(PluginCommand::Set {
                names: given.plugin.clone(),
            })
        },
    );
    let is_enabled = of_status::<Selection>(
        "is_enabled <PLUGIN>...",
        "Health check: exits with 69 unless all these plugins are available",
    )
    .procedure(|given| {
        Procedure::Plugins(PluginCommand::IsEnabled {
            names: given.plugin.clone(),
            offline: given.offline,
        })
    })
    .timeout_s(TIMEOUT_S)
    .tool_banner(|given, tool| {
        let plugins = match given.plugin.as_slice() {
            [name] => format!("plugin {name} is"),
            names => format!("plugins {} are", names.join(", ")),
        };
        format!("Asking node {} if {plugins} enabled...", tool.called)
    })
    .output(|given, status, shown| {
        are_enabled(
            &given.plugin,
            shown.tool,
            &format!(" on node {}", status.node),
        )
    });
    let directories = procedural(
        "directories",
        "Shows the path of the file with the enabled plugins",
        |_: &NoArguments| Procedure::Plugins(PluginCommand::Directories),
    );
    table![
        list,
        with_mode(enable.args(names.clone())),
        with_mode(disable.args(names)),
        with_mode(set),
        with_mode(is_enabled),
        with_mode(directories).ignores(&["offline"]),
    ]
}

fn with_mode<A: 'static, R>(entry: Entry<A, R>) -> Entry<A, R> {
    let online = arg(
        "--online",
        "Accepted for scripts: online mode is the default",
    );
    entry
        .arg(
            "--offline",
            "Runs the command offline, without calling the node",
        )
        .args([online.conflicts_with("offline")])
        .ignores(&["online"])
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

/// The result of a command that needs no call to a node; `None` for the others.
pub(super) fn result_without_node(
    command: &PluginCommand,
    tool: &Invocation,
) -> Option<PluginChange> {
    let before = &tool.enabled_plugins;
    let mut next = before.clone();
    let (verb, names) = match command {
        PluginCommand::Enable { names, all } => {
            next.0.extend(names.iter().cloned());
            if *all {
                next.0
                    .extend(BUILT_IN.iter().map(|(name, _)| (*name).to_owned()));
            }
            ("Enabling", names)
        }
        PluginCommand::Disable { names, all } => {
            next.0.retain(|name| !all && !names.contains(name));
            ("Disabling", names)
        }
        PluginCommand::Set { names } => {
            next.0 = names.iter().cloned().collect();
            ("Enabling", names)
        }
        PluginCommand::IsEnabled {
            names,
            offline: true,
        } => {
            let exit = are_enabled(names, tool, "").into();
            return Some(PluginChange { exit, file: None });
        }
        PluginCommand::Directories => {
            let exit = Exit::success(directories(tool));
            return Some(PluginChange { exit, file: None });
        }
        PluginCommand::IsEnabled { .. } | PluginCommand::List => return None,
    };

    let text = changed(verb, names, tool.plan.style, &tool.called, before, &next);
    Some(PluginChange {
        exit: Exit::success(text),
        file: (next != *before).then(|| next.text()),
    })
}

#[derive(Default, Serialize)]
struct Directories {
    enabled_plugins_file: String,
    plugins_dir: String,
    plugins_expand_dir: String,
}

fn directories(tool: &Invocation) -> String {
    let file = tool.plugins_file.display().to_string();
    let text = format!(
        "Plugin archives directory: (none: plugins are built in)\n\
         Plugin expansion directory: (none)\n\
         Enabled plugins file: {file}"
    );
    let directories = Directories {
        enabled_plugins_file: file,
        ..Directories::default()
    };
    tool.plan.style.result(&text, &to_json(&directories))
}

#[derive(Serialize)]
struct ChangeSummary<'a> {
    mode: &'a str,
    enabled: &'a [&'a String],
    disabled: &'a [&'a String],
    set: &'a BTreeSet<&'a str>,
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
        let summary = ChangeSummary {
            mode: "online",
            enabled: &added,
            disabled: &removed,
            set: &configured,
        };
        return format!("{}\n", to_json(&summary));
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

fn list(given: &ListArguments, shown: &Shown<'_>) -> Printed {
    let Ok(pattern) = Pattern::new(&given.pattern) else {
        let text = format!("{} is not a valid pattern", given.pattern);
        return Err(Exit::usage(&text));
    };
    // There is no status if the node does not answer.
    let status: Option<NodeStatus> = shown.read()?;
    let answers = status.is_some();

    let enabled = &shown.tool.enabled_plugins;
    let mut rows = Vec::new();
    for name in enabled.with_built_in() {
        let is_explicit = enabled.0.contains(name);
        if pattern.matches(name) && (is_explicit || !given.enabled) {
            rows.push(Listed {
                name,
                is_explicit,
                runs: answers && is_built_in(name),
            });
        }
    }

    if shown.style.is_json() {
        return Ok(as_json(&rows, given.minimal, answers));
    }
    if given.minimal {
        return Ok(rows.iter().map(|row| format!("{}\n", row.name)).collect());
    }
    let node = status
        .as_ref()
        .map_or(&shown.tool.called, |status| &status.node);
    Ok(as_table(&rows, given.verbose, shown.style, node, answers))
}

struct Listed<'a> {
    name: &'a str,
    is_explicit: bool,
    runs: bool,
}

#[derive(Serialize)]
struct PluginList<'a> {
    status: &'a str,
    format: &'a str,
    plugins: Vec<PluginRow<'a>>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum PluginRow<'a> {
    Minimal {
        name: &'a str,
    },
    Normal {
        name: &'a str,
        enabled: &'a str,
        running: bool,
        version: &'a str,
        running_version: &'a str,
    },
}

fn as_json(rows: &[Listed<'_>], minimal: bool, answers: bool) -> String {
    let mut plugins = Vec::new();
    for row in rows {
        plugins.push(if minimal {
            PluginRow::Minimal { name: row.name }
        } else {
            PluginRow::Normal {
                name: row.name,
                enabled: if row.is_explicit {
                    "enabled"
                } else {
                    "implicit"
                },
                running: row.runs,
                version: RABBITMQ_VERSION,
                running_version: if row.runs { RABBITMQ_VERSION } else { "" },
            }
        });
    }
    let list = PluginList {
        status: if answers { "running" } else { "node_down" },
        format: if minimal { "minimal" } else { "normal" },
        plugins,
    };
    format!("{}\n", to_json(&list))
}

fn as_table(rows: &[Listed<'_>], verbose: bool, style: Style, node: &str, answers: bool) -> String {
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
        let configured = if row.is_explicit { 'E' } else { 'e' };
        let runs = if row.runs { '*' } else { ' ' };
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

fn are_enabled(names: &[String], tool: &Invocation, place: &str) -> Printed {
    let enabled = &tool.enabled_plugins;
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
        let summary = Summary::message(&text).with_result(Verdict::Ok);
        return Ok(tool.plan.style.result(&text, &summary.to_json()));
    }
    let there: Vec<&str> = enabled.active().collect();
    let text = format!(
        "{}. Enabled plugins and dependencies: {}",
        told(&missing, "not "),
        there.join(", ")
    );
    Err(Exit::error(Cause::Unavailable, &text))
}
