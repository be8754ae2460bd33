//! Decides on the faults that OpenSSL finds in the other end's certificates, and records why one is
//! refused.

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

/// A TLS session's slot for the sentence that names the refused certificate and the reason.
pub(super) static REFUSAL: LazyLock<Index<Ssl, OnceLock<String>>> =
    LazyLock::new(|| Ssl::new_ex_index().expect("it only fails without memory"));

/// Whether verification continues. OpenSSL asks at each fault, and for each certificate that
/// `is_valid`.
pub(super) fn accepts(
    is_valid: bool,
    store: &mut X509StoreContextRef,
    check: CrlCheck,
    allows_pinning: bool,
) -> bool {
    let depth = store.error_depth() as usize;
    let is_root = !allows_pinning && store.chain().is_some_and(|chain| chain.len() == depth + 1);
    let is_accepted = match store.error().as_raw() {
        _ if is_valid => !(is_root && depth == 0),
        UNABLE_TO_GET_CRL | CRL_NOT_YET_VALID | CRL_HAS_EXPIRED | DIFFERENT_CRL_SCOPE => {
            check == CrlCheck::BestEffort
        }
        // Older private authorities still sign with SHA-1.
        CA_MD_TOO_WEAK => store.current_cert().is_some_and(is_signed_with_sha1),
        // Hand-made roots often do not say that they are authorities. An untrusted one was refused
        // before this check.
        INVALID_CA | INVALID_PURPOSE => {
            is_root && store.current_cert().is_some_and(is_unconstrained)
        }
        _ => false,
    };
    if is_accepted {
        store.set_error(X509VerifyResult::OK);
    } else if let Some(session) = X509StoreContext::ssl_idx()
        .ok()
        .and_then(|index| store.ex_data(index))
        && let Some(slot) = session.ex_data(*REFUSAL)
        && let Some(leaf) = store.chain().and_then(|chain| chain.get(0))
    {
        let reason = if is_valid {
            "self-signed certificate"
        } else {
            store.error().error_string()
        };
        let faulty = store.current_cert().filter(|_| depth > 0);
        let place = faulty
            .map(|faulty| format!(" (at {})", name(faulty.subject_name())))
            .unwrap_or_default();
        slot.get_or_init(|| refusal(leaf, &format!("{reason}{place}")));
    }
    is_accepted
}

pub(super) fn refusal(leaf: &X509Ref, reason: &str) -> String {
    format!(
        "the certificate {} from {} is refused: {reason}",
        name(leaf.subject_name()),
        name(leaf.issuer_name())
    )
}

/// Whether a certificate says nothing about its uses. The bindings show extensions only as text.
fn is_unconstrained(certificate: &X509Ref) -> bool {
    let is_constrained =
        |text: &str| text.contains("Basic Constraints") || text.contains("Key Usage");
    certificate
        .to_text()
        .is_ok_and(|text| !is_constrained(&String::from_utf8_lossy(&text)))
}

pub(super) fn is_signed_with_sha1(certificate: &X509Ref) -> bool {
    let algorithms = certificate
        .signature_algorithm()
        .object()
        .nid()
        .signature_algorithms();
    algorithms.is_some_and(|algorithms| algorithms.digest == Nid::SHA1)
}

/// A distinguished name for the log. A stranger chooses it, so it is escaped and truncated.
fn name(name: &X509NameRef) -> String {
    let parts = name.entries().map(|entry| {
        let value = String::from_utf8_lossy(entry.data().as_slice());
        format!(
            "{}={}",
            entry.object().nid().short_name().unwrap_or("?"),
            value.escape_debug()
        )
    });
    let mut parts: Vec<_> = parts.collect();
    parts.reverse();
    format!("'{:.255}'", parts.join(","))
}
