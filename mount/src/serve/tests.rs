//! How a mount ends: on a signal, after an unmount, while it is busy, and when its last flush fails.

use super::*;
use std::fs::{self, File};
use std::io::Write;
use std::pin::pin;

use crate::fuse::tests::{TestMount, mount};
use quorumfs_memory::MemoryCluster;

/// A mount that has not ended by then never will.
const HANG: Duration = Duration::from_secs(60);

fn service(mount: &mut TestMount) -> Service {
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
        let running = tokio::time::timeout(HANG, service.run(&mut requests, timeout));
        running.await.expect("the mount ends")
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

/// Checks that `mount` is gone, and that its file has `content` in the cluster.
fn assert_ended_with(cluster: &Arc<MemoryCluster>, mount: &TestMount, content: &[u8]) {
    assert!(!mount.path("file").exists(), "it is still mounted");
    let again = self::mount(cluster, 9);
    assert_eq!(fs::read(again.path("file")).unwrap(), content);
    again.unmount();
}

#[test]
fn a_busy_mount_ends_at_the_timeout() {
    let cluster = MemoryCluster::new();
    let mut mount = mount(&cluster, 1);
    let mut open = File::create(mount.path("file")).unwrap();
    open.write_all(b"unsynced").unwrap();
    assert_eq!(stop(&mut mount, 1, Duration::from_millis(300)), Ok(()));
    assert_ended_with(&cluster, &mount, b"unsynced");
}

#[test]
fn a_busy_mount_continues_until_a_second_signal() {
    let cluster = MemoryCluster::new();
    let mut mount = mount(&cluster, 1);
    let path = mount.path("file");
    let mut open = File::create(&path).unwrap();
    open.write_all(b"unsynced").unwrap();
    let write_when_detached = move || {
        while path.exists() {
            std::thread::sleep(Duration::from_millis(10));
        }
        open.sync_all().unwrap();
        open.write_all(b" and late").unwrap();
        open
    };
    let mut service = service(&mut mount);
    let _open = mount.runtime.block_on(async {
        let (sender, mut requests) = mpsc::channel(2);
        // The timeout cannot end it, because the test would fail first.
        let mut running = pin!(tokio::time::timeout(HANG, service.run(&mut requests, 10 * HANG)));
        sender.send(()).await.unwrap();
        let open = tokio::select! {
            biased;
            ended = &mut running => panic!("it has ended after one signal: {ended:?}"),
            open = quorumfs_runtime::blocking(write_when_detached) => open.unwrap(),
        };
        sender.send(()).await.unwrap();
        assert_eq!(running.await.expect("the mount ends"), Ok(()));
        open
    });
    assert_ended_with(&cluster, &mount, b"unsynced and late");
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
