//! Users, their permissions and their limits.

use std::rc::Rc;

use serde_json::json;
use warren_machines::auth::{BackendKind, HashAlgorithm, PasswordHash};
use warren_machines::metadata::{AddUser, Change, USER_LIMIT_NAMES};
use warren_model::name::UserName;

use super::access::{is_administrator, is_monitor, user_of};
use super::request::{Call, Fields};
use super::response::{Handled, Response};
use super::vhosts::limit_value;
use super::{Api, verbs};

/// The password hash that the request body sets, through `password` or `password_hash`. `None`
/// clears the user's password.
async fn password(api: &Api, fields: &Fields) -> Result<Option<PasswordHash>, Response> {
    match (fields.get("password"), fields.get("password_hash")) {
        (Some(_), Some(_)) => Err(Response::bad_request(
            "both_password_and_password_hash_are_provided",
        )),
        (None, None) => Ok(None),
        (Some(_), None) => {
            let password = fields.text("password")?;
            let hash = api.admin.hash_password(password).await?;
            Ok((!password.is_empty()).then_some(hash))
        }
        (None, Some(_)) => {
            let hash = fields.text("password_hash")?;
            if hash.is_empty() {
                return Ok(None);
            }
            let name = fields.text("hashing_algorithm")?;
            let algorithm = match name {
                "" => None,
                name => Some(HashAlgorithm::from_name(name).ok_or_else(|| {
                    Response::bad_request(format!("{name} is not a known hashing_algorithm"))
                })?),
            };
            let read = PasswordHash::from_definitions(algorithm, hash);
            read.map_err(|_| Response::bad_request("password_hash is not base64"))
        }
    }
}

pub(super) async fn put_user(api: Rc<Api>, call: Call) -> Handled {
    let name = UserName::from(call.name("user"));
    let fields = call.fields()?;
    if fields.get("tags").is_none() {
        return Err(Response::bad_request("tags_not_present"));
    }
    let (tags, password) = (fields.list("tags")?, password(&api, &fields).await?);
    let is_new = api.admin.view().user(&name).is_none();
    if is_new {
        api.admin
            .submit(Change::AddUser(AddUser {
                name,
                password,
                tags,
            }))
            .await?;
    } else {
        api.admin
            .submit(Change::ChangePassword {
                name: name.clone(),
                password,
            })
            .await?;
        api.admin.submit(Change::SetTags { name, tags }).await?;
    }
    if fields.get("limits").is_some() {
        api.admin
            .perform(
                call.request("set_user_limits")
                    .with("definition", fields.object("limits")?),
            )
            .await?;
    }
    Ok(Response::put(is_new))
}

pub(super) async fn delete_users(api: Rc<Api>, call: Call) -> Handled {
    let fields = call.fields()?;
    fields.need(&["users"])?;
    for user in fields.list("users")? {
        api.admin
            .perform(call.request("delete_user").with("user", user))
            .await?;
    }
    Ok(Response::done())
}

/// Responds with a user's topic permissions in a virtual host: a list, with one entry per exchange.
pub(super) async fn topic_permission(api: Rc<Api>, call: Call) -> Handled {
    let rows = api
        .rows(&call, call.request("list_topic_permissions"))
        .await?;
    if rows.is_empty() {
        return Err(Response::not_found());
    }
    verbs::listed(&call, rows, "user").await
}

/// Administrators may list the limits of all users. Monitors may query any single user, others only
/// themselves.
pub(super) async fn limits(api: Rc<Api>, call: Call) -> Handled {
    let (asking, named) = (user_of(&call)?, call.name("user"));
    if named.is_empty() && !is_administrator(asking) {
        return Err(Response::not_authorised("Not administrator user"));
    }
    if !named.is_empty() && !is_monitor(asking) && !asking.is_user(BackendKind::Internal, named) {
        return Err(Response::not_authorised(
            "User not authorised to access object",
        ));
    }
    verbs::list(api, call, "list_user_limits", "user").await
}

pub(super) async fn set_limit(api: Rc<Api>, call: Call) -> Handled {
    api.check_path(&call)?;
    let limits = json!({call.name("limit"): limit_value(&call, USER_LIMIT_NAMES)?});
    api.change(
        &call,
        call.request("set_user_limits").with("definition", limits),
    )
    .await
}
