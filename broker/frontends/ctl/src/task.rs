//! A command's typed arguments, with the functions that make its request and its texts from them.

use std::fmt;

use serde_json::Value;
use warren_api::Failure;
use warren_api::call::{Call, FromRows, read_row};

use crate::format::Style;
use crate::plan::Plan;
use crate::{Exit, Invocation};

/// A command's output. `Err` if the answer makes the command fail.
pub(crate) type Printed = Result<String, Exit>;

type MakeCall<A> = Box<dyn Fn(&A, &Plan) -> Result<Option<Call>, Exit>>;
type Banner<A> = Box<dyn Fn(&A, &Invocation) -> String>;
type Output<A> = Box<dyn Fn(&A, &Shown<'_>) -> Printed>;

/// What a command makes of its arguments, which are an `A`.
pub(crate) struct Steps<A> {
    /// Makes the request, if the command sends one. `Err` ends the command, and may be a success.
    pub(crate) call: MakeCall<A>,
    /// The field for a password or a document that is read after the command line.
    pub(crate) input: Option<fn(&mut A) -> &mut String>,
    /// An empty banner is not printed.
    pub(crate) banner: Banner<A>,
    pub(crate) output: Output<A>,
    /// Makes the lines for standard error.
    pub(crate) warning: fn(&Shown<'_>) -> Option<String>,
}

/// A node's answer, with the command line that has asked for it.
pub(crate) struct Shown<'a> {
    pub(crate) tool: &'a Invocation,
    pub(crate) style: Style,
    /// The JSON text of each row.
    pub(crate) rows: &'a [String],
}

impl Shown<'_> {
    pub(crate) fn read<R: FromRows>(&self) -> Result<R, Failure> {
        R::from_rows(self.rows)
    }

    /// The rows with all their fields, also those that only a newer node knows.
    pub(crate) fn json_rows(&self) -> Result<Vec<Value>, Failure> {
        self.rows.iter().map(|row| read_row(row)).collect()
    }

    /// The first row with all its fields; null if there is none.
    pub(crate) fn json(&self) -> Result<Value, Failure> {
        self.rows
            .first()
            .map_or(Ok(Value::Null), |row| read_row(row))
    }
}

/// The [`Steps`] of a command with the arguments that were given, whatever their type.
pub(crate) trait Task {
    fn call(&self, plan: &Plan) -> Result<Option<Call>, Exit>;
    fn set_input(&mut self, text: String);
    fn banner(&self, tool: &Invocation) -> String;
    fn output(&self, shown: &Shown<'_>) -> Printed;
    fn warning(&self, shown: &Shown<'_>) -> Option<String>;
}

/// Leaves out the arguments, which may hold passwords.
impl fmt::Debug for dyn Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

pub(crate) struct TypedTask<A> {
    pub(crate) arguments: A,
    pub(crate) steps: Steps<A>,
}

impl<A> Task for TypedTask<A> {
    fn call(&self, plan: &Plan) -> Result<Option<Call>, Exit> {
        (self.steps.call)(&self.arguments, plan)
    }

    fn set_input(&mut self, text: String) {
        let field = self
            .steps
            .input
            .expect("a command that reads input has a field for it");
        *field(&mut self.arguments) = text;
    }

    fn banner(&self, tool: &Invocation) -> String {
        (self.steps.banner)(&self.arguments, tool)
    }

    fn output(&self, shown: &Shown<'_>) -> Printed {
        (self.steps.output)(&self.arguments, shown)
    }

    fn warning(&self, shown: &Shown<'_>) -> Option<String> {
        (self.steps.warning)(shown)
    }
}
