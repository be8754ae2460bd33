//! The commands of RabbitMQ's shovel and federation plugins.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Bridge {
    /// The shovels of all virtual hosts, and why they are down
    ShovelStatus,
    /// Restarts a shovel
    RestartShovel { name: String },
    /// Deletes a shovel
    DeleteShovel {
        name: String,
        /// Deletes it even if it is marked as internal
        #[arg(long)]
        force: bool,
    },
    /// The federation links of all virtual hosts, and why they are down
    FederationStatus {
        /// Only links that are neither starting nor running
        #[arg(long = "only-down")]
        only_down: bool,
    },
    /// Restarts the federation link with this id of federation_status
    RestartFederationLink { id: String },
}
