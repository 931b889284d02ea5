//! Checks the diagram and the table of crates in `architecture.md` against Cargo's graph.
//!
//! The diagram is the rule: a crate may depend on those that it reaches by following the arrows. Each arrow
//! must be a dependency too, so that the diagram permits no more than the code needs. The crates below
//! `tests` and the dependencies of tests are exempt.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use petgraph::algo::has_path_connecting;
use petgraph::graphmap::DiGraphMap;
use serde_json::Value;

/// Crates, named by their directories, with an edge from each to those that it uses.
type Graph<'a> = DiGraphMap<&'a str, ()>;

const PAGE: &str = "node/docs/internals/architecture.md";
/// Any crate may use it, so the diagram leaves it out.
const MACROS: &str = "proto/macros";

fn cargo_metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--format-version=1"])
        .output()
        .expect("run cargo metadata");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).expect("parse the metadata")
}

/// Returns the directory of a crate within the workspace, if the diagram must show that crate.
fn shown_name<'a>(directory: &'a Path, workspace: &Path) -> Option<&'a str> {
    let name = directory
        .strip_prefix(workspace)
        .expect("a crate of the workspace");
    name.to_str()
        .filter(|text| !name.starts_with("tests") && *text != MACROS)
}

fn dependencies<'a>(metadata: &'a Value, workspace: &Path) -> Graph<'a> {
    let mut graph = Graph::new();
    for package in metadata["packages"].as_array().expect("packages") {
        let manifest = Path::new(package["manifest_path"].as_str().expect("a manifest"));
        let Some(from) = shown_name(manifest.parent().expect("a directory"), workspace) else {
            continue;
        };
        graph.add_node(from);
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            if dependency["kind"] != "dev"
                && let Some(directory) = dependency["path"].as_str()
                && let Some(to) = shown_name(Path::new(directory), workspace)
            {
                graph.add_edge(from, to, ());
            }
        }
    }
    graph
}

/// Parses lines of the form `a --> b & c`.
fn arrows(lines: &str) -> Graph<'_> {
    let mut graph = Graph::new();
    for line in lines.trim().lines() {
        let (from, targets) = line
            .split_once("-->")
            .unwrap_or_else(|| panic!("no arrow in {line:?}"));
        for to in targets.split('&') {
            graph.add_edge(from.trim(), to.trim(), ());
        }
    }
    graph
}

fn differences(diagram: &Graph, real: &Graph) -> Vec<String> {
    let mut found = Vec::new();
    for (from, to, ()) in real.all_edges() {
        if !has_path_connecting(diagram, from, to, None) {
            found.push(format!("{from} uses {to}, but no arrows lead there"));
        }
    }
    for (from, to, ()) in diagram.all_edges() {
        if !real.contains_edge(from, to) {
            found.push(format!("{from} has an arrow to {to}, but does not use it"));
        }
    }
    found
}

#[test]
fn the_architecture_shows_the_real_crates() {
    let metadata = cargo_metadata();
    let workspace = Path::new(metadata["workspace_root"].as_str().unwrap());
    let real = dependencies(&metadata, workspace);
    let page = fs::read_to_string(workspace.join(PAGE)).unwrap();
    let (_, section) = page.split_once("\n## Crates\n").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let (_, diagram) = section.split_once("flowchart TD").unwrap();
    let (diagram, table) = diagram.split_once("```").unwrap();

    let found = differences(&arrows(diagram), &real);
    assert!(found.is_empty(), "Cargo and {PAGE} differ: {found:#?}");

    let rows: BTreeSet<&str> = table
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .collect();
    assert_eq!(
        rows,
        real.nodes().collect(),
        "the table must have a row for each crate"
    );
}

#[test]
fn missing_and_false_arrows_are_found() {
    let real = arrows("a --> b & c \n b --> c");
    for (diagram, expected) in [
        ("a --> b \n b --> c", vec![]),
        ("a --> b & c", vec!["b uses c, but no arrows lead there"]),
        (
            "b --> c",
            vec![
                "a uses b, but no arrows lead there",
                "a uses c, but no arrows lead there",
            ],
        ),
        (
            "a --> b \n b --> c & d",
            vec!["b has an arrow to d, but does not use it"],
        ),
    ] {
        assert_eq!(differences(&arrows(diagram), &real), expected, "{diagram}");
    }
}
