//! Validates the fields of requests. Nothing that a user has asked for is ignored: what the driver cannot do
//! is an error.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorumfs_csi::{CapacityRange, Mode, VolumeCapability};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::NAME;
use super::ids::VolumeId;

/// The mount options that a class or volume may have. Those that name local files are missing, as are `suid`
/// and `dev`.
const FLAGS: &str = "ro rw sync async dirsync exec noexec nosuid nodev nosymfollow noatime nodiratime relatime strictatime lazytime \
    nosnapdir snapdir-for-all allow_idmap defaults";
const SETTINGS: &str = "durability timeout cache_ms extent-cache snapdir";
/// The sidecars add parameters with this prefix.
pub const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";

pub fn required<'a>(field: &str, value: &'a str) -> Result<&'a str, Status> {
    match value {
        "" => Err(Status::invalid_argument(format!("the request lacks the {field}"))),
        _ => Ok(value),
    }
}

pub fn volume_id(id: &str) -> Result<VolumeId, Status> {
    VolumeId::parse(required("volume ID", id)?).ok_or_else(|| {
        Status::not_found(format!(
            "{id:?} is not a volume ID; that of a static volume is a path such as /projects/site, without a final slash"
        ))
    })
}

pub fn take(turn: &Arc<Mutex<()>>) -> Result<MutexGuard<'_, ()>, Status> {
    turn.try_lock()
        .ok_or_else(|| Status::aborted("another call for this volume or snapshot is still running"))
}

/// How a volume is to be used.
pub struct Access {
    pub mode: Mode,
    pub is_read_only: bool,
    pub is_noexec: bool,
    /// The group that a pod wants the files to have.
    pub group: Option<u32>,
    /// The options of the mount process.
    pub options: String,
}

impl Access {
    pub fn of(capability: Option<&VolumeCapability>) -> Result<Access, Status> {
        let invalid = |text: String| Err(Status::invalid_argument(text));
        let Some(VolumeCapability {
            block,
            mount,
            access_mode,
        }) = capability
        else {
            return invalid("the request lacks the volume capability".into());
        };
        let (None, Some(mount)) = (block, mount) else {
            return invalid("only filesystem volumes are supported; use `volumeMode: Filesystem`".into());
        };
        if !["", NAME].contains(&mount.fs_type.as_str()) {
            return invalid(format!(
                "the filesystem type {:?} is not supported; use {NAME}, or omit it",
                mount.fs_type
            ));
        }
        let mode = access_mode.map_or(Mode::Unknown, |access| access.mode());
        if mode == Mode::Unknown {
            return invalid("the access mode is missing or unknown".into());
        }
        let mut is_read_only = matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
        let mut is_noexec = false;
        // A new mount must never appear below a running pod, so a crashed one stays dead.
        let mut options = String::from("restart=never");
        for option in mount.mount_flags.iter().flat_map(|flags| flags.split(',')) {
            let (allowed, name) = option
                .split_once('=')
                .map_or((FLAGS, option), |(name, _)| (SETTINGS, name));
            if !allowed.split(' ').any(|known| known == name) {
                return invalid(format!(
                    "the mount option {name:?} is not allowed; use {FLAGS}, or a value for {SETTINGS}"
                ));
            }
            let is_valid = match option.split_once('=') {
                Some(("durability", value)) => matches!(value, "fsync" | "close"),
                Some(("timeout", value)) => value.parse::<u32>().is_ok_and(|seconds| seconds > 0),
                Some(("cache_ms", value)) => value.parse::<u32>().is_ok(),
                Some(("extent-cache", value)) => value.parse::<bytesize::ByteSize>().is_ok(),
                Some((_, name)) => !matches!(name, "" | "." | "..") && !name.contains(['/', '\0']),
                None => true,
            };
            if !is_valid {
                return invalid(format!("the mount option {option:?} has an invalid value"));
            }
            // These belong to the bind mount, because other pods may use the volume without them.
            match option {
                "ro" => is_read_only = true,
                "noexec" => is_noexec = true,
                _ => options += &format!(",{option}"),
            }
        }
        // As with the kubelet's `ReadWriteOnceWithFSType`, a static volume without a type keeps its owners.
        let group =
            Some(&mount.volume_mount_group).filter(|group| !group.is_empty() && !mount.fs_type.is_empty());
        let Ok(group) = group.map(|group| group.parse()).transpose() else {
            return invalid("the mount group must be a number".into());
        };
        Ok(Access {
            mode,
            is_read_only,
            is_noexec,
            group,
            options,
        })
    }

    pub fn check_all(capabilities: &[VolumeCapability]) -> Result<(), Status> {
        Access::of(capabilities.first())?;
        capabilities
            .iter()
            .try_for_each(|capability| Access::of(Some(capability)).map(drop))
    }

    pub fn is_single_node(&self) -> bool {
        !matches!(
            self.mode,
            Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter
        )
    }
}

/// The parameters of a storage class.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameters {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub inodes: Option<u64>,
}

impl Parameters {
    pub fn of(given: &BTreeMap<String, String>) -> Result<Parameters, Status> {
        let mut parameters = Parameters::default();
        for (name, value) in own_parameters(given) {
            let invalid = |example| {
                Status::invalid_argument(format!(
                    "{name}: {value:?} is invalid; give a value such as \"{example}\""
                ))
            };
            let id = || {
                value
                    .parse()
                    .ok()
                    .filter(|id| *id != u32::MAX)
                    .ok_or_else(|| invalid("1000"))
            };
            match name.as_str() {
                "mode" => {
                    let mode = u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= 0o7777);
                    parameters.mode = Some(mode.ok_or_else(|| invalid("0770"))?);
                }
                "uid" => parameters.uid = Some(id()?),
                "gid" => parameters.gid = Some(id()?),
                "inodes" => {
                    let inodes = value.parse().ok().filter(|inodes| *inodes > 0);
                    parameters.inodes = Some(inodes.ok_or_else(|| invalid("100000"))?);
                }
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "unknown parameter {name:?}; the parameters are mode, uid, gid and inodes"
                    )));
                }
            }
        }
        Ok(parameters)
    }
}

pub fn own_parameters(given: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    given
        .iter()
        .filter(|(name, _)| !name.starts_with(RESERVED_PREFIX))
}

/// The bounds of a volume's size in bytes.
#[derive(Clone, Copy)]
pub struct Capacity {
    required: Option<u64>,
    limit: Option<u64>,
}

impl Capacity {
    pub fn of(range: Option<CapacityRange>) -> Result<Capacity, Status> {
        let CapacityRange {
            required_bytes,
            limit_bytes,
        } = range.unwrap_or_default();
        if required_bytes < 0 || limit_bytes < 0 || (1..required_bytes).contains(&limit_bytes) {
            return Err(Status::invalid_argument(
                "the capacity is negative, or exceeds its own limit",
            ));
        }
        let [required, limit] =
            [required_bytes, limit_bytes].map(|bytes| (bytes > 0).then(|| bytes.unsigned_abs()));
        Ok(Capacity { required, limit })
    }

    /// The quota to set, if any.
    pub fn bytes(self) -> Option<u64> {
        self.required.or(self.limit)
    }

    pub fn admits(self, quota: Option<u64>) -> bool {
        (self.required.unwrap_or(0)..=self.limit.unwrap_or(u64::MAX)).contains(&quota.unwrap_or(u64::MAX))
    }
}

/// Converts a count for a response.
pub fn signed(count: u64) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}
