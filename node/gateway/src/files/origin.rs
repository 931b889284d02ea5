//! Protection against cross-site request forgery (CSRF).
//!
//! A third-party page that an administrator visits can send requests to this node, some without a preflight
//! (for example, a POST of text). A browser declares the origin of such a request; other clients do not, and
//! are not affected. The rules are those of Go's `http.CrossOriginProtection`: `Sec-Fetch-Site` if present,
//! otherwise `Origin` compared with `Host`; GET, HEAD and OPTIONS are allowed because they change nothing.
//!
//! Applications that are built on a browser switch its rules off, but still declare an origin. Their
//! requests pass if the method [`needs_preflight`], which the HTTP port never grants to a page, and the
//! authorization layer has marked them as [`OwnCredential`].

use axum::extract::Request;
use axum::http::header::{HOST, ORIGIN};
use axum::http::{HeaderMap, Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

use super::error::ErrorCode;
use crate::connections::is_navigation;

/// The extension of a request that gains nothing from a login's cookie or from a node that is open.
#[derive(Clone, Copy, Debug)]
pub struct OwnCredential;

/// Rejects cross-site requests whose method could change state.
pub async fn reject_cross_site(request: Request, next: Next) -> Response {
    let is_exempt =
        needs_preflight(request.method()) && request.extensions().get::<OwnCredential>().is_some();
    if !is_exempt && is_cross_site(request.method(), target_of(&request), request.headers()) {
        return ErrorCode::CrossSite
            .because("cross-site requests are not allowed with this method")
            .hint("use this node's dashboard, or a client other than a browser")
            .into_response();
    }
    next.run(request).await
}

/// Whether a browser asks the node before it lets the page of another site use `method`.
pub fn needs_preflight(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::POST)
}

/// Whether a script of the node's own pages has sent `request`.
pub fn is_from_own_script(request: &Request) -> bool {
    let headers = request.headers();
    // Extensions and applications that are built on a browser declare the site "none".
    let is_own = match headers.get("sec-fetch-site") {
        Some(site) => site == "same-origin",
        None => headers.contains_key(ORIGIN) && !is_foreign(target_of(request), headers),
    };
    is_own && !is_navigation(headers)
}

/// Returns the host and port in the URI, which HTTP/2 sends instead of `Host`.
fn target_of(request: &Request) -> Option<&str> {
    request.uri().authority().map(|to| to.as_str())
}

/// Whether a page of another site has sent a request to `target` that could change state.
pub(crate) fn is_cross_site(method: &Method, target: Option<&str>, headers: &HeaderMap) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS) && is_foreign(target, headers)
}

fn is_foreign(target: Option<&str>, headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        // "none": the user entered the URL.
        return site != "same-origin" && site != "none";
    }
    let Some(origin) = headers.get(ORIGIN) else {
        return false;
    };
    let origin = origin.to_str().ok().and_then(|origin| origin.parse::<Uri>().ok());
    let authority = origin.as_ref().and_then(Uri::authority).map(|from| from.as_str());
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    authority.is_none() || authority != host.or(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(method: Method, named: &[(&'static str, &'static str)]) -> bool {
        let headers = named
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        is_cross_site(&method, None, &headers)
    }

    #[test]
    fn only_cross_site_changes_are_rejected() {
        let here = ("host", "10.0.0.1:8081");
        assert!(!refused(Method::POST, &[here]), "curl");
        assert!(!refused(
            Method::POST,
            &[here, ("origin", "http://10.0.0.1:8081")]
        ));
        assert!(!refused(Method::POST, &[here, ("sec-fetch-site", "same-origin")]));
        assert!(!refused(Method::DELETE, &[here, ("sec-fetch-site", "none")]));
        assert!(!refused(Method::GET, &[here, ("sec-fetch-site", "cross-site")]));
        assert!(refused(Method::POST, &[here, ("sec-fetch-site", "cross-site")]));
        assert!(refused(Method::POST, &[here, ("sec-fetch-site", "same-site")]));
        assert!(refused(Method::PUT, &[here, ("origin", "http://10.0.0.1:8082")]));
        assert!(refused(Method::POST, &[here, ("origin", "https://example.org")]));
        assert!(refused(Method::DELETE, &[here, ("origin", "null")]));
    }
}
