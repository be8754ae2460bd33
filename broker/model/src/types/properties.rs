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
    pub(super) const KIND: u16 = 1 << 5;
    pub(super) const USER_ID: u16 = 1 << 4;
    pub(super) const APP_ID: u16 = 1 << 3;
    pub(super) const CLUSTER_ID: u16 = 1 << 2;
    /// This flag is not assigned to a property. Like RabbitMQ, we ignore it and pass it on.
    pub(super) const UNUSED: u16 = 1 << 1;
    /// Announces a second word of flags, which no property needs.
    pub(super) const MORE: u16 = 1;
}

/// The properties that the broker itself uses.
///
/// These strings must be UTF-8. For a message's other short strings only the length is checked:
/// they matter only to clients, some of which put raw bytes into a correlation id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PropertySummary {
    pub delivery_mode: Option<u8>,
    pub priority: Option<u8>,
    /// The message's TTL in milliseconds as a decimal number; not validated here.
    pub expiration: Option<ShortStr>,
    pub reply_to: Option<ShortStr>,
    pub user_id: Option<ShortStr>,
    /// A well-formed encoded table, including its length prefix. [`Table::decode`] accepts it.
    pub headers: Option<Bytes>,
}

/// Validates a message's properties and extracts those that the broker uses, in one pass without
/// decoding tables.
pub fn peek_properties(properties: &Bytes) -> Result<PropertySummary, Error> {
    let mut summary = PropertySummary::default();
    walk(properties, |flag, at| {
        match flag {
            flag::HEADERS => summary.headers = Some(properties.slice(at)),
            flag::DELIVERY_MODE => summary.delivery_mode = properties.get(at.start).copied(),
            flag::PRIORITY => summary.priority = properties.get(at.start).copied(),
            flag::EXPIRATION => summary.expiration = Some(short_str(properties, at)?),
            flag::REPLY_TO => summary.reply_to = Some(short_str(properties, at)?),
            flag::USER_ID => summary.user_id = Some(short_str(properties, at)?),
            _ => {}
        }
        Ok(())
    })?;
    Ok(summary)
}

/// Replaces the headers (`None` removes them) and, unless `keep_expiration`, removes the
/// expiration, as dead-lettering requires. All other properties are copied byte for byte.
pub fn with_headers(
    properties: &Bytes,
    headers: Option<&Table>,
    keep_expiration: bool,
) -> Result<Bytes, Error> {
    let mut out = BytesMut::with_capacity(properties.len());
    let mut flags = 0;
    // The new headers are written once, right after the properties that precede them.
    let mut headers = headers;
    let mut put_headers = |out: &mut BytesMut, flags: &mut u16| {
        if let Some(table) = headers.take() {
            *flags |= flag::HEADERS;
            table.encode(out);
        }
    };
    out.put_u16(0);
    walk(properties, |flag, at| {
        if flag <= flag::HEADERS {
            put_headers(&mut out, &mut flags);
        }
        if flag != flag::HEADERS && (flag != flag::EXPIRATION || keep_expiration) {
            flags |= flag;
            out.put_slice(&properties[at]);
        }
        Ok(())
    })?;
    put_headers(&mut out, &mut flags);
    out[..2].copy_from_slice(&flags.to_be_bytes());
    Ok(out.freeze())
}

/// Takes the properties that are present in `replacements` from there, and removes the user id
/// unless `keep_user_id`. All other properties are copied byte for byte.
pub fn with_replaced(
    properties: &Bytes,
    replacements: &Bytes,
    keep_user_id: bool,
) -> Result<Bytes, Error> {
    let mut values: [&[u8]; 16] = [&[]; 16];
    let mut flags = 0;
    for encoded in [properties, replacements] {
        walk(encoded, |flag, at| {
            if flag != flag::USER_ID || keep_user_id {
                flags |= flag;
                values[flag.leading_zeros() as usize] = &encoded[at];
            }
            Ok(())
        })?;
    }
    let mut out = BytesMut::with_capacity(properties.len() + replacements.len());
    out.put_u16(flags);
    values.into_iter().for_each(|value| out.put_slice(value));
    Ok(out.freeze())
}

/// Replaces reply-to, if it is present. All other properties are copied byte for byte.
pub fn with_reply_to(properties: &Bytes, reply_to: &str) -> Result<Bytes, Error> {
    let mut found = None;
    walk(properties, |flag, at| {
        if flag == flag::REPLY_TO {
            found = Some(at);
        }
        Ok(())
    })?;
    let Some(at) = found else {
        return Ok(properties.clone());
    };
    let reply_to = ShortStr::cut(reply_to);
    let mut out = BytesMut::with_capacity(properties.len() - at.len() + 1 + reply_to.len());
    out.put_slice(&properties[..at.start]);
    encoding::put_short_bytes(&mut out, reply_to.as_bytes());
    out.put_slice(&properties[at.end..]);
    Ok(out.freeze())
}

/// The message id and the correlation id, which need not be UTF-8.
pub fn raw_ids(properties: &Bytes) -> [Option<&[u8]>; 2] {
    let mut ids = [None; 2];
    let walked = walk(properties, |flag, at| {
        if matches!(flag, flag::MESSAGE_ID | flag::CORRELATION_ID) {
            ids[usize::from(flag == flag::CORRELATION_ID)] =
                Some(&properties[at.start + 1..at.end]);
        }
        Ok(())
    });
    walked.map_or([None; 2], |()| ids)
}

/// Calls `visit` for each present property, with its flag and its byte range, including any length
/// prefix.
fn walk(
    properties: &Bytes,
    mut visit: impl FnMut(u16, Range<usize>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut reader = Reader::new(properties);
    let mut flags = reader.short()?;
    if flags & flag::MORE != 0 {
        return Err(Error::UnknownFlags);
    }
    flags &= !flag::UNUSED;
    while flags != 0 {
        let flag = 1 << flags.ilog2();
        flags &= !flag;
        let start = reader.at();
        match flag {
            flag::HEADERS => table::check(&mut reader)?,
            flag::DELIVERY_MODE | flag::PRIORITY => drop(reader.octet()?),
            flag::TIMESTAMP => drop(reader.long_long()?),
            _ => reader.skip_short_str()?,
        }
        visit(flag, start..reader.at())?;
    }
    reader.finish()
}

fn short_str(properties: &Bytes, at: Range<usize>) -> Result<ShortStr, Error> {
    Ok(ShortStr::try_from(short_bytes(properties, at))?)
}

/// The contents of the short string in the byte range `at`, without its length octet.
fn short_bytes(properties: &Bytes, at: Range<usize>) -> Bytes {
    properties.slice(at.start + 1..at.end)
}

/// All properties of a message, decoded: for display, and for the few callers that need all of
/// them.
///
/// Decoding accepts exactly what [`peek_properties`] accepts; in the strings that `peek_properties`
/// does not check, bytes that are not UTF-8 become U+FFFD. So a message is relayed with its
/// original bytes and never by re-encoding this struct.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Properties {
    pub content_type: Option<ShortStr>,
    pub content_encoding: Option<ShortStr>,
    pub headers: Option<Table>,
    /// Whether the message is transient (1) or persistent (2).
    pub delivery_mode: Option<u8>,
    pub priority: Option<u8>,
    pub correlation_id: Option<ShortStr>,
    pub reply_to: Option<ShortStr>,
    pub expiration: Option<ShortStr>,
    pub message_id: Option<ShortStr>,
    /// The message's timestamp, in seconds since 1970.
    pub timestamp: Option<u64>,
    /// The property `type`.
    pub kind: Option<ShortStr>,
    pub user_id: Option<ShortStr>,
    pub app_id: Option<ShortStr>,
    pub cluster_id: Option<ShortStr>,
}

impl Properties {
    /// Decodes the property flags and values. Trailing bytes are an error.
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        let mut properties = Self::default();
        walk(bytes, |flag, at| {
            let lossy = |at| Some(ShortStr::lossy(short_bytes(bytes, at)));
            match flag {
                flag::CONTENT_TYPE => properties.content_type = lossy(at),
                flag::CONTENT_ENCODING => properties.content_encoding = lossy(at),
                flag::HEADERS => properties.headers = Some(Table::decode(&bytes.slice(at))?),
                flag::DELIVERY_MODE => properties.delivery_mode = bytes.get(at.start).copied(),
                flag::PRIORITY => properties.priority = bytes.get(at.start).copied(),
                flag::CORRELATION_ID => properties.correlation_id = lossy(at),
                flag::REPLY_TO => properties.reply_to = Some(short_str(bytes, at)?),
                flag::EXPIRATION => properties.expiration = Some(short_str(bytes, at)?),
                flag::MESSAGE_ID => properties.message_id = lossy(at),
                flag::TIMESTAMP => properties.timestamp = (&bytes[at]).try_get_u64().ok(),
                flag::KIND => properties.kind = lossy(at),
                flag::USER_ID => properties.user_id = Some(short_str(bytes, at)?),
                flag::APP_ID => properties.app_id = lossy(at),
                flag::CLUSTER_ID => properties.cluster_id = lossy(at),
                _ => {}
            }
            Ok(())
        })?;
        Ok(properties)
    }

    /// Removes the largest headers until the encoded properties have at most `len_max` bytes.
    pub fn shrink_to(&mut self, len_max: usize) {
        let mut excess = self.to_bytes().len().saturating_sub(len_max);
        let Some(Table(headers)) = self.headers.as_mut().filter(|_| excess > 0) else {
            return;
        };
        let mut scratch = BytesMut::new();
        let mut len = |(name, value): &(ShortStr, table::Value)| {
            scratch.clear();
            value.encode(&mut scratch);
            1 + name.len() + scratch.len()
        };
        headers.sort_by_cached_key(&mut len);
        while let Some(largest) = headers.pop_if(|_| excess > 0) {
            excess = excess.saturating_sub(len(&largest));
        }
    }

    /// Appends flags and values.
    pub fn encode(&self, out: &mut BytesMut) {
        let start = out.len();
        out.put_u16(0);
        let mut flags = 0;
        let mut put = |flag, string: &Option<ShortStr>, out: &mut BytesMut| {
            if let Some(string) = string {
                flags |= flag;
                encoding::put_short_bytes(out, string.as_bytes());
            }
        };
        put(flag::CONTENT_TYPE, &self.content_type, out);
        put(flag::CONTENT_ENCODING, &self.content_encoding, out);
        if let Some(table) = &self.headers {
            table.encode(out);
        }
        if let Some(octet) = self.delivery_mode {
            out.put_u8(octet);
        }
        if let Some(octet) = self.priority {
            out.put_u8(octet);
        }
        put(flag::CORRELATION_ID, &self.correlation_id, out);
        put(flag::REPLY_TO, &self.reply_to, out);
        put(flag::EXPIRATION, &self.expiration, out);
        put(flag::MESSAGE_ID, &self.message_id, out);
        if let Some(seconds) = self.timestamp {
            out.put_u64(seconds);
        }
        put(flag::KIND, &self.kind, out);
        put(flag::USER_ID, &self.user_id, out);
        put(flag::APP_ID, &self.app_id, out);
        put(flag::CLUSTER_ID, &self.cluster_id, out);
        for (flag, is_present) in [
            (flag::HEADERS, self.headers.is_some()),
            (flag::DELIVERY_MODE, self.delivery_mode.is_some()),
            (flag::PRIORITY, self.priority.is_some()),
            (flag::TIMESTAMP, self.timestamp.is_some()),
        ] {
            if is_present {
                flags |= flag;
            }
        }
        out[start..start + 2].copy_from_slice(&flags.to_be_bytes());
    }

    /// Encodes the property flags and values, in the form that queues store.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        out.freeze()
    }
}
