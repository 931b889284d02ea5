//! Translates between [`AdminRequest::Commit`] and the requests that 0.6.0 has in its place.
//!
//! Only a rolling upgrade from 0.6.0 needs this module. Nothing else creates or matches those variants.

use quorumfs_metadata::LogBody;

use super::messages::{AdminError, AdminRequest};

impl AdminRequest {
    /// Returns this request in a form that a leader of 0.6.0 decodes.
    pub(super) fn for_previous_release(self) -> Result<AdminRequest, AdminError> {
        let AdminRequest::Commit(body) = self else {
            return Ok(self);
        };
        Ok(match body {
            LogBody::SetLink { issuer, id, link } => AdminRequest::SetLink(issuer, id, link),
            LogBody::ChangeIdentities(next) => AdminRequest::ChangeIdentities(*next),
            LogBody::ChangeCredentials {
                identities,
                credentials,
            } => AdminRequest::ChangeCredentials(*identities, *credentials),
            LogBody::SetTokenWithOwner { id, token, owner } => {
                AdminRequest::SetTokenWithOwner(id, token, owner)
            }
            LogBody::SetLimitedToken { id, token } => AdminRequest::SetLimitedToken(id, token),
            LogBody::SetProvenance { id, provenance } => AdminRequest::SetProvenance(id, provenance),
            LogBody::NoteMachine { held, machine } => AdminRequest::NoteMachine(held, machine),
            LogBody::SetContactKey { id, key } => AdminRequest::SetContactKey(id, key),
            LogBody::SetRestore { path, attempt } => AdminRequest::SetRestore(path, attempt),
            LogBody::NoteUse { token, link, bytes } => AdminRequest::NoteUse(token, link, bytes),
            LogBody::SetWebhook(url) => AdminRequest::SetWebhook(url),
            _ => return Err(AdminError::upgrade_incomplete()),
        })
    }
}

/// Returns the entry that a request of 0.6.0 asks the leader to commit, or `None` for another request.
pub fn body_of_previous_release(request: AdminRequest) -> Option<LogBody> {
    Some(match request {
        AdminRequest::SetLink(issuer, id, link) => LogBody::SetLink { issuer, id, link },
        AdminRequest::ChangeIdentities(next) => LogBody::ChangeIdentities(Box::new(next)),
        AdminRequest::ChangeCredentials(identities, credentials) => LogBody::ChangeCredentials {
            identities: Box::new(identities),
            credentials: Box::new(credentials),
        },
        AdminRequest::SetTokenWithOwner(id, token, owner) => LogBody::SetTokenWithOwner { id, token, owner },
        AdminRequest::SetLimitedToken(id, token) => LogBody::SetLimitedToken { id, token },
        AdminRequest::SetProvenance(id, provenance) => LogBody::SetProvenance { id, provenance },
        AdminRequest::NoteMachine(held, machine) => LogBody::NoteMachine { held, machine },
        AdminRequest::SetContactKey(id, key) => LogBody::SetContactKey { id, key },
        AdminRequest::SetRestore(path, attempt) => LogBody::SetRestore { path, attempt },
        AdminRequest::NoteUse(token, link, bytes) => LogBody::NoteUse { token, link, bytes },
        AdminRequest::SetWebhook(url) => LogBody::SetWebhook(url),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use quorumfs_metadata::TokenId;
    use quorumfs_proto::Sha256;

    use super::*;

    #[test]
    fn a_body_survives_the_translation() {
        let id = TokenId(1);
        let other = TokenId(2);
        for body in [
            LogBody::SetLink {
                issuer: other,
                id,
                link: None,
            },
            LogBody::ChangeIdentities(Box::default()),
            LogBody::SetContactKey {
                id,
                key: Sha256::of(b"key"),
            },
            LogBody::SetRestore {
                path: Vec::new(),
                attempt: None,
            },
            LogBody::NoteUse {
                token: id,
                link: Some(other),
                bytes: 3,
            },
            LogBody::SetWebhook(Some("http://127.0.0.1/".to_string())),
        ] {
            let sent = AdminRequest::Commit(body.clone()).for_previous_release().unwrap();
            assert_eq!(body_of_previous_release(sent), Some(body));
        }
    }

    #[test]
    fn a_new_body_is_refused() {
        let request = AdminRequest::Commit(LogBody::FreeUnlinked { work_max: 1 });
        assert_eq!(
            request.for_previous_release(),
            Err(AdminError::upgrade_incomplete())
        );
    }
}
