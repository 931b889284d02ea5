//! Checks the state that the nodes must reach without intervention once the faults have ended (P7, P8).
//!
//! No node exits with an error unless a disk fault was injected. All nodes become voters again and have the
//! same metadata at the same log index, and the replica counts match the referenced chunks. One run in seven
//! deletes everything, after which no chunk, snapshot or mount session may remain. No endpoint lists locks,
//! so the check for leaked locks is that their sessions are gone.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use reqwest::Method;
use serde_json::{Value, json};

use crate::nodes::Nodes;
use crate::time::wait_until;

fn number(of: &Value, pointer: &str) -> anyhow::Result<u64> {
    of.pointer(pointer)
        .and_then(Value::as_u64)
        .with_context(|| format!("no {pointer} in {of}"))
}

/// Every member votes, follows the same leader and accepts writes.
pub async fn all_take_part(nodes: &Nodes) {
    wait_until("all members take part (P7)", async || {
        let all = nodes.get_all("/status").await?;
        for status in &all {
            let node = &status["node"];
            let role = &status["role"];
            ensure!(status["writable"] == true, "{node}: {}", status["reason"]);
            ensure!(role == "leader" || role == "follower", "{node} is {role}");
            ensure!(status["leader"] == all[0]["leader"], "{node} has another leader");
            ensure!(
                status["members"].as_array().map(Vec::len) == Some(all.len()),
                "{node} knows {}",
                status["members"]
            );
        }
        Ok(())
    })
    .await;
}

/// Every referenced chunk has the right number of replicas, and no unreferenced chunk remains.
pub async fn chunks_are_in_place(nodes: &Nodes) {
    wait_until("the nodes hold what is named and nothing else (P7)", async || {
        let all = nodes.get_all("/recovery/status").await?;
        let mut held = 0;
        for status in &all {
            ensure!(
                status["missing_chunks"] == 0 && status["referenced_chunks"] == all[0]["referenced_chunks"],
                "{status}"
            );
            held += number(status, "/held_chunks")?;
        }
        let named = number(&all[0], "/referenced_chunks")?;
        let copies = number(&all[0], "/replica_count")?;
        ensure!(held == named * copies, "{held} copies of {named} chunks");
        Ok(())
    })
    .await;
}

/// All nodes have the same metadata at one index. Each also checks its invariants, as in every audit of a
/// run.
pub async fn states_are_equal(nodes: &Nodes) {
    let after = wait_until("a node tells its index", async || {
        number(&nodes.get(nodes.members()[0], "/status").await?, "/applied_index")
    })
    .await;
    wait_until("all nodes have made a digest of their state", async || {
        let all = nodes.get_all("/repair/audit").await?;
        if all.iter().all(|audit| {
            audit["index"].as_u64() > Some(after)
                && audit["index"] == all[0]["index"]
                && audit["sha256"].is_string()
        }) {
            assert!(
                all.iter().all(|audit| audit["sha256"] == all[0]["sha256"]),
                "the states differ: {}",
                json!(all)
            );
            return Ok(());
        }
        nodes
            .post(nodes.members()[0], "/repair/audit", &json!({}))
            .await?;
        anyhow::bail!("{}", json!(all))
    })
    .await;
}

/// Fences all mounts, as an administrator does with those that will not return. The cluster would otherwise
/// keep the deleted files that they had open.
pub async fn fence_absent_mounts(nodes: &Nodes) {
    wait_until("the absent mounts are fenced", async || {
        let (leader, _) = nodes.leader().await.context("nobody leads")?;
        let mounts = nodes.get(leader, "/mounts?all=true").await?;
        for mount in mounts.as_array().context("no list")? {
            let path = format!(
                "/mounts/{}/fence",
                mount["session"].as_str().context("no session")?
            );
            let (status, text) = nodes.send(leader, Method::POST, &path, Bytes::new()).await?;
            // A mount without an identity keeps nothing beyond its session.
            ensure!(status < 500, "{text}");
        }
        Ok(())
    })
    .await;
}

/// After all files were removed and all mounts have ended, only the nodes' own sessions are left.
pub async fn nothing_is_left(nodes: &Nodes) {
    wait_until("nothing is left (P8)", async || {
        let all = nodes.get_all("/status").await?;
        for status in &all {
            let slot = &status["node"]["slot"];
            let chunks = &status["chunks"];
            ensure!(
                chunks["held"] == 0 && chunks["referenced"] == 0,
                "node-{slot} has chunks: {chunks}"
            );
            ensure!(
                number(status, "/snapshots/count")? == 0,
                "node-{slot} has snapshots"
            );
        }
        let leader = all
            .iter()
            .find(|status| status["is_leader"] == true)
            .context("nobody leads")?;
        ensure!(
            number(leader, "/sessions")? <= all.len() as u64,
            "{} sessions",
            leader["sessions"]
        );
        Ok(())
    })
    .await;
}
