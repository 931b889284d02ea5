//! `quorumfs snapshot restore-s3-metadata`.

use std::path::{Component, Path, PathBuf};

use anyhow::ensure;
use quorumfs_api_client::Node;
use quorumfs_backup::s3_restore;
use quorumfs_local::output::{print_json, say};
use serde_json::json;

use super::S3MetadataArgs;

pub(super) fn restore(node: &Node, options: &S3MetadataArgs, json: bool) -> anyhow::Result<()> {
    let dir = &options.dir;
    ensure!(
        quorumfs_backup::is_plain_backup(dir),
        "{} is not a backup; specify the directory that contains `files` and `snapshot.json`",
        dir.display()
    );
    let only = Path::new(options.only.as_deref().unwrap_or_default()).components();
    let only: PathBuf = only
        .filter(|part| !matches!(part, Component::RootDir | Component::CurDir))
        .collect();
    let to = Path::new("/").join(options.to.as_deref().map_or(only.as_path(), Path::new));
    let s3_restore::Counts {
        restored,
        kept,
        failed,
    } = s3_restore::restore(node, dir, &only, &to, &[])?;
    let files = dir.join("files");
    ensure!(
        restored + kept + failed > 0 || files.join(&only).symlink_metadata().is_ok(),
        "the backup does not contain '{}'; give --only a path relative to {}",
        only.display(),
        files.display()
    );
    if json {
        print_json(json!({"restored": restored, "kept": kept, "failed": failed}));
    } else if restored + kept + failed == 0 {
        say!("The backup has no S3 metadata for these files.");
    } else {
        say!("Restored: {restored}. Already present: {kept}. Failed: {failed}.");
    }
    ensure!(failed == 0, "the S3 metadata of the paths above was not restored");
    Ok(())
}
