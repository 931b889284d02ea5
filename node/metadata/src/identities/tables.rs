//! The row of the identities, which is absent below feature level 24 and in a cluster without TLS.

use super::Identities;
use crate::tables::rows_of_meta;

rows_of_meta! {
    /// All identities.
    IdentitiesRow(b"identities", (), Identities),
}
