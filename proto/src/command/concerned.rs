//! Determines which existing inodes a command reads or writes. The leader recalls the write leases on them
//! before it proposes the command, and `apply` asserts in debug builds that the command uses no others.

use super::{Command, IfExists, Operation, Target};
use crate::ids::InodeNumber;
use crate::name::Name;

impl Operation {
    /// Whether the operation acts on an existing inode that it finds by name. Merely failing because the name
    /// exists does not count.
    fn finds_by_name(&self) -> bool {
        match self {
            Operation::Create { existing, .. } | Operation::Link { existing, .. } => {
                *existing == IfExists::Open
            }
            _ => self.signature().names().next().is_some(),
        }
    }
}

impl Command {
    /// Whether the command works on inodes that it finds by name. A deferred operation states these inodes
    /// instead.
    pub fn finds_by_name(&self) -> bool {
        self.with_deferred()
            .any(|(held, operation)| held.is_none() && operation.finds_by_name())
    }

    /// Returns the inodes that the command refers to by number, or finds by a name that `lookup` resolves, in
    /// ascending order. The inodes below a removed tree are not among them.
    pub fn concerned_inodes(
        &self,
        mut lookup: impl FnMut(InodeNumber, &Name) -> Option<InodeNumber>,
    ) -> Vec<InodeNumber> {
        let mut inodes = self.deferred_inodes();
        // For each operation, the inode that a later `Target::Created` means, if it exists already.
        let mut results: Vec<Option<InodeNumber>> = Vec::with_capacity(self.operations.len());
        for (held, operation) in self.with_deferred() {
            let mut result = held;
            if held.is_none() {
                let resolve = |target: Target| match target {
                    Target::Inode(inode) => Some(inode),
                    Target::Created(at) => results.get(usize::from(at)).copied().flatten(),
                };
                let signature = operation.signature();
                inodes.extend(signature.inodes().filter_map(resolve));
                if operation.finds_by_name() {
                    for (parent, name, _) in signature.names() {
                        result = resolve(parent).and_then(|parent| lookup(parent, name));
                        inodes.extend(result);
                    }
                }
            }
            results.push(result);
        }
        inodes.sort_unstable();
        inodes.dedup();
        inodes
    }
}
