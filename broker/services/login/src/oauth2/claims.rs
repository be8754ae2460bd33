//! Turns the claims of a verified token into a principal. Pure.

use std::collections::BTreeSet;

use serde_json::Value;
use warren_config::auth::oauth2::OAuth2;
use warren_machines::auth::scopes::{Scope, Scopes};
use warren_machines::auth::{BackendKind, Principal, Rights};
use warren_session::logins::Trace;

/// As in RabbitMQ, only scopes with the prefix are counted.
const SCOPES_MAX: usize = 2_048;

/// How far the provider's clock may be ahead, for `nbf`.
const LEEWAY_S: u64 = 60;

/// A name must fit into a message's `user-id`.
const NAME_BYTES_MAX: usize = 255;

/// The end of the year 9999. Later times count as this one, so that no arithmetic with them
/// overflows.
const TIME_S_MAX: u64 = 253_402_300_799;

/// Where Keycloak's requesting party tokens have their scopes.
const KEYCLOAK_SCOPES: &str = "authorization.permissions.scopes";

pub(super) fn principal(
    settings: &OAuth2,
    claims: &Value,
    now_s: u64,
    trace: &Trace,
) -> Result<Principal, String> {
    let names = claims
        .as_object()
        .into_iter()
        .flat_map(|claims| claims.keys());
    trace.note(|| format!("the token has the claims {:?}", names.collect::<Vec<_>>()));
    check_parties(settings, claims, trace)?;
    let expires_ms = check_times(settings, claims, now_s, trace)?.map(|second| second * 1_000);
    let name = name(settings, claims, trace)?.into();
    let (scopes, external_tags) = rights(settings, claims, trace)?;
    Ok(Principal {
        name,
        authn: BackendKind::OAuth2,
        external_tags,
        expires_ms,
        rights: Rights::Scopes(scopes),
    })
}

fn check_parties(settings: &OAuth2, claims: &Value, trace: &Trace) -> Result<(), String> {
    let id = settings.resource_server_id.as_str();
    let audience = words(&claims["aud"]);
    if settings.verify_aud && !audience.contains(&id) {
        return Err(format!(
            "the token's audience {audience:?} lacks {id:?} (oauth2.resource_server_id)"
        ));
    }
    let verdict = |is_checked| {
        if is_checked {
            "is accepted"
        } else {
            "is not checked"
        }
    };
    trace.note(|| {
        format!(
            "the audience {audience:?} {} (oauth2.verify_aud)",
            verdict(settings.verify_aud)
        )
    });
    let [issuer, expected] = [claims["iss"].as_str(), settings.issuer.as_deref()]
        .map(|url| url.unwrap_or_default().trim_end_matches('/'));
    if settings.verify_issuer && issuer != expected {
        return Err(format!(
            "the token's issuer {issuer:?} is not {expected:?} (oauth2.issuer)"
        ));
    }
    trace.note(|| {
        format!(
            "the issuer {issuer:?} {} (oauth2.verify_issuer)",
            verdict(settings.verify_issuer)
        )
    });
    Ok(())
}

/// Returns the second from which the token is no longer valid.
fn check_times(
    settings: &OAuth2,
    claims: &Value,
    now_s: u64,
    trace: &Trace,
) -> Result<Option<u64>, String> {
    let time = |name: &str| match claims.get(name).map(Value::as_f64) {
        Some(None) => Err(format!("the token's {name} is not a number")),
        second => Ok(second
            .flatten()
            .map(|second| (second as u64).min(TIME_S_MAX))),
    };
    let early_s = time("nbf")?.unwrap_or(0).saturating_sub(now_s);
    if early_s > LEEWAY_S {
        return Err(format!(
            "the token is not valid for another {early_s} s by this node's clock (nbf)"
        ));
    }
    let expiry = time("exp")?;
    match expiry {
        Some(exp) if exp <= now_s => {
            return Err(format!(
                "the token expired {} s ago by this node's clock",
                now_s - exp
            ));
        }
        None if settings.require_exp => {
            return Err("the token has no exp (oauth2.require_exp)".into());
        }
        Some(exp) => {
            trace.note(|| format!("the token is valid now, and expires in {} s", exp - now_s))
        }
        None => trace.note(|| "the token never expires (oauth2.require_exp)".into()),
    }
    Ok(expiry)
}

/// A name that does not fit is refused, because a changed name could be somebody else's.
fn name<'a>(settings: &OAuth2, claims: &'a Value, trace: &Trace) -> Result<&'a str, String> {
    for claim in &settings.preferred_username_claims {
        match claims[claim].as_str().unwrap_or_default() {
            "" => trace.note(|| format!("the claim {claim} has no name")),
            name if is_name(name) => {
                trace.note(|| format!("the claim {claim} gives the name {name:?} (oauth2.preferred_username_claims)"));
                return Ok(name);
            }
            _ => {
                return Err(format!(
                    "the name in {claim} has control characters or over {NAME_BYTES_MAX} bytes"
                ));
            }
        }
    }
    trace.note(|| "the name is \"unknown\" (oauth2.preferred_username_claims)".into());
    Ok("unknown")
}

fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

/// The permissions and the tags.
fn rights(
    settings: &OAuth2,
    claims: &Value,
    trace: &Trace,
) -> Result<(Scopes, Vec<String>), String> {
    let all = scopes(settings, claims, trace);
    let prefix = settings.prefix();
    let (ours, mut others): (Vec<_>, Vec<_>) =
        all.iter().partition(|scope| scope.starts_with(&prefix));
    if ours.len() > SCOPES_MAX {
        return Err(format!("the token has more than {SCOPES_MAX} scopes"));
    }
    others.retain(|scope| {
        settings
            .scope_aliases
            .iter()
            .all(|(alias, _)| alias != *scope)
    });
    if !others.is_empty() {
        trace.note(|| {
            format!(
                "{others:?} do not count: they lack the prefix {prefix:?} (oauth2.scope_prefix), \
                 and are no aliases"
            )
        });
    }
    let mut permissions = Vec::new();
    let mut tags = Vec::new();
    for given in ours {
        let text = &given[prefix.len()..];
        if let Some(tag) = text.strip_prefix("tag:").filter(|tag| is_name(tag)) {
            trace.note(|| format!("{given:?} gives the tag {tag}"));
            tags.push(tag.to_owned());
            continue;
        }
        match Scope::parse(text, &|name| claims[name].as_str()) {
            Ok(scope) => {
                let caveat = if scope.lacks_key() {
                    ", but not for topic exchanges, which need a /KEY"
                } else {
                    ""
                };
                trace.note(|| format!("{given:?} counts as {scope}{caveat}"));
                permissions.push(scope);
            }
            Err(reason) => trace.note(|| format!("{given:?} does not count: {reason}")),
        }
    }
    if permissions.is_empty() {
        trace.note(|| {
            "no scope gives a permission; see oauth2.additional_scopes_key and scope_aliases".into()
        });
    }
    Ok((permissions.into(), tags))
}

/// The token's scopes and those that they stand for. An alias does not stand for another alias.
fn scopes(settings: &OAuth2, claims: &Value, trace: &Trace) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for path in ["scope", KEYCLOAK_SCOPES]
        .into_iter()
        .chain(settings.additional_scopes_key.split_whitespace())
    {
        let found = scopes_at(claims, path, &settings.resource_server_id);
        if path != KEYCLOAK_SCOPES || !found.is_empty() {
            trace.note(|| format!("the claim {path} gives the scopes {found:?}"));
        }
        all.extend(found);
    }
    let aliases: Vec<_> = settings
        .scope_aliases
        .iter()
        .filter(|(alias, _)| all.contains(alias))
        .collect();
    for (alias, scopes) in aliases {
        trace.note(|| format!("{alias:?} stands for {scopes} (oauth2.scope_aliases)"));
        all.extend(scopes.split_whitespace().map(str::to_owned));
    }
    all
}

/// Follows a dotted path through maps and lists, whose depth the JSON parser has bounded. The last
/// name may have dots itself, as Auth0's have. A map at the end has the scopes under `id`, and
/// without the id as their prefix.
fn scopes_at(value: &Value, path: &str, id: &str) -> Vec<String> {
    match (value, &value[path], path.split_once('.')) {
        (Value::Array(items), ..) => items
            .iter()
            .flat_map(|item| scopes_at(item, path, id))
            .collect(),
        (_, Value::Null, Some((first, rest))) => scopes_at(&value[first], rest, id),
        (_, end @ Value::Object(_), _) => words(&end[id])
            .iter()
            .map(|scope| format!("{id}.{scope}"))
            .collect(),
        (_, end, _) => words(end).into_iter().map(str::to_owned).collect(),
    }
}

/// The texts in a list, or the words of a text. A list's items stay whole: a group's name may have
/// spaces.
fn words(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(items) => items.iter().filter_map(Value::as_str).collect(),
        _ => value
            .as_str()
            .unwrap_or_default()
            .split(' ')
            .filter(|word| !word.is_empty())
            .collect(),
    }
}
