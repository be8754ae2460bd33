//! What the model replies to a command that it has applied before.

use super::*;

impl Model {
    pub(super) fn repeat_reply(&mut self, session: SessionId, seq: u64, command: &Command<'_>) {
        let kind = match command {
            Command::Publish { .. }
            | Command::Settle { .. }
            | Command::Written(_)
            | Command::Grant(_)
            | Command::RepliesReceived(_) => {
                return;
            }
            Command::Get(_) | Command::Purge | Command::Stat if self.ended => return,
            Command::Attach(attach) => {
                let known = self
                    .consumers_of(session)
                    .iter()
                    .any(|(number, _)| *number == attach.consumer);
                if known {
                    ReplyKind::Attached(queue::Attached { offset: None })
                } else if !self.ended
                    && self
                        .attached()
                        .all(|other| !attach.exclusive && !other.attach.exclusive)
                {
                    ReplyKind::Cancelled(queue::Cancelled::default())
                } else {
                    ReplyKind::AttachRefused(queue::AttachRefused {
                        exclusive: !self.ended,
                    })
                }
            }
            Command::Cancel(_) => ReplyKind::Cancelled(queue::Cancelled {
                queue_ended: self.ended,
            }),
            Command::Get(_) => {
                let mine = |message: &Message| {
                    message.holder.is_some_and(|holder| {
                        (holder.session, holder.consumer, holder.delivery) == (session, 0, seq)
                    })
                };
                match self.messages.iter().find(|(_, message)| mine(message)) {
                    Some((number, _)) => {
                        self.effects.push(self.deliver_effect(*number));
                        ReplyKind::GetOk(queue::GetOk {
                            ready: self.ready(),
                        })
                    }
                    None => ReplyKind::GetAgain(queue::GetAgain {}),
                }
            }
            Command::Purge => ReplyKind::Purged(queue::Purged { count: None }),
            Command::Stat => return self.stat(session, seq),
            Command::Delete(_) if self.ended => ReplyKind::Deleted(queue::Deleted::default()),
            Command::Delete(delete) => {
                let (ready, _, consumers) = self.counts();
                let ready = ready + self.delayed();
                let in_use = delete.if_unused && consumers > 0;
                let not_empty = delete.if_empty && ready > 0;
                // The refusal of a duplicate delete must still give a reason. If neither reason
                // applies any more, it reports `in_use` if the request set `if_unused`, and
                // `not_empty` otherwise.
                let neither = !in_use && !not_empty;
                let in_use =
                    in_use || neither && delete.if_unused && !(delete.if_empty && ready > 0);
                let not_empty = not_empty || neither && !delete.if_unused;
                ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty })
            }
            Command::SessionDown(..)
            | Command::NodeDown { .. }
            | Command::NodeUnreachable { .. }
            | Command::ClockLag(_)
            | Command::Tick
            | Command::RemoveDeadLetters(..)
            | Command::KnownDamage(_)
            | Command::EntriesLost(_)
            | Command::PartsLost(..)
            | Command::MessagesLost(_)
            | Command::ChangeBackup(_)
            | Command::EarlyReceipts(_)
            | Command::Fenced(_)
            | Command::Modify(_)
            | Command::Restore { .. }
            | Command::Append { .. }
            | Command::Lease(_)
            | Command::Read(_)
            | Command::EndHandover
            | Command::Call { .. }
            | Command::Room(_)
            | Command::Act(_)
            | Command::Configure(_) => {
                panic!("not a command of these tests' sessions")
            }
        };
        self.reply(session, seq, kind);
    }

    pub(super) fn report_refused(&mut self, session: SessionId) {
        let refused = self.refused.get(&session).cloned().unwrap_or_default();
        if self.ended && !refused.is_empty() {
            self.reply(session, 0, ReplyKind::Deleted(queue::Deleted::default()));
        }
        for range in refused {
            self.effects.push(Effect::Refused { session, range });
        }
    }
}
