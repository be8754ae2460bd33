//! Encrypts the source's password for the metadata, which every node keeps on its disk.
//!
//! The cipher is AES-256-GCM, with a key that is derived from the cluster's secret.
//!
//! ```text
//! sealed = base64(nonce:12 tag:16 ciphertext)
//! ```

use base64::prelude::{BASE64_STANDARD, Engine as _};
use openssl::symm::{Cipher, decrypt_aead, encrypt_aead};
use sha2::{Digest as _, Sha256};

const NONCE_LEN: usize = 12;
const TAG_LEN: usize = 16;

pub(crate) struct Seal {
    key: [u8; 32],
}

impl Seal {
    pub(crate) fn new(cluster_secret: &str) -> Self {
        let key = Sha256::digest(format!("warren migration {cluster_secret}")).into();
        Self { key }
    }

    pub(crate) fn close(&self, password: &str) -> String {
        let cipher = Cipher::aes_256_gcm();
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut tag = [0; TAG_LEN];
        let plain = password.as_bytes();
        let encrypted = encrypt_aead(cipher, &self.key, Some(&nonce), &[], plain, &mut tag)
            .expect("the key and the nonce have the cipher's lengths");
        BASE64_STANDARD.encode([&nonce[..], &tag, &encrypted].concat())
    }

    /// Returns `None` if the password was sealed with another secret.
    pub(crate) fn open(&self, sealed: &str) -> Option<String> {
        let bytes = BASE64_STANDARD.decode(sealed).ok()?;
        let (nonce, rest) = bytes.split_at_checked(NONCE_LEN)?;
        let (tag, encrypted) = rest.split_at_checked(TAG_LEN)?;

        let cipher = Cipher::aes_256_gcm();
        let plain = decrypt_aead(cipher, &self.key, Some(nonce), &[], encrypted, tag).ok()?;
        String::from_utf8(plain).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_secret_opens_a_password() {
        let sealed = Seal::new("one").close("hush");
        assert_eq!(Seal::new("one").open(&sealed).as_deref(), Some("hush"));
        assert_eq!(Seal::new("other").open(&sealed), None);
    }
}
