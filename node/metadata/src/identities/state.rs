//! The identities and the credentials in memory.
//!
//! Invariant: the state equals the rows that [`IdentityState::load`] reads.

use std::sync::Arc;

use super::tables::{CredentialsRow, IdentitiesRow};
use super::{Credentials, Identities};
use crate::fault::StorageFault;
use crate::store::overlay::Layers;

#[derive(Clone)]
pub(crate) struct IdentityState {
    pub(super) current: Arc<Identities>,
    pub(super) credentials: Arc<Credentials>,
}

impl IdentityState {
    pub(crate) fn load(layers: &Layers) -> Result<IdentityState, StorageFault> {
        Ok(IdentityState {
            current: Arc::new(layers.get::<IdentitiesRow>(&())?.unwrap_or_default()),
            credentials: Arc::new(layers.get::<CredentialsRow>(&())?.unwrap_or_default()),
        })
    }
}
