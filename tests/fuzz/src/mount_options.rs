//! Mount options and the other small texts and values that mounts and nodes read: mount strings, quotas, ACLs
//! and settings files.

use quorumfs_proto::{Acl, settings_text};
use quorumfs_runtime::mount_string::MountString;

#[allow(dead_code, reason = "only the parsers are used")]
#[path = "../../../mount/src"]
mod mount {
    pub mod quota_text;
    pub mod options {
        pub mod mount_options;
        pub mod spec;
    }
}
use mount::options::mount_options::{MountOptions, Unknown};
use mount::options::spec::Spec;

/// Checks one input.
pub fn check(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let mut strict = MountOptions::default();
    let mut sloppy = MountOptions::default();
    let is_tolerated = sloppy.read(&text, Unknown::Tolerate).is_ok();
    if strict.read(&text, Unknown::Refuse).is_ok() {
        assert!(is_tolerated && strict == sloppy);
        assert!(
            strict.call_timeout.is_none_or(|timeout| !timeout.is_zero()) && strict.cache_bytes != Some(0)
        );
    }
    if let Ok(spec) = text.parse::<Spec>() {
        let names = Vec::from_iter(
            spec.subdirectory
                .iter()
                .map(|name| String::from_utf8_lossy(name.as_bytes())),
        );
        assert!(names.iter().all(|name| name != ".."));
        let again = format!("{}:/{}", spec.addresses.join(","), names.join("/"));
        assert_eq!(again.parse(), Ok(spec));
    }
    let _ = (Spec::with_token(&text), MountString::decode(&text));
    // Mutated strings rarely have a valid checksum, so the input also serves as the contents of one.
    let string = MountString {
        addresses: vec!["a:1".to_owned()],
        authority: None,
        token: text.to_string(),
    };
    if let Ok(decoded) = MountString::decode(&string.encode()) {
        assert!(decoded == string || text.contains('\n'));
    }
    if let Ok(Some(acl)) = Acl::decode(input) {
        assert_eq!(acl.with_mode(0o751).merged_into(0), 0o751);
        assert_eq!(Acl::decode(&acl.encode()), Ok(Some(acl)));
    }
    let _ = (mount::quota_text::parse(input), settings_text::decode(input));
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(&[
        "ro,nosuid,_netdev,x-systemd.automount,user=a,dirsync,allow_other,stack,fsname=shared",
        "timeout=30,durability=close,cache_ms=100,cache-dir=/var/cache,cache-size=1.5G,snapdir=.history,tls-ca=ca.pem",
        "a:3030,[::1]:3030:/projects/./x",
        "token-file=/etc/desk.token,uid=1000,gid=100",
        "qfsmount1.dAphOjEKAAAAAA",
        "quorumfs://a:1/b",
        "bytes=100GiB inodes=none",
        "\x02\0\0\0\x01\0\x07\0~~~~\x02\0\x04\0\x09\0\0\0\x04\0\x05\0~~~~\x10\0\x05\0~~~~\x20\0\0\0~~~~",
    ])
}
