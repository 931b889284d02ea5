//! Tests of WebDAV against an in-process cluster: the behavior that clients rely on, and the requests that
//! must be rejected.

use super::*;
use crate::files::Rights;

impl Rest {
    async fn dav(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &'static str) -> Reply {
        self.ask(method, &format!("/dav/{path}"), headers, body).await
    }

    async fn make_files(&self, paths: &[&'static str]) {
        for path in paths {
            self.put(path, *path).await;
        }
    }

    /// Returns the paths of all files, with their content.
    async fn tree(&self) -> Vec<(String, String)> {
        let files = self.get("/files").await.json();
        let mut tree = Vec::new();
        for file in files.as_array().unwrap() {
            let path = file["path"].as_str().unwrap().to_string();
            let reply = self
                .get(&format!("/download/{}", path.replace('é', "%C3%A9")))
                .await;
            tree.push((path, String::from_utf8_lossy(&reply.body).into_owned()));
        }
        tree
    }
}

fn tree(files: &[(&str, &str)]) -> Vec<(String, String)> {
    let owned = |(path, content): &(&str, &str)| (path.to_string(), content.to_string());
    files.iter().map(owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn move_replaces_only_its_destination() {
    let rest = Rest::start().await;
    rest.make_files(&["a/x/1", "a/x/2", "b/old", "c"]).await;
    let to = |destination| [("destination", destination), ("overwrite", "T")];
    let reply = rest.dav("MOVE", "a/x", &to("http://h/dav/b/"), "").await;
    assert_eq!(reply.status, 204, "{reply:?}");
    let moved = [("b/1", "a/x/1"), ("b/2", "a/x/2"), ("c", "c")];
    assert_eq!(rest.tree().await, tree(&moved));
    for (from, destination, status) in [
        ("b/1", "/dav/b", 403),
        ("b", "/dav/b/new", 403),
        ("b", "/dav/b", 403),
        ("b", "/dav/", 403),
        ("b/1", "/dav/none/1", 409),
        ("none", "/dav/d", 404),
        ("b/1", "/upload/d", 400),
    ] {
        for method in ["MOVE", "COPY"] {
            let reply = rest.dav(method, from, &to(destination), "").await;
            assert_eq!(
                reply.status, status,
                "{method} {from} to {destination}: {reply:?}"
            );
        }
    }
    let kept = [("destination", "/dav/c"), ("overwrite", "F")];
    assert_eq!(
        rest.dav("MOVE", "b/1", &kept, "").await.failure(),
        (412, "exists".into())
    );
    assert_eq!(rest.dav("DELETE", "", &[], "").await.status, 403);
    assert_eq!(rest.tree().await, tree(&moved));
    assert_eq!(rest.dav("MOVE", "b", &to("/dav/c"), "").await.status, 204);
    assert_eq!(rest.tree().await, tree(&[("c/1", "a/x/1"), ("c/2", "a/x/2")]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tree_is_copied_whole_and_deleted_whole() {
    let rest = Rest::start().await;
    let large: String = "0123456789".repeat(300_000);
    rest.make_files(&["a/x/1", "a/x/y/2", "b/old"]).await;
    rest.put("a/large", large.clone()).await;
    let reply = rest.dav("COPY", "a/", &[("destination", "/dav/b")], "").await;
    assert_eq!(reply.status, 204, "{reply:?}");
    let both = [("a/large", &*large), ("a/x/1", "a/x/1"), ("a/x/y/2", "a/x/y/2")];
    let copied = both.map(|(path, content)| (path.replacen('a', "b", 1), content));
    let copied: Vec<(&str, &str)> = copied
        .iter()
        .map(|(path, content)| (path.as_str(), *content))
        .collect();
    assert_eq!(rest.tree().await, tree(&[&both[..], &copied].concat()));
    assert_eq!(rest.get("/status").await.json()["copies"], json!([]));
    assert_eq!(rest.dav("DELETE", "a/", &[("depth", "0")], "").await.status, 400);
    assert_eq!(rest.dav("DELETE", "a/", &[], "").await.status, 204);
    assert_eq!(rest.tree().await, tree(&copied));
    assert_eq!(rest.dav("DELETE", "b", &[], "").await.status, 204);
    let state = rest.state();
    state
        .until("all of it is freed", |state| {
            state.inodes() == 1 && state.chunk_count() == 0
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_source_leaves_no_copy() {
    let rest = Rest::start().await;
    for number in 0..700 {
        rest.put(&format!("from/{}/{number}", number % 7), "x").await;
    }
    let mut copied = 0;
    for round in 0..20 {
        let from = format!("round-{round}");
        let destination = format!("/dav/{from}");
        rest.dav("COPY", "from", &[("destination", &destination)], "")
            .await;
        let onto = [("destination", "/dav/copy")];
        let copying = rest.dav("COPY", &from, &onto, "");
        let removing = async {
            tokio::time::sleep(Duration::from_millis(round * 2)).await;
            rest.dav("DELETE", &from, &[], "").await
        };
        let (copy, removed) = tokio::join!(copying, removing);
        assert_eq!(removed.status, 204);
        let files = rest
            .get("/files?prefix=copy/")
            .await
            .json()
            .as_array()
            .unwrap()
            .len();
        let expected = if copy.status < 300 { 700 } else { 0 };
        assert_eq!(files, expected, "{copy:?}");
        copied += usize::from(expected > 0);
        rest.dav("DELETE", "copy", &[], "").await;
    }
    println!("{copied} of 20 copies were complete before");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_applies_on_every_route() {
    let rest = Rest::start().await;
    rest.make_files(&["doc", "other"]).await;
    let body = "<D:lockinfo xmlns:D='DAV:'><D:lockscope><D:exclusive/></D:lockscope><D:locktype><D:write/></D:locktype>\
        <D:owner>Ann</D:owner></D:lockinfo>";
    let locked = rest.dav("LOCK", "doc", &[("timeout", "Second-100")], body).await;
    assert_eq!(locked.status, 200, "{locked:?}");
    let token = locked.header("lock-token").to_string();
    let shown = [("if", &*format!("({token})"))];
    let locked_out = (423, "locked".to_string());
    assert_eq!(rest.dav("LOCK", "doc", &[], body).await.failure(), locked_out);
    let refused = rest.dav("PUT", "doc", &[], "2").await;
    assert_eq!(refused.failure(), locked_out);
    assert!(
        refused.json()["message"]
            .as_str()
            .unwrap()
            .contains("'doc' is locked by Ann")
    );
    assert_eq!(
        rest.ask("PUT", "/upload/doc", &[], "2").await.failure(),
        locked_out
    );
    assert_eq!(
        rest.ask("DELETE", "/upload/doc", &[], "").await.failure(),
        locked_out
    );
    let onto = [("destination", "/dav/doc")];
    assert_eq!(rest.dav("MOVE", "other", &onto, "").await.failure(), locked_out);
    assert_eq!(rest.dav("PUT", "doc", &shown, "3").await.status, 204);
    let listed = rest.dav("PROPFIND", "", &[("depth", "1")], "").await;
    let listed = String::from_utf8_lossy(&listed.body).into_owned();
    assert!(
        listed.contains(">Ann</owner>") && listed.matches("<D:activelock>").count() == 1,
        "{listed}"
    );
    // Editors save by replacing the file. The lock stays on the path.
    let both = [onto[0], ("if", &*format!("</dav/doc> ({token})"))];
    assert_eq!(rest.dav("MOVE", "other", &both, "").await.status, 204);
    assert_eq!(rest.dav("PUT", "doc", &[], "4").await.failure(), locked_out);
    assert_eq!(rest.dav("LOCK", "doc", &shown, "").await.status, 200);
    assert_eq!(
        rest.dav("UNLOCK", "doc", &[("lock-token", "<urn:uuid:1>")], "")
            .await
            .status,
        409
    );
    assert_eq!(
        rest.dav("UNLOCK", "doc", &[("lock-token", &token)], "")
            .await
            .status,
        204
    );
    assert_eq!(
        rest.dav("PUT", "doc", &shown, "5").await.status,
        412,
        "the lock has ended"
    );
    assert_eq!(rest.dav("PUT", "doc", &[], "5").await.status, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_are_set_together_and_stay_with_the_file() {
    let rest = Rest::start().await;
    rest.make_files(&["f"]).await;
    let set = "<D:propertyupdate xmlns:D='DAV:' xmlns:Z='urn:schemas-microsoft-com:' xmlns:x='urn:x'><D:set><D:prop>\
        <Z:Win32LastModifiedTime>Sun, 06 Nov 1994 08:49:37 GMT</Z:Win32LastModifiedTime><x:a>1</x:a></D:prop></D:set>\
        </D:propertyupdate>";
    let reply = rest.dav("PROPPATCH", "f", &[], set).await;
    assert!(
        String::from_utf8_lossy(&reply.body).contains("200 OK"),
        "{reply:?}"
    );
    assert_eq!(
        rest.get("/download/f").await.header("last-modified"),
        "Sun, 06 Nov 1994 08:49:37 GMT"
    );
    let mixed = "<D:propertyupdate xmlns:D='DAV:' xmlns:x='urn:x'><D:remove><D:prop><x:a/></D:prop></D:remove>\
        <D:set><D:prop><D:getetag>1</D:getetag></D:prop></D:set></D:propertyupdate>";
    let reply = rest.dav("PROPPATCH", "f", &[], mixed).await;
    let text = String::from_utf8_lossy(&reply.body).into_owned();
    assert!(
        text.contains("403 Forbidden") && text.contains("424 Failed Dependency"),
        "{text}"
    );
    rest.dav("PUT", "f", &[("x-oc-mtime", "784111778")], "new").await;
    rest.dav("COPY", "f", &[("destination", "/dav/g")], "").await;
    rest.dav("MOVE", "g", &[("destination", "/dav/h")], "").await;
    let ask = "<D:propfind xmlns:D='DAV:'><D:prop><x:a xmlns:x='urn:x'/><D:none/></D:prop></D:propfind>";
    for file in ["f", "h"] {
        let reply = rest.dav("PROPFIND", file, &[("depth", "0")], ask).await;
        let text = String::from_utf8_lossy(&reply.body).into_owned();
        assert!(
            text.contains("<a xmlns=\"urn:x\">1</a>") && text.contains("404 Not Found"),
            "{file}: {text}"
        );
        let mtime = rest.get(&format!("/download/{file}")).await;
        assert_eq!(
            mtime.header("last-modified"),
            "Sun, 06 Nov 1994 08:49:38 GMT",
            "{file}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_found_in_the_other_form_of_unicode() {
    let rest = Rest::start().await;
    rest.make_files(&["caf%C3%A9/f"]).await;
    let decomposed = "cafe%CC%81";
    assert_eq!(
        rest.dav("GET", &format!("{decomposed}/f"), &[], "").await.status,
        200
    );
    assert_eq!(
        rest.dav("PUT", &format!("{decomposed}/g"), &[], "2").await.status,
        201
    );
    assert_eq!(rest.dav("MKCOL", decomposed, &[], "").await.status, 405);
    assert_eq!(
        rest.tree().await,
        tree(&[("café/f", "caf%C3%A9/f"), ("café/g", "2")])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn normalization_stays_in_permitted_directory() {
    let rest = Rest::start().await;
    rest.make_files(&["cafe%CC%81/f"]).await;
    let permitted = Name::new("café".as_bytes().to_vec()).unwrap();
    let request = Request::get("/dav/caf%C3%A9/f")
        .extension(Rights::unchecked(&[permitted]))
        .body(Body::empty())
        .unwrap();
    let reply = read(rest.send(request).await).await;
    assert_eq!(reply.failure(), (403, "not_permitted".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_honours_depth_and_fails_atomically() {
    let rest = Rest::start().await;
    rest.make_files(&["a/b/c/f", "a/g"]).await;
    for (depth, count) in [(Some("0"), 1), (Some("1"), 3), (Some("infinity"), 5), (None, 5)] {
        let headers: Vec<(&str, &str)> = depth.map(|depth| ("depth", depth)).into_iter().collect();
        let reply = rest.dav("PROPFIND", "a", &headers, "").await;
        let text = String::from_utf8_lossy(&reply.body).into_owned();
        assert_eq!(text.matches("<D:response>").count(), count, "{depth:?}: {text}");
    }
    assert_eq!(rest.dav("PROPFIND", "a", &[("depth", "2")], "").await.status, 400);
    assert_eq!(rest.dav("PROPFIND", "a/none", &[], "").await.status, 404);
    let page = rest.dav("GET", "a/", &[], "").await;
    assert!(String::from_utf8_lossy(&page.body).contains("<a href=\"/dav/a/b/\">b/</a>"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_file_is_described_as_after_an_upload() {
    let rest = Rest::start().await;
    let reply = rest.dav("PUT", "new", &[], "1").await;
    assert_eq!((reply.status, reply.header("location")), (201, "/download/new"));
    assert_eq!(
        (&reply.json()["path"], &reply.json()["size"]),
        (&json!("new"), &json!(1))
    );
    assert_eq!(rest.dav("PUT", "new", &[], "2").await.status, 204);
}
