//! The removal of abandoned S3 uploads.

use std::time::SystemTime;

use quorumfs_client::ClusterExt as _;
use quorumfs_proto::object::{ObjectChange, ObjectRecord};

use super::*;
use crate::files::Gateway;
use crate::s3::AbandonedUploads;

#[tokio::test]
async fn an_upload_is_removed_only_if_it_stays_overdue_and_unchanged() {
    let rest = Rest::start().await;
    let gateway = Gateway::new(&rest_state(
        rest.handle.subscribe(),
        ClientTimeouts::default(),
        Duration::from_secs(10),
    ));
    let bucket = rest.make(InodeNumber::ROOT, "bucket", NewKind::Directory).await;
    let uploads = rest.make(bucket, ".s3-uploads", NewKind::Directory).await;
    for id in ["idle", "active"] {
        let set = Operation::SetObject {
            inode: Target::Inode(rest.make(uploads, id, NewKind::Directory).await),
            change: ObjectChange::record(ObjectRecord {
                upload: Some("key".to_string()),
                ..ObjectRecord::default()
            }),
        };
        rest.client.mutate(Command::single(set), &[]).await.unwrap();
    }
    let ids = ["idle", "active", "not-an-upload"];
    for id in ids {
        rest.put(&format!("bucket/.s3-uploads/{id}/00001"), "part").await;
    }
    let mut abandoned = AbandonedUploads::default();
    for (days, statuses) in [(6, [200; 3]), (6, [200; 3]), (8, [200; 3]), (8, [404, 200, 200])] {
        rest.put("bucket/.s3-uploads/active/00001", "again").await;
        let now = SystemTime::now() + Duration::from_secs(days * 24 * 3600);
        abandoned.pass(&gateway, vec![bucket], now.into()).await;
        for (id, status) in ids.into_iter().zip(statuses) {
            let reply = rest
                .get(&format!("/download/bucket/.s3-uploads/{id}/00001"))
                .await;
            assert_eq!(reply.status, status, "{id} after {days} days");
        }
    }
}
