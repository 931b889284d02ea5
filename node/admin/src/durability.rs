//! The durability of mounts that do not choose one.

use quorumfs_proto::Durability;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use crate::node::Node;
use crate::output::say;

#[derive(Deserialize)]
struct Setting {
    durability: Durability,
}

/// Shows the setting, after it has become `new`.
pub fn run(node: &Node, new: Option<Durability>, json: bool) -> anyhow::Result<()> {
    if let Some(durability) = new {
        node.send_json(
            &Method::PUT,
            "/durability",
            Some(&json!({"durability": durability})),
        )?;
    }
    let Setting { durability } = node.get("/durability")?;
    if json {
        say!("{}", json!({"durability": durability}));
        return Ok(());
    }
    let meaning = match durability {
        Durability::Close => "a change is durable when close, mkdir or rename returns",
        Durability::Fsync => "a change is durable with fsync, or within a second",
    };
    say!("{durability}: {meaning}");
    if new.is_some() {
        say!("it counts for mounts that are made from now on without the option durability");
    }
    Ok(())
}
