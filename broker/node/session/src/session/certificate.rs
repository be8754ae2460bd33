//! Reads the names and validity from a client's certificate. The TLS library has verified it
//! before.

use std::net::IpAddr;

use warren_machines::auth::{CertLogin, CertName, SanType};
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{Any, Decode as _, Tag, Tagged as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::name::Name;
use x509_cert::time::Time;

/// The object identifier of the commonName attribute (X.520).
const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

/// The contents of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Certificate {
    /// The distinguished name as RFC 4514 writes it: `CN=orders,O=Example`.
    pub subject: String,
    /// The distinguished name of the certificate's issuer.
    pub issuer: String,
    /// The validity period, such as `2026-01-01T00:00:00Z - 2027-01-01T00:00:00Z`.
    pub validity: String,
    /// End of the validity, in seconds since 1970.
    pub valid_until: u64,
    /// The common name. Several are joined with commas; empty: none.
    pub common_name: String,
    /// The subject alternative names of supported types, in their original order.
    #[serde(skip)]
    pub alternative_names: Vec<(SanType, String)>,
}

impl Certificate {
    /// Decodes a certificate in DER; `None` if it is malformed.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(der).ok()?.tbs_certificate;
        let attributes = certificate
            .subject
            .0
            .iter()
            .flat_map(|names| names.0.iter());
        let names = attributes.filter(|attribute| attribute.oid == COMMON_NAME);
        // Skipping an unreadable name could leave that of another user.
        let names: Option<Vec<_>> = names.map(|attribute| text(&attribute.value)).collect();
        // A malformed extension counts as missing.
        let alternative = certificate.get::<SubjectAltName>().ok().flatten();
        let alternative_names =
            alternative.map(|(_, names)| names.0.iter().filter_map(alternative_name).collect());
        Some(Self {
            subject: distinguished(&certificate.subject),
            issuer: distinguished(&certificate.issuer),
            validity: format!(
                "{} - {}",
                moment(certificate.validity.not_before),
                moment(certificate.validity.not_after)
            ),
            valid_until: certificate.validity.not_after.to_unix_duration().as_secs(),
            common_name: names.unwrap_or_default().join(","),
            alternative_names: alternative_names.unwrap_or_default(),
        })
    }

    /// The user name for a login with SASL EXTERNAL; `None`: the certificate has no such name.
    pub fn login(&self, wanted: CertName) -> Option<&str> {
        let name = match wanted.from {
            CertLogin::DistinguishedName => &self.subject,
            CertLogin::CommonName => &self.common_name,
            CertLogin::SubjectAlternativeName => {
                let mut of_type = self
                    .alternative_names
                    .iter()
                    .filter(|(of, _)| *of == wanted.san_type);
                &of_type.nth(wanted.san_index)?.1
            }
        };
        Some(name.as_str()).filter(|name| !name.is_empty())
    }
}

fn alternative_name(name: &GeneralName) -> Option<(SanType, String)> {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "every other type is nobody's login"
    )]
    match name {
        GeneralName::DnsName(name) => Some((SanType::Dns, name.as_str().to_owned())),
        GeneralName::Rfc822Name(name) => Some((SanType::Email, name.as_str().to_owned())),
        GeneralName::UniformResourceIdentifier(name) => {
            Some((SanType::Uri, name.as_str().to_owned()))
        }
        GeneralName::IpAddress(bytes) => {
            let bytes = bytes.as_bytes();
            let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = four
                .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
                .ok()?;
            Some((SanType::Ip, address.to_string()))
        }
        _ => None,
    }
}

/// Formats a name as RabbitMQ does, because users are named after it.
fn distinguished(name: &Name) -> String {
    let parts = name
        .0
        .iter()
        .rev()
        .map(|set| set.0.iter().map(attribute).collect::<Vec<_>>().join("+"));
    parts.collect::<Vec<_>>().join(",")
}

fn attribute(attribute: &AttributeTypeAndValue) -> String {
    let value =
        text(&attribute.value).and_then(|text| Any::new(Tag::Utf8String, text.into_bytes()).ok());
    let value = value.unwrap_or_else(|| attribute.value.clone());
    let plain = AttributeTypeAndValue {
        oid: attribute.oid,
        value,
    }
    .to_string();
    let plain = plain
        .strip_prefix("EMAIL=")
        .map(|address| format!("EMAILADDRESS={address}"))
        .unwrap_or(plain);
    plain
        .bytes()
        .map(|byte| {
            if byte < b'~' {
                char::from(byte).to_string()
            } else {
                format!("\\{byte:02X}")
            }
        })
        .collect()
}

fn text(value: &Any) -> Option<String> {
    let bytes = value.value();
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => {
            String::from_utf8(bytes.to_vec()).ok()
        }
        // In practice this is Latin-1.
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => bytes
            .as_chunks()
            .0
            .iter()
            .map(|pair| char::from_u32(u16::from_be_bytes(*pair).into()))
            .collect(),
        _ => None,
    }
}

fn moment(time: Time) -> String {
    time.to_date_time().to_string()
}

#[cfg(test)]
mod tests {
    use openssl::asn1::Asn1Time;
    use openssl::error::ErrorStack;
    use openssl::hash::MessageDigest;
    use openssl::pkey::PKey;
    use openssl::x509::extension::SubjectAlternativeName;
    use openssl::x509::{X509, X509Name};

    use super::{Any, CertLogin, CertName, Certificate, Tag, text};

    /// Makes and parses a certificate. It has version 1 if there are no alternative names.
    fn make(
        subject: &[(&str, &str)],
        names: Option<&SubjectAlternativeName>,
    ) -> Result<Certificate, ErrorStack> {
        let mut made = X509::builder()?;
        let mut name = X509Name::builder()?;
        let key = PKey::generate_ed25519()?;
        subject
            .iter()
            .try_for_each(|(field, value)| name.append_entry_by_text(field, value))?;
        let name = name.build();
        made.set_subject_name(&name)?;
        made.set_issuer_name(&name)?;
        made.set_not_before(&*Asn1Time::from_str("260102000000Z")?)?;
        made.set_not_after(&*Asn1Time::from_str("270304000000Z")?)?;
        if let Some(names) = names {
            made.set_version(2)?;
            made.append_extension(names.build(&made.x509v3_context(None, None))?)?;
        }
        made.set_pubkey(&key)?;
        made.sign(&key, MessageDigest::null())?;
        Ok(Certificate::parse(&made.build().to_der()?).expect("it is well-formed"))
    }

    fn from(from: CertLogin) -> CertName {
        CertName {
            from,
            ..CertName::default()
        }
    }

    #[test]
    fn alternative_names_are_found_by_type_and_index() {
        let mut names = SubjectAlternativeName::new();
        names
            .uri("urn:orders")
            .dns("one.example")
            .ip("10.0.0.7")
            .ip("fd00::1");
        let read = make(
            &[],
            Some(names.email("orders@example.com").dns("two.example")),
        )
        .expect("a certificate");
        let check = |san_type, san_index, expected| {
            let wanted = CertName {
                from: CertLogin::SubjectAlternativeName,
                san_type,
                san_index,
            };
            assert_eq!(read.login(wanted), expected, "{wanted:?}");
        };
        use warren_machines::auth::SanType as Type;
        check(Type::Dns, 0, Some("one.example"));
        check(Type::Dns, 1, Some("two.example"));
        check(Type::Dns, 2, None);
        check(Type::Uri, 0, Some("urn:orders"));
        check(Type::Email, 0, Some("orders@example.com"));
        check(Type::Ip, 0, Some("10.0.0.7"));
        check(Type::Ip, 1, Some("fd00::1"));
    }

    #[test]
    fn distinguished_names_are_formatted_as_in_rfc_4514() {
        let read = make(
            &[("O", "Burrow, Inc."), ("OU", "a+b"), ("CN", "orders")],
            None,
        )
        .expect("a certificate");
        assert_eq!(read.subject, "CN=orders,OU=a\\+b,O=Burrow\\, Inc.");
        assert_eq!(read.issuer, read.subject);
        assert_eq!(read.validity, "2026-01-02T00:00:00Z - 2027-03-04T00:00:00Z");
        assert_eq!(read.valid_until, 1_804_118_400);
        assert_eq!(read.login(from(CertLogin::CommonName)), Some("orders"));
        assert_eq!(
            read.login(from(CertLogin::DistinguishedName)),
            Some(read.subject.as_str())
        );

        let read = make(
            &[
                ("ST", "x"),
                ("CN", "Jörg"),
                ("emailAddress", "j@example.com"),
            ],
            None,
        )
        .expect("a certificate");
        assert_eq!(
            read.subject,
            r"EMAILADDRESS=j@example.com,CN=J\C3\B6rg,ST=x"
        );
        assert_eq!(read.common_name, "Jörg");
        for (tag, bytes) in [
            (Tag::BmpString, &b"\0_\0\xf6"[..]),
            (Tag::TeletexString, b"_\xf6"),
        ] {
            assert_eq!(
                text(&Any::new(tag, bytes).expect("it is short")).as_deref(),
                Some("_ö")
            );
        }
    }

    #[test]
    fn a_certificate_without_a_name_has_no_login() {
        let read = make(&[], None).expect("a certificate");
        assert_eq!(read.login(from(CertLogin::CommonName)), None);
        assert_eq!(read.login(from(CertLogin::DistinguishedName)), None);
        assert_eq!(Certificate::parse(b"no certificate"), None);
    }
}
