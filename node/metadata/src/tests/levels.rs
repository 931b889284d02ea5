//! Feature levels, and the digest of a state.

use quorumfs_proto::command::*;
use quorumfs_proto::settings::Setting;
use quorumfs_proto::*;

use super::support::*;
use crate::*;

const ROOT: InodeNumber = InodeNumber::ROOT;

/// Names, content and attributes, the same each time.
fn history(node: &mut Node) {
    for number in 0..50 {
        let stamp = Timestamp::default().plus_nanoseconds(1_000_000 + number);
        let command = Command::single(create(ROOT, &format!("file-{number}"), NewKind::File));
        let mutation = node.mutation(SessionId(1), command);
        node.apply_at(stamp, LogBody::Call(mutation));
    }
}

fn digest(node: &Node) -> Sha256 {
    node.view().digest(|| {}).unwrap()
}

#[test]
fn below_its_level_nothing_new_takes_effect() {
    let mut node = Node::with_sessions(1);
    assert_eq!(node.view().feature_level(), 1);
    node.apply(LogBody::SetReplicas { replicas: 5 });
    assert_eq!(node.store.position_and_replicas().1, Replicas::DEFAULT);
    assert_eq!(node.attributes(ROOT).mtime, Timestamp::default());
    let now = Timestamp::default().plus_nanoseconds(77_000);
    node.apply_at(now, LogBody::RaiseFeatureLevel { level: 2 });
    assert_eq!(node.view().feature_level(), 2);
    assert!(node.attributes(ROOT).mtime >= now, "the root has a time now");
    node.apply(LogBody::SetReplicas { replicas: 5 });
    let replicas = node.store.position_and_replicas().1;
    assert_eq!((replicas.count, replicas.since_index), (5, node.index));
    // The level cannot be lowered.
    node.apply(LogBody::RaiseFeatureLevel { level: 1 });
    assert_eq!(node.view().feature_level(), 2);
}

#[test]
fn a_new_cluster_has_fsync_and_an_upgraded_one_keeps_close() {
    let durability = |node: &Node| node.view().durability().unwrap();
    let set = |node: &mut Node, new| node.operate(Operation::SetDurability(new)).map(drop);
    let mut new = Node::with_sessions(1);
    assert_eq!(durability(&new), Durability::Fsync, "before it has its level");
    new.apply(LogBody::RaiseFeatureLevel { level: level::NEWEST });
    assert_eq!(durability(&new), Durability::Fsync);
    set(&mut new, Durability::Close).unwrap();
    assert_eq!(durability(&new), Durability::Close);
    for level in level::AUDITS..level::DURABILITY {
        let mut old = Node::with_sessions(1);
        old.apply(LogBody::RaiseFeatureLevel { level });
        assert_eq!(set(&mut old, Durability::Fsync), Err(FsError::NotSupported));
        old.apply(LogBody::RaiseFeatureLevel { level: level::NEWEST });
        assert_eq!(durability(&old), Durability::Close, "from level {level}");
        set(&mut old, Durability::Fsync).unwrap();
        assert_eq!(durability(&old), Durability::Fsync);
    }
}

#[test]
fn future_mtime_is_capped() {
    let mut node = Node::with_sessions(1);
    let file = node.entry(create(ROOT, "file", NewKind::File));
    let stamp = |seconds| Timestamp {
        seconds,
        nanoseconds: 0,
    };
    for (level, mtime, expected) in [(2, 900, 900), (3, 900, 500), (3, 300, 300)] {
        node.apply(LogBody::RaiseFeatureLevel { level });
        let write = Operation::Write {
            inode: Target::Inode(file),
            extents: Vec::new(),
            mtime: Some(stamp(mtime)),
            privileges: Privileges::Keep,
        };
        let mutation = node.mutation(SessionId(1), Command::single(write));
        node.apply_at(stamp(500), LogBody::Call(mutation));
        let attributes = node.attributes(file);
        assert_eq!(attributes.mtime.seconds, expected, "at level {level}");
    }
}

#[test]
fn a_level_that_is_not_known_stops_the_node() {
    let node = Node::new();
    let mut batch = node.store.begin();
    let unknown = LogCommand {
        stamp: Timestamp::default(),
        body: LogBody::RaiseFeatureLevel {
            level: level::NEWEST + 1,
        },
    };
    let refused = batch.apply(1, &unknown).unwrap_err();
    assert!(refused.to_string().contains("upgrade QuorumFS"), "{refused}");
}

#[test]
fn equal_states_have_equal_digests_wherever_their_rows_lie() {
    let mut one = Node::with_sessions(1);
    let mut other = Node::with_sessions(1);
    history(&mut one);
    history(&mut other);
    let before = digest(&one);
    assert_eq!(before, digest(&other));
    // The same state on disk, in the frozen overlay, and in both with an active overlay.
    one.store.freeze();
    assert_eq!(before, digest(&one));
    one.store.flush().unwrap();
    assert_eq!(before, digest(&one));
    for node in [&mut one, &mut other] {
        node.operate(create(ROOT, "more", NewKind::Directory)).unwrap();
    }
    let after = digest(&one);
    assert_eq!(after, digest(&other));
    assert_ne!(before, after);
    // One of them gets another name.
    one.operate(create(ROOT, "another", NewKind::File)).unwrap();
    assert_ne!(digest(&one), digest(&other));
}

#[test]
fn layout_table_needs_level_and_epoch() {
    use quorumfs_proto::layout::{Group, LayoutChange, MemberRecord};
    let digest_with_holder = |holder| {
        let mut node = Node::with_sessions(0);
        let change = |node: &mut Node, based_on, change: &LayoutChange| {
            let change = change.clone();
            node.apply_at(Timestamp::default(), LogBody::ChangeLayout { based_on, change });
            node.store.layout().map(|table| table.epoch)
        };
        let begin = LayoutChange::Begin {
            members: [1, 2].map(|slot| (slot, MemberRecord::default())).into(),
            group: Group::listed([holder]),
        };
        assert_eq!(change(&mut node, 0, &begin), None);
        node.apply_at(
            Timestamp::default(),
            LogBody::RaiseFeatureLevel { level: level::LAYOUT },
        );
        let epoch = change(&mut node, 0, &begin).unwrap();
        let [remove_holder, remove_other] =
            [holder, 3 - holder].map(|slot| LayoutChange::SetMember(slot, None));
        assert_eq!(change(&mut node, epoch - 1, &remove_other), Some(epoch));
        assert_eq!(change(&mut node, epoch, &remove_holder), Some(epoch));
        assert!(change(&mut node, epoch, &remove_other) > Some(epoch));
        digest(&node)
    };
    assert_eq!(digest_with_holder(1), digest_with_holder(1));
    assert_ne!(digest_with_holder(1), digest_with_holder(2));
}

#[test]
fn only_new_clusters_defer_rewrites() {
    assert!(Node::at_newest_level(1).view().defers_rewrites().unwrap());
    let mut old = Node::with_sessions(1);
    old.apply(LogBody::RaiseFeatureLevel {
        level: level::REWRITES - 1,
    });
    let allow = || Operation::SetDefersRewrites(true);
    assert_eq!(old.operate(allow()), Err(FsError::NotSupported));
    old.apply(LogBody::RaiseFeatureLevel { level: level::NEWEST });
    assert!(!old.view().defers_rewrites().unwrap());
    old.operate(allow()).unwrap();
    assert!(old.view().defers_rewrites().unwrap());
}

#[test]
fn each_setting_changes_alone_from_its_level() {
    for &setting in Setting::ALL {
        let mut node = Node::with_sessions(1);
        let definition = setting.definition();
        let other = (0..)
            .find(|value| definition.values.contains(*value) && *value != definition.default)
            .unwrap();
        let change = || Operation::change_setting(setting, other);
        node.apply(LogBody::RaiseFeatureLevel {
            level: definition.level - 1,
        });
        assert_eq!(node.operate(change()), Err(FsError::NotSupported));
        node.apply(LogBody::RaiseFeatureLevel {
            level: definition.level,
        });
        let before = node.view().settings().unwrap();
        assert_eq!(before.get(setting), definition.default);
        node.operate(change()).unwrap();
        assert_eq!(node.view().settings().unwrap(), before.with(setting, other));
    }
}
