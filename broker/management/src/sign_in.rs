//! Signing in to the console, which exchanges the user's password for a bearer token.
//!
//! A token is `ID.EXPIRY.USER.SIGNATURE`, signed with a key in the metadata. So every node accepts it, also after a
//! restart, and signing in needs no majority. Signing out adds the id to the user's revoked tokens in the metadata.

use std::rc::Rc;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hmac::{Hmac, Mac as _};
use serde_json::json;
use sha2::Sha256;
use warren_core::metadata::{Catalog, Change, User};
use warren_runtime::clock::wall_ms;

use super::Api;
use super::access::user_of;
use super::request::Call;
use super::response::{Handled, Response};

/// A token's id is the time of its issue, followed by this many random bits.
const RANDOM_BITS: u32 = 20;

/// The token in this `Authorization` header. `None` for other schemes.
pub(super) fn bearer(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// The signature of a token's claims; `None` if the cluster has no key.
///
/// It covers the user's password epoch, so a new password ends the token. It also covers the cluster's id, because a
/// forced recovery, which changes the id, may lose revocations.
fn signature(catalog: &Catalog, user: &User, claims: &str) -> Option<Hmac<Sha256>> {
    let key = Some(catalog.token_key()).filter(|key| !key.is_empty())?;
    let signed = format!("{} {} {claims}", catalog.cluster_id(), user.password_epoch);
    Some(Hmac::new_from_slice(key.as_bytes()).ok()?.chain_update(signed))
}

fn issue(catalog: &Catalog, user: &User, now_ms: u64, lifetime_s: u64) -> Option<String> {
    // The floor can be ahead of this node's clock if another node's clock is.
    let id = (now_ms << RANDOM_BITS).max(user.token_floor()) + rand::random_range(1..1_u64 << RANDOM_BITS);
    let claims = format!("{id}.{}.{}", now_ms + lifetime_s * 1_000, BASE64.encode(user.name.as_str()));
    let signature = signature(catalog, user, &claims)?.finalize().into_bytes();
    Some(format!("{claims}.{}", BASE64.encode(signature)))
}

/// The user and the id of a token that is authentic, and has neither expired nor been revoked.
pub(super) fn verify(catalog: &Catalog, token: &str, now_ms: u64) -> Option<(Arc<User>, u64)> {
    let (claims, presented) = token.rsplit_once('.')?;
    let mut parts = claims.splitn(3, '.');
    let (id, expires_ms): (u64, u64) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    let user = catalog.user(std::str::from_utf8(&BASE64.decode(parts.next()?).ok()?).ok()?)?;
    // `verify_slice` compares in constant time.
    signature(catalog, user, claims)?.verify_slice(&BASE64.decode(presented).ok()?).ok()?;
    (now_ms < expires_ms && !user.is_token_revoked(id)).then(|| (user.clone(), id))
}

pub(super) async fn begin(api: Rc<Api>, call: Call) -> Handled {
    // A token cannot be exchanged for a new one, or a stolen token could be renewed for ever.
    if call.header("authorization").and_then(bearer).is_some() {
        return Err(Response::not_authorised("Signing in needs a password"));
    }
    let longest_s = 60 * api.rules.session_timeout_min;
    let lifetime_s = call.fields()?.integer("expires_in")?.unwrap_or(longest_s);
    let lifetime_s = lifetime_s.clamp(1, longest_s).unsigned_abs();
    let user = user_of(&call)?;
    let token = issue(&api.admin.catalog(), user, wall_ms(), lifetime_s);
    let token = token.ok_or_else(|| Response::unavailable("the cluster has no key to sign tokens with"))?;
    let body = json!({"token": token, "expires_in": lifetime_s, "name": user.name.as_str(), "tags": user.tags});
    Ok(Response::json(&body).with("cache-control", "no-store"))
}

pub(super) async fn end(api: Rc<Api>, call: Call) -> Handled {
    let token = call.header("authorization").and_then(bearer);
    let token = token.ok_or_else(|| Response::bad_request("the request has no bearer token"))?;
    if let Some((user, token)) = verify(&api.admin.catalog(), token, wall_ms()) {
        let user = user.name.clone();
        api.admin.submit(Change::RevokeToken { user, token }).await?;
    }
    Ok(Response::done())
}

#[cfg(test)]
mod tests {
    use warren_core::auth::{Algorithm, PasswordHash};
    use warren_core::metadata::{AddUser, Bootstrap};

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn account(name: &str) -> AddUser {
        AddUser {
            name: name.into(),
            password: Some(PasswordHash::new(Algorithm::Sha256, [1; 16], b"old")),
            tags: Vec::new(),
        }
    }

    /// A cluster with the users `ann` and `bob`, after `changes`.
    fn cluster(id: &str, key: &str, changes: &[Change]) -> Catalog {
        let bootstrap = Bootstrap {
            cluster_id: id.into(),
            token_key: key.into(),
            defaults: Default::default(),
            vhost: "/".into(),
            permissions: None,
            user: account("ann"),
        };
        let first = [Change::Bootstrap(bootstrap), Change::AddUser(account("bob"))];
        Catalog::default().dry_run(first.iter().chain(changes)).expect("nothing is refused")
    }

    fn token_of_ann(catalog: &Catalog) -> Option<String> {
        issue(catalog, catalog.user("ann").expect("the first user"), NOW_MS, 1)
    }

    #[test]
    fn a_token_is_valid_until_it_expires_and_cannot_be_altered() {
        let catalog = cluster("c", "key", &[]);
        let token = token_of_ann(&catalog).expect("there is a key");
        let (user, _) = verify(&catalog, &token, NOW_MS + 999).expect("it is valid");
        assert_eq!(user.name.as_str(), "ann");
        assert!(verify(&catalog, &token, NOW_MS + 1_000).is_none());
        let parts: Vec<&str> = token.split('.').collect();
        let (bob, short) = (BASE64.encode("bob"), &parts[3][..4]);
        for (at, other) in [(0, "1"), (1, "9000000000000"), (2, bob.as_str()), (3, ""), (3, short)] {
            let mut forged = parts.clone();
            forged[at] = other;
            assert!(verify(&catalog, &forged.join("."), NOW_MS).is_none(), "{forged:?}");
        }
        for other in [cluster("c", "other", &[]), cluster("c.1", "key", &[]), cluster("c", "", &[])] {
            assert!(verify(&other, &token, NOW_MS).is_none());
        }
        assert_eq!(token_of_ann(&cluster("c", "", &[])), None);
    }

    #[test]
    fn signing_out_a_new_password_and_deleting_the_user_end_a_token_for_good() {
        let catalog = cluster("c", "key", &[]);
        let token = token_of_ann(&catalog).expect("there is a key");
        let (_, id) = verify(&catalog, &token, NOW_MS).expect("it is valid");
        let revoke = |token| Change::RevokeToken { user: "ann".into(), token };
        let set = |password| Change::ChangePassword { name: "ann".into(), password };
        let delete = |name: &str| Change::DeleteUser { name: name.into() };
        for (changes, ends) in [
            (vec![revoke(id)], true),
            (vec![revoke(id + 1)], false),
            (vec![set(None)], true),
            (vec![set(None), set(account("ann").password)], true),
            (vec![set(account("ann").password)], false),
            (vec![delete("ann")], true),
            (vec![delete("ann"), Change::AddUser(account("ann"))], true),
            (vec![delete("bob")], false),
        ] {
            assert_eq!(verify(&cluster("c", "key", &changes), &token, NOW_MS).is_none(), ends, "{changes:?}");
        }
    }

    #[test]
    fn tokens_from_a_clock_that_is_ahead_lock_nobody_out() {
        let revoke =
            |hours: u64| Change::RevokeToken { user: "ann".into(), token: (NOW_MS + hours * 3_600_000) << RANDOM_BITS };
        let catalog = cluster("c", "key", &(1..300).map(revoke).collect::<Vec<_>>());
        let token = token_of_ann(&catalog).expect("there is a key");
        assert!(verify(&catalog, &token, NOW_MS).is_some());
    }
}
