use std::fmt::Write as _;

use super::*;
use warren_testkit::cases;

/// Runs the scripts in `metadata/tests/*.txt` against the metadata machine. In their commands,
/// names come first, then flags and `name=value` arguments in any order. Sessions are numbers: 21
/// is the first session of node 2.
#[test]
fn the_machine_answers_as_the_scripts_say() {
    let mut node = Node::default();
    for file in ["exchanges", "queues", "bindings", "nodes", "policies"] {
        cases::check(&format!("src/metadata/tests/{file}.txt"), |command| {
            run_command(&mut node, command)
        });
    }
}

fn run_command(node: &mut Node, command: &str) -> String {
    let words: Vec<&str> = command.split_whitespace().collect();
    let key = |word: &str| if word == "-" { "" } else { word }.to_owned();
    let change = match *words.as_slice() {
        ["new"] => {
            *node = Node::bootstrapped();
            return String::new();
        }
        ["state"] => return state(node.catalog()),
        ["route", exchange, word] => {
            let queues = node.catalog().route(
                "/",
                &key(exchange),
                &RoutingInput::from_routing_keys(&[&key(word)]),
            );
            let names: Vec<_> = match &queues {
                Ok(queues) => queues.iter().map(|queue| &*queue.name).collect(),
                Err(error) => return error.to_string(),
            };
            return format!("{exchange} {word}: {}", names.join(" "))
                .trim_end()
                .to_owned();
        }
        ["up", word] => Change::NodeUp {
            process: parse_process(word),
            name: String::new(),
            address: String::new(),
            zone: String::new(),
            data_dir_id: 0,
            version: warren_proto::version::LATEST,
            sessions_from: 0,
        },
        ["down", word] => Change::NodeDown {
            process: parse_process(word),
        },
        ["forget", word] => Change::NodeForgotten {
            node: word.parse().expect("a node"),
        },
        ["vhost", name] => Change::AddVhost(VhostAttributes {
            name: name.into(),
            ..VhostAttributes::default()
        }),
        ["delete-vhost", name] => Change::DeleteVhost { name: name.into() },
        ["session-ended", word] => Change::SessionEnded {
            session: parse_session(word),
        },
        ["exchange", name, kind, ref flags @ ..] => {
            let declare = exchange(&key(name), kind);
            Change::DeclareExchange(DeclareExchange {
                durable: !flags.contains(&"transient"),
                auto_delete: flags.contains(&"auto-delete"),
                internal: flags.contains(&"internal"),
                arguments: arguments(flags),
                ..declare
            })
        }
        ["delete-exchange", name, ref flags @ ..] => Change::DeleteExchange(DeleteExchange {
            vhost: "/".into(),
            name: key(name).into(),
            if_unused: flags.contains(&"if-unused"),
        }),
        ["queue", name, ref flags @ ..] => Change::DeclareQueue(parse_queue(name, flags)),
        [
            "policy",
            name,
            pattern,
            priority,
            definition,
            ref flags @ ..,
        ] => Change::SetPolicy(SetPolicy {
            vhost: "/".into(),
            name: name.into(),
            operator: flags.contains(&"operator"),
            pattern: pattern.into(),
            apply_to: flags
                .iter()
                .find_map(|flag| ApplyTo::from_name(flag))
                .unwrap_or_default(),
            priority: priority.parse().expect("a number"),
            definition: serde_json::from_str(definition).expect("an object"),
        }),
        ["clear-policy", name, ref flags @ ..] => Change::ClearPolicy {
            vhost: "/".into(),
            name: name.into(),
            operator: flags.contains(&"operator"),
        },
        ["queues-max", max] => Change::SetVhostLimits {
            vhost: "/".into(),
            limits: [("max-queues".to_owned(), max.parse().expect("a number"))]
                .into_iter()
                .collect(),
        },
        ["delete-queue", name] => {
            let group = node
                .catalog()
                .queue("/", name)
                .map_or(GroupId(0), |queue| queue.group);
            Change::DeleteQueue { group }
        }
        [
            verb @ ("bind" | "unbind"),
            source,
            destination,
            word,
            ref flags @ ..,
        ] => {
            let destination = match destination.strip_prefix("x:") {
                Some(name) => Destination::Exchange(key(name).into()),
                None => to_queue(destination),
            };
            let by = flags.iter().find_map(|flag| flag.strip_prefix("by:"));
            let bind = Bind {
                arguments: arguments(flags),
                session: by.map_or_else(|| session(1), parse_session),
                ..bind(&key(source), destination, &key(word))
            };
            if verb == "bind" {
                Change::Bind(bind)
            } else {
                Change::Unbind(bind)
            }
        }
        _ => panic!("unknown command {command}"),
    };
    let mut text = String::new();
    for effect in node.apply(&change) {
        if let Some(line) = describe(&effect) {
            writeln!(text, "{line}").expect("a string grows as needed");
        }
    }
    text
}

fn parse_process(word: &str) -> NodeIncarnation {
    let (node, incarnation) = word.split_once('.').expect("a run is node.incarnation");
    process(
        node.parse().expect("a node"),
        incarnation.parse().expect("an incarnation"),
    )
}

fn parse_session(word: &str) -> SessionId {
    let number: u64 = word.parse().expect("a session");
    SessionId {
        node: NodeId(number / 10),
        incarnation: 1,
        id: number % 10,
    }
}

/// Parses a queue declaration. The flags are `transient`, `auto-delete`, `exclusive:SESSION` and
/// `home:INCARNATION`.
fn parse_queue(name: &str, flags: &[&str]) -> DeclareQueue {
    let owner = flags
        .iter()
        .find_map(|flag| flag.strip_prefix("exclusive:"))
        .map(parse_session);
    let mut queue = DeclareQueue {
        durable: !flags.contains(&"transient"),
        auto_delete: flags.contains(&"auto-delete"),
        exclusive_owner: owner,
        arguments: arguments(flags),
        ..declare(name)
    };
    if queue.is_transient() {
        let home = flags.iter().find_map(|flag| flag.strip_prefix("home:"));
        queue.placement = Placement::Transient {
            home: home.map_or_else(|| process(NodeId(1), 1), parse_process),
        };
    }
    queue
}

fn arguments(flags: &[&str]) -> Table {
    table(flags.iter().copied().filter(|flag| flag.contains('=')))
}

fn describe(effect: &Effect) -> Option<String> {
    Some(match effect {
        Effect::Reply {
            outcome: Outcome::Done,
            ..
        } => "done".to_owned(),
        Effect::Reply {
            outcome: Outcome::Queue(queue),
            ..
        } => format!("queue {}", queue.name),
        Effect::Reply {
            outcome: Outcome::Refused(refusal),
            ..
        } => {
            let code = match refusal.reason() {
                Reason::Forced | Reason::Shutdown | Reason::Expired => 320,
                Reason::AccessRefused | Reason::Forbidden => 403,
                Reason::NotFound => 404,
                Reason::Locked => 405,
                Reason::PreconditionFailed | Reason::Conflict | Reason::LimitReached => 406,
                Reason::Exhausted => 506,
                Reason::NoVhost | Reason::NoVhostAccess | Reason::ClientLimit => 530,
                Reason::NotSupported => 540,
                Reason::InternalError | Reason::AuthorizationPending => 541,
            };
            format!("{code} {refusal}")
        }
        Effect::OutcomeUnknown(_) => "unknown".to_owned(),
        Effect::VhostDeleted(name) => format!("- vhost {name}"),
        Effect::UserDeleted(name) => format!("- user {name}"),
        Effect::ExchangeDeclared(exchange) => format!("+ {}", exchange.resource()),
        Effect::ExchangeDeleted(exchange) => format!("- {}", exchange.resource()),
        Effect::Bound { binding, .. } => format!("+ binding {}", describe_binding(binding)),
        Effect::Unbound { binding, .. } => format!("- binding {}", describe_binding(binding)),
        Effect::QueueDeclared(queue) => format!("+ {}", queue.resource()),
        Effect::QueueDeleted(queue) => format!("- {}", queue.resource()),
        Effect::QueuePlacementChanged(queue) => format!("= {}", queue.resource()),
        Effect::QueueReconfigured(queue) => {
            let definition = serde_json::Value::Object(queue.policies.merged_definition());
            let Arguments {
                len_max,
                message_ttl_ms,
                ..
            } = queue.settings;
            format!(
                "~ {} {definition}: length {len_max:?}, ttl {message_ttl_ms:?}",
                queue.resource()
            )
        }
        Effect::NodeUp(process) => format!("+ run {}.{}", process.node, process.incarnation),
        Effect::NodeDown(process) => format!("- run {}.{}", process.node, process.incarnation),
        Effect::NodeDrainingChanged(node) => format!("= node {node}"),
        Effect::NodesChanged | Effect::SettingChanged(_) | Effect::BindingsDeletedWithSource(_) => {
            return None;
        }
    })
}

fn describe_binding(binding: &Binding) -> String {
    let Binding {
        source,
        destination,
        routing_key,
        arguments,
        ..
    } = binding;
    let arguments = if arguments.decode().is_empty() {
        ""
    } else {
        " with arguments"
    };
    format!(
        "{source} -> {} {} '{routing_key}'{arguments}",
        destination.kind(),
        destination.name()
    )
}

fn state(catalog: &Catalog) -> String {
    let mut lines = Vec::new();
    for vhost in catalog.vhosts() {
        let exchanges = catalog.exchanges(&vhost.name);
        let own = exchanges
            .filter(|exchange| !exchange.name.is_empty() && !exchange.name.starts_with("amq."));
        lines.extend(own.map(|exchange| exchange.resource().to_string()));
        lines.extend(
            catalog
                .queues(&vhost.name)
                .map(|queue| queue.resource().to_string()),
        );
        lines.extend(
            catalog
                .bindings(&vhost.name)
                .map(|binding| describe_binding(binding)),
        );
    }
    lines.join("\n")
}
