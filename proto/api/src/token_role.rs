//! The JSON of a token's role. Programs work with [`TokenRole`], which this module converts.

use quorumfs_proto::token_role::{TokenRole, VolumePurpose};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::fields::known_fields;

/// What a token is for. A role grants nothing.
#[derive(Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleFields {
    /// The kind of role.
    kind: RoleKind,
    /// For a worker, its invitation and its volumes, the name of the worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    machine: Option<String>,
    /// For a volume, why the worker has the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    purpose: Option<PurposeKind>,
    /// For an attachment or a draft, the digest that identifies it. For another purpose, its description.
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
}

/// A kind of role.
#[derive(Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RoleKind {
    /// Whatever its holder wants.
    #[default]
    General,
    /// A worker's plugin administers volumes with it.
    Worker,
    /// It is a worker's long invitation.
    WorkerInvitation,
    /// It is a worker's mount token for a volume.
    Volume,
    /// `backup restore` mounts with it.
    Restore,
    /// It issues the share links of callers that have no token.
    ShareLinks,
    /// A role of a later release.
    #[serde(other)]
    Unknown,
}

/// Why a worker has a token for a volume.
#[derive(Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PurposeKind {
    /// To mount a volume that all workers may mount.
    Shared,
    /// Only to keep other workers from deleting the volume.
    LaterUse,
    /// To mount a volume that is attached to this worker.
    Attachment,
    /// To fill a new volume.
    Draft,
    /// Any other purpose.
    #[serde(other)]
    Other,
}

impl From<&TokenRole> for RoleFields {
    fn from(role: &TokenRole) -> RoleFields {
        let mut fields = RoleFields {
            machine: role.machine().map(String::from),
            ..RoleFields::default()
        };
        fields.kind = match role {
            TokenRole::General => RoleKind::General,
            TokenRole::Worker { .. } => RoleKind::Worker,
            TokenRole::WorkerInvitation { .. } => RoleKind::WorkerInvitation,
            TokenRole::Volume { purpose, .. } => {
                let (kind, subject) = match purpose {
                    VolumePurpose::Shared => (PurposeKind::Shared, None),
                    VolumePurpose::LaterUse => (PurposeKind::LaterUse, None),
                    VolumePurpose::Attachment { digest } => (PurposeKind::Attachment, Some(digest)),
                    VolumePurpose::Draft { digest } => (PurposeKind::Draft, Some(digest)),
                    VolumePurpose::Other { text } => (PurposeKind::Other, Some(text)),
                };
                fields.purpose = Some(kind);
                fields.subject = subject.cloned();
                RoleKind::Volume
            }
            TokenRole::Restore => RoleKind::Restore,
            TokenRole::ShareLinks => RoleKind::ShareLinks,
        };
        fields
    }
}

impl RoleFields {
    /// Returns the role, unless its kind is unknown or lacks a field.
    fn role(self) -> Option<TokenRole> {
        Some(match self.kind {
            RoleKind::General => TokenRole::General,
            RoleKind::Worker => TokenRole::Worker { name: self.machine? },
            RoleKind::WorkerInvitation => TokenRole::WorkerInvitation { name: self.machine? },
            RoleKind::Volume => TokenRole::Volume {
                worker: self.machine?,
                purpose: match self.purpose? {
                    PurposeKind::Shared => VolumePurpose::Shared,
                    PurposeKind::LaterUse => VolumePurpose::LaterUse,
                    PurposeKind::Attachment => VolumePurpose::Attachment {
                        digest: self.subject?,
                    },
                    PurposeKind::Draft => VolumePurpose::Draft {
                        digest: self.subject?,
                    },
                    PurposeKind::Other => VolumePurpose::Other {
                        text: self.subject.unwrap_or_default(),
                    },
                },
            },
            RoleKind::Restore => TokenRole::Restore,
            RoleKind::ShareLinks => TokenRole::ShareLinks,
            RoleKind::Unknown => return None,
        })
    }
}

/// The field `role` of a response. A role of a later release decodes as a general one.
pub(crate) mod in_response {
    use super::*;

    pub fn serialize<S: Serializer>(role: &TokenRole, field: S) -> Result<S::Ok, S::Error> {
        RoleFields::from(role).serialize(field)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(field: D) -> Result<TokenRole, D::Error> {
        let fields: RoleFields = known_fields(field)?;
        Ok(fields.role().unwrap_or_default())
    }
}

/// The field `role` of a request.
pub(crate) mod in_request {
    use super::*;

    const INVALID: &str =
        "the role has an unknown kind, or lacks the machine, purpose or subject that it needs";

    pub fn serialize<S: Serializer>(role: &Option<TokenRole>, field: S) -> Result<S::Ok, S::Error> {
        role.as_ref().map(RoleFields::from).serialize(field)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(field: D) -> Result<Option<TokenRole>, D::Error> {
        Option::<RoleFields>::deserialize(field)?
            .map(|fields| fields.role().ok_or_else(|| D::Error::custom(INVALID)))
            .transpose()
    }
}

/// Reads an object of a response that has a `name`, and adds the `role` that a node of 0.6.0 omits.
pub(crate) fn with_role<'de, D: Deserializer<'de>>(object: D) -> Result<Value, D::Error> {
    let mut fields = Map::<String, Value>::deserialize(object)?;
    if !fields.contains_key("role") {
        let name = fields.get("name").and_then(Value::as_str).unwrap_or_default();
        let role = RoleFields::from(&TokenRole::of_name(name));
        fields.insert("role".into(), serde_json::json!(role));
    }
    Ok(Value::Object(fields))
}

/// Implements `Serialize` and `Deserialize` for a type that derives them with `serde(remote = "Self")`, so
/// that it is decoded through [`with_role`].
macro_rules! decoded_with_role {
    ($view:ty) => {
        impl serde::Serialize for $view {
            fn serialize<S: serde::Serializer>(&self, object: S) -> Result<S::Ok, S::Error> {
                <$view>::serialize(self, object)
            }
        }

        impl<'de> serde::Deserialize<'de> for $view {
            fn deserialize<D: serde::Deserializer<'de>>(object: D) -> Result<Self, D::Error> {
                <$view>::deserialize($crate::token_role::with_role(object)?).map_err(serde::de::Error::custom)
            }
        }
    };
}

pub(crate) use decoded_with_role;
