//! Reads the kernel's mount table. This never accesses a mounted filesystem, so it cannot hang on one.
//!
//! The parser is ours, because that of procfs leaves escapes such as `\040` in the paths, and rejects the
//! whole table if one mount point is not UTF-8.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// The mount table of this process.
pub const PATH: &str = "/proc/self/mountinfo";

/// One line of the mount table.
#[derive(Debug, PartialEq, Eq)]
pub struct Mount {
    /// The device number, as `major:minor`.
    pub device: String,
    /// The directory of the filesystem that is visible; not `/` for a bind mount of a subdirectory.
    pub root: String,
    /// The mount point.
    pub path: PathBuf,
    /// The filesystem type.
    pub kind: String,
    /// The first argument of mount(2).
    pub source: String,
    /// The options of the mount and of its superblock, separated by commas.
    options: String,
}

impl Mount {
    /// Returns the value of an option if it is set. The value of a flag is empty.
    pub fn option(&self, name: &str) -> Option<&str> {
        let mut options = self
            .options
            .split(',')
            .map(|option| option.split_once('=').unwrap_or((option, "")));
        options.find_map(|(key, value)| (key == name).then_some(value))
    }
}

/// Reads [`PATH`].
pub fn read() -> io::Result<Vec<Mount>> {
    Ok(parse_mounts(&std::fs::read(PATH)?))
}

/// Returns the visible mount at `path`: the kernel lists upper mounts later.
pub fn topmost<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    mounts.iter().rev().find(|mount| mount.path == path)
}

/// Parses mountinfo (proc_pid_mountinfo(5)):
/// `id parent major:minor root path options tags… - type source super`.
pub fn parse_mounts(text: &[u8]) -> Vec<Mount> {
    let decode = |field: &[u8]| String::from_utf8_lossy(&unescape(field)).into_owned();
    let parse = |line: &[u8]| {
        let mut fields = line.split(|&byte| byte == b' ');
        let device = fields.nth(2)?;
        let root = fields.next()?;
        let path = fields.next()?;
        let flags = fields.next()?;
        let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
        Some(Mount {
            device: decode(device),
            root: decode(root),
            path: OsString::from_vec(unescape(path)).into(),
            kind: decode(rest.next()?),
            source: decode(rest.next()?),
            options: String::from_utf8_lossy(&[flags, b",", rest.next()?].concat()).into_owned(),
        })
    };
    text.split(|&byte| byte == b'\n').filter_map(parse).collect()
}

/// Decodes blanks and backslashes, which the kernel writes as three octal digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, after)) = rest.split_first() {
        if byte == b'\\'
            && let [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] = after
        {
            plain.push((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'));
            rest = &after[3..];
        } else {
            plain.push(byte);
            rest = after;
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTINFO: &[u8] = b"\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/root rw
40 22 0:57 / /mnt/a\\040b rw,nosuid shared:5 master:1 - fuse.quorumfs h:1,h:2:/x rw,user_id=0
41 40 0:58 / /mnt/a\\040b rw - fuse.quorumfs other rw
42 22 0:59 / /mnt/c\\134d rw - tmpfs tmpfs rw
";

    #[test]
    fn mountinfo_is_read() {
        let mounts = parse_mounts(MOUNTINFO);
        assert_eq!(mounts.len(), 4);
        assert_eq!(
            mounts[1],
            Mount {
                device: "0:57".into(),
                root: "/".into(),
                path: "/mnt/a b".into(),
                kind: "fuse.quorumfs".into(),
                source: "h:1,h:2:/x".into(),
                options: "rw,nosuid,rw,user_id=0".into(),
            }
        );
        assert_eq!(mounts[3].path, Path::new("/mnt/c\\d"));
        assert_eq!(topmost(&mounts, Path::new("/mnt/a b")).unwrap().device, "0:58");
        assert_eq!(topmost(&mounts, Path::new("/mnt")), None);
    }

    #[test]
    fn mount_point_need_not_be_utf8() {
        let mounts = parse_mounts(b"1 0 0:1 / /\xff rw - tmpfs tmpfs rw\n");
        assert_eq!(mounts[0].path.as_os_str().as_encoded_bytes(), b"/\xff");
    }

    #[test]
    fn this_machine_has_a_root() {
        let mounts = read().unwrap();
        assert!(topmost(&mounts, Path::new("/")).is_some());
    }

    #[test]
    fn odd_escapes_stay_as_they_are() {
        assert_eq!(unescape(b"a\\04"), b"a\\04");
        assert_eq!(unescape(b"\\777"), b"\\777", "more than a byte");
        assert_eq!(unescape(b"\\"), b"\\");
        assert_eq!(unescape(b"\\011x"), b"\tx");
    }
}
