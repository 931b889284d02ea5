//! Whether the program that makes a request is in a group. Who changes a file without being in its group takes set-group-id away;
//! the kernel leaves that to the mount, and does not tell the groups of the program. They also decide who may enter a snapshot.

use std::fs;

use fuser::Request;

/// A program without the right to keep set-group-id (CAP_FSETID).
#[derive(Clone, Copy, Debug)]
pub struct Unprivileged {
    thread: u32,
    gid: u32,
}

impl Unprivileged {
    /// Returns the program that makes `request`; `None` if it is root's.
    pub fn of(request: &Request) -> Option<Unprivileged> {
        let program = Unprivileged {
            thread: request.pid(),
            gid: request.gid(),
        };
        (request.uid() != 0).then_some(program)
    }

    /// Whether it is in the group `gid`. If that cannot be found out, it is not: a program without the bit does no harm.
    pub fn is_in(self, gid: u32) -> bool {
        self.gid == gid || groups_in(&self.status()).any(|group| group == gid)
    }

    /// Whether it has CAP_DAC_OVERRIDE or CAP_DAC_READ_SEARCH, as backup programs do. Capabilities in another user namespace do not
    /// count, because every user can get those.
    pub fn may_search_everywhere(self) -> bool {
        const OVERRIDING: u64 = 1 << 1 | 1 << 2;
        let status = self.status();
        let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
        let effective = effective.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/user")).ok();
        effective.is_some_and(|set| set & OVERRIDING != 0)
            && namespace(&self.thread.to_string()) == namespace("self")
    }

    fn status(self) -> String {
        fs::read_to_string(format!("/proc/{}/status", self.thread)).unwrap_or_default()
    }
}

/// Returns the supplementary groups in a `/proc/PID/status`.
fn groups_in(status: &str) -> impl Iterator<Item = u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("Groups:"));
    let groups = line.unwrap_or_default().split_whitespace();
    groups.filter_map(|group| group.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_of_a_program_are_found() {
        let status = "Name:\tsh\nGid:\t5\t5\t5\t5\nGroups:\t7 100 \nNStgid:\t8\n";
        assert_eq!(groups_in(status).collect::<Vec<_>>(), [7, 100]);
        assert_eq!(groups_in("Groups:\t\n").count(), 0);
        let own = fs::read_to_string("/proc/self/status").unwrap();
        assert!(own.contains("\nGroups:"), "{own}");
    }
}
