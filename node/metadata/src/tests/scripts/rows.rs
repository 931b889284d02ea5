//! Prints the rows that a script shows, and how they have changed.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::{Attributes, Timestamp};

use crate::View;
use crate::store::overlay::KeyRange;
use crate::tables::{Chunks, Dirents, Extents, Holds, Inodes, RowOf, Rows, Symlinks, Unlinked, Xattrs};

type Fields = Vec<(&'static str, String)>;

/// The rows of files and names, indexed by table, raw key and human-readable key.
pub(super) struct Listing(BTreeMap<(u8, Vec<u8>, String), Fields>);

impl Listing {
    pub(super) fn of(view: &View) -> Listing {
        let mut all = Listing(BTreeMap::new());
        all.add::<Inodes>(view, |(inode, record)| {
            (format!("inode #{inode}"), fields_of(&record.attributes))
        });
        all.add::<Dirents>(view, |(key, entry)| {
            let fields = vec![
                ("inode", format!("#{}", entry.inode)),
                ("kind", format!("{:?}", entry.kind)),
            ];
            (format!("name #{}/{}", key.directory, key.name), fields)
        });
        all.add::<Extents>(view, |((inode, offset), extent)| {
            let fields = vec![
                ("bytes", extent.length.to_string()),
                ("chunk", extent.chunk.counter.to_string()),
                ("from", extent.chunk_offset.to_string()),
            ];
            (format!("extent #{inode} at {offset}"), fields)
        });
        all.add::<Xattrs>(view, |((inode, name), value)| {
            let key = format!("xattr #{inode} {}", name.as_bytes().escape_ascii());
            (key, vec![("value", value.escape_ascii().to_string())])
        });
        all.add::<Symlinks>(view, |(inode, target)| {
            let target = target.as_bytes().escape_ascii().to_string();
            (format!("symlink #{inode}"), vec![("target", target)])
        });
        all.add::<Chunks>(view, |(id, chunk)| {
            let fields = vec![("references", chunk.references.to_string())];
            (format!("chunk {}", id.counter), fields)
        });
        all.add::<Unlinked>(view, |(inode, record)| {
            let maker = record.maker.map_or(0, |session| session.0);
            (format!("unlinked #{inode}"), vec![("maker", maker.to_string())])
        });
        all.add::<Holds>(view, |((session, inode), ())| {
            (format!("hold #{inode} by session {}", session.0), Vec::new())
        });
        all
    }

    fn add<R: Rows>(&mut self, view: &View, print: impl Fn(RowOf<R>) -> (String, Fields)) {
        for row in view.layers.scan::<R>(KeyRange::ALL).unwrap() {
            let row = row.unwrap();
            let bytes = R::key(&row.0).to_vec();
            let (key, fields) = print(row);
            self.0.insert((R::TABLE.number(), bytes, key), fields);
        }
    }

    /// Returns a line for each row that was added, removed or changed. Added rows omit the fields that are 0.
    pub(super) fn changes_since(&self, before: &Listing) -> Vec<String> {
        let keys: BTreeSet<_> = before.0.keys().chain(self.0.keys()).collect();
        let change = |key| match (before.0.get(key), self.0.get(key)) {
            (old, new) if old == new => None,
            (_, None) => Some(('-', String::new())),
            (None, Some(new)) => {
                let set = new.iter().filter(|(_, value)| value != "0");
                Some(('+', set.map(|(name, value)| format!(" {name}={value}")).collect()))
            }
            (Some(old), Some(new)) => {
                let changed = old.iter().zip(new).filter(|(old, new)| old != new);
                let changed = changed.map(|((name, old), (_, new))| format!(" {name}={old}→{new}"));
                Some(('~', changed.collect()))
            }
        };
        keys.into_iter()
            .filter_map(|key| change(key).map(|(sign, fields)| format!("{sign} {}{fields}", key.2)))
            .collect()
    }
}

fn fields_of(attributes: &Attributes) -> Fields {
    // Without `..`, so that a new attribute is not left out.
    let Attributes {
        inode: _,
        kind,
        mode,
        uid,
        gid,
        links,
        size,
        allocated_bytes,
        rdev,
        atime,
        mtime,
        ctime,
        birth_time,
        content_version,
        xattr_count,
        has_capability,
        parent,
    } = attributes;
    vec![
        ("kind", format!("{kind:?}")),
        ("mode", format!("{mode:o}")),
        ("uid", uid.to_string()),
        ("gid", gid.to_string()),
        ("links", links.to_string()),
        ("size", size.to_string()),
        ("allocated", allocated_bytes.to_string()),
        ("device", rdev.to_string()),
        ("parent", parent.to_string()),
        ("xattrs", xattr_count.to_string()),
        ("capability", u8::from(*has_capability).to_string()),
        ("version", content_version.to_string()),
        ("atime", time(atime)),
        ("mtime", time(mtime)),
        ("ctime", time(ctime)),
        ("born", time(birth_time)),
    ]
}

fn time(time: &Timestamp) -> String {
    match time.nanoseconds {
        0 => format!("t{}", time.seconds),
        nanoseconds => format!("t{}+{nanoseconds}ns", time.seconds),
    }
}
