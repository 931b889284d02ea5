//! Modifying a file clears its setuid and setgid bits, depending on the caller's groups and capabilities.

use super::*;

const OWNER: u32 = 100;
const GROUP: u32 = 100;

/// Runs a command as a user in this group and no other, and returns the mode of `path` after it.
fn mode_after(path: &Path, gid: u32, command: &[&str]) -> u32 {
    std::os::unix::fs::chown(path, Some(OWNER), Some(GROUP)).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o2666)).unwrap();
    let mut program = Command::new(command[0]);
    program.args(&command[1..]).arg(path).uid(OWNER).gid(gid);
    let output = program.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn caller_outside_group_clears_setgid() {
    let cluster = MemoryCluster::new();
    let mount = mount(&cluster, 1);
    let file = mount.path("file");
    fs::write(&file, "content").unwrap();
    fs::write(mount.path("file-from"), "other").unwrap();
    let copy = "import os, sys; to = sys.argv[1]; \
                os.copy_file_range(os.open(to + '-from', os.O_RDONLY), os.open(to, os.O_WRONLY), 5)";
    // Version 2; owner, group and others may read and write.
    let list = "0sAgAAAAEABgD/////BAAGAP////8gAAYA/////w==";
    let changes: [&[&str]; 5] = [
        &["sh", "-c", "printf x >>\"$0\""],
        &["truncate", "-s", "3"],
        &["fallocate", "-l", "4096"],
        &["python3", "-c", copy],
        &["setfattr", "-n", "system.posix_acl_access", "-v", list],
    ];
    for change in changes {
        assert_eq!(mode_after(&file, GROUP, change), 0o2666, "{change:?} by a member");
        assert_eq!(
            mode_after(&file, GROUP + 1, change),
            0o666,
            "{change:?} by another"
        );
    }
    mount.unmount();
}

#[test]
fn truncation_keeps_set_user_id_only_with_the_capability() {
    let mount = MemoryCluster::new().mount();
    let script = "touch file; chmod 4755 file; truncate -s 1 file; stat -c %a file
        setpriv --bounding-set -fsetid --inh-caps -fsetid truncate -s 2 file; stat -c %a file";
    let modes = quorumfs_tests::shell(&format!("cd {}; {script}", mount.directory().display()));
    assert_eq!(modes, "4755\n755\n");
    mount.unmount();
}

/// The root of a container has the capability, but not the user ID 0.
#[test]
fn acl_keeps_setgid_only_with_the_capability() {
    let mount = MemoryCluster::new().mount();
    let user = format!("setpriv --reuid {OWNER} --regid {} --clear-groups", GROUP + 1);
    let script = format!(
        "mode_after() {{ mkdir d; chown {OWNER}:{GROUP} d; chmod 2775 d; \"$@\" u:7:rx d; stat -c %a d; rmdir d; }}
        mode_after {user} --inh-caps +fsetid --ambient-caps +fsetid setfacl -m
        mode_after {user} setfacl -m
        mode_after {user} setfacl -d -m
        mode_after setpriv --bounding-set -fsetid --inh-caps -fsetid setfacl -m"
    );
    let modes = quorumfs_tests::shell(&format!("cd {}; {script}", mount.directory().display()));
    assert_eq!(modes, "2775\n775\n2775\n775\n");
    mount.unmount();
}
