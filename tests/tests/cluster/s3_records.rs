//! What S3 records about a file is invisible to other interfaces, and a restore brings it back.

use quorumfs_tests::{Cluster, Sandbox, shell};

#[test]
fn records_are_hidden_from_mounts_and_restored_from_snapshots() {
    let sandbox = Sandbox::light("s3-records");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let (mount, s3) = (cluster.mount(), cluster.s3(1));
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    let keys = [
        "/bucket/changed",
        "/bucket/removed/a/file",
        "/bucket/replaced/file",
        "/bucket/marker/",
    ];
    s3.put("/bucket", "").expect(&[200]);
    let etags = keys.map(|key| {
        let body = if key.ends_with('/') { "" } else { key };
        s3.ask("PUT", key, &[("x-amz-meta-key", key)], body)
            .expect(&[200])
            .etag()
    });
    s3.put("/bucket/marker/file", "").expect(&[200]);

    let names = run(
        "setfattr -n user.a bucket/changed; cp -a bucket/changed bucket/copy; getfattr -R -m - bucket/changed bucket/removed",
    );
    assert_eq!(names.trim(), "# file: bucket/changed\nuser.a");
    assert_eq!(s3.head("/bucket/changed").etag(), etags[0]);
    assert!(s3.head("/bucket/copy").etag().ends_with("-1\""));

    run("mkdir .snapshots/then; cd bucket; echo more >>changed; rm -r removed replaced; touch replaced");
    s3.delete("/bucket/marker/").expect(&[204]);
    run("quorumfs restore bucket --at then");
    for (key, etag) in keys.into_iter().zip(etags) {
        let restored = s3.head(key).expect(&[200]);
        assert_eq!(restored.etag(), etag, "{key}");
        assert_eq!(restored.header("x-amz-meta-key"), Some(key));
        s3.delete(key).expect(&[204]);
    }
    // The restored directories were implicit again, so the empty ones have been pruned.
    assert_eq!(run("ls bucket"), "copy\nmarker\n");
}
