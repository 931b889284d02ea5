//! The short text that invites a machine: where the cluster is, how to recognize it, and a secret that works
//! once.
//!
//! After [`Invitation::PREFIX`] or [`Invitation::WORKER_PREFIX`] comes a [`pasted`] word of the secret, the
//! fingerprint, the host, a line break, and the comma-separated addresses.
//!
//! Invariant: no error message and no `Debug` output contains any part of the secret.

use anyhow::Context as _;
use quorumfs_proto::Sha256;
use quorumfs_proto::name::is_plain;

use crate::pasted;

/// The length above which addresses are left out: three lines of a mail.
const CHARACTERS_MAX: usize = 216;
/// This many addresses stay however long they are, so that an invitation survives the failure of a node.
const ADDRESSES_MIN: usize = 2;

/// The contents of an invitation.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The host of the invited node; `None` for a mount or a worker.
    pub host: Option<String>,
    /// Whether it is for a worker: a machine that provides volumes.
    pub is_worker: bool,
    /// `host:port` of the gRPC ports of some members, the most useful first.
    pub addresses: Vec<String>,
    /// The SHA-256 of the CA's certificate.
    pub fingerprint: [u8; 32],
    /// What the invited machine presents, once it has verified the node.
    pub secret: [u8; 16],
}

impl std::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Invitation")
            .field("host", &self.host)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl Invitation {
    /// The start of the invitation of a node or a mount, which includes the version of the format.
    pub const PREFIX: &str = "qfsjoin1.";
    /// The start of the invitation of a worker. Older programs must not take it for that of a mount.
    pub const WORKER_PREFIX: &str = "qfsvolumes2.";

    fn prefix(is_worker: bool) -> &'static str {
        if is_worker {
            Self::WORKER_PREFIX
        } else {
            Self::PREFIX
        }
    }

    /// Returns the text, which is a secret. It has as many of the addresses as fit.
    pub fn encode(&self) -> String {
        let host = self.host.as_deref().unwrap_or_default();
        let mut count = self.addresses.len();
        loop {
            let names = format!("{host}\n{}", self.addresses[..count].join(","));
            let bytes = [&self.secret[..], &self.fingerprint, names.as_bytes()].concat();
            let text = pasted::encode(Invitation::prefix(self.is_worker), &bytes);
            if text.len() <= CHARACTERS_MAX || count <= ADDRESSES_MIN {
                return text;
            }
            count -= 1;
        }
    }

    /// Parses an invitation, which may be wrapped or quoted as in a mail.
    ///
    /// # Errors
    /// Why `text` is not an invitation.
    pub fn decode(text: &str) -> anyhow::Result<Invitation> {
        let text = pasted::unwrapped(text);
        let is_worker = text.starts_with(Invitation::WORKER_PREFIX);
        let encoded = text.strip_prefix(Invitation::prefix(is_worker)).context(
            "this is not an invitation, or one of a newer version; give only the text that `quorumfs invite` printed, which begins with qfs",
        )?;
        Invitation::parse(encoded, is_worker)
            .context("the invitation is incomplete or corrupt; copy all of it again")
    }

    fn parse(encoded: &str, is_worker: bool) -> Option<Invitation> {
        let bytes = pasted::decode(encoded)?;
        let (secret, rest) = bytes.split_first_chunk()?;
        let (fingerprint, names) = rest.split_first_chunk()?;
        let (host, addresses) = std::str::from_utf8(names).ok()?.split_once('\n')?;
        // Messages repeat these names on a terminal.
        let is_printable = host
            .bytes()
            .chain(addresses.bytes())
            .all(|byte| byte.is_ascii_graphic());
        (is_printable && !addresses.split(',').any(str::is_empty)).then(|| Invitation {
            host: (!host.is_empty()).then(|| host.to_owned()),
            is_worker,
            addresses: addresses.split(',').map(str::to_owned).collect(),
            fingerprint: *fingerprint,
            secret: *secret,
        })
    }
}

/// The invitation of a user's machine, which learns the user's folders when it redeems it.
///
/// One that 0.6.0 has created names them instead, and stands for a separate invitation for each.
#[derive(Debug)]
pub struct UserInvitation {
    /// The invitation. In the form of 0.6.0, its secret yields those of the parts.
    pub common: Invitation,
    /// Empty, except in the form of 0.6.0: the names of the user and the groups.
    pub folders: Vec<String>,
}

impl UserInvitation {
    /// The start of its text, which is otherwise that of an [`Invitation`].
    pub const PREFIX: &str = "qfsuser2.";
    /// The start of the form of 0.6.0, which has the names in place of the host.
    pub const PARTS_PREFIX: &str = "qfsuser1.";

    /// Returns the invitation that is redeemed as `common`.
    pub fn whole(common: Invitation) -> UserInvitation {
        let folders = Vec::new();
        UserInvitation { common, folders }
    }

    /// Whether `text` begins like either form.
    pub fn begins(text: &str) -> bool {
        text.starts_with(Self::PREFIX) || text.starts_with(Self::PARTS_PREFIX)
    }

    /// Returns the invitation for one of the folders.
    pub fn of_folder(&self, name: &str) -> Invitation {
        let digest = Sha256::of(&[&self.common.secret, name.as_bytes()].concat());
        Invitation {
            secret: std::array::from_fn(|at| digest.0[at]),
            ..self.common.clone()
        }
    }

    /// Returns the text, which is a secret.
    pub fn encode(&self) -> String {
        let host = Some(self.folders.join(","));
        let text = Invitation {
            host,
            ..self.common.clone()
        }
        .encode();
        let prefix = if self.folders.is_empty() {
            Self::PREFIX
        } else {
            Self::PARTS_PREFIX
        };
        text.replacen(Invitation::PREFIX, prefix, 1)
    }

    /// Parses either form.
    pub fn parse(text: &str) -> Option<UserInvitation> {
        if let Some(encoded) = text.strip_prefix(Self::PREFIX) {
            let common = Invitation::parse(encoded, false).filter(|common| common.host.is_none());
            return common.map(UserInvitation::whole);
        }
        let mut common = Invitation::parse(text.strip_prefix(Self::PARTS_PREFIX)?, false)?;
        let folders = Vec::from_iter(common.host.take()?.split(',').map(String::from));
        // The names become those of local directories.
        let is_safe = folders
            .iter()
            .all(|name| !name.is_empty() && is_plain(name, b"_-"));
        is_safe.then_some(UserInvitation { common, folders })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(nodes: usize) -> Invitation {
        Invitation {
            host: Some("new.example.org".to_owned()),
            is_worker: false,
            addresses: (0..nodes)
                .map(|node| format!("node{node}.example.org:3030"))
                .collect(),
            fingerprint: [1; 32],
            secret: [2; 16],
        }
    }

    #[test]
    fn an_invitation_survives_mail() {
        let mut text = format!("> {}\n", sample(3).encode());
        text.insert_str(70, "\r\n> > ");
        assert_eq!(Invitation::decode(&text).unwrap(), sample(3));
    }

    #[test]
    fn both_forms_of_a_users_invitation_are_read() {
        for folders in [Vec::new(), vec!["anna".to_string(), "office".to_string()]] {
            let common = Invitation {
                host: None,
                ..sample(2)
            };
            let sent = UserInvitation { common, folders };
            let read = UserInvitation::parse(&sent.encode()).unwrap();
            assert_eq!((read.common, read.folders), (sent.common, sent.folders));
        }
    }

    #[test]
    fn large_clusters_have_short_invitations() {
        assert_eq!(sample(100).encode(), sample(3).encode());
    }

    #[test]
    fn damaged_invitations_are_rejected() {
        let text = sample(3).encode();
        for at in 0..text.len() {
            let changed = format!("{}A{}", &text[..at], &text[at + 1..]);
            assert!(Invitation::decode(&text[..at]).is_err());
            assert_eq!(Invitation::decode(&changed).is_ok(), changed == text);
        }
    }
}
