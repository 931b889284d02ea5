//! Checks the invariants of places against the directory entries, without the code that maintains them.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::{FileKind, InodeNumber, Name, level};

use super::tables::{FurtherPlaces, PlacesFilled, Slot};
use crate::fault::StorageFault;
use crate::store::overlay::KeyRange;
use crate::tables::{Dirents, InodePlace, Inodes, Key as _};
use crate::view::View;

/// # Panics
/// If an invariant does not hold.
pub(crate) fn check_places(view: &View) -> Result<(), StorageFault> {
    let filled = view.get::<PlacesFilled>(&())?;
    let mut names = BTreeMap::<(InodeNumber, Slot), Name>::new();
    let mut missing = BTreeSet::new();
    for row in view.layers.scan::<Dirents>(KeyRange::ALL)? {
        let (key, entry) = row?;
        let place = (entry.inode, (key.directory, key.cookie));
        let is_visited = filled
            .as_ref()
            .is_some_and(|cursor| cursor.as_ref().is_none_or(|last| key.to_key()[..] <= last[..]));
        if is_visited {
            missing.insert(place);
        }
        names.insert(place, key.name);
    }
    let mut placed = BTreeMap::new();
    for row in view.layers.scan::<Inodes>(KeyRange::ALL)? {
        let (inode, record) = row?;
        let Some(place) = &record.place else { continue };
        assert!(
            view.feature_level() >= level::PLACES,
            "{inode} has a place too early"
        );
        if record.attributes.links == 0 {
            continue;
        }
        let name = names.get(&(inode, place.slot()));
        assert!(name.is_some(), "{inode} is not at {place:?}");
        let is_directory = record.attributes.kind == FileKind::Directory;
        match place {
            InodePlace::Directory { parent, name: own } => assert!(
                is_directory && *parent == record.attributes.parent && Some(own) == name,
                "{inode} is not the directory {place:?}"
            ),
            InodePlace::File { .. } => assert!(!is_directory, "the directory {inode} has no name"),
        }
        missing.remove(&(inode, place.slot()));
        placed.insert(inode, place.slot());
    }
    for row in view.layers.scan::<FurtherPlaces>(KeyRange::ALL)? {
        let (place @ (file, slot), ()) = row?;
        assert!(names.contains_key(&place), "{file} is not at {slot:?}");
        assert!(
            placed.get(&file).is_some_and(|own| *own != slot),
            "{slot:?} is not a further place of {file}"
        );
        missing.remove(&place);
    }
    assert!(missing.is_empty(), "entries without a place: {missing:?}");
    Ok(())
}
