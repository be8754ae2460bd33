//! Login, open, close, framing and sessions.

use std::time::{Duration, Instant};

use warren_tests::amqp::{PATIENCE, Socket, credentials, plain};
use warren_tests::cluster::await_some;

use super::*;
use crate::negotiation::from_elsewhere;

/// How long the socket of a refused login stays open, less the inaccuracy of timers.
const PAUSE: Duration = Duration::from_millis(2_900);

fn login(mechanism: &str, response: Vec<u8>) -> Login {
    let mechanism = mechanism.into();
    Login {
        mechanism,
        response,
        ..Login::default()
    }
}

#[track_caller]
fn logged_in(login: &Login) -> Client {
    let mut client = Client::start(Socket::dial(0));
    assert_eq!(client.log_in(login), Some(0));
    client
}

#[test]
fn every_offered_mechanism_logs_in() {
    let (user, password) = credentials();
    let table = Table::from([("LOGIN", user.as_str()), ("PASSWORD", password.as_str())]);
    for login in [
        Login::default(),
        login("AMQPLAIN", table.body()),
        login("ANONYMOUS", Vec::new()),
    ] {
        let mut client = Client::connect(&login);
        assert!(
            client
                .mechanisms
                .items()
                .contains(&symbol(&login.mechanism))
        );
        client.send(of!(close));
        client.expect(of!(close: error = Null));
    }
}

#[test]
fn open_and_begin_have_what_client_libraries_read() {
    let mut client = Client::connect_with(&Login::default(), of!(open: hostname = "example.org"));
    let open = &client.open;
    let properties = &client.open["properties"];
    open.has(
        of!(open: max_frame_size = 131_072u32, channel_max = 63u16, idle_time_out = 30_000u32,
        offered_capabilities = Array(vec![symbol("LINK_PAIR_V1_0"), symbol("ANONYMOUS-RELAY")])),
    );
    properties.has(
        map! { symbol("product") => "RabbitMQ", symbol("cluster_name") => &open["container_id"] },
    );
    assert!(properties["version"].text().starts_with("4."));
    for key in ["node", "platform", "copyright", "information"] {
        assert!(matches!(properties[key], Value::Text(_)), "{key}");
    }
    let begin = client.begin_on(63, of!(begin));
    begin.has(
        of!(begin: incoming_window = given(400), outgoing_window = u32::MAX, handle_max = 255u32),
    );
    client.begin_on(7, of!(begin: handle_max = 3u32))["handle_max"].has(3u32);
    Client::connect_with(&Login::default(), of!(open: channel_max = 2u16)).open["channel_max"]
        .has(2u16);
}

#[test]
fn a_descriptor_has_three_forms_and_a_frame_may_be_extended_and_arrive_in_pieces() {
    for descriptor in [
        0x10u64.into(),
        Raw(Value::U64(0x10).bytes()),
        symbol("amqp:open:list"),
    ] {
        let mut client = logged_in(&Login::default());
        let open = described(descriptor, Raw(b"\xc0\x04\x01\xa1\x01c".into()));
        let mut bytes = frame(0, 0, &encode(&[Raw(vec![9; 4]), open]));
        bytes[4] = 3;
        bytes.chunks(1).for_each(|byte| client.socket.send(byte));
        client.expect(of!(open));
    }
}

#[test]
fn a_client_may_send_everything_without_waiting() {
    let (mut stage, _) = begin();
    let queue = stage.queue("quorum");
    let mut socket = Socket::dial(0);
    let transfer = of!(transfer: handle = 0u32, delivery_id = 0u32, delivery_tag = binary("t"), settled = true);
    let frames = [
        of!(open: container_id = "hasty"),
        of!(begin: next_outgoing_id = 0u32, incoming_window = 1u32, outgoing_window = 1u32),
        to(&queue).with(of!(attach: name = "link", handle = 0u32)),
        Raw(encode(&[transfer, data("sent")])),
        of!(detach: handle = 0u32, closed = true),
        of!(end),
    ];
    let init = frame(
        1,
        0,
        &of!(sasl_init: mechanism = symbol("ANONYMOUS")).bytes(),
    );
    let frames = frames.map(|body| frame(0, 0, &body.bytes())).concat();
    socket.send(&[SASL_HEADER, &init, AMQP_HEADER, &frames].concat());
    assert_eq!(stage.get(&queue).text(), "sent");
}

/// The attempts run at the same time, because each takes up to three seconds.
#[test]
fn a_bad_login_or_open_is_refused() {
    let case = Case::new();
    let account = Account::new(&case);
    let user = &account.name;
    ctl(&format!(
        r#"set_vhost_limits -p {user} '{{"max-connections":0}}'"#
    ));
    let limited = format!("{user}.limited");
    ctl(&format!("add_user {limited} secret"));
    ctl(&format!("set_permissions {limited} '' '' ''"));
    ctl(&format!(
        r#"set_user_limits {limited} '{{"max-connections":0}}'"#
    ));
    let guest = &Login::default();
    let tenant = &account.login(0);
    let limited_login = &login("PLAIN", plain(&limited, "secret"));
    let opens = [
        (guest, of!(open: hostname = "vhost:missing"), "missing"),
        (guest, of!(open: max_frame_size = 511u32), "511"),
        (guest, of!(open: idle_time_out = 999u32), "999"),
        (tenant, of!(open), "refused for user"),
        (
            tenant,
            of!(open: hostname = format!("vhost:{user}")),
            "connection limit (0) is reached",
        ),
        (
            limited_login,
            of!(open),
            "user connection limit (0) is reached",
        ),
    ];
    std::thread::scope(|scope| {
        for (mechanism, code) in [("PLAIN", Some(1)), ("UNKNOWN", None)] {
            scope.spawn(move || {
                let began = Instant::now();
                let mut client = Client::start(Socket::dial(0));
                assert_eq!(client.log_in(&login(mechanism, plain(user, "wrong"))), code);
                assert!(!differs("amqp10-refused-login") || began.elapsed() >= PAUSE);
                assert_eq!(client.rest(), []);
                assert!(began.elapsed() >= PAUSE, "{mechanism}");
            });
        }
        for (login, open, text) in opens {
            scope.spawn(move || {
                let mut client = logged_in(login);
                client.send(of!(open: container_id = "refused").with(open));
                assert_eq!(client.rest(), [], "{text}");
            });
        }
        let mut client = Client::start(Socket::dial(0));
        assert_eq!(client.log_in(&login("ANONYMOUS", vec![b'x'; 8_192])), None);
    });
    ctl(&format!("delete_user {limited}"));
    remove(&account);
}

#[test]
fn guest_may_connect_only_from_loopback() {
    let mut client = Client::start(from_elsewhere(0));
    if client.log_in(&Login::default()) == Some(0) {
        client.send(of!(open: container_id = "elsewhere"));
    }
    assert_eq!(client.rest(), []);
}

#[test]
fn an_idle_client_gets_heartbeats_and_may_send_them() {
    let mut client = Client::connect_with(&Login::default(), of!(open: idle_time_out = 1_000u32));
    client.socket.send(&frame(0, 0, &[]));
    assert_eq!(client.wait(|it| *it == Null).size, 8);
    client.begin();
}

#[test]
fn a_bad_frame_closes_the_connection() {
    let begin = of!(begin: next_outgoing_id = 0u32, incoming_window = 1u32, outgoing_window = 1u32);
    let framing = "connection:framing-error";
    let decode = ours_or_stock("amqp10-bad-input", "decode-error", "internal-error");
    let with_properties = |bytes: &[u8]| {
        frame(
            0,
            0,
            &to(Null)
                .with(of!(attach: name = "", handle = 0u32, properties = Raw(bytes.into())))
                .bytes(),
        )
    };
    for (bytes, condition, text) in [
        (
            vec![0, 3, 0, 0, 2, 0, 0, 0],
            framing,
            "> maximum frame size (131072 bytes)",
        ),
        (vec![0, 0, 0, 12, 1, 0, 0, 0, 0, 0, 0, 0], framing, ""),
        (frame(7, 1, &begin.bytes()), framing, ""),
        (
            frame(0, 64, &begin.bytes()),
            framing,
            "channel number (64) exceeds maximum channel number (63)",
        ),
        (frame(0, 0, b"\x00\x53\x11\xff"), decode, ""),
        (
            frame(0, 1, b"\x00\x53\x11\xd0\xff\xff\xff\xff\xff\xff\xff\xff"),
            decode,
            "",
        ),
        (frame(0, 0, &[0; 100_000]), decode, ""),
        (with_properties(b"\xc1\x02\x01\x40"), decode, ""),
    ] {
        let mut client = connect(0);
        client.socket.send(&bytes);
        client.expect(of!(close)).has_error(condition, text);
    }
}

#[test]
fn operators_see_and_close_a_connection() {
    let case = Case::new();
    let id = case.prefix();
    let open =
        of!(open: container_id = id, properties = map! { symbol("connection_name") => "billing" });
    let mut client = Client::connect_with(&Login::default(), open);
    let row = await_some("the connection is listed", PATIENCE, || {
        let rows =
            ctl("-q list_connections pid container_id protocol auth_mechanism client_properties");
        let row = rows.lines().find(|row| row.contains(&format!("\t{id}\t")));
        row.map(str::to_owned).ok_or(rows)
    });
    let row: Vec<&str> = row.split('\t').collect();
    assert_eq!(row[2..4], ["{1, 0}", "PLAIN"]);
    assert!(row[4].contains("billing"), "{row:?}");
    std::thread::scope(|scope| {
        scope.spawn(|| ctl(&format!("close_connection '{}' bye", row[0])));
        let close = client.rest().remove(0);
        for text in ["Connection forced: ", "\"bye\""] {
            close.has_error("internal-error", text);
        }
    });
}

#[test]
fn a_wrong_handle_ends_only_its_session() {
    let mut client = connect(0);
    let bystander = client.sender("/exchanges/amq.direct");
    client.begin();
    // Only a detach may name a link that does not exist.
    client.send(of!(detach: handle = 9u32, closed = true));
    let link = client.sender(Null);
    client.send_attach(to(Null).with(of!(attach: handle = link)));
    client.ended().has_error("session:handle-in-use", "");
    client.send_attach(to(Null).with(of!(attach: handle = 256u32)));
    client.ended().has_error("connection:framing-error", "");
    client.flow(of!(flow: handle = 9u32, link_credit = 1u32));
    client.ended().has_error("session:unattached-handle", "");
    client.post(9, &[data("")]);
    client
        .expect(of!(end))
        .has_error("session:unattached-handle", "");
    // The broker ignores what was on its way, and the channel can be used again.
    client.send_attach(to(Null));
    client.send(of!(end));
    client.begin_on(client.channel, of!(begin));
    assert_eq!(client.buffered("attach"), 0);
    client.send(of!(end));
    client.expect(of!(end: error = Null));
    client.channel = 0;
    client
        .try_publish(bystander, &[data("")])
        .has(of!(released));
}

#[test]
fn the_brokers_window_counts_frames_and_opens_again_at_half() {
    let mut client = connect(0);
    let link = client.sender("/exchanges/amq.direct");
    client.deliver(
        of!(transfer: handle = link, more = true),
        &data([0; 9_999]).bytes()[..8],
    );
    if !differs("amqp10-session-echo") {
        client.flow(of!(flow: echo = true));
        client.expect(of!(flow: next_incoming_id = FIRST + 1));
    }
    let half = given(400) / 2;
    for _ in 0..half + 1 {
        client.transfer(of!(transfer: handle = link, more = true), &[0]);
    }
    let flow = client.expect(of!(flow: incoming_window = given(400)));
    let counted = flow["next_incoming_id"]
        .uint()
        .map(|id| id.wrapping_sub(FIRST));
    assert!(counted >= Some(half), "{flow:?}");
}

#[test]
fn transfers_wait_for_the_clients_window_and_no_flow_of_their_link_overtakes_them() {
    let (mut stage, mut publisher) = begin();
    let queue = stage.queue("quorum");
    let long = "x".repeat(3_000);
    publisher.fill(&queue, &["short", &long, "last"]);
    let mut client = Client::connect_with(&Login::default(), of!(open: max_frame_size = 512u32));
    client.window = 3;
    client.begin();
    let link = client.receiver(&queue);
    client
        .flow(of!(flow: next_incoming_id = Null, handle = link, link_credit = 5u32, drain = true));
    client.receive(link).body.has(binary("short"));
    await_some("the window is used up", PATIENCE, || {
        client.sender(Null);
        (client.buffered("transfer") >= 2)
            .then_some(())
            .ok_or_else(String::new)
    });
    assert_eq!(
        (client.buffered("transfer"), client.buffered("flow")),
        (2, 0)
    );
    client.window = 100;
    client.flow(of!(flow));
    let (rest, flow) = client.until_flow(link);
    assert_eq!(texts(&rest), [&long, "last"]);
    assert!(rest[0].frame_sizes.iter().all(|size| *size <= 512));
    flow.has(of!(flow: link_credit = 0u32, drain = true));
}

#[test]
fn list_amqp10_connections_leaves_out_other_protocols() {
    let _clients = (
        Client::connect(&Login::default()),
        Login::default().connect(),
    );
    let listed = ctl("-s list_amqp10_connections protocol");
    assert!(
        !listed.is_empty() && listed.lines().all(|protocol| protocol.starts_with("{1,")),
        "{listed}"
    );
}
