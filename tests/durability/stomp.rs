//! STOMP: the dialogues of `stomp/dialogues.txt`, its options, and receipts while nodes fail.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::Shutdown;

use warren_tests::amqp::{PATIENCE, Socket};
use warren_tests::certificates::configure_certificate_logins;
use warren_tests::cluster::{Cluster, await_some};
use warren_tests::stomp::{Client, Frame, encode};

/// Three nodes with STOMP, and with these keys in its section.
fn start(keys: &str) -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    (0..3).for_each(|node| cluster.listen_for_stomp(node, keys));
    cluster.start_all();
    cluster
}

pub(crate) fn ctl(cluster: &Cluster, command: &str) -> String {
    let arguments = Vec::from_iter(["-s"].into_iter().chain(command.split(' ')));
    cluster
        .ctl(0, &arguments)
        .unwrap_or_else(|error| panic!("{command}: {error}"))
}

#[track_caller]
pub(crate) fn await_rows(cluster: &Cluster, command: &str, expected: &str) {
    await_some(&format!("{command} prints {expected:?}"), PATIENCE, || {
        let printed = ctl(cluster, command).replace('\t', " ");
        let mut rows = Vec::from_iter(printed.lines());
        rows.sort_unstable();
        if rows.join(",") == expected {
            Ok(())
        } else {
            Err(printed)
        }
    });
}

/// Fails unless a frame has what `line` says. Remembers the values of its unknown variables.
fn check(frame: &Frame, line: &str, variables: &mut BTreeMap<String, String>) {
    let (head, body) = line
        .split_once(" | ")
        .map_or((line, None), |(head, body)| (head, Some(body)));
    assert!(body.is_none_or(|body| frame.body == body), "{frame:?}");
    for header in head.split("  ").skip(1) {
        let unescaped = |text: &str| {
            text.replace("\\c", ":")
                .replace("\\n", "\n")
                .replace("\\\\", "\\")
        };
        let (name, value) = header.split_once(':').unwrap_or((header, ""));
        let given = frame.header(&unescaped(name.trim_start_matches('!')));
        let expected = if value.starts_with('$') {
            variables
                .entry(value.to_owned())
                .or_insert_with(|| given.unwrap_or_default().to_owned())
                .clone()
        } else {
            unescaped(value)
        };
        assert_eq!(
            given,
            (!name.starts_with('!')).then_some(&*expected),
            "{name} of {frame:?}"
        );
    }
}

fn play(cluster: &Cluster, vhost: &str, dialogue: &str) {
    ctl(cluster, &format!("add_vhost {vhost}"));
    ctl(
        cluster,
        &format!("set_permissions -p {vhost} guest .* .* .*"),
    );
    let mut clients = BTreeMap::new();
    let mut variables = BTreeMap::from([("$V".to_owned(), vhost.to_owned())]);
    for line in dialogue.lines() {
        println!("{line}");
        let line = variables
            .iter()
            .fold(line.to_owned(), |line, (name, value)| {
                line.replace(name, value)
            });
        let (node, verb) = match *line.as_bytes() {
            [b'$', b' ', ..] => {
                match line[2..].split_once(" =>") {
                    Some((command, rows)) => await_rows(cluster, command, rows.trim()),
                    None => drop(ctl(cluster, &line[2..])),
                }
                continue;
            }
            [
                name @ b'a'..=b'c',
                verb @ (b'>' | b'=' | b'<' | b'.' | b'!'),
                ..,
            ] => (usize::from(name - b'a'), verb),
            _ => continue,
        };
        let address = cluster.stomp_address(node);
        let frame = line[2..].trim_start();
        let command = frame.split(' ').next().unwrap_or_default();
        let client = clients.entry(node).or_insert_with(|| match command {
            "CONNECT" | "STOMP" => Client::dial(&address),
            _ => Client::connect(&address, vhost),
        });
        match verb {
            b'>' => client.send(frame),
            b'=' => client.call(frame),
            b'<' => check(&client.expect(command), frame, &mut variables),
            _ => {
                assert!(
                    (verb == b'.' || client.receive().is_none()) && client.early.is_empty(),
                    "{:?}",
                    client.early
                );
                clients.remove(&node);
            }
        }
    }
    for mut client in clients.into_values() {
        client.call("DISCONNECT");
        assert!(
            client.receive().is_none() && client.early.is_empty(),
            "{:?}",
            client.early
        );
    }
}

#[test]
fn clients_get_what_the_dialogues_say() {
    let cluster = start("");
    for (number, dialogue) in include_str!("stomp/dialogues.txt")
        .split("\n## ")
        .enumerate()
        .skip(1)
    {
        play(&cluster, &format!("case{number}"), dialogue);
    }
    cluster.finish();
}

#[test]
fn the_options_are_obeyed() {
    let cluster = start(
        "login_timeout_ms = 3000\n\
         implicit_connect = true\n\
         hide_server_info = true\n\
         keep_slashes = true\n\
         nack_requeue = false\n\
         topic_exchange = \"amq.direct\"\n\
         vhost = \"own\"\n\
         default_user = \"visitor\"\n\
         default_pass = \"secret\"",
    );
    let dialogue = "$ add_user visitor secret\n$ set_permissions -p own visitor .* .* .*\n\
        a> CONNECT  accept-version:1.2\na< CONNECTED  !server\n\
        a= SUBSCRIBE  destination:/topic/a/b  id:1  ack:client\n$ list_connections user vhost => visitor own\n\
        b> SEND  destination:/exchange/amq.direct/a/b\na< MESSAGE  destination:/topic/a/b  ack:$m\n\
        a= NACK  id:$m\n$ list_queues -p own messages => 0";
    play(&cluster, "own", dialogue);
    let mut client = Client::dial(&cluster.stomp_address(2));
    client.call("SEND  destination:/queue/a/b");
    await_rows(&cluster, "list_queues -p own name messages", "a/b 1");

    client.send("SEND  destination:/queue/a/b  receipt:1");
    client
        .stream
        .shutdown(Shutdown::Write)
        .expect("the connection is open");
    client.expect("RECEIPT");
    for first in [
        "POST / HTTP/1.1\r\nHost: a\r\n\r\n\0SEND\ndestination:q\n\n\0",
        "CONNECT\n",
    ] {
        let mut client = Client::dial(&cluster.stomp_address(0));
        client
            .stream
            .write_all(first.as_bytes())
            .expect("the connection is open");
        client.expect("ERROR");
        assert!(client.receive().is_none());
    }
    await_rows(&cluster, "list_queues -p own name messages", "a/b 2");
    cluster.finish();
}

#[test]
fn a_certificate_logs_in_only_the_user_that_it_names() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    let authority = configure_certificate_logins(&cluster, "stomp", "ann");
    cluster.start_node(0);
    ctl(&cluster, "add_user ann secret");
    ctl(&cluster, "set_permissions ann .* .* .*");

    let connect = |label, headers: &str, expected: &str| {
        let mut socket = Socket::dial_to(&cluster.tls_address(0)).with_tls(authority.client(label));
        socket.send(&encode(&format!("CONNECT  accept-version:1.2{headers}")));
        assert_eq!(
            socket.exactly(expected.len(), PATIENCE),
            Some(expected.into()),
            "{label:?}{headers}"
        );
        socket
    };
    let _known = connect(Some("known"), "", "CONNECTED\n");
    await_rows(&cluster, "list_connections user ssl", "ann true");
    // Refusals are answered late, so these wait together.
    std::thread::scope(|scope| {
        for (label, headers) in [
            (Some("unknown"), ""),
            (None, ""),
            (Some("known"), "  login:guest"),
        ] {
            scope.spawn(move || drop(connect(label, headers, "ERROR\n")));
        }
    });
    cluster.finish();
}

#[test]
fn an_alarm_blocks_a_sender_and_no_subscriber() {
    let cluster = start("");
    let [mut sender, mut subscriber] =
        [1, 2].map(|node| Client::connect(&cluster.stomp_address(node), "/"));
    ctl(&cluster, "set_disk_free_limit 1000000GB");
    let mut sent = 0;
    await_some("the sender is blocked", PATIENCE, || {
        sender.send("SEND  destination:q  receipt:1");
        sent += 1;
        Some(ctl(&cluster, "list_connections state"))
            .filter(|states| states.contains("blocked"))
            .ok_or_else(String::new)
    });
    subscriber.call("SUBSCRIBE  destination:q  id:1");
    ctl(&cluster, "set_disk_free_limit 1MB");
    for _ in 0..sent {
        sender.expect("RECEIPT");
        subscriber.expect("MESSAGE");
    }
    cluster.finish();
}

#[test]
fn a_receipt_needs_a_majority_and_its_message_survives_the_end_of_all_nodes() {
    const COUNT: usize = 2_000;
    let mut cluster = Cluster::prepare(&[("WARREN_AMQP_PUBLISH_TIMEOUT_MS", "3000")]);
    (0..3).for_each(|node| cluster.listen_for_stomp(node, ""));
    cluster.start_all();
    let mut sender = Client::connect(&cluster.stomp_address(0), "/");
    let frames = (0..COUNT)
        .flat_map(|number| encode(&format!("SEND  destination:q  receipt:{number} | {number}")));
    sender
        .stream
        .write_all(&Vec::from_iter(frames))
        .expect("the connection is open");
    (0..COUNT).for_each(|number| {
        assert_eq!(
            sender.expect("RECEIPT").header("receipt-id"),
            Some(&*number.to_string())
        )
    });

    cluster.kill_all(&[1, 2]);
    sender.send("SEND  destination:q  receipt:alone");
    assert_eq!(sender.receive().as_ref().map(Frame::command), Some("ERROR"));
    cluster.kill(0);
    cluster.start_all();
    let mut subscriber = Client::connect(&cluster.stomp_address(1), "/");
    subscriber.send("SUBSCRIBE  destination:q  id:1");
    (0..COUNT).for_each(|number| assert_eq!(subscriber.expect("MESSAGE").body, number.to_string()));
    cluster.finish();
}

/// A client that waits for the receipt may drop the frames that come before it.
#[test]
fn the_receipt_for_a_subscribe_comes_before_the_messages_that_wait() {
    let cluster = start("");
    let connect = |node| Client::connect(&cluster.stomp_address(node), "/");
    let mut sender = connect(0);
    for node in 0..3 {
        for destination in [format!("/topic/news{node}"), format!("/queue/jobs{node}")] {
            let subscribe = format!(
                "SUBSCRIBE  destination:{destination}  id:1  durable:true  auto-delete:false"
            );
            let mut before = connect(node);
            before.call(&subscribe);
            before.call("UNSUBSCRIBE  id:1");
            sender.call(&format!("SEND  destination:{destination}"));

            let mut after = connect(node);
            after.call(&subscribe);
            assert!(after.early.is_empty(), "{destination}: {:?}", after.early);
            after.expect("MESSAGE");
        }
    }
    cluster.finish();
}
