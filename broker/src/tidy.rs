//! Checks the source text for what the compiler does not check: which module may use which, the invariants of the
//! README, whether the cores are pure, whether every file is compiled, and whether the paths in the README exist.
//!
//! A module is a file or folder directly below one of [`ROOTS`] or [`CLUSTER`]. `metadata` and `queue` have a core
//! and a shell in different crates, which count as one module. Tests may use everything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

mod invariants;
mod seam;

/// The sources of a node's crates. Paths here are relative to `broker`.
const ROOTS: [&str; 3] = ["core/src", "runtime/src", "src"];

/// The crates around the message path. Each counts as one module, because the compiler checks the arrows between them.
const WHOLE_CRATES: [&str; 6] = ["admin", "admin-api", "config", "ctl", "host", "management"];

/// The sources of `warren_cluster`.
const CLUSTER: &str = "../cluster/src";

/// The sources of `warren_store`.
const STORE: &str = "../cluster/store/src";

/// Pairs of a crate and the only dependencies that it may have outside its tests.
const MAY_DEPEND_ON: &[(&str, &str)] = &[
    // These four do not need the runtime, so they are built while it is.
    ("admin-api", "warren-config warren-core warren-host serde serde_json thiserror"),
    (
        "config",
        "warren-core warren-host warren-proto anyhow bytes clap rand regex rustix serde serde_json sha2 thiserror toml tracing-subscriber",
    ),
    ("ctl", "warren-admin-api warren-config warren-core warren-host base64 clap rand serde serde_json sha2"),
    ("host", "anyhow rustix serde serde_json"),
    (
        "core",
        "warren-proto arc-swap argon2 base64 bytes imbl md-5 pcre2 percent-encoding postcard prost rustc-hash serde serde_json sha2 subtle thiserror",
    ),
    ("codec", "warren-core warren-proto bytes thiserror"),
    // Without actix and tokio, a protocol stays a pure translation.
    ("amqp091", "warren-codec warren-core warren-proto warren-runtime bytes rustc-hash tracing"),
    ("amqp10", "warren-codec warren-core warren-proto warren-runtime bytes tracing"),
    ("mqtt", "warren-codec warren-core warren-proto warren-runtime bytes tracing"),
    ("client", "warren-codec bytes thiserror tokio"),
    ("perf", "warren-client warren-codec warren-core bytes clap hdrhistogram serde thiserror tokio"),
];

/// Parts of a module that count as modules of their own, because they are a layer below or above the rest of it.
const CORES: [&str; 5] = ["amqp10/filter", "amqp10/message", "mqtt/message", "queue/client", "queue/machine"];

/// Pairs of a module and the only other modules that it may use.
const MAY_USE: &[(&str, &str)] = &[
    ("alarms", "files"),
    ("backup", ""),
    ("budget", "metrics"),
    ("directory", "backup budget direct_reply mailbox metadata metrics name queue/client queue/machine statistics"),
    ("exchange", "condition erlang message model name"),
    ("contain", ""),
    ("fatal", "contain files reset stage"),
    ("joining", "cluster_port metadata name reset"),
    ("message", "amqp10 model mqtt queue_settings"),
    ("metadata", "auth exchange mailbox model mqtt name pattern queue_settings"),
    ("metrics", ""),
    ("model", ""),
    ("node", "alarms clock directory fatal mailbox replicas"),
    ("queue/client", "message queue/machine"),
    ("queue/machine", "amqp10 amqp10/message backup message mqtt mqtt/message name queue_settings"),
    ("queue_settings", "name"),
    ("recovery", "cluster_port metadata name replicas"),
    ("replicas", "alarms clock contain directory exchange fatal mailbox metadata queue"),
    ("reset", "stage"),
    ("statistics", "alarms clock metadata name queue/client queue/machine"),
    ("stopped", "joining metadata process recovery reset stage"),
];

/// Identifiers that a pure core must not contain: runtimes, the network, the store and clocks.
const IMPURE: [&str; 6] = ["actix", "tokio", "tonic", "rocksdb", "Instant", "SystemTime"];

/// The pure modules outside `core`, which must not contain [`IMPURE`]: the root, the module, and those of its
/// submodules that are exempt because they are shells or edges.
const PURE: [(&str, &str, &str); 13] = [
    ("amqp091/src", "channel", ""),
    ("amqp091/src", "connection", ""),
    ("amqp10/src", "channel", ""),
    ("amqp10/src", "connection", ""),
    ("amqp10/src", "management", ""),
    ("bridge/src", "ownership", ""),
    ("bridge/src", "port", ""),
    ("bridge/src", "pump", ""),
    ("mqtt/src", "connection", ""),
    ("runtime/src", "replicas", "actor exchange metadata owner"),
    ("runtime/src", "session", "catch_up host"),
    (CLUSTER, "group", "shell"),
    (CLUSTER, "liveness", ""),
];

fn broker() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The source text of each file, without comments and tests, by its path below `root` without the extension. The
/// files of [`WHOLE_CRATES`] are listed with the program's, below their crate's name.
fn sources(root: &str) -> BTreeMap<String, String> {
    let mut sources = files_below(root);
    for name in WHOLE_CRATES.into_iter().filter(|_| root == "src") {
        let files = files_below(&format!("{name}/src")).into_iter();
        sources.extend(files.map(|(file, text)| match file.as_str() {
            "lib" => (name.to_owned(), text),
            _ => (format!("{name}/{file}"), text),
        }));
    }
    sources
}

fn files_below(root: &str) -> BTreeMap<String, String> {
    let root = broker().join(root);
    let mut sources = BTreeMap::new();
    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("the sources are there") {
            let path = entry.expect("the sources are there").path();
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let is_top = folder == root;
            if name.ends_with("tests") || (is_top && name == "tidy") {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
            } else {
                let inner: PathBuf = path.strip_prefix(&root).expect("it is below").with_extension("");
                sources.insert(inner.to_string_lossy().into_owned(), code(&path));
            }
        }
    }
    sources
}

/// The source text of each module below `roots`, without comments and tests.
fn modules(roots: &[&str]) -> BTreeMap<String, String> {
    let mut modules: BTreeMap<String, String> = BTreeMap::new();
    for (file, text) in roots.iter().copied().flat_map(sources) {
        modules.entry(module_of(&file).to_owned()).or_default().push_str(&text);
    }
    modules
}

fn module_of(file: &str) -> &str {
    let top = file.split('/').next().unwrap_or_default();
    CORES.into_iter().find(|core| is_within(file, core)).unwrap_or(top)
}

/// Whether `file` is `module` or one of its submodules.
fn is_within(file: &str, module: &str) -> bool {
    Path::new(file).starts_with(module)
}

/// The identifiers of [`IMPURE`] that a text contains as whole words.
fn impure_names(text: &str) -> BTreeSet<&str> {
    words(text).filter(|word| IMPURE.contains(word)).collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

fn code(path: &Path) -> String {
    let text = std::fs::read_to_string(path).expect("the sources are text");
    let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = production.lines().map(|line| line.split("//").next().unwrap_or_default());
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// The modules that a source text refers to through paths that start with a crate.
fn used(text: &str) -> BTreeSet<String> {
    let mut used = BTreeSet::new();
    let crates = ["crate::", "warren_core::", "warren_runtime::"];
    for rest in crates.into_iter().flat_map(|name| text.split(name).skip(1)) {
        let names: Vec<&str> = match rest.strip_prefix('{') {
            Some(group) => top_level(group),
            None => vec![rest],
        };
        for name in names {
            let path: String =
                name.trim_start().chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_' || *c == ':').collect();
            let mut parts = path.split("::");
            let (top, next) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
            let core = format!("{top}/{next}");
            used.insert(if CORES.contains(&core.as_str()) { core } else { top.to_owned() });
        }
    }
    used
}

/// Splits a braced list into its top-level items. `group` starts after the opening brace.
fn top_level(group: &str) -> Vec<&str> {
    let (mut depth, mut from, mut items) = (0, 0, Vec::new());
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' if depth > 0 => {}
            '}' | ',' => {
                items.push(&group[from..at]);
                from = at + 1;
                if c == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    items
}

/// Which module below `roots` uses which others.
fn uses(roots: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let mut modules = modules(roots);
    modules.retain(|name, _| !WHOLE_CRATES.contains(&name.as_str()));
    let names: BTreeSet<String> = modules.keys().cloned().collect();
    let others = |(name, text): (&String, &String)| {
        let used = used(text).into_iter();
        let others = used.filter(|other| other != name && names.contains(other));
        (name.clone(), others.collect())
    };
    modules.iter().map(others).collect()
}

/// Searches depth-first from `at` for an import cycle: a module that is already on `path`.
fn cycle<'a>(
    uses: &'a BTreeMap<String, BTreeSet<String>>,
    at: &'a str,
    path: &mut Vec<&'a str>,
    done: &mut BTreeSet<&'a str>,
) -> Option<String> {
    if let Some(from) = path.iter().position(|before| *before == at) {
        return Some(format!("{} -> {at}", path[from..].join(" -> ")));
    }
    if !done.insert(at) {
        return None;
    }
    path.push(at);
    for other in uses.get(at).into_iter().flatten() {
        if let Some(found) = cycle(uses, other, path, done) {
            return Some(found);
        }
    }
    path.pop();
    None
}

#[test]
fn modules_do_not_use_each_other_in_cycles() {
    for uses in [uses(&ROOTS), uses(&[CLUSTER])] {
        let mut done = BTreeSet::new();
        for name in uses.keys() {
            if let Some(found) = cycle(&uses, name, &mut Vec::new(), &mut done) {
                panic!("modules use each other in a cycle: {found}. Move what both need into a module below them.");
            }
        }
    }
}

/// A re-export in `lib.rs` would let modules use each other without naming each other, which hides a cycle.
#[test]
fn crate_roots_use_none_of_their_modules() {
    for root in ROOTS.into_iter().chain([CLUSTER]) {
        let modules = modules(&[root]);
        for name in modules.keys() {
            let is_used = modules["lib"].contains(&format!("{name}::"));
            assert!(!is_used, "{root}/lib.rs uses its module {name}");
        }
    }
}

#[test]
fn modules_use_only_what_they_may() {
    let uses = uses(&ROOTS);
    let mut wrong = Vec::new();
    for (name, allowed) in MAY_USE {
        let allowed: BTreeSet<&str> = allowed.split_whitespace().collect();
        let used = uses.get(*name).unwrap_or_else(|| panic!("there is no module {name}"));
        let more = used.iter().filter(|other| !allowed.contains(other.as_str()));
        wrong.extend(more.map(|other| format!("{name} uses {other}")));
    }
    assert!(wrong.is_empty(), "{}: see MAY_USE in broker/src/tidy.rs", wrong.join(", "));
}

#[test]
fn cores_name_no_runtime_store_or_clock() {
    let mut cores: Vec<(String, String)> = sources("core/src").into_iter().collect();
    for (root, module, exempt) in PURE {
        let mut files = sources(root);
        files.retain(|file, _| is_within(file, module));
        assert!(!files.is_empty(), "there is no module {module}");
        for submodule in exempt.split_whitespace() {
            let submodule = format!("{module}/{submodule}");
            assert!(files.contains_key(&submodule), "there is no module {submodule}");
            files.retain(|file, _| !is_within(file, &submodule));
        }
        cores.extend(files);
    }
    let mut wrong = Vec::new();
    for (file, text) in cores {
        wrong.extend(impure_names(&text).iter().map(|name| format!("{file}.rs names {name}")));
    }
    assert!(wrong.is_empty(), "{}: move that to the core's shell", wrong.join(", "));
}

#[test]
fn crates_depend_only_on_what_they_may() {
    for (package, allowed) in MAY_DEPEND_ON {
        let text = std::fs::read_to_string(broker().join(package).join("Cargo.toml")).expect("it has a manifest");
        let manifest: toml::Table = text.parse().expect("the manifest is valid");
        for (name, options) in manifest["dependencies"].as_table().expect("it has dependencies") {
            // A feature can add dependencies, as `grpc` of warren-proto does.
            let may = allowed.split(' ').any(|other| other == name) && options.get("features").is_none();
            assert!(may, "{package} depends on {name}: see MAY_DEPEND_ON in broker/src/tidy.rs");
        }
    }
}

#[test]
fn no_source_file_has_more_than_900_lines() {
    let mut paths: Vec<_> = ["broker", "cluster", "proto", "tests"].map(|top| broker().join("..").join(top)).into();
    while let Some(path) = paths.pop() {
        if path.is_dir() && !path.ends_with("target") {
            paths.extend(path.read_dir().expect("a readable directory").flatten().map(|entry| entry.path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let lines = std::fs::read_to_string(&path).expect("the sources are text").lines().count();
            assert!(lines <= 900, "{} has {lines} lines", path.display());
        }
    }
}

#[test]
fn the_paths_in_the_readme_exist() {
    let readme = std::fs::read_to_string(broker().join("README.md")).expect("the README is there");
    let quoted = readme.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let paths: Vec<&str> = quoted.filter(|text| text.ends_with(".rs") || text.ends_with('/')).collect();
    assert!(!paths.is_empty(), "the README names no path");
    let exists = |path: &str| broker().join(path).exists() || broker().join("..").join(path).exists();
    let missing: Vec<&str> = paths.into_iter().filter(|path| !exists(path)).collect();
    assert!(missing.is_empty(), "broker/README.md names {missing:?}");
}

/// The anchors of a page's headings, as GitHub makes them.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter_map(|line| line.strip_prefix('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    headings.map(anchor).collect()
}

#[test]
fn links_in_the_documents_lead_somewhere() {
    let (mut links, mut broken) = (0, Vec::new());
    for folder in [".", ".github", "broker", "cluster", "deploy", "deploy/guide", "tests"] {
        let folder = broker().join("..").join(folder);
        let files = std::fs::read_dir(&folder).expect("the folder is there").flatten();
        for page in files.map(|file| file.path()).filter(|path| path.extension() == Some("md".as_ref())) {
            let text = std::fs::read_to_string(&page).expect("a page is text");
            let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            for target in targets.filter(|target| !target.contains("://")) {
                let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
                let file = if file.is_empty() { page.clone() } else { folder.join(file) };
                let anchors = anchors(&std::fs::read_to_string(&file).unwrap_or_default());
                if !file.exists() || !(anchor.is_empty() || anchors.iter().any(|known| known == anchor)) {
                    broken.push(format!("{}: {target}", page.display()));
                }
                links += 1;
            }
        }
    }
    assert!(links > 0 && broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_runtime_knows_no_protocol() {
    let manifest = std::fs::read_to_string(broker().join("runtime/Cargo.toml")).expect("it has a manifest");
    assert!(!manifest.contains("warren-codec"), "translate that in the protocol's crate");
}

#[test]
fn impure_names_are_found_as_whole_words() {
    let text = "use std::time::{Duration, Instant}; tokio::spawn(monotonic);";
    assert_eq!(impure_names(text), BTreeSet::from(["Instant", "tokio"]));
}

/// Finds files that no `mod` declares, which the compiler silently ignores.
#[test]
fn every_source_file_is_a_module() {
    let mut unused = Vec::new();
    for package in
        [".", "amqp091", "amqp10", "codec", "core", "perf", "runtime", "../cluster", "../cluster/store", "../proto"]
            .into_iter()
            .chain(WHOLE_CRATES)
    {
        let root = broker().join(package).join("src");
        let mut folders = vec![root.clone()];
        while let Some(folder) = folders.pop() {
            let parent = if folder == root { root.join("lib.rs") } else { folder.with_extension("rs") };
            let declared = std::fs::read_to_string(&parent).unwrap_or_default();
            for entry in std::fs::read_dir(&folder).expect("the sources are there") {
                let path = entry.expect("the sources are there").path();
                let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
                if path.is_dir() && name != "bin" {
                    folders.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs")
                    && name != "lib"
                    && !declared.contains(&format!("mod {name};"))
                {
                    unused.push(path);
                }
            }
        }
    }
    assert!(unused.is_empty(), "no module: {unused:?}");
}

#[test]
fn uses_are_found_in_all_forms() {
    let text =
        "use warren_core::a::{b, c};\nuse crate::{d, e::{f, g}, queue::machine::LogRef};\ncrate::queue::actor();";
    let expected = ["a", "d", "e", "queue", "queue/machine"].map(str::to_owned);
    assert_eq!(used(text), BTreeSet::from(expected));
}
