//! Tests of `GET /files`.

use std::sync::atomic::Ordering;

use super::*;

fn paths(listing: &Value) -> Vec<String> {
    let entries = listing.as_array().unwrap().iter();
    entries
        .map(|entry| entry["path"].as_str().unwrap().to_string())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_tree_is_an_empty_array() {
    let rest = Rest::start().await;
    let reply = rest.get("/files").await;
    assert_eq!((reply.status, reply.body.as_ref()), (200, &b"[]"[..]));
    assert_eq!(rest.get("/files?prefix=no/such/").await.json(), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tree_is_listed_in_the_order_of_its_paths() {
    let rest = Rest::start().await;
    for path in ["a/x", "a.txt", "a0", "b/c/d", "b/c!", "%ff"] {
        rest.put(path, "12345").await;
    }
    rest.link_to("link", "a/x").await;
    let listing = rest.get("/files").await.json();
    let expected = ["a.txt", "a/x", "a0", "b/c!", "b/c/d", "link", "\u{fffd}"];
    assert_eq!(paths(&listing), expected);
    assert_eq!(listing[6]["path_encoded"], "%FF");
    assert_eq!(listing[5]["kind"], "symlink");
    let file = &listing[1];
    assert_eq!(
        (&file["size"], &file["kind"], &file["mode"]),
        (&json!(5), &json!("file"), &json!("0644"))
    );
    assert!(file["inode"].is_u64() && file["etag"].is_string());
    assert!(file["mtime"].as_str().unwrap().starts_with("20"), "{file}");

    let level = rest.get("/files?recursive=false&prefix=b/").await.json();
    assert_eq!(paths(&level), ["b/c", "b/c!"]);
    assert_eq!(level[0]["kind"], "directory");
    assert_eq!(
        paths(&rest.get("/files?prefix=a").await.json()),
        ["a.txt", "a/x", "a0"]
    );
    assert_eq!(
        paths(&rest.get("/files?kind=directory").await.json()),
        ["a", "b", "b/c"]
    );
    assert_eq!(paths(&rest.get("/files?prefix=link/").await.json()), [""; 0]);
    assert_eq!(
        rest.get("/files?limit=none").await.failure(),
        (400, "invalid_parameter".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_follow_their_links() {
    let rest = Rest::start().await;
    let mut expected = Vec::new();
    for n in 0..25 {
        let path = format!("p/{}/{n}", n % 4);
        rest.put(&path, "").await;
        expected.push(path);
    }
    expected.sort();
    let mut listed = Vec::new();
    let mut next = Some("/files?limit=4&prefix=p/".to_string());
    let mut pages = 0;
    while let Some(uri) = next {
        let reply = rest.get(&uri).await;
        pages += 1;
        listed.extend(paths(&reply.json()));
        let link = reply.header("link");
        next = link
            .strip_prefix('<')
            .and_then(|link| link.strip_suffix(">; rel=\"next\""))
            .map(str::to_string);
        assert_eq!(
            reply.header("x-next-after"),
            if next.is_some() {
                listed.last().unwrap()
            } else {
                ""
            }
        );
    }
    assert_eq!(listed, expected);
    assert_eq!(pages, 7, "no empty page at the end");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_begins_after_the_path_that_the_last_one_gave() {
    let rest = Rest::start().await;
    for path in ["a/%C3%A9", "a/with%20space", "a-b/1", "z"] {
        rest.put(path, "").await;
    }
    rest.make(InodeNumber::ROOT, "empty", NewKind::Directory).await;
    let mut uri = "/files?limit=1".to_string();
    for expected in ["a-b/1", "a/with space", "a/é", "z"] {
        let reply = rest.get(&uri).await;
        assert_eq!(paths(&reply.json()), [expected]);
        let after = reply.header("x-next-after");
        assert_eq!(after.is_empty(), expected == "z");
        uri = format!("/files?limit=1&after={after}");
    }
    assert_eq!(rest.get("/files?prefix=nothing").await.json(), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_directory_is_read_once_for_all_pages() {
    let rest = Rest::start().await;
    let directory = rest.make(InodeNumber::ROOT, "d", NewKind::Directory).await;
    let count = 3000;
    for number in 0..count {
        rest.make(directory, &format!("{number:04}"), NewKind::File).await;
    }
    let mut listed = Vec::new();
    while listed.len() < count {
        let after = listed.last().cloned().unwrap_or_default();
        let page = paths(
            &rest
                .get(&format!("/files?dir=d&limit=500&after={after}"))
                .await
                .json(),
        );
        assert_eq!(page.len(), 500);
        listed.extend(page);
    }
    assert_eq!(
        listed,
        Vec::from_iter((0..count).map(|number| format!("d/{number:04}")))
    );
    // Once for its name and once for its attributes, and a few beyond the end of each page.
    let read = rest.state().listed_entries.load(Ordering::SeqCst);
    assert!(read < 2 * count as u64 + 100, "{read} entries were read");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_page_of_a_large_directory_is_current() {
    let rest = Rest::start().await;
    for number in 10..40 {
        rest.put(&format!("d/{number}"), "").await;
    }
    let uri = "/files?prefix=d/&after=d/37";
    assert_eq!(paths(&rest.get(uri).await.json()), ["d/38", "d/39"]);
    for path in ["d/38.%FF", "d/380/x", "d/380.x"] {
        rest.put(path, "").await;
    }
    assert_eq!(rest.ask("DELETE", "/upload/d/39", &[], "").await.status, 204);
    let expected = ["d/38", "d/38.\u{fffd}", "d/380.x", "d/380/x"];
    assert_eq!(paths(&rest.get(uri).await.json()), expected);
    // This changes a listed subdirectory, and leaves the keys of `d` valid.
    rest.put("d/380/y", "").await;
    let page = rest.get("/files?dir=d&after=d/38.%FF&limit=1").await.json();
    assert_eq!((&page[0]["path"], &page[0]["size"]), (&json!("d/380"), &json!(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_pattern_is_rejected() {
    let rest = Rest::start().await;
    for levels in [250, 5_000] {
        let pattern = format!("{}{}", "%7Ba,".repeat(levels), "%7D".repeat(levels));
        assert_eq!(rest.get(&format!("/files?glob={pattern}")).await.status, 400);
    }
}
