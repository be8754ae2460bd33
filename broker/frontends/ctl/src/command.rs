//! How an entry of [`commands`](super::commands) is written.
//!
//! An entry reads its [`arguments`](crate::arguments) and the virtual host into the fields of a
//! type. For most commands that type is the operation that they send, see [`command`]. The others
//! have a struct of their own, see [`computed`]. A test compares the arguments with the fields.

use std::marker::PhantomData;
use std::path::PathBuf;

use clap::builder::ValueParser;
use clap::{Arg, ArgMatches};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use warren_api::call::{Call, FromRows};
use warren_api::{Cause, Failure, Form, Operation, Reply, ReplyShape};

use crate::arguments::{arg, field_name, read_fields};
use crate::format::{Columns, Style};
use crate::line::Common;
use crate::plan::{LONG_TIMEOUT_S, Plan, Procedure};
use crate::task::{Printed, Shown, Steps, Task, TypedTask};
use crate::{Exit, Invocation, output};

/// The ids of the arguments that the tool reads itself.
const COLUMNS: &str = "COLUMNS";
const FILE: &str = "FILE";
const PASSWORD: &str = "PASSWORD";
/// The field that gets the common option `--dry-run`, if the type has one.
pub(crate) const DRY_RUN: &str = "dry_run";

/// Makes a list of [`Command`]s from entries of different types.
macro_rules! table {
    [$($entry:expr),* $(,)?] => {
        vec![$($crate::command::Command::from($entry)),*]
    };
}
pub(crate) use table;

/// An entry with arguments of the type `A`, to which a node answers with an `R`.
pub(crate) struct Entry<A, R> {
    definition: Definition,
    prepare: Prepare<A>,
    steps: Steps<A>,
    reply: PhantomData<R>,
}

/// An [`Entry`] without its types.
pub(crate) struct Command {
    pub(crate) definition: Definition,
    start: Start,
}

/// The part of an entry that does not depend on its types.
pub(crate) struct Definition {
    pub(crate) line: clap::Command,
    pub(crate) plan: Plan,
    /// Describes the type of the arguments.
    pub(crate) form: fn() -> Form,
    /// Describes the node's reply.
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "a test looks for the columns in it")
    )]
    pub(crate) reply_shape: fn(&mut SchemaGenerator) -> ReplyShape,
    /// The field names of the arguments that are not read into the type.
    pub(crate) ignored: Vec<String>,
    pub(crate) vhost: VhostUse,
    /// The columns that the operator may ask for.
    pub(crate) all_columns: Option<fn() -> Vec<String>>,
    /// Whether the command removes data or settings, or ends something that runs. Such a command is
    /// never suggested for a typo.
    pub(crate) is_destructive: bool,
    /// Whether the argument `FILE` goes to [`Plan::file`].
    has_file: bool,
}

/// What the field `vhost` gets, if the type has one and no argument sets it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum VhostUse {
    /// The value of `-p`, or else `/`.
    Always,
    /// The value of `-p`, if there is one.
    IfNamed,
    Never,
}

type Prepare<A> = Box<dyn Fn(&mut A, &mut Plan) -> Result<(), Exit>>;
type Start = Box<dyn FnOnce(&Form, Map<String, Value>, &mut Plan) -> Result<Box<dyn Task>, Exit>>;

/// A command whose arguments are the fields of the operation `O`. `usage` is its name, and those of
/// its first arguments that need no help text.
pub(crate) fn command<O: Operation + Serialize>(
    usage: &'static str,
    about: &'static str,
) -> Entry<O, O::Reply> {
    Entry::new(usage, about, |operation: &O, _| {
        Ok(Some(Call::of(operation)))
    })
}

/// A command that computes its operation from its arguments.
pub(crate) fn computed<A, O>(
    usage: &'static str,
    about: &'static str,
    operation: fn(&A) -> Result<O, Exit>,
) -> Entry<A, O::Reply>
where
    A: JsonSchema + 'static,
    O: Operation + Serialize,
{
    Entry::new(usage, about, move |arguments, _| {
        Ok(Some(Call::of(&operation(arguments)?)))
    })
}

/// A command whose arguments decide which operation it sends.
pub(crate) fn choosing<A: JsonSchema + 'static>(
    usage: &'static str,
    about: &'static str,
    call: fn(&A) -> Result<Call, Exit>,
) -> Entry<A, ()> {
    Entry::new(usage, about, move |arguments, _| call(arguments).map(Some))
}

/// A command that the tool answers by itself.
pub(crate) fn local<A: JsonSchema + 'static>(
    usage: &'static str,
    about: &'static str,
    answer: impl Fn(&A, &Plan) -> Exit + 'static,
) -> Entry<A, ()> {
    Entry::new(usage, about, move |arguments, plan| {
        Err(answer(arguments, plan))
    })
}

/// A command that consists of a [`Procedure`], and has no request of its own.
pub(crate) fn procedural<A: JsonSchema + 'static>(
    usage: &'static str,
    about: &'static str,
    procedure: fn(&A) -> Procedure,
) -> Entry<A, ()> {
    Entry::new(usage, about, |_, _| Ok(None)).procedure(procedure)
}

/// The command line that `usage` describes, see [`command`].
pub(crate) fn syntax(usage: &'static str, about: &'static str) -> clap::Command {
    let (name, arguments) = usage.split_once(' ').unwrap_or((usage, ""));
    let arguments = arguments.split_whitespace().map(|syntax| arg(syntax, ""));
    let line = clap::Command::new(name).args(arguments);
    if about.is_empty() {
        line
    } else {
        line.about(about)
    }
}

impl<A: JsonSchema + 'static, R: Reply> Entry<A, R> {
    fn new(
        usage: &'static str,
        about: &'static str,
        call: impl Fn(&A, &Plan) -> Result<Option<Call>, Exit> + 'static,
    ) -> Self {
        Self {
            definition: Definition {
                line: syntax(usage, about),
                plan: Plan::default(),
                form: Form::of::<A>,
                reply_shape: R::shape,
                ignored: Vec::new(),
                vhost: VhostUse::Always,
                all_columns: None,
                is_destructive: false,
                has_file: false,
            },
            prepare: Box::new(|_, _| Ok(())),
            steps: Steps {
                call: Box::new(call),
                input: None,
                banner: Box::new(|_, _| String::new()),
                output: Box::new(|_, shown| Ok(shown.tool.done(&[], ""))),
                warning: |_| None,
            },
            reply: PhantomData,
        }
    }
}

/// The command line.
impl<A: 'static, R> Entry<A, R> {
    pub(crate) fn arg(self, syntax: &'static str, help: &'static str) -> Self {
        self.args([arg(syntax, help)])
    }

    pub(crate) fn typed(
        self,
        syntax: &'static str,
        help: &'static str,
        parser: impl Into<ValueParser>,
    ) -> Self {
        self.args([arg(syntax, help).value_parser(parser.into())])
    }

    pub(crate) fn args(self, args: impl IntoIterator<Item = Arg>) -> Self {
        self.line(|line| line.args(args))
    }

    /// Declares that the arguments with these field names are only accepted for scripts.
    pub(crate) fn ignores(mut self, fields: &[&str]) -> Self {
        let fields = fields.iter().map(|field| (*field).to_owned());
        self.definition.ignored.extend(fields);
        self
    }

    /// Accepts and ignores these arguments, without showing them in the help.
    pub(crate) fn tolerates(mut self, arguments: &[&'static str]) -> Self {
        for syntax in arguments {
            let argument = arg(syntax, "").hide(true);
            self = self.ignores(&[&field_name(&argument)]).args([argument]);
        }
        self
    }

    /// The argument `FILE` names the file that the command's procedure reads or writes.
    pub(crate) fn uses_file(mut self) -> Self {
        self.definition.has_file = true;
        self.ignores(&["file"])
    }

    pub(crate) fn aliases(self, names: &[&'static str]) -> Self {
        self.line(|line| line.aliases(names))
    }

    /// See [`Definition::is_destructive`].
    pub(crate) fn destructive(mut self) -> Self {
        self.definition.is_destructive = true;
        self
    }

    pub(crate) fn hidden(self) -> Self {
        self.line(|line| line.hide(true))
    }

    pub(crate) fn line(mut self, change: impl FnOnce(clap::Command) -> clap::Command) -> Self {
        self.definition.line = change(self.definition.line);
        self
    }

    /// The request names no virtual host, although it could.
    pub(crate) fn global(mut self) -> Self {
        self.definition.vhost = VhostUse::Never;
        self
    }

    /// The request names a virtual host only if `-p` does.
    pub(crate) fn global_by_default(mut self) -> Self {
        self.definition.vhost = VhostUse::IfNamed;
        self
    }
}

/// The request, and how it is sent.
impl<A: 'static, R> Entry<A, R> {
    /// Checks the arguments, and adapts them or the plan. `Err` ends the command without a call.
    pub(crate) fn prepare(
        mut self,
        prepare: impl Fn(&mut A, &mut Plan) -> Result<(), Exit> + 'static,
    ) -> Self {
        let earlier = self.prepare;
        self.prepare = Box::new(move |arguments, plan| {
            earlier(arguments, plan)?;
            prepare(arguments, plan)
        });
        self
    }

    /// Sets fields that no argument sets.
    pub(crate) fn adjust(self, adjust: fn(&mut A)) -> Self {
        self.prepare(move |arguments, _| {
            adjust(arguments);
            Ok(())
        })
    }

    pub(crate) fn procedure(self, procedure: fn(&A) -> Procedure) -> Self {
        self.prepare(move |arguments, plan| {
            plan.procedure = procedure(arguments);
            Ok(())
        })
    }

    /// Names the field for a password from standard input, or for an imported document.
    pub(crate) fn input(mut self, field: fn(&mut A) -> &mut String) -> Self {
        self.steps.input = Some(field);
        self
    }

    pub(crate) fn timeout_s(mut self, timeout_s: u64) -> Self {
        self.definition.plan.timeout_s = timeout_s;
        self
    }

    /// Repeats the request while the node is unreachable or not ready.
    pub(crate) fn waits(mut self) -> Self {
        self.definition.plan.waits = true;
        self.timeout_s(LONG_TIMEOUT_S)
    }

    /// See [`Plan::is_health_check`].
    pub(crate) fn health_check(mut self) -> Self {
        self.definition.plan.is_health_check = true;
        self
    }
}

/// The texts.
impl<A: 'static, R> Entry<A, R> {
    pub(crate) fn fixed_banner(self, text: &'static str) -> Self {
        self.tool_banner(move |_, _| text.to_owned())
    }

    pub(crate) fn banner(self, banner: fn(&A) -> String) -> Self {
        self.tool_banner(move |arguments, _| banner(arguments))
    }

    /// A banner that also uses the common options, such as the name of the node that is called.
    pub(crate) fn tool_banner(
        mut self,
        banner: impl Fn(&A, &Invocation) -> String + 'static,
    ) -> Self {
        self.steps.banner = Box::new(banner);
        self
    }

    /// Makes the output from the reply.
    pub(crate) fn output(self, output: impl Fn(&A, R, &Shown<'_>) -> Printed + 'static) -> Self
    where
        R: FromRows,
    {
        self.raw_output(move |arguments, shown| output(arguments, shown.read()?, shown))
    }

    /// Makes the output without reading the reply into its type.
    pub(crate) fn raw_output(
        mut self,
        output: impl Fn(&A, &Shown<'_>) -> Printed + 'static,
    ) -> Self {
        self.steps.output = Box::new(output);
        self
    }

    /// Prints a hint for interactive use on success, which `-q` suppresses.
    pub(crate) fn hint(self, text: &'static str) -> Self {
        self.raw_output(move |_, shown| Ok(shown.tool.done(&[], text)))
    }

    /// Prints a text on success, even with `-q`.
    pub(crate) fn result(self, text: fn(&A, &Invocation) -> String) -> Self {
        self.raw_output(move |arguments, shown| output::result(shown, text(arguments, shown.tool)))
    }

    pub(crate) fn warning(mut self, warning: fn(&Shown<'_>) -> Option<String>) -> Self {
        self.steps.warning = warning;
        self
    }

    /// Prints the rows with these columns, or with all their fields if none is named.
    pub(crate) fn rows(mut self, columns: &[&str]) -> Self {
        self.definition.plan.columns = Columns::plain(columns);
        self.raw_output(|_, shown| output::rows(shown))
    }

    /// Like [`Self::rows`], in a frame unless the command line names a formatter.
    pub(crate) fn framed(mut self, columns: &[&str]) -> Self {
        self.definition.plan.columns = Columns::framed(columns);
        self.raw_output(|_, shown| output::rows(shown))
    }

    /// Like [`Self::rows`], but the operator may choose among `all` columns.
    pub(crate) fn columns(mut self, usual: &[&str], all: fn() -> Vec<String>) -> Self {
        self.definition.all_columns = Some(all);
        self.arg("[COLUMNS]...", "")
            .ignores(&["columns"])
            .rows(usual)
    }

    /// Like [`Self::columns`], for a command with an optional argument, which a column's name could
    /// be taken for.
    pub(crate) fn columns_option(mut self, usual: &[&str], all: fn() -> Vec<String>) -> Self {
        self.definition.all_columns = Some(all);
        let help = "The columns to show, separated by commas";
        self.arg("COLUMNS:--columns=COLUMNS", help)
            .ignores(&["columns"])
            .rows(usual)
    }
}

impl<A: DeserializeOwned + 'static, R> From<Entry<A, R>> for Command {
    fn from(entry: Entry<A, R>) -> Self {
        let Entry {
            definition,
            prepare,
            steps,
            ..
        } = entry;
        let name = definition.line.get_name().to_owned();
        let start: Start = Box::new(move |form, fields, plan| {
            let mut arguments: A = form.read(fields).map_err(|failure| {
                Failure::new(Cause::Usage, format!("{name}: {}", failure.text))
            })?;
            prepare(&mut arguments, plan)?;
            Ok(Box::new(TypedTask { arguments, steps }))
        });
        Self { definition, start }
    }
}

impl Command {
    pub(crate) fn name(&self) -> &str {
        self.definition.line.get_name()
    }

    /// Reads the arguments that were given. `Err` ends the command, and may be a success.
    pub(crate) fn read(
        self,
        given: &ArgMatches,
        common: &Common,
    ) -> Result<(Plan, Box<dyn Task>), Exit> {
        let form = (self.definition.form)();
        let fields = self.definition.fields(&form, given, common);
        let mut plan = self.definition.into_plan(given, common)?;
        plan.sends_dry_run = form.field(DRY_RUN).is_some();
        let task = (self.start)(&form, fields, &mut plan)?;
        Ok((plan, task))
    }
}

impl Definition {
    /// The fields for the type that `form` describes.
    fn fields(&self, form: &Form, given: &ArgMatches, common: &Common) -> Map<String, Value> {
        let vhost = match self.vhost {
            VhostUse::Always => Some(common.vhost.as_deref().unwrap_or("/")),
            VhostUse::IfNamed => common.vhost.as_deref(),
            VhostUse::Never => None,
        };
        let mut fields = Map::new();
        if form.field("vhost").is_some() {
            fields.insert("vhost".to_owned(), vhost.into());
        }

        if form.field(DRY_RUN).is_some() {
            fields.insert(DRY_RUN.to_owned(), common.dry_run.into());
        }

        read_fields(&self.line, given, &mut fields);
        fields.retain(|name, _| !self.ignored.contains(name));
        fields
    }

    /// The plan, with the output options and the arguments that the tool reads itself.
    fn into_plan(self, given: &ArgMatches, common: &Common) -> Result<Plan, Exit> {
        let mut plan = self.plan;
        plan.style = Style::of(common);

        let takes_password = self
            .line
            .get_arguments()
            .any(|arg| arg.get_id() == PASSWORD);
        plan.asks_password = takes_password && !given.contains_id(PASSWORD);

        if self.has_file
            && let Some(mut files) = given.get_raw(FILE)
        {
            plan.file = files.find(|file| *file != "-").map(PathBuf::from);
        }
        if let Some(all) = self.all_columns {
            let words = given.get_many::<String>(COLUMNS).into_iter().flatten();
            let words: Vec<String> = words.cloned().collect();
            plan.choose_columns(&words, all())?;
        }
        Ok(plan)
    }
}

/// The fields of a row type, in their order.
pub(crate) fn field_names<R: JsonSchema>() -> Vec<String> {
    let fields = Form::of::<R>().fields;
    fields.into_iter().map(|field| field.name).collect()
}

pub(crate) fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}
