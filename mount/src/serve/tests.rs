//! How a mount ends: on a signal, after an unmount, while it is busy, and when its last flush fails.

use super::*;
use std::fs::{self, File};
use std::io::Write;

use crate::fuse::tests::{TestMount, mount};
use quorumfs_memory::{Connection, MemoryCluster};

fn service(mount: &mut TestMount) -> Service<Connection> {
    Service {
        filesystem: Arc::clone(&mount.filesystem),
        mounted: mount.mounted.clone(),
        ended: mount.ended.take().unwrap(),
        guard: None,
        failure: None,
    }
}

/// Serves `mount`, and sends it `stops` shutdown requests.
fn stop(mount: &mut TestMount, stops: usize, timeout: Duration) -> Result<(), FsError> {
    let mut service = service(mount);
    mount.runtime.block_on(async {
        let (sender, mut requests) = mpsc::channel(2);
        for _ in 0..stops {
            sender.send(()).await.unwrap();
        }
        service.run(&mut requests, timeout).await
    })
}

#[test]
fn a_stop_request_unmounts() {
    let mut mount = mount(&MemoryCluster::new(), 1);
    fs::write(mount.path("file"), "x").unwrap();
    assert_eq!(stop(&mut mount, 1, STOP_TIMEOUT), Ok(()));
    assert!(!mount.path("file").exists(), "it is still mounted");
}

#[test]
fn it_ends_when_another_process_unmounts() {
    let mut mount = mount(&MemoryCluster::new(), 1);
    assert_eq!(mount.mounted.unmount(Urgency::Polite).unwrap(), Unmounting::Done);
    assert_eq!(stop(&mut mount, 0, STOP_TIMEOUT), Ok(()));
}

#[test]
fn a_busy_mount_continues_until_the_timeout_or_a_second_signal() {
    let cluster = MemoryCluster::new();
    for (stops, timeout) in [(1, Duration::from_millis(300)), (2, STOP_TIMEOUT)] {
        let mut mount = mount(&cluster, stops as u64);
        let mut open = File::create(mount.path("file")).unwrap();
        open.write_all(b"unsynced").unwrap();
        let begin = Instant::now();
        assert_eq!(stop(&mut mount, stops, timeout), Ok(()));
        assert!(begin.elapsed() < STOP_TIMEOUT / 2, "{:?}", begin.elapsed());
        assert!(!mount.path("file").exists(), "it is still mounted");
        let again = self::mount(&cluster, 9);
        assert_eq!(fs::read(again.path("file")).unwrap(), b"unsynced");
        again.unmount();
    }
}

#[test]
fn a_failed_flush_is_reported() {
    let cluster = MemoryCluster::new();
    let mut mount = mount(&cluster, 1);
    let mut open = File::create(mount.path("file")).unwrap();
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    open.write_all(&vec![1; 100_000]).unwrap();
    assert_eq!(
        stop(&mut mount, 1, Duration::from_millis(300)),
        Err(FsError::NoSpace)
    );
    assert!(!mount.path("file").exists(), "it is still mounted");
}
