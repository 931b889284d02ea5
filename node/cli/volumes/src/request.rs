//! Decodes and validates the requests of a container engine.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use bytesize::ByteSize;
use quorumfs_api::files::QuotaRequest;
use quorumfs_proto::name::is_plain;
use serde::{Deserialize, Serialize};

const NAME_BYTES_MAX: usize = 255;

/// The name of a volume. It is safe without escaping as a file name, in a URL and in a mount option.
#[derive(
    Clone, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize, derive_more::Display,
)]
#[serde(try_from = "String")]
pub struct VolumeName(String);

impl TryFrom<String> for VolumeName {
    type Error = String;

    fn try_from(name: String) -> Result<VolumeName, String> {
        if name.len() <= NAME_BYTES_MAX
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && is_plain(&name, b"_.-")
        {
            Ok(VolumeName(name))
        } else {
            Err(format!(
                "{name:?} is not a volume name; use up to {NAME_BYTES_MAX} letters, digits, `_`, `.` and `-`, and begin with a letter or digit"
            ))
        }
    }
}

/// How many workers may use a volume at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Access {
    /// One worker.
    #[display("single")]
    Single,
    /// Any number of workers.
    #[display("shared")]
    Shared,
}

impl std::str::FromStr for Access {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Access> {
        match text {
            "single" => Ok(Access::Single),
            "shared" => Ok(Access::Shared),
            _ => bail!("access={text} is invalid; give single or shared"),
        }
    }
}

/// A request that concerns one volume.
#[derive(Debug, Deserialize)]
pub struct Request {
    #[serde(rename = "Name")]
    pub name: VolumeName,
    /// Pairs a mount with its unmount. Docker sends one ID for each container, and Podman one for all.
    #[serde(rename = "ID", default)]
    pub user: String,
    #[serde(rename = "Opts")]
    options: Option<BTreeMap<String, String>>,
}

/// What a new volume is to be like.
#[derive(Default)]
pub struct Settings {
    pub limits: Option<QuotaRequest>,
    pub access: Option<Access>,
    /// The options `uid`, `gid` and `mode`, which are checked like those of CSI.
    pub permissions: BTreeMap<String, String>,
}

impl Request {
    pub fn parse(body: &[u8]) -> anyhow::Result<Request> {
        serde_json::from_slice(body).context("invalid request")
    }

    pub fn settings(&self) -> anyhow::Result<Settings> {
        let mut settings = Settings::default();
        let mut limits = QuotaRequest::default();
        for (option, value) in self.options.iter().flatten() {
            let (limit, number, example) = match option.as_str() {
                "size" => (
                    &mut limits.bytes,
                    value.parse::<ByteSize>().ok().map(|size| size.as_u64()),
                    "10GiB",
                ),
                "inodes" => (&mut limits.inodes, value.parse().ok(), "100000"),
                "access" => {
                    settings.access = Some(value.parse()?);
                    continue;
                }
                "uid" | "gid" | "mode" => {
                    settings.permissions.insert(option.clone(), value.clone());
                    continue;
                }
                _ => bail!(
                    "unknown volume option {option:?}; the options are access, size, inodes, uid, gid and mode"
                ),
            };
            *limit = Some(number.filter(|number| *number > 0).with_context(|| {
                format!(
                    "{option}={value} is invalid; give a positive value such as {example}, or omit the option"
                )
            })?);
        }
        settings.limits = (limits != QuotaRequest::default()).then_some(limits);
        Ok(settings)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(name: &str, options: Value) -> anyhow::Result<Option<QuotaRequest>> {
        Request::parse(json!({"Name": name, "Opts": options}).to_string().as_bytes())?
            .settings()
            .map(|settings| settings.limits)
    }

    #[test]
    fn a_name_cannot_leave_its_directory_or_add_an_option() {
        assert_eq!(parse("0a_B.c-d", Value::Null).unwrap(), None);
        for name in [
            "",
            "..",
            ".snapshots",
            "-o",
            "a/b",
            "a,suid",
            "a%2f",
            "a?b",
            "ä",
            &"a".repeat(256),
        ] {
            assert!(parse(name, Value::Null).is_err(), "{name}");
        }
    }

    #[test]
    fn options_become_a_quota_and_none_is_ignored() {
        let limits = parse("a", json!({"size": "10G", "inodes": "7"}))
            .unwrap()
            .unwrap();
        assert_eq!((limits.bytes, limits.inodes), (Some(10_000_000_000), Some(7)));
        for (option, value) in [
            ("size", "0"),
            ("size", "big"),
            ("inodes", "-1"),
            ("sise", "1G"),
            ("access", "one"),
        ] {
            assert!(parse("a", json!({option: value})).is_err(), "{option}={value}");
        }
    }
}
