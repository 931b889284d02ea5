//! Style checks: module layering, file length, unfinished code, documentation links, and a test for every guarantee.

#[path = "tidy/links.rs"]
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorumfs_tests::sources::sources;

/// The modules of `node`, top to bottom. A module may use only the modules after it.
const NODE_LAYERS: &[&str] = &["server", "api"];

/// The modules of `node/gateway`, top to bottom.
const GATEWAY_LAYERS: &[&str] = &["files", "s3", "webdav", "connections"];

/// The modules of `node/core`, top to bottom.
const CORE_LAYERS: &[&str] = &[
    "node",
    "leader",
    "integrity",
    "membership",
    "observe",
    "replication",
    "disks",
    "config",
    "command_clock",
    "call_stream",
    "connection_info",
    "logging",
    "private_files",
    "rate",
    "disk_reads",
    "numbered",
];

/// The modules of `mount`, top to bottom.
const MOUNT_LAYERS: &[&str] = &["serve", "fuse", "mountpoint"];

/// The modules of `mount` that may use fuser, including their submodules.
const KNOW_FUSER: &[&str] = &["fuse", "errno", "mountpoint", "serve", "main"];

/// Maximum number of lines in a source file.
const FILE_LINES_MAX: usize = 600;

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

/// The top-level modules that `text` names as `crate::…`, comments left out; `use crate::{a, b::c}` too.
fn modules_used(text: &str) -> BTreeSet<String> {
    let code: String = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .map(|l| format!("{l}\n"))
        .collect();
    let mut used = BTreeSet::new();
    for (at, _) in code.match_indices("crate::") {
        let before = code[..at].chars().next_back();
        if before.is_some_and(|c| c.is_alphanumeric() || c == '_') {
            continue;
        }
        let rest = &code[at + "crate::".len()..];
        match rest.strip_prefix('{') {
            None => used.extend(first_word(rest)),
            Some(group) => {
                let mut depth = 0;
                let mut start = 0;
                for (i, c) in group.char_indices() {
                    match c {
                        '{' => depth += 1,
                        '}' if depth > 0 => depth -= 1,
                        ',' | '}' if depth == 0 => {
                            used.extend(first_word(group[start..i].trim_start()));
                            start = i + 1;
                            if c == '}' {
                                break;
                            }
                        }
                        _ => {}
                    }
                }
            }
        }
    }
    used
}

fn first_word(text: &str) -> Option<String> {
    let word: String = text
        .chars()
        .take_while(|c| c.is_alphanumeric() || *c == '_')
        .collect();
    // Module names are lower case. Any other name is an item in the crate root.
    word.starts_with(|c: char| c.is_lowercase()).then_some(word)
}

/// Returns the imports that point to a higher layer.
fn wrong_uses(crate_directory: &str, layers: &[&str]) -> Vec<String> {
    let rank = |module: &str| layers.iter().position(|layer| *layer == module);
    let mut wrong = Vec::new();
    for (path, text) in sources(&format!("{crate_directory}/src")) {
        let own = module_of(&path, crate_directory);
        for used in modules_used(&text) {
            let upwards = matches!((rank(&own), rank(&used)), (Some(own), Some(used)) if used < own);
            if upwards {
                wrong.push(format!("{}: {own} uses {used}", path.display()));
            }
        }
    }
    wrong
}

#[test]
fn imports_point_down_the_layers() {
    let mut wrong = wrong_uses("node", NODE_LAYERS);
    wrong.extend(wrong_uses("node/gateway", GATEWAY_LAYERS));
    wrong.extend(wrong_uses("node/core", CORE_LAYERS));
    wrong.extend(wrong_uses("mount", MOUNT_LAYERS));
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn every_module_of_the_node_has_its_layer() {
    for (folder, layers) in [
        ("node", NODE_LAYERS),
        ("node/gateway", GATEWAY_LAYERS),
        ("node/core", CORE_LAYERS),
    ] {
        let known: BTreeSet<&str> = layers.iter().copied().chain(["lib", "main"]).collect();
        let modules: BTreeSet<String> = sources(&format!("{folder}/src"))
            .iter()
            .map(|(path, _)| module_of(path, folder))
            .collect();
        let unknown: Vec<&String> = modules
            .iter()
            .filter(|module| !known.contains(module.as_str()))
            .collect();
        assert!(
            unknown.is_empty(),
            "give these of {folder} a place in its layers: {unknown:?}"
        );
    }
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
fn files_stay_short() {
    let mut wrong = Vec::new();
    for (path, text) in all_sources() {
        let lines = text.lines().count();
        if lines > FILE_LINES_MAX {
            wrong.push(format!("{}: {lines} lines", path.display()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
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

#[test]
fn every_file_says_what_it_owes() {
    let silent = |text: &str| !text.trim_start().starts_with("//!");
    let wrong: Vec<PathBuf> = all_sources()
        .into_iter()
        .filter(|(path, text)| silent(text) && path.file_name().is_some_and(|name| name != "build.rs"))
        .map(|(path, _)| path)
        .collect();
    assert!(wrong.is_empty(), "no `//!` at the top of {wrong:#?}");
}

#[test]
fn every_promise_is_tested() {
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

#[test]
fn the_layer_check_sees_what_it_should() {
    let text = "use crate::observe::View;\n// crate::comment\nuse crate::{replication::{store, x}, Item, read};\nlet a = crate::write::put();";
    let used: Vec<String> = modules_used(text).into_iter().collect();
    assert_eq!(used, ["observe", "read", "replication", "write"]);
}
