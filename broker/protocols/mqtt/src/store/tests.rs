//! MQTT's commands for the scripts of the machines' `table.rs`, and random scripts for a store.
//!
//! ```text
//! connect CLIENT [clean] [forced] [expiry=S] [found=GROUP] [bytes=LIMIT] [memory=LIMIT] [will=DELAY_S [MESSAGE]]
//! disconnect [keep-will] [expiry=S] · hold GROUP [queue=N] [share=FILTER] · let-go GROUP
//! forward PACKET_ID [MESSAGE] · pubrel PACKET_ID · retain MESSAGE · lookup BINDING_KEY [before=N]
//! end-session CLIENT · delete-retained KEY · deleted GROUP · announce NAME · checked GROUPS
//! MESSAGE = [retained=KEY] [body=BYTES] [ttl=MS]
//! ```
//!
//! The store has room for three sessions, three retained messages and 1,000 bytes.

#[path = "../../../../machines/src/queue/tests/table.rs"]
mod table;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use warren_machines::base::*;
use warren_machines::queue_settings::DeadLetterStrategy;
use warren_model::mqtt::message::Incoming;
use warren_model::mqtt::topic::Mapping;
use warren_model::mqtt::{Properties, Qos};
use warren_proto::machine::Meta;
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::record::{BatchWriter, Command, Exit, NumberRange, Outcome, Publish, messages, system};
use warren_proto::version;

use self::table::{MESSAGE, World, meta, number, option, ranges};
use super::*;

type Subject = StoreMachine;

#[test]
fn the_store_answers_as_the_script_says() {
    table::check_file("store/tests/cases.txt");
}

/// Compares the counts with the messages.
fn check(machine: &StoreMachine) {
    let places = Vec::from_iter(machine.log_refs());
    assert_eq!(machine.stats().ready_bytes, places.iter().map(|at| u64::from(at.len)).sum::<u64>());
    let letters = machine.base().dead_letters(0).map(|(_, letter)| letter.log_ref);
    let entries = BTreeSet::from_iter(places.into_iter().chain(letters).map(|at| at.index));
    assert_eq!(BTreeSet::from_iter(machine.live().into_iter().flatten()), entries);
}

fn push_own(batch: &mut BatchWriter, words: &[&str]) {
    let flag = |name| words.contains(&name);
    let key: Option<String> = option(words, "retained");
    let (retain, properties) = (key.is_some(), &Properties::default());
    let head = Incoming { qos: Qos::ExactlyOnce, retain, client_id: "", received_ms: 0, properties };
    let head = head.head("", Mapping::default());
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
        mqtt::Hold { queue, group, filter: option(words, "share").unwrap_or_default(), ..mqtt::Hold::default() }
    };
    let numbers = || ranges(words[1]).into_iter().flat_map(NumberRange::numbers).collect();
    let (expiry_s, will_delay_s) = (option(words, "expiry").unwrap_or(0), option(words, "will"));
    let (bytes, memory) = (option(words, "bytes").unwrap_or(1_000), option(words, "memory").unwrap_or(u64::MAX));
    let request = match words[0] {
        "retain" => return batch.publish(&message),
        "connect" => Request::Connect(mqtt::Connect {
            client_id: words[1].into(),
            clean_start: flag("clean"),
            expiry_s,
            will_delay_s: will_delay_s.unwrap_or(0),
            is_forced: flag("forced"),
            found: option(words, "found").map(hold).into_iter().collect(),
            limits: Some(mqtt::Limits { sessions: 3, retained: 3, bytes, memory }),
            ..mqtt::Connect::default()
        }),
        "disconnect" => Request::Disconnect(mqtt::Disconnect { keeps_will: flag("keep-will"), expiry_s }),
        "hold" => Request::Hold(hold(number(words[1]))),
        "let-go" => Request::LetGo(words[1].into()),
        "forward" => Request::Forward(number(words[1])),
        "pubrel" => Request::Release(number(words[1])),
        "lookup" => {
            let before = option(words, "before").unwrap_or(0);
            Request::Lookup(mqtt::Lookup { key: words[1].into(), from: String::new(), before, count_max: u32::MAX })
        }
        "end-session" => Request::EndSession(words[1].into()),
        "delete-retained" => Request::DeleteRetained(words[1].into()),
        "deleted" => Request::QueuesDeleted(mqtt::Numbers { numbers: numbers() }),
        "announce" => Request::Announce(words[1].into()),
        "checked" => Request::Checked(mqtt::Checked { last: u64::MAX, unbound: numbers() }),
        unknown => panic!("no command {unknown:?}"),
    };
    let mut payload = BytesMut::new();
    if will_delay_s.is_some() || words[0] == "forward" {
        message.encode(&mut payload);
    }
    batch.push(&Command::Call { offset: 0, payload: &payload, request: &request.to_bytes() });
}

fn describe_own(reply: &ReplyKind) -> Option<String> {
    let ReplyKind::Answer(answer) = reply else { return None };
    Some(match &Answer::from_bytes(answer)? {
        Answer::Status(status) => format!("{:?}", Status::try_from(*status).expect("a status")),
        Answer::Connected(mqtt::Connected { is_present, holds, unreleased, .. }) => {
            let groups = Vec::from_iter(holds.iter().map(|hold| hold.group));
            format!("Connected, present: {is_present}, holds {groups:?}, unreleased {unreleased:?}")
        }
        Answer::Found(found) => format!("Found {}", found.count),
        Answer::Unreleased(_) => return None,
    })
}

/// Checks a store's invariants, and describes its state.
fn summary(machine: &StoreMachine) -> String {
    let store = &machine.store;
    let pending_deletions = Vec::from_iter(store.pending_deletions());
    let (mut owners, mut wills, mut clients) = (BTreeSet::new(), 0, Vec::new());
    for (id, client) in store.clients("") {
        assert!(
            client.owner.is_none_or(|owner| owners.insert(owner) && machine.base().sessions().any(|it| it == owner))
        );
        assert!(client.ends_ms().is_none_or(|ends_ms| machine.next_deadline().is_some_and(|due_ms| due_ms <= ends_ms)));
        assert!(
            client.holds.iter().all(|hold| !pending_deletions.contains(&hold.group)),
            "a session holds a queue that is pending deletion"
        );
        wills += usize::from(client.will.is_some());
        clients.push(format!("{id}{}", if client.owner.is_some() { "" } else { " (away)" }));
    }
    let retained = Vec::from_iter(machine.retained("").map(|(key, ..)| key.to_string()));
    assert_eq!((store.sessions_len().1, store.retained_len()), (owners.len(), retained.len()));
    assert_eq!(machine.messages.len(), wills + retained.len(), "a kept message is a will or retained");
    format!(", sessions [{}], retained [{}], deleting {pending_deletions:?}", clients.join(", "), retained.join(", "))
}

#[test]
fn a_sweep_frees_the_old_entries_and_a_salvage_needs_only_its_copies() {
    let mut world = World::new();
    world.perform("new");
    let (mut machine, mut salvage) = (world.machine.clone(), world.machine.clone());
    let mut batch = BatchWriter::new(SessionId { node: 1, incarnation: 1, id: 1 }, 1);
    for command in ["connect x will=0 retained=w", "retain retained=k", "retain retained=l", "retain body=9000"] {
        push_own(&mut batch, &Vec::from_iter(command.split(' ')));
    }
    let entry = batch.finish();
    machine.apply(&meta(1), &entry, &mut Vec::new());

    let mut copies = BatchWriter::new(SessionId::SYSTEM, 0);
    for (at, original) in std::iter::successors(machine.next_rewrite(0), |(_, last)| machine.next_rewrite(last.seq + 1))
    {
        let payload = &entry[at.offset as usize..][..at.len as usize];
        copies.push(&Command::Call { offset: 0, payload, request: &Request::Rewrite(original).to_bytes() });
    }
    let (copies, mut newer) = (copies.finish(), BatchWriter::new(SessionId { node: 1, incarnation: 1, id: 1 }, 5));
    push_own(&mut newer, &["retain", "retained=l"]);
    let newer = newer.finish();
    salvage.base_mut().apply_lost(1);
    for machine in [&mut machine, &mut salvage] {
        machine.apply(&meta(2), &newer, &mut Vec::new());
        machine.apply(&meta(3), &copies, &mut Vec::new());
        let retained = Vec::from_iter(machine.retained("").map(|(key, _, at, _)| (key.as_str(), at.index)));
        assert_eq!(retained, [("k", 3), ("l", 2)]);
        assert!(!machine.is_live(1) && machine.next_rewrite(0).is_none());
    }
    assert_eq!(machine.messages.len(), 3, "the will has moved too");
}

#[test]
fn a_damaged_entry_costs_a_store_only_the_messages_in_its_holes() {
    let mut world = World::new();
    world.perform("new");
    let (mut applied, mut salvage) = (world.machine.clone(), world.machine.clone());
    let mut batch = BatchWriter::new(SessionId { node: 1, incarnation: 1, id: 1 }, 1);
    for command in ["connect x expiry=9 will=0", "retain retained=k", "hold 7", "retain retained=l"] {
        push_own(&mut batch, &Vec::from_iter(command.split(' ')));
    }
    let entry = batch.finish();
    let hole = 0..messages(&entry).nth(1).expect("the will, and one more").range.end;
    applied.apply(&meta(1), &entry, &mut Vec::new());
    salvage.apply_partial(&meta(1), &entry, std::slice::from_ref(&hole), &mut Vec::new());
    let lost = system(&Command::PartsLost(1, vec![NumberRange { first: 0, len: hole.end as u32 }]));
    for machine in [&mut applied, &mut salvage] {
        machine.apply(&meta(2), &lost, &mut Vec::new());
        assert_eq!(Vec::from_iter(machine.retained("").map(|(key, ..)| key.as_str())), ["l"]);
        let clients = machine.store.clients("");
        assert_eq!(Vec::from_iter(clients.map(|(_, client)| client.holds.len())), [1]);
        machine.apply(&meta(3), &system(&Command::NodeDown { node: 1, incarnation: 1 }), &mut Vec::new());
        assert_eq!((machine.messages.len(), machine.base().dead_letters(0).count()), (1, 0), "no will is sent");
    }
}

/// One line of a script. Few names and small numbers make the commands meet.
fn line() -> impl Strategy<Value = String> {
    let message = "( retained=(k|k\\.a|k\\.b|l))?( body=(0|300))?( ttl=[1-9]000)?";
    let commands = [
        format!(
            "connect [wxyz]( clean)?( forced)?( expiry=[259])?( found=[1-4])?( memory=[36]00)?( will=[03]{message})?"
        ),
        format!("connect [xy] forced expiry=9 will=[03]{message}"),
        format!("forward [12]{message}|pubrel [12]"),
        format!("retain{message}|lookup (#|k\\.\\*|l)"),
        "hold [1-4]( queue=1)?( share=s)?|let-go [1-4]|deleted [1-4]|announce [1-4]|checked [1-4]".to_owned(),
        "disconnect( keep-will)?( expiry=5)?|end-session [xy]|delete-retained k".to_owned(),
    ];
    let (session, command) = ("[a-f]@[12]\\.1", commands.join("|"));
    let others = format!("down {session}|node-unreachable 2 1|tick|new-term|leader|delivered [1-9]|delivered 1-20");
    let matching = |pattern: &str| proptest::string::string_regex(pattern).expect("a regular expression");
    prop_oneof![4 => matching(&format!("{session} ({command})(; ({command}))?")), 1 => matching(&others)]
}

proptest! {
    #[test]
    fn a_snapshot_of_a_store_and_the_rest_of_its_log_equal_the_whole_log(
        script in proptest::collection::vec((line(), proptest::bool::weighted(0.2)), 1..80),
    ) {
        let (mut whole, mut restored) = (World::new(), World::new());
        let end = ["node-down 1 1", "node-down 2 1", "wait 9000", "tick"].map(|line| (line.to_owned(), false));
        for (line, is_snapshot) in [("new".to_owned(), false)].into_iter().chain(script).chain(end) {
            if is_snapshot {
                restored.perform("snapshot");
            }
            prop_assert_eq!(whole.perform(&line), restored.perform(&line), "{}", line);
            prop_assert_eq!(whole.machine.store.accounts(), restored.machine.store.accounts());
        }
        prop_assert_eq!(whole.machine.snapshot(), restored.machine.snapshot());
        prop_assert_eq!(whole.machine.store.sessions_len(), (0, 0), "all sessions expire");
    }
}
