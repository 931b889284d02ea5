//! A lock for each volume that is being changed, so that one which waits for the cluster does not delay the
//! others.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::request::VolumeName;

#[derive(Default)]
pub struct Turns(Mutex<HashMap<VolumeName, Weak<Mutex<()>>>>);

impl Turns {
    pub fn of(&self, name: &VolumeName) -> Arc<Mutex<()>> {
        let mut turns = self.0.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(name.clone(), Arc::downgrade(&turn));
        turn
    }
}
