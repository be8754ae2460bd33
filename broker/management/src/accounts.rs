//! Users, their permissions and their limits.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Value, json};
use warren_admin_api::Request;
use warren_core::auth::{Algorithm, PasswordHash};
use warren_core::metadata::{Access, AddUser, Catalog, Change, USER_LIMITS, User};
use warren_core::name::UserName;

use super::access::{is_administrator, is_monitor, user_of};
use super::answer::{Answer, Answered};
use super::request::{Call, Fields};
use super::vhosts::limit_value;
use super::{Api, list};

fn known(catalog: &Catalog, call: &Call) -> Result<Arc<User>, Answer> {
    catalog.user(call.name("user")).cloned().ok_or_else(Answer::not_found)
}

fn row(user: &User) -> Value {
    let algorithm = user.password.as_ref().map(PasswordHash::algorithm).unwrap_or_default();
    json!({
        "name": user.name.as_str(),
        "password_hash": user.password.as_ref().map(PasswordHash::to_base64).unwrap_or_default(),
        "hashing_algorithm": algorithm.name(),
        "tags": user.tags,
        "limits": user.limits.0,
    })
}

async fn answer(call: &Call, users: Vec<&Arc<User>>) -> Answered {
    list::answer(call, users, |user| user.name.as_str(), |user| row(user)).await
}

pub(super) async fn users(api: Rc<Api>, call: Call) -> Answered {
    answer(&call, api.admin.catalog().users().collect()).await
}

pub(super) async fn without_permissions(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let is_idle = |user: &&Arc<User>| !catalog.permissions().any(|(of, ..)| *of == user.name);
    answer(&call, catalog.users().filter(is_idle).collect()).await
}

pub(super) async fn user(api: Rc<Api>, call: Call) -> Answered {
    Ok(Answer::json(&row(&*known(&api.admin.catalog(), &call)?)))
}

/// The password hash that the request body sets, through `password` or `password_hash`. `None` clears the user's
/// password.
async fn password(api: &Api, fields: &Fields) -> Result<Option<PasswordHash>, Answer> {
    match (fields.get("password"), fields.get("password_hash")) {
        (Some(_), Some(_)) => Err(Answer::bad_request("both_password_and_password_hash_are_provided")),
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
                name => Some(
                    Algorithm::from_name(name)
                        .ok_or_else(|| Answer::bad_request(format!("{name} is not a known hashing_algorithm")))?,
                ),
            };
            let read = PasswordHash::imported(algorithm, hash);
            read.map_err(|_| Answer::bad_request("password_hash is not base64"))
        }
    }
}

pub(super) async fn put_user(api: Rc<Api>, call: Call) -> Answered {
    let name = UserName::from(call.name("user"));
    let fields = call.fields()?;
    if fields.get("tags").is_none() {
        return Err(Answer::bad_request("tags_not_present"));
    }
    let (tags, password) = (fields.list("tags")?, password(&api, &fields).await?);
    let is_new = api.admin.view().user(&name).is_none();
    if is_new {
        let name = name.clone();
        api.admin.submit(Change::AddUser(AddUser { name, password, tags })).await?;
    } else {
        let (of, name) = (name.clone(), name.clone());
        api.admin.submit(Change::ChangePassword { name: of, password }).await?;
        api.admin.submit(Change::SetTags { name, tags }).await?;
    }
    if fields.get("limits").is_some() {
        let request = Request::SetUserLimits {
            user: name.to_string(),
            limits: Value::Object(fields.object("limits")?).to_string(),
        };
        api.admin.perform(request).await?;
    }
    Ok(Answer::put(is_new))
}

pub(super) async fn delete_user(api: Rc<Api>, call: Call) -> Answered {
    let user = known(&api.admin.catalog(), &call)?.name.to_string();
    api.admin.perform(Request::DeleteUser { user }).await?;
    Ok(Answer::done())
}

pub(super) async fn delete_users(api: Rc<Api>, call: Call) -> Answered {
    let fields = call.fields()?;
    fields.need(&["users"])?;
    for user in fields.list("users")? {
        api.admin.perform(Request::DeleteUser { user }).await?;
    }
    Ok(Answer::done())
}

/// Whether `user` and `vhost` match the path. If the path omits one of them, any value matches.
fn matches_path(call: &Call, user: &str, vhost: &str) -> bool {
    let fits = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
    fits(call.name("user"), user) && fits(call.name("vhost"), vhost)
}

/// Fails with 404 if the path names a user or a virtual host that does not exist.
fn check_named(catalog: &Catalog, call: &Call) -> Result<(), Answer> {
    let (user, vhost) = (call.name("user"), call.name("vhost"));
    let is_there =
        (user.is_empty() || catalog.user(user).is_some()) && (vhost.is_empty() || catalog.vhost(vhost).is_some());
    is_there.then_some(()).ok_or_else(Answer::not_found)
}

fn permission_rows(catalog: &Catalog, call: &Call) -> Vec<Value> {
    let rows = catalog.permissions().filter(|(user, vhost, _)| matches_path(call, user, vhost));
    let rows = rows.map(|(user, vhost, permission)| {
        json!({
            "user": user.as_str(),
            "vhost": vhost.as_str(),
            "configure": permission.text(Access::Configure),
            "write": permission.text(Access::Write),
            "read": permission.text(Access::Read),
        })
    });
    rows.collect()
}

fn topic_permission_rows(catalog: &Catalog, call: &Call) -> Vec<Value> {
    let meant = catalog.all_topic_permissions().filter(|(user, vhost, _)| matches_path(call, user, vhost));
    let rows = meant.flat_map(|(user, vhost, permissions)| {
        permissions.iter().map(move |(exchange, permission)| {
            json!({
                "user": user.as_str(),
                "vhost": vhost.as_str(),
                "exchange": exchange.as_str(),
                "write": permission.text(Access::Write),
                "read": permission.text(Access::Read),
            })
        })
    });
    rows.collect()
}

async fn answer_rows(call: &Call, rows: Vec<Value>) -> Answered {
    list::answer(call, rows, |row| row["user"].as_str().unwrap_or_default(), Value::clone).await
}

pub(super) async fn permissions(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    check_named(&catalog, &call)?;
    answer_rows(&call, permission_rows(&catalog, &call)).await
}

pub(super) async fn topic_permissions(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    check_named(&catalog, &call)?;
    answer_rows(&call, topic_permission_rows(&catalog, &call)).await
}

pub(super) async fn permission(api: Rc<Api>, call: Call) -> Answered {
    let rows = permission_rows(&api.admin.catalog(), &call);
    Ok(Answer::json(rows.first().ok_or_else(Answer::not_found)?))
}

/// Responds with a user's topic permissions in a virtual host: a list, with one entry per exchange.
pub(super) async fn topic_permission(api: Rc<Api>, call: Call) -> Answered {
    let rows = topic_permission_rows(&api.admin.catalog(), &call);
    if rows.is_empty() {
        return Err(Answer::not_found());
    }
    answer_rows(&call, rows).await
}

/// Fails with 400 if the user or the virtual host does not exist.
fn check_user_and_vhost(catalog: &Catalog, call: &Call) -> Result<(), Answer> {
    check_named(catalog, call).map_err(|_| Answer::bad_request("vhost_or_user_not_found"))
}

pub(super) async fn set_permission(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    check_user_and_vhost(&catalog, &call)?;
    let fields = call.fields()?;
    fields.need(&["configure", "write", "read"])?;
    let request = Request::SetPermissions {
        vhost: call.name("vhost").to_owned(),
        user: call.name("user").to_owned(),
        configure: fields.text("configure")?.to_owned(),
        write: fields.text("write")?.to_owned(),
        read: fields.text("read")?.to_owned(),
    };
    api.admin.perform(request).await?;
    Ok(Answer::put(permission_rows(&catalog, &call).is_empty()))
}

pub(super) async fn clear_permission(api: Rc<Api>, call: Call) -> Answered {
    if permission_rows(&api.admin.catalog(), &call).is_empty() {
        return Err(Answer::not_found());
    }
    let (vhost, user) = (call.name("vhost").to_owned(), call.name("user").to_owned());
    api.admin.perform(Request::ClearPermissions { vhost, user }).await?;
    Ok(Answer::done())
}

pub(super) async fn set_topic_permission(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    check_user_and_vhost(&catalog, &call)?;
    let fields = call.fields()?;
    fields.need(&["exchange", "write", "read"])?;
    let request = Request::SetTopicPermissions {
        vhost: call.name("vhost").to_owned(),
        user: call.name("user").to_owned(),
        exchange: fields.text("exchange")?.to_owned(),
        write: fields.text("write")?.to_owned(),
        read: fields.text("read")?.to_owned(),
    };
    api.admin.perform(request).await?;
    Ok(Answer::put(topic_permission_rows(&catalog, &call).is_empty()))
}

pub(super) async fn clear_topic_permission(api: Rc<Api>, call: Call) -> Answered {
    if topic_permission_rows(&api.admin.catalog(), &call).is_empty() {
        return Err(Answer::not_found());
    }
    let is_named = call.names.iter().any(|(key, _)| *key == "exchange");
    let request = Request::ClearTopicPermissions {
        vhost: call.name("vhost").to_owned(),
        user: call.name("user").to_owned(),
        exchange: is_named.then(|| call.exchange("exchange").to_owned()),
    };
    api.admin.perform(request).await?;
    Ok(Answer::done())
}

/// Administrators may list the limits of all users. Monitors may query any single user, others only themselves.
pub(super) async fn limits(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let (asking, named) = (user_of(&call)?, call.name("user"));
    if named.is_empty() && !is_administrator(asking) {
        return Err(Answer::not_authorised("Not administrator user"));
    }
    if !named.is_empty() && !is_monitor(asking) && *asking.name != *named {
        return Err(Answer::not_authorised("User not authorised to access object"));
    }
    check_named(&catalog, &call)?;
    let is_limited = |user: &&Arc<User>| !user.limits.0.is_empty() && matches_path(&call, &user.name, "");
    let limited = catalog.users().filter(is_limited).collect();
    let row = |user: &&Arc<User>| json!({"user": user.name.as_str(), "value": user.limits.0});
    list::answer(&call, limited, |user| user.name.as_str(), row).await
}

pub(super) async fn set_limit(api: Rc<Api>, call: Call) -> Answered {
    let user = known(&api.admin.catalog(), &call)?.name.to_string();
    let value = limit_value(&call, USER_LIMITS)?;
    let limits = json!({call.name("limit"): value}).to_string();
    api.admin.perform(Request::SetUserLimits { user, limits }).await?;
    Ok(Answer::done())
}

pub(super) async fn clear_limit(api: Rc<Api>, call: Call) -> Answered {
    let user = known(&api.admin.catalog(), &call)?.name.to_string();
    let limit = call.name("limit").to_owned();
    api.admin.perform(Request::ClearUserLimits { user, limit }).await?;
    Ok(Answer::done())
}
