//! What one command sends, and how its answer is shown.

use std::path::PathBuf;

use serde_json::Value;
use warren_api::Request;

use super::Exit;
use super::checks::Check;
use super::format::{Columns, Style, fill};
use super::output::Output;

/// Adapts a plan to its arguments. `Err` ends the command without a call, and may be a success.
pub(super) type Prepare = fn(&mut Plan) -> Result<(), Exit>;

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The command's name.
    pub(super) name: &'static str,
    pub(super) request: Request,
    pub(super) prepare: Option<Prepare>,
    pub(super) banner: &'static str,
    pub(super) message: &'static str,
    /// `None`: the command has no result.
    pub(super) output: Option<Output>,
    pub(super) check: Option<Check>,
    pub(super) style: Style,
    pub(super) columns: Columns,
    /// The columns that the operator may ask for.
    pub(super) all_columns: Option<fn() -> Vec<String>>,
    /// Whether to retry while the node is unreachable or not ready.
    pub(super) waits: bool,
    /// The default for `--timeout`.
    pub(super) timeout_s: u64,
    /// The password is missing on the command line and has to be read from standard input.
    pub(super) asks_password: bool,
    /// The kinds of listeners that this build has, with their names.
    pub(super) listeners: Vec<warren_config::listeners::Listener>,
    /// The argument `FILE`; `None`: standard input or standard output.
    pub(super) file: Option<PathBuf>,
}

impl Plan {
    /// Checks the arguments, and adapts the plan to them.
    pub(super) fn complete(&mut self) -> Result<(), Exit> {
        if let Some(all) = self.all_columns {
            self.choose_columns(all())?;
        }
        self.prepare.map_or(Ok(()), |prepare| prepare(self))
    }

    fn choose_columns(&mut self, all: Vec<String>) -> Result<(), Exit> {
        let words = self.request.names("columns").join(",");
        let wanted: Vec<_> = words
            .split(',')
            .map(|name| name.trim().to_owned())
            .filter(|name| !name.is_empty())
            .collect();
        let unknown: Vec<&str> = wanted
            .iter()
            .filter(|name| !all.contains(name))
            .map(String::as_str)
            .collect();
        if !unknown.is_empty() {
            let text = format!(
                "Info key(s) {} are not supported; there are {}",
                unknown.join(","),
                all.join(" ")
            );
            return Err(Exit::usage(&text));
        }
        let choices = [wanted, self.columns.names.clone()];
        self.columns.names = choices
            .into_iter()
            .find(|names| !names.is_empty())
            .unwrap_or(all);
        // The node may leave out what is expensive and not shown.
        self.request.set("columns", self.columns.names.clone());
        Ok(())
    }

    /// Fills a template from the request, or else from `row`.
    pub(super) fn fill(&self, template: &str, row: &Value) -> String {
        fill(template, |key| {
            self.request.get(key).or_else(|| row.get(key))
        })
    }

    /// Uses another banner if `applies`.
    pub(super) fn banner_if(&mut self, applies: bool, banner: &'static str) -> Result<(), Exit> {
        if applies {
            self.banner = banner;
        }
        Ok(())
    }

    /// If the flag is set, the request selects nothing by `key`, and has another banner.
    pub(super) fn all_if(
        &mut self,
        flag: &str,
        key: &str,
        banner: &'static str,
    ) -> Result<(), Exit> {
        if self.request.is_set(flag) {
            self.request.set(key, Value::Null);
        }
        self.banner_if(self.request.is_set(flag), banner)
    }

    /// Ends the command with an empty listing.
    pub(super) fn list_nothing(&mut self) -> Result<(), Exit> {
        Err(Exit::success(self.style.rows(&self.columns, &[])))
    }
}
