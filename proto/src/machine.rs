//! How a program tells the cluster on which machine it runs.
//!
//! A machine keeps a random key, and its ID is a digest of that key. The cluster stores and shows only the
//! ID, so knowing a machine is not enough to pose as it. Neither of them grants any right.

use std::num::ParseIntError;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::chunk::Sha256;

/// The HTTP and gRPC header, whose value is the key in hexadecimal, a space and the host name.
pub const HEADER: &str = "quorumfs-machine";
/// The length of a key in hexadecimal.
pub const KEY_DIGITS: usize = 32;
/// Linux permits no longer host names.
const HOST_BYTES_MAX: usize = 64;

/// The ID of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{_0:016x}")]
pub struct MachineId(pub u64);

impl FromStr for MachineId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<MachineId, ParseIntError> {
        u64::from_str_radix(text, 16).map(MachineId)
    }
}

/// What a program reports about its machine. The order of the fields is part of the encoding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Machine {
    /// Its ID.
    pub id: MachineId,
    /// Its host name, in printable ASCII.
    pub host: String,
}

impl Machine {
    /// Parses the value of [`HEADER`].
    pub fn of_header(value: &[u8]) -> Option<Machine> {
        let (key, host) = str::from_utf8(value).ok()?.split_once(' ')?;
        let is_valid = key.len() == KEY_DIGITS
            && key.bytes().all(|byte| byte.is_ascii_hexdigit())
            && (1..=HOST_BYTES_MAX).contains(&host.len())
            && host.bytes().all(|byte| byte.is_ascii_graphic());
        let digest = is_valid.then(|| Sha256::of(key.as_bytes()))?;
        Some(Machine {
            id: MachineId(u64::from_be_bytes(*digest.0.first_chunk()?)),
            host: host.to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_comes_from_the_key_alone() {
        let of = |key: &str, host: &str| Machine::of_header(format!("{key} {host}").as_bytes());
        let key = "0".repeat(KEY_DIGITS);
        let id = of(&key, "a").unwrap().id;
        assert_eq!(id.to_string(), "84e0c0eafaa95a34");
        assert_eq!(of(&key, "b").unwrap().id, id);
        assert_eq!(of(&id.to_string(), "a"), None);
        for host in ["", "a b", "a\n", "ä", &"a".repeat(65)] {
            assert_eq!(of(&key, host), None);
        }
    }
}
