//! Runs the golden scripts in `node/metadata/scripts`: commands in, results and changed rows out. The README
//! there has their language.
//!
//! The crate goldenscript does the same for any system, but turns on features of memchr and scopeguard: tokio
//! and all above it would be compiled once for the programs and again for the tests.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use quorumfs_proto::call::Mutation;
use quorumfs_proto::{OperationResult, Outcome, SessionId, Timestamp};

use super::support::{Node, check_invariants};
use crate::{ApplyResult, LogBody};

mod commands;
mod rows;

use rows::Listing;

const SESSIONS: u64 = 2;
/// If this variable is set, the actual results are written into the scripts, and the test fails so that they
/// get reviewed.
const REWRITE: &str = "QUORUMFS_TEST_REWRITE";

#[test]
fn scripts_match_their_expected_output() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let scripts: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    assert!(!scripts.is_empty());
    let rewrites = std::env::var_os(REWRITE).is_some();
    let mut wrong = String::new();
    for path in scripts {
        let shown = fs::read_to_string(&path).unwrap();
        let answered = answer(&shown).unwrap_or_else(|error| panic!("{}:{error}", path.display()));
        if let Some(difference) = first_difference(&shown, &answered) {
            writeln!(wrong, "{}:{difference}", path.display()).unwrap();
            if rewrites {
                fs::write(&path, answered).unwrap();
            }
        }
    }
    let advice = match rewrites {
        true => "The scripts have the new answers now".into(),
        false => format!("{REWRITE}=1 writes the new answers into the scripts"),
    };
    assert!(wrong.is_empty(), "{wrong}{advice}; read them with `git diff`");
}

#[test]
fn malformed_scripts_are_rejected() {
    for (script, says) in [
        ("$ crate /a", "1: `crate` is no operation"),
        ("\n$ create /a mood=644", "2: `mood=644` means nothing here"),
        ("$ create /a/b", "1: `a` does not exist"),
        ("$ rename /a", "1: an argument is missing"),
        ("$ given rmdir /a", "1: what is given was refused: NotFound"),
        ("create /a", "1: a line begins with"),
        ("  $ create /a", "1: a line begins with"),
    ] {
        let error = answer(script).unwrap_err();
        assert!(error.starts_with(says), "{script}: {error}");
    }
}

/// Runs the script on a new state machine, and returns it with the expected results replaced by the actual
/// ones.
fn answer(script: &str) -> Result<String, String> {
    let mut run = Run {
        node: Node::at_newest_level(SESSIONS),
        now_s: 0,
        last: None,
    };
    let mut answered = String::new();
    for (number, line) in (1..).zip(script.lines()).filter(|(_, line)| !is_reply(line)) {
        writeln!(answered, "{line}").unwrap();
        let answers = match line.strip_prefix("$ ") {
            Some(line) => run.line(line),
            None if line.is_empty() || line.starts_with('#') => continue,
            None => Err("a line begins with `$ ` or `#`, unless it is an answer".into()),
        };
        for answer in answers.map_err(|error| format!("{number}: {error}"))? {
            writeln!(answered, "  {answer}").unwrap();
        }
    }
    Ok(answered)
}

/// An indented command is a mistake, which a rewrite must not drop.
fn is_reply(line: &str) -> bool {
    line.starts_with("  ") && !line.trim_start().starts_with('$')
}

fn first_difference(shown: &str, answered: &str) -> Option<String> {
    let mut shown = shown.lines();
    let mut answered = answered.lines();
    let (number, shown, answered) = (1..)
        .map(|number| (number, shown.next(), answered.next()))
        .find(|(_, shown, answered)| shown != answered || shown.is_none())?;
    (shown != answered).then(|| {
        let [shown, answered] = [shown, answered].map(|line| line.unwrap_or("(the end)"));
        format!("{number}\n   shown: {shown}\nanswered: {answered}")
    })
}

/// A running script.
struct Run {
    node: Node,
    /// Each line takes a second.
    now_s: i64,
    last: Option<Mutation>,
}

impl Run {
    /// Returns the result of a line, and the rows that it has changed.
    fn line(&mut self, line: &str) -> Result<Vec<String>, String> {
        self.now_s += 1;
        let before = Listing::of(&self.node.view());
        let given = line.strip_prefix("given ");
        let verdict = match given.unwrap_or(line) {
            "reclaim" => Ok(self.reclaim()),
            "again" => self.apply(self.last.clone().ok_or("there is no command to repeat")?),
            command => {
                let mutation = self.mutation(command)?;
                self.apply(mutation)
            }
        };
        let view = self.node.view();
        check_invariants(&view);
        let verdict = match verdict {
            Ok(said) => said,
            Err(why) if given.is_some() => return Err(format!("what is given was refused: {why}")),
            Err(why) => format!("refused: {why}"),
        };
        let mut answers = vec![format!("t{} {verdict}", self.now_s)];
        if given.is_none() {
            answers.extend(Listing::of(&view).changes_since(&before));
        }
        Ok(answers)
    }

    fn mutation(&mut self, text: &str) -> Result<Mutation, String> {
        let (session, text) = match text.strip_prefix("other: ") {
            Some(text) => (SessionId(2), text),
            None => (SessionId(1), text),
        };
        let command = commands::parse(text, &self.node.view(), session, self.now_s)?;
        Ok(self.node.mutation(session, command))
    }

    fn apply(&mut self, mutation: Mutation) -> Result<String, String> {
        self.last = Some(mutation.clone());
        let body = LogBody::Call(mutation);
        match self.node.apply_at(second(self.now_s), body).result {
            ApplyResult::Outcome(Ok(outcome)) => Ok(describe(&outcome)),
            ApplyResult::Outcome(Err(verdict)) => Err(format!("{verdict:?}")),
            undecided => Err(format!("{undecided:?}")),
        }
    }

    /// All sessions say that they have no removed file open, and the cluster frees what it can.
    fn reclaim(&mut self) -> String {
        for session in 1..=SESSIONS {
            self.node.answer_all(session, &[]);
        }
        self.node.reclaim(100);
        "reclaimed".into()
    }
}

fn second(seconds: i64) -> Timestamp {
    Timestamp {
        seconds,
        nanoseconds: 0,
    }
}

fn describe(outcome: &Outcome) -> String {
    let results = outcome.results.iter().map(|result| match result {
        OperationResult::Done => "done".into(),
        OperationResult::Entry { inode, created: true } => format!("made #{inode}"),
        OperationResult::Entry { inode, .. } => format!("is #{inode}"),
        OperationResult::Removed { inode, last: true } => format!("removed the last name of #{inode}"),
        OperationResult::Removed { inode, .. } => format!("removed a name of #{inode}"),
        OperationResult::Renamed { inode, other } => match other {
            Some(other) => format!("moved #{inode} to the name of #{other}"),
            None => format!("moved #{inode}"),
        },
        OperationResult::Reserved { first } => format!("reserved from #{first}"),
        OperationResult::Appended { offset } => format!("appended at {offset}"),
        other => format!("{other:?}"),
    });
    let results: Vec<String> = results.collect();
    let touched = outcome
        .touched
        .iter()
        .map(|touched| format!("#{}", touched.inode));
    let touched: Vec<String> = touched.collect();
    format!("{} [{}]", results.join("; "), touched.join(" "))
}
