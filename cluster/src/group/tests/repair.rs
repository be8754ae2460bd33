//! Replicas repair what they cannot read, and give up only what nobody has.

use super::*;
use crate::group::entry::ENTRY_HEADER_LEN;
use crate::log::EntryId;
use crate::log::memory::RecordId;

/// A group that node 1 leads, with the live entries `2..2 + count`.
fn filled(count: u64) -> World {
    let mut world = World::new(1);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    for number in 0..count {
        assert!(world.propose(2 * number));
        world.settle();
    }
    world.heal();
    world
}

fn core(world: &mut World, node: NodeId) -> &mut GroupCore<Tape> {
    world
        .replicas
        .get_mut(&node)
        .and_then(|replica| replica.core.as_mut())
        .expect("it is open")
}

/// Corrupts a record while its node is down. A scrub then finds it.
fn rot(world: &mut World, node: NodeId, record: RecordId) {
    let store = world.replicas[&node].store.clone();
    store.write(&[], true).expect("a healthy store");
    world.crash(node);
    store.corrupt_record(record);
    assert!(store.is_corrupt());
    world.open(node);
    if let RecordId::Entry(group, _, index) = record {
        world.event(
            node,
            Event::ReadFailed(log::Error::CorruptEntry { group, index }.into()),
        );
    }
}

fn run(world: &mut World) {
    for _ in 0..100 {
        for node in NODES {
            if world.replicas[&node].core.is_some() {
                core(world, node).set_possible_replica_nodes(NODES.to_vec());
            }
            world.event(node, Event::Tick);
        }
        world.settle();
    }
}

/// Restarts a node without a loss of writes.
fn restart(world: &mut World, node: NodeId) {
    let store = &world.replicas[&node].store;
    store.write(&[], true).expect("a healthy store");
    world.crash(node);
    world.open(node);
}

/// Makes a replica take a snapshot, and remove the entries that its machine no longer needs.
fn compact(world: &mut World, node: NodeId) {
    core(world, node).request_space_reclaim(true);
    world.poll(node);
    world.settle();
}

fn snapshot_of(world: &mut World, node: NodeId) -> RecordId {
    RecordId::Chunk(GROUP, 0, core(world, node).status().snapshot_index, 0)
}

fn rot_snapshots(world: &mut World, nodes: &[NodeId]) {
    for &node in nodes {
        let snapshot = snapshot_of(world, node);
        rot(world, node, snapshot);
    }
}

/// A group with `count` live entries, all of which are in the compacted parts of the logs.
fn world_with_compacted_logs(count: u64) -> World {
    let mut world = filled(count);
    for node in NODES {
        compact(&mut world, node);
    }
    world
}

/// The event of a read that has failed with an error of the device.
fn unreadable_entry(index: u64) -> Event {
    let error = log::Error::UnreadableEntry {
        group: GROUP,
        index,
        reason: "a bad sector".into(),
    };
    Event::ReadFailed(error.into())
}

#[test]
fn any_two_records_are_repaired_while_the_third_node_is_down() {
    const COUNT: u64 = 30;
    for (one, other) in (1..COUNT + 2).flat_map(|one| [2, 20, COUNT + 1].map(|other| (one, other)))
    {
        let mut world = filled(COUNT);
        world.crash(NodeId(3));
        let record = if one == 1 || one == other {
            snapshot_of(&mut world, NodeId(1))
        } else {
            RecordId::Entry(GROUP, 0, one)
        };
        rot(&mut world, NodeId(1), record);
        rot(&mut world, NodeId(2), RecordId::Entry(GROUP, 0, other));
        run(&mut world);
        assert!(world.propose(1_000), "{record:?} and entry {other}");
        assert!(
            world
                .replicas
                .values()
                .all(|replica| !replica.store.is_corrupt())
        );
        world.heal();
        world.check();
        assert_eq!(world.snapshots, 0);
    }
}

#[test]
fn an_entry_is_not_given_up_while_a_node_that_may_have_it_is_down() {
    for index in [2, 30] {
        let mut world = filled(30);
        world.crash(NodeId(3));
        rot(&mut world, NodeId(1), RecordId::Entry(GROUP, 0, index));
        rot(&mut world, NodeId(2), RecordId::Entry(GROUP, 0, index));
        run(&mut world);
        assert!(world.cores().all(GroupCore::is_repairing));
        world.heal();
        world.check();
    }
}

/// The node that has the only intact copy at first.
const SOURCE: NodeId = NodeId(1);
/// The node with the damaged record.
const DAMAGED: NodeId = NodeId(2);
/// The node that gets a copy after it has answered that it has none.
const LATECOMER: NodeId = NodeId(3);

/// Returns groups in which [`DAMAGED`] has an outdated answer from [`LATECOMER`], which is down,
/// and none from [`SOURCE`]. They differ in the damaged record: an applied entry, an entry that is
/// yet to be applied, and the snapshot.
fn worlds_with_an_outdated_answer() -> [(RecordId, World); 3] {
    [Some(2), Some(30), None].map(|index| {
        let mut world = filled(0);
        world.crash(LATECOMER);
        for number in 0..30 {
            assert!(world.propose(2 * number));
            world.settle();
        }
        let record = match index {
            Some(index) => RecordId::Entry(GROUP, 0, index),
            None => {
                // Only a compacted log needs its snapshot.
                compact(&mut world, DAMAGED);
                snapshot_of(&mut world, DAMAGED)
            }
        };

        world.crash(SOURCE);
        world.open(LATECOMER);
        rot(&mut world, DAMAGED, record);
        run(&mut world);
        assert!(world.core(DAMAGED).is_repairing(), "{record:?}");

        world.open(SOURCE);
        for _ in 0..100 {
            for node in [SOURCE, LATECOMER] {
                world.event(node, Event::Tick);
            }
            world.settle_but(DAMAGED);
        }
        assert_eq!(world.core(LATECOMER).machine().payloads.len(), 30);
        world.crash(LATECOMER);
        (record, world)
    })
}

#[test]
fn nothing_is_given_up_because_its_source_has_left_the_group() {
    for (record, mut world) in worlds_with_an_outdated_answer() {
        world.crash(SOURCE);
        core(&mut world, DAMAGED).set_possible_replica_nodes(vec![DAMAGED, LATECOMER]);
        world.event(DAMAGED, Event::Tick);
        world.settle();
        assert!(world.core(DAMAGED).is_repairing(), "{record:?}");

        world.heal();
        world.check();
    }
}

#[test]
fn nothing_is_given_up_because_its_source_has_lost_its_disk() {
    for (record, mut world) in worlds_with_an_outdated_answer() {
        world.may_have_lost_log = true;
        world.lose_disk(SOURCE);
        world.open(SOURCE);
        run(&mut world);
        assert!(world.core(DAMAGED).is_repairing(), "{record:?}");

        world.heal();
        world.check();
    }
}

/// Names the nodes that can have a replica to [`DAMAGED`], as its owner does at a tick.
fn name_replica_nodes(world: &mut World, nodes: &[NodeId]) {
    core(world, DAMAGED).set_possible_replica_nodes(nodes.to_vec());
    world.event(DAMAGED, Event::Tick);
}

/// Returns a group in which [`DAMAGED`] suspects the loss of an entry, knows that its list of nodes
/// is current, and has just asked again.
fn world_with_a_suspected_loss(nodes: &[NodeId]) -> World {
    let mut world = filled(30);
    for node in NODES {
        rot(&mut world, node, RecordId::Entry(GROUP, 0, 2));
    }
    world.settle();
    name_replica_nodes(&mut world, nodes);
    world.packets.clear();
    name_replica_nodes(&mut world, nodes);
    world
}

/// Delivers the requests that are in flight, then their answers, and completes the writes of
/// [`DAMAGED`].
fn run_one_round(world: &mut World) {
    assert!(!world.packets.is_empty(), "nothing is asked");
    for _direction in 0..2 {
        for _ in 0..world.packets.len() {
            world.receive(0);
        }
    }
    while !world.replicas[&DAMAGED].writes.is_empty() {
        world.write(DAMAGED);
    }
}

/// Counts how often the peers answer the requests of [`DAMAGED`] until its repair has ended.
/// `nodes` are those that can have a replica.
fn rounds_until_repaired(world: &mut World, nodes: &[NodeId]) -> usize {
    let mut rounds = 0;
    while world.core(DAMAGED).is_repairing() {
        if world.core(DAMAGED).needs_current_replica_nodes() {
            name_replica_nodes(world, nodes);
        }
        run_one_round(world);
        rounds += 1;
    }
    rounds
}

#[test]
fn nothing_is_given_up_by_a_list_of_nodes_that_may_be_outdated() {
    let mut world = filled(30);
    world.crash(LATECOMER);
    for node in [SOURCE, DAMAGED] {
        rot(&mut world, node, RecordId::Entry(GROUP, 0, 2));
    }
    world.settle();

    name_replica_nodes(&mut world, &[SOURCE, DAMAGED]);
    for _ in 0..100 {
        world.event(DAMAGED, Event::Tick);
        world.settle();
    }
    assert!(world.core(DAMAGED).needs_current_replica_nodes());

    run(&mut world);
    assert!(world.core(DAMAGED).is_repairing());
    world.heal();
    world.check();
}

#[test]
fn answers_count_only_if_they_were_requested_with_a_current_list_of_nodes() {
    let mut world = filled(30);
    for node in NODES {
        rot(&mut world, node, RecordId::Entry(GROUP, 0, 2));
    }
    world.settle();
    name_replica_nodes(&mut world, &NODES);
    run_one_round(&mut world);

    name_replica_nodes(&mut world, &NODES);
    assert_eq!(rounds_until_repaired(&mut world, &NODES), 1);
}

#[test]
fn a_suspicion_ends_when_the_list_of_nodes_changes() {
    let mut world = world_with_a_suspected_loss(&NODES);
    let fewer_nodes = [DAMAGED, LATECOMER];
    name_replica_nodes(&mut world, &fewer_nodes);
    assert_eq!(rounds_until_repaired(&mut world, &fewer_nodes), 2);
}

#[test]
fn a_suspicion_ends_when_a_node_with_a_replica_may_have_restarted() {
    let nodes = [SOURCE, DAMAGED];
    for (event, rounds) in [
        (Event::PeerUp(SOURCE), 2),
        (Event::PeerLinkReset(SOURCE), 2),
        (Event::PeerLinkReset(LATECOMER), 1),
    ] {
        let mut world = world_with_a_suspected_loss(&nodes);
        world.event(DAMAGED, event);
        assert_eq!(rounds_until_repaired(&mut world, &nodes), rounds);
    }
}

#[test]
fn a_suspicion_lasts_however_long_the_answers_take() {
    let mut world = world_with_a_suspected_loss(&NODES);
    for _ in 0..1_000 {
        world.event(DAMAGED, Event::Tick);
    }
    assert_eq!(rounds_until_repaired(&mut world, &NODES), 1);
}

#[test]
fn an_entry_that_all_peers_have_applied_and_removed_is_not_suspected() {
    let mut world = filled(0);
    assert!(world.propose(3));
    world.heal();
    for node in [SOURCE, LATECOMER] {
        compact(&mut world, node);
        restart(&mut world, node);
    }
    world.packets.clear();
    rot(&mut world, DAMAGED, RecordId::Entry(GROUP, 0, 2));
    core(&mut world, DAMAGED).set_possible_replica_nodes(NODES.to_vec());
    world.write(DAMAGED);

    // A suspicion would change the nonce, which drops the chunk of the snapshot that is in flight.
    let nonce = world.core(DAMAGED).repair_exchange.request_nonce;
    run_one_round(&mut world);
    assert!(world.core(DAMAGED).is_repairing());
    assert_eq!(world.core(DAMAGED).repair_exchange.request_nonce, nonce);

    world.heal();
    world.check();
}

/// Damages the snapshots of [`SOURCE`] and [`DAMAGED`], which are to be the only replicas. Returns
/// when [`DAMAGED`] has just asked for a scan.
fn begin_scan(mut world: World) -> World {
    world.crash(LATECOMER);
    rot_snapshots(&mut world, &[SOURCE, DAMAGED]);
    world.settle();
    name_replica_nodes(&mut world, &[SOURCE, DAMAGED]);
    world.write(DAMAGED);
    world
}

#[test]
fn a_machine_is_rebuilt_only_if_no_peer_has_one_after_the_scan() {
    let mut world = begin_scan(filled(30));

    // The first of these rounds is the scan.
    assert_eq!(rounds_until_repaired(&mut world, &[SOURCE, DAMAGED]), 2);
}

#[test]
fn a_scan_begins_anew_when_a_peer_may_have_restarted() {
    let mut world = begin_scan(world_with_compacted_logs(1_500));
    run_one_round(&mut world);

    // Only a second scan of the first batch can find this entry.
    let store = &world.replicas[&DAMAGED].store;
    store.corrupt_record(RecordId::Entry(GROUP, 0, 5));
    world.event(DAMAGED, Event::PeerLinkReset(SOURCE));
    for _ in 0..10 {
        name_replica_nodes(&mut world, &[SOURCE, DAMAGED]);
        world.settle();
    }
    assert_eq!(world.core(DAMAGED).machine().payloads, world.confirmed);
}

#[test]
fn a_rebuild_puts_an_entry_together_from_damaged_copies() {
    let mut world = world_with_compacted_logs(30);
    rot_snapshots(&mut world, &NODES);
    for node in NODES {
        let damaged_at = ENTRY_HEADER_LEN + node.get() as usize;
        let store = &world.replicas[&node].store;
        store.corrupt_range(EntryId::new(GROUP, 0, 5), damaged_at..damaged_at + 1);
    }

    run(&mut world);
    assert!(world.agreed());
    assert_eq!(world.core(NodeId(3)).machine().payloads, world.confirmed);
}

/// Damages the same byte of entry 5 on these nodes.
fn rot_same_byte(world: &World, nodes: &[NodeId]) {
    let damaged_at = ENTRY_HEADER_LEN + 1;
    for node in nodes {
        let store = &world.replicas[node].store;
        store.corrupt_range(EntryId::new(GROUP, 0, 5), damaged_at..damaged_at + 1);
    }
}

#[test]
fn a_rebuild_keeps_the_intact_parts_of_an_entry() {
    let mut world = world_with_compacted_logs(30);
    rot_snapshots(&mut world, &NODES);
    rot_same_byte(&world, &NODES);

    run(&mut world);
    assert!(world.agreed());
    // This machine takes a partial entry for a lost one, and learns its index only from that.
    assert!(world.core(NodeId(3)).machine().lost_indexes.contains(&5));
}

#[test]
fn a_scan_gives_up_no_part_of_an_entry_by_a_list_of_nodes_that_may_be_outdated() {
    let world = world_with_compacted_logs(30);
    let intact_store = world.replicas[&LATECOMER].store.clone();
    intact_store.write(&[], true).expect("a healthy store");
    rot_same_byte(&world, &[SOURCE, DAMAGED]);
    let mut world = begin_scan(world);
    world.settle();
    assert!(world.core(DAMAGED).needs_current_replica_nodes());

    world.open(LATECOMER);
    run(&mut world);
    // The replica has a peer's snapshot now, and finds the damage when it reads the entry.
    world.event(DAMAGED, unreadable_entry(5));
    run(&mut world);
    let repaired_store = &world.replicas[&DAMAGED].store;
    assert_eq!(
        repaired_store.entry(GROUP, 0, 5).expect("it is repaired"),
        intact_store.entry(GROUP, 0, 5).expect("it is intact")
    );
}

#[test]
fn a_rebuild_reports_a_loss_even_if_a_peer_has_filled_all_gaps() {
    let mut world = filled(30);
    compact(&mut world, NodeId(3));
    let snapshot_index = world.core(NodeId(3)).status().snapshot_index;
    for node in [NodeId(1), NodeId(2)] {
        // This stores a snapshot, and keeps all entries.
        world.event(node, unreadable_entry(2));
        world.settle();
    }
    rot_snapshots(&mut world, &NODES);

    run(&mut world);
    let rebuilt = world.core(NodeId(3)).machine();
    assert_eq!(rebuilt.lost_indexes, [snapshot_index]);
}

#[test]
fn a_rebuild_names_its_loss_by_an_index_that_no_stored_entry_can_have_reported() {
    let mut world = world_with_compacted_logs(30);
    assert!(world.propose(100));
    run(&mut world);
    let status = world.core(NodeId(3)).status();
    assert!(status.snapshot_index < status.applied_index);
    rot_snapshots(&mut world, &NODES);

    run(&mut world);
    let rebuilt = world.core(NodeId(3)).machine();
    assert_eq!(rebuilt.lost_indexes.first(), Some(&status.applied_index));
}

/// A group in which `node` has gone on without entry 2. Only [`LATECOMER`] has that entry. It
/// is down, and has the shortest log.
fn world_with_a_given_up_entry(node: NodeId) -> World {
    let mut world = world_with_compacted_logs(30);
    restart(&mut world, LATECOMER);
    world.crash(LATECOMER);
    assert!(world.propose(100));
    world.settle();

    for damaged in [SOURCE, DAMAGED] {
        rot(&mut world, damaged, RecordId::Entry(GROUP, 0, 2));
    }
    for _ in 0..100 {
        core(&mut world, node).set_possible_replica_nodes(vec![SOURCE, DAMAGED]);
        world.event(node, Event::Tick);
        world.settle();
    }
    assert!(world.core(node).lost_entry_indexes().eq([2]));
    world
}

#[test]
fn an_entry_that_a_rebuild_brings_back_no_longer_counts_as_lost() {
    // One of these rebuilds the machine, and the other one copies it.
    for node in [SOURCE, DAMAGED] {
        let mut world = world_with_a_given_up_entry(node);
        world.open(LATECOMER);
        rot_snapshots(&mut world, &NODES);
        run(&mut world);

        assert_eq!(world.core(node).lost_entry_indexes().next(), None);
        let stored = world.replicas[&node].store.entry(GROUP, 0, 2);
        assert!(stored.expect("it is repaired").is_some());
    }
}

#[test]
fn a_replica_with_a_damaged_snapshot_waits_for_nobody_because_of_a_recorded_loss() {
    let mut world = world_with_a_given_up_entry(DAMAGED);
    rot_snapshots(&mut world, &[DAMAGED]);
    core(&mut world, DAMAGED).machine.recorded_loss = Some(2);

    run(&mut world);
    assert!(!world.core(DAMAGED).is_repairing());
}

#[test]
fn a_machine_that_asks_for_a_snapshot_gets_one_with_the_next_entry() {
    let mut world = filled(3);
    core(&mut world, DAMAGED).machine.needs_snapshot = true;
    assert!(world.propose(100));
    run(&mut world);

    let status = world.core(DAMAGED).status();
    assert_eq!(status.snapshot_index, status.applied_index);
    assert!(world.core(SOURCE).status().snapshot_index < status.applied_index);
}

#[test]
fn a_rebuild_reports_a_gap_before_it_meets_an_earlier_loss() {
    let mut world = filled(30);
    for node in NODES {
        rot(&mut world, node, RecordId::Entry(GROUP, 0, 30));
    }
    run(&mut world);
    assert!(world.propose(100));
    run(&mut world);

    // This snapshot covers the loss, and the replica keeps all entries.
    for node in NODES {
        world.event(node, unreadable_entry(2));
        world.settle();
    }
    let snapshot_index = world.core(NodeId(3)).status().snapshot_index;
    rot_snapshots(&mut world, &NODES);
    run(&mut world);

    let rebuilt = world.core(NodeId(3)).machine();
    assert_eq!(rebuilt.lost_indexes, [snapshot_index, 30]);
}

#[test]
fn a_rebuilt_machine_has_the_entries_that_only_other_replicas_have() {
    // More entries than one scan covers.
    const COUNT: u64 = 1_500;
    let mut world = world_with_compacted_logs(COUNT);
    rot_snapshots(&mut world, &NODES);

    // Node 3 rebuilds. Of each entry that it lacks, one of its peers has a damaged copy.
    let store_of = |node| world.replicas[&NodeId(node)].store.clone();
    let removal = Write::RemoveEntries {
        group: GROUP,
        log_generation: 0,
        ranges: vec![10..20, 1_000..COUNT],
    };
    store_of(3)
        .write(&[removal], true)
        .expect("a healthy store");
    for (node, index) in [(3, 5), (1, 5), (2, 10), (1, 1_400)] {
        store_of(node).corrupt_record(RecordId::Entry(GROUP, 0, index));
    }

    run(&mut world);
    assert!(world.agreed());
    let rebuilt = world.core(NodeId(3)).machine();
    assert_eq!(rebuilt.payloads, world.confirmed);
}

#[test]
fn a_rebuilt_machine_has_an_entry_whose_last_holder_does_not_know_that_it_is_committed() {
    let mut world = filled(1);
    assert!(world.propose(100));
    let index = world.core(DAMAGED).status().last_index + 1;
    world.write(SOURCE);
    world.settle_but(SOURCE);
    world.crash(SOURCE);

    // The next term has no live entry, and the one after it has.
    for (leader, value) in [(DAMAGED, 3), (LATECOMER, 4)] {
        for node in [DAMAGED, LATECOMER] {
            restart(&mut world, node);
            world.event(node, Event::PeerDown(SOURCE));
        }
        world.event(leader, Event::Campaign);
        run(&mut world);
        assert!(world.propose(value));
        run(&mut world);
    }
    for node in [DAMAGED, LATECOMER] {
        compact(&mut world, node);
    }
    rot_snapshots(&mut world, &[DAMAGED, LATECOMER]);
    for node in [DAMAGED, LATECOMER] {
        let store = &world.replicas[&node].store;
        store.corrupt_record(RecordId::Entry(GROUP, 0, index));
    }

    world.open(SOURCE);
    run(&mut world);
    assert!(world.agreed());
    assert_eq!(world.core(LATECOMER).machine().payloads, [0, 100, 4]);
}

#[test]
fn a_rebuilt_machine_leaves_out_a_freed_entry_whose_term_is_forgotten() {
    let mut world = filled(1);
    let store = world.replicas[&LATECOMER].store.clone();
    let entry = store.entry(GROUP, 0, 2).expect("a healthy store");

    // The next term frees the only entry of the first one.
    for node in NODES {
        restart(&mut world, node);
    }
    world.event(LATECOMER, Event::Campaign);
    run(&mut world);
    for value in [1, 4] {
        assert!(world.propose(value));
        run(&mut world);
    }
    for node in NODES {
        compact(&mut world, node);
    }

    // The replica that rebuilds has yet to remove that entry.
    rot_snapshots(&mut world, &NODES);
    let leftover = Write::Append {
        group: GROUP,
        log_generation: 0,
        previous_last_index: 2,
        entries: vec![entry.expect("it was live")],
    };
    store.write(&[leftover], true).expect("a healthy store");

    run(&mut world);
    assert!(world.agreed());
    assert_eq!(world.core(LATECOMER).machine().payloads, [4]);
}

#[test]
fn what_no_replica_has_costs_only_itself() {
    for (index, values, lost) in [(2, 30, vec![2]), (30, 29, Vec::new())] {
        let mut world = filled(30);
        for node in NODES.into_iter() {
            rot(&mut world, node, RecordId::Entry(GROUP, 0, index));
        }
        run(&mut world);
        assert!(world.agreed());
        assert_eq!(core(&mut world, NodeId(1)).machine().payloads.len(), values);
        assert_eq!(
            core(&mut world, NodeId(1))
                .lost_entry_indexes()
                .collect::<Vec<_>>(),
            lost
        );
    }
    let mut world = filled(30);
    rot_snapshots(&mut world, &NODES);
    run(&mut world);
    assert!(world.agreed());
    world.check();
}

#[test]
fn a_damaged_entry_that_was_not_committed_is_dropped() {
    let mut world = filled(3);
    assert!(world.propose(100));
    world.packets.clear();
    world.write(NodeId(1));
    rot(&mut world, NodeId(1), RecordId::Entry(GROUP, 0, 5));
    world.settle();
    assert_eq!(core(&mut world, NodeId(1)).status().last_index, 4);
    world.heal();
    world.check();
}

#[test]
fn a_repair_after_a_restart_does_not_wait_for_entries_that_the_replica_has_removed() {
    let (gone, restarted, behind) = (NodeId(1), NodeId(2), NodeId(3));
    let mut world = filled(0);
    world.crash(behind);
    world.event(gone, Event::PeerDown(behind));

    // The entry at `index` is live in the snapshot, and compacted.
    assert!(world.propose(2));
    let index = world.core(gone).status().last_index;
    for _ in 0..100 {
        assert!(world.propose(5));
        world.settle();
    }
    core(&mut world, restarted).request_space_reclaim(true);
    world.poll(restarted);

    // The first value frees the entry, and the others bring on its removal.
    for value in [3, 5, 5, 5] {
        assert!(world.propose(value));
        world.settle();
    }
    let store = world.replicas[&restarted].store.clone();
    assert_eq!(store.entry(GROUP, 0, index).expect("a healthy store"), None);
    store.write(&[], true).expect("a healthy store");

    world.crash(gone);
    world.crash(restarted);
    world.open(restarted);
    world.open(behind);
    for node in [restarted, behind] {
        world.event(node, Event::PeerDown(gone));
    }
    world.event(restarted, unreadable_entry(index));
    run(&mut world);

    assert!(world.propose(4), "the majority has a leader");
    world.heal();
    world.check();
}

#[test]
fn a_repair_pauses_only_if_the_device_fails_at_the_same_entry_again() {
    let node = NodeId(2);
    let mut world = filled(30);
    let fail_read = |world: &mut World, index| {
        world.event(node, unreadable_entry(index));
        world.settle();
    };

    for index in [10, 11] {
        fail_read(&mut world, index);
        assert!(!core(&mut world, node).is_repairing(), "entry {index}");
    }

    fail_read(&mut world, 11);
    for _ in 0..10 {
        assert!(core(&mut world, node).is_repairing());
        world.event(node, Event::Tick);
        world.settle();
    }
    assert!(!core(&mut world, node).is_repairing());
    world.heal();
    world.check();
}
