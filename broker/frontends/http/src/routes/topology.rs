//! Virtual hosts, exchanges, bindings, policies and parameters.

use std::rc::Rc;

use warren_api::Access;
use warren_operations::findings::FindingRow;
use warren_operations::statistics::SampleParameters;
use warren_operations::topology::bindings::listing::{
    DescribeBinding, DescribeBindings, DescribeBindingsBetween, DescribeBindingsFromExchange,
    DescribeBindingsToExchange, DescribeBindingsToQueue,
};
use warren_operations::topology::bindings::{DeclareBinding, DeleteBindingByKey};
use warren_operations::topology::exchanges::listing::{DescribeExchange, DescribeExchanges};
use warren_operations::topology::exchanges::{DeclareExchange, DeleteExchange};
use warren_operations::topology::limits::{ClearVhostLimit, DescribeVhostLimits, SetVhostLimit};
use warren_operations::topology::parameters::listing::{
    DescribeGlobalParameters, DescribeParameters,
};
use warren_operations::topology::parameters::{
    DeleteGlobalParameter, DeleteParameter, PutGlobalParameter, PutParameter, access_to_change,
};
use warren_operations::topology::policies::listing::{DescribeOperatorPolicies, DescribePolicies};
use warren_operations::topology::policies::{
    DeleteOperatorPolicy, DeletePolicy, PutOperatorPolicy, PutPolicy,
};
use warren_operations::topology::routing::RouteMessage;
use warren_operations::topology::vhosts::listing::{DescribeVhost, DescribeVhosts};
use warren_operations::topology::vhosts::{
    DeleteVhost, DescribeDeletionProtection, PutVhost, SetDeletionProtection, StartVhost,
};

use crate::Api;
use crate::request::Call;
use crate::response::{ErrorBody, Handled, Response};
use crate::route::{PathCheck, Routes};

/// RabbitMQ's response to a policy or a parameter for a virtual host that does not exist.
const NO_VHOST: PathCheck = PathCheck::Responds(|| Response::missing("vhost_not_found"));

const SAMPLES: &[&str] = SampleParameters::NAMES;
const BINDING_BODY: &[&str] = &["routing_key", "arguments"];
const POLICY_BODY: &[&str] = &["pattern", "definition", "apply-to", "priority"];
const EXPLAINED: &str = "With `explain`: what the policy does.";

pub(super) fn add(routes: &mut Routes) {
    add_vhosts(routes);
    add_exchanges(routes);
    add_bindings(routes);
    add_policies(routes);
    add_parameters(routes);
}

#[rustfmt::skip]
fn add_vhosts(routes: &mut Routes) {
    routes.get::<DescribeVhosts>("/vhosts").rest_from_query().heavy();
    routes.get::<DescribeVhost>("/vhosts/{vhost}").rest_from_query().with_columns();
    routes.put::<PutVhost>("/vhosts/{vhost}").lenient_body().path_check(PathCheck::Skipped);
    routes.delete::<DeleteVhost>("/vhosts/{vhost}").handler(delete_vhost)
        .responds::<ErrorBody<'_>>(412, "The virtual host is protected from deletion.");
    routes.get::<DescribeDeletionProtection>("/vhosts/{vhost}/deletion/protection");
    routes.post::<SetDeletionProtection>("/vhosts/{vhost}/deletion/protection").no_body().adjust(|change| change.is_protected = true);
    routes.delete::<SetDeletionProtection>("/vhosts/{vhost}/deletion/protection");
    routes.post::<StartVhost>("/vhosts/{vhost}/start/{node}");

    routes.get::<DescribeVhostLimits>("/vhost-limits");
    routes.get::<DescribeVhostLimits>("/vhost-limits/{vhost}");
    routes.put::<SetVhostLimit>("/vhost-limits/{vhost}/{limit}");
    routes.delete::<ClearVhostLimit>("/vhost-limits/{vhost}/{limit}");
}

#[rustfmt::skip]
fn add_exchanges(routes: &mut Routes) {
    routes.get::<DescribeExchanges>("/exchanges").query(SAMPLES).heavy();
    routes.get::<DescribeExchanges>("/exchanges/{vhost}").rest_from_query().heavy();
    routes.get::<DescribeExchange>("/exchanges/{vhost}/{exchange}").rest_from_query().with_columns();
    routes.put::<DeclareExchange>("/exchanges/{vhost}/{exchange}").lenient_body().path_check(PathCheck::Skipped);
    routes.delete::<DeleteExchange>("/exchanges/{vhost}/{exchange}").query(&["if-unused"]).handler(delete_exchange);
    routes.post::<RouteMessage>("/warren/exchanges/{vhost}/{exchange}/route").only_reads().path_check(PathCheck::Skipped).all_rows();
}

/// The operations themselves say what happens if a queue or an exchange does not exist.
#[rustfmt::skip]
fn add_bindings(routes: &mut Routes) {
    routes.get::<DescribeBindings>("/bindings").heavy();
    routes.get::<DescribeBindings>("/bindings/{vhost}").heavy();
    routes.get::<DescribeBindingsToQueue>("/queues/{vhost}/{queue}/bindings").path_check(PathCheck::Skipped).heavy();
    routes.get::<DescribeBindingsFromExchange>("/exchanges/{vhost}/{exchange}/bindings/source").path_check(PathCheck::Skipped).heavy();
    routes.get::<DescribeBindingsToExchange>("/exchanges/{vhost}/{exchange}/bindings/destination").path_check(PathCheck::Skipped).heavy();

    routes.get::<DescribeBindingsBetween>("/bindings/{vhost}/e/{source}/q/{queue}").path_check(PathCheck::Skipped).heavy();
    routes.post::<DeclareBinding>("/bindings/{vhost}/e/{source}/q/{queue}").body(BINDING_BODY).lenient_body().path_check(PathCheck::Skipped).handler(declare_binding)
        .responds_empty(201, "The binding exists.").with_location().never_responds(204);
    routes.get::<DescribeBinding>("/bindings/{vhost}/e/{source}/q/{queue}/{properties}");
    routes.delete::<DeleteBindingByKey>("/bindings/{vhost}/e/{source}/q/{queue}/{properties}");

    routes.get::<DescribeBindingsBetween>("/bindings/{vhost}/e/{source}/e/{exchange}").path_check(PathCheck::Skipped).heavy();
    routes.post::<DeclareBinding>("/bindings/{vhost}/e/{source}/e/{exchange}").body(BINDING_BODY).lenient_body().path_check(PathCheck::Skipped).handler(declare_binding)
        .responds_empty(201, "The binding exists.").with_location().never_responds(204);
    routes.get::<DescribeBinding>("/bindings/{vhost}/e/{source}/e/{exchange}/{properties}");
    routes.delete::<DeleteBindingByKey>("/bindings/{vhost}/e/{source}/e/{exchange}/{properties}");
}

#[rustfmt::skip]
fn add_policies(routes: &mut Routes) {
    routes.get::<DescribePolicies>("/policies");
    routes.get::<DescribePolicies>("/policies/{vhost}");
    routes.get::<DescribePolicies>("/policies/{vhost}/{policy}").first_row();
    routes.put::<PutPolicy>("/policies/{vhost}/{policy}").body(POLICY_BODY).query(&["explain"]).path_check(NO_VHOST).all_rows().heavy()
        .responds::<Vec<FindingRow>>(200, EXPLAINED);
    routes.delete::<DeletePolicy>("/policies/{vhost}/{policy}").heavy();

    routes.get::<DescribeOperatorPolicies>("/operator-policies");
    routes.get::<DescribeOperatorPolicies>("/operator-policies/{vhost}");
    routes.get::<DescribeOperatorPolicies>("/operator-policies/{vhost}/{policy}").first_row();
    routes.put::<PutOperatorPolicy>("/operator-policies/{vhost}/{policy}").body(POLICY_BODY).query(&["explain"]).path_check(NO_VHOST).all_rows()
        .responds::<Vec<FindingRow>>(200, EXPLAINED);
    routes.delete::<DeleteOperatorPolicy>("/operator-policies/{vhost}/{policy}");
}

#[rustfmt::skip]
fn add_parameters(routes: &mut Routes) {
    routes.get::<DescribeParameters>("/parameters");
    routes.get::<DescribeParameters>("/parameters/{component}");
    routes.get::<DescribeParameters>("/parameters/{component}/{vhost}");
    routes.get::<DescribeParameters>("/parameters/{component}/{vhost}/{name}").first_row();
    routes.put::<PutParameter>("/parameters/{component}/{vhost}/{name}").access_by_names(parameter_access).path_check(NO_VHOST);
    routes.delete::<DeleteParameter>("/parameters/{component}/{vhost}/{name}").access_by_names(parameter_access);

    routes.get::<DescribeGlobalParameters>("/global-parameters");
    routes.get::<DescribeGlobalParameters>("/global-parameters/{name}").first_row();
    routes.put::<PutGlobalParameter>("/global-parameters/{name}").access_by_names(parameter_access);
    routes.delete::<DeleteGlobalParameter>("/global-parameters/{name}").access_by_names(parameter_access);
}

fn parameter_access(call: &Call) -> Access {
    access_to_change(call.name("component"), call.name("name"))
}

/// Responds with 412 if the virtual host is protected from deletion.
async fn delete_vhost(api: Rc<Api>, call: Call, deletion: DeleteVhost) -> Handled {
    call.check_body("delete")?;
    let name = deletion.vhost.clone();
    let Err(refusal) = api.perform(&call, deletion).await else {
        return Ok(Response::done());
    };

    let vhost = api.broker.view().vhost(&name);
    if vhost.is_some_and(|vhost| vhost.is_protected) {
        let text = format!(
            "Refusing to delete virtual host '{name}' because it is protected from deletion"
        );
        return Err(Response::error(412, "precondition_failed", text));
    }
    Err(refusal)
}

/// Refuses a condition in the body, where it would have no effect.
async fn delete_exchange(api: Rc<Api>, call: Call, deletion: DeleteExchange) -> Handled {
    call.check_body("delete")?;
    api.perform(&call, deletion).await?;
    Ok(Response::done())
}

/// Responds with the binding's URL in the header `location`.
async fn declare_binding(api: Rc<Api>, call: Call, binding: DeclareBinding) -> Handled {
    let declared = api.perform(&call, binding).await?;
    Ok(Response::put(true).with("location", declared.location))
}
