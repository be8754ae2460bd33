//! LEGACY: the routes that are no operations yet.

#![allow(unused_imports, reason = "legacy")]

use super::console::{messages as browsing, queues as queue_table, search};
use super::routes::LegacyRoute;
use super::{queues, verbs};
use crate::routes;

#[rustfmt::skip]
pub(super) static ROUTES: &[LegacyRoute] = routes! {


    heavy GET "/queues" Management queues::list "Queues";
    heavy GET "/queues/detailed" Management queues::list "Queues";
    heavy GET "/queues/{vhost}" Management queues::list "Queues of a virtual host";
    heavy GET "/queues/{vhost}/{queue}" Management queues::one "One queue, with its consumers";
    small PUT "/queues/{vhost}/{queue}" Management queues::put "Declare a queue";
    small DELETE "/queues/{vhost}/{queue}" Management queues::delete "Delete a queue";
    small DELETE "/queues/{vhost}/{queue}/contents" Management queues::purge "Delete the ready messages of a queue";



    heavy GET "/warren/queues" Management queue_table::queues "One screen of the queues, searched, sorted, and with what needs attention";
    heavy GET "/warren/queues/{vhost}/{queue}/findings" Management browsing::findings "Why the messages of a queue move or do not";
    small GET "/warren/queues/{vhost}/{queue}/settings" Management verbs::all("list_queue_settings") "The settings that a queue obeys, and where they come from";

    heavy GET "/warren/queues/{vhost}/{queue}/message-groups" Management browsing::message_groups "The largest message groups of a queue";
    heavy GET "/warren/ended-queues" Management verbs::list("list_ended_queues", "name") "Deleted queues that still hand on dead letters";
    small DELETE "/warren/ended-queues/{vhost}/{id}" Administrator verbs::run("discard_ended_queue", "") "Remove one with its dead letters";
    small GET "/warren/search" Management search::search "Anything with a name that contains a text";



};
