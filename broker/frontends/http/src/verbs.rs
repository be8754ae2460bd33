//! Endpoints that only translate: the path and the body become a [`Request`] for the handler that
//! the command line calls too, and its rows become the response.
//!
//! `body` names the fields that a client may send, optional ones in brackets. No other field
//! reaches the handler, so a client cannot replace the names in the path, for which its access was
//! checked.

use std::rc::Rc;

use serde_json::Value;
use warren_api::{Front, Request};

use super::access::user_of;
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, list};
use warren_operations::dispatch;

impl Call {
    /// A request with the names in the path, and with the authenticated user as its `caller`.
    pub fn request(&self, verb: &str) -> Request {
        let caller = self.login.as_ref().map(|login| login.user.clone());
        let mut request = Request {
            front: Front::Http,
            caller,
            ..Request::new(verb)
        };
        for (key, name) in &self.names {
            request.set(
                key,
                if *key == "exchange" {
                    self.exchange(key)
                } else {
                    name
                },
            );
        }
        request
    }

    pub(super) fn request_with(&self, verb: &str, body: &str) -> Result<Request, Response> {
        let mut request = self.request(verb);
        if !body.is_empty() {
            let mut fields = self.fields()?;
            fields.need(
                &body
                    .split(' ')
                    .filter(|key| !key.starts_with('['))
                    .collect::<Vec<_>>(),
            )?;
            for key in body.split(' ').map(|key| key.trim_matches(['[', ']'])) {
                // Tools send fields that mean nothing here. But a policy without its `apply-to`
                // would apply to everything.
                if !fields.0.contains_key(key)
                    && let Some(other) = fields
                        .0
                        .keys()
                        .find(|other| letters(other).eq(letters(key)))
                {
                    return Err(Response::bad_request(format!(
                        "unknown field '{other}'; its name is '{key}'"
                    )));
                }
                request.set(key, fields.0.remove(key));
            }
        }
        Ok(request)
    }
}

/// A field's name without case and separators.
fn letters(key: &str) -> impl Iterator<Item = u8> {
    key.bytes()
        .filter(u8::is_ascii_alphanumeric)
        .map(|letter| letter.to_ascii_lowercase())
}

impl Api {
    /// The rows of a request about what the path names.
    pub(super) async fn rows(&self, call: &Call, request: Request) -> Result<Vec<Value>, Response> {
        self.check_path(call)?;
        Ok(dispatch::perform(&self.broker, request).await?)
    }

    /// Performs a request about what the path names, and responds with 204.
    pub(super) async fn change(&self, call: &Call, request: Request) -> Handled {
        self.rows(call, request).await.map(|_| Response::done())
    }
}

/// Responds with rows that the query can filter by their field `name`, sort and paginate.
pub async fn listed(call: &Call, rows: Vec<Value>, name: &str) -> Handled {
    list::answer(
        call,
        rows,
        |row| row[name].as_str().unwrap_or_default(),
        Value::clone,
    )
    .await
}

/// Lists the verb's rows, without those of virtual hosts that the user may not see.
pub(super) async fn list(api: Rc<Api>, call: Call, verb: &str, name: &str) -> Handled {
    list_only(api, call, verb, name, None).await
}

/// Like [`list()`], with a flag of the verb that selects some of its rows.
pub(super) async fn list_only(
    api: Rc<Api>,
    mut call: Call,
    verb: &str,
    name: &str,
    flag: Option<&str>,
) -> Handled {
    // An empty name selects all.
    call.names.retain(|(_, name)| !name.is_empty());
    let mut request = call.request(verb);
    request
        .fields
        .0
        .extend(flag.map(|flag| (flag.to_owned(), true.into())));
    let mut rows = api.rows(&call, request).await?;
    let (user, catalog) = (user_of(&call)?, api.broker.catalog());
    rows.retain(|row| {
        row["vhost"]
            .as_str()
            .is_none_or(|vhost| user.may_see_vhost(vhost, &catalog))
    });
    listed(&call, rows, name).await
}

/// Responds with all of the verb's rows, whatever the query says.
pub(super) async fn all(api: Rc<Api>, call: Call, verb: &str) -> Handled {
    Ok(Response::json(
        &api.rows(&call, call.request(verb)).await?.into(),
    ))
}

/// Responds with the verb's first row, or 404.
pub async fn one(api: Rc<Api>, call: Call, verb: &str) -> Handled {
    api.rows(&call, call.request(verb))
        .await?
        .first()
        .map(Response::json)
        .ok_or_else(Response::not_found)
}

/// Performs the verb, and responds with 204.
pub async fn run(api: Rc<Api>, call: Call, verb: &str, body: &str) -> Handled {
    api.check_path(&call)?;
    api.change(&call, call.request_with(verb, body)?).await
}
