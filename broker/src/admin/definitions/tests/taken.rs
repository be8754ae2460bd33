//! Imports of real-world RabbitMQ files, each with the expected metadata and notes.

use warren_core::metadata::Access;

use super::*;

/// Describes the metadata line by line, without the defaults that every cluster has.
fn facts(catalog: &Catalog) -> Vec<String> {
    let mut facts = Vec::new();
    for vhost in catalog.vhosts() {
        let name = &vhost.name;
        if &**name != "/" {
            facts.push(
                format!("vhost {name} {}", vhost.default_queue_type)
                    .trim_end()
                    .to_owned(),
            );
        }
        for (limit, value) in &vhost.limits.0 {
            facts.push(format!("limit {name} {limit} {value}"));
        }
        for exchange in catalog.exchanges(name) {
            if !exchange.name.is_empty() && !exchange.name.starts_with("amq.") {
                facts.push(format!("exchange {name} {} {}", exchange.name, exchange.kind.name()));
            }
        }
        for queue in catalog.queues(name) {
            let length = queue.settings.len_max.map(|max| format!(" at most {max}"));
            let (kind, length) = (queue.kind.name(), length.unwrap_or_default());
            facts.push(format!("queue {name} {} {kind}{length}", queue.name));
        }
        for binding in catalog.bindings(name) {
            let (source, destination, key) = (&binding.source, binding.destination.name(), &binding.routing_key);
            facts.push(
                format!("binding {name} {source} {destination} {key}")
                    .trim_end()
                    .to_owned(),
            );
        }
        for policy in catalog.policies(name, false) {
            facts.push(format!("policy {name} {} {}", policy.set.name, policy.set.priority));
        }
    }
    for user in catalog.users().filter(|user| &*user.name != "guest") {
        let login = if user.verify_password(b"mole") { "mole" } else { "none" };
        facts.push(format!("user {} {:?} {login}", user.name, user.tags));
    }
    for (user, vhost, permission) in catalog.permissions().filter(|(user, ..)| &***user != "guest") {
        let [configure, write, read] = [Access::Configure, Access::Write, Access::Read].map(|of| permission.text(of));
        facts.push(format!("permission {user} {vhost} {configure} {write} {read}"));
    }
    for (_, component, name, _) in catalog.parameters() {
        facts.push(format!("parameter {component} {name}"));
    }
    facts
}

#[track_caller]
fn check(document: &str, expected: &[&str], notes: &[&str]) {
    let mut world = World::new();
    let document = document::read(document).expect("JSON");
    let plan = world.whole_plan(&document, None, None);
    let plan = plan.unwrap_or_else(|fault| panic!("{document}: {fault}"));
    assert_eq!(plan.notes, notes, "{document}");
    for staged in plan.stages.into_values().flatten() {
        world.apply(&staged.change);
    }
    assert_eq!(facts(world.catalog()), expected, "{document}");
}

const OAK: &str = r#"{"name": "oak", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}}"#;
const ELM: &str = r#"{"name": "elm", "vhost": "/", "type": "topic", "durable": true, "auto_delete": false,
    "internal": false, "arguments": {}}"#;

/// A document with the queue `oak`, the exchange `elm`, a binding between them, and the sections in `more`.
fn with(more: &str) -> String {
    format!(
        r#"{{"queues": [{OAK}], "exchanges": [{ELM}], "bindings": [{{"source": "elm", "vhost": "/", "destination": "oak",
            "destination_type": "queue", "routing_key": "k", "arguments": {{}}}}], {more}}}"#
    )
}

const TOPOLOGY: [&str; 3] = ["exchange / elm topic", "queue / oak classic", "binding / elm oak k"];

#[test]
fn references_to_unexported_objects_are_skipped_with_a_note() {
    let binding = |source: &str, destination: &str, kind: &str| {
        format!(
            r#"{{"source": "{source}", "vhost": "/", "destination": "{destination}", "destination_type": "{kind}",
                "routing_key": "", "arguments": {{}}}}"#
        )
    };
    let file = |bindings: &[String]| {
        let bindings = bindings.join(",");
        format!(r#"{{"queues": [{OAK}], "exchanges": [{ELM}], "bindings": [{bindings}]}}"#)
    };
    let to_exclusive = [
        binding("elm", "den.host-1", "queue"),
        binding("elm", "oak", "queue"),
        binding("amq.topic", "den.host-1", "queue"),
        binding("elm", "amq.gen-f0xF0x", "queue"),
    ];
    let there = ["exchange / elm topic", "queue / oak classic", "binding / elm oak"];
    check(
        &file(&to_exclusive),
        &there,
        &[
            "1 binding left out: no queue 'amq.gen-f0xF0x' in vhost '/'",
            "2 bindings left out: no queue 'den.host-1' in vhost '/'",
        ],
    );
    let with_internal = [
        binding("elm", "inner", "exchange"),
        binding("inner", "oak", "queue"),
        binding("elm", "oak", "queue"),
    ];
    let note = "2 bindings left out: no exchange 'inner' in vhost '/'";
    check(&file(&with_internal), &there, &[note]);
}

#[test]
fn patterns_are_pcre() {
    let file = |queues: &[&str], policies: &[(&str, &str, u32)]| {
        let queue = |name: &&str| format!(r#"{{"name": "{name}", "vhost": "/"}}"#);
        let policy = |(name, pattern, max): &(&str, &str, u32)| {
            json!({"vhost": "/", "name": name, "pattern": pattern, "apply-to": "queues", "definition": {"max-length": max}})
                .to_string()
        };
        let queues: Vec<String> = queues.iter().map(queue).collect();
        let policies: Vec<String> = policies.iter().map(policy).collect();
        format!(
            r#"{{"queues": [{}], "policies": [{}]}}"#,
            queues.join(","),
            policies.join(",")
        )
    };
    check(
        &file(&["oak", "oak.dead"], &[("fern", r"^(?!amq\.)(?!.*\.dead$).*", 5)]),
        &[
            "queue / oak classic at most 5",
            "queue / oak.dead classic",
            "policy / fern 0",
        ],
        &[],
    );
    check(
        &file(
            &["höhle", "oak&ash"],
            &[("bytes", "^h..hle$", 2), ("class", "^oak[a&&b]", 1)],
        ),
        &[
            "queue / höhle classic at most 2",
            "queue / oak&ash classic at most 1",
            "policy / bytes 0",
            "policy / class 0",
        ],
        &[],
    );
    check(
        &file(&["ash", "oak{1"], &[("brace", "^oak{1$", 3), ("end", r"^ash\Z", 4)]),
        &[
            "queue / ash classic at most 4",
            "queue / oak{1 classic at most 3",
            "policy / brace 0",
            "policy / end 0",
        ],
        &[],
    );
}

#[test]
fn users_of_all_versions_are_imported() {
    let user = |fields: &str| format!(r#"{{"users": [{{"name": "mole", {fields}}}]}}"#);
    let of_version = |version: &str, hash: &str| {
        format!(
            r#"{{"rabbit_version": "{version}", "users": [{{"name": "mole", "password_hash": "{hash}", "tags": ""}}]}}"#
        )
    };
    let (md5, sha256) = (
        "AQIDBI58z8+9W+jAPvMJL7wT7r0=",
        "AQIDBCjX+s2bRWuHLBGFN7Hg+InHklOFS2snOFt1ZMTRm+Nh",
    );
    let logs_in = ["user mole [] mole"];
    check(&of_version("3.5.7", md5), &logs_in, &[]);
    check(&of_version("2.8.1", md5), &logs_in, &[]);
    check(&of_version("3.6.0", sha256), &logs_in, &[]);
    check(&of_version("4.3.6", sha256), &logs_in, &[]);
    let broken = format!(
        r#""password_hash": "{}\n{}\n", "tags": []"#,
        &sha256[..10],
        &sha256[10..]
    );
    check(&user(&broken), &logs_in, &[]);
    let no_login = "user 'mole' cannot log in with a password: the password_hash is no salted hash";
    let placeholder =
        r#""password_hash": "mole", "hashing_algorithm": "rabbit_password_hashing_sha256", "tags": "a, b""#;
    check(&user(placeholder), &[r#"user mole ["a", "b"] none"#], &[no_login]);
    let foreign = r#""password_hash": "AAAA", "hashing_algorithm": "own", "tags": []"#;
    let unknown = "user 'mole' cannot log in with a password: 'own' is no hashing algorithm that is known here";
    check(&user(foreign), &["user mole [] none"], &[unknown]);
    let administrator = r#"user mole ["administrator"] mole"#;
    check(
        &user(r#""password": "mole", "administrator": true"#),
        &[administrator],
        &[],
    );
    check(&user(r#""password": "mole""#), &logs_in, &[]);
    let own =
        r#""password": "mole", "tags": "", "permissions": {"/": {"configure": "^a", "write": "^b", "read": "^c"}}"#;
    check(&user(own), &["user mole [] mole", "permission mole / ^a ^b ^c"], &[]);

    // Importing the same file again, as every start does, changes nothing.
    let mut world = World::new();
    let document = document::read(&user(r#""password": "mole", "tags": """#)).expect("JSON");
    assert_eq!(world.import(&document, None), 1);
    assert_eq!(world.import(&document, None), 0);
}

#[test]
fn queues_are_of_the_type_that_clients_would_get() {
    let file = |default: &str, queue: &str| {
        format!(
            r#"{{"vhosts": [{{"name": "m", "metadata": {{"default_queue_type": "{default}"}}}}],
                "queues": [{{"name": "oak", "vhost": "m", {queue}}}]}}"#
        )
    };
    for (default, queue, kind) in [
        ("quorum", r#""durable": true, "arguments": {}"#, "quorum"),
        ("rabbit_quorum_queue", r#""type": "classic""#, "quorum"),
        ("quorum", r#""arguments": {"x-queue-type": "classic"}"#, "classic"),
        ("quorum", r#""auto_delete": true"#, "classic"),
        ("quorum", r#""durable": false"#, "classic"),
        ("undefined", r#""type": "quorum""#, "classic"),
        ("", r#""type": "direct""#, "classic"),
    ] {
        let named = match default {
            "" | "undefined" => "vhost m",
            _ => "vhost m quorum",
        };
        check(&file(default, queue), &[named, &format!("queue m oak {kind}")], &[]);
    }
}

#[test]
fn queues_that_rabbitmq_does_not_make_are_left_out() {
    check(
        r#"{"queues": [{"name": "amq.gen-f0xF0x", "vhost": "/"}, {"name": "oak", "vhost": "/"},
            {"name": "q", "vhost": "/", "auto_delete": true, "arguments": {"x-queue-type": "quorum"}}],
            "bindings": [{"source": "amq.fanout", "vhost": "/", "destination": "q", "destination_type": "queue"}]}"#,
        &["queue / oak classic"],
        &[
            "queue 'amq.gen-f0xF0x' in vhost '/' left out: only the broker gives such names",
            "queue 'q' in vhost '/' left out: invalid property 'auto-delete' for queue 'q' in vhost '/'",
            "1 binding left out: no queue 'q' in vhost '/'",
        ],
    );
}

#[test]
fn settings_without_effect_are_kept_with_a_note() {
    let policy = |definition: &str| {
        with(&format!(
            r#""policies": [{{"vhost": "/", "name": "fern", "pattern": "^elm$", "apply-to": "all", "priority": 1.0,
                "definition": {definition}}}]"#
        ))
    };
    let there: Vec<&str> = TOPOLOGY.into_iter().chain(["policy / fern 1"]).collect();
    for (definition, idle) in [
        (r#"{"max-length": 3}"#, ""),
        (
            r#"{"ha-mode": "all", "ha-sync-mode": "automatic", "max-length": 3}"#,
            "ha-mode, ha-sync-mode",
        ),
        (
            r#"{"shards-per-node": 2, "routing-key": "1"}"#,
            "shards-per-node, routing-key",
        ),
        (
            r#"{"federation-upstream-pattern": "^brook"}"#,
            "federation-upstream-pattern",
        ),
        (r#"{"queue-master-locator": "min-masters"}"#, "queue-master-locator"),
    ] {
        let note = format!("policy 'fern' in vhost '/' is kept, but these of its keys have no effect: {idle}");
        let notes = [note.as_str()];
        check(&policy(definition), &there, if idle.is_empty() { &[] } else { &notes });
    }
    let shovel = r#""parameters": [{"vhost": "/", "component": "shovel", "name": "spade",
        "value": {"src-uri": "amqp://", "src-queue": "oak", "dest-uri": "amqp://", "dest-queue": "ash"}}]"#;
    check(
        &with(shovel),
        &TOPOLOGY
            .into_iter()
            .chain(["parameter shovel spade"])
            .collect::<Vec<_>>(),
        &["shovel 'spade' in vhost '/' is kept, but has no effect: there are no shovels here, so no message is moved"],
    );
}

#[test]
fn plugin_exchange_types_are_imported() {
    for kind in [
        "x-local-random",
        "x-recent-history",
        "x-jms-topic",
        "x-random",
        "x-consistent-hash",
        "x-modulus-hash",
    ] {
        let exchange =
            format!(r#"{{"exchanges": [{{"name": "elm", "vhost": "/", "type": "{kind}", "arguments": {{}}}}]}}"#);
        check(&exchange, &[&format!("exchange / elm {kind}")], &[]);
    }
}

#[test]
fn a_document_is_read_as_rabbitmq_reads_it() {
    let oak = ["queue / oak classic"];
    for text in [
        format!(r#"{{"queues": [{OAK}], "queues": []}}"#),
        format!("\u{feff}{{\"queues\": [{OAK}]}}"),
        format!(r#"{{"vhosts": ["/"], "queues": [{OAK}, 3, null]}}"#),
        r#"{"queues": [{"name": "oak", "name": "ash", "vhost": "/"}]}"#.to_owned(),
    ] {
        check(&text, &oak, &[]);
    }
    check("", &[], &[]);
}

#[test]
fn vhost_limits_do_not_restrict_their_own_import() {
    let file = |limits: &str, queues: &[&str]| {
        let queues: Vec<String> = queues
            .iter()
            .map(|name| format!(r#"{{"name": "{name}", "vhost": "m"}}"#))
            .collect();
        let text = format!(
            r#"{{"vhosts": [{{"name": "m"}}], "parameters": [{limits}], "queues": [{}]}}"#,
            queues.join(",")
        );
        document::read(&text).expect("JSON")
    };
    let limits = |max: u32| {
        format!(r#"{{"vhost": "m", "component": "vhost-limits", "name": "limits", "value": {{"max-queues": {max}}}}}"#)
    };
    let mut world = World::new();
    world.import(&file(&limits(1), &["ash", "oak"]), None);
    let there = [
        "vhost m",
        "limit m max-queues 1",
        "queue m ash classic",
        "queue m oak classic",
    ];
    assert_eq!(facts(world.catalog()), there);
    world.import(&file(&limits(1), &["ash", "oak"]), None);
    let refused = "Adding 1 queue(s) to virtual host \"m\" would exceed the limit of 1 queue(s).\n\n\
                   This virtual host currently has 2 queue(s) defined.\n\nImport aborted!";
    for limit in ["", &limits(2)] {
        assert_eq!(world.plan(&file(limit, &["elm"]), None), Err(refused.to_owned()));
    }
    world.import(&file(&limits(3), &["elm"]), None);
    assert_eq!(world.catalog().queues("m").count(), 3);
}

#[test]
fn omitted_vhost_fields_are_kept() {
    let mut world = World::new();
    let vhost = |metadata: Value| json!({"vhosts": [{"name": "m", "metadata": metadata}]});
    world.import(
        &vhost(json!({"default_queue_type": "quorum", "description": "d", "tags": ["t"]})),
        None,
    );
    world.import(
        &json!({"vhosts": [{"name": "m"}], "queues": [{"name": "oak", "vhost": "m"}]}),
        None,
    );
    assert_eq!(facts(world.catalog()), ["vhost m quorum", "queue m oak quorum"]);
    world.import(&vhost(json!({"tags": [], "default_queue_type": null})), None);
    let known = world.catalog().vhost("m").expect("imported");
    assert_eq!((known.description.as_str(), known.tags.len()), ("d", 0));
    assert_eq!(known.default_queue_type, "");
}

#[test]
fn a_new_cluster_has_the_users_of_its_definitions() {
    let first = First {
        user: "guest".to_owned(),
        password: PasswordHash::new(Algorithm::Sha256, [1; 16], b"guest"),
        vhost: "/".to_owned(),
    };
    let imported = |text: &str| {
        let mut world = World::new_with(None);
        for _ in 0..2 {
            let document = document::read(text).expect("JSON");
            let plan = world
                .whole_plan(&document, None, Some(&first))
                .expect("every entry does");
            for staged in plan.stages.into_values().flatten() {
                world.apply(&staged.change);
            }
        }
        world
    };
    let users = |world: &World| -> Vec<String> { world.catalog().users().map(|user| user.name.to_string()).collect() };
    let mole = r#""users": [{"name": "mole", "password": "mole", "tags": ["administrator"]}]"#;

    let world = imported(&format!(r#"{{{mole}, "vhosts": [{{"name": "/"}}]}}"#));
    assert_eq!(users(&world), ["mole"]);
    assert!(world.catalog().vhost("/").is_some());
    let world = imported(&format!(r#"{{{mole}, "vhosts": [{{"name": "m"}}]}}"#));
    assert!(world.catalog().vhost("/").is_none(), "nobody has asked for it");

    let guest = r#"{"users": [{"name": "guest", "password": "other", "tags": []}]}"#;
    let world = imported(guest);
    let known = world.catalog().user("guest").expect("the file names it");
    assert!(known.verify_password(b"other"));
    assert!(world.catalog().permission("guest", "/").is_none());

    let world = imported(r#"{"queues": [{"name": "oak", "vhost": "/"}]}"#);
    let known = world.catalog().user("guest").expect("nobody else could come");
    assert!(known.verify_password(b"guest") && known.has_tag("administrator"));
}
