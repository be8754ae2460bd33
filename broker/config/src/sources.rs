//! Where settings come from: the file, the environment, the flags. Each yields the same
//! [`Setting`]s.

use std::{collections::BTreeMap, ffi::OsString};

use clap::{Arg, ArgAction, Command, error::ErrorKind};
use toml::de::{DeTable, DeValue};

use crate::error::{Error, Place};
use crate::help;
use crate::options::Opt;
use crate::schema::Schema;
use crate::sections::Config;
use crate::sections::settings::Setting;
use crate::values::Value;

/// The environment variable that names the configuration file if `--config` is not given.
pub const CONFIG_VARIABLE: &str = "WARREN_CONFIG";

/// RabbitMQ's variables that count even if the rest of its configuration is not read.
const RABBITMQ_VARIABLES: [(&str, &str); 4] = [
    ("RABBITMQ_NODENAME", "node.name"),
    ("RABBITMQ_DEFAULT_USER", "users.default_user"),
    ("RABBITMQ_DEFAULT_PASS", "users.default_pass"),
    ("RABBITMQ_DEFAULT_VHOST", "users.default_vhost"),
];

/// Variables of our scripts. They are not options, but processes started by the scripts inherit
/// them.
const SCRIPT_VARIABLES: [&str; 8] = [
    "WARREN_MQTT_BASE",
    "WARREN_STOMP_BASE",
    "WARREN_STREAM_BASE",
    "WARREN_CLUSTER_DIR",
    "WARREN_CLUSTER_BASE",
    "WARREN_AMQP_BASE",
    "WARREN_HTTP_BASE",
    "WARREN_TLS_BASE",
];

/// The settings of a file, in its order.
pub(super) fn file(schema: &'static Schema, path: &str, text: &str) -> Result<Vec<Setting>, Error> {
    let line_at = |offset: usize| {
        1 + text
            .bytes()
            .take(offset)
            .filter(|byte| *byte == b'\n')
            .count()
    };
    let place = |offset| Place::File {
        path: path.to_owned(),
        line: line_at(offset),
    };
    let document = DeTable::parse(text).map_err(|error| Error::Syntax {
        path: path.to_owned(),
        line: line_at(error.span().map_or(0, |span| span.start)),
        reason: error.message().to_owned(),
    })?;

    let sections = schema.section_names();
    let unknown = |at, key, known| Error::Unknown {
        place: place(at),
        key,
        known,
    };
    let mut settings = Vec::new();
    for (section, body) in document.get_ref() {
        let (at, section) = (section.span().start, section.get_ref().as_ref());
        let Some(table) = body
            .get_ref()
            .as_table()
            .filter(|_| sections.contains(&section))
        else {
            let key = if body.get_ref().is_table() {
                format!("[{section}]")
            } else {
                section.to_owned()
            };
            return Err(unknown(
                at,
                key,
                format!("the sections are {}", sections.join(", ")),
            ));
        };
        for (name, given) in table {
            let (at, key) = (name.span().start, format!("{section}.{}", name.get_ref()));
            let known = || {
                format!(
                    "[{section}] has {}",
                    listed(schema, section, |option| option.name.clone())
                )
            };
            let option = schema.find(&key).ok_or_else(|| unknown(at, key, known()))?;
            settings.push((
                at,
                Setting {
                    option,
                    value: value(given.get_ref()),
                    place: place(at),
                },
            ));
        }
    }
    settings.sort_by_key(|(at, _)| *at);
    Ok(settings.into_iter().map(|(_, setting)| setting).collect())
}

/// The options of a section, for error messages.
fn listed(schema: &'static Schema, section: &str, spell: fn(&Opt<Config>) -> String) -> String {
    schema
        .options()
        .iter()
        .filter(|option| option.section == section)
        .map(spell)
        .collect::<Vec<_>>()
        .join(", ")
}

fn value(given: &DeValue<'_>) -> Value {
    match given {
        DeValue::String(text) => Value::Text(text.to_string()),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or(Value::Other("a number too large"), Value::Integer),
        DeValue::Array(items) => {
            let texts = items.iter().map(|item| match item.get_ref() {
                DeValue::Integer(number) if number.radix() == 10 => {
                    Some(number.as_str().to_owned())
                }
                other => other.as_str().map(str::to_owned),
            });
            texts
                .collect::<Option<_>>()
                .map_or(Value::Other("a list not of texts"), Value::List)
        }
        DeValue::Float(number) => Value::Fraction(number.as_str().to_owned()),
        DeValue::Boolean(value) => Value::Boolean(*value),
        DeValue::Datetime(_) => Value::Other("a date"),
        DeValue::Table(_) => Value::Other("a table"),
    }
}

fn setting(option: &'static Opt<Config>, variable: &str, text: &str) -> Setting {
    Setting {
        option,
        value: Value::Untyped(text.to_owned()),
        place: Place::Variable(variable.to_owned()),
    }
}

/// The settings of [`RABBITMQ_VARIABLES`]. They override the file; our own variables override them.
pub(super) fn rabbitmq_variables(
    schema: &'static Schema,
    env: &BTreeMap<String, String>,
) -> impl Iterator<Item = Setting> {
    RABBITMQ_VARIABLES
        .into_iter()
        .filter_map(move |(variable, key)| {
            Some(setting(schema.find(key)?, variable, env.get(variable)?))
        })
}

/// The settings of our own variables.
pub(super) fn environment(
    schema: &'static Schema,
    env: &BTreeMap<String, String>,
) -> Result<Vec<Setting>, Error> {
    let mut settings = Vec::new();
    for (variable, text) in env {
        let Some(section) = section_of(schema, variable, text) else {
            continue;
        };
        let Some(option) = schema
            .options()
            .iter()
            .find(|option| option.variable() == *variable)
        else {
            let known = format!("there are {}", listed(schema, section, Opt::variable));
            return Err(Error::Unknown {
                place: Place::Variable(variable.clone()),
                key: "of this name".into(),
                known,
            });
        };
        settings.push(setting(option, variable, text));
    }
    Ok(settings)
}

/// The section that `variable` belongs to by its prefix, so that a misspelt option is reported.
/// `None` for our scripts' variables, and for those that Kubernetes sets for a service named like a
/// section.
fn section_of(schema: &'static Schema, variable: &str, text: &str) -> Option<&'static str> {
    let rest = variable.strip_prefix("WARREN_")?;
    let section = schema
        .options()
        .iter()
        .map(|option| option.section)
        .find(|section| {
            rest.strip_prefix(section.to_uppercase().as_str())
                .is_some_and(|tail| tail.starts_with('_'))
        })?;
    let of_service = rest.ends_with("_SERVICE_HOST")
        || rest.contains("_SERVICE_PORT")
        || (rest.ends_with("_PORT")
            && (text.contains("://")
                || !schema
                    .options()
                    .iter()
                    .any(|option| option.variable() == variable)))
        || rest.contains("_TCP");
    (!SCRIPT_VARIABLES.contains(&variable) && !of_service).then_some(section)
}

#[derive(Default)]
pub(super) struct Flags {
    /// `Some` with `--print-config`: whether secrets are shown.
    pub(super) print: Option<bool>,
    /// Whether `--check-config` is given.
    pub(super) is_check: bool,
    /// Whether it was started as `rabbitmq-server`.
    pub(super) is_rabbitmq_server: bool,
    /// The configuration file named with `--config`.
    pub(super) config: Option<String>,
    pub(super) settings: Vec<Setting>,
}

/// Parses the command-line flags. `args` excludes the program's name.
pub(super) fn flags(
    schema: &'static Schema,
    args: impl IntoIterator<Item = OsString>,
) -> Result<Flags, Error> {
    let mut matches = command(schema)
        .try_get_matches_from(args)
        .map_err(|error| match error.kind() {
            ErrorKind::DisplayVersion => Error::Help(error.to_string()),
            _ => Error::Usage(
                error
                    .to_string()
                    .trim_end()
                    .trim_start_matches("error: ")
                    .to_owned(),
            ),
        })?;
    if let Some(topic) = matches.get_one::<String>("help") {
        return Err(Error::Help(help::text(schema, topic)?));
    }

    let mut settings = Vec::new();
    for (option, flag) in schema.options().iter().zip(schema.flags()) {
        if let Some(text) = matches.remove_one::<String>(flag) {
            settings.push(Setting {
                option,
                value: Value::Untyped(text),
                place: Place::Flag(format!("--{flag}")),
            });
        }
    }
    Ok(Flags {
        print: matches
            .remove_one::<String>("print-config")
            .map(|how| how == "with-secrets"),
        is_check: matches.get_flag("check-config"),
        is_rabbitmq_server: false,
        config: matches.remove_one("config"),
        settings,
    })
}

/// The definition of the command line.
pub fn command(schema: &'static Schema) -> Command {
    let mut command = Command::new("warren")
        .version(env!("CARGO_PKG_VERSION"))
        .about("A node of a Warren cluster: an AMQP broker whose durable queues are Raft groups")
        .after_help(
            "Each option is also a key of the file (--amqp-heartbeat-s: heartbeat_s in [amqp]) and \
             a variable (WARREN_AMQP_HEARTBEAT_S). Flags override variables, variables override \
             the file.\n\
             To look into a running cluster, use warrenctl, or 'warren ctl'.",
        )
        .disable_help_flag(true)
        .no_binary_name(true);
    command = command.arg(
        Arg::new("help")
            .long("help")
            .short('h')
            .value_name("SECTION")
            .num_args(0..=1)
            .default_missing_value("")
            .help("Prints an overview, or the options of a section, or of 'all'"),
    );
    command = command.arg(
        Arg::new("config")
            .long("config")
            .short('c')
            .value_name("FILE")
            .help("The configuration file [default: WARREN_CONFIG, else /etc/warren/warren.toml if it is there]"),
    );
    command = command.arg(
        Arg::new("print-config")
            .long("print-config")
            .value_parser(["without-secrets", "with-secrets"])
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("without-secrets")
            .help("Prints what files, variables and flags have set, RabbitMQ's included, as one warren.toml"),
    );
    command = command.arg(
        Arg::new("check-config")
            .long("check-config")
            .action(ArgAction::SetTrue)
            .conflicts_with("print-config")
            .help("Says what becomes of each of RabbitMQ's keys, and ends with 78 if the node would refuse to start or a certificate cannot work"),
    );
    command.args(schema.args())
}
