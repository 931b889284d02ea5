//! The fixed owners of the API tokens that belong to no user. They are kept in memory, so that the choice of
//! a new ID need not read the token of every user.
//!
//! Invariant: `apply` never reads them, because a loaded index also has the users' tokens in layout 1.

use imbl::OrdMap;
use quorumfs_proto::scope::Owner;

use super::TokenId;
use super::layouts::Stored;
use super::tables::TokenOwners;
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::{Rows as _, Tokens};

/// Reads the owners from the rows of both layouts.
pub(crate) fn load_owners(layers: &Layers) -> Result<OrdMap<TokenId, Owner>, StorageFault> {
    let mut owners = OrdMap::new();
    for row in layers.scan::<TokenOwners>(KeyRange::prefix(TokenOwners::PREFIX))? {
        let (id, owner) = row?;
        owners.insert(id, owner);
    }
    for row in layers.scan::<Tokens>(KeyRange::ALL)? {
        if let (id, Stored::Whole(token)) = row?
            && let (Some(owner), None) = (token.owner, &token.user)
        {
            owners.insert(id, owner);
        }
    }
    Ok(owners)
}
