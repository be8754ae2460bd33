//! Shovels and federation links. Runtime parameters and policies define them.

use warren_operations::bridges::federation::{DescribeFederationLinks, RestartFederationLink};
use warren_operations::bridges::shovels::{
    DeleteShovelIfExists, DescribeShovels, RestartShovel, ShowShovel,
};

use crate::route::{PathCheck, Routes};

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<DescribeShovels>("/shovels").heavy();
    routes.get::<DescribeShovels>("/shovels/{vhost}").heavy();
    routes.get::<ShowShovel>("/shovels/vhost/{vhost}/{shovel}");
    routes.delete::<DeleteShovelIfExists>("/shovels/vhost/{vhost}/{shovel}").heavy().path_check(PathCheck::Skipped);
    routes.delete::<RestartShovel>("/shovels/vhost/{vhost}/{shovel}/restart").heavy();

    routes.get::<DescribeFederationLinks>("/federation-links").heavy();
    routes.get::<DescribeFederationLinks>("/federation-links/state/down").heavy().adjust(only_down);
    routes.get::<DescribeFederationLinks>("/federation-links/{vhost}").heavy();
    routes.get::<DescribeFederationLinks>("/federation-links/{vhost}/state/down").heavy().adjust(only_down);
    // The node is ignored, because the link may have moved since it was listed.
    routes.delete::<RestartFederationLink>("/federation-links/vhost/{vhost}/{id}/{node}/restart").heavy().ignoring(&["node"]);
}

fn only_down(links: &mut DescribeFederationLinks) {
    links.only_down = true;
}
