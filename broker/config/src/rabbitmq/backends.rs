//! The chains of login backends. RabbitMQ's backend `cache` stands for the one that it wraps, and
//! has logins cached.

use std::collections::BTreeMap;

use warren_machines::auth::BackendKind;
use warren_model::erlang::Term;

use super::entries::{take_list, text};
use crate::sections::settings::{Entry, Translation};
use crate::values::Value;

pub(super) const CACHED: &str = "auth_cache.cached_backend";

/// The backends for logins and for permissions; `None` if Warren does not have that one.
type Pair = [Option<&'static str>; 2];

/// A pair with an unknown backend is left out as a whole, and its entries stay. Returns whether any
/// pair of `auth_backends` was translated.
pub(super) fn translate(entries: &mut Vec<Entry>, out: &mut Translation) -> bool {
    let cached = take_list(entries, CACHED)
        .map_or([Some("internal"); 2], |(items, _)| pair(&items, [None; 2]));
    let mut chain = |key: &str, option: &str| {
        let Some((items, place)) = take_list(entries, key) else {
            return false;
        };
        if items
            .iter()
            .any(|item| item.value.trim_start_matches("rabbit_auth_backend_") == "cache")
        {
            out.set_text("auth.cache_logins", true, &place);
        }
        let mut positions = BTreeMap::<_, Vec<_>>::new();
        for item in items {
            let position = item
                .key
                .trim_end_matches(".authn")
                .trim_end_matches(".authz");
            positions.entry(position.to_owned()).or_default().push(item);
        }
        let (is_empty, mut chain) = (positions.is_empty(), Vec::new());
        for (position, items) in positions {
            match pair(&items, cached) {
                _ if position[key.len()..].matches('.').count() != 1 => entries.extend(items),
                [Some(authn), Some(authz)] if authn == authz => chain.push(authn.to_owned()),
                [Some(authn), Some(authz)] => chain.push(format!("{authn}+{authz}")),
                _ => entries.extend(items),
            }
        }
        let is_translated = is_empty || !chain.is_empty();
        if is_translated {
            out.set(option, Value::List(chain), &place);
        }
        is_translated
    };
    chain("http_dispatch.auth_backends", "auth.management_backends");
    chain("web_dispatch.auth_backends", "auth.management_backends");
    chain("auth_backends", "auth.backends")
}

/// Writes an Erlang term, which is a backend or a pair, as the entries of `rabbitmq.conf`.
pub(super) fn flatten(key: &str, term: &Term, push: &mut impl FnMut(String, String)) {
    let (authn, authz) = if let [authn, authz] = term.tuple_elements() {
        (authn, authz)
    } else {
        (term, term)
    };
    push(format!("{key}.authn"), text(authn));
    push(format!("{key}.authz"), text(authz));
}

/// A backend that is given for only one role has both.
fn pair(items: &[Entry], cached: Pair) -> Pair {
    [(".authn", cached[0]), (".authz", cached[1])].map(|(role, cached)| {
        let has_both =
            |item: &&Entry| !item.key.ends_with(".authn") && !item.key.ends_with(".authz");
        let own = items.iter().filter(|item| item.key.ends_with(role));
        match own
            .chain(items.iter().filter(has_both))
            .chain(items)
            .next()?
            .value
            .trim_start_matches("rabbit_auth_backend_")
        {
            "cache" => cached,
            "oauth" => Some("oauth2"),
            name => BackendKind::ALL
                .map(BackendKind::name)
                .into_iter()
                .find(|known| *known == name),
        }
    })
}
