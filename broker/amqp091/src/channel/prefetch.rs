//! basic.qos, and the messages that tell queues their share of a channel-wide limit. See
//! [`ChannelPrefetch`](super::window).

use warren_codec::amqp091::Method;

use super::Channel;
use super::client::Client;
use super::waiting::Waiting;
use warren_runtime::session::Session;

impl Channel {
    pub(super) fn set_prefetch(&mut self, client: &mut Client, count: u16, global: bool) {
        if !global || !client.session.limits().global_prefetch {
            // Without `global`, the prefetch limit applies to each consumer that starts later.
            self.prefetch = count;
        } else {
            // Count this towards the turn's work limit: setting the prefetch limit may visit every consumer and every
            // unsettled delivery.
            client.session.add_work(self.consumers.len() + self.ledger.unsettled() as usize);
            for consumer in self.set_limit(&client.session, count) {
                client.session.set_allowance(consumer, None);
            }
            self.rebalance(client);
            if self.window.is_lowering() {
                self.waiting = Some(Waiting::Prefetch);
                return;
            }
        }
        client.reply(self.id.number, &Method::BasicQosOk {});
    }

    /// Sets the channel-wide prefetch limit. Returns the consumers that are no longer limited.
    fn set_limit(&mut self, session: &Session, limit: u16) -> Vec<u32> {
        let consumers = self.consumers.values().filter_map(|id| {
            let consumer = session.consumer(*id)?;
            consumer.is_limited().then_some((*id, consumer.group))
        });
        self.window.set_limit(limit, consumers, self.ledger.unsettled_consumers())
    }

    /// The first allowance of a new consumer of the queue with group id `group`; `None` if the channel has no limit.
    pub(super) fn first_allowance(&mut self, client: &mut Client, id: u32, group: u64) -> Option<u32> {
        if !self.window.is_on() {
            return None;
        }
        let allowance = self.window.add_consumer(id, group);
        self.schedule_rebalance(client);
        Some(allowance)
    }

    /// Handles a queue's report that it has more messages for the consumer than the allowance permits.
    pub(crate) fn on_backlog(&mut self, client: &mut Client, consumer: u32) {
        self.window.on_backlog(consumer);
        self.schedule_rebalance(client);
    }

    /// Stops waiting for the consumer's queue to apply an allowance. Called when the queue has applied it, was deleted
    /// or did not answer in time.
    pub(crate) fn on_allowed(&mut self, client: &mut Client, consumer: u32) {
        self.window.on_applied(consumer);
        self.schedule_rebalance(client);
    }

    /// Schedules [`Channel::end_turn`] if dividing the channel-wide prefetch limit again may change an allowance.
    pub(super) fn schedule_rebalance(&mut self, client: &mut Client) {
        if self.is_rebalancing || !self.window.is_on() {
            return;
        }
        // Count this towards the turn's work limit: `may_rebalance` may visit every consumer, and a client can trigger
        // it with a method that settles nothing.
        client.session.add_work(self.consumers.len());
        if self.window.may_rebalance() {
            self.is_rebalancing = true;
            client.channels_to_rebalance.push(self.id.number);
        }
    }

    /// Divides the channel-wide limit again at the end of a turn.
    pub(crate) fn end_turn(&mut self, client: &mut Client) {
        self.is_rebalancing = false;
        self.rebalance(client);
        // A queue does not report that it has become empty, so the allowances are rebalanced after every event while a
        // consumer has a backlog.
        self.schedule_rebalance(client);
    }

    fn rebalance(&mut self, client: &mut Client) {
        if !self.window.may_rebalance() {
            return;
        }
        for (consumer, allowance) in self.window.rebalance(|group| client.session.has_applied_all(group)) {
            client.session.set_allowance(consumer, Some(allowance));
        }
    }

    /// Sends basic.qos-ok if the channel waits to do so and all queues have applied their lowered allowances. Returns
    /// whether it was sent.
    pub(crate) fn finish_qos(&mut self, client: &mut Client) -> bool {
        if self.window.is_lowering() || !matches!(self.waiting, Some(Waiting::Prefetch)) {
            return false;
        }
        self.waiting = None;
        client.reply(self.id.number, &Method::BasicQosOk {});
        true
    }
}
