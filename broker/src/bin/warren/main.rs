//! One program that is the server, the operator's command line and the load generator.
//!
//! The program name selects which one runs, or else the first argument: `warrenctl list_queues`
//! through a link of that name equals `warren ctl list_queues`. Links with the names of RabbitMQ's
//! tools work as well.

use std::{env, ffi::OsString, path::Path, process::ExitCode};

use tikv_jemallocator::Jemalloc;

mod ctl;
mod dev;
#[cfg(feature = "perf")]
mod perf;
mod server;

/// Unlike glibc's allocator, jemalloc returns the memory of drained backlogs to the system in the
/// background.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// jemalloc's options, as a C string. Without a background thread, an idle process would keep the
/// memory that it has freed.
#[expect(unsafe_code, reason = "jemalloc finds its options by this name")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 23] = b"background_thread:true\0";

/// Program names under which the operator's command line runs: `warrenctl`, and RabbitMQ's tools
/// for existing scripts.
const CTL_PROGRAM_NAMES: [&str; 7] = [
    "warrenctl",
    "rabbitmqctl",
    "rabbitmq-diagnostics",
    "rabbitmq-plugins",
    "rabbitmq-queues",
    "rabbitmq-streams",
    "rabbitmq-upgrade",
];

fn main() -> ExitCode {
    let mut args: Vec<OsString> = env::args_os().collect();
    if let [_, flag, dir] = args.as_slice()
        && flag == "--write-manuals"
    {
        if let Err(error) = warren_broker::manuals::write_manuals_and_completions(Path::new(dir)) {
            eprintln!("{}: {error}", dir.display());
            return ExitCode::FAILURE;
        }
        return ExitCode::SUCCESS;
    }

    let tool = match args.get(1).and_then(|word| word.to_str()) {
        Some("ctl") => Some("warrenctl"),
        Some("dev") => Some("warren dev"),
        Some("perf") if cfg!(feature = "perf") => Some("warren-perf"),
        _ => None,
    };
    // Replace a command such as `warren ctl` with the tool's own name, which help and error messages
    // then show.
    if let Some(tool) = tool {
        args.splice(..2, [tool.into()]);
    }

    let program_name = args.first().map(Path::new).and_then(Path::file_name);
    match program_name.and_then(|name| name.to_str()) {
        Some(name) if CTL_PROGRAM_NAMES.contains(&name) => ctl::main(args),
        #[cfg(feature = "perf")]
        Some("warren-perf") => perf::main(args),
        Some("warren dev") => dev::main(args),
        _ => {
            dev::end_with_parent();
            server::main()
        }
    }
}
