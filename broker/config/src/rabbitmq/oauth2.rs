//! The keys of RabbitMQ's OAuth 2 backend that are not single values, and their other names in
//! Erlang terms.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};
use warren_model::erlang::Term;

use super::entries::{take_list, text};
use crate::error::Error;
use crate::sections::settings::{Entry, Translation};
use crate::values::Value;

/// Must precede the translation of the TLS options.
pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) -> Result<(), Error> {
    // The older name stays, and is refused, if the newer one contradicts it.
    let (older, newer) = (
        "auth_oauth2.https.peer_verification",
        "auth_oauth2.https.verify",
    );
    let said = entries
        .iter()
        .find(|entry| entry.key == newer)
        .map(|entry| entry.value.clone());
    let agrees = |entry: &&mut Entry| {
        entry.key == older && said.as_ref().is_none_or(|said| *said == entry.value)
    };
    entries
        .iter_mut()
        .filter(agrees)
        .for_each(|entry| entry.key = newer.into());

    for name in [
        "algorithms",
        "preferred_username_claims",
        "discovery_endpoint_params",
        "signing_keys",
        "scope_aliases",
    ] {
        let key = format!("auth_oauth2.{name}");
        let Some((mut items, place)) = take_list(entries, &key) else {
            continue;
        };
        entries.extend(items.extract_if(.., |item| item.key == key));
        let label = |item: &Entry| item.key[key.len() + 1..].replace("\\.", ".");
        items.sort_by_key(|item| (label(item).parse::<u64>().ok(), label(item)));
        let list = match name {
            // RabbitMQ would allow none, and our empty list allows all.
            "algorithms" if items.is_empty() => {
                return Err(Entry {
                    key,
                    value: String::new(),
                    place,
                }
                .wrong("must name an algorithm"));
            }
            "algorithms" | "preferred_username_claims" => {
                items.into_iter().map(|item| item.value).collect()
            }
            "scope_aliases" => aliases(&items, label)?,
            _ => items
                .iter()
                .map(|item| format!("{}={}", label(item), item.value))
                .collect(),
        };
        out.set(&format!("oauth2.{name}"), Value::List(list), &place);
    }
    Ok(())
}

/// An alias is `NAME = SCOPES`, or `N.alias = NAME` with `N.scope = SCOPES`.
fn aliases(items: &[Entry], label: impl Fn(&Entry) -> String) -> Result<Vec<String>, Error> {
    let mut aliases = BTreeMap::new();
    for item in items {
        let (name, scopes) = match label(item).rsplit_once('.') {
            Some((nth, "alias" | "scope")) => {
                let half = |half| {
                    items
                        .iter()
                        .find(|other| label(other) == format!("{nth}.{half}"))
                };
                let (name, scopes) = half("alias")
                    .zip(half("scope"))
                    .ok_or_else(|| item.wrong("needs both .alias and .scope"))?;
                (name.value.clone(), scopes)
            }
            _ => (label(item), item),
        };
        // In our option the last `=` ends the name, which may be a distinguished name.
        aliases.insert(name, scopes.value.replace('=', "%3D"));
    }
    Ok(aliases
        .iter()
        .map(|(name, scopes)| format!("{name}={scopes}"))
        .collect())
}

/// Writes the setting `name` of the Erlang application as entries of `rabbitmq.conf`. A term of an
/// unknown form gets a key that is refused, and no value, because it may be a secret.
pub(super) fn flatten(name: &str, term: &Term, push: &mut dyn FnMut(String, String)) {
    let name = match name {
        "extra_scopes_source" => "additional_scopes_key".into(),
        "cacertfile" | "verify" | "peer_verification" | "depth" | "crl_check" => {
            format!("https.{name}")
        }
        "hostname_verification" | "fail_if_no_peer_cert" => format!("https.{name}"),
        other => other.to_owned(),
    };
    let (key, unknown) = (
        format!("auth_oauth2.{name}"),
        format!("auth_oauth2.terms.{name}"),
    );
    match (name.as_str(), term, members(term)) {
        ("key_config", _, Some(members)) => members
            .into_iter()
            .for_each(|(name, term)| flatten(name, term, push)),
        ("algorithms" | "preferred_username_claims", Term::List(items), _) => {
            push(key.clone(), String::new());
            (1..)
                .zip(items)
                .for_each(|(nth, item)| push(format!("{key}.{nth}"), text(item)));
        }
        ("discovery_endpoint_params", _, Some(members)) => {
            for (name, value) in members.into_iter() {
                push(format!("{key}.{name}"), text(value));
            }
        }
        ("scope_aliases", _, Some(members)) => {
            push(key.clone(), String::new());
            for (nth, (alias, scopes)) in (1..).zip(members) {
                let scopes = if let Term::List(scopes) = scopes {
                    scopes
                } else {
                    std::slice::from_ref(scopes)
                };
                let scopes: Vec<_> = scopes
                    .iter()
                    .map(|scope| text(scope).replace(' ', "%20"))
                    .collect();
                push(format!("{key}.{nth}.alias"), alias.to_owned());
                push(format!("{key}.{nth}.scope"), scopes.join(" "));
            }
        }
        ("signing_keys", _, Some(members)) => {
            push(key.clone(), String::new());
            let mut inline = Map::new();
            for (id, source) in members {
                match member(source) {
                    Some(("pem_file", path)) => push(format!("{key}.{id}"), text(path)),
                    Some(("map" | "json" | "pem", value)) => {
                        drop(inline.insert(id.to_owned(), json(value)))
                    }
                    _ => push(unknown.clone(), String::new()),
                }
            }
            if !inline.is_empty() {
                push(
                    "auth_oauth2.key_config.signing_keys".into(),
                    Json::Object(inline).to_string(),
                );
            }
        }
        (_, Term::Atom(atom), _) if atom == "undefined" => {}
        (_, Term::Atom(_) | Term::Text(_) | Term::Integer(_), _) => push(key, text(term)),
        ("resource_servers" | "oauth_providers", ..) => push(key, String::new()),
        _ => push(unknown, String::new()),
    }
}

/// The pairs of a map or of a list of pairs.
fn members(term: &Term) -> Option<Vec<(&str, &Term)>> {
    if let Term::List(items) = term {
        items.iter().map(member).collect()
    } else {
        None
    }
}

fn member(term: &Term) -> Option<(&str, &Term)> {
    if let [name, value] = term.tuple_elements() {
        Some((name.as_text()?, value))
    } else {
        None
    }
}

fn json(term: &Term) -> Json {
    match (members(term), term) {
        (Some(members), _) if !members.is_empty() => members
            .into_iter()
            .map(|(name, value)| (name, json(value)))
            .collect(),
        (_, Term::List(items)) => items.iter().map(json).collect(),
        _ => term.as_text().into(),
    }
}
