//! Signing in and out. The console exchanges the user's password for a random bearer token, which every node accepts
//! until it expires, the user signs out or is deleted, or the password changes. See [`warren_admin::sign_ins`].

use std::rc::Rc;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use warren_admin::Admin;
use warren_admin::sign_ins::{SignIn, digest, password_digest};
use warren_core::metadata::User;
use warren_runtime::clock;

use super::Api;
use super::access::user_of;
use super::answer::{Answer, Answered};
use super::request::Call;

/// The default and maximum lifetime of a sign-in.
const LIFETIME_S: i64 = 8 * 3_600;

/// The id of the sign-in whose token is in this `Authorization` header. `None` for other schemes.
pub(super) fn id_in(authorization: &str) -> Option<String> {
    let (scheme, token) = authorization.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| digest(token.trim()))
}

/// The user who is signed in with this id.
pub(super) async fn user(admin: &Admin, id: &str) -> Option<Arc<User>> {
    let sign_in = admin.valid_sign_in(id).await?;
    let user = admin.view().user(&sign_in.user)?;
    (password_digest(user.password.as_ref()) == sign_in.password_digest).then_some(user)
}

pub(super) async fn begin(api: Rc<Api>, call: Call) -> Answered {
    // A token cannot be exchanged for a new one, or a stolen token could be renewed for ever.
    if call.header("authorization").and_then(id_in).is_some() {
        return Err(Answer::not_authorised("Signing in needs a password"));
    }
    let lifetime_s = call.fields()?.integer("expires_in")?.unwrap_or(LIFETIME_S);
    let lifetime_s = lifetime_s.clamp(1, LIFETIME_S).unsigned_abs();
    let user = user_of(&call)?;
    let token = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    let sign_in = SignIn {
        user: user.name.to_string(),
        password_digest: password_digest(user.password.as_ref()),
        expires_at: clock::wall_ms() + lifetime_s * 1_000,
        has_ended: false,
    };
    api.admin.sync_sign_in(&digest(&token), Some(sign_in)).await;
    let body = json!({"token": token, "expires_in": lifetime_s, "name": user.name.as_str(), "tags": user.tags});
    Ok(Answer::json(&body).with("cache-control", "no-store"))
}

pub(super) async fn end(api: Rc<Api>, call: Call) -> Answered {
    let id = call.header("authorization").and_then(id_in);
    let id = id.ok_or_else(|| Answer::bad_request("the request has no bearer token"))?;
    if let Some(mut sign_in) = api.admin.valid_sign_in(&id).await {
        sign_in.has_ended = true;
        api.admin.sync_sign_in(&id, Some(sign_in)).await;
    }
    Ok(Answer::done())
}
