//! What a token is for, and the names in which programs of 0.6.0 state that.
//!
//! Invariants:
//! - A role grants nothing. It only lets programs find their own tokens, and the machines that have them.
//! - [`TokenRole::of_name`] is the only function that parses the name of a token. It serves where no role is
//!   stated: in rows, requests and responses of 0.6.0.
//!
//! The order of variants and fields is part of the encoding.

use serde::{Deserialize, Serialize};

const WORKER: &str = "volumes of ";
const WORKER_INVITATION: &str = "invitation for volumes of ";
const VOLUME: &str = "volume on ";
const RESTORE: &str = "backup restore";
const SHARE_LINKS: &str = "share links";
/// Separates the worker from the purpose in the name of a volume's token.
const BEFORE_PURPOSE: &str = " for ";
const LATER_USE: &str = "later use";
const ATTACHMENT: &str = "CSI ";
const DRAFT: &str = "a draft ";

/// What a token is for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenRole {
    /// Whatever its holder wants.
    #[default]
    General,
    /// A worker's plugin administers volumes with it.
    Worker {
        /// The name under which the worker was invited.
        name: String,
    },
    /// It is a worker's long invitation, which `join` exchanges for the worker's own token.
    WorkerInvitation {
        /// The name of the invited worker.
        name: String,
    },
    /// It is a worker's mount token for a volume.
    Volume {
        /// The worker's host name, or its name in Kubernetes.
        worker: String,
        /// Why the worker has it.
        purpose: VolumePurpose,
    },
    /// `backup restore` mounts with it. The leader revokes it when no mount uses it any more.
    Restore,
    /// It issues the share links of callers that have no token.
    ShareLinks,
}

/// Why a worker has a token for a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumePurpose {
    /// To mount a volume of Docker or Podman that all workers may mount.
    Shared,
    /// Only to keep other workers from deleting the volume.
    LaterUse,
    /// To mount a volume that is attached to this worker.
    Attachment {
        /// The digest of the volume's ID. Unlike the token's directory, it does not change with a rename.
        digest: String,
    },
    /// To fill a new volume.
    Draft {
        /// The beginning of the digest of the draft's name.
        digest: String,
    },
    /// A purpose that this release does not know.
    Other {
        /// Its description.
        text: String,
    },
}

/// The condition under which a worker gets a token with the purpose [`VolumePurpose::Attachment`]. The
/// workers that have such a token for a volume *hold* it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Hold {
    /// No other worker holds the volume.
    Take,
    /// This worker holds the volume, and no other does. A revoked worker thus cannot come back.
    Keep,
}

impl TokenRole {
    /// Returns the role that programs of 0.6.0 see in a token with this name.
    pub fn of_name(name: &str) -> TokenRole {
        if let Some(name) = name.strip_prefix(WORKER) {
            TokenRole::Worker { name: name.into() }
        } else if let Some(name) = name.strip_prefix(WORKER_INVITATION) {
            TokenRole::WorkerInvitation { name: name.into() }
        } else if let Some(rest) = name.strip_prefix(VOLUME) {
            let (worker, purpose) = match rest.split_once(BEFORE_PURPOSE) {
                Some((worker, text)) => (worker, VolumePurpose::of_text(text)),
                None => (rest, VolumePurpose::Shared),
            };
            TokenRole::Volume {
                worker: worker.into(),
                purpose,
            }
        } else if name == RESTORE {
            TokenRole::Restore
        } else if name == SHARE_LINKS {
            TokenRole::ShareLinks
        } else {
            TokenRole::General
        }
    }

    /// Returns the name that our programs give to a token in this role, and by which those of 0.6.0 recognize
    /// it. A general token has none.
    pub fn token_name(&self) -> Option<String> {
        Some(match self {
            TokenRole::General => return None,
            TokenRole::Worker { name } => format!("{WORKER}{name}"),
            TokenRole::WorkerInvitation { name } => format!("{WORKER_INVITATION}{name}"),
            TokenRole::Volume { worker, purpose } => match purpose.text() {
                Some(text) => format!("{VOLUME}{worker}{BEFORE_PURPOSE}{text}"),
                None => format!("{VOLUME}{worker}"),
            },
            TokenRole::Restore => RESTORE.into(),
            TokenRole::ShareLinks => SHARE_LINKS.into(),
        })
    }

    /// Returns the name of the machine for which the token was made, if the role has one.
    pub fn machine(&self) -> Option<&str> {
        match self {
            TokenRole::Worker { name } | TokenRole::WorkerInvitation { name } => Some(name),
            TokenRole::Volume { worker, .. } => Some(worker),
            TokenRole::General | TokenRole::Restore | TokenRole::ShareLinks => None,
        }
    }

    /// Returns the digest of the volume that a token in this role holds, if any.
    pub fn held_volume(&self) -> Option<&str> {
        match self {
            TokenRole::Volume {
                purpose: VolumePurpose::Attachment { digest },
                ..
            } => Some(digest),
            _ => None,
        }
    }

    /// Whether this is [`TokenRole::Worker`].
    pub fn is_worker(&self) -> bool {
        matches!(self, TokenRole::Worker { .. })
    }

    /// Whether this is [`TokenRole::WorkerInvitation`].
    pub fn is_worker_invitation(&self) -> bool {
        matches!(self, TokenRole::WorkerInvitation { .. })
    }

    /// Whether this is [`TokenRole::Volume`].
    pub fn is_volume(&self) -> bool {
        matches!(self, TokenRole::Volume { .. })
    }
}

impl VolumePurpose {
    fn of_text(text: &str) -> VolumePurpose {
        if text == LATER_USE {
            VolumePurpose::LaterUse
        } else if let Some(digest) = text.strip_prefix(ATTACHMENT) {
            VolumePurpose::Attachment {
                digest: digest.into(),
            }
        } else if let Some(digest) = text.strip_prefix(DRAFT) {
            VolumePurpose::Draft {
                digest: digest.into(),
            }
        } else {
            VolumePurpose::Other { text: text.into() }
        }
    }

    fn text(&self) -> Option<String> {
        match self {
            VolumePurpose::Shared => None,
            VolumePurpose::LaterUse => Some(LATER_USE.into()),
            VolumePurpose::Attachment { digest } => Some(format!("{ATTACHMENT}{digest}")),
            VolumePurpose::Draft { digest } => Some(format!("{DRAFT}{digest}")),
            VolumePurpose::Other { text } => Some(text.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(purpose: VolumePurpose) -> TokenRole {
        TokenRole::Volume {
            worker: "b".into(),
            purpose,
        }
    }

    #[test]
    fn names_of_the_previous_release_state_their_roles() {
        for (name, role) in [
            ("volumes of b", TokenRole::Worker { name: "b".into() }),
            (
                "invitation for volumes of b",
                TokenRole::WorkerInvitation { name: "b".into() },
            ),
            ("volume on b", volume(VolumePurpose::Shared)),
            ("volume on b for later use", volume(VolumePurpose::LaterUse)),
            (
                "volume on b for CSI 12",
                volume(VolumePurpose::Attachment { digest: "12".into() }),
            ),
            (
                "volume on b for a draft 34",
                volume(VolumePurpose::Draft { digest: "34".into() }),
            ),
            (
                "volume on b for fun",
                volume(VolumePurpose::Other { text: "fun".into() }),
            ),
            ("backup restore", TokenRole::Restore),
            ("share links", TokenRole::ShareLinks),
        ] {
            assert_eq!(TokenRole::of_name(name), role);
            assert_eq!(role.token_name().as_deref(), Some(name));
        }
        for name in ["desk", "anna: volumes of b", "backup restore 2", "volumes"] {
            assert_eq!(TokenRole::of_name(name), TokenRole::General);
        }
    }
}
