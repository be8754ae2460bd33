//! The keys of the LDAP backend that are no plain options.

use warren_model::erlang::Term;

use super::entries::{take_list, text};
use crate::sections::settings::{Entry, Translation};
use crate::values::Value;

const SERVERS: &str = "auth_ldap.servers";

pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) {
    if let Some((mut items, place)) = take_list(entries, SERVERS) {
        items.sort_by_key(|item| {
            item.key
                .rsplit('.')
                .next()
                .and_then(|nth| nth.parse::<u64>().ok())
        });
        out.set(
            "ldap.servers",
            Value::List(items.into_iter().map(|item| item.value).collect()),
            &place,
        );
    }
}

/// The keys and values in `rabbitmq.conf` for an Erlang term; `None` if they are made in the usual
/// way.
pub(super) fn flatten(key: &str, term: &Term) -> Option<Vec<(String, String)>> {
    let one = |name: &str, value| vec![(format!("auth_ldap.{name}"), value)];
    Some(match (key.strip_prefix("auth_ldap.")?, term) {
        ("pool_size", _) => one("connection_pool_size", text(term)),
        ("tag_queries", _) => one("queries.tags", term.to_string()),
        (name @ ("vhost_access_query" | "resource_access_query" | "topic_access_query"), _) => one(
            &format!("queries.{}", name.trim_end_matches("_query")),
            term.to_string(),
        ),
        ("servers", Term::List(servers)) => {
            let numbered = (1..)
                .zip(servers)
                .map(|(nth, server)| (format!("{key}.{nth}"), text(server)));
            one("servers", String::new())
                .into_iter()
                .chain(numbered)
                .collect()
        }
        (name @ ("dn_lookup_bind" | "other_bind"), Term::Tuple(_) | Term::List(_)) => {
            match term.tuple_elements() {
                [dn @ Term::Text(_), password @ Term::Text(_)] => {
                    vec![
                        (key.to_owned(), text(dn)),
                        (format!("{key}.password"), text(password)),
                    ]
                }
                // No option takes this key, so it is refused without showing a password.
                _ => one(&format!("{name}.term"), String::new()),
            }
        }
        _ => return None,
    })
}
