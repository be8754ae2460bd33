//! A cluster that `deploy/cluster.sh` runs, as it does for a user, with a directory and ports of
//! its own.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::cluster::free_ports;
use crate::program::{TOP, own, warren};

/// The most nodes for which a cluster has ports.
const NODES_MAX: u16 = 6;
/// What each node has a port for, as the variables `WARREN_*_BASE` call it.
const SERVICES: [&str; 6] = ["AMQP", "CLUSTER", "HTTP", "METRICS", "MQTT", "WS"];

/// Waits for the end of its input, stops the cluster, and deletes its directory unless the input
/// had a line. Without their configuration, nodes cannot be started again meanwhile.
const JANITOR: &str = r#"
keep=$(cat)
rm -f "$WARREN_CLUSTER_DIR"/node*/warren.toml
"$0" down
[ -n "$keep" ] || rm -rf "$WARREN_CLUSTER_DIR"
"#;

/// The cluster is stopped when this is dropped, or when the process ends in any way.
pub struct Scripted {
    /// The cluster's directory.
    pub directory: PathBuf,
    nodes: u16,
    /// The first port of each range. A range has room for three services.
    ports: [u16; 2],
    janitor: Option<Child>,
}

impl Scripted {
    /// Chooses a directory and ports, without starting any node.
    pub fn prepare(nodes: u16) -> Self {
        assert!(
            (1..=NODES_MAX).contains(&nodes),
            "{nodes} nodes: 1 to {NODES_MAX}"
        );
        let ports = [free_ports(), free_ports()];
        let mut cluster = Self {
            directory: std::env::temp_dir().join(format!(
                "warren-cluster.{}.{}",
                std::process::id(),
                ports[0]
            )),
            nodes,
            ports,
            janitor: None,
        };
        // Its own process group keeps Ctrl-C from ending the janitor together with the test.
        let mut janitor = cluster.command(Path::new("sh"));
        // Nodes may join later.
        janitor.env("WARREN_NODES", NODES_MAX.to_string());
        janitor.args(["-c", JANITOR]).arg(script()).process_group(0);
        janitor.stdin(Stdio::piped()).stderr(Stdio::null());
        cluster.janitor = Some(janitor.spawn().expect("sh runs"));
        cluster
    }

    /// Starts the nodes, and waits until they serve clients.
    #[track_caller]
    pub fn start(nodes: u16) -> Self {
        let cluster = Self::prepare(nodes);
        cluster.run(&["up"]);
        cluster
    }

    /// A command that has the variables with which `cluster.sh` finds this cluster and the program
    /// under test.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = own(program);
        command.env(
            "WARREN_BIN",
            warren().parent().expect("it is in a directory"),
        );
        command.env("WARREN_CLUSTER_DIR", &self.directory);
        command.env("WARREN_NODES", self.nodes.to_string());
        for service in SERVICES {
            command.env(
                format!("WARREN_{service}_BASE"),
                self.port(service).to_string(),
            );
        }
        command
    }

    /// Runs `cluster.sh`, which must succeed, and returns its standard output.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> String {
        let mut command = self.command(&script());
        let output = command.args(arguments).stdout(Stdio::piped()).output();
        let output = output.expect("the script runs");
        let [out, errors] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(
            output.status.success(),
            "cluster.sh {arguments:?}: {out}{errors}"
        );
        out.into_owned()
    }

    /// The nodes' addresses for a service: `AMQP`, `HTTP`, `METRICS`, `MQTT` or `WS`.
    pub fn addresses(&self, service: &str) -> Vec<String> {
        let first = self.port(service);
        (first..first + self.nodes)
            .map(|port| format!("127.0.0.1:{port}"))
            .collect()
    }

    fn port(&self, service: &str) -> u16 {
        let found = (0..).zip(SERVICES).find(|(_, known)| *known == service);
        let position: u16 = found.expect("a known service").0;
        self.ports[usize::from(position / 3)] + NODES_MAX * (position % 3)
    }

    /// Keeps the directory, with the nodes' logs, after the cluster has been stopped.
    pub fn keep(&self) {
        if let Some(mut input) = self
            .janitor
            .as_ref()
            .and_then(|janitor| janitor.stdin.as_ref())
            && input.write_all(b"keep\n").is_ok()
        {
            eprintln!("logs and data: {}", self.directory.display());
        }
    }
}

impl Drop for Scripted {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.keep();
        }
        // `wait` closes the janitor's input first. It fails only for a process that has been waited
        // for.
        let _ = self.janitor.as_mut().map(Child::wait);
    }
}

/// The path of `cluster.sh`.
pub fn script() -> PathBuf {
    Path::new(TOP).join("deploy/cluster.sh")
}
