//! The workload of a run on unequal hardware. It writes one file at a time, so that each file is one chunk.

use std::cell::Cell;

use quorumfs_fs::Durability;
use quorumfs_proto::FsError;
use rand::random_bool;
use rand::seq::IteratorRandom as _;

use super::logs::INLINE_BYTES;
use super::oracle;
use super::site::{Acknowledged, Site};
use crate::files::Mount;
use crate::plan::one_of;
use crate::time::sleep_up_to;
use crate::{content, cues};

/// Inline data, a chunk for the home disk, and chunks for any disk.
const LENGTHS: [usize; 5] = [INLINE_BYTES, 33_000, 33_000, 65_536, 65_536];

/// Writes a file, and inspects the disks at the moment of its acknowledgement.
pub async fn write(site: &Site, mount: &Mount) {
    let (value, length, knew_zones) = (content::unique(), one_of(&LENGTHS), site.knows_zones.get());
    let path = format!("/{value}");
    match mount.create(&path, value, length).await {
        Ok(()) => {
            let file = Acknowledged {
                respects_zones: knew_zones && site.knows_zones.get(),
            };
            site.files.borrow_mut().insert(value, file);
            oracle::check_replicas(site).await;
        }
        Err(FsError::NoSpace) if site.had_full_disks.get() => {}
        Err(error) => panic!("P6: writing {path} got {error:?}"),
    }
}

async fn read(mount: &Mount, value: u32) {
    let found = mount.read(&format!("/{value}")).await;
    assert!(found == Ok(vec![value]), "P1: reading /{value} got {found:?}");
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
            let chosen = site.files.borrow().keys().copied().choose(&mut rand::rng());
            match chosen {
                Some(value) if random_bool(0.1) => {
                    site.files.borrow_mut().remove(&value);
                    mount
                        .remove(&format!("/{value}"))
                        .await
                        .expect("P6: a removal succeeds");
                }
                Some(value) => read(mount, value).await,
                None => {}
            }
            pause(step).await;
        }
    };
    tokio::join!(writer, reader);
}

/// Reads all files through a new mount, which has no cache.
pub async fn read_all(site: &Site) {
    let mount = Mount::new(site.addresses(), Durability::Close).await;
    let values = Vec::from_iter(site.files.borrow().keys().copied());
    for value in values {
        read(&mount, value).await;
    }
    mount.unmount().await.expect("P6: umount succeeds");
}
