//! The undo at the end of a seed: a dry run, the real one, and its repetition.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use super::Story;
use crate::journal::cast::list;
use crate::journal::ledger::lines;
use crate::journal::undo::Verdict;

impl Story<'_> {
    fn request_undo(&mut self, dry_run: bool) -> Value {
        let request = json!({"by": self.by, "since": self.since.to_string(), "dry_run": dry_run});
        let http = self.cast.cluster.http(self.some_node());
        let reply = http.post("/undo/", request.to_string()).expect(&[200]);
        eprintln!("undo {request}: {:.9000}", reply.text());
        self.ledger.assert_no_purged_name("the undo", &reply.text());
        reply.json()
    }

    pub(super) fn undo(&mut self) {
        // The cluster learns a little later that the mounts have closed their files.
        sleep(Duration::from_secs(2));
        let before = self.cast.listing(1);
        if !self.ledger.has_entry_since(&self.cast, self.by, self.since) {
            let request = json!({"by": self.by, "since": self.since.to_string()});
            let reply = self.cast.cluster.http(1).post("/undo/", request.to_string());
            eprintln!("the undo has nothing to revert: {}", reply.expect(&[404]).text());
            return;
        }
        let predicted = self.request_undo(true);
        let is_unchanged =
            self.cast.listing(2) == before && self.ledger.news(&self.cast, 3).events.is_empty();
        assert!(
            is_unchanged && predicted["replaced_in"].is_null(),
            "the dry run has changed something"
        );

        let reply = self.request_undo(false);
        let after = self.cast.listing(3);
        for (when, listing) in [("before", &before), ("after", &after)] {
            for (path, seen) in listing {
                eprintln!(
                    "{when}: {path}: inode {}, size {:?}, mode {:o}",
                    seen.inode, seen.size, seen.mode
                );
            }
        }
        let verdict = Verdict {
            history: &self.history,
            tree: &self.tree,
            selected: self.selected,
            since: self.since,
            snapshots: &self.snapshots,
            purged: &self.purged,
            may_have_gaps: self.ledger.was_flooded || self.ledger.was_full,
            after: &after,
            reply: &reply,
        };
        verdict.pass();
        assert_eq!(
            outcome(&predicted),
            outcome(&reply),
            "the dry run has predicted another result"
        );
        assert_eq!(reply["kept_total"], list(&reply, "kept").len());
        let events = self.ledger.news(&self.cast, 1).events;
        let is_by_undo = |event: &Value| event["actor"]["through"] == "undo";
        assert!(
            events.iter().all(is_by_undo) && (after == before || !events.is_empty()),
            "the undo has recorded\n{}",
            lines(&events)
        );

        let trees = self
            .history
            .iter()
            .map(|change| &change.before)
            .chain([&self.tree]);
        let fillers = BTreeMap::from_iter(
            trees
                .flat_map(|tree| &tree.nodes)
                .map(|node| (node.size, node.filler)),
        );
        for (path, seen) in &after {
            if let Some(size) = seen.size {
                let body = self
                    .cast
                    .get(None, 2, &format!("/download/{path}"))
                    .expect(&[200])
                    .body;
                assert!(
                    body == vec![fillers[&seen.size]; size as usize],
                    "{path} has wrong bytes"
                );
            }
        }

        let repeated = self.request_undo(false);
        let is_idle = list(&repeated, "changes").is_empty() && self.cast.listing(1) == after;
        assert!(is_idle, "the repeated undo has changed something");
        assert!(
            reply["kept_total"] != 0 || repeated["kept_total"] == 0,
            "only the repeated undo reports conflicts"
        );
    }
}

/// Returns what a dry run must predict, in any order.
fn outcome(reply: &Value) -> BTreeSet<String> {
    let counts = ["moved_back", "reverted", "brought_back", "removed", "kept_total"];
    let counts = counts.iter().map(|count| format!("{count}: {}", reply[*count]));
    let changes = list(reply, "changes").iter().map(Value::to_string);
    let kept = list(reply, "kept")
        .iter()
        .map(|kept| format!("kept {}: {}", kept["path"], kept["reason"]));
    counts.chain(changes).chain(kept).collect()
}
