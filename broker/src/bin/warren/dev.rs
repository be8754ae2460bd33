//! `warren dev`: a node for an application's tests, which leaves nothing behind.
//!
//! ```text
//! warren dev ── reserves the ports, makes a temporary directory ──▶ starts `warren` as its child
//!            ── waits until the child serves clients ──▶ prints the addresses
//!            ── the child has ended ──▶ removes the directory
//! ```
//!
//! The node runs in a process of its own, because it restarts and ends its process in several ways.
//! Its standard input is a pipe from `warren dev`. When that pipe closes, the node removes the
//! directory and ends. So nothing stays behind even if `warren dev` is killed.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use tokio::net::TcpSocket;
use warren_api::Cause;
use warren_api::call::Call;
use warren_broker::cluster_port;
use warren_broker::process::wait_for_termination_signal;
use warren_broker::protocols::SCHEMA;
use warren_config::listeners::Serves;
use warren_config::{CONFIG_VARIABLE, Config};
use warren_directory::fatal::{self, EXIT_INTERNAL_ERROR};
use warren_operations::node::process::AwaitStartup;

/// The environment variable that tells the child which directory to remove.
const TEMPORARY_DIR_VARIABLE: &str = "WARREN_DEV_TEMPORARY_DIR";
/// How the name of the temporary directory begins. The child removes no other directory.
const TEMPORARY_DIR_PREFIX: &str = "warren-dev-";
/// Stands for the configuration file, so that the machine's default file is not read.
const NO_FILE: &str = "/dev/null";
/// How often the starting node is asked whether it serves clients.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts a single node on 127.0.0.1 for tests, with temporary data and without any configuration
/// file. Prints its addresses as NAME=VALUE, and then an empty line, once it serves clients.
/// Ctrl-C or SIGTERM ends it and removes the data.
#[derive(Parser)]
#[command(name = "warren dev")]
struct Options {
    /// Listens on free ports instead of the usual ones, so that several nodes can run at once
    #[arg(long)]
    free_ports: bool,
    /// Flags of the node, such as --definitions-path FILE: see 'warren --help'
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    node_flags: Vec<OsString>,
}

pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    let mut options = Options::parse_from(args);
    // The parser takes everything after the first flag of the node for the node.
    if let Some(position) = options
        .node_flags
        .iter()
        .position(|flag| flag == "--free-ports")
    {
        options.node_flags.remove(position);
        options.free_ports = true;
    }

    match actix_rt::System::new().block_on(run(options)) {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            eprintln!("{error:#}");
            let config_error = error.downcast_ref::<warren_config::Error>();
            ExitCode::from(config_error.map_or(EXIT_INTERNAL_ERROR, |error| error.exit_code()))
        }
    }
}

/// Runs the node until it ends or a signal arrives. Returns the status to end with.
async fn run(options: Options) -> anyhow::Result<u8> {
    let data_dir = tempfile::Builder::new()
        .prefix(TEMPORARY_DIR_PREFIX)
        .tempdir()
        .context("a temporary directory cannot be made")?;

    let mut ports = ReservedPorts::default();
    let variables = node_variables(data_dir.path(), options.free_ports, &mut ports)?;
    let config = Config::load(&SCHEMA, options.node_flags.clone(), variables.clone())?;
    ports.reserve_configured(&config)?;

    let mut node = node_command(&options, variables)
        .env(TEMPORARY_DIR_VARIABLE, data_dir.path())
        .spawn()
        .context("the node cannot be started")?;
    let pipe_to_node = node.stdin.take();
    let mut node_end = tokio::task::spawn_blocking(move || node.wait());

    let serve = async {
        await_startup(&config).await?;
        print_addresses(&config)?;
        std::future::pending().await
    };
    let outcome: anyhow::Result<()> = tokio::select! {
        biased;
        signal = wait_for_termination_signal() => signal,
        failure = serve => failure,
        status = &mut node_end => {
            let code = status??.code().and_then(|code| u8::try_from(code).ok());
            return Ok(code.unwrap_or(EXIT_INTERNAL_ERROR));
        }
    };

    drop(pipe_to_node);
    node_end.await??;
    outcome.map(|()| 0)
}

/// The node's settings, as environment variables, so that the user's flags override them.
///
/// The protocols that have ports of their own always get free ones. Their usual ports may belong to
/// another server, and most tests do not need them.
fn node_variables(
    data_dir: &Path,
    has_free_ports: bool,
    ports: &mut ReservedPorts,
) -> anyhow::Result<Vec<(String, String)>> {
    let data_dir = data_dir.to_str().context("TMPDIR is not UTF-8")?;
    let mut variables = vec![
        (CONFIG_VARIABLE.to_owned(), NO_FILE.to_owned()),
        ("WARREN_LOG_FILTER".to_owned(), "warn".to_owned()),
        ("WARREN_NODE_DATA_DIR".to_owned(), data_dir.to_owned()),
    ];

    let mut sections = Vec::new();
    if has_free_ports {
        sections.extend(["cluster", "amqp", "management", "prometheus"]);
    }
    for listener in SCHEMA.defaults().listeners() {
        if let Serves::Protocol(section) = listener.serves
            && !sections.contains(&section)
        {
            sections.push(section);
        }
    }
    for section in sections {
        let address = ports.reserve((Ipv4Addr::LOCALHOST, 0).into())?;
        let variable = format!("WARREN_{}_LISTEN", section.to_uppercase());
        variables.push((variable, address.to_string()));
    }
    Ok(variables)
}

/// The command that runs the node. The node gets none of the caller's settings, which may be meant
/// for a real node.
fn node_command(options: &Options, variables: Vec<(String, String)>) -> Command {
    let mut command = Command::new(warren_host::process::executable_path());
    for (name, _) in warren_config::process_env() {
        if name.starts_with("WARREN_") || name.starts_with("RABBITMQ_") {
            command.env_remove(name);
        }
    }
    command
        .args(&options.node_flags)
        .envs(variables)
        // The node must outlive a SIGKILL for this process's group, in order to clean up.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    command
}

/// Sockets that are bound but do not listen. The node can listen on their ports, and the system
/// does not hand those out as free ones.
#[derive(Default)]
struct ReservedPorts {
    sockets: Vec<TcpSocket>,
}

impl ReservedPorts {
    /// Reserves the address, or a free port if its port is 0. Returns the reserved address.
    fn reserve(&mut self, address: SocketAddr) -> io::Result<SocketAddr> {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;

        let reserved = socket.local_addr()?;
        self.sockets.push(socket);
        Ok(reserved)
    }

    /// Reserves all ports of the node. Fails if another program listens on one of them: that
    /// program could be taken for the node.
    fn reserve_configured(&mut self, config: &Config) -> anyhow::Result<()> {
        for listener in config.listeners() {
            for address in &listener.addresses {
                self.reserve(address.resolve()?).with_context(|| {
                    format!("cannot listen on {address} (--free-ports chooses other ports)")
                })?;
            }
        }
        Ok(())
    }
}

/// Waits until the node serves clients.
async fn await_startup(config: &Config) -> anyhow::Result<()> {
    let address = config.cluster.listen.to_string();
    let tls = cluster_port::read_tls_credentials(&config.cluster)?;
    let call = Call::of(&AwaitStartup {});
    loop {
        let answer = async {
            let rows =
                cluster_port::start_admin_call(&config.cluster, &address, tls.clone(), &call);
            let rows = rows.await?.collect().await;
            rows.map_err(cluster_port::failure_from_admin_error)
        };
        match answer.await {
            Ok(_) => return Ok(()),
            Err(failure) if failure.is_retryable() || failure.kind == Cause::Unreachable => {}
            Err(failure) => anyhow::bail!("the node does not start: {}", failure.text),
        }
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// Prints a line such as `MQTT_ADDRESS=127.0.0.1:40133` for each listener, the URL for AMQP, and
/// the variables with which `warrenctl` finds the node.
fn print_addresses(config: &Config) -> io::Result<()> {
    let mut text = String::new();
    if let Some(address) = config.amqp.listen.first() {
        // Without a user, clients log in as guest.
        text += &format!("AMQP_URL=amqp://{address}\n");
    }
    for listener in config.listeners() {
        let Some(address) = listener.addresses.first() else {
            continue;
        };
        if listener.serves != Serves::Cluster {
            let name = listener.name().to_uppercase().replace(['/', '-'], "_");
            text += &format!("{name}_ADDRESS={address}\n");
        }
    }
    text += &format!("{CONFIG_VARIABLE}={NO_FILE}\n");
    text += &format!("WARREN_NODE={}\n\n", config.cluster.listen);
    io::stdout().write_all(text.as_bytes())
}

/// If this process is the child of `warren dev`, makes it remove the temporary directory and end as
/// soon as its standard input closes.
pub(super) fn end_with_parent() {
    let Some(dir) = std::env::var_os(TEMPORARY_DIR_VARIABLE).map(PathBuf::from) else {
        return;
    };
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    if !name.starts_with(TEMPORARY_DIR_PREFIX) {
        return;
    }

    std::thread::spawn(move || {
        // An error ends the input too.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        // The node still runs, and may create a file while the directory is being emptied.
        while std::fs::remove_dir_all(&dir)
            .is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty)
        {}
        fatal::exit(0);
    });
}
