//! Checks that no two files of a crate import each other, directly or through other files, and that imports
//! respect the layers.
//!
//! Cargo rules out cycles between crates, but nothing does within one. This test builds a graph of the files
//! of every target in the workspace. A path in a file's code leads to the file that defines the item, through
//! any re-exports on the way.
//!
//! These are not dependencies: declaring a module, re-exporting an item without using it, using an item that
//! an enclosing module defines, and anything under `#[cfg(test)]`. Method calls and macro arguments are
//! invisible to the check. The graph is written to `target/imports.dot` (Graphviz:
//! `dot -Tsvg target/imports.dot`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use petgraph::algo::tarjan_scc;
use petgraph::dot::{Config, Dot};
use petgraph::graphmap::DiGraphMap;
use syn::visit::{self, Visit};

/// The segments of a Rust path.
type Segments = Vec<String>;
/// Pairs of an importing file and an imported file.
type Imports = BTreeSet<(PathBuf, PathBuf)>;

/// The top-level modules of a crate, from top to bottom. A module may import only from those after it.
const LAYERS: &[(&str, &str)] = &[
    ("node/src", "server grpc"),
    (
        "node/gateway/src",
        "router backup snapshots s3 dav rest files connections routes",
    ),
    (
        "node/cluster/src",
        "integrity administration membership health clock replication config command_clock logging rate \
         routine",
    ),
    ("mount/src", "serve fuse mountpoint"),
    (
        "mount/fs/src",
        "filesystem locks read metadata prefetch pages commit write_back write mount handles state caches \
         readahead kernel call_time counted at_risk",
    ),
    (
        "proto/api/src",
        "metrics status health nodes snapshots files time fields",
    ),
];

/// Maximum number of `use` declarations followed for one path. It ends the recursion on a declaration like
/// `use time::time`.
const HOPS_MAX: usize = 8;

#[derive(Default)]
struct Module {
    file: PathBuf,
    /// The names that `use` declarations bring in, with their paths. A glob has the name `*`.
    aliases: Vec<(String, Segments)>,
    /// The names of the types, traits, functions and constants defined here.
    defined: BTreeSet<String>,
    /// The paths that the code uses.
    used: BTreeSet<Segments>,
}

/// The modules of one crate, collected by following `mod` declarations from its root file.
struct Crate<'a> {
    read: &'a dyn Fn(&Path) -> Option<String>,
    directory: PathBuf,
    modules: BTreeMap<Segments, Module>,
    /// The module being visited.
    current: Segments,
}

impl Crate<'_> {
    fn module(&mut self) -> &mut Module {
        self.modules.entry(self.current.clone()).or_default()
    }

    /// Parses the first of `files` that exists as the current module.
    fn load(&mut self, files: &[PathBuf]) {
        let found = files.iter().find_map(|file| Some((file, (self.read)(file)?)));
        let (file, text) = found.unwrap_or_else(|| panic!("cannot read any of {files:?}"));
        self.module().file = file.clone();
        self.visit_file(
            &syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display())),
        );
    }

    /// Returns the module that defines `path`, as written in `module`, or `None` for an item of another
    /// crate.
    fn resolve(&self, module: &[String], path: &[String], hops: usize) -> Option<Segments> {
        let Some((name, rest)) = path.split_first() else {
            return Some(module.to_vec());
        };
        let next = match name.as_str() {
            "crate" => Vec::new(),
            "self" => module.to_vec(),
            "super" => module.split_last()?.1.to_vec(),
            _ => [module, &path[..1]].concat(),
        };
        if self.modules.contains_key(&next) {
            return self.resolve(&next, rest, hops);
        }
        let Module { aliases, defined, .. } = &self.modules[module];
        let hops = hops.checked_sub(1)?;
        if let Some((_, target)) = aliases.iter().find(|(alias, _)| alias == name) {
            return self
                .resolve(module, &[target, rest].concat(), hops)
                .filter(|found| found != module);
        }
        let globs = aliases
            .iter()
            .filter(|(alias, _)| alias == "*" && !defined.contains(name));
        let from_glob = globs
            .filter_map(|(_, target)| self.resolve(module, &[target, path].concat(), hops))
            .find(|found| self.modules[found].defined.contains(name));
        // A name that is not found at all may be defined by a macro in this module.
        from_glob.or_else(|| Some(module.to_vec()))
    }
}

/// Returns each name that a `use` tree brings in, with its path.
fn flatten(prefix: &[String], tree: &syn::UseTree) -> Vec<(String, Segments)> {
    let path_to = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
    match tree {
        syn::UseTree::Path(path) => flatten(&path_to(&path.ident), &path.tree),
        syn::UseTree::Group(group) => group
            .items
            .iter()
            .flat_map(|item| flatten(prefix, item))
            .collect(),
        syn::UseTree::Name(name) if name.ident == "self" => {
            vec![(prefix[prefix.len() - 1].clone(), prefix.to_vec())]
        }
        syn::UseTree::Name(name) => vec![(name.ident.to_string(), path_to(&name.ident))],
        syn::UseTree::Rename(rename) => vec![(rename.rename.to_string(), path_to(&rename.ident))],
        syn::UseTree::Glob(_) => vec![("*".to_string(), prefix.to_vec())],
    }
}

/// Whether an item is for unit tests only, or is a module borrowed from another crate with `#[path]`.
fn is_skipped(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        let names_test = attribute
            .parse_args::<syn::Ident>()
            .is_ok_and(|name| name == "test");
        attribute.path().is_ident("path") || attribute.path().is_ident("cfg") && names_test
    })
}

impl<'ast> Visit<'ast> for Crate<'_> {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let (attributes, name) = match item {
            syn::Item::Const(item) => (&item.attrs, Some(&item.ident)),
            syn::Item::Enum(item) => (&item.attrs, Some(&item.ident)),
            syn::Item::Fn(item) => (&item.attrs, Some(&item.sig.ident)),
            syn::Item::Static(item) => (&item.attrs, Some(&item.ident)),
            syn::Item::Struct(item) => (&item.attrs, Some(&item.ident)),
            syn::Item::Trait(item) => (&item.attrs, Some(&item.ident)),
            syn::Item::Type(item) => (&item.attrs, Some(&item.ident)),
            syn::Item::Impl(item) => (&item.attrs, None),
            syn::Item::Mod(item) => (&item.attrs, None),
            syn::Item::Use(item) => (&item.attrs, None),
            _ => return,
        };
        if !is_skipped(attributes) {
            self.module().defined.extend(name.map(ToString::to_string));
            visit::visit_item(self, item);
        }
    }

    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        let parent_file = self.module().file.clone();
        self.current.push(module.ident.to_string());
        if module.content.is_some() {
            self.module().file = parent_file;
            visit::visit_item_mod(self, module);
        } else {
            let stem = self.directory.join(self.current.join("/"));
            self.load(&[stem.with_extension("rs"), stem.join("mod.rs")]);
        }
        self.current.pop();
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        for (name, path) in flatten(&[], &item.tree) {
            if matches!(item.vis, syn::Visibility::Inherited) {
                self.module().used.insert(path.clone());
            }
            self.module().aliases.push((name, path));
        }
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let segments: Segments = path
            .segments
            .iter()
            .map(|segment| segment.ident.to_string())
            .collect();
        // A single lower-case name is usually a variable, which may be named like a module.
        if segments.len() > 1 || segments[0].starts_with(char::is_uppercase) {
            self.module().used.insert(segments);
        }
        visit::visit_path(self, path);
    }
}

/// Returns the imports between the files of the crate whose root file is `root`.
fn imports_of(root: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Imports {
    let mut parsed = Crate {
        read,
        directory: root.parent().expect("a file has a parent").to_path_buf(),
        modules: BTreeMap::new(),
        current: Segments::new(),
    };
    parsed.load(&[root.to_path_buf()]);
    let mut imports = Imports::new();
    for (own, module) in &parsed.modules {
        for target in module
            .used
            .iter()
            .filter_map(|path| parsed.resolve(own, path, HOPS_MAX))
        {
            let file = &parsed.modules[&target].file;
            if !own.starts_with(&target) && *file != module.file {
                imports.insert((module.file.clone(), file.clone()));
            }
        }
    }
    imports
}

fn graph_of(imports: &Imports) -> DiGraphMap<&PathBuf, ()> {
    imports.iter().map(|(from, to)| (from, to)).collect()
}

/// Returns the imports within each group of files that depend on each other.
fn cycles(imports: &Imports) -> Vec<Vec<String>> {
    let imports_within = |group: Vec<&PathBuf>| {
        let inside = imports
            .iter()
            .filter(|(from, to)| group.contains(&from) && group.contains(&to));
        inside
            .map(|(from, to)| format!("{} -> {}", from.display(), to.display()))
            .collect()
    };
    let groups = tarjan_scc(&graph_of(imports)).into_iter();
    groups
        .filter(|group| group.len() > 1)
        .map(imports_within)
        .collect()
}

/// Whether an import points to a higher layer, or concerns an unlisted module of the node or `mount/fs`.
fn breaks_layers((from, to): &(PathBuf, PathBuf)) -> bool {
    let Some((directory, layers)) = LAYERS.iter().find(|(directory, _)| from.starts_with(directory)) else {
        return false;
    };
    let layer_of = |file: &Path| {
        let module = Path::new(file.strip_prefix(directory).ok()?.iter().next()?).file_stem()?;
        ["main", "lib"]
            .into_iter()
            .chain(layers.split(' '))
            .position(|layer| module == layer)
    };
    match (layer_of(from), layer_of(to)) {
        (Some(from), Some(to)) => to < from,
        _ => from.starts_with("node") || from.starts_with("mount/fs"),
    }
}

#[test]
fn upward_imports_are_found() {
    let breaks =
        |from, to| breaks_layers(&(Path::new("node/src").join(from), Path::new("node/src").join(to)));
    assert!(!breaks("server.rs", "grpc/mod.rs"));
    assert!(breaks("grpc/mod.rs", "server.rs"));
    assert!(breaks("server.rs", "unlisted.rs"));
}

#[test]
fn imports_have_layers_and_no_cycles() {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--format-version=1"])
        .output()
        .expect("run cargo metadata");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let workspace = Path::new(metadata["workspace_root"].as_str().unwrap());
    let read = |file: &Path| fs::read_to_string(workspace.join(file)).ok();
    let mut imports = Imports::new();
    for package in metadata["packages"].as_array().unwrap() {
        for target in package["targets"].as_array().unwrap() {
            let root = Path::new(target["src_path"].as_str().unwrap());
            imports.extend(imports_of(root.strip_prefix(workspace).unwrap(), &read));
        }
    }
    let dot = format!(
        "{:?}",
        Dot::with_config(&graph_of(&imports), &[Config::EdgeNoLabel])
    );
    fs::write(Path::new(env!("CARGO_TARGET_TMPDIR")).join("../imports.dot"), dot).expect("write the graph");
    assert!(imports.len() > 500, "only {} imports were found", imports.len());
    let cycles = cycles(&imports);
    assert!(cycles.is_empty(), "files that depend on each other: {cycles:#?}");
    imports.retain(breaks_layers);
    assert!(imports.is_empty(), "imports against LAYERS: {imports:#?}");
}

#[test]
fn cycles_are_found_through_re_exports_and_in_binaries() {
    for (a, b, has_cycle) in [
        ("use crate::b::c::C;", "", true),
        ("fn f(_: super::b::c::C) {}", "", true),
        ("mod inline { use super::super::b::c::C; }", "", true),
        ("use crate::b::C;", "pub use self::c::C;", true),
        ("use crate::b::D;", "pub use c::C as D;", true),
        ("use crate::b::C;", "pub use c::*;", true),
        ("use crate::b::{self}; type T = b::C;", "pub use c::C;", true),
        ("use crate::b::B;", "pub use c::C; pub struct B(C);", true),
        ("use crate::b::B;", "pub use c::C; pub struct B;", false),
        ("#[cfg(test)] mod tests { use crate::b::c::C; }", "", false),
    ] {
        let read = |file: &Path| match file.to_str()? {
            "main.rs" => Some("mod a; mod b;".to_string()),
            "a.rs" => Some(format!("pub struct A; {a}")),
            "b/mod.rs" => Some(format!("pub mod c; {b}")),
            "b/c.rs" => Some("pub struct C(crate::a::A);".to_string()),
            _ => None,
        };
        let found = cycles(&imports_of(Path::new("main.rs"), &read));
        assert_eq!(!found.is_empty(), has_cycle, "{a} | {b}");
    }
}
