//! Scopes that outlive their tokens or their directories.

use super::*;

fn remove(node: &mut Node, text: &str) {
    let parent = Target::Inode(ROOT);
    let name = name(text);
    node.operate(Operation::Remove { parent, name }).unwrap();
}

/// Reports a restore, and returns the token's directory afterwards.
fn rebind(node: &mut Node, original: InodeNumber, copy: InodeNumber) -> InodeNumber {
    node.operate(Operation::RebindScopes(vec![(original, copy)]))
        .unwrap();
    count_all(node, 2);
    node.view().mount_token(TOKEN).unwrap().scope.root
}

#[test]
fn history_outlives_the_last_token() {
    let (mut node, [a, _, own, _]) = projects();
    mount(&mut node, 3, writable(a));
    let before = snapshot(&mut node, "before");
    assert_eq!(node.operate(Operation::EndScope(a)), Err(FsError::NotEmpty));
    revoke(&mut node, 3, a);
    let between = snapshot(&mut node, "between");
    mount(&mut node, 2, writable(a));
    for past in [before, between] {
        ask(&node, Query::attributes(own.in_snapshot(past))).unwrap();
    }
    revoke(&mut node, 2, a);
    remove(&mut node, "a");
    node.reclaim(10);
    assert!(!node.view().has_quotas());
}

#[test]
fn tokens_and_quota_follow_restores() {
    let (mut node, [a, b, ..]) = projects();
    let original = directory(&mut node, a, "inner");
    let quota = limits(Some(7), None);
    node.operate(set_quota(original, quota)).unwrap();
    mount(&mut node, 2, writable(original));
    assert_eq!(rebind(&mut node, original, b), original);
    // At first the original is in a tree that has not been freed. The second restore uses the same snapshot.
    for _ in 0..2 {
        remove(&mut node, "a");
        let copy = directory(&mut node, ROOT, "a");
        let file = node.entry(create(copy, "f", NewKind::File));
        assert_eq!(rebind(&mut node, original, copy), copy);
        assert_eq!(Some(ask(&node, Query::quotas(file)).unwrap()[0].limits), quota);
    }
    node.reclaim(10);
    let view = node.view();
    check_quotas(&view, &BTreeSet::new());
    assert_eq!(ScopeIndex::load(&view.layers).unwrap(), *view.summary.scopes);
}

#[test]
fn a_restore_reveals_no_other_client() {
    let (mut node, [a, b, _, other]) = projects();
    mount(&mut node, 2, writable(a));
    mount(&mut node, 3, writable(b));
    let past = snapshot(&mut node, "s");
    remove(&mut node, "a");
    assert_eq!(rebind(&mut node, a, b), a);
    revoke(&mut node, 3, b);
    assert_eq!(rebind(&mut node, a, b), b);
    assert_eq!(
        ask(&node, Query::attributes(other.in_snapshot(past))),
        Err(FsError::Stale)
    );
}

#[test]
fn history_outlives_a_restore() {
    let (mut node, [a, _, own, other]) = projects();
    snapshot(&mut node, "hidden");
    mount(&mut node, 2, writable(a));
    let past = snapshot(&mut node, "shown");
    remove(&mut node, "a");
    node.reclaim(10);
    let copy = directory(&mut node, ROOT, "a");
    let list = rebind(&mut node, a, copy).in_snapshot(SnapshotId::LIST);
    let find = |parent, text| ask(&node, Query::lookup(parent, name(text)));
    let top = find(list, "shown").unwrap();
    assert_eq!(top.parent, top.inode);
    assert_eq!(find(top.inode, "f").unwrap().inode, own.in_snapshot(past));
    assert_eq!(find(list, "hidden"), Err(FsError::NotFound));
    assert_eq!(
        ask(&node, Query::attributes(other.in_snapshot(past))),
        Err(FsError::Stale)
    );
}
