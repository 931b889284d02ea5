//! Share links as names: the changes that they survive, and those that end them permanently.

use quorumfs_proto::command::{
    AttributeChanges, Command, Condition, IfExists, NewKind, OpenBySender, Operation, RenameMode, Target,
};
use quorumfs_proto::{FsError, InodeNumber, Name, Timestamp, level};

use super::support::{Node, create, name, set, unlink};
use crate::store::overlay::KeyRange;
use crate::tables::Rows as _;
use crate::tokens::linked_directories::LinkedDirectories;
use crate::tokens::tables::{LinkAnchors, LinkedNames};
use crate::{ApplyResult, Link, LinkState, LogBody, TokenId};

const ISSUER: TokenId = TokenId(0);

fn names(path: &str) -> Vec<Name> {
    path.split('/')
        .filter(|part| !part.is_empty())
        .map(name)
        .collect()
}

/// A filesystem with the file `a/d/f`, which has the link 1.
struct Tree {
    node: Node,
    /// The sender of the next commands.
    session: u64,
    /// Their time in the log.
    now_s: i64,
}

impl Tree {
    fn new() -> Tree {
        Tree::at(level::NEWEST)
    }

    fn at(level: u32) -> Tree {
        let mut node = Node::new();
        node.apply(LogBody::RaiseFeatureLevel { level });
        node.open_with_key(1);
        node.open_with_key(2);
        let mut tree = Tree {
            node,
            session: 1,
            now_s: 100,
        };
        tree.run("mkdir a; mkdir a/d; create a/d/f");
        tree.share(1, "a/d/f");
        tree
    }

    fn inode(&self, path: &str) -> InodeNumber {
        let found = self.node.view().resolve(InodeNumber::ROOT, &names(path));
        found.unwrap().inode
    }

    fn place<'p>(&self, path: &'p str) -> (InodeNumber, &'p str) {
        let (above, last) = path.rsplit_once('/').unwrap_or(("", path));
        (self.inode(above), last)
    }

    fn link_to(&self, path: &str) -> Link {
        Link {
            path: names(path),
            inode: Some(self.inode(path)),
            expires: Timestamp::from_seconds(i64::MAX),
            ..Link::default()
        }
    }

    fn set_link(&mut self, id: u64, link: Option<Link>) -> ApplyResult {
        let (issuer, id) = (ISSUER, TokenId(id));
        self.node.apply(LogBody::SetLink { issuer, id, link }).result
    }

    fn share(&mut self, id: u64, path: &str) {
        assert_eq!(self.set_link(id, Some(self.link_to(path))), ApplyResult::Done);
    }

    fn operation(&self, line: &str) -> Operation {
        let words = Vec::from_iter(line.split_whitespace());
        let (parent, last) = self.place(words[1]);
        let rename = |mode| {
            let (to, to_name) = self.place(words[2]);
            Operation::Rename {
                from_parent: Target::Inode(parent),
                from_name: name(last),
                to_parent: Target::Inode(to),
                to_name: name(to_name),
                mode,
                held: OpenBySender::No,
            }
        };
        match words[0] {
            "create" => create(parent, last, NewKind::File),
            "mkdir" => create(parent, last, NewKind::Directory),
            "rm" => unlink(parent, last, OpenBySender::No),
            "remove" => Operation::Remove {
                parent: Target::Inode(parent),
                name: name(last),
            },
            "mv" => rename(RenameMode::Replace),
            "exchange" => rename(RenameMode::Exchange),
            "whiteout" => rename(RenameMode::Whiteout),
            "link" => Operation::Link {
                inode: Target::Inode(self.inode(words[2])),
                parent: Target::Inode(parent),
                name: name(last),
                existing: IfExists::Open,
            },
            "chmod" => {
                let changes = AttributeChanges {
                    mode: u16::from_str_radix(words[2], 8).ok(),
                    ..AttributeChanges::default()
                };
                set(self.inode(words[1]), changes)
            }
            other => panic!("{other} is not an operation"),
        }
    }

    fn send(&mut self, operations: Vec<Operation>) {
        let chunks = Vec::new();
        let session = quorumfs_proto::SessionId(self.session);
        let mutation = self.node.mutation(session, Command { chunks, operations });
        let applied = (self.node).apply_at(Timestamp::from_seconds(self.now_s), LogBody::Call(mutation));
        std::assert_matches!(applied.result, ApplyResult::Outcome(Ok(_)));
        let view = self.node.view();
        assert_eq!(view.summary.links, LinkedDirectories::load(&view.layers).unwrap());
    }

    /// Sends each part of `script` as a command. A `+` joins the operations of one.
    fn run(&mut self, script: &str) {
        for command in script.split(';') {
            self.send(command.split('+').map(|line| self.operation(line)).collect());
        }
    }

    /// Returns the operations with which a mount commits `line`, which an application has seen at `at_s`.
    fn deferred(&self, at_s: i64, line: &str) -> [Operation; 2] {
        let marker = Operation::Deferred {
            at: Timestamp::from_seconds(at_s),
            inode: self.inode(line.split_whitespace().nth(1).unwrap()),
            other: None,
        };
        [marker, self.operation(line)]
    }

    /// Returns the path that a link delivers, after checking that it has the link's inode.
    fn delivered(&self, id: u64) -> Option<String> {
        let (view, id) = (self.node.view(), TokenId(id));
        let target = (view.link_target(ISSUER, id, &view.link(ISSUER, id).unwrap().unwrap())).unwrap();
        (target.state == LinkState::Working).then(|| {
            let path = Vec::from_iter(target.path.iter().map(Name::to_string)).join("/");
            assert_eq!(target.inode, Some(self.inode(&path)));
            path
        })
    }
}

#[test]
fn link_delivers_what_replaces_its_file() {
    for script in [
        "create a/d/new; mv a/d/new a/d/f",
        "create new; mv new a/d/f",
        "create new; link a/d/f new",
        "mv a/d/f a/d/f~; create a/d/f; rm a/d/f~",
        "create a/d/new; mv a/d/f a/d/f.bak; mv a/d/new a/d/f",
        "link a/d/f~ a/d/f; create a/d/new; mv a/d/new a/d/f; rm a/d/f~",
        "mv a/d/f a/d/g; mv a/d/g a/d/f",
        "create a/d/new; exchange a/d/new a/d/f; rm a/d/new",
        "create new; remove a/d/f + link a/d/f new",
        "create a/d/new; chmod a/d/new 600; mv a/d/new a/d/f",
        "chmod a/d 775; mv a/d/f a/d/f~; create a/d/f; chmod a/d/f 600",
        "chmod a/d 775; chmod a/d/f 600; create a/d/new; chmod a/d/new 600; mv a/d/new a/d/f",
    ] {
        let mut tree = Tree::new();
        tree.run(script);
        assert_eq!(tree.delivered(1).as_deref(), Some("a/d/f"), "{script}");
    }
}

#[test]
fn link_ends_for_good_when_its_file_leaves() {
    for script in [
        "rm a/d/f; create a/d/f",
        "link other a/d/f; rm a/d/f; link a/d/f other",
        "mv a/d/f a/f; create a/d/f",
        "mv a/d/f a/f; mv a/f a/d/f",
        "mv a/d/f a/f + create a/d/f",
        "mv a/d/f a/d/g",
        "mv a/d/f a/d/g; rm a/d/g; create a/d/f",
        "mv a/d/f a/d/g; mv a/d/g g; create a/d/f",
        "mv a/d/f a/d/g; mkdir a/d/f; remove a/d/f; create a/d/f",
        "create other; exchange other a/d/f",
        "whiteout a/d/f a/d/g; mv a/d/g a/d/f",
        "remove a/d/f + create a/d/g; create a/d/f",
        "remove a; mkdir a; mkdir a/d; create a/d/f",
    ] {
        let mut tree = Tree::new();
        tree.run(script);
        assert_eq!(tree.delivered(1), None, "{script}");
        tree.node.answer_all(1, &[]);
        tree.node.answer_all(2, &[]);
        tree.node.reclaim(8);
        assert_eq!(tree.delivered(1), None, "after reclaiming: {script}");
    }
}

#[test]
fn private_file_that_takes_the_name_ends_the_link_unless_a_save_opens_it() {
    let with_private_files = || {
        let mut tree = Tree::new();
        tree.run("chmod a/d 775; create p; create q; chmod p 600; chmod q 600");
        tree
    };
    for (script, session, delay_s, works) in [
        ("mv p a/d/f", 1, 5, true),
        ("mv p a/d/f", 1, 6, false),
        ("mv p a/d/f", 2, 0, false),
        ("link a/d/f p", 2, 0, false),
        ("mv p a/d/f; mv q a/d/f", 1, 0, false),
        ("mv p a/d/f; create new; mv new a/d/f", 1, 0, false),
    ] {
        let mut tree = with_private_files();
        tree.run(script);
        assert_eq!(tree.delivered(1), None, "{script}");
        tree.session = session;
        tree.now_s += delay_s;
        tree.run("chmod a/d/f 660");
        assert_eq!(
            tree.delivered(1).is_some(),
            works,
            "{script}, {session}, {delay_s} s"
        );
    }

    let mut tree = with_private_files();
    tree.run("mv p a/d/f + chmod p 660");
    assert!(tree.delivered(1).is_some());
    tree.run("mv q a/d/f");
    tree.share(2, "a/d/f");
    tree.run("chmod a/d/f 660");
    assert_eq!([1, 2].map(|id| tree.delivered(id).is_some()), [false, true]);
}

#[test]
fn only_the_same_client_fills_the_name_and_only_soon() {
    for (session, delay_s, works) in [(1, 5, true), (1, 6, false), (2, 0, false)] {
        let mut tree = Tree::new();
        tree.run("mv a/d/f a/d/g");
        tree.session = session;
        tree.now_s += delay_s;
        tree.run("create a/d/f");
        assert_eq!(tree.delivered(1).is_some(), works, "{session}, {delay_s} s");
    }
    let on_behalf = |client| Operation::Require(Condition::OnBehalfOf { client });
    for (session, client, works) in [(2, Some(7), true), (1, Some(8), false), (1, None, false)] {
        let mut tree = Tree::new();
        tree.send(vec![on_behalf(7), tree.operation("mv a/d/f a/d/g")]);
        tree.session = session;
        let operations = client.map(on_behalf).into_iter();
        tree.send(operations.chain([tree.operation("create a/d/f")]).collect());
        assert_eq!(tree.delivered(1).is_some(), works, "{session}, {client:?}");
    }
}

#[test]
fn deferred_changes_count_by_their_own_times_and_by_the_log() {
    for (first, own_delay_s, works) in [
        ("mv a/d/f a/d/g", 1, true),
        ("mv a/d/f a/d/g", 60, false),
        ("rm a/d/f", 0, false),
    ] {
        for log_delay_s in [None, Some(1), Some(60)] {
            let mut tree = Tree::new();
            tree.run("create a/d/new");
            let away = tree.deferred(10, first);
            let back = tree.deferred(10 + own_delay_s, "mv a/d/new a/d/f");
            if let Some(delay_s) = log_delay_s {
                tree.send(away.to_vec());
                tree.now_s += delay_s;
                tree.send(back.to_vec());
            } else {
                tree.send([away, back].concat());
            }
            let case = format!("{first}, {own_delay_s} s, {log_delay_s:?}");
            assert_eq!(
                tree.delivered(1).is_some(),
                works && log_delay_s < Some(5),
                "{case}"
            );
        }
    }
}

#[test]
fn link_moves_with_its_directory_but_not_into_the_trash() {
    let mut tree = Tree::new();
    tree.run("mkdir a/d/e; create stays");
    tree.share(2, "a/d/e");
    tree.share(3, "a/d");
    tree.share(4, "stays");
    tree.run("mv a/d a/renamed; mv a/renamed a/d; mkdir b; mkdir b/files; mkdir b/info; mv a b/files/a");
    let all = |tree: &Tree| [1, 2, 3, 4].map(|id| tree.delivered(id).unwrap_or_default());
    assert_eq!(all(&tree), ["b/files/a/d/f", "b/files/a/d/e", "", "stays"]);
    tree.run("mkdir .Trash-7; mkdir .Trash-7/files; mkdir .Trash-7/info; mv b/files/a .Trash-7/files/a");
    assert_eq!(all(&tree), ["", "", "", "stays"]);
    let refused = tree.set_link(5, Some(tree.link_to(".Trash-7/files/a")));
    assert_eq!(refused, ApplyResult::Outcome(Err(FsError::Stale)));
    tree.run("mv .Trash-7/files/a a");
    assert_eq!(all(&tree), ["", "", "", "stays"]);
}

#[test]
fn neither_a_new_link_nor_a_repeated_request_revives_one() {
    let mut tree = Tree::new();
    let first = tree.link_to("a/d/f");
    tree.run("mv a/d/f f; mv f a/d/f");
    assert_eq!(tree.set_link(1, Some(first.clone())), ApplyResult::Done);
    tree.share(2, "a/d/f");
    tree.share(3, "a/d/f");
    assert_eq!(
        [1, 2, 3].map(|id| tree.delivered(id).is_some()),
        [false, true, true]
    );
    tree.set_link(1, None);
    tree.set_link(2, None);
    tree.run("create new; mv new a/d/f");
    assert!(tree.delivered(3).is_some());
    assert_eq!(
        tree.set_link(4, Some(first)),
        ApplyResult::Outcome(Err(FsError::Stale))
    );
    tree.set_link(3, None);
    let view = tree.node.view();
    assert!(view.summary.links == LinkedDirectories::default());
    assert!(
        (view
            .collect::<LinkAnchors>(KeyRange::prefix(LinkAnchors::PREFIX), 1)
            .unwrap())
        .is_empty()
    );
    assert!(
        (view
            .collect::<LinkedNames>(KeyRange::prefix(LinkedNames::PREFIX), 1)
            .unwrap())
        .is_empty()
    );
}

#[test]
fn earlier_links_deliver_only_their_own_inode() {
    let mut tree = Tree::at(level::OLDEST);
    tree.run("create moved; create replaced");
    tree.share(2, "moved");
    tree.share(3, "replaced");
    tree.run("mv moved a/moved; create new; mv new replaced");
    let working = |tree: &Tree| [1, 2, 3].map(|id| tree.delivered(id).is_some());
    assert_eq!(working(&tree), [true, false, false]);
    assert!(tree.node.view().summary.links == LinkedDirectories::default());
    tree.node
        .apply(LogBody::RaiseFeatureLevel { level: level::NEWEST });
    tree.run("mv a/moved moved; mv a b");
    assert_eq!(working(&tree), [true, false, false]);
    tree.share(4, "b/d/f");
    for script in ["mv b/d/f b/d/f~; create b/d/f", "mv b/d/f~ b/d/f"] {
        tree.run(script);
        assert_eq!(
            (tree.delivered(1), tree.delivered(4).is_some()),
            (None, true),
            "{script}"
        );
    }
}
