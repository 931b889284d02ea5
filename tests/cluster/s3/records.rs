//! What S3 records about a file is invisible to other interfaces, and returns from snapshots and backups.

use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::{Cluster, Sandbox, shell};

use crate::s3::multipart::{complete, create, part};

#[test]
fn records_are_hidden_from_mounts_and_restored_from_snapshots() {
    let sandbox = Sandbox::light("s3-records");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let mount = cluster.mount();
    let s3 = cluster.s3(1);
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
    run("quorumfs restore bucket/removed/a/file --at then");
    s3.delete("/bucket/removed/a/file").expect(&[204]);
    // The restored directories were implicit again, so the empty ones have been pruned.
    assert_eq!(run("ls bucket"), "copy\nmarker\n");
}

#[test]
fn records_return_from_a_backup_only_to_the_same_data() {
    let sandbox = Sandbox::light("s3-backup");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let mount = cluster.mount();
    let s3 = cluster.s3(1);
    let script = |script: &str| {
        let script = format!("backup='{}'; {script}", sandbox.path("backup").display());
        cluster.script_in(mount.directory(), &script)
    };
    let run = |text: &str| shell(&script(text));
    // This is more than ext4 can store in extended attributes.
    let secret = "k".repeat(6000);
    let headers = [("x-amz-meta-key", secret.as_str()), ("content-type", "a/b")];
    s3.put("/bucket", "").expect(&[200]);
    for key in ["old/file", "a/b/same", "edited", "deleted"] {
        s3.ask("PUT", &format!("/bucket/{key}"), &headers, "data")
            .expect(&[200]);
    }
    run(
        "mkdir .snapshots/one; quorumfs snapshot send one --to $backup; mv bucket/old bucket/new; rm bucket/deleted",
    );
    s3.ask("PUT", "/bucket/marker/", &headers, "").expect(&[200]);
    let upload = create(&s3, "parts", &headers);
    complete(&s3, &upload, &[], &part(&s3, &upload, 1, b"data")).expect(&[200]);
    let keys = [
        "/bucket/new/file",
        "/bucket/a/b/same",
        "/bucket/marker/",
        "/bucket/parts",
    ];
    let etags = keys.map(|key| s3.head(key).etag());

    run(
        "mkdir .snapshots/two; quorumfs snapshot send two --to $backup; rm -r bucket; cp -a $backup/files/bucket .",
    );
    run(
        "printf DATA >bucket/edited; touch -r $backup/files/bucket/edited bucket/edited; chmod 700 bucket/new",
    );
    let errors = shell_fails(&script("quorumfs snapshot restore-s3-metadata $backup"));
    assert!(errors.contains("/bucket/edited: it differs"), "{errors}");
    assert_eq!(errors.lines().count(), 2, "{errors}");
    assert!(s3.head("/bucket/edited").etag().ends_with("-1\""));
    for (key, etag) in keys.into_iter().zip(etags) {
        let restored = s3.head(key).expect(&[200]);
        assert_eq!(restored.etag(), etag, "{key}");
        for (name, value) in headers {
            assert_eq!(restored.header(name), Some(value), "{key}");
        }
        s3.delete(key).expect(&[204]);
    }
    assert_eq!(run("ls bucket"), "edited\nnew\n");

    run("cp -a $backup/files/bucket/edited bucket/copy");
    run("quorumfs snapshot restore-s3-metadata $backup --only ./bucket/edited --to bucket/copy");
    let errors = shell_fails(&script(
        "quorumfs snapshot restore-s3-metadata $backup --only typo",
    ));
    assert!(errors.contains("does not contain 'typo'"), "{errors}");
    assert_eq!(s3.head("/bucket/copy").header("content-type"), Some("a/b"));
}
