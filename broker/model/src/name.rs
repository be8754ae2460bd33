//! Names of vhosts, users, exchanges and queues, each its own type. Cheap to clone, ordered by
//! their bytes.

use std::{borrow::Borrow, fmt, ops::Deref, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use warren_proto::NodeId;

/// Defines each listed name as a newtype around `Arc<str>` that compares, hashes, prints and
/// serializes as its text.
macro_rules! define_name_types {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// The name's text.
            #[inline]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl From<&str> for $name {
            fn from(name: &str) -> Self {
                Self(Arc::from(name))
            }
        }

        impl From<String> for $name {
            fn from(name: String) -> Self {
                Self(Arc::from(name))
            }
        }

        impl From<&$name> for String {
            fn from(name: &$name) -> Self {
                name.0.as_ref().to_owned()
            }
        }

        // Ordering, equality and hashing of the wrapper are those of its text, as `Borrow` demands.
        impl Borrow<str> for $name {
            #[inline]
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $name {
            #[inline]
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl Deref for $name {
            type Target = str;

            #[inline]
            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl PartialEq<str> for $name {
            #[inline]
            fn eq(&self, other: &str) -> bool {
                *self.0 == *other
            }
        }

        impl PartialEq<&str> for $name {
            #[inline]
            fn eq(&self, other: &&str) -> bool {
                *self.0 == **other
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer).map(Self::from)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }
    )*};
}

define_name_types! {
    /// The name of a vhost.
    VhostName;
    /// The name of a user.
    UserName;
    /// The name of an exchange within its vhost; the default exchange has the empty name.
    ExchangeName;
    /// The name of a queue within its vhost.
    QueueName;
    /// A binding's routing key.
    RoutingKey;
    /// What a client calls itself within its vhost, if its protocol has such an id.
    ClientId;
}

/// Derives a node's id from its name; never 0.
pub fn node_id_from_name(name: &str) -> warren_proto::NodeId {
    NodeId(fnv1a_hash(name.as_bytes()).max(1))
}

/// The 64-bit FNV-1a hash, for hashes that must be the same on every node and in every build.
pub fn fnv1a_hash(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    bytes.iter().fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    })
}

/// Decodes a name from a URI. Returns `None` if an escape is malformed, or the result is not UTF-8.
pub fn percent_decode(text: &str) -> Option<String> {
    let decoded = percent_encoding::percent_decode_str(text)
        .decode_utf8()
        .ok()?;

    // The library passes malformed escapes through, so they are looked for here.
    for after_percent in text.split('%').skip(1) {
        let digits = after_percent.as_bytes().get(..2)?;
        if !digits.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
    }
    Some(decoded.into_owned())
}

/// Percent-encodes a name for a URI. Only the unreserved characters of RFC 3986 stay as they are.
pub fn percent_encode(name: &str) -> impl std::fmt::Display {
    const CHARACTERS_TO_ENCODE: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    percent_encoding::utf8_percent_encode(name, CHARACTERS_TO_ENCODE)
}
