//! A stream's consumer groups. A group's *members* are consumers, of which one is active at a time.
//!
//! ```text
//!   no member is active ── Turn ──▶ one is ── another one is due: Turn is over ──▶ it steps down ── release ──┐
//!            ▲                        └── it ends ──┐                                  └── it ends ──┐        │
//!            └──────────────────────────────────────┴────────────────────────────────────────────────┴────────┘
//! ```
//!
//! A *turn* is the time for which one member is active. The member that is due is the one at the
//! position `partition` (0 without one) modulo the number of members, in the order
//! of their arrival. No other member gets a turn before the active one has released its own or has
//! ended, so its last stored offset is in the log by then.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use serde::{Deserialize, Serialize};
use warren_proto::queue::{Member, Turn, reply::Kind as ReplyKind};
use warren_proto::record::SessionId;

use crate::base::snapshot::COUNTER_VALUE_MAX;
use crate::base::{Base, Effect};

/// Identifies a consumer in a consumer group: its session, and that session's number for the
/// consumer.
type GroupMemberId = (SessionId, u32);

/// One consumer group of a stream. It is removed when its last consumer leaves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ConsumerGroup {
    /// The group's consumers, in the order in which they have joined.
    pub members: Vec<GroupMemberId>,
    /// The stream's position among the partitions of a super stream, as the first member gave it.
    pub partition: Option<u32>,
    /// The consumer that gets the messages. It is `None` only while a command is applied.
    pub active: Option<GroupMemberId>,
    /// How often a consumer of the group has become the active one. This numbers the *turn* of the
    /// present one.
    turn: u64,
    /// Whether the active consumer was told to step down.
    is_over: bool,
}

/// All consumer groups of a stream.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ConsumerGroups {
    pub(super) by_name: BTreeMap<String, ConsumerGroup>,
    /// The names of the groups that the current command has changed.
    #[serde(skip)]
    changed_groups: BTreeSet<String>,
}

impl ConsumerGroups {
    /// Adds a consumer to the group that `member` names, and creates the group if it is new.
    pub(super) fn join(&mut self, id: GroupMemberId, member: &Member) {
        let group = self
            .by_name
            .entry(member.group.clone())
            .or_insert_with(|| ConsumerGroup {
                partition: member.partition,
                ..ConsumerGroup::default()
            });
        group.members.push(id);
        self.changed_groups.insert(member.group.clone());
    }

    /// Removes a consumer from the group with this name.
    pub(super) fn leave(&mut self, id: GroupMemberId, name: &str) {
        let Some(group) = self.by_name.get_mut(name) else {
            return;
        };
        group.members.retain(|member| *member != id);
        if group.active == Some(id) {
            group.active = None;
        }
        self.changed_groups.insert(name.to_owned());
    }

    /// Records that the active consumer of a group has stepped down as it was told to. `turn` is
    /// the number that it got when it became active. A late or repeated release changes nothing.
    pub(super) fn release_active_consumer(&mut self, id: GroupMemberId, name: &str, turn: u64) {
        let Some(group) = self.by_name.get_mut(name) else {
            return;
        };
        if !group.is_over || group.turn != turn {
            return;
        }
        if group.active == Some(id) {
            group.active = None;
        }
        self.changed_groups.insert(name.to_owned());
    }

    /// Re-elects the active consumer in each group that the current command has changed, and
    /// removes the groups without consumers.
    #[inline]
    pub(super) fn update_active_consumers(&mut self, out: &mut Vec<Effect>) {
        while let Some(name) = self.changed_groups.pop_first() {
            let Some(group) = self.by_name.get_mut(&name) else {
                continue;
            };
            if group.members.is_empty() {
                self.by_name.remove(&name);
            } else {
                group.update_active_consumer(out);
            }
        }
    }

    /// Checks groups from a snapshot: each has an active member, and all its members are consumers
    /// that have joined it.
    pub(super) fn is_valid(&self, base: &Base) -> bool {
        self.by_name.iter().all(|(name, group)| {
            let has_active = group
                .active
                .is_some_and(|active| group.members.contains(&active));
            let have_joined = group
                .members
                .iter()
                .all(|id| consumer_group_name(base, *id) == Some(name));
            has_active && have_joined && group.turn <= COUNTER_VALUE_MAX
        })
    }
}

impl ConsumerGroup {
    /// Works out which consumer should be active. Activates it if none is active, or else asks a
    /// different active consumer to step down. The group must not be empty.
    fn update_active_consumer(&mut self, out: &mut Vec<Effect>) {
        let position = self.partition.unwrap_or(0) as usize % self.members.len();
        let due = self.members[position];
        match self.active {
            None => {
                self.active = Some(due);
                self.turn += 1;
                self.is_over = false;
                self.notify_active_consumer(out);
            }
            Some(active) if active != due && !self.is_over => {
                self.is_over = true;
                self.notify_active_consumer(out);
            }
            Some(_) => {}
        }
    }

    /// Tells the group's active consumer, if there is one, the number of its activation (its
    /// *turn*) and whether it has to step down.
    pub(super) fn notify_active_consumer(&self, out: &mut Vec<Effect>) {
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
pub(super) fn consumer_group_name(base: &Base, id: GroupMemberId) -> Option<&str> {
    let (session, consumer) = id;
    let member = base.attach_command(session, consumer)?.member.as_ref()?;
    Some(&member.group)
}
