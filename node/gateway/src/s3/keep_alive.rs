//! Keeps a client waiting for an operation that may outlast its read timeout.
//!
//! S3 lets copies, completions and batch deletions send the status 200 early, then white space, and finally a
//! result or an error document.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::syntax::error::{RequestLabel, S3Error};
use super::syntax::xml::{DECLARATION, Xml};
use crate::files::error::ApiError;

/// Longer than the default request timeout, so that a missing quorum gets its own status. SDKs wait for 30 s
/// or more.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// How an error is reported after the status 200 has been sent.
enum LateError {
    Document(RequestLabel),
    Disconnect,
}

/// Responds with the result of `work`, which is cancelled if the client disconnects.
pub(super) async fn respond(
    label: RequestLabel,
    work: impl Future<Output = Result<Xml, S3Error>> + Send + 'static,
) -> Result<Response, S3Error> {
    respond_within(SILENCE_MAX, LateError::Document(label), work).await
}

/// Like [`respond`], for an operation whose response some clients do not parse. They would take a late error
/// document for success, whereas every client retries after a broken connection.
pub(super) async fn respond_or_disconnect(
    work: impl Future<Output = Result<Xml, S3Error>> + Send + 'static,
) -> Result<Response, S3Error> {
    respond_within(SILENCE_MAX, LateError::Disconnect, work).await
}

async fn respond_within(
    silence: Duration,
    late_error: LateError,
    work: impl Future<Output = Result<Xml, S3Error>> + Send + 'static,
) -> Result<Response, S3Error> {
    let mut work = AbortOnDropHandle::new(quorumfs_runtime::spawn(work));
    if let Ok(ended) = timeout(silence, &mut work).await {
        return Ok(result_of(ended)?.into_response());
    }
    let body = async_stream::stream! {
        // Nothing may precede the declaration, not even white space.
        yield Ok(DECLARATION.to_string());
        let document = loop {
            match timeout(silence / 4, &mut work).await.map(result_of) {
                Ok(Ok(xml)) => break xml.finish(),
                Ok(Err(error)) => match &late_error {
                    LateError::Document(label) => break error.to_xml(label),
                    LateError::Disconnect => {
                        yield Err(io::Error::other(error.message.to_string()));
                        return;
                    }
                },
                Err(_) => yield Ok(" ".to_string()),
            }
        };
        yield Ok(document.trim_start_matches(DECLARATION).to_string());
    };
    Ok(([(CONTENT_TYPE, "application/xml")], Body::from_stream(body)).into_response())
}

fn result_of(ended: Result<Result<Xml, S3Error>, JoinError>) -> Result<Xml, S3Error> {
    ended.map_err(|error| ApiError::internal(format!("an S3 operation failed: {error}")))?
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;
    use crate::s3::syntax::error::Code;
    use crate::s3::syntax::xml;

    #[tokio::test]
    async fn a_late_error_arrives_in_a_well_formed_body() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let response = respond_within(
            Duration::from_millis(4),
            LateError::Document(RequestLabel::new("/")),
            async { Err(receiver.await.unwrap()) },
        );
        let mut pieces = response
            .await
            .unwrap()
            .into_body()
            .into_data_stream()
            .map(Result::unwrap);
        let mut body: Vec<_> = pieces.by_ref().take(2).collect().await;
        assert_eq!(body, [DECLARATION, " "]);
        sender.send(Code::InvalidPart.because("late")).unwrap();
        body.extend(pieces.collect::<Vec<_>>().await);
        assert_eq!(
            xml::parse(&body.concat(), "Error").unwrap().text_of("Code"),
            Some("InvalidPart")
        );
    }

    #[tokio::test]
    async fn a_late_error_can_break_the_response() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let work = async { Err(receiver.await.unwrap()) };
        let response = respond_within(Duration::from_millis(4), LateError::Disconnect, work).await;
        sender.send(Code::ServiceUnavailable.because("late")).unwrap();
        let body = axum::body::to_bytes(response.unwrap().into_body(), usize::MAX).await;
        assert!(body.is_err());
    }
}
