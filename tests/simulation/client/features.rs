//! The clients of the feature workload.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_codec::amqp091::{Header, Method, Properties, Table, Value, put_content};
use warren_model::message::marks::MARKS_HEADER;

use super::{Client, Phase, short, text};
use crate::checker::{Checker, MessageId, body, name};
use crate::features::{
    AUDIT, DELAYED, Deletion, KEYS, Kind, QueuePlan, TWINS, declare_audit, group_keys, is_poison,
    queue_index, queue_name, sometimes,
};
use crate::ledger::{Message, twin};
use crate::mutation::Mutation;
use crate::options::Options;
use crate::random::Random;
use crate::turns::{Turn, Turns};

/// The most messages that a worker parks.
const PARKED_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Declares everything, and then purges, deletes and redeclares queues.
    Manage,
    /// Publishes bursts.
    Publish,
    /// Consumes from one queue, and sometimes leaves it for a while.
    Work(usize),
    /// Consumes from the audit queue.
    Audit,
}

/// The state of one connection.
#[derive(Default)]
pub(super) struct State {
    uses_transactions: bool,
    /// The unsettled deliveries by their tags, each with its number of deaths.
    held: BTreeMap<u64, (MessageId, usize)>,
    /// The headers of the unsettled deliveries that the worker is going to retry, by their tags.
    headers_for_retry: BTreeMap<u64, Table>,
    /// The tags of the unsettled deliveries that the worker keeps until it leaves.
    parked: Vec<u64>,
    turns: Turns,
    /// The deliveries that the pending commit settles for good.
    committing: Vec<(MessageId, usize)>,
    /// The queue that the pending request purges or deletes.
    managed: usize,
    /// Set once the consumer is cancelled: when the client reconnects.
    returns_ms: Option<u64>,
    /// The highest number among first deliveries, by publisher, its connection, message group, and
    /// priority.
    last: BTreeMap<(u64, u64, u64, u8), u64>,
}

/// Names a message's stay in one queue, for the rules that hold within any queue.
fn stay_id(id: MessageId, deaths: usize) -> MessageId {
    MessageId {
        queue: deaths,
        ..id
    }
}

/// The number of a message's deaths, and the queue and the reason of the latest one.
fn deaths_in(headers: &Table) -> Option<(usize, Option<(usize, &str)>)> {
    let Some(deaths) = headers.get("x-death") else {
        return Some((0, None));
    };
    let deaths: Vec<&Table> = deaths
        .as_array()?
        .iter()
        .map(Value::as_table)
        .collect::<Option<_>>()?;
    let count: i64 = deaths
        .iter()
        .map(|death| death.get("count")?.as_i64())
        .sum::<Option<_>>()?;
    let latest = *deaths.first()?;
    Some((
        count as usize,
        Some((
            queue_index(latest.get("queue")?.as_str()?)?,
            latest.get("reason")?.as_str()?,
        )),
    ))
}

impl Client {
    /// Sends requests, and waits for all their answers.
    fn request(&mut self, methods: &[Method], now_ms: u64) {
        for method in methods.iter() {
            self.put(1, method);
        }
        self.enter(Phase::Preparing(methods.len()), now_ms);
    }

    /// Handles a method that is special to this workload. Returns false for any other.
    pub(super) fn feature_method(
        &mut self,
        role: Role,
        method: &Method,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) -> bool {
        let now_ms = checker.ledger.now_ms;
        match (method, role) {
            (Method::ChannelOpenOk {}, _) => {
                self.take_role(role, options, random, checker);
                return true;
            }
            (Method::BasicCancel { .. }, Role::Work(queue)) => {
                let plan = &options.features[queue];
                let may_end = plan.deletion.is_some_and(|kind| kind != Deletion::IfUnused)
                    || plan.kind == Kind::Transient;
                if !may_end && self.features.returns_ms.is_none() && !checker.is_doubted(self.id) {
                    checker.fail(format!(
                        "queue {queue} has ended while client {} was using it",
                        self.id
                    ));
                }
                return false;
            }
            (Method::TxCommitOk {}, _) => {
                for id in std::mem::take(&mut self.unconfirmed).into_values() {
                    checker.confirmed(id);
                }
                for (id, deaths) in self.features.committing.drain(..) {
                    checker.ledger.stay(id, deaths).is_committed |= !checker.is_doubted(self.id);
                }
            }
            (Method::QueuePurgeOk { .. }, _) => {
                let history = &mut checker.ledger.histories[self.features.managed];
                history.open_purges -= 1;
                history.purged_ms = now_ms;
            }
            (Method::QueueDeleteOk { message_count }, _) => {
                if *message_count > 0
                    && options.features[self.features.managed].deletion == Some(Deletion::IfEmpty)
                {
                    checker.fail(format!(
                        "a queue with {message_count} messages was deleted as empty"
                    ));
                }
            }
            _ if self.phase != Phase::Opening && method.name().ends_with("ok") => {}
            _ => return false,
        }
        match self.phase {
            Phase::Preparing(1) => self.enter(Phase::Running, now_ms),
            Phase::Preparing(left) => self.enter(Phase::Preparing(left - 1), now_ms),
            _ => {}
        }
        true
    }

    fn take_role(
        &mut self,
        role: Role,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        let may_use_transactions = match role {
            Role::Publish => true,
            Role::Work(queue) => !options.features[queue].has_poisons,
            Role::Manage | Role::Audit => false,
        };
        self.features.uses_transactions = may_use_transactions && random.below(3) == 0;
        let mut methods = Vec::from_iter(
            self.features
                .uses_transactions
                .then_some(Method::TxSelect {}),
        );
        let consume = |queue: &str| Method::BasicConsume {
            queue: short(queue),
            consumer_tag: short("tag"),
            no_local: false,
            no_ack: false,
            exclusive: false,
            no_wait: false,
            arguments: Table::new(),
        };
        match role {
            Role::Manage => {
                methods = declare_audit();
                methods.extend(
                    options
                        .features
                        .iter()
                        .enumerate()
                        .flat_map(|(at, plan)| plan.declare(at)),
                );
            }
            Role::Publish if self.features.uses_transactions => {}
            Role::Publish => methods.push(Method::ConfirmSelect { no_wait: false }),
            Role::Work(queue) => {
                checker.ledger.histories[queue].consumers += 1;
                self.prefetch = if self.draining {
                    50
                } else {
                    *random.pick(&options.prefetch)
                };
                if self.retries(&options.features[queue]) {
                    methods.push(Method::ConfirmSelect { no_wait: false });
                }
                methods.extend(options.features[queue].declare(queue));
                methods.push(Method::BasicQos {
                    prefetch_size: 0,
                    prefetch_count: self.prefetch,
                    global: false,
                });
                methods.push(consume(&queue_name(queue)));
            }
            Role::Audit => methods.push(consume(AUDIT)),
        }
        self.request(&methods, checker.ledger.now_ms);
    }

    /// Whether this worker of a queue publishes some of its messages again.
    fn retries(&self, plan: &QueuePlan) -> bool {
        plan.has_retrying_workers() && !self.features.uses_transactions
    }

    /// Checks a delivered or returned message.
    pub(super) fn feature_message(
        &mut self,
        role: Role,
        (method, header, bytes): (&Method, &Header, &[u8]),
        options: &Options,
        checker: &mut Checker,
    ) -> Result<(), String> {
        let is_intact = |id: &MessageId| {
            checker
                .ledger
                .messages
                .get(id)
                .is_some_and(|known| bytes == body(*id, known.len))
        };
        let id = name(bytes)
            .filter(is_intact)
            .ok_or("a message was delivered that nobody published")?;
        let &Method::BasicDeliver {
            delivery_tag,
            redelivered,
            ref routing_key,
            ..
        } = method
        else {
            checker.ledger.message(id).is_void = true;
            return options.features[id.queue]
                .may_end()
                .then_some(())
                .ok_or_else(|| format!("{id:?} was returned"));
        };
        let headers = Properties::decode(&header.properties)
            .ok()
            .and_then(|it| it.headers)
            .unwrap_or_default();
        let path @ (deaths, _) =
            deaths_in(&headers).ok_or_else(|| format!("{id:?} has the headers {headers:?}"))?;
        checker.say(|| {
            format!(
                "client {} ({role:?}) gets {id:?} for {routing_key} after {path:?}, redelivered: \
                 {redelivered}",
                self.id
            )
        });
        let queue = queue_index(routing_key)
            .filter(|queue| [Role::Audit, Role::Work(*queue)].contains(&role));
        let queue =
            queue.ok_or_else(|| format!("{role:?} gets {id:?} with the key {routing_key}"))?;
        let may_be_copy = checker.ledger.seen(id, path, queue, role == Role::Audit)?;
        if may_be_copy {
            checker.forget_deliveries(stay_id(id, deaths), role == Role::Audit);
        } else if role != Role::Audit
            && checker.ledger.stay(id, deaths).is_committed
            && !checker.is_doubted(self.id)
        {
            // A delivery can still reach a consumer that its queue has given up.
            return Err(format!(
                "{id:?} is delivered again after a transaction has settled it"
            ));
        }
        self.features.held.insert(delivery_tag, (id, deaths));
        if role == Role::Audit {
            checker.check_delivery(self.id, stay_id(id, deaths), redelivered, true, false);
            return Ok(());
        }
        checker.ledger.check_rate(id, queue)?;
        let plan = &options.features[queue];
        // A second copy is another message of the queue, with another mark. So its retry would be
        // no twin of the first copy's retry, and both would be delivered.
        if self.retries(plan) && id.number.is_multiple_of(3) && !may_be_copy {
            let for_retry = &mut self.features.headers_for_retry;
            for_retry.insert(delivery_tag, headers.clone());
        }
        let message = checker.ledger.message(id);
        let is_direct = deaths == 0 && message.delay_ms.is_none();
        if let Some((group, has_priorities)) =
            plan.order_of(id).filter(|_| is_direct && !redelivered)
        {
            // Only a higher priority or another message group lets a later message go first.
            let key @ (publisher, connection, ..) = (
                id.publisher,
                message.connection,
                group,
                message.priority * u8::from(has_priorities),
            );
            if self
                .features
                .last
                .range((publisher, connection, group, 0)..=key)
                .any(|(_, last)| *last > id.number)
            {
                return Err(format!(
                    "{id:?} came after a later message without a higher priority"
                ));
            }
            self.features.last.insert(key, id.number);
        }
        let confirmed_ms = message.is_confirmed.then_some(message.confirmed_ms);
        let may_be_early =
            is_direct && plan.kind == Kind::Classic && !message.is_confirmed && !plan.is_strict();
        if let Some(key) = plan.turn_key(id) {
            let turn = Turn {
                key,
                received_ms: checker.ledger.now_ms,
                committed_deliveries: checker.ledger.committed_deliveries(queue),
            };
            let is_first = is_direct && !redelivered && !may_be_copy;
            if let Some(confirmed_ms) = confirmed_ms
                && is_first
                && !checker.is_doubted(self.id)
            {
                self.features
                    .turns
                    .check_wait(turn, confirmed_ms, self.prefetch)?;
            }
            self.features.turns.record(turn);
        }
        // A worker keeps room for other messages than those that it parks.
        let parked_count = self.features.parked.len();
        let has_room = self.prefetch == 0 || parked_count + 1 < usize::from(self.prefetch);
        if plan.workers_park && id.number.is_multiple_of(5) && parked_count < PARKED_MAX && has_room
        {
            self.features.parked.push(delivery_tag);
        }
        if let key @ 1.. = group_keys(id)[0]
            && plan.is_strict()
            && !may_be_copy
        {
            checker.check_strict_order(self.id, (queue, key), stay_id(id, deaths))?;
        }
        checker.check_delivery(
            self.id,
            stay_id(id, deaths),
            redelivered,
            false,
            may_be_early,
        );
        checker.holds(self.id, id, self.features.held.len(), self.prefetch);
        if plan.has_single_consumer && !plan.may_end() && self.features.returns_ms.is_none() {
            checker.check_single_consumer(self.id, queue);
        }
        Ok(())
    }

    /// Whether the workload explains that the broker closes the channel with this code.
    pub(super) fn expects_close(&self, role: Role, code: u16, options: &Options) -> bool {
        let plans = &options.features;
        match (role, code) {
            (Role::Manage, 404) => plans.iter().any(|plan| plan.may_end()),
            (Role::Manage, 406) => plans[self.features.managed]
                .deletion
                .is_some_and(|kind| kind != Deletion::Always),
            (Role::Work(queue), 404) => plans[queue].may_end(),
            (Role::Publish, 406) => self.features.uses_transactions,
            _ => false,
        }
    }

    pub(super) fn play(
        &mut self,
        role: Role,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        match role {
            Role::Manage if !self.draining && random.chance(600) => {
                self.manage(options, random, checker)
            }
            Role::Manage => {}
            Role::Publish => self.publish_burst(options, random, checker),
            Role::Work(queue) if options.features[queue].has_poisons => {
                self.work_until_poison(queue, random, checker)
            }
            Role::Work(queue) => self.work(queue, options, random, checker),
            Role::Audit => {
                if let Some((delivery_tag, _)) = std::mem::take(&mut self.features.held).pop_last()
                {
                    self.put(
                        1,
                        &Method::BasicAck {
                            delivery_tag,
                            multiple: true,
                        },
                    );
                }
            }
        }
    }

    fn manage(&mut self, options: &Options, random: &mut Random, checker: &mut Checker) {
        let at = random.below(options.features.len() as u64) as usize;
        let plan = &options.features[at];
        let history = &mut checker.ledger.histories[at];
        let queue = short(&queue_name(at));
        let no_wait = false;
        let methods = match (random.below(3), plan.deletion) {
            (0, _) if plan.is_purged => {
                history.open_purges += 1;
                vec![Method::QueuePurge { queue, no_wait }]
            }
            (1, Some(deletion)) => {
                history.has_deletion = true;
                let if_unused = deletion == Deletion::IfUnused;
                let if_empty = deletion == Deletion::IfEmpty;
                let again = if random.below(3) > 0 {
                    plan.declare(at)
                } else {
                    Vec::new()
                };
                [
                    vec![Method::QueueDelete {
                        queue,
                        if_unused,
                        if_empty,
                        no_wait,
                    }],
                    again,
                ]
                .concat()
            }
            (2, _) if plan.may_end() => plan.declare(at),
            _ => return,
        };
        checker.say(|| format!("{} for queue {at}", methods[0].name()));
        self.features.managed = at;
        self.request(&methods, checker.ledger.now_ms);
    }

    fn publish_burst(&mut self, options: &Options, random: &mut Random, checker: &mut Checker) {
        let owed =
            (0..options.features.len()).find(|queue| checker.owed.contains(&(self.id, *queue)));
        let (queue, count) = match owed {
            Some(queue) if self.unconfirmed.is_empty() => (queue, 1),
            _ if self.draining || self.unconfirmed.len() >= 100 || !random.chance(700) => return,
            _ => (
                random.below(options.features.len() as u64) as usize,
                *random.pick(&[1, 1, 2, 3, 5, 10, 40]),
            ),
        };
        let published_ms = checker.ledger.now_ms;
        let connection = self.connections;
        let delay_ms = sometimes(random, 5, &[1, 200, 1_500]).filter(|_| !self.draining);
        // A delayed message keeps its TTL, and would expire in the audit queue too.
        let ttl_ms = sometimes(random, 5, &[0, 50, 1_000]).filter(|_| delay_ms.is_none());
        let is_void = self.features.uses_transactions && random.below(6) == 0;
        for _ in 0..count {
            self.published += 1;
            let id = MessageId {
                queue,
                publisher: self.id,
                number: self.published,
            };
            let len = random.from(0, options.body_max) as usize;
            let priority = *random.pick(&[1, 1, 1, 5, 9]);
            let has_key = random.below(8) == 0;
            let message = Message {
                published_ms,
                connection,
                len,
                priority,
                ttl_ms,
                delay_ms,
                has_key,
                is_void,
                ..Message::default()
            };
            checker.say(|| format!("published {id:?}: {message:?}"));
            checker.ledger.messages.insert(id, message);
            let exchange = short(delay_ms.map_or("", |_| DELAYED));
            let routing_key = short(&queue_name(queue));
            self.put(
                1,
                &Method::BasicPublish {
                    exchange,
                    routing_key,
                    mandatory: true,
                    immediate: false,
                },
            );
            let delay = delay_ms.map(|delay_ms| (short("x-delay"), Value::I64(delay_ms as i64)));
            let key = has_key.then(|| (short("x-deduplication-header"), text("key")));
            let groups = KEYS
                .into_iter()
                .zip(group_keys(id))
                .filter(|(_, key)| *key > 0);
            let twins = (TWINS, self.id << 32 | id.min(twin(id)).number);
            let numbers = groups
                .chain([twins])
                .map(|(header, key)| (short(header), Value::I64(key as i64)));
            let properties = Properties {
                delivery_mode: Some(2),
                priority: Some(priority),
                expiration: ttl_ms.map(|ttl_ms| short(&ttl_ms.to_string())),
                headers: Some(delay.into_iter().chain(key).chain(numbers).collect()),
                ..Properties::default()
            };
            put_content(
                &mut self.out,
                1,
                &properties.to_bytes(),
                &Bytes::from(body(id, len)),
                4_096,
            );
            self.unconfirmed
                .extend((!is_void).then_some((self.next_tag, id)));
            self.next_tag += 1;
        }
        if self.features.uses_transactions {
            self.request(
                &[if is_void {
                    Method::TxRollback {}
                } else {
                    Method::TxCommit {}
                }],
                published_ms,
            );
        }
    }

    /// Publishes a delivered message to its queue again, with the key and the marks from the
    /// `delivered` headers. Like Celery, it leaves out `x-death`.
    fn publish_retry(
        &mut self,
        retried: MessageId,
        deaths: usize,
        delivered: &Table,
        checker: &mut Checker,
    ) {
        let Some(id) = checker.ledger.next_retry_id(retried, deaths) else {
            return;
        };
        let message = Message {
            published_ms: checker.ledger.now_ms,
            // Retries come from several workers, so no order is promised between them.
            connection: id.number,
            priority: 1,
            has_key: checker.ledger.message(retried).has_key,
            ..Message::default()
        };
        checker.say(|| format!("client {} retries {retried:?} as {id:?}", self.id));
        checker.ledger.messages.insert(id, message);

        let mut headers = delivered.clone();
        let kept = [TWINS, "x-deduplication-header", MARKS_HEADER];
        headers.0.retain(|(name, _)| kept.contains(&name.as_str()));
        if self.mutation == Some(Mutation::SwallowsRetry) {
            headers.remove(MARKS_HEADER);
        }
        for (header, key) in KEYS.into_iter().zip(group_keys(id)) {
            if key > 0 {
                headers.insert(header, Value::I64(key as i64));
            }
        }
        let properties = Properties {
            delivery_mode: Some(2),
            priority: Some(1),
            headers: Some(headers),
            ..Properties::default()
        };

        let publish = Method::BasicPublish {
            exchange: short(""),
            routing_key: short(&queue_name(id.queue)),
            mandatory: true,
            immediate: false,
        };
        self.put(1, &publish);
        let body = Bytes::from(body(id, 0));
        put_content(&mut self.out, 1, &properties.to_bytes(), &body, 4_096);
        self.unconfirmed.insert(self.next_tag, id);
        self.next_tag += 1;
    }

    /// Acknowledges a few deliveries in their order. At a poison message, the worker crashes.
    fn work_until_poison(&mut self, queue: usize, random: &mut Random, checker: &mut Checker) {
        let count = if self.draining { 50 } else { random.below(5) };
        for _ in 0..count {
            let Some((delivery_tag, (id, deaths))) = self.features.held.pop_first() else {
                return;
            };
            if is_poison(id) {
                checker.say(|| format!("client {} crashes at {id:?}", self.id));
                self.enter(Phase::Closed, checker.ledger.now_ms);
                return;
            }

            checker.ledger.stay(id, deaths).is_acknowledged = true;
            let ack = Method::BasicAck {
                delivery_tag,
                multiple: false,
            };
            self.put(1, &ack);
            checker.answered((queue, group_keys(id)[0]), stay_id(id, deaths));
        }
    }

    fn work(
        &mut self,
        queue: usize,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        let now_ms = checker.ledger.now_ms;
        if let Some(returns_ms) = self.features.returns_ms {
            if now_ms >= returns_ms {
                self.enter(Phase::Closed, now_ms);
            }
            return;
        }
        // A worker that leaves first rejects all that it holds.
        let leaving_chance = if options.features[queue].workers_park {
            5
        } else if self.features.held.is_empty() {
            30
        } else {
            200
        };
        let leaves = !self.draining && random.chance(leaving_chance);
        let count = if leaves || self.draining {
            self.features.parked.clear();
            usize::MAX
        } else {
            random.below(5) as usize
        };
        let parked = &self.features.parked;
        let answered: Vec<_> = self
            .features
            .held
            .extract_if(.., |tag, _| !parked.contains(tag))
            .take(count)
            .collect();
        let count = answered.len();
        for (delivery_tag, (id, deaths)) in answered {
            // However the worker then answers: after a requeue, the next one may retry it too.
            if let Some(headers) = self.features.headers_for_retry.remove(&delivery_tag)
                && !self.draining
            {
                let is_sent_twice = random.below(4) == 0;
                for _ in 0..=u8::from(is_sent_twice) {
                    self.publish_retry(id, deaths, &headers, checker);
                }
            }
            let stay = checker.ledger.stay(id, deaths);
            let mix = options.mix;
            let drawn = if self.draining {
                100
            } else {
                random.below(100)
            };
            let (method, is_final) = if leaves || drawn < mix.discard {
                stay.is_rejected = true;
                (
                    Method::BasicReject {
                        delivery_tag,
                        requeue: false,
                    },
                    true,
                )
            } else if drawn < mix.discard + mix.reject {
                stay.failures += 1;
                (
                    Method::BasicReject {
                        delivery_tag,
                        requeue: true,
                    },
                    false,
                )
            } else if drawn < mix.discard + mix.reject + mix.requeue {
                (
                    Method::BasicNack {
                        delivery_tag,
                        multiple: false,
                        requeue: true,
                    },
                    false,
                )
            } else {
                stay.is_acknowledged = true;
                (
                    Method::BasicAck {
                        delivery_tag,
                        multiple: false,
                    },
                    true,
                )
            };
            checker.say(|| format!("client {} answers {id:?} with {method:?}", self.id));
            self.put(1, &method);
            checker.answered((queue, group_keys(id)[0]), stay_id(id, deaths));
            if !is_final {
                checker.requeued(self.id, stay_id(id, deaths));
            } else if self.features.uses_transactions {
                self.features.committing.push((id, deaths));
            }
        }
        let mut methods = Vec::from_iter(
            (self.features.uses_transactions && count > 0).then_some(Method::TxCommit {}),
        );
        if leaves {
            checker.cancelled(self.id);
            self.features.returns_ms = Some(now_ms + random.below(2_500));
            methods.push(Method::BasicCancel {
                consumer_tag: short("tag"),
                no_wait: false,
            });
        }
        if !methods.is_empty() {
            self.request(&methods, now_ms);
        }
    }
}
