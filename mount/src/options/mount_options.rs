//! Parses the comma-separated options of `-o`. Later options override earlier ones, and unknown options are
//! errors.
//!
//! There are three kinds: flags of mount(2), QuorumFS's own options, and options for mount(8) or the init
//! system, which are ignored.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use nix::mount::MsFlags;
use quorumfs_proto::{Durability, Name};

/// The value of `mount-timeout=none`.
pub const NO_TIMEOUT: Duration = Duration::MAX;

/// When a mount whose process has crashed is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    /// Never.
    Never,
    /// If the crash has lost nothing that applications rely on.
    Safe,
    /// Even after a loss.
    Always,
}

/// The users who may access the mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// All users, subject to the permissions of files.
    Everyone,
    /// All users, and also through idmapped mounts. This is opt-in, because requests then no longer identify
    /// their caller.
    Idmapped,
    /// Only the user who mounts.
    Owner,
}

/// How to treat an existing QuorumFS mount at the mount point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stacking {
    /// Fail.
    Refuse,
    /// Mount on top of it.
    Cover,
}

/// How to treat an unknown option (`mount -s`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    /// Fail.
    Refuse,
    /// Ignore the option.
    Tolerate,
}

/// The combined options of all `-o` arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// Flags for mount(2).
    pub flags: MsFlags,
    /// `durability=close|fsync`; without it the cluster decides.
    pub durability: Option<Durability>,
    /// `timeout=SECONDS`: maximum time that a call waits for a quorum. `None` waits forever (P6).
    pub call_timeout: Option<Duration>,
    /// `mount-timeout=SECONDS|none`: maximum time to wait for the cluster while mounting. Defaults to
    /// `timeout` if that is set.
    pub mount_timeout: Option<Duration>,
    /// `allow_other`, `noallow_other` or `allow_idmap`. By default, root's mounts are open to everyone and
    /// others are private.
    pub access: Option<Access>,
    /// `fsname=NAME`: the source that `df` shows.
    pub source: Option<String>,
    /// `tls-ca=FILE`
    pub tls_ca: Option<PathBuf>,
    /// `tls-cert=FILE`
    pub tls_cert: Option<PathBuf>,
    /// `tls-key=FILE`
    pub tls_key: Option<PathBuf>,
    /// `token-file=FILE`: the file that contains a mount string.
    pub token_file: Option<PathBuf>,
    /// `uid=N`: the local user as whom the token's fixed owner appears.
    pub uid: Option<u32>,
    /// `gid=N`: the same for the group.
    pub gid: Option<u32>,
    /// `local-owner=UID:GID`: the defaults for these two, if the token has a fixed owner.
    pub local_owner: Option<(u32, u32)>,
    /// `identity-file=FILE`: keeps the identity, and thus a fence, for later mounts.
    pub identity_file: Option<PathBuf>,
    /// `recover=QUEUE`: stores the data of this saved queue among the recovered files, instead of mounting.
    pub recover: Option<PathBuf>,
    /// `log-file=FILE`
    pub log_file: Option<PathBuf>,
    /// `cache_ms=N`: minimum time that the kernel caches names and attributes. Changes by other mounts may
    /// appear that much later.
    pub kernel_cache: Duration,
    /// `cache-dir=DIRECTORY`: caches file data on a local disk.
    pub cache_directory: Option<PathBuf>,
    /// `cache-size=SIZE`: size limit of the disk cache.
    pub cache_bytes: Option<u64>,
    /// `extent-cache=SIZE`: memory for the extents of open files.
    pub extent_cache_bytes: Option<u64>,
    /// `snapshot=NAME`: the snapshot that is mounted instead of the live filesystem.
    pub snapshot: Option<Name>,
    /// `snapdir=NAME`, or `nosnapdir`: the name under which each directory shows its snapshots.
    pub snapshots_name: Option<Name>,
    /// `snapdir-for-all`: system accounts may enter snapshots too.
    pub shows_snapshots_to_all: bool,
    /// `manage-snapshots`: root can make and delete snapshots on a mount of a subdirectory too.
    pub manages_snapshots: bool,
    /// `claim-root`: gives the empty root directory of a new filesystem to the mounting user.
    pub claims_root: bool,
    /// `sync-listener`, or `nosync-listener`: whether sync(2) commits this mount.
    pub listens_for_sync: bool,
    /// `restart=never|safe|always`
    pub restart: Restart,
    /// `remount`
    pub remount: bool,
    /// `stack`
    pub stacking: Stacking,
}

impl Default for MountOptions {
    fn default() -> MountOptions {
        MountOptions {
            flags: MsFlags::empty(),
            durability: None,
            call_timeout: None,
            mount_timeout: None,
            access: None,
            source: None,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            token_file: None,
            uid: None,
            gid: None,
            local_owner: None,
            identity_file: None,
            recover: None,
            log_file: None,
            kernel_cache: Duration::ZERO,
            cache_directory: None,
            cache_bytes: None,
            extent_cache_bytes: None,
            snapshot: None,
            snapshots_name: Some(Name::of_snapshots()),
            manages_snapshots: false,
            shows_snapshots_to_all: false,
            claims_root: false,
            listens_for_sync: true,
            restart: Restart::Safe,
            remount: false,
            stacking: Stacking::Refuse,
        }
    }
}

/// Why an option was refused.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum OptionError {
    /// The option is unknown.
    #[error("unknown mount option `{0}`")]
    Unknown(String),
    /// The option takes no value.
    #[error("mount option `{0}` takes no value")]
    UnexpectedValue(String),
    /// The option needs a value.
    #[error("mount option `{0}` needs a value, as in `{0}={1}`")]
    MissingValue(String, &'static str),
    /// The value is not valid.
    #[error("mount option `{option}={value}`: expected {expected}")]
    BadValue {
        /// Name of the option.
        option: String,
        /// The value given.
        value: String,
        /// The valid values.
        expected: &'static str,
    },
    /// The option is recognized but not supported.
    #[error("mount option `{0}` is not supported: {1}")]
    NotSupported(String, &'static str),
}

impl MountOptions {
    /// Whether any option is set that a remount cannot change.
    pub fn has_fixed_options(&self) -> bool {
        *self
            != MountOptions {
                flags: self.flags,
                access: self.access,
                remount: self.remount,
                ..MountOptions::default()
            }
    }

    /// Adds the options of one comma-separated list.
    pub fn read(&mut self, list: &str, unknown: Unknown) -> Result<(), OptionError> {
        self.remount |= list.split(',').any(|word| word == "remount");
        for word in list.split(',').filter(|word| !word.is_empty()) {
            match (self.read_option(word), unknown) {
                (Err(OptionError::Unknown(_)), Unknown::Tolerate) => {}
                (result, _) => result?,
            }
        }
        Ok(())
    }

    fn read_option(&mut self, word: &str) -> Result<(), OptionError> {
        let (key, value) = match word.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (word, None),
        };
        if is_for_others(key) {
            return Ok(());
        }
        if let Some((flags, is_set)) = kernel_flag(key) {
            if value.is_some() && key != "user" {
                return Err(OptionError::UnexpectedValue(key.to_owned()));
            }
            self.flags.set(flags, is_set);
            return Ok(());
        }
        self.read_own(key, value)
    }

    fn read_own(&mut self, key: &str, value: Option<&str>) -> Result<(), OptionError> {
        let needed = |example| value.ok_or_else(|| OptionError::MissingValue(key.to_owned(), example));
        let bad = |expected| OptionError::BadValue {
            option: key.to_owned(),
            value: value.unwrap_or_default().to_owned(),
            expected,
        };
        let path = || match needed("FILE")? {
            "" => Err(bad("a file")),
            path => Ok(Some(PathBuf::from(path))),
        };
        let name = |expected| match Name::new(needed("NAME")?.as_bytes().to_vec()) {
            Ok(name) => Ok(Some(name)),
            Err(_) => Err(bad(expected)),
        };
        let time = || match needed("SECONDS")?.parse::<u32>() {
            Ok(seconds @ 1..) => Ok(Some(Duration::from_secs(seconds.into()))),
            _ => Err(bad("a number of seconds, 1 or more")),
        };
        let id = || match needed("1000")?.parse() {
            Ok(id) if id != u32::MAX => Ok(Some(id)),
            _ => Err(bad("a numeric ID")),
        };
        let plain = || match value {
            Some(_) => Err(OptionError::UnexpectedValue(key.to_owned())),
            None => Ok(()),
        };
        match key {
            "durability" => self.durability = Some(needed("close")?.parse().map_err(bad)?),
            "restart" => {
                self.restart = match needed("safe")? {
                    "never" => Restart::Never,
                    "safe" => Restart::Safe,
                    "always" => Restart::Always,
                    _ => return Err(bad("`never`, `safe` or `always`")),
                }
            }
            "mount-timeout" | "mount_timeout" if value == Some("none") => {
                self.mount_timeout = Some(NO_TIMEOUT)
            }
            "mount-timeout" | "mount_timeout" => self.mount_timeout = time()?,
            "timeout" => self.call_timeout = time()?,
            "cache_ms" => {
                let text = needed("MILLISECONDS")?;
                let ms = text.parse::<u32>().map_err(|_| bad("a number of milliseconds"))?;
                self.kernel_cache = Duration::from_millis(u64::from(ms));
            }
            "cache-dir" | "cache_dir" => self.cache_directory = path()?,
            "cache-size" | "cache_size" => match needed("SIZE")?.parse() {
                Ok(ByteSize(bytes @ 1..)) => self.cache_bytes = Some(bytes),
                _ => return Err(bad("a size such as `500M`, `20G` or `1T`")),
            },
            "extent-cache" | "extent_cache" => match needed("SIZE")?.parse() {
                Ok(ByteSize(bytes)) if bytes >= 8_000_000 => self.extent_cache_bytes = Some(bytes),
                _ => return Err(bad("a size of at least `8M`, such as `500M`")),
            },
            "allow_other" if self.access == Some(Access::Idmapped) => plain()?,
            "allow_other" => self.access = plain().and(Ok(Some(Access::Everyone)))?,
            "allow_idmap" => self.access = plain().and(Ok(Some(Access::Idmapped)))?,
            "noallow_other" => self.access = plain().and(Ok(Some(Access::Owner)))?,
            "snapshot" => self.snapshot = name("a name from `quorumfs snapshot list`")?,
            "snapdir" => self.snapshots_name = name("a file name without a slash, such as `.history`")?,
            "nosnapdir" => self.snapshots_name = plain().and(Ok(None))?,
            "snapdir-for-all" | "snapdir_for_all" => self.shows_snapshots_to_all = plain().and(Ok(true))?,
            "manage-snapshots" | "manage_snapshots" => self.manages_snapshots = plain().and(Ok(true))?,
            "claim-root" | "claim_root" => self.claims_root = plain().and(Ok(true))?,
            "sync-listener" | "sync_listener" => self.listens_for_sync = plain().and(Ok(true))?,
            "nosync-listener" | "nosync_listener" => self.listens_for_sync = plain().and(Ok(false))?,
            "stack" => self.stacking = plain().and(Ok(Stacking::Cover))?,
            "remount" => plain()?,
            // On a remount, mount(8) passes on every option that the kernel shows, including those that
            // cannot be set.
            "user_id" | "group_id" if self.remount => {}
            "fsname" => {
                self.source = match needed("NAME")? {
                    "" => return Err(bad("a name")),
                    name => Some(name.to_owned()),
                }
            }
            "tls-ca" | "tls_ca" => self.tls_ca = path()?,
            "tls-cert" | "tls_cert" => self.tls_cert = path()?,
            "tls-key" | "tls_key" => self.tls_key = path()?,
            "token-file" | "token_file" => self.token_file = path()?,
            "uid" => self.uid = id()?,
            "gid" => self.gid = id()?,
            "local-owner" | "local_owner" => {
                let ids = needed("1000:1000")?.split_once(':');
                let ids = ids.and_then(|(uid, gid)| uid.parse().ok().zip(gid.parse().ok()));
                self.local_owner = Some(ids.ok_or_else(|| bad("two numeric IDs, as in 1000:1000"))?);
            }
            "identity-file" | "identity_file" => self.identity_file = path()?,
            "recover" => self.recover = path()?,
            "log-file" | "log_file" => self.log_file = path()?,
            // The kernel always checks permissions, and the type is always fuse.quorumfs.
            "default_permissions" => plain()?,
            "subtype" if value == Some("quorumfs") => {}
            "bind" | "rbind" | "move" => {
                return Err(OptionError::NotSupported(
                    key.to_owned(),
                    "mount(8) does this by itself",
                ));
            }
            _ => return Err(OptionError::Unknown(key.to_owned())),
        }
        Ok(())
    }
}

/// Whether the option is for mount(8), fstab or the init system.
fn is_for_others(key: &str) -> bool {
    matches!(key, "_netdev" | "nofail" | "auto" | "noauto" | "defaults")
        || matches!(key, "nouser" | "nousers" | "silent" | "loud" | "comment")
        || key.starts_with("x-")
        || key.starts_with("X-")
}

/// The flags of mount(2), each with the option that sets it and the option that clears it.
pub const KERNEL_FLAGS: [(&str, &str, MsFlags); 12] = [
    ("ro", "rw", MsFlags::MS_RDONLY),
    ("nosuid", "suid", MsFlags::MS_NOSUID),
    ("nodev", "dev", MsFlags::MS_NODEV),
    ("noexec", "exec", MsFlags::MS_NOEXEC),
    ("sync", "async", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", "nodirsync", MsFlags::MS_DIRSYNC),
    ("noatime", "atime", MsFlags::MS_NOATIME),
    ("nodiratime", "diratime", MsFlags::MS_NODIRATIME),
    ("relatime", "norelatime", MsFlags::MS_RELATIME),
    ("strictatime", "nostrictatime", MsFlags::MS_STRICTATIME),
    ("lazytime", "nolazytime", MsFlags::MS_LAZYTIME),
    // nix does not define MS_NOSYMFOLLOW.
    ("nosymfollow", "symfollow", MsFlags::from_bits_retain(256)),
];

/// Returns the flags of mount(2) that an option affects, and whether it sets them.
fn kernel_flag(key: &str) -> Option<(MsFlags, bool)> {
    // As in mount(8), users must not gain privileges through their own mounts.
    let harmless = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    match key {
        "user" | "users" => Some((harmless | MsFlags::MS_NOEXEC, true)),
        "owner" | "group" => Some((harmless, true)),
        _ => KERNEL_FLAGS
            .into_iter()
            .find_map(|(on, off, flag)| (key == on || key == off).then_some((flag, key == on))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(list: &str) -> Result<MountOptions, OptionError> {
        let mut options = MountOptions::default();
        options.read(list, Unknown::Refuse).map(|()| options)
    }

    #[test]
    fn later_options_win() {
        assert_eq!(read("ro,rw,ro").unwrap().flags, MsFlags::MS_RDONLY);
        assert_eq!(read("ro,rw").unwrap().flags, MsFlags::empty());
        assert_eq!(read("user,exec,dev").unwrap().flags, MsFlags::MS_NOSUID);
        assert_eq!(read("nodev,nosuid,dev,suid").unwrap().flags, MsFlags::empty());
    }

    #[test]
    fn options_of_other_programs_are_ignored() {
        let options =
            "rw,_netdev,nofail,noauto,x-systemd.automount,x-systemd.idle-timeout=60,comment=us,defaults,,";
        assert_eq!(read(options).unwrap(), MountOptions::default());
    }

    #[test]
    fn own_options_are_parsed() {
        let options = read(
            "timeout=5,mount-timeout=90,durability=fsync,allow_other,fsname=x,tls-ca=/a,tls-cert=/b,tls_key=/c,cache_ms=250,stack,log-file=/l,cache-dir=/d,cache-size=20G",
        )
        .unwrap();
        assert_eq!(options.call_timeout, Some(Duration::from_secs(5)));
        assert_eq!(options.mount_timeout, Some(Duration::from_secs(90)));
        assert_eq!(options.durability, Some(Durability::Fsync));
        assert_eq!(options.access, Some(Access::Everyone));
        assert_eq!(options.source.as_deref(), Some("x"));
        assert_eq!(options.tls_ca, Some("/a".into()));
        assert_eq!(options.tls_cert, Some("/b".into()));
        assert_eq!(options.tls_key, Some("/c".into()));
        assert_eq!(options.log_file, Some("/l".into()));
        assert_eq!(options.kernel_cache, Duration::from_millis(250));
        assert_eq!(options.stacking, Stacking::Cover);
        assert_eq!(options.cache_directory, Some("/d".into()));
        assert_eq!(options.cache_bytes, Some(20_000_000_000));
    }

    #[test]
    fn an_unknown_option_is_named_in_the_error() {
        for (list, expected) in [
            ("ro,speed=11", "unknown mount option `speed`"),
            ("ro=1", "`ro` takes no value"),
            ("allow_other=1", "`allow_other` takes no value"),
            ("timeout", "`timeout` needs a value"),
            ("timeout=0", "`timeout=0`: expected"),
            ("timeout=soon", "`timeout=soon`: expected"),
            ("timeout=-1", "`timeout=-1`: expected"),
            ("durability=never", "expected `close` or `fsync`"),
            ("tls-ca=", "`tls-ca=`: expected a file"),
            ("extent-cache=1M", "at least `8M`"),
            ("cache_ms=1s", "`cache_ms=1s`: expected"),
            ("bind,ro", "`bind` is not supported"),
            ("user_id=0", "unknown mount option `user_id`"),
            ("subtype=other", "unknown mount option `subtype`"),
        ] {
            let error = read(list).unwrap_err().to_string();
            assert!(error.contains(expected), "{list}: {error}");
        }
    }

    #[test]
    fn sloppy_passes_over_the_unknown_but_not_the_wrong() {
        let mut options = MountOptions::default();
        assert_eq!(options.read("speed=11,ro", Unknown::Tolerate), Ok(()));
        assert_eq!(options.flags, MsFlags::MS_RDONLY);
        assert!(options.read("timeout=soon", Unknown::Tolerate).is_err());
    }
}
