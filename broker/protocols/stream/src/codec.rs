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
    pub const STREAM_STATS: u16 = 0x1c;
    pub const CREATE_SUPER_STREAM: u16 = 0x1d;
    pub const DELETE_SUPER_STREAM: u16 = 0x1e;
    pub const RESOLVE_OFFSET: u16 = 0x1f;
    /// The bit that is set in a request's key to form the key of its response.
    pub const RESPONSE_BIT: u16 = 0x8000;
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
pub enum ResponseCode {
    Ok = 0x01,
    StreamDoesNotExist = 0x02,
    SubscriptionInUse = 0x03,
    SubscriptionDoesNotExist = 0x04,
    StreamExists = 0x05,
    StreamNotAvailable = 0x06,
    UnknownMechanism = 0x07,
    LoginFailed = 0x08,
    SaslError = 0x09,
    VhostRefused = 0x0c,
    UnknownFrame = 0x0d,
    FrameTooLarge = 0x0e,
    InternalError = 0x0f,
    AccessRefused = 0x10,
    PreconditionFailed = 0x11,
    PublisherDoesNotExist = 0x12,
    NoOffset = 0x13,
    MechanismChanged = 0x14,
    UserChanged = 0x15,
}

/// The maximum number of items in a list or a map. It does not apply to the entries of Publish.
pub const LIST_ITEMS_MAX: usize = 10_000;

/// Why a client's frame cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("no client sends a frame with key {0:#06x} and version {1}")]
    UnknownCommand(u16, u16),
    #[error("the frame with key {0:#06x} {1}")]
    Malformed(u16, FieldError),
}

/// What is wrong with a frame's fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    #[error("ends within a field")]
    Truncated,
    #[error("goes on after its last field")]
    TrailingBytes,
    #[error("has a string that is not UTF-8")]
    NotUtf8,
    #[error("has a list of more than {LIST_ITEMS_MAX} items")]
    TooManyItems,
    #[error("has the unknown offset type {0}")]
    UnknownOffsetType(u16),
    #[error("has a chunk that does not match its checksum")]
    ChecksumMismatch,
}

/// Pairs of keys and values.
pub type StringMap<'a> = Vec<(&'a str, &'a str)>;

/// The value of a key in a map. If the key occurs several times, its last value counts.
pub fn map_value<'a>(map: &[(&str, &'a str)], key: &str) -> Option<&'a str> {
    map.iter()
        .rfind(|(other, _)| *other == key)
        .map(|(_, value)| *value)
}

/// The key and the correlation id of a request. The response repeats them, so that the client can
/// match the two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestId {
    pub key: u16,
    pub correlation_id: u32,
}

/// A frame from a client.
#[derive(Debug, PartialEq)]
pub enum Frame<'a> {
    Request(RequestId, Request<'a>),
    Publish {
        publisher_id: u8,
        entries: PublishEntries<'a>,
    },
    Credit {
        subscription_id: u8,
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
        correlation_id: u32,
        start: Option<At>,
    },
    /// The response to Close.
    CloseResponse,
}

/// A frame that gets a response.
#[derive(Debug, PartialEq)]
pub enum Request<'a> {
    PeerProperties(StringMap<'a>),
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
    Create(&'a str, StringMap<'a>),
    Delete(&'a str),
    Metadata(Vec<&'a str>),
    CreateSuperStream {
        name: &'a str,
        partitions: Vec<&'a str>,
        binding_keys: Vec<&'a str>,
        settings: StringMap<'a>,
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
    StreamStats(&'a str),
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
    pub properties: StringMap<'a>,
}

impl<'a> Frame<'a> {
    /// Decodes a client's frame, which is given without its size field.
    ///
    /// # Errors
    ///
    /// Fails if the key or the version is unknown, or if the fields do not fill the frame exactly.
    pub fn decode(frame: &'a [u8]) -> Result<Self, Error> {
        let mut fields = FieldReader(frame);
        let key = fields
            .read_u16()
            .map_err(|flaw| Error::Malformed(0, flaw))?;
        let malformed = |flaw| Error::Malformed(key, flaw);
        let version = fields.read_u16().map_err(malformed)?;

        let is_known_version = version == 1 || (key == key::PUBLISH && version == 2);
        if !is_known_version {
            return Err(Error::UnknownCommand(key, version));
        }
        let Some(frame) = Self::read(key, version, &mut fields).map_err(malformed)? else {
            return Err(Error::UnknownCommand(key, version));
        };
        if !fields.is_empty() {
            return Err(malformed(FieldError::TrailingBytes));
        }
        Ok(frame)
    }

    /// Reads a frame's fields that follow its version. Returns `None` if `key` is not one that
    /// clients send.
    fn read(
        key: u16,
        version: u16,
        fields: &mut FieldReader<'a>,
    ) -> Result<Option<Self>, FieldError> {
        const TUNE_RESPONSE: u16 = key::TUNE | key::RESPONSE_BIT;
        const CONSUMER_UPDATE_RESPONSE: u16 = key::CONSUMER_UPDATE | key::RESPONSE_BIT;
        const CLOSE_RESPONSE: u16 = key::CLOSE | key::RESPONSE_BIT;

        let frame = match key {
            key::PUBLISH => Self::Publish {
                publisher_id: fields.read_u8()?,
                entries: PublishEntries::read(version, fields)?,
            },
            key::CREDIT => Self::Credit {
                subscription_id: fields.read_u8()?,
                credit: fields.read_u16()?,
            },
            key::STORE_OFFSET => Self::StoreOffset {
                name: fields.read_string()?,
                stream: fields.read_string()?,
                offset: fields.read_u64()?,
            },
            key::TUNE | TUNE_RESPONSE => Self::Tune {
                frame_max: fields.read_u32()?,
                heartbeat_s: fields.read_u32()?,
            },
            key::HEARTBEAT => Self::Heartbeat,
            CONSUMER_UPDATE_RESPONSE => {
                let correlation_id = fields.read_u32()?;
                let _code = fields.read_u16()?;
                let start = fields.read_optional_offset_specification()?;
                // Some clients append an offset even to an offset type that has none.
                fields.take_all();
                Self::ConsumerUpdateResponse {
                    correlation_id,
                    start,
                }
            }
            CLOSE_RESPONSE => {
                fields.take_all();
                Self::CloseResponse
            }
            key::DECLARE_PUBLISHER..=key::RESOLVE_OFFSET => {
                let correlation_id = fields.read_u32()?;
                let Some(request) = Request::read(key, fields)? else {
                    return Ok(None);
                };
                Self::Request(
                    RequestId {
                        key,
                        correlation_id,
                    },
                    request,
                )
            }
            _ => return Ok(None),
        };
        Ok(Some(frame))
    }
}

impl<'a> Request<'a> {
    /// Reads the fields that follow the correlation id. Returns `None` if no request has this key.
    fn read(key: u16, fields: &mut FieldReader<'a>) -> Result<Option<Self>, FieldError> {
        let request = match key {
            key::PEER_PROPERTIES => Self::PeerProperties(fields.read_map()?),
            key::SASL_HANDSHAKE => Self::SaslHandshake,
            key::SASL_AUTHENTICATE => Self::SaslAuthenticate {
                mechanism: fields.read_string()?,
                response: fields.read_bytes()?,
            },
            key::OPEN => Self::Open(fields.read_string()?),
            key::CLOSE => {
                let _code = fields.read_u16()?;
                Self::Close(fields.read_string()?)
            }
            key::COMMAND_VERSIONS => Self::CommandVersions(read_deliver_version_max(fields)?),
            key::CREATE => Self::Create(fields.read_string()?, fields.read_map()?),
            key::DELETE => Self::Delete(fields.read_string()?),
            key::METADATA => Self::Metadata(fields.read_list(FieldReader::read_string)?),
            key::CREATE_SUPER_STREAM => Self::CreateSuperStream {
                name: fields.read_string()?,
                partitions: fields.read_list(FieldReader::read_string)?,
                binding_keys: fields.read_list(FieldReader::read_string)?,
                settings: fields.read_map()?,
            },
            key::DELETE_SUPER_STREAM => Self::DeleteSuperStream(fields.read_string()?),
            key::ROUTE => Self::Route {
                key: fields.read_string()?,
                super_stream: fields.read_string()?,
            },
            key::PARTITIONS => Self::Partitions(fields.read_string()?),
            key::DECLARE_PUBLISHER => Self::DeclarePublisher {
                id: fields.read_u8()?,
                name: fields.read_string()?,
                stream: fields.read_string()?,
            },
            key::DELETE_PUBLISHER => Self::DeletePublisher(fields.read_u8()?),
            key::SUBSCRIBE => Self::Subscribe(Subscribe {
                id: fields.read_u8()?,
                stream: fields.read_string()?,
                start: fields.read_offset_specification()?,
                credit: fields.read_u16()?,
                properties: fields.read_optional_map()?,
            }),
            key::UNSUBSCRIBE => Self::Unsubscribe(fields.read_u8()?),
            key::QUERY_SEQUENCE => Self::QuerySequence {
                name: fields.read_string()?,
                stream: fields.read_string()?,
            },
            key::QUERY_OFFSET => Self::QueryOffset {
                name: fields.read_string()?,
                stream: fields.read_string()?,
            },
            key::STREAM_STATS => Self::StreamStats(fields.read_string()?),
            key::RESOLVE_OFFSET => {
                let stream = fields.read_string()?;
                let start = fields.read_offset_specification()?;
                let _properties = fields.read_optional_map()?;
                Self::ResolveOffset(stream, start)
            }
            _ => return Ok(None),
        };
        Ok(Some(request))
    }
}

/// Reads a client's list of commands with their versions, and returns its highest version of
/// Deliver. That is 1 if the list does not name Deliver.
fn read_deliver_version_max(fields: &mut FieldReader<'_>) -> Result<u16, FieldError> {
    let commands = fields.read_list(|fields| {
        let key = fields.read_u16()?;
        let _version_min = fields.read_u16()?;
        let version_max = fields.read_u16()?;
        Ok((key, version_max))
    })?;
    let deliver = commands.iter().find(|(key, _)| *key == key::DELIVER);
    Ok(deliver.map_or(1, |(_, version_max)| *version_max))
}

/// Iterates over the entries of a Publish frame, each with its publishing id. Decoding the frame
/// has verified that all are complete.
#[derive(Clone, Debug, PartialEq)]
pub struct PublishEntries<'a> {
    unread: FieldReader<'a>,
    /// Whether a filter value precedes each entry, as in version 2 of Publish.
    has_filter_values: bool,
}

impl<'a> PublishEntries<'a> {
    /// Takes the rest of a Publish frame, and checks that it has exactly as many entries as it
    /// announces.
    fn read(version: u16, fields: &mut FieldReader<'a>) -> Result<Self, FieldError> {
        let count = fields.read_u32()?;
        let entries = Self {
            unread: FieldReader(fields.take_all()),
            has_filter_values: version == 2,
        };

        let mut unchecked = entries.clone();
        for _ in 0..count {
            unchecked.next().ok_or(FieldError::Truncated)?;
        }
        if !unchecked.unread.is_empty() {
            return Err(FieldError::TrailingBytes);
        }
        Ok(entries)
    }
}

impl<'a> Iterator for PublishEntries<'a> {
    type Item = (u64, Entry<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let publishing_id = self.unread.read_u64().ok()?;
        let filter_value = if self.has_filter_values {
            self.unread.read_short_bytes().ok()?
        } else {
            &[]
        };
        let entry = Entry::take_from(&mut self.unread.0)?;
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
/// fails with [`FieldError::Truncated`] if the bytes end within the field. A string, byte array or
/// list with a negative length is read as an empty one.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldReader<'a>(pub &'a [u8]);

impl<'a> FieldReader<'a> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Consumes all bytes that are left.
    fn take_all(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    #[inline]
    fn take(&mut self, len: usize) -> Result<&'a [u8], FieldError> {
        self.0.split_off(..len).ok_or(FieldError::Truncated)
    }

    #[inline]
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], FieldError> {
        self.take(N)?.try_into().map_err(|_| FieldError::Truncated)
    }

    pub fn read_u8(&mut self) -> Result<u8, FieldError> {
        self.read_array().map(u8::from_be_bytes)
    }

    pub fn read_u16(&mut self) -> Result<u16, FieldError> {
        self.read_array().map(u16::from_be_bytes)
    }

    pub fn read_u32(&mut self) -> Result<u32, FieldError> {
        self.read_array().map(u32::from_be_bytes)
    }

    #[inline]
    pub fn read_u64(&mut self) -> Result<u64, FieldError> {
        self.read_array().map(u64::from_be_bytes)
    }

    fn read_short_bytes(&mut self) -> Result<&'a [u8], FieldError> {
        let len = self.read_u16()?.cast_signed();
        self.take(len.try_into().unwrap_or(0))
    }

    pub fn read_string(&mut self) -> Result<&'a str, FieldError> {
        str::from_utf8(self.read_short_bytes()?).map_err(|_| FieldError::NotUtf8)
    }

    /// Reads bytes with a 32-bit length.
    fn read_bytes(&mut self) -> Result<&'a [u8], FieldError> {
        let len = self.read_u32()?.cast_signed();
        self.take(len.try_into().unwrap_or(0))
    }

    /// Reads a list of at most [`LIST_ITEMS_MAX`] items, each with `read_item`.
    pub fn read_list<T>(
        &mut self,
        mut read_item: impl FnMut(&mut Self) -> Result<T, FieldError>,
    ) -> Result<Vec<T>, FieldError> {
        let len = usize::try_from(self.read_u32()?.cast_signed()).unwrap_or(0);
        if len > LIST_ITEMS_MAX {
            return Err(FieldError::TooManyItems);
        }
        (0..len).map(|_| read_item(self)).collect()
    }

    /// Reads a list of pairs of strings.
    pub fn read_map(&mut self) -> Result<StringMap<'a>, FieldError> {
        self.read_list(|fields| Ok((fields.read_string()?, fields.read_string()?)))
    }

    /// Reads a map that a client may omit at the end of a frame.
    fn read_optional_map(&mut self) -> Result<StringMap<'a>, FieldError> {
        if self.is_empty() {
            Ok(StringMap::new())
        } else {
            self.read_map()
        }
    }

    /// Reads an offset specification, which says where to begin reading a stream.
    fn read_offset_specification(&mut self) -> Result<At, FieldError> {
        self.read_optional_offset_specification()?
            .ok_or(FieldError::UnknownOffsetType(offset_type::NONE))
    }

    /// Reads an offset specification that may have the type [`offset_type::NONE`].
    fn read_optional_offset_specification(&mut self) -> Result<Option<At>, FieldError> {
        let start = match self.read_u16()? {
            offset_type::NONE => return Ok(None),
            offset_type::FIRST => At::First(true),
            offset_type::LAST => At::Last(true),
            offset_type::NEXT => At::Next(true),
            offset_type::OFFSET => At::Offset(self.read_u64()?),
            offset_type::TIMESTAMP => {
                // The field is signed. A time before 1970 is treated as 1970.
                let time_ms = self.read_u64()?.cast_signed();
                At::TimeMs(time_ms.max(0).cast_unsigned())
            }
            other => return Err(FieldError::UnknownOffsetType(other)),
        };
        Ok(Some(start))
    }
}

/// Appends one frame to a buffer. Dropping the writer completes the frame, by filling in its size
/// field.
pub struct FrameWriter<'a> {
    out: &'a mut BytesMut,
    /// Where the frame begins in `out`.
    frame_start: usize,
    /// How many more bytes of the frame the caller appends after dropping the writer.
    pub trailing_payload_bytes: usize,
}

impl<'a> FrameWriter<'a> {
    /// Begins a frame with this key and version at the end of `out`.
    pub fn new(out: &'a mut BytesMut, key: u16, version: u16) -> Self {
        let mut frame = Self {
            frame_start: out.len(),
            out,
            trailing_payload_bytes: 0,
        };
        frame.put_u32(0).put_u16(key).put_u16(version);
        frame
    }

    /// Appends bytes without a length.
    #[inline]
    pub fn put_raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.out.extend_from_slice(bytes);
        self
    }

    pub fn put_u8(&mut self, value: u8) -> &mut Self {
        self.put_raw(&[value])
    }

    pub fn put_u16(&mut self, value: u16) -> &mut Self {
        self.put_raw(&value.to_be_bytes())
    }

    pub fn put_u32(&mut self, value: u32) -> &mut Self {
        self.put_raw(&value.to_be_bytes())
    }

    #[inline]
    pub fn put_u64(&mut self, value: u64) -> &mut Self {
        self.put_raw(&value.to_be_bytes())
    }

    /// Appends a string with its 16-bit length. A string that is too long for that is cut off.
    pub fn put_string(&mut self, text: &str) -> &mut Self {
        let text =
            warren_model::types::short_str::truncate_at_char_boundary(text, i16::MAX as usize);
        self.put_u16(text.len() as u16).put_raw(text.as_bytes())
    }

    /// Appends a list: the number of items, and then each item as `put` writes it.
    pub fn put_list<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut put: impl FnMut(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        let at = self.out.len();
        let mut len = 0;
        self.put_u32(0);
        for item in items {
            put(self, item);
            len += 1;
        }
        (&mut self.out[at..]).put_u32(len);
        self
    }

    pub fn put_map<'b>(
        &mut self,
        pairs: impl IntoIterator<Item = (&'b str, &'b str)>,
    ) -> &mut Self {
        self.put_list(pairs, |frame, (key, value)| {
            frame.put_string(key).put_string(value)
        })
    }
}

impl Drop for FrameWriter<'_> {
    fn drop(&mut self) {
        let len = self.out.len() - self.frame_start - SIZE_FIELD_LEN + self.trailing_payload_bytes;
        (&mut self.out[self.frame_start..]).put_u32(len as u32);
    }
}

#[cfg(test)]
mod tests;
