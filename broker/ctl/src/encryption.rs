//! `encode`, `decode` and related commands: values of RabbitMQ's configuration files, encrypted with a passphrase.
//!
//! ```text
//! passphrase ── PBKDF2 ──▶ key ─┐
//! value ──▶ external term format ─ encrypt ──▶ base64 of salt, initialization vector, ciphertext
//! ```
//!
//! Warren's own configuration has no encrypted values. The commands are for operators who maintain files for both.

use aes::cipher::{BlockDecrypt, BlockEncrypt, KeyInit};
use aes::{Aes128, Aes192, Aes256};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use blowfish::Blowfish;
use md5::Md5;
use pbkdf2::pbkdf2_hmac;
use sha2::{Sha224, Sha256, Sha384, Sha512};

use super::expressions::{atom, is_plain_atom};

const SALT_LEN: usize = 16;

/// The encryption parameters. Decryption needs the same ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Method {
    pub(super) cipher: String,
    pub(super) hash: String,
    pub(super) iterations: u32,
}

/// Why a value cannot be encrypted or decrypted.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum Error {
    #[error("Bad argument: The requested cipher is not supported.")]
    Cipher,
    #[error("Bad argument: The requested hash is not supported.")]
    Hash,
    #[error("The value is no text, binary, atom or integer of Erlang")]
    Value,
    #[error(
        "Failed to decrypt the value. Things to check: is the passphrase correct? Are the cipher and hash algorithms the \
         same as those used for encryption?"
    )]
    Encrypted,
}

struct Cipher {
    name: &'static str,
    key_len: usize,
    block_len: usize,
    is_cfb: bool,
}

const fn cbc(name: &'static str, key_len: usize, block_len: usize) -> Cipher {
    Cipher {
        name,
        key_len,
        block_len,
        is_cfb: false,
    }
}

const CIPHERS: [Cipher; 5] = [
    cbc("aes_256_cbc", 32, 16),
    cbc("aes_192_cbc", 24, 16),
    cbc("aes_128_cbc", 16, 16),
    cbc("blowfish_cbc", 16, 8),
    Cipher {
        name: "blowfish_cfb64",
        key_len: 16,
        block_len: 8,
        is_cfb: true,
    },
];

pub(super) const HASHES: [&str; 5] = ["sha512", "sha384", "sha256", "sha224", "md5"];

pub(super) fn ciphers() -> Vec<&'static str> {
    CIPHERS.iter().map(|cipher| cipher.name).collect()
}

/// Encrypts one block, or decrypts it.
type Block = Box<dyn Fn(&mut [u8], bool)>;

fn block_of<C: BlockEncrypt + BlockDecrypt + KeyInit + 'static>(key: &[u8]) -> Block {
    let cipher = C::new_from_slice(key).expect("the key has the cipher's length");
    Box::new(move |block, encrypts| {
        let block = aes::cipher::generic_array::GenericArray::from_mut_slice(block);
        if encrypts {
            cipher.encrypt_block(block);
        } else {
            cipher.decrypt_block(block);
        }
    })
}

impl Method {
    fn cipher(&self) -> Result<&'static Cipher, Error> {
        let known = CIPHERS.iter().find(|cipher| cipher.name == self.cipher);
        known.ok_or(Error::Cipher)
    }

    fn block(&self, passphrase: &str, salt: &[u8]) -> Result<Block, Error> {
        let cipher = self.cipher()?;
        let mut key = vec![0; cipher.key_len];
        let derive = match self.hash.as_str() {
            "sha512" => pbkdf2_hmac::<Sha512>,
            "sha384" => pbkdf2_hmac::<Sha384>,
            "sha256" => pbkdf2_hmac::<Sha256>,
            "sha224" => pbkdf2_hmac::<Sha224>,
            "md5" => pbkdf2_hmac::<Md5>,
            _ => return Err(Error::Hash),
        };
        derive(passphrase.as_bytes(), salt, self.iterations, &mut key);
        Ok(match (cipher.block_len, cipher.key_len) {
            (8, _) => block_of::<Blowfish>(&key),
            (_, 16) => block_of::<Aes128>(&key),
            (_, 24) => block_of::<Aes192>(&key),
            _ => block_of::<Aes256>(&key),
        })
    }

    /// Encrypts a term given in Erlang syntax, and returns base64.
    pub(super) fn encrypt(&self, term: &str, passphrase: &str) -> Result<String, Error> {
        let random: [u8; SALT_LEN + 16] = rand::random();
        self.encrypt_with(term, passphrase, &random)
    }

    fn encrypt_with(&self, term: &str, passphrase: &str, random: &[u8; SALT_LEN + 16]) -> Result<String, Error> {
        let cipher = self.cipher()?;
        let (salt, vector) = random.split_at(SALT_LEN);
        let vector = &vector[..cipher.block_len];
        let block = self.block(passphrase, salt)?;
        let mut text = to_external(term).ok_or(Error::Value)?;
        let unit = if cipher.is_cfb { 1 } else { cipher.block_len };
        let padding = unit - text.len() % unit;
        text.resize(text.len() + padding, u8::try_from(padding).expect("blocks are short"));
        let mut last = vector.to_vec();
        for part in text.chunks_mut(cipher.block_len) {
            if cipher.is_cfb {
                block(&mut last, true);
                xor(part, &last);
            } else {
                xor(part, &last);
                block(part, true);
            }
            last[..part.len()].copy_from_slice(part);
        }
        Ok(BASE64.encode([salt, vector, &text].concat()))
    }

    /// Decrypts a term and returns it in Erlang syntax. `text` is `{encrypted,<<"BASE64">>}`, `encrypted:BASE64`, or
    /// plain base64.
    pub(super) fn decrypt(&self, text: &str, passphrase: &str) -> Result<String, Error> {
        let cipher = self.cipher()?;
        let text: String = text.chars().filter(|c| !c.is_whitespace()).collect();
        let text = text
            .strip_prefix("{encrypted,")
            .and_then(|text| text.strip_suffix('}'))
            .unwrap_or(&text);
        let text = text
            .strip_prefix("<<")
            .and_then(|text| text.strip_suffix(">>"))
            .unwrap_or(text);
        let text = text.trim_matches('"');
        let text = text.strip_prefix("encrypted:").unwrap_or(text);
        let bytes = BASE64.decode(text).map_err(|_| Error::Encrypted)?;
        let (salt, rest) = bytes.split_at_checked(SALT_LEN).ok_or(Error::Encrypted)?;
        let (vector, ciphertext) = rest.split_at_checked(cipher.block_len).ok_or(Error::Encrypted)?;
        if !cipher.is_cfb && ciphertext.len() % cipher.block_len > 0 {
            return Err(Error::Encrypted);
        }
        let block = self.block(passphrase, salt)?;
        let mut plaintext = ciphertext.to_vec();
        let mut last = vector.to_vec();
        for (part, ciphertext) in plaintext
            .chunks_mut(cipher.block_len)
            .zip(ciphertext.chunks(cipher.block_len))
        {
            if cipher.is_cfb {
                block(&mut last, true);
            } else {
                block(part, false);
            }
            xor(part, &last);
            last[..ciphertext.len()].copy_from_slice(ciphertext);
        }
        let padding = usize::from(*plaintext.last().ok_or(Error::Encrypted)?);
        let len = plaintext.len().checked_sub(padding).ok_or(Error::Encrypted)?;
        from_external(&plaintext[..len]).ok_or(Error::Encrypted)
    }
}

fn xor(bytes: &mut [u8], with: &[u8]) {
    for (byte, with) in bytes.iter_mut().zip(with) {
        *byte ^= with;
    }
}

/// Converts an Erlang binary, string, atom or integer to Erlang's external term format.
fn to_external(term: &str) -> Option<Vec<u8>> {
    let term = term.trim();
    // Erlang encodes binaries and strings as Latin-1, one byte per character.
    let latin = |text: &str| -> Option<Vec<u8>> { text.chars().map(|c| u8::try_from(u32::from(c)).ok()).collect() };
    let quoted = |text: &str, quote: char| -> Option<String> {
        let text = text.strip_prefix(quote)?.strip_suffix(quote)?;
        (!text.contains([quote, '\\'])).then(|| text.to_owned())
    };
    let with_len = |tag: u8, len: &[u8], bytes: &[u8]| Some([&[131, tag], len, bytes].concat());
    if let Some(binary) = term.strip_prefix("<<").and_then(|term| term.strip_suffix(">>")) {
        let text = if binary.trim().is_empty() {
            String::new()
        } else {
            quoted(binary.trim(), '"')?
        };
        let bytes = latin(&text)?;
        return with_len(109, &u32::try_from(bytes.len()).ok()?.to_be_bytes(), &bytes);
    }
    if term.starts_with('"') {
        let text = quoted(term, '"')?;
        if text.is_empty() {
            return Some(vec![131, 106]);
        }
        let bytes = latin(&text)?;
        return with_len(107, &u16::try_from(bytes.len()).ok()?.to_be_bytes(), &bytes);
    }
    if let Ok(number) = term.parse::<i32>() {
        return match u8::try_from(number) {
            Ok(byte) => Some(vec![131, 97, byte]),
            Err(_) => with_len(98, &[], &number.to_be_bytes()),
        };
    }
    let atom = if term.starts_with('\'') {
        quoted(term, '\'')?
    } else {
        is_plain_atom(term).then(|| term.to_owned())?
    };
    with_len(119, &[u8::try_from(atom.len()).ok()?], atom.as_bytes())
}

/// Converts the external term format to the term as Erlang writes it.
fn from_external(bytes: &[u8]) -> Option<String> {
    let latin = |bytes: &[u8]| -> String { bytes.iter().map(|byte| char::from(*byte)).collect() };
    let bytes = bytes.strip_prefix(&[131])?;
    let (tag, rest) = bytes.split_first()?;
    match tag {
        109 => {
            let (len, text) = rest.split_first_chunk::<4>()?;
            let is_whole = usize::try_from(u32::from_be_bytes(*len)) == Ok(text.len());
            is_whole.then(|| format!("<<\"{}\">>", latin(text)))
        }
        107 => {
            let (len, text) = rest.split_first_chunk::<2>()?;
            let is_whole = usize::from(u16::from_be_bytes(*len)) == text.len();
            is_whole.then(|| format!("\"{}\"", latin(text)))
        }
        106 if rest.is_empty() => Some("[]".to_owned()),
        97 => <[u8; 1]>::try_from(rest).ok().map(|[byte]| byte.to_string()),
        98 => <[u8; 4]>::try_from(rest)
            .ok()
            .map(|number| i32::from_be_bytes(number).to_string()),
        119 => {
            let (len, text) = rest.split_first()?;
            let is_whole = usize::from(*len) == text.len();
            is_whole.then(|| atom(&String::from_utf8_lossy(text)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn method(cipher: &str, hash: &str, iterations: u32) -> Method {
        Method {
            cipher: cipher.to_owned(),
            hash: hash.to_owned(),
            iterations,
        }
    }

    /// The encrypted values in this test were made by RabbitMQ 4.3.6.
    #[test]
    fn values_that_rabbitmq_has_encrypted_are_read() {
        for (cipher, hash, iterations, text, expected) in [
            (
                "aes_256_cbc",
                "sha512",
                1000,
                "{encrypted,<<\"j/2/jU7bSBQ9w85xgjhXtXpgo9J6Vb9bvISHeY5e9T5SJItS2s8WbuqsR6nll51N\">>}",
                "<<\"guest\">>",
            ),
            (
                "aes_192_cbc",
                "sha384",
                3,
                "{encrypted,<<\"B5KtauLGM4AAIaubWSBlnANbrnob1blu7hfLcYTHTAdOs6FXbJaJxdCdRVDf8wt0urB8i7nJdcH+umzNV9rdPeDer/U5OxGvCyNS0EQHWYo=\">>}",
                "\"amqp://fred:secret@host1.domain/my_vhost\"",
            ),
            (
                "aes_128_cbc",
                "sha224",
                3,
                "{encrypted,<<\"vZ3Ze136ktGAhTBvhrmTmT3cLItVNfUXSVvQwefI9R9uNZk0xvohPZ360TuTgeqe\">>}",
                "guest",
            ),
            (
                "blowfish_cbc",
                "md5",
                3,
                "{encrypted,<<\"76+ZnXWcmqoUISVKFZvQUZkFR2x17S32T6BynvNG6T0=\">>}",
                "42",
            ),
            (
                "blowfish_cfb64",
                "sha256",
                10,
                "{encrypted,<<\"tE/6ercGqN1jjlJSUhxlHUCuQdu/j71UDFUjM0IPQ5mp9nok\">>}",
                "<<\"guest\">>",
            ),
            (
                "blowfish_cfb64",
                "sha256",
                3,
                "{encrypted,<<\"tikFsKFWULJgIP67eD1B3p3Rock1UVgejLxXrIgtiw==\">>}",
                "-70000",
            ),
        ] {
            let method = method(cipher, hash, iterations);
            assert_eq!(method.decrypt(text, "pp").as_deref(), Ok(expected), "{cipher}");
            let own = method.encrypt(expected, "pp").expect("a value");
            assert_eq!(method.decrypt(&own, "pp").as_deref(), Ok(expected), "{cipher}");
            assert_eq!(method.decrypt(&own, "other"), Err(Error::Encrypted), "{cipher}");
        }
    }

    #[test]
    fn what_cannot_be_encrypted_is_refused() {
        let usual = method("aes_256_cbc", "sha512", 1_000);
        for (method, term, expected) in [
            (method("rot13", "sha512", 1), "a", Error::Cipher),
            (method("aes_256_cbc", "crc32", 1), "a", Error::Hash),
            (usual.clone(), "{a,b}", Error::Value),
            (usual.clone(), "<<\"a>>", Error::Value),
            (usual.clone(), "", Error::Value),
        ] {
            assert_eq!(method.encrypt(term, "p"), Err(expected), "{term}");
        }
        for text in ["", "nonsense", "{encrypted,<<\"x\">>}", "AAAA"] {
            assert_eq!(usual.decrypt(text, "p"), Err(Error::Encrypted), "{text}");
        }
    }
}
