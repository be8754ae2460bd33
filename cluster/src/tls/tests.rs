//! Tests with valid, invalid and changing credential files. The tests generate their own
//! certificates.

use std::process::Command;

use super::context::FILE_LEN_MAX;
use super::*;

/// A test CA, and the directory for the certificates that it issues.
pub(crate) struct Authority {
    dir: PathBuf,
    _guard: Guard,
}

struct Guard(PathBuf);

impl Drop for Guard {
    fn drop(&mut self) {
        // Cleanup is best effort.
        let _left = std::fs::remove_dir_all(&self.0);
    }
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("warren-tls-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory");
        let authority = Self {
            _guard: Guard(dir.clone()),
            dir,
        };
        authority.make("ca", "");
        authority
    }

    /// Issues a certificate for `127.0.0.1`, overwriting any earlier files of that name.
    pub(crate) fn issue(&self, name: &str) -> Settings {
        self.make(
            name,
            "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1",
        );
        Settings {
            cert_file: Some(self.dir.join(format!("{name}.pem"))),
            key_file: Some(self.dir.join(format!("{name}.key"))),
            ca_file: Some(self.dir.join("ca.pem")),
            ..Settings::with_peer_verification()
        }
    }

    fn make(&self, name: &str, more: &str) {
        let line = format!(
            "req -x509 -newkey ed25519 -nodes -subj /CN={name} -keyout {name}.key -out {name}.pem \
             {more}"
        );
        let output = Command::new("openssl")
            .args(line.split_whitespace())
            .current_dir(&self.dir)
            .output();
        assert!(
            output.as_ref().is_ok_and(|output| output.status.success()),
            "{output:?}"
        );
    }
}

#[test]
fn errors_name_the_invalid_file() {
    let authority = Authority::new("wrong");
    let good = authority.issue("a");
    authority.issue("b");
    let file = |name: &str| Some(authority.dir.join(name));
    std::fs::write(authority.dir.join("empty"), "nothing to see\n").expect("written");
    std::fs::File::create(authority.dir.join("huge"))
        .and_then(|file| file.set_len(FILE_LEN_MAX + 1))
        .expect("written");
    let crl_check = warren_proto::tls::CrlCheck::BestEffort;
    let crl_paths = vec![authority.dir.join("empty")];
    for (settings, expected) in [
        (
            Settings {
                cert_file: file("nothing"),
                ..good.clone()
            },
            "nothing cannot be read: No such file",
        ),
        (
            Settings {
                cert_file: file("empty"),
                ..good.clone()
            },
            "empty holds no certificate in PEM",
        ),
        (
            Settings {
                cert_file: file("huge"),
                ..good.clone()
            },
            "huge is longer than",
        ),
        (
            Settings {
                key_file: file("empty"),
                ..good.clone()
            },
            "empty holds no private key in PEM",
        ),
        (
            Settings {
                key_file: file("b.key"),
                ..good.clone()
            },
            "b.key is not the key of the certificate in ",
        ),
        (
            Settings {
                ca_file: file("empty"),
                ..good.clone()
            },
            "empty holds no certificate in PEM",
        ),
        (
            Settings {
                ca_file: None,
                ..good.clone()
            },
            "a.pem is given without the authorities",
        ),
        (
            Settings {
                dh_file: file("empty"),
                ..good.clone()
            },
            "empty holds no DH parameters",
        ),
        (
            Settings {
                crl_check,
                crl_paths,
                ..good.clone()
            },
            "empty holds no revocation list",
        ),
        (
            Settings {
                ciphers: vec!["ROT13".into(), "TLS_ROT13".into()],
                ..good
            },
            "none of the ciphers",
        ),
    ] {
        let error = Credentials::load_for_listener(settings)
            .expect_err(expected)
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn changed_files_are_reloaded_if_valid() {
    let authority = Authority::new("reload");
    let files = authority.issue("a");
    let credentials = Credentials::load_for_listener(files).expect("they fit");
    let first = credentials.certificate();
    assert!(
        !credentials.reload_if_changed().expect("they fit"),
        "nothing changed"
    );

    authority.issue("a");
    assert!(credentials.reload_if_changed().expect("they fit"));
    let second = credentials.certificate();
    assert_ne!(first, second);

    // The certificate was replaced, but not yet its key: the old pair stays in use, and the error
    // is reported once.
    authority.issue("b");
    std::fs::copy(authority.dir.join("b.pem"), authority.dir.join("a.pem")).expect("copied");
    assert!(credentials.reload_if_changed().is_err());
    assert_eq!(credentials.certificate(), second);
    assert!(!credentials.reload_if_changed().expect("said already"));
    std::fs::copy(authority.dir.join("b.key"), authority.dir.join("a.key")).expect("copied");
    assert!(credentials.reload_if_changed().expect("they fit"));
    assert_ne!(credentials.certificate(), second);
}

#[test]
fn private_keys_are_not_printed() {
    let authority = Authority::new("debug");
    let credentials = Credentials::load_for_listener(authority.issue("a")).expect("they fit");
    assert!(!format!("{credentials:?}").contains("PRIVATE"));
}
