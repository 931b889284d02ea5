//! The ID by which mounts and backups tell one filesystem from another.

use quorumfs_metadata::View;
use ring::hmac;

/// Derives a public ID from the cluster key, which never changes and survives a recovery.
pub fn filesystem_id(view: &View) -> Option<String> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &view.cluster_key()?.0);
    let mac = hmac::sign(&key, b"quorumfs filesystem 1");
    Some(format!(
        "{:032x}",
        u128::from_be_bytes(mac.as_ref().as_chunks().0[0])
    ))
}
