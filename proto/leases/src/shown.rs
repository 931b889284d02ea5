//! Which inodes an answer shows.

use quorumfs_proto::command::{Target, held_back_inodes};
use quorumfs_proto::{Answer, Command, InodeNumber, Operation, Outcome, Query};

/// The inodes whose state an answer shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShownInodes {
    /// These.
    These(Vec<InodeNumber>),
    /// Others too, which are not known.
    Any,
}

impl ShownInodes {
    /// Returns what `answer` to `query` shows. The absence of a name is shown, too.
    pub fn by_query(query: &Query, answer: Option<&Answer>) -> ShownInodes {
        let (asked, found) = match (query, answer) {
            (Query::Lookup { parent, .. }, Some(Answer::Attributes(found))) => {
                return ShownInodes::These(vec![parent.leased_as(), found.inode.leased_as()]);
            }
            // The directories on the way are not in the answer.
            (Query::Resolve { .. }, _) => return ShownInodes::Any,
            (
                Query::Space
                | Query::Locks { .. }
                | Query::Quotas { .. }
                | Query::PathLocks { .. }
                | Query::Past(_),
                _,
            ) => {
                return ShownInodes::These(Vec::new());
            }
            (Query::ReadDirectory { inode, .. }, Some(Answer::Entries(page))) => {
                let detailed = page.entries.iter().filter(|entry| entry.attributes.is_some());
                (*inode, detailed.map(|entry| entry.inode.leased_as()).collect())
            }
            (Query::Lookup { parent: inode, .. }, _)
            | (
                Query::Attributes { inode }
                | Query::ReadDirectory { inode, .. }
                | Query::ReadLink { inode }
                | Query::GetXattr { inode, .. }
                | Query::ListXattrs { inode }
                | Query::Extents { inode, .. },
                _,
            ) => (*inode, Vec::new()),
        };
        let mut inodes: Vec<InodeNumber> = found;
        inodes.push(asked.leased_as());
        inodes.dedup();
        ShownInodes::These(inodes)
    }

    /// Returns what the refusal of `command` shows: the state of the inodes that it names.
    pub fn by_refusal(command: &Command) -> ShownInodes {
        let targets = command.operations.iter().flat_map(Operation::targets);
        ShownInodes::These(targets.filter_map(Target::number).collect())
    }

    /// Returns what the outcome of a command shows.
    pub fn by_outcome(outcome: &Outcome) -> ShownInodes {
        let touched = outcome.touched.iter().map(|attributes| attributes.inode);
        ShownInodes::These(touched.chain(outcome.changed_snapshots()).collect())
    }

    /// Returns those of the inodes that other sessions than the sender of `operations` may know from before: what the sender
    /// held back under write leases, they could not ask about since then.
    #[must_use]
    pub fn besides_held_back(&self, operations: &[Operation]) -> ShownInodes {
        let ShownInodes::These(shown) = self else {
            return ShownInodes::Any;
        };
        let held_back = held_back_inodes(operations);
        let others = shown.iter().filter(|inode| !held_back.contains(inode));
        ShownInodes::These(others.copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::{Held, IfExists, RenameMode};
    use quorumfs_proto::query::{DirectoryPage, EntryDetail};
    use quorumfs_proto::{Name, Timestamp};

    use super::*;

    const DIRECTORY: InodeNumber = InodeNumber(2);
    const OTHER: InodeNumber = InodeNumber(3);

    #[test]
    fn an_absent_name_shows_its_directory() {
        let name = Name::new("a").unwrap();
        let lookup = Query::Lookup {
            parent: DIRECTORY,
            name,
        };
        let shown = ShownInodes::by_query(&lookup, None);
        assert_eq!(shown, ShownInodes::These(vec![DIRECTORY]));
        let list = Query::ReadDirectory {
            inode: DIRECTORY,
            after: 0,
            bytes_max: 1,
            detail: EntryDetail::Name,
        };
        let empty = Answer::Entries(DirectoryPage::default());
        assert_eq!(ShownInodes::by_query(&list, Some(&empty)), shown);
    }

    #[test]
    fn a_refusal_shows_what_the_command_names() {
        let name = |text| Name::new(text).unwrap();
        let rename = Command::single(Operation::Rename {
            from_parent: Target::Inode(DIRECTORY),
            from_name: name("a"),
            to_parent: Target::Inode(OTHER),
            to_name: name("b"),
            mode: RenameMode::NoReplace,
            held: Held::Open,
        });
        let shown = ShownInodes::by_refusal(&rename);
        assert_eq!(shown, ShownInodes::These(vec![DIRECTORY, OTHER]));
    }

    #[test]
    fn a_write_to_a_known_file_is_shown_beside_a_name_that_was_held_back() {
        let new = InodeNumber(4);
        let held_back = Operation::HeldBack {
            at: Timestamp::default(),
            inode: new,
            other: None,
        };
        let link = Operation::Link {
            inode: Target::Inode(new),
            parent: Target::Inode(DIRECTORY),
            name: Name::new("new").unwrap(),
            existing: IfExists::Refuse,
        };
        let shown = ShownInodes::These(vec![DIRECTORY, new, OTHER]);
        let besides = shown.besides_held_back(&[held_back, link.clone()]);
        assert_eq!(besides, ShownInodes::These(vec![OTHER]));
        assert_eq!(shown.besides_held_back(&[link]), shown);
    }
}
