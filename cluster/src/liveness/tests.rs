//! Table tests: each line has an event and the effects that it must produce.
//!
//! Times are in ms: `unreachable_after_ms` is 1,000, `disconnected_after_ms` 500,
//! `local_pause_threshold_ms` 250. The time between two lines passes in ticks of 50 ms, or in a
//! single tick before a `pause`.

use super::*;

fn check(table: &str) {
    let options = Options {
        unreachable_after_ms: 1_000,
        disconnected_after_ms: 500,
        local_pause_threshold_ms: 250,
    };
    let mut liveness = FailureDetector::new(options);
    let mut ticked_ms = 0;
    for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (input, expected) = line.split_once("--").expect("a line is: event -- effects");
        let words: Vec<&str> = input.split_whitespace().collect();
        let number = |at: usize| words[at].parse::<u64>().expect("a number");
        let now_ms = number(0);
        let mut out = Vec::new();
        if words[1] == "pause" {
            ticked_ms = now_ms;
            liveness.handle_event(now_ms, Event::Tick, &mut out);
        }
        while ticked_ms + 50 <= now_ms {
            ticked_ms += 50;
            liveness.handle_event(ticked_ms, Event::Tick, &mut out);
        }
        match words[1] {
            "tick" | "pause" => {}
            "opened" => {
                liveness.handle_event(
                    now_ms,
                    Event::StreamOpened {
                        node: NodeId(number(2)),
                        incarnation: number(3),
                    },
                    &mut out,
                );
            }
            "closed" => {
                let event = Event::StreamClosed {
                    node: NodeId(number(2)),
                    incarnation: number(3),
                };
                liveness.handle_event(now_ms, event, &mut out);
            }
            "ended" => {
                let event = Event::IncarnationEnded {
                    node: NodeId(number(2)),
                    incarnation: number(3),
                };
                liveness.handle_event(now_ms, event, &mut out);
            }
            "refused" => liveness.handle_event(
                now_ms,
                Event::ConnectionRefused {
                    node: NodeId(number(2)),
                },
                &mut out,
            ),
            "heard" => {
                let event = Event::BytesReceived {
                    node: NodeId(number(2)),
                    incarnation: number(3),
                    received_at_ms: now_ms,
                };
                liveness.handle_event(now_ms, event, &mut out);
            }
            other => panic!("no such event: {other}"),
        }
        let said: Vec<String> = out
            .iter()
            .map(|effect| match effect {
                Effect::PeerStateChanged(node, PeerState::Up { incarnation }) => {
                    format!("{node} up {incarnation}")
                }
                Effect::PeerStateChanged(node, PeerState::Unreachable { incarnation }) => {
                    format!("{node} unreachable {incarnation}")
                }
                Effect::PeerStateChanged(node, PeerState::Dead { incarnation }) => {
                    format!("{node} dead {incarnation}")
                }
                Effect::PeerRestarted(node) => format!("{node} replaced"),
            })
            .collect();
        assert_eq!(said.join(", "), expected.trim(), "after: {line}");
    }
}

#[test]
fn a_silent_peer_is_unreachable_until_bytes_arrive() {
    check(
        "0    opened 2 7   -- 2 up 7
         900  heard 2 7    --
         1900 tick         --
         2000 tick         -- 2 unreachable 7
         2010 heard 2 7    --
         2050 tick         -- 2 up 7",
    );
}

#[test]
fn a_killed_process_is_dead_at_once() {
    check(
        "0    opened 2 7           -- 2 up 7
         0    opened 2 7           --
         100  closed 2 7           --
         101  closed 2 7           --
         102  refused 2            -- 2 dead 7
         110  refused 2            --
         2000 tick                 --
         3000 opened 2 8           -- 2 replaced, 2 up 8",
    );
}

#[test]
fn a_refused_connection_is_ignored_while_a_stream_is_open() {
    check(
        "0    opened 2 7           -- 2 up 7
         0    opened 2 7           --
         100  closed 2 7           --
         102  refused 2            --
         103  closed 2 7           --
         123  refused 2            -- 2 dead 7",
    );
}

#[test]
fn a_frozen_process_that_is_killed_after_its_streams_timed_out_is_dead() {
    check(
        "0    opened 2 7           -- 2 up 7
         1100 tick                 -- 2 unreachable 7
         3000 closed 2 7           --
         5000 refused 2            -- 2 dead 7",
    );
}

#[test]
fn a_disconnected_peer_is_unreachable_sooner_and_up_on_reconnect() {
    check(
        "0    opened 2 7           -- 2 up 7
         1000 heard 2 7            --
         1000 closed 2 7           --
         1500 tick                 --
         1600 tick                 -- 2 unreachable 7
         1700 opened 2 7           -- 2 up 7
         2600 tick                 --",
    );
}

#[test]
fn a_break_that_heals_in_time_is_not_seen() {
    check(
        "0    opened 2 7           -- 2 up 7
         400  closed 2 7           --
         800  tick                 --
         850  opened 2 7           --
         1800 tick                 --
         1900 tick                 -- 2 unreachable 7",
    );
}

#[test]
fn a_newer_incarnation_marks_the_old_one_dead() {
    check(
        "0    opened 2 7           -- 2 up 7
         0    opened 2 7           --
         100  opened 2 8           -- 2 dead 7, 2 replaced, 2 up 8
         101  closed 2 7           --
         102  closed 2 7           --
         103  refused 2            --
         104  heard 2 7            --
         105  opened 2 7           --
         200  closed 2 8           --
         201  refused 2            -- 2 dead 8",
    );
}

#[test]
fn an_incarnation_wrongly_declared_dead_is_up_again() {
    check(
        "0    opened 2 7           -- 2 up 7
         100  closed 2 7           --
         101  refused 2            -- 2 dead 7
         200  opened 2 7           -- 2 up 7",
    );
}

#[test]
fn the_return_of_a_dead_peer_casts_doubt_on_earlier_refusals() {
    check(
        "0    opened 2 7           -- 2 up 7
         0    opened 3 9           -- 3 up 9
         100  closed 2 7           --
         100  closed 3 9           --
         101  refused 2            -- 2 dead 7
         101  refused 3            -- 3 dead 9
         200  opened 2 7           -- 3 unreachable 9, 2 up 7
         300  tick                 --
         400  refused 3            -- 3 dead 9",
    );
}

#[test]
fn our_own_pause_makes_no_peer_unreachable() {
    check(
        "0     opened 2 7   -- 2 up 7
         100   tick         --
         60100 pause        --
         61000 tick         --
         61150 tick         -- 2 unreachable 7
         62000 heard 2 7    --
         62050 tick         -- 2 up 7",
    );
}

#[test]
fn peers_are_told_apart() {
    check(
        "0    opened 2 7           -- 2 up 7
         0    opened 3 9           -- 3 up 9
         0    refused 4            --
         0    heard 4 1            --
         900  heard 3 9            --
         1100 tick                 -- 2 unreachable 7
         1200 closed 3 9           --
         1201 refused 3            -- 3 dead 9",
    );
}

#[test]
fn a_stale_incarnation_is_not_admitted() {
    let mut liveness = FailureDetector::new(Options {
        unreachable_after_ms: 1_000,
        disconnected_after_ms: 500,
        local_pause_threshold_ms: 250,
    });
    assert_eq!(liveness.check_incarnation_current(NodeId(2), 1), Ok(()));
    liveness.handle_event(
        0,
        Event::StreamOpened {
            node: NodeId(2),
            incarnation: 7,
        },
        &mut Vec::new(),
    );
    assert_eq!(
        liveness.check_incarnation_current(NodeId(2), 6),
        Err(StaleIncarnation {
            claimed: 6,
            seen: 7
        })
    );
    assert_eq!(liveness.check_incarnation_current(NodeId(2), 7), Ok(()));
    assert_eq!(liveness.check_incarnation_current(NodeId(2), 8), Ok(()));
    assert_eq!(
        liveness.states().collect::<Vec<_>>(),
        [(NodeId(2), PeerState::Up { incarnation: 7 })]
    );
}

#[test]
fn a_stopped_node_reports_which_incarnations_have_ended() {
    check(
        "0    opened 2 7           -- 2 up 7
         100  closed 2 7           --
         110  ended 2 6            --
         120  ended 2 7            -- 2 dead 7
         130  ended 2 7            --
         140  ended 3 7            --
         2000 tick                 --
         3000 opened 2 8           -- 2 replaced, 2 up 8",
    );
}
