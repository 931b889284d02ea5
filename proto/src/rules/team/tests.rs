//! The rule for a team's folder, over all modes.

use super::*;

const TEAM: u32 = 2100;
const ANNA: Owner = Owner { uid: 2001, gid: 2001 };
const BEN: u32 = 2002;

fn entry(kind: FileKind, mode: u16, gid: u32) -> Permissions {
    Permissions {
        kind,
        mode,
        owner: Owner { gid, ..ANNA },
        access: None,
        default: None,
    }
}

/// Returns `entry` after `setfacl -m u:BEN:PERMISSIONS,m::MASK`. It must have no ACL yet.
fn also_for_ben(entry: Permissions, permissions: u16, mask: u16) -> Permissions {
    assert_eq!(entry.access, None);
    let bits = |shift: u16| entry.mode >> shift & 0o7;
    let entries = [
        (0x01, bits(6), u32::MAX),
        (0x02, permissions, BEN),
        (0x04, bits(3), u32::MAX),
        (0x10, mask, u32::MAX),
        (0x20, bits(0), u32::MAX),
    ];
    let words = entries.map(|(tag, bits, id): (u32, u16, u32)| [tag | u32::from(bits) << 16, id]);
    let value = Vec::from_iter(
        [&[2][..], words.as_flattened()]
            .concat()
            .into_iter()
            .flat_map(u32::to_le_bytes),
    );
    entry.with_list(Acl::decode(&value).unwrap().unwrap())
}

fn chmod(entry: Permissions, mode: u16) -> Permissions {
    let list = entry.list().with_mode(mode);
    entry.with_list(list).for_team(TEAM)
}

/// Returns what the user `uid`, who is in the group `gid`, may do.
fn granted(entry: &Permissions, uid: u32, gid: u32) -> u16 {
    let grants = |bit: &u16| {
        entry
            .list()
            .grants(Some(uid), entry.owner.gid, |own| own == gid, *bit)
    };
    [4, 2, 1].into_iter().filter(grants).sum()
}

#[test]
fn the_team_gets_the_rights_of_the_owner_or_none() {
    for kind in [FileKind::File, FileKind::Directory] {
        for mode in 0..=0o7777 {
            let adapted = entry(kind, mode, TEAM).for_team(TEAM);
            let is_open = mode & 0o400 != 0 && mode & 0o044 != 0;
            let expected = if is_open { mode >> 6 & 0o7 } else { 0 };
            assert_eq!(granted(&adapted, BEN, TEAM), expected, "{mode:o}");
            let is_directory = kind == FileKind::Directory;
            let set_id = if is_directory { SET_GROUP_ID } else { 0 };
            assert_eq!(adapted.mode & 0o7700, mode & 0o1700 | set_id, "{mode:o}");
            assert_eq!(adapted.default.is_some(), is_directory);
            assert_eq!(adapted.clone().for_team(TEAM), adapted, "{mode:o}");
        }
    }
}

#[test]
fn a_private_file_opens_only_to_the_colleague_who_is_named() {
    let private = chmod(entry(FileKind::File, 0o644, TEAM).for_team(TEAM), 0o600);
    let shown = chmod(also_for_ben(private.clone(), 0o4, 0o4).for_team(TEAM), 0o740);
    assert_eq!(
        (granted(&shown, BEN, TEAM), granted(&shown, 2003, TEAM)),
        (0o4, 0)
    );
    // tar and rsync create each file like this.
    assert_eq!(granted(&chmod(private, 0o640), 2003, TEAM), 0o6);
}

#[test]
fn opening_gives_an_outsider_nothing_more() {
    let adapted = also_for_ben(entry(FileKind::File, 0o640, TEAM), 0o6, 0o4).for_team(TEAM);
    assert_eq!(
        (granted(&adapted, BEN, 1), granted(&adapted, 2003, TEAM)),
        (0o4, 0o6)
    );
}

#[test]
fn an_entry_of_another_group_stays_until_it_is_moved() {
    let payroll = entry(FileKind::Directory, 0o2770, 2200);
    assert_eq!(payroll.clone().for_team(TEAM), payroll);
    let moved = payroll.entering(FolderKind::Team { gid: TEAM }, None, None);
    assert_eq!((granted(&moved, BEN, TEAM), granted(&moved, BEN, 2200)), (0o7, 0));
}

#[test]
fn a_move_leaves_the_former_team_nothing() {
    for (mode, at_home) in [(0o600, 0o600), (0o660, 0o640), (0o755, 0o755), (0o440, 0o440)] {
        let before = entry(FileKind::File, mode, TEAM).for_team(TEAM);
        let moved = before
            .clone()
            .entering(FolderKind::Team { gid: 2200 }, None, Some(TEAM));
        assert_eq!(granted(&moved, BEN, TEAM), 0);
        assert_eq!(granted(&moved, BEN, 2200), granted(&before, BEN, TEAM));
        let home = before.clone().entering(FolderKind::Home(ANNA), None, Some(TEAM));
        assert_eq!(home, entry(FileKind::File, at_home, ANNA.gid));
        let back = home.entering(FolderKind::Team { gid: TEAM }, None, None);
        assert_eq!(granted(&back, BEN, TEAM), granted(&before, BEN, TEAM));
    }
}
