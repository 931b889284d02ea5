//! The life of a scope, which begins with the first mount token of a directory.
//!
//! From [`level::IDENTITIES`] on, a scope outlives its last token, so that the next one sees the same
//! snapshots and needs no count. It then ends with its directory, or when an administrator ends it. A scope
//! with tokens outlives its directory instead, and a restore moves it to the copy. The copy is counted like a
//! new scope, which hides what that directory contained before. Earlier snapshots show the original instead.
//!
//! Invariant: a scope has a row in `Quotas`, and counts the tokens that have its root.

use quorumfs_proto::command::Target;
use quorumfs_proto::quota::QuotaUse;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FsError, InodeNumber, OperationResult, level};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::quotas::apply::accounting::put_boundary;
use crate::quotas::apply::links::may_have_stale_names;
use crate::tables::ScopeRecord;
use crate::tokens::credential::TokenReach;
use crate::tokens::tables::{ScopeOrigin, ScopeOrigins, Scopes};

/// Maximum number of earlier roots that a scope remembers. It gains one whenever it is deleted and restored.
const FORMER_ROOTS_MAX: usize = 64;

/// Counts one more token for a directory. The first one makes the directory a boundary.
pub(super) fn add_scope(transaction: &mut Transaction, root: InodeNumber) -> Result<(), Failure> {
    quorumfs_proto::rules::names::directory(transaction, Target::Inode(root))?;
    if let Some(mut scope) = transaction.writer.summary.scopes.roots.get(&root).copied() {
        scope.tokens += 1;
        transaction.writer.put_scope(root, scope);
        return Ok(());
    }
    let known = transaction.writer.summary.quotas.get(root);
    let (limits, used) = known.map(|quota| (quota.limits, quota.used)).unwrap_or_default();
    // Even a directory with a quota is counted again, because its hard links may count elsewhere.
    let is_empty = transaction.inode(root)?.attributes.size == 0 && used == QuotaUse::default();
    let is_counted = is_empty && !may_have_stale_names(transaction, root)?;
    let hidden_through = is_counted.then_some(transaction.writer.summary.snapshots.last_id());
    transaction.writer.put_scope(
        root,
        ScopeRecord {
            tokens: 1,
            hidden_through,
        },
    );
    if !is_empty {
        transaction.writer.begin_recount(root);
    }
    put_boundary(transaction, root, limits)
}

/// Applies [`quorumfs_proto::Operation::EndScope`].
pub(crate) fn end_scope(
    transaction: &mut Transaction,
    root: InodeNumber,
) -> Result<OperationResult, Failure> {
    let scope = transaction.writer.summary.scopes.roots.get(&root);
    if scope.ok_or(FsError::NoAttribute)?.tokens > 0 {
        return Err(FsError::NotEmpty.into());
    }
    transaction.writer.dissolve_scope(root)?;
    Ok(OperationResult::Done)
}

/// Applies [`quorumfs_proto::Operation::RebindScopes`].
pub(crate) fn rebind_scopes(
    transaction: &mut Transaction,
    copies: &[(InodeNumber, InodeNumber)],
) -> Result<OperationResult, Failure> {
    let source = transaction.restore_source();
    transaction.writer.revive_anchors(copies, source)?;
    for (root, copy) in transaction.writer.restored_scopes(copies)? {
        if let Some(source) = source
            && !transaction.writer.may_follow(root, copy, source)?
        {
            continue;
        }
        let writer = &mut *transaction.writer;
        let mut origin = writer.get::<ScopeOrigins>(&root)?.unwrap_or_default();
        let hidden_through = writer
            .summary
            .scopes
            .roots
            .get(&root)
            .and_then(|scope| scope.hidden_through);
        // In a removed tree, the root keeps its quota until it is freed.
        let limits = [copy, root]
            .iter()
            .find_map(|directory| writer.summary.quotas.get(*directory)?.limits)
            .or(origin.limits.take());
        writer.dissolve_scope(root)?;
        if !writer.summary.scopes.has_tokens(copy) {
            writer.remove_scope(copy);
        }
        origin
            .former_roots
            .insert(0, (root, hidden_through.unwrap_or(SnapshotId(u32::MAX))));
        origin.former_roots.truncate(FORMER_ROOTS_MAX);
        writer.put_origin(copy, origin);
        let tokens = writer.summary.scopes.tokens.clone();
        for (id, _) in tokens.iter().filter(|(_, token)| token.scope.root == root) {
            add_scope(transaction, copy)?;
            let reach = TokenReach::Mount { root: copy };
            transaction
                .writer
                .change_credential(*id, |credential| credential.reach = reach)?;
        }
        transaction.writer.restore_limits(copy, limits);
    }
    Ok(OperationResult::Done)
}

/// Handles the scopes whose directories the mutation has removed, before their quotas end.
pub(crate) fn note_removed_scopes(transaction: &mut Transaction) -> Result<(), StorageFault> {
    let writer = &mut *transaction.writer;
    if writer.summary.feature_level < level::IDENTITIES {
        return Ok(());
    }
    for (root, loaded) in &transaction.inodes {
        if !loaded.charge.was_linked() || loaded.counted().is_some() {
            continue;
        }
        if writer.summary.scopes.has_tokens(*root) {
            let mut origin = writer.get::<ScopeOrigins>(root)?.unwrap_or_default();
            origin.limits = writer.summary.quotas.get(*root).and_then(|quota| quota.limits);
            writer.put_origin(*root, origin);
        } else {
            writer.remove_scope(*root);
        }
    }
    Ok(())
}

impl RowWriter {
    /// Makes the tokens ready that were waiting for the recount which has just ended.
    pub(crate) fn finish_scopes(&mut self) {
        for (root, mut scope) in self.summary.scopes.roots.clone() {
            if scope.hidden_through.is_none() {
                scope.hidden_through = Some(self.summary.snapshots.last_id());
                self.put_scope(root, scope);
                // The schedule must take a snapshot that the token can see, even if no file changes.
                self.note_change();
            }
        }
    }

    /// Counts one token less for a directory.
    pub(super) fn release_scope(&mut self, root: InodeNumber) -> Result<(), StorageFault> {
        let Some(mut scope) = self.summary.scopes.roots.get(&root).copied() else {
            return Ok(());
        };
        scope.tokens -= 1;
        let may_last = self.summary.feature_level >= level::IDENTITIES && scope.hidden_through.is_some();
        if scope.tokens > 0 || (may_last && !self.is_deleted(root)?) {
            self.put_scope(root, scope);
            return Ok(());
        }
        self.dissolve_scope(root)
    }

    /// Removes a scope and, unless the directory has a quota, its boundary.
    fn dissolve_scope(&mut self, root: InodeNumber) -> Result<(), StorageFault> {
        self.remove_scope(root);
        self.end_boundary(root)
    }

    fn remove_scope(&mut self, root: InodeNumber) {
        if self.summary.scopes.is_root(root) {
            self.scopes_mut().roots.remove(&root);
            self.remove::<Scopes>(&root);
            if self.scopes_mut().origins.remove(&root).is_some() {
                self.remove::<ScopeOrigins>(&root);
            }
        }
    }

    fn put_origin(&mut self, root: InodeNumber, origin: ScopeOrigin) {
        self.put::<ScopeOrigins>(&root, &origin);
        self.scopes_mut().origins.insert(root, origin);
    }

    fn put_scope(&mut self, root: InodeNumber, scope: ScopeRecord) {
        self.put::<Scopes>(&root, &scope);
        self.scopes_mut().roots.insert(root, scope);
    }
}
