//! The keys that verify tokens, from JWKs (RFC 7517) and from PEM. A key's type decides its
//! algorithms.

use std::sync::LazyLock;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use jsonwebtoken::Algorithm::{self, ES256, ES384, HS256, HS384, HS512, RS256, RS512};
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, EncodingKey};
use jsonwebtoken_openssl::DEFAULT_PROVIDER;
use openssl::bn::{BigNum, BigNumContext};
use openssl::ec::{EcGroup, EcKey, PointConversionForm};
use openssl::nid::Nid;
use openssl::pkey::{Id, PKey, Public};
use openssl::rsa::Rsa;
use openssl::x509::X509;
use serde_json::Value;

/// A shorter modulus can be factored with rented machines.
const RSA_BITS_MIN: u32 = 2_048;

/// The y of the two pairs of points of order 8 on Ed25519, in hexadecimal. With those of 0, 1 and
/// -1 they are all points of small order, for which anybody can make signatures.
const ORDER_8: [&str; 2] = [
    "05fc536d880238b13933c6d305acdfd5f098eff289f4c345b027b2c28f95e826",
    "7a03ac9277fdc74ec6cc392cfa53202a0f67100d760b3cba4fd84d3d706a17c7",
];

/// OpenSSL, with [`Hmac`] for symmetric keys.
static CRYPTO: LazyLock<CryptoProvider> = LazyLock::new(|| CryptoProvider {
    verifier_factory: |algorithm, key| match key.family() {
        AlgorithmFamily::Hmac => {
            let secret = EncodingKey::from_secret(key.try_get_as_bytes()?);
            Ok(Box::new(Hmac((DEFAULT_PROVIDER.signer_factory)(
                algorithm, &secret,
            )?)))
        }
        _ => (DEFAULT_PROVIDER.verifier_factory)(algorithm, key),
    },
    ..DEFAULT_PROVIDER.clone()
});

/// Whether an encoded point of Ed25519 has small order, or is not in its canonical form.
fn has_small_order(point: &[u8]) -> anyhow::Result<bool> {
    let mut y = BigNum::from_slice(&Vec::from_iter(point.iter().rev().copied()))?;
    if y.is_bit_set(255) {
        y.clear_bit(255)?;
    }
    let minus_one = BigNum::from_hex_str(&format!("7{}ec", "f".repeat(61)))?;
    Ok(y.num_bits() < 2
        || y >= minus_one
        || ORDER_8
            .iter()
            .any(|known| BigNum::from_hex_str(known).is_ok_and(|it| it == y)))
}

pub(super) struct Key {
    /// It is empty for a provider's key without a `kid`.
    pub(super) id: String,
    pub(super) algorithms: Vec<Algorithm>,
    material: DecodingKey,
}

impl Key {
    /// Reads a JWK, or a public key, a certificate or a private key in PEM. No error quotes the
    /// text.
    pub(super) fn from_text(id: &str, text: &str) -> anyhow::Result<Self> {
        if let Ok(jwk) = serde_json::from_str(text) {
            return Self::from_jwk(id, &jwk);
        }
        // Configuration files indent the lines. Without a passphrase, OpenSSL would prompt for one.
        let pem = text
            .lines()
            .map(str::trim)
            .collect::<Vec<_>>()
            .join("\n")
            .into_bytes();
        let public = PKey::public_key_from_pem_passphrase(&pem, b"")
            .or_else(|_| X509::from_pem(&pem)?.public_key())
            .or_else(|_| PKey::from_rsa(Rsa::public_key_from_pem_pkcs1(&pem)?))
            .or_else(|_| {
                PKey::public_key_from_der(
                    &PKey::private_key_from_pem_passphrase(&pem, b"")?.public_key_to_der()?,
                )
            });
        Self::from_public(
            id,
            &public
                .ok()
                .context("it is neither a JWK, nor a key or a certificate in PEM")?,
        )
    }

    /// Also reads the type `MAC` and the algorithms' names of Cloud Foundry's UAA, and both
    /// alphabets of Base64.
    pub(super) fn from_jwk(id: &str, jwk: &Value) -> anyhow::Result<Self> {
        const BASE64: GeneralPurpose = GeneralPurpose::new(
            &base64::alphabet::URL_SAFE,
            NO_PAD.with_decode_allow_trailing_bits(true),
        );
        let text = |name: &str| {
            jwk[name]
                .as_str()
                .with_context(|| format!("the JWK lacks {name}"))
        };
        let bytes = |name: &str| {
            let encoded = text(name)?
                .trim_end_matches('=')
                .replace('+', "-")
                .replace('/', "_");
            BASE64
                .decode(encoded)
                .ok()
                .with_context(|| format!("the JWK's {name} is not Base64"))
        };
        let number = |name: &str| anyhow::Ok(BigNum::from_slice(&bytes(name)?)?);
        let point = |curve| {
            let group = EcGroup::from_curve_name(curve)?;
            let x = number("x")?;
            let y = number("y")?;
            Self::from_public(
                id,
                &PKey::from_ec_key(EcKey::from_public_key_affine_coordinates(&group, &x, &y)?)?,
            )
        };
        let secret = |secret: &[u8]| {
            ensure!(!secret.is_empty(), "the secret is empty");
            Ok(Self::new(id, DecodingKey::from_secret(secret)))
        };
        let may_verify = jwk["key_ops"]
            .as_array()
            .is_none_or(|all| all.iter().any(|operation| operation == "verify"));
        ensure!(
            may_verify && jwk["use"].as_str().is_none_or(|usage| usage == "sig"),
            "it is not for signatures"
        );
        let mut key = match (text("kty")?, jwk["crv"].as_str()) {
            ("RSA", _) => Self::from_public(
                id,
                &PKey::from_rsa(Rsa::from_public_components(number("n")?, number("e")?)?)?,
            ),
            ("EC", Some("P-256")) => point(Nid::X9_62_PRIME256V1),
            ("EC", Some("P-384")) => point(Nid::SECP384R1),
            ("OKP", Some("Ed25519")) => Self::from_public(
                id,
                &PKey::public_key_from_raw_bytes(&bytes("x")?, Id::ED25519)?,
            ),
            ("oct", _) => secret(&bytes("k")?),
            ("MAC", _) => secret(text("value")?.as_bytes()),
            _ => bail!("its type is none of RSA, P-256, P-384, Ed25519 and oct"),
        }?;
        if let Some(name) = jwk["alg"].as_str() {
            let only = match name {
                "HMACSHA256" => Some(HS256),
                "HMACSHA384" => Some(HS384),
                "HMACSHA512" => Some(HS512),
                "SHA256withRSA" => Some(RS256),
                "SHA512withRSA" => Some(RS512),
                name => name.parse().ok(),
            };
            key.algorithms.retain(|algorithm| Some(*algorithm) == only);
            ensure!(
                !key.algorithms.is_empty(),
                "its alg is no signature algorithm for its type"
            );
        }
        Ok(key)
    }

    fn from_public(id: &str, public: &PKey<Public>) -> anyhow::Result<Self> {
        match public.id() {
            Id::RSA if public.bits() < RSA_BITS_MIN => {
                bail!("it has fewer than {RSA_BITS_MIN} bits")
            }
            Id::RSA if public.rsa()?.e().num_bits() < 2 => {
                bail!("anybody can sign for its exponent")
            }
            Id::ED25519 if has_small_order(&public.raw_public_key()?)? => {
                bail!("anybody can sign for it")
            }
            Id::RSA => Ok(Self::new(
                id,
                DecodingKey::from_rsa_der(&public.rsa()?.public_key_to_der_pkcs1()?),
            )),
            Id::ED25519 => Ok(Self::new(
                id,
                DecodingKey::from_ed_der(&public.raw_public_key()?),
            )),
            Id::EC => {
                let key = public.ec_key()?;
                let mut context = BigNumContext::new()?;
                let algorithm = match key.group().curve_name() {
                    Some(Nid::X9_62_PRIME256V1) => ES256,
                    Some(Nid::SECP384R1) => ES384,
                    _ => bail!("its curve is neither P-256 nor P-384"),
                };
                let point = key.public_key().to_bytes(
                    key.group(),
                    PointConversionForm::UNCOMPRESSED,
                    &mut context,
                )?;
                Ok(Self {
                    algorithms: vec![algorithm],
                    ..Self::new(id, DecodingKey::from_ec_der(&point))
                })
            }
            _ => bail!("its type is none of RSA, P-256, P-384 and Ed25519"),
        }
    }

    fn new(id: &str, material: DecodingKey) -> Self {
        // This fails for all keys but the process's first.
        let _ = CRYPTO.install_default();
        Self {
            id: id.to_owned(),
            algorithms: material.family().algorithms().to_vec(),
            material,
        }
    }

    pub(super) fn is_symmetric(&self) -> bool {
        self.material.family() == AlgorithmFamily::Hmac
    }

    pub(super) fn has_signed(&self, token: &str, algorithm: Algorithm) -> bool {
        token.rsplit_once('.').is_some_and(|(message, signature)| {
            jsonwebtoken::crypto::verify(signature, message.as_bytes(), &self.material, algorithm)
                .unwrap_or(false)
        })
    }
}

/// Replaces the verifier of `jsonwebtoken-openssl` 2.0, which panics if a signature has the wrong
/// length.
struct Hmac(Box<dyn JwtSigner>);

impl Verifier<Vec<u8>> for Hmac {
    fn verify(&self, message: &[u8], given: &Vec<u8>) -> Result<(), signature::Error> {
        let expected = self.0.try_sign(message)?;
        let is_valid = given.len() == expected.len() && openssl::memcmp::eq(given, &expected);
        is_valid.then_some(()).ok_or_else(signature::Error::new)
    }
}

impl JwtVerifier for Hmac {
    fn algorithm(&self) -> Algorithm {
        self.0.algorithm()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_for_which_anybody_can_sign_is_refused() {
        let points = ["AAAA", "AQAA"].map(|start| format!("{start}{}", "A".repeat(39)));
        let others = [
            "7P_______________________________________38",
            "JuiVj8KyJ7BFw_SJ8u-Y8NXfrAXTxjM5sTgCiG1T_IU",
        ];
        let ed25519 = points
            .iter()
            .map(String::as_str)
            .chain(others)
            .map(|x| json!({"kty": "OKP", "crv": "Ed25519", "x": x}));
        for jwk in ed25519.chain([json!({"kty": "RSA", "n": "_".repeat(344), "e": "AQ"})]) {
            let error = Key::from_jwk("k", &jwk)
                .err()
                .map(|error| error.to_string());
            assert!(
                error.is_some_and(|error| error.contains("anybody")),
                "{jwk}"
            );
        }
    }
}
