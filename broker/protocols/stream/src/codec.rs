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
    /// The bit that is set in a request's key to form the key of its response.
    pub const RESPONSE: u16 = 0x8000;
}

/// The types of an offset specification, which says where a subscription starts.
pub mod offset_type {
    /// No specification. Only the response to ConsumerUpdate may have this.
    pub const NONE: u16 = 0;
    /// The stream's first message.
    pub const FIRST: u16 = 1;
    /// The stream's last chunk.
    pub const LAST: u16 = 2;
    /// The next message that is published.
    pub const NEXT: u16 = 3;
    /// The offset that follows the type.
    pub const OFFSET: u16 = 4;
    /// The time that follows the type, in milliseconds since 1970.
    pub const TIMESTAMP: u16 = 5;
}

/// The length of the field with which each frame begins. That field holds the length of the rest.
pub(crate) const SIZE_FIELD_LEN: usize = 4;
/// The length of the field that precedes the message in an entry which is not a sub-entry.
pub(crate) const ENTRY_SIZE_FIELD_LEN: usize = 4;

/// The response codes that the broker sends.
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

/// The maximum number of items in a list or a map. It does not apply to the entries of Publish.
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
    TrailingBytes,
    #[error("has a string that is not UTF-8")]
    NotUtf8,
    #[error("has a list of more than {ITEMS_MAX} items")]
    TooManyItems,
    #[error("has the unknown offset type {0}")]
    UnknownOffsetType(u16),
    #[error("has a chunk that does not match its checksum")]
    Checksum,
}

/// Pairs of keys and values.
pub type Map<'a> = Vec<(&'a str, &'a str)>;

/// The value of a key in a map. If the key occurs several times, its last value counts.
pub fn map_value<'a>(map: &[(&str, &'a str)], key: &str) -> Option<&'a str> {
    map.iter()
        .rfind(|(other, _)| *other == key)
        .map(|(_, value)| *value)
}

/// What a response repeats of its request, so that the client can match the two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestId {
    pub key: u16,
    pub correlation: u32,
}

/// A frame from a client.
#[derive(Debug, PartialEq)]
pub enum Frame<'a> {
    Request(RequestId, Request<'a>),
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
    /// The response to ConsumerUpdate. If `start` is `None`, the start that Subscribe has given
    /// applies.
    ConsumerUpdateResponse {
        correlation: u32,
        start: Option<At>,
    },
    /// The response to Close.
    CloseResponse,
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
    /// The exchange of command versions. Only the highest version of Deliver that the client
    /// supports is kept.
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
    Subscribe(Subscribe<'a>),
    Unsubscribe(u8),
    QuerySequence {
        name: &'a str,
        stream: &'a str,
    },
    QueryOffset {
        name: &'a str,
        stream: &'a str,
    },
    /// Asks for the first and last offsets of the stream with this name.
    Stats(&'a str),
    /// Asks at which offset a subscription to this stream with this start would begin.
    ResolveOffset(&'a str, At),
}

/// The fields of a Subscribe request.
#[derive(Debug, PartialEq)]
pub struct Subscribe<'a> {
    /// The id that the client has chosen for the subscription.
    pub id: u8,
    pub stream: &'a str,
    pub start: At,
    /// The initial credit: how many chunks the broker may deliver before the client grants more.
    pub credit: u16,
    pub properties: Map<'a>,
}

impl<'a> Frame<'a> {
    /// Decodes a client's frame, which is given without its size field.
    ///
    /// # Errors
    ///
    /// Fails if the key or the version is unknown, or if the fields do not fill the frame exactly.
    pub fn decode(frame: &'a [u8]) -> Result<Self, Error> {
        let mut fields = Reader(frame);
        let key = fields.u16().map_err(|flaw| Error::Malformed(0, flaw))?;
        let malformed = |flaw| Error::Malformed(key, flaw);
        let version = fields.u16().map_err(malformed)?;

        let is_known_version = version == 1 || (key == key::PUBLISH && version == 2);
        if !is_known_version {
            return Err(Error::Unknown(key, version));
        }
        let Some(frame) = Self::read(key, version, &mut fields).map_err(malformed)? else {
            return Err(Error::Unknown(key, version));
        };
        if !fields.is_empty() {
            return Err(malformed(Flaw::TrailingBytes));
        }
        Ok(frame)
    }

    /// Reads a frame's fields that follow its version. Returns `None` if `key` is not one that
    /// clients send.
    fn read(key: u16, version: u16, fields: &mut Reader<'a>) -> Result<Option<Self>, Flaw> {
        const TUNE_RESPONSE: u16 = key::TUNE | key::RESPONSE;
        const CONSUMER_UPDATE_RESPONSE: u16 = key::CONSUMER_UPDATE | key::RESPONSE;
        const CLOSE_RESPONSE: u16 = key::CLOSE | key::RESPONSE;

        let frame = match key {
            key::PUBLISH => Self::Publish {
                publisher: fields.u8()?,
                entries: Entries::read(version, fields)?,
            },
            key::CREDIT => Self::Credit {
                subscription: fields.u8()?,
                credit: fields.u16()?,
            },
            key::STORE_OFFSET => Self::StoreOffset {
                name: fields.str()?,
                stream: fields.str()?,
                offset: fields.u64()?,
            },
            key::TUNE | TUNE_RESPONSE => Self::Tune {
                frame_max: fields.u32()?,
                heartbeat_s: fields.u32()?,
            },
            key::HEARTBEAT => Self::Heartbeat,
            CONSUMER_UPDATE_RESPONSE => {
                let correlation = fields.u32()?;
                let _code = fields.u16()?;
                let start = fields.optional_start()?;
                // Some clients append an offset even to an offset type that has none.
                fields.take_all();
                Self::ConsumerUpdateResponse { correlation, start }
            }
            CLOSE_RESPONSE => {
                fields.take_all();
                Self::CloseResponse
            }
            key::DECLARE_PUBLISHER..=key::RESOLVE_OFFSET => {
                let correlation = fields.u32()?;
                let Some(request) = Request::read(key, fields)? else {
                    return Ok(None);
                };
                Self::Request(RequestId { key, correlation }, request)
            }
            _ => return Ok(None),
        };
        Ok(Some(frame))
    }
}

impl<'a> Request<'a> {
    /// Reads the fields that follow the correlation id. Returns `None` if no request has this key.
    fn read(key: u16, fields: &mut Reader<'a>) -> Result<Option<Self>, Flaw> {
        let request = match key {
            key::PEER_PROPERTIES => Self::PeerProperties(fields.map()?),
            key::SASL_HANDSHAKE => Self::SaslHandshake,
            key::SASL_AUTHENTICATE => Self::SaslAuthenticate {
                mechanism: fields.str()?,
                response: fields.bytes()?,
            },
            key::OPEN => Self::Open(fields.str()?),
            key::CLOSE => {
                let _code = fields.u16()?;
                Self::Close(fields.str()?)
            }
            key::COMMAND_VERSIONS => Self::CommandVersions(read_deliver_version_max(fields)?),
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
            key::SUBSCRIBE => Self::Subscribe(Subscribe {
                id: fields.u8()?,
                stream: fields.str()?,
                start: fields.start()?,
                credit: fields.u16()?,
                properties: fields.optional_map()?,
            }),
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
                let start = fields.start()?;
                let _properties = fields.optional_map()?;
                Self::ResolveOffset(stream, start)
            }
            _ => return Ok(None),
        };
        Ok(Some(request))
    }
}

/// Reads a client's list of commands with their versions, and returns its highest version of
/// Deliver. That is 1 if the list does not name Deliver.
fn read_deliver_version_max(fields: &mut Reader<'_>) -> Result<u16, Flaw> {
    let commands = fields.list(|fields| {
        let key = fields.u16()?;
        let _version_min = fields.u16()?;
        let version_max = fields.u16()?;
        Ok((key, version_max))
    })?;
    let deliver = commands.iter().find(|(key, _)| *key == key::DELIVER);
    Ok(deliver.map_or(1, |(_, version_max)| *version_max))
}

/// Iterates over the entries of a Publish frame, each with its publishing id. Decoding the frame
/// has verified that all are complete.
#[derive(Clone, Debug, PartialEq)]
pub struct Entries<'a> {
    unread: Reader<'a>,
    /// Whether a filter value precedes each entry, as in version 2 of Publish.
    has_filter_values: bool,
}

impl<'a> Entries<'a> {
    /// Takes the rest of a Publish frame, and checks that it has exactly as many entries as it
    /// announces.
    fn read(version: u16, fields: &mut Reader<'a>) -> Result<Self, Flaw> {
        let count = fields.u32()?;
        let entries = Self {
            unread: Reader(fields.take_all()),
            has_filter_values: version == 2,
        };

        let mut unchecked = entries.clone();
        for _ in 0..count {
            unchecked.next().ok_or(Flaw::Truncated)?;
        }
        if !unchecked.unread.is_empty() {
            return Err(Flaw::TrailingBytes);
        }
        Ok(entries)
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = (u64, Entry<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let publishing_id = self.unread.u64().ok()?;
        let filter_value = if self.has_filter_values {
            self.unread.short_bytes().ok()?
        } else {
            &[]
        };
        let entry = Entry::take(&mut self.unread.0)?;
        Some((
            publishing_id,
            Entry {
                filter_value,
                ..entry
            },
        ))
    }
}

/// Reads the fields of a frame in order, and holds the bytes that are not read yet. Each method
/// fails with [`Flaw::Truncated`] if the bytes end within the field. A string, byte array or list
/// with a negative length is read as an empty one.
#[derive(Clone, Debug, PartialEq)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Consumes all bytes that are left.
    fn take_all(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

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
        str::from_utf8(self.short_bytes()?).map_err(|_| Flaw::NotUtf8)
    }

    /// Reads bytes with a 32-bit length.
    fn bytes(&mut self) -> Result<&'a [u8], Flaw> {
        let len = self.u32()?.cast_signed();
        self.take(len.try_into().unwrap_or(0))
    }

    /// Reads a list of at most [`ITEMS_MAX`] items, each with `read_item`.
    pub fn list<T>(
        &mut self,
        mut read_item: impl FnMut(&mut Self) -> Result<T, Flaw>,
    ) -> Result<Vec<T>, Flaw> {
        let len = usize::try_from(self.u32()?.cast_signed()).unwrap_or(0);
        if len > ITEMS_MAX {
            return Err(Flaw::TooManyItems);
        }
        (0..len).map(|_| read_item(self)).collect()
    }

    /// Reads a list of pairs of strings.
    pub fn map(&mut self) -> Result<Map<'a>, Flaw> {
        self.list(|fields| Ok((fields.str()?, fields.str()?)))
    }

    /// Reads a map that a client may omit at the end of a frame.
    fn optional_map(&mut self) -> Result<Map<'a>, Flaw> {
        if self.is_empty() {
            Ok(Map::new())
        } else {
            self.map()
        }
    }

    /// Reads an offset specification, which says where to begin reading a stream.
    fn start(&mut self) -> Result<At, Flaw> {
        self.optional_start()?
            .ok_or(Flaw::UnknownOffsetType(offset_type::NONE))
    }

    /// Reads an offset specification that may have the type [`offset_type::NONE`].
    fn optional_start(&mut self) -> Result<Option<At>, Flaw> {
        let start = match self.u16()? {
            offset_type::NONE => return Ok(None),
            offset_type::FIRST => At::First(true),
            offset_type::LAST => At::Last(true),
            offset_type::NEXT => At::Next(true),
            offset_type::OFFSET => At::Offset(self.u64()?),
            offset_type::TIMESTAMP => {
                // The field is signed. A time before 1970 is treated as 1970.
                let time_ms = self.u64()?.cast_signed();
                At::TimeMs(time_ms.max(0).cast_unsigned())
            }
            other => return Err(Flaw::UnknownOffsetType(other)),
        };
        Ok(Some(start))
    }
}

/// Appends one frame to a buffer. Dropping the writer completes the frame, by filling in its size
/// field.
pub struct Writer<'a> {
    out: &'a mut BytesMut,
    /// Where the frame begins in `out`.
    start: usize,
    /// How many more bytes of the frame the caller appends after dropping the writer.
    pub following: usize,
}

impl<'a> Writer<'a> {
    /// Begins a frame with this key and version at the end of `out`.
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

    /// Appends a string with its 16-bit length. A string that is too long for that is cut off.
    pub fn str(&mut self, text: &str) -> &mut Self {
        let text = warren_model::types::short_str::cut_to(text, i16::MAX as usize);
        self.u16(text.len() as u16).raw(text.as_bytes())
    }

    /// Appends a list: the number of items, and then each item as `put` writes it.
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
        let len = self.out.len() - self.start - SIZE_FIELD_LEN + self.following;
        (&mut self.out[self.start..]).put_u32(len as u32);
    }
}

#[cfg(test)]
mod tests;
