//! The owners and modes of the entries that REST, WebDAV and S3 create.

use quorumfs_tests::{Cluster, Mount, Sandbox, shell};
use serde_json::{Value, json};

use crate::s3::access::{keys_of, quorumfs, text};
use crate::s3::multipart;

const LOCK: &str =
    r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;

/// Creates entries in the top-level `directory` in every way, with a new token. `source` must exist there.
fn create_everything(cluster: &Cluster<'_>, directory: &str, options: &str) -> Value {
    let created = quorumfs(
        cluster,
        &format!("--json token create {directory} --s3 --directory /{options}"),
    );
    let token: Value = serde_json::from_str(&created).expect("JSON");
    cluster.wait_at_rest();
    // Another node than the one that created the token, if there is one.
    let slot = cluster.slots().last().expect("a node");
    let http = cluster.http(slot).clone().without_token();
    let bearer = format!("Bearer {}", text(&token, "token"));
    let ask = |method, route, path: &str, to: &str, body: &str| {
        let to = format!("/dav/{directory}/{to}");
        let headers = [("authorization", &*bearer), ("destination", &*to)];
        http.ask_with(method, &format!("/{route}/{directory}/{path}"), &headers, body)
            .expect(&[200, 201, 204]);
    };
    ask("PUT", "upload", "rest/a/small", "", "x");
    ask("PUT", "upload", "rest/large", "", &"x".repeat(1 << 21));
    ask("PUT", "upload", "source/replaced", "", "x");
    ask("MKCOL", "dav", "dav", "", "");
    ask("PUT", "dav", "dav/put", "", "x");
    ask("LOCK", "dav", "dav/locked", "", LOCK);
    ask("COPY", "dav", "source/plain", "dav/copied", "");
    ask("COPY", "dav", "source", "copy", "");

    let s3 = cluster.s3(slot).with_keys(keys_of(&token));
    s3.put(&format!("/{directory}/s3/a/put"), "x").expect(&[200]);
    s3.put(&format!("/{directory}/s3/b/marker/"), "").expect(&[200]);
    let source = format!("/{directory}/source/plain");
    s3.ask(
        "PUT",
        &format!("/{directory}/s3/copied"),
        &[("x-amz-copy-source", &source)],
        "",
    )
    .expect(&[200]);
    let key = format!("/{directory}/s3/c/parts");
    let upload = format!(
        "{key}?uploadId={}",
        s3.post(&format!("{key}?uploads"), "").element("UploadId")
    );
    multipart::complete(&s3, &upload, &[], &multipart::part(&s3, &upload, 1, b"x")).expect(&[200]);
    token
}

/// Creates `directory` with the group 2100, runs `setup` on it, and gives it a `source` with three files.
fn prepare(cluster: &Cluster<'_>, mount: &Mount, directory: &str, setup: &str) {
    let script = format!(
        "umask 022; mkdir -p {directory}/source; cd {directory}; touch source/plain source/replaced source/private
        chmod 600 source/private; chmod 444 source/replaced; chown 5:6 source/replaced; chgrp 2100 .; {setup} .; sync ."
    );
    shell(&cluster.script_in(mount.directory(), &script));
}

/// Returns the distinct modes and owners in the trees at `paths`.
fn permissions(cluster: &Cluster<'_>, mount: &Mount, paths: &str) -> String {
    let script = format!("find {paths} -printf '%m %U:%G\\n' | LC_ALL=C sort -u | paste -sd,");
    shell(&cluster.script_in(mount.directory(), &script))
        .trim()
        .to_string()
}

#[test]
fn uploads_into_team_directories_are_group_writable() {
    let sandbox = Sandbox::light("team-uploads");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    for (name, setup, expected) in [
        ("team", "chmod 2770", "2775 0:2100,664 0:2100"),
        ("not-setgid", "chmod 770", "644 0:2100,755 0:2100"),
        ("not-writable", "chmod 2750", "2755 0:2100,644 0:2100"),
        (
            "only-mask",
            "chmod 2750 .; setfacl -m u:9:rwx",
            "2755 0:2100,644 0:2100",
        ),
        (
            "default-acl",
            "chmod 2770 .; setfacl -dm g::rx,o::-",
            "2750 0:2100,640 0:2100",
        ),
    ] {
        prepare(&cluster, &mount, name, setup);
        create_everything(&cluster, name, "");
        let created = format!("{name}/rest {name}/dav {name}/s3");
        assert_eq!(permissions(&cluster, &mount, &created), expected, "{name}");
        assert_eq!(
            permissions(&cluster, &mount, &format!("{name}/source/replaced")),
            "444 5:6"
        );
    }
    assert_eq!(
        permissions(&cluster, &mount, "team/copy"),
        "2775 0:2100,444 0:2100,600 0:2100,664 0:2100"
    );

    // A directory that S3 created still goes with its last object after a change of the group, but not if the
    // team was locked out.
    cluster.s3(1).put("/team/again/key", "x").expect(&[200]);
    shell(&cluster.script_in(&mount.path("team"), "chgrp -R 2200 .; chmod g-w s3/c; sync ."));
    for key in ["again/key", "s3/c/parts"] {
        cluster.s3(1).delete(&format!("/team/{key}")).expect(&[204]);
    }
    assert!(!mount.path("team/again").exists() && mount.path("team/s3/c").exists());
}

#[test]
fn api_token_creates_entries_for_its_owner() {
    let sandbox = Sandbox::light("token-owner");
    let cluster = Cluster::builder(&sandbox).s3().guarded().start();
    let http = cluster.http(1);
    let mount = cluster.mount();
    for (name, setup, expected) in [
        ("plain", "chmod 700", "644 7:8,755 7:8"),
        ("team", "chmod 2770", "2775 7:2100,664 7:2100"),
    ] {
        prepare(&cluster, &mount, name, setup);
        assert_eq!(
            create_everything(&cluster, name, " --owner 7:8 --scope admin")["owner"],
            "7:8"
        );
        let created = format!("{name}/rest {name}/dav {name}/s3 {name}/copy/plain");
        assert_eq!(permissions(&cluster, &mount, &created), expected, "{name}");
        assert_eq!(
            permissions(&cluster, &mount, &format!("{name}/source/replaced")),
            "444 5:6"
        );
    }
    assert!(quorumfs(&cluster, "token list").contains("team (as 7:8)"));
    let named = json!({"name": "anna", "scope": "write", "owner": "anna"});
    assert!(
        http.post("/tokens", named.to_string())
            .expect(&[400])
            .text()
            .contains("UID:GID")
    );
}
