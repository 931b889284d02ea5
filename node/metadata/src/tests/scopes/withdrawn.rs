//! A person's mount loses the earlier versions of other people's files that have left its directory.

use super::*;

#[test]
fn withdrawn_file_is_closed_to_all_but_its_owner() {
    let person = |uid| Some(Owner { uid, gid: 1000 });
    for (owner, is_closed) in [(person(1001), true), (person(1000), false), (None, false)] {
        let (mut node, [a, b, file, _]) = projects();
        let inner = directory(&mut node, a, "inner");
        mount(&mut node, 2, Scope { owner, ..writable(a) });
        let id = snapshot(&mut node, "then");
        let [then, top] = [file, a].map(|inode| inode.in_snapshot(id));
        let fate = |node: &Node| ask(node, Query::fate(then, Some(top)));
        let is_denied = |node: &Node| ask(node, Query::extents(then, 0, 1, 1)) == Err(FsError::AccessDenied);

        node.operate(rename((a, "f"), (inner, "f"))).unwrap();
        let moved = fate(&node).unwrap().unwrap();
        let above = Vec::from_iter(moved.directories().iter().map(|above| above.attributes.inode));
        assert_eq!(above, [inner, a]);
        assert!(!is_denied(&node));

        node.operate(rename((inner, "f"), (b, "out"))).unwrap();
        assert_eq!(is_denied(&node), is_closed);
        let missing = ask(&node, Query::resolve(top, vec![name("f")])).err();
        assert_eq!(missing, is_closed.then_some(FsError::NotFound));
        let page = ask(&node, Query::read_directory(top, 0, 4096, EntryDetail::Name)).unwrap();
        assert_eq!(page.entries.iter().all(|entry| entry.inode != then), is_closed);
        assert_eq!(
            fate(&node),
            if is_closed {
                Err(FsError::AccessDenied)
            } else {
                Ok(None)
            }
        );

        node.operate(unlink(b, "out", OpenBySender::No)).unwrap();
        node.answer_all(2, &[]);
        node.free_all();
        assert_eq!(is_denied(&node), is_closed);
    }
}
