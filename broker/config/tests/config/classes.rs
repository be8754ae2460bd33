//! Every key of RabbitMQ's schemas is obeyed, noted or refused, as its class says.

use warren_config::rabbitmq::{Class, class_of};

use crate::rabbitmq::Machine;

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
        .filter(|(key, value)| class_of(key, value).is_none())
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
        said != match class_of(key, value) {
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
