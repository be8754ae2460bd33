//! Finds ties: two policies with the same priority that both match an object, and that no other
//! policy outranks. Warren applies the one whose name sorts first; RabbitMQ may apply either.

use std::collections::BTreeMap;

use warren_machines::metadata::{Catalog, Policy, Queue, SetPolicy};

use super::findings::{FINDINGS_MAX, policy_noun, warning};
use super::object::{Object, Objects};
use crate::findings::FindingRow;

/// Two policies between which only their names decide.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tie {
    is_operator: bool,
    winner: String,
    loser: String,
    priority: i64,
}

impl Tie {
    pub(super) fn new(winner: &SetPolicy, loser: &SetPolicy) -> Self {
        Self {
            is_operator: winner.operator,
            winner: winner.name.clone(),
            loser: loser.name.clone(),
            priority: winner.priority,
        }
    }

    /// The tie between `winner`, which `object` has, and the first of `policies` that ties with it.
    pub(super) fn find(object: Object<'_>, winner: &Policy, policies: &[&Policy]) -> Option<Self> {
        let winner = &winner.submitted;
        let loser = policies.iter().find(|other| {
            other.submitted.priority == winner.priority
                && other.submitted.name != winner.name
                && object.is_matched_by(other)
        })?;
        Some(Self::new(winner, &loser.submitted))
    }

    pub(super) fn finding(&self, objects: &Objects) -> FindingRow {
        let Self {
            winner,
            loser,
            priority,
            ..
        } = self;
        let noun = policy_noun(self.is_operator);
        warning(
            format!(
                "The {noun} '{winner}' ties with '{loser}' at priority {priority} for {objects}. \
                 Only '{winner}' applies, because its name sorts first; RabbitMQ may choose either"
            ),
            "Give the one that should apply a higher priority",
        )
    }
}

/// The findings about ties for one queue.
pub(crate) fn of_queue(catalog: &Catalog, queue: &Queue) -> Vec<FindingRow> {
    let ties = count_ties(catalog, &queue.vhost, &[Object::Queue(queue)]);
    ties.iter()
        .map(|(tie, objects)| tie.finding(objects))
        .collect()
}

/// The notes of a migration's plan about all ties in a vhost. The work grows with the number of its
/// objects.
pub fn notes_for_vhost(catalog: &Catalog, vhost: &str) -> Vec<String> {
    let objects: Vec<Object<'_>> = Object::all(catalog, vhost).collect();
    let ties = count_ties(catalog, vhost, &objects);

    let mut notes = Vec::new();
    for (tie, objects) in ties.iter().take(FINDINGS_MAX) {
        let FindingRow {
            finding, advice, ..
        } = tie.finding(objects);
        notes.push(format!("{finding}. {advice}, at the source"));
    }
    if ties.len() > FINDINGS_MAX {
        let left_out = ties.len() - FINDINGS_MAX;
        notes.push(format!("ties of policies that are not shown: {left_out}"));
    }
    notes
}

/// The ties among the user policies and among the operator policies of `objects`.
fn count_ties(catalog: &Catalog, vhost: &str, objects: &[Object<'_>]) -> BTreeMap<Tie, Objects> {
    let mut ties: BTreeMap<Tie, Objects> = BTreeMap::new();
    for is_operator in [false, true] {
        let policies: Vec<&Policy> = catalog
            .policies(vhost, is_operator)
            .map(AsRef::as_ref)
            .collect();
        for &object in objects {
            if let Some(winner) = object.policy(is_operator)
                && let Some(tie) = Tie::find(object, winner, &policies)
            {
                ties.entry(tie).or_default().add(object);
            }
        }
    }
    ties
}
