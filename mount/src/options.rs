//! Parses and validates the command line, without any I/O.
//!
//! There are two forms: `quorumfs-mount [OPTIONS] SPEC DIR` for users, and
//! `mount.quorumfs SPEC DIR [-sfnv] [-o …]`, which mount(8) calls for `mount -t quorumfs` and fstab.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use clap::{ArgAction, Parser};
use nix::mount::MsFlags;
use quorumfs_fs::Synchronous;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::tls::{IdentityFiles, TlsFiles};

mod mount_options;
mod spec;

pub use mount_options::{
    Access, KERNEL_FLAGS, MountOptions, NO_TIMEOUT, OptionError, Restart, Stacking, Unknown,
};
pub use spec::{Spec, SpecError};

/// Default size limit of the disk cache.
pub const CACHE_BYTES_MAX: u64 = 10_000_000_000;
/// Default for `mount-timeout` if `timeout` is not set either.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Earlier releases of `quorumfs join` wrote fstab lines with a token file in this directory and with this
/// `mount-timeout`, the longest wait that systemd allows. Such a line now means `mount-timeout=none`.
const JOINED_TOKENS: &str = "/etc/quorumfs/mounts";
const JOINED_TIMEOUT: Duration = Duration::from_secs(80);

/// The settings of a mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountRequest {
    /// The filesystem to mount.
    pub spec: Spec,
    /// The mount point.
    pub directory: PathBuf,
    /// The source that `df` shows.
    pub source: String,
    /// The mount options, from `-o` and from the equivalent command-line flags.
    pub options: MountOptions,
    /// The mount flags that a remount keeps if they are currently set. Empty for `mount.quorumfs`, because
    /// mount(8) passes all flags.
    pub kept_flags: MsFlags,
    /// Maximum time to wait for the cluster while mounting, or [`NO_TIMEOUT`].
    pub mount_timeout: Duration,
    /// Files for TLS, if it is used.
    pub tls: Option<TlsFiles>,
    /// Whether the process stays in the foreground.
    pub foreground: bool,
    /// Whether debug messages are logged.
    pub verbose: bool,
    /// Whether to check the request without mounting (`mount -f`).
    pub dry_run: bool,
    /// The mount namespace to enter, if any.
    pub namespace: Option<PathBuf>,
}

/// Why nothing is mounted: the user requested help, or the arguments are invalid.
#[derive(Debug, thiserror::Error)]
pub enum Usage {
    /// Help or version; the text is for standard output.
    #[error("{0}")]
    Information(String),
    /// Invalid arguments; the text is for standard error.
    #[error("{0}")]
    Invalid(String),
}

impl MountRequest {
    /// Returns the effect of the options `sync` and `dirsync`.
    pub fn synchronous(&self) -> Synchronous {
        if self.options.flags.contains(MsFlags::MS_SYNCHRONOUS) {
            Synchronous::Everything
        } else if self.options.flags.contains(MsFlags::MS_DIRSYNC) {
            Synchronous::Directories
        } else {
            Synchronous::Nothing
        }
    }

    /// Parses a command line; its first word (the program's name) selects the form.
    pub fn from_arguments(arguments: Vec<OsString>, version: &'static str) -> Result<MountRequest, Usage> {
        let is_helper = arguments
            .first()
            .and_then(|name| Path::new(name).file_name())
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"mount."));
        let request = if is_helper {
            parse_as::<HelperArguments>(&arguments, version)?.into_request()
        } else {
            parse_as::<PlainArguments>(&arguments, version)?.into_request()
        };
        request.map_err(|error| Usage::Invalid(error.to_string()))
    }
}

/// Parses one form of the command line. Only the binary knows the `version`, which includes the commit.
pub(crate) fn parse_as<T: Parser>(arguments: &[OsString], version: &'static str) -> Result<T, clap::Error> {
    T::from_arg_matches(&T::command().version(version).try_get_matches_from(arguments)?)
}

/// Mounts a QuorumFS cluster as a local directory.
#[derive(Debug, Parser)]
#[command(name = "quorumfs-mount")]
#[command(override_usage = "quorumfs-mount [OPTIONS] <SPEC> <DIRECTORY>\n       \
                            quorumfs-mount [OPTIONS] --token-file <FILE> <DIRECTORY>")]
struct PlainArguments {
    /// Nodes to contact and an optional subdirectory: `HOST:PORT[,HOST:PORT…][:/subdir]`. With a token file,
    /// omit it, or give `LABEL[:/subdir]` with any label
    spec: String,
    /// The mount point
    directory: Option<PathBuf>,
    /// Comma-separated mount options: the generic ones (ro, remount, nodev, nosuid, noexec, noatime, …),
    /// timeout=SECONDS, mount-timeout=SECONDS|none, restart=never|safe|always, durability=close|fsync,
    /// cache_ms=MILLISECONDS, cache-dir=DIRECTORY, cache-size=SIZE, extent-cache=SIZE, allow_other,
    /// noallow_other, allow_idmap, claim-root, snapdir=NAME, nosnapdir, snapdir-for-all, manage-snapshots,
    /// stack, fsname=NAME, tls-ca=FILE, tls-cert=FILE, tls-key=FILE, token-file=FILE, uid=N, gid=N,
    /// local-owner=UID:GID, log-file=FILE, identity-file=FILE, snapshot=NAME, nosync-listener, recover=QUEUE.
    /// With dirsync, directory changes are durable when the call returns; with sync, writes are too. Both
    /// override durability=fsync
    #[arg(short = 'o', value_name = "OPTIONS", action = ArgAction::Append)]
    options: Vec<String>,
    /// Stay in the foreground and log to standard error
    #[arg(short, long)]
    foreground: bool,
    /// Append the log to this file (default in the background: the system log)
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Mount read-only
    #[arg(long)]
    read_only: bool,
    /// Fail calls with EIO if no quorum is reachable for this long (default: wait forever)
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<String>,
    /// When changes become durable. `close`: before close(2), mkdir(2) and similar calls return. `fsync`: on
    /// fsync(2) or within a second, in the order in which they were made (default: the cluster's setting, see
    /// `quorumfs settings`; `fsync` in a new cluster)
    #[arg(long, value_name = "close|fsync")]
    durability: Option<String>,
    /// File with the output of `quorumfs token create NAME --mount`; supplies the addresses, the CA's
    /// certificate and the token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Certificate of the CA that signed the nodes' certificates (PEM); enables TLS
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// This mount's own certificate (PEM)
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The private key of that certificate (PEM)
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Log debug messages
    #[arg(short, long)]
    verbose: bool,
}

/// The mount(8) helper of QuorumFS, for a line in /etc/fstab such as
/// `a:3030,b:3030,c:3030 /mnt/shared quorumfs _netdev,nofail 0 0`.
#[derive(Debug, Parser)]
#[command(name = "mount.quorumfs")]
struct HelperArguments {
    /// Nodes to contact and an optional subdirectory: `HOST:PORT[,HOST:PORT…][:/subdir]`
    spec: String,
    /// The mount point
    directory: PathBuf,
    /// Tolerate unknown mount options
    #[arg(short = 's')]
    sloppy: bool,
    /// Check the arguments without mounting
    #[arg(short = 'f')]
    fake: bool,
    /// Ignored; /etc/mtab is never written
    #[arg(short = 'n')]
    no_mtab: bool,
    /// Log debug messages
    #[arg(short = 'v')]
    verbose: bool,
    /// Comma-separated mount options; see quorumfs-mount(8)
    #[arg(short = 'o', value_name = "OPTIONS", action = ArgAction::Append)]
    options: Vec<String>,
    /// Mount in this mount namespace
    #[arg(short = 'N', value_name = "NAMESPACE")]
    namespace: Option<PathBuf>,
    /// The filesystem type given to mount(8)
    #[arg(short = 't', value_name = "TYPE")]
    kind: Option<String>,
}

impl PlainArguments {
    fn into_request(self) -> anyhow::Result<MountRequest> {
        let mut options = MountOptions::default();
        for list in &self.options {
            options.read(list, Unknown::Refuse)?;
        }
        // A flag overrides the equivalent option in `-o`.
        if self.read_only {
            options.read("ro", Unknown::Refuse)?;
        }
        for (key, value) in [("timeout", &self.timeout), ("durability", &self.durability)] {
            if let Some(value) = value {
                options.read(&format!("{key}={value}"), Unknown::Refuse)?;
            }
        }
        options.tls_ca = self.tls_ca.or(options.tls_ca);
        options.tls_cert = self.tls_cert.or(options.tls_cert);
        options.tls_key = self.tls_key.or(options.tls_key);
        options.log_file = self.log_file.or(options.log_file);
        options.token_file = self.token_file.or(options.token_file);
        let mut request = match self.directory {
            Some(directory) => request_of(&self.spec, directory, options)?,
            None if options.token_file.is_some() => request_of("quorumfs", self.spec.into(), options)?,
            None => {
                bail!("expected SPEC and DIRECTORY, or --token-file FILE and DIRECTORY");
            }
        };
        let mut not_cleared = MountOptions {
            flags: MsFlags::from_bits_retain(!0),
            ..MountOptions::default()
        };
        not_cleared.read(&self.options.join(","), Unknown::Refuse)?;
        request.kept_flags = not_cleared.flags;
        request.foreground = self.foreground;
        request.verbose = self.verbose;
        Ok(request)
    }
}

impl HelperArguments {
    fn into_request(self) -> anyhow::Result<MountRequest> {
        let unknown = if self.sloppy {
            Unknown::Tolerate
        } else {
            Unknown::Refuse
        };
        let mut options = MountOptions::default();
        for list in &self.options {
            options.read(list, unknown)?;
        }
        // An automounter may pass these to every filesystem.
        if self.sloppy && options.token_file.is_none() {
            options.uid = None;
            options.gid = None;
        }
        let is_joined = options
            .token_file
            .as_ref()
            .is_some_and(|file| file.starts_with(JOINED_TOKENS));
        if is_joined && options.mount_timeout == Some(JOINED_TIMEOUT) {
            options.mount_timeout = Some(NO_TIMEOUT);
        }
        let mut request = request_of(&self.spec, self.directory, options)?;
        request.dry_run = self.fake;
        request.verbose = self.verbose;
        request.namespace = self.namespace;
        Ok(request)
    }
}

fn request_of(spec: &str, directory: PathBuf, mut options: MountOptions) -> anyhow::Result<MountRequest> {
    check_token_options(spec, &options)?;
    // The source of a remount is not used, and may be an arbitrary `fsname`.
    let parsed = if options.remount {
        Ok(Spec::default())
    } else if options.token_file.is_some() {
        Spec::with_token(spec)
    } else {
        spec.parse()
    };
    if options.cache_bytes.is_some() && options.cache_directory.is_none() {
        bail!("cache-size needs cache-dir");
    }
    // `rw` is not an error, because mount(8) passes it by default.
    if options.snapshot.is_some() {
        options.flags.insert(MsFlags::MS_RDONLY);
    }
    Ok(MountRequest {
        source: options.source.clone().unwrap_or_else(|| spec.to_owned()),
        spec: parsed?,
        directory,
        mount_timeout: options
            .mount_timeout
            .or(options.call_timeout)
            .unwrap_or(MOUNT_TIMEOUT),
        tls: tls_files(&options)?,
        options,
        foreground: false,
        verbose: false,
        dry_run: false,
        kept_flags: MsFlags::empty(),
        namespace: None,
    })
}

fn check_token_options(spec: &str, options: &MountOptions) -> anyhow::Result<()> {
    match options.token_file {
        _ if MountString::is_secret(spec) => {
            bail!("a mount string is a secret; save it in a file, and give -o token-file=FILE")
        }
        Some(_) if options.manages_snapshots => bail!("a mount token does not permit manage-snapshots"),
        Some(_) if options.claims_root => bail!("claim-root does not work with a mount token; use chown"),
        None if options.uid.or(options.gid).is_some() && !options.remount => {
            bail!("the options uid and gid need token-file")
        }
        _ => Ok(()),
    }
}

fn tls_files(options: &MountOptions) -> anyhow::Result<Option<TlsFiles>> {
    let identity = match (options.tls_cert.clone(), options.tls_key.clone()) {
        (Some(certificate), Some(key)) => Some(IdentityFiles { certificate, key }),
        (None, None) => None,
        (Some(_), None) => bail!("tls-cert needs tls-key"),
        (None, Some(_)) => bail!("tls-key needs tls-cert"),
    };
    match (options.tls_ca.clone(), identity) {
        (Some(authority), identity) => Ok(Some(TlsFiles { authority, identity })),
        (None, None) => Ok(None),
        (None, Some(_)) => bail!("tls-cert needs tls-ca, the CA that signed the nodes' certificates"),
    }
}

impl From<clap::Error> for Usage {
    fn from(error: clap::Error) -> Usage {
        let text = error.render().to_string();
        if error.use_stderr() {
            // Drop clap's prefix, because the message is printed with the name of the binary instead.
            Usage::Invalid(
                text.strip_prefix("error: ")
                    .unwrap_or(&text)
                    .trim_end()
                    .to_owned(),
            )
        } else {
            Usage::Information(text)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse(line: &str) -> Result<MountRequest, Usage> {
        MountRequest::from_arguments(line.split_whitespace().map(OsString::from).collect(), "0")
    }

    fn mistake(line: &str) -> String {
        match parse(line) {
            Err(Usage::Invalid(text)) => text,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn the_plain_form() {
        let request = parse(
            "/usr/bin/quorumfs-mount --foreground -o ro,timeout=5 -o nodev a:1,b:2:/x /mnt --log-file /var/log/q -v",
        )
        .unwrap();
        assert_eq!(request.spec.addresses, ["a:1", "b:2"]);
        assert_eq!(request.spec.subdirectory.len(), 1);
        assert_eq!(request.directory, Path::new("/mnt"));
        assert_eq!(request.source, "a:1,b:2:/x");
        assert_eq!(request.options.flags, MsFlags::MS_RDONLY | MsFlags::MS_NODEV);
        assert_eq!(request.options.call_timeout, Some(Duration::from_secs(5)));
        assert!(request.foreground);
        assert_eq!(request.options.log_file.as_deref(), Some(Path::new("/var/log/q")));
        assert!(request.verbose);
        assert!(!request.dry_run);
    }

    #[test]
    fn missing_options_have_defaults() {
        let request = parse("quorumfs-mount a:1 /mnt").unwrap();
        assert!(!request.foreground);
        assert_eq!(request.options.call_timeout, None, "calls wait (P6)");
        assert_eq!(request.options.durability, None);
        assert_eq!(request.options.kernel_cache, Duration::ZERO);
        assert_eq!(request.options.flags, MsFlags::empty());
        assert_eq!(request.tls, None);
    }

    #[test]
    fn flags_and_options_are_equivalent() {
        let flags =
            parse("quorumfs-mount a:1 /m --read-only --timeout 7 --durability fsync --tls-ca /ca").unwrap();
        let options = parse("quorumfs-mount a:1 /m -o ro,timeout=7,durability=fsync,tls-ca=/ca").unwrap();
        assert_eq!(flags, options);
    }

    #[test]
    fn a_token_file_needs_no_addresses() {
        for (line, addresses, depth) in [
            ("quorumfs-mount --token-file /t /m", 0, 0),
            ("mount.quorumfs desk /m -o token-file=/t", 0, 0),
            ("mount.quorumfs quorumfs:/x/y /m -o token-file=/t", 0, 2),
            ("quorumfs-mount a:1,b:2:/x -o token-file=/t /m", 2, 1),
            ("quorumfs-mount quorumfs://a:1/x /m -o token-file=/t", 1, 1),
        ] {
            let MountRequest { spec, directory, .. } = parse(line).unwrap();
            assert_eq!(directory, Path::new("/m"), "{line}");
            assert_eq!(
                (spec.addresses.len(), spec.subdirectory.len()),
                (addresses, depth),
                "{line}"
            );
        }
        assert!(!mistake("quorumfs-mount qfsmount1.abc /m -o token-file=/t").contains("abc"));
        assert!(mistake("quorumfs-mount a:1 /m -o uid=5").contains("need token-file"));
    }

    #[test]
    fn the_helper_form() {
        let request =
            parse("/sbin/mount.quorumfs a:1 /mnt -n -v -o rw,_netdev,nofail,nosuid -t quorumfs").unwrap();
        assert_eq!(request.options.flags, MsFlags::MS_NOSUID);
        assert!(!request.foreground);
        assert!(request.verbose);
        assert!(parse("mount.quorumfs a:1 /mnt -f").unwrap().dry_run);
        assert!(parse("mount.quorumfs a:1 /mnt -s -o hitherto").is_ok());
        assert!(mistake("mount.quorumfs a:1 /mnt -o hitherto").contains("unknown mount option `hitherto`"));
        let packed = parse("mount.quorumfs a:1 /mnt -sfnv -o ro").unwrap();
        assert!(packed.dry_run);
        assert_eq!(packed.options.flags, MsFlags::MS_RDONLY);
    }

    #[test]
    fn errors_name_the_wrong_option() {
        for (line, told) in [
            ("quorumfs-mount", "SPEC"),
            ("quorumfs-mount a:1", "DIRECTORY"),
            ("quorumfs-mount a:1 /m --speed 11", "--speed"),
            ("quorumfs-mount a /m", "`a` is not HOST:PORT"),
            ("quorumfs-mount a:1 /m --timeout 0", "timeout=0"),
            ("quorumfs-mount a:1 /m --durability never", "`close` or `fsync`"),
            ("quorumfs-mount a:1 /m -o tls-cert=/c", "tls-cert needs tls-key"),
            ("quorumfs-mount a:1 /m -o tls-key=/c", "tls-key needs tls-cert"),
            ("quorumfs-mount a:1 /m -o tls-cert=/c,tls-key=/k", "needs tls-ca"),
        ] {
            let text = mistake(line);
            assert!(text.contains(told), "{line}: {text}");
        }
        assert_matches!(parse("quorumfs-mount --help"), Err(Usage::Information(_)));
        assert_matches!(parse("quorumfs-mount --version"), Err(Usage::Information(_)));
    }
}
