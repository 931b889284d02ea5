//! POSIX access control lists (IEEE 1003.1e draft 17, acl(5)), in the form in which Linux passes them as
//! extended attributes.
//!
//! The kernel and [`crate::permissions`] enforce ACLs. This module keeps them consistent with the mode, using
//! the same rules as local Linux filesystems (`fs/posix_acl.c`).

mod team;

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::error::FsError;
use crate::name::{ACCESS_ACL, DEFAULT_ACL, XattrName};

/// The version of the encoding in `linux/posix_acl_xattr.h`.
const VERSION: u32 = 2;
/// Bytes of an encoded entry.
const ENTRY_BYTES: usize = 8;
/// Largest encoded list: the kernel reads at most a page.
const BYTES_MAX: usize = 4096;
/// The mode bits that an ACL determines.
const PERMISSION_BITS: u16 = 0o777;

/// The two ACLs that an inode can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclKind {
    /// Controls access to the inode.
    Access,
    /// Inherited by inodes created in a directory.
    Default,
}

impl AclKind {
    /// Returns the kind of ACL stored in the extended attribute `name`, or `None` for other attributes.
    pub fn of(name: &XattrName) -> Option<AclKind> {
        [AclKind::Access, AclKind::Default]
            .into_iter()
            .find(|kind| kind.name_bytes() == name.as_bytes())
    }

    /// Returns the name of the extended attribute.
    pub fn name(self) -> XattrName {
        XattrName::new(self.name_bytes()).expect("both names are valid")
    }

    fn name_bytes(self) -> &'static [u8] {
        match self {
            AclKind::Access => ACCESS_ACL,
            AclKind::Default => DEFAULT_ACL,
        }
    }
}

/// The subject of an ACL entry. The variants are in the order that a valid ACL requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
enum Tag {
    #[display("user:")]
    Owner,
    #[display("user:{_0}")]
    User(u32),
    #[display("group:")]
    OwningGroup,
    #[display("group:{_0}")]
    Group(u32),
    /// The upper bound on the permissions of `User`, `OwningGroup` and `Group`.
    #[display("mask:")]
    Mask,
    #[display("other:")]
    Other,
}

impl Tag {
    /// Returns the number of the tag, and the ID, as Linux encodes them.
    fn encoded(self) -> (u16, u32) {
        const NO_ID: u32 = u32::MAX;
        match self {
            Tag::Owner => (0x01, NO_ID),
            Tag::User(id) => (0x02, id),
            Tag::OwningGroup => (0x04, NO_ID),
            Tag::Group(id) => (0x08, id),
            Tag::Mask => (0x10, NO_ID),
            Tag::Other => (0x20, NO_ID),
        }
    }

    fn decode(number: u16, id: u32) -> Option<Tag> {
        [
            Tag::Owner,
            Tag::User(id),
            Tag::OwningGroup,
            Tag::Group(id),
            Tag::Mask,
            Tag::Other,
        ]
        .into_iter()
        .find(|tag| tag.encoded().0 == number)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    tag: Tag,
    /// Read, write and execute, as in a mode.
    permissions: u16,
}

/// A valid access control list: the owner, the owning group and others have an entry each, and there is a
/// mask if other users or groups have entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

/// The text form of acl(5), with commas and numeric ids.
impl std::fmt::Display for Acl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let text = |entry: &Entry| {
            let tag = entry.tag;
            let letter = |bit: u16, letter| if entry.permissions & bit != 0 { letter } else { '-' };
            format!("{tag}:{}{}{}", letter(4, 'r'), letter(2, 'w'), letter(1, 'x'))
        };
        f.write_str(&Vec::from_iter(self.0.iter().map(text)).join(","))
    }
}

impl Acl {
    /// Decodes the value of an extended attribute. Returns `None` for an empty ACL, which is equivalent to
    /// having none.
    ///
    /// # Errors
    /// [`FsError::NotSupported`] for an unknown encoding, [`FsError::InvalidArgument`] for an invalid list,
    /// [`FsError::TooBig`] above 4 KiB.
    pub fn decode(value: &[u8]) -> Result<Option<Acl>, FsError> {
        if value.len() > BYTES_MAX {
            return Err(FsError::TooBig);
        }
        let (version, entries) = value.split_first_chunk().ok_or(FsError::InvalidArgument)?;
        if u32::from_le_bytes(*version) != VERSION {
            return Err(FsError::NotSupported);
        }
        let (entries, []) = entries.as_chunks::<ENTRY_BYTES>() else {
            return Err(FsError::InvalidArgument);
        };
        let decoded = entries.iter().map(|[t0, t1, p0, p1, id @ ..]| {
            let tag = Tag::decode(u16::from_le_bytes([*t0, *t1]), u32::from_le_bytes(*id))?;
            let permissions = u16::from_le_bytes([*p0, *p1]);
            (permissions <= 0o7).then_some(Entry { tag, permissions })
        });
        let decoded: Option<Vec<Entry>> = decoded.collect();
        let acl = Acl(decoded.ok_or(FsError::InvalidArgument)?);
        match acl.0.is_empty() {
            true => Ok(None),
            false if acl.is_valid() => Ok(Some(acl)),
            false => Err(FsError::InvalidArgument),
        }
    }

    fn is_valid(&self) -> bool {
        let has = |tag: Tag| self.0.iter().any(|entry| entry.tag == tag);
        // Entries of several users or groups may have any order, and Linux accepts an ID twice.
        let rank = |entry: &Entry| entry.tag.encoded().0;
        self.0.is_sorted_by_key(rank)
            && self
                .0
                .windows(2)
                .all(|pair| rank(&pair[0]) != rank(&pair[1]) || is_named(&pair[0]))
            && [Tag::Owner, Tag::OwningGroup, Tag::Other].into_iter().all(has)
            && (has(Tag::Mask) || !self.0.iter().any(is_named))
    }

    /// Returns this list with other IDs in the entries of named users and groups.
    pub fn with_ids(mut self, user: impl Fn(u32) -> u32, group: impl Fn(u32) -> u32) -> Acl {
        for entry in &mut self.0 {
            entry.tag = match entry.tag {
                Tag::User(id) => Tag::User(user(id)),
                Tag::Group(id) => Tag::Group(group(id)),
                unnamed => unnamed,
            };
        }
        self.0.sort_by_key(|entry| entry.tag);
        self
    }

    /// Returns this ACL without any permissions for "other" users.
    #[must_use]
    pub fn closed(mut self) -> Acl {
        for entry in &mut self.0 {
            if entry.tag == Tag::Other {
                entry.permissions = 0;
            }
        }
        self
    }

    /// Returns `acl`, or else an ACL that grants the owner everything, as that of a team's directory: the
    /// owning group and the group `gid` may do everything, and "other" users nothing.
    pub fn for_team(acl: Option<Acl>, gid: u32) -> Acl {
        let all = |tag| Entry {
            tag,
            permissions: 0o7,
        };
        let team = [Tag::OwningGroup, Tag::Group(gid), Tag::Mask];
        let mut entries = acl.map_or(vec![all(Tag::Owner), all(Tag::Other)], |acl| acl.0);
        entries.retain(|entry| !team.contains(&entry.tag));
        entries.extend(team.map(all));
        entries.sort_by_key(|entry| entry.tag);
        Acl(entries).closed()
    }

    /// Returns the value of the extended attribute.
    pub fn encode(&self) -> Bytes {
        let mut value = BytesMut::with_capacity(4 + ENTRY_BYTES * self.0.len());
        value.put_u32_le(VERSION);
        for entry in &self.0 {
            let (number, id) = entry.tag.encoded();
            value.put_u16_le(number);
            value.put_u16_le(entry.permissions);
            value.put_u32_le(id);
        }
        value.freeze()
    }

    /// Whether the nine permission bits of a mode can express this ACL.
    pub fn is_plain(&self) -> bool {
        self.0.len() == 3
    }

    /// Whether the user `uid`, who is not the owner, has all of the `wanted` permissions on an inode with
    /// this list and the group `gid`. One entry must grant them together.
    pub(crate) fn grants(
        &self,
        uid: Option<u32>,
        gid: u32,
        is_in_group: impl Fn(u32) -> bool,
        wanted: u16,
    ) -> bool {
        let grants = |applies: &dyn Fn(Tag) -> bool| {
            let entries = self.0.iter().filter(|entry| applies(entry.tag));
            entries.map(|entry| entry.permissions & wanted == wanted).max()
        };
        let is_own_group = |tag| match tag {
            Tag::OwningGroup => is_in_group(gid),
            Tag::Group(id) => is_in_group(id),
            _ => false,
        };
        match grants(&|tag| Some(tag) == uid.map(Tag::User)).or_else(|| grants(&is_own_group)) {
            Some(is_granted) => is_granted && grants(&|tag| tag == Tag::Mask).unwrap_or(true),
            None => grants(&|tag| tag == Tag::Other).unwrap_or(false),
        }
    }

    /// Returns the ID of each named user as `(uid, None)`, and that of each named group as `(None, gid)`.
    pub fn named(&self) -> impl Iterator<Item = (Option<u32>, Option<u32>)> {
        self.0.iter().filter_map(|entry| match entry.tag {
            Tag::User(id) => Some((Some(id), None)),
            Tag::Group(id) => Some((None, Some(id))),
            _ => None,
        })
    }

    /// Whether the entry of the owning group grants write permission. The mode shows the mask instead.
    pub(crate) fn lets_owning_group_write(&self) -> bool {
        let grants = |entry: &Entry| entry.tag == Tag::OwningGroup && entry.permissions & 2 != 0;
        self.0.iter().any(grants)
    }

    /// Whether every entry, including the mask, grants the `wanted` permissions.
    pub fn grants_everyone(&self, wanted: u16) -> bool {
        self.0.iter().all(|entry| entry.permissions & wanted == wanted)
    }

    /// Returns `mode` with its permission bits replaced by those of this ACL.
    pub fn merged_into(&self, mode: u16) -> u16 {
        mode & !PERMISSION_BITS | self.mode()
    }

    /// Returns the nine permission bits that correspond to this ACL. The group bits come from the mask, if
    /// there is one.
    fn mode(&self) -> u16 {
        let shifted = self.0.iter().map(|entry| match self.shift(entry.tag) {
            Some(shift) => entry.permissions << shift,
            None => 0,
        });
        shifted.sum()
    }

    /// Returns the list after a chmod(2) to `mode`.
    #[must_use]
    pub fn with_mode(&self, mode: u16) -> Acl {
        self.map(|_, bits| bits, mode)
    }

    /// Returns the access ACL of an inode created with `mode` in a directory that has this default ACL. The
    /// umask does not apply.
    #[must_use]
    pub fn inherited(&self, mode: u16) -> Acl {
        self.map(|own, bits| own & bits, mode)
    }

    /// Replaces the permissions of the entries that correspond to bits of `mode`.
    fn map(&self, change: impl Fn(u16, u16) -> u16, mode: u16) -> Acl {
        let changed = self.0.iter().map(|entry| Entry {
            permissions: match self.shift(entry.tag) {
                Some(shift) => change(entry.permissions, mode >> shift & 0o7),
                None => entry.permissions,
            },
            ..*entry
        });
        Acl(changed.collect())
    }

    /// Returns the position of the mode bits that correspond to `tag`, if any.
    fn shift(&self, tag: Tag) -> Option<u16> {
        match tag {
            Tag::Owner => Some(6),
            Tag::Mask => Some(3),
            Tag::OwningGroup if self.is_plain() => Some(3),
            Tag::Other => Some(0),
            Tag::User(_) | Tag::OwningGroup | Tag::Group(_) => None,
        }
    }
}

fn is_named(entry: &Entry) -> bool {
    matches!(entry.tag, Tag::User(_) | Tag::Group(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let mut value = VERSION.to_le_bytes().to_vec();
        for (tag, permissions, id) in entries {
            value.extend(tag.to_le_bytes());
            value.extend(permissions.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        value
    }

    /// `user::rwx, user:1000:rw-, group::r-x, mask::rwx, other::r--`.
    fn with_user() -> Acl {
        let entries = [(1, 7, !0), (2, 6, 1000), (4, 5, !0), (0x10, 7, !0), (0x20, 4, !0)];
        let value = encoded(&entries);
        let acl = Acl::decode(&value).unwrap().unwrap();
        assert_eq!(acl.encode(), value);
        acl
    }

    #[test]
    fn the_mask_is_the_group_of_the_mode() {
        let acl = with_user();
        assert_eq!((acl.mode(), acl.is_plain()), (0o774, false));
        let changed = acl.with_mode(0o640);
        assert_eq!(changed.mode(), 0o640);
        assert_eq!(
            changed.0[1..3],
            acl.0[1..3],
            "users and the owning group keep theirs"
        );
        let plain = encoded(&[(1, 7, !0), (4, 5, !0), (0x20, 4, !0)]);
        let plain = Acl::decode(&plain).unwrap().unwrap();
        assert_eq!((plain.mode(), plain.is_plain()), (0o754, true));
        assert_eq!(plain.with_mode(0o600).mode(), 0o600);
    }

    #[test]
    fn a_new_inode_gets_no_more_than_its_creator_wants() {
        let acl = with_user().inherited(0o666);
        assert_eq!(acl.mode(), 0o664);
        assert_eq!(acl.0[1].permissions, 6);
    }

    #[test]
    fn invalid_lists_are_refused() {
        assert_eq!(Acl::decode(&encoded(&[])), Ok(None));
        let owner = (1, 7, !0);
        let group = (4, 5, !0);
        let other = (0x20, 4, !0);
        for (what, entries) in [
            ("no owner", vec![group, other]),
            ("wrong order", vec![group, owner, other]),
            ("no mask", vec![owner, (2, 6, 1000), group, other]),
            ("an entry twice", vec![owner, owner, group, other]),
            ("an unknown tag", vec![owner, group, (0x40, 4, !0)]),
            ("unknown permissions", vec![owner, group, (0x20, 8, !0)]),
        ] {
            let refused = Acl::decode(&encoded(&entries));
            assert_eq!(refused, Err(FsError::InvalidArgument), "{what}");
        }
        assert_eq!(Acl::decode(&[]), Err(FsError::InvalidArgument));
        assert_eq!(Acl::decode(&[1, 0, 0, 0]), Err(FsError::NotSupported));
        let large = vec![owner; BYTES_MAX / ENTRY_BYTES];
        assert_eq!(Acl::decode(&encoded(&large)), Err(FsError::TooBig));
    }
}
