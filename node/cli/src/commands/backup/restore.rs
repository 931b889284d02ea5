//! `quorumfs backup restore`: copies a generation to a local path, or into a cluster through a mount of its
//! own.
//!
//! Invariant: settings are restored after the files, so that no quota rejects a file and S3 metadata finds
//! its object.

use std::fs;
use std::path::Path;
use std::process::ExitCode;

use anyhow::ensure;
use bytesize::ByteSize;
use quorumfs_api::access::{NewToken, RESTORE_TOKEN_DAYS, RESTORE_TOKEN_NAME, Scope, TokenRequest};
use quorumfs_api::snapshots::SnapshotsView;
use quorumfs_api_client::contact::random_text;
use quorumfs_api_client::{Connection, Node, decode};
use quorumfs_backup::job::local::Store;
use quorumfs_backup::job::marker::locate;
use quorumfs_backup::{Cluster, Generation, Mode, Restore, Restored, overview};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::{complain, operands, print_json, printable_path, say};
use quorumfs_local::temporary_mount::{TemporaryMount, Watchdog};
use quorumfs_local::tree::relative;
use quorumfs_runtime::directories::create_private_dirs;
use serde_json::json;

use super::RestoreBackupArgs;
use super::report::files;

pub fn run(
    connection: &Connection,
    store: &Store,
    wanted: &RestoreBackupArgs,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let (dir, _) = locate(store, &wanted.source.backup)?;
    let generation = quorumfs_backup::find(&dir, wanted.source.generation.as_deref())?;
    let options = Restore {
        only: relative(wanted.only.as_deref().unwrap_or_default().as_ref())?,
        overwrite: wanted.overwrite,
        delete: wanted.delete,
        mode: match (wanted.dry_run, json) {
            (false, _) => Mode::Write,
            (true, false) => Mode::Show,
            (true, true) => Mode::Count,
        },
    };
    let restored = match &wanted.target {
        Some(target) => quorumfs_backup::restore_locally(&generation, target, &options)?,
        None => {
            let original = format!("{}/{}", generation.directory, options.only.display());
            let to = relative(wanted.to.as_ref().unwrap_or(&original).as_ref())?;
            into_cluster(&Node::of(connection)?, store, &generation, &to, &options)?
        }
    };
    if json {
        print_json(json!(restored));
    } else {
        summarize(&restored, &generation, options.mode);
    }
    if !generation.is_complete {
        complain!(
            "this generation is incomplete, so some files are older or missing; `quorumfs backup list {}` shows the others",
            operands([&dir])
        );
    }
    if restored.failed > 0 {
        let verb = if wanted.dry_run {
            "would not be"
        } else {
            "were not"
        };
        complain!("{} files or settings {verb} restored", restored.failed);
    }
    Ok(attention_if(restored.failed > 0 || !generation.is_complete))
}

fn summarize(restored: &Restored, generation: &Generation, mode: Mode) {
    let counts = &restored.entries;
    say!(
        "{} {} with {} from {}.",
        if mode == Mode::Write {
            "Restored"
        } else {
            "Would restore"
        },
        files(restored.written_files),
        ByteSize(restored.written_bytes),
        printable_path(&generation.path)
    );
    say!(
        "Entries: {} restored, {} already equal, {} kept, {} skipped, {} failed.",
        counts.restored,
        counts.equal,
        counts.kept,
        counts.skipped,
        counts.failed
    );
    if restored.deleted + restored.extra > 0 {
        say!(
            "Not in the backup: {} deleted, {} left.",
            restored.deleted,
            restored.extra
        );
    }
    if let Some(name) = &restored.snapshot {
        say!("The snapshot {name} has the earlier state.");
    }
    if mode != Mode::Write {
        say!("Nothing was changed.");
    }
}

fn into_cluster(
    node: &Node,
    store: &Store,
    generation: &Generation,
    to: &Path,
    options: &Restore,
) -> anyhow::Result<Restored> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "only root can restore into a cluster; repeat the command with sudo, or add a local directory as the target"
    );
    let request = TokenRequest {
        name: RESTORE_TOKEN_NAME.into(),
        scope: Scope::Write,
        directory: None,
        days: Some(RESTORE_TOKEN_DAYS),
        mount: true,
        owner: None,
        s3: false,
    };
    let token: NewToken = decode(&node.post("/tokens", &request)?)?;
    // A temporary directory could be removed recursively while the cluster is mounted in it.
    let scratch = store.directory.join(format!(".restore-{}", random_text()));
    let copy = || {
        create_private_dirs(&scratch).or_cannot("create", &scratch)?;
        let _watchdog = Watchdog::start(&scratch)?;
        // The backup may have an entry with any fixed name.
        let snapshots_name = format!(".snapshots-{}", random_text());
        let mount = TemporaryMount::new(
            &scratch,
            &token.token,
            &format!("rw,noatime,snapdir={snapshots_name}"),
        )?;
        let cluster = Cluster {
            node,
            mount: &mount.point,
            snapshots_name: &snapshots_name,
        };
        let restored = quorumfs_backup::restore_into_cluster(generation, &cluster, to, options)?;
        mount.commit().map(|()| restored)
    };
    let copied = copy();
    let _ = fs::remove_dir(&scratch);
    if let Err(error) = node.delete(&format!("/tokens/{}", token.view.id)) {
        complain!("cannot revoke the mount token {}: {error:#}", token.view.id);
    }
    let mut restored = copied?;
    if options.mode != Mode::Write {
        return Ok(restored);
    }
    // The settings of the filesystem that was backed up are newer than the saved ones: a bucket may have been
    // made private since.
    let is_in_place = Path::new(generation.directory.trim_start_matches('/')).join(&options.only) == to;
    let keeps_present = is_in_place && !options.overwrite && is_source_of(node, generation)?;
    restored.failed +=
        quorumfs_backup::restore_settings(node, generation, &options.only, &restored.copied, keeps_present)?;
    Ok(restored)
}

/// Whether `generation` is a backup of this cluster. Only a snapshot's listing names the filesystem, and a
/// job's source has its base.
fn is_source_of(node: &Node, generation: &Generation) -> anyhow::Result<bool> {
    let SnapshotsView { snapshots, .. } = node.get("/snapshots")?;
    let (Some(newest), Some(_)) = (snapshots.last(), &generation.filesystem) else {
        return Ok(false);
    };
    Ok(overview(node, &newest.snapshot.name)?.filesystem == generation.filesystem)
}
