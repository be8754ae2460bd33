//! Tests imports of definitions files like those that users migrate from RabbitMQ.

use super::*;
use crate::definitions::document::confine_to_vhost;

/// The test cases. `tests/compatibility/run.py` imports the same files into a live Warren or
/// RabbitMQ and checks their `facts`.
const TABLE: &str = include_str!("../../../../../../tests/compatibility/definitions.toml");

#[test]
fn files_are_refused_or_imported_with_the_expected_notes() {
    let table: Value = toml::from_str(TABLE).expect("TOML");
    let read = |text: &str| document::read(text).expect("JSON");
    for row in table["row"].as_array().expect("the table has rows") {
        let mut world = World::new();
        world.import(&json!({"vhosts": [{"name": "$V"}]}), None);
        world.import(&read(row["before"].as_str().unwrap_or_default()), None);
        let (name, vhost) = (&row["name"], row["into"].as_str());
        let file = row["file"].as_str().expect("each row has a file");
        let file = if vhost.is_some() {
            read(&confine_to_vhost(file))
        } else {
            read(file)
        };
        let notes = world
            .whole_plan(&file, vhost, None)
            .map(|plan| json!(plan.notes));
        if row["refused"].as_bool().unwrap_or(false) {
            assert!(notes.is_err(), "{name}");
        } else {
            let expected = row["notes"].as_array().cloned().unwrap_or_default();
            assert_eq!(notes, Ok(Value::Array(expected)), "{name}");
        }
    }
}

#[test]
fn an_exceeded_queue_limit_is_reported_in_rabbitmqs_words() {
    let mut world = World::new();
    world.import(
        &json!({"vhosts": [{"name": "m", "limits": {"max-queues": 1}}]}),
        None,
    );
    let file = json!({"queues": [{"name": "ash"}, {"name": "oak"}]});
    let refused = "Adding 2 queue(s) to virtual host \"m\" would exceed the limit of 1 queue(s).\n\n\
                   This virtual host currently has 0 queue(s) defined.\n\nImport aborted!";
    assert_eq!(world.plan(&file, Some("m")), Err(refused.to_owned()));
}

#[test]
fn a_new_cluster_has_the_users_of_its_definitions() {
    let first = DefaultAccount {
        user: "guest".to_owned(),
        vhost: "/".to_owned(),
    };
    let imported = |text: &str| {
        let mut world = World::new_with(None);
        for _ in 0..2 {
            let document = document::read(text).expect("JSON");
            let plan = world
                .whole_plan(&document, None, Some(&first))
                .expect("every entry does");
            for planned in plan.phases.into_values().flatten() {
                world.apply(&planned.change);
            }
        }
        world
    };
    let users = |world: &World| -> Vec<String> {
        world
            .catalog()
            .users()
            .map(|user| user.name.to_string())
            .collect()
    };
    let mole = r#""users": [{"name": "mole", "password": "mole", "tags": ["administrator"]}]"#;

    let world = imported(&format!(r#"{{{mole}, "vhosts": [{{"name": "/"}}]}}"#));
    assert_eq!(users(&world), ["mole"]);
    assert!(world.catalog().vhost("/").is_some());
    let world = imported(&format!(r#"{{{mole}, "vhosts": [{{"name": "m"}}]}}"#));
    assert!(
        world.catalog().vhost("/").is_none(),
        "nobody has asked for it"
    );

    let guest = r#"{"users": [{"name": "guest", "password": "other", "tags": []}]}"#;
    let world = imported(guest);
    let known = world.catalog().user("guest").expect("the file names it");
    assert!(known.verify_password(b"other"));
    assert!(world.catalog().permission("guest", "/").is_none());

    let world = imported(r#"{"queues": [{"name": "oak", "vhost": "/"}]}"#);
    assert!(users(&world).is_empty());
    assert!(world.catalog().queue("/", "oak").is_some());

    // The default user and its permissions are updated in place here: deleting them could fail
    // another node's import.
    let file = json!({
        "users": [{"name": "guest", "password": "other", "tags": []}],
        "permissions": [{"user": "guest", "vhost": "/", "configure": "", "write": "", "read": ".*"}],
    });
    let plan = World::new_with(None).whole_plan(&file, None, Some(&first));
    assert!(
        plan.expect("the file is valid")
            .phases
            .get(&Phase::DefaultAccount)
            .is_none_or(Vec::is_empty)
    );
}
