//! The cluster as a whole, its nodes, and their logins.

use warren_operations::accounts::attempts::{
    ListLoginAttempts, ListLoginAttemptsBySource, ResetLoginAttempts,
};
use warren_operations::accounts::logins::{HashPassword, WhoAmI};
use warren_operations::node::about::{
    ListExtensions, SetClusterName, ShowAbout, ShowClusterName, ShowVersion,
};
use warren_operations::node::deprecated::{ListDeprecatedFeatures, ListUsedDeprecatedFeatures};
use warren_operations::node::environment::ShowEnvironment;
use warren_operations::node::listing::{ListNodes, ShowNode};
use warren_operations::node::logs::ListWarnings;
use warren_operations::node::memory::{ShowMemory, ShowRelativeMemory};
use warren_operations::node::overview::ShowOverview;
use warren_operations::statistics::ResetStatistics;

use crate::route::Routes;

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<ShowOverview>("/overview").rest_from_query().with_columns();
    routes.get::<ShowClusterName>("/cluster-name");
    routes.put::<SetClusterName>("/cluster-name");
    routes.get::<ShowVersion>("/version");
    routes.get::<ShowAbout>("/warren/about");
    routes.get::<ListExtensions>("/extensions").all_rows();
    routes.get::<ListDeprecatedFeatures>("/deprecated-features");
    routes.get::<ListUsedDeprecatedFeatures>("/deprecated-features/used");

    routes.get::<ListNodes>("/nodes").rest_from_query();
    routes.get::<ShowNode>("/nodes/{node}").rest_from_query().with_columns();
    routes.get::<ShowMemory>("/nodes/{node}/memory").checking_samples();
    routes.get::<ShowRelativeMemory>("/nodes/{node}/memory/relative").checking_samples();
    routes.get::<ShowEnvironment>("/config/effective");
    routes.get::<ListWarnings>("/warren/warnings").all_rows();
    routes.delete::<ResetStatistics>("/reset");
    routes.delete::<ResetStatistics>("/reset/{node}");

    routes.get::<WhoAmI>("/whoami");
    routes.get::<HashPassword>("/auth/hash_password/{password}");
    routes.get::<ListLoginAttempts>("/auth/attempts/{node}").all_rows();
    routes.delete::<ResetLoginAttempts>("/auth/attempts/{node}");
    routes.get::<ListLoginAttemptsBySource>("/auth/attempts/{node}/source").all_rows();
    routes.delete::<ResetLoginAttempts>("/auth/attempts/{node}/source");
}
