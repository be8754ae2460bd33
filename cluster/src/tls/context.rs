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
use openssl::pkey::PKey;
use openssl::ssl::{
    SslContext, SslContextBuilder, SslFiletype, SslMethod, SslMode, SslOptions,
    SslSessionCacheMode, SslVerifyMode, SslVersion, cipher_name,
};
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;
use openssl::x509::{X509, X509VerifyResult};
use sha2::{Digest as _, Sha256};
use warren_proto::tls::{CrlCheck, Settings, VERSIONS};

use super::{Error, reasons, unfit, verify};

/// The size limit for a file. A revocation list of this size has half a million entries.
pub(super) const FILE_LEN_MAX: u64 = 32 << 20;
/// OpenSSL's security level that demands RSA keys of 1,024 bits, and refuses MD5, SHA-1 and TLS
/// before 1.2.
const LEVEL: u8 = 1;
/// The signature schemes of a handshake. OpenSSL's default depends on its build, and may lack
/// Ed448.
const SIGNATURES: &str = "ECDSA+SHA256:ECDSA+SHA384:ECDSA+SHA512:ed25519:ed448:\
    rsa_pss_pss_sha256:rsa_pss_pss_sha384:rsa_pss_pss_sha512:rsa_pss_rsae_sha256:rsa_pss_rsae_sha384:rsa_pss_rsae_sha512:\
    RSA+SHA256:RSA+SHA384:RSA+SHA512";

/// The system's CA certificates. Parsing them takes long, so all clients share them.
static SYSTEM_AUTHORITIES: LazyLock<Vec<X509>> = LazyLock::new(|| {
    let usual = [
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/tls/cert.pem",
        "/etc/ssl/ca-bundle.pem",
    ];
    let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let path = named.or_else(|| {
        usual
            .into_iter()
            .map(PathBuf::from)
            .find(|path| path.exists())
    });
    path.and_then(|path| certificates(&path).ok())
        .unwrap_or_default()
});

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
    context.set_security_level(LEVEL.into());
    // The other end's certificates are held to this level even if the context's is lowered.
    context.verify_param_mut().set_auth_level(LEVEL.into());

    set_algorithms(&mut context, settings)?;
    let is_ca_needed = settings.verify_peer || settings.cert_file.is_some();
    let authorities = settings
        .ca_file
        .as_deref()
        .filter(|_| is_ca_needed)
        .map(certificates)
        .transpose()?;
    if let Some(path) = &settings.cert_file {
        set_identity(
            &mut context,
            settings,
            path,
            authorities.as_deref().unwrap_or_default(),
        )?;
    }
    if settings.verify_peer {
        set_trust(
            &mut context,
            settings,
            authorities.as_ref().unwrap_or_else(|| &SYSTEM_AUTHORITIES),
        )?;
    }
    super::clear_errors();
    Ok(context.build())
}

fn set_algorithms(context: &mut SslContextBuilder, settings: &Settings) -> Result<(), Error> {
    let mut offered = match settings.versions.is_empty() {
        true => [false, false, true, true],
        false => VERSIONS.map(|version| settings.versions.iter().any(|listed| listed == version)),
    };
    let mut defaults = "ECDHE+AESGCM:ECDHE+CHACHA20".to_owned();
    let mut signatures = SIGNATURES.to_owned();
    if offered[..2].contains(&true) {
        // These versions need SHA-1 and CBC.
        context.set_security_level(0);
        defaults += ":ECDHE+AES+SHA1";
        signatures += ":ECDSA+SHA1:RSA+SHA1";
    }
    context.set_sigalgs_list(&signatures)?;
    if settings.ciphers.is_empty() {
        context.set_cipher_list(&defaults)?;
    } else {
        let names = settings.ciphers.iter().map(|name| {
            if name.starts_with("TLS_") {
                cipher_name(name)
            } else {
                name
            }
        });
        // Only the suites of TLS 1.3 have that prefix in OpenSSL. It skips names that it does not
        // know.
        let (newest, older): (Vec<_>, Vec<_>) = names
            .filter(|name| *name != "(NONE)")
            .partition(|name| name.starts_with("TLS_"));
        offered[3] &= !newest.is_empty();
        context.set_ciphersuites(&newest.join(":"))?;
        if context
            .set_cipher_list(&(older.join(":") + ":!aNULL:!eNULL"))
            .is_err()
        {
            offered[..3].fill(false);
        }
    }
    if !offered.contains(&true) {
        return Err(Error::NoCipher);
    }
    context.set_min_proto_version(Some(SslVersion::TLS1))?;
    let switches = [
        SslOptions::NO_TLSV1,
        SslOptions::NO_TLSV1_1,
        SslOptions::NO_TLSV1_2,
        SslOptions::NO_TLSV1_3,
    ];
    for (switch, _) in switches
        .into_iter()
        .zip(offered)
        .filter(|(_, is_offered)| !is_offered)
    {
        context.set_options(switch);
    }
    if settings.honor_cipher_order {
        context.set_options(SslOptions::CIPHER_SERVER_PREFERENCE);
    }
    let group = match &settings.dh_file {
        Some(path) => Dh::params_from_pem(&read(path)?)
            .map_err(|_| unfit(path, "holds no DH parameters in PEM"))?,
        None => Dh::from_pqg(
            BigNum::get_rfc3526_prime_2048()?,
            None,
            BigNum::from_u32(2)?,
        )?,
    };
    Ok(context.set_tmp_dh(&group)?)
}

fn set_identity(
    context: &mut SslContextBuilder,
    settings: &Settings,
    path: &Path,
    authorities: &[X509],
) -> Result<(), Error> {
    let mut chain = certificates(path)?;
    while let Some(last) = chain.last()
        && let issuers = authorities
            .iter()
            .filter(|authority| has_issued(authority, last))
        && let Some(issuer) = issuers.reduce(|one, other| {
            if one.not_after() < other.not_after() {
                other
            } else {
                one
            }
        })
        && !has_issued(issuer, issuer)
        && !chain.contains(issuer)
    {
        chain.push(issuer.clone());
    }
    if chain
        .iter()
        .any(|one| verify::is_signed_with_sha1(one) && !has_issued(one, one))
    {
        context.set_security_level(0);
    }
    let unusable = |error| unfit(path, format_args!("cannot be used: {}", reasons(&error)));
    context.set_certificate(&chain[0]).map_err(unusable)?;
    chain
        .drain(1..)
        .try_for_each(|issuer| context.add_extra_chain_cert(issuer))
        .map_err(unusable)?;

    let key_path = settings.key_file.as_deref().unwrap_or(path);
    let mut problem = "holds no private key in PEM";
    let key = PKey::private_key_from_pem_callback(&read(key_path)?, |buffer| {
        problem = "is encrypted, and the password is missing or wrong, or the cipher is obsolete";
        Ok(settings.key_password.0.as_bytes().read(buffer).unwrap_or(0))
    });
    let key = key.map_err(|_| unfit(key_path, problem))?;
    let paired = context
        .set_private_key(&key)
        .and_then(|()| context.check_private_key());
    paired.map_err(|_| {
        unfit(
            key_path,
            format_args!("is not the key of the certificate in {}", path.display()),
        )
    })
}

fn set_trust(
    context: &mut SslContextBuilder,
    settings: &Settings,
    authorities: &[X509],
) -> Result<(), Error> {
    for authority in authorities {
        context.cert_store_mut().add_cert(authority.clone())?;
        if settings.ca_file.is_some() {
            context.add_client_ca(authority)?;
        }
    }
    for path in revocation_lists(settings)? {
        let lookup = context.cert_store_mut().add_lookup(X509Lookup::file())?;
        let mut load = |format| lookup.load_crl_file(&*path.to_string_lossy(), format);
        let loaded = load(SslFiletype::PEM).or_else(|_| load(SslFiletype::ASN1));
        loaded.map_err(|_| unfit(&path, "holds no revocation list"))?;
    }
    let Settings {
        crl_check,
        allows_pinning,
        ..
    } = *settings;
    let mut flags = match crl_check {
        CrlCheck::Off => X509VerifyFlags::empty(),
        CrlCheck::Peer => X509VerifyFlags::CRL_CHECK,
        CrlCheck::Chain | CrlCheck::BestEffort => {
            X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL
        }
    };
    // Without these, OpenSSL takes a delta list for a complete one, and forgets what its base has
    // revoked.
    flags |= X509VerifyFlags::USE_DELTAS | X509VerifyFlags::EXTENDED_CRL_SUPPORT;
    // Intermediates are trust anchors only if there is no root, because depth and revocation do not
    // apply to anchors.
    flags.set(
        X509VerifyFlags::PARTIAL_CHAIN,
        allows_pinning && !authorities.iter().any(|one| has_issued(one, one)),
    );
    context.verify_param_mut().set_flags(flags)?;
    context.set_verify_depth(settings.depth.into());
    let mut mode = SslVerifyMode::PEER;
    mode.set(
        SslVerifyMode::FAIL_IF_NO_PEER_CERT,
        settings.fail_if_no_peer_cert,
    );
    context.set_verify_callback(mode, move |is_valid, store| {
        verify::accepts(is_valid, store, crl_check, allows_pinning)
    });
    Ok(())
}

fn has_issued(issuer: &X509, subject: &X509) -> bool {
    issuer.issued(subject) == X509VerifyResult::OK
}

/// The files with revocation lists. In a directory, these are named `*.crl`, or `*.r0` and so on as
/// by `openssl rehash`, or have a list in PEM.
fn revocation_lists(settings: &Settings) -> Result<Vec<PathBuf>, Error> {
    let is_list = |path: &PathBuf| {
        let ending = path.extension().unwrap_or_default().to_string_lossy();
        let has_list =
            |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains("-BEGIN X509 CRL-");
        ending == "crl"
            || ending
                .strip_prefix('r')
                .is_some_and(|number| number.parse::<u32>().is_ok())
            || (path.is_file() && read(path).is_ok_and(has_list))
    };
    let mut files = Vec::new();
    for path in settings
        .crl_paths
        .iter()
        .filter(|_| settings.verify_peer && settings.crl_check != CrlCheck::Off)
    {
        if path.is_file() {
            files.push(path.clone());
        } else {
            let listed = path.read_dir().map_err(|source| Error::Unreadable {
                path: path.clone(),
                source,
            })?;
            files.extend(listed.flatten().map(|entry| entry.path()).filter(is_list));
        }
    }
    files.sort();
    Ok(files)
}

/// A hash of all files that the settings name.
pub(super) fn fingerprint(settings: &Settings) -> Result<[u8; 32], Error> {
    let named = [
        &settings.cert_file,
        &settings.key_file,
        &settings.ca_file,
        &settings.dh_file,
    ];
    let mut hash = Sha256::new();
    for path in named
        .into_iter()
        .flatten()
        .chain(&revocation_lists(settings)?)
    {
        hash.update(read(path)?);
    }
    Ok(hash.finalize().into())
}

/// Parses PEM certificates. Fails if there are none.
fn certificates(path: &Path) -> Result<Vec<X509>, Error> {
    let found = X509::stack_from_pem(&read(path)?)
        .ok()
        .filter(|found| !found.is_empty());
    found.ok_or_else(|| unfit(path, "holds no certificate in PEM"))
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let unreadable = |source| Error::Unreadable {
        path: path.to_owned(),
        source,
    };
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(FILE_LEN_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;
    if bytes.len() as u64 > FILE_LEN_MAX {
        return Err(unfit(
            path,
            format_args!("is longer than {FILE_LEN_MAX} bytes"),
        ));
    }
    Ok(bytes)
}
