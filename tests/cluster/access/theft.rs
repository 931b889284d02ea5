//! `quorumfs stolen`: what a thief can still do with the disk of a node or a client, and what the other
//! machines notice.

use std::time::Instant;

use quorumfs_tests::Sandbox;
use quorumfs_tests::machines::Machine;

use crate::manual::examples::theft_example;
use crate::setup::machines::{eventually, installed, invite, run};

/// Copies the secrets of the node `a`, and defines `uses_all TEST`, which tries each at the node `b`. The key
/// `forged` comes from the CA.
const THIEF: &str = r#"
as() { quorumfs --node b:8081 --tls-ca both.pem --tls-cert $1.pem --tls-key $1-key.pem get kept -; }
mounts() { mkdir -p /run/loot; quorumfs-mount b:3030 /run/loot -o tls-ca=both.pem,mount-timeout=2,$1 && cat /run/loot/kept && umount /run/loot; }
uses_all() {
    curl -fsS --cacert both.pem https://b:8081/healthz
    $1 as loot/node; $1 as loot/forged; $1 as /etc/quorumfs/ca/anna; $1 mounts token-file=loot/mnt-shared.token
    $1 mounts tls-cert=loot/forged.pem,tls-key=loot/forged-key.pem
    $1 curl -fsS --cacert both.pem "$(cat loot/link)"
    . loot/s3; $1 curl -fsS --cacert both.pem --aws-sigv4 aws:amz:us-east-1:s3 -u $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY \
        -H x-amz-content-sha256:UNSIGNED-PAYLOAD https://b:9000/
}
refused() { if "$@"; then echo "accepted: $*" >&2; exit 1; fi; }
"#;

fn copy(from: &Machine, script: &str, to: &Machine, file: &str) {
    std::fs::write(to.home().join(file), run(from, script)).expect("copy between machines");
}

/// The first node, which leads, is stolen while it keeps running. `b` mounts with a token and with a
/// certificate.
fn drill(sandbox: &Sandbox, nodes: &[Machine], names: &[&str]) {
    let (a, b) = (&nodes[0], &nodes[1]);
    run(b, "echo 's3 = \"10.99.0.2:9000\"' >>/etc/quorumfs/node.toml");
    run(
        a,
        "quorumfs init a; quorumfs put hosts kept; quorumfs tls admin anna",
    );
    for (node, name) in nodes.iter().zip(names).skip(1) {
        invite(a, name, node);
        run(node, "quorumfs join <invitation");
    }
    eventually(b, "quorumfs --json members | grep 'failures_tolerated\":1'");
    run(
        b,
        "quorumfs invite b --mount | quorumfs join /mnt/shared; quorumfs tls mount desk; cd quorumfs-tls; mkdir /mnt/desk
        quorumfs-mount b:3030 /mnt/desk -o tls-ca=/etc/quorumfs/node-tls/ca.pem,tls-cert=desk.pem,tls-key=desk-key.pem",
    );
    run(
        a,
        "quorumfs invite a --mount | quorumfs join /mnt/shared; quorumfs members transfer-leader 1; mkdir loot
        cp /etc/quorumfs/node-tls/* /etc/quorumfs/ca/ca-key.pem /etc/quorumfs/mounts/* loot; cp loot/ca.pem both.pem
        quorumfs token create photos --s3 --directory / >loot/s3; quorumfs share kept | sed s,//a:,//b:, >loot/link",
    );
    run(b, "quorumfs invite nuc --volumes --long");
    // The time has whole seconds.
    let theft = run(
        b,
        "now=$(date +%s); while [ $(date +%s) = $now ]; do sleep 0.05; done; date '+%F %T'",
    );
    run(
        a,
        &format!("{THIEF}quorumfs --config /dev/null tls admin forged --dir loot; uses_all ''"),
    );
    std::fs::write(
        b.home().join("writer"),
        "until [ -e stop ]; do for m in shared desk; do date >>/mnt/$m/$m && sync /mnt/$m/$m || touch failed; done; sleep 0.1; done; touch stopped",
    )
    .expect("write the script");
    b.start(sandbox, "writer", "bash writer");

    let command = format!("quorumfs stolen a --at '{}'", theft.trim());
    run(
        b,
        &format!("fails 'confirm with --yes' {command}; fails 'no node' quorumfs stolen typo --yes"),
    );
    let began = Instant::now();
    run(
        b,
        &format!(
            "(set +e; {command} --yes; echo status $?) >said 2>&1 &\nuntil grep -E 'is shut out|^status' said; do sleep 0.05; done"
        ),
    );
    println!("shut out after {:?}", began.elapsed());
    run(a, &format!("{THIEF}uses_all refused"));

    // The switch waits for the mount with a certificate, which still works.
    eventually(b, "grep ^status said");
    assert!(!run(b, "quorumfs token list").contains("invitation for"));
    let said = run(b, "cat said");
    for expected in [
        "status 1",
        "/mnt/desk: renew",
        "token \"photos\"",
        "\"anna\" was created on this machine",
    ] {
        assert!(said.contains(expected), "{expected}: {said}");
    }
    // The certificates of the CAs are no secret, but the new one must not have reached the stolen node with
    // its key.
    copy(b, "cat /etc/quorumfs/node-tls/ca.pem", a, "both.pem");
    run(
        a,
        "test $(grep -c BEGIN both.pem) = 2; if grep -rqFf <(tail -n 3 both.pem | head -n 1) /var/lib/quorumfs; then exit 1; fi",
    );
    run(
        b,
        "fails 'only be finished' quorumfs tls rotate --cancel; quorumfs tls mount desk --renew",
    );
    eventually(b, &format!("PATH=/run/bin:$PATH; {command} --yes"));
    run(a, &format!("{THIEF}uses_all refused"));
    run(
        b,
        "touch stop; until [ -e stopped ]; do sleep 0.05; done; test ! -e failed; cmp /mnt/shared/kept /mnt/desk/kept",
    );
    eventually(b, "! quorumfs members | grep a:3030");

    // A repetition spares a replacement with the same name.
    run(
        b,
        &format!(
            "{command} --yes; quorumfs stolen 1 --yes; quorumfs invite a --mount; fails replacement {command} --yes"
        ),
    );
}

#[test]
fn one_of_three_nodes_is_stolen() {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    let sandbox = Sandbox::heavy("theft-three");
    drill(&sandbox, &installed(&sandbox, NAMES), &NAMES);
}

#[test]
#[ignore = "repeats the drill of three nodes"]
fn one_of_four_nodes_is_stolen() {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let sandbox = Sandbox::heavy("theft-four");
    drill(&sandbox, &installed(&sandbox, NAMES), &NAMES);
}

#[test]
fn stolen_client_loses_issued_credentials() {
    let sandbox = Sandbox::light("theft-client");
    let [a, laptop] = &installed(&sandbox, ["a", "laptop"]);
    run(a, "quorumfs init a");
    copy(a, "cat /etc/quorumfs/node-tls/ca.pem", laptop, "ca.pem");
    copy(
        a,
        "quorumfs token create laptop --scope admin",
        laptop,
        "laptop.token",
    );
    copy(
        a,
        "quorumfs token create guest --scope admin --valid-days 1",
        laptop,
        "guest.token",
    );
    invite(a, "photos --mount", laptop);
    let remote = "quorumfs --node a:8081 --tls-ca ca.pem";
    let with = |name: &str| {
        format!("{remote} --tls-cert quorumfs-tls/{name}.pem --tls-key quorumfs-tls/{name}-key.pem")
    };
    run(
        laptop,
        &format!(
            "quorumfs join /mnt/photos <invitation; {remote} --token-file laptop.token tls admin work
            {remote} --token-file guest.token tls admin spare; {} token create late",
            with("spare")
        ),
    );
    let said = run(a, "quorumfs token revoke guest 2>&1");
    assert!(
        said.contains("\"spare\"") && said.contains("\"late\"") && !said.contains("\"work\""),
        "{said}"
    );
    // A node records the certificates that were presented to it in the background.
    eventually(a, "quorumfs tls list | grep -E '^[0-9a-f]+ +a '");
    run(
        a,
        "quorumfs tls list | grep 'spare.*guest'; quorumfs tls revoke spare; fails 'uses this key' quorumfs tls revoke a",
    );
    run(
        a,
        &format!(
            "fails 'may have created the token \"late\"' {} --yes; quorumfs token revoke late; quorumfs stolen laptop",
            theft_example().trim()
        ),
    );
    run(
        laptop,
        &format!(
            "fails revoked {} ls /; fails revoked {} ls /; fails revoked {remote} --token-file laptop.token ls /
            fails 'Permission denied' touch /mnt/photos/new",
            with("spare"),
            with("work")
        ),
    );

    // A renewal does not bring a revoked key back.
    run(
        a,
        "quorumfs tls mount desk; quorumfs tls revoke desk; quorumfs tls mount desk --renew; cd /etc/quorumfs/ca
        quorumfs --tls-cert desk.pem --tls-key desk-key.pem ls /",
    );
}

#[test]
fn name_of_shared_token_does_not_end_the_search() {
    let sandbox = Sandbox::light("theft-ambiguous");
    let [a, laptop] = &installed(&sandbox, ["a", "laptop"]);
    let with_token = "quorumfs --node a:8081 --tls-ca ca.pem --token-file ops.token ls /";
    // The node uses the token first, so its name does not stand for the laptop.
    run(
        a,
        &format!(
            "quorumfs init a; cp /etc/quorumfs/node-tls/ca.pem .; quorumfs token create ops --scope admin >ops.token; {with_token}"
        ),
    );
    eventually(a, "quorumfs --json machines | grep '\"ops\"'");
    copy(a, "cat ca.pem", laptop, "ca.pem");
    copy(a, "cat ops.token", laptop, "ops.token");
    invite(a, "photos --mount", laptop);
    run(
        laptop,
        &format!("quorumfs join /mnt/photos <invitation; {with_token}"),
    );
    let id = run(laptop, "quorumfs machines id");
    let id = id.trim();
    // Without `--yes`, the command changes nothing while the cluster has yet to record the laptop's uses.
    eventually(a, &format!("quorumfs stolen ops 2>&1 | grep 'keep {id}'"));
    run(
        a,
        &format!(
            "for run in 1 2; do fails 'keep {id}' quorumfs stolen ops --yes; done; {with_token}
            fails 'confirm with --yes' quorumfs stolen ops --keep {id}; quorumfs stolen {id} --yes"
        ),
    );
    run(
        laptop,
        &format!("fails revoked {with_token}; fails 'Permission denied' touch /mnt/photos/new"),
    );
}
