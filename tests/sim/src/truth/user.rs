//! The workload whose replicas are counted. It writes one file at a time, so that each file is one chunk.

use std::cell::Cell;

use quorumfs_proto::FsError;
use rand::random_bool;
use rand::seq::IteratorRandom as _;

use super::logs::INLINE_BYTES;
use super::oracle;
use super::site::{Acknowledged, Site};
use super::snapshots::KEPT;
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::time::sleep_up_to;
use crate::{content, cues};

/// Just too long to be inline.
pub const CHUNK_BYTES: usize = 33_000;
/// Inline data, a chunk for the home disk, and chunks for any disk.
const LENGTHS: [usize; 5] = [INLINE_BYTES, CHUNK_BYTES, CHUNK_BYTES, 65_536, 65_536];

/// Writes a file, and inspects the disks at the moment of its acknowledgement.
pub async fn write(site: &Site, mount: &Mount) {
    let value = content::unique();
    let length = one_of(&LENGTHS);
    let knew_zones = site.knows_zones.get();
    let path = format!("/{value}");
    match mount.create(&path, value, length).await {
        Ok(()) => {
            let file = Acknowledged {
                respects_zones: knew_zones && site.knows_zones.get(),
                is_live: true,
            };
            site.files.borrow_mut().insert(value, file);
            oracle::check_replicas(site).await;
        }
        Err(FsError::NoSpace) if site.had_full_disks() => {}
        Err(error) => panic!("P6: writing {path} got {error:?}"),
    }
}

/// Removes some files that the snapshot [`KEPT`] contains. They must keep their replicas.
pub async fn leave_to_snapshot(site: &Site, mount: &Mount) -> Outcome {
    for value in site.files.clone().into_inner().into_keys().step_by(3) {
        site.files
            .borrow_mut()
            .entry(value)
            .and_modify(|file| file.is_live = false);
        mount.remove(&format!("/{value}")).await?;
    }
    Ok(())
}

async fn read(mount: &Mount, value: u32, file: Acknowledged) {
    let path = if file.is_live {
        format!("/{value}")
    } else {
        format!("/.snapshots/{KEPT}/{value}")
    };
    let found = mount.read(&path).await;
    assert!(found == Ok(vec![value]), "P1: reading {path} got {found:?}");
}

/// Writes, reads and removes files. It slows down, because calls show little while a round only waits.
pub async fn work(site: &Site, mount: &Mount, is_over: &Cell<bool>) {
    let pause = async |step: u64| {
        sleep_up_to((20 * step).min(2_000)).await;
        cues::next(300).await;
    };
    let writer = async {
        for step in (0..).take_while(|_| !is_over.get()) {
            write(site, mount).await;
            pause(step).await;
        }
    };
    let reader = async {
        for step in (0..).take_while(|_| !is_over.get()) {
            let chosen = site.files.borrow().clone().into_iter().choose(&mut rand::rng());
            match chosen {
                Some((value, file)) if file.is_live && random_bool(0.1) => {
                    site.files.borrow_mut().remove(&value);
                    mount
                        .remove(&format!("/{value}"))
                        .await
                        .expect("P6: a removal succeeds");
                }
                Some((value, file)) => read(mount, value, file).await,
                None => {}
            }
            pause(step).await;
        }
    };
    tokio::join!(writer, reader);
}

/// Reads all files. The mount must be new, so that it has no cache.
pub async fn read_all(site: &Site, mount: &Mount) {
    for (value, file) in site.files.clone().into_inner() {
        read(mount, value, file).await;
    }
}
