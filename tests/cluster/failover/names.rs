//! Nodes and mounts find each other while name servers fail, handshakes are slow, addresses change, or
//! another cluster takes an address.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::process::read_log;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

const MEMBERS: &str = "n1.test:3030,n2.test:3030,n3.test:3030";
const SLOTS: [usize; 3] = [1, 2, 3];

/// Gives `nN.test` the address of node N.
#[derive(Default)]
struct NameServer {
    refuses: AtomicBool,
    /// Whether nodes 1 and 2 have each other's address.
    has_exchanged: AtomicBool,
    queries: AtomicU32,
}

impl NameServer {
    /// Responds in the format of RFC 1035, section 4.1.
    fn serve(&self, socket: &UdpSocket) {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            self.queries.fetch_add(1, Relaxed);
            let mut reply = query[..length].to_vec();
            let slot = match reply[12..] {
                [2, b'n', digit @ (b'1' | b'2'), ..] if self.has_exchanged.load(Relaxed) => b'3' - digit,
                [2, b'n', digit, ..] => digit - b'0',
                _ => 0,
            };
            let refuses = slot == 0 || self.refuses.load(Relaxed);
            reply[2..4].copy_from_slice(&[0x81, if refuses { 0x85 } else { 0x80 }]);
            let wants_ipv4 = reply.ends_with(&[0, 1, 0, 1]);
            if wants_ipv4 && !refuses {
                reply[7] = 1;
                reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 10, 99, 0, slot + 1]);
            }
            let _ = socket.send_to(&reply, client);
        }
    }
}

/// A client that is also the name server, and three nodes.
struct Network<'a> {
    sandbox: &'a Sandbox,
    machines: [Machine; 4],
    names: Arc<NameServer>,
}

impl Network<'_> {
    fn new(sandbox: &Sandbox) -> Network<'_> {
        let program = binary("quorumfs-node");
        let machines = machines(
            sandbox,
            program.parent().expect("a directory"),
            ["desk", "m1", "m2", "m3"],
        );
        let settings = sandbox.path("resolv.conf");
        std::fs::write(&settings, "nameserver 10.99.0.1\n").expect("write the settings");
        for machine in &machines {
            machine.run_checked(&format!("mount --bind '{}' /etc/resolv.conf", settings.display()));
        }
        let names = Arc::new(NameServer::default());
        let server = names.clone();
        let socket = machines[0].bind_udp("10.99.0.1:53");
        std::thread::spawn(move || server.serve(&socket));
        Network {
            sandbox,
            machines,
            names,
        }
    }

    fn start(&self, slots: &[usize], options: &str) {
        for slot in slots {
            let command = format!(
                "quorumfs-node --slot {slot} --members {MEMBERS} --http n{slot}.test:8081 --data data --open \
                 --insecure-plaintext --ntp none {options}"
            );
            self.machines[*slot].start(self.sandbox, "node", &command);
        }
    }

    fn log(&self, slot: usize) -> String {
        read_log(&self.sandbox.log_path(&format!("node-m{slot}")))
    }

    fn wait_healthy(&self) {
        wait_for("the cluster is healthy", HANG, || {
            self.machines[0]
                .run("no_proxy='*' quorumfs --node 10.99.0.4:8081 status || ! sleep 0.5")
                .status
                .success()
        });
    }

    fn mount(&self, name: &str) {
        self.machines[0].run_checked(&format!(
            "mkdir /mnt/{name}; quorumfs-mount {MEMBERS} /mnt/{name}"
        ));
        self.write(name);
    }

    fn write(&self, mount: &str) {
        self.machines[0].run_checked(&format!(
            "timeout 60 dd if=/dev/urandom of=/mnt/{mount}/file bs=300k count=1 conv=fsync"
        ));
    }

    /// Lets nodes 1 and 2 exchange their addresses, without telling the name server.
    fn exchange_addresses(&self) {
        for (slot, host) in [(1, 3), (2, 2)] {
            self.machines[slot].run_checked(&format!(
                "ip address flush dev eth0; ip address add 10.99.0.{host}/24 dev eth0"
            ));
        }
        for machine in &self.machines {
            machine.run_checked("ip neighbour flush all");
        }
    }
}

#[test]
fn nodes_boot_before_the_name_server() {
    let sandbox = Sandbox::light("names-boot");
    let network = Network::new(&sandbox);
    network.names.refuses.store(true, Relaxed);
    network.start(&SLOTS, "");
    for slot in SLOTS {
        wait_for("the node waits", HANG, || {
            network.log(slot).contains("waiting for the network")
        });
    }
    network.names.refuses.store(false, Relaxed);
    network.wait_healthy();

    // From now on, the stored addresses are enough.
    for machine in &network.machines[1..] {
        wait_for("all addresses are stored", HANG, || {
            read_log(&machine.home().join("data/addresses")).lines().count() == SLOTS.len()
        });
        machine.kill("quorumfs-node");
    }
    network.names.refuses.store(true, Relaxed);
    network.start(&SLOTS, "");
    network.wait_healthy();
}

#[test]
fn slow_lookups_only_delay_clients() {
    let sandbox = Sandbox::light("names-slow");
    let network = Network::new(&sandbox);
    network.start(&SLOTS, "");
    network.wait_healthy();
    network.mount("old");
    let _silent = network.machines[3].bind_udp("10.99.0.4:53");
    let settings = "nameserver 10.99.0.4\nnameserver 10.99.0.1\noptions timeout:4\n";
    std::fs::write(sandbox.path("resolv.conf"), settings).unwrap();
    let leads = |slot: &usize| {
        let status = format!("curl -s --noproxy '*' 10.99.0.{}:8081/status", slot + 1);
        let status: serde_json::Value =
            serde_json::from_str(&network.machines[0].run_checked(&status)).unwrap();
        status["role"] == "leader"
    };
    let leader = quorumfs_tests::wait_until("a node leads", HANG, || SLOTS.into_iter().find(leads));
    network.machines[leader].kill("quorumfs-node");
    network.mount("new");
    network.write("old");
    network.machines[0].run_checked(&format!(
        "no_proxy='*' quorumfs --node n{}.test:8081 ls /",
        leader % 3 + 1
    ));
}

#[test]
fn stopped_node_causes_no_flood() {
    let sandbox = Sandbox::light("names-flood");
    let network = Network::new(&sandbox);
    network.start(&SLOTS, "");
    network.wait_healthy();
    let began = Instant::now();
    let logged = network.log(3).len();
    network.names.queries.store(0, Relaxed);
    network.machines[1].kill("quorumfs-node");
    wait_for("the node is missed", HANG, || {
        network.log(3)[logged..].contains("node is unhealthy")
    });
    // Two nodes may each ask for both address types of three names, and have backed off to every other
    // second.
    let queries = u64::from(network.names.queries.load(Relaxed));
    assert!(queries <= 6 * (began.elapsed().as_secs() + 4), "{queries}");
    assert!(network.log(3)[logged..].lines().count() <= 60);
}

#[test]
fn listeners_follow_their_names() {
    let sandbox = Sandbox::light("names-listeners");
    let network = Network::new(&sandbox);
    network.start(&SLOTS, "");
    network.wait_healthy();
    network.mount("old");
    network.exchange_addresses();
    network.names.has_exchanged.store(true, Relaxed);
    network.write("old");
    network.wait_healthy();
}

#[test]
fn connections_leave_the_wrong_node() {
    let sandbox = Sandbox::light("names-exchange");
    let network = Network::new(&sandbox);
    let everywhere = "--listen-grpc 0.0.0.0:3030 --listen-http 0.0.0.0:8081";
    network.start(&SLOTS, everywhere);
    network.wait_healthy();
    network.mount("old");
    for slot in [1, 2] {
        network.machines[slot].kill("quorumfs-node");
    }
    network.exchange_addresses();
    network.start(&[1, 2], everywhere);
    for machine in &network.machines[1..3] {
        wait_for("node 3 has reached the wrong node", HANG, || {
            !machine
                .run_checked("ss -Ht state established sport = 3030 dst 10.99.0.4 -n")
                .is_empty()
        });
    }
    network.names.has_exchanged.store(true, Relaxed);
    network.write("old");
    network.wait_healthy();
}

#[test]
fn foreign_node_cannot_end_mounts() {
    let sandbox = Sandbox::light("names-foreign");
    let cluster = Cluster::builder(&sandbox).for_faults().guarded().start();
    let token = MountToken::create(
        &sandbox,
        &cluster,
        serde_json::json!({"name": "desk", "scope": "write"}),
    );
    let old = token.mount(&sandbox, "durability=close");
    cluster.kill_all();
    let mut foreign = std::process::Command::new(binary("quorumfs-node"));
    foreign.args([
        "--slot",
        "1",
        "--ntp",
        "none",
        "--members",
        cluster.grpc_address(1),
    ]);
    foreign
        .args(["--http", &sandbox.address(), "--data"])
        .arg(sandbox.path("foreign"));
    cluster.start_node_by(1, foreign);
    wait_for("the mount has been refused", HANG, || {
        old.log().contains("belongs to another cluster")
    });
    cluster.start_node(2);
    cluster.start_node(3);
    let new = token.mount(&sandbox, "durability=close");
    std::fs::write(old.path("file"), "kept").unwrap();
    assert_eq!(std::fs::read(new.path("file")).unwrap(), b"kept");
}

/// Relays a connection, and delays the first two responses as a node would that is short of CPU time.
fn relay_slowly(mut client: TcpStream, address: &str) -> std::io::Result<u64> {
    let mut node = TcpStream::connect(address)?;
    let (mut from, mut to) = (client.try_clone()?, node.try_clone()?);
    std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    for _ in 0..2 {
        std::thread::sleep(Duration::from_millis(1_200));
        let mut response = [0; 4096];
        let length = node.read(&mut response)?;
        client.write_all(&response[..length])?;
    }
    std::io::copy(&mut node, &mut client)
}

#[test]
fn slow_handshakes_only_delay_mounts() {
    let sandbox = Sandbox::light("slow-handshakes");
    let tls = format!(
        "'{}' tls --dir '{}'",
        binary("quorumfs").display(),
        sandbox.path("tls").display()
    );
    shell(&format!("exec 2>&1; {tls} init; {tls} node a 127.0.0.1"));
    let [ca, certificate, key] = ["ca", "a", "a-key"].map(|name| sandbox.path(format!("tls/{name}.pem")));
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .tls(&ca, &certificate, &key)
        .start();
    let data = vec![7; 300_000];
    cluster.http(1).post("/upload/file", data.clone()).expect(&[201]);
    let relay = sandbox.address();
    let node = cluster.grpc_address(1).to_owned();
    let listener = TcpListener::bind(&relay).unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let node = node.clone();
            std::thread::spawn(move || relay_slowly(client, &node));
        }
    });
    let options = format!(
        "tls-ca={},tls-cert={},tls-key={}",
        ca.display(),
        certificate.display(),
        key.display()
    );
    let mount = Mount::start(&sandbox, &relay, MountOptions::options(&options));
    assert!(std::fs::read(mount.path("file")).unwrap() == data);
}
