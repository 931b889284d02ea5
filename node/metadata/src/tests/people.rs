//! Folders that are known by their inodes, the rows of users and groups, and the conversion from 0.6.0.

use std::collections::BTreeMap;

use quorumfs_proto::command::{NewKind, OpenBySender, RenameMode, Target, XattrMode};
use quorumfs_proto::folder::MARK_PREFIX;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::*;

use super::support::*;
use crate::people::tables::{PeopleRow, load_people};
use crate::people::{Draft, FolderNames, Group, Holder, Holding, Home, Membership, Password, User};
use crate::*;

const ROOT: InodeNumber = InodeNumber::ROOT;
const OWNER: Owner = Owner { uid: 7, gid: 7 };
const ACCOUNT: TokenId = TokenId(9);
const TOKEN: TokenId = TokenId(1);

fn path(text: &str) -> Vec<Name> {
    text.split('/').map(name).collect()
}

/// Returns a user without groups.
pub(super) fn user_at(view: &View, owner: Owner, account: TokenId, home: &str) -> User {
    User {
        owner,
        groups: BTreeMap::new(),
        home: Home {
            directory: view.folder_record(&path(home)).unwrap(),
            name: name("home"),
            since: None,
        },
        account,
        password: Password::default(),
        tokens: [(account, Holding::Account)].into(),
        folder_names: FolderNames::default(),
    }
}

/// Applies `change` with the entry of the node's level, and checks that a restart would find the same.
pub(super) fn edit(node: &mut Node, change: impl FnOnce(&mut Draft)) {
    let mut draft = Draft::new(node.view());
    change(&mut draft);
    assert_eq!(node.apply(draft.into_entry().unwrap()).result, ApplyResult::Done);
    assert_rows_match(node);
}

fn assert_rows_match(node: &Node) {
    assert_eq!(load_people(&node.view().layers).unwrap(), *node.view().people());
}

fn make(node: &mut Node, text: &str) -> InodeNumber {
    let (parent, last) = text.rsplit_once('/').map_or((ROOT, text), |(above, last)| {
        (node.view().resolve(ROOT, &path(above)).unwrap().inode, last)
    });
    node.entry(create(parent, last, NewKind::Directory))
}

fn rename(node: &mut Node, from: &str, to: &str) {
    let rename = Operation::Rename {
        from_parent: Target::Inode(ROOT),
        from_name: name(from),
        to_parent: Target::Inode(ROOT),
        to_name: name(to),
        mode: RenameMode::NoReplace,
        held: OpenBySender::Yes,
    };
    node.operate(rename).unwrap();
}

fn remove(node: &mut Node, text: &str) {
    node.operate(Operation::Remove {
        parent: Target::Inode(ROOT),
        name: name(text),
    })
    .unwrap();
}

/// Returns a node at `level` on which `anna` is in the teams with these folders. `TOKEN` has `sales/docs`.
fn staffed(level: u32, teams: &[(&str, &str)]) -> Node {
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel { level });
    for text in ["anna", "hr", "hr/docs", "sales", "sales/docs"] {
        make(&mut node, text);
    }
    edit(&mut node, |draft| {
        let mut anna = user_at(draft.view(), OWNER, ACCOUNT, "anna");
        for (gid, (group, folder)) in (20..).zip(teams) {
            let directory = Some(draft.view().folder_record(&path(folder)).unwrap());
            draft.set_group(group, Some(Group { gid, directory }));
            let membership = Membership {
                part: None,
                is_read_only: false,
                name: Some(name(group)),
                since: None,
            };
            anna.groups.insert(group.to_string(), membership);
        }
        draft.set_user("anna", Some(anna));
        draft.set_former_user(8, Some("ben".into()));
    });
    let token = Token {
        secret: Sha256([2; 32]),
        name: "service".into(),
        scope: TokenScope::Write,
        directory: path("sales/docs"),
        created: Timestamp::default(),
        expires: None,
    };
    node.apply(LogBody::SetToken {
        id: TOKEN,
        token: Some(token),
    });
    node
}

/// Describes the folders of `anna` as `NAME=PATH`, followed by the directory of `TOKEN`.
fn reach(node: &Node) -> String {
    let view = node.view();
    let shown = |path: &[Name]| Vec::from_iter(path.iter().map(Name::to_string)).join("/");
    let folders = view.personal_access(ACCOUNT).unwrap().unwrap().folders;
    let mut words = Vec::from_iter(
        folders
            .iter()
            .map(|one| format!("{}={}", one.name, shown(&one.path))),
    );
    let directory = view
        .token_directory(&view.token(TOKEN).unwrap().unwrap())
        .unwrap();
    words.push(directory.map_or("gone".into(), |path| shown(&path)));
    words.join(" ")
}

#[test]
fn upgrade_keeps_names_and_ties_folders_to_inodes() {
    let teams = [("hr", "hr/docs"), ("lost", "lost"), ("sales", "sales/docs")];
    let mut node = staffed(level::OLDEST, &teams);
    let before = "anna=anna docs=hr/docs sales-docs=sales/docs sales/docs";
    assert_eq!(reach(&node), before);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::FOLDERS,
    });
    assert_eq!(reach(&node), before);
    assert!(!node.view().contains::<PeopleRow>(&()).unwrap());
    assert_eq!(node.view().people().former_users[&8], "ben");
    assert_rows_match(&node);

    rename(&mut node, "sales", "archive");
    for text in ["sales", "sales/docs", "lost"] {
        make(&mut node, text);
    }
    assert_eq!(
        reach(&node),
        "anna=anna docs=hr/docs sales-docs=archive/docs archive/docs"
    );
    assert_eq!(node.view().overlapping_folder(&path("sales"), "").unwrap(), None);
    for text in ["archive", "archive/docs/new"] {
        assert_eq!(
            node.view()
                .overlapping_folder(&path(text), "")
                .unwrap()
                .unwrap()
                .owner,
            "sales"
        );
    }
}

#[test]
fn upgrade_takes_buckets_with_folders_from_their_tokens() {
    let mut node = staffed(level::OLDEST, &[("hr", "hr/docs"), ("lost", "sales/lost")]);
    let mark = XattrName::new(format!("{MARK_PREFIX}{:016x}", TOKEN.0)).unwrap();
    let buckets = ["anna", "hr", "sales"].map(|text| {
        let bucket = node.view().lookup(ROOT, &name(text)).unwrap().inode;
        let marking = Operation::SetXattr {
            inode: Target::Inode(bucket),
            name: mark.clone(),
            value: bytes::Bytes::from_static(text.as_bytes()),
            mode: XattrMode::Set,
        };
        node.operate(marking).unwrap();
        bucket
    });
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::FOLDERS,
    });
    let view = node.view();
    assert_eq!(
        buckets.map(|bucket| view.xattr(bucket, &mark).is_ok()),
        [false, false, true]
    );
    check_invariants(&view);
}

#[test]
fn buckets_with_folders_follow_the_folders() {
    let mut node = staffed(level::FOLDERS, &[("hr", "hr/docs"), ("lost", "sales/lost")]);
    let buckets = |node: &Node| Vec::from_iter(node.view().buckets_with_folders().unwrap());
    assert_eq!(buckets(&node), [name("anna"), name("hr")]);
    let version = node.view().folders_version();
    let sales = node.view().lookup(ROOT, &name("sales")).unwrap().inode;
    node.operate(Operation::Rename {
        from_parent: Target::Inode(ROOT),
        from_name: name("anna"),
        to_parent: Target::Inode(sales),
        to_name: name("anna"),
        mode: RenameMode::NoReplace,
        held: OpenBySender::Yes,
    })
    .unwrap();
    assert_eq!(buckets(&node), [name("hr"), name("sales")]);
    assert_ne!(node.view().folders_version(), version);
}

#[test]
fn ids_of_a_token_are_in_use_until_it_ends() {
    for level in [level::OLDEST, level::FOLDERS] {
        let mut node = Node::with_sessions(1);
        node.apply(LogBody::RaiseFeatureLevel { level });
        let credential = Credential::new(Sha256([2; 32]), "app".to_string(), TokenScope::Write);
        let creation = LogBody::SetTokenWithOwner {
            id: TOKEN,
            token: (&credential).into(),
            owner: Owner { uid: 5000, gid: 5001 },
        };
        assert_eq!(node.apply(creation).result, ApplyResult::Done);
        let used = |node: &Node| node.view().ids_in_use(6000).unwrap().range(5000..).count();
        assert_eq!(used(&node), 2);
        let view = node.view();
        let loaded = crate::tokens::owners::load_owners(&view.layers).unwrap();
        assert_eq!(loaded, view.summary.token_owners);
        node.apply(LogBody::SetToken {
            id: TOKEN,
            token: None,
        });
        assert_eq!(used(&node), 0);
    }
}

#[test]
fn restore_revives_only_deleted_folders_at_free_copies() {
    let mut node = staffed(level::FOLDERS, &[("hr", "hr/docs"), ("sales", "sales/docs")]);
    let inode = |node: &Node, text| node.view().resolve(ROOT, &path(text)).unwrap().inode;
    let (original, taken) = (inode(&node, "sales/docs"), inode(&node, "hr/docs"));
    let rebind = |node: &mut Node, copy| {
        node.operate(Operation::RebindScopes(vec![(original, copy)]))
            .unwrap();
        assert_rows_match(node);
        reach(node)
    };
    let whole = reach(&node);
    let beside = make(&mut node, "beside");
    assert_eq!(rebind(&mut node, beside), whole);
    // The second restore uses the same snapshot.
    for _ in 0..2 {
        remove(&mut node, "sales");
        make(&mut node, "sales");
        let copy = make(&mut node, "sales/docs");
        assert_eq!(rebind(&mut node, taken), "home=anna hr=hr/docs gone");
        assert_eq!(rebind(&mut node, copy), whole);
    }
}

#[test]
fn mount_token_must_fit_the_membership_when_it_is_applied() {
    let mut node = staffed(level::FOLDERS, &[("sales", "sales")]);
    edit(&mut node, |draft| {
        let mut anna = draft.users["anna"].clone();
        let membership = anna.groups.get_mut("sales").unwrap();
        membership.is_read_only = true;
        membership.part = Some(draft.view().folder_record(&path("sales/docs")).unwrap());
        draft.set_user("anna", Some(anna));
    });
    let denied = ApplyResult::Outcome(Err(FsError::AccessDenied));
    for (directory, scope, expected) in [
        ("sales", TokenScope::Read, denied.clone()),
        ("sales/docs", TokenScope::Write, denied),
        ("sales/docs", TokenScope::Read, ApplyResult::Done),
    ] {
        let credential = Credential {
            reach: TokenReach::Mount {
                root: node.view().resolve(ROOT, &path(directory)).unwrap().inode,
            },
            user: Some(Holder {
                account: ACCOUNT,
                holding: Holding::Mount(Some("sales".into())),
            }),
            ..Credential::new(Sha256([3; 32]), "laptop".into(), scope)
        };
        let creation = LogBody::CreateCredential {
            id: TokenId(2),
            credential: Box::new(credential),
            hold: None,
            cluster_key: ClusterKey([4; 32]),
        };
        assert_eq!(node.apply(creation).result, expected, "{directory} {scope:?}");
    }
}

#[test]
fn full_members_mount_of_a_subfolder_does_not_follow_it_out() {
    let mut node = staffed(level::FOLDERS, &[("sales", "sales")]);
    let inode = |node: &Node, text| node.view().resolve(ROOT, &path(text)).unwrap().inode;
    let (laptop, root) = (TokenId(2), inode(&node, "sales/docs"));
    let credential = Credential {
        reach: TokenReach::Mount { root },
        user: Some(Holder {
            account: ACCOUNT,
            holding: Holding::Mount(Some("sales".into())),
        }),
        ..Credential::new(Sha256([3; 32]), "laptop".into(), TokenScope::Write)
    };
    let creation = LogBody::CreateCredential {
        id: laptop,
        credential: Box::new(credential),
        hold: None,
        cluster_key: ClusterKey([4; 32]),
    };
    assert_eq!(node.apply(creation).result, ApplyResult::Done);
    assert!(node.view().require_part_in_place(laptop).is_ok());
    let withdrawal = Operation::Rename {
        from_parent: Target::Inode(inode(&node, "sales")),
        from_name: name("docs"),
        to_parent: Target::Inode(inode(&node, "hr")),
        to_name: name("withdrawn"),
        mode: RenameMode::NoReplace,
        held: OpenBySender::Yes,
    };
    node.operate(withdrawal).unwrap();
    assert!(node.view().require_part_in_place(laptop).is_err());
}

#[test]
fn entry_has_only_the_rows_that_change() {
    let length_beside = |others: u32| {
        let mut node = staffed(level::FOLDERS, &[]);
        edit(&mut node, |draft| {
            for gid in 100..100 + others {
                draft.set_group(&format!("team{gid}"), Some(Group { gid, directory: None }));
            }
        });
        let mut draft = Draft::new(node.view());
        draft.set_group(
            "new",
            Some(Group {
                gid: 99,
                directory: None,
            }),
        );
        codec::encode(&draft.into_entry().unwrap()).len()
    };
    assert_eq!(length_beside(10), length_beside(1000));
}

#[test]
fn user_is_added_without_counting_the_tokens() {
    let mut node = staffed(level::FOLDERS, &[]);
    for uid in 100..=100 + crate::limits::TOKENS_MAX as u32 {
        let (user, account) = (format!("user{uid}"), TokenId(uid.into()));
        make(&mut node, &user);
        edit(&mut node, |draft| {
            let new = user_at(draft.view(), Owner { uid, gid: uid }, account, &user);
            draft.set_user(&user, Some(new));
        });
        assert_eq!(node.view().token(account).unwrap().unwrap().name, user);
    }
}
