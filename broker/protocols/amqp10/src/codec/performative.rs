//! Performatives and the other composite types, with the names and the order of fields that the
//! standard gives them.
//!
//! A field that is null or left out is `None`, `false` or [`Value::Null`]. Other fields are
//! mandatory. Trailing fields that Warren has no use for are ignored.

use warren_model::amqp10::value::{self, Described, Value, Writer};

/// The `snd_settle_mode` of a link whose sender sends all deliveries unsettled. A link without a
/// mode is mixed.
pub const SND_SETTLE_MODE_UNSETTLED: u8 = 0;
/// The `snd_settle_mode` of a link whose sender settles all deliveries when it sends them.
pub const SND_SETTLE_MODE_SETTLED: u8 = 1;

/// A type that a composite's field can have.
pub trait Field<'a>: Sized {
    /// Converts a decoded value to this type.
    ///
    /// # Errors
    /// Fails if the value is malformed or has another type. The error then has the field's `name`.
    fn read(value: Value<'a>, name: &'static str) -> Result<Self, value::Error>;

    /// Appends the field's encoding.
    fn write(&self, out: &mut Writer<'_>);
}

/// A described list of fields.
pub trait Composite<'a>: Field<'a> {
    /// The numeric descriptor.
    const CODE: u8;
    /// The symbolic descriptor, such as `amqp:open:list`.
    const NAME: &'static str;

    /// Whether `value` has this composite's descriptor, in either form.
    #[inline]
    fn describes(value: Described<'_>) -> bool {
        value.has_descriptor(Self::CODE.into(), Self::NAME)
    }
}

/// A text that is encoded as a symbol, not as a string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Symbol<'a>(pub &'a str);

impl<'a> From<Symbol<'a>> for Value<'a> {
    fn from(symbol: Symbol<'a>) -> Self {
        Self::Symbol(symbol.0)
    }
}

/// Implements [`Field`] for each `type { pattern of a value => result, … }`.
macro_rules! fields {
    ($($kind:ty { $($pattern:pat => $result:expr),* })*) => {$(
        impl<'a> Field<'a> for $kind {
            #[inline]
            fn read(value: Value<'a>, name: &'static str) -> Result<Self, value::Error> {
                match value {
                    $($pattern => Ok($result),)*
                    _ => Err(value::Error::Invalid(name)),
                }
            }

            #[inline]
            fn write(&self, out: &mut Writer<'_>) {
                out.put(*self);
            }
        }
    )*};
}

fields! {
    bool { Value::Bool(truth) => truth, Value::Null => false }
    u8 { Value::U8(number) => number }
    u16 { Value::U16(number) => number }
    u32 { Value::U32(number) => number }
    u64 { Value::U64(number) => number }
    &'a str { Value::String(text) => text }
    &'a [u8] { Value::Binary(bytes) => bytes }
    Symbol<'a> { Value::Symbol(text) | Value::String(text) => Symbol(text) }
}

/// A field that may have any type is only [checked](Value::validate_and_count_elements) for being
/// well-formed.
impl<'a> Field<'a> for Value<'a> {
    #[inline]
    fn read(value: Self, _: &'static str) -> Result<Self, value::Error> {
        value.validate_and_count_elements().map(|_| value)
    }

    #[inline]
    fn write(&self, out: &mut Writer<'_>) {
        out.put(*self);
    }
}

impl<'a, T: Field<'a>> Field<'a> for Option<T> {
    #[inline]
    fn read(value: Value<'a>, name: &'static str) -> Result<Self, value::Error> {
        if value.is_null() {
            return Ok(None);
        }
        T::read(value, name).map(Some)
    }

    #[inline]
    fn write(&self, out: &mut Writer<'_>) {
        match self {
            Some(field) => field.write(out),
            None => out.put(Value::Null),
        }
    }
}

/// Defines a struct that is a [`Composite`] for each `code "name" Type { fields in wire order }`.
macro_rules! composites {
    ($(
        $code:literal $symbol:literal $name:ident $(<$life:lifetime>)?
        { $($field:ident: $kind:ty),* $(,)? }
    )*) => {$(
        #[doc = concat!("The standard's composite type `", $symbol, "`.")]
        #[derive(Clone, Copy, Debug, Default, PartialEq)]
        pub struct $name $(<$life>)? {
            $(
                #[doc = concat!("The field `", stringify!($field), "` of `", $symbol, "`.")]
                pub $field: $kind,
            )*
        }

        impl<'a> Composite<'a> for $name $(<$life>)? {
            const CODE: u8 = $code;
            const NAME: &'static str = concat!("amqp:", $symbol, ":list");
        }

        #[allow(unused_mut, unused_variables, reason = "some composites have no fields")]
        impl<'a> Field<'a> for $name $(<$life>)? {
            fn read(value: Value<'a>, name: &'static str) -> Result<Self, value::Error> {
                if let Value::Described(described) = value
                    && Self::describes(described)
                    && let (_, Value::List(mut fields)) = described.descriptor_and_value()?
                {
                    return Ok(Self {$(
                        $field: Field::read(
                            fields.take_first()?.unwrap_or_default(),
                            concat!("field ", stringify!($field), " of ", $symbol),
                        )?,
                    )*});
                }
                Err(value::Error::Invalid(name))
            }

            fn write(&self, out: &mut Writer<'_>) {
                out.put_descriptor($code).list(|fields| { $(self.$field.write(fields);)* });
            }
        }
    )*};
}

composites! {
    0x10 "open" Open<'a> {
        container_id: Option<&'a str>,
        hostname: Option<&'a str>,
        max_frame_size: Option<u32>,
        channel_max: Option<u16>,
        idle_time_out: Option<u32>,
        outgoing_locales: Value<'a>,
        incoming_locales: Value<'a>,
        offered_capabilities: Value<'a>,
        desired_capabilities: Value<'a>,
        properties: Value<'a>,
    }
    0x11 "begin" Begin {
        remote_channel: Option<u16>,
        next_outgoing_id: u32,
        incoming_window: u32,
        outgoing_window: u32,
        handle_max: Option<u32>,
    }
    0x12 "attach" Attach<'a> {
        name: &'a str,
        handle: u32,
        is_receiver: bool,
        snd_settle_mode: Option<u8>,
        rcv_settle_mode: Option<u8>,
        source: Option<Source<'a>>,
        target: Option<AnyTarget<'a>>,
        unsettled: Value<'a>,
        incomplete_unsettled: bool,
        initial_delivery_count: Option<u32>,
        max_message_size: Option<u64>,
        offered_capabilities: Value<'a>,
        desired_capabilities: Value<'a>,
        properties: Value<'a>,
    }
    0x13 "flow" Flow<'a> {
        next_incoming_id: Option<u32>,
        incoming_window: u32,
        next_outgoing_id: u32,
        outgoing_window: u32,
        handle: Option<u32>,
        delivery_count: Option<u32>,
        link_credit: Option<u32>,
        available: Option<u32>,
        drain: bool,
        echo: bool,
        properties: Value<'a>,
    }
    0x14 "transfer" Transfer<'a> {
        handle: u32,
        delivery_id: Option<u32>,
        delivery_tag: Option<&'a [u8]>,
        message_format: Option<u32>,
        settled: Option<bool>,
        more: bool,
        rcv_settle_mode: Option<u8>,
        state: Option<Value<'a>>,
        resume: bool,
        aborted: bool,
    }
    0x15 "disposition" Disposition<'a> {
        is_receiver: bool,
        first: u32,
        last: Option<u32>,
        settled: bool,
        state: Option<State<'a>>,
    }
    0x16 "detach" Detach<'a> { handle: u32, closed: bool, error: Option<Error<'a>> }
    0x17 "end" End<'a> { error: Option<Error<'a>> }
    0x18 "close" Close<'a> { error: Option<Error<'a>> }
    0x1d "error" Error<'a> {
        condition: Symbol<'a>,
        description: Option<&'a str>,
        info: Value<'a>,
    }
    0x24 "accepted" Accepted {}
    0x25 "rejected" Rejected<'a> { error: Option<Error<'a>> }
    0x26 "released" Released {}
    0x27 "modified" Modified<'a> {
        delivery_failed: bool,
        undeliverable_here: bool,
        message_annotations: Value<'a>,
    }
    0x28 "source" Source<'a> {
        address: Option<&'a str>,
        durable: Option<u32>,
        expiry_policy: Option<Symbol<'a>>,
        timeout: Option<u32>,
        dynamic: bool,
        dynamic_node_properties: Value<'a>,
        distribution_mode: Option<Symbol<'a>>,
        filter: Value<'a>,
        default_outcome: Option<State<'a>>,
        outcomes: Value<'a>,
        capabilities: Value<'a>,
    }
    0x29 "target" Target<'a> {
        address: Option<&'a str>,
        durable: Option<u32>,
        expiry_policy: Option<Symbol<'a>>,
        timeout: Option<u32>,
        dynamic: bool,
        dynamic_node_properties: Value<'a>,
        capabilities: Value<'a>,
    }
    0x2b "delete-on-close" DeleteOnClose {}
    0x30 "coordinator" Coordinator {}
    0x40 "sasl-mechanisms" SaslMechanisms<'a> { mechanisms: Value<'a> }
    0x41 "sasl-init" SaslInit<'a> {
        mechanism: Symbol<'a>,
        initial_response: Option<&'a [u8]>,
    }
    0x44 "sasl-outcome" SaslOutcome { code: u8 }
}

/// Defines an enum for each `Name { composites }`, whose variant is chosen by a value's descriptor.
macro_rules! choices {
    ($($(#[$meta:meta])* $name:ident { $($variant:ident $(<$life:lifetime>)?),* })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub enum $name<'a> {
            $(
                #[doc = concat!("A value with the descriptor of [`", stringify!($variant), "`].")]
                $variant($variant $(<$life>)?),
            )*
            /// A value with another descriptor.
            Unknown,
        }

        impl<'a> Field<'a> for $name<'a> {
            #[inline]
            fn read(value: Value<'a>, name: &'static str) -> Result<Self, value::Error> {
                match value {
                    $(Value::Described(described) if $variant::describes(described) => {
                        Field::read(value, name).map(Self::$variant)
                    })*
                    Value::Described(_) => Ok(Self::Unknown),
                    _ => Err(value::Error::Invalid(name)),
                }
            }

            fn write(&self, out: &mut Writer<'_>) {
                match self {
                    $(Self::$variant(composite) => composite.write(out),)*
                    Self::Unknown => out.put(Value::Null),
                }
            }
        }
    )*};
}

choices! {
    /// What a frame's body begins with.
    #[allow(clippy::large_enum_variant, reason = "it only lives on the stack")]
    Performative {
        Transfer<'a>, Disposition<'a>, Flow<'a>, Attach<'a>, Detach<'a>, Begin, End<'a>, Open<'a>,
        Close<'a>, SaslMechanisms<'a>, SaslInit<'a>, SaslOutcome
    }
    /// The state of a delivery.
    State { Accepted, Rejected<'a>, Released, Modified<'a> }
    /// The target of a link: a node, or the coordinator of transactions.
    AnyTarget { Target<'a>, Coordinator }
}

impl State<'_> {
    /// The outcome of a message that its receiver has processed.
    pub const ACCEPTED: Self = Self::Accepted(Accepted {});
    /// The outcome of a message that its receiver has not processed, and that may be sent again.
    pub const RELEASED: Self = Self::Released(Released {});
}

impl<'a> Performative<'a> {
    /// Takes the performative off the front of a frame's body. What remains is a transfer's
    /// payload.
    ///
    /// # Errors
    /// Fails if the body does not begin with a described value, or a field is malformed.
    #[inline]
    pub fn decode(body: &mut &'a [u8]) -> Result<Self, value::Error> {
        Self::read(Value::read(body)?, "performative")
    }
}
