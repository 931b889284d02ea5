//! The rows of the identities, which are absent below feature level 24 and in a cluster without TLS.

use super::{Credentials, Identities, Provenance};
use crate::tables::rows_of_meta;
use crate::tokens::TokenId;

rows_of_meta! {
    /// All identities.
    IdentitiesRow(b"identities", (), Identities),
    /// The certificates and the thefts, from level 31 on.
    CredentialsRow(b"credentials", (), Credentials),
    /// Who has created a token in layout 1, a node's invitation or a backup job, from level 31 on. A row ends
    /// with what it describes.
    Provenances(b"provenance", TokenId, Provenance),
}
