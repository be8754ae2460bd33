//! The check of a caller's access that comes before the request's body is read.

use warren_api::{Access, Caller, Details, Failure, Scope};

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

        if let Some(access_by_names) = route.access_by_names
            && let Err(failure) = access_by_names(call).check_tags(&caller)
        {
            self.record_refusal(route, call, &failure);
            return Err(failure.into());
        }

        // Keep what a login backend has answered.
        if let (Some(login), Caller::User(user)) = (&mut call.login, caller) {
            login.user = user;
        }
        Ok(())
    }

    /// Adds a refused change to the audit trail. Its body is not read, so the record has only the
    /// names in its path.
    fn record_refusal(&self, route: &Route, call: &Call, failure: &Failure) {
        if !route.is_change {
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
        trail.record_refusal(
            route.signature.name,
            &call.caller(),
            scope,
            details,
            failure,
        );
    }
}
