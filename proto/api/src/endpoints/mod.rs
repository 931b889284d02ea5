//! The declarations of all REST endpoints.
//!
//! A declaration gives an endpoint's method, path, required access, parameters, bodies and statuses, and
//! defines the type of its request. Everything else follows from it:
//!
//! - A node serves the request's [`Route`], and requires its [`RequiredAccess`].
//! - The command sends the [`Request`], and receives the declared response.
//! - [`document`] describes it in `/openapi.json`.
//!
//! Invariant: a [`Route`] comes only from a declaration, and a declaration without `requires` does not
//! compile. `declaration.rs` has the syntax.

mod backups;
mod certificates;
mod declaration;
mod description;
mod files;
mod healing;
mod internal;
mod journal;
mod membership;
mod metrics;
mod mounts;
mod node;
mod pages;
mod request;
mod route;
mod snapshots;
mod tokens;
mod users;

pub use self::backups::*;
pub use self::certificates::*;
pub use self::files::*;
pub use self::healing::*;
pub use self::internal::*;
pub use self::journal::*;
pub use self::membership::*;
pub use self::metrics::*;
pub use self::mounts::*;
pub use self::node::*;
pub use self::pages::*;
pub use self::request::{Argument, Encoded, Raw, Request};
pub use self::route::{BackupJobs, Method, Recorded, RequiredAccess, Route};
pub use self::snapshots::*;
pub use self::tokens::*;
pub use self::users::*;

use self::description::Declaration;

/// The endpoints in `/openapi.json`.
static DESCRIBED: &[&[Declaration]] = &[
    backups::DECLARATIONS,
    certificates::DECLARATIONS,
    files::DECLARATIONS,
    files::ALIASES,
    healing::DECLARATIONS,
    internal::DECLARATIONS,
    journal::DECLARATIONS,
    membership::DECLARATIONS,
    metrics::DECLARATIONS,
    mounts::DECLARATIONS,
    node::DECLARATIONS,
    snapshots::DECLARATIONS,
    tokens::DECLARATIONS,
    users::DECLARATIONS,
];

fn described() -> impl Iterator<Item = &'static Declaration> {
    DESCRIBED.iter().copied().flatten()
}

/// Returns the routes of all endpoints.
pub fn routes() -> impl Iterator<Item = &'static Route> {
    let all = described().chain(pages::DECLARATIONS);
    all.map(|declaration| declaration.route)
}

/// Returns the OpenAPI document.
pub fn document() -> utoipa::openapi::OpenApi {
    description::document(described())
}

#[cfg(test)]
mod tests;
