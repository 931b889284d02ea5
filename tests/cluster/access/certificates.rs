//! The life cycle of certificates on machines that `init` and `join` have set up: revocation, renewal and the
//! rotation of the CA.

use quorumfs_tests::Sandbox;

use crate::setup::machines::{eventually, installed, invite, run};

/// The command with the credentials in the directory `old`.
const AS_BEFORE: &str = "quorumfs --node a:8081 --tls-ca /etc/quorumfs/node-tls/ca.pem --tls-cert old/node.pem --tls-key old/node-key.pem";

#[test]
fn removed_nodes_lose_access() {
    let sandbox = Sandbox::heavy("certificates-removed");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(a, "quorumfs init a");
    invite(a, "b", b);
    run(b, &format!("quorumfs join <invitation; cp -r /etc/quorumfs/node-tls old; {AS_BEFORE} token list
fails 'uses this key' quorumfs tls revoke old/node.pem
mkdir /mnt/old; quorumfs-mount a:3030 /mnt/old -o tls-ca=old/ca.pem,tls-cert=old/node.pem,tls-key=old/node-key.pem; ls /mnt/old"));
    eventually(a, "quorumfs members remove b");
    eventually(b, &format!("{AS_BEFORE} ls / 2>&1 | grep 'was revoked'"));
    eventually(
        b,
        "grep 'was removed from its cluster' /var/log/quorumfs-node.log",
    );

    // The revocation reaches open connections, and survives a restart.
    run(a, "quorumfs put hosts later");
    run(
        b,
        "fails 'Permission denied' cat /mnt/old/later; grep -q ' /mnt/old ' /proc/mounts",
    );
    a.kill("quorumfs-node");
    run(a, "quorumfs init a");
    run(
        b,
        &format!("fails 'was revoked' {AS_BEFORE} token create late --scope admin"),
    );
    std::fs::copy(b.home().join("old/node.pem"), a.home().join("b.pem")).expect("copy the certificate");
    run(a, "quorumfs tls revoke --undo b.pem");
    run(b, &format!("{AS_BEFORE} ls /"));
}

#[test]
fn certificates_renew_themselves() {
    let sandbox = Sandbox::heavy("certificates-renewal");
    let [a] = &installed(&sandbox, ["a"]);
    run(
        a,
        "quorumfs init a; chmod 555 /etc/quorumfs/node-tls; quorumfs tls node a --renew --days 3",
    );
    eventually(
        a,
        "quorumfs status | grep 'node 1 (a) expires within' && grep 'cannot renew' /var/log/quorumfs-node.log",
    );
    run(a, "chmod 755 /etc/quorumfs/node-tls");
    eventually(a, "quorumfs status");

    // A certificate without key identifiers, as earlier releases issued, is replaced. So is one that has
    // expired while the node was off.
    const IS_FIT: &str = "openssl s_client -connect a:8081 </dev/null | openssl x509 >shown.pem
        openssl verify -x509_strict -purpose sslserver -CAfile /etc/quorumfs/ca/ca.pem shown.pem
        date_of() { date +%s -d \"$(openssl x509 -in shown.pem -noout -$1 | cut -d= -f2)\"; }
        test $(($(date_of enddate) - $(date_of startdate))) -le $((825 * 86400))";
    for (clock, extension) in [
        ("now", "-addext authorityKeyIdentifier=none"),
        ("5 years ago", ""),
    ] {
        a.kill("quorumfs-node");
        run(
            a,
            &format!(
                "cd /etc/quorumfs; faketime '{clock}' openssl req -x509 -key node-tls/node-key.pem -CA ca/ca.pem -CAkey ca/ca-key.pem -days 700 \
                -subj /CN=a -config /dev/null -addext subjectAltName=DNS:a,URI:quorumfs:node {extension} >node-tls/node.pem
                quorumfs init a"
            ),
        );
        eventually(a, IS_FIT);
    }

    // A mount outlives the revocation of its old key, even if it has not reread its files yet.
    run(
        a,
        "quorumfs tls mount old; quorumfs tls mount new; mkdir /run/desk; cd /etc/quorumfs/ca
        use() { cp $1-key.pem desk-key.pem; cp $1.pem desk.pem; }
        use old; quorumfs-mount a:3030 /run/desk -o tls-ca=ca.pem,tls-cert=desk.pem,tls-key=desk-key.pem
        use new; quorumfs tls revoke old.pem; echo kept >/run/desk/file; sync /run/desk/file; umount /run/desk",
    );
}

#[test]
fn rotation_resumes_and_shuts_a_thief_out() {
    let sandbox = Sandbox::heavy("certificates-rotation");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(
        a,
        "quorumfs init a; quorumfs put hosts kept; quorumfs token create absent --mount; quorumfs token create backup --s3",
    );
    invite(a, "b", b);
    run(
        b,
        "quorumfs join <invitation; cp -r /etc/quorumfs/node-tls old; quorumfs invite b --mount | quorumfs join /mnt/shared",
    );
    let download = format!(
        "curl -fsS --cacert /etc/quorumfs/node-tls/ca.pem '{}'",
        run(a, "quorumfs share kept").trim()
    );
    let keys = run(a, "quorumfs token s3 backup");
    run(a, &download);

    // A node that cannot write its files holds the rotation up while it can still be cancelled.
    run(b, "chmod 555 /etc/quorumfs/node-tls");
    a.start(&sandbox, "rotate", "quorumfs tls rotate --yes");
    eventually(a, "quorumfs tls status | grep 'node 2: cannot replace'");
    a.kill("quorumfs");
    run(
        a,
        "quorumfs tls rotate --cancel; cmp /etc/quorumfs/ca/ca.pem /etc/quorumfs/node-tls/ca.pem",
    );
    run(b, "chmod 755 /etc/quorumfs/node-tls");

    run(
        a,
        "fails 'absent.*not mounted' quorumfs tls rotate --stolen-at '1 hour ago'; fails theft quorumfs tls admin anna; fails theft quorumfs invite 10.99.0.9",
    );
    run(b, &format!("{AS_BEFORE} token create thief --scope admin"));
    let said = run(b, "quorumfs tls rotate --yes 2>&1");
    assert!(
        said.lines()
            .any(|line| line.contains("thief") && line.contains("created"))
            && said.contains("volume plugins")
            && !said.contains("/mnt/shared"),
        "{said}"
    );
    run(
        b,
        &format!(
            "fails . {AS_BEFORE} ls /; fails differ cmp old/node-key.pem /etc/quorumfs/node-tls/node-key.pem"
        ),
    );
    run(a, &format!("fails 'error: 40' {download}"));
    assert_ne!(run(a, "quorumfs token s3 backup"), keys);

    a.kill("quorumfs-node");
    run(
        a,
        "quorumfs init a; quorumfs tls admin anna; cd /etc/quorumfs/ca; quorumfs --tls-cert anna.pem --tls-key anna-key.pem token list",
    );
    run(
        b,
        "cat /mnt/shared/kept; umount /mnt/shared; mount /mnt/shared; cat /mnt/shared/kept",
    );

    // A missing node holds up neither a cancellation, nor a rotation once its key is revoked.
    b.kill("quorumfs-node");
    a.start(
        &sandbox,
        "rotate",
        "quorumfs tls rotate --yes --stolen-at '1 hour ago'",
    );
    eventually(a, "quorumfs tls status | grep 'node 2: has not reported'");
    a.kill("quorumfs");
    run(
        a,
        "quorumfs tls rotate --cancel; quorumfs invite 10.99.0.9; quorumfs tls revoke b",
    );
    a.start(&sandbox, "rotate", "quorumfs tls rotate --yes");
    eventually(
        a,
        "quorumfs tls status >state; grep -q 'stage `trust`' state && ! grep Waiting state",
    );
}
