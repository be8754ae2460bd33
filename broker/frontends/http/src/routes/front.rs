//! The routes that the HTTP front answers itself: signing in, and the API's description.

use hyper::Method;

use crate::description::GetDescription;
use crate::route::Routes;
use crate::sign_in::oauth::{FinishOAuth, GetAuthSettings, RenewOAuth, SignInRefusal, StartOAuth};
use crate::sign_in::{BeginSession, EndSession};

const NO_TOKEN: &str = "The sign-in is refused, or the user has no management tag.";

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.endpoint::<GetDescription>(Method::GET, "/");
    routes.endpoint::<GetDescription>(Method::GET, "/warren/openapi.json");

    routes.endpoint::<BeginSession>(Method::POST, "/warren/session");
    routes.endpoint::<EndSession>(Method::DELETE, "/warren/session")
        .checking_own_token()
        .responds_empty(204, "The token has ended, and there is no session at a provider to end.");

    routes.endpoint::<GetAuthSettings>(Method::GET, "/auth");
    routes.endpoint::<StartOAuth>(Method::POST, "/warren/oauth/start");
    routes.endpoint::<FinishOAuth>(Method::POST, "/warren/oauth/finish").responds::<SignInRefusal>(401, NO_TOKEN);
    routes.endpoint::<RenewOAuth>(Method::POST, "/warren/oauth/renew").responds::<SignInRefusal>(401, NO_TOKEN);
}
