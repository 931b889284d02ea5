//! REST authorization with tokens, with certificates and without credentials.

use std::path::{Path, PathBuf};
use std::process::Command;

use quorumfs_tests::environment::binary;
use quorumfs_tests::http::Http;
use quorumfs_tests::{Cluster, Sandbox};
use serde::Deserialize;

/// The requests of the table, each with a body.
const REQUESTS: [(&str, &str, &str); 12] = [
    ("GET", "/healthz", ""),
    ("GET", "/", ""),
    ("GET", "/download/shared/file", ""),
    ("GET", "/download/private/file", ""),
    ("GET", "/files?prefix=shared/", ""),
    ("GET", "/files", ""),
    ("GET", "/status", ""),
    ("PUT", "/upload/shared/new", "new"),
    ("PUT", "/upload/private/new", "new"),
    ("PUT", "/quota/shared", r#"{"inodes": 1000}"#),
    ("POST", "/membership/replicas", r#"{"replicas": 3}"#),
    ("GET", "/tokens", ""),
];

/// For each caller, which of [`REQUESTS`] are allowed (`+`), rejected for lack of credentials (`?`), or
/// rejected for insufficient permissions (`-`).
const TABLE: [(&str, &str); 11] = [
    ("nobody", "++??????????"),
    ("token read", "++---++-----"),
    ("token write", "++---++-----"),
    ("token read /", "+++++++-----"),
    ("token write /", "+++++++++---"),
    ("token admin", "++++++++++++"),
    ("token read shared", "+++-+-------"),
    ("token write shared", "+++-+--+----"),
    ("certificate mount", "+++++++++???"),
    ("certificate node", "++++++++++++"),
    ("certificate admin", "++++++++++++"),
];

/// Runs `quorumfs` in `folder`, with the token in a file if one is given.
fn quorumfs(folder: &Path, token: Option<&Path>, arguments: &[&str]) -> String {
    let mut command = Command::new(binary("quorumfs"));
    if let Some(token) = token {
        command.env("QUORUMFS_TOKEN_FILE", token);
    }
    let output = command.current_dir(folder).args(arguments).output();
    let output = output.expect("run quorumfs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {said}");
    String::from_utf8(output.stdout).expect("text")
}

#[derive(Deserialize)]
struct Token {
    id: String,
    name: String,
}

#[test]
fn credentials_grant_only_their_scope() {
    let sandbox = Sandbox::light("authorization");
    let papers = sandbox.make_directory("papers");
    let tls = |arguments: &[&str]| quorumfs(&papers, None, &[&["tls", "--dir", "."], arguments].concat());
    tls(&["init"]);
    tls(&["node", "127.0.0.1", "localhost"]);
    tls(&["mount", "mount"]);
    tls(&["admin", "admin"]);
    let file = |name: &str| papers.join(name);
    let authority = file("ca.pem");
    let cluster = Cluster::builder(&sandbox)
        .tls(&authority, &file("127.0.0.1.pem"), &file("127.0.0.1-key.pem"))
        .start();
    let own = cluster.http(1);
    own.ask("PUT", "/upload/shared/file", "for all").expect(&[201]);
    own.ask("PUT", "/upload/private/file", "for few").expect(&[201]);

    let administrator = |slot: usize, arguments: &[&str]| {
        let common = ["--node", cluster.http(slot).address(), "--tls-ca", "ca.pem"];
        let token = cluster.data_directory(slot).join("admin-token");
        quorumfs(&papers, Some(&token), &[&common, arguments].concat())
    };
    let mut wrong = Vec::new();
    for (who, expected) in TABLE {
        let mut words = who.split(' ');
        let http = match (words.next(), words.next(), words.next()) {
            (Some("token"), Some(scope), directory) => {
                let mut arguments = vec!["token", "create", who, "--scope", scope];
                arguments.extend(directory.iter().flat_map(|directory| ["--directory", directory]));
                let token = papers.join(who.replace('/', "root"));
                std::fs::write(&token, administrator(1, &arguments)).expect("write");
                Http::over_tls(own.address(), &authority, None).with_token_in(token)
            }
            (Some("certificate"), Some(role), _) => {
                let name = if role == "node" { "127.0.0.1" } else { role };
                let both = [format!("{name}.pem"), format!("{name}-key.pem")];
                let both = both
                    .map(|name| std::fs::read(file(&name)).expect("read"))
                    .concat();
                let shown = papers.join(who);
                std::fs::write(&shown, both).expect("write");
                Http::over_tls(own.address(), &authority, Some(&shown))
            }
            _ => own.clone().without_token(),
        };
        let found: String = REQUESTS
            .iter()
            .map(|(method, path, body)| match http.ask(method, path, body).status {
                200..=299 => '+',
                401 => '?',
                403 => '-',
                other => panic!("{who}: {method} {path}: {other}"),
            })
            .collect();
        if found != expected {
            wrong.push(format!("{who}: {found}, not {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}\n{REQUESTS:#?}");

    // Every node knows the tokens. A revoked token is rejected, and a node's own token is valid only on that
    // node.
    cluster.wait_at_rest();
    let tokens: Vec<Token> = cluster.http(2).get("/tokens").expect(&[200]).json();
    assert_eq!(tokens.len(), 7);
    let revoked = tokens
        .iter()
        .find(|token| token.name == "token read")
        .expect("it is listed");
    administrator(3, &["token", "revoke", &revoked.id]);
    let show = |slot: usize, token: PathBuf| {
        let http = Http::over_tls(cluster.http(slot).address(), &authority, None).with_token_in(token);
        http.get("/status").status
    };
    assert_eq!(show(3, papers.join("token read")), 401);
    assert_eq!(show(3, papers.join("token write")), 200);
    assert_eq!(show(3, cluster.data_directory(1).join("admin-token")), 401);
    assert!(administrator(2, &["token", "list"]).contains("token write shared"));

    // A browser keeps a token in a cookie that scripts cannot read.
    let stranger = own.clone().without_token();
    stranger.get("/files?glob=%7B").expect(&[401]);
    stranger
        .ask("POST", "/login", r#"{"token": "qfs_wrong"}"#)
        .expect(&[401]);
    let token = std::fs::read_to_string(papers.join("token write")).expect("read");
    let login = stranger.ask("POST", "/login", &format!(r#"{{"token": "{}"}}"#, token.trim()));
    let cookie = login
        .expect(&[204])
        .header("set-cookie")
        .expect("a cookie")
        .to_string();
    assert!(
        cookie.contains("HttpOnly; SameSite=Strict") && cookie.contains("Secure"),
        "{cookie}"
    );
    let pair = cookie.split(';').next().expect("a cookie begins with its value");
    stranger.get_with("/status", ("cookie", pair)).expect(&[200]);

    // A client that forgets https:// gets an explanation.
    let plain = Http::new(own.address()).get("/status").expect(&[400]);
    assert!(plain.text().contains("begin with https://"));
}

#[test]
fn directory_token_cannot_reach_above() {
    let sandbox = Sandbox::light("token-directory");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let http = cluster.http(1);
    http.ask("PUT", "/upload/home/anna/letter", "text").expect(&[201]);
    let wanted = r#"{"name": "anna", "scope": "write", "directory": "home/anna"}"#;
    let made: serde_json::Value = http.post("/tokens", wanted).expect(&[201]).json();
    let bearer = format!("Bearer {}", made["token"].as_str().expect("a token"));
    let ask = |method: &str, path: &str, header: (&str, &str)| {
        let headers = [("Authorization", bearer.as_str()), header];
        http.clone().without_token().ask_with(method, path, &headers, "")
    };
    ask("DELETE", "/dav/home/anna/", ("Accept", "*/*")).expect(&[403]);
    ask("DELETE", "/upload/home/anna/letter", ("Accept", "*/*")).expect(&[204]);
    ask("DELETE", "/upload/home/anna", ("Accept", "*/*")).expect(&[403]);

    let lock = r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;
    let locked = http.ask("LOCK", "/dav/home/", lock).expect(&[200]);
    let token = locked.header("lock-token").expect("a lock token");
    ask("UNLOCK", "/dav/home/anna/", ("Lock-Token", token)).expect(&[403]);
    ask("LOCK", "/dav/home/anna/", ("If", &format!("({token})"))).expect(&[403]);
    http.ask_with("UNLOCK", "/dav/home/", &[("Lock-Token", token)], "")
        .expect(&[204]);
}

#[test]
fn slow_login_cannot_hold_connection() {
    use std::io::{Read as _, Write as _};

    let sandbox = Sandbox::light("slow-login");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let mut stream = std::net::TcpStream::connect(cluster.http(1).address()).expect("connect");
    stream
        .set_read_timeout(Some(std::time::Duration::from_secs(3)))
        .expect("set the timeout");
    stream
        .write_all(b"POST /login HTTP/1.1\r\nHost: node\r\nContent-Length: 1000\r\n\r\n")
        .expect("send the head");
    let mut status = [0; 12];
    assert!((0..20).any(|_| {
        let _ = stream.write_all(b" ");
        stream.read_exact(&mut status).is_ok()
    }));
    assert_eq!(&status, b"HTTP/1.1 408");
}
