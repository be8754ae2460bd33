//! BEGIN, COMMIT and ABORT. A transaction's frames wait in memory.
//!
//! A commit is not atomic. It publishes first, and settles only once all its messages are
//! confirmed. So a worker that forwards a message in a transaction may repeat it, but cannot lose
//! it.

use std::collections::BTreeMap;

use warren_session::session::{Reason, Refusal};

use super::{Action, Connection, TASK_BYTES, Task};
use crate::codec::Frame;
use crate::fault::Fault;

/// The open transactions.
#[derive(Default)]
pub(super) struct Transactions {
    by_name: BTreeMap<String, Transaction>,
    bytes: usize,
}

#[derive(Default)]
struct Transaction {
    sends: Vec<Task>,
    settlements: Vec<Task>,
    /// Its part of [`Transactions::bytes`].
    bytes: usize,
}

impl Transactions {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn remove(&mut self, name: &str) -> Result<Transaction, Fault> {
        self.by_name
            .remove(name)
            .inspect(|removed| self.bytes -= removed.bytes)
            .ok_or_else(|| unknown(name))
    }

    /// Counts more memory for a transaction.
    fn grow(
        &mut self,
        name: &str,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<&mut Transaction, Fault> {
        let transaction = self.by_name.get_mut(name).ok_or_else(|| unknown(name))?;
        (transaction.bytes, self.bytes) = (transaction.bytes + bytes, self.bytes + bytes);
        if self.bytes > bytes_max {
            return Err(too_large(format!(
                "open transactions of {} bytes exceed the maximum of {bytes_max}",
                self.bytes
            )));
        }
        Ok(transaction)
    }
}

fn name_of(frame: &Frame) -> Result<&str, Fault> {
    frame
        .header("transaction")
        .ok_or_else(|| Fault::missing("Missing transaction", frame.command(), "transaction"))
}

fn unknown(name: &str) -> Fault {
    Fault::of_frame(
        "Bad transaction",
        format!("Invalid transaction identifier: \"{name:.300}\""),
    )
}

fn too_large(text: String) -> Fault {
    Refusal::new(Reason::PreconditionFailed, text).into()
}

impl Connection {
    pub(super) fn begin(&mut self, frame: &Frame) -> Result<Action, Fault> {
        let name = name_of(frame)?;
        if self.transactions.by_name.contains_key(name) {
            return Err(Fault::of_frame(
                "Bad transaction",
                format!("\"{name:.300}\" was open already, and is aborted"),
            ));
        }
        self.transactions
            .by_name
            .insert(name.to_owned(), Transaction::default());
        self.transactions.grow(
            name,
            TASK_BYTES + name.len(),
            self.session.limits().transaction_bytes_max,
        )?;
        Ok(Action::Done)
    }

    pub(super) fn hold_back(&mut self, name: &str, task: Task) -> Result<(), Fault> {
        let limits = self.session.limits();
        let count_max = limits.transaction_messages_max;
        let bytes_max = limits.transaction_bytes_max;
        let transaction = self.transactions.grow(name, task.bytes, bytes_max)?;
        match task.action {
            Action::Send(_) if count_max > 0 && transaction.sends.len() >= count_max => {
                return Err(too_large(format!(
                    "a transaction may have at most {count_max} messages"
                )));
            }
            Action::Send(_) => transaction.sends.push(task),
            _ => transaction.settlements.push(task),
        }
        Ok(())
    }

    pub(super) fn commit(&mut self, frame: &Frame) -> Result<Action, Fault> {
        let Transaction {
            sends, settlements, ..
        } = self.transactions.remove(name_of(frame)?)?;
        let is_awaited = !settlements.is_empty() || frame.header("receipt").is_some();
        let wait = Task {
            action: Action::AwaitConfirms(self.sends.next()),
            receipt: None,
            bytes: 0,
        };
        sends
            .into_iter()
            .chain(is_awaited.then_some(wait))
            .chain(settlements)
            .for_each(|task| self.push(task));
        Ok(Action::Done)
    }

    pub(super) fn abort(&mut self, frame: &Frame) -> Result<Action, Fault> {
        self.transactions
            .remove(name_of(frame)?)
            .map(|_| Action::Done)
    }

    /// Aborts the transaction of a refused frame. Its COMMIT may be on its way already, and must
    /// not perform the rest.
    pub(super) fn spoil_transaction(&mut self, frame: &Frame) {
        let _none_was_open = self.abort(frame);
    }
}
