//! When a change that a program has made is durable.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// When a change is on the disks of a quorum. The order of the variants is part of the encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// When its call returns; a write, when its file is closed.
    Close,
    /// After fsync, or within a second: closes and changes of names return before their commits. The order stays.
    Fsync,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Durability::Close => "close",
            Durability::Fsync => "fsync",
        })
    }
}

impl FromStr for Durability {
    /// What is expected.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Durability, &'static str> {
        match text {
            "close" => Ok(Durability::Close),
            "fsync" => Ok(Durability::Fsync),
            _ => Err("`close` or `fsync`"),
        }
    }
}
