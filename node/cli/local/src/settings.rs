//! Reads the local node's config file.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use quorumfs_proto::settings_text;
use serde::Deserialize;

/// The path at which the package installs the config file.
pub const DEFAULT_FILE: &str = "/etc/quorumfs/node.toml";
/// The directory in which `quorumfs init` creates the CA.
pub const CA_DIRECTORY: &str = "/etc/quorumfs/ca";

/// The subset of the node's settings that this command uses.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Settings {
    /// The node's slot, counted from 1.
    pub slot: Option<usize>,
    /// The gRPC addresses of the first members, in the order of their slots.
    #[serde(deserialize_with = "addresses")]
    pub members: Vec<String>,
    /// The gRPC addresses of the cluster that the node joins.
    #[serde(deserialize_with = "addresses")]
    pub join: Vec<String>,
    /// The advertised gRPC address.
    pub grpc: Option<String>,
    /// The advertised HTTP address.
    pub http: Option<String>,
    /// The address to bind for HTTP, if it differs.
    pub listen_http: Option<String>,
    /// The data directory.
    pub data: Option<PathBuf>,
    /// The file with the CA's certificate.
    pub tls_ca: Option<PathBuf>,
    /// The file with the node's certificate.
    pub tls_cert: Option<PathBuf>,
    /// The file with the node's private key.
    pub tls_key: Option<PathBuf>,
}

impl Settings {
    /// Reads `file`; returns `None` if it does not exist.
    pub fn read(file: &Path) -> anyhow::Result<Option<Settings>> {
        let read = || match std::fs::read(file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            bytes => anyhow::Ok(Some(toml::from_str(&settings_text::decode(&bytes?)?)?)),
        };
        read().with_context(|| file.display().to_string())
    }

    /// Whether these are the settings of a node, unlike those that its package installs.
    pub fn name_node(&self) -> bool {
        self.slot.is_some() || self.http.is_some() || self.nodes().next().is_some()
    }

    /// Returns the gRPC addresses in `members` and `join`.
    pub fn nodes(&self) -> impl Iterator<Item = &String> {
        self.members.iter().chain(&self.join)
    }

    /// Returns the gRPC addresses of the other nodes.
    pub fn peers(&self) -> Vec<String> {
        let is_other = |node: &&String| Some(node.as_str()) != self.own();
        self.nodes().filter(is_other).cloned().collect()
    }

    /// The address by which other nodes reach this one.
    pub fn own(&self) -> Option<&str> {
        let member = self.slot.and_then(|slot| self.members.get(slot.checked_sub(1)?));
        self.grpc.as_ref().or(member).map(String::as_str)
    }
}

/// Deserializes addresses as the node does: from an array or a comma-separated string, ignoring whitespace
/// around each address.
fn addresses<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Vec<String>, D::Error> {
    let list: Vec<String> = match toml::Value::deserialize(value)? {
        toml::Value::String(text) => text.split(',').map(String::from).collect(),
        list => list.try_into().map_err(serde::de::Error::custom)?,
    };
    Ok(list.iter().map(|address| address.trim().to_string()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_an_array_or_a_comma_separated_string() {
        for key in ["members", "join"] {
            let parse = |value: &str| toml::from_str::<Settings>(&format!("{key} = {value}"));
            for value in ["['a:1', ' b:2', 'c:3']", "'a:1, b:2,c:3'"] {
                let settings = parse(value).unwrap();
                assert_eq!(Vec::from_iter(settings.nodes()), ["a:1", "b:2", "c:3"]);
            }
            assert!(parse("1").is_err());
        }
    }
}
