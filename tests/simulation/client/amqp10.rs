//! Clients that speak AMQP 1.0: publishers, and consumers that grant, lower and drain link credit.
//!
//! They publish and settle as the other clients do, with delivery ids as tags. They declare
//! nothing: while a queue is missing, their link is refused and they reconnect.

use bytes::BytesMut;
use warren_amqp10::codec::performative::{
    AnyTarget, Attach, Begin, Disposition, Flow, Modified, Open, Rejected, SaslInit, Source, State,
    Symbol, Target, Transfer,
};
use warren_amqp10::codec::{Performative, error, frame};
use warren_codec::amqp091::Method;
use warren_model::amqp10::{Value, Writer};

use super::{Checker, Client, Options, Phase, Purpose, Random, STREAM, queue_name};

/// The descriptors of a message's sections.
const HEADER: u8 = 0x70;
const MESSAGE_ANNOTATIONS: u8 = 0x72;
const DATA: u8 = 0x75;
/// The descriptor of the filter for a stream's offset, and the constructor of an unsigned long.
const OFFSET_FILTER: &[u8] = b"\x00\xa3\x1brabbitmq:stream-offset-spec\x80";
/// The client's session windows, which never close.
const WINDOW: u32 = 1 << 30;

/// The AMQP 1.0 session of a client's present connection.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// The number of transfer frames received.
    transfers: u32,
    /// The number of the first transfer frame that the broker's window does not allow.
    window_end: u32,
    /// A publisher's links by handle, one for each queue and the stream; or a consumer's only link.
    by_handle: Vec<Link>,
    /// The id and the payload of an incomplete delivery.
    assembling: Option<(u32, BytesMut)>,
    /// While a flow waits for its answer: whether it drains.
    pub(super) asked: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    delivery_count: u32,
    /// The delivery count that the latest flow allows.
    limit: u32,
    /// The highest `limit` since the broker's last answer: deliveries may be on their way when
    /// credit is lowered.
    limit_max: u32,
}

impl Client {
    pub(super) fn hear_amqp10(&mut self, now_ms: u64, options: &Options, checker: &mut Checker) {
        while self.phase != Phase::Closed {
            if self.read.starts_with(frame::SASL_HEADER)
                || self.read.starts_with(frame::AMQP_HEADER)
            {
                drop(self.read.split_to(frame::AMQP_HEADER.len()));
            }
            let Some(frame) =
                frame::decode(&mut self.read, u32::MAX).expect("the broker's frames are valid")
            else {
                return;
            };
            let mut payload = &frame.body[..];
            let error = match Performative::decode(&mut payload)
                .expect("the broker's performatives are valid")
            {
                Performative::Detach(detach) => detach.error,
                Performative::End(end) => end.error,
                Performative::Close(close) => close.error,
                other => {
                    self.performative(&other, payload, now_ms, options, checker);
                    continue;
                }
            };
            // A queue is missing or the node was partitioned: the client reconnects.
            let text = format!("client {} loses its link: {error:?}", self.id);
            let expected = [
                error::NOT_FOUND,
                error::RESOURCE_DELETED,
                error::INTERNAL_ERROR,
                error::PRECONDITION_FAILED,
                error::ILLEGAL_STATE,
            ];
            let is_refused = |condition| {
                options.logins
                    && [error::UNAUTHORIZED_ACCESS, error::NOT_ALLOWED].contains(&condition)
            };
            if error.is_some_and(|error| {
                expected.contains(&error.condition.0) || is_refused(error.condition.0)
            }) {
                checker.say(|| text);
            } else {
                checker.fail(text);
            }
            checker.doubt(self.id);
            self.enter(Phase::Closed, now_ms);
        }
    }

    fn performative(
        &mut self,
        performative: &Performative<'_>,
        payload: &[u8],
        now_ms: u64,
        options: &Options,
        checker: &mut Checker,
    ) {
        match performative {
            Performative::SaslMechanisms(_) => {
                let init = SaslInit {
                    mechanism: Symbol("PLAIN"),
                    initial_response: Some(b"\0guest\0guest"),
                };
                frame::put_performative(&mut self.out, 0, &init);
            }
            Performative::SaslOutcome(_) => {
                self.out.extend_from_slice(frame::AMQP_HEADER);
                let open = Open {
                    container_id: Some("client"),
                    max_frame_size: Some(4_096),
                    ..Open::default()
                };
                frame::put_performative(&mut self.out, 0, &open);
            }
            Performative::Open(_) => {
                let begin = Begin {
                    next_outgoing_id: self.next_tag as u32,
                    incoming_window: WINDOW,
                    outgoing_window: WINDOW,
                    ..Begin::default()
                };
                frame::put_performative(&mut self.out, 0, &begin);
            }
            Performative::Begin(_) => self.attach(options),
            Performative::Attach(_) => self.enter(Phase::Running, now_ms),
            Performative::Flow(flow) => self.on_flow(flow, checker),
            Performative::Transfer(transfer) => self.on_transfer(transfer, payload, checker),
            Performative::Disposition(disposition) if disposition.is_receiver => {
                for tag in disposition.first..=disposition.last.unwrap_or(disposition.first) {
                    for id in self.answered(tag.into(), false, checker) {
                        if disposition.state == Some(State::ACCEPTED) {
                            checker.confirmed(id);
                        }
                    }
                }
            }
            other => checker.fail(format!("the broker sent {other:?} unasked")),
        }
    }

    fn attach(&mut self, options: &Options) {
        let stream = options.stream.then(|| STREAM.to_owned());
        let queues: Vec<String> = match self.purpose {
            Purpose::Publish => (0..options.queues.len())
                .map(queue_name)
                .chain(stream)
                .collect(),
            Purpose::Consume(queue) => vec![queue_name(queue)],
            _ => stream.into_iter().collect(),
        };
        let offset = [OFFSET_FILTER, &self.position.to_be_bytes()].concat();
        let filter = Writer::write_to_new_buffer(|out| {
            out.map(|map| {
                map.put_symbol_key("offset")
                    .put(Value::from_trusted(&offset))
            })
        });
        let filter = if self.purpose == Purpose::Read {
            Value::from_trusted(&filter)
        } else {
            Value::Null
        };
        let is_receiver = self.purpose != Purpose::Publish;
        for (handle, name) in (0..).zip(&queues) {
            let address = format!("/queues/{name}");
            let address = Some(address.as_str());
            let attach = Attach {
                name,
                handle,
                is_receiver,
                source: Some(Source {
                    address,
                    filter,
                    ..Source::default()
                }),
                target: Some(AnyTarget::Target(Target {
                    address,
                    ..Target::default()
                })),
                initial_delivery_count: (!is_receiver).then_some(0),
                ..Attach::default()
            };
            frame::put_performative(&mut self.out, 0, &attach);
            self.links.by_handle.push(Link::default());
        }
    }

    fn on_flow(&mut self, flow: &Flow<'_>, checker: &mut Checker) {
        checker.say(|| format!("client {} gets {flow:?}", self.id));
        self.links.window_end =
            flow.next_incoming_id.expect("the session has begun") + flow.incoming_window;
        let (Some(handle), Some(count), Some(credit)) =
            (flow.handle, flow.delivery_count, flow.link_credit)
        else {
            return;
        };
        let link = &mut self.links.by_handle[handle as usize];
        if self.purpose == Purpose::Publish {
            link.limit = count + credit;
            return;
        }
        if flow.drain {
            link.delivery_count = link.delivery_count.max(link.limit);
            checker.drains += 1;
        }
        link.limit_max = link.limit;
        let asked = self.links.asked.take();
        let left = link.limit.saturating_sub(link.delivery_count);
        if (Some(flow.drain), count, credit) != (asked, link.delivery_count, left) {
            checker.fail(format!(
                "client {} with {link:?} and drain {asked:?} gets {flow:?}",
                self.id
            ));
        }
    }

    fn on_transfer(&mut self, transfer: &Transfer<'_>, part: &[u8], checker: &mut Checker) {
        self.links.transfers += 1;
        let first = || {
            (
                transfer.delivery_id.expect("a delivery has an id"),
                BytesMut::new(),
            )
        };
        let (id, mut payload) = self.links.assembling.take().unwrap_or_else(first);
        payload.extend_from_slice(part);
        if transfer.more {
            self.links.assembling = Some((id, payload));
            return;
        }
        let link = &mut self.links.by_handle[0];
        link.delivery_count += 1;
        if link.delivery_count > link.limit_max {
            checker.fail(format!(
                "client {} gets more than its credit: {link:?}",
                self.id
            ));
        }
        let first_acquirer = section(&payload, HEADER).iter_multiple().nth(3);
        let offset = section(&payload, MESSAGE_ANNOTATIONS)
            .get("x-stream-offset")
            .and_then(Value::as_integer);
        let Value::Binary(body) = section(&payload, DATA) else {
            return checker.fail(format!("client {} gets a message without data", self.id));
        };
        checker.transfers += 1;
        let redelivered = first_acquirer != Some(Value::Bool(true));
        self.delivered(
            id.into(),
            redelivered,
            || offset?.try_into().ok(),
            body,
            checker,
        );
    }

    /// Grants credit if the link has none, and now and then replaces what it has.
    pub(super) fn grant(&mut self, options: &Options, random: &mut Random, checker: &Checker) {
        let link = &mut self.links.by_handle[0];
        let keeps_credit =
            link.delivery_count < link.limit && (self.draining || !random.chance(500));
        if self.links.asked.is_some() || keeps_credit || self.held.len() > 50 {
            return;
        }
        let (credit, drain, echo) = if self.draining {
            (50, false, false)
        } else {
            (
                u32::from(*random.pick(&options.prefetch)),
                random.chance(3_000),
                random.chance(2_000),
            )
        };
        link.limit = link.delivery_count + credit;
        link.limit_max = link.limit_max.max(link.limit);
        self.links.asked = (drain || echo).then_some(drain);
        checker.say(|| {
            format!(
                "client {} grants {link:?}, drain: {drain}, echo: {echo}",
                self.id
            )
        });
        let flow = Flow {
            next_incoming_id: Some(self.links.transfers),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_tag as u32,
            outgoing_window: WINDOW,
            handle: Some(0),
            delivery_count: Some(link.delivery_count),
            link_credit: Some(credit),
            drain,
            echo,
            ..Flow::default()
        };
        frame::put_performative(&mut self.out, 0, &flow);
    }

    /// Whether the broker's window and the credit of all links allow another message.
    pub(super) fn may_transfer(&self) -> bool {
        let mut links = self.links.by_handle.iter();
        self.next_tag < self.links.window_end.into()
            && links.all(|link| link.delivery_count < link.limit)
    }

    /// Publishes a message with the next tag, in one frame.
    pub(super) fn transfer(&mut self, queue: usize, body: &[u8], options: &Options) {
        self.links.by_handle[queue].delivery_count += 1;
        let payload = Writer::write_to_new_buffer(|out| {
            out.put_descriptor(HEADER).list(|header| header.put(true));
            if options.stream {
                out.put_descriptor(MESSAGE_ANNOTATIONS)
                    .map(|map| map.put_symbol_key("x-cc").list(|keys| keys.put(STREAM)));
            }
            out.put_descriptor(DATA).put(body);
        });
        let tag = self.next_tag.to_be_bytes();
        let transfer = Transfer {
            handle: queue as u32,
            delivery_id: Some(self.next_tag as u32),
            delivery_tag: Some(&tag),
            message_format: Some(0),
            ..Transfer::default()
        };
        frame::put_transfer(&mut self.out, 0, &transfer, &[], payload.freeze());
    }
}

/// The disposition with the effect of a method that settles.
pub(super) fn disposition(method: &Method) -> Disposition<'static> {
    let failed = State::Modified(Modified {
        delivery_failed: true,
        ..Modified::default()
    });
    let (last, multiple, state) = match *method {
        Method::BasicAck {
            delivery_tag,
            multiple,
        } => (delivery_tag, multiple, State::ACCEPTED),
        Method::BasicNack { delivery_tag, .. } => (delivery_tag, false, State::RELEASED),
        Method::BasicReject {
            delivery_tag,
            requeue,
        } if requeue => (delivery_tag, false, failed),
        Method::BasicReject { delivery_tag, .. } => {
            (delivery_tag, false, State::Rejected(Rejected::default()))
        }
        _ => panic!("{} settles nothing", method.name()),
    };
    Disposition {
        is_receiver: true,
        first: if multiple { 0 } else { last as u32 },
        last: Some(last as u32),
        settled: true,
        state: Some(state),
    }
}

/// The value of a message's first section with this descriptor; null if there is none.
fn section(mut payload: &[u8], code: u8) -> Value<'_> {
    while let Ok(Value::Described(section)) = Value::read(&mut payload) {
        if section.descriptor() == Value::U64(code.into()) {
            return section.value();
        }
    }
    Value::Null
}
