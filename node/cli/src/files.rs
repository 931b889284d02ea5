//! `quorumfs get`, `put` and `rm`.

mod save;
mod unpack;

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use indicatif::ProgressBar;
use reqwest::Method;
use reqwest::blocking::{Body, Response};

use crate::file_errors::FileContext as _;
use crate::node::{Node, encoded, has_error_code};
use crate::output::complain;
use crate::progress;

/// The number of concurrent uploads. Each small file waits for a commit, and concurrent uploads share
/// commits.
const UPLOADS_MAX: usize = 8;

/// Downloads `path` to `to`, or to standard output.
pub fn get(node: &Node, path: &str, to: Option<&Path>) -> anyhow::Result<()> {
    let to = to.filter(|to| to.as_os_str() != "-");
    if path.is_empty() || path.ends_with('/') {
        return get_directory(node, path, to);
    }
    let response = match node.send(&Method::GET, &format!("/download/{}", encoded(path))) {
        Err(error) if has_error_code(&error, "is_a_directory") => return get_directory(node, path, to),
        response => response?,
    };
    let to = match to {
        None => return print(response),
        Some(dir) if dir.is_dir() => {
            let file = dir.join(path.rsplit('/').next().unwrap_or_default());
            // An earlier download of a directory may have created a link here, with a target chosen by
            // another user.
            ensure!(
                !file.is_symlink(),
                "{} is a symbolic link; specify its target instead, or remove it",
                file.display()
            );
            file
        }
        Some(file) => file.to_path_buf(),
    };
    let bar = progress::of_bytes(response.content_length());
    save::save(&mut bar.wrap_read(response), &to).or_cannot("write", &to)
}

fn print(mut response: Response) -> anyhow::Result<()> {
    io::copy(&mut response, &mut io::stdout().lock())?;
    Ok(())
}

/// Like `cp -r`: downloads into `to` if it is an existing directory, and otherwise creates `to` as the copy.
fn get_directory(node: &Node, path: &str, to: Option<&Path>) -> anyhow::Result<()> {
    let response = node.send(&Method::GET, &format!("/archive/{}", encoded(path)))?;
    if let Some(excluded) = response.headers().get("quorumfs-excluded") {
        complain!(
            "these directories are excluded from the snapshot, and are empty in the copy: {}",
            String::from_utf8_lossy(excluded.as_bytes())
        );
    }
    let Some(to) = to else {
        ensure!(
            !io::stdout().is_terminal(),
            "'{path}' is a directory; specify a destination, or pipe the output into tar"
        );
        return print(response);
    };
    unpack::unpack(progress::of_bytes(None).wrap_read(response), to).or_cannot("copy to", to)
}

/// Uploads the local path `from` to the cluster path `to`.
pub fn put(node: &Node, from: &Path, to: &str) -> anyhow::Result<()> {
    let mut to = encoded(to);
    if from.as_os_str() == "-" {
        return node
            .upload(&format!("/upload/{to}"), Body::new(io::stdin()))
            .map(drop);
    }
    if to.is_empty() || to.ends_with('/') {
        to += &encoded(from.file_name().unwrap_or_default().as_bytes());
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

/// Uploads one file to the cluster path `to`, which must be percent-encoded.
fn put_file(node: &Node, file: &Path, to: &str, bar: &ProgressBar) -> anyhow::Result<()> {
    let content = File::open(file).or_cannot("read", file)?;
    let about = content.metadata().or_cannot("read", file)?;
    // The length of a pipe or a device is not known.
    let body = if about.is_file() {
        Body::sized(bar.wrap_read(content), about.len())
    } else {
        Body::new(content)
    };
    node.upload(&format!("/upload/{to}"), body).map(drop)
}

fn put_directory(node: &Node, top: &Path, to: &str, bar: &ProgressBar) -> anyhow::Result<()> {
    let (mut files, mut skipped) = (Vec::new(), 0);
    let mut directories = vec![(top.to_path_buf(), to.trim_end_matches('/').to_string())];
    while let Some((directory, to)) = directories.pop() {
        let found_before = files.len() + directories.len();
        for entry in directory.read_dir().or_cannot("read", &directory)? {
            let entry = entry.or_cannot("read", &directory)?;
            let below = format!("{to}/{}", encoded(entry.file_name().as_bytes()));
            let pair = (entry.path(), below.trim_start_matches('/').to_string());
            match entry.metadata().or_cannot("read", &pair.0)? {
                about if about.is_dir() => directories.push(pair),
                about if about.is_file() => {
                    bar.inc_length(about.len());
                    files.push(pair);
                }
                _ => {
                    bar.suspend(|| complain!("skipping {}", pair.0.display()));
                    skipped += 1;
                }
            }
        }
        // Uploads create their parent directories, so only empty directories need a request of their own.
        if files.len() + directories.len() == found_before {
            make_directory(node, &to)?;
        }
    }
    put_files(node, &files, bar)?;
    ensure!(
        skipped == 0,
        "symbolic links and special files were skipped ({skipped}); everything else was copied. Use `cp -a` into a \
         mount to preserve them"
    );
    Ok(())
}

/// Uploads `files` concurrently, stopping at the first failure.
fn put_files(node: &Node, files: &[(PathBuf, String)], bar: &ProgressBar) -> anyhow::Result<()> {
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

/// Creates the directory at the percent-encoded `path` and any missing parents.
pub fn make_directory(node: &Node, path: &str) -> anyhow::Result<()> {
    match node.send(&Method::GET, &format!("/files?limit=1&dir={path}")) {
        Err(error) if has_error_code(&error, "not_found") => {}
        found => return found.map(drop),
    }
    if let Some((parent, _)) = path.rsplit_once('/') {
        make_directory(node, parent)?;
    }
    node.send(&Method::from_bytes(b"MKCOL")?, &format!("/dav/{path}/"))
        .map(drop)
}

/// Removes `paths`. Continues after a failure, and returns the first error. A path that names the root aborts
/// the command immediately.
pub fn remove(node: &Node, paths: &[String], recursive: bool) -> anyhow::Result<()> {
    let mut removed = Ok(());
    for path in paths {
        let path = encoded(path.trim_end_matches('/'));
        ensure!(
            !path.is_empty(),
            "the root cannot be removed; specify the entries to remove"
        );
        let done = match node.delete(&format!("/upload/{path}")) {
            Err(error) if recursive && has_error_code(&error, "directory_not_empty") => {
                node.delete(&format!("/dav/{path}/"))
            }
            done => done,
        };
        if let Err(error) = done {
            if removed.is_err() {
                complain!("{error:#}");
            } else {
                removed = Err(error);
            }
        }
    }
    removed
}
