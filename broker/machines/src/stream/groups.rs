//! A stream's consumer groups, in each of which one member is active at a time.
//!
//! ```text
//!   no member is active ── Turn ──▶ one is ── another one is due: Turn is over ──▶ it steps down ── release ──┐
//!            ▲                        └── it ends ──┐                                  └── it ends ──┐        │
//!            └──────────────────────────────────────┴────────────────────────────────────────────────┴────────┘
//! ```
//!
//! The member that is due is number `partition`, or 0, modulo the number of members, in the order
//! of their arrival. No other member gets a turn before the active one has released its own or has
//! ended, so its last stored offset is in the log by then.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use serde::{Deserialize, Serialize};
use warren_proto::queue::{Member, Turn, reply::Kind as ReplyKind};
use warren_proto::record::SessionId;

use crate::base::snapshot::NUMBER_MAX;
use crate::base::{Base, Effect};

/// A member's session, and that session's number for the consumer.
type MemberId = (SessionId, u32);

/// One consumer group. It ends with its last member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Group {
    /// In the order of their arrival.
    pub members: Vec<MemberId>,
    pub partition: Option<u32>,
    pub active: Option<MemberId>,
    /// The number of the active member's turn, and whether it has to step down.
    turn: u64,
    is_over: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ConsumerGroups {
    pub(super) by_name: BTreeMap<String, Group>,
    /// The groups that the current command has changed.
    #[serde(skip)]
    changed: BTreeSet<String>,
}

impl ConsumerGroups {
    pub(super) fn join(&mut self, id: MemberId, member: &Member) {
        let new = || Group {
            partition: member.partition,
            ..Group::default()
        };
        self.by_name
            .entry(member.group.clone())
            .or_insert_with(new)
            .members
            .push(id);
        self.changed.insert(member.group.clone());
    }

    pub(super) fn leave(&mut self, id: MemberId, name: &str) {
        let Some(group) = self.by_name.get_mut(name) else {
            return;
        };
        group.members.retain(|member| *member != id);
        group.active.take_if(|active| *active == id);
        self.changed.insert(name.to_owned());
    }

    /// The member has stepped down from the turn with this number. A late or repeated release
    /// changes nothing.
    pub(super) fn release(&mut self, id: MemberId, name: &str, turn: u64) {
        if let Some(group) = self
            .by_name
            .get_mut(name)
            .filter(|group| group.is_over && group.turn == turn)
        {
            group.active.take_if(|active| *active == id);
            self.changed.insert(name.to_owned());
        }
    }

    /// Begins and ends turns in the groups that have changed.
    #[inline]
    pub(super) fn update_turns(&mut self, out: &mut Vec<Effect>) {
        while let Some(name) = self.changed.pop_first() {
            let Some(group) = self
                .by_name
                .get_mut(&name)
                .filter(|group| !group.members.is_empty())
            else {
                self.by_name.remove(&name);
                continue;
            };
            let due = group.members[group.partition.unwrap_or(0) as usize % group.members.len()];
            match group.active {
                None => {
                    (group.active, group.turn, group.is_over) = (Some(due), group.turn + 1, false)
                }
                Some(active) if active != due && !group.is_over => group.is_over = true,
                Some(_) => continue,
            }
            group.notify_active(out);
        }
    }

    /// Whether groups from a snapshot have the consumers that have joined them, and each has an
    /// active one.
    pub(super) fn is_valid(&self, base: &Base) -> bool {
        self.by_name.iter().all(|(name, group)| {
            let has_joined = |(session, consumer): &MemberId| {
                group_name(base, (*session, *consumer)) == Some(name)
            };
            let is_active = group
                .active
                .is_some_and(|active| group.members.contains(&active));
            is_active && group.turn <= NUMBER_MAX && group.members.iter().all(has_joined)
        })
    }
}

impl Group {
    /// Tells the active member, if there is one, the number of its turn and whether it has to step
    /// down.
    pub(super) fn notify_active(&self, out: &mut Vec<Effect>) {
        let Some((session, consumer)) = self.active else {
            return;
        };
        let turn = Turn {
            consumer,
            number: self.turn,
            is_over: self.is_over,
        };
        let notice = ReplyKind::Answer(turn.encode_to_vec().into());
        out.push(Effect::notice(session, notice));
    }
}

/// The name of a consumer's group; `None` if the consumer has none, or has ended.
pub(super) fn group_name(base: &Base, (session, consumer): MemberId) -> Option<&str> {
    Some(&base.attached(session, consumer)?.member.as_ref()?.group)
}
