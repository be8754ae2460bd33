//! The model's crashes, suspects and probations.

use super::*;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Suspicion {
    crashes: u32,
    pub(super) excuses: u32,
    doubts: u32,
    /// How many suspects a probation may take from this one on; `None`: any number.
    room: Option<u64>,
    /// If the message has got a long probation: at which crash, and how many times as long.
    long_probation: Option<(u32, u64)>,
}

#[derive(Clone, Debug)]
pub(super) struct Probation {
    suspects: Vec<u64>,
    room: u64,
    ends_at_ms: u64,
}

impl Model {
    pub(super) fn is_paused(&self, session: SessionId) -> bool {
        let probation = self.probations.get(&session);
        probation.is_some_and(|probation| probation.room == 0)
    }

    pub(super) fn next_probation_end_ms(&self) -> Option<u64> {
        let probations = self.probations.values();
        probations.map(|probation| probation.ends_at_ms).min()
    }

    pub(super) fn put_on_probation_if_suspect(&mut self, session: SessionId, seq: u64) {
        let Some(limit) = self.config.settings.delivery_limit else {
            return;
        };
        let message = &self.messages[&seq];
        let Suspicion {
            crashes,
            room,
            long_probation,
            ..
        } = message.suspicion;
        if !self.is_suspect(seq, limit) {
            return;
        }
        let survived = self.survived_probations.get(&session).copied().unwrap_or(0);
        let probation = self.probations.entry(session).or_insert_with(|| Probation {
            suspects: Vec::new(),
            room: 8u64.saturating_pow(survived),
            ends_at_ms: 0,
        });
        probation.suspects.push(seq);
        probation.room = probation.room.min(room.unwrap_or(u64::MAX)) - 1;
        let factor = match long_probation {
            Some((at_crash, factor)) if at_crash == crashes => factor,
            _ => 1,
        };
        let ends_at_ms = self.time_ms + factor * (2_000 + 250 * u64::from(crashes.min(20)));
        probation.ends_at_ms = probation.ends_at_ms.max(ends_at_ms);
    }

    /// Takes the settled suspects out of the probations, and ends those that have none left.
    pub(super) fn end_settled_probations(&mut self) {
        let is_held = |seq: &u64| {
            let message = self.messages.get(seq);
            message.is_some_and(|message| message.holder.is_some())
        };
        self.probations.retain(|_, probation| {
            probation.suspects.retain(is_held);
            !probation.suspects.is_empty()
        });
    }

    pub(super) fn end_due_probations(&mut self) {
        let due: BTreeSet<(u64, SessionId)> = self
            .probations
            .iter()
            .map(|(session, probation)| (probation.ends_at_ms, *session))
            .filter(|(ends_at_ms, _)| *ends_at_ms <= self.time_ms)
            .collect();
        for (_, session) in due {
            if self.is_paused(session) {
                *self.survived_probations.entry(session).or_default() += 1;
            }
            self.probations.remove(&session);
            self.update_rotation();
        }
    }

    pub(super) fn record_crash(&mut self, session: SessionId) {
        let Some(limit @ 1..) = self.config.settings.delivery_limit else {
            return;
        };
        let held = self.unacked_by(session);
        let mut last_attempts = held.clone();
        last_attempts.retain(|seq| self.messages[seq].failed >= limit);
        last_attempts.sort_by_key(|seq| self.holder(*seq).delivery);

        let mut unsuspected = held.clone();
        unsuspected.retain(|seq| !self.is_suspect(*seq, limit));

        for &seq in &held {
            self.suspicion(seq).crashes += 1;
            self.suspicion(seq).excuses += u32::from(held.len() > 1);
        }

        let probation = self.probations.remove(&session);
        let suspects = probation.map_or(Vec::new(), |probation| probation.suspects);
        let Some(&oldest) = last_attempts.first() else {
            return;
        };
        let survived = self.survived_probations.get(&session).copied().unwrap_or(0);
        let of_oldest = self.suspicion(oldest);
        let mut culprit = None;
        if suspects.is_empty() {
            culprit = Some(oldest);
        } else if !suspects.contains(&oldest) && of_oldest.long_probation.is_none() {
            of_oldest.long_probation = Some((of_oldest.crashes, u64::from(survived) + 2));
            of_oldest.room = Some(1);
        } else if !suspects.iter().any(|seq| last_attempts.contains(seq)) {
            culprit = (of_oldest.crashes > 2 * limit + 16).then_some(oldest);
        } else if let [only] = suspects[..] {
            culprit = Some(only);
        } else {
            for &seq in &suspects {
                let room = &mut self.suspicion(seq).room;
                *room = Some((room.unwrap_or(u64::MAX).min(suspects.len() as u64) / 8).max(1));
            }
        }

        if let Some(seq) = culprit
            && self.suspicion(seq).doubts < 6
            && unsuspected.iter().any(|other| *other != seq)
        {
            self.suspicion(seq).doubts += 1;
            culprit = None;
        }
        if let Some(seq) = culprit {
            self.suspicion(seq).excuses = 0;
        }

        for seq in held.into_iter().filter(|seq| culprit != Some(*seq)) {
            let message = self.messages.get_mut(&seq).expect("a held message");
            if culprit.is_some() {
                let crashes = std::mem::take(&mut message.suspicion).crashes;
                message.failed = message.failed.saturating_sub(crashes - 1);
                message.suspicion.crashes = 1;
                message.suspicion.excuses = 1;
            }
            message.failed = message.failed.min(limit - 1);
        }
    }

    fn is_suspect(&self, seq: u64, limit: u32) -> bool {
        let message = &self.messages[&seq];
        let crashes = message.suspicion.crashes;
        crashes >= 3 || (crashes > 0 && 2 * message.failed >= limit)
    }

    fn suspicion(&mut self, seq: u64) -> &mut Suspicion {
        &mut self
            .messages
            .get_mut(&seq)
            .expect("a held message")
            .suspicion
    }
}
