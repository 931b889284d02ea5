//! `/openapi.json`: the description of all endpoints, generated from their declarations.

use axum::Json;
use axum::response::IntoResponse;
use quorumfs_api::endpoints;

pub(super) fn routes() -> super::Routes {
    super::Routes::default().serve(endpoints::GetOpenApi::ROUTE, openapi)
}

/// Serves `GetOpenApi`.
async fn openapi() -> impl IntoResponse {
    Json(endpoints::document())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// Appends the calls that add a route to an axum router in the sources below `folder`, tests left out.
    fn raw_routes_in(folder: &Path, found: &mut Vec<String>) {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                raw_routes_in(&path, found);
            } else if !path.ends_with("tests.rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
                for call in [".route(", ".route_service(", ".nest(", ".nest_service("] {
                    let calls = code.split(call).skip(1);
                    found.extend(calls.map(|rest| rest.split(',').next().unwrap().trim().to_string()));
                }
            }
        }
    }

    /// `Routes` takes only declared endpoints, but the outer layers need the router inside it.
    #[test]
    fn only_webdav_is_served_without_a_declaration() {
        let mut found = Vec::new();
        for sources in ["src", "../gateway/src", "../src"] {
            raw_routes_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join(sources), &mut found);
        }
        found.sort();
        // The last one is in `Routes`.
        assert_eq!(
            found,
            [
                r#""/""#,
                r#""/dav""#,
                r#""/dav/""#,
                r#""/dav/{*path}""#,
                "&pattern"
            ]
        );
    }
}
