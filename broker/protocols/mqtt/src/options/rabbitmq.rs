//! The keys of MQTT that are no plain options: listeners and origins. And RabbitMQ's defaults.

use std::collections::BTreeSet;

use warren_config::rabbitmq::{Entry, Translation, address, everywhere, listeners, take, take_list};
use warren_config::{Error, Place, Value, plugins};

/// The options whose defaults are mosquitto's, with RabbitMQ's values.
const DEFAULTS: [(&str, &str); 5] = [
    ("mqtt.topics", "plain"),
    ("mqtt.prefetch", "10"),
    ("mqtt.session_expiry_max_s", "86400"),
    ("mqtt.disconnect_on_unauthorized", "true"),
    ("mqtt.absent_keeps_qos0", "true"),
];

/// As in RabbitMQ, a listener opens only if its plugin is `enabled`.
pub(super) fn translate(
    enabled: &BTreeSet<String>,
    entries: &mut Vec<Entry>,
    out: &mut Translation,
) -> Result<(), Error> {
    if let Some((items, place)) = take_list(entries, "web_mqtt.allow_origins") {
        let origins = items.into_iter().map(|item| item.value).collect();
        out.set("mqtt.websocket_allow_origins", Value::List(origins), &place);
    }
    for (option, value) in DEFAULTS.into_iter().filter(|_| plugins::is_active("rabbitmq_mqtt", enabled)) {
        out.set_default(option, value);
    }
    let default = |port| Some((vec![address(everywhere(), port)], Place::Default));
    let all = [
        ("rabbitmq_mqtt", "mqtt.listen", listeners(entries, "mqtt.listeners.tcp")?.or_else(|| default("1883"))),
        ("rabbitmq_mqtt", "mqtt.tls_listen", listeners(entries, "mqtt.listeners.ssl")?),
        ("rabbitmq_web_mqtt", "mqtt.websocket_listen", web(entries, "tcp", "15675")?.or_else(|| default("15675"))),
        ("rabbitmq_web_mqtt", "mqtt.websocket_tls_listen", web(entries, "ssl", "15676")?),
    ];
    for (plugin, option, given) in all {
        let Some((addresses, place)) = given else { continue };
        if plugins::is_active(plugin, enabled) {
            out.set(option, Value::List(addresses), &place);
        } else if place != Place::Default && !addresses.is_empty() {
            out.warn(format!("{place}: {plugin} is not enabled, so this port stays closed"));
        }
    }
    Ok(())
}

/// The WebSocket listener of one kind, if a key sets it.
fn web(entries: &mut Vec<Entry>, kind: &str, default_port: &str) -> Result<Option<(Vec<String>, Place)>, Error> {
    let [host, port] = ["ip", "port"].map(|name| take(entries, &format!("web_mqtt.{kind}.{name}")));
    let whole = listeners(entries, &format!("web_mqtt.{kind}.listener"))?;
    Ok(whole.or_else(|| {
        let place = port.as_ref().or(host.as_ref())?.place.clone();
        let host = host.map_or_else(|| everywhere().to_owned(), |host| host.value);
        Some((vec![address(&host, port.as_ref().map_or(default_port, |port| &port.value))], place))
    }))
}
