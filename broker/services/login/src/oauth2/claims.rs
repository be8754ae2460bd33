//! Turns the claims of a verified token into a principal: the user's name, tags and permissions. It
//! uses no IO and no clock.

use std::collections::BTreeSet;

use serde_json::Value;
use warren_config::auth::oauth2::OAuth2;
use warren_machines::auth::scopes::{Scope, Scopes};
use warren_machines::auth::{BackendKind, PermissionSource, Principal};
use warren_session::logins::LoginTrace;

use super::refusal::TokenRefusal;

/// The maximum number of scopes in a token. As in RabbitMQ, only scopes with the configured prefix
/// are counted.
pub(super) const SCOPES_MAX: usize = 2_048;

/// How many seconds before its `nbf` (not before) time a token is accepted, because the provider's
/// clock may be ahead.
const NOT_BEFORE_LEEWAY_S: u64 = 60;

/// The longest user name or tag. A name must fit into a message's `user-id`.
pub(super) const NAME_BYTES_MAX: usize = 255;

/// The end of the year 9999. Later times count as this one, so that no arithmetic with them
/// overflows.
const UNIX_TIME_S_MAX: u64 = 253_402_300_799;

/// The path of the claim in which Keycloak's requesting party tokens have their scopes.
const KEYCLOAK_SCOPES_PATH: &str = "authorization.permissions.scopes";

/// Checks the claims of a token whose signature is verified, and returns the user, tags and
/// permissions that they give. `now_s` is in seconds since 1970.
pub(super) fn principal_from_claims(
    settings: &OAuth2,
    claims: &Value,
    now_s: u64,
    trace: &LoginTrace,
) -> Result<Principal, TokenRefusal> {
    trace.record_step(|| {
        let names: Vec<_> = match claims.as_object() {
            Some(claims) => claims.keys().collect(),
            None => Vec::new(),
        };
        format!("the token has the claims {names:?}")
    });

    check_audience(settings, claims, trace)?;
    check_issuer(settings, claims, trace)?;
    let expiry_s = check_validity_period(settings, claims, now_s, trace)?;
    let name = user_name(settings, claims, trace)?;
    let (permissions, external_tags) = permissions_and_tags(settings, claims, trace)?;

    Ok(Principal {
        name: name.into(),
        authn: BackendKind::OAuth2,
        external_tags,
        expires_ms: expiry_s.map(|second| second * 1_000),
        rights: PermissionSource::Scopes(permissions),
    })
}

/// With `oauth2.verify_aud`, refuses a token whose `aud` lacks this broker's resource server id.
fn check_audience(
    settings: &OAuth2,
    claims: &Value,
    trace: &LoginTrace,
) -> Result<(), TokenRefusal> {
    let id = settings.resource_server_id.as_str();
    let audience = string_list(&claims["aud"]);
    if settings.verify_aud && !audience.contains(&id) {
        return Err(TokenRefusal::WrongAudience {
            audience: audience.into_iter().map(str::to_owned).collect(),
            expected: id.to_owned(),
        });
    }

    let verdict = accepted_or_unchecked_text(settings.verify_aud);
    trace.record_step(|| format!("the audience {audience:?} {verdict} (oauth2.verify_aud)"));
    Ok(())
}

/// With `oauth2.verify_issuer`, refuses a token whose `iss` is not the configured issuer. Trailing
/// slashes are ignored.
fn check_issuer(settings: &OAuth2, claims: &Value, trace: &LoginTrace) -> Result<(), TokenRefusal> {
    let issuer = claims["iss"].as_str().unwrap_or_default();
    let issuer = issuer.trim_end_matches('/');
    let expected = settings.issuer.as_deref().unwrap_or_default();
    let expected = expected.trim_end_matches('/');
    if settings.verify_issuer && issuer != expected {
        return Err(TokenRefusal::WrongIssuer {
            issuer: issuer.to_owned(),
            expected: expected.to_owned(),
        });
    }

    let verdict = accepted_or_unchecked_text(settings.verify_issuer);
    trace.record_step(|| format!("the issuer {issuer:?} {verdict} (oauth2.verify_issuer)"));
    Ok(())
}

/// The words with which the login's trace describes a claim that was accepted, or was not checked.
fn accepted_or_unchecked_text(is_checked: bool) -> &'static str {
    if is_checked {
        "is accepted"
    } else {
        "is not checked"
    }
}

/// Checks `nbf` and `exp` against `now_s`. Returns the second from which the token is no longer
/// valid, or `None` if it never expires.
fn check_validity_period(
    settings: &OAuth2,
    claims: &Value,
    now_s: u64,
    trace: &LoginTrace,
) -> Result<Option<u64>, TokenRefusal> {
    let not_before_s = time_claim(claims, "nbf")?.unwrap_or(0);
    let early_s = not_before_s.saturating_sub(now_s);
    if early_s > NOT_BEFORE_LEEWAY_S {
        return Err(TokenRefusal::NotYetValid { early_s });
    }

    let Some(expiry_s) = time_claim(claims, "exp")? else {
        if settings.require_exp {
            return Err(TokenRefusal::NoExpiry);
        }
        trace.record_step(|| "the token never expires (oauth2.require_exp)".into());
        return Ok(None);
    };
    if expiry_s <= now_s {
        let late_s = now_s - expiry_s;
        return Err(TokenRefusal::Expired { late_s });
    }

    let remaining_s = expiry_s - now_s;
    trace.record_step(|| format!("the token is valid now, and expires in {remaining_s} s"));
    Ok(Some(expiry_s))
}

/// Reads a claim as whole seconds since 1970. Returns `None` if the token lacks the claim.
fn time_claim(claims: &Value, claim: &'static str) -> Result<Option<u64>, TokenRefusal> {
    let Some(value) = claims.get(claim) else {
        return Ok(None);
    };
    let Some(seconds) = value.as_f64() else {
        return Err(TokenRefusal::TimeNotANumber { claim });
    };
    Ok(Some((seconds as u64).min(UNIX_TIME_S_MAX)))
}

/// Takes the user's name from the first of `oauth2.preferred_username_claims` that has a text. An
/// invalid name is refused and not repaired, because a changed name could be somebody else's.
fn user_name<'a>(
    settings: &OAuth2,
    claims: &'a Value,
    trace: &LoginTrace,
) -> Result<&'a str, TokenRefusal> {
    for claim in &settings.preferred_username_claims {
        let name = claims[claim].as_str().unwrap_or_default();
        if name.is_empty() {
            trace.record_step(|| format!("the claim {claim} has no name"));
            continue;
        }
        if !is_valid_name(name) {
            let claim = claim.clone();
            return Err(TokenRefusal::InvalidName { claim });
        }
        trace.record_step(|| {
            format!("the claim {claim} gives the name {name:?} (oauth2.preferred_username_claims)")
        });
        return Ok(name);
    }

    trace.record_step(|| "the name is \"unknown\" (oauth2.preferred_username_claims)".into());
    Ok("unknown")
}

fn is_valid_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

/// Turns the token's scopes into permissions and tags. A scope that lacks the configured prefix, or
/// cannot be parsed, gives nothing.
fn permissions_and_tags(
    settings: &OAuth2,
    claims: &Value,
    trace: &LoginTrace,
) -> Result<(Scopes, Vec<String>), TokenRefusal> {
    let scopes = collect_scopes(settings, claims, trace);
    let prefix = settings.prefix();
    let (prefixed_scopes, mut ignored_scopes): (Vec<_>, Vec<_>) =
        scopes.iter().partition(|scope| scope.starts_with(&prefix));
    if prefixed_scopes.len() > SCOPES_MAX {
        return Err(TokenRefusal::TooManyScopes);
    }

    let aliases = &settings.scope_aliases;
    ignored_scopes.retain(|scope| aliases.iter().all(|(alias, _)| alias != *scope));
    if !ignored_scopes.is_empty() {
        trace.record_step(|| {
            format!(
                "{ignored_scopes:?} do not count: they lack the prefix {prefix:?} \
                 (oauth2.scope_prefix), and are no aliases"
            )
        });
    }

    let mut permissions = Vec::new();
    let mut tags = Vec::new();
    for scope in prefixed_scopes {
        let without_prefix = &scope[prefix.len()..];
        if let Some(tag) = without_prefix.strip_prefix("tag:")
            && is_valid_name(tag)
        {
            trace.record_step(|| format!("{scope:?} gives the tag {tag}"));
            tags.push(tag.to_owned());
            continue;
        }
        match Scope::parse(without_prefix, &|name| claims[name].as_str()) {
            Ok(permission) => {
                let caveat = if permission.lacks_routing_key_pattern() {
                    ", but not for topic exchanges, which need a /KEY"
                } else {
                    ""
                };
                trace.record_step(|| format!("{scope:?} counts as {permission}{caveat}"));
                permissions.push(permission);
            }
            Err(reason) => trace.record_step(|| format!("{scope:?} does not count: {reason}")),
        }
    }

    if permissions.is_empty() {
        trace.record_step(|| {
            "no scope gives a permission; see oauth2.additional_scopes_key and scope_aliases".into()
        });
    }
    Ok((permissions.into(), tags))
}

/// Collects the scopes from all claims that may hold some, and adds the scopes to which
/// `oauth2.scope_aliases` maps them. Aliases are expanded once, not recursively.
fn collect_scopes(settings: &OAuth2, claims: &Value, trace: &LoginTrace) -> BTreeSet<String> {
    let mut paths = vec!["scope", KEYCLOAK_SCOPES_PATH];
    paths.extend(settings.additional_scopes_key.split_whitespace());

    let mut scopes = BTreeSet::new();
    for path in paths {
        let found = scopes_at_path(claims, path, &settings.resource_server_id);
        if path != KEYCLOAK_SCOPES_PATH || !found.is_empty() {
            trace.record_step(|| format!("the claim {path} gives the scopes {found:?}"));
        }
        scopes.extend(found);
    }

    let used_aliases: Vec<_> = settings
        .scope_aliases
        .iter()
        .filter(|(alias, _)| scopes.contains(alias))
        .collect();
    for (alias, expansion) in used_aliases {
        trace.record_step(|| format!("{alias:?} stands for {expansion} (oauth2.scope_aliases)"));
        scopes.extend(expansion.split_whitespace().map(str::to_owned));
    }
    scopes
}

/// Returns the scopes at a dotted `path` through nested maps and lists. The JSON parser has bounded
/// the depth of the recursion.
fn scopes_at_path(value: &Value, path: &str, resource_server_id: &str) -> Vec<String> {
    if let Value::Array(items) = value {
        return items
            .iter()
            .flat_map(|item| scopes_at_path(item, path, resource_server_id))
            .collect();
    }

    // The whole path is tried as one name first, because Auth0's claim names contain dots.
    let claim = &value[path];
    if claim.is_null()
        && let Some((first_name, remaining_path)) = path.split_once('.')
    {
        return scopes_at_path(&value[first_name], remaining_path, resource_server_id);
    }

    // A claim that is a map lists scopes by resource server id. Those scopes lack the id as their
    // prefix, so it is added.
    if claim.is_object() {
        return string_list(&claim[resource_server_id])
            .iter()
            .map(|scope| format!("{resource_server_id}.{scope}"))
            .collect();
    }
    string_list(claim).into_iter().map(str::to_owned).collect()
}

/// Reads a claim that is a list of strings, or one string of words with spaces between them. A
/// list's items are not split, because a group's name may have spaces.
fn string_list(value: &Value) -> Vec<&str> {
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
