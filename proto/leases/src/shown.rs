//! Determines the inodes whose state a response reveals, so that the leader can check their leases.

use quorumfs_proto::command::{Signature, Target};
use quorumfs_proto::{Command, InodeNumber, Outcome, Query, Reply};

/// The inodes whose state a response shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShownInodes {
    /// Exactly these inodes.
    These(Vec<InodeNumber>),
    /// An unknown set of inodes.
    Any,
}

impl ShownInodes {
    /// Returns the inodes that the reply to `query` reveals, including the directories in `passed`, which a
    /// path lookup has traversed. A missing name also reveals the state of its directory.
    pub fn by_query(query: &Query, answer: Option<&Reply>, passed: Vec<InodeNumber>) -> ShownInodes {
        let found = answer.into_iter().flat_map(Reply::found).map(|found| found.inode);
        let shown = passed.into_iter().chain(query.subject()).chain(found);
        let mut inodes = Vec::from_iter(shown.map(InodeNumber::leased_as));
        if let Some(Reply::Keys(page)) = answer {
            inodes.extend(page.shown().map(InodeNumber::leased_as));
        }
        if let Query::Locks { inode } = query {
            inodes.push(inode.of_locks());
        }
        inodes.dedup();
        ShownInodes::These(inodes)
    }

    /// Returns the inodes whose state the rejection of `command` reveals: those that the command refers to by
    /// number.
    pub fn by_refusal(command: &Command) -> ShownInodes {
        let inodes = command.signatures().flat_map(Signature::inodes);
        ShownInodes::These(inodes.filter_map(Target::number).collect())
    }

    /// Returns the inodes whose state the outcome of a command reveals.
    pub fn by_outcome(outcome: &Outcome) -> ShownInodes {
        let touched = outcome.touched.iter().map(|attributes| attributes.inode);
        ShownInodes::These(touched.chain(outcome.changed_snapshots()).collect())
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::{OpenBySender, RenameMode};
    use quorumfs_proto::query::{DirectoryPage, EntryDetail};
    use quorumfs_proto::{Name, Operation};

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
        let shown = ShownInodes::by_query(&lookup, None, Vec::new());
        assert_eq!(shown, ShownInodes::These(vec![DIRECTORY]));
        let list = Query::ReadDirectory {
            inode: DIRECTORY,
            after: 0,
            bytes_max: 1,
            detail: EntryDetail::Name,
        };
        let empty = Reply::Entries(DirectoryPage::default());
        assert_eq!(ShownInodes::by_query(&list, Some(&empty), Vec::new()), shown);
    }

    #[test]
    fn refusal_shows_inodes_of_command() {
        let name = |text| Name::new(text).unwrap();
        let rename = Command::single(Operation::Rename {
            from_parent: Target::Inode(DIRECTORY),
            from_name: name("a"),
            to_parent: Target::Inode(OTHER),
            to_name: name("b"),
            mode: RenameMode::NoReplace,
            held: OpenBySender::Yes,
        });
        let shown = ShownInodes::by_refusal(&rename);
        assert_eq!(shown, ShownInodes::These(vec![DIRECTORY, OTHER]));
    }
}
