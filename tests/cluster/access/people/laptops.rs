//! A user's invitation, and what the laptop gets with it.

use std::fs;

use quorumfs_tests::Sandbox;
use quorumfs_tests::machines::machines;

use crate::manual::examples::programs;
use crate::setup::machines::{INSTALL, run};

#[test]
fn laptop_has_the_folders_of_its_last_invitation() {
    let sandbox = Sandbox::heavy("people-laptops");
    let [a, laptop, finder] = &machines(&sandbox, &programs(), ["a", "laptop", "finder"]);
    for machine in [a, laptop, finder] {
        machine.run_checked(INSTALL);
    }
    run(
        a,
        "quorumfs init a; quorumfs invite a --mount | quorumfs join /mnt/shared
        quorumfs group add board --directory teams/minutes; quorumfs group add office --directory office
        quorumfs user add anna; quorumfs user add ben --group board",
    );
    let join = |user: &str| {
        let invitation = run(
            a,
            &format!("quorumfs invite laptop-{user} --user {user} 2>/dev/null"),
        );
        for machine in [laptop, finder] {
            fs::write(machine.home().join("invitation"), &invitation).unwrap();
        }
        // The second run is a repetition.
        run(
            laptop,
            "for run in 1 2; do quorumfs join /mnt/files <invitation >&2; done; ls /mnt/files | xargs",
        )
    };
    assert_eq!(join("ben"), "ben minutes\n");
    run(
        laptop,
        "echo secret >/mnt/files/minutes/review; sync /mnt/files/minutes
        grep minutes /etc/fstab | grep -q x-gvfs-notrash; test $(grep -c x-gvfs-notrash /etc/fstab) = 1",
    );
    run(
        a,
        "quorumfs snapshot create early; rm /mnt/shared/teams/minutes/review; sync /mnt/shared",
    );
    run(laptop, "grep secret /mnt/files/minutes/.snapshots/early/review");

    assert_eq!(join("anna"), "anna\n");
    let mount_of_home = || {
        run(
            laptop,
            "grep /mnt/files/anna /proc/self/mountinfo; cat /etc/quorumfs/mounts/*anna.token",
        )
    };
    let before = mount_of_home();
    run(a, "quorumfs group join board anna");
    assert_eq!(join("anna"), "anna minutes\n");
    assert_eq!(mount_of_home(), before);
    run(
        finder,
        "fails 'already used' quorumfs join /mnt/files <invitation",
    );

    run(a, "quorumfs snapshot create late");
    run(
        laptop,
        "cd /mnt/files/minutes; test -d .snapshots/late; test ! -e .snapshots/early
        test -z \"$(ls .snapshots | grep early)\"",
    );

    run(
        a,
        "mkdir /mnt/shared/office/acme; echo brief >/mnt/shared/office/acme/brief; sync /mnt/shared
        quorumfs group join office anna --read --only office/acme",
    );
    assert_eq!(join("anna"), "acme anna minutes\n");
    run(
        laptop,
        "cd /mnt/files/acme; grep brief brief; fails Read-only touch new",
    );

    for (directory, count) in [("teams/minutes", 1), ("home/ben", 0)] {
        let invitation = run(
            a,
            &format!("quorumfs invite one-{count} --user ben --directory {directory} 2>/dev/null"),
        );
        fs::write(finder.home().join("invitation"), invitation).unwrap();
        run(
            finder,
            &format!(
                "quorumfs join /mnt/one-{count} <invitation
                test $(grep /mnt/one-{count} /etc/fstab | grep -c x-gvfs-notrash) = {count}"
            ),
        );
    }

    // One line and one revocation cover all folders.
    run(
        a,
        "quorumfs invite spare --user anna; test $(quorumfs invite --list | grep -c spare) = 1
        quorumfs invite --revoke spare; test -z \"$(quorumfs token list | grep spare)\"",
    );

    run(
        a,
        "cd /mnt/shared; chmod 755 .; echo old >dump; chmod 644 dump; quorumfs snapshot create dumped
        as() { id=$1; shift; setpriv --reuid $id --regid $id --clear-groups \"$@\"; }
        echo staff:100000:65536 >/etc/subuid
        as 99999 cat .snapshots/dumped/dump; fails denied as 100100 cat .snapshots/dumped/dump",
    );
}
