//! The check of a caller's access that comes before the request's body is read.

use hyper::Method;
pub use warren_api::Access;
use warren_api::{Caller, Details, Failure, Scope};
use warren_machines::auth::{HttpCaller, PermissionCheck};
use warren_machines::metadata::Catalog;

use super::Api;
use super::request::Call;
use super::response::Response;
use super::route::Route;

impl Api {
    /// Checks the caller's tags, and its access to the virtual host in the path. The operation is
    /// checked again when it is performed, by its own scope.
    pub(super) async fn authorize(&self, route: &Route, call: &mut Call) -> Result<(), Response> {
        let mut caller = call.caller();
        let mut scopes = vec![Scope::Cluster];
        if call.has_name("vhost") {
            scopes.push(Scope::Vhost(call.name("vhost")));
        } else if route.shows_vhosts() {
            scopes.push(Scope::VisibleVhosts);
        }
        // RabbitMQ's console names its selected virtual host in this header.
        let is_about_policies = matches!(
            route.access,
            Access::Policymaker | Access::PolicymakerOrMonitoring
        );
        if let Some(vhost) = call.header("x-vhost")
            && (call.has_name("vhost") || is_about_policies)
        {
            scopes.push(Scope::Vhost(vhost));
        }
        for scope in scopes {
            let authority = &self.broker.authority;
            if let Err(failure) = authority.authorize(&mut caller, route.access, scope).await {
                self.record_refusal(route, call, &failure);
                return Err(failure.into());
            }
        }

        // Keep what a login backend has answered.
        if let (Some(login), Caller::User(user)) = (&mut call.login, caller) {
            login.user = user;
        }
        Ok(())
    }

    /// Adds a refused change to the audit trail. Its body is not read, so the record has only the
    /// names in its path, and any method but `GET` counts as a change.
    fn record_refusal(&self, route: &Route, call: &Call, failure: &Failure) {
        let Some(operation) = &route.operation else {
            return;
        };
        if route.method == Method::GET {
            return;
        }

        let mut scope = Scope::Cluster;
        let mut details = Details::new();
        for (key, name) in &call.names {
            if *key == "vhost" {
                scope = Scope::Vhost(name);
            } else {
                details = details.with(key, name);
            }
        }
        let trail = self.broker.handlers().audit_trail();
        trail.record_refusal(operation.name, &call.caller(), scope, details, failure);
    }

    // LEGACY: all below goes. Operations use `Caller` and `Authority`.
    pub async fn check_all(
        &self,
        user: &HttpCaller,
        vhost: &str,
        all: &[PermissionCheck<&str>],
    ) -> Result<(), Response> {
        let caller = Caller::User(user.clone());
        Ok(self
            .broker
            .authority
            .check_permissions(&caller, vhost, all)
            .await?)
    }
}

pub(super) fn is_monitor(user: &HttpCaller) -> bool {
    user.has_tag("monitoring") || is_administrator(user)
}

pub(super) fn is_administrator(user: &HttpCaller) -> bool {
    user.has_tag("administrator")
}

pub(super) fn may_list(user: &HttpCaller, vhost: &str, catalog: &Catalog) -> bool {
    is_monitor(user) || user.may_see_vhost(vhost, catalog)
}

pub fn user_of(call: &Call) -> Result<&HttpCaller, Response> {
    let login = call.login.as_ref();
    login
        .map(|login| &login.user)
        .ok_or_else(|| Response::not_authorised("Not management user"))
}
