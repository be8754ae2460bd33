//! Signing in to the console, which exchanges the user's password for a bearer token.
//!
//! A local user's token is `ID.EXPIRY.USER.SIGNATURE`, signed with a key in the metadata. So
//! every node accepts it, also after a restart, and signing in needs no majority. Signing out adds
//! the id to the user's revoked tokens in the metadata.
//!
//! The users of other backends get a [`sealed`] token, for their password or through an OAuth 2
//! [`provider`].

use std::rc::Rc;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hmac::{Hmac, Mac as _};
use serde_json::json;
use sha2::Sha256;
use warren_directory::clock;
use warren_machines::metadata::{Catalog, Change, RevokedTokens, User};

use self::sealed::{SignIn, Token};
use super::Api;
use super::login::{Login, basic, bearer, refused};
use super::request::Call;
use super::response::{Handled, Response};

pub(super) mod provider;
pub(super) mod sealed;

/// A token's id is the time of its issue, followed by this many random bits.
const RANDOM_BITS: u32 = 20;

fn new_id(revoked: &RevokedTokens, now_ms: u64) -> u64 {
    // The floor can be ahead of this node's clock if another node's clock is.
    (now_ms << RANDOM_BITS).max(revoked.revoked_below())
        + rand::random_range(1..1_u64 << RANDOM_BITS)
}

/// A MAC with the cluster's key; `None` if the cluster has none. It covers the cluster's id,
/// because a forced recovery, which changes the id, may lose revocations.
fn mac(catalog: &Catalog, text: &str) -> Option<Hmac<Sha256>> {
    let key = Some(catalog.token_signing_key()).filter(|key| !key.is_empty())?;
    Some(
        Hmac::new_from_slice(key.as_bytes())
            .ok()?
            .chain_update(format!("{} {text}", catalog.cluster_id())),
    )
}

fn no_key() -> Response {
    Response::unavailable("the cluster has no key to sign tokens with")
}

/// The signature of a token's claims. It covers the user's password epoch, so a new password ends
/// the token.
fn signature(catalog: &Catalog, user: &User, claims: &str) -> Option<Hmac<Sha256>> {
    mac(catalog, &format!("{} {claims}", user.password_epoch))
}

fn issue(catalog: &Catalog, user: &User, now_ms: u64, lifetime_s: u64) -> Option<String> {
    let id = new_id(&user.revoked_tokens, now_ms);
    let claims = format!(
        "{id}.{}.{}",
        now_ms + lifetime_s * 1_000,
        BASE64.encode(user.name.as_str())
    );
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
    signature(catalog, user, claims)?
        .verify_slice(&BASE64.decode(presented).ok()?)
        .ok()?;
    (now_ms < expires_ms && !user.revoked_tokens.contains(id)).then(|| (user.clone(), id))
}

pub(super) async fn begin(api: Rc<Api>, call: Call) -> Handled {
    // A token cannot be exchanged for a new one, or a stolen token could be renewed for ever.
    let (Some((name, secret)), Some(Login { user, account })) =
        (call.header("authorization").and_then(basic), &call.login)
    else {
        return Err(Response::not_authorised("Signing in needs a password"));
    };
    let longest_s = 60 * api.rules.session_timeout_min;
    let lifetime_s = call.fields()?.integer("expires_in")?.unwrap_or(longest_s);
    let lifetime_s = lifetime_s.clamp(1, longest_s).unsigned_abs();
    let (catalog, now_ms, principal) = (api.broker.catalog(), clock::now_ms(), &user.principal);
    let lifetime_s = lifetime_s.min(
        principal
            .expires_ms
            .unwrap_or(u64::MAX)
            .saturating_sub(now_ms)
            / 1_000,
    );
    let token = match account {
        Some(account) => issue(&catalog, account, now_ms, lifetime_s).ok_or_else(no_key)?,
        None => {
            let sign_in = SignIn::new(&catalog, principal.user_key(), now_ms, lifetime_s)?;
            sealed::seal(
                &catalog,
                &Token {
                    sign_in,
                    authn: principal.authn,
                    user: name,
                    secret,
                },
            )?
        }
    };
    Ok(secret_json(
        &json!({"token": token, "expires_in": lifetime_s, "name": principal.name, "tags": user.tags}),
    ))
}

fn secret_json(body: &serde_json::Value) -> Response {
    Response::json(body).with("cache-control", "no-store")
}

/// Asks no backend, so that a user can sign out who has lost all tags, or whose backend is down.
pub(super) async fn end(api: Rc<Api>, call: Call) -> Handled {
    let (catalog, token) = (
        api.broker.catalog(),
        call.header("authorization")
            .and_then(bearer)
            .ok_or_else(refused)?,
    );
    if let Some((user, token)) = verify(&catalog, token, clock::now_ms()) {
        api.broker
            .submit_rows(Change::RevokeToken {
                user: user.name.clone(),
                token,
            })
            .await?;
        return Ok(Response::done());
    }
    let Token { sign_in, .. } = sealed::open(&catalog, token).ok_or_else(refused)?;
    sign_in.check(&catalog, clock::now_ms())?;
    api.broker.submit_rows(sign_in.revocation()).await?;
    let url = provider::sign_out_url(&api, &call, &sign_in).await;
    Ok(url.map_or_else(Response::done, |url| secret_json(&json!({"url": url}))))
}

#[cfg(test)]
mod tests {
    use warren_machines::auth::{HashAlgorithm, PasswordHash};
    use warren_machines::metadata::{AddUser, Bootstrap};

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn account(name: &str) -> AddUser {
        AddUser {
            name: name.into(),
            password: Some(PasswordHash::new(HashAlgorithm::Sha256, [1; 16], b"old")),
            tags: Vec::new(),
        }
    }

    /// A cluster with the users `ann` and `bob`, after `changes`.
    fn cluster(id: &str, key: &str, changes: &[Change]) -> Catalog {
        let bootstrap = Bootstrap {
            version: 1,
            cluster_id: id.into(),
            token_key: key.into(),
            defaults: Default::default(),
            vhost: "/".into(),
            permissions: None,
            user: account("ann"),
        };
        let first = [
            Change::Bootstrap(bootstrap),
            Change::AddUser(account("bob")),
        ];
        Catalog::default()
            .dry_run(first.iter().chain(changes))
            .expect("nothing is refused")
    }

    fn token_of_ann(catalog: &Catalog) -> Option<String> {
        issue(
            catalog,
            catalog.user("ann").expect("the first user"),
            NOW_MS,
            1,
        )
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
        for (at, other) in [
            (0, "1"),
            (1, "9000000000000"),
            (2, bob.as_str()),
            (3, ""),
            (3, short),
        ] {
            let mut forged = parts.clone();
            forged[at] = other;
            assert!(
                verify(&catalog, &forged.join("."), NOW_MS).is_none(),
                "{forged:?}"
            );
        }
        for other in [
            cluster("c", "other", &[]),
            cluster("c.1", "key", &[]),
            cluster("c", "", &[]),
        ] {
            assert!(verify(&other, &token, NOW_MS).is_none());
        }
        assert_eq!(token_of_ann(&cluster("c", "", &[])), None);
    }

    #[test]
    fn signing_out_a_new_password_and_deleting_the_user_end_a_token_for_good() {
        let catalog = cluster("c", "key", &[]);
        let token = token_of_ann(&catalog).expect("there is a key");
        let (_, id) = verify(&catalog, &token, NOW_MS).expect("it is valid");
        let revoke = |token| Change::RevokeToken {
            user: "ann".into(),
            token,
        };
        let set = |password| Change::ChangePassword {
            name: "ann".into(),
            password,
        };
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
            assert_eq!(
                verify(&cluster("c", "key", &changes), &token, NOW_MS).is_none(),
                ends,
                "{changes:?}"
            );
        }
    }

    #[test]
    fn a_sealed_token_hides_its_secret_and_ends_with_its_sign_in() {
        let (catalog, authn) = (
            cluster("c", "key", &[]),
            warren_machines::auth::BackendKind::Ldap,
        );
        let sign_in =
            SignIn::new(&catalog, (authn, "ann".into()), NOW_MS, 1).expect("there is a key");
        let token = Token {
            sign_in: sign_in.clone(),
            authn,
            user: "ann".into(),
            secret: "hush hush".into(),
        };
        let text = sealed::seal(&catalog, &token).expect("there is a key");
        assert_eq!(
            sealed::open::<Token>(&catalog, &text)
                .expect("it is authentic")
                .secret,
            "hush hush"
        );
        let bytes = BASE64.decode(&text).expect("base64");
        assert!(!String::from_utf8_lossy(&bytes).contains("hush"));
        for at in 0..bytes.len() {
            let mut forged = bytes.clone();
            forged[at] ^= 1;
            for forged in [&forged[..], &bytes[..at]] {
                assert!(
                    sealed::open::<Token>(&catalog, &BASE64.encode(forged)).is_none(),
                    "{at}"
                );
            }
        }
        for other in [
            cluster("c", "other", &[]),
            cluster("c.1", "key", &[]),
            cluster("c", "", &[]),
        ] {
            assert!(sealed::open::<Token>(&other, &text).is_none());
        }
        assert!(
            sign_in.check(&catalog, NOW_MS + 999).is_ok()
                && sign_in.check(&catalog, NOW_MS + 1_000).is_err()
        );
        assert!(
            sign_in
                .check(&cluster("c", "key", &[sign_in.revocation()]), NOW_MS)
                .is_err()
        );
    }

    #[test]
    fn tokens_from_a_clock_that_is_ahead_lock_nobody_out() {
        let revoke = |hours: u64| Change::RevokeToken {
            user: "ann".into(),
            token: (NOW_MS + hours * 3_600_000) << RANDOM_BITS,
        };
        let catalog = cluster("c", "key", &(1..300).map(revoke).collect::<Vec<_>>());
        let token = token_of_ann(&catalog).expect("there is a key");
        assert!(verify(&catalog, &token, NOW_MS).is_some());
    }
}
