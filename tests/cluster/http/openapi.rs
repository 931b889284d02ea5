//! Sends requests generated from the OpenAPI document. No endpoint may return a server error or an
//! undocumented response.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use quorumfs_tests::environment::tool;
use quorumfs_tests::{Cluster, Random, Sandbox};
use serde_json::Value;

/// The statuses that indicate a server bug. The documented ones are excluded: an unsupported method (501), an
/// unreachable node or leader (503), and a full disk (507).
const CONFIGURATION: &str = r#"
[checks.not_a_server_error]
expected-statuses = ["2xx", "3xx", "4xx", 501, 503, 507]
"#;
/// The checks applied to each response. Requests outside the schema need not be rejected, because an extra
/// query parameter is harmless.
const CHECKS: &str =
    "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance";
/// How long to send generated requests, in seconds.
const LIMIT_S: &str = "60";

/// The document is generated from the declarations, so this also finds an endpoint that has no handler.
#[test]
fn each_path_serves_exactly_its_documented_methods() {
    let sandbox = Sandbox::light("methods");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let http = cluster.http(1);
    let document: Value = http.get("/openapi.json").json();
    let paths = document["paths"].as_object().expect("paths");
    assert!(paths.contains_key("/upload/{path}") && paths.contains_key("/login"));
    for (path, operations) in paths {
        let operations = operations.as_object().expect("operations");
        let mut documented: BTreeSet<String> =
            operations.keys().map(|method| method.to_uppercase()).collect();
        if documented.contains("GET") {
            documented.insert("HEAD".into());
        }
        if path == "/" {
            // For WebDAV clients.
            documented.insert("OPTIONS".into());
        }
        let refusal = http
            .ask("PATCH", &path.replace(['{', '}'], ""), "")
            .expect(&[405]);
        let allowed = refusal.header("allow").expect("the allowed methods");
        let served: BTreeSet<String> = allowed.split(',').map(|method| method.trim().into()).collect();
        assert_eq!(served, documented, "{path}");
    }
}

#[test]
fn made_up_requests_are_answered_as_the_document_says() {
    let Some(program) = tool("schemathesis") else {
        return;
    };
    let sandbox = Sandbox::light("openapi");
    let mut random = Random::announced();
    let secret = sandbox.path("secret");
    fs::write(&secret, "the cluster's own secret").expect("write the secret");
    let secret = secret.to_str().expect("UTF-8");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&["--secret-file", secret])
        .guarded()
        .start();
    let token = fs::read_to_string(cluster.data_directory(2).join("admin-token")).expect("read the token");
    let cookie = format!("Cookie: quorumfs_token={}", token.trim());
    let configuration = sandbox.path("schemathesis.toml");
    fs::write(&configuration, CONFIGURATION).expect("write the configuration");
    let run = |what: &[&str], seed: u64| {
        let output = Command::new("timeout")
            .args(["-k", "5", "300"])
            .arg(&program)
            .arg("--config-file")
            .arg(&configuration)
            .args([
                "--no-color",
                "run",
                "--seed",
                &seed.to_string(),
                "--max-time",
                LIMIT_S,
                "--request-timeout",
                "20",
                "--warnings",
                "off",
            ])
            .args([
                "--checks",
                CHECKS,
                "--header",
                "Authorization: Bearer the cluster's own secret",
                "--header",
                &cookie,
            ])
            .args(what)
            .arg(format!("http://{}/openapi.json", cluster.http(2).address()))
            .current_dir(sandbox.path(""))
            .output()
            .expect("run schemathesis");
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{what:?}: {said}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        for line in said
            .lines()
            .filter(|line| line.contains("test cases:") || line.contains("generated"))
        {
            eprintln!("measured: {}", line.trim());
        }
    };
    let seed = random.number() % (1 << 32);
    // Removing random members would leave no cluster for the remaining requests.
    // Adding a random path as a disk could write outside the sandbox.
    // A random webhook would make the node contact other machines.
    run(
        &[
            "--exclude-path",
            "/membership/remove",
            "--exclude-path",
            "/disks/add",
            "--exclude-operation-id",
            "put_webhook",
        ],
        seed,
    );
    cluster.wait_at_rest();
    run(
        &[
            "--include-path",
            "/membership/remove",
            "--phases",
            "examples,coverage",
        ],
        seed,
    );
    for slot in cluster.slots() {
        assert!(cluster.ended(slot).is_none(), "node {slot} has ended");
    }
}
