//! How the model applies a session's batch, and each command in it.

use super::*;

impl Model {
    /// Applies a batch without malformed commands.
    pub(in crate::queue::tests) fn batch(
        &mut self,
        session: SessionId,
        first_seq: u64,
        commands: &[(Command<'_>, LogRef)],
    ) {
        if self.ended_sessions.contains(&session) {
            return;
        }
        if self.is_forgotten(session) {
            self.effects
                .push(crate::base::sessions::session_lost_notice(session));
            return;
        }
        let last_seq = self.last_seq(session);
        if first_seq > last_seq + 1 {
            self.report_refused(session);
            self.effects.push(Effect::SequenceGap {
                session,
                expected_seq: last_seq + 1,
            });
            return;
        }
        for ((command, log_ref), seq) in commands.iter().zip(first_seq..) {
            if seq > last_seq {
                self.command(session, seq, command, *log_ref);
                self.deliver_ready();
                self.answer_grant();
            } else {
                self.repeat_reply(session, seq, command);
            }
        }
        let last_applied_seq = last_seq.max(first_seq + commands.len() as u64 - 1);
        self.last_seqs.insert(session, last_applied_seq);
        self.report_refused(session);
        self.effects.push(Effect::Applied {
            session,
            last_applied_seq,
        });
    }

    fn command(&mut self, session: SessionId, seq: u64, command: &Command<'_>, log_ref: LogRef) {
        match command {
            Command::Publish { payload, .. } => {
                if self.ended {
                    NumberRange::append_number(self.refused.entry(session).or_default(), seq);
                } else {
                    self.publish(session, seq, payload, log_ref);
                }
            }
            Command::Get(_) | Command::Purge | Command::Stat if self.ended => {}
            Command::RepliesReceived(heard) => {
                if let Some(refused) = self.refused.get_mut(&session) {
                    refused.retain(|range| range.numbers().any(|number| number > heard.upto));
                }
            }
            Command::Settle { outcome, ranges } => {
                for number in ranges.iter().flat_map(|range| range.numbers()) {
                    if !self.unacked_by(session).contains(&number) {
                        continue;
                    }
                    match outcome {
                        Outcome::Ack => {
                            self.messages.remove(&number);
                            self.update_rotation();
                        }
                        Outcome::Decline => unreachable!("it is not generated"),
                        Outcome::Discard => {
                            self.remove_dead(number, DeadLetterReason::Rejected);
                            self.update_rotation();
                        }
                        Outcome::Reject => self.requeue(number, Return::Rejected),
                        Outcome::Release => self.requeue(number, Return::Released),
                        Outcome::Abandon => self.requeue(number, Return::Abandoned),
                    }
                }
            }
            Command::Attach(attach) => {
                let kind = self.attach(session, attach);
                self.reply(session, seq, kind);
            }
            Command::Cancel(cancel) => {
                let is_last = self
                    .attached()
                    .map(|consumer| (consumer.session, consumer.attach.consumer))
                    .eq([(session, cancel.consumer)]);
                let queue_ended = self.ended || (self.config.auto_delete && is_last);
                self.reply(
                    session,
                    seq,
                    ReplyKind::Cancelled(queue::Cancelled { queue_ended }),
                );
                let mine = |consumer: &&mut ModelConsumer| {
                    (consumer.session, consumer.attach.consumer) == (session, cancel.consumer)
                };
                let Some(consumer) = self.consumers.iter_mut().find(mine) else {
                    return;
                };
                let was_cancelled = std::mem::replace(&mut consumer.cancelled, true);
                if cancel.requeue {
                    let of = |message: &Message| {
                        message.holder.is_some_and(|holder| {
                            (holder.session, holder.consumer) == (session, cancel.consumer)
                        })
                    };
                    let unacked = self.messages.iter().filter(|(_, message)| of(message));
                    for number in unacked.map(|(number, _)| *number).collect::<Vec<_>>() {
                        self.requeue(number, Return::ConsumerClosed);
                    }
                }
                self.update_rotation();
                if !was_cancelled {
                    self.record_use();
                    self.end_if_unused();
                }
            }
            Command::Get(get) => match self.get(session, seq) {
                Some(number) => {
                    if get.no_ack {
                        self.messages.remove(&number);
                    }
                    let ready = self.ready();
                    self.reply(session, seq, ReplyKind::GetOk(queue::GetOk { ready }));
                }
                None => self.reply(session, seq, ReplyKind::GetEmpty(queue::GetEmpty {})),
            },
            Command::Purge => {
                let count = Some(self.ready() + self.delayed());
                self.messages.retain(|_, message| message.holder.is_some());
                self.reply(session, seq, ReplyKind::Purged(queue::Purged { count }));
            }
            Command::Stat => {
                self.record_use();
                self.stat(session, seq);
            }
            Command::Delete(delete) => {
                let (ready, _, consumers) = self.counts();
                let ready = ready + self.delayed();
                let in_use = delete.if_unused && consumers > 0;
                let not_empty = delete.if_empty && ready > 0;
                if in_use || not_empty {
                    self.reply(
                        session,
                        seq,
                        ReplyKind::DeleteRefused(queue::DeleteRefused { in_use, not_empty }),
                    );
                    return;
                }
                self.reply(
                    session,
                    seq,
                    ReplyKind::Deleted(queue::Deleted {
                        count: ready,
                        removed: Some(self.messages.len() as u64),
                    }),
                );
                if !self.ended {
                    self.end();
                }
            }
            Command::Written(credit) => {
                let mine = |consumer: &&mut ModelConsumer| {
                    (consumer.session, consumer.attach.consumer) == (session, credit.consumer)
                };
                if let Some(consumer) = self.consumers.iter_mut().find(mine) {
                    consumer.written = consumer.written.max(credit.written.min(consumer.last_id));
                }
            }
            Command::Grant(grant) => {
                let mine = |consumer: &&mut ModelConsumer| {
                    (consumer.session, consumer.attach.consumer) == (session, grant.consumer)
                        && !consumer.cancelled
                };
                if let Some(consumer) = self.consumers.iter_mut().find(mine) {
                    consumer.attach.allowance = grant.allowance;
                    consumer.attach.more_waits_sent = false;
                    consumer.attach.is_echo_due =
                        std::mem::replace(&mut consumer.attach.echo, grant.echo) != grant.echo;
                }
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
        }
    }

    fn answer_grant(&mut self) {
        if let Some(at) = self
            .consumers
            .iter()
            .position(|consumer| consumer.attach.is_echo_due)
        {
            self.consumers[at].attach.is_echo_due = false;
            self.effects.push(self.granted(&self.consumers[at]));
        }
    }

    pub(super) fn granted(&self, of: &ModelConsumer) -> Effect {
        let ready = self.ready();
        let granted = queue::Granted {
            consumer: of.attach.consumer,
            echo: of.attach.echo,
            last: of.last_id,
            ready,
        };
        Effect::Reply {
            session: of.session,
            seq: 0,
            reply: queue::Reply {
                kind: Some(ReplyKind::Granted(granted)),
            },
        }
    }

    fn get(&mut self, session: SessionId, seq: u64) -> Option<u64> {
        self.record_use();
        self.add_unacked(session, 0, seq)
    }

    pub(super) fn stat(&mut self, session: SessionId, seq: u64) {
        let (ready, _, consumers) = self.counts();
        self.reply(
            session,
            seq,
            ReplyKind::Stats(queue::Stats { ready, consumers }),
        );
    }
}
