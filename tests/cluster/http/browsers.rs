//! Colleagues and outsiders, whose browsers do not trust the cluster's CA.

use std::fs;
use std::process::Command;

use quorumfs_tests::environment::{HANG, binary, tool, wait_for};
use quorumfs_tests::process::ManagedProcess;
use quorumfs_tests::shell::FAILS;
use quorumfs_tests::{Browser, Cluster, Sandbox, shell};

use crate::manual::examples::{guest_proxy_recipe, proxy_recipe};

/// Creates the cluster's certificates, and a CA that stands for a public one. Like those, it signs through an
/// intermediate, and only for servers. Both certificates of the node have the name `localhost`.
const CERTIFICATES: &str = r#"
quorumfs tls init; quorumfs tls node localhost 127.0.0.1
new() { name=$1; shift; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 20 \
    -subj /CN=$name -keyout $name.key -out $name.pem "$@"; }
new root
new intermediate -CA root.pem -CAkey root.key
for name in first second; do
    new $name -CA intermediate.pem -CAkey intermediate.key -addext basicConstraints=CA:FALSE \
        -addext extendedKeyUsage=serverAuth -addext 'subjectAltName=DNS:*.example.org,DNS:localhost'
    cat intermediate.pem >>$name.pem
done
cp first.pem fullchain.pem; cp first.key privkey.pem"#;

pub(super) fn run(sandbox: &Sandbox, script: &str) -> String {
    let output = shell(&format!(
        r#"cd '{}'; export no_proxy='*' PATH="$(dirname '{}'):$PATH"
        {FAILS}
        {script}"#,
        sandbox.folder().display(),
        binary("quorumfs").display()
    ));
    output.trim().to_string()
}

fn port_of(address: &str) -> &str {
    address.rsplit_once(':').expect("an address has a port").1
}

/// Returns a cluster that is not running yet.
fn cluster(sandbox: &Sandbox, nodes: usize) -> Cluster<'_> {
    run(sandbox, &format!("exec 2>&1{CERTIFICATES}"));
    let [ca, certificate, key] =
        ["ca", "localhost", "localhost-key"].map(|name| sandbox.path(format!("quorumfs-tls/{name}.pem")));
    let builder = Cluster::builder(sandbox).nodes(nodes).for_faults();
    builder.tls(&ca, &certificate, &key).build()
}

fn node_command(sandbox: &Sandbox, cluster: &Cluster<'_>) -> Command {
    let mut command = cluster.command(1);
    command.arg("--http-cert").arg(sandbox.path("fullchain.pem"));
    command.arg("--http-key").arg(sandbox.path("privkey.pem"));
    command
}

/// Runs a script in which `quorumfs` uses the name that both certificates have.
fn administer(sandbox: &Sandbox, cluster: &Cluster<'_>, script: &str) -> String {
    let settings = format!(
        "QUORUMFS_NODE=localhost:{} QUORUMFS_TLS_CA=quorumfs-tls/ca.pem QUORUMFS_TOKEN_FILE='{}/admin-token'",
        port_of(cluster.http(1).address()),
        cluster.data_directory(1).display()
    );
    run(sandbox, &format!("export {settings}\n{script}"))
}

/// Starts nginx with the manual's recipe. Parameters of `listen` may follow the address.
pub(super) fn start_proxy(
    sandbox: &Sandbox,
    nginx: Command,
    listen: &str,
    nodes: [&str; 3],
) -> ManagedProcess {
    start_proxy_with(&proxy_recipe(), sandbox, nginx, listen, nodes)
}

fn start_proxy_with(
    recipe: &str,
    sandbox: &Sandbox,
    mut nginx: Command,
    listen: &str,
    nodes: [&str; 3],
) -> ManagedProcess {
    let address = listen.split_once(' ').map_or(listen, |(address, _)| address);
    let here = sandbox.folder().display().to_string();
    let server = recipe
        .replace("listen 443", &format!("listen {listen}"))
        .replace("/etc/letsencrypt/live/files.example.org", &here)
        .replace("/etc/quorumfs/node-tls", &format!("{here}/quorumfs-tls"))
        .replace("a:8081", nodes[0])
        .replace("b:8081", nodes[1])
        .replace("c:8081", nodes[2]);
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path {here}/nginx-{kind};"));
    let settings = format!(
        "daemon off; master_process off; pid {here}/nginx.pid; error_log stderr; events {{}}
        http {{ access_log {here}/access.log; {} {server} }}",
        temporary.concat()
    );
    fs::write(sandbox.path("nginx.conf"), settings).expect("write the settings");
    nginx.args(["-e", "stderr", "-c"]).arg(sandbox.path("nginx.conf"));
    let proxy = ManagedProcess::start("nginx", nginx, &sandbox.log_path("nginx"));
    wait_for("nginx listens", HANG, || {
        std::net::TcpStream::connect(address).is_ok()
    });
    proxy
}

/// Waits for a download, and then runs a script that checks it.
fn check_download(sandbox: &Sandbox, name: &str, script: &str) {
    let file = sandbox.path("downloads").join(name);
    wait_for(&format!("{name} has arrived"), HANG, || {
        file.metadata().is_ok_and(|file| file.len() > 0)
    });
    run(sandbox, &format!("{script}\nrm downloads/*"));
}

#[test]
fn links_work_directly_and_through_a_proxy() {
    let sandbox = Sandbox::light("links");
    let cluster = cluster(&sandbox, 1);
    let (Some(nginx), Some(browser)) = (
        tool("nginx"),
        Browser::trusting(&sandbox, &sandbox.path("root.pem")),
    ) else {
        return;
    };
    let node = cluster.http(1).address();
    let proxy = sandbox.address();
    let _nginx = start_proxy(&sandbox, Command::new(nginx), &proxy, [node; 3]);
    let administer = |script: &str| administer(&sandbox, &cluster, script);

    for (way, address) in [("direct", node), ("proxy", &proxy)] {
        let host = format!("files.example.org:{}", port_of(address));
        let public = format!("https://{host}");
        let mut command = node_command(&sandbox, &cluster);
        command.args(["--public-url", &public]);
        cluster.start_node_by(1, command);
        cluster.wait_ready();
        cluster.wait_feature_level();
        if address == node {
            // Together, the names exceed the longest URL that a node accepts.
            administer(
                r#"mkdir -p office/many; long=$(printf 'Договор%.0s' $(seq 17))
                for number in $(seq 100); do echo text >"office/many/$long $number+&%"; done
                quorumfs put office office 2>&1"#,
            );
            browser.open(&format!("http://{host}/browse/"));
            assert_eq!(
                browser.script("return location.href"),
                format!("{public}/browse/")
            );
        }

        // A colleague logs in, and uploads more than nginx accepts by default.
        let link = administer(&format!(
            "quorumfs token create {way} --scope write --directory office --link"
        ));
        let (page, token) = link.split_once("#token=").expect("the secret is in the fragment");
        assert_eq!(page, format!("{public}/browse/"));
        browser.open(&link);
        browser.wait_text("Log out");
        assert!(!browser.history().contains(token), "{}", browser.history());
        run(&sandbox, &format!("head -c 12M /dev/urandom >{way}.bin"));
        browser.fill("file", &sandbox.path(format!("{way}.bin")).display().to_string());
        browser.click(&format!("Actions for {way}.bin"));
        browser.click("Share");
        browser.click("Create link");
        browser.wait_text("The link works until");
        let share = browser.script("return document.querySelector('dialog input').value");
        let share = share.as_str().expect("a link");
        for share in [
            share,
            &administer(&format!("quorumfs share office/{way}.bin 2>/dev/null")),
        ] {
            assert!(share.starts_with(&format!("{public}/shared/")), "{share}");
        }

        browser.open(&format!("{page}office/many/"));
        browser.wait_text("100+&%");
        browser.click("Select all");
        browser.click("Download");
        check_download(
            &sandbox,
            "many.zip",
            "LC_ALL=C.UTF-8 bsdtar -xf downloads/many.zip; diff -r many office/many; rm -r many",
        );

        // The cookie is no use to another site.
        let forged = run(
            &sandbox,
            &format!(
                "for origin in {public} https://other.example.org; do
                curl -sS --cacert root.pem --connect-to ::127.0.0.1: -b quorumfs_token={token} -H \"Origin: $origin\" \
                    -X POST -o /dev/null -w '%{{http_code}} ' {public}/shares/office/many; done"
            ),
        );
        assert_eq!(forged, "201 403");

        // An outsider has no cookie.
        browser.click("Log out");
        browser.wait_text("Paste the login link or token");
        browser.open(share);
        check_download(
            &sandbox,
            &format!("{way}.bin"),
            &format!("cmp {way}.bin downloads/{way}.bin"),
        );

        browser.open(page);
        browser.wait_text("Paste the login link or token");
        administer(&format!("quorumfs token revoke {way} 2>&1"));
        browser.open(&link);
        browser.wait_text("no longer valid");
        browser.assert_no_errors();
        let visited = browser.visited(&host);
        assert!(!visited.contains(token), "{visited}");
        if address == node {
            browser.open(&format!("https://{node}/"));
            browser.wait_text("ERR_CERT_AUTHORITY_INVALID");
        } else {
            run(
                &sandbox,
                &format!("grep -q /login access.log; ! grep {token} access.log"),
            );
        }
        cluster.kill(1);
    }
}

#[test]
fn links_and_drives_behind_a_proxy_outlive_each_node() {
    let Some(nginx) = tool("nginx") else { return };
    let sandbox = Sandbox::light("proxy-failover");
    let cluster = cluster(&sandbox, 3);
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_feature_level();
    let link = administer(
        &sandbox,
        &cluster,
        "echo text >file; quorumfs put file team/file >/dev/null 2>&1; quorumfs share team/file 2>/dev/null",
    );
    let link = &link[link.find("/shared/").expect("a link")..];
    let token = administer(
        &sandbox,
        &cluster,
        "quorumfs token create drive --scope write --directory team 2>/dev/null",
    );
    for slot in cluster.slots() {
        // A new proxy has not marked the node that has just returned as failed.
        let proxy = sandbox.address();
        let _nginx = start_proxy(
            &sandbox,
            Command::new(&nginx),
            &proxy,
            [1, 2, 3].map(|slot| cluster.http(slot).address()),
        );
        cluster.kill(slot);
        let curl = "curl -fsS --cacert root.pem --connect-to ::127.0.0.1:";
        let public = format!("https://files.example.org:{}", port_of(&proxy));
        let script = format!(
            "{curl} -u x:{token} -T file -o /dev/null {public}/dav/team/{slot}; {curl} {public}{link}"
        );
        assert_eq!(run(&sandbox, &script), "text");
        cluster.start_node(slot);
        cluster.wait_ready();
    }
}

#[test]
fn outsiders_reach_only_links_through_the_proxy() {
    let Some(nginx) = tool("nginx") else { return };
    let sandbox = Sandbox::light("proxy-guests");
    let cluster = cluster(&sandbox, 1);
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_feature_level();
    let administer = |script: &str| administer(&sandbox, &cluster, &format!("exec 2>/dev/null; {script}"));
    administer("echo text >file; quorumfs put file team/plan.txt");
    let token = administer("quorumfs token create drive --scope write --directory team");
    let proxy = sandbox.address();
    let public = format!("https://files.example.org:{}", port_of(&proxy));
    let [folder, inbox] = ["", "--upload 1MiB"].map(|option| {
        let link = administer(&format!("quorumfs share team {option}"));
        format!("{public}{}", &link[link.find("/shared/").expect("a link")..])
    });
    // Unless it chooses this address, a client is an outsider.
    let staff = "127.0.0.2";
    let recipe = guest_proxy_recipe().replace("192.168.1.0/24", staff);
    let nodes = [cluster.http(1).address(); 3];
    let _nginx = start_proxy_with(&recipe, &sandbox, Command::new(nginx), &proxy, nodes);

    let curl = "curl -sS --cacert root.pem --connect-to ::127.0.0.1: --path-as-is";
    let status = |words: &str| {
        run(
            &sandbox,
            &format!("{curl} -o /dev/null -w '%{{http_code}}' {words}"),
        )
    };
    assert_eq!(status(&format!("-T file '{inbox}'")), "201");
    assert_eq!(run(&sandbox, &format!("{curl} '{folder}?file=file'")), "text");

    // Even a valid token is of no use outside, and the node never sees these requests.
    let with_token = format!("-H 'Authorization: Bearer {token}'");
    for path in [
        "/",
        "/browse/",
        "/healthz",
        "/dav/team/file",
        "/download/team/file",
    ] {
        let request = format!("{with_token} {public}{path}");
        assert_eq!(status(&format!("--interface {staff} {request}")), "200", "{path}");
        assert_eq!(
            status(&format!("-H 'X-Forwarded-For: {staff}' {request}")),
            "404",
            "{path}"
        );
    }
    for path in [
        "/login",
        "/dav/../shared/a",
        "/dav/..%2Fassets/app.js",
        "/?/shared/",
    ] {
        let page = run(&sandbox, &format!("{curl} {with_token} '{public}{path}'"));
        assert!(
            page.contains("404 Not Found") && page.contains("nginx"),
            "{path}: {page}"
        );
    }

    if let Some(browser) = Browser::trusting(&sandbox, &sandbox.path("root.pem")) {
        browser.open(&folder);
        browser.click("plan.txt");
        check_download(&sandbox, "plan.txt", "cmp file downloads/plan.txt");
        browser.assert_no_errors();
    }
}

#[test]
fn the_second_certificate_is_chosen_and_reloaded() {
    let sandbox = Sandbox::light("second-certificate");
    let cluster = cluster(&sandbox, 1);
    let node = cluster.http(1).address();
    run(&sandbox, ": >fullchain.pem");
    let s3 = format!("localhost:{}", sandbox.port());
    let mut command = node_command(&sandbox, &cluster);
    command.args(["--s3", &s3]);
    cluster.start_node_by(1, command);
    cluster.wait_ready();
    let shown = |address: &str, name: &str| {
        let connect = format!("openssl s_client -connect {address} -servername {name} 2>/dev/null");
        run(&sandbox, &format!("{connect} | sed -n 's/^subject=CN *= *//p'"))
    };
    let own = shown(node, "unknown.example.com");
    assert!(own.contains("localhost"), "{own}");
    assert_eq!(shown(node, "files.example.org"), own);
    // The webhook gets every entry of this list.
    let problem = || {
        let status = administer(&sandbox, &cluster, "quorumfs --json status || true");
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        let problems = status["cluster_health"]["problems"].as_array().expect("a list");
        let found = problems
            .iter()
            .find(|found| found["code"] == "http_certificate_unusable");
        found.map_or(String::new(), |found| found["text"].to_string())
    };
    wait_for("the node has a problem", HANG, || {
        problem().contains("fullchain.pem: it has no certificate")
    });
    assert!(administer(&sandbox, &cluster, "quorumfs status").contains("it has no certificate"));
    run(&sandbox, "cp first.pem fullchain.pem");
    wait_for("the certificate is shown", HANG, || {
        shown(node, "files.example.org") == "first"
    });
    assert_eq!(shown(node, "localhost"), "first");
    administer(&sandbox, &cluster, "quorumfs ls /");
    assert_eq!(shown(&s3, "files.example.org"), "first");
    assert_eq!(shown(&s3, "localhost"), own);

    for (change, reason) in [
        (
            "head -c 900 second.pem >next; mv next fullchain.pem",
            "section end",
        ),
        ("cp second.pem fullchain.pem", "is not its key"),
        ("rm privkey.pem", "cannot read the TLS file"),
    ] {
        run(&sandbox, change);
        cluster.wait_log(1, reason, HANG);
        wait_for("the node has a problem", HANG, || problem().contains(reason));
        assert_eq!(shown(node, "files.example.org"), "first");
    }
    run(&sandbox, "cp second.key privkey.pem");
    wait_for("the renewed certificate is shown", HANG, || {
        shown(node, "files.example.org") == "second"
    });
    wait_for("the problem has ended", HANG, || problem().is_empty());

    // Only browsers are redirected.
    let plain = format!("curl -sS -w '%{{redirect_url}}' 'http://{node}/browse/a%20b/?view=grid'");
    assert!(run(&sandbox, &plain).contains("https_required"));
    assert_eq!(
        run(&sandbox, &format!("{plain} -H 'Accept: text/html'")),
        format!("https://{node}/browse/a%20b/?view=grid")
    );
}
