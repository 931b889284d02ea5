//! A multiset.

use std::collections::HashMap;
use std::hash::Hash;

#[derive(Debug)]
pub(crate) struct Counted<Key>(HashMap<Key, u32>);

impl<Key> Default for Counted<Key> {
    fn default() -> Counted<Key> {
        Counted(HashMap::new())
    }
}

impl<Key: Hash + Eq> Counted<Key> {
    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add(&mut self, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            *self.0.entry(key).or_default() += 1;
        }
    }

    pub(crate) fn subtract(&mut self, keys: &[Key]) {
        for key in keys {
            match self.0.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.0.remove(key)),
            }
        }
    }
}
