//! The router of the REST API, which takes only declared endpoints.
//!
//! Invariant: every handler is served under a [`Route`], and so has a required permission. No other module
//! adds a route to an axum router, except for those of WebDAV.

use std::convert::Infallible;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::handler::Handler;
use axum::response::IntoResponse;
use axum::routing::{self, MethodFilter, MethodRouter, on};
use quorumfs_api::endpoints::{Method, Route};
use tower::{Layer, Service};

/// Handlers of declared endpoints, which still need the state `S`.
#[derive(Clone)]
#[must_use]
pub struct Routes<S = ()>(Router<S>);

impl<S: Clone + Send + Sync + 'static> Default for Routes<S> {
    fn default() -> Self {
        Routes(Router::new())
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// Lets `handler` serve `route`.
    pub fn serve<T: 'static>(self, route: &Route, handler: impl Handler<T, S>) -> Self {
        self.add(route, on(filter_of(route), handler))
    }

    /// Like [`Routes::serve`], with a size limit for the body that overrides those of outer layers.
    pub fn serve_up_to<T: 'static>(self, route: &Route, handler: impl Handler<T, S>, bytes: usize) -> Self {
        self.merge(Routes::default().serve(route, handler).with_body_limit(bytes))
    }

    fn add(mut self, route: &Route, handler: MethodRouter<S>) -> Self {
        for pattern in route.patterns() {
            self.0 = self.0.route(&pattern, handler.clone());
        }
        self
    }

    /// Adds the routes of `other`.
    pub fn merge(self, other: Self) -> Self {
        Routes(self.0.merge(other.0))
    }

    /// Limits the size of the bodies that the present routes buffer, unless they have a limit.
    pub fn with_body_limit(self, bytes: usize) -> Self {
        self.layer(DefaultBodyLimit::max(bytes))
    }

    /// Wraps the present routes in `layer`.
    pub fn layer<L>(self, layer: L) -> Self
    where
        L: Layer<routing::Route> + Clone + Send + Sync + 'static,
        L::Service: Service<Request, Response: IntoResponse, Error = Infallible, Future: Send>,
        L::Service: Clone + Send + Sync + 'static,
    {
        Routes(self.0.layer(layer))
    }

    /// Gives the handlers their state.
    pub fn with_state(self, state: S) -> Routes {
        Routes(self.0.with_state(state))
    }

    /// Returns the finished router.
    pub fn into_router(self) -> Router<S> {
        self.0
    }
}

fn filter_of(route: &Route) -> MethodFilter {
    let filters = route.methods.iter().map(|method| match method {
        Method::Get => MethodFilter::GET,
        Method::Head => MethodFilter::HEAD,
        Method::Post => MethodFilter::POST,
        Method::Put => MethodFilter::PUT,
        Method::Delete => MethodFilter::DELETE,
    });
    filters
        .reduce(MethodFilter::or)
        .expect("a declaration has a method")
}
