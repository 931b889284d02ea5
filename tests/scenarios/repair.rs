//! Repair as an administrator sees it: corrupt replicas are detected, counted, reported and replaced, and
//! never served.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, wait_for, wait_until};
use quorumfs_tests::healing::{ask, assert_served, content_directory, damage, number, upload};
use quorumfs_tests::{Cluster, Random, scaled};
use serde_json::{Value, json};

use super::stage::stage;

/// Scrubs all stored data every second or two.
const BUSY_SCRUB: [&str; 4] = ["--scrub-mib-per-s", "2000", "--scrub-interval-s", "1"];
/// Settings with which the scrub reads almost nothing.
const IDLE_SCRUB: [&str; 4] = ["--scrub-mib-per-s", "1", "--scrub-interval-s", "3600"];

#[test]
fn p7_flipped_bits_are_found_and_repaired_within_one_coverage() {
    let sandbox = stage("repair-scrub");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).arguments(&BUSY_SCRUB).start();
    let count = scaled(1600).max(100);
    let lengths: Vec<u64> = (0..count).map(|_| (34 << 10) + random.below(200 << 10)).collect();
    let files = upload(&cluster, 1, "some/folder", lengths.into_iter(), &mut random);
    cluster.wait_at_rest();
    let hurt = 1 + random.below(3) as usize;
    let before = ask(&cluster, hurt, "/repair/status");
    assert_eq!(number(&before, "found_corrupt"), 0, "{before}");
    // Corrupt one chunk in a hundred, each in one place. Every file has one chunk.
    let mut chosen = BTreeSet::new();
    while (chosen.len() as u64) < (count / 100).max(3) {
        chosen.insert(random.below(count) as usize);
    }
    let began = Instant::now();
    for n in &chosen {
        let at = random.below(files[*n].2);
        damage(&cluster, hurt, &files[*n], at);
    }
    eprintln!("damaged {} of {count} in {:?}", chosen.len(), began.elapsed());
    let completed = number(&ask(&cluster, hurt, "/repair/status"), "scrub_passes_completed");
    let began = Instant::now();
    // Reads must be correct during repair. Only the scrub can find the corrupt chunks that are not read.
    for n in chosen.iter().step_by(2) {
        assert_served(&cluster, hurt, &files[*n..=*n]);
    }
    // The scrub pass in progress may be past some of the chunks; the next pass sees them all.
    wait_for("two coverages end", Duration::from_secs(60), || {
        number(&ask(&cluster, hurt, "/repair/status"), "scrub_passes_completed") >= completed + 2
    });
    let status = wait_until("all are repaired", Duration::from_secs(10), || {
        let status = ask(&cluster, hurt, "/repair/status");
        (number(&status, "under_repair") == 0).then_some(status)
    });
    eprintln!("after {:?}: {status}", began.elapsed());
    assert_eq!(number(&status, "found_corrupt"), chosen.len() as u64, "{status}");
    assert_eq!(number(&status, "repaired"), chosen.len() as u64, "{status}");
    assert_eq!(number(&status, "unrepairable_chunks"), 0, "{status}");
    assert!(number(&status, "verified_chunks") >= count, "{status}");
    for slot in cluster.slots().filter(|slot| *slot != hurt) {
        let other = ask(&cluster, slot, "/repair/status");
        assert_eq!(number(&other, "found_corrupt"), 0, "node {slot}: {other}");
    }
    cluster.wait_log(hurt, "failed its check", HANG);
    // The repaired replicas are intact: the node serves them while another node is down, and after a restart.
    let gone = hurt % 3 + 1;
    cluster.kill(gone);
    cluster.leader();
    assert_served(&cluster, hurt, &files);
    cluster.start_node(gone);
    cluster.restart(hurt);
    cluster.wait_ready();
    assert_served(&cluster, hurt, &files);
    let verified = ask(&cluster, hurt, "/repair/status");
    assert!(
        number(&verified, "scrub_passes_completed") >= completed + 2,
        "coverages are remembered across restarts: {verified}"
    );
}

#[test]
fn scrub_paces_small_files() {
    let sandbox = stage("repair-small");
    let slow = ["--scrub-mib-per-s", "1", "--scrub-interval-s", "1"];
    let cluster = Cluster::builder(&sandbox).arguments(&slow).start();
    upload(&cluster, 1, "f", (0..300).map(|_| 100), &mut Random::announced());
    cluster.wait_at_rest();
    // The scrub pass in progress may have started before most of the chunks existed.
    let completed = number(&ask(&cluster, 2, "/repair/status"), "scrub_passes_completed");
    let status = wait_until("a whole coverage", HANG, || {
        let status = ask(&cluster, 2, "/repair/status");
        (number(&status, "scrub_passes_completed") >= completed + 2).then_some(status)
    });
    assert_eq!(number(&status, "last_scrub_pass_chunks"), 300, "{status}");
    assert_eq!(number(&status, "scrub_pass_seconds"), 5, "{status}");
    let took_ms = number(&status, "last_scrub_pass_duration_ms");
    assert!((4000..6000).contains(&took_ms), "{status}");
}

#[test]
fn p7_read_repairs_corrupt_replica() {
    let sandbox = stage("repair-read");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).arguments(&IDLE_SCRUB).start();
    let files = upload(&cluster, 1, "f", (0..12).map(|_| 300 << 10), &mut random);
    cluster.wait_at_rest();
    // Corrupt the file on all nodes but one, so that some read hits a corrupt replica whichever node serves
    // it.
    let hurt: Vec<usize> = cluster.followers();
    for slot in &hurt {
        files
            .iter()
            .for_each(|file| damage(&cluster, *slot, file, 100_000));
    }
    for slot in cluster.slots() {
        for _ in 0..3 {
            assert_served(&cluster, slot, &files);
        }
    }
    wait_for("a copy that a read met is repaired", HANG, || {
        let repaired = |slot: &usize| number(&ask(&cluster, *slot, "/repair/status"), "repaired");
        hurt.iter().map(repaired).sum::<u64>() > 0
    });
    // Verifying a file finds its corrupt replicas even if they were never read.
    for (name, _, _) in &files {
        let verdict: Value = cluster
            .http(1)
            .post("/repair/verify", json!({ "file_path": name }).to_string())
            .expect(&[200])
            .json();
        assert!(
            ["healthy", "repaired"].contains(&verdict["state"].as_str().unwrap_or("")),
            "{verdict}"
        );
    }
    for slot in hurt {
        let status = wait_until("all are repaired", Duration::from_secs(20), || {
            let status = ask(&cluster, slot, "/repair/status");
            (number(&status, "repaired") == files.len() as u64).then_some(status)
        });
        assert_eq!(
            number(&status, "found_corrupt"),
            files.len() as u64,
            "each once: {status}"
        );
    }
}

#[test]
fn p7_verifying_a_file_tells_and_repairs() {
    let sandbox = stage("repair-verify");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).arguments(&IDLE_SCRUB).start();
    // One file with three chunks, and a small file whose data was inlined in the log.
    let files = upload(&cluster, 2, "dir", [(5 << 20) / 2, 5000].into_iter(), &mut random);
    cluster.wait_at_rest();
    let verify = |slot: usize, body: String| cluster.http(slot).post("/repair/verify", body);
    let of = |name: &str| json!({ "file_path": name }).to_string();
    for slot in cluster.slots() {
        for (name, _, length) in &files {
            let verdict: Value = verify(slot, of(name)).expect(&[200]).json();
            assert_eq!(verdict["state"], "healthy", "{verdict}");
            assert_eq!(verdict["size"], *length);
            assert_eq!(verdict["verified_to"], *length);
            assert_eq!(verdict["nodes"].as_array().expect("nodes").len(), 3, "{verdict}");
            let chunks = verdict["chunks"].as_array().expect("chunks");
            assert_eq!(chunks.len() as u64, length.div_ceil(1 << 20), "{verdict}");
        }
    }
    let hurt = cluster.followers()[0];
    damage(&cluster, hurt, &files[0], (1 << 20) + 77);
    let asked = cluster.leader();
    let verdict: Value = verify(asked, of(&files[0].0)).expect(&[200]).json();
    assert_eq!(verdict["state"], "repaired", "{verdict}");
    for node in verdict["nodes"].as_array().expect("nodes") {
        let bad = u64::from(node["slot"] == hurt);
        assert_eq!(number(node, "corrupt"), bad, "{verdict}");
        assert_eq!(number(node, "repaired"), bad, "{verdict}");
        assert_eq!(number(node, "healthy"), 3 - bad, "{verdict}");
    }
    let copies = verdict["chunks"][1]["replica_results"]
        .as_array()
        .expect("copies");
    let states: Vec<(u64, &str)> = copies
        .iter()
        .map(|copy| (number(copy, "slot"), copy["state"].as_str().expect("a word")))
        .collect();
    for (slot, state) in states {
        assert_eq!(state == "corrupt", slot == hurt as u64, "{verdict}");
    }
    let verdict: Value = verify(hurt, of(&format!("/{}", files[0].0)))
        .expect(&[200])
        .json();
    assert_eq!(verdict["state"], "healthy", "{verdict}");

    // An unreachable node is reported as such.
    cluster.kill(hurt);
    let verdict: Value = verify(cluster.leader(), of(&files[0].0)).expect(&[200]).json();
    assert_eq!(verdict["state"], "degraded", "{verdict}");
    let node = &verdict["nodes"].as_array().expect("nodes")[hurt - 1];
    assert_eq!(number(node, "unknown"), 3, "{verdict}");
    assert!(node["error"].is_string(), "{verdict}");

    let leader = cluster.leader();
    verify(leader, of("dir/none")).expect(&[404]);
    verify(leader, of("none/at/all")).expect(&[404]);
    verify(leader, of("dir")).expect(&[409]);
    for bad in [
        "",
        "{",
        "[]",
        "{}",
        "{\"file_path\": 7}",
        "{\"file_path\": \"a\", \"other\": 1}",
        "{\"file_path\": \"\"}",
        "{\"file_path\": \"a//b\"}",
        "{\"file_path\": \"../a\"}",
        "{\"file_path\": \"a\", \"from\": -1}",
    ] {
        let reply = verify(leader, bad.to_string()).expect(&[400]);
        let error: Value = reply.json();
        assert!(
            error["code"].is_string() && error["hint"].is_string(),
            "{bad}: {error}"
        );
    }
    verify(leader, of(&"x".repeat(100 << 10))).expect(&[413]);
}

#[test]
fn p7_lost_files_are_listed() {
    let sandbox = stage("repair-unrepairable");
    let mut random = Random::announced();
    // A busy scrub would repair the first replica while the test is corrupting the second.
    let cluster = Cluster::builder(&sandbox).arguments(&IDLE_SCRUB).start();
    let files = upload(&cluster, 1, "deep/down", (0..5).map(|_| 100 << 10), &mut random);
    cluster.wait_at_rest();
    for slot in cluster.slots() {
        damage(&cluster, slot, &files[3], 5000);
    }
    let asked = json!({ "file_path": files[3].0 }).to_string();
    let verdict: Value = cluster
        .http(2)
        .post("/repair/verify", asked)
        .expect(&[200])
        .json();
    assert_eq!(verdict["state"], "damaged", "{verdict}");
    for slot in cluster.slots() {
        let status = wait_until("it is named", Duration::from_secs(30), || {
            let status = ask(&cluster, slot, "/repair/status");
            (status["unrepairable_files"] == json!(["deep/down/file-3"])).then_some(status)
        });
        assert_eq!(number(&status, "unrepairable_chunks"), 1, "{status}");
        assert_eq!(number(&status, "found_corrupt"), 1, "{status}");
        assert_eq!(number(&status, "repaired"), 0, "{status}");
        // Files that were recently in transit stay in the report for a few seconds.
        let recovery = wait_until("it alone is missing", HANG, || {
            let recovery = ask(&cluster, slot, "/recovery/status");
            (recovery["missing_files"] == json!(["deep/down/file-3"])).then_some(recovery)
        });
        assert_eq!(number(&recovery, "missing_chunks"), 1, "{recovery}");
        assert_eq!(
            number(&recovery, "local_files") + 1,
            number(&recovery, "total_files"),
            "{recovery}"
        );
    }
    // The lost file is not served with wrong data, and the other files are still served.
    let refused = cluster.http(1).try_get("/upload/deep/down/file-3");
    assert!(
        !refused.is_ok_and(|reply| reply.status == 200),
        "something was served"
    );
    assert_served(&cluster, 1, &files[..3]);
    // Deleting the file clears the report.
    cluster.http(1).delete("/upload/deep/down/file-3").expect(&[204]);
    for slot in cluster.slots() {
        wait_for("it is forgotten", Duration::from_secs(30), || {
            let status = ask(&cluster, slot, "/repair/status");
            number(&status, "unrepairable_chunks") == 0
                && number(&status, "under_repair") == 0
                && number(&status, "obsolete") == 1
        });
    }
}

#[test]
fn p7_internal_routes_need_secret_and_spare_live_chunks() {
    let sandbox = stage("repair-internal");
    let mut random = Random::announced();
    let secret = sandbox.path("secret");
    fs::write(&secret, "the cluster's own secret\n").expect("write the secret");
    let secret = secret.to_string_lossy().into_owned();
    // Recovery is slow enough that a chunk is still missing when the test uploads it.
    let arguments = ["--secret-file", &secret, "--recovery-mib-per-s", "1"];
    let cluster = Cluster::builder(&sandbox).arguments(&arguments).start();
    let content = random.bytes(20 << 20);
    cluster
        .http(1)
        .post("/upload/file", content.clone())
        .expect(&[201]);
    cluster.wait_at_rest();
    let asked = json!({ "file_path": "file" }).to_string();
    let verdict: Value = cluster
        .http(1)
        .post("/repair/verify", asked)
        .expect(&[200])
        .json();
    let chunks = verdict["chunks"].as_array().expect("chunks");
    assert_eq!(chunks.len(), 20, "{verdict}");
    let last = chunks[19]["chunk"].as_str().expect("an id").to_string();
    let bytes = content[19 << 20..].to_vec();
    let digest = |bytes: &[u8]| quorumfs_proto::Sha256::of(bytes).to_string();
    let right = digest(&bytes);
    let known = ("authorization", "Bearer the cluster's own secret");
    let replicate = format!("/replicate/{last}");
    let delete = format!("/delete-content/{last}");
    for path in [&replicate, &delete] {
        // The body of a rejected request is not read, so a long body would break the connection.
        cluster.http(2).post(path, "body").expect(&[401]);
        for wrong in [
            "Bearer the cluster's own secreT",
            "Bearer ",
            "Bearer",
            "Basic abc",
        ] {
            let shown = [("authorization", wrong), ("x-content-sha256", &right)];
            cluster
                .http(2)
                .post_with(path, &shown, "body")
                .expect(&[401, 403]);
        }
    }
    for slot in cluster.slots() {
        cluster.http(slot).post_with(&delete, &[known], "").expect(&[409]);
    }
    let offer = |slot: usize, path: &str, digest: &str, bytes: &[u8]| {
        let headers = [known, ("x-content-sha256", digest)];
        cluster.http(slot).post_with(path, &headers, bytes.to_vec())
    };
    offer(2, &replicate, &right, &bytes).expect(&[200]);
    offer(2, &replicate, &right, &bytes[1..]).expect(&[400]);
    offer(2, &replicate, &digest(&bytes[1..]), &bytes[1..]).expect(&[409]);
    offer(2, &replicate, "nonsense", &bytes).expect(&[400]);
    offer(2, "/replicate/nonsense", &right, &bytes).expect(&[400]);
    offer(2, "/replicate/000000000000002a.7", &right, &bytes).expect(&[404]);
    cluster
        .http(2)
        .post_with("/delete-content/000000000000002a.7", &[known], "")
        .expect(&[404]);

    let hurt = cluster.followers()[0];
    cluster.kill(hurt);
    fs::remove_dir_all(content_directory(&cluster, hurt)).expect("delete the content");
    let began = Instant::now();
    cluster.start_node(hurt);
    cluster.wait_ready();
    // The node accepts only chunks that it knows to be referenced, so it must replay its log first.
    wait_for("the node knows what is named", Duration::from_secs(20), || {
        number(&ask(&cluster, hurt, "/recovery/status"), "referenced_chunks") == 20
    });
    offer(hurt, &replicate, &right, &bytes).expect(&[201]);
    let status = ask(&cluster, hurt, "/recovery/status");
    assert!(
        number(&status, "missing_chunks") > 0,
        "only that one was brought: {status}"
    );
    cluster.wait_at_rest();
    let took = began.elapsed();
    assert!(took > Duration::from_secs(15), "18 MiB at 1 MiB/s took {took:?}");
    assert!(cluster.http(hurt).get("/upload/file").expect(&[200]).body == content);
}
