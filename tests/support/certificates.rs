//! Certificates and revocation lists, made with the program `openssl` as operators make them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use openssl::ssl::{Ssl, SslContext, SslFiletype, SslMethod, SslVerifyMode};

use crate::cluster::Cluster;

const CONFIGURATION: &str = "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=9\n\
    unique_subject=no\n[leaf]\nsubjectAltName=IP:127.0.0.1\n[authority]\nbasicConstraints=CA:TRUE\n\
    [end]\nbasicConstraints=CA:FALSE\n[server]\nextendedKeyUsage=serverAuth\n\
    [base]\n2.5.29.20=DER:020101\nfreshestCRL=URI:http://delta\n\
    [delta]\n2.5.29.20=DER:020102\n2.5.29.27=critical,DER:020101\n";
/// A kind of key that is quick to make.
pub const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
/// The arguments for a certificate that names 127.0.0.1.
pub const LEAF: &str = "-extfile ca.cnf -extensions leaf";
/// The arguments for a certificate that may sign others.
pub const AUTHORITY: &str = "-extfile ca.cnf -extensions authority";

/// A directory with the root `ca`. Each certificate has a label, and the files `LABEL.pem` and
/// `LABEL.key`.
pub struct Authority {
    directory: PathBuf,
}

impl Authority {
    /// Makes the directory and the root.
    pub fn new(directory: PathBuf) -> Self {
        fs::create_dir_all(&directory).expect("the directory can be written");
        let authority = Self { directory };
        authority.write("ca.cnf", CONFIGURATION);
        authority.make("ca", "ca", P256, "ca", AUTHORITY);
        authority
    }

    /// The path of a file in the directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Writes a file in the directory.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.file(name), text).expect("the directory can be written");
    }

    /// Runs `openssl` in the directory.
    pub fn openssl(&self, line: &str) {
        let output = Command::new("openssl")
            .args(line.split_whitespace())
            .current_dir(&self.directory)
            .output();
        assert!(
            output.as_ref().is_ok_and(|output| output.status.success()),
            "openssl {line}: {output:?}"
        );
    }

    /// Lets the root issue an ordinary certificate.
    pub fn issue(&self, label: &str, common_name: &str) {
        self.make(label, common_name, P256, "ca", LEAF);
    }

    /// Lets `issuer`, which may be `label` itself, sign a new key of the kind `key`. `more` is for
    /// `openssl x509`.
    pub fn make(&self, label: &str, common_name: &str, key: &str, issuer: &str, more: &str) {
        self.openssl(&format!(
            "req -newkey {key} -nodes -subj /O=warren/CN={common_name} -keyout {label}.key -out csr"
        ));
        let signer = if issuer == label {
            "-key".to_owned()
        } else {
            format!("-CA {issuer}.pem -CAkey")
        };
        self.openssl(&format!(
            "x509 -req -in csr {signer} {issuer}.key -out {label}.pem {more}"
        ));
    }

    /// Writes the revocation list of `issuer` to `file`, which further arguments for `openssl ca`
    /// may follow.
    pub fn revoke(&self, issuer: &str, labels: &[&str], file: &str) {
        let ca = format!("ca -config ca.cnf -cert {issuer}.pem -keyfile {issuer}.key");
        self.write("index", "");
        for label in labels.iter() {
            self.openssl(&format!("{ca} -revoke {label}.pem"));
        }
        self.openssl(&format!("{ca} -gencrl -out {file}"));
    }

    /// A client's TLS session that trusts only the root, and presents the certificate `label`,
    /// however weak.
    pub fn client(&self, label: Option<&str>) -> Ssl {
        let mut context = SslContext::builder(SslMethod::tls()).expect("a context");
        context.set_security_level(0);
        let signatures = "ECDSA+SHA256:ECDSA+SHA512:ECDSA+SHA1:ed448:rsa_pss_pss_sha256:rsa_pss_rsae_sha256:RSA+SHA256";
        context.set_sigalgs_list(signatures).expect("known schemes");
        context.set_verify(SslVerifyMode::PEER);
        context
            .set_ca_file(self.file("ca.pem"))
            .expect("an authority");
        if let Some(label) = label {
            context
                .set_certificate_chain_file(self.file(&format!("{label}.pem")))
                .expect("a certificate");
            context
                .set_private_key_file(self.file(&format!("{label}.key")), SslFiletype::PEM)
                .expect("its key");
        }
        Ssl::new(&context.build()).expect("a session")
    }
}

/// The configuration lines that name the certificate `label`, its key and the root. The name of
/// each option begins with `prefix`.
pub fn tls_options(authority: &Authority, prefix: &str, label: &str) -> String {
    format!(
        "{prefix}cert_file = {:?}\n{prefix}key_file = {:?}\n{prefix}ca_file = {:?}",
        authority.file(&format!("{label}.pem")),
        authority.file(&format!("{label}.key")),
        authority.file("ca.pem"),
    )
}

/// Gives node 0 a TLS port for a protocol, with logins by certificate. The certificate `known`
/// names `user`, and `unknown` no user.
pub fn configure_certificate_logins(cluster: &Cluster, protocol: &str, user: &str) -> Authority {
    let authority = Authority::new(cluster.path(0).join("tls"));
    for (label, name) in [("node", "node"), ("known", user), ("unknown", "nobody")] {
        authority.issue(label, name);
    }
    let files = tls_options(&authority, "", "node");
    cluster.configure(
        0,
        "tls",
        &format!("{files}\nverify_peer = true\ncert_login_from = 'common_name'"),
    );
    let listener = format!("tls_listen = [{:?}]", cluster.tls_address(0));
    cluster.configure(
        0,
        protocol,
        &format!("{listener}\ncert_login = true\nallow_anonymous = false"),
    );
    authority
}
