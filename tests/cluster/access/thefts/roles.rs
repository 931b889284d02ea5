//! What a machine can be set up to do, with the commands of the manual.

use quorumfs_tests::machines::Machine;

use super::loot::Way;
use crate::setup::machines::{PLUGIN, run};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Node,
    TokenMount,
    CertificateMount,
    Worker,
    Backup,
    /// A backup job that runs another program in a mount.
    BackupProgram,
    AdminToken,
    AdminCertificate,
}

impl Kind {
    pub const OF_CLIENTS: [Kind; 9] = [
        Kind::TokenMount,
        Kind::TokenMount,
        Kind::CertificateMount,
        Kind::Worker,
        Kind::Worker,
        Kind::Backup,
        Kind::BackupProgram,
        Kind::AdminToken,
        Kind::AdminCertificate,
    ];

    /// The role in `quorumfs machines`.
    pub fn listed_as(self) -> &'static str {
        match self {
            Kind::Node => "node",
            Kind::TokenMount | Kind::CertificateMount => "mount",
            Kind::Worker => "worker",
            Kind::Backup | Kind::BackupProgram => "backup",
            Kind::AdminToken | Kind::AdminCertificate => "administrator",
        }
    }

    /// The ways in which its secrets read files.
    pub fn ways(self) -> &'static [Way] {
        match self {
            Kind::Node => &[Way::Http, Way::S3, Way::Forgery],
            Kind::TokenMount | Kind::CertificateMount => &[Way::Mount],
            Kind::Worker | Kind::AdminCertificate => &[Way::Http],
            Kind::Backup | Kind::BackupProgram => &[Way::Backup],
            Kind::AdminToken => &[Way::Http, Way::S3, Way::Link],
        }
    }

    /// Whether it gets a new CA without an administrator, on a machine that `is_on` during the rotation.
    pub fn follows_rotation(self, is_on: bool) -> bool {
        match self {
            Kind::Node | Kind::Worker | Kind::Backup | Kind::BackupProgram => true,
            Kind::TokenMount => is_on,
            Kind::CertificateMount | Kind::AdminToken | Kind::AdminCertificate => false,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Role {
    pub kind: Kind,
    /// Names its directories and its volume. Roles with the same ID share their credential.
    pub id: String,
    /// The name of its invitation, token, job or certificate, or the host in a node's address.
    pub label: String,
    /// Whether it is known to have stopped working. Its secrets stay on the disk.
    pub is_lost: bool,
}

impl Role {
    /// The options with which an administrator's commands reach `node`.
    fn remote(&self, node: &str) -> String {
        let Role { id, kind, .. } = self;
        let credential = match kind {
            Kind::AdminToken => format!("--token-file {id}/token"),
            _ => format!("--tls-cert {id}/own.pem --tls-key {id}/own-key.pem"),
        };
        format!("quorumfs --config /dev/null --node {node}:8081 --tls-ca {id}/ca.pem {credential}")
    }

    /// Sets up `guest` with a credential from `issuer`. It will use the node at the host `node`.
    pub fn set_up(&self, issuer: &Machine, guest: &Machine, node: &str) {
        let Role { id, label, kind, .. } = self;
        run(guest, &format!("mkdir {id} /mnt/{id}"));
        let pass = |script: &str, file: &str| {
            std::fs::write(guest.home().join(id).join(file), run(issuer, script))
                .expect("copy between machines");
        };
        let certify = |role: &str| {
            // The first node keeps certificates beside its copy of the CA.
            let take = "take() { for f in {quorumfs-tls,/etc/quorumfs/ca}/$1; do [ ! -e $f ] || { cat $f; rm $f; }; done; }";
            pass(
                &format!("{take}; quorumfs tls {role} {label} >&2; take {label}.pem"),
                "own.pem",
            );
            pass(&format!("{take}; take {label}-key.pem"), "own-key.pem");
        };
        pass("cat /etc/quorumfs/node-tls/ca.pem", "ca.pem");
        let remote = self.remote(node);
        let script = match kind {
            Kind::Node => {
                pass(&format!("quorumfs invite {label}"), "invitation");
                format!("quorumfs join --s3-port 9000 <{id}/invitation")
            }
            Kind::TokenMount => {
                pass(&format!("quorumfs invite {label} --mount"), "invitation");
                format!("quorumfs join /mnt/{id} <{id}/invitation")
            }
            Kind::Worker => {
                pass(&format!("quorumfs invite {label} --volumes"), "invitation");
                format!("quorumfs join <{id}/invitation\n{PLUGIN}\nvolume Create {id}")
            }
            Kind::Backup | Kind::BackupProgram => {
                pass(&format!("quorumfs backup add {label}"), "invitation");
                let place = match kind {
                    Kind::Backup => format!("/mnt/{id}"),
                    _ => format!("-- cp -r data /mnt/{id}"),
                };
                format!("quorumfs backup init --no-timer {place} <{id}/invitation")
            }
            Kind::CertificateMount => return certify("mount"),
            // An administrator also keeps secrets that no program of ours presents.
            Kind::AdminToken => {
                pass(&format!("quorumfs token create {label} --scope admin"), "token");
                format!(
                    "{remote} token s3 >{id}/s3; {remote} share data >{id}/link; {remote} tls admin spare-{id}"
                )
            }
            Kind::AdminCertificate => {
                certify("admin");
                format!("{remote} tls admin spare-{id}")
            }
        };
        run(guest, &script);
    }

    /// The files, relative to the home directory, with which another machine can have this role too.
    pub fn shared_files(&self) -> Option<String> {
        let id = &self.id;
        match self.kind {
            Kind::TokenMount => Some(format!(
                "../etc/quorumfs/mounts/mnt-{id}.token ../home/{id}/ca.pem"
            )),
            Kind::AdminToken => Some(format!("../home/{id}")),
            _ => None,
        }
    }

    /// Returns a script that starts the role's service if necessary, and prints `file` through it.
    pub fn reader(&self, node: &str, file: &str) -> String {
        let Role { id, label, kind, .. } = self;
        let mount = |words: String| {
            format!(
                "grep -q ' /mnt/{id} ' /proc/mounts || quorumfs-mount {words},mount-timeout=3 /mnt/{id}; cat /mnt/{id}/data/{file}"
            )
        };
        match kind {
            Kind::Node => format!("quorumfs get data/{file} -"),
            Kind::TokenMount => mount(format!(
                "quorumfs:/ -o token-file=/etc/quorumfs/mounts/mnt-{id}.token"
            )),
            Kind::CertificateMount => mount(format!(
                "{node}:3030 -o tls-ca={id}/ca.pem,tls-cert={id}/own.pem,tls-key={id}/own-key.pem"
            )),
            Kind::Worker => {
                format!("{PLUGIN}\nvolume Mount {id} || :; cat /run/quorumfs-volumes/{id}/mount/{file}")
            }
            Kind::Backup => format!("quorumfs backup run {label}; cat /mnt/{id}/latest/files/data/{file}"),
            Kind::BackupProgram => format!("quorumfs backup run {label}; cat /mnt/{id}/data/{file}"),
            Kind::AdminToken | Kind::AdminCertificate => format!("{} get data/{file} -", self.remote(node)),
        }
    }
}
