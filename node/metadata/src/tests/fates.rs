//! The last owner, mode, ACL and place of an inode outlive it for as long as a snapshot has it.

use bytes::Bytes;
use quorumfs_proto::command::*;
use quorumfs_proto::fate::{Fate, Whereabouts, Withdrawal};
use quorumfs_proto::*;

use super::quotas::{directory, link, rename};
use super::support::*;
use crate::fates::tables::LastStates;
use crate::store::overlay::KeyRange;

const ROOT: InodeNumber = InodeNumber::ROOT;

/// The directories `team` and `home`, and `team/file`.
struct Office {
    node: Node,
    team: InodeNumber,
    home: InodeNumber,
    file: InodeNumber,
}

impl Office {
    fn new() -> Office {
        let mut node = Node::at_newest_level(1);
        let [team, home] = ["team", "home"].map(|text| directory(&mut node, ROOT, text));
        let file = node.entry(create(team, "file", NewKind::File));
        Office {
            node,
            team,
            home,
            file,
        }
    }

    fn run(&mut self, operation: Operation) {
        self.node.operate(operation).unwrap();
    }

    fn delete(&mut self, parent: InodeNumber, text: &str) {
        let (parent, name) = (Target::Inode(parent), name(text));
        self.run(Operation::Remove { parent, name });
        self.node.free_all();
        check_invariants(&self.node.view());
    }

    fn fate(&self) -> Fate {
        *self
            .node
            .view()
            .fate(self.file, Some(self.team))
            .unwrap()
            .unwrap()
    }

    fn directories(&self) -> Vec<InodeNumber> {
        let fate = self.fate();
        Vec::from_iter(fate.directories().iter().map(|above| above.attributes.inode))
    }

    fn rows(&self) -> usize {
        let keys = self
            .node
            .view()
            .collect_keys::<LastStates>(KeyRange::ALL, usize::MAX);
        keys.unwrap().len()
    }

    fn set_acl(&mut self, gid: u32) -> Bytes {
        let value = Acl::for_team(None, gid).encode();
        self.run(Operation::SetXattr {
            inode: Target::Inode(self.file),
            name: AclKind::Access.name(),
            value: value.clone(),
            mode: XattrMode::Set,
        });
        value
    }
}

fn chmod(inode: InodeNumber, mode: u16) -> Operation {
    let changes = AttributeChanges {
        mode: Some(mode),
        ..AttributeChanges::default()
    };
    set(inode, changes)
}

#[test]
fn plain_deletion_needs_no_row() {
    let mut office = Office::new();
    let acl = office.set_acl(7);
    office.node.snapshot("then");
    office.delete(office.team, "file");
    let fate = office.fate();
    assert_eq!(
        (fate.guard.acl, fate.whereabouts),
        (Some(acl), Whereabouts::Unmoved)
    );
    assert_eq!(office.rows(), 0);
}

#[test]
fn last_state_lasts_as_long_as_any_snapshot_of_the_file() {
    let mut office = Office::new();
    office.node.snapshot("open");
    office.run(chmod(office.file, 0o600));
    office.node.snapshot("closed");
    office.delete(office.team, "file");
    office.node.delete_snapshot("closed");
    office.node.free_all();
    assert_eq!(office.fate().guard.attributes.mode, 0o600);
    office.node.delete_snapshot("open");
    office.node.free_all();
    assert_eq!(office.rows(), 0);
}

#[test]
fn last_acl_counts() {
    for is_removed in [false, true] {
        let mut office = Office::new();
        office.set_acl(7);
        office.node.snapshot("then");
        let last = (!is_removed).then_some(office.set_acl(8));
        if is_removed {
            office.run(Operation::RemoveXattr {
                inode: Target::Inode(office.file),
                name: AclKind::Access.name(),
            });
        }
        office.delete(office.team, "file");
        assert_eq!(office.fate().guard.acl, last);
    }
}

#[test]
fn last_place_leads_through_a_removed_tree() {
    let mut office = Office::new();
    let (team, home) = (office.team, office.home);
    office.node.snapshot("then");
    office.run(link(office.file, (team, "second")));
    office.run(rename((team, "file"), (home, "file")));
    assert_eq!(office.fate().whereabouts, Whereabouts::Unmoved);
    office.delete(team, "second");
    assert_eq!(office.directories(), [home, ROOT]);
    office.run(chmod(home, 0o700));
    office.delete(ROOT, "home");
    assert_eq!(office.directories(), [home, ROOT]);
    assert_eq!(office.fate().directories()[0].attributes.mode, 0o700);
}

#[test]
fn place_below_an_unknown_directory_is_lost() {
    let mut office = Office::new();
    office.node.snapshot("then");
    let brief = directory(&mut office.node, office.home, "brief");
    office.run(rename((office.team, "file"), (brief, "file")));
    office.delete(office.home, "brief");
    assert_eq!(office.fate().whereabouts, Whereabouts::Lost);
}

#[test]
fn withdrawn_original_follows_its_copy() {
    let mut office = Office::new();
    let (team, home, original) = (office.team, office.home, office.file);
    office.node.snapshot("then");
    let copy = office.node.entry(create(home, "copy", NewKind::File));
    office.run(Operation::Withdraw(vec![Withdrawal { original, copy }]));
    assert_eq!(office.fate().whereabouts, Whereabouts::Unmoved);
    office.delete(team, "file");
    assert_eq!(office.directories(), [home, ROOT]);
    office.run(rename((home, "copy"), (team, "back")));
    assert_eq!(office.fate().whereabouts, Whereabouts::Unmoved);
    // No snapshot has the copy, so it passes its last place on.
    office.delete(team, "back");
    assert_eq!(office.fate().whereabouts, Whereabouts::Unmoved);
}

#[test]
fn copy_has_the_history_of_its_withdrawn_original() {
    let mut office = Office::new();
    let (team, home, original) = (office.team, office.home, office.file);
    office.node.snapshot("then");
    let copy = office.node.entry(create(home, "copy", NewKind::File));
    let former_paths = |office: &Office| {
        let (query, take) = Query::renamed(vec![name("home"), name("copy")], 0).into_parts();
        let former = take(office.node.view().answer(&query).unwrap()).unwrap();
        Vec::from_iter(former.into_iter().map(|former| former.path))
    };
    assert!(former_paths(&office).is_empty());
    office.run(Operation::Withdraw(vec![Withdrawal { original, copy }]));
    office.delete(team, "file");
    assert_eq!(former_paths(&office), [[name("team"), name("file")]]);
}

#[test]
fn first_version_follows_the_last_upload() {
    let mut office = Office::new();
    let (team, home) = (office.team, office.home);
    office.node.snapshot("then");
    for _ in 0..3 {
        let inode = NewInode {
            kind: NewKind::File,
            mode: 0o644,
            uid: office.fate().guard.attributes.uid,
            gid: 0,
        };
        let new = office.node.entry(Operation::CreateUnlinked { inode });
        office.run(Operation::Link {
            inode: Target::Inode(new),
            parent: Target::Inode(team),
            name: name("file"),
            existing: IfExists::Open,
        });
        office.node.free_all();
    }
    office.run(rename((team, "file"), (home, "file")));
    assert_eq!(office.directories(), [home, ROOT]);
    office.delete(home, "file");
    assert_eq!(office.directories(), [home, ROOT]);
}

#[test]
fn first_version_follows_the_saves_of_editors() {
    for (is_put_aside, is_one_command) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut office = Office::new();
        let (team, home) = (office.team, office.home);
        office.node.snapshot("then");
        let mut save = vec![create(team, "new", NewKind::File)];
        save.extend(is_put_aside.then(|| rename((team, "file"), (team, "old"))));
        save.push(rename((team, "new"), (team, "file")));
        save.extend(is_put_aside.then(|| unlink(team, "old", OpenBySender::No)));
        let saves = [save.clone(), save.clone(), save].concat();
        for operations in saves.chunks(if is_one_command { saves.len() } else { 1 }) {
            office.node.call(1, Command::of(operations.to_vec())).0.unwrap();
        }
        office.run(rename((team, "file"), (home, "file")));
        assert_eq!(office.directories(), [home, ROOT]);
        office.delete(home, "file");
        assert_eq!(office.directories(), [home, ROOT]);
        office.node.delete_snapshot("then");
        office.node.free_all();
        assert_eq!(office.rows(), 0);
    }
}

#[test]
fn first_version_follows_a_save_under_another_name() {
    for is_moved in [false, true] {
        let mut office = Office::new();
        let (team, home) = (office.team, office.home);
        let drafts = directory(&mut office.node, team, "drafts");
        let place = if is_moved { drafts } else { team };
        office.node.snapshot("then");
        office.run(rename((team, "file"), (place, "renamed")));
        office.run(rename((place, "renamed"), (place, "old")));
        office.run(create(place, "renamed", NewKind::File));
        office.delete(place, "old");
        office.run(rename((place, "renamed"), (home, "file")));
        assert_eq!(office.directories(), [home, ROOT]);
    }
}

#[test]
fn kept_backup_is_a_file_of_its_own() {
    let mut office = Office::new();
    let (team, home) = (office.team, office.home);
    office.node.snapshot("then");
    office.run(rename((team, "file"), (team, "file.bak")));
    office.run(create(team, "file", NewKind::File));
    office.node.snapshot("both");
    office.delete(team, "file.bak");
    office.run(rename((team, "file"), (home, "file")));
    assert_eq!(office.fate().whereabouts, Whereabouts::Unmoved);
}

#[test]
fn replacement_does_not_open_a_private_file() {
    for (is_other_owner, mode) in [(false, 0o644), (true, 0o600)] {
        let mut office = Office::new();
        let team = office.team;
        office.node.snapshot("then");
        office.run(chmod(office.file, 0o600));
        let new = office.node.entry(create(team, "new", NewKind::File));
        let changes = AttributeChanges {
            mode: Some(mode),
            uid: is_other_owner.then_some(4711),
            ..AttributeChanges::default()
        };
        office.run(set(new, changes));
        office.run(rename((team, "new"), (team, "file")));
        assert_eq!(office.fate().guard.attributes.inode, office.file);
    }
}
