//! A large copy does not starve other applications on its mount.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorumfs_memory::MemoryCluster;

use super::support::{MIB, close, create, mount_with, without_commits_by_age, write};

#[tokio::test]
async fn large_copy_does_not_starve_others() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (_, copy) = create(&fs, "copy").await;
    let (_, small) = create(&fs, "small").await;
    let closed_gate = cluster.put_gate.write().await;
    let writer = tokio::spawn({
        let fs = Arc::clone(&fs);
        let data = vec![1; MIB as usize];
        async move {
            for at in 0..70 {
                write(&fs, copy, at * MIB, &data).await;
            }
        }
    });
    while fs.mount.dirty.bytes() < 60 * MIB {
        tokio::task::yield_now().await;
    }
    let transaction = async {
        write(&fs, small, 0, b"a row").await;
        fs.fsync(small).await
    };
    assert_eq!(
        tokio::time::timeout(Duration::from_secs(60), transaction).await,
        Ok(Ok(()))
    );
    assert!(!writer.is_finished());
    assert!(cluster.puts_begun.load(Ordering::Relaxed) <= 32);
    drop(closed_gate);
    writer.await.unwrap();
    close(&fs, copy).await;
    assert_eq!(cluster.puts.load(Ordering::Relaxed), 70);
}
