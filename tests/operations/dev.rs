//! `warren dev` serves on free ports, and leaves neither files nor a process behind.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;
use warren_tests::amqp::fallible::Connection;
use warren_tests::cluster::{PATIENCE, await_some, send};
use warren_tests::load::publish;
use warren_tests::program::{own, warren};
use warren_tests::{mqtt, stomp};

/// A running `warren dev`, with a directory for temporary files of its own.
struct Dev {
    process: Child,
    printed: BTreeMap<String, String>,
    temporary: TempDir,
}

fn command(temporary: &TempDir) -> Command {
    let mut command = own(warren());
    command
        .args(["dev", "--free-ports"])
        .env("TMPDIR", temporary.path());
    command
}

impl Dev {
    fn start() -> Self {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let mut process = command(&temporary)
            // The settings for another node must have no effect.
            .env("WARREN_CLUSTER_JOIN", "true")
            .env("RABBITMQ_DEFAULT_USER", "another")
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program was built");

        let mut printed = BTreeMap::new();
        let output = BufReader::new(process.stdout.take().expect("it is piped"));
        for line in output.lines() {
            let line = line.expect("it is text");
            let Some((name, value)) = line.split_once('=') else {
                break;
            };
            printed.insert(name.to_owned(), value.to_owned());
        }
        Self {
            process,
            printed,
            temporary,
        }
    }

    fn has_files(&self) -> bool {
        let mut files = self.temporary.path().read_dir().expect("it exists");
        files.next().is_some()
    }

    fn is_serving(&self) -> bool {
        TcpStream::connect(&self.printed["AMQP_ADDRESS"]).is_ok()
    }

    fn ctl(&self, command: &str) {
        let status = own(warren())
            .args(["ctl", command])
            .envs(&self.printed)
            .status();
        assert!(status.is_ok_and(|status| status.success()), "{command}");
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // It has usually ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn two_nodes_serve_at_once_and_leave_nothing_behind() {
    let mut nodes = [Dev::start(), Dev::start()];
    for node in &nodes {
        // It serves as soon as it has printed its addresses.
        let mut client = Connection::open(&node.printed["AMQP_ADDRESS"], PATIENCE).expect("AMQP");
        client.declare("jobs", "quorum", PATIENCE).expect("a queue");
        client.confirm(PATIENCE).expect("confirms");
        publish(&mut client, "jobs", [b"a job".to_vec()]);
        mqtt::Client::connect(&node.printed["MQTT_ADDRESS"], &mqtt::clean("c"));
        stomp::Client::connect(&node.printed["STOMP_ADDRESS"], "/");
        assert!(TcpStream::connect(&node.printed["HTTP_ADDRESS"]).is_ok());
        assert!(node.has_files());
    }

    let [terminated, killed] = &mut nodes;
    for command in ["stop_app", "start_app"] {
        terminated.ctl(command);
    }
    assert!(terminated.is_serving());
    assert!(send(terminated.process.id(), "TERM"));
    assert!(terminated.process.wait().expect("it ran").success());
    assert!(!terminated.has_files() && !terminated.is_serving());

    killed.process.kill().expect("it runs");
    await_some("nothing is left", PATIENCE, || {
        let is_gone = !killed.has_files() && !killed.is_serving();
        is_gone.then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn a_port_in_use_and_a_wrong_flag_are_named() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("it is bound").to_string();
    for (flags, named) in [
        (["--amqp-listen", &address], address.as_str()),
        (["--amqp-hartbeat-s", "5"], "--amqp-hartbeat-s"),
        (["--definitions-path", "/no/such/file"], "/no/such/file"),
    ] {
        let output = command(&temporary).args(flags).output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(named), "{said}");
        assert_eq!(temporary.path().read_dir().expect("it exists").count(), 0);
    }
}
