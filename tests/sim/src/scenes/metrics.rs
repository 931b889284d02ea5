//! What a node says of its costs and of its interface.

use quorumfs_tests::Cluster;
use serde_json::Value;

use super::stage::stage;

#[test]
fn metrics_tradeoffs_tell_measured_from_estimated() {
    let sandbox = stage("metrics-tradeoffs");
    let cluster = Cluster::start(&sandbox);
    let leader = cluster.leader();
    let http = cluster.http(leader);
    let young: Value = http.get("/metrics/tradeoffs").expect(&[200]).json();
    assert_eq!(young["present"]["chunk_write"]["source"], "unknown");
    for number in 0..30 {
        http.post(&format!("/upload/{number}"), vec![1; 200_000])
            .expect(&[201]);
        http.get(&format!("/upload/{number}")).expect(&[200]);
    }
    let analysis: Value = http.get("/metrics/tradeoffs").expect(&[200]).json();
    let present = &analysis["present"];
    assert_eq!(
        (&present["copies"], &present["quorum"]),
        (&Value::from(3), &Value::from(2))
    );
    assert_eq!(present["tolerates"]["lost_for_ever"], 1);
    assert_eq!(present["small_write"]["source"], "measured");
    let micros = |setting: &Value, what: &str| setting[what]["p50_us"].as_u64().expect("known by now");
    assert!(micros(present, "small_write") > 0);
    let alternatives = analysis["alternatives"].as_array().expect("a list");
    for wanted in [5, 7] {
        let setting = alternatives.iter().find(|setting| setting["nodes"] == wanted);
        let setting = setting.unwrap_or_else(|| panic!("no {wanted} nodes"));
        assert_eq!(setting["small_write"]["source"], "estimated");
        assert!(micros(setting, "small_write") > 0);
        // Three copies, but a majority of the nodes at the least.
        let copies = f64::from((wanted / 2 + 1).max(3));
        assert_eq!(setting["space_factor"]["value"].as_f64(), Some(copies));
        assert_eq!(setting["tolerates"]["down_for_writes"], wanted / 2);
    }
    let unflushed = alternatives.iter().find(|setting| setting["flush"] == false);
    let unflushed = unflushed.expect("there is one without flushes");
    assert!(micros(unflushed, "small_write") <= micros(present, "small_write"));
    for advice in analysis["advice"].as_array().expect("a list") {
        for part in ["wish", "change", "gain", "cost"] {
            assert!(
                advice[part].as_str().is_some_and(|text| !text.is_empty()),
                "{advice}"
            );
        }
    }
}

#[test]
fn metrics_openapi_describes_what_is_served() {
    let sandbox = stage("metrics-openapi");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    let document: Value = http.get("/openapi.json").expect(&[200]).json();
    assert!(
        document["openapi"]
            .as_str()
            .is_some_and(|version| version.starts_with("3."))
    );
    http.post("/upload/x", "content").expect(&[201]);
    let paths = document["paths"].as_object().expect("an object");
    for (path, methods) in paths {
        assert!(
            methods.as_object().is_some_and(|methods| !methods.is_empty()),
            "{path}"
        );
        if methods.get("get").is_some() {
            let asked = path.replace("{path}", "x");
            let status = http.get(&asked).status;
            let described = &methods["get"]["responses"][status.to_string()];
            assert!(described.is_object(), "GET {asked}: {status} is not described");
        }
    }
    let codes = &document["components"]["schemas"]["ErrorBody"]["properties"];
    for field in ["code", "message", "hint"] {
        assert!(codes[field].is_object(), "{codes}");
    }
    let missing: Value = http.get("/upload/missing").expect(&[404]).json();
    assert_eq!(missing["code"], "not_found");
}
