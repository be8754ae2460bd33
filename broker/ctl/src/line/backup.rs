//! Commands for backups, which rabbitmqctl does not have.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Backup {
    /// Writes the definitions and messages of the cluster, or with -p of one virtual host, to a file
    Backup {
        /// The file to write, or - for standard output
        file: PathBuf,
        /// Reads the file (- for standard input) and checks that it is whole, without calling a node
        #[arg(long)]
        verify: bool,
    },
    /// Restores the definitions and messages of a backup, or with -p those of one virtual host
    Restore {
        /// The file to read, or - for standard input
        file: PathBuf,
        /// Restores only this queue, with its bindings
        #[arg(long, value_name = "QUEUE")]
        queue: Option<String>,
        /// Restores the queue under this name, without bindings
        #[arg(long = "as", value_name = "NAME", requires = "queue")]
        new_name: Option<String>,
        /// Starts each message's time to live again, so that none has expired
        #[arg(long = "keep-expired")]
        keep_expired: bool,
        /// Goes on with the restore that has failed and named this number
        #[arg(long, value_name = "NUMBER")]
        resume: Option<u64>,
    },
}
