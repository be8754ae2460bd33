//! Decides on the faults that OpenSSL finds in the other end's certificates, and records why one is refused.

use std::sync::{LazyLock, OnceLock};

use openssl::ex_data::Index;
use openssl::nid::Nid;
use openssl::ssl::Ssl;
use openssl::x509::{X509NameRef, X509Ref, X509StoreContext, X509StoreContextRef, X509VerifyResult};
use warren_proto::tls::CrlCheck;

// OpenSSL's `X509_V_ERR_*`.
const UNABLE_TO_GET_CRL: i32 = 3;
const CRL_NOT_YET_VALID: i32 = 11;
const CRL_HAS_EXPIRED: i32 = 12;
const DIFFERENT_CRL_SCOPE: i32 = 44;
const CA_MD_TOO_WEAK: i32 = 68;

/// A TLS session's slot for the sentence that names the refused certificate and the reason.
pub(super) static REFUSAL: LazyLock<Index<Ssl, OnceLock<String>>> =
    LazyLock::new(|| Ssl::new_ex_index().expect("it only fails without memory"));

/// Whether verification continues despite the current fault.
pub(super) fn tolerates(store: &mut X509StoreContextRef, check: CrlCheck) -> bool {
    let is_tolerated = match store.error().as_raw() {
        UNABLE_TO_GET_CRL | CRL_NOT_YET_VALID | CRL_HAS_EXPIRED | DIFFERENT_CRL_SCOPE => check == CrlCheck::BestEffort,
        // Older private authorities still sign with SHA-1.
        CA_MD_TOO_WEAK => store.current_cert().is_some_and(is_signed_with_sha1),
        _ => false,
    };
    if is_tolerated {
        store.set_error(X509VerifyResult::OK);
    } else if let Some(session) = X509StoreContext::ssl_idx().ok().and_then(|index| store.ex_data(index))
        && let Some(slot) = session.ex_data(*REFUSAL)
        && let Some(leaf) = store.chain().and_then(|chain| chain.get(0))
    {
        let (subject, issuer) = (name(leaf.subject_name()), name(leaf.issuer_name()));
        let faulty = store.current_cert().filter(|_| store.error_depth() > 0);
        let place = faulty.map(|faulty| format!(" (at {})", name(faulty.subject_name()))).unwrap_or_default();
        slot.get_or_init(|| format!("the certificate {subject} from {issuer} is refused: {}{place}", store.error()));
    }
    is_tolerated
}

pub(super) fn is_signed_with_sha1(certificate: &X509Ref) -> bool {
    let algorithms = certificate.signature_algorithm().object().nid().signature_algorithms();
    algorithms.is_some_and(|algorithms| algorithms.digest == Nid::SHA1)
}

/// A distinguished name for the log. A stranger chooses it, so it is escaped and truncated.
fn name(name: &X509NameRef) -> String {
    let parts = name.entries().map(|entry| {
        let value = String::from_utf8_lossy(entry.data().as_slice());
        format!("{}={}", entry.object().nid().short_name().unwrap_or("?"), value.escape_debug())
    });
    let mut parts: Vec<_> = parts.collect();
    parts.reverse();
    format!("'{:.255}'", parts.join(","))
}
