//! Asks Git for the commit of the package that is being compiled.

use std::path::Path;
use std::process::Command;

/// The commit that is checked out.
pub struct Commit {
    /// Its abbreviated hash.
    pub id: String,
    /// The files of which at least one changes when another commit is checked out.
    pub files: Vec<String>,
}

/// Returns `None` without Git, or if the sources are not a checkout.
pub fn current() -> Option<Commit> {
    // An unpacked archive may lie inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let id = git(&["rev-parse", "--short=7", "HEAD"])?;
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    // A packed branch has no file of its own, but the reflog still changes.
    let files = ["HEAD", "logs/HEAD", &branch]
        .into_iter()
        .filter_map(|name| git(&["rev-parse", "--path-format=absolute", "--git-path", name]))
        .filter(|file| Path::new(file).is_file())
        .collect();
    Some(Commit { id, files })
}

fn git(arguments: &[&str]) -> Option<String> {
    let package = std::env::var_os("CARGO_MANIFEST_DIR")?;
    let output = Command::new("git").current_dir(package).args(arguments).output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim_end().to_owned())
}
