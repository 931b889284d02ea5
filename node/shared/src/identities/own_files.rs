//! Rewrites this node's TLS files. All functions block.
//!
//! Invariant: each file is replaced atomically, and the three fit together after every step, so the node can
//! start after a crash.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use quorumfs_metadata::identities::{Authority, Stage};
use quorumfs_runtime::atomic_file;
use quorumfs_runtime::tls::issue::{CERTIFICATE_DAYS, Subject, new_key};
use quorumfs_runtime::tls::{Certificates, IdentityFiles, certificates_in};
use rustix::fs::Access;

/// Does this node's part in a `stage` of the rotation to `next`.
pub(super) fn follow(tls: &Certificates, stage: Stage, next: &Authority) -> anyhow::Result<()> {
    edit(tls, |bundle, own| {
        let text = read(bundle)?;
        if stage == Stage::Withdraw {
            return if text.contains(&next.certificate) {
                write(bundle, &text.replace(&next.certificate, ""))
            } else {
                Ok(())
            };
        }
        ensure!(
            bundle != own.certificate && bundle != own.key,
            "tls-ca needs a file of its own"
        );
        // A node that joins or returns late does the earlier stages too.
        if !certificates_in(&next.certificate)
            .iter()
            .all(|next| certificates_in(&text).contains(next))
        {
            write(bundle, &format!("{}\n{}", text.trim_end(), next.certificate))?;
        }
        tls.reload()?;
        if stage == Stage::Trust {
            // Files that cannot be replaced must show now, while the rotation can be cancelled.
            return [&own.key, &own.certificate]
                .into_iter()
                .try_for_each(|file| write(file, &read(file)?));
        }
        if tls.issuer() != Some(next.fingerprint) {
            replace_key(own, next)?;
        }
        if stage == Stage::Retire {
            write(bundle, &next.certificate)?;
        }
        Ok(())
    })
}

/// The old key may have been in a long invitation, or beside the old CA's key.
fn replace_key(own: &IdentityFiles, ca: &Authority) -> anyhow::Result<()> {
    let (key, public_key) = new_key()?;
    let subject = Subject {
        public_key,
        role: "node".into(),
        ..Subject::of(&read(&own.certificate)?)?
    };
    if own.certificate == own.key {
        // The node cannot renew a certificate in the file of its key.
        let certificate = subject.certify(CERTIFICATE_DAYS, &ca.certificate, &ca.key)?;
        return write(&own.key, &(certificate + &key));
    }
    let certificate = subject.certify_short(&ca.certificate, &ca.key)?;
    write(&own.key, &format!("{}\n{key}", read(&own.key)?.trim_end()))?;
    write(&own.certificate, &certificate)?;
    write(&own.key, &key)
}

/// Replaces the certificate with a short one, and keeps its key.
pub(super) fn renew(tls: &Certificates, ca: &Authority) -> anyhow::Result<()> {
    edit(tls, |bundle, own| {
        ensure!(
            own.certificate != own.key && own.certificate != bundle,
            "tls-cert needs a file of its own"
        );
        tls.reload()?;
        ensure!(
            tls.issuer() == Some(ca.fingerprint),
            "the certificate has just been replaced"
        );
        let subject = Subject {
            role: "node".into(),
            ..Subject::of(&read(&own.certificate)?)?
        };
        write(
            &own.certificate,
            &subject.certify_short(&ca.certificate, &ca.key)?,
        )
    })
}

/// Says why a renewal or a rotation would fail, and how to fix that. It reads only attributes that the
/// kernel has cached, because the files are reloaded every few seconds.
pub(crate) fn why_irreplaceable(tls: &Certificates) -> Option<String> {
    let files = tls.files()?;
    let own = files.identity.as_ref()?;
    let is_stuck = |file: &&PathBuf| {
        // Unlike the mode, access(2) also reflects a read-only mount, as in the service's sandbox.
        let is_denied = |directory: &Path| rustix::fs::access(directory, Access::WRITE_OK).is_err();
        file.canonicalize()
            .is_ok_and(|file| file.parent().is_some_and(is_denied))
    };
    let all = [&files.authority, &own.certificate, &own.key];
    let remedy = if all[1..].contains(&all[0]) {
        "give tls-ca a file of its own".to_string()
    } else {
        let file = all.into_iter().find(is_stuck)?.display();
        format!(
            "put {file} and the others into a directory that it can write to (with the packages, /etc/quorumfs/node-tls)"
        )
    };
    Some(format!(
        "it cannot replace its TLS files, which `quorumfs stolen` and `tls rotate` need; {remedy}, and restart it"
    ))
}

/// Calls `change` with the CA's file and the node's own, and then loads them.
fn edit(
    tls: &Certificates,
    change: impl FnOnce(&Path, &IdentityFiles) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let files = tls.files().context("the node has no TLS files")?;
    // Nodes on one machine may share their files.
    let directory = File::open(files.authority.parent().context("tls-ca is not a file")?)?;
    directory.lock()?;
    change(
        &files.authority,
        files.identity.as_ref().context("the node has no certificate")?,
    )?;
    tls.reload()
}

fn read(file: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
}

fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    let replace = || {
        let (file, old) = (file.canonicalize()?, file.metadata()?);
        // The group matters only if it may read more than others.
        let group = (old.mode() & 0o044 == 0o040).then(|| old.gid());
        atomic_file::install(&file, text.as_bytes(), old.mode(), group)
    };
    replace().with_context(|| format!("cannot replace {} (the node must be able to write to its directory, as to /etc/quorumfs/node-tls)", file.display()))
}
