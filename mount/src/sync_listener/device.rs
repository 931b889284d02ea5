//! The loop device of the sync listener, and the hidden FUSE filesystem that has its only file.
//!
//! Invariant: the mount is in no mount table. Like the loop device, it ends with the descriptors of this
//! process, however that exits.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, SFlag, makedev, mknodat};

use super::NAME;
use crate::detached_mount;
use crate::fuse::raw::{REQUEST_HEADER_BYTES, RawRequest, field, reply, structure};

/// The size of the file.
const PAGE_BYTES: usize = 4096;
/// Enough for any request, because none writes more than a page.
const BUFFER_BYTES: usize = 4 * PAGE_BYTES;

/// Constants of `linux/fuse.h`.
const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FOPEN_DIRECT_IO: u32 = 1;
/// The number of the file.
const INODE: u64 = 2;

/// Constants of `linux/loop.h`.
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// The fixed device number of `/dev/loop-control`.
const LOOP_CONTROL: libc::dev_t = makedev(10, 237);
const LOOP_CONFIG_BYTES: usize = 304;
/// Maximum number of free loop devices that other processes may take first.
const ATTEMPTS_MAX: usize = 64;

/// A file of one page that reads as zeros.
pub(super) struct PageFile {
    device: File,
    mount: OwnedFd,
}

/// A write to the file that waits for its reply.
pub(super) struct PageWrite {
    request: u64,
    bytes: [u8; 4],
}

impl PageFile {
    pub(super) fn mount() -> io::Result<PageFile> {
        // A request may be withdrawn between a poll and the read.
        let device = File::from(nix::fcntl::open(
            "/dev/fuse",
            OFlag::O_RDWR | OFlag::O_NONBLOCK,
            Mode::empty(),
        )?);
        let options = [
            (c"fd", device.as_raw_fd().to_string()),
            (c"rootmode", "40700".to_owned()),
            (c"user_id", "0".to_owned()),
            (c"group_id", nix::unistd::getegid().to_string()),
        ];
        let mount = detached_mount::mount(c"fuse", &options)?;
        Ok(PageFile { device, mount })
    }

    /// Returns a path of the file. `losetup` shows its name.
    pub(super) fn path(&self) -> String {
        format!("/proc/self/fd/{}/{NAME}", self.mount.as_raw_fd())
    }

    /// Reads a request. Returns it if it is a write, and replies to any other.
    pub(super) fn next_write(&self) -> io::Result<Option<PageWrite>> {
        let mut buffer = [0; BUFFER_BYTES];
        match (&self.device).read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            read => read?,
        };
        let RawRequest { opcode, id, .. } = RawRequest::parse(&buffer);
        let bytes = field(&buffer, REQUEST_HEADER_BYTES + 16);
        let body = match opcode {
            WRITE => return Ok(Some(PageWrite { request: id, bytes })),
            // As on a disk, a signal does not end a call.
            INTERRUPT | FORGET | BATCH_FORGET => return Ok(None),
            INIT => structure(64, &[(0, &7u32.to_ne_bytes()), (4, &36u32.to_ne_bytes())]),
            LOOKUP => [structure(40, &[(0, &INODE.to_ne_bytes())]), attributes()].concat(),
            GETATTR => [vec![0; 16], attributes()].concat(),
            OPEN => structure(16, &[(8, &FOPEN_DIRECT_IO.to_ne_bytes())]),
            READ => vec![0; PAGE_BYTES.min(u32::from_ne_bytes(bytes) as usize)],
            STATFS => vec![0; 80],
            _ => {
                reply(&self.device, id, libc::ENOSYS, &[]);
                return Ok(None);
            }
        };
        reply(&self.device, id, 0, &body);
        Ok(None)
    }

    pub(super) fn finish(&self, write: PageWrite) {
        reply(
            &self.device,
            write.request,
            0,
            &structure(8, &[(0, &write.bytes)]),
        );
    }
}

impl AsFd for PageFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

/// Returns the `fuse_attr` of the file.
fn attributes() -> Vec<u8> {
    structure(
        88,
        &[
            (0, &INODE.to_ne_bytes()),
            (8, &(PAGE_BYTES as u64).to_ne_bytes()),
            (60, &(libc::S_IFREG | 0o600).to_ne_bytes()),
            (64, &1u32.to_ne_bytes()),
        ],
    )
}

/// Attaches the file `path` to a free loop device, which detaches itself after its last use, and opens that.
pub(super) fn attach_loop_device(path: &str) -> io::Result<File> {
    // A container that may use loop devices often has no nodes for them.
    let nodes = &detached_mount::mount(c"tmpfs", &[])?;
    mknodat(nodes, "control", SFlag::S_IFCHR, Mode::S_IRWXU, LOOP_CONTROL)?;
    let control = openat(nodes, "control", OFlag::O_RDONLY, Mode::empty())?;
    let file = File::options().read(true).write(true).open(path)?;
    let config = structure(
        LOOP_CONFIG_BYTES,
        &[
            (0, &file.as_raw_fd().to_ne_bytes()),
            (60, &LO_FLAGS_AUTOCLEAR.to_ne_bytes()),
        ],
    );
    for attempt in 0..ATTEMPTS_MAX {
        // SAFETY: this request touches no memory.
        let number = Errno::result(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
        let name = attempt.to_string();
        mknodat(
            nodes,
            name.as_str(),
            SFlag::S_IFBLK,
            Mode::S_IRWXU,
            device_number(number)?,
        )?;
        let device = File::from(openat(nodes, name.as_str(), OFlag::O_RDWR, Mode::empty())?);
        // SAFETY: `config` has the size of `struct loop_config`, and the kernel only reads it.
        match Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, config.as_ptr()) }) {
            Ok(_) => return Ok(device),
            Err(Errno::EBUSY) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Errno::EBUSY.into())
}

/// Returns the device number of the loop device `number`. It depends on the module's parameter `max_part`.
fn device_number(number: libc::c_int) -> io::Result<libc::dev_t> {
    // Such a container may lack /sys too.
    let sysfs = detached_mount::mount(c"sysfs", &[])?;
    let path = format!("block/loop{number}/dev");
    let text = io::read_to_string(File::from(openat(
        &sysfs,
        path.as_str(),
        OFlag::O_RDONLY,
        Mode::empty(),
    )?))?;
    let numbers = text.trim().split_once(':');
    let parsed = numbers.and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)));
    parsed.ok_or_else(|| io::ErrorKind::InvalidData.into())
}
