//! The tar streams that `quorumfs snapshot receive` and `quorumfs get` unpack: nothing outside their
//! directory changes.
//!
//! Few mutations of a tar stream would have valid checksums. So each line of an input describes a member, as
//! `KIND|PATH|LINK|DATA|PATCH`. The data of a pax member is one record, and the patch is an offset in the
//! header, in units of two bytes, and the bytes to write there.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use nix::unistd::{Uid, geteuid, setuid};
use quorumfs_backup::{Removal, receive};
use tar::{EntryType, Header};

#[path = "../../../node/cli/src/commands/get/unpack.rs"]
mod unpack;
use unpack::unpack;

const NOBODY: Uid = Uid::from_raw(65_534);
const ABOUT: &[u8] = br#"0|snapshot.json||{"format":2,"snapshot":{"name":"a","time":""}}"#;

/// Checks one input. A process running as root permanently becomes `nobody`, so that a stream that does
/// escape cannot harm the machine.
pub fn check(input: &[u8]) {
    if geteuid().is_root() {
        setuid(NOBODY).expect("drop the privileges");
    }
    // In memory, because a backup syncs its whole filesystem.
    let top = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let place = |name| top.path().join(name);
    for directory in ["backup", "copy", "out"] {
        fs::create_dir(place(directory)).expect("mkdir");
    }
    fs::write(place("out/x"), "untouched").expect("write");
    let outside = || {
        ["", "out", "out/x"].map(|name| {
            let found = place(name).symlink_metadata().expect("it is still there");
            (
                found.ino(),
                found.mode(),
                found.nlink(),
                found.len(),
                found.ctime(),
                found.ctime_nsec(),
            )
        })
    };
    let before = outside();
    let stream = stream_of(input);
    let _ = receive(
        &[stream_of(ABOUT), stream.clone()].concat()[..],
        &place("backup"),
        Removal::Last,
    );
    assert_eq!(outside(), before, "receive");
    // The second pass encounters the links that the first one created.
    for _ in 0..2 {
        let _ = unpack(&stream[..], &place("copy"));
    }
    assert_eq!(outside(), before, "get");
    make_removable(top.path());
}

fn make_removable(directory: &Path) {
    let _ = fs::set_permissions(directory, Permissions::from_mode(0o700));
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            make_removable(&entry.path());
        }
    }
}

fn stream_of(lines: &[u8]) -> Vec<u8> {
    let mut stream = Vec::new();
    for line in lines.split(|byte| *byte == b'\n') {
        let mut fields = line.splitn(5, |byte| *byte == b'|');
        let [kind, path, link, data, patch] = std::array::from_fn(|_| fields.next().unwrap_or_default());
        let kind = EntryType::new(kind.first().copied().unwrap_or(b'0'));
        let data = match kind {
            EntryType::XHeader => [format!("{:05} ", data.len() + 7).as_bytes(), data, b"\n"].concat(),
            _ => data.to_vec(),
        };
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o750);
        header.set_uid(1);
        header.set_gid(1);
        header.set_size(data.len() as u64);
        let gnu = header.as_gnu_mut().expect("a GNU header");
        overwrite(&mut gnu.name, path);
        overwrite(&mut gnu.linkname, link);
        if kind.is_gnu_sparse() {
            gnu.sparse[0].set_offset(4096);
            gnu.sparse[0].set_length(data.len() as u64);
            gnu.set_real_size(4096 + data.len() as u64);
        }
        if let [offset, bytes @ ..] = patch {
            overwrite(&mut header.as_mut_bytes()[2 * usize::from(*offset)..], bytes);
        }
        header.set_cksum();
        stream.extend_from_slice(header.as_bytes());
        stream.extend(data);
        stream.resize(stream.len().next_multiple_of(512), 0);
    }
    stream
}

fn overwrite(field: &mut [u8], bytes: &[u8]) {
    let length = field.len().min(bytes.len());
    field[..length].copy_from_slice(&bytes[..length]);
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(&[
        "5|files\n2|files/l|../../out\n5|other\n5|other/l",
        "6|files\n0|end",
        "5|files\n5|files/d|||20000000\n0|files/d/x||text\n2|files/l|../../out\n1|files/h|files/d/x\n2|files/m|../../out/x\n6|files/p\n0|end",
        "5|files\n2|files/l|../../out\n5|files/d\n5|files/d/x\n2|files/e|../../out\n0|removed/1||files/d/x\0files/l\0\n0|end",
        "5|files\nx|||mtime=-1.25\n0|files/a||text\nx|||QUORUMFS.base=4 0 ZmlsZXMvYQ==\n0|files/b\nx|||QUORUMFS.kept=0-2,3-4\nS|files/c||x\n0|end",
        "5|files\nx|||LIBARCHIVE.xattr.user.a=YQ==\n0|files/a|||D00000000001\nL|||files/long\nK|||../../out\n2|files/l|x\n5|other\n5|other/l",
    ])
}
