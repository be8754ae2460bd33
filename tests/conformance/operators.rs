//! Commands that operators' scripts use, whose output must match that of RabbitMQ's tool.

use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::amqp::{Client, Delivery};

use crate::case::{
    Account, Case, ack, attempt_ctl, bind, consume, ctl, ctl_refused, durable, exclusive, prefetch,
    quorum,
};

/// One row of `list_queues`, by column.
#[track_caller]
fn queue_row(vhost: &str, queue: &str, columns: &[&str]) -> Vec<(String, String)> {
    let text = ctl(&format!(
        "-q list_queues -p {vhost} name {}",
        columns.join(" ")
    ));
    let row = text
        .lines()
        .find(|line| line.split('\t').next() == Some(queue));
    let row = row.unwrap_or_else(|| panic!("{queue} is not listed: {text}"));
    let fields = row.split('\t').skip(1).map(str::to_owned);
    columns
        .iter()
        .map(|name| (*name).to_owned())
        .zip(fields)
        .collect()
}

#[test]
fn list_queues_has_all_columns() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);
    client.call(channel, &durable("waits"));
    client.call(channel, &durable("is empty"));
    client.call(channel, &exclusive("is transient"));
    for (queue, seconds) in [
        ("waits", 1_700_000_000),
        ("waits", 1_700_000_001),
        ("is transient", 7),
    ] {
        let properties = Properties {
            delivery_mode: Some(2),
            timestamp: Some(seconds),
            ..Properties::default()
        };
        client.publish(channel, "", queue, &properties, b"body");
    }
    client.confirmed(channel);
    client.call(channel, &prefetch(1));
    let alone = BasicConsume {
        exclusive: true,
        ..consume("waits", "alone")
    };
    client.call(channel, &alone);
    client.delivery(channel);
    let expected = [
        ("messages", "2"),
        ("messages_ready", "1"),
        ("messages_unacknowledged", "1"),
        ("messages_persistent", "2"),
        ("head_message_timestamp", "1700000000"),
        ("consumers", "1"),
        ("exclusive", "false"),
        ("exclusive_consumer_tag", "alone"),
        ("state", "running"),
        ("type", "classic"),
    ];
    let columns: Vec<&str> = expected.iter().map(|(name, _)| *name).collect();
    // RabbitMQ updates its queue statistics only periodically.
    client.until("the queue's metrics are known", |_| {
        let found = queue_row(vhost, "waits", &columns);
        found
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .eq(expected)
            .then_some(())
    });
    let number = |queue: &str, column: &str| {
        let row = queue_row(vhost, queue, &[column]);
        row[0]
            .1
            .parse::<f64>()
            .unwrap_or_else(|_| panic!("{queue}: {row:?}"))
    };
    for (column, least) in [
        ("message_bytes", 8.0),
        ("message_bytes_ready", 4.0),
        ("message_bytes_unacknowledged", 4.0),
        ("message_bytes_persistent", 8.0),
        ("memory", 1_000.0),
        // An idle queue may hold no messages in memory.
        ("messages_ram", 0.0),
        ("messages_ready_ram", 0.0),
        ("messages_unacknowledged_ram", 0.0),
        ("message_bytes_ram", 0.0),
        ("disk_reads", 0.0),
        ("disk_writes", 0.0),
    ] {
        assert!(number("waits", column) >= least, "{column}");
    }
    // A message is ready, but no consumer has capacity for it.
    client.until("the consumer counts as busy", |_| {
        (number("waits", "consumer_utilisation") < 0.9
            && number("waits", "consumer_capacity") < 0.9)
            .then_some(())
    });
    let pid = queue_row(vhost, "waits", &["exclusive_consumer_pid"]);
    assert!(pid[0].1.starts_with('<'), "{pid:?}");
    let nothing = [
        "head_message_timestamp",
        "exclusive_consumer_tag",
        "exclusive_consumer_pid",
    ];
    assert!(
        queue_row(vhost, "is empty", &nothing)
            .iter()
            .all(|(_, value)| value.is_empty())
    );
    let transient = queue_row(
        vhost,
        "is transient",
        &["messages", "messages_persistent", "exclusive"],
    );
    let values: Vec<&str> = transient.iter().map(|(_, value)| value.as_str()).collect();
    assert_eq!(values, ["1", "0", "true"]);
    client.close();
    ctl(&format!("delete_vhost {vhost}"));
    ctl(&format!("delete_user {vhost}"));
}

#[test]
fn list_queues_filters_by_online_offline_and_local() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.call(channel, &durable("classic"));
    client.call(channel, &quorum("quorum"));
    client.close();
    let listed = |options: &str| {
        let text = ctl(&format!("-s list_queues -p {vhost} {options} name"));
        let mut names: Vec<String> = text.lines().map(str::to_owned).collect();
        names.sort();
        names
    };
    let all = ["classic", "quorum"];
    assert_eq!(listed("--online"), all);
    assert_eq!(listed("--offline"), [""; 0]);
    assert!(
        listed("--local")
            .iter()
            .all(|name| all.contains(&name.as_str()))
    );
    assert_eq!(ctl(&format!("-s list_unresponsive_queues -p {vhost}")), "");
    assert!(ctl_refused("list_queues name bogus").contains("Info key(s) bogus are not supported"));
    ctl(&format!("delete_vhost {vhost}"));
    ctl(&format!("delete_user {vhost}"));
}

/// The routing key, body and headers of the next trace message.
#[track_caller]
fn copy(client: &mut Client, channel: u16) -> (String, Vec<u8>, Table) {
    let Delivery {
        routing_key,
        content,
        exchange,
        ..
    } = client.delivery(channel);
    assert_eq!(exchange, "amq.rabbitmq.trace");
    let headers = content
        .properties()
        .headers
        .expect("a copy says what it is of");
    (routing_key, content.body, headers)
}

#[test]
fn the_firehose_copies_what_is_published_and_delivered() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut watcher = account.login(0).connect();
    let watching = watcher.channel();
    watcher.call(watching, &exclusive("copies"));
    watcher.call(watching, &bind("copies", "amq.rabbitmq.trace", "#"));
    let free = BasicConsume {
        no_ack: true,
        ..consume("copies", "")
    };
    watcher.call(watching, &free);

    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);
    client.call(channel, &durable("q"));
    client.publish(channel, "", "q", &Properties::default(), b"before");
    client.confirmed(channel);
    ctl(&format!("trace_on -p {vhost}"));
    let properties = Properties {
        content_type: Some("text/plain".into()),
        delivery_mode: Some(2),
        headers: Some(Table::from([("k", "v")])),
        ..Properties::default()
    };
    client.publish(
        channel,
        "amq.fanout",
        "nowhere",
        &Properties::default(),
        b"lost",
    );
    client.publish(channel, "", "q", &properties, b"kept");
    client.confirmed(channel);
    let (first, _) = client.get(channel, "q", false).expect("it was published");
    client.send(channel, &ack(first.tag));
    client.call(channel, &consume("q", "c"));
    client.delivery(channel);

    let text = |table: &Table, name: &str| match table.get(name) {
        Some(Value::Text(text)) => String::from_utf8_lossy(text).into_owned(),
        other => panic!("{name}: {other:?}"),
    };
    let (key, body, headers) = copy(&mut watcher, watching);
    assert_eq!(
        (key.as_str(), body.as_slice()),
        ("publish.amq.fanout", &b"lost"[..])
    );
    assert_eq!(
        headers.get("routed_queues"),
        Some(&Value::Array(Vec::new()))
    );
    assert_eq!(text(&headers, "exchange_name"), "amq.fanout");
    let (key, body, headers) = copy(&mut watcher, watching);
    assert_eq!((key.as_str(), body.as_slice()), ("publish.", &b"kept"[..]));
    let list = |word: &str| Some(Value::Array(vec![Value::Text(word.into())]));
    assert_eq!(headers.get("routed_queues").cloned(), list("q"));
    assert_eq!(headers.get("routing_keys").cloned(), list("q"));
    assert_eq!(
        (text(&headers, "vhost"), text(&headers, "user")),
        (vhost.clone(), vhost.clone())
    );
    assert_eq!(
        headers.get("channel"),
        Some(&Value::I32(i32::from(channel)))
    );
    assert!(text(&headers, "connection").contains(" -> ") && !text(&headers, "node").is_empty());
    let Some(Value::Table(copied)) = headers.get("properties") else {
        panic!("{headers:?}")
    };
    assert_eq!(text(copied, "content_type"), "text/plain");
    assert_eq!(copied.get("delivery_mode"), Some(&Value::I32(2)));
    assert_eq!(
        copied.get("headers"),
        Some(&Value::Table(Table::from([("k", "v")])))
    );
    for expected in ["before", "kept"] {
        let (key, body, headers) = copy(&mut watcher, watching);
        assert_eq!(
            (key.as_str(), body.as_slice()),
            ("deliver.q", expected.as_bytes())
        );
        assert_eq!(headers.get("redelivered"), Some(&Value::I32(0)));
    }

    // The client answers its own request with a direct reply.
    let replies = BasicConsume {
        no_ack: true,
        ..consume("amq.rabbitmq.reply-to", "replies")
    };
    let asking = client.channel();
    client.call(asking, &replies);
    let request = Properties {
        reply_to: Some("amq.rabbitmq.reply-to".into()),
        ..Properties::default()
    };
    client.publish(asking, "", "q", &request, b"request");
    let reply_to = client.delivery(channel).content.properties().reply_to;
    let reply_to = reply_to.expect("the request asks for a reply");
    client.publish(asking, "", &reply_to, &Properties::default(), b"reply");
    client.delivery(asking);
    let reply_key = format!("deliver.{reply_to}");
    for expected in ["publish.", "deliver.q", "publish.", &reply_key] {
        assert_eq!(copy(&mut watcher, watching).0, expected);
    }

    ctl(&format!("trace_off -p {vhost}"));
    client.publish(channel, "", "q", &Properties::default(), b"after");
    client.confirmed(channel);
    client.delivery(channel);
    watcher.call(watching, &durable("q"));
    assert!(
        watcher.pending(watching).is_empty(),
        "something was copied that should not be"
    );
    client.close();
    watcher.close();
    ctl(&format!("delete_vhost {vhost}"));
    ctl(&format!("delete_user {vhost}"));
}

#[test]
fn nobody_logs_in_with_a_password_that_was_cleared() {
    let case = Case::new();
    let account = Account::new(&case);
    let name = &account.name;
    ctl(&format!("authenticate_user {name} secret"));
    ctl(&format!("clear_password {name}"));
    ctl_refused(&format!("authenticate_user {name} secret"));
    assert!(account.login(0).attempt().is_err());
    ctl_refused(&format!("clear_password {name}.other"));
    ctl(&format!("delete_vhost {name}"));
    ctl(&format!("delete_user {name}"));
}

#[test]
fn scripts_find_settings_flags_and_reports() {
    let environment = ctl("environment");
    for line in [
        "{rabbit,",
        "{consumer_timeout,1800000}",
        "{channel_max,2047}",
        "{heartbeat,60}",
    ] {
        assert!(environment.contains(line), "{line}: {environment}");
    }
    let flags = ctl("-q list_feature_flags name state stability provided_by desc doc_url");
    assert!(
        flags.starts_with("name\tstate\tstability\tprovided_by\tdesc\tdoc_url\n"),
        "{flags}"
    );
    assert!(
        flags.contains("\nmaintenance_mode_status\tenabled\trequired\trabbit\t"),
        "{flags}"
    );
    assert!(!flags.contains("\tdisabled\tstable\t"), "{flags}");
    // Retry, because RabbitMQ's report fails if another case deletes its virtual host meanwhile.
    let mut reports = std::iter::repeat_with(|| attempt_ctl("report")).take(10);
    let (_, report) = reports
        .find(|(status, _)| *status == 0)
        .expect("it can be made");
    for heading in [
        "Reporting server status of node ",
        "\nStatus of node ",
        "\nCluster status of node ",
        "\nListing connections ...",
        "\nListing queues for vhost / ...",
        "\nListing exchanges for vhost / ...",
        "\namq.topic\ttopic\ttrue\tfalse\tfalse\t[]\t",
    ] {
        assert!(report.contains(heading), "{heading}: {report}");
    }
    assert!(
        ctl_refused("set_log_level loud")
            .contains("level loud is not supported. Try one of debug, info,")
    );
    let refused = ctl_refused("reset");
    let stopped = "requires the 'rabbit' app to be stopped on the target node. Stop it with 'rabbitmqctl stop_app'";
    assert!(refused.contains(stopped), "{refused}");
}
