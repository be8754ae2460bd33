//! The cluster's events and the audit trail.

use warren_operations::events::list::ListEvents;

use crate::route::Routes;

const FILTERS: &[&str] = &["source", "user", "operation", "in_vhost", "object", "count"];

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<ListEvents>("/warren/events").query(FILTERS).all_rows().adjust(|list| list.with_records = true);
}
