//! `/` and `/browse/…`: the dashboard and the file browser.
//!
//! Both are one single-page application. Its scripts are embedded in the binary and call only this node.
//! There is no build step: `preact.js` (rendering) and `uplot.js` (plots) are the files that those projects
//! publish.

use std::sync::LazyLock;

use axum::extract::Path;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderMap};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use headers::{HeaderMapExt as _, IfNoneMatch};
use sha2::{Digest as _, Sha256};

use quorumfs_api::endpoints;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::routes::Routes;

/// The page may load only embedded assets and the files that it previews, even if a file name contains
/// markup.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
                      img-src 'self' data:; media-src 'self'; frame-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const PAGE: &str = include_str!("../../web/page.html");

macro_rules! assets {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../../web/", $name)))),*] };
}

/// The names and contents of the files under `/assets/`.
const ASSETS: &[(&str, &str)] = assets! {
    "app.js" "browser.js" "changes.js" "dashboard.js" "gallery.js" "health.js" "icons.js" "listing.js" "node.js"
    "past.js" "preact.js" "preview.js" "style.css" "uploads.js" "uplot.css" "uplot.js" "widgets.js"
    "access.js" "access-dialogs.js" "layout.js" "mounts.js" "share.js" "snapshot-dialogs.js" "snapshots.js"
    "alerts.js" "guest.js" "login.js" "people.js" "privacy.js"
};
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";

/// One entity tag for all assets, so that a browser never mixes assets from two versions.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut digest = Sha256::new();
    ASSETS.iter().for_each(|(_, text)| digest.update(text));
    format!("\"{}\"", hex::encode(&digest.finalize()[..8]))
});

/// Returns the routes of the pages.
pub fn routes() -> Routes {
    Routes::default()
        .serve(endpoints::GetDashboard::ROUTE, page)
        .serve(endpoints::GetBrowser::ROUTE, page)
        .serve(endpoints::GetAsset::ROUTE, asset)
}

/// Serves `GetDashboard` and `GetBrowser`.
pub(crate) async fn page() -> impl IntoResponse {
    (
        [
            (CONTENT_TYPE, "text/html; charset=utf-8"),
            (CONTENT_SECURITY_POLICY, POLICY),
            (CACHE_CONTROL, "no-cache"),
        ],
        PAGE,
    )
}

/// Serves `GetAsset`.
async fn asset(Path(name): Path<String>, uri: Uri, headers: HeaderMap) -> Result<Response, ApiError> {
    let asset = ASSETS.iter().find(|(known, _)| *known == name);
    let Some((_, text)) = asset else {
        let message = format!("there is no {}", uri.path());
        return Err(ErrorCode::NoSuchEndpoint.because(message));
    };
    let tag = VERSION.as_str();
    let known: Option<IfNoneMatch> = headers.typed_get();
    let version = VERSION
        .parse()
        .expect("hexadecimal digits in quotes are an entity tag");
    if known.is_some_and(|known| !known.precondition_passes(&version)) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, tag)]).into_response());
    }
    let media_type = if name.ends_with(".css") { CSS } else { JAVASCRIPT };
    let described = [
        (CONTENT_TYPE, media_type),
        (CACHE_CONTROL, "no-cache"),
        (ETAG, tag),
    ];
    Ok((described, *text).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;
    use axum::http::Request;
    use tower::ServiceExt as _;

    async fn get(path: &str, tag: &str) -> Response {
        let request = Request::get(path).header("if-none-match", tag);
        routes()
            .into_router()
            .oneshot(request.body(Body::empty()).unwrap())
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn pages_and_scripts_are_served() {
        for path in ["/", "/browse", "/browse/a%20b/c/"] {
            assert_eq!(
                get(path, "\"other\"").await.headers()[CONTENT_TYPE],
                "text/html; charset=utf-8"
            );
        }
        let mut named = PAGE.split("/assets/").skip(1);
        assert!(named.clone().count() > 2);
        assert!(named.all(|rest| ASSETS.iter().any(|(name, _)| rest.starts_with(name))));
        for (name, text) in ASSETS {
            for import in text.split("from './").skip(1) {
                assert!(
                    ASSETS.iter().any(|(known, _)| import.starts_with(known)),
                    "{name}"
                );
            }
            let path = format!("/assets/{name}");
            let response = get(&path, "\"other\"").await;
            assert_eq!(
                (response.status(), text.is_empty()),
                (StatusCode::OK, false),
                "{path}"
            );
            let tag = response.headers()[ETAG].to_str().unwrap().to_string();
            assert_eq!(get(&path, &tag).await.status(), StatusCode::NOT_MODIFIED);
        }
        assert_eq!(
            get("/assets/nothing.js", "\"other\"").await.status(),
            StatusCode::NOT_FOUND
        );
    }
}
