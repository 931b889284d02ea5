//! Shows errors as a page to a person who has opened a URL in a browser. Programs keep getting JSON.
//!
//! Invariant: the status and the headers of the error stay.

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use quorumfs_api::errors::ErrorBody;
use quorumfs_node_gateway::connections::is_navigation;
use quorumfs_node_gateway::dav::syntax::xml::escaped;

const POLICY: &str = "default-src 'none'; style-src 'self'; base-uri 'none'";
/// How often the page of an outage repeats its request, in seconds.
const RELOAD_S: u32 = 15;

/// Replaces the JSON of the errors of `router` with a page, if the request is a browser's navigation.
pub fn with_error_pages(router: Router) -> Router {
    router.layer(from_fn(respond))
}

async fn respond(request: Request, next: Next) -> Response {
    if !is_navigation(request.headers()) {
        return next.run(request).await;
    }
    let is_repeatable = request.method().is_safe();
    let (mut head, body) = next.run(request).await.into_parts();
    let Some(error) = head.extensions.remove::<ErrorBody>() else {
        return Response::from_parts(head, body);
    };
    let page = page(head.status, &error, is_repeatable);
    head.headers.remove(CONTENT_LENGTH);
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, Response::from_parts(head, Body::from(page))).into_response()
}

fn page(status: StatusCode, error: &ErrorBody, is_repeatable: bool) -> String {
    let message = escaped(&error.message);
    let mut reload = String::new();
    // The hint of an outage is for administrators.
    let text = if status == StatusCode::SERVICE_UNAVAILABLE {
        if is_repeatable {
            reload = format!(r#"<meta http-equiv="refresh" content="{RELOAD_S}">"#);
        }
        format!(
            r#"<p>Sorry, the files are not available at the moment. Try again later.</p>
<p class="soft">The cause: {message}.</p>"#
        )
    } else {
        let hint = error.hint.as_deref().map(escaped);
        let hint = hint.map(|hint| format!(r#"<p class="soft">What you can do: {hint}.</p>"#));
        format!("<p>Sorry, {message}.</p>\n{}", hint.unwrap_or_default())
    };
    format!(
        r#"<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">{reload}
<title>{status}</title>
<link rel="stylesheet" href="/assets/style.css">
</head>
<body><header><h1>QuorumFS</h1></header><main class="files">
{text}
</main></body>
</html>
"#
    )
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use axum::http::header::{ACCEPT, RETRY_AFTER};
    use quorumfs_node_gateway::files::error::ApiError;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn only_a_navigation_gets_a_page() {
        let router = with_error_pages(Router::new().fallback(async || ApiError::unavailable("no <leader>")));
        for (accepted, media_type, part) in [
            (
                "text/html,application/xhtml+xml",
                "text/html; charset=utf-8",
                "no &lt;leader",
            ),
            ("*/*", "application/json", r#""no <leader>""#),
            (
                "text/html, image/gif, image/jpeg, */*; q=0.2",
                "application/json",
                "hint",
            ),
        ] {
            let request = Request::builder().header(ACCEPT, accepted);
            let Ok(response) = router.clone().oneshot(request.body(Body::empty()).unwrap()).await;
            assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
            assert_eq!(response.headers()[RETRY_AFTER], "2");
            assert_eq!(response.headers()[CONTENT_TYPE], media_type);
            let body = to_bytes(response.into_body(), 1 << 16).await.unwrap();
            assert!(String::from_utf8_lossy(&body).contains(part), "{body:?}");
        }
    }
}
