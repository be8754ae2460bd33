//! The command line as a whole: the options that all commands take, as rabbitmqctl has them.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{
    ArgAction, ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, ValueEnum,
};

use warren_api::Cause;

use super::command::Command;
use super::{Exit, commands, help};

/// The definition of the command line.
pub fn command() -> clap::Command {
    let commands = commands::all().into_iter();
    let line = Common::command().subcommands(commands.map(|command| command.definition.line));
    let overview = help::overview(&line);
    line.subcommand_required(true)
        .arg_required_else_help(true)
        .before_help(overview)
        .help_template(
            "{about}\n\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}",
        )
}

/// Parses the command line. `args` starts with the program's name. A command's options may precede
/// its name, as in `rabbitmq-plugins --offline enable rabbitmq_mqtt`. Returns the common
/// options, the command, and its arguments.
pub(super) fn read(mut args: Vec<OsString>) -> Result<(Common, Command, ArgMatches), Exit> {
    let line = command();
    if let [_, .., help, topic] = args.as_slice()
        && help == "help"
        && command_at(&line, &args[..args.len() - 2]).is_none()
        && let Some(text) = help::topic(&line, &topic.to_string_lossy())
    {
        return Err(Exit::success(text));
    }
    if let Some(at) = command_at(&line, &args) {
        args[1..=at].rotate_right(1);
    }
    let is_own = args
        .first()
        .is_some_and(|program| program.to_string_lossy().ends_with(line.get_name()));
    let matches = line
        .try_get_matches_from(args)
        .map_err(|error| ended(error, is_own))?;
    let common = Common::from_arg_matches(&matches).map_err(|error| ended(error, is_own))?;
    let (name, given) = matches.subcommand().expect("the parser requires a command");
    Ok((common, commands::named(name), given.clone()))
}

/// The end of a command line that names nothing to do. `is_own`: the program has not the name of
/// one of RabbitMQ's tools, whose version scripts compare.
fn ended(mut error: clap::Error, is_own: bool) -> Exit {
    // The parser suggests all that is vaguely similar, and the most similar last.
    if let Some(ContextValue::Strings(mut similar)) = error.remove(ContextKind::SuggestedSubcommand)
        && let Some(best) = similar.pop()
        && !is_destructive(&best)
    {
        error.insert(
            ContextKind::SuggestedSubcommand,
            ContextValue::Strings(vec![best]),
        );
    }
    match error.kind() {
        ErrorKind::DisplayVersion if !is_own => Exit::version(),
        ErrorKind::DisplayVersion | ErrorKind::DisplayHelp => Exit::success(error.to_string()),
        _ => Exit::new(Cause::Usage, error.to_string()),
    }
}

/// Whether this is the name or an alias of a destructive command.
fn is_destructive(name: &str) -> bool {
    commands::all().iter().any(|command| {
        let mut aliases = command.definition.line.get_all_aliases();
        let is_named = command.name() == name || aliases.any(|alias| alias == name);
        is_named && command.definition.is_destructive
    })
}

/// The index of the command's name in `args`; `None` if it is missing or unknown.
fn command_at(line: &clap::Command, args: &[OsString]) -> Option<usize> {
    let mut next = NextWord::Command;
    for (at, word) in args.iter().enumerate().skip(1) {
        let word = word.to_str()?;
        if word.starts_with('-') {
            next = word_after_option(line, word);
            continue;
        }

        if next != NextWord::Value && line.find_subcommand(word).is_some() {
            return Some(at);
        }
        if next == NextWord::Command {
            return None;
        }
        next = NextWord::Command;
    }
    None
}

/// What a word before the command's name can be, unless it is an option.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextWord {
    Command,
    /// It follows a common option that takes a value.
    Value,
    /// It follows a command's own option, which may or may not take a value.
    Either,
}

fn word_after_option(line: &clap::Command, option: &str) -> NextWord {
    if option.contains('=') {
        return NextWord::Command;
    }
    for arg in line.get_arguments() {
        let is_long = arg
            .get_long()
            .is_some_and(|long| option == format!("--{long}"));
        let is_short = arg
            .get_short()
            .is_some_and(|short| option == format!("-{short}"));
        if is_long || is_short {
            return if arg.get_action().takes_values() {
                NextWord::Value
            } else {
                NextWord::Command
            };
        }
    }
    NextWord::Either
}

#[derive(Debug, Parser)]
#[command(
    name = "warrenctl",
    version,
    about = "Looks into and changes a running Warren cluster",
    args_override_self = true,
    disable_help_flag = true
)]
#[command(
    after_help = "The node is found by --node, else WARREN_NODE, else RABBITMQ_NODENAME, else cluster.listen of the \
    configuration.\nThe cluster's name and secret come from the configuration: --config, else WARREN_CONFIG, else \
    /etc/warren/warren.toml."
)]
pub(super) struct Common {
    /// The node to ask: its name, rabbit@HOST, or the HOST:PORT of its cluster listener
    #[arg(short, long, global = true, value_name = "NODE")]
    pub(super) node: Option<String>,
    /// The configuration file of a node, for the cluster's name, secret and addresses
    #[arg(short, long, global = true, value_name = "FILE")]
    pub(super) config: Option<String>,
    /// The virtual host, for commands that are about one [default: /]
    #[arg(short = 'p', long, global = true, value_name = "VHOST")]
    pub(super) vhost: Option<String>,
    /// No banner
    #[arg(short, long, global = true)]
    pub(super) quiet: bool,
    /// No banner, no headings
    #[arg(short, long, global = true)]
    pub(super) silent: bool,
    /// How rows are written [default: table]
    #[arg(long, global = true, value_name = "FORMAT", ignore_case = true)]
    pub(super) formatter: Option<Formatter>,
    /// No headings
    #[arg(long, global = true)]
    pub(super) no_table_headers: bool,
    /// Seconds to wait for the answer
    #[arg(short, long, global = true, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(0..=31_536_000))]
    pub(super) timeout: Option<u64>,
    /// Prints what would be done, without doing it
    #[arg(long, global = true)]
    pub(super) dry_run: bool,
    /// The cookie from which the cluster's secret is derived, if RabbitMQ's configuration is read
    #[arg(long, global = true, value_name = "COOKIE")]
    pub(super) erlang_cookie: Option<String>,
    /// Displays help
    #[arg(short, short_alias = '?', long, global = true, action = ArgAction::Help)]
    help: Option<bool>,
    #[command(flatten)]
    ignored: Ignored,
}

/// Options of rabbitmqctl that have no effect.
#[derive(Debug, Args)]
struct Ignored {
    #[arg(short, long, global = true, hide = true)]
    longnames: bool,
    #[arg(long, global = true, hide = true)]
    print_stacktrace: bool,
    #[arg(long, global = true, hide = true)]
    table_headers: bool,
    #[arg(long, global = true, hide = true)]
    script_name: Option<String>,
    #[arg(long, global = true, hide = true)]
    rabbitmq_home: Option<String>,
    #[arg(long, global = true, hide = true)]
    mnesia_dir: Option<String>,
    #[arg(long, global = true, hide = true)]
    plugins_dir: Option<String>,
    #[arg(long, global = true, hide = true)]
    aliases_file: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(super) enum Formatter {
    Table,
    PrettyTable,
    Json,
    Csv,
    Erlang,
}
