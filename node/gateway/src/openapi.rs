//! Helps to declare each route once: the `#[utoipa::path]` of its handler feeds both the router and the
//! OpenAPI document.

use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};

/// Serves the `routes` of `/NAME/{*path}` also at `/NAME` with each of `endings`, because a wildcard does not
/// match an empty path.
pub fn with_empty_path<S: Clone + Send + Sync + 'static>(
    routes: UtoipaMethodRouter<S>,
    endings: &[&str],
) -> OpenApiRouter<S> {
    let (_, described, handlers) = &routes;
    let mut router = OpenApiRouter::new();
    for path in described.paths.keys() {
        for ending in endings {
            router = router.route(&path.replace("/{*path}", ending), handlers.clone());
        }
    }
    router.routes(routes)
}
