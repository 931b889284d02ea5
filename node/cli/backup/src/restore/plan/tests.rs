//! Plans restores from tables. [`model`] explains how a row describes the backup and the target.

mod model;

use self::model::{Backup, Destination, Memory, Warnings};
use super::State::{Done, Planned};
use super::{Extra, Outcome, Plan};
use crate::local::shown;
use crate::restore::views::{Live as _, Saved as _};
use crate::restore::{Mode, Restore};

/// A row has the backup, the target, the options, and the expected plan, with `|` between them.
///
/// The options are `overwrite`, `delete`, `local`, and these with `=PATH`: `only`, `to`, `excluded` and
/// `public` describe the request and the target, and `omitted`, `half-restored`, `was-public` and `lost` the
/// backup. The plan is compared as `describe` prints it.
fn check(describe: fn(&Plan<Backup, Destination>) -> String, rows: &[&str]) {
    let mut wrong = Vec::new();
    for row in rows {
        let columns: Vec<&str> = row.split('|').map(str::trim).collect();
        let [saved, live, options, expected] = columns[..] else {
            panic!("four columns: {row}");
        };
        let (found, _) = planned(saved, live, options, describe);
        if found != expected {
            wrong.push(format!("{row}\n    gives {found}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns the description of the plan, or `refused`, and what the user is told.
fn planned(
    saved: &str,
    live: &str,
    options: &str,
    describe: fn(&Plan<Backup, Destination>) -> String,
) -> (String, Vec<String>) {
    let only = paths(options, "only").pop().unwrap_or_default();
    let mut backup = Backup::new(Memory::parse(saved), &only);
    backup.omissions.paths = paths(options, "omitted");
    backup.omissions.half_restored = paths(options, "half-restored");
    backup.settings.public_buckets = values(options, "was-public").map(String::from).collect();
    if let Some(lost) = values(options, "lost").next() {
        let others: Vec<&str> = saved.split(' ').filter(|word| !word.starts_with(lost)).collect();
        backup.files = Memory::parse(&others.join(" "));
    }
    let target = Destination {
        root: Memory::parse(live),
        top_bytes: only.len(),
        to: paths(options, "to").pop().unwrap_or(only),
        is_local: has(options, "local"),
        excluded: paths(options, "excluded"),
        public_buckets: paths(options, "public"),
    };
    let options = Restore {
        only: "".into(),
        to: None,
        overwrite: has(options, "overwrite"),
        delete: has(options, "delete"),
        without_users: false,
        mode: Mode::Count,
    };
    let warnings = Warnings::default();
    match Plan::new(&backup, &target, &options, Box::new(warnings.clone())) {
        Ok(plan) => (describe(&plan), warnings.0.take()),
        Err(error) => ("refused".into(), vec![error.to_string()]),
    }
}

fn has(options: &str, name: &str) -> bool {
    options.split(' ').any(|option| option == name)
}

fn values<'a>(options: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    options
        .split(' ')
        .filter_map(move |option| option.strip_prefix(name)?.strip_prefix('='))
}

fn paths(options: &str, name: &str) -> Vec<Vec<u8>> {
    values(options, name).map(Vec::from).collect()
}

/// Lists the ancestors to create, the states other than `Equal`, and the entries that only the target has.
fn steps(plan: &Plan<Backup, Destination>) -> String {
    let mut words = Vec::new();
    for (path, saved) in &plan.ancestors {
        words.push(format!(
            "{}:{}",
            if saved.is_some() { "Ancestor" } else { "Private" },
            shown(path)
        ));
    }
    for item in plan.items() {
        let path = plan
            .target
            .path_of(&plan.source.record(item.offset).unwrap().path);
        match item.state {
            Done(Outcome::Equal) => {}
            Planned(action) => words.push(format!("{action:?}:{}", shown(&path))),
            Done(outcome) => words.push(format!("{outcome:?}:{}", shown(&path))),
        }
    }
    for (path, extra) in &plan.extras {
        let fate = match extra {
            Extra::Unwanted if plan.may_delete() => "Delete",
            Extra::Unwanted => "Extra",
            Extra::Spared => "Spared",
        };
        words.push(format!("{fate}:{}", shown(path)));
    }
    words.join(" ")
}

#[test]
fn only_overwrite_replaces_an_entry() {
    check(
        steps,
        &[
            "a=1 b=2 | a=1     |           | Add:/b",
            "a=1     | a=1     | overwrite |",
            "a=1     | a=2     |           | Kept:/a",
            "a=1     | a=2     | overwrite | Replace:/a",
            "a=1     | a=11    | overwrite | Replace:/a",
            "a=1     | a=1:0   |           | Kept:/a",
            "a=1     | a=1:600 |           |",
            "a=1     | a=1:600 | overwrite | Replace:/a",
            "a@x     | a@x     | overwrite |",
            "a@x     | a@y     |           | Kept:/a",
            "a@x     | a=x     |           | Kept:/a",
            "a=1     | A=1     | overwrite | Failed:/a Extra:/A",
            "a=1 b=2 | b=2     | lost=a    | Failed:/a",
        ],
    );
}

#[test]
fn directory_decides_for_its_entries() {
    check(
        steps,
        &[
            "d/ d/a=1 d/e/ | x=1      |            | Add:/d Add:/d/a Add:/d/e Extra:/x",
            "d/ d/a=1 d/e/ | d=1      |            | Kept:/d Kept:/d/a Kept:/d/e",
            "d/ d/a=1 d/e/ | d@x      | overwrite  | Replace:/d Add:/d/a Add:/d/e",
            "d/ d/a=1 d/e/ | d/       | excluded=d | Skipped:/d Skipped:/d/a Skipped:/d/e",
            "d/ d/a=1 d/e/ | d/:0     |            | Failed:/d Failed:/d/a Failed:/d/e",
            "d/ d/a=1      | D/       |            | Failed:/d Failed:/d/a Extra:/D",
            "d/ d/a=1      | d/:700   |            | Own:/d Add:/d/a",
            "d/ d/a=1      | d/:700   | overwrite  | Update:/d Add:/d/a",
            "d/ d/a=1      | d/:1700  |            | Update:/d Add:/d/a",
        ],
    );
}

#[test]
fn file_displaces_other_entries_only_with_delete() {
    check(
        steps,
        &[
            "a=1 | a/       | overwrite                   | Replace:/a",
            "a=1 | a/ a/b=1 |                             | Kept:/a",
            "a=1 | a/ a/b=1 | overwrite                   | Failed:/a",
            "a=1 | a/ a/b=1 | overwrite delete            | Replace:/a Delete:/a",
            "a=1 | a/ a/b=1 | overwrite delete excluded=a | Skipped:/a",
        ],
    );
}

#[test]
fn delete_spares_what_the_backup_cannot_know() {
    check(
        steps,
        &[
            "a=1      | a=1 x=1  | delete                  | Delete:/x",
            "a=1      | a=2 x=1  | delete                  | Kept:/a Extra:/x",
            "a=1      | x=1      | delete lost=a           | Failed:/a Extra:/x",
            "a=1      | a=1 x!   | delete                  | Spared:/x",
            "a=1      | a=1 x=1  | delete omitted=x        | Spared:/x",
            "a=1      | a=1 xy=1 | delete omitted=x        | Delete:/xy",
            "a=1      | a=1 x/   | delete excluded=x       | Spared:/x",
            "d/       | d/ d/x=1 | delete half-restored=d  | Spared:/d/x",
            "a=1 b=1  | b=2 x=1  | delete only=a           | Add:/a Spared:/x",
        ],
    );
}

#[test]
fn no_old_log_joins_a_file_that_stays() {
    check(
        steps,
        &[
            "db=1 db-wal=2 db.log=3 dbx=4 | db=9 |                   | Kept:/db Kept:/db-wal Kept:/db.log Add:/dbx",
            "db=1 db.d/ db.d/a=2          | db=9 |                   | Kept:/db Kept:/db.d Kept:/db.d/a",
            "db=1 db-wal=2                | db=1 |                   | Add:/db-wal",
            "db=1 db-wal=2                | db=9 | overwrite         | Replace:/db Add:/db-wal",
            "db=1 db-wal=2                | db=9 | only=db-wal       | Add:/db-wal",
        ],
    );
}

#[test]
fn hard_links_are_restored_as_they_were() {
    check(
        steps,
        &[
            "a=1#1 b=1#1 | a=1#5 b=1#5 | overwrite |",
            "a=1#1 b=1#1 | a=1 b=1     | overwrite | Replace:/b",
            "a=1#1 b=1#1 | a=1 b=1     |           |",
            "a=1 b=1     | a=1#5 b=1#5 | overwrite | Replace:/b",
        ],
    );
}

#[test]
fn ancestors_protect_the_copy() {
    check(
        steps,
        &[
            "d/:700 d/a=1  | x=1      | only=d/a                  | Ancestor:/d Add:/d/a",
            "d/:700 d/a=1  | d/:1700  | only=d/a                  | Ancestor:/d Add:/d/a",
            "d/:700 d/a=1  | d/       | only=d/a                  | Add:/d/a",
            "d/ d/a=1      | x=1      | only=d to=new/copy        | Private:/new Add:/new/copy Add:/new/copy/a",
            "d/ d/a=1      | d=1      | only=d/a overwrite        | refused",
            "d/ d/e/       | d/ d/e/  | only=d/e excluded=d       | refused",
            "d/ d/e/       | d/       | only=d/e excluded=d       | Add:/d/e",
            "/:700 a=1     |          |                           | Update:/ Add:/a",
            "/:700 a=1     |          | only=a                    | Ancestor:/ Add:/a",
            "/:700 a=1     | x=1      |                           | Own:/ Add:/a Extra:/x",
            "/:700 a=1     |          | local                     | Own:/ Add:/a",
        ],
    );
}

#[test]
fn public_bucket_gets_no_private_file() {
    check(
        steps,
        &[
            "b/ b/a=1             | b/      | public=b                | Kept:/b/a",
            "b/ b/a=1             | b/      | public=b was-public=b   | Add:/b/a",
            "b/ b/d/:700 b/d/a=1  | b/      | public=b                | Add:/b/d Add:/b/d/a",
            "b/ b/d/:700 b/d/a=1  | b/ b/d/ | public=b was-public=b   | Own:/b/d Kept:/b/d/a",
            "b/ p/ p/a=1          | b/      | public=b only=p to=b/p  | Kept:/b/p Kept:/b/p/a",
        ],
    );
}

#[test]
fn shared_and_freed_data_needs_no_space() {
    fn bytes(plan: &Plan<Backup, Destination>) -> String {
        format!("{} of {}", plan.needed_bytes, plan.written_bytes)
    }
    check(
        bytes,
        &[
            "a=123 b=45      |            |                 | 5 of 5",
            "a=123 b=123     |            |                 | 3 of 6",
            "a=123 b=123     | a=123      |                 | 0 of 3",
            "a=123 b=123     |            | local           | 6 of 6",
            "a=123#1 b=123#1 |            | local           | 3 of 6",
            "a=123 b=456     | a=xx b=yyy | overwrite       | 6 of 6",
            "a=123 b=456     | a=xx b=yyy | overwrite local | 4 of 6",
        ],
    );
}

#[test]
fn each_obstacle_is_named_once_with_its_remedy() {
    for [saved, live, options, path, remedy] in [
        ["d/ d/a=1", "d=1", "", "/d", "--overwrite replaces it"],
        ["a=1", "a/ a/b=1", "overwrite", "/a", "use --delete"],
        ["d/:700", "d/", "", "/d", "may admit more users"],
        ["d/ d/a=1", "d/", "excluded=d", "/d", "use --to"],
        ["b/ b/a=1 b/c=2", "b/", "public=b", "/b", "quorumfs public remove"],
        ["a=1", "x=1", "lost=a", "/a", "try another generation"],
    ] {
        let (_, said) = planned(saved, live, options, steps);
        assert!(
            said.len() == 1 && said[0].contains(path) && said[0].contains(remedy),
            "{saved}: {said:?}"
        );
    }
}
