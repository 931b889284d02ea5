//! The actor of a change, as the journal and the lists of versions show it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Who has made a change. Only administrators get more than the name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ActorView {
    /// The user's name, or else that of the token or certificate, or `guest of` and the creator of a link.
    pub name: String,
    /// The user of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The name of the token or certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
    /// The ID of the token or the share link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential_id: Option<String>,
    /// The host name that the client has stated, or else its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The ID of the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_id: Option<String>,
    /// The user ID that a mount has stated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// `mount`, `rest`, `webdav`, `s3`, `link`, `restore` or `undo`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub through: Option<String>,
}
