//! `deploy/cluster.sh up` on a machine that has never built Warren, with stand-ins for cargo, the
//! package managers and sudo.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;
use warren_tests::cluster::{PATIENCE, await_some, send};
use warren_tests::program::{TOP, own, warren};
use warren_tests::script::{Scripted, script};

/// What every build of the stand-in begins with. Like cargo's, it makes no directory at first. It
/// takes long enough for the script to look at its progress: until that has called `find`.
const CARGO: &str = r#"
[ "$1" != --version ] || { echo "cargo ${VERSION:-1.100.0} (0 2026-01-01)"; exit; }
echo '   Compiling librocksdb-sys v0.1' >&2
[ -z "$AWAITS_PROGRESS" ] || until [ -e "$HOME/looked" ]; do sleep 0.05; done
"#;
const SUCCEEDS: &str =
    r#"mkdir -p "$CARGO_TARGET_DIR/debug" && ln -s "$PROGRAM" "$CARGO_TARGET_DIR/debug/warren""#;
/// The programs that the scripts install if they are missing.
const TOOLS: [&str; 6] = ["clang", "protoc", "make", "g++", "pkg-config", "ccache"];
/// The other programs of the system that a [`Machine`] lacks.
const HIDDEN: [&str; 4] = ["sudo", "dnf", "pacman", "cc"];

/// A home directory, and a `PATH` with the stand-ins and the system's programs but for [`TOOLS`]
/// and [`HIDDEN`].
struct Machine {
    // The cluster must stop before its `PATH` is deleted.
    cluster: Scripted,
    home: TempDir,
}

impl Machine {
    /// `build` is the shell text that the stand-in for cargo runs.
    fn new(build: &str) -> Self {
        let home = TempDir::new().expect("the directory for temporary files can be written");
        let cluster = Scripted::prepare(1);
        let machine = Self { cluster, home };
        fs::create_dir(machine.path("bin")).expect("the directory is ours");
        machine.put("cargo", &format!("{CARGO}{build}"));
        machine.put("apt-get", r#"echo "$*" >>"$HOME/installed""#);
        machine.put("dpkg", "");
        machine.put("id", r#"echo "${USER_ID:-0}""#);
        machine.put(
            "find",
            r#"touch "$HOME/looked"; PATH=/usr/bin:/bin exec find "$@""#,
        );
        for program in ["/usr/bin", "/bin"]
            .into_iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten()
        {
            let name = program.file_name();
            if !TOOLS.iter().chain(&HIDDEN).any(|tool| name == *tool) {
                // This fails where a stand-in has the name.
                let _ = symlink(program.path(), machine.path("bin").join(name));
            }
        }
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Makes or replaces a stand-in.
    fn put(&self, name: &str, text: &str) {
        // A process that another test forks while this one has the file open would keep it from
        // being executed.
        let file = self.path("bin").join(name);
        let draft = self.path("draft");
        fs::write(&draft, format!("#!/bin/sh\n{text}\n")).expect("the directory is ours");
        let copied = Command::new("cp")
            .arg("--remove-destination")
            .args([&draft, &file])
            .status();
        assert!(copied.is_ok_and(|status| status.success()));
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).expect("the file was written");
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.path("bin").join(name)).expect("the machine has the program");
    }

    /// Adds stand-ins for the tools that the build cannot do without. libclang is where Fedora has
    /// it, but below the home directory.
    fn put_essential_tools(&self) {
        for tool in ["protoc", "make", "g++", "pkg-config"] {
            self.put(tool, "");
        }
        self.put("clang", r#"echo "$HOME/llvm/lib/clang/20""#);
        fs::create_dir_all(self.path("llvm/lib64")).expect("the directory is ours");
        fs::write(self.path("llvm/lib64/libclang.so.20.1"), "").expect("the directory is ours");
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = self.cluster.command(program);
        command.env_remove("WARREN_BIN").env("PROGRAM", warren());
        command
            .env("HOME", self.home.path())
            .env("PATH", self.path("bin"));
        command
            .env_remove("LIBCLANG_PATH")
            .env_remove("OPENSSL_DIR");
        command.env("CARGO_TARGET_DIR", self.path("target"));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn up(&self) -> Command {
        let mut command = self.command(&script());
        command.arg("up");
        command
    }
}

/// Runs a command that must end with `status` and say each of `texts`.
#[track_caller]
fn expect(command: &mut Command, status: i32, texts: &[&str]) {
    let output = command.output().expect("it runs");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(status), "{said}");
    assert!(
        texts.iter().all(|text| said.contains(text)),
        "not {texts:?}: {said}"
    );
}

#[test]
fn the_script_installs_builds_and_starts_a_cluster() {
    let machine = Machine::new(SUCCEEDS);
    expect(
        &mut machine.up(),
        0,
        &["Installing clang", "Built in", "is ready"],
    );
    assert!(machine.read("installed").contains("protobuf-compiler"));
}

#[test]
fn progress_is_shown_on_a_terminal_before_the_build_has_made_a_directory() {
    let machine = Machine::new(SUCCEEDS);
    let mut terminal = machine.command(Path::new("script"));
    terminal
        .args(["-qec", r#""$UP" up"#, "/dev/null"])
        .env("UP", script());
    terminal.env("SHELL", "/bin/sh").env("AWAITS_PROGRESS", "1");
    expect(&mut terminal, 0, &["0 %, ", "Built in", "is ready"]);
}

#[test]
fn a_user_installs_through_sudo_or_is_told_why_not() {
    let machine = Machine::new(SUCCEEDS);
    let mut up = machine.up();
    up.env("USER_ID", "1000");
    expect(&mut up, 1, &["no sudo", "apt-get install clang"]);
    machine.put("sudo", "echo 'sudo: a password is required' >&2; exit 1");
    expect(
        &mut up,
        1,
        &["a password is required", "apt-get install clang"],
    );
    machine.put(
        "sudo",
        r#"[ "$1" = -p ] || { echo "$*" >>"$HOME/as-root"; "$@"; }"#,
    );
    expect(&mut up, 0, &["is ready"]);
    assert!(machine.read("as-root").contains("apt-get install"));
}

#[test]
fn a_user_who_has_the_essential_tools_needs_no_root() {
    let machine = Machine::new(&format!(
        r#"echo "$LIBCLANG_PATH" >"$HOME/libclang"; {SUCCEEDS}"#
    ));
    machine.put_essential_tools();
    machine.put("sudo", r#"echo "$*" >>"$HOME/as-root"; exit 1"#);
    expect(machine.up().env("USER_ID", "1000"), 0, &["is ready"]);
    assert_eq!(machine.read("as-root"), "");
    assert_eq!(machine.read("installed"), "");
    let libclang = machine.read("libclang");
    assert_eq!(Path::new(libclang.trim()), machine.path("llvm/lib64"));
}

#[test]
fn root_gets_the_optional_packages_and_goes_on_without_them() {
    let machine = Machine::new(SUCCEEDS);
    machine.put_essential_tools();
    machine.put("apt-get", "exit 100");
    expect(&mut machine.up(), 0, &["Installing ccache", "is ready"]);
}

#[test]
fn without_apt_the_script_names_the_packages_until_they_are_there() {
    let machine = Machine::new(SUCCEEDS);
    machine.remove("apt-get");
    expect(
        &mut machine.up(),
        1,
        &["Debian's packages call: clang", "micromamba create"],
    );
    machine.put("pacman", "exit 1");
    expect(
        &mut machine.up(),
        1,
        &["pacman -S --needed clang protobuf make gcc pkgconf openssl\n"],
    );
    machine.remove("pacman");
    machine.put("dnf", "exit 1");
    let dnf = "dnf install clang protobuf-compiler make gcc-c++ pkgconf-pkg-config openssl-devel \
               clang-devel\n";
    expect(&mut machine.up(), 1, &[dnf]);
    machine.put_essential_tools();
    expect(&mut machine.up(), 0, &["is ready"]);
}

#[test]
fn a_mac_is_sent_to_compose_before_anything_else_runs() {
    let machine = Machine::new(SUCCEEDS);
    machine.put("uname", "echo Darwin");
    for gnu_tool in ["realpath", "mktemp", "sed"] {
        machine.put(gnu_tool, "exit 9");
    }
    let advice = ["Linux only", "docker compose -f deploy/compose.yaml up"];
    expect(&mut machine.up(), 1, &advice);
    let tests = Path::new(TOP).join("tests/run.sh");
    expect(&mut machine.command(&tests), 1, &advice);
}

#[test]
fn the_line_that_the_script_prints_gives_a_shell_warrenctl() {
    let cluster = Scripted::prepare(1);
    let said = cluster.run(&["up"]);
    let line = said
        .lines()
        .find_map(|line| line.strip_prefix("Get warrenctl:"))
        .expect("the script prints the line");
    let mut shell = own(Path::new("bash"));
    shell.arg("-c").stdout(Stdio::piped());
    shell.arg(format!("{line}; warrenctl --node warren1 cluster_status"));
    expect(&mut shell, 0, &["warren1"]);
}

#[test]
fn overlapping_ports_are_refused_and_not_remembered() {
    let machine = Machine::new(SUCCEEDS);
    let mut up = machine.up();
    up.env("WARREN_NODES", "3");
    up.env("WARREN_AMQP_BASE", "5672");
    up.env("WARREN_TLS_BASE", "5670");
    let refusal = "WARREN_TLS_BASE and WARREN_AMQP_BASE both give the port 5672";
    expect(&mut up, 1, &[refusal]);
    assert!(!machine.cluster.directory.exists());
}

#[test]
fn each_failure_is_explained() {
    let machine = Machine::new("echo 'error: no space left' >&2; exit 101");
    expect(
        &mut machine.up(),
        1,
        &["error: no space left", "failed with status 101"],
    );
    expect(
        machine.up().env("VERSION", "1.65.0"),
        1,
        &["needs Rust 1.", "is 1.65.0"],
    );
    // A failure that the script does not foresee.
    machine.put("mkdir", "exit 7");
    expect(&mut machine.up(), 7, &["prepare.sh:", "status 7: mkdir -p"]);
    machine.put("apt-get", "echo 'E: no archive'; exit 100");
    expect(
        &mut machine.up(),
        1,
        &["E: no archive", "Could not install: clang"],
    );
    machine.put("cargo", "echo 'no default toolchain' >&2; exit 1");
    expect(&mut machine.up(), 1, &["no default toolchain", "rustup.rs"]);
}

#[test]
fn an_interrupted_build_leaves_no_process_and_goes_on_the_next_time() {
    let machine = Machine::new(r#"sleep 600 & echo "$$ $!" >"$HOME/pids"; wait"#);
    // SIGINT and SIGHUP take the path of SIGTERM, but whoever started this test may have had them
    // ignored.
    for signal in ["TERM", "KILL"] {
        let up = machine.up().spawn().expect("it runs");
        let pids = await_some("the build runs", PATIENCE, || {
            let pids = machine.read("pids");
            if pids.ends_with('\n') {
                Ok(pids)
            } else {
                Err(pids)
            }
        });
        fs::remove_file(machine.path("pids")).expect("it was read");
        assert!(send(up.id(), signal));
        let ended = up.wait_with_output().expect("it ends");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(signal == "KILL" || said.contains("Interrupted"), "{said}");
        for pid in pids.split_whitespace() {
            await_some("the build ends", PATIENCE, || {
                let status = fs::read_to_string(format!("/proc/{pid}/status")).ok();
                status
                    .filter(|status| !status.contains("State:\tZ"))
                    .map_or(Ok(()), Err)
            });
        }
    }
    machine.put("cargo", &format!("{CARGO}{SUCCEEDS}"));
    expect(&mut machine.up(), 0, &["is ready"]);
}
