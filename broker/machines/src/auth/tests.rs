use std::net::{Ipv4Addr, Ipv6Addr};

use bytes::BytesMut;

use super::*;

#[test]
fn hashes_are_those_of_rabbitmq() {
    // The example of RabbitMQ's guide to passwords.
    let mut salt = [0; 16];
    salt[..4].copy_from_slice(&[0x90, 0x8D, 0xC6, 0x0A]);
    let hash = PasswordHash::new(HashAlgorithm::Sha256, salt, b"test12");
    assert_eq!(
        hash.to_base64(),
        "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR"
    );
    let read = PasswordHash::from_base64(HashAlgorithm::Sha256, &hash.to_base64())
        .expect("what was written can be read");
    assert_eq!(read, hash);
    assert!(read.verify(b"test12"));
    assert!(!read.verify(b"test1"));
    assert!(!read.verify(b""));
}

#[test]
fn hashes_have_the_length_of_their_algorithm() {
    let hash = PasswordHash::new(HashAlgorithm::Sha512, [1; 16], b"x");
    assert_eq!(hash.as_bytes().len(), 68);
    assert!(hash.verify(b"x"));
    assert_eq!(
        PasswordHash::from_bytes(HashAlgorithm::Sha256, hash.as_bytes().clone()),
        None
    );
    assert_eq!(
        PasswordHash::from_base64(HashAlgorithm::Sha256, "not base64!"),
        None
    );
    assert_eq!(PasswordHash::from_base64(HashAlgorithm::Sha256, ""), None);
    assert_eq!(
        HashAlgorithm::from_name(HashAlgorithm::Sha512.name()),
        Some(HashAlgorithm::Sha512)
    );
    assert_eq!(
        HashAlgorithm::from_name("rabbit_password_hashing_md4"),
        None
    );
}

#[test]
fn hashes_are_known_by_their_length() {
    for (text, algorithm) in [
        (
            "AQIDBDB9kM21iEUzN1lZ+6VReCsdNqS0sERdAQTcY6Xs3PMz",
            HashAlgorithm::Sha256,
        ),
        (
            "AQIDBPhTH2L5HGYB1LWOrn+YpvuQmVOXKGqgsuiJRIZTILRoEvblSJo/WAsym3IZTfuaIaK5KR2o5KwFfTv6KsxfMIE=",
            HashAlgorithm::Sha512,
        ),
        ("AQIDBDgk9ci8Lfh6CKE9Y0AUfmU=", HashAlgorithm::Md5),
        (
            "AAECAwQFBgcICQoLDA0OD0GBazJvqT6q3BRvnz08z1gTs1GNxlQJE0ESXICVXj3v",
            HashAlgorithm::Argon2id,
        ),
    ] {
        let hash = PasswordHash::from_base64_any_algorithm(text).expect("a hash");
        assert_eq!(
            (hash.algorithm(), hash.to_base64()),
            (algorithm, text.to_owned())
        );
        assert!(hash.verify(b"secret") && !hash.verify(b"Secret"));
        assert_eq!(HashAlgorithm::from_name(algorithm.name()), Some(algorithm));
    }
    assert_eq!(PasswordHash::from_base64_any_algorithm("AQIDBA=="), None);
}

#[test]
fn hashes_are_imported_as_rabbitmq_reads_them() {
    let sha256 = Some(HashAlgorithm::Sha256);
    let md5 = Some(HashAlgorithm::Md5);
    let of_sha256 = "AQIDBDB9kM21iEUzN1lZ+6VReCsdNqS0sERdAQTcY6Xs3PMz";
    let of_md5 = "AQIDBDgk9ci8Lfh6CKE9Y0AUfmU=";
    for (algorithm, text, expected) in [
        (sha256, of_sha256, Ok(sha256)),
        (None, of_sha256, Ok(sha256)),
        (None, of_md5, Ok(md5)),
        (sha256, of_md5, Ok(None)),
        (
            sha256,
            &format!("{}\n{}\r\n", &of_sha256[..20], &of_sha256[20..]),
            Ok(sha256),
        ),
        // `of_md5` with unused bits set in its last base64 digit: accepted, as in RabbitMQ.
        (md5, "AQIDBDgk9ci8Lfh6CKE9Y0AUfmV=", Ok(md5)),
        (sha256, "mole", Ok(None)),
        (sha256, "", Ok(None)),
        (sha256, "AAA", Err(NotBase64)),
        (sha256, "***", Err(NotBase64)),
    ] {
        let hash = PasswordHash::from_definitions(algorithm, text);
        if let Ok(Some(hash)) = &hash {
            assert!(hash.verify(b"secret"), "{text}");
        }
        assert_eq!(
            hash.map(|hash| hash.map(|hash| hash.algorithm())),
            expected,
            "{text}"
        );
    }
}

#[test]
fn plain_responses_are_parsed() {
    let parse = |response: &'static [u8]| {
        let credentials = credentials_of("PLAIN", &Bytes::from_static(response)).ok()?;
        Some((credentials.user, credentials.password))
    };
    let login =
        |user: &str, password: &'static [u8]| Some((user.to_owned(), Bytes::from_static(password)));
    assert_eq!(parse(b"\0guest\0guest"), login("guest", b"guest"));
    assert_eq!(parse(b"\0guest\0\xFF\xFE"), login("guest", b"\xFF\xFE"));
    assert_eq!(parse(b"\0guest\0"), login("guest", b""));
    assert_eq!(parse(b"\0\0"), login("", b""));
    assert_eq!(parse(b""), None);
    assert_eq!(parse(b"guest"), None);
    assert_eq!(parse(b"\0guest"), None);
    assert_eq!(parse(b"other\0guest\0guest"), None);
    assert_eq!(parse(b"\0guest\0guest\0more"), None);
    assert_eq!(parse(b"\0\xFF\0guest"), None);
}

#[test]
fn amqplain_responses_are_parsed() {
    let response = |fields: Vec<(&'static str, Value)>| {
        let mut out = BytesMut::new();
        Table(
            fields
                .into_iter()
                .map(|(name, value)| (name.into(), value))
                .collect(),
        )
        .encode(&mut out);
        // An AMQPLAIN response is a table without its length prefix.
        out.freeze().slice(4..)
    };
    let text = |text: &'static str| Value::LongStr(text.into());
    let parse = |response: Bytes| credentials_of("AMQPLAIN", &response);
    let credentials = parse(response(vec![
        ("LOGIN", text("guest")),
        ("PASSWORD", text("secret")),
    ]))
    .expect("a login");
    assert_eq!(
        (credentials.user.as_str(), &credentials.password[..]),
        ("guest", &b"secret"[..])
    );
    assert!(!format!("{credentials:?}").contains("secret"));
    let malformed = Err("malformed response for mechanism AMQPLAIN".to_owned());
    assert_eq!(parse(response(vec![("LOGIN", text("guest"))])), malformed);
    assert_eq!(
        parse(response(vec![
            ("LOGIN", Value::I32(1)),
            ("PASSWORD", text("secret"))
        ])),
        malformed
    );
    assert_eq!(parse(Bytes::from_static(b"\xFF")), malformed);
    assert_eq!(parse(Bytes::new()), malformed);
}

#[test]
fn guest_may_log_in_only_from_loopback() {
    let loopback = ["guest"];
    let check =
        |user, peer: IpAddr, allowed| assert_eq!(may_connect_from(user, peer, &loopback), allowed);
    check("guest", Ipv4Addr::LOCALHOST.into(), true);
    check("guest", Ipv4Addr::new(127, 5, 5, 5).into(), true);
    check("guest", Ipv6Addr::LOCALHOST.into(), true);
    check("guest", Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(), true);
    check("guest", Ipv4Addr::new(10, 0, 0, 1).into(), false);
    check(
        "guest",
        Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped().into(),
        false,
    );
    check("other", Ipv4Addr::new(10, 0, 0, 1).into(), true);
    assert!(may_connect_from::<&str>(
        "guest",
        Ipv4Addr::new(10, 0, 0, 1).into(),
        &[]
    ));
}

fn credentials_of(mechanism: &str, response: &Bytes) -> Result<PlainCredentials, String> {
    let ClaimedIdentity::Password(_, credentials) =
        ClaimedIdentity::from_sasl(mechanism, response).map_err(|error| error.to_string())?
    else {
        panic!("no password")
    };
    Ok(credentials)
}

#[test]
fn an_origin_is_foreign_unless_it_is_this_machine_or_listed() {
    let listed = ["https://Board.example".to_owned(), "*".to_owned()];
    for own in [
        "http://localhost",
        "https://LOCALHOST:8080",
        "http://127.0.0.1:15672",
        "http://127.9.9.9",
        "http://[::1]",
        "http://[::1]:3000",
        "https://board.example",
    ] {
        assert!(!is_foreign_origin(own, &listed), "{own}");
    }
    for foreign in [
        "null",
        "",
        "*",
        "localhost",
        "file://",
        "http://localhost.example",
        "http://127.0.0.1.example",
        "http://localhost:80@example",
        "http://0.0.0.0",
        "http://board.example",
    ] {
        assert!(is_foreign_origin(foreign, &listed), "{foreign}");
    }
}
