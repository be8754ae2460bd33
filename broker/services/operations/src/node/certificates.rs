//! The certificates that a node presents to clients and to other nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_directory::clock;
use warren_session::session::Certificate;

use crate::Broker;

const SECONDS_PER_DAY: i64 = 86_400;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListCertificates>(broker);
}

/// Lists the certificates that the node presents to clients and to other nodes.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListCertificates {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CertificateRow {
    /// The file that the node has read it from.
    pub file: String,
    /// The distinguished name, such as `CN=orders,O=Example`.
    pub subject: String,
    /// Such as `2026-01-01T00:00:00Z - 2027-01-01T00:00:00Z`.
    pub validity: String,
    /// Seconds until the certificate expires; negative afterwards.
    pub expires_in: i64,
}

impl Row for CertificateRow {
    fn name(&self) -> &str {
        &self.file
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListCertificates {
    const NAME: &str = "certificates";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<CertificateRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(own_certificates(broker))
    }
}

/// The certificates that the node presents. Listeners that share a certificate each have a row.
pub fn own_certificates(broker: &Broker) -> Vec<CertificateRow> {
    let now_s = clock::wall_clock_ms().cast_signed() / 1_000;
    let mut rows = Vec::new();
    for credentials in &broker.certificates {
        let Some(certificate) = Certificate::parse(&credentials.certificate()) else {
            continue;
        };
        let valid_until = i64::try_from(certificate.valid_until).unwrap_or(i64::MAX);
        rows.push(CertificateRow {
            file: credentials.cert_file().display().to_string(),
            subject: certificate.subject,
            validity: certificate.validity,
            expires_in: valid_until.saturating_sub(now_s),
        });
    }
    rows
}

/// Keeps the certificates that expire within so many days, weeks, months of 30 days, or years of
/// 365 days.
///
/// # Errors
///
/// Fails if `unit` is none of these.
pub fn expiring(
    mut certificates: Vec<CertificateRow>,
    within: i64,
    unit: &str,
) -> Result<Vec<CertificateRow>, Failure> {
    let days_per_unit = match unit.trim_end_matches('s') {
        "day" => 1,
        "week" => 7,
        "month" => 30,
        "year" => 365,
        _ => {
            return Err(Failure::invalid(
                "Time unit not recognised. Supported units: days, weeks, months, years.",
            ));
        }
    };
    let within_s = within.saturating_mul(days_per_unit * SECONDS_PER_DAY);
    certificates.retain(|certificate| certificate.expires_in <= within_s);
    Ok(certificates)
}
