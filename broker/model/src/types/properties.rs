//! A message's properties. They are encoded as 16 flags that say which are present, followed by
//! their values.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use warren_proto::buffer::Append;

use super::encoding::{self, Error, Reader};
use super::short_str::ShortStr;
use super::table::{self, Table};

/// One flag for each property, in the order their values follow.
mod flag {
    pub(super) const CONTENT_TYPE: u16 = 1 << 15;
    pub(super) const CONTENT_ENCODING: u16 = 1 << 14;
    pub(super) const HEADERS: u16 = 1 << 13;
    pub(super) const DELIVERY_MODE: u16 = 1 << 12;
    pub(super) const PRIORITY: u16 = 1 << 11;
    pub(super) const CORRELATION_ID: u16 = 1 << 10;
    pub(super) const REPLY_TO: u16 = 1 << 9;
    pub(super) const EXPIRATION: u16 = 1 << 8;
    pub(super) const MESSAGE_ID: u16 = 1 << 7;
    pub(super) const TIMESTAMP: u16 = 1 << 6;
    pub(super) const TYPE: u16 = 1 << 5;
    pub(super) const USER_ID: u16 = 1 << 4;
    pub(super) const APP_ID: u16 = 1 << 3;
    pub(super) const CLUSTER_ID: u16 = 1 << 2;
    /// This flag is not assigned to a property. Like RabbitMQ, we ignore it and pass it on.
    pub(super) const UNUSED: u16 = 1 << 1;
    /// Announces a second word of flags, which no property needs.
    pub(super) const CONTINUATION: u16 = 1;
}

/// The properties that the broker itself uses.
///
/// These strings must be UTF-8. For a message's other short strings only the length is checked:
/// they matter only to clients, some of which put raw bytes into a correlation id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PropertySummary {
    /// Whether the message is transient (1) or persistent (2).
    pub delivery_mode: Option<u8>,
    /// The message's priority in a priority queue; higher is delivered first.
    pub priority: Option<u8>,
    /// The message's TTL in milliseconds as a decimal number; not validated here.
    pub expiration: Option<ShortStr>,
    /// The name of the queue to which a reply should be sent.
    pub reply_to: Option<ShortStr>,
    /// The user that the publisher claims to be; not compared with its login here.
    pub user_id: Option<ShortStr>,
    /// A well-formed encoded table, including its length prefix. [`Table::decode`] accepts it.
    pub headers: Option<Bytes>,
}

/// Validates a message's properties and extracts those that the broker uses, in one pass without
/// decoding tables.
///
/// # Errors
///
/// If the properties are malformed, or if `expiration`, `reply_to` or `user_id` is not UTF-8.
pub fn peek_properties(properties: &Bytes) -> Result<PropertySummary, Error> {
    let mut summary = PropertySummary::default();
    visit_properties(properties, |flag, range| {
        match flag {
            flag::HEADERS => summary.headers = Some(properties.slice(range)),
            flag::DELIVERY_MODE => summary.delivery_mode = properties.get(range.start).copied(),
            flag::PRIORITY => summary.priority = properties.get(range.start).copied(),
            flag::EXPIRATION => summary.expiration = Some(short_str_at(properties, range)?),
            flag::REPLY_TO => summary.reply_to = Some(short_str_at(properties, range)?),
            flag::USER_ID => summary.user_id = Some(short_str_at(properties, range)?),
            _ => {}
        }
        Ok(())
    })?;
    Ok(summary)
}

/// Replaces the headers (`None` removes them) and, unless `keep_expiration`, removes the
/// expiration, as dead-lettering requires. All other properties are copied byte for byte.
///
/// # Errors
///
/// If `properties` are malformed.
pub fn with_headers(
    properties: &Bytes,
    headers: Option<&Table>,
    keep_expiration: bool,
) -> Result<Bytes, Error> {
    let mut out = BytesMut::with_capacity(properties.len());
    let mut flags = 0;
    // A placeholder for the flags, which are known only at the end.
    out.put_u16(0);

    let mut unwritten_headers = headers;
    if headers.is_some() {
        flags |= flag::HEADERS;
    }
    visit_properties(properties, |flag, range| {
        // Properties come in the order of descending flags, and the new headers must keep it.
        if flag <= flag::HEADERS
            && let Some(table) = unwritten_headers
        {
            table.encode(&mut out);
            unwritten_headers = None;
        }

        let is_removed = flag == flag::HEADERS || (flag == flag::EXPIRATION && !keep_expiration);
        if !is_removed {
            flags |= flag;
            out.put_slice(&properties[range]);
        }
        Ok(())
    })?;
    if let Some(table) = unwritten_headers {
        table.encode(&mut out);
    }

    out[..2].copy_from_slice(&flags.to_be_bytes());
    Ok(out.freeze())
}

/// Overrides encoded `properties` with those that are present in `replacements`, and removes the
/// user id unless `keep_user_id`. All other properties are copied byte for byte.
///
/// # Errors
///
/// If `properties` or `replacements` are malformed.
pub fn with_properties_replaced(
    properties: &Bytes,
    replacements: &Bytes,
    keep_user_id: bool,
) -> Result<Bytes, Error> {
    // The encoded value of each property, in the order of the flags; empty if it is absent.
    let mut values: [&[u8]; 16] = [&[]; 16];
    let mut flags = 0;
    for encoded in [properties, replacements] {
        visit_properties(encoded, |flag, range| {
            if flag != flag::USER_ID || keep_user_id {
                flags |= flag;
                values[flag.leading_zeros() as usize] = &encoded[range];
            }
            Ok(())
        })?;
    }

    let mut out = BytesMut::with_capacity(properties.len() + replacements.len());
    out.put_u16(flags);
    for value in values {
        out.put_slice(value);
    }
    Ok(out.freeze())
}

/// Replaces reply-to, if it is present. All other properties are copied byte for byte.
///
/// # Errors
///
/// If `properties` are malformed.
pub fn with_reply_to(properties: &Bytes, reply_to: &str) -> Result<Bytes, Error> {
    let mut old_range = None;
    visit_properties(properties, |flag, range| {
        if flag == flag::REPLY_TO {
            old_range = Some(range);
        }
        Ok(())
    })?;
    let Some(old_range) = old_range else {
        return Ok(properties.clone());
    };

    let reply_to = ShortStr::truncated(reply_to);
    let mut out = BytesMut::with_capacity(properties.len() - old_range.len() + 1 + reply_to.len());
    out.put_slice(&properties[..old_range.start]);
    encoding::put_short_bytes(&mut out, reply_to.as_bytes());
    out.put_slice(&properties[old_range.end..]);
    Ok(out.freeze())
}

/// A message's ids as its publisher has sent them. They need not be UTF-8.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RawIds<'a> {
    /// The bytes of the property `message_id`.
    pub message_id: Option<&'a [u8]>,
    /// The bytes of the property `correlation_id`.
    pub correlation_id: Option<&'a [u8]>,
}

/// Finds the message id and the correlation id in encoded properties. Malformed properties have
/// neither.
pub fn find_raw_ids(properties: &Bytes) -> RawIds<'_> {
    let mut ids = RawIds::default();
    let result = visit_properties(properties, |flag, range| {
        let after_length = range.start + 1..range.end;
        match flag {
            flag::MESSAGE_ID => ids.message_id = Some(&properties[after_length]),
            flag::CORRELATION_ID => ids.correlation_id = Some(&properties[after_length]),
            _ => {}
        }
        Ok(())
    });
    match result {
        Ok(()) => ids,
        Err(_) => RawIds::default(),
    }
}

/// Validates encoded properties, and calls `visit` for each one that is present, with its flag and
/// its byte range, including any length prefix.
fn visit_properties(
    properties: &Bytes,
    mut visit: impl FnMut(u16, Range<usize>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut reader = Reader::new(properties);
    let mut flags = reader.short()?;
    if flags & flag::CONTINUATION != 0 {
        return Err(Error::UnknownFlags);
    }
    flags &= !flag::UNUSED;

    while flags != 0 {
        // The property with the highest remaining flag comes next.
        let flag = 1 << flags.ilog2();
        flags &= !flag;

        let start = reader.position();
        match flag {
            flag::HEADERS => table::validate_and_skip(&mut reader)?,
            flag::DELIVERY_MODE | flag::PRIORITY => {
                reader.octet()?;
            }
            flag::TIMESTAMP => {
                reader.long_long()?;
            }
            _ => reader.skip_short_str()?,
        }
        visit(flag, start..reader.position())?;
    }
    reader.expect_end()
}

/// The short string that is encoded in `range`. Fails if it is not UTF-8.
fn short_str_at(properties: &Bytes, range: Range<usize>) -> Result<ShortStr, Error> {
    Ok(ShortStr::try_from(short_bytes_at(properties, range))?)
}

/// The contents of the short string that is encoded in `range`, without its length octet.
fn short_bytes_at(properties: &Bytes, range: Range<usize>) -> Bytes {
    properties.slice(range.start + 1..range.end)
}

/// All properties of a message, decoded: for display, and for the few callers that need all of
/// them.
///
/// Decoding accepts exactly what [`peek_properties`] accepts; in the strings that `peek_properties`
/// does not check, bytes that are not UTF-8 become U+FFFD. So a message is relayed with its
/// original bytes and never by re-encoding this struct.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Properties {
    /// The MIME type of the body.
    pub content_type: Option<ShortStr>,
    /// The MIME content encoding of the body, such as `gzip`.
    pub content_encoding: Option<ShortStr>,
    /// The application's headers, by which some exchanges route.
    pub headers: Option<Table>,
    /// Whether the message is transient (1) or persistent (2).
    pub delivery_mode: Option<u8>,
    /// The message's priority in a priority queue; higher is delivered first.
    pub priority: Option<u8>,
    /// The application's id that matches a reply with its request.
    pub correlation_id: Option<ShortStr>,
    /// The name of the queue to which a reply should be sent.
    pub reply_to: Option<ShortStr>,
    /// The message's TTL in milliseconds, as a decimal number.
    pub expiration: Option<ShortStr>,
    /// The application's id of the message.
    pub message_id: Option<ShortStr>,
    /// The message's timestamp, in seconds since 1970.
    pub timestamp: Option<u64>,
    /// The property `type`: the application's name for this kind of message.
    pub kind: Option<ShortStr>,
    /// The user who has published the message.
    pub user_id: Option<ShortStr>,
    /// The name of the application that has published the message.
    pub app_id: Option<ShortStr>,
    /// Reserved in AMQP 0-9-1. The broker only passes it on.
    pub cluster_id: Option<ShortStr>,
}

impl Properties {
    /// Decodes the property flags and values.
    ///
    /// # Errors
    ///
    /// If the properties are malformed or followed by other bytes, or if `expiration`, `reply_to`
    /// or `user_id` is not UTF-8.
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        let mut properties = Self::default();
        visit_properties(bytes, |flag, range| {
            let lossy = |range| Some(ShortStr::from_utf8_lossy(short_bytes_at(bytes, range)));
            match flag {
                flag::CONTENT_TYPE => properties.content_type = lossy(range),
                flag::CONTENT_ENCODING => properties.content_encoding = lossy(range),
                flag::HEADERS => properties.headers = Some(Table::decode(&bytes.slice(range))?),
                flag::DELIVERY_MODE => properties.delivery_mode = bytes.get(range.start).copied(),
                flag::PRIORITY => properties.priority = bytes.get(range.start).copied(),
                flag::CORRELATION_ID => properties.correlation_id = lossy(range),
                flag::REPLY_TO => properties.reply_to = Some(short_str_at(bytes, range)?),
                flag::EXPIRATION => properties.expiration = Some(short_str_at(bytes, range)?),
                flag::MESSAGE_ID => properties.message_id = lossy(range),
                flag::TIMESTAMP => properties.timestamp = (&bytes[range]).try_get_u64().ok(),
                flag::TYPE => properties.kind = lossy(range),
                flag::USER_ID => properties.user_id = Some(short_str_at(bytes, range)?),
                flag::APP_ID => properties.app_id = lossy(range),
                flag::CLUSTER_ID => properties.cluster_id = lossy(range),
                _ => {}
            }
            Ok(())
        })?;
        Ok(properties)
    }

    /// Removes the largest headers until the encoded properties have at most `len_max` bytes.
    pub fn drop_headers_to_fit(&mut self, len_max: usize) {
        let mut excess = self.to_bytes().len().saturating_sub(len_max);
        if excess == 0 {
            return;
        }
        let Some(Table(headers)) = &mut self.headers else {
            return;
        };

        let mut scratch = BytesMut::new();
        let mut encoded_len = |(name, value): &(ShortStr, table::Value)| {
            scratch.clear();
            value.encode(&mut scratch);
            1 + name.len() + scratch.len()
        };
        headers.sort_by_cached_key(&mut encoded_len);
        while excess > 0 {
            let Some(largest) = headers.pop() else {
                break;
            };
            excess = excess.saturating_sub(encoded_len(&largest));
        }
    }

    /// Appends the property flags and then the values of the properties that are present.
    pub fn encode(&self, out: &mut BytesMut) {
        let start = out.len();
        // A placeholder for the flags, which are known only at the end.
        out.put_u16(0);

        let mut flags = 0;
        flags |= put_optional_string(out, flag::CONTENT_TYPE, &self.content_type);
        flags |= put_optional_string(out, flag::CONTENT_ENCODING, &self.content_encoding);
        if let Some(table) = &self.headers {
            flags |= flag::HEADERS;
            table.encode(out);
        }
        if let Some(mode) = self.delivery_mode {
            flags |= flag::DELIVERY_MODE;
            out.put_u8(mode);
        }
        if let Some(priority) = self.priority {
            flags |= flag::PRIORITY;
            out.put_u8(priority);
        }
        flags |= put_optional_string(out, flag::CORRELATION_ID, &self.correlation_id);
        flags |= put_optional_string(out, flag::REPLY_TO, &self.reply_to);
        flags |= put_optional_string(out, flag::EXPIRATION, &self.expiration);
        flags |= put_optional_string(out, flag::MESSAGE_ID, &self.message_id);
        if let Some(seconds) = self.timestamp {
            flags |= flag::TIMESTAMP;
            out.put_u64(seconds);
        }
        flags |= put_optional_string(out, flag::TYPE, &self.kind);
        flags |= put_optional_string(out, flag::USER_ID, &self.user_id);
        flags |= put_optional_string(out, flag::APP_ID, &self.app_id);
        flags |= put_optional_string(out, flag::CLUSTER_ID, &self.cluster_id);

        out[start..start + 2].copy_from_slice(&flags.to_be_bytes());
    }

    /// Encodes the property flags and values, in the form that queues store.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        out.freeze()
    }
}

/// Appends a string property if it is present. Returns the flag to set: `flag`, or 0 if the
/// property is absent.
fn put_optional_string(out: &mut BytesMut, flag: u16, property: &Option<ShortStr>) -> u16 {
    let Some(string) = property else {
        return 0;
    };
    encoding::put_short_bytes(out, string.as_bytes());
    flag
}
