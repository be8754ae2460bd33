//! Checks the manifests for what Cargo allows and the tree forbids: a protocol that depends on the
//! contract of operations, on a service or on a front.

use std::path::Path;

use toml::Table;

use super::{broker, read};

/// The folders whose crates stand above the protocols.
const UPPER_FOLDERS: [&str; 3] = ["broker/api", "broker/services", "broker/frontends"];

const DEPENDENCY_SECTIONS: [&str; 3] = ["dependencies", "dev-dependencies", "build-dependencies"];

fn manifest(folder: &Path) -> Table {
    let text = read(&folder.join("Cargo.toml"));
    text.parse().expect("a manifest is TOML")
}

/// The names of the workspace's crates in [`UPPER_FOLDERS`].
fn upper_crates() -> Vec<String> {
    let root = manifest(&broker().join(".."));
    let dependencies = root["workspace"]["dependencies"].as_table();

    let mut names = Vec::new();
    for (name, dependency) in dependencies.expect("the workspace lists its crates") {
        let Some(path) = dependency.get("path").and_then(toml::Value::as_str) else {
            continue;
        };
        if UPPER_FOLDERS
            .iter()
            .any(|folder| Path::new(path).starts_with(folder))
        {
            names.push(name.clone());
        }
    }
    names
}

#[test]
fn no_protocol_depends_on_a_service_or_a_front() {
    let upper_crates = upper_crates();
    assert!(upper_crates.iter().any(|name| name == "warren-operations"));

    let protocols = broker().join("protocols").read_dir();
    for entry in protocols.expect("the sources are there").flatten() {
        let folder = entry.path();
        if !folder.is_dir() {
            continue;
        }

        let manifest = manifest(&folder);
        for section in DEPENDENCY_SECTIONS {
            let Some(dependencies) = manifest.get(section) else {
                continue;
            };
            for name in &upper_crates {
                let is_used = dependencies.get(name).is_some();
                assert!(!is_used, "{} depends on {name}", folder.display());
            }
        }
    }
}
