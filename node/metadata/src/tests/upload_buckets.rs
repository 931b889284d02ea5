//! The list of buckets with unfinished S3 uploads.

use quorumfs_proto::command::{NewKind, Target};
use quorumfs_proto::{InodeNumber, Operation};

use super::support::*;

#[test]
fn a_bucket_is_listed_while_it_has_a_directory_of_uploads() {
    let mut node = Node::at_newest_level(1);
    let [a, b] = ["a", "b"].map(|text| node.entry(create(InodeNumber::ROOT, text, NewKind::Directory)));
    for bucket in [a, b] {
        node.entry(create(bucket, ".s3-uploads", NewKind::Directory));
    }
    assert_eq!(node.view().upload_buckets().unwrap(), [a, b]);
    for (parent, text, left) in [(a, ".s3-uploads", vec![b]), (InodeNumber::ROOT, "b", vec![])] {
        node.operate(Operation::Remove {
            parent: Target::Inode(parent),
            name: name(text),
        })
        .unwrap();
        node.reclaim(100);
        assert_eq!(node.view().upload_buckets().unwrap(), left);
    }

    let mut old = Node::with_sessions(1);
    old.entry(create(InodeNumber::ROOT, ".s3-uploads", NewKind::Directory));
    assert!(old.view().upload_buckets().unwrap().is_empty());
}
