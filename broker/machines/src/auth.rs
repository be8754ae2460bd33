//! Authentication: password hashes, SASL responses and loopback users.
//!
//! This module is pure: its callers generate the salts and look up the users.

use std::net::IpAddr;

use argon2::Argon2;
use base64::engine::general_purpose::{GeneralPurpose, PAD, STANDARD as BASE64};
use base64::{Engine as _, alphabet};
use bytes::Bytes;
use md5::Md5;
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq as _;
use warren_model::types::{Table, Value};

pub use self::caller::{BridgeOwner, HttpCaller, UserKey};
pub use self::principal::{
    Access, AuthBackendPair, BackendKind, Credentials, DenialReason, ExternalAuthorization,
    IdentifiedClient, Password, PermissionCheck, PermissionSource, Principal, routing_key_word,
};

mod caller;
mod principal;
pub mod scopes;

/// How a password is hashed. RabbitMQ has all of these algorithms except Argon2id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HashAlgorithm {
    /// Salted SHA-256, which is RabbitMQ's default.
    #[default]
    Sha256,
    /// Salted SHA-512.
    Sha512,
    /// Salted MD5, which is weak. It is for hashes from old definition files.
    Md5,
    /// Memory-hard and slow, so that a stolen hash is expensive to crack.
    Argon2id,
}

// The Argon2id parameters that OWASP recommends. Different parameters would need a new `Algorithm`
// variant.
const ARGON2ID_MEMORY_KIB: u32 = 7 << 10;
const ARGON2ID_PASSES: u32 = 5;
const ARGON2ID_THREADS: u32 = 1;

impl HashAlgorithm {
    const ALL: [Self; 4] = [Self::Sha256, Self::Sha512, Self::Md5, Self::Argon2id];

    /// The algorithm's name in definition files and the HTTP API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "rabbit_password_hashing_sha256",
            Self::Sha512 => "rabbit_password_hashing_sha512",
            Self::Md5 => "rabbit_password_hashing_md5",
            Self::Argon2id => "warren_password_hashing_argon2id",
        }
    }

    /// The algorithm with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name() == name)
    }

    fn digest(self, salt: &[u8], password: &[u8]) -> Vec<u8> {
        match self {
            Self::Sha256 => salted_digest::<Sha256>(salt, password),
            Self::Sha512 => salted_digest::<Sha512>(salt, password),
            Self::Md5 => salted_digest::<Md5>(salt, password),
            Self::Argon2id => argon2id_digest(salt, password),
        }
    }

    fn digest_len(self) -> usize {
        match self {
            Self::Sha256 => 32,
            Self::Sha512 => 64,
            Self::Md5 => 16,
            Self::Argon2id => 32,
        }
    }

    fn salt_len(self) -> usize {
        match self {
            Self::Sha256 | Self::Sha512 | Self::Md5 => 4,
            Self::Argon2id => SALT_BYTES_MAX,
        }
    }
}

/// The digest of the salt followed by the password, as RabbitMQ computes it.
fn salted_digest<D: Digest>(salt: &[u8], password: &[u8]) -> Vec<u8> {
    let digest = D::new().chain_update(salt).chain_update(password);
    digest.finalize().to_vec()
}

fn argon2id_digest(salt: &[u8], password: &[u8]) -> Vec<u8> {
    let params = argon2::Params::new(ARGON2ID_MEMORY_KIB, ARGON2ID_PASSES, ARGON2ID_THREADS, None)
        .expect("the parameters are valid");
    let argon2 = Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, params);
    let mut digest = vec![0; HashAlgorithm::Argon2id.digest_len()];
    argon2
        .hash_password_into(password, salt, &mut digest)
        .expect("lengths of salt and digest are valid, and no password has 4 GiB");
    digest
}

/// The longest salt of any algorithm, in bytes.
const SALT_BYTES_MAX: usize = 16;

/// A base64 decoder that allows trailing bits in the last character, as RabbitMQ's does. The caller
/// strips white space first.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    PAD.with_decode_allow_trailing_bits(true),
);

/// The text is not valid base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no base64")]
pub struct NotBase64;

/// A salted password hash. Its bytes are the salt (4 bytes, or 16 with Argon2id), and then the
/// digest of salt and password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PasswordHash {
    algorithm: HashAlgorithm,
    salt_and_digest: Bytes,
}

impl PasswordHash {
    /// Hashes `password`; `salt` must be random. Algorithms with a shorter salt use its first
    /// octets.
    pub fn new(algorithm: HashAlgorithm, salt: [u8; SALT_BYTES_MAX], password: &[u8]) -> Self {
        let salt = &salt[..algorithm.salt_len()];
        let mut salt_and_digest = salt.to_vec();
        salt_and_digest.extend_from_slice(&algorithm.digest(salt, password));
        Self {
            algorithm,
            salt_and_digest: salt_and_digest.into(),
        }
    }

    /// Builds a hash from its stored salt and digest; `None` if the length is wrong for the
    /// algorithm.
    pub fn from_bytes(algorithm: HashAlgorithm, salt_and_digest: Bytes) -> Option<Self> {
        (salt_and_digest.len() == algorithm.salt_len() + algorithm.digest_len()).then_some(Self {
            algorithm,
            salt_and_digest,
        })
    }

    /// Builds a hash from its salt and digest in base64, the form used in definition files.
    pub fn from_base64(algorithm: HashAlgorithm, text: &str) -> Option<Self> {
        Self::from_bytes(algorithm, BASE64.decode(text).ok()?.into())
    }

    /// Parses a hash from a definitions file. Without `algorithm`, it is inferred from the length.
    /// Returns `None` if the length does not fit. RabbitMQ imports such users too, but no password
    /// works for them.
    ///
    /// # Errors
    ///
    /// Fails if the text is not base64.
    pub fn from_definitions(
        algorithm: Option<HashAlgorithm>,
        text: &str,
    ) -> Result<Option<Self>, NotBase64> {
        let text: String = text.split_ascii_whitespace().collect();
        let salt_and_digest: Bytes = LENIENT_BASE64.decode(text).map_err(|_| NotBase64)?.into();
        let candidates = match &algorithm {
            Some(algorithm) => std::slice::from_ref(algorithm),
            None => &HashAlgorithm::ALL,
        };
        Ok(candidates
            .iter()
            .find_map(|algorithm| Self::from_bytes(*algorithm, salt_and_digest.clone())))
    }

    /// Parses a base64 hash, inferring the algorithm from its length.
    pub fn from_base64_any_algorithm(text: &str) -> Option<Self> {
        HashAlgorithm::ALL
            .into_iter()
            .find_map(|algorithm| Self::from_base64(algorithm, text))
    }

    /// The algorithm with which the password was hashed.
    pub fn algorithm(&self) -> HashAlgorithm {
        self.algorithm
    }

    /// The stored form of the hash: the salt followed by the digest.
    pub fn as_bytes(&self) -> &Bytes {
        &self.salt_and_digest
    }

    /// The salt and the digest in base64, the form used in definition files.
    pub fn to_base64(&self) -> String {
        BASE64.encode(&self.salt_and_digest)
    }

    /// Whether `password` is the one that was hashed. The comparison takes constant time.
    pub fn verify(&self, password: &[u8]) -> bool {
        let (salt, digest) = self.salt_and_digest.split_at(self.algorithm.salt_len());
        self.algorithm.digest(salt, password).ct_eq(digest).into()
    }
}

/// A user name and a password that have to be checked.
#[derive(Clone, PartialEq, Eq)]
pub struct LoginAttempt {
    /// The client's address.
    pub client_address: IpAddr,
    /// The user's name.
    pub user: String,
    /// The user's password hash. `None` if the user does not exist, or the login must fail whatever
    /// the password.
    pub password_hash: Option<PasswordHash>,
    /// The password that the client has sent.
    pub password: Vec<u8>,
}

impl std::fmt::Debug for LoginAttempt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginAttempt")
            .field("peer", &self.client_address)
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// The SASL mechanisms on offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaslMechanism {
    /// A user name and a password, separated by NUL bytes (RFC 4616).
    Plain,
    /// A user name and a password in an AMQP field table.
    Amqplain,
    /// The user name comes from the client's certificate.
    External,
    /// The user comes from the node's configuration.
    Anonymous,
}

impl SaslMechanism {
    /// All SASL mechanisms, in order of preference.
    pub const ALL: [Self; 4] = [Self::Plain, Self::Amqplain, Self::External, Self::Anonymous];

    /// The mechanisms that connection.start offers. EXTERNAL requires a client certificate, and
    /// ANONYMOUS a configured anonymous user.
    pub fn offered_mechanisms(
        has_certificate: bool,
        has_anonymous_user: bool,
    ) -> impl Iterator<Item = Self> {
        Self::ALL
            .into_iter()
            .filter(move |mechanism| match mechanism {
                Self::Plain | Self::Amqplain => true,
                Self::External => has_certificate,
                Self::Anonymous => has_anonymous_user,
            })
    }

    /// The mechanism's name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::Amqplain => "AMQPLAIN",
            Self::External => "EXTERNAL",
            Self::Anonymous => "ANONYMOUS",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|mechanism| mechanism.name() == name)
    }
}

/// Which part of a client's certificate gives the user name, like RabbitMQ's `ssl_cert_login_from`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertUserNameSource {
    /// The subject's distinguished name, in RFC 4514 format.
    #[default]
    DistinguishedName,
    /// The subject's common name; several are joined with commas.
    CommonName,
    /// A subject alternative name. Separate options select its type and index.
    SubjectAlternativeName,
}

/// The type of subject alternative name that gives the user name, like RabbitMQ's
/// `ssl_cert_login_san_type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SanType {
    /// A DNS name.
    #[default]
    Dns,
    /// An e-mail address.
    Email,
    /// An IP address.
    Ip,
    /// A URI.
    Uri,
}

/// The settings for extracting the user name from a client's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CertUserNameSettings {
    /// The part of the certificate that gives the name.
    pub from: CertUserNameSource,
    /// The type of alternative name to use, if `from` selects such a name.
    pub san_type: SanType,
    /// Which of the certificate's alternative names of type `san_type` to use, counted from 0.
    pub san_index: usize,
}

/// A user name and a password.
#[derive(Clone, PartialEq, Eq)]
pub struct PlainCredentials {
    /// The name as which the client wants to log in.
    pub user: String,
    /// The password or token, in clear text.
    pub password: Bytes,
}

impl std::fmt::Debug for PlainCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlainCredentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// Whether `text` has the form of a signed JSON Web Token: three parts separated by dots, of which
/// the first is a JSON object in base64.
pub fn looks_like_jwt(text: &[u8]) -> bool {
    let mut parts = text.split(|byte| *byte == b'.');
    let encoded_header = parts.next().unwrap_or_default();
    if parts.count() != 2 {
        return false;
    }

    let Ok(header) = base64::prelude::BASE64_URL_SAFE_NO_PAD.decode(encoded_header) else {
        return false;
    };
    header.starts_with(b"{") && header.trim_ascii_end().ends_with(b"}")
}

/// How a client says who it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimedIdentity {
    /// The client has sent a name and a password. A protocol without SASL passes
    /// [`SaslMechanism::Plain`].
    Password(SaslMechanism, PlainCredentials),
    /// The client is the one that its TLS certificate names.
    Certificate,
    /// The client gives no name, and acts as the configured anonymous user.
    Anonymous,
}

/// Why a SASL response cannot be read. Each variant has the name of the mechanism.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SaslError {
    /// The broker does not know the mechanism.
    #[error("unsupported authentication mechanism '{0}'")]
    UnsupportedMechanism(String),
    /// The response does not have the form that its mechanism prescribes.
    #[error("malformed response for mechanism {0}")]
    MalformedResponse(&'static str),
}

impl ClaimedIdentity {
    /// Reads a client's response for the SASL mechanism `name`. The responses for EXTERNAL and
    /// ANONYMOUS carry no credentials, and are ignored.
    ///
    /// # Errors
    ///
    /// Fails if the mechanism is unknown or the response is malformed.
    pub fn from_sasl(name: &str, response: &Bytes) -> Result<Self, SaslError> {
        let Some(mechanism) = SaslMechanism::from_name(name) else {
            return Err(SaslError::UnsupportedMechanism(name.to_owned()));
        };
        let credentials = match mechanism {
            SaslMechanism::Plain => PlainCredentials::parse_plain(response),
            SaslMechanism::Amqplain => PlainCredentials::parse_amqplain(response),
            SaslMechanism::External => return Ok(Self::Certificate),
            SaslMechanism::Anonymous => return Ok(Self::Anonymous),
        };
        match credentials {
            Some(credentials) => Ok(Self::Password(mechanism, credentials)),
            None => Err(SaslError::MalformedResponse(mechanism.name())),
        }
    }
}

impl PlainCredentials {
    /// Parses a PLAIN response: NUL, user, NUL, password. The leading authorization identity must
    /// be empty.
    fn parse_plain(response: &Bytes) -> Option<Self> {
        let mut parts = response.splitn(3, |byte| *byte == 0);
        let authzid = parts.next()?;
        let user = parts.next()?;
        let password = parts.next()?;
        if !authzid.is_empty() || password.contains(&0) {
            return None;
        }
        Some(Self {
            user: std::str::from_utf8(user).ok()?.to_owned(),
            password: Bytes::copy_from_slice(password),
        })
    }

    /// Parses an AMQPLAIN response: a field table without its length prefix, with the fields LOGIN
    /// and PASSWORD.
    fn parse_amqplain(response: &Bytes) -> Option<Self> {
        let table = Table::decode_fields(response).ok()?;
        let text = |name| match table.get(name) {
            Some(Value::LongStr(text)) => Some(text),
            _ => None,
        };
        let user = std::str::from_utf8(text("LOGIN")?).ok()?.to_owned();
        Some(Self {
            user,
            password: Bytes::copy_from_slice(text("PASSWORD")?),
        })
    }
}

/// Whether `user` may connect from `peer`. The `loopback_users` may only connect from a loopback
/// address.
pub fn may_connect_from<N: AsRef<str>>(user: &str, peer: IpAddr, loopback_users: &[N]) -> bool {
    let is_loopback_user = loopback_users.iter().any(|name| name.as_ref() == user);
    !is_loopback_user || peer.to_canonical().is_loopback()
}

/// Whether a web page with this `Origin` header is *foreign*: it is neither from this machine nor
/// `listed` by its name. The origin `null`, which any page can get in a sandboxed frame, is foreign.
pub fn is_foreign_origin(origin: &str, listed: &[String]) -> bool {
    let Some((_scheme, authority)) = origin.split_once("://") else {
        return true;
    };
    if listed.iter().any(|name| name.eq_ignore_ascii_case(origin)) {
        return false;
    }

    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    let address = host.trim_start_matches('[').trim_end_matches(']');
    let is_loopback = address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    !is_loopback && !host.eq_ignore_ascii_case("localhost")
}

/// The address by which a login from a foreign web page is judged. A browser on this machine connects
/// through the loopback interface, but for a page that may come from anywhere. That page's address is
/// unknown, so it gets the unspecified one.
pub fn address_of_foreign_page(peer: IpAddr) -> IpAddr {
    if peer.to_canonical().is_loopback() {
        std::net::Ipv4Addr::UNSPECIFIED.into()
    } else {
        peer
    }
}

#[cfg(test)]
mod tests;
