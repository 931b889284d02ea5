//! Three people and two teams are set up as the manual says, on a node and a laptop.

use std::fs;

use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::{HANG, tool, wait_for};
use quorumfs_tests::machines::machines;

use crate::manual::examples::{people_recipe, programs};
use crate::scaling::team::start_samba;
use crate::setup::machines::{INSTALL, run};

#[test]
fn files_are_alike_through_browser_laptop_and_samba() {
    if tool("smbd").and(tool("smbclient")).is_none() {
        return;
    }
    let sandbox = Sandbox::heavy("people-studio");
    let [a, laptop] = &machines(&sandbox, &programs(), ["a", "laptop"]);
    let recipe = people_recipe();
    let on = |machine, script: &str| run(machine, &format!("{recipe}{script}"));
    a.run_checked(INSTALL);
    laptop.run_checked(INSTALL);
    let link = on(
        a,
        "quorumfs init a >&2; quorumfs invite a --mount | quorumfs join /mnt/shared >&2; add_anna | tail -1",
    );
    on(
        a,
        "quorumfs group add studio --directory studio; quorumfs user add ben --group studio
        quorumfs user add carl --group studio,office; quorumfs user export | systemd-sysusers -",
    );
    let (_, secret) = link.trim().split_once("#password=").expect("a link");
    let curl = "curl -fsS --cacert /etc/quorumfs/node-tls/ca.pem";
    on(
        a,
        &format!(
            r#"{curl} -d '{{"link": "{secret}", "password": "her own word"}}' https://a:8081/login/password
            for top in office home/anna; do {curl} -u 'anna:her own word' -T hosts https://a:8081/upload/$top/web/file; done"#
        ),
    );

    fs::write(laptop.home().join("invitation"), on(a, "invite_laptop")).unwrap();
    let as_local = "setpriv --reuid 1500 --regid 1500 --clear-groups";
    let mounted = on(
        laptop,
        &format!(
            "groupadd --gid 1500 local; useradd --uid 1500 --gid 1500 local; SUDO_UID=1500 join_laptop <invitation >&2
            cd /mnt/files; umask 022; ls
            for top in office anna; do {as_local} sh -ec \"mkdir $top/laptop; echo x >$top/laptop/file; echo x >>$top/web/file; sync $top\"; done"
        ),
    );
    assert_eq!(mounted, "anna\noffice\n");

    start_samba(&sandbox, a, "printf 'word\\nword\\n' | smbpasswd -s -a anna");
    let described = on(
        a,
        "for share in office anna; do smbclient //127.0.0.1/$share -U anna%word -c 'mkdir samba; put hosts samba/file' >&2; done
        fails 'ACCESS_DENIED' smbclient //127.0.0.1/ben -U anna%word -c ls
        cd /mnt/shared; stat -c '%U:%G %a' {office,home/anna}/{web,laptop,samba}/file {office,home/anna}/{web,laptop,samba} | uniq -c
        setpriv --reuid carl --regid carl --init-groups sh -ec 'for file in office/*/file; do echo x >>$file; done'
        fails denied setpriv --reuid ben --regid ben --init-groups ls office/web",
    );
    assert_eq!(
        Vec::from_iter(described.lines().map(str::trim)),
        [
            "3 anna:office 660",
            "3 anna:anna 644",
            "3 anna:office 2770",
            "3 anna:anna 755"
        ]
    );

    on(
        a,
        "mkdir /mnt/shared/office/{acme,photos,inbox}; sync /mnt/shared; share_with_guests
        limit_ben; replace_folders; change_ben; remove_anna",
    );
    wait_for("the laptop has lost both folders", HANG, || {
        !laptop
            .run("touch /mnt/files/anna/late || touch /mnt/files/office/late")
            .status
            .success()
    });
    on(
        a,
        &format!(
            "fails 401 {curl} -u 'anna:her own word' https://a:8081/dav/; test -s /mnt/shared/home/anna/web/file"
        ),
    );
}
