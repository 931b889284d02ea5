//! Test hosts that reach each other by name. Each has its own network stack, processes and directories.
//!
//! A host is a set of namespaces (network_namespaces(7), mount_namespaces(7), pid_namespaces(7)) owned by one
//! process. That process ends with the test, which removes the host's processes, network and mounts.

use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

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
mkdir -p /etc/quorumfs
for folder in etc/quorumfs mnt var/lib; do mount --bind "$2/$folder" "/$folder"; done
touch "$2/ready"
# Somebody must wait for the processes whose parents have ended.
while :; do sleep 3600 & wait $!; done
"#;

/// A machine. Switched off when dropped.
#[derive(Debug)]
pub struct Machine {
    name: String,
    /// The last byte of its addresses.
    number: usize,
    /// The process whose namespaces are the machine.
    id: i32,
    /// The process whose network namespace has the bridge.
    switch: i32,
    /// The home directory of the machine's user.
    home: PathBuf,
    path: String,
    log: PathBuf,
    /// `None` while the machine is off.
    process: Option<ManagedProcess>,
}

/// Makes machines with these names, on one network. The programs in `programs` are in the PATH of each.
pub fn machines<const N: usize>(sandbox: &Sandbox, programs: &Path, names: [&str; N]) -> [Machine; N] {
    let all = network(sandbox, "", programs, &names);
    all.try_into().expect("one machine for each name")
}

/// Like [`machines`], for one of several separate networks of a test, whose files are in `directory`. The
/// machine at index `i` has the address 10.99.0.`i + 1`. The first one is also the switch, and must stay on.
pub fn network(sandbox: &Sandbox, directory: &str, programs: &Path, names: &[&str]) -> Vec<Machine> {
    let hosts: String = names
        .iter()
        .enumerate()
        .map(|(at, name)| format!("10.99.0.{} {name}\n", at + 1))
        .collect();
    let top = sandbox.make_directory(directory);
    std::fs::write(top.join("hosts"), format!("127.0.0.1 localhost\n{hosts}")).expect("write the names");
    let path = std::env::var("PATH").unwrap_or_default();
    let mut all = Vec::<Machine>::new();
    for (name, number) in names.iter().zip(1..) {
        for own in DIRECTORIES {
            std::fs::create_dir_all(top.join(name).join(own)).expect("make a folder of the machine");
        }
        let mut machine = Machine {
            name: name.to_string(),
            number,
            id: 0,
            switch: all.first().map_or(0, |first| first.id),
            home: top.join(name).join("home"),
            path: format!("{}:{path}", programs.display()),
            log: sandbox.log_path(&format!("{directory}{name}")),
            process: None,
        };
        machine.switch_on();
        all.push(machine);
    }
    all
}

impl Machine {
    /// Starts the machine, with its original name and no programs running.
    pub fn switch_on(&mut self) {
        let ready = self.disk().join("ready");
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
            .args(["sh", "-ec", BEGIN, "machine", &self.name])
            .arg(self.disk());
        let process = ManagedProcess::start(&self.name, command, &self.log);
        wait_until("the machine is ready", HANG, || std::fs::remove_file(&ready).ok());
        let children = format!("/proc/{0}/task/{0}/children", process.id());
        let children = std::fs::read_to_string(children).expect("unshare runs");
        self.id = children.trim().parse().expect("unshare has one child");
        self.process = Some(process);
        let Machine {
            number, id, switch, ..
        } = *self;
        if number == 1 {
            self.run_checked(
                "ip link add switch address 02:00:00:00:00:01 up type bridge; ip address add 10.99.0.1/24 dev switch",
            );
            return;
        }
        // Each veth pair spans two machines' namespaces, so it is created with their process IDs.
        crate::shell(&format!(
            "nsenter --target {switch} --net ip link add port{number} up master switch type veth peer name eth0 netns {id}"
        ));
        self.run_checked(&format!(
            "ip address add 10.99.0.{number}/24 dev eth0; ip link set eth0 address 02:00:00:00:00:{number:02x} up"
        ));
    }

    /// Ends the machine without a word to the others. Only the files of its [disk](Machine::disk) stay.
    pub fn switch_off(&mut self) {
        let process = self.process.take().expect("the machine is on");
        crate::shell(&format!(
            "nsenter --target {} --net ip link delete port{}",
            self.switch, self.number
        ));
        kill(Pid::from_raw(self.id), Signal::SIGKILL).expect("end the machine's first process");
        // That process ends after all others, which may hold locks on the disk.
        wait_until("the machine is off", HANG, || {
            (!Path::new(&format!("/proc/{}", self.id)).exists()).then_some(())
        });
        drop(process);
    }

    /// Whether it runs.
    pub fn is_on(&self) -> bool {
        self.process.is_some()
    }

    /// The directory that contains its private directories.
    pub fn disk(&self) -> &Path {
        self.home.parent().expect("the home directory is on the disk")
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
        assert!(self.is_on(), "{} is off: {script}", self.name);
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
