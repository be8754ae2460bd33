//! Decides which errors in the other end's certificates are tolerated, and records why a
//! certificate is refused.

use std::sync::{LazyLock, OnceLock};

use openssl::ex_data::Index;
use openssl::nid::Nid;
use openssl::ssl::Ssl;
use openssl::x509::{
    X509NameRef, X509Ref, X509StoreContext, X509StoreContextRef, X509VerifyResult,
};
use warren_proto::tls::CrlCheck;

// OpenSSL's `X509_V_ERR_*`.
const UNABLE_TO_GET_CRL: i32 = 3;
const CRL_NOT_YET_VALID: i32 = 11;
const CRL_HAS_EXPIRED: i32 = 12;
const INVALID_PURPOSE: i32 = 26;
const DIFFERENT_CRL_SCOPE: i32 = 44;
const CA_MD_TOO_WEAK: i32 = 68;
const INVALID_CA: i32 = 79;

/// The index of the OpenSSL `ex_data` slot in which a TLS session keeps the error message that says
/// which certificate was refused, and why.
pub(super) static REFUSAL_REASON_SLOT: LazyLock<Index<Ssl, OnceLock<String>>> =
    LazyLock::new(|| Ssl::new_ex_index().expect("it only fails without memory"));

/// The settings that decide which verification errors in the other end's certificates are
/// tolerated.
#[derive(Clone, Copy)]
pub(super) struct VerifyPolicy {
    pub(super) crl_check: CrlCheck,
    /// Whether a certificate that is not a root may be a trust anchor, even the other end's own.
    pub(super) allows_pinning: bool,
}

impl VerifyPolicy {
    /// OpenSSL's verify callback: returns whether the verification continues, and otherwise records
    /// why not. OpenSSL calls it for each verification error, and with `is_valid` for each
    /// certificate that passes.
    pub(super) fn verify(self, is_valid: bool, store: &mut X509StoreContextRef) -> bool {
        if self.accepts_certificate(is_valid, store) {
            store.set_error(X509VerifyResult::OK);
            return true;
        }

        let reason = if is_valid {
            "self-signed certificate"
        } else {
            store.error().error_string()
        };
        record_refusal(store, reason);
        false
    }

    /// Whether the certificate that is being checked is acceptable, despite its verification error
    /// if it has one.
    fn accepts_certificate(self, is_valid: bool, store: &X509StoreContextRef) -> bool {
        let depth = store.error_depth() as usize;
        let is_last_in_chain = store.chain().is_some_and(|chain| chain.len() == depth + 1);
        let is_root = is_last_in_chain && !self.allows_pinning;
        if is_valid {
            // Without pinning, the other end's own certificate must not be the trusted root.
            let is_self_signed_leaf = is_root && depth == 0;
            return !is_self_signed_leaf;
        }

        match store.error().as_raw() {
            UNABLE_TO_GET_CRL | CRL_NOT_YET_VALID | CRL_HAS_EXPIRED | DIFFERENT_CRL_SCOPE => {
                self.crl_check == CrlCheck::BestEffort
            }
            // Older private authorities still sign with SHA-1.
            CA_MD_TOO_WEAK => store.current_cert().is_some_and(is_signed_with_sha1),
            // Hand-made roots often do not say that they are authorities. An untrusted one was
            // refused before this check.
            INVALID_CA | INVALID_PURPOSE => {
                is_root && store.current_cert().is_some_and(has_no_usage_constraints)
            }
            _ => false,
        }
    }
}

/// Stores why the other end's certificate is refused in the TLS session's [`REFUSAL_REASON_SLOT`],
/// unless an earlier refusal is there.
fn record_refusal(store: &X509StoreContextRef, reason: &str) {
    let Some(slot) = refusal_slot(store) else {
        return;
    };
    let Some(leaf) = store.chain().and_then(|chain| chain.get(0)) else {
        return;
    };

    // If the error is in an issuer's certificate, name that one too.
    let full_reason = match store.current_cert() {
        Some(issuer) if store.error_depth() > 0 => {
            format!("{reason} (at {})", format_name(issuer.subject_name()))
        }
        Some(_) | None => reason.to_owned(),
    };
    slot.get_or_init(|| describe_refusal(leaf, &full_reason));
}

/// Returns the [`REFUSAL_REASON_SLOT`] of the TLS session whose certificates `store` verifies.
fn refusal_slot(store: &X509StoreContextRef) -> Option<&OnceLock<String>> {
    let session_index = X509StoreContext::ssl_idx().ok()?;
    let session = store.ex_data(session_index)?;
    session.ex_data(*REFUSAL_REASON_SLOT)
}

/// Builds the sentence that names a refused certificate, its issuer and the reason.
pub(super) fn describe_refusal(leaf: &X509Ref, reason: &str) -> String {
    format!(
        "the certificate {} from {} is refused: {reason}",
        format_name(leaf.subject_name()),
        format_name(leaf.issuer_name())
    )
}

/// Whether a certificate has neither a Basic Constraints nor a Key Usage extension, and so says
/// nothing about its uses.
fn has_no_usage_constraints(certificate: &X509Ref) -> bool {
    // The bindings show extensions only as text.
    let Ok(text) = certificate.to_text() else {
        return false;
    };
    let text = String::from_utf8_lossy(&text);
    !text.contains("Basic Constraints") && !text.contains("Key Usage")
}

pub(super) fn is_signed_with_sha1(certificate: &X509Ref) -> bool {
    let signature_id = certificate.signature_algorithm().object().nid();
    signature_id
        .signature_algorithms()
        .is_some_and(|algorithms| algorithms.digest == Nid::SHA1)
}

/// Formats a distinguished name for the log. A stranger chooses it, so it is escaped, and truncated
/// to 255 characters.
fn format_name(name: &X509NameRef) -> String {
    let mut attributes = Vec::new();
    for entry in name.entries() {
        let key = entry.object().nid().short_name().unwrap_or("?");
        let value = String::from_utf8_lossy(entry.data().as_slice());
        attributes.push(format!("{key}={}", value.escape_debug()));
    }

    // The usual notation begins with the last attribute.
    attributes.reverse();
    format!("'{:.255}'", attributes.join(","))
}
