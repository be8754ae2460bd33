//! Users, their permissions and their limits.

use std::rc::Rc;

use warren_api::Reply as _;
use warren_operations::accounts::limits::{ClearUserLimits, DescribeUserLimits, SetUserLimit};
use warren_operations::accounts::permissions::{ClearPermissions, ListPermissions, SetPermissions};
use warren_operations::accounts::rights::ListOwnRights;
use warren_operations::accounts::topic_permissions::{
    ClearTopicPermissions, ListTopicPermissions, SetTopicPermissions,
};
use warren_operations::accounts::users::{DeleteUser, DeleteUsers, DescribeUsers, PutUser};

use crate::Api;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::{PathCheck, Routes, respond};

/// RabbitMQ's response to a grant for a virtual host or a user that does not exist.
const NO_GRANTEE: PathCheck =
    PathCheck::Responds(|| Response::bad_request("vhost_or_user_not_found"));

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<DescribeUsers>("/users");
    routes.get::<DescribeUsers>("/users/without-permissions").adjust(|users| users.without_permissions = true);
    routes.post::<DeleteUsers>("/users/bulk-delete");
    routes.get::<DescribeUsers>("/users/{user}").first_row();
    routes.put::<PutUser>("/users/{user}").path_check(PathCheck::Skipped);
    routes.delete::<DeleteUser>("/users/{user}");

    routes.get::<ListPermissions>("/permissions");
    routes.get::<ListPermissions>("/users/{user}/permissions");
    routes.get::<ListPermissions>("/vhosts/{vhost}/permissions");
    routes.get::<ListPermissions>("/permissions/{vhost}/{user}").first_row();
    routes.put::<SetPermissions>("/permissions/{vhost}/{user}").path_check(NO_GRANTEE);
    routes.delete::<ClearPermissions>("/permissions/{vhost}/{user}");
    routes.get::<ListOwnRights>("/warren/rights").all_rows();

    routes.get::<ListTopicPermissions>("/topic-permissions");
    routes.get::<ListTopicPermissions>("/users/{user}/topic-permissions");
    routes.get::<ListTopicPermissions>("/vhosts/{vhost}/topic-permissions");
    routes.get::<ListTopicPermissions>("/topic-permissions/{vhost}/{user}").handler(some_topic_permissions);
    routes.put::<SetTopicPermissions>("/topic-permissions/{vhost}/{user}").path_check(NO_GRANTEE);
    routes.delete::<ClearTopicPermissions>("/topic-permissions/{vhost}/{user}");
    routes.delete::<ClearTopicPermissions>("/topic-permissions/{vhost}/{user}/{exchange}");

    routes.get::<DescribeUserLimits>("/user-limits");
    // The operation looks for the user itself, so that only those who may ask learn who exists.
    routes.get::<DescribeUserLimits>("/user-limits/{user}").path_check(PathCheck::Skipped);
    routes.put::<SetUserLimit>("/user-limits/{user}/{limit}");
    routes.delete::<ClearUserLimits>("/user-limits/{user}/{limit}");
}

/// Responds with a row for each exchange, or with 404 if there is none.
async fn some_topic_permissions(
    api: Rc<Api>,
    call: Call,
    listing: ListTopicPermissions,
) -> Handled {
    let rows = api.perform(&call, listing).await?;
    if rows.is_empty() {
        return Err(Response::not_found());
    }
    respond(&call, rows.into_answer()).await
}
