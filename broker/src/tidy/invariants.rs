//! Checks the invariants of `changing.md`: identifiers that could break one may appear only in the
//! modules listed here.

use super::{CLUSTER, CORES, NODE, broker, is_within, sources};

/// Names that only certain modules may contain.
struct Rule {
    /// The first words of the invariant in its table.
    invariant: &'static str,
    /// Lists of crates.
    roots: &'static [&'static str],
    /// The Rust identifiers or paths that may appear only in the modules of `only_in`, separated by
    /// spaces.
    names: &'static str,
    /// The modules, with their submodules, that may use `names`. Each must use at least one of the
    /// names, so that renaming an identifier fails the test instead of disabling the rule.
    only_in: &'static [&'static str],
}

const BROKER: &[&str] = &[
    CORES,
    NODE,
    ". services/operations services/migration config frontends/ctl frontends/http",
];
const ALL: &[&str] = &[BROKER[0], BROKER[1], BROKER[2], CLUSTER];

const RULES: &[Rule] = &[
    Rule {
        invariant: "`cluster` never sees",
        roots: &[CLUSTER],
        names: "warren_model warren_machines warren_proto::node warren_proto::queue warren_proto::record amqp vhost queue_name",
        only_in: &[],
    },
    Rule {
        invariant: "The broker never decodes a Raft message",
        roots: BROKER,
        names: "RawNode eraftpb prost_raft raft::prelude",
        only_in: &[],
    },
    Rule {
        invariant: "Only `boot` opens the store",
        roots: BROKER,
        names: "rocksdb RocksStore LogStore OfflineStore::new log::Write Writer::start GrpcTransport",
        only_in: &["boot"],
    },
    // `recovery` is allowed only because it names the type of the store handle that `boot` gives
    // it.
    Rule {
        invariant: "Only `boot` opens the store",
        roots: BROKER,
        names: "warren_cluster::offline offline::OfflineStore",
        only_in: &["boot", "recovery"],
    },
    // These fields of `Io` are public so that `boot` and the simulation can fill them.
    Rule {
        invariant: "Only `boot` opens the store",
        roots: ALL,
        names: "io.store io.reader io.writer",
        only_in: &["group/shell"],
    },
    Rule {
        invariant: "Only `replicas` starts and ends",
        roots: BROKER,
        names: "QueueActor TransientActor",
        only_in: &["replicas/actor", "queue/actor", "queue/transient/actor"],
    },
    // The modules of `queue` are allowed too, because they receive `Stop` and `Retire`.
    Rule {
        invariant: "Only `replicas` starts and ends",
        roots: BROKER,
        names: "Inbound::Stop Inbound::Retire",
        only_in: &[
            "replicas",
            "queue/actor",
            "queue/handle",
            "queue/replica",
            "queue/supervisor",
            "queue/transient",
        ],
    },
    Rule {
        invariant: "State machines read no clock",
        roots: &[CORES],
        names: "Instant SystemTime UNIX_EPOCH rand RandomState OsRng Role is_leader",
        only_in: &[],
    },
    Rule {
        invariant: "State machines read no clock",
        roots: &[CORES],
        names: "fs env std::process process::id process::exit process::abort process::Command TcpStream TcpListener UdpSocket stdin stdout stderr println eprintln .await",
        only_in: &[],
    },
    Rule {
        invariant: "Only `model/src/message/format.rs` asks",
        roots: &[BROKER[0], BROKER[1], BROKER[2], "services/bridge"],
        names: "record::Format Format::Amqp091 Format::Amqp10 Format::Mqtt",
        only_in: &["message/format"],
    },
    Rule {
        invariant: "The crates of `node` know no",
        roots: &[CORES, NODE],
        names: "warren_codec",
        only_in: &[],
    },
    // The drivers of a queue and a stream belong to their machines.
    Rule {
        invariant: "Only `node/replicas/src/queue/kinds.rs` asks",
        roots: &[BROKER[1], BROKER[2]],
        names: "QueueMachine StreamMachine",
        only_in: &["queue/kinds", "queue/readers", "queue/replica/early"],
    },
    Rule {
        invariant: "Only `cluster/host` uses",
        roots: &[BROKER[0], BROKER[1], BROKER[2], CLUSTER, "tools/perf"],
        names: "\"/proc \"/sys fadvise fallocate preadv2 clock_gettime OFlags",
        only_in: &[],
    },
    Rule {
        invariant: "No message waits for an exchange's actor",
        roots: BROKER,
        names: "ExchangeActor",
        only_in: &["replicas/actor", "replicas/exchange"],
    },
    // Forbids the return types that an asynchronous actix handler would need.
    Rule {
        invariant: "No handler that changes state awaits",
        roots: ALL,
        names: "ResponseFuture ResponseActFuture AtomicResponse ActorResponse Response::fut",
        only_in: &[],
    },
    Rule {
        invariant: "No handler that changes state awaits",
        roots: ALL,
        names: "ctx.wait context.wait",
        only_in: &["replicas/actor", "fairness"],
    },
    Rule {
        invariant: "A panic ends the queue",
        roots: ALL,
        names: "process::exit process::abort",
        only_in: &["fatal"],
    },
    Rule {
        invariant: "A panic ends the queue",
        roots: ALL,
        names: "catch_unwind",
        only_in: &["contain", "log/writer", "transport/executor"],
    },
    // Two modules may read the cluster secret: the handshake for its HMAC key, and `grpc` to refuse
    // an empty one.
    Rule {
        invariant: "The cluster secret is never sent",
        roots: &[CLUSTER],
        names: ".expose Secret::expose secret.0",
        only_in: &["transport/handshake", "transport/grpc"],
    },
];

/// Invariants that have a test of their own, in the parent module or beside this one.
const TESTED_IN_PARENT: &[&str] = &[
    "Beneath the protocols",
    "No protocol depends",
    "The modules of",
];

/// Whether `text` contains `name`, and not just as a part of a longer identifier.
fn contains_name(text: &str, name: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.match_indices(name).any(|(at, _)| {
        let has_prefix = name.starts_with(is_word) && text[..at].ends_with(is_word);
        !has_prefix && !text[at + name.len()..].starts_with(is_word)
    })
}

#[test]
fn names_appear_only_where_the_invariants_allow() {
    let mut wrong = Vec::new();
    for rule in RULES {
        let mut unused = rule.only_in.to_vec();
        for (file, text) in rule.roots.iter().copied().flat_map(sources) {
            for name in rule
                .names
                .split(' ')
                .filter(|name| contains_name(&text, name))
            {
                unused.retain(|module| !is_within(&file, module));
                if !rule.only_in.iter().any(|module| is_within(&file, module)) {
                    wrong.push(format!(
                        "{} ...: but {file}.rs names {name}",
                        rule.invariant
                    ));
                }
            }
        }
        wrong.extend(
            unused
                .iter()
                .map(|module| format!("outdated rule: {module} names none of {}", rule.names)),
        );
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_table_says_what_checks_each_invariant() {
    let readme = std::fs::read_to_string(broker().join("changing.md")).expect("the page is there");
    let (_, table) = readme
        .split_once("| invariant | checked by |\n|---|---|\n")
        .expect("it has the table");
    let checked: Vec<&str> = RULES
        .iter()
        .map(|rule| rule.invariant)
        .chain(TESTED_IN_PARENT.iter().copied())
        .collect();
    for invariant in &checked {
        assert!(table.contains(invariant), "not in changing.md: {invariant}");
    }
    for row in table.lines().map_while(|line| line.strip_prefix("| ")) {
        let (invariant, checks) = row.split_once(" | ").expect("a row has two cells");
        let has_rule = checked.iter().any(|start| invariant.starts_with(start));
        assert_eq!(checks.starts_with("tidy"), has_rule, "{invariant}");
        assert!(
            has_rule || checks.contains(": `"),
            "no suite is named for: {invariant}"
        );
    }
}

#[test]
fn names_are_found_as_whole_words() {
    assert!(contains_name(
        "offline::OfflineStore::new(store)",
        "OfflineStore::new"
    ));
    assert!(contains_name("secret.expose()", ".expose"));
    assert!(!contains_name("operand random", "rand"));
}
