//! `quorumfs backup list` and `verify`, and the jobs' lines in `quorumfs status`.

use std::path::Path;
use std::process::ExitCode;

use bytesize::ByteSize;
use quorumfs_api::backups::BackupFinish;
use quorumfs_api::backups::BackupJobView;
use quorumfs_api::endpoints::{ListBackupJobs, RecordBackupVerification};
use quorumfs_api_client::{Connection, Node};
use quorumfs_backup::job::connection::{self, knows_cluster};
use quorumfs_backup::job::corruption::Corruption;
use quorumfs_backup::job::local::{LocalJob, Store};
use quorumfs_backup::job::marker::{Marker, locate};
use quorumfs_local::exit_codes::{ATTENTION, FAILED, attention_if};
use quorumfs_local::local_time::shown;
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{
    print, print_json, printable, printable_path, say, say_aside, table, text_table,
};
use serde_json::json;

use super::GenerationArgs;

/// Formats a job's interval in the largest unit that divides it.
pub fn interval(job: &BackupJobView) -> String {
    let mut units = [(86_400, 'd'), (3600, 'h'), (60, 'm')].into_iter();
    let (unit_s, unit) = units
        .find(|(unit_s, _)| job.interval_s.is_multiple_of(*unit_s))
        .unwrap_or((1, 's'));
    format!("{}{unit}", job.interval_s / unit_s)
}

/// Formats a number of files.
pub fn files(count: u64) -> String {
    format!("{count} file{}", if count == 1 { "" } else { "s" })
}

fn time_or_never(time: Option<&String>) -> String {
    time.map_or_else(|| "never".to_string(), |time| shown(time))
}

/// Returns what is unusual about a job.
fn remarks(job: &BackupJobView) -> Vec<String> {
    let mut remarks = Vec::from_iter(job.overdue.then(|| "overdue".to_string()));
    remarks.extend(
        job.running_since
            .iter()
            .map(|time| format!("unfinished run since {}", shown(time))),
    );
    let error = job.last_error_time.as_ref().zip(job.last_error.as_ref());
    remarks.extend(error.map(|(time, text)| format!("error at {}: {}", shown(time), printable(text))));
    remarks
}

pub fn status_line(job: &BackupJobView) -> String {
    let success = time_or_never(job.last_success.as_ref());
    let mut parts = vec![format!(
        "backup {}: every {}; last success: {success}",
        job.name,
        interval(job)
    )];
    parts.extend(remarks(job));
    parts.join("; ")
}

/// Lists the jobs of the cluster and those of this machine.
pub fn jobs(connection: &Connection, store: &Store, json: bool) -> anyhow::Result<ExitCode> {
    let own = store.all()?;
    let mut jobs = Vec::<BackupJobView>::new();
    let mut has_failed = false;
    if own.is_empty() || knows_cluster(connection) {
        jobs = Node::of(connection)?.call(ListBackupJobs)?;
    }
    for mut job in own {
        match connection::connect(&mut job) {
            Ok((_, contact)) if jobs.iter().any(|known| known.created == contact.job.created) => {}
            Ok((_, contact)) => jobs.push(contact.job),
            Err(error) => {
                say_aside!("{error:#}");
                has_failed = true;
            }
        }
    }
    if json {
        print_json(json!(jobs));
    } else if !jobs.is_empty() {
        let headings = [
            "NAME",
            "DIRECTORY",
            "EVERY",
            "LAST SUCCESS",
            "LAST VERIFIED",
            "REMARKS",
        ];
        let rows = jobs.iter().map(|job| {
            let [success, verified] =
                [&job.last_success, &job.last_verification].map(|time| time_or_never(time.as_ref()));
            [
                job.name.clone(),
                format!("/{}", printable(&job.directory)),
                interval(job),
                success,
                verified,
                remarks(job).join("; "),
            ]
        });
        print(&text_table(headings, rows));
    } else if !has_failed {
        say!("There are no backup jobs; `quorumfs backup add NAME` adds one.");
    }
    Ok(match (has_failed, jobs.iter().any(|job| job.overdue)) {
        (true, _) => FAILED.into(),
        (false, true) => ATTENTION.into(),
        (false, false) => ExitCode::SUCCESS,
    })
}

/// Returns the job of this machine that writes to `dir`, if any.
fn job_of(store: &Store, dir: &Path) -> Option<LocalJob> {
    let marker = Marker::read(dir).ok()??;
    store
        .find(&marker.job)
        .ok()?
        .filter(|job| job.filesystem == marker.filesystem)
}

pub fn generations(store: &Store, backup: &Path, json: bool) -> anyhow::Result<()> {
    let (dir, job) = locate(store, backup)?;
    let all = quorumfs_backup::generations(&dir)?;
    let corrupt = match job.or_else(|| job_of(store, &dir)) {
        Some(job) => Corruption::of(store, &job).generations()?,
        None => Vec::new(),
    };
    if json {
        let described = all.iter().map(|generation| {
            let mut described = json!(generation);
            described["is_known_corrupt"] = corrupt.contains(&generation.name).into();
            described
        });
        print_json(json!(Vec::from_iter(described)));
        return Ok(());
    }
    if all.is_empty() {
        say!("{} has no generations.", printable_path(&dir));
        return Ok(());
    }
    let columns = [
        Left("GENERATION", 0),
        Left("SNAPSHOT TIME", 0),
        Right("FILES", 9),
        Right("SIZE", 10),
        Left("REMARKS", 0),
    ];
    let rows = all.iter().map(|generation| {
        let remark = match (generation.is_complete, generation.skipped) {
            (true, _) => None,
            (false, 0) => Some("incomplete".to_string()),
            (false, count) => Some(format!("{count} skipped")),
        };
        let mut remarks = Vec::from_iter(corrupt.contains(&generation.name).then(|| "corrupt".to_string()));
        remarks.extend(remark);
        let half_restored = generation.omissions.half_restored.iter();
        remarks.extend(
            half_restored.map(|path| format!("/{} half restored", printable(&String::from_utf8_lossy(path)))),
        );
        let excluded = generation.omissions.excluded.len();
        remarks.extend((excluded > 0).then(|| format!("{excluded} excluded")));
        [
            generation.name.clone(),
            printable(&shown(&generation.time)),
            generation
                .files
                .map_or_else(|| "?".to_string(), |count| count.to_string()),
            generation
                .bytes
                .map_or_else(|| "?".to_string(), |bytes| ByteSize(bytes).to_string()),
            remarks.join("; "),
        ]
    });
    print(&table(2, columns, rows));
    for excluded in all
        .last()
        .into_iter()
        .flat_map(|newest| &newest.omissions.excluded)
    {
        say!("In the newest generation, {excluded}.");
    }
    Ok(())
}

/// Verifies a generation and, if this machine has its job, tells the cluster the result.
pub fn verify(
    store: &Store,
    source: &GenerationArgs,
    acknowledges: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let (dir, job) = locate(store, &source.backup)?;
    let generation = quorumfs_backup::find(&dir, source.generation.as_deref())?;
    let found = quorumfs_backup::verify(&generation)?;
    let summary = format!(
        "{}: {} of {} files are corrupt",
        printable_path(&generation.path),
        found.corrupt,
        found.files
    );
    if json {
        print_json(json!(found));
    } else if found.corrupt == 0 {
        say!(
            "{} is intact: {} with {}",
            printable_path(&generation.path),
            files(found.files),
            ByteSize(found.bytes)
        );
    } else {
        say!("{summary}; check the disk. The next run fetches them again if the cluster still has them.");
    }
    for excluded in &generation.omissions.excluded {
        say_aside!("{excluded}");
    }
    let job = job.or_else(|| job_of(store, generation.destination()));
    anyhow::ensure!(
        job.is_some() || !acknowledges,
        "this machine has no job for {}, so there is no alarm to end",
        printable_path(&dir)
    );
    if let Some(mut job) = job {
        let corruption = Corruption::of(store, &job);
        match found.corrupt {
            0 if acknowledges => corruption.forget(&corruption.generations()?)?,
            0 => corruption.forget(std::slice::from_ref(&generation.name))?,
            _ => corruption.note(&found.corrupt_generations)?,
        }
        let name = &job.access.name.clone();
        let told = connection::connect(&mut job)
            .and_then(|(node, _)| {
                if found.corrupt == 0 {
                    return connection::change(&mut job, &node, RecordBackupVerification { name });
                }
                let report = BackupFinish {
                    run: None,
                    stored: false,
                    error: Some(summary.clone()),
                };
                connection::finish(&mut job, &node, &report)
            })
            .and_then(|()| corruption.announce(&mut job));
        if let Err(error) = told {
            say_aside!("the cluster has not recorded this result: {error:#}");
        }
    }
    Ok(attention_if(found.corrupt > 0))
}
