//! The command-line tool, compatible with rabbitmqctl: parses command lines and formats answers.
//!
//! The arguments, the environment and a node's rows go in, text and an exit status come out. Only
//! finding the node looks at this machine, and `broker/src/bin/warren/ctl.rs` calls it. Output
//! follows rabbitmqctl where scripts read it: a banner, a header row, tab-separated fields. `-q`
//! omits the banner, `-s` also the header. Exit statuses are sysexits, as rabbitmqctl uses them.

mod arguments;
mod checks;
mod command;
mod commands;
mod exit;
mod expressions;
mod format;
mod help;
mod invocation;
mod line;
mod logins;
mod migration;
mod outcome;
mod output;
mod plan;
mod plugins;
mod report;
mod scan;
mod summary;
mod target;
mod task;
mod terms;
#[cfg(test)]
mod tests;

pub use exit::Exit;
pub use invocation::Invocation;
pub use line::command;
pub use outcome::Next;
pub use plan::Procedure;
pub use plugins::{PluginChange, PluginCommand};
pub use scan::Scan;
