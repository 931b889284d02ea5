//! Backups and downloads to disks that refuse owners, names or links.

use super::transfer::on_mount;

/// Mounts `far` at `disk` through the account 7, with the options of sshfs in `$options`.
const ORDINARY_SSHFS: &str = r#"
    printf '#!/bin/sh\nexec setpriv --reuid 7 --regid 7 --clear-groups /usr/lib/openssh/sftp-server' >serve
    chmod +x serve; mkdir disk; install -d -o 7 -g 7 far
    sshfs -o ssh_command=$PWD/serve$options localhost:$PWD/far disk; trap 'umount -l disk' EXIT
    (cd $m; mkdir fixed closed; seq 50000 | tee fixed/file closed/file tool >theirs; ln theirs twin; ln -s tool link
        mkfifo fifo; chown 5:6 theirs; chmod 4755 tool theirs; chmod 444 fixed/file; chmod 555 fixed; chmod 0 closed/file closed)
    "#;

#[test]
fn job_works_where_root_is_nobody() {
    // The second mount claims that root owns every file.
    for (name, options) in [("backup-nobody", ""), ("backup-false-owner", ",uid=0,gid=0")] {
        let job = r#"set_up disk/vault --keep 2; quorumfs backup run vault 2>said; test $(grep -c 'cannot store' said) = 1
            for night in 1 2 3; do
                before=$(realpath far/vault/latest); chmod u+s $m/tool; echo $night >$m/night; received_below 20000
                for file in fixed/file closed/file tool theirs twin; do test far/vault/latest/files/$file -ef $before/files/$file; done
            done
            test $(ls far/vault | grep -c Z$) = 2; test ! -e far/vault/.removing; test -z "$(find far -perm /6000)"
            quorumfs backup verify vault; quorumfs backup restore disk/vault copy; same $m copy"#;
        on_mount(name, &format!("options={options}{ORDINARY_SSHFS}{job}"));
    }
}

#[test]
fn single_copy_works_where_root_is_nobody() {
    let copies = r#"quorumfs snapshot create one; echo more >>$m/fixed/file; rm -r $m/closed; quorumfs snapshot create two
        quorumfs snapshot send one --to disk/pulled; quorumfs snapshot send two --to disk/pulled
        quorumfs snapshot send one | quorumfs snapshot receive disk/pushed
        quorumfs snapshot send two --since one | quorumfs snapshot receive disk/pushed
        for copy in pulled pushed; do diff -r -x fifo $m far/$copy/files; test $(stat -c %a far/$copy/files/fixed) = 555; done
        test -z "$(find far -perm /6000)"; quorumfs backup verify disk/pulled"#;
    on_mount("backup-nobody-copy", &format!("options={ORDINARY_SSHFS}{copies}"));
}

#[test]
fn download_skips_what_exfat_rejects() {
    on_mount(
        "get-exfat",
        include_str!("disks/download_skips_what_exfat_rejects.sh"),
    );
}
