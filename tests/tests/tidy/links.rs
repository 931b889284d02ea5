//! Checks that links, anchors and repository paths in the documentation lead somewhere, and that the manual's
//! index is complete.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use quorumfs_tests::environment::workspace_directory;

const TOP_DIRECTORIES: &[&str] = &[
    ".cargo", ".ci", ".config", ".github", "mount", "node", "proto", "scripts", "tests",
];
const INDEX: &str = "node/docs/README.md";

/// The text of every file by its path from the repository root. Directories and binary files have an empty
/// text.
struct Repository(BTreeMap<String, String>);

impl Repository {
    fn read(root: &Path) -> Repository {
        let mut files = BTreeMap::new();
        let mut pending = vec![String::new()];
        while let Some(directory) = pending.pop() {
            for entry in fs::read_dir(root.join(&directory))
                .expect("list a directory")
                .flatten()
            {
                let name = entry.file_name().to_string_lossy().into_owned();
                let path = format!("{directory}{name}");
                if entry.path().is_dir() {
                    if name == "target" || directory.is_empty() && !TOP_DIRECTORIES.contains(&name.as_str()) {
                        continue;
                    }
                    pending.push(format!("{path}/"));
                }
                files.insert(path, fs::read_to_string(entry.path()).unwrap_or_default());
            }
        }
        Repository(files)
    }

    /// Whether the relative `link` in the file `from` leads to a file and, if it has an anchor, to a heading
    /// there.
    fn has_target(&self, from: &str, link: &str) -> bool {
        let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
        let text = resolve(from, path).and_then(|path| self.0.get(&path));
        text.is_some_and(|text| anchor.is_empty() || anchors(text).iter().any(|known| known == anchor))
    }

    /// Whether `mention` is a valid link from the file `from`, or from any directory: prose often gives only
    /// the end of a path.
    fn has_mention(&self, from: &str, mention: &str) -> bool {
        let (path, anchor) = mention.split_once('#').unwrap_or((mention, ""));
        let path = path.trim_end_matches('/');
        let is_named = |file: &&String| {
            file.strip_suffix(path)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
        };
        self.has_target(from, mention)
            || self
                .0
                .keys()
                .filter(is_named)
                .any(|file| self.has_target(file, &format!("#{anchor}")))
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (file, text) in self.0.iter().filter(|(file, _)| *file != file!()) {
            let mut mentions = Vec::new();
            if file.ends_with(".md") {
                let (prose, code) = prose_and_code_spans(text);
                let broken = links(&prose).filter(|link| !self.has_target(file, link));
                problems.extend(broken.map(|link| format!("{file}: broken link {link}")));
                mentions.extend(
                    code.iter()
                        .flat_map(|span| paths(span))
                        .filter(|path| is_in_repository(path)),
                );
            } else {
                // Tests make up file names, so only their comments count.
                let mut is_test = file.ends_with(".rs") && file.contains("tests");
                for line in text.lines() {
                    is_test |= line == "mod tests {";
                    if line.contains(".md") && (!is_test || line.trim_start().starts_with("//")) {
                        mentions.extend(paths(line).filter(|path| is_page(path)));
                    }
                }
            }
            mentions.retain(|path| !self.has_mention(file, path));
            problems.extend(mentions.iter().map(|path| format!("{file}: no such path {path}")));
        }
        let (index, _) = prose_and_code_spans(self.0.get(INDEX).map_or("", String::as_str));
        let listed = Vec::from_iter(links(&index).filter_map(|link| resolve(INDEX, link.split('#').next()?)));
        let pages = self
            .0
            .keys()
            .filter(|file| file.starts_with("node/docs/") && is_page(file));
        let unlisted = pages.filter(|page| *page != INDEX && !listed.contains(page));
        problems.extend(unlisted.map(|page| format!("{INDEX}: does not list {page}")));
        problems
    }
}

/// Returns the target of the relative `path` in the file `from`, or `None` if it is outside the repository.
fn resolve(from: &str, path: &str) -> Option<String> {
    let mut names = Vec::from_iter(from.split('/'));
    if !path.is_empty() {
        names.pop();
    }
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => _ = names.pop()?,
            _ => names.push(name),
        }
    }
    Some(names.join("/"))
}

fn lines_outside_code_blocks(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

fn prose_and_code_spans(page: &str) -> (String, Vec<String>) {
    let text = Vec::from_iter(lines_outside_code_blocks(page)).join("\n");
    let mut prose = String::new();
    let mut code = Vec::new();
    for paragraph in text.split_inclusive("\n\n") {
        prose.extend(paragraph.split('`').step_by(2));
        code.extend(paragraph.split('`').skip(1).step_by(2).map(String::from));
    }
    (prose, code)
}

/// Returns the relative targets of inline links, images and link definitions.
fn links(prose: &str) -> impl Iterator<Item = &str> {
    let inline = ["](", " src=\"", " href=\""]
        .into_iter()
        .flat_map(|start| prose.split(start).skip(1));
    let defined = prose
        .lines()
        .filter_map(|line| Some(line.strip_prefix('[')?.split_once("]: ")?.1));
    let targets = inline
        .chain(defined)
        .filter_map(|rest| rest.split([')', ' ', '"']).next());
    targets.filter(|target| !target.contains(':'))
}

/// Returns the anchors that GitHub generates for the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for heading in lines_outside_code_blocks(page).filter(|line| line.starts_with('#')) {
        let mut slug = heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || "-_".contains(c));
        let numbered = (1..).map(|number| format!("{slug}-{number}"));
        let unused = std::iter::once(slug.clone())
            .chain(numbered)
            .find(|anchor| !anchors.contains(anchor));
        anchors.extend(unused);
    }
    anchors
}

/// Returns the words of `text` that could be relative paths. Patterns, URLs and paths with a `VERSION`
/// placeholder are left out.
fn paths(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| c.is_whitespace() || "`'\"()[];".contains(c))
        .map(|word| word.trim_end_matches(['.', ',', ':']))
        .filter(|word| !word.contains("VERSION"))
        .filter(|word| {
            !word.starts_with('/')
                && word
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "/._-#".contains(c))
        })
        .map(String::from)
}

fn is_page(path: &str) -> bool {
    path != ".md" && path.ends_with(".md") || path.contains(".md#")
}

/// Whether `path` names something in the repository, judging by its first directory or its extension.
fn is_in_repository(path: &str) -> bool {
    let is_source = Path::new(path)
        .extension()
        .is_some_and(|extension| extension == "rs" || extension == "proto");
    let top = path.split_once('/').map_or("", |(top, _)| top);
    top != "target" && (is_source || is_page(path) || TOP_DIRECTORIES.contains(&top))
}

#[test]
fn links_and_paths_lead_somewhere_and_the_index_lists_every_page() {
    let repository = Repository::read(&workspace_directory());
    let problems = repository.problems();
    assert!(problems.is_empty(), "{problems:#?}");
    assert!(repository.0.contains_key(INDEX));
}

#[test]
fn the_link_check_finds_each_kind_of_mistake() {
    for (file, text, expected) in [
        (
            "README.md",
            "[`a`](node/docs/a.md#use-fsync-twice-1) [b](https://example.org) `[c](d)`",
            0,
        ),
        ("README.md", "# Top\n[a](#top) [b](#bottom)", 1),
        (
            "README.md",
            "[a](a.md) ![b](b.png) [c](../README.md)\n\n[d]: gone.md",
            4,
        ),
        ("README.md", "[a](node/docs/a.md#comment)", 1),
        (
            "README.md",
            "`node/src/lib.rs` `src/lib.rs` `node/*.rs` `/etc/fstab`",
            0,
        ),
        (
            "README.md",
            "`node/parts` `rc/lib.rs` `sudo scripts/gone.sh up`",
            3,
        ),
        (
            "scripts/a.sh",
            "# See node/docs/a.md, a.md#gone and FORMAT.md.",
            2,
        ),
        ("tests/a.rs", "// See gone.md.\nwrite(\"made-up.md\");", 1),
        ("node/docs/unlisted.md", "", 1),
        ("node/docs/internals/unlisted.md", "", 1),
    ] {
        let files = [
            (INDEX, "[a](a.md)"),
            (
                "node/docs/a.md",
                "# Use `fsync`, twice\n```sh\n# comment\n```\n## Use fsync twice",
            ),
            ("node/src/lib.rs", ""),
            (file, text),
        ];
        let problems = Repository(files.map(|(file, text)| (file.into(), text.into())).into()).problems();
        assert_eq!(problems.len(), expected, "{text}: {problems:?}");
    }
}
