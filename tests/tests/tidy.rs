//! Style checks: the users of fuser, unfinished code, documentation links, and a test for every guarantee.

#[path = "tidy/links.rs"]
mod links;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorumfs_tests::sources::sources;

/// The modules of `mount` that may use fuser, including their submodules.
const KNOW_FUSER: &[&str] = &["fuse", "errno", "mountpoint", "serve", "main"];

/// Each guarantee must have a test whose name starts with its number (`p1_…`).
const GUARANTEES: &[&str] = &["p1", "p2", "p3", "p4", "p5", "p6", "p7", "p8", "p9"];

fn all_sources() -> Vec<(PathBuf, String)> {
    ["proto", "node", "mount", "tests"]
        .into_iter()
        .flat_map(sources)
        .collect()
}

/// The top-level module that a file of `crate_directory/src` belongs to.
fn module_of(path: &Path, crate_directory: &str) -> String {
    let below = path
        .strip_prefix(Path::new(crate_directory).join("src"))
        .expect("a file of the crate");
    let first = below.components().next().expect("a file has a name");
    let first = Path::new(first.as_os_str());
    first
        .file_stem()
        .expect("a file has a name")
        .to_string_lossy()
        .into_owned()
}

#[test]
fn only_the_edge_of_the_mount_knows_fuser() {
    let uses = |text: &str| {
        let mut code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        code.any(|line| {
            line.match_indices("fuser::")
                .any(|(at, _)| !line[..at].ends_with(char::is_alphabetic))
        })
    };
    let wrong: Vec<PathBuf> = sources("mount/src")
        .into_iter()
        .filter(|(path, text)| uses(text) && !KNOW_FUSER.contains(&module_of(path, "mount").as_str()))
        .map(|(path, _)| path)
        .collect();
    assert!(wrong.is_empty(), "these know fuser: {wrong:?}");
    let wrong: Vec<PathBuf> = ["mount/client", "mount/fs", "node", "proto"]
        .into_iter()
        .flat_map(sources)
        .filter(|(_, text)| uses(text))
        .map(|(path, _)| path)
        .collect();
    assert!(wrong.is_empty(), "these know fuser: {wrong:?}");
}

#[test]
fn nothing_is_left_undone() {
    // The markers are split so that this file does not match them.
    let marks = [
        ("to", "do!("),
        ("unimpl", "emented!("),
        ("FIX", "ME"),
        ("XX", "X:"),
        ("for", " now"),
        // Nothing refers to a document that is not in the repository.
        ("(des", "ign"),
        ("(Ru", "le "),
    ];
    let marks = marks.map(|(a, b)| format!("{a}{b}"));
    let mut wrong = Vec::new();
    for (path, text) in all_sources() {
        for (number, line) in text.lines().enumerate() {
            if let Some(mark) = marks.iter().find(|mark| line.contains(mark.as_str())) {
                wrong.push(format!("{}:{}: {mark}", path.display(), number + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// rustfmt leaves comments alone. A row of a table cannot be wrapped.
#[test]
fn comments_fit_line_width() {
    let settings = include_str!("../../.rustfmt.toml");
    let width = settings
        .lines()
        .find_map(|line| line.strip_prefix("max_width = "));
    let width: usize = width.expect("a width").parse().expect("a number");
    let mut wrong = Vec::new();
    for (path, text) in all_sources() {
        for (number, line) in text.lines().enumerate() {
            let is_prose = line.trim_start().starts_with("//") && !line.ends_with('|');
            if is_prose && line.chars().count() > width {
                wrong.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "wrap these at {width} columns: {wrong:#?}");
}

#[test]
fn every_file_has_a_header() {
    let silent = |text: &str| !text.trim_start().starts_with("//!");
    let wrong: Vec<PathBuf> = all_sources()
        .into_iter()
        .filter(|(path, text)| silent(text) && path.file_name().is_some_and(|name| name != "build.rs"))
        .map(|(path, _)| path)
        .collect();
    assert!(wrong.is_empty(), "no `//!` at the top of {wrong:#?}");
}

#[test]
fn every_guarantee_prefixes_a_test() {
    let mut named: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, text) in sources("tests") {
        let lines: Vec<&str> = text.lines().collect();
        for pair in lines.windows(2).filter(|pair| pair[0] == "#[test]") {
            for guarantee in GUARANTEES {
                if pair[1].starts_with(&format!("fn {guarantee}_")) {
                    *named.entry(guarantee).or_default() += 1;
                }
            }
        }
    }
    let missing: Vec<&&str> = GUARANTEES
        .iter()
        .filter(|guarantee| !named.contains_key(**guarantee))
        .collect();
    assert!(missing.is_empty(), "no test names {missing:?}");
}
