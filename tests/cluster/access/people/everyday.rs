//! What ordinary clients add to a credential or a name: other encodings, cookies, origins and spaces.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_tests::http::{Http, Reply};
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::{Credential, add_staff, add_user, keys_of, share, text};

const FILE: &str = "/dav/home/anna/file";

fn ask(node: &Http, method: &str, path: &str, headers: &[(&str, &str)]) -> Reply {
    node.clone().without_token().ask_with(method, path, headers, "")
}

#[test]
fn credentials_work_beside_what_clients_add() {
    let sandbox = Sandbox::light("people-credentials");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let login = add_user(node, &json!({"name": "anna"}), "Grüne Wiese §7");
    let cookie = login.1.as_str();
    let password = &format!("Basic {}", BASE64_STANDARD.encode(b"anna:Gr\xfcne Wiese \xa77"));
    let of_proxy = &Credential::password("gate", "word of the proxy").1;
    let fields = json!({"name": "old", "scope": "read", "directory": "/"}).to_string();
    let token: Value = node.post("/tokens", fields).expect(&[201]).json();
    let revoked = &Credential::password("any", &text(&token, "token")).1;
    let stale = &format!("quorumfs_token={}", text(&token, "token"));
    node.delete(&format!("/tokens/{}", text(&token, "id")))
        .expect(&[200, 204]);
    let crowded = &format!("city=Köln; screen=27\"; {stale}; {cookie}");
    let foreign = ("sec-fetch-site", "cross-site");
    let upload = "/upload/home/anna/file";
    for (status, method, path, headers) in [
        (201, "PUT", FILE, &[("authorization", password.as_str())][..]),
        (200, "GET", FILE, &[("cookie", crowded)]),
        (200, "GET", "/login", &[("cookie", crowded)]),
        (
            200,
            "GET",
            FILE,
            &[("cookie", cookie), ("authorization", of_proxy)],
        ),
        (
            200,
            "GET",
            FILE,
            &[("cookie", stale), ("authorization", password)],
        ),
        (
            401,
            "GET",
            FILE,
            &[("cookie", stale), ("authorization", of_proxy)],
        ),
        (
            401,
            "GET",
            FILE,
            &[("cookie", cookie), ("authorization", revoked)],
        ),
        (204, "PUT", FILE, &[foreign, ("authorization", password)]),
        (
            207,
            "PROPFIND",
            FILE,
            &[foreign, ("authorization", password), ("depth", "0")],
        ),
        (403, "PUT", FILE, &[foreign, ("cookie", cookie)]),
        (
            403,
            "PUT",
            FILE,
            &[foreign, ("cookie", cookie), ("authorization", of_proxy)],
        ),
        (403, "POST", upload, &[foreign, ("authorization", password)]),
    ] {
        assert_eq!(
            ask(node, method, path, headers).status,
            status,
            "{method} {path} {headers:?}"
        );
    }
    // The exemption of PUT rests on this.
    let preflight = ask(node, "OPTIONS", FILE, &[foreign, ("authorization", password)]);
    assert_eq!(preflight.header("access-control-allow-origin"), None);

    for (challenge, path, headers) in [
        ("Basic", FILE, &[("authorization", revoked.as_str())][..]),
        ("Basic", FILE, &[("authorization", "Bearer nonsense")]),
        ("Basic", FILE, &[("cookie", stale)]),
        ("Basic", FILE, &[("sec-fetch-site", "none")]),
        (
            "Bearer",
            FILE,
            &[("cookie", stale), ("sec-fetch-site", "same-origin")],
        ),
        ("Bearer", "/files", &[("authorization", revoked)]),
    ] {
        let reply = ask(node, "GET", path, headers).expect(&[401]);
        let offered = reply.header("www-authenticate").unwrap_or_default();
        assert!(offered.starts_with(challenge), "{path} {headers:?}: {offered}");
    }

    let link = share(
        &login,
        node,
        "home/anna/file",
        &json!({"password": "Grüne Wiese §7 \r"}),
    );
    let unlocked = ask(node, "GET", &link, &[("authorization", password)]).expect(&[200]);
    let cookie = unlocked
        .header("set-cookie")
        .and_then(|all| all.split(';').next());
    let cookies = format!("city=Köln; {}", cookie.expect("a cookie"));
    ask(node, "GET", &link, &[("cookie", &cookies)]).expect(&[200]);
}

#[test]
fn folders_are_found_despite_spaces_and_short_names() {
    let sandbox = Sandbox::light("people-names");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let node = cluster.http(1);
    let [anna, _] = add_staff(node);
    let group = json!({"name": "hr", "directory": " teams/hr \r"});
    node.post("/groups", group.to_string()).expect(&[201]);
    node.ask("PUT", "/groups/hr/members/anna", "").expect(&[200, 204]);
    for (typed, meant) in [("teams/hr ", "teams/hr"), ("odd /", "odd ")] {
        let fields = json!({"name": typed, "scope": "write", "directory": typed});
        let token: Value = node.post("/tokens", fields.to_string()).expect(&[201]).json();
        assert_eq!(token["directory"], meant);
    }

    let fields = json!({"name": "backup", "scope": "write", "s3": true}).to_string();
    let token: Value = anna.ask(node, "POST", "/tokens", &fields).expect(&[201]).json();
    assert!(text(&token, "warning").ends_with(" hr-s3alias"), "{token}");
    let s3 = cluster.s3(1).with_keys(keys_of(&token));
    s3.put("/hr-s3alias/file", "text").expect(&[200]);
    let source = [("x-amz-copy-source", "hr-s3alias/file")];
    s3.ask("PUT", "/hr/copy", &source, "").expect(&[200]);
    assert_eq!(node.get("/download/teams/hr/copy").text(), "text");
    assert_eq!(s3.get("/hr-s3alias").element("Name"), "hr-s3alias");
    assert_eq!(s3.get("/").elements("Name"), ["anna", "hr", "office"]);
}
