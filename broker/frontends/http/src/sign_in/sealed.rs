//! What the browser keeps for the cluster, but can neither read nor change: `SALT TAG CIPHERTEXT`
//! in base64.
//!
//! The cipher is AES-256-GCM. Each value has a key of its own, derived from the cluster's key, the
//! value's purpose and the salt. So any node opens it, and strangers cannot wear a key out by
//! having many values sealed.

use base64::Engine as _;
use hmac::Mac as _;
use openssl::symm::{Cipher, decrypt_aead, encrypt_aead};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use warren_machines::auth::{BackendKind, UserKey};
use warren_machines::metadata::{Catalog, Change};

use super::signed::{mac, new_id};
use super::{BASE64, no_key};
use crate::login::refused;
use crate::response::Response;

/// No key is used twice, so the nonce need not vary.
const NONCE: Option<&[u8]> = Some(&[0; 12]);
/// The plain text is padded to a multiple of this, which hides the length of a password.
const BLOCK_BYTES: usize = 128;

pub(crate) trait Sealed: Serialize + DeserializeOwned {
    /// Keeps a value from being opened as another type.
    const PURPOSE: &str;
}

/// The console's bearer token for a user of another backend. Every request logs in again with the
/// credentials in it, so the token ends when the backend no longer accepts them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Token {
    pub(crate) sign_in: SignIn,
    /// The backend that has accepted the credentials.
    pub(crate) authn: BackendKind,
    /// The name as it was typed.
    pub(crate) user: String,
    /// A password or an access token.
    pub(crate) secret: String,
}

impl Sealed for Token {
    const PURPOSE: &str = "token";
}

/// One sign-in. Renewed tokens share it, so signing out ends them all.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignIn {
    pub(crate) user_key: UserKey,
    pub(super) ends_ms: u64,
    id: u64,
    /// A keyed hash of `user_key`. Signing out very often ends the older sign-ins of one's bucket,
    /// so nobody may be able to choose a name for its bucket.
    bucket: u8,
}

impl SignIn {
    pub(super) fn new(
        catalog: &Catalog,
        user_key: UserKey,
        now_ms: u64,
        lifetime_s: u64,
    ) -> Result<Self, Response> {
        let (realm, name) = &user_key;
        let hash = mac(catalog, &format!("bucket {} {name}", realm.name())).ok_or_else(no_key)?;
        let bucket = hash.finalize().into_bytes()[0];
        let id = new_id(&catalog.revoked_external_tokens(bucket), now_ms);
        Ok(Self {
            user_key,
            ends_ms: now_ms + lifetime_s * 1_000,
            id,
            bucket,
        })
    }

    /// Fails if the sign-in has timed out, or its user has signed out.
    pub(crate) fn check(&self, catalog: &Catalog, now_ms: u64) -> Result<(), Response> {
        let revoked = catalog.revoked_external_tokens(self.bucket);
        if now_ms >= self.ends_ms || revoked.contains(self.id) {
            return Err(refused());
        }
        Ok(())
    }

    pub(super) fn revocation(&self) -> Change {
        Change::RevokeExternalToken {
            bucket: self.bucket,
            token: self.id,
        }
    }
}

fn key(catalog: &Catalog, purpose: &str, salt: &[u8; 16]) -> Option<[u8; 32]> {
    let mac = mac(catalog, &format!("seal {purpose} "))?.chain_update(salt);
    Some(mac.finalize().into_bytes().into())
}

pub(super) fn seal<T: Sealed>(catalog: &Catalog, value: &T) -> Result<String, Response> {
    let salt = rand::random();
    let key = key(catalog, T::PURPOSE, &salt).ok_or_else(no_key)?;
    let mut plain = serde_json::to_vec(value).expect("the value has only texts and numbers");
    plain.resize(plain.len().next_multiple_of(BLOCK_BYTES), b' ');

    let mut tag = [0; 16];
    let encrypted = encrypt_aead(Cipher::aes_256_gcm(), &key, NONCE, &[], &plain, &mut tag)
        .map_err(|_| no_key())?;
    Ok(BASE64.encode([&salt[..], &tag, &encrypted].concat()))
}

/// `None` unless this cluster has sealed the text as a `T`.
pub(crate) fn open<T: Sealed>(catalog: &Catalog, text: &str) -> Option<T> {
    let bytes = BASE64.decode(text).ok()?;
    let (salt, rest) = bytes.split_first_chunk()?;
    let (tag, encrypted) = rest.split_first_chunk::<16>()?;
    let key = key(catalog, T::PURPOSE, salt)?;
    let plain = decrypt_aead(Cipher::aes_256_gcm(), &key, NONCE, &[], encrypted, tag).ok()?;
    serde_json::from_slice(&plain).ok()
}
