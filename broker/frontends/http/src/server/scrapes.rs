//! Answers the requests on the ports for Prometheus.

use std::net::IpAddr;
use std::rc::Rc;

use axum::extract::Request;
use axum::response::IntoResponse as _;
use axum::routing::{MethodRouter, get};
use hyper::header::AUTHORIZATION;
use send_wrapper::SendWrapper;
use warren_api::Caller;
use warren_cluster::admission::source_address_of;
use warren_config::Prometheus;

use super::connection::Connection;
use crate::body::{self, ChunkSink, accepts_gzip};
use crate::permits::{self, Permits};
use crate::request::parameters;
use crate::response::{Handled, HttpResponse, Response};
use crate::{Api, metrics};

/// How many per-object scrapes may be in progress.
const SCRAPES_MAX: usize = 8;
const SCRAPES_PER_ADDRESS_MAX: usize = 2;

struct Scrapes {
    api: Rc<Api>,
    options: Prometheus,
    /// Permits for per-object scrapes. They are separate from those of users, which strangers must
    /// not use up.
    permits: Permits<IpAddr>,
}

/// The service that answers scrapes.
pub(super) fn service(api: &Rc<Api>, options: Prometheus) -> MethodRouter {
    let scrapes = SendWrapper::new(Rc::new(Scrapes {
        api: Rc::clone(api),
        options,
        permits: Permits::new(SCRAPES_MAX, SCRAPES_PER_ADDRESS_MAX),
    }));
    let serve = move |request: Request| SendWrapper::new(scrapes.take().serve(request));
    let refuse = async || {
        Response::method_not_allowed()
            .with("allow", "GET, HEAD")
            .into_response()
    };
    get(serve).fallback(refuse)
}

impl Scrapes {
    async fn serve(self: Rc<Self>, request: Request) -> HttpResponse {
        let (Ok(response) | Err(response)) = self.answer(&request).await;
        response.encode(accepts_gzip(request.headers()))
    }

    async fn answer(&self, request: &Request) -> Handled {
        let peer = Connection::of(request).peer;
        if self.options.authentication {
            Box::pin(self.check_monitor(peer, request)).await?;
        }

        let uri = request.uri();
        let path = uri
            .path()
            .strip_prefix(&self.options.path)
            .ok_or_else(Response::not_found)?;
        let parameters = parameters(uri.query().unwrap_or_default());
        let wanted =
            metrics::Selection::read(path, &parameters, self.options.return_per_object_metrics)?;

        let mut permit = None;
        if wanted.per_object {
            permit = Some(Rc::new(
                self.permits.acquire(source_address_of(peer), 1).await,
            ));
        }

        let outlet = ChunkSink::default();
        let writing = Box::pin(metrics::write(Rc::clone(&self.api), wanted, outlet.clone()));
        let response = permits::run(permit, body::run_until_first_chunk(writing, outlet)).await?;
        Ok(response.with("content-type", "text/plain; version=0.0.4"))
    }

    /// Fails unless the request has the credentials of a user with the tag `monitoring`.
    async fn check_monitor(&self, peer: IpAddr, request: &Request) -> Result<(), Response> {
        let header = request.headers().get(AUTHORIZATION);
        let header = header.and_then(|value| value.to_str().ok());
        let login = self.api.log_in(peer, header, None, true).await?;
        if !Caller::User(login.user).is_monitor() {
            return Err(Response::not_authorised("Not monitor user"));
        }
        Ok(())
    }
}
