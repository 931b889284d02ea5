//! `quorumfs get`: downloads a file or directory.

mod save;
mod unpack;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{bail, ensure};
use clap::Args;
use quorumfs_api::endpoints::{Download, GetArchive};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::{MODE_HEADER, NOTICE_HEADER};
use quorumfs_api_client::{Node, has_error_code};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::say_aside;
use quorumfs_local::progress;
use quorumfs_local::tree::is_rejection;
use reqwest::blocking::Response;

#[derive(Debug, Args)]
pub struct GetArgs {
    /// Path from the root of the filesystem.
    pub path: String,
    /// Local destination, or an existing directory to download into. The default, `-`, writes to standard
    /// output (a directory as a tar archive).
    pub file: Option<PathBuf>,
}

/// Downloads `path` to `to`, or to standard output.
pub fn run(node: &Node, path: &str, to: Option<&Path>) -> anyhow::Result<ExitCode> {
    let to = to.filter(|to| to.as_os_str() != "-");
    if path.is_empty() || path.ends_with('/') {
        return get_directory(node, path, to);
    }
    let response = match node.send(Download {
        path: path.as_bytes(),
    }) {
        Err(error) if has_error_code(&error, ErrorCode::IsADirectory) => {
            return get_directory(node, path, to);
        }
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
    let mode = header(&response, MODE_HEADER).and_then(|text| u32::from_str_radix(text, 8).ok());
    let mtime = header(&response, "last-modified").and_then(|text| httpdate::parse_http_date(text).ok());
    let original = save::Original { mode, mtime };
    let saved = save::save(&mut bar.wrap_read(response), &to, &original);
    // A missing or forbidden destination is the command's failure, and not a fault of this entry.
    match saved.as_ref().map_err(|error| error.downcast_ref()) {
        Err(Some(error)) if is_rejection(error) => Ok(attention_if(!unpack::unless_rejected(saved, &to)?)),
        _ => saved.map(|()| ExitCode::SUCCESS).or_cannot("write", &to),
    }
}

fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

fn print(mut response: Response) -> anyhow::Result<ExitCode> {
    io::copy(&mut response, &mut io::stdout().lock())?;
    Ok(ExitCode::SUCCESS)
}

/// Like `cp -r`: downloads into `to` if it is an existing directory, and otherwise creates `to` as the copy.
fn get_directory(node: &Node, path: &str, to: Option<&Path>) -> anyhow::Result<ExitCode> {
    let response = node.send(GetArchive {
        path: path.as_bytes(),
        only: None,
        format: None,
    })?;
    if let Some(excluded) = response.headers().get("quorumfs-excluded") {
        say_aside!(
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
    let notice = header(&response, NOTICE_HEADER).map(String::from);
    let (top, skipped) =
        unpack::unpack(progress::of_bytes(None).wrap_read(response), to).or_cannot("copy to", to)?;
    if let Some(notice) = notice.map(|name| top.join(name)).filter(|notice| notice.exists()) {
        bail!(
            "the copy lacks files or folders that the token may not read, as {} says",
            notice.display()
        );
    }
    if skipped > 0 {
        say_aside!(
            "entries skipped, with everything below them: {skipped}; rename them, or choose another disk"
        );
    }
    Ok(attention_if(skipped > 0))
}
