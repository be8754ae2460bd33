//! The decisions of the handshake: which mechanisms are offered, who may log in, and which limits apply.

use std::net::IpAddr;

use bytes::Bytes;
use warren_codec::amqp091::frame::FRAME_MIN_SIZE;
use warren_codec::amqp091::{Fault, Method, ReplyCode, Table, Value};
use warren_core::auth::LoginAttempt;
use warren_core::auth::{Credentials, Mechanism, may_connect_from};
use warren_core::metadata::Catalog;
use warren_core::name::UserName;

use super::{Certificate, Limits};

/// Client libraries enable features by product and version, so the broker presents itself as the RabbitMQ version that
/// it is compatible with.
const COMPATIBLE_VERSION: &str = crate::RABBITMQ_VERSION;

/// Maximum length of a refused user name in the log. No valid name is longer.
const LOGGED_NAME_MAX: usize = 255;

/// The configured mechanisms that this client can use.
fn offered(limits: &Limits, has_certificate: bool) -> impl Iterator<Item = Mechanism> {
    let usable = Mechanism::offer(has_certificate, limits.anonymous.is_some());
    usable.filter(|mechanism| limits.mechanisms.contains(mechanism))
}

/// connection.start.
pub(super) fn start(cluster_name: &str, limits: &Limits, has_certificate: bool) -> Method {
    let mechanisms: Vec<&str> = offered(limits, has_certificate).map(Mechanism::name).collect();
    let text = |text: &str| Value::LongStr(Bytes::copy_from_slice(text.as_bytes()));
    let mut capabilities = Table::new();
    for name in [
        "publisher_confirms",
        "exchange_exchange_bindings",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "consumer_priorities",
        "authentication_failure_close",
        "per_consumer_qos",
        "direct_reply_to",
    ] {
        capabilities.insert(name, Value::Bool(true));
    }
    let mut server_properties = Table::new();
    server_properties.insert("capabilities", Value::Table(capabilities));
    server_properties.insert("cluster_name", text(cluster_name));
    server_properties.insert("copyright", text("The Warren authors"));
    let information = concat!(
        "Warren ",
        env!("CARGO_PKG_VERSION"),
        ", an AMQP 0-9-1 broker; Apache-2.0"
    );
    server_properties.insert("information", text(information));
    server_properties.insert("platform", text(concat!("Warren ", env!("CARGO_PKG_VERSION"))));
    server_properties.insert("product", text("RabbitMQ"));
    server_properties.insert("version", text(COMPATIBLE_VERSION));
    Method::ConnectionStart {
        version_major: 0,
        version_minor: 9,
        server_properties,
        mechanisms: mechanisms.join(" ").into(),
        locales: Bytes::from_static(b"en_US"),
    }
}

/// What a client logs in with.
pub(super) struct Login<'a> {
    pub(super) mechanism: &'a str,
    pub(super) response: &'a Bytes,
    /// The client's verified certificate.
    pub(super) certificate: Option<&'a Certificate>,
}

/// Why a login failed. The reasons go to the log and not to the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refused {
    Login { reason: String, mechanism: &'static str },
    Malformed(String),
}

/// The identity that a client claims.
#[derive(Debug)]
pub(super) struct Identity {
    /// The user's name.
    user: String,
    mechanism: Mechanism,
    /// The password to verify; `None` if the client's certificate authenticates it.
    pub(super) password: Option<Bytes>,
}

/// Extracts the identity that the client claims, according to its SASL mechanism.
pub(super) fn identify(login: &Login<'_>, limits: &Limits) -> Result<Identity, Refused> {
    let mut offered = offered(limits, login.certificate.is_some());
    let Some(mechanism) = offered.find(|mechanism| mechanism.name() == login.mechanism) else {
        return Err(Refused::Malformed(format!(
            "unsupported authentication mechanism '{}'",
            login.mechanism
        )));
    };
    if let Some(certificate) = login.certificate.filter(|_| mechanism == Mechanism::External) {
        let Some(name) = certificate.login(limits.cert_name) else {
            return Err(Refused::Login {
                reason: "the client's certificate names nobody".to_owned(),
                mechanism: mechanism.name(),
            });
        };
        return Ok(Identity {
            user: name.to_owned(),
            mechanism,
            password: None,
        });
    }
    let anonymous = limits.anonymous.clone().filter(|_| mechanism == Mechanism::Anonymous);
    let credentials = match anonymous {
        Some(anonymous) => anonymous,
        None => Credentials::parse(mechanism, login.response).map_err(|error| Refused::Malformed(error.to_string()))?,
    };
    Ok(Identity {
        user: credentials.user,
        mechanism,
        password: Some(credentials.password),
    })
}

impl Identity {
    /// Builds the input for the password check of this login.
    pub(super) fn attempt(&self, password: &Bytes, peer: IpAddr, catalog: &Catalog) -> LoginAttempt {
        catalog.login_attempt(peer, &self.user, password)
    }

    /// Decides whether the client may log in. Returns the user and the SASL mechanism. `is_proven` says whether the
    /// password was correct or none was needed.
    pub(super) fn admit(
        &self,
        is_proven: bool,
        peer: IpAddr,
        catalog: &Catalog,
        limits: &Limits,
    ) -> Result<(UserName, &'static str), Refused> {
        let refused = |reason: String| Refused::Login {
            reason,
            mechanism: self.mechanism.name(),
        };
        let Some(user) = catalog.user(&self.user).filter(|_| is_proven) else {
            let shown: String = self.user.chars().take(LOGGED_NAME_MAX).collect();
            let why = if self.password.is_none() {
                "not found"
            } else {
                "invalid credentials"
            };
            return Err(refused(format!("user '{shown}' - {why}")));
        };
        if !may_connect_from(&user.name, peer, &limits.loopback_users) {
            return Err(refused(format!("user '{}' can only connect via localhost", user.name)));
        }
        Ok((user.name.clone(), self.mechanism.name()))
    }
}

/// The negotiated channel and frame limits. A 0 (no limit) from the client has become the type's maximum.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Tuned {
    pub(super) channel_max: u16,
    pub(super) frame_max: u32,
}

/// Checks that connection.tune-ok is within the limits that connection.tune has offered.
pub(super) fn tune(limits: &Limits, channel_max: u16, frame_max: u32) -> Result<Tuned, Fault> {
    negotiated("frame_max", frame_max, FRAME_MIN_SIZE, limits.frame_max)?;
    negotiated("channel_max", u32::from(channel_max), 1, u32::from(limits.channel_max))?;
    let channel_max = if channel_max == 0 { u16::MAX } else { channel_max };
    let frame_max = if frame_max == 0 { u32::MAX } else { frame_max };
    Ok(Tuned { channel_max, frame_max })
}

/// Checks one negotiated value. 0 means no limit, in `offered` as well.
fn negotiated(name: &str, value: u32, lowest: u32, offered: u32) -> Result<(), Fault> {
    let refused = |relation: &str, bound: &str, limit: u32| {
        let detail = if value == 0 {
            "0 (no limit)".to_owned()
        } else {
            value.to_string()
        };
        let text = format!("negotiated {name} = {detail} is {relation} than the {bound} allowed value ({limit})");
        Err(Fault::new(ReplyCode::NotAllowed, text))
    };
    if value != 0 && value < lowest {
        refused("lower", "minimum", lowest)
    } else if offered != 0 && (value == 0 || value > offered) {
        refused("higher", "maximum", offered)
    } else {
        Ok(())
    }
}
