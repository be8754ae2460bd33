use std::fs;

use super::*;
use crate::rabbitmq::tests::Machine;

/// The keys of RabbitMQ's schemas, each with a value.
fn schema_keys() -> impl Iterator<Item = (String, &'static str)> {
    let lines = include_str!("schema-keys.txt")
        .lines()
        .filter(|line| !line.starts_with('#'));
    lines
        .map(|line| line.split_once(" = ").unwrap_or((line, "1")))
        .map(|(key, value)| (key.replace('*', "1"), value))
}

#[test]
fn every_key_of_the_schemas_has_a_class() {
    let unknown: Vec<_> = schema_keys()
        .filter(|(key, value)| row_of(key, value).is_none())
        .collect();
    assert_eq!(unknown, []);
    assert!(schema_keys().count() > 1_000);
}

#[test]
fn a_key_is_translated_if_and_only_if_the_table_says_so() {
    let conf: Vec<_> = schema_keys()
        .map(|(key, value)| format!("{key} = {value}"))
        .collect();
    let printed = Machine::with(&[
        ("rabbitmq.conf", &conf.join("\n")),
        ("WARREN_AUTH_BACKENDS", "oauth2,http,ldap"),
        ("WARREN_MQTT_LISTEN", "[::]:1883"),
        ("WARREN_STOMP_LISTEN", "[::]:61613"),
        ("WARREN_STREAM_LISTEN", "[::]:5552"),
    ])
    .printed("--print-config");
    assert!(printed.contains("\n[amqp]\n"), "{printed}");
    let is_wrong = |(key, value): &(String, &str)| {
        let said = [" has no effect", " is not supported"]
            .map(|text| printed.contains(&format!(": {key}{text}")));
        said != match row_of(key, value).map(|row| row.class) {
            Some(Class::Obeyed | Class::Always) => [false, false],
            Some(Class::Refused) => [false, true],
            _ => [true, false],
        }
    };
    // Each of these is the alternative to another key, which wins in a file that has all keys.
    let overruled = [
        "credential_validator.regexp",
        "management.listener.ssl_opts.versions.1",
    ];
    assert_eq!(
        schema_keys()
            .filter(is_wrong)
            .map(|(key, _)| key)
            .collect::<Vec<_>>(),
        overruled
    );
}

#[test]
fn the_guide_has_the_table() {
    let mut table = String::new();
    for (classes, title) in [
        (&[Class::Obeyed, Class::Always][..], "Obeyed"),
        (&[Class::Meaningless], "Without meaning here: logged"),
        (&[Class::Refused], "Not supported: the node does not start"),
        (&[Class::Absent, Class::Skipped], "Not supported: logged"),
    ] {
        table += &format!("\n## {title}\n\n| | keys |\n|---|---|\n");
        for row in ROWS.iter().filter(|row| classes.contains(&row.class)) {
            table += &format!(
                "| {} | `{}` |\n",
                row.text,
                row.patterns
                    .join("`, `")
                    .replace(',', ", ")
                    .replace("  ", " ")
            );
        }
    }
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/guide/rabbitmq-keys.md"
    );
    let page = fs::read_to_string(path).expect("the guide has this page");
    let expected = page.split("\n## ").next().unwrap_or_default().to_owned() + &table;
    match std::env::var_os("UPDATE_EXPECT") {
        Some(_) => fs::write(path, expected).expect("the guide can be written"),
        None => assert!(page == expected, "rewrite {path} with UPDATE_EXPECT=1"),
    }
}
