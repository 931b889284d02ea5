//! The option `recover`: stores the data of a saved queue among the recovered files, and mounts nothing.

use std::path::Path;

use anyhow::Context as _;
use quorumfs_client::{Client, ClientOptions};
use quorumfs_text::{printable, quoted};

use crate::connection_settings::Contact;
use crate::options::MountRequest;

/// Recovers `queue` with the credentials of `request`, and returns a report for the user.
pub fn recover(request: &MountRequest, contact: Contact, queue: &Path) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        let contact = contact.complete(request).await?;
        let connecting = Client::connect(ClientOptions {
            addresses: contact.addresses,
            client: contact.identity.at(&request.directory),
            tls: contact.tls,
            token: contact.token,
            ..ClientOptions::default()
        });
        let client = connecting.await?;
        let recovered = quorumfs_fs::recover_saved_queue(queue, client.clone()).await;
        client.close().await;
        recovered
    });
    let recovered =
        result.with_context(|| format!("cannot recover {}, which stays as it is", queue.display()))?;
    let lines: String = recovered
        .files
        .iter()
        .map(|path| printable(path) + "\n")
        .collect();
    let fate = if recovered.is_kept {
        format!(
            "The saved queue is damaged, and stays until you run `rm -r {}`.",
            quoted(queue)
        )
    } else {
        "The saved queue is removed.".to_owned()
    };
    Ok(format!(
        "{lines}{fate} Its renames, removals and changes of attributes were not applied.\n"
    ))
}
