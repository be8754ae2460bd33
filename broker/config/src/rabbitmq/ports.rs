//! The listeners of a protocol that RabbitMQ has in one or two plugins, such as `rabbitmq_mqtt` and
//! `rabbitmq_web_mqtt`.

use std::collections::BTreeSet;

use super::entries::{take, take_list};
use super::keys::{address, everywhere, listeners};
use crate::error::{Error, Place};
use crate::plugins;
use crate::sections::settings::{Entry, Translation};
use crate::values::Value;

/// Translates the listeners and the origins of the section `name`. As in RabbitMQ, a listener opens
/// only if its plugin is `enabled`. The default ports are that for TCP, and perhaps those for
/// WebSocket without and with TLS.
pub fn translate_ports(
    name: &str,
    ports: &[&str],
    enabled: &BTreeSet<String>,
    entries: &mut Vec<Entry>,
    out: &mut Translation,
) -> Result<(), Error> {
    let web_name = format!("web_{name}");
    let default = |port| Some((vec![address(everywhere(), port)], Place::Default));
    let mut all = vec![
        (
            name,
            "listen",
            listeners(entries, &format!("{name}.listeners.tcp"))?.or_else(|| default(ports[0])),
        ),
        (
            name,
            "tls_listen",
            listeners(entries, &format!("{name}.listeners.ssl"))?,
        ),
    ];
    if let [_, web_port, web_tls_port] = *ports {
        if let Some((items, place)) = take_list(entries, &format!("{web_name}.allow_origins")) {
            let origins = items.into_iter().map(|item| item.value).collect();
            out.set(
                &format!("{name}.websocket_allow_origins"),
                Value::List(origins),
                &place,
            );
        }
        all.extend([
            (
                &*web_name,
                "websocket_listen",
                web(entries, &web_name, "tcp", web_port)?.or_else(|| default(web_port)),
            ),
            (
                &web_name,
                "websocket_tls_listen",
                web(entries, &web_name, "ssl", web_tls_port)?,
            ),
        ]);
    }
    for (plugin, option, given) in all {
        let (plugin, Some((addresses, place))) = (format!("rabbitmq_{plugin}"), given) else {
            continue;
        };
        if plugins::is_active(&plugin, enabled) {
            out.set(&format!("{name}.{option}"), Value::List(addresses), &place);
        } else if place != Place::Default && !addresses.is_empty() {
            out.warn(format!(
                "{place}: {plugin} is not enabled, so this port stays closed"
            ));
        }
    }
    Ok(())
}

/// The WebSocket listener of one kind, if a key sets it.
fn web(
    entries: &mut Vec<Entry>,
    name: &str,
    kind: &str,
    default: &str,
) -> Result<Option<(Vec<String>, Place)>, Error> {
    let [host, port] = ["ip", "port"].map(|part| take(entries, &format!("{name}.{kind}.{part}")));
    let older = if kind == "tcp" {
        take(entries, &format!("{name}.port"))
    } else {
        None
    };
    let port = port.or(older);
    let whole = listeners(entries, &format!("{name}.{kind}.listener"))?;
    Ok(whole.or_else(|| {
        let place = port.as_ref().or(host.as_ref())?.place.clone();
        let host = host.map_or_else(|| everywhere().to_owned(), |host| host.value);
        Some((
            vec![address(
                &host,
                port.as_ref().map_or(default, |port| &port.value),
            )],
            place,
        ))
    }))
}
