//! `quorumfs doctor` fails exactly when the node does not start or cannot be reached.
//!
//! The judge breaks one setting, file or permission of a node at a time, asks `doctor`, and then tries: it
//! starts the node, and connects from another machine. `QUORUMFS_TEST_SEED` chooses the faults, and
//! `QUORUMFS_TEST_FAULTS` is their number. `scripts/test.sh soak` runs all of them.

use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::machines::Machine;
use quorumfs_tests::random::Random;
use serde_json::Value;

use super::machines::{eventually, installed, run};

const FUNCTIONS: &str = r#"
export QUORUMFS_NTP=none
etc=/etc/quorumfs data=/var/lib/quorumfs settings=/etc/quorumfs/node.toml pid=/run/quorumfs-node.pid
as_the_unit="--inh-caps +net_bind_service --ambient-caps +net_bind_service"
put() { sed -i "/^$1 =/d" $settings; echo "$1 = $2" >>$settings; }
is_alive() { test -e /proc/$(cat $pid); }
stop() { kill -$1 $(cat $pid) || true; while is_alive; do sleep 0.02; done; }
start() {
  env -C / setsid setpriv --reuid quorumfs --regid quorumfs --init-groups $as_the_unit quorumfs-node --config $settings >log 2>&1 </dev/null &
  echo $! >$pid
}
files() { find $etc $data ! -name machine-key ! -path $etc -printf '%p %s %T@ %m %U\n' || true; }
take_port() { perl -MIO::Socket -e '$port = IO::Socket::INET->new(LocalPort => shift, Listen => 1, ReuseAddr => 1) or die;
  if ($child = fork) { print $child; exit } close STDOUT; close STDERR; while ($port->accept) {}' $1 >squatter; }
"#;

/// What can happen to each file and directory.
const DAMAGES: [&str; 7] = [
    "rm -r $file",
    "chmod 0 $file",
    "chmod u-w,go= $file",
    "chmod a=rX $file",
    "chown root: $file",
    "[ -f $file ] || { rm -r $file; install -o quorumfs /dev/null $file; }; : >$file",
    r"[ -f $file ] || rm -r $file; yes $'\xff' | head -c 70000 >$file",
];

/// Mistakes with valid values.
const MISTAKES: [&str; 22] = [
    "true",
    "put slot 2",
    "put slto 1",
    "put data '\"/root/data\"'",
    "put data '\"/etc\"'",
    "put data '\"/var/lib/quorumfs/new\"'",
    "put disk '\"/mnt/missing\"'",
    "put http '\"c:8082\"'",
    "put http '\"typo:8081\"'",
    "put listen-http '\"127.0.0.1:8081\"'",
    "put listen-http '\"0.0.0.0:3030\"'",
    "put listen-http '\"0.0.0.0:80\"'",
    "put listen-grpc '\"10.99.0.3:3030\"'",
    "put listen-grpc '\"10.99.0.77:3030\"'",
    "put s3 '\"c:9000\"'",
    "put s3 '\"c:9000\"'; put listen-s3 '\"c:9000\"'",
    "put s3 '\"c:9000\"'; take_port 9000",
    "take_port 8081",
    "install -m 600 <(echo http://127.0.0.1:9/) $etc/webhook; put webhook \"'$etc/webhook'\"",
    "install -m 640 -g quorumfs <(echo http://127.0.0.1:9/) $etc/webhook; put webhook \"'$etc/webhook'\"",
    "cat ../../b/home/etc/node-tls/ca.pem >$etc/node-tls/ca.pem",
    "cat ../../b/home/etc/node-tls/node-key.pem >$etc/node-tls/node-key.pem",
];

/// Faults of a node that has a peer, from which it can rebuild its state.
const WITH_PEER: [&str; 5] = [
    "rm -r $data/wal",
    "yes | head -c 70000 >$data/metadata.redb",
    "put join '[\"a:3030\", \"gone:3030\"]'",
    "sed -i /^listen-grpc/d $settings",
    "cat ../../a/home/etc/node-tls/node.pem >$etc/node-tls/node.pem
     cat ../../a/home/etc/node-tls/node-key.pem >$etc/node-tls/node-key.pem",
];

#[track_caller]
fn act(machine: &Machine, script: &str) -> String {
    run(machine, &format!("{FUNCTIONS}\n{script}"))
}

/// Returns the problems that `doctor` finds, each with its subject first.
fn problems(machine: &Machine) -> Vec<String> {
    let said = act(machine, "quorumfs --json doctor && echo 0 || echo $?");
    let (findings, code) = said.trim().split_once('\n').expect("findings and a code");
    let findings: Vec<Value> = serde_json::from_str(findings).expect("JSON");
    let found = findings.iter().filter(|finding| finding["verdict"] == "problem");
    let found = Vec::from_iter(found.map(|finding| format!("{} {}", finding["subject"], finding["text"])));
    assert_eq!(code, if found.is_empty() { "0" } else { "1" }, "{said}");
    found
}

/// Whether `visitor`, with the cluster's intact credentials, gets a response at each advertised address.
fn is_reachable(visitor: &Machine, node: &Machine) -> bool {
    let addresses = act(node, r#"sed -nE 's/^(grpc|http|s3) = "(.*)"/\2/p' $settings"#);
    let tls = node.home().join("etc/node-tls");
    // Without `grpc`, the address is that in `members`.
    let members = act(node, r#"sed -nE 's/^members = \["(.*)"\]/\1/p' $settings"#);
    addresses.lines().chain(members.lines()).all(|address| {
        let curl = "curl -s -m 30 --noproxy '*' --cacert ca.pem --cert node.pem --key node-key.pem";
        let script = format!("cd '{}'; {curl} 'https://{address}/healthz'", tls.display());
        visitor.run(&script).status.success()
    })
}

/// Applies `fault` to the stopped node, and returns how `doctor` has erred, if it has.
fn judge(visitor: &Machine, node: &Machine, fault: &str) -> Option<String> {
    let before = act(node, &format!("{fault}\nfiles"));
    let stopped = problems(node);
    assert_eq!(
        act(node, "files"),
        before,
        "doctor has changed a file after `{fault}`"
    );
    let foresees_failure = stopped
        .iter()
        .any(|text| text.starts_with("\"start\"") || text.starts_with("\"settings\""));

    act(
        node,
        "start; until ! is_alive || grep -qE 'waiting for the network|is participating' log; do sleep 0.05; done",
    );
    let running = problems(node);
    let has_started = act(node, "is_alive && grep 'is participating' log || true").contains("participating");
    let works = has_started && is_reachable(visitor, node);
    let log = act(
        node,
        "tail -n 2 log; stop KILL; [ ! -e squatter ] || { kill $(cat squatter); rm squatter; }
        rm -rf $etc; cp -a etc $etc",
    );
    eprintln!("`{fault}`: started {has_started}, works {works}");
    (foresees_failure == has_started || running.is_empty() != works).then(|| {
        format!("`{fault}`: started {has_started}, works {works}\n before: {stopped:?}\n after: {running:?}\n{log}")
    })
}

#[test]
fn doctor_fails_exactly_if_the_node_does() {
    let sandbox = Sandbox::heavy("doctor");
    let [a, b, c] = &installed(&sandbox, ["a", "b", "c"]);
    act(
        a,
        "quorumfs init a; quorumfs invite b >../../b/home/invitation; cp -a $etc etc",
    );
    act(b, "quorumfs join <invitation; stop TERM; cp -a $etc etc");
    act(
        c,
        "quorumfs init c; head -c 300000 /dev/urandom | quorumfs put - file; stop TERM; cp -a $etc etc; cp -a $data data",
    );

    let mut faults = Vec::from_iter(MISTAKES.map(String::from));
    for file in act(c, "find $etc $data ! -path '*/ca/*'").lines() {
        faults.extend(DAMAGES.map(|damage| format!("file={file}; {damage}")));
    }
    let keys = act(c, r"quorumfs-node --help | sed -nE 's/^ +--([a-z0-9-]+).*/\1/p'");
    faults.extend(keys.lines().map(|key| format!("put {key} '\"/no/such\"'")));
    let keys = act(c, r"sed -nE 's/^([a-z0-9-]+) =.*/\1/p' $settings");
    faults.extend(keys.lines().map(|key| format!("sed -i '/^{key} =/d' $settings")));
    let alone = faults.iter().map(|fault| (c, fault.as_str()));
    let mut faults = Vec::from_iter(alone.chain(WITH_PEER.map(|fault| (b, fault))));

    let count = std::env::var("QUORUMFS_TEST_FAULTS").map_or(6, |text| text.parse().expect("a number"));
    let mut random = Random::announced();
    let mut errors = Vec::new();
    for _ in 0..faults.len().min(count) {
        let (node, fault) = faults.swap_remove(random.below(faults.len() as u64) as usize);
        errors.extend(judge(a, node, fault).inspect(|error| eprintln!("WRONG {error}")));
        act(c, "rm -rf $data; cp -a data $data");
        sandbox.report_progress();
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn a_stopped_node_asks_its_peers() {
    let sandbox = Sandbox::light("doctor-stopped");
    let [a, b, c] = &installed(&sandbox, ["a", "b", "c"]);
    // The node's package alone does not make a machine a node.
    act(c, "put data \"'$data'\"; quorumfs doctor");
    run(
        a,
        "quorumfs init a; quorumfs put hosts file; quorumfs invite b >../../b/home/invitation",
    );
    act(
        b,
        r#"echo "\"$(cat invitation)\"" | quorumfs join; quorumfs doctor
        quorumfs join --s3-port 9000 <invitation 2>&1 | grep -e '--s3-port was ignored'
        quorumfs --node https://a:8081/dashboard members; fails 'requires a token' quorumfs --node a:8081 rm file
        fails 'needs the CA' quorumfs --node https://c:8081 members
        kill -STOP $(cat $pid); fails 'PROBLEM *service' quorumfs doctor; kill -CONT $(cat $pid)
        stop TERM; fails 'node is stopped' quorumfs doctor
        quorumfs get file | cmp ../../a/home/hosts; quorumfs members 2>&1 | grep 'asking a:8081'
        fails 'no node can be reached' quorumfs rm file; fails 'no node can be reached' quorumfs disk"#,
    );
    wait_for("the status is that of the cluster", HANG, || {
        b.run("quorumfs status").status.code() == Some(1)
    });

    // The peer's machine is set up again, as a cluster of its own.
    act(b, "rm -r $etc/* $data/*; cp node.toml $etc; quorumfs init b");
    eventually(
        a,
        "! quorumfs doctor >said && grep 'PROBLEM.*b:3030: belongs to another cluster' said",
    );
}

#[test]
fn a_removed_peer_is_ignored() {
    let sandbox = Sandbox::light("doctor-removed");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(a, "quorumfs init a; quorumfs invite b >../../b/home/invitation");
    act(b, "quorumfs join <invitation");
    eventually(b, "quorumfs members remove a");
    eventually(a, "! quorumfs status >said && grep 'was removed' said");
    act(
        b,
        "stop TERM; fails 'no node can be reached' quorumfs status; start",
    );

    act(
        a,
        "stop TERM; rm -r $etc/* $data/*; cp node.toml $etc; quorumfs init a",
    );
    eventually(
        b,
        "quorumfs doctor >said && grep 'notice.*a:3030: now belongs to another cluster' said",
    );
}
