//! Builds the small C libraries that a node preloads, so that its system calls show a fault.

use std::path::{Path, PathBuf};
use std::process::Command;

use warren_tests::cluster::Cluster;

/// Compiles `NAME.c` of this directory, and returns the path of the library for `LD_PRELOAD`.
pub(crate) fn build(cluster: &Cluster, name: &str) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("chaos/{name}.c"));
    let library = cluster.path(0).join(format!("{name}.so"));
    let compiler = std::env::var("WARREN_TEST_CC").unwrap_or_else(|_| "cc".to_owned());
    let status = Command::new(compiler)
        .arg("-std=gnu23")
        .args(["-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o"])
        .args([&library, &source])
        .status();
    assert!(
        status.as_ref().is_ok_and(|status| status.success()),
        "{status:?}"
    );
    library
}
