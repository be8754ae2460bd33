//! LEGACY: the routes that are no operations yet.

#![allow(unused_imports, reason = "legacy")]

use super::console::{inspect, messages as browsing, queues as queue_table, search};
use super::routes::LegacyRoute;
use super::{bindings, connections, definitions, exchanges, policies, queues, verbs, vhosts};
use crate::routes;

#[rustfmt::skip]
pub(super) static ROUTES: &[LegacyRoute] = routes! {

    heavy GET "/vhosts" Management vhosts::list "Virtual hosts";
    small GET "/vhosts/{vhost}" Administrator vhosts::one "One virtual host";
    small PUT "/vhosts/{vhost}" Administrator vhosts::put "Create or change a virtual host";
    small DELETE "/vhosts/{vhost}" Administrator vhosts::delete "Delete a virtual host with all that it holds";
    small GET "/vhosts/{vhost}/deletion/protection" Administrator vhosts::protection "Whether it cannot be deleted";
    small POST "/vhosts/{vhost}/deletion/protection" Administrator vhosts::protect(true) "Protect it from deletion";
    small DELETE "/vhosts/{vhost}/deletion/protection" Administrator vhosts::protect(false) "Lift the protection";
    small POST "/vhosts/{vhost}/start/{node}" Administrator vhosts::start "Start it on a node";
    heavy GET "/vhosts/{vhost}/connections" ManagementOrGlobalMonitoring connections::list "Connections to a virtual host";
    heavy GET "/vhosts/{vhost}/channels" ManagementOrGlobalMonitoring connections::channels "Channels in a virtual host";
    small GET "/vhost-limits" Management vhosts::limits "Limits of virtual hosts";
    small GET "/vhost-limits/{vhost}" ManagementOrGlobalMonitoring vhosts::limits "Limits of one virtual host";
    small PUT "/vhost-limits/{vhost}/{limit}" Administrator vhosts::set_limit "Set a limit: max-connections or max-queues";
    small DELETE "/vhost-limits/{vhost}/{limit}" Administrator vhosts::clear_limit "Lift a limit";


    heavy GET "/queues" Management queues::list "Queues";
    heavy GET "/queues/detailed" Management queues::list "Queues";
    heavy GET "/queues/{vhost}" Management queues::list "Queues of a virtual host";
    heavy GET "/queues/{vhost}/{queue}" Management queues::one "One queue, with its consumers";
    small PUT "/queues/{vhost}/{queue}" Management queues::put "Declare a queue";
    small DELETE "/queues/{vhost}/{queue}" Management queues::delete "Delete a queue";
    small DELETE "/queues/{vhost}/{queue}/contents" Management queues::purge "Delete the ready messages of a queue";
    heavy GET "/queues/{vhost}/{queue}/bindings" Management bindings::of_queue "Bindings to a queue";

    heavy GET "/exchanges" Management exchanges::list "Exchanges";
    heavy GET "/exchanges/{vhost}" Management exchanges::list "Exchanges of a virtual host";
    small GET "/exchanges/{vhost}/{exchange}" Management exchanges::one "One exchange";
    small PUT "/exchanges/{vhost}/{exchange}" Management exchanges::put "Declare an exchange";
    small DELETE "/exchanges/{vhost}/{exchange}" Management exchanges::delete "Delete an exchange";
    heavy GET "/exchanges/{vhost}/{exchange}/bindings/source" Management bindings::of_source "Bindings that lead out of an exchange";
    heavy GET "/exchanges/{vhost}/{exchange}/bindings/destination" Management bindings::of_exchange "Bindings to an exchange";

    heavy GET "/bindings" Management bindings::list "Bindings";
    heavy GET "/bindings/{vhost}" Management bindings::list "Bindings of a virtual host";
    heavy GET "/bindings/{vhost}/e/{source}/q/{queue}" Management bindings::between "Bindings between an exchange and a queue";
    small POST "/bindings/{vhost}/e/{source}/q/{queue}" Management bindings::bind "Bind a queue";
    small GET "/bindings/{vhost}/e/{source}/q/{queue}/{properties}" Management bindings::one "One binding";
    small DELETE "/bindings/{vhost}/e/{source}/q/{queue}/{properties}" Management bindings::unbind "Delete a binding";
    heavy GET "/bindings/{vhost}/e/{source}/e/{exchange}" Management bindings::between "Bindings between two exchanges";
    small POST "/bindings/{vhost}/e/{source}/e/{exchange}" Management bindings::bind "Bind an exchange";
    small GET "/bindings/{vhost}/e/{source}/e/{exchange}/{properties}" Management bindings::one "One binding";
    small DELETE "/bindings/{vhost}/e/{source}/e/{exchange}/{properties}" Management bindings::unbind "Delete a binding";

    heavy GET "/connections" Management connections::list "Client connections";
    heavy GET "/connections/{connection}" Management connections::one "One connection";
    heavy DELETE "/connections/{connection}" Management connections::close "Close a connection";
    heavy GET "/connections/{connection}/channels" Management connections::channels "Channels of a connection";
    heavy GET "/connections/{connection}/sessions" Management connections::sessions "AMQP 1.0 sessions of a connection";
    heavy GET "/connections/username/{user}" Management connections::of_user "Connections of a user";
    small DELETE "/connections/username/{user}" Management connections::close_of_user "Close all connections of a user";
    heavy GET "/channels" Management connections::channels "Channels";
    heavy GET "/channels/{channel}" Management connections::channel "One channel";
    heavy GET "/consumers" Management connections::consumers "Consumers";
    heavy GET "/consumers/{vhost}" Management connections::consumers "Consumers in a virtual host";

    small GET "/policies" Management policies::list(false) "Policies";
    small GET "/policies/{vhost}" Management policies::list(false) "Policies of a virtual host";
    small GET "/policies/{vhost}/{policy}" Management verbs::one("list_policies") "One policy";
    heavy PUT "/policies/{vhost}/{policy}" Policymaker policies::put("set_policy", "list_policies") "Set a policy";
    heavy DELETE "/policies/{vhost}/{policy}" Policymaker verbs::delete("clear_policy", "list_policies") "Delete a policy";
    small GET "/operator-policies" Management policies::list(true) "Operator policies";
    small GET "/operator-policies/{vhost}" Management policies::list(true) "Operator policies of a virtual host";
    small GET "/operator-policies/{vhost}/{policy}" Management verbs::one("list_operator_policies") "One operator policy";
    small PUT "/operator-policies/{vhost}/{policy}" Administrator policies::put("set_operator_policy", "list_operator_policies") "Set an operator policy";
    small DELETE "/operator-policies/{vhost}/{policy}" Administrator verbs::delete("clear_operator_policy", "list_operator_policies") "Delete an operator policy";
    small GET "/parameters" Policymaker verbs::list("list_parameters", "name") "Parameters of components";
    small GET "/parameters/{component}" Policymaker verbs::list("list_parameters", "name") "Parameters of a component";
    small GET "/parameters/{component}/{vhost}" Policymaker verbs::list("list_parameters", "name") "The same in one virtual host";
    small GET "/parameters/{component}/{vhost}/{name}" Policymaker verbs::one("list_parameters") "One parameter";
    small PUT "/parameters/{component}/{vhost}/{name}" Policymaker policies::put_parameter("list_parameters") "Set a parameter";
    small DELETE "/parameters/{component}/{vhost}/{name}" Policymaker policies::delete_parameter("list_parameters") "Delete a parameter";
    small GET "/global-parameters" Policymaker verbs::list("list_global_parameters", "name") "Parameters of the cluster";
    small GET "/global-parameters/{name}" Policymaker verbs::one("list_global_parameters") "One parameter of the cluster";
    small PUT "/global-parameters/{name}" Policymaker policies::put_parameter("list_global_parameters") "Set a parameter of the cluster";
    small DELETE "/global-parameters/{name}" Policymaker policies::delete_parameter("list_global_parameters") "Delete a parameter of the cluster";

    heavy GET "/definitions" Administrator definitions::export "All definitions of the cluster";
    large POST "/definitions" Administrator definitions::import "Import definitions";
    heavy GET "/definitions/{vhost}" Administrator definitions::export "Definitions of a virtual host";
    large POST "/definitions/{vhost}" Administrator definitions::import "Import definitions into a virtual host";
    heavy GET "/all-configuration" Administrator definitions::export "The older name of definitions";
    large POST "/all-configuration" Administrator definitions::import "The older name of definitions";

    heavy GET "/warren/queues" Management queue_table::queues "One screen of the queues, searched, sorted, and with what needs attention";
    heavy GET "/warren/queues/{vhost}/{queue}/findings" Management browsing::findings "Why the messages of a queue move or do not";
    small GET "/warren/queues/{vhost}/{queue}/settings" Management verbs::all("list_queue_settings") "The settings that a queue obeys, and where they come from";

    heavy GET "/warren/queues/{vhost}/{queue}/message-groups" Management browsing::message_groups "The largest message groups of a queue";
    heavy GET "/warren/ended-queues" Management verbs::list("list_ended_queues", "name") "Deleted queues that still hand on dead letters";
    small DELETE "/warren/ended-queues/{vhost}/{id}" Administrator verbs::run("discard_ended_queue", "") "Remove one with its dead letters";
    small POST "/warren/exchanges/{vhost}/{exchange}/route" Management inspect::route "Where a message would go, without publishing it";
    heavy GET "/warren/migrations" Administrator verbs::all("migrate") "The progress of virtual hosts that move in from RabbitMQ";
    small GET "/warren/rights" Management inspect::rights "What the user may do in each virtual host";
    small GET "/warren/search" Management search::search "Anything with a name that contains a text";



};
