//! Encrypts the source's password for the metadata, which every node keeps on its disk.
//!
//! ```text
//! sealed = base64(nonce:12 tag:16 ciphertext)         AES-256-GCM, with a key that is derived from the cluster's secret
//! ```

use base64::prelude::{BASE64_STANDARD, Engine as _};
use openssl::symm::{Cipher, decrypt_aead, encrypt_aead};
use sha2::{Digest as _, Sha256};

pub(super) struct Seal([u8; 32]);

impl Seal {
    pub(super) fn new(cluster_secret: &str) -> Self {
        Self(Sha256::digest(format!("warren migration {cluster_secret}")).into())
    }

    pub(super) fn close(&self, password: &str) -> String {
        let (nonce, mut tag) = (rand::random::<[u8; 12]>(), [0; 16]);
        let encrypted = encrypt_aead(
            Cipher::aes_256_gcm(),
            &self.0,
            Some(&nonce),
            &[],
            password.as_bytes(),
            &mut tag,
        );
        BASE64_STANDARD.encode(
            [
                &nonce[..],
                &tag,
                &encrypted.expect("the key and the nonce have the cipher's lengths"),
            ]
            .concat(),
        )
    }

    /// `None` if it was sealed with another secret.
    pub(super) fn open(&self, sealed: &str) -> Option<String> {
        let bytes = BASE64_STANDARD.decode(sealed).ok()?;
        let (nonce, rest) = bytes.split_at_checked(12)?;
        let (tag, encrypted) = rest.split_at_checked(16)?;
        String::from_utf8(
            decrypt_aead(
                Cipher::aes_256_gcm(),
                &self.0,
                Some(nonce),
                &[],
                encrypted,
                tag,
            )
            .ok()?,
        )
        .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_secret_opens_a_password() {
        let sealed = Seal::new("one").close("hush");
        assert_eq!(
            ["one", "other"].map(|secret| Seal::new(secret).open(&sealed)),
            [Some("hush".to_owned()), None]
        );
    }
}
