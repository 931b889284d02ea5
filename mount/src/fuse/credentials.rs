//! The identity of the process behind a request, for the checks that the kernel leaves to the mount: clearing
//! the setgid bit, entering a snapshot and changing a quota.
//!
//! FUSE requests carry neither supplementary groups nor capabilities, so these are read from `/proc` when a
//! check needs them. With `allow_idmap`, requests carry no user or group either, and the ids in `/proc`
//! cannot be compared with those of files because the mapping is unknown. Every caller except root then
//! counts as anonymous, and gets only the rights that all users have.

use std::fs;

use fuser::Request;
use quorumfs_runtime::processes::status;

use super::owner_map::OwnerMap;

/// The caller of a request.
#[derive(Clone, Copy, Debug)]
pub struct Credentials {
    thread: u32,
    uid: Option<u32>,
    gid: Option<u32>,
    owners: OwnerMap,
}

impl Credentials {
    pub fn of(request: &Request, owners: OwnerMap) -> Credentials {
        Credentials {
            thread: request.pid(),
            uid: request.uid(),
            gid: request.gid(),
            owners,
        }
    }

    /// Returns the user id as the cluster knows it, or `None` for an anonymous caller.
    pub fn uid(self) -> Option<u32> {
        self.uid.map(|uid| self.owners.users.swap(uid))
    }

    /// Returns the user id as this machine knows it, or `None` for an anonymous caller.
    pub fn local_uid(self) -> Option<u32> {
        self.uid
    }

    /// Returns the ID of the caller's process, or 0 if it is unknown. FUSE names only the thread.
    pub fn process(self) -> u32 {
        // This test for a main thread is much cheaper than reading the status, and settles most opens.
        // SAFETY: the call takes no pointers, and the signal 0 is not delivered.
        if unsafe { libc::syscall(libc::SYS_tgkill, self.thread, self.thread, 0) } == 0 {
            return self.thread;
        }
        status(self.thread).map_or(0, |status| status.tgid.cast_unsigned())
    }

    pub fn is_root(self) -> bool {
        self.uid.or_else(|| Some(status(self.thread)?.fuid)) == Some(0)
    }

    /// Whether the caller is root or the user who runs this mount.
    pub fn is_root_or_owner(self) -> bool {
        self.is_root() || self.uid == Some(nix::unistd::geteuid().as_raw())
    }

    /// Whether the caller is a member of group `gid`. Unknown membership counts as false.
    pub fn is_in(self, gid: u32) -> bool {
        let gid = self.owners.groups.swap(gid);
        self.gid.is_some_and(|own| {
            own == gid || status(self.thread).is_some_and(|status| status.groups.contains(&gid))
        })
    }

    /// Whether a file of group `gid` keeps its setgid bit when the caller modifies it.
    pub fn keeps_setgid(self, gid: u32) -> bool {
        self.is_root() || self.is_in(gid)
    }

    /// Whether the caller has CAP_DAC_OVERRIDE or CAP_DAC_READ_SEARCH, as backup tools do. Capabilities in
    /// another user namespace do not count, because any user can obtain those.
    pub fn may_search_everywhere(self) -> bool {
        const OVERRIDING: u64 = 1 << 1 | 1 << 2;
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/user")).ok();
        status(self.thread).is_some_and(|status| status.capeff & OVERRIDING != 0)
            && namespace(&self.thread.to_string()) == namespace("self")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_share_their_process() {
        let process_of = |thread| {
            Credentials {
                thread,
                uid: None,
                gid: None,
                owners: OwnerMap::default(),
            }
            .process()
        };
        let other = std::thread::spawn(move || process_of(nix::unistd::gettid().as_raw() as u32));
        let own = std::process::id();
        assert_eq!(
            [process_of(own), other.join().unwrap(), process_of(0)],
            [own, own, 0]
        );
    }
}
