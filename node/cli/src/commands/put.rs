//! `quorumfs put`: uploads a file or directory, with its permissions and modification times.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use clap::Args;
use indicatif::ProgressBar;
use quorumfs_api::endpoints::Upload;
use quorumfs_api::files::{MODE_HEADER, MTIME_HEADER};
use quorumfs_api_client::Node;
use quorumfs_api_client::files::{make_directory_with, set_properties};
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::say_aside;
use quorumfs_local::progress;
use reqwest::blocking::Body;
use reqwest::header::HeaderMap;

/// The number of concurrent uploads. Each small file waits for a commit, and concurrent uploads share
/// commits.
const UPLOADS_MAX: usize = 8;
/// The beginning of the year 10000, which an HTTP date cannot express.
const HTTP_SECONDS_END: u64 = 253_402_300_800;

#[derive(Debug, Args)]
pub struct PutArgs {
    /// Local file or directory; `-` reads standard input.
    pub file: PathBuf,
    /// Destination path from the root of the filesystem. If it ends in `/`, the source's name is
    /// appended. Missing directories are created.
    pub path: String,
}

/// Uploads the local path `from` to the cluster path `to`.
pub fn run(node: &Node, from: &Path, to: &str) -> anyhow::Result<()> {
    let mut to = to.trim_start_matches('/').as_bytes().to_vec();
    if from.as_os_str() == "-" {
        return node
            .upload(Upload { path: &to }, HeaderMap::new(), Body::new(io::stdin()))
            .map(drop);
    }
    if to.is_empty() || to.ends_with(b"/") {
        to.extend(from.file_name().unwrap_or_default().as_bytes());
    }
    let bar = progress::of_bytes(Some(0));
    let copied = match from.metadata().or_cannot("read", from)? {
        about if about.is_dir() => put_directory(node, from, &to, &bar),
        about => {
            bar.inc_length(about.len());
            put_file(node, from, &to, &bar)
        }
    };
    bar.finish_and_clear();
    copied
}

/// Uploads one file to the cluster path `to`.
fn put_file(node: &Node, file: &Path, to: &[u8], bar: &ProgressBar) -> anyhow::Result<()> {
    let content = File::open(file).or_cannot("read", file)?;
    let about = content.metadata().or_cannot("read", file)?;
    let mut headers = HeaderMap::new();
    // A pipe or a device has no known length, and its mode says nothing about its data.
    let body = if about.is_file() {
        headers.insert(MODE_HEADER, format!("{:03o}", about.mode() & 0o777).try_into()?);
        headers.insert(MTIME_HEADER, about.mtime().into());
        Body::sized(bar.wrap_read(content), about.len())
    } else {
        Body::new(content)
    };
    node.upload(Upload { path: to }, headers, body).map(drop)
}

fn put_directory(node: &Node, top: &Path, to: &[u8], bar: &ProgressBar) -> anyhow::Result<()> {
    let mut files = Vec::new();
    let mut made = Vec::new();
    let mut skipped = 0;
    let slashes = to.iter().rev().take_while(|byte| **byte == b'/').count();
    let mut directories = vec![(top.to_path_buf(), to[..to.len() - slashes].to_vec())];
    while let Some((directory, to)) = directories.pop() {
        let about = directory.metadata().or_cannot("read", &directory)?;
        // A private directory must not be open to others while it is filled.
        if let Some(mode) = make_directory_with(node, &to, Some(about.mode() & 0o3777 | 0o700), None)? {
            made.push((directory.clone(), to.clone(), about, mode));
        }
        for entry in directory.read_dir().or_cannot("read", &directory)? {
            let entry = entry.or_cannot("read", &directory)?;
            let below = Path::new(OsStr::from_bytes(&to)).join(entry.file_name());
            let pair = (entry.path(), below.into_os_string().into_encoded_bytes());
            match entry.metadata().or_cannot("read", &pair.0)? {
                about if about.is_dir() => directories.push(pair),
                about if about.is_file() => {
                    bar.inc_length(about.len());
                    files.push(pair);
                }
                _ => {
                    bar.suspend(|| say_aside!("skipping {}", pair.0.display()));
                    skipped += 1;
                }
            }
        }
    }
    put_files(node, &files, bar)?;
    for (directory, to, about, mode) in made.iter().rev() {
        finish_directory(node, to, about, *mode).or_cannot("upload", directory)?;
    }
    ensure!(
        skipped == 0,
        "symbolic links and special files were skipped ({skipped}); everything else was copied. Use `cp -a` into a \
         mount to preserve them"
    );
    Ok(())
}

/// Gives the new directory `to` the time of its original, and takes from its `mode` what that denies its
/// owner.
fn finish_directory(node: &Node, to: &[u8], original: &Metadata, mode: u32) -> anyhow::Result<()> {
    let mut properties = String::new();
    if let Ok(time @ 0..HTTP_SECONDS_END) = u64::try_from(original.mtime()) {
        let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(time));
        properties += &format!("<D:getlastmodified>{date}</D:getlastmodified>");
    }
    if original.mode() & 0o700 != 0o700 {
        properties += &format!("<Q:mode>{:o}</Q:mode>", mode & (original.mode() | 0o077) & 0o777);
    }
    if properties.is_empty() {
        Ok(())
    } else {
        set_properties(node, to, &properties)
    }
}

/// Uploads `files` concurrently, stopping at the first failure.
fn put_files(node: &Node, files: &[(PathBuf, Vec<u8>)], bar: &ProgressBar) -> anyhow::Result<()> {
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some((file, to)) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            let copied =
                put_file(node, file, to, bar).inspect_err(|_| next.store(files.len(), Ordering::Relaxed));
            copied.or_cannot("upload", file)?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers = [(); UPLOADS_MAX].map(|()| scope.spawn(work));
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })
}
