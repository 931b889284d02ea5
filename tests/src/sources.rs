//! Reads the project's source files for the style checks.

use std::fs;
use std::path::{Path, PathBuf};

use crate::environment::workspace_directory;

/// Every source file below `folder` of the workspace, by its path from there.
pub fn sources(folder: &str) -> Vec<(PathBuf, String)> {
    fn collect(folder: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(folder).expect("list the sources") {
            let path = entry.expect("list the sources").path();
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
                collect(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    let root = workspace_directory();
    let mut paths = Vec::new();
    collect(&root.join(folder), &mut paths);
    paths.sort();
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).expect("read a source file");
        (
            path.strip_prefix(&root)
                .expect("below the workspace")
                .to_path_buf(),
            text,
        )
    };
    let found: Vec<_> = paths.into_iter().map(read).collect();
    assert!(!found.is_empty(), "no sources in {folder}");
    found
}
