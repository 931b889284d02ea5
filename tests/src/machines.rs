//! Test hosts that reach each other by name. Each has its own network stack, processes and directories.
//!
//! A host is a set of namespaces (network_namespaces(7), mount_namespaces(7), pid_namespaces(7)) owned by one
//! process. That process ends with the test, which removes the host's processes, network and mounts.

use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::environment::{HANG, wait_until};
use crate::process::ManagedProcess;
use crate::sandbox::Sandbox;
use crate::shell::output_of;

/// The directories that are private to each machine.
const DIRECTORIES: [&str; 4] = ["etc/quorumfs", "home", "mnt", "var/lib"];

/// Sets up a machine and then waits forever. `$1` is its name, and `$2` contains its private directories.
const BEGIN: &str = r#"
hostname "$1"
ip link set lo up
mount --bind "$2/../hosts" /etc/hosts
for folder in mnt var/lib; do mount --bind "$2/$folder" "/$folder"; done
[ ! -d /etc/quorumfs ] || mount --bind "$2/etc/quorumfs" /etc/quorumfs
touch "$2/ready"
# Somebody must wait for the processes whose parents have ended.
while :; do sleep 3600 & wait $!; done
"#;

/// A machine. Switched off when dropped.
#[derive(Debug)]
pub struct Machine {
    name: String,
    /// The process whose namespaces are the machine.
    id: i32,
    /// The home directory of the machine's user.
    home: PathBuf,
    path: String,
    _process: ManagedProcess,
}

/// Makes machines with these names, on one network. The programs in `programs` are in the PATH of each.
pub fn machines<const N: usize>(sandbox: &Sandbox, programs: &Path, names: [&str; N]) -> [Machine; N] {
    let hosts: String = names
        .iter()
        .enumerate()
        .map(|(at, name)| format!("10.99.0.{} {name}\n", at + 1))
        .collect();
    std::fs::write(sandbox.path("hosts"), format!("127.0.0.1 localhost\n{hosts}")).expect("write the names");
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", programs.display());
    let machines = names.map(|name| Machine::begin(sandbox, name, path.clone()));
    // The first machine hosts the bridge. Each veth pair spans two machines' namespaces, so it is created
    // with their process IDs.
    let switch = machines.first().expect("there is a machine at least");
    switch.run_checked(
        "ip link add switch type bridge; ip link set switch up; ip address add 10.99.0.1/24 dev switch",
    );
    for (at, machine) in machines.iter().enumerate().skip(1) {
        let cable = format!(
            "nsenter --target {} --net ip link add port{at} type veth peer name eth0 netns {}",
            switch.id, machine.id
        );
        crate::shell(&cable);
        switch.run_checked(&format!("ip link set port{at} master switch up"));
        machine.run_checked(&format!(
            "ip address add 10.99.0.{}/24 dev eth0; ip link set eth0 up",
            at + 1
        ));
    }
    machines
}

impl Machine {
    fn begin(sandbox: &Sandbox, name: &str, path: String) -> Machine {
        let folder: PathBuf = sandbox.make_directory(name);
        for own in DIRECTORIES {
            std::fs::create_dir_all(folder.join(own)).expect("make a folder of the machine");
        }
        let mut command = Command::new("unshare");
        command
            .args([
                "--net",
                "--mount",
                "--uts",
                "--ipc",
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
            ])
            .args(["sh", "-ec", BEGIN, "machine", name])
            .arg(&folder);
        let process = ManagedProcess::start(name, command, &sandbox.log_path(name));
        wait_until("the machine is ready", HANG, || {
            folder.join("ready").exists().then_some(())
        });
        let children = format!("/proc/{0}/task/{0}/children", process.id());
        let children = std::fs::read_to_string(children).expect("unshare runs");
        Machine {
            name: name.to_string(),
            id: children.trim().parse().expect("unshare has one child"),
            home: folder.join("home"),
            path,
            _process: process,
        }
    }

    /// The directory in which its scripts begin.
    pub fn home(&self) -> &Path {
        &self.home
    }

    /// Returns the name by which the test reaches the machine's absolute `path`.
    pub fn file(&self, path: &str) -> String {
        format!("/proc/{}/root{path}", self.id)
    }

    /// Opens a UDP port of this machine, for a server that runs in the test.
    pub fn bind_udp(&self, address: &str) -> UdpSocket {
        let network = std::fs::File::open(format!("/proc/{}/ns/net", self.id)).expect("the machine runs");
        let bind = || {
            // SAFETY: the descriptor is open, and only this short-lived thread changes its namespace.
            assert_eq!(unsafe { libc::setns(network.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
            UdpSocket::bind(address).expect("open a UDP port")
        };
        std::thread::scope(|scope| scope.spawn(bind).join()).expect("enter the machine's network")
    }

    /// Runs a script as a user logged in to the machine.
    pub fn run(&self, script: &str) -> Output {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={}", self.id))
            .args(["--net", "--mount", "--uts", "--ipc", "--pid"])
            .args([
                "timeout",
                "-k",
                "5",
                "300",
                "bash",
                "-ec",
                &format!("cd '{}'\n{script}", self.home.display()),
            ])
            .env("PATH", &self.path);
        output_of(command)
    }

    /// Like [`Machine::run`]; panics unless the script succeeds. Returns what it printed.
    #[track_caller]
    pub fn run_checked(&self, script: &str) -> String {
        let output = self.run(script);
        let [said, errors] =
            [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
        assert!(
            output.status.success(),
            "on {}: {script}\n{}\n{said}{errors}",
            self.name,
            output.status
        );
        said
    }

    /// Kills all processes of a program, and waits until they have exited.
    #[track_caller]
    pub fn kill(&self, program: &str) {
        self.run_checked(&format!(
            "pkill -9 -x {program}; while pgrep -x {program} >/dev/null; do sleep 0.02; done"
        ));
    }

    /// Starts a program that continues until the machine is switched off. Its output is in the log `name`.
    #[track_caller]
    pub fn start(&self, sandbox: &Sandbox, name: &str, command: &str) {
        let log = sandbox.log_path(&format!("{name}-{}", self.name));
        self.run_checked(&format!(
            "setsid {command} >>'{}' 2>&1 </dev/null &",
            log.display()
        ));
    }
}
