//! Runs the operations of one mutation, by passing each to the feature that implements it. No feature depends
//! on this module.

use quorumfs_proto::call::Mutation;
use quorumfs_proto::journal::Attribution;
use quorumfs_proto::rules::Rows as _;
use quorumfs_proto::rules::names::directory;
use quorumfs_proto::rules::team;
use quorumfs_proto::rules::xattrs::{AclDigest, acl, apply_inheritance};
use quorumfs_proto::{AclKind, FsError, Operation, OperationResult, Outcome, Timestamp};

use super::transaction::Transaction;
use super::writer::RowWriter;
use crate::content::apply::{allocate, append, copy_range, replace_content, write};
use crate::fates::saves::{new_version, note_vacated};
use crate::fates::succession::withdraw;
use crate::fault::{Failure, StorageFault};
use crate::journal::apply::events::Recorder;
use crate::limits::{CALL_FREED_EXTENTS_MAX, COMMAND_FREED_EXTENTS_MAX, level};
use crate::locks::files::{change_locks, reclaim_locks, reclaim_shared_locks};
use crate::locks::paths::change_path_locks;
use crate::namespace::apply::attributes::note_accesses;
use crate::namespace::apply::conditions::require;
use crate::namespace::apply::creation::{create_detached, create_unlinked};
use crate::namespace::apply::entries::remove_tree;
use crate::objects::apply::records::{keep_customized_directory, set_object};
use crate::quotas::apply::accounting::set_quota;
use crate::quotas::charges::Charges;
use crate::sessions::apply::deferred::{
    assert_recalled, begin_deferred, begin_deferred_access, begin_deferred_creation,
    begin_deferred_permissions, is_late, recalled_for, require_content_version, require_unchanged,
    require_unwritten, reserve_inodes,
};
use crate::sessions::apply::resumption::resume;
use crate::sessions::apply::write_leases::record_write_leases;
use crate::sessions::deferral::Deferred;
use crate::simulation::step_limit;
use crate::tokens::apply::confinement::{require_permitted, require_unshared, restrict_privileges};
use crate::tokens::apply::linked_names::{Step, settle_links};
use crate::tokens::apply::scopes::{end_scope, rebind_scopes};
use crate::tokens::teams::TeamMount;
use crate::unlinked::apply::release_unlinked;

/// Maximum number of directories that one command walks on the way to the root. A path of PATH_MAX bytes has
/// far fewer components.
const COMMAND_ANCESTORS_MAX: u64 = if cfg!(test) { 40 } else { 16_384 };

/// Runs a mutation that the leader proposed at `stamp`. If it is rejected, the caller must roll back the
/// writer.
pub(super) fn run(
    writer: &mut RowWriter,
    mutation: &Mutation,
    attribution: Option<&Attribution>,
    low_water: u64,
    stamp: Timestamp,
) -> Result<Outcome, Failure> {
    let session = mutation.request.session;
    // Tokens expire by the leader's clock, because the effective time stays in the future after a wrong date.
    let confinement = writer.summary.scopes.of_session(session, stamp)?;
    let command = &mutation.command;
    command.validate(session)?;
    let (mut team_mount, mut is_for_person) = (None, false);
    if let Some(own) = &confinement
        && command.operations.iter().any(team::concerns)
    {
        team_mount = writer.team_mount(session)?;
        is_for_person = team_mount.is_some() || writer.is_for_person(own.token)?;
    }
    let freed_max = if writer.summary.feature_level >= level::FULL_DISKS {
        CALL_FREED_EXTENTS_MAX
    } else {
        COMMAND_FREED_EXTENTS_MAX
    };
    let mut transaction = Transaction::new(writer, step_limit(freed_max, 3));
    transaction.session = Some(session);
    transaction.confinement = confinement;
    transaction.restore_source = command.restore_source();
    require_permitted(&transaction, command, is_for_person)?;
    transaction.charges = Charges::of(command, transaction.level());
    let recalled = cfg!(debug_assertions).then(|| recalled_for(&transaction, command));
    if transaction.bounded_work() {
        let extents = command
            .operations
            .iter()
            .map(|operation| operation.extents().len());
        // Extend the budget, so that overlaps among the command's own extents never exhaust it.
        transaction.replaced_left = COMMAND_FREED_EXTENTS_MAX as usize + 2 * extents.sum::<usize>();
        transaction.ancestors_left = COMMAND_ANCESTORS_MAX;
    }
    for chunk in &command.chunks {
        transaction.register_chunk(chunk, low_water)?;
    }
    let mut recorder = Recorder::new(&transaction, session, attribution, stamp);
    for (position, operation) in command.operations.iter().enumerate() {
        transaction.writer.require_level(operation.signature().level)?;
        if let Operation::RecordWriteLeases { inodes, new_kinds } = operation {
            record_write_leases(&mut transaction, inodes, new_kinds)?;
            continue;
        }
        require_unshared(&mut transaction, operation)?;
        let deferred = transaction.deferral.current();
        let result = match deferred {
            Some(deferred) => operate_deferred(&mut transaction, operation, deferred, team_mount)?,
            None => {
                let result = operate(&mut transaction, operation)?;
                if let Some(TeamMount { gid, .. }) = team_mount {
                    team::follow(&mut transaction, gid, operation, &result)?;
                }
                result
            }
        };
        if is_for_person && team_mount.is_none() {
            team::follow_at_home(&mut transaction, operation, &result)?;
        }
        restrict_privileges(&mut transaction, operation)?;
        keep_customized_directory(&mut transaction, operation)?;
        let step = Step {
            command,
            operation,
            result: &result,
            deferred,
            stamp,
        };
        settle_links(&mut transaction, &step)?;
        if let Some(recorder) = &mut recorder {
            recorder.note(&mut transaction, position, operation, &result)?;
        }
        transaction.results.push(result);
    }
    if let Some(recorder) = recorder {
        recorder.finish(&mut transaction)?;
    }
    if let Some(recalled) = recalled {
        assert_recalled(&transaction, command, &recalled);
    }
    transaction.finish()
}

fn operate(transaction: &mut Transaction, operation: &Operation) -> Result<OperationResult, Failure> {
    let replaced = new_version(transaction, operation)?;
    let first_change = transaction.place_changes.len();
    let result = dispatch(transaction, operation)?;
    note_vacated(transaction, first_change)?;
    withdraw(transaction, replaced.as_slice())?;
    Ok(result)
}

fn dispatch(transaction: &mut Transaction, operation: &Operation) -> Result<OperationResult, Failure> {
    if let Some(decided) = quorumfs_proto::rules::apply(transaction, operation) {
        return decided;
    }
    match operation {
        Operation::CreateUnlinked { inode } => create_unlinked(transaction, inode),
        Operation::Write {
            inode,
            extents,
            mtime,
            privileges,
        } => write(transaction, *inode, extents, *mtime, *privileges),
        Operation::ReplaceContent {
            inode,
            extents,
            mtime,
            privileges,
        } => replace_content(transaction, *inode, extents, *mtime, *privileges),
        Operation::Append {
            inode,
            extents,
            privileges,
        } => append(transaction, *inode, extents, *privileges),
        Operation::SetObject { inode, change } => set_object(transaction, *inode, change),
        Operation::ReleaseUnlinked { inodes } => release_unlinked(transaction, inodes),
        Operation::Locks { inode, action } => change_locks(transaction, *inode, action),
        Operation::ReclaimLocks { from, inodes } => reclaim_locks(transaction, *from, inodes),
        Operation::ReclaimSharedLocks { from, files } => reclaim_shared_locks(transaction, *from, files),
        Operation::Resume(predecessors) => resume(transaction, predecessors),
        Operation::Deferred { at, inode, other } => begin_deferred(transaction, *at, *inode, *other),
        Operation::DeferredWriteV1 {
            inode,
            content_version,
        } => require_content_version(transaction, *inode, *content_version),
        Operation::DeferredPermissions {
            at,
            inode,
            mode,
            uid,
            gid,
        } => begin_deferred_permissions(transaction, *at, *inode, *mode, *uid, *gid),
        Operation::DeferredCreation {
            at,
            inode,
            default_acl,
        } => begin_deferred_creation(transaction, *at, *inode, *default_acl),
        Operation::DeferredAccess { at, inode, seen } => {
            begin_deferred_access(transaction, *at, *inode, *seen)
        }
        Operation::DeferredRemovalV1 {
            at,
            inode,
            other,
            tenure,
            seen,
        } => {
            if is_late(transaction, *tenure)? {
                seen.iter()
                    .try_for_each(|seen| require_unchanged(transaction, &seen.into()))?;
            }
            begin_deferred(transaction, *at, *inode, *other)
        }
        Operation::DeferredRemoval {
            at,
            inode,
            other,
            tenure,
            seen,
        } => {
            if is_late(transaction, *tenure)? {
                seen.iter()
                    .try_for_each(|seen| require_unchanged(transaction, seen))?;
            }
            begin_deferred(transaction, *at, *inode, *other)
        }
        Operation::DeferredWrite {
            inode,
            tenure,
            content_version,
            is_named,
        } => require_unwritten(transaction, *inode, *tenure, *content_version, *is_named),
        Operation::SetWriteBack {
            eviction_s,
            defers_appends,
        } => {
            transaction.writer.set_write_back(*eviction_s, *defers_appends)?;
            Ok(OperationResult::Done)
        }
        Operation::SetDefersRewrites(defers) => {
            transaction.writer.set_defers_rewrites(*defers);
            Ok(OperationResult::Done)
        }
        Operation::ReserveInodes { count } => reserve_inodes(transaction, *count),
        Operation::Allocate {
            inode,
            range,
            clears,
            extends,
            privileges,
        } => allocate(transaction, *inode, *range, *clears, *extends, *privileges),
        Operation::CopyRange {
            from,
            range,
            to,
            to_offset,
            privileges,
        } => copy_range(transaction, *from, *range, *to, *to_offset, *privileges),
        Operation::Accessed { files } => note_accesses(transaction, files),
        Operation::SetQuota { directory, limits } => set_quota(transaction, *directory, *limits),
        Operation::RebindScopes(copies) => rebind_scopes(transaction, copies),
        Operation::RebindPublicBuckets(copies) => transaction.writer.rebind_public_buckets(copies),
        Operation::EndScope(root) => end_scope(transaction, *root),
        Operation::SetPublic { path, is_public } if *is_public => transaction.writer.publish(path),
        Operation::SetPublic { path, .. } => transaction.writer.withdraw(path),
        Operation::Remove { parent, name } => remove_tree(transaction, *parent, name),
        Operation::CreateDetached { parent, inode } => create_detached(transaction, *parent, inode),
        Operation::Require(condition) => require(transaction, condition),
        Operation::LockPath { path, action } => change_path_locks(transaction, path, action),
        Operation::Snapshot(action) => {
            transaction.writer.require_allowed_for_mount(action)?;
            transaction.writer.change_snapshots(action)
        }
        Operation::AdministerSnapshots(action) => transaction.writer.change_snapshots(action),
        Operation::Withdraw(withdrawals) => withdraw(transaction, withdrawals),
        Operation::SortNames(directory) => transaction.writer.sort_names(*directory),
        Operation::ChangeSetting(setting, value) => {
            transaction.writer.change_setting(*setting, *value);
            Ok(OperationResult::Done)
        }
        Operation::SetDurability(durability) => {
            transaction.writer.set_durability(*durability);
            Ok(OperationResult::Done)
        }
        _ => Err(StorageFault::inconsistent("an operation has no rule").into()),
    }
}

/// Applies a deferred operation, using the time at which applications saw its effect, or the command's time
/// if that is earlier.
fn operate_deferred(
    transaction: &mut Transaction,
    operation: &Operation,
    deferred: Deferred,
    team_mount: Option<TeamMount>,
) -> Result<OperationResult, Failure> {
    let mut heir = None;
    match operation {
        Operation::Create { parent, inode, .. } => {
            if let Some(expected) = deferred.default_acl {
                let parent = directory(transaction, *parent)?;
                if AclDigest::of(acl(transaction, parent, AclKind::Default)?.as_ref()) != expected {
                    return Err(FsError::Stale.into());
                }
                heir = Some((parent, inode));
            }
        }
        Operation::Link { .. } => {}
        Operation::SetXattr { .. } | Operation::RemoveXattr { .. } if transaction.level() >= level::TEAMS => {
        }
        Operation::SetAttributes { changes, .. } if changes.size.is_none() => {}
        // After an eviction, the new size could cut off what another client has written.
        Operation::SetAttributes { inode, changes } if transaction.level() >= level::SHARES => {
            let inode = transaction.number(*inode)?;
            let file = &transaction.inode(inode)?.attributes;
            if file.allocated_bytes > 0 || changes.size <= Some(file.size) {
                return Err(FsError::Stale.into());
            }
        }
        Operation::Unlink { .. } | Operation::RemoveDirectory { .. } | Operation::Rename { .. } => {
            let expected = [Some(deferred.inode), deferred.other];
            for ((parent, name, _), expected) in operation.signature().names().zip(expected) {
                let parent = directory(transaction, parent)?;
                if transaction.entry(parent, name)?.map(|entry| entry.inode) != expected {
                    return Err(FsError::Stale.into());
                }
            }
        }
        _ => return Err(FsError::InvalidArgument.into()),
    }
    let now = transaction.now;
    transaction.now = deferred.at.min(now);
    let result = operate(transaction, operation).and_then(|result| {
        if let (Some((parent, new)), OperationResult::Entry { inode, created: true }) = (heir, &result) {
            apply_inheritance(transaction, parent, new, *inode)?;
        }
        match team_mount {
            Some(TeamMount { gid, predicts: true }) => team::follow(transaction, gid, operation, &result)?,
            // A mount of 0.6.0 has its leases from before the upgrade, and must get what it has predicted.
            Some(_) => transaction
                .confinement()
                .map_or(Ok(()), |own| own.scope.permits(operation))?,
            None => {}
        }
        Ok(result)
    });
    transaction.deferral.end();
    transaction.now = now;
    result
}
