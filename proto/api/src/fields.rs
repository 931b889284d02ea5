//! Deserializers for fields whose JSON differs between releases, or in which null has a meaning.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

/// Distinguishes a field that is null from one that is omitted.
pub fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// Leaves a field at its default, whatever was sent. Unlike `skip_deserializing`, this keeps the field in the
/// schema.
pub fn unread<'de, T: Default, D: Deserializer<'de>>(field: D) -> Result<T, D::Error> {
    IgnoredAny::deserialize(field).map(|_| T::default())
}

/// Ignores unknown fields, for the type of a request that is also part of a response.
pub fn known_fields<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<T, D::Error> {
    // A flattened struct is offered only the fields that it declares.
    #[derive(Deserialize)]
    struct Outer<T> {
        #[serde(flatten)]
        known: T,
    }
    Outer::deserialize(field).map(|outer| outer.known)
}
