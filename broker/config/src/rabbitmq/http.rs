//! The keys of the HTTP API and the metrics that are no plain options: listeners, origins,
//! parameters and headers.

use super::entries::{take, take_list};
use super::keys::address;
use crate::error::Place;
use crate::sections::settings::{Entry, Translation};
use crate::values::Value;

/// The headers that can be added to all responses, each with its key.
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", "management.csp.policy"),
    ("strict-transport-security", "management.hsts.policy"),
    (
        "x-content-type-options",
        "management.headers.content_type_options",
    ),
    ("x-xss-protection", "management.headers.xss_protection"),
    ("x-frame-options", "management.headers.frame_options"),
    ("referrer-policy", "management.headers.referrer_policy"),
];

pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) {
    listeners("management", [15672, 15671], entries, out);
    listeners("prometheus", [15692, 15691], entries, out);
    for entry in entries.extract_if(.., |entry| {
        entry.key == "prometheus.tcp.listener" && entry.value == "none"
    }) {
        out.set_text("prometheus.listen", "", &entry.place);
    }
    if let Some((items, place)) = take_list(entries, "management.cors.allow_origins") {
        let origins = items.into_iter().map(|item| item.value).collect();
        out.set(
            "management.cors_allow_origins",
            Value::List(origins),
            &place,
        );
    }
    for key in [
        "management.oauth_authorization_endpoint_params",
        "management.oauth_token_endpoint_params",
    ] {
        if let Some((items, place)) = take_list(entries, key) {
            let pair = |item: &Entry| match item.key.get(key.len() + 1..) {
                Some(name) => format!("{name}={}", item.value),
                None => item.value.clone(),
            };
            out.set(key, Value::List(items.iter().map(pair).collect()), &place);
        }
    }
    let mut headers = Vec::new();
    for (name, key) in HEADERS {
        if let Some(entry) = take(entries, key) {
            headers.push(format!("{name}: {}", entry.value));
            out.set(
                "management.headers",
                Value::List(headers.clone()),
                &entry.place,
            );
        }
    }
}

/// The listeners of the HTTP API or the metrics. As in RabbitMQ, one with TLS replaces the default
/// one without.
fn listeners(
    section: &str,
    default_ports: [u16; 2],
    entries: &mut Vec<Entry>,
    out: &mut Translation,
) {
    // `listener` is the old form, for one listener of either kind.
    let old_secured =
        take(entries, &format!("{section}.listener.ssl")).filter(|entry| entry.value == "true");
    let mut listener = |kind: &str, default_port: u16| {
        let mut part = |name: &str| {
            let old = format!(" {section}.listener.{name}");
            let old = if old_secured.is_some() == (kind == "ssl") {
                &old
            } else {
                ""
            };
            take(entries, &format!("{section}.{kind}.{name}{old}"))
        };
        let (host, port) = (part("ip"), part("port"));
        let switch = old_secured.as_ref().filter(|_| kind == "ssl");
        let place = port.as_ref().or(host.as_ref()).or(switch)?.place.clone();
        let port = port.map_or_else(|| default_port.to_string(), |port| port.value);
        Some((
            address(host.as_ref().map_or("0.0.0.0", |host| &host.value), &port),
            place,
        ))
    };
    let (plain, secured) = (
        listener("tcp", default_ports[0]),
        listener("ssl", default_ports[1]),
    );
    let default = secured
        .is_none()
        .then(|| format!("0.0.0.0:{}", default_ports[0]));
    let (text, place) = plain.unwrap_or_else(|| (default.unwrap_or_default(), Place::Default));
    out.set_text(&format!("{section}.listen"), text, &place);
    if let Some((text, place)) = secured {
        out.set_text(&format!("{section}.tls_listen"), text, &place);
    }
}
