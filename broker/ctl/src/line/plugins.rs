//! Commands of rabbitmq-plugins.

use clap::{Args, Subcommand};

/// Whether to call the node.
#[derive(Debug, Args)]
pub(crate) struct Mode {
    /// Runs the command offline, without calling the node
    #[arg(long)]
    pub(crate) offline: bool,
    /// Accepted for scripts: online mode is the default
    #[arg(long, conflicts_with = "offline")]
    online: bool,
}

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Plugins {
    /// Lists the built-in and the enabled plugins
    List {
        /// Regular expression for the names
        #[arg(default_value = ".*")]
        pattern: String,
        /// Includes descriptions
        #[arg(short, long)]
        verbose: bool,
        /// Only the names
        #[arg(short, long)]
        minimal: bool,
        /// Only explicitly enabled plugins
        #[arg(short = 'E', long)]
        enabled: bool,
        /// Only explicitly and implicitly enabled plugins
        #[arg(short = 'e', long = "implicitly-enabled")]
        implicitly_enabled: bool,
    },
    /// Enables plugins. Built-in plugins are always active
    Enable {
        #[arg(required_unless_present = "all", value_name = "PLUGIN")]
        names: Vec<String>,
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        mode: Mode,
    },
    /// Disables plugins. Built-in plugins stay active
    Disable {
        #[arg(required_unless_present = "all", value_name = "PLUGIN")]
        names: Vec<String>,
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        mode: Mode,
    },
    /// Enables these plugins and disables all others
    Set {
        #[arg(value_name = "PLUGIN")]
        names: Vec<String>,
        #[command(flatten)]
        mode: Mode,
    },
    /// Health check: exits with 69 unless all these plugins are available
    IsEnabled {
        #[arg(required = true, value_name = "PLUGIN")]
        names: Vec<String>,
        #[command(flatten)]
        mode: Mode,
    },
    /// Shows the path of the file with the enabled plugins
    Directories {
        #[command(flatten)]
        mode: Mode,
    },
}
