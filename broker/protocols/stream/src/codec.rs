//! The frames of the stream protocol.
//!
//! ```text
//! frame    = length:u32 key:u16 version:u16 fields        the length does not count itself
//! request  = a frame whose fields begin with correlation:u32
//! response = a frame with the request's key + 0x8000, whose fields begin with correlation:u32 code:u16
//! ```
//!
//! Integers are big-endian. A string has an i16 length, bytes and lists have an i32 one, and -1
//! stands for none. The source is `PROTOCOL.adoc` of RabbitMQ's plugin.

use bytes::{BufMut as _, BytesMut};
use warren_model::message::bundle::Entry;
use warren_proto::queue::stream_from::At;

/// The keys of the commands.
#[allow(missing_docs, reason = "they have the protocol's names")]
pub mod key {
    pub const DECLARE_PUBLISHER: u16 = 0x01;
    pub const PUBLISH: u16 = 0x02;
    pub const PUBLISH_CONFIRM: u16 = 0x03;
    pub const PUBLISH_ERROR: u16 = 0x04;
    pub const QUERY_SEQUENCE: u16 = 0x05;
    pub const DELETE_PUBLISHER: u16 = 0x06;
    pub const SUBSCRIBE: u16 = 0x07;
    pub const DELIVER: u16 = 0x08;
    pub const CREDIT: u16 = 0x09;
    pub const STORE_OFFSET: u16 = 0x0a;
    pub const QUERY_OFFSET: u16 = 0x0b;
    pub const UNSUBSCRIBE: u16 = 0x0c;
    pub const CREATE: u16 = 0x0d;
    pub const DELETE: u16 = 0x0e;
    pub const METADATA: u16 = 0x0f;
    pub const METADATA_UPDATE: u16 = 0x10;
    pub const PEER_PROPERTIES: u16 = 0x11;
    pub const SASL_HANDSHAKE: u16 = 0x12;
    pub const SASL_AUTHENTICATE: u16 = 0x13;
    pub const TUNE: u16 = 0x14;
    pub const OPEN: u16 = 0x15;
    pub const CLOSE: u16 = 0x16;
    pub const HEARTBEAT: u16 = 0x17;
    pub const ROUTE: u16 = 0x18;
    pub const PARTITIONS: u16 = 0x19;
    pub const CONSUMER_UPDATE: u16 = 0x1a;
    pub const COMMAND_VERSIONS: u16 = 0x1b;
    pub const STATS: u16 = 0x1c;
    pub const CREATE_SUPER_STREAM: u16 = 0x1d;
    pub const DELETE_SUPER_STREAM: u16 = 0x1e;
    pub const RESOLVE_OFFSET: u16 = 0x1f;
    /// Is added to a request's key for its response.
    pub const RESPONSE: u16 = 0x8000;
}

/// The codes that the broker sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum Code {
    Ok = 0x01,
    NoStream = 0x02,
    SubscriptionInUse = 0x03,
    NoSubscription = 0x04,
    StreamExists = 0x05,
    NotAvailable = 0x06,
    UnknownMechanism = 0x07,
    LoginFailed = 0x08,
    SaslError = 0x09,
    VhostRefused = 0x0c,
    UnknownFrame = 0x0d,
    FrameTooLarge = 0x0e,
    InternalError = 0x0f,
    AccessRefused = 0x10,
    PreconditionFailed = 0x11,
    NoPublisher = 0x12,
    NoOffset = 0x13,
    MechanismChanged = 0x14,
    UserChanged = 0x15,
}

/// The most items of a list or a map, other than the entries of Publish.
pub const ITEMS_MAX: usize = 10_000;

/// Why a client's frame cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("no client sends a frame with key {0:#06x} and version {1}")]
    Unknown(u16, u16),
    #[error("the frame with key {0:#06x} {1}")]
    Malformed(u16, Flaw),
}

/// What is wrong with a frame's fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    #[error("ends within a field")]
    Truncated,
    #[error("goes on after its last field")]
    Overlong,
    #[error("has a string that is not UTF-8")]
    Text,
    #[error("has a list of more than {ITEMS_MAX} items")]
    TooMany,
    #[error("has the unknown offset type {0}")]
    Start(u16),
    #[error("has a chunk that does not match its checksum")]
    Checksum,
}

/// Pairs of keys and values.
pub type Map<'a> = Vec<(&'a str, &'a str)>;

/// The value of a key in a map.
pub fn get<'a>(map: &[(&str, &'a str)], key: &str) -> Option<&'a str> {
    map.iter()
        .rfind(|(other, _)| *other == key)
        .map(|(_, value)| *value)
}

/// Identifies a request in its response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Asked {
    pub key: u16,
    pub correlation: u32,
}

/// A frame from a client.
#[derive(Debug, PartialEq)]
pub enum Frame<'a> {
    Request(Asked, Request<'a>),
    Publish {
        publisher: u8,
        entries: Entries<'a>,
    },
    Credit {
        subscription: u8,
        credit: u16,
    },
    StoreOffset {
        name: &'a str,
        stream: &'a str,
        offset: u64,
    },
    Tune {
        frame_max: u32,
        heartbeat_s: u32,
    },
    Heartbeat,
    /// The response to ConsumerUpdate. Without a start, that of the subscription applies.
    Updated {
        correlation: u32,
        start: Option<At>,
    },
    /// The response to Close.
    Closed,
}

/// A frame that gets a response.
#[derive(Debug, PartialEq)]
pub enum Request<'a> {
    PeerProperties(Map<'a>),
    SaslHandshake,
    SaslAuthenticate {
        mechanism: &'a str,
        response: &'a [u8],
    },
    Open(&'a str),
    Close(&'a str),
    /// The highest version of Deliver that the client takes.
    CommandVersions(u16),
    Create(&'a str, Map<'a>),
    Delete(&'a str),
    Metadata(Vec<&'a str>),
    CreateSuperStream {
        name: &'a str,
        partitions: Vec<&'a str>,
        keys: Vec<&'a str>,
        settings: Map<'a>,
    },
    DeleteSuperStream(&'a str),
    Route {
        key: &'a str,
        super_stream: &'a str,
    },
    Partitions(&'a str),
    DeclarePublisher {
        id: u8,
        name: &'a str,
        stream: &'a str,
    },
    DeletePublisher(u8),
    Subscribe {
        id: u8,
        stream: &'a str,
        start: At,
        credit: u16,
        properties: Map<'a>,
    },
    Unsubscribe(u8),
    QuerySequence {
        name: &'a str,
        stream: &'a str,
    },
    QueryOffset {
        name: &'a str,
        stream: &'a str,
    },
    Stats(&'a str),
    ResolveOffset(&'a str, At),
}

impl<'a> Frame<'a> {
    /// Decodes a frame without its length.
    pub fn decode(frame: &'a [u8]) -> Result<Self, Error> {
        let mut fields = Reader(frame);
        let key = fields.u16().map_err(|flaw| Error::Malformed(0, flaw))?;
        let malformed = |flaw| Error::Malformed(key, flaw);
        let version = fields.u16().map_err(malformed)?;
        let is_known = version == 1 || (key, version) == (key::PUBLISH, 2);
        let frame = is_known
            .then(|| Self::read(key, version, &mut fields))
            .transpose()
            .map_err(malformed)?;
        let frame = frame.flatten().ok_or(Error::Unknown(key, version))?;
        if fields.0.is_empty() {
            Ok(frame)
        } else {
            Err(malformed(Flaw::Overlong))
        }
    }

    fn read(key: u16, version: u16, fields: &mut Reader<'a>) -> Result<Option<Self>, Flaw> {
        Ok(Some(match (key & !key::RESPONSE, key >= key::RESPONSE) {
            (key::PUBLISH, false) => Self::Publish {
                publisher: fields.u8()?,
                entries: Entries::read(version, fields)?,
            },
            (key::CREDIT, false) => Self::Credit {
                subscription: fields.u8()?,
                credit: fields.u16()?,
            },
            (key::STORE_OFFSET, false) => Self::StoreOffset {
                name: fields.str()?,
                stream: fields.str()?,
                offset: fields.u64()?,
            },
            (key::TUNE, _) => Self::Tune {
                frame_max: fields.u32()?,
                heartbeat_s: fields.u32()?,
            },
            (key::HEARTBEAT, false) => Self::Heartbeat,
            (key::CONSUMER_UPDATE, true) => {
                let correlation = fields.u32()?;
                let _code = fields.u16()?;
                let start = fields.start()?;
                // Some clients send an offset whatever its type is.
                fields.0 = &[];
                Self::Updated { correlation, start }
            }
            (key::CLOSE, true) => {
                fields.0 = &[];
                Self::Closed
            }
            (1..=key::RESOLVE_OFFSET, false) => {
                let asked = Asked {
                    key,
                    correlation: fields.u32()?,
                };
                return Ok(Request::read(key, fields)?.map(|request| Self::Request(asked, request)));
            }
            _ => return Ok(None),
        }))
    }
}

impl<'a> Request<'a> {
    fn read(key: u16, fields: &mut Reader<'a>) -> Result<Option<Self>, Flaw> {
        let start = |fields: &mut Reader<'_>| fields.start()?.ok_or(Flaw::Start(0));
        let optional_map = |fields: &mut Reader<'a>| {
            if fields.0.is_empty() {
                Ok(Map::new())
            } else {
                fields.map()
            }
        };
        Ok(Some(match key {
            key::PEER_PROPERTIES => Self::PeerProperties(fields.map()?),
            key::SASL_HANDSHAKE => Self::SaslHandshake,
            key::SASL_AUTHENTICATE => Self::SaslAuthenticate {
                mechanism: fields.str()?,
                response: fields.bytes()?,
            },
            key::OPEN => Self::Open(fields.str()?),
            key::CLOSE => Self::Close(fields.u16().and_then(|_code| fields.str())?),
            key::COMMAND_VERSIONS => {
                let versions =
                    fields.list(|fields| Ok([fields.u16()?, fields.u16()?, fields.u16()?]))?;
                Self::CommandVersions(
                    versions
                        .iter()
                        .find(|[key, ..]| *key == key::DELIVER)
                        .map_or(1, |[.., max]| *max),
                )
            }
            key::CREATE => Self::Create(fields.str()?, fields.map()?),
            key::DELETE => Self::Delete(fields.str()?),
            key::METADATA => Self::Metadata(fields.list(Reader::str)?),
            key::CREATE_SUPER_STREAM => Self::CreateSuperStream {
                name: fields.str()?,
                partitions: fields.list(Reader::str)?,
                keys: fields.list(Reader::str)?,
                settings: fields.map()?,
            },
            key::DELETE_SUPER_STREAM => Self::DeleteSuperStream(fields.str()?),
            key::ROUTE => Self::Route {
                key: fields.str()?,
                super_stream: fields.str()?,
            },
            key::PARTITIONS => Self::Partitions(fields.str()?),
            key::DECLARE_PUBLISHER => Self::DeclarePublisher {
                id: fields.u8()?,
                name: fields.str()?,
                stream: fields.str()?,
            },
            key::DELETE_PUBLISHER => Self::DeletePublisher(fields.u8()?),
            key::SUBSCRIBE => Self::Subscribe {
                id: fields.u8()?,
                stream: fields.str()?,
                start: start(fields)?,
                credit: fields.u16()?,
                properties: optional_map(fields)?,
            },
            key::UNSUBSCRIBE => Self::Unsubscribe(fields.u8()?),
            key::QUERY_SEQUENCE => Self::QuerySequence {
                name: fields.str()?,
                stream: fields.str()?,
            },
            key::QUERY_OFFSET => Self::QueryOffset {
                name: fields.str()?,
                stream: fields.str()?,
            },
            key::STATS => Self::Stats(fields.str()?),
            key::RESOLVE_OFFSET => {
                let stream = fields.str()?;
                let start = start(fields)?;
                let _properties = optional_map(fields)?;
                Self::ResolveOffset(stream, start)
            }
            _ => return Ok(None),
        }))
    }
}

/// The publishing ids and the entries of a Publish frame, which are all complete.
#[derive(Clone, Debug, PartialEq)]
pub struct Entries<'a> {
    rest: Reader<'a>,
    has_filter_values: bool,
}

impl<'a> Entries<'a> {
    fn read(version: u16, fields: &mut Reader<'a>) -> Result<Self, Flaw> {
        let count = fields.u32()?;
        let entries = Self {
            rest: Reader(std::mem::take(&mut fields.0)),
            has_filter_values: version == 2,
        };
        let mut checked = entries.clone();
        (0..count).try_for_each(|_| checked.next().map(drop).ok_or(Flaw::Truncated))?;
        if checked.rest.0.is_empty() {
            Ok(entries)
        } else {
            Err(Flaw::Overlong)
        }
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = (u64, Entry<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let id = self.rest.u64().ok()?;
        let filter_value = if self.has_filter_values {
            self.rest.short_bytes().ok()?
        } else {
            &[]
        };
        Some((
            id,
            Entry {
                filter_value,
                ..Entry::take(&mut self.rest.0)?
            },
        ))
    }
}

/// Reads the fields of a frame. It has those that are left.
#[derive(Clone, Debug, PartialEq)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    fn take(&mut self, len: usize) -> Result<&'a [u8], Flaw> {
        self.0.split_off(..len).ok_or(Flaw::Truncated)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Flaw> {
        self.take(N)?.try_into().map_err(|_| Flaw::Truncated)
    }

    pub fn u8(&mut self) -> Result<u8, Flaw> {
        self.array().map(u8::from_be_bytes)
    }

    pub fn u16(&mut self) -> Result<u16, Flaw> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Result<u32, Flaw> {
        self.array().map(u32::from_be_bytes)
    }

    #[inline]
    pub fn u64(&mut self) -> Result<u64, Flaw> {
        self.array().map(u64::from_be_bytes)
    }

    fn short_bytes(&mut self) -> Result<&'a [u8], Flaw> {
        let len = self.u16()?.cast_signed();
        self.take(len.try_into().unwrap_or(0))
    }

    pub fn str(&mut self) -> Result<&'a str, Flaw> {
        str::from_utf8(self.short_bytes()?).map_err(|_| Flaw::Text)
    }

    fn bytes(&mut self) -> Result<&'a [u8], Flaw> {
        let len = self.u32()?.cast_signed();
        self.take(len.try_into().unwrap_or(0))
    }

    pub fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, Flaw>,
    ) -> Result<Vec<T>, Flaw> {
        match self.u32()?.cast_signed().try_into().unwrap_or(0) {
            len @ ..=ITEMS_MAX => (0..len).map(|_| item(self)).collect(),
            _ => Err(Flaw::TooMany),
        }
    }

    pub fn map(&mut self) -> Result<Map<'a>, Flaw> {
        self.list(|fields| Ok((fields.str()?, fields.str()?)))
    }

    /// Where to begin reading; `None` for the type 0.
    fn start(&mut self) -> Result<Option<At>, Flaw> {
        Ok(Some(match self.u16()? {
            0 => return Ok(None),
            1 => At::First(true),
            2 => At::Last(true),
            3 => At::Next(true),
            4 => At::Offset(self.u64()?),
            5 => At::TimeMs(self.u64()?.cast_signed().max(0).cast_unsigned()),
            other => return Err(Flaw::Start(other)),
        }))
    }
}

/// Appends one frame to a buffer. It completes the frame when it is dropped.
pub struct Writer<'a> {
    out: &'a mut BytesMut,
    start: usize,
    /// How many bytes of the frame the caller appends afterwards.
    pub following: usize,
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut BytesMut, key: u16, version: u16) -> Self {
        let mut frame = Self {
            start: out.len(),
            out,
            following: 0,
        };
        frame.u32(0).u16(key).u16(version);
        frame
    }

    /// Appends bytes without a length.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.out.extend_from_slice(bytes);
        self
    }

    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.raw(&[value])
    }

    pub fn u16(&mut self, value: u16) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    #[inline]
    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    /// Cuts off what is too long for the protocol.
    pub fn str(&mut self, text: &str) -> &mut Self {
        let text = warren_model::types::short_str::cut_to(text, i16::MAX as usize);
        self.u16(text.len() as u16).raw(text.as_bytes())
    }

    pub fn list<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut put: impl FnMut(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        let at = self.out.len();
        let mut len = 0;
        self.u32(0);
        for item in items {
            put(self, item);
            len += 1;
        }
        (&mut self.out[at..]).put_u32(len);
        self
    }

    pub fn map<'b>(&mut self, pairs: impl IntoIterator<Item = (&'b str, &'b str)>) -> &mut Self {
        self.list(pairs, |frame, (key, value)| frame.str(key).str(value))
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        let len = self.out.len() - self.start - 4 + self.following;
        (&mut self.out[self.start..]).put_u32(len as u32);
    }
}

#[cfg(test)]
mod tests;
