//! Hard links across the boundary of a scope.

use super::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn rights_follow_the_names(steps in prop::collection::vec((0..14u8, 0..60usize, 0..60usize), 30..90)) {
        check_rights(&steps);
    }
}

/// Compares the rights of every token with a walk of its directory, after each step.
fn check_rights(steps: &[(u8, usize, usize)]) {
    let (mut node, [a, b, one, two]) = projects();
    let nested = directory(&mut node, a, "nested");
    let directories = [ROOT, a, b, nested];
    let files = [one, two];
    let texts = ["f", "g", "h"];
    for (file, parent) in [(one, b), (one, nested), (two, ROOT), (two, a)] {
        node.operate(link(file, (parent, "g"))).unwrap();
    }
    for &(step, first, second) in steps {
        let [from, to] = [first, second].map(|number| (directories[number % 4], texts[number % 3]));
        let id = second as u64 % 3;
        match step {
            0 | 1 => drop(node.operate(link(files[first % 2], to))),
            2 => drop(node.operate(unlink(from.0, from.1, OpenBySender::No))),
            3 | 4 => drop(node.operate(rename(from, to))),
            5 => drop(node.operate(rename(
                (node.attributes(nested).parent, "nested"),
                (to.0, "nested"),
            ))),
            6 | 7 => drop(create_token(&mut node, id, writable(from.0))),
            8 => revoke(&mut node, id, from.0),
            9 => drop(node.operate(set_quota(from.0, if id > 0 { limits(None, None) } else { None }))),
            _ => drop(node.apply(LogBody::CountForQuotas {
                entries_max: second as u32 / 5,
            })),
        }
        let view = node.view();
        check_quotas(&view, &BTreeSet::from(files));
        for (id, token) in view.mount_tokens() {
            let inside = tree(&view, token.scope.root);
            let names = inside
                .iter()
                .flat_map(|at| texts.map(|text| view.lookup(*at, &name(text))));
            let found = Vec::from_iter(names.flatten().map(|found| found.inode));
            for file in files {
                let links = node.attributes(file).links as usize;
                let names = found.iter().filter(|found| **found == file).count();
                if links > 0 && view.is_mount_token_ready(id) {
                    assert_eq!(view.is_in_scope(id, file).unwrap(), names > 0);
                    assert_eq!(view.is_shared(id, file).unwrap(), (1..links).contains(&names));
                }
            }
        }
    }
}

#[test]
fn a_shared_file_is_read_only() {
    let (mut node, [a, b, file, _]) = projects();
    node.operate(link(file, (b, "shared"))).unwrap();
    mount(&mut node, 3, writable(a));
    mount(&mut node, 2, writable(b));
    let past = snapshot(&mut node, "s");
    for session in [2, 3] {
        let changes = [truncate(file, 1), chmod(file, 0), set_xattr(file, "user.a")].map(Command::single);
        for change in changes
            .into_iter()
            .chain([write_chunks(Target::Inode(file), session, 1, &[0], 1)])
        {
            assert_eq!(node.call(session, change).0, Err(FsError::NotPermitted));
        }
    }
    ask(&node, Query::lookup(b, name("shared"))).unwrap();
    run(&mut node, rename((b, "shared"), (b, "mine"))).unwrap();
    let both = Command::of(vec![unlink(b, "mine", OpenBySender::Yes), truncate(file, 1)]);
    assert_eq!(node.call(2, both).0, Err(FsError::NotPermitted));

    // The file moves to a quota that is full.
    node.operate(set_quota(a, limits(None, Some(0)))).unwrap();
    run(&mut node, unlink(b, "mine", OpenBySender::Yes)).unwrap();
    assert_eq!(ask(&node, Query::attributes(file)), Err(FsError::Stale));
    node.call(3, Command::single(truncate(file, 1))).0.unwrap();
    for token in [2, 3] {
        assert!(
            node.view()
                .is_in_scope(TokenId(token), file.in_snapshot(past))
                .unwrap()
        );
    }
    check_quotas(&node.view(), &BTreeSet::new());
}

#[test]
fn an_upgrade_finds_older_links() {
    let mut node = Node::new();
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::REWRITES,
    });
    node.open_with_key(1);
    let a = directory(&mut node, ROOT, "a");
    let [kept, removed] = ["kept", "removed"].map(|text| {
        let file = node.entry(create(a, text, NewKind::File));
        node.operate(link(file, (ROOT, text))).unwrap();
        file
    });
    node.operate(link(removed, (ROOT, "third"))).unwrap();
    mount(&mut node, 2, writable(a));
    run(&mut node, unlink(a, "removed", OpenBySender::Yes)).unwrap();
    let errors = |node: &mut Node| [kept, removed].map(|file| run(node, truncate(file, 1)).err());
    assert_eq!(errors(&mut node), [None, None]);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::IDENTITIES,
    });
    count_all(&mut node, 1);
    assert_eq!(
        errors(&mut node),
        [Some(FsError::NotPermitted), Some(FsError::Stale)]
    );
}
