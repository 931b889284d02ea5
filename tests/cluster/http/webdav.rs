//! WebDAV access, as file managers use it.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use quorumfs_tests::environment::{Finally, tool};
use quorumfs_tests::shell::run;
use quorumfs_tests::{Cluster, Sandbox};

#[test]
fn webdav_passes_litmus() {
    let Some(litmus) = tool("litmus") else { return };
    let sandbox = Sandbox::light("webdav-litmus");
    let cluster = Cluster::start(&sandbox);
    let url = format!("http://{}/dav/", cluster.http(1).address());
    let mut command = Command::new(litmus);
    command.arg("-k").arg(url).current_dir(sandbox.folder());
    let output = command.output().expect("run litmus");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && !said.contains("FAIL"), "{said}");
    let passed = said.matches("0 failed. 100.0%").count();
    assert_eq!(passed, 5, "basic, copymove, props, locks and http: {said}");
}

/// Runs `script` with the URL of the files in `$dav`, those of a mount in `$mnt`, and an empty directory as
/// the working directory.
fn with_client(name: &str, programs: &[&str], script: &str) {
    if programs.iter().any(|program| tool(program).is_none()) {
        return;
    }
    let sandbox = Sandbox::light(&format!("webdav-{name}"));
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount_by_default();
    let address = cluster.http(1).address().to_string();
    let mnt = mount.path("");
    let folder = sandbox.make_directory("client");
    let output = run(&format!(
        "cd '{}'; export dav=http://{address}/dav mnt='{}'\n{script}",
        folder.display(),
        mnt.display()
    ));
    // These clients write to standard error even when they succeed.
    assert!(output.status.success(), "{script}\n{output:?}");
    mount.unmount();
}

#[test]
fn webdav_works_with_davfs2() {
    // Linux 6.16 and later require this buffer size, regardless of the server.
    with_client(
        "davfs2",
        &["mount.davfs"],
        r#"
        mkdir local; printf 'buf_size 64\nask_auth 0\n' > conf
        mount.davfs -o conf=$PWD/conf $dav/ local < /dev/null
        trap 'umount local' EXIT
        mkdir local/d; echo one > local/d/a; echo two > local/d/a; mv local/d/a local/d/b
        head -c 3000000 /dev/urandom > large; cp large local/d/large; cmp large local/d/large
        cp -r local/d local/copy; rm local/copy/b
        trap - EXIT; umount local
        test "$(ls $mnt)" = "copy
d"
        test "$(cat $mnt/d/b)" = two; cmp large $mnt/d/large; cmp large $mnt/copy/large; test ! -e $mnt/copy/b"#,
    );
}

#[test]
fn webdav_works_with_rclone() {
    with_client(
        "rclone",
        &["rclone", "fusermount3"],
        r#"
        printf '[q]\ntype = webdav\nurl = %s/\nvendor = owncloud\n' $dav > conf
        R="rclone --config $PWD/conf --retries 1"
        mkdir -p from/d/e; for i in $(seq 20); do echo $i > "from/d/file $i ü"; done
        echo x > from/d/e/x; touch -d 2010-01-02 from/d/e/x
        $R copy from q:copy; $R check from q:copy; diff -r from $mnt/copy
        test "$(date -r $mnt/copy/d/e/x +%F)" = 2010-01-02
        echo new > from/new; rm -r from/d/e; $R sync from q:copy; diff -r from $mnt/copy
        $R moveto q:copy q:moved; diff -r from $mnt/moved; test ! -e $mnt/copy
        mkdir local; $R mount q: local --vfs-cache-mode writes --vfs-write-back 0s &
        trap 'fusermount3 -uz local' EXIT
        for i in $(seq 300); do mountpoint -q local && break; sleep 0.1; done
        cat local/moved/new; echo written > local/written
        for i in $(seq 300); do test "$(cat $mnt/written 2>/dev/null)" = written && exit; sleep 0.1; done
        exit 1"#,
    );
}

#[test]
fn webdav_works_with_cadaver() {
    with_client(
        "cadaver",
        &["cadaver"],
        r#"
        echo text > f
        printf 'mkcol d\nput f d/f\nlock d/f\nput f d/f\nunlock d/f\ncopy d/f d/two\nmove d/two d/three\npropset d/f color red
        propget d/f color\nquit\n' | HOME=$PWD cadaver $dav/ > said
        cat said; ls $mnt/d
        grep -q 'color is: red' said
        test "$(ls $mnt/d)" = "f
three"
        cmp f $mnt/d/three"#,
    );
}

#[test]
fn webdav_works_with_the_file_manager_of_gnome() {
    with_client(
        "gnome",
        &["gio", "dbus-run-session"],
        r#"
        echo text > f; export HOME=$PWD XDG_RUNTIME_DIR=$PWD
        cat > session <<END
        set -e; D=dav${dav#http}
        gio mount \$D < /dev/null
        gio mkdir \$D/d; gio copy f \$D/d/f; gio copy \$D/d/f \$D/d/two; gio move \$D/d/two \$D/d/three
        gio cat \$D/d/three > read; cmp f read
        echo changed | gio save \$D/d/three; gio remove \$D/d/f; gio mount -u \$D
END
        dbus-run-session -- bash session
        test "$(ls $mnt/d)" = three; test "$(cat $mnt/d/three)" = changed"#,
    );
}

#[test]
fn reader_never_misses_saved_file() {
    save_beside_reader(200);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn reader_never_misses_file_in_thousand_saves() {
    save_beside_reader(1000);
}

fn save_beside_reader(saves: usize) {
    let sandbox = Sandbox::light(&format!("webdav-editor-{saves}"));
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount_by_default();
    let http = cluster.http(1);
    let version = |number: usize| number.to_string().repeat(5000);
    fs::write(mount.path("document"), version(0)).expect("write");
    let lock = "<D:lockinfo xmlns:D='DAV:'><D:lockscope><D:exclusive/></D:lockscope><D:locktype><D:write/></D:locktype></D:lockinfo>";
    let is_saved = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut looks = 0;
            while !is_saved.load(Ordering::SeqCst) {
                let content =
                    fs::read_to_string(mount.path("document")).expect("the document is never absent");
                let number = &content[..content.len() / 5000];
                assert!(content == number.repeat(5000), "two versions are mixed");
                looks += 1;
                // Most polls are served from the cache, so without a pause this loop would take a core from
                // the other tests.
                std::thread::sleep(std::time::Duration::from_micros(200));
            }
            looks
        });
        let tell = Finally(|| is_saved.store(true, Ordering::SeqCst));
        for number in 1..=saves {
            let locked = http.ask_with("LOCK", "/dav/document", &[], lock).expect(&[200]);
            let token = locked.header("lock-token").expect("a token").to_string();
            http.ask_with("PUT", "/dav/document.new", &[], &version(number))
                .expect(&[201]);
            let condition = format!("</dav/document> ({token})");
            let headers = [("Destination", "/dav/document"), ("If", condition.as_str())];
            http.ask_with("MOVE", "/dav/document.new", &headers, "")
                .expect(&[204]);
            http.ask_with("UNLOCK", "/dav/document", &[("Lock-Token", token.as_str())], "")
                .expect(&[204]);
        }
        drop(tell);
        let looks: usize = reader.join().expect("the reader");
        eprintln!("measured: {looks} looks during {saves} saves");
        assert!(looks > 100);
    });
    assert!(fs::read_to_string(mount.path("document")).expect("read") == version(saves));
    mount.unmount();
}
