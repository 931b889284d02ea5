//! Decodes JSON request bodies.

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::buffered::Buffered;
use super::error::{ApiError, ErrorCode};

/// The extractor for [`json_body`]. It keeps a rejection, so that the error can be reported as JSON.
pub type ReceivedBody = Result<Buffered, ApiError>;

/// Decodes a JSON body, whatever its `Content-Type`, because `curl -d` labels the body as form data by
/// default.
pub fn json_body<T: DeserializeOwned>(body: ReceivedBody, example: &str) -> Result<T, ApiError> {
    let hint = || format!("expected a body such as {example}");
    let Buffered(body) = body.map_err(|error| match error.code {
        ErrorCode::BodyRefused => error.hint(hint()),
        _ => error,
    })?;
    serde_json::from_slice(&body).map_err(|error| {
        ErrorCode::InvalidJson
            .because(format!("the body is not valid: {error}"))
            .hint(hint())
    })
}

/// Like [`json_body`], for a request whose fields are all optional. An empty body is treated as `{}`.
pub fn json_body_or_none<T: DeserializeOwned>(body: ReceivedBody, example: &str) -> Result<T, ApiError> {
    match body {
        Ok(Buffered(body)) if body.is_empty() => json_body(Ok(Buffered(Bytes::from_static(b"{}"))), example),
        body => json_body(body, example),
    }
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use axum::extract::{FromRequest as _, Request};
    use axum::response::IntoResponse as _;

    use super::*;
    use crate::connections::BodyTimeout;

    #[tokio::test]
    async fn a_body_that_timed_out_is_answered_with_408() {
        let body = Body::from_stream(futures::stream::iter([Err::<Bytes, _>(BodyTimeout)]));
        let received = Buffered::from_request(Request::new(body), &()).await;
        let response = json_body::<u8>(received, "1").unwrap_err().into_response();
        assert_eq!(response.status(), 408);
        let text = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert!(String::from_utf8_lossy(&text).contains("body_timeout"));
    }
}
