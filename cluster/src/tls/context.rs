//! Makes an OpenSSL context from settings and their files.
//!
//! Sessions are neither resumed nor renegotiated, so each connection's certificate is verified
//! exactly once, against the current revocation lists.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use openssl::bn::BigNum;
use openssl::dh::Dh;
use openssl::pkey::{PKey, Params, Private};
use openssl::ssl::{
    SslContext, SslContextBuilder, SslFiletype, SslMethod, SslMode, SslOptions,
    SslSessionCacheMode, SslVerifyMode, SslVersion, cipher_name,
};
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;
use openssl::x509::{X509, X509VerifyResult};
use sha2::{Digest as _, Sha256};
use warren_proto::tls::{CrlCheck, Settings, TLS_VERSION_NAMES};

use super::verify::{self, VerifyPolicy};
use super::{Error, FilesFingerprint, describe_errors};

/// The size limit for a file. A revocation list of this size has half a million entries.
pub(super) const FILE_LEN_MAX: u64 = 32 << 20;
/// OpenSSL's security level that demands RSA keys of 1,024 bits, and refuses MD5, SHA-1 and TLS
/// before 1.2.
const SECURITY_LEVEL: u8 = 1;
/// OpenSSL's security level that permits everything, as SHA-1 and TLS before 1.2 need.
const LEGACY_SECURITY_LEVEL: u32 = 0;
/// The signature schemes of a handshake, as a list in OpenSSL's syntax. OpenSSL's default depends
/// on its build, and may lack Ed448.
const SIGNATURE_SCHEMES: &str = "ECDSA+SHA256:ECDSA+SHA384:ECDSA+SHA512:ed25519:ed448:\
    rsa_pss_pss_sha256:rsa_pss_pss_sha384:rsa_pss_pss_sha512:\
    rsa_pss_rsae_sha256:rsa_pss_rsae_sha384:rsa_pss_rsae_sha512:\
    RSA+SHA256:RSA+SHA384:RSA+SHA512";
/// The ciphers up to TLS 1.2 if the settings name none, as a list in OpenSSL's syntax.
const DEFAULT_CIPHERS: &str = "ECDHE+AESGCM:ECDHE+CHACHA20";
/// Where Linux distributions keep the system's CA certificates.
const SYSTEM_CA_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/cert.pem",
    "/etc/ssl/ca-bundle.pem",
];

/// The system's CA certificates. Parsing them takes long, so all clients share them.
static SYSTEM_AUTHORITIES: LazyLock<Vec<X509>> = LazyLock::new(|| {
    let Some(path) = system_ca_file() else {
        return Vec::new();
    };
    read_certificates(&path).unwrap_or_default()
});

/// Returns the file that `SSL_CERT_FILE` names, or else the first of [`SYSTEM_CA_FILES`] that
/// exists.
fn system_ca_file() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("SSL_CERT_FILE") {
        return Some(PathBuf::from(path));
    }
    let mut paths = SYSTEM_CA_FILES.into_iter().map(PathBuf::from);
    paths.find(|path| path.exists())
}

/// Reads the files that the settings name, and builds a context from them. Does blocking IO.
pub(super) fn build(settings: &Settings) -> Result<SslContext, Error> {
    let mut context = SslContextBuilder::new(SslMethod::tls())?;
    // Our protocols have their own framing, which detects a truncated stream.
    context.set_options(
        SslOptions::NO_TICKET | SslOptions::NO_RENEGOTIATION | SslOptions::IGNORE_UNEXPECTED_EOF,
    );
    context.set_session_cache_mode(SslSessionCacheMode::OFF);
    context.set_num_tickets(0)?;
    context.set_mode(SslMode::ENABLE_PARTIAL_WRITE | SslMode::ACCEPT_MOVING_WRITE_BUFFER);
    context.set_mode(SslMode::RELEASE_BUFFERS | SslMode::NO_AUTO_CHAIN);
    context.set_read_ahead(true);
    context.set_security_level(SECURITY_LEVEL.into());
    // The other end's certificates are held to this level even if the context's is lowered.
    context
        .verify_param_mut()
        .set_auth_level(SECURITY_LEVEL.into());
    set_algorithms(&mut context, settings)?;

    // The CA file completes this end's chain, and verifies the other end's.
    let needs_authorities = settings.verify_peer || settings.cert_file.is_some();
    let configured_authorities = match &settings.ca_file {
        Some(path) if needs_authorities => Some(read_certificates(path)?),
        Some(_) | None => None,
    };
    if let Some(cert_path) = &settings.cert_file {
        let authorities = configured_authorities.as_deref().unwrap_or_default();
        set_certificate_chain(&mut context, cert_path, authorities)?;
        set_private_key(&mut context, settings, cert_path)?;
    }
    if settings.verify_peer {
        let authorities = match &configured_authorities {
            Some(authorities) => authorities,
            None => &*SYSTEM_AUTHORITIES,
        };
        set_trust_store(&mut context, settings, authorities)?;
        set_peer_verification(&mut context, settings, authorities)?;
    }

    super::clear_openssl_errors();
    Ok(context.build())
}

/// Which versions of TLS a context offers.
struct OfferedVersions {
    tls_1_0: bool,
    tls_1_1: bool,
    tls_1_2: bool,
    tls_1_3: bool,
}

impl OfferedVersions {
    /// Returns the versions that the settings list, or TLS 1.2 and 1.3 if they list none.
    fn from_settings(settings: &Settings) -> Self {
        if settings.versions.is_empty() {
            return Self {
                tls_1_0: false,
                tls_1_1: false,
                tls_1_2: true,
                tls_1_3: true,
            };
        }

        let is_listed = |version: &str| settings.versions.iter().any(|listed| listed == version);
        let [tls_1_0, tls_1_1, tls_1_2, tls_1_3] = TLS_VERSION_NAMES.map(is_listed);
        Self {
            tls_1_0,
            tls_1_1,
            tls_1_2,
            tls_1_3,
        }
    }

    /// Whether a version before TLS 1.2 is offered.
    fn includes_legacy(&self) -> bool {
        self.tls_1_0 || self.tls_1_1
    }

    fn is_empty(&self) -> bool {
        !self.includes_legacy() && !self.tls_1_2 && !self.tls_1_3
    }

    /// Turns off all other versions in the context.
    fn apply_to(&self, context: &mut SslContextBuilder) -> Result<(), Error> {
        context.set_min_proto_version(Some(SslVersion::TLS1))?;
        for (is_offered, disable_option) in [
            (self.tls_1_0, SslOptions::NO_TLSV1),
            (self.tls_1_1, SslOptions::NO_TLSV1_1),
            (self.tls_1_2, SslOptions::NO_TLSV1_2),
            (self.tls_1_3, SslOptions::NO_TLSV1_3),
        ] {
            if !is_offered {
                context.set_options(disable_option);
            }
        }
        Ok(())
    }
}

/// Sets the TLS versions, the signature schemes, the ciphers and the Diffie-Hellman group.
fn set_algorithms(context: &mut SslContextBuilder, settings: &Settings) -> Result<(), Error> {
    let mut versions = OfferedVersions::from_settings(settings);
    let mut default_ciphers = DEFAULT_CIPHERS.to_owned();
    let mut signatures = SIGNATURE_SCHEMES.to_owned();
    if versions.includes_legacy() {
        // These versions need SHA-1 and CBC.
        context.set_security_level(LEGACY_SECURITY_LEVEL);
        default_ciphers += ":ECDHE+AES+SHA1";
        signatures += ":ECDSA+SHA1:RSA+SHA1";
    }
    context.set_sigalgs_list(&signatures)?;

    if settings.ciphers.is_empty() {
        context.set_cipher_list(&default_ciphers)?;
    } else {
        set_configured_ciphers(context, &settings.ciphers, &mut versions)?;
    }
    if versions.is_empty() {
        return Err(Error::NoCipher);
    }
    versions.apply_to(context)?;

    if settings.honor_cipher_order {
        context.set_options(SslOptions::CIPHER_SERVER_PREFERENCE);
    }
    let dh_group = read_dh_group(settings)?;
    context.set_tmp_dh(&dh_group)?;
    Ok(())
}

/// Restricts the context to these ciphers, which have their standard names or OpenSSL's. Removes
/// from `versions` those for which no cipher is left.
fn set_configured_ciphers(
    context: &mut SslContextBuilder,
    ciphers: &[String],
    versions: &mut OfferedVersions,
) -> Result<(), Error> {
    let mut tls_1_3_suites = Vec::new();
    let mut older_ciphers = Vec::new();
    for name in ciphers {
        // All standard names have this prefix. In OpenSSL, only the suites of TLS 1.3 keep it.
        let openssl_name = if name.starts_with("TLS_") {
            cipher_name(name)
        } else {
            name.as_str()
        };
        // OpenSSL gives this name to a standard name that it does not know.
        if openssl_name == "(NONE)" {
            continue;
        }

        if openssl_name.starts_with("TLS_") {
            tls_1_3_suites.push(openssl_name);
        } else {
            older_ciphers.push(openssl_name);
        }
    }

    context.set_ciphersuites(&tls_1_3_suites.join(":"))?;
    if tls_1_3_suites.is_empty() {
        versions.tls_1_3 = false;
    }

    // Ciphers without authentication or encryption are never offered. OpenSSL skips names that it
    // does not know, and fails if no cipher is left.
    let cipher_list = older_ciphers.join(":") + ":!aNULL:!eNULL";
    let has_older_cipher = context.set_cipher_list(&cipher_list).is_ok();
    if !has_older_cipher {
        versions.tls_1_0 = false;
        versions.tls_1_1 = false;
        versions.tls_1_2 = false;
    }
    Ok(())
}

/// Returns the Diffie-Hellman group from the settings' file, or else RFC 3526's with 2,048 bits.
fn read_dh_group(settings: &Settings) -> Result<Dh<Params>, Error> {
    let Some(path) = &settings.dh_file else {
        let prime = BigNum::get_rfc3526_prime_2048()?;
        let generator = BigNum::from_u32(2)?;
        return Ok(Dh::from_pqg(prime, None, generator)?);
    };
    let pem = read_file(path)?;
    Dh::params_from_pem(&pem)
        .map_err(|_| Error::invalid_content(path, "holds no DH parameters in PEM"))
}

/// Sets this end's certificate chain: the certificates in `cert_path`, followed by their missing
/// intermediates from `authorities`.
fn set_certificate_chain(
    context: &mut SslContextBuilder,
    cert_path: &Path,
    authorities: &[X509],
) -> Result<(), Error> {
    let mut chain = read_certificates(cert_path)?;
    append_intermediates(&mut chain, authorities);

    // The signature of a self-issued certificate does not count, because nobody verifies it.
    let needs_sha1 = chain.iter().any(|certificate| {
        verify::is_signed_with_sha1(certificate) && !is_self_issued(certificate)
    });
    if needs_sha1 {
        context.set_security_level(LEGACY_SECURITY_LEVEL);
    }

    let unusable = |stack| {
        let reason = format!("cannot be used: {}", describe_errors(&stack));
        Error::invalid_content(cert_path, reason)
    };
    let leaf = chain.remove(0);
    context.set_certificate(&leaf).map_err(unusable)?;
    for issuer in chain {
        context.add_extra_chain_cert(issuer).map_err(unusable)?;
    }
    Ok(())
}

/// Extends the chain with the issuers of its last certificate, as far as `authorities` has them.
/// Leaves out the root, which the other end must have anyway.
fn append_intermediates(chain: &mut Vec<X509>, authorities: &[X509]) {
    while let Some(last) = chain.last() {
        let Some(issuer) = find_issuer(last, authorities) else {
            break;
        };
        // Authorities that have signed each other would make an endless chain.
        if is_self_issued(issuer) || chain.contains(issuer) {
            break;
        }
        chain.push(issuer.clone());
    }
}

/// Finds the issuer of `subject` among the authorities. Of several, returns the one that expires
/// last.
fn find_issuer<'a>(subject: &X509, authorities: &'a [X509]) -> Option<&'a X509> {
    let mut best_issuer: Option<&X509> = None;
    for authority in authorities {
        if !has_issued(authority, subject) {
            continue;
        }
        if best_issuer.is_none_or(|best| best.not_after() < authority.not_after()) {
            best_issuer = Some(authority);
        }
    }
    best_issuer
}

/// Sets this end's private key, and checks that it belongs to the certificate. Without a key file,
/// the key is read from `cert_path`.
fn set_private_key(
    context: &mut SslContextBuilder,
    settings: &Settings,
    cert_path: &Path,
) -> Result<(), Error> {
    let key_path = settings.key_file.as_deref().unwrap_or(cert_path);
    let key = read_private_key(key_path, settings.key_password.0.as_bytes())?;

    let key_mismatch = |_| {
        let reason = format!(
            "is not the key of the certificate in {}",
            cert_path.display()
        );
        Error::invalid_content(key_path, reason)
    };
    context.set_private_key(&key).map_err(key_mismatch)?;
    context.check_private_key().map_err(key_mismatch)
}

/// Reads a private key in PEM, and decrypts it with the password if it is encrypted.
fn read_private_key(path: &Path, mut password: &[u8]) -> Result<PKey<Private>, Error> {
    let pem = read_file(path)?;
    // OpenSSL asks for the password only if it has found an encrypted key.
    let mut is_encrypted = false;
    let outcome = PKey::private_key_from_pem_callback(&pem, |buffer| {
        is_encrypted = true;
        Ok(password.read(buffer).unwrap_or(0))
    });

    match outcome {
        Ok(key) => Ok(key),
        Err(_) if is_encrypted => Err(Error::invalid_content(
            path,
            "is encrypted, and the password is missing or wrong, or the cipher is obsolete",
        )),
        Err(_) => Err(Error::invalid_content(path, "holds no private key in PEM")),
    }
}

/// Adds the trusted authorities and the revocation lists to the context.
fn set_trust_store(
    context: &mut SslContextBuilder,
    settings: &Settings,
    authorities: &[X509],
) -> Result<(), Error> {
    for authority in authorities {
        context.cert_store_mut().add_cert(authority.clone())?;
        // A server names the configured authorities when it asks for a client's certificate.
        if settings.ca_file.is_some() {
            context.add_client_ca(authority)?;
        }
    }

    for path in revocation_list_files(settings)? {
        let lookup = context.cert_store_mut().add_lookup(X509Lookup::file())?;
        let file_name = path.to_string_lossy();
        if lookup.load_crl_file(&*file_name, SslFiletype::PEM).is_ok() {
            continue;
        }
        lookup
            .load_crl_file(&*file_name, SslFiletype::ASN1)
            .map_err(|_| Error::invalid_content(&path, "holds no revocation list"))?;
    }
    Ok(())
}

/// Makes the context ask for the other end's certificate, and sets how that is verified.
fn set_peer_verification(
    context: &mut SslContextBuilder,
    settings: &Settings,
    authorities: &[X509],
) -> Result<(), Error> {
    let mut flags = match settings.crl_check {
        CrlCheck::Off => X509VerifyFlags::empty(),
        CrlCheck::Peer => X509VerifyFlags::CRL_CHECK,
        CrlCheck::Chain | CrlCheck::BestEffort => {
            X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL
        }
    };
    // Without these, OpenSSL takes a delta list for a complete one, and forgets what its base has
    // revoked.
    flags.insert(X509VerifyFlags::USE_DELTAS | X509VerifyFlags::EXTENDED_CRL_SUPPORT);
    // Intermediates are trust anchors only if there is no root, because depth and revocation do not
    // apply to anchors.
    if settings.allows_pinning && !authorities.iter().any(is_self_issued) {
        flags.insert(X509VerifyFlags::PARTIAL_CHAIN);
    }
    context.verify_param_mut().set_flags(flags)?;
    context.set_verify_depth(settings.depth.into());

    let mut mode = SslVerifyMode::PEER;
    if settings.fail_if_no_peer_cert {
        mode.insert(SslVerifyMode::FAIL_IF_NO_PEER_CERT);
    }
    let policy = VerifyPolicy {
        crl_check: settings.crl_check,
        allows_pinning: settings.allows_pinning,
    };
    context.set_verify_callback(mode, move |is_valid, store| policy.verify(is_valid, store));
    Ok(())
}

fn has_issued(issuer: &X509, subject: &X509) -> bool {
    issuer.issued(subject) == X509VerifyResult::OK
}

/// Whether the certificate is its own issuer, as a root is.
fn is_self_issued(certificate: &X509) -> bool {
    has_issued(certificate, certificate)
}

/// Returns the files with revocation lists, sorted: those that the settings name, and those in the
/// directories that they name. Returns none if revocation is not checked.
fn revocation_list_files(settings: &Settings) -> Result<Vec<PathBuf>, Error> {
    if !settings.verify_peer || settings.crl_check == CrlCheck::Off {
        return Ok(Vec::new());
    }

    let mut files = Vec::new();
    for path in &settings.crl_paths {
        if path.is_file() {
            files.push(path.clone());
            continue;
        }
        let entries = path
            .read_dir()
            .map_err(|source| Error::unreadable(path, source))?;
        for entry in entries.flatten() {
            let file = entry.path();
            if is_revocation_list(&file) {
                files.push(file);
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Whether a file in a directory counts as a revocation list: it is named `*.crl`, or `*.r0` and so
/// on as by `openssl rehash`, or it holds a list in PEM.
fn is_revocation_list(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    let has_rehash_name = extension
        .strip_prefix('r')
        .is_some_and(|number| number.parse::<u32>().is_ok());
    if extension == "crl" || has_rehash_name {
        return true;
    }

    if !path.is_file() {
        return false;
    }
    read_file(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains("-BEGIN X509 CRL-"))
}

/// Reads and hashes all files that the settings name, so that a change can be detected.
pub(super) fn hash_configured_files(settings: &Settings) -> Result<FilesFingerprint, Error> {
    let revocation_lists = revocation_list_files(settings)?;
    let optional_files = [
        &settings.cert_file,
        &settings.key_file,
        &settings.ca_file,
        &settings.dh_file,
    ];

    let mut hash = Sha256::new();
    for path in optional_files
        .into_iter()
        .flatten()
        .chain(&revocation_lists)
    {
        hash.update(read_file(path)?);
    }
    Ok(hash.finalize().into())
}

/// Reads the PEM certificates in a file. Fails if there are none.
fn read_certificates(path: &Path) -> Result<Vec<X509>, Error> {
    match X509::stack_from_pem(&read_file(path)?) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) | Err(_) => Err(Error::invalid_content(path, "holds no certificate in PEM")),
    }
}

/// Reads a whole file. Fails if it is longer than [`FILE_LEN_MAX`].
fn read_file(path: &Path) -> Result<Vec<u8>, Error> {
    let unreadable = |source| Error::unreadable(path, source);
    let file = File::open(path).map_err(unreadable)?;
    let mut bytes = Vec::new();
    file.take(FILE_LEN_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;

    if bytes.len() as u64 > FILE_LEN_MAX {
        let reason = format!("is longer than {FILE_LEN_MAX} bytes");
        return Err(Error::invalid_content(path, reason));
    }
    Ok(bytes)
}
