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

#[cfg(test)]
mod tests {
    use crate::rabbitmq::tests::Machine;

    const USED: &str = "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = mq\nauth_oauth2.issuer = https://a\n";

    fn machine(conf: &str, terms: &str) -> Machine {
        let conf: String = conf
            .lines()
            .map(|line| format!("auth_oauth2.{}\n", line.trim()))
            .collect();
        let terms = format!("[{{rabbitmq_auth_backend_oauth2, [{terms}]}}].");
        Machine::with(&[
            ("rabbitmq.conf", &format!("{USED}{conf}")),
            ("advanced.config", &terms),
        ])
    }

    #[test]
    fn both_syntaxes_mean_the_same() {
        let conf = r"scope_prefix = ''
            jwks_url = https://a/keys
            additional_scopes_key = roles
            algorithms.1 = RS256
            preferred_username_claims.2 = sub
            preferred_username_claims.1 = email
            discovery_endpoint_params.appid = a=b
            signing_keys.k\.1 = /k.pem
            scope_aliases.admin = tag:a read:*/a=b
            scope_aliases.1.alias = cn=a,dc=b
            scope_aliases.1.scope = tag:b
            https.peer_verification = verify_none
            https.cacertfile = /ca.pem";
        let terms = r#"{scope_prefix, <<>>}, {extra_scopes_source, <<"roles">>},
            {preferred_username_claims, [<<"email">>, <<"sub">>]}, {discovery_endpoint_params, [{<<"appid">>, <<"a=b">>}]},
            {scope_aliases, #{<<"admin">> => [<<"tag:a">>, "read:*/a=b"], <<"cn=a,dc=b">> => <<"tag:b">>}},
            {key_config, [{jwks_url, <<"https://a/keys">>}, {algorithms, [<<"RS256">>]}, {peer_verification, verify_none},
                {cacertfile, "/ca.pem"}, {signing_keys, #{<<"k.1">> => {pem_file, <<"/k.pem">>}}}]}"#;
        let replaced =
            "algorithms.2 = HS256\nscope_aliases.old = tag:c\nsigning_keys.old = /old.pem";
        let [ours, theirs] = [machine(conf, ""), machine(replaced, terms)]
            .map(|it| it.load(&[]).expect("valid").oauth2);
        assert_eq!(ours, theirs);
        let lists = (
            &ours.preferred_username_claims,
            &ours.discovery_endpoint_params,
            &ours.signing_keys,
        );
        assert_eq!(
            format!("{lists:?}"),
            r#"(["email", "sub"], [("appid", "a=b")], [("k.1", "/k.pem")])"#
        );
        assert_eq!(
            format!("{:?}", ours.scope_aliases),
            r#"[("admin", "tag:a read:*/a%3Db"), ("cn=a,dc=b", "tag:b")]"#
        );
        assert!(ours.prefix().is_empty() && !ours.tls.verify_peer && ours.tls.ca_file.is_some());
    }

    #[test]
    fn keys_in_terms_are_secrets() {
        let keys = r#"<<"a">> => {map, #{<<"k">> => <<"hush">>}}, <<"b">> => {pem, <<"x\n" "y">>}"#;
        let machine = machine(
            "",
            &format!("{{key_config, [{{signing_keys, #{{{keys}}}}}]}}"),
        );
        let config = machine.load(&["--check-config"]).expect("valid");
        assert_eq!(
            config.oauth2.inline_keys.reveal(),
            r#"{"a":{"k":"hush"},"b":"x\ny"}"#
        );
        assert!(!format!("{config:?}{}", machine.printed("--print-config")).contains("hush"));
    }

    #[test]
    fn the_keys_are_harmless_without_the_backend() {
        let conf = "auth_oauth2.resource_servers.1.id = a\nauth_oauth2.issuer = http://a";
        Machine::with(&[("rabbitmq.conf", conf)])
            .load(&[])
            .expect("valid");
    }

    #[test]
    fn what_cannot_be_obeyed_is_refused() {
        for (conf, terms, expected) in [
            (
                "jwks_uri = http://a",
                "",
                "oauth2.jwks_uri = http://a: must be an https",
            ),
            ("algorithms.1 = none", "", "must be some of RS256"),
            (
                "",
                "{key_config, [{algorithms, []}]}",
                "must name an algorithm",
            ),
            (
                "resource_server_id = ''",
                "",
                "oauth2.resource_server_id: must be given",
            ),
            ("issuer = ''", "", "needs this, jwks_uri or signing_keys"),
            ("scope_aliases.1.alias = a", "", "needs both"),
            (
                "https.verify = verify_none\nhttps.peer_verification = verify_peer",
                "",
                "peer_verification is not supported",
            ),
            (
                "resource_servers.1.id = a",
                "",
                "resource_servers.1.id is not supported",
            ),
            (
                "scope_pattern_syntax = regex",
                "",
                "scope_pattern_syntax is not supported",
            ),
            (
                "",
                r#"{key_config, [{signing_keys, #{"a" => {encrypted, "hush"}}}]}"#,
                "signing_keys is not supported",
            ),
        ] {
            let error = machine(conf, terms)
                .load(&[])
                .expect_err(expected)
                .to_string();
            assert!(
                error.contains(expected) && !error.contains("hush"),
                "{error}"
            );
        }
    }
}
