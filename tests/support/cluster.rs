//! A cluster of three real processes with a directory and ports of its own, for tests that kill
//! them.
//!
//! Nodes are numbered from 0. Dropping a cluster kills its processes by pid; its directory is kept
//! if the test failed. `WARREN_TEST_LOG` sets the nodes' log filter (`debug`,
//! `warn,warren_replicas=debug`).
//!
//! Tests mostly wait for elections and restarts, so each test thread runs its cluster alongside the
//! others. [`Cluster::prepare_alone`] is for a test that other clusters could disturb.

use std::any::Any;
use std::fs;
use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::amqp::Login;
use crate::program::{own, warren};
use crate::warnings::assert_no_false_alarm;

/// Initial number of nodes.
pub const NODES: usize = 3;
/// Maximum number of nodes; those beyond [`NODES`] join later.
pub const SLOTS: usize = 5;
/// The only node of a [`cluster_of_one`]. None of the [`NODES`] initial nodes has its name.
pub const ALONE: usize = 3;
/// Timeout for anything that is expected to happen.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// Timeout for a `warren ctl` call, in seconds.
const CALL_S: u64 = 20;
/// How long one readiness check waits for a node, in seconds.
const READY_S: u64 = 2;
/// Polling interval.
const PAUSE: Duration = Duration::from_millis(25);
/// The ports of test clusters. `tests/run.sh` uses those above, and outgoing connections take
/// theirs from 32,768 up.
const PORTS: Range<u16> = 16_000..26_000;
const PORTS_EACH: u16 = 20;
/// The exit status of a node whose store failed.
pub const STORE_FAILED: i32 = 74;
/// The secret in the nodes' configuration files.
pub const SECRET: &str = "the secret of a cluster under test";

/// Every cluster holds this lock: for writing if it must run alone, otherwise for reading.
static RUNNING: RwLock<()> = RwLock::new(());
static NEXT_PORTS: AtomicU16 = AtomicU16::new(PORTS.start);

/// A test cluster of real broker processes, with its own directory and ports.
pub struct Cluster {
    directory: PathBuf,
    ports: u16,
    nodes: [Option<Child>; SLOTS],
    /// The nodes that the test expects to be cluster members.
    members: Vec<usize>,
    variables: Vec<(String, String)>,
    /// The program that nodes are started with from now on, and the one that serves as
    /// `warren ctl`.
    pub program: PathBuf,
    pub tool: PathBuf,
    /// The nodes have the default options, and have met no fault yet.
    is_faultless: AtomicBool,
    /// The test finished cleanly, so the directory need not be kept.
    finished: bool,
    /// The read or write guard of [`RUNNING`].
    _running: Box<dyn Any + Sync>,
}

/// The result of a node start that failed as expected.
pub struct Failed {
    /// The process's exit status.
    pub status: ExitStatus,
    /// The log output of this start attempt.
    pub log: String,
}

impl Cluster {
    /// Starts three nodes and waits until they serve clients. They must log no warning until
    /// [`Cluster::begin_faults`].
    pub fn start() -> Self {
        let cluster = Self::start_with(&[]);
        cluster.is_faultless.store(true, Ordering::Relaxed);
        cluster
    }

    /// Asserts that the nodes have raised no false alarm so far, and permits warnings from now on.
    /// The first kill, stop, signal or access to a data directory calls this, and so does the end
    /// of the test.
    #[track_caller]
    pub fn begin_faults(&self) {
        if self.is_faultless.swap(false, Ordering::Relaxed) {
            (0..NODES).for_each(|node| assert_no_false_alarm(&self.log(node)));
        }
    }

    /// Like [`Cluster::start`], with options given as environment variables, and without the check
    /// for warnings.
    pub fn start_with(options: &[(&str, &str)]) -> Self {
        let mut cluster = Self::prepare(options);
        cluster.start_all();
        cluster
    }

    /// Writes the configuration files without starting any node.
    pub fn prepare(options: &[(&str, &str)]) -> Self {
        let shared = RUNNING.read().unwrap_or_else(PoisonError::into_inner);
        Self::prepare_holding(Box::new(shared), options)
    }

    /// Like [`Cluster::prepare`], but no other cluster of this process runs until this one is
    /// dropped.
    pub fn prepare_alone(options: &[(&str, &str)]) -> Self {
        let alone = RUNNING.write().unwrap_or_else(PoisonError::into_inner);
        Self::prepare_holding(Box::new(alone), options)
    }

    /// Like [`Cluster::prepare`], for a test that has this cluster already. A second `prepare`
    /// would deadlock with a test that waits to run alone.
    pub fn prepare_another(&self, options: &[(&str, &str)]) -> Self {
        Self::prepare_holding(Box::new(()), options)
    }

    /// Turns a prepared cluster into a cluster of one, node 0.
    pub fn prepare_single(&mut self) {
        self.members = vec![0];
        self.write_configuration(0, &[0]);
    }

    /// Starts a prepared cluster as a cluster of one, and waits until it serves clients.
    #[track_caller]
    pub fn start_single(&mut self) {
        self.prepare_single();
        self.start_node(0);
    }

    fn prepare_holding(running: Box<dyn Any + Sync>, options: &[(&str, &str)]) -> Self {
        let ports = free_ports();
        let directory =
            std::env::temp_dir().join(format!("warren-durability.{}.{ports}", std::process::id()));
        fs::create_dir_all(&directory).expect("the directory for temporary files can be written");
        let cluster = Self {
            directory,
            ports,
            nodes: [const { None }; SLOTS],
            members: (0..NODES).collect(),
            variables: options
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            program: warren().to_owned(),
            tool: warren().to_owned(),
            is_faultless: AtomicBool::new(false),
            finished: false,
            _running: running,
        };
        for node in 0..NODES {
            fs::create_dir_all(cluster.path(node)).expect("the directory can be written");
            let seeds: Vec<usize> = (0..NODES).collect();
            cluster.write_configuration(node, &seeds);
        }
        cluster
    }

    /// Creates a new node's directory and configuration, with the members and itself as seeds.
    pub fn prepare_new(&mut self, node: usize) {
        fs::create_dir_all(self.path(node)).expect("the directory can be written");
        let seeds: Vec<usize> = self.members.iter().copied().chain([node]).collect();
        self.write_configuration(node, &seeds);
    }

    /// Starts a new node that joins the cluster, and waits until it serves clients.
    #[track_caller]
    pub fn join(&mut self, node: usize) {
        self.prepare_new(node);
        self.configure(node, "cluster", "join = true");
        self.start_node(node);
        self.members.push(node);
    }

    /// Sets the expected members.
    pub fn has_members(&mut self, members: &[usize]) {
        self.members = members.to_vec();
    }

    /// The nodes that the test expects to be cluster members.
    pub fn members(&self) -> &[usize] {
        &self.members
    }

    fn write_configuration(&self, node: usize, seeds: &[usize]) {
        fs::write(self.file(node), self.configuration(node, seeds))
            .expect("the directory can be written");
        // Make the configuration file private, because it holds the cluster's secret.
        fs::set_permissions(self.file(node), fs::Permissions::from_mode(0o600))
            .expect("the file was written");
    }

    fn configuration(&self, node: usize, seeds: &[usize]) -> String {
        let seeds: Vec<String> = seeds
            .iter()
            .map(|other| format!("\"{}={}\"", name(*other), self.cluster_address(*other)))
            .collect();
        format!(
            "[node]\n\
             name = {:?}\n\
             data_dir = {:?}\n\
             [cluster]\n\
             listen = {:?}\n\
             seeds = [{}]\n\
             secret = {SECRET:?}\n\
             [amqp]\n\
             listen = [{:?}]\n\
             [mqtt]\n\
             listen = [{:?}]\n\
             [management]\n\
             listen = []\n\
             [prometheus]\n\
             listen = []\n\
             [runtime]\n\
             workers = 2\n",
            name(node),
            self.data(node),
            self.cluster_address(node),
            seeds.join(", "),
            self.address(node),
            self.mqtt_address(node),
        )
    }

    /// Adds keys to a section of a node's configuration file, appending the section if it is
    /// missing.
    pub fn configure(&self, node: usize, section: &str, keys: &str) {
        let text = fs::read_to_string(self.file(node)).expect("the file was written");
        let header = format!("[{section}]\n");
        let text = match text.split_once(&header) {
            Some((before, after)) => format!("{before}{header}{keys}\n{after}"),
            None => format!("{text}{header}{keys}\n"),
        };
        fs::write(self.file(node), text).expect("the directory can be written");
    }

    /// A node's address for AMQP over TLS, if enabled.
    pub fn tls_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", usize::from(self.ports) + 2 * SLOTS + node)
    }

    /// A node's address for AMQP clients.
    pub fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", usize::from(self.ports) + node)
    }

    /// A node's address for MQTT clients.
    pub fn mqtt_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", usize::from(self.ports) + 3 * SLOTS + node)
    }

    /// A node's address for STOMP clients, if enabled: MQTT's port on another address of the
    /// loopback interface.
    pub fn stomp_address(&self, node: usize) -> String {
        self.mqtt_address(node).replace("127.0.0.1", "127.0.0.2")
    }

    /// The same for the stream protocol.
    pub fn stream_address(&self, node: usize) -> String {
        self.mqtt_address(node).replace("127.0.0.1", "127.0.0.3")
    }

    /// Enables STOMP from the node's next start on, with these further keys.
    pub fn listen_for_stomp(&self, node: usize, keys: &str) {
        self.configure(
            node,
            "stomp",
            &format!("listen = [{:?}]\n{keys}", self.stomp_address(node)),
        );
    }

    /// The default handshake parameters for a client of this node.
    pub fn login(&self, node: usize) -> Login {
        Login {
            address: Some(self.address(node)),
            ..Login::default()
        }
    }

    /// A node's address for peer links from other nodes.
    pub fn cluster_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", usize::from(self.ports) + SLOTS + node)
    }

    /// A node's own directory.
    pub fn path(&self, node: usize) -> PathBuf {
        self.directory.join(format!("node{}", node + 1))
    }

    /// A node's data directory.
    pub fn data(&self, node: usize) -> PathBuf {
        self.begin_faults();
        self.path(node).join("data")
    }

    /// A node's configuration file.
    pub fn file(&self, node: usize) -> PathBuf {
        self.path(node).join("warren.toml")
    }

    /// Everything a node has logged.
    pub fn log(&self, node: usize) -> String {
        fs::read(self.path(node).join("log"))
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    fn command(&self, node: usize, variables: &[(&str, &str)]) -> Command {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.path(node).join("log"))
            .expect("the node's directory can be written");
        let mut command = own(&self.program);
        let output = log.try_clone().expect("an open file can be shared");
        command
            .arg("--config")
            .arg(self.file(node))
            .stdout(output)
            .stderr(log);
        if let Ok(filter) = std::env::var("WARREN_TEST_LOG") {
            command.env("WARREN_LOG_FILTER", filter);
        }
        if std::env::var_os("WARREN_TEST_DORMANT").is_some() {
            command.env("WARREN_LIMITS_IDLE_REPLICAS_MAX", "0");
        }
        for (name, value) in &self.variables {
            command.env(name, value);
        }
        command.envs(variables.iter().copied());
        command
    }

    /// Starts a node without waiting for it to become ready.
    #[track_caller]
    pub fn spawn(&mut self, node: usize) {
        self.spawn_with(node, &[]);
    }

    /// Like [`Cluster::spawn`], with additional environment variables.
    #[track_caller]
    pub fn spawn_with(&mut self, node: usize, variables: &[(&str, &str)]) {
        assert!(
            self.nodes[node].is_none(),
            "node {} runs already",
            name(node)
        );
        let mut command = self.command(node, variables);
        let child = command
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", self.program.display()));
        self.nodes[node] = Some(child);
    }

    /// Starts a node and waits until it serves clients.
    #[track_caller]
    pub fn start_node(&mut self, node: usize) {
        self.spawn(node);
        self.await_ready(node);
    }

    /// Starts the three initial nodes and waits until the cluster is healthy.
    #[track_caller]
    pub fn start_all(&mut self) {
        for node in 0..NODES {
            self.spawn(node);
        }
        self.await_healthy();
    }

    /// Starts a node that must fail to start, and returns its exit status and log.
    #[track_caller]
    pub fn refused(&mut self, node: usize, variables: &[(&str, &str)]) -> Failed {
        let before = self.log(node).len();
        self.spawn_with(node, variables);
        let status = self.await_exit(node);
        let log = self.log(node).split_off(before);
        assert!(
            !status.success(),
            "a node that could not start ended well: {log}"
        );
        Failed { status, log }
    }

    /// Waits for a node to exit on its own.
    #[track_caller]
    pub fn await_exit(&mut self, node: usize) -> ExitStatus {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(status) = self.exited(node) {
                return status;
            }
            if Instant::now() >= deadline {
                panic!(
                    "{} did not end within {PATIENCE:?}; its log:\n{}",
                    name(node),
                    self.tail(node)
                );
            }
            pause();
        }
    }

    /// A node's exit status, if it has exited.
    pub fn exited(&mut self, node: usize) -> Option<ExitStatus> {
        let status = self.nodes[node]
            .as_mut()?
            .try_wait()
            .expect("a child can be waited for")?;
        self.nodes[node] = None;
        Some(status)
    }

    /// Whether a node's process is running.
    pub fn runs(&mut self, node: usize) -> bool {
        self.exited(node);
        self.nodes[node].is_some()
    }

    /// Kills a node with SIGKILL, and waits until its process is gone.
    #[track_caller]
    pub fn kill(&mut self, node: usize) {
        let mut child = self.running(node);
        child.kill().expect("a child can be killed");
        child.wait().expect("a child can be waited for");
    }

    /// Kills several nodes at the same moment with SIGKILL.
    #[track_caller]
    pub fn kill_all(&mut self, nodes: &[usize]) {
        let mut children: Vec<Child> = nodes.iter().map(|node| self.running(*node)).collect();
        for child in &mut children {
            child.kill().expect("a child can be killed");
        }
        for child in &mut children {
            child.wait().expect("a child can be waited for");
        }
    }

    /// Kills two of three nodes, the second once the first is marked down. The survivor then keeps
    /// its clients for almost a minute: the others cannot have given them up.
    #[track_caller]
    pub fn kill_in_turn(&mut self, first: usize, second: usize) {
        let survivor = (0..NODES)
            .find(|node| ![first, second].contains(node))
            .expect("there are three");
        let line = format!("given up node=\"{}\"", name(first));
        let before = self.log(survivor).matches(&line).count();
        self.kill(first);
        await_some("the first node is marked down", PATIENCE, || {
            (self.log(survivor).matches(&line).count() > before)
                .then_some(())
                .ok_or_else(|| self.tail(survivor))
        });
        self.kill(second);
    }

    #[track_caller]
    fn running(&mut self, node: usize) -> Child {
        self.begin_faults();
        if let Some(status) = self.exited(node) {
            panic!(
                "{} had ended by itself ({status}); its log:\n{}",
                name(node),
                self.tail(node)
            );
        }
        self.nodes[node]
            .take()
            .unwrap_or_else(|| panic!("{} does not run", name(node)))
    }

    /// Stops a node with SIGTERM, and returns its exit status.
    #[track_caller]
    pub fn stop(&mut self, node: usize) -> ExitStatus {
        self.signal(node, "TERM");
        self.await_exit(node)
    }

    /// Suspends a node with SIGSTOP; its connections stay open.
    #[track_caller]
    pub fn freeze(&mut self, node: usize) {
        self.signal(node, "STOP");
        // The threads run on until one of them has been scheduled to take the signal.
        let pid = self.pid(node);
        await_some("the node has stopped", PATIENCE, || {
            let threads =
                fs::read_dir(format!("/proc/{pid}/task")).map_err(|error| error.to_string())?;
            let mut states = threads
                .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
            states
                .find(|stat| stat.contains(") R ") || stat.contains(") S "))
                .map_or(Ok(()), Err)
        });
    }

    /// Resumes a frozen node with SIGCONT.
    #[track_caller]
    pub fn thaw(&mut self, node: usize) {
        self.signal(node, "CONT");
    }

    /// The pid of a running node.
    #[track_caller]
    pub fn pid(&mut self, node: usize) -> u32 {
        assert!(
            self.runs(node),
            "{} does not run; its log:\n{}",
            name(node),
            self.tail(node)
        );
        self.nodes[node].as_ref().map_or(0, Child::id)
    }

    /// Sends a signal to a node that runs.
    #[track_caller]
    pub fn signal(&mut self, node: usize, signal: &str) {
        self.begin_faults();
        let pid = self.pid(node);
        assert!(send(pid, signal), "no signal to process {pid}");
    }

    /// Runs `warren ctl` against a node. Returns its standard output or an error message.
    pub fn ctl(&self, node: usize, arguments: &[&str]) -> Result<String, String> {
        self.ctl_within(node, CALL_S, arguments)
    }

    /// Like [`Cluster::ctl`], with another timeout, in seconds.
    pub fn ctl_within(
        &self,
        node: usize,
        within_s: u64,
        arguments: &[&str],
    ) -> Result<String, String> {
        if matches!(arguments, ["stop" | "stop_app" | "shutdown", ..]) {
            self.begin_faults();
        }
        let timeout = within_s.to_string();
        let output = own(&self.tool)
            .arg("ctl")
            .arg("--config")
            .arg(self.file(node))
            .args(["-q", "-t", &timeout])
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .output()
            .map_err(|error| error.to_string())?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
        }
    }

    /// Runs a `warren ctl` listing command against a node, and returns its rows as JSON.
    pub fn rows(&self, node: usize, arguments: &[&str]) -> Result<Vec<Value>, String> {
        let mut all = vec!["--formatter", "json"];
        all.extend(arguments);
        let text = self.ctl(node, &all)?;
        match serde_json::from_str(&text) {
            Ok(Value::Array(rows)) => Ok(rows),
            Ok(one) => Ok(vec![one]),
            Err(error) => Err(format!("{error}: {text}")),
        }
    }

    /// A queue's `list_queues` row on the given node, with the columns that tests need.
    pub fn queue(&self, node: usize, queue: &str) -> Result<Value, String> {
        let columns = [
            "name",
            "state",
            "leader",
            "online",
            "messages",
            "messages_ready",
            "messages_unacknowledged",
            "consumers",
        ];
        let mut arguments = vec!["list_queues"];
        arguments.extend(columns);
        let rows = self.rows(node, &arguments)?;
        let found = rows.into_iter().find(|row| row["name"] == queue);
        found.ok_or_else(|| format!("{} does not know the queue {queue}", name(node)))
    }

    /// The node that leads a queue, as a node sees it; waits for one.
    #[track_caller]
    pub fn leader(&self, asked: usize, queue: &str) -> usize {
        await_some(&format!("{queue} has a leader"), PATIENCE, || {
            let row = self.queue(asked, queue)?;
            (0..SLOTS)
                .find(|node| row["leader"] == name(*node))
                .ok_or_else(|| row.to_string())
        })
    }

    /// Transfers a queue's leadership to the replica on `node` if necessary. A node normally leads
    /// the queues declared on it, but may lose leadership on a busy machine.
    #[track_caller]
    pub fn lead(&self, asked: usize, queue: &str, node: usize) {
        let to = name(node);
        await_some(&format!("{to} leads {queue}"), PATIENCE, || {
            match self.leader(asked, queue) {
                led if led == node => Ok(()),
                _ => self
                    .ctl(asked, &["transfer_leadership", queue, &to])
                    .map(drop),
            }
        });
    }

    /// Checks whether a node serves clients, and waits only briefly for that.
    pub fn is_ready(&self, node: usize) -> Result<(), String> {
        self.ctl_within(node, READY_S, &["await_startup"]).map(drop)
    }

    /// Waits until a node serves clients.
    #[track_caller]
    pub fn await_ready(&mut self, node: usize) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let answer = self.is_ready(node);
            if answer.is_ok() {
                return;
            }
            if let Some(status) = self.exited(node) {
                panic!(
                    "{} ended ({status}); its log:\n{}",
                    name(node),
                    self.tail(node)
                );
            }
            if Instant::now() >= deadline {
                let why = answer.err().unwrap_or_default();
                panic!(
                    "{} not ready within {PATIENCE:?}: {why}; its log:\n{}",
                    name(node),
                    self.tail(node)
                );
            }
        }
    }

    /// Waits until every node serves clients and sees every other, and every queue has a leader and
    /// all its replicas, which have caught up.
    #[track_caller]
    pub fn await_healthy(&mut self) {
        for node in self.members.clone() {
            self.await_ready(node);
        }
        await_some("the cluster is whole", PATIENCE, || self.is_whole());
    }

    /// Checks the condition of [`Cluster::await_healthy`] once. The error says what is missing.
    pub fn is_whole(&self) -> Result<(), String> {
        for node in &self.members {
            self.is_ready(*node)?;
            self.sees_all(*node)?;
        }
        self.replicas_level()
    }

    fn sees_all(&self, node: usize) -> Result<(), String> {
        let status = self.rows(node, &["cluster_status"])?;
        let running = status
            .first()
            .and_then(|row| row["running_nodes"].as_array().map(Vec::len));
        if running != Some(self.members.len()) {
            return Err(format!("{} sees {status:?}", name(node)));
        }
        for row in self.rows(node, &["list_queues", "name", "state", "online", "members"])? {
            let is_served = row["state"] == "running" || row["state"] == "paused";
            if !is_served || row["online"] != row["members"] {
                return Err(format!("{} sees {row}", name(node)));
            }
        }
        Ok(())
    }

    fn replicas_level(&self) -> Result<(), String> {
        let asked = self.members[0];
        for row in self.rows(asked, &["list_queues", "name"])? {
            let queue = row["name"].as_str().unwrap_or_default();
            let replicas = self.rows(asked, &["quorum_status", queue])?;
            let number = |row: &Value, key: &str| row[key].as_u64().unwrap_or(0);
            // Traffic continues meanwhile, so tolerate a small replication lag.
            let commit = replicas
                .iter()
                .map(|row| number(row, "Commit Index"))
                .max()
                .unwrap_or(0);
            if let Some(late) = replicas
                .iter()
                .find(|row| number(row, "Last Applied") + 1000 < commit)
            {
                return Err(format!("{queue}: a replica at {late}, others at {commit}"));
            }
        }
        Ok(())
    }

    /// The end of a node's log.
    pub fn tail(&self, node: usize) -> String {
        let log = self.log(node);
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Ends a test: calls [`Cluster::stop_all`] and marks the directory for removal.
    #[track_caller]
    pub fn finish(mut self) {
        self.stop_all();
        self.finished = true;
    }

    /// Stops all running nodes, and asserts that they exit cleanly and that none has panicked.
    #[track_caller]
    pub fn stop_all(&mut self) {
        for node in 0..SLOTS {
            if self.runs(node) {
                self.signal(node, "TERM");
            }
        }
        for node in 0..SLOTS {
            if self.nodes[node].is_some() {
                let status = self.await_exit(node);
                assert!(
                    status.success(),
                    "{} stopped with {status}:\n{}",
                    name(node),
                    self.tail(node)
                );
            }
        }
        self.assert_no_panic();
    }

    /// Asserts that no node has logged a panic, except for injected ones.
    #[track_caller]
    pub fn assert_no_panic(&self) {
        let is_asked_for = self
            .variables
            .iter()
            .any(|(name, _)| name == "WARREN_TEST_PANICS_ON");
        for node in 0..SLOTS {
            let log = self.log(node);
            let contained = log.find("panic=").filter(|_| !is_asked_for);
            if let Some(at) = log.find("panicked at").or(contained) {
                let rest: String = log[at..].chars().take(600).collect();
                panic!("{} {rest}", name(node));
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().flatten() {
            // `kill` and `wait` fail only for a process that has ended.
            let _ = child.kill();
            let _ = child.wait();
        }
        if self.finished && std::env::var_os("WARREN_TEST_KEEP").is_none() {
            let _ = fs::remove_dir_all(&self.directory);
        } else {
            let _ = writeln!(
                std::io::stderr(),
                "logs and data: {}",
                self.directory.display()
            );
        }
    }
}

/// Starts a cluster whose only node is [`ALONE`], and waits until it serves clients.
pub fn cluster_of_one() -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    cluster.has_members(&[]);
    cluster.prepare_new(ALONE);
    cluster.has_members(&[ALONE]);
    cluster.start_node(ALONE);
    cluster
}

/// A node's name in its configuration.
pub fn name(node: usize) -> String {
    format!("warren{}", node + 1)
}

/// Polls until the check succeeds; panics with its last error on timeout.
#[track_caller]
pub fn await_some<T>(
    what: &str,
    within: Duration,
    mut look: impl FnMut() -> Result<T, String>,
) -> T {
    let deadline = Instant::now() + within;
    loop {
        match look() {
            Ok(found) => return found,
            Err(why) if Instant::now() >= deadline => {
                panic!("not within {within:?}: {what}; {why}")
            }
            Err(_) => pause(),
        }
    }
}

/// Sleeps for one polling interval.
pub fn pause() {
    std::thread::park_timeout(PAUSE);
}

/// Sends a signal, such as `TERM`, to a process. Returns whether there was one.
pub fn send(pid: u32, signal: &str) -> bool {
    let status = Command::new("sh")
        .arg("-c")
        .arg(format!("kill -{signal} {pid}"))
        .status();
    status.is_ok_and(|status| status.success())
}

/// Finds a range of free ports for one cluster, and returns its first port.
pub(crate) fn free_ports() -> u16 {
    loop {
        let first = NEXT_PORTS.fetch_add(PORTS_EACH, Ordering::Relaxed);
        assert!(PORTS.contains(&first), "no free ports in {PORTS:?}");
        // Suites run side by side. A process reserves a range for its whole life by binding its
        // first port for UDP.
        let Ok(reservation) = UdpSocket::bind(("127.0.0.1", first)) else {
            continue;
        };
        // Probe by connecting, not by binding: a child process that another thread forks would
        // inherit the listener, and block the port until its exec.
        if (first..first + PORTS_EACH).all(|port| TcpStream::connect(("127.0.0.1", port)).is_err())
        {
            std::mem::forget(reservation);
            return first;
        }
    }
}
