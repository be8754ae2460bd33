//! MQTT's commands for the scripts of the machines' `table.rs`, and random scripts for a store.
//!
//! ```text
//! connect CLIENT [clean] [forced] [expiry=S] [found=GROUP] [user=N] [LIMIT=N]... [will=DELAY_S [MESSAGE]]
//! disconnect [keep-will] [expiry=S] · hold GROUP [queue=N] [share=FILTER] · let-go GROUP
//! forward PACKET_ID [MESSAGE] · pubrel PACKET_ID · retain MESSAGE · send MESSAGE · lookup BINDING_KEYS [before=N]
//! subscribe BINDING_KEYS [options=BYTE] · unsubscribe BINDING_KEYS · routed NUMBER · reroute NUMBER
//! settle CREDIT [done=RANGES] [rejected=RANGES] [pubrec=RANGES] [missing=AFTER] [unsent=AFTER]
//! end-session CLIENT · delete-retained KEY · deleted GROUP · announce NAME · checked GROUPS
//! MESSAGE = [retained=KEY | key=KEY] [qos=N] [body=BYTES] [ttl=MS]
//! LIMIT = bytes, memory, user-memory, user-bytes or absent
//! ```
//!
//! The store has room for three sessions, three retained messages and 1,000 bytes. A delivery is
//! shown with the three numbers that `wire.rs` gives it: for a backlog its own, the previous one
//! and its flags.

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use warren_machines::base::*;
use warren_model::mqtt::message::PublishAttributes;
use warren_model::mqtt::topic::Mapping;
use warren_model::mqtt::{Properties, Qos};
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::record::{
    BatchWriter, Command, NumberRange, Publish, RemovalReason, encode_system_batch, message_ranges,
};
use warren_proto::{MessageNumber, NodeId};

use super::*;
use crate::wire::{answer::Kind as Answer, request::Kind as Request};
use warren_machines::script::{MESSAGE, Script, Scripted, meta, number, option, ranges};

impl Scripted for StoreMachine {
    fn check_invariants(&self) {
        check(self);
    }

    fn push_own(batch: &mut BatchWriter, words: &[&str]) {
        push_own(batch, words);
    }

    fn describe_own(reply: &ReplyKind) -> Option<String> {
        describe_own(reply)
    }

    fn summary(&self) -> String {
        summary(self)
    }
}

#[test]
fn the_store_answers_as_the_script_says() {
    for name in ["sessions", "backlogs"] {
        let mut script = Script::<StoreMachine>::new();
        let path = format!("src/store/tests/{name}.txt");
        warren_testkit::cases::check(&path, |command| script.perform(command));
    }
}

/// Compares the counts with the messages.
fn check(machine: &StoreMachine) {
    let places = machine.log_refs().collect::<Vec<_>>();
    assert_eq!(
        machine.stats().ready_bytes,
        places.iter().map(|at| u64::from(at.len)).sum::<u64>()
    );
    let letters = machine
        .base()
        .dead_letters_from(0)
        .map(|(_, letter)| letter.log_ref);
    let entries = places
        .into_iter()
        .chain(letters)
        .map(|at| at.index)
        .collect::<BTreeSet<_>>();
    assert_eq!(
        machine
            .live_entry_ranges()
            .into_iter()
            .flatten()
            .collect::<BTreeSet<_>>(),
        entries
    );
    let Store {
        clients,
        retained,
        unmatched_messages,
        ..
    } = &machine.store;
    let items = clients.values().flat_map(|client| {
        client
            .backlog
            .iter()
            .flat_map(|backlog| backlog.all_messages())
    });
    let wills = clients
        .values()
        .filter_map(|client| Some(client.will.as_ref()?.message_number));
    let others = retained
        .values()
        .map(|it| it.message_number)
        .chain(unmatched_messages.iter().map(|it| it.message_number));
    let holders = items
        .map(|item| item.message_number)
        .chain(wills)
        .chain(others)
        .collect::<Vec<_>>();
    assert_eq!(
        machine.stats().ready_count + machine.stats().unacked_count,
        holders.len() as u64
    );
    let has_items = clients.values().any(|client| {
        client
            .backlog
            .iter()
            .any(|it| it.all_messages().next().is_some())
    });
    assert_eq!(
        machine.total_usage()[UsageKind::DroppableBacklogMemory]
            + machine.total_usage()[UsageKind::UndroppableBacklogMemory]
            > 0,
        has_items
    );
    assert_eq!(
        BTreeSet::from_iter(holders),
        machine
            .messages
            .iter_from(MessageNumber::MIN)
            .map(|(number, _)| number)
            .collect()
    );
}

/// The retained messages, each with the index of its entry.
fn retained(machine: &StoreMachine) -> Vec<(&str, u64)> {
    let all = machine.store.retained.iter();
    all.map(|(key, retained)| {
        (
            key.as_str(),
            machine.messages.get(retained.message_number).log_ref.index,
        )
    })
    .collect()
}

fn push_own(batch: &mut BatchWriter, words: &[&str]) {
    let flag = |name| words.contains(&name);
    let key: Option<String> = option(words, "retained");
    let retain = key.is_some();
    let key = key.or_else(|| option(words, "key"));
    let properties = &Properties::default();
    let qos = option(words, "qos")
        .and_then(Qos::from_level)
        .unwrap_or(Qos::ExactlyOnce);
    let head = PublishAttributes {
        qos,
        retain,
        client_id: "",
        received_at_ms: 0,
        properties,
    };
    let head = head.to_message_head("", Mapping::default());
    let message = Publish {
        format: head.format,
        properties: &head.properties,
        routing_key: key.as_deref().unwrap_or("t").as_bytes(),
        ttl_ms: option(words, "ttl"),
        body: &[Bytes::from(vec![b'x'; option(words, "body").unwrap_or(1)])],
        ..MESSAGE
    };
    let hold = |group| {
        let queue = option::<u64>(words, "queue").unwrap_or(group).to_string();
        mqtt::Hold {
            queue,
            group,
            filter: option(words, "share").unwrap_or_default(),
            ..mqtt::Hold::default()
        }
    };
    let numbers = || {
        ranges(words[1])
            .into_iter()
            .flat_map(NumberRange::numbers)
            .collect()
    };
    let expiry_s = option(words, "expiry").unwrap_or(0);
    let will_delay_s = option(words, "will");
    let limit = |name| option(words, name).unwrap_or(u64::MAX);
    let limits = mqtt::Limits {
        sessions: 3,
        retained: 3,
        bytes: option(words, "bytes").unwrap_or(1_000),
        memory: limit("memory"),
        user_memory: limit("user-memory"),
        user_bytes: limit("user-bytes"),
        absent_len: limit("absent"),
        absent_bytes: u64::MAX,
        keeps_qos_0: false,
    };
    let keys = || words[1].split(',').map(String::from);
    let listed = |name| {
        option(words, name)
            .iter()
            .flat_map(|it: &String| ranges(it))
            .flat_map(NumberRange::numbers)
            .collect::<Vec<_>>()
    };
    let forward = |packet_id| {
        Request::Forward(mqtt::Forward {
            number: batch.next_seq(),
            packet_id,
            is_repeated: packet_id > 0,
        })
    };
    let request = match words[0] {
        "send" => return batch.publish(&message),
        "retain" => forward(0),
        "subscribe" => {
            let filter = |key| mqtt::Filter {
                key,
                options: option(words, "options").unwrap_or(2),
                id: 0,
            };
            Request::Subscribe(mqtt::Subscribe {
                added: keys().map(filter).collect(),
                ..Default::default()
            })
        }
        "unsubscribe" => Request::Subscribe(mqtt::Subscribe {
            removed: keys().collect(),
            ..Default::default()
        }),
        "routed" => Request::Routed(number(words[1])),
        "reroute" => Request::Reroute(mqtt::Reroute {
            number: number(words[1]),
            keys: Vec::new(),
        }),
        "settle" => Request::Settle(mqtt::Settle {
            done: listed("done"),
            rejected: listed("rejected"),
            received: listed("pubrec"),
            credit: number(words[1]),
            missing_after: option(words, "missing"),
            unsent_after: option(words, "unsent"),
        }),
        "connect" => Request::Connect(mqtt::Connect {
            client_id: words[1].into(),
            clean_start: flag("clean"),
            expiry_s,
            will_delay_s: will_delay_s.unwrap_or(0),
            is_forced: flag("forced"),
            found: option(words, "found").map(hold).into_iter().collect(),
            limits: Some(limits),
            user: option(words, "user").unwrap_or(0),
            ..mqtt::Connect::default()
        }),
        "disconnect" => Request::Disconnect(mqtt::Disconnect {
            keeps_will: flag("keep-will"),
            expiry_s,
        }),
        "hold" => Request::Hold(hold(number(words[1]))),
        "let-go" => Request::LetGo(words[1].into()),
        "forward" => forward(number(words[1])),
        "pubrel" => Request::Release(number(words[1])),
        "lookup" => {
            let before = option(words, "before").unwrap_or(0);
            Request::Lookup(mqtt::Lookup {
                keys: keys().collect(),
                before: keys().map(|_| before).collect(),
                from: String::new(),
            })
        }
        "end-session" => Request::EndSession(words[1].into()),
        "delete-retained" => Request::DeleteRetained(words[1].into()),
        "deleted" => Request::QueuesDeleted(mqtt::Numbers { numbers: numbers() }),
        "announce" => Request::Announce(words[1].into()),
        "checked" => Request::Checked(mqtt::Checked {
            last: u64::MAX,
            unbound: numbers(),
        }),
        unknown => panic!("no command {unknown:?}"),
    };
    let mut payload = BytesMut::new();
    if will_delay_s.is_some() || matches!(request, Request::Forward(_)) {
        message.encode(&mut payload);
    }
    batch.push(&Command::Call {
        offset: 0,
        payload: &payload,
        request: &request.to_bytes(),
    });
}

fn describe_own(reply: &ReplyKind) -> Option<String> {
    let ReplyKind::Answer(answer) = reply else {
        return None;
    };
    Some(match &Answer::from_bytes(answer)? {
        Answer::Status(status) => format!("{:?}", Status::try_from(*status).expect("a status")),
        Answer::Connected(mqtt::Connected {
            is_present,
            holds,
            unreleased,
            received,
            ..
        }) => {
            let groups = holds.iter().map(|hold| hold.group).collect::<Vec<_>>();
            let received = if received.is_empty() {
                String::new()
            } else {
                format!(", received {received:?}")
            };
            format!(
                "Connected, present: {is_present}, holds {groups:?}, unreleased \
                 {unreleased:?}{received}"
            )
        }
        Answer::Found(found) => format!("Found {}", found.count),
        Answer::Forwarded(forwarded) => {
            format!("Forwarded {}, left {}", forwarded.number, forwarded.left)
        }
    })
}

/// Checks a store's invariants, and describes its state.
fn summary(machine: &StoreMachine) -> String {
    let store = &machine.store;
    let pending_deletions = store.pending_deletions().collect::<Vec<_>>();
    let mut owners = BTreeSet::new();
    let mut clients = Vec::new();
    for (id, client) in store.clients_from("") {
        assert!(client.owner.is_none_or(
            |owner| owners.insert(owner) && machine.base().session_ids().any(|it| it == owner)
        ));
        assert!(client.expires_at_ms().is_none_or(|ends_ms| {
            machine.base().is_deleted
                || machine
                    .next_deadline_ms()
                    .is_some_and(|due_ms| due_ms <= ends_ms.max(machine.base().now_ms + 1))
        }));
        assert!(
            client
                .queue_holds
                .iter()
                .all(|hold| !pending_deletions.contains(&GroupId(hold.group))),
            "a session holds a queue that is pending deletion"
        );
        let mut text = format!(
            "{id}{}",
            if client.owner.is_some() {
                ""
            } else {
                " (away)"
            }
        );
        if let Some(backlog) = client
            .backlog
            .as_ref()
            .filter(|backlog| !backlog.is_empty())
        {
            let backlog::BacklogLengths {
                waiting_count,
                in_flight_count,
                ..
            } = backlog.lengths();
            text += &format!(
                " waiting {waiting_count} sent {in_flight_count} dropped {}",
                backlog.dropped_count
            );
        }
        clients.push(text);
    }
    let retained = retained(machine)
        .into_iter()
        .map(|(key, _)| key)
        .collect::<Vec<_>>();
    assert_eq!(store.client_ids_by_connection.len(), owners.len());
    let change = store
        .routes
        .next_change_batch(GroupId(0))
        .map(|it| format!(", change {} +{:?} -{:?}", it.number, it.added, it.removed));
    format!(
        ", sessions [{}], retained [{}], deleting {pending_deletions:?}",
        clients.join(", "),
        retained.join(", ")
    ) + &change.unwrap_or_default()
}

#[test]
fn a_sweep_frees_the_old_entries_and_a_salvage_needs_only_its_copies() {
    let mut world = Script::<StoreMachine>::new();
    world.perform("new");
    let mut machine = world.machine.clone();
    let mut salvage = world.machine.clone();
    let mut batch = BatchWriter::new(
        SessionId {
            node: NodeId(1),
            incarnation: 1,
            id: 1,
        },
        1,
    );
    for command in [
        "connect x will=0 retained=w",
        "retain retained=k",
        "retain retained=l",
        "retain body=9000",
    ] {
        push_own(&mut batch, &command.split(' ').collect::<Vec<_>>());
    }
    let entry = batch.finish();
    machine.apply(&meta(1), &entry, &mut Vec::new());

    let mut copies = BatchWriter::new(SessionId::SYSTEM, 0);
    for (at, original) in
        std::iter::successors(machine.next_rewrite(MessageNumber::MIN), |(_, last)| {
            machine.next_rewrite(MessageNumber(last.seq).next())
        })
    {
        let payload = &entry[at.offset as usize..][..at.len as usize];
        copies.push(&Command::Call {
            offset: 0,
            payload,
            request: &Request::Rewrite(original).to_bytes(),
        });
    }
    let copies = copies.finish();
    let mut newer = BatchWriter::new(
        SessionId {
            node: NodeId(1),
            incarnation: 1,
            id: 1,
        },
        5,
    );
    push_own(&mut newer, &["retain", "retained=l"]);
    let newer = newer.finish();
    salvage.base_mut().record_lost_entry_and_salvage(1);
    for machine in [&mut machine, &mut salvage] {
        machine.apply(&meta(2), &newer, &mut Vec::new());
        machine.apply(&meta(3), &copies, &mut Vec::new());
        assert_eq!(retained(machine), [("k", 3), ("l", 2)]);
        machine.apply(
            &meta(4),
            &encode_system_batch(&Command::RemoveDeadLetters(
                RemovalReason::NoRoute,
                ranges("1-3"),
            )),
            &mut Vec::new(),
        );
        assert!(!machine.is_entry_live(1) && machine.next_rewrite(MessageNumber::MIN).is_none());
    }
    assert_eq!(machine.messages.len(), 3, "the will has moved too");
}

#[test]
fn a_damaged_entry_costs_a_store_only_the_messages_in_its_holes() {
    let mut world = Script::<StoreMachine>::new();
    world.perform("new");
    let mut applied = world.machine.clone();
    let mut salvage = world.machine.clone();
    let mut batch = BatchWriter::new(
        SessionId {
            node: NodeId(1),
            incarnation: 1,
            id: 1,
        },
        1,
    );
    for command in [
        "connect x expiry=9 will=0",
        "retain retained=k",
        "hold 7",
        "retain retained=l",
    ] {
        push_own(&mut batch, &command.split(' ').collect::<Vec<_>>());
    }
    let entry = batch.finish();
    let hole = 0..message_ranges(&entry)
        .nth(1)
        .expect("the will, and one more")
        .range
        .end;
    applied.apply(&meta(1), &entry, &mut Vec::new());
    salvage.apply_damaged_entry(
        &meta(1),
        &entry,
        std::slice::from_ref(&hole),
        &mut Vec::new(),
    );
    let lost = encode_system_batch(&Command::PartsLost(
        1,
        vec![NumberRange {
            first: 0,
            len: hole.end as u32,
        }],
    ));
    for machine in [&mut applied, &mut salvage] {
        machine.apply(&meta(2), &lost, &mut Vec::new());
        assert_eq!(retained(machine), [("l", 1)]);
        let clients = machine.store.clients_from("");
        assert_eq!(
            clients
                .map(|(_, client)| client.queue_holds.len())
                .collect::<Vec<_>>(),
            [1]
        );
        machine.apply(
            &meta(3),
            &encode_system_batch(&Command::NodeDown {
                node: NodeId(1),
                incarnation: 1,
            }),
            &mut Vec::new(),
        );
        assert_eq!(
            (machine.messages.len(), machine.store.wills_in_flight.len()),
            (1, 0),
            "no will is sent"
        );
    }
}

#[test]
fn after_a_loss_in_the_log_a_client_may_hold_any_packet_id() {
    let mut machine = StoreMachine::new(Config::default());
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let mut batch = BatchWriter::new(session, 1);
    push_own(&mut batch, &["connect", "x", "expiry=9"]);
    push_own(&mut batch, &["subscribe", "k"]);
    machine.apply(&meta(1), &batch.finish(), &mut Vec::new());
    let may_hold_ids = |machine: &StoreMachine| {
        let client = machine
            .store
            .clients
            .values()
            .next()
            .expect("it has a session");
        let backlog = client.backlog.as_ref().expect("it has subscribed");
        assert!(!backlog.is_restored_from_backup());
        backlog.may_reuse_packet_id(1)
    };
    assert!(!may_hold_ids(&machine));

    let mut truncated = machine.clone();
    let report = encode_system_batch(&Command::EntriesLost(Vec::new()));
    truncated.apply(&meta(2), &report, &mut Vec::new());
    assert!(may_hold_ids(&truncated));

    machine.base_mut().record_lost_entry_and_salvage(2);
    let report = encode_system_batch(&Command::PartsLost(2, Vec::new()));
    machine.apply(&meta(3), &report, &mut Vec::new());
    assert!(may_hold_ids(&machine));
    let restored = StoreMachine::restore(Config::default(), &machine.snapshot());
    assert!(may_hold_ids(&restored.expect("its own snapshot")));
}

/// One line of a script. Few names and small numbers make the commands meet.
fn line() -> impl Strategy<Value = String> {
    let message =
        "( (retained|key)=(k|k\\.a|k\\.b|l))?( qos=[01])?( body=(0|300))?( ttl=[1-9]000)?";
    let commands = [
        format!(
            "connect [wxyz]( clean)?( forced)?( expiry=[259])?( found=[1-4])?( \
             (memory|user-memory)=[1-4]000)?( absent=2)?( user-bytes=400)?( will=[03]{message})?"
        ),
        format!("connect [xy] forced expiry=9 will=[03]{message}"),
        format!("forward [12]{message}|pubrel [12]"),
        format!("retain{message}|lookup (#|k\\.\\*|l)"),
        format!("send{message}; send{message}"),
        "(un)?subscribe (#|k\\.\\*|l|k,l)( options=(0|1|18))?|routed [1-9]|reroute 3".to_owned(),
        "settle [139]( done=[1-3]-[3-6])?( rejected=[1-4])?( pubrec=[1-4])?( missing=[0-2])?( \
         unsent=[0-3])?"
            .to_owned(),
        "hold [1-4]( queue=1)?( share=s)?|let-go [1-4]|deleted [1-4]|announce [1-4]|checked [1-4]"
            .to_owned(),
        "disconnect( keep-will)?( expiry=5)?|end-session [xy]|delete-retained k".to_owned(),
    ];
    let session = "[a-f]@[12]\\.1";
    let command = commands.join("|");
    let policy = r#"policy=\{"(max-length|message-ttl)":(1|3000)(,"overflow":"reject-publish-dlx")?(,"dead-letter-exchange":"x")?\}"#;
    let others = format!(
        "configure [1-9] {policy}|down {session}|node-unreachable 2 \
         1|tick|new-term|leader|delivered [1-9]|delivered 1-20"
    );
    let matching =
        |pattern: &str| proptest::string::string_regex(pattern).expect("a regular expression");
    prop_oneof![4 => matching(&format!("{session} ({command})(; ({command}))?")), 1 => matching(&others)]
}

proptest! {
    #[test]
    fn a_snapshot_of_a_store_and_the_rest_of_its_log_equal_the_whole_log(
        script in proptest::collection::vec((line(), proptest::bool::weighted(0.2)), 1..80),
        steps in 1..20,
    ) {
        let mut whole = Script::<StoreMachine>::new();
        let mut restored = Script::<StoreMachine>::new();
        let end = ["node-down 1 1", "node-down 2 1", "wait 9000"].into_iter().chain(["tick"; 20]);
        let end = end.map(|line| (line.to_owned(), false));
        for (line, is_snapshot) in [(format!("new expired-max={steps}"), false)].into_iter().chain(script).chain(end) {
            if is_snapshot {
                restored.perform("snapshot");
            }
            prop_assert_eq!(whole.perform(&line), restored.perform(&line), "{}", line);
            prop_assert_eq!(&whole.machine.store.usage_counters, &restored.machine.store.usage_counters);
        }
        prop_assert_eq!(whole.machine.snapshot(), restored.machine.snapshot());
        prop_assert!(whole.machine.store.clients.is_empty() && whole.machine.store.routes.subscribers.is_empty(), "all sessions expire");
    }
}
