//! `quorumfs backup restore`: copies a generation to a local path or into a cluster, or abandons such a
//! restore.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use quorumfs_api_client::{Connection, Node};
use quorumfs_backup::job::local::Store;
use quorumfs_backup::job::marker::locate;
use quorumfs_backup::{Generation, LocalAttempt, Mode, Restore, Restored, begun_in_cluster, choose};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::output::{operands, print_json, printable_path, say, say_aside};
use quorumfs_local::tree::relative;
use serde_json::json;

use super::RestoreBackupArgs;
use super::report::files;

pub fn run(
    connection: &Connection,
    store: &Store,
    wanted: &RestoreBackupArgs,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let [only, to] = [&wanted.only, &wanted.to].map(|path| path.as_ref().map(|path| relative(path.as_ref())));
    let only = only.transpose()?;
    let to = to.transpose()?;
    if wanted.abandon {
        return abandon(&Node::of(connection)?, only.as_deref(), to.as_deref(), json);
    }
    let (dir, _) = locate(
        store,
        wanted
            .backup
            .as_ref()
            .context("name a job or a backup directory")?,
    )?;
    let options = Restore {
        only: only.unwrap_or_default(),
        to,
        overwrite: wanted.overwrite,
        delete: wanted.delete,
        without_users: wanted.without_users,
        mode: match (wanted.dry_run, json) {
            (false, _) => Mode::Write,
            (true, false) => Mode::Show,
            (true, true) => Mode::Count,
        },
    };
    let name = wanted.generation.as_deref();
    let generation;
    let restored = if let Some(target) = &wanted.target {
        let attempt = LocalAttempt::new(&store.directory, &dir, target, &options)?;
        generation = choose(&dir, name, &options, attempt.begun())?;
        quorumfs_backup::restore_locally(&generation, &attempt, &options)?
    } else {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "only root can restore into a cluster; repeat the command with sudo, or add a local directory as the target"
        );
        let node = Node::of(connection)?;
        generation = choose(&dir, name, &options, begun_in_cluster(&node, &dir, &options)?)?;
        quorumfs_backup::restore_into_cluster(&generation, &node, &store.directory, &options)?
    };
    if json {
        print_json(json!(restored));
    } else {
        summarize(&restored, &generation, options.mode);
    }
    if !generation.is_complete {
        say_aside!(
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
        say_aside!("{} files or settings {verb} restored", restored.failed);
    }
    if restored.is_unfinished {
        say_aside!("the restore is unfinished until you repeat it successfully, or add --abandon");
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
    let settings = &restored.settings;
    if settings.restored + settings.kept + settings.failed > 0 {
        say!(
            "Settings: {} restored, {} already equal, {} kept, {} failed.",
            settings.restored,
            settings.equal,
            settings.kept,
            settings.failed
        );
    }
    for line in &restored.kept_settings {
        say!("{line}");
    }
    if let Some(name) = &restored.snapshot {
        say!("The snapshot {name} has the earlier state.");
    }
    if mode != Mode::Write {
        say!("Nothing was changed.");
    }
}

fn abandon(node: &Node, only: Option<&Path>, to: Option<&Path>, json: bool) -> anyhow::Result<ExitCode> {
    let paths = quorumfs_backup::abandon_restores(node, only, to)?;
    ensure!(
        !paths.is_empty(),
        "there is no such unfinished restore; `quorumfs status` lists them"
    );
    if json {
        print_json(json!({"abandoned": paths}));
    } else {
        for path in paths {
            say!(
                "Abandoned the restore of {path}. Its files stay as they are, and only root can enter unfinished directories."
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}
