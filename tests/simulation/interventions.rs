//! What an operator's pauses, moves and discards promise. The operator is in
//! `world/interventions.rs`, and acts only on the queue [`SOURCE`].

use std::collections::{BTreeMap, BTreeSet};

use warren_machines::base::MessageBalance;
use warren_proto::queue::Acted;
use warren_proto::record::RemovalReason;

use crate::checker::MessageId;

/// The index of the queue that the operator pauses, and takes messages from.
pub(crate) const SOURCE: usize = 0;

/// What the operator does with a selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Order {
    Discard,
    /// A move to the queue with this index.
    MoveTo(usize),
    /// A move to a queue that does not exist.
    MoveToMissing,
}

/// Checks what clients get against what the operator has ordered.
#[derive(Default)]
pub(crate) struct Promises {
    /// From a pause's answer until its resume is sent: the messages that no consumer may get.
    held_back: Option<BTreeSet<MessageId>>,
    /// The orders that were sent for each message, whatever became of them.
    orders: BTreeMap<MessageId, BTreeSet<Order>>,
    /// The messages that another queue has delivered, with that queue.
    moved: BTreeMap<MessageId, usize>,
    discards: ExpectedCount,
    moves: ExpectedCount,
}

/// How many messages have left the source for one reason, according to its answers.
#[derive(Debug, Default)]
struct ExpectedCount {
    done: u64,
    /// The messages whose action was pending, or whose command has had no answer.
    uncertain: u64,
}

impl ExpectedCount {
    fn allows(&self, count: u64) -> bool {
        (self.done..=self.done + self.uncertain).contains(&count)
    }
}

impl Promises {
    /// Records the answer to a pause. `ready` are messages that no consumer had got by then.
    pub(crate) fn on_paused(&mut self, ready: BTreeSet<MessageId>) {
        self.held_back = Some(ready);
    }

    pub(crate) fn on_resume_sent(&mut self) {
        self.held_back = None;
    }

    pub(crate) fn on_published(&mut self, id: MessageId) {
        if let Some(held_back) = &mut self.held_back {
            held_back.insert(id);
        }
    }

    pub(crate) fn on_order_sent(&mut self, id: MessageId, order: Order) {
        self.orders.entry(id).or_default().insert(order);
    }

    pub(crate) fn was_selected(&self, id: MessageId) -> bool {
        self.orders.contains_key(&id)
    }

    /// The messages that may be gone without an acknowledgement.
    pub(crate) fn selected_for_discard(&self) -> Vec<MessageId> {
        let ids = self.orders.keys().copied();
        ids.filter(|id| self.has_order(*id, Order::Discard))
            .collect()
    }

    fn has_order(&self, id: MessageId, order: Order) -> bool {
        self.orders
            .get(&id)
            .is_some_and(|orders| orders.contains(&order))
    }

    /// Checks the answer to an order for `count` messages; `None` if none has come.
    pub(crate) fn check_answer(
        &mut self,
        order: Order,
        count: u32,
        answer: Option<Acted>,
    ) -> Result<(), String> {
        let expected = match order {
            Order::Discard => &mut self.discards,
            Order::MoveTo(_) | Order::MoveToMissing => &mut self.moves,
        };
        let Some(answer) = answer else {
            expected.uncertain += u64::from(count);
            return Ok(());
        };
        expected.done += u64::from(answer.done);
        expected.uncertain += u64::from(answer.pending);

        let stayed = answer.unsuited + answer.refused + answer.without_target;
        let sum = answer.done + answer.pending + answer.gone + stayed;
        let is_complete = if answer.is_stale {
            sum == 0
        } else {
            sum == count
        };
        if !is_complete || (order == Order::MoveToMissing && answer.done > 0) {
            return Err(format!(
                "{order:?} for {count} messages is answered with {answer:?}"
            ));
        }
        Ok(())
    }

    /// Checks a delivery from the queue with this index. What reaches a doubted client may have been
    /// on its way for long, while the queue has taken the message back.
    pub(crate) fn check_delivery(
        &mut self,
        id: MessageId,
        queue: usize,
        is_doubted: bool,
    ) -> Result<(), String> {
        if queue != id.queue {
            if !self.has_order(id, Order::MoveTo(queue)) {
                return Err(format!("nobody has moved {id:?} to queue {queue}"));
            }
            let first = *self.moved.entry(id).or_insert(queue);
            if first != queue {
                return Err(format!("{id:?} is in the queues {first} and {queue}"));
            }
            return Ok(());
        }

        if queue != SOURCE || is_doubted {
            return Ok(());
        }
        if let Some(target) = self.moved.get(&id) {
            return Err(format!("{id:?} is in queue {target}, and in its source"));
        }
        // A message that was on its way at the pause may arrive, but only once.
        if let Some(held_back) = &mut self.held_back
            && !held_back.insert(id)
        {
            return Err(format!("{id:?} is delivered by a paused queue"));
        }
        Ok(())
    }

    /// Compares the balance of the drained source with its answers, and with what the targets have
    /// delivered.
    pub(crate) fn check_balance(&self, balance: &MessageBalance) -> Result<(), String> {
        let discarded = balance.gone[RemovalReason::Discarded];
        let moved = balance.gone[RemovalReason::Moved];
        if !self.discards.allows(discarded) || !self.moves.allows(moved) {
            return Err(format!(
                "the source has discarded {discarded} and moved {moved} messages, but has answered \
                 {:?} and {:?}",
                self.discards, self.moves
            ));
        }
        let arrived = self.moved.len() as u64;
        if arrived != moved {
            return Err(format!(
                "the source has moved {moved} messages, and {arrived} have arrived"
            ));
        }
        Ok(())
    }
}
