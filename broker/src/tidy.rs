//! Checks the source text for what the compiler does not check: cycles among a crate's modules, the
//! invariants of `changing.md`, whether the cores are pure, whether every file is compiled, and
//! whether the paths in the README exist.
//!
//! Paths here are relative to `broker`. A module is a file or folder directly below a crate's
//! `src`. Tests may use everything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

mod invariants;
mod layers;
mod seam;

/// The crates beneath the protocols that have no shell.
const CORES: &str = "model machines";
/// The other crates beneath the protocols.
const NODE: &str = "node/directory node/session node/replicas node/net";
/// The crates of `cluster`.
const CLUSTER: &str = "../cluster ../cluster/store";

/// Identifiers that a pure core must not contain: runtimes, the network, the store and clocks.
const IMPURE: [&str; 6] = [
    "actix",
    "tokio",
    "tonic",
    "rocksdb",
    "Instant",
    "SystemTime",
];

/// The pure modules outside [`CORES`], which must not contain [`IMPURE`]: the crate, the modules,
/// and those of their submodules that are exempt because they are shells or edges.
const PURE: [(&str, &str, &str); 11] = [
    ("protocols/amqp091", "channel connection", ""),
    (
        "protocols/amqp10",
        "channel codec connection management",
        "",
    ),
    (
        "protocols/mqtt",
        "codec connection inbox/machine store",
        "store/driver",
    ),
    (
        "protocols/stomp",
        "codec connection destination message queue",
        "",
    ),
    ("protocols/stream", "arguments codec connection", ""),
    ("services/bridge", "leases port forwarder", ""),
    ("services/operations", "queues/diagnosis", ""),
    ("services/migration", "driver frames", ""),
    (
        "node/replicas",
        "replicas",
        "replicas/actor replicas/exchange replicas/metadata replicas/orphans replicas/manager \
         replicas/sweep/actor",
    ),
    ("node/session", "session", "session/catch_up session/host"),
    ("../cluster", "group liveness", "group/shell"),
];

fn broker() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All Rust files below a folder.
fn files_below(folder: &Path) -> Vec<PathBuf> {
    let paths = folder
        .read_dir()
        .expect("the sources are there")
        .flatten()
        .map(|entry| entry.path());
    let below = |path: PathBuf| {
        if path.is_dir() && !path.ends_with("target") {
            files_below(&path)
        } else {
            vec![path]
        }
    };
    paths
        .flat_map(below)
        .filter(|path| path.extension() == Some("rs".as_ref()))
        .collect()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The source text of each file of these crates, without comments, tests and their scripts, and its path below
/// `src` without the extension.
fn sources(crates: &str) -> Vec<(String, String)> {
    let mut sources = Vec::new();
    for root in crates
        .split(' ')
        .map(|name| broker().join(name).join("src"))
    {
        for path in files_below(&root) {
            let file = path
                .strip_prefix(&root)
                .expect("it is below")
                .with_extension("")
                .display()
                .to_string();
            if !file
                .split('/')
                .any(|name| name.ends_with("tests") || name == "tidy" || name == "script")
            {
                sources.push((file, code(&read(&path))));
            }
        }
    }
    sources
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

fn code(text: &str) -> String {
    let production = text
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    let after = production
        .lines()
        .zip([""].into_iter().chain(production.lines()));
    let lines = after
        .filter(|(_, before)| before.trim() != "#[cfg(test)]")
        .map(|(line, _)| line);
    let lines = lines.map(|line| line.split("//").next().unwrap_or_default());
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// The first names of the paths in a source text that begin with `start`.
fn used<'a>(text: &'a str, start: &str) -> Vec<&'a str> {
    let paths = text
        .split(start)
        .skip(1)
        .flat_map(|rest| rest.strip_prefix('{').map_or_else(|| vec![rest], top_level));
    paths
        .filter_map(|path| {
            words(path.trim_start())
                .next()
                .filter(|name| !name.is_empty())
        })
        .collect()
}

/// Splits a braced list into its top-level items. `group` starts after the opening brace.
fn top_level(group: &str) -> Vec<&str> {
    let mut depth = 0;
    let mut from = 0;
    let mut items = Vec::new();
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

/// Which module of a crate uses which others. What is defined or exported again in `lib.rs` belongs
/// to the module `lib`.
fn uses(name: &str) -> BTreeMap<String, BTreeSet<String>> {
    // A format's `message` is a layer above the stored message, and the rest of the format is one
    // below it.
    let apart = |text: &str| {
        text.replace("amqp10/message", "amqp10_message")
            .replace("mqtt/message", "mqtt_message")
    };
    let sources = sources(name).into_iter().map(|(file, text)| {
        (
            apart(&file),
            apart(&text.replace("::", "/")).replace('/', "::"),
        )
    });
    let sources = Vec::from_iter(sources);
    let module_of = |file: &str| file.split('/').next().unwrap_or_default().to_owned();
    let modules: BTreeSet<String> = sources.iter().map(|(file, _)| module_of(file)).collect();
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (file, text) in &sources {
        let mut names = used(text, "crate::");
        if file == "lib" {
            names.extend(
                modules
                    .iter()
                    .filter(|module| text.contains(&format!("{module}::")))
                    .map(String::as_str),
            );
        } else if !file.contains('/') && !file.ends_with("_message") {
            names.extend(used(text, "super::"));
        }
        let others = names
            .into_iter()
            .map(|name| if modules.contains(name) { name } else { "lib" }.to_owned());
        uses.entry(module_of(file))
            .or_default()
            .extend(others.filter(|other| *other != module_of(file)));
    }
    uses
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
    for name in [
        CORES,
        NODE,
        ". ../cluster services/bridge services/migration config",
    ]
    .join(" ")
    .split(' ')
    {
        let uses = uses(name);
        let mut done = BTreeSet::new();
        if let Some(found) = uses
            .keys()
            .find_map(|module| cycle(&uses, module, &mut Vec::new(), &mut done))
        {
            panic!(
                "the modules of {name} form a cycle: {found}. Move what both need into a module \
                 below them."
            );
        }
    }
}

/// The file that the path `parent::name` leads to: the submodule `name` if `files` has one, or else
/// `parent` itself, which defines the name or exports it again.
fn file_behind(files: &BTreeSet<&str>, parent: &str, name: &str) -> String {
    let submodule = format!("{parent}/{name}");
    if files.contains(submodule.as_str()) {
        submodule
    } else {
        parent.to_owned()
    }
}

/// Which file of the metadata machine uses which others. A file counts as using its submodules, so
/// an import of what `metadata.rs` exports again closes a cycle.
fn metadata_uses() -> BTreeMap<String, BTreeSet<String>> {
    let mut sources = sources("machines");
    sources.retain(|(file, _)| is_within(file, "metadata"));
    let files: BTreeSet<&str> = sources.iter().map(|(file, _)| file.as_str()).collect();

    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (file, text) in &sources {
        let Some((parent, _)) = file.rsplit_once('/') else {
            continue;
        };
        uses.entry(parent.to_owned())
            .or_default()
            .insert(file.clone());

        let used_files = uses.entry(file.clone()).or_default();
        for name in used(text, "super::") {
            used_files.insert(file_behind(&files, parent, name));
        }
        for name in used(text, "crate::metadata::") {
            used_files.insert(file_behind(&files, "metadata", name));
        }
    }
    uses
}

#[test]
fn files_of_the_metadata_do_not_use_each_other_in_cycles() {
    let uses = metadata_uses();
    assert!(
        uses["metadata/apply"].contains("metadata/edit"),
        "the imports are not recognized"
    );

    if let Some(found) = cycle(&uses, "metadata", &mut Vec::new(), &mut BTreeSet::new()) {
        panic!("the metadata's files form a cycle: {found}. Keep to the layers in `metadata.rs`.");
    }
}

#[test]
fn cores_name_no_runtime_store_or_clock() {
    let mut cores = sources(CORES);
    for (name, modules, exempt) in PURE {
        let files = sources(name);
        for module in modules.split(' ').chain(exempt.split_whitespace()) {
            assert!(
                files.iter().any(|(file, _)| file == module),
                "{name} has no module {module}"
            );
        }
        let is_in = |file: &str, modules: &str| {
            modules
                .split_whitespace()
                .any(|module| is_within(file, module))
        };
        cores.extend(
            files
                .into_iter()
                .filter(|(file, _)| is_in(file, modules) && !is_in(file, exempt)),
        );
    }
    let mut wrong = Vec::new();
    for (file, text) in cores {
        wrong.extend(
            impure_names(&text)
                .iter()
                .map(|name| format!("{file}.rs names {name}")),
        );
    }
    assert!(
        wrong.is_empty(),
        "{}: move that to the core's shell",
        wrong.join(", ")
    );
}

/// The metadata must work the same in a build without MQTT, so they know which policies can match
/// its sessions.
#[test]
fn beneath_the_protocols_only_stored_messages_and_policies_name_mqtt() {
    let mut naming = BTreeSet::new();
    for (file, text) in sources(&[CORES, NODE, CLUSTER, "../proto"].join(" ")) {
        if !is_within(&file, "mqtt") && text.to_lowercase().contains("mqtt") {
            naming.insert(file);
        }
    }

    let allowed = [
        "lib",
        "message/format",
        "metadata/bounds",
        "metadata/policy",
        "record",
    ];
    assert_eq!(Vec::from_iter(naming), allowed);
}

/// The compiler silently ignores a file that no `mod` declares.
#[test]
fn each_source_file_is_a_module() {
    let top = broker().join("..");
    for path in ["broker", "cluster", "proto", "tests"]
        .iter()
        .flat_map(|name| files_below(&top.join(name)))
    {
        let name = path.file_stem().expect("a file").display();
        let folder = path.parent().expect("a file");
        let parents = [
            folder.with_extension("rs"),
            folder.join("lib.rs"),
            folder.join("main.rs"),
        ];
        if let Some(parent) = parents
            .iter()
            .find(|parent| parent.exists() && folder.iter().any(|name| name == "src"))
        {
            assert!(
                *parent == path || read(parent).contains(&format!("mod {name};")),
                "{} is no module",
                path.display()
            );
        }
    }
}

#[test]
fn the_paths_in_the_readme_exist() {
    let readme = read(&broker().join("README.md")) + &read(&broker().join("changing.md"));
    let quoted = readme
        .lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2));
    let paths: Vec<&str> = quoted
        .filter(|text| text.ends_with(".rs") || text.ends_with('/'))
        .collect();
    assert!(!paths.is_empty(), "the README names no path");
    let exists =
        |path: &str| broker().join(path).exists() || broker().join("..").join(path).exists();
    let missing: Vec<&str> = paths.into_iter().filter(|path| !exists(path)).collect();
    assert!(missing.is_empty(), "the pages name {missing:?}");
}

/// The anchors of a page's headings, as GitHub makes them.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter_map(|line| line.strip_prefix('#'));
    let anchor = |heading: &str| {
        let words = heading
            .trim_start_matches(['#', ' '])
            .to_lowercase()
            .replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    headings.map(anchor).collect()
}

#[test]
fn links_in_the_documents_lead_somewhere() {
    let mut links = 0;
    let mut broken = Vec::new();
    for folder in [
        ".",
        ".github",
        "broker",
        "cluster",
        "deploy",
        "deploy/examples",
        "deploy/guide",
        "tests",
        "tests/answers",
        "tests/bench",
        "tests/chaos",
        "tests/compatibility",
        "tests/conformance",
        "tests/console",
        "tests/durability",
        "tests/hostile",
        "tests/image",
        "tests/install",
        "tests/interop",
        "tests/logins",
        "tests/operations",
        "tests/oracle",
        "tests/simulation",
        "tests/soak",
        "tests/support",
    ] {
        let folder = broker().join("..").join(folder);
        let files = std::fs::read_dir(&folder)
            .expect("the folder is there")
            .flatten();
        for page in files
            .map(|file| file.path())
            .filter(|path| path.extension() == Some("md".as_ref()))
        {
            let text = std::fs::read_to_string(&page).expect("a page is text");
            let targets = text
                .split("](")
                .skip(1)
                .filter_map(|rest| rest.split(')').next());
            for target in targets.filter(|target| !target.contains("://")) {
                let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
                let file = if file.is_empty() {
                    page.clone()
                } else {
                    folder.join(file)
                };
                let anchors = anchors(&std::fs::read_to_string(&file).unwrap_or_default());
                if !file.exists()
                    || !(anchor.is_empty() || anchors.iter().any(|known| known == anchor))
                {
                    broken.push(format!("{}: {target}", page.display()));
                }
                links += 1;
            }
        }
    }
    assert!(links > 0 && broken.is_empty(), "{broken:#?}");
}

#[test]
fn impure_names_are_found_as_whole_words() {
    let text = "use std::time::{Duration, Instant}; tokio::spawn(monotonic);";
    assert_eq!(impure_names(text), BTreeSet::from(["Instant", "tokio"]));
}

#[test]
fn uses_are_found_in_all_forms() {
    let text = "use crate::{d, e::{f, g}, queue::LogRef,};\ncrate::stream::actor();";
    assert_eq!(used(text, "crate::"), ["d", "e", "queue", "stream"]);
}
