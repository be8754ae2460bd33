//! How an entry of [`commands`](super::commands) is written.
//!
//! A command sends the verb of its own name. Each argument becomes a field of the request, named in
//! lower case and with `_` for `-`, and so does the virtual host. In banners and messages,
//! `{field}` stands for a field, and `{called}` for the node that is called.
//!
//! | argument | meaning |
//! |---|---|
//! | `<USER>`, `[USER]`, `[TAGS]...` | required, optional, any number |
//! | `--force`, `-e/--if-empty` | a flag |
//! | `--unit=UNIT`, `--unit=UNIT (gb)` | an option with a value, and with a default |
//! | `POLICY:<NAME>` | the field is `policy`, and the help says `NAME` |

use std::path::PathBuf;

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgMatches};
use serde_json::Value;
use warren_api::Request;

use super::checks::Check;
use super::format::{Columns, Style};
use super::line::Common;
use super::output::{self, Output};
use super::plan::{Plan, Prepare};

pub(super) const TIMEOUT_S: u64 = 60;
pub(super) const LONG_TIMEOUT_S: u64 = 300;

pub struct Command {
    line: clap::Command,
    /// The request's virtual host, given that of `-p`.
    vhost: fn(Option<&str>) -> Option<&str>,
    pub(super) plan: Plan,
}

/// `usage` is the command's name, and those of its first arguments that need no help text.
pub fn command(usage: &'static str, about: &'static str) -> Command {
    let (name, arguments) = usage.split_once(' ').unwrap_or((usage, ""));
    let line =
        clap::Command::new(name).args(arguments.split_whitespace().map(|syntax| arg(syntax, "")));
    let plan = Plan {
        name,
        request: Request::new(name),
        timeout_s: TIMEOUT_S,
        ..Plan::default()
    };
    Command {
        line: if about.is_empty() {
            line
        } else {
            line.about(about)
        },
        vhost: |named| named.or(Some("/")),
        plan,
    }
}

pub(super) fn arg(syntax: &'static str, help: &'static str) -> Arg {
    let (syntax, default) = split(syntax.trim_end_matches(')'), " (");
    let (field, syntax) = syntax
        .split_once(':')
        .map_or((None, syntax), |(field, rest)| (Some(field), rest));
    let arg = if let Some((short, option)) = syntax.split_once("--") {
        let (long, value) = split(option, "=");
        let arg = Arg::new(field.unwrap_or(long))
            .long(long)
            .short(short.chars().nth(1))
            .value_name(value);
        arg.action(if value.is_some() {
            ArgAction::Set
        } else {
            ArgAction::SetTrue
        })
    } else {
        let name = syntax.trim_matches(['<', '>', '[', ']', '.']);
        let arg = Arg::new(field.unwrap_or(name))
            .value_name(name)
            .required(syntax.starts_with('<'));
        if syntax.ends_with("...") {
            arg.num_args(1..).action(ArgAction::Append)
        } else {
            arg
        }
    };
    arg.default_value(default)
        .help(Some(help).filter(|help| !help.is_empty()))
}

fn split(text: &'static str, at: &str) -> (&'static str, Option<&'static str>) {
    text.split_once(at)
        .map_or((text, None), |(before, after)| (before, Some(after)))
}

impl Command {
    pub fn arg(self, syntax: &'static str, help: &'static str) -> Self {
        self.args([arg(syntax, help)])
    }

    pub fn typed(
        self,
        syntax: &'static str,
        help: &'static str,
        parser: impl Into<ValueParser>,
    ) -> Self {
        self.args([arg(syntax, help).value_parser(parser.into())])
    }

    pub(super) fn args(self, args: impl IntoIterator<Item = Arg>) -> Self {
        self.line(|line| line.args(args))
    }

    /// Accepts these arguments without showing them in the help.
    pub(super) fn ignores(self, arguments: &'static str) -> Self {
        self.args(
            arguments
                .split(' ')
                .map(|syntax| arg(syntax, "").hide(true)),
        )
    }

    /// Other names of the command, separated by spaces.
    pub(super) fn aliases(self, names: &'static str) -> Self {
        self.line(|line| line.aliases(names.split(' ')))
    }

    pub(super) fn hidden(self) -> Self {
        self.line(|line| line.hide(true))
    }

    pub(super) fn line(self, change: impl FnOnce(clap::Command) -> clap::Command) -> Self {
        Self {
            line: change(self.line),
            ..self
        }
    }

    pub(super) fn verb(mut self, verb: &str) -> Self {
        verb.clone_into(&mut self.plan.request.verb);
        self
    }

    /// Sets a field of the request, unless an argument does.
    pub(super) fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.plan.request.set(key, value);
        self
    }

    /// The request names no virtual host.
    pub fn global(self) -> Self {
        Self {
            vhost: |_| None,
            ..self
        }
    }

    /// The request names a virtual host only if `-p` does.
    pub(super) fn global_by_default(self) -> Self {
        Self {
            vhost: |named| named,
            ..self
        }
    }

    pub(super) fn prepare(self, prepare: Prepare) -> Self {
        Self {
            plan: Plan {
                prepare: Some(prepare),
                ..self.plan
            },
            ..self
        }
    }

    pub fn banner(self, banner: &'static str) -> Self {
        Self {
            plan: Plan {
                banner,
                ..self.plan
            },
            ..self
        }
    }

    pub(super) fn timeout_s(self, timeout_s: u64) -> Self {
        Self {
            plan: Plan {
                timeout_s,
                ..self.plan
            },
            ..self
        }
    }

    /// Repeats the request while the node is unreachable or not ready.
    pub(super) fn waits(self) -> Self {
        Self {
            plan: Plan {
                waits: true,
                timeout_s: LONG_TIMEOUT_S,
                ..self.plan
            },
            ..self
        }
    }

    pub fn output(self, output: Output) -> Self {
        Self {
            plan: Plan {
                output: Some(output),
                ..self.plan
            },
            ..self
        }
    }

    /// A text for the output. By default it is a hint for interactive use, which `-q` suppresses.
    pub(super) fn message(self, message: &'static str) -> Self {
        Self {
            plan: Plan {
                message,
                ..self.plan
            },
            ..self
        }
    }

    /// Prints `message` on success, even with `-q`.
    pub(super) fn result(self, message: &'static str) -> Self {
        self.message(message).output(output::result)
    }

    /// Prints the rows with these columns, or with all their fields if none is named.
    pub fn rows(mut self, columns: &str) -> Self {
        self.plan.columns = Columns::of(columns, false);
        self.output(output::rows)
    }

    /// Like [`Self::rows`], in a frame unless the command line names a formatter.
    pub(super) fn framed(mut self, columns: &str) -> Self {
        self.plan.columns = Columns::of(columns, true);
        self.output(output::rows)
    }

    /// Like [`Self::rows`], but the operator may choose among `all` columns.
    pub fn columns(mut self, usual: &str, all: fn() -> Vec<String>) -> Self {
        self.plan.all_columns = Some(all);
        self.arg("[COLUMNS]...", "").rows(usual)
    }

    /// A health check on the status of a node that has started.
    pub(super) fn check(self, check: Check) -> Self {
        self.check_even_if_stopped(check)
            .output(output::check_started)
    }

    pub(super) fn check_even_if_stopped(mut self, check: Check) -> Self {
        self.plan.check = Some(check);
        self.verb("status").output(output::check)
    }

    pub(super) fn syntax(&self) -> clap::Command {
        self.line.clone()
    }

    /// The plan with the arguments that were given.
    pub(super) fn read(self, given: &ArgMatches, common: &Common) -> Plan {
        let mut plan = Plan {
            style: Style::of(common),
            ..self.plan
        };
        plan.request
            .set("vhost", (self.vhost)(common.vhost.as_deref()));
        read_arguments(&self.line, given, &mut plan);
        plan
    }
}

fn read_arguments(line: &clap::Command, given: &ArgMatches, plan: &mut Plan) {
    for arg in line.get_arguments() {
        let id = arg.get_id().as_str();
        let Some(words) = given.get_raw(id) else {
            plan.asks_password |= id == "PASSWORD";
            continue;
        };
        if id == "FILE" {
            plan.file = words.clone().find(|file| *file != "-").map(PathBuf::from);
        }
        let mut words = words.map(|word| word.to_string_lossy());
        let types = [
            parsed::<bool>,
            parsed::<u16>,
            parsed::<u32>,
            parsed::<u64>,
            parsed::<i64>,
            parsed::<Value>,
        ];
        let value = match arg.get_action() {
            ArgAction::Append => words.collect(),
            _ => types
                .iter()
                .find_map(|parsed| parsed(given, id))
                .unwrap_or_else(|| words.next().into()),
        };
        plan.request
            .set(&id.to_lowercase().replace('-', "_"), value);
    }
    if let Some((step, given)) = given.subcommand() {
        plan.request.set("step", step);
        read_arguments(
            line.find_subcommand(step).expect("the parser has found it"),
            given,
            plan,
        );
    }
}

/// The argument's value, if its parser makes a `T`.
fn parsed<T: Clone + Into<Value> + Send + Sync + 'static>(
    given: &ArgMatches,
    id: &str,
) -> Option<Value> {
    Some(given.try_get_one::<T>(id).ok()??.clone().into())
}
