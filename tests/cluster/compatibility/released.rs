//! Checks that every released route, field, error code, metric, option and command still exists.
//!
//! `released/VERSION.list` has one line per name, prefixed with its kind. Each release adds a list of its new
//! names. A line is removed only together with an upgrade note in the changelog. Other tests check that the
//! behavior is unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use quorumfs_tests::environment::binary;
use quorumfs_tests::sources::sources;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::Value;

/// The binaries, whose `--help` lists their options and variables.
const PROGRAMS: [&str; 3] = ["quorumfs-node", "quorumfs-mount", "quorumfs"];

/// Extracts the requests, their parameters and all field names from the OpenAPI document.
fn described(document: &Value) -> (BTreeSet<String>, BTreeSet<String>) {
    let mut requests = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().expect("an object") {
        for (method, operation) in methods.as_object().expect("an object") {
            let request = format!("{} {path}", method.to_uppercase());
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let name = parameter["name"].as_str().expect("a name");
                requests.insert(format!("{request} {name}"));
            }
            requests.insert(request);
        }
    }
    let mut fields = BTreeSet::new();
    collect_fields(document, &mut fields);
    (requests, fields)
}

fn collect_fields(value: &Value, fields: &mut BTreeSet<String>) {
    match value {
        Value::Object(members) => {
            if let Some(Value::Object(properties)) = members.get("properties") {
                fields.extend(properties.keys().cloned());
            }
            members.values().for_each(|member| collect_fields(member, fields));
        }
        Value::Array(items) => items.iter().for_each(|item| collect_fields(item, fields)),
        _ => {}
    }
}

/// Returns the `--help` output of a program or subcommand, or an empty string if the subcommand does not
/// exist.
fn help(words: &[&str]) -> String {
    let output = Command::new(binary(words[0]))
        .args(&words[1..])
        .arg("--help")
        .output()
        .unwrap_or_else(|error| panic!("run {words:?}: {error}"));
    match output.status.success() {
        true => String::from_utf8(output.stdout).expect("text"),
        false => String::new(),
    }
}

fn has_word(text: &str, wanted: &str) -> bool {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_';
    text.split(|letter| !is_part(letter)).any(|word| word == wanted)
}

/// Whether a line in /etc/fstab may have this option: mount(8) calls the program by this name, and `-f`
/// changes nothing.
fn is_mount_option(sandbox: &Sandbox, option: &str) -> bool {
    let helper = sandbox.path("mount.quorumfs");
    if !helper.exists() {
        symlink(binary("quorumfs-mount"), &helper).expect("make a link");
    }
    let directory = sandbox.make_directory("mount-point");
    let output = Command::new(&helper)
        .arg("127.0.0.1:1")
        .arg(directory)
        .args(["-f", "-o", option])
        .output();
    output.expect("run mount.quorumfs").status.success()
}

/// Returns the string literals that a node may send. Those of the command only expect a name.
fn strings_of_node() -> BTreeSet<String> {
    let files = ["node", "proto"].into_iter().flat_map(sources);
    files
        .filter(|(path, _)| !path.starts_with("node/cli"))
        .flat_map(|(path, text)| strings_outside_tests(&path, &text))
        .collect()
}

/// Returns the string literals of a source file, except those in tests and comments.
fn strings_outside_tests(path: &Path, text: &str) -> Vec<String> {
    if path.iter().any(|name| name == "tests" || name == "tests.rs") {
        return Vec::new();
    }
    let code = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    code.filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| line.split('"').skip(1).step_by(2))
        .map(String::from)
        .collect()
}

#[test]
fn literals_of_tests_keep_no_name_alive() {
    let text = "// \"comment\"\nsend(\"real\");\n#[cfg(test)]\nmod tests {\n    expect(\"gone\");\n}";
    assert_eq!(strings_outside_tests(Path::new("node/src/a.rs"), text), ["real"]);
    for path in ["node/src/tests.rs", "node/src/tests/a.rs", "node/tests/a.rs"] {
        assert!(strings_outside_tests(Path::new(path), text).is_empty(), "{path}");
    }
}

#[test]
fn released_names_still_exist() {
    let sandbox = Sandbox::light("released");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let (requests, fields) = described(&cluster.http(1).get("/openapi.json").expect(&[200]).json());
    let strings = strings_of_node();
    let variables = PROGRAMS.map(|program| help(&[program])).concat();
    let mut said = BTreeMap::new();
    let mut lost = Vec::new();
    let lists = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/compatibility/released");
    for list in fs::read_dir(lists).expect("list the lists") {
        let list = fs::read_to_string(list.expect("list the lists").path()).expect("read a list");
        for line in list.lines() {
            let (kind, what) = line.split_once(' ').expect("a kind and a name");
            let words: Vec<&str> = what.split(' ').collect();
            let is_there = match kind {
                "request" => requests.contains(what),
                "field" => fields.contains(what),
                // These appear in responses only under specific conditions, so search the sources.
                "code" | "metric" => strings.contains(what),
                "variable" => has_word(&variables, what),
                "option" => {
                    let (option, command) = words.split_last().expect("words");
                    let said = said.entry(command.join(" ")).or_insert_with(|| help(command));
                    has_word(said, option)
                }
                "command" => !help(&words).is_empty(),
                "mount-option" => is_mount_option(&sandbox, what),
                _ => panic!("unknown kind: {line}"),
            };
            if !is_there {
                lost.push(line.to_owned());
            }
        }
    }
    assert!(lost.is_empty(), "programs may rely on these: {lost:#?}");
}
