//! The dashboard and the file browser, in a real browser.

use std::fs;

use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::{Browser, Cluster, Sandbox, shell};

#[test]
fn the_dashboard_tells_in_a_sentence_how_the_cluster_is() {
    let sandbox = Sandbox::light("dashboard");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .guarded()
        .arguments(&["--probe-interval-ms", "500", "--recovery-mib-per-s", "1"])
        .start();
    let mount = cluster.mount();
    fs::write(mount.path("file"), vec![7; 8 << 20]).expect("write");
    let url = |slot: usize| format!("http://{}/", cluster.http(slot).address());

    browser.open(&url(2));
    browser.wait_text("Paste the login link or token");
    browser.fill("token", "qfs_0_wrong");
    browser.click("Log in");
    browser.wait_text("incomplete or no longer valid");
    let token = fs::read_to_string(cluster.data_directory(2).join("admin-token")).expect("read the token");
    browser.fill("token", token.trim());
    browser.click("Log in");
    browser.wait_text("Healthy: 3 of 3 nodes are reachable; the cluster can lose 1 node.");
    browser.wait_text(&mount.directory().display().to_string());
    browser.wait_item("This node started participating in the cluster");
    browser.picture("calm");
    browser.wait_fits();

    browser.click("Verify a file");
    browser.fill("Path", "file");
    browser.click("Verify");
    browser.wait_text("All replicas are intact.");
    browser.click("Close");

    browser.click("Evict");
    browser.click("End its session");
    wait_for("the mount has reconnected", HANG, || {
        mount.log().contains("opened a new session")
    });
    browser.wait_no_text("Evict this mount?");

    // Choose neither the leader, whose failure would make the mount reconnect, nor the node that serves the
    // page.
    let victim = cluster
        .followers()
        .into_iter()
        .find(|slot| *slot != 2)
        .unwrap_or(cluster.leader());
    cluster.kill(victim);
    browser.wait_text(
        "Degraded: 2 of 3 nodes are reachable; warning: the next node failure may stop the cluster.",
    );
    browser.wait_item(&format!(" Node {victim} is unreachable"));
    browser.picture("node-down");
    // Its disk was replaced.
    fs::remove_dir_all(cluster.data_directory(victim)).expect("remove the data folder");
    cluster.start_node(victim);
    browser.wait_text("to go");
    browser.picture("healing");
    browser.wait_text("Healthy: 3 of 3 nodes are reachable; the cluster can lose 1 node.");
    browser.wait_item(&format!("Node {victim} is reachable again"));

    browser.click("Fence");
    browser.click("Shut it out");
    browser.wait_text("Fenced");
    wait_for("the mount is shut out", HANG, || {
        mount.log().contains("has fenced this mount")
    });

    browser.be_a_phone();
    browser.prefer_dark();
    browser.wait_fits();
    browser.picture("phone-dark");
    let overflow =
        "const list = document.querySelector('.mounts'); return list.scrollWidth - list.clientWidth";
    assert_eq!(browser.script(overflow), 0, "the mounts fit without scrolling");
    browser.assert_no_errors();

    cluster.kill(2);
    browser.wait_text("This node has not responded for");
    browser.picture("own-node-down");
    cluster.start_node(2);
    browser.wait_text("Healthy: 3 of 3 nodes are reachable; the cluster can lose 1 node.");
    let history = cluster.http(2).get("/history").expect(&[200]).text();
    assert!(
        history.contains(&format!("Node {victim} is unreachable")),
        "from before the kill: {history}"
    );
}

#[test]
fn files_are_uploaded_found_renamed_and_deleted_in_a_browser() {
    let sandbox = Sandbox::light("browser");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount();
    let address = cluster.http(1).address();
    fs::create_dir_all(mount.path("docs/50 % & more/deep")).expect("mkdir");
    fs::write(mount.path("docs/note.txt"), "a line of text").expect("write");
    fs::write(mount.path("docs/50 % & more/deep/Needle.md"), "found").expect("write");
    std::os::unix::fs::symlink("/nowhere", mount.path("docs/50 % & more/link")).expect("symlink");

    // Each folder has a URL; names may have any characters.
    browser.open(&format!("http://{address}/browse/docs/"));
    browser.click("50 % & more");
    browser.click("deep");
    browser.wait_text("Needle.md");
    browser.click("docs");
    browser.click("note.txt");
    browser.wait_text("a line of text");
    browser.click("Close");
    browser.fill("search", "needle");
    browser.click("Search");
    browser.wait_text("50 % & more/deep/Needle.md");
    browser.click("Show the folder");

    browser.click("Actions for note.txt");
    browser.click("Share");
    browser.picture("share");
    browser.click("Create link");
    browser.wait_text("The link works until");
    browser.picture("share-link");
    let link = browser.script("return new URL(document.querySelector('dialog input').value).pathname");
    assert_eq!(
        cluster.http(1).get(link.as_str().expect("a link")).text(),
        "a line of text"
    );
    browser.click("Close");

    browser.click("New folder");
    browser.fill("Name", "new");
    browser.click("Create");
    browser.wait_text("new was created.");
    browser.click("New folder");
    browser.fill("Name", "new");
    browser.click("Create");
    browser.wait_text("There is already something named new.");
    browser.click("Cancel");

    // Upload several files together into the open folder. The page stays responsive meanwhile.
    let upload = sandbox.make_directory("upload");
    for name in ["note.txt", "one.bin", "two.bin"] {
        fs::write(upload.join(name), vec![b'x'; 2 << 20]).expect("write");
    }
    let paths = ["note.txt", "one.bin", "two.bin"].map(|name| upload.join(name).display().to_string());
    browser.limit_upload(Some(2 << 20));
    browser.fill("file", &paths.join("\n"));
    browser.wait_item("%");
    browser.picture("uploading");
    browser.click("new");
    browser.wait_text("This folder is empty.");
    browser.limit_upload(None);
    browser.wait_text("already exists");
    assert_eq!(
        fs::read(mount.path("docs/note.txt")).expect("read"),
        b"a line of text"
    );
    browser.click("Replace");
    wait_for("the uploads are stored", HANG, || {
        let size = |name: &str| fs::metadata(mount.path("docs").join(name)).map_or(0, |file| file.len());
        ["note.txt", "one.bin", "two.bin"].map(size) == [2 << 20; 3]
    });
    browser.click("Clear");

    browser.click("docs");
    browser.click("Actions for one.bin");
    browser.click("Rename");
    browser.fill("New name", "two.bin");
    browser.click("Rename");
    browser.wait_text("There is already something named two.bin.");
    browser.fill("New name", "three.bin");
    browser.click("Rename");
    browser.wait_text("one.bin was renamed to three.bin.");
    browser.click("Actions for note.txt");
    browser.click("Rename");
    browser.wait_text("This ends 1 share link permanently.");
    browser.click("Cancel");
    browser.click("Actions for 50 % & more");
    browser.click("Delete");
    browser.wait_text("The folder and everything in it will be deleted.");
    browser.click("Delete");
    browser.wait_text("50 % & more was deleted.");
    assert!(!mount.path("docs/50 % & more").exists());
    assert!(mount.path("docs/three.bin").exists() && !mount.path("docs/one.bin").exists());

    browser.be_a_phone();
    browser.wait_fits();
    browser.picture("files-phone");
    browser.open(&format!("http://{address}/browse/nowhere/"));
    browser.wait_text("There is no directory 'nowhere'");
    browser.assert_no_errors();
}

#[test]
fn folders_are_handled_whole_with_a_token_for_one_of_them() {
    let sandbox = Sandbox::light("browser-folders");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let mount = cluster.mount();
    let http = cluster.http(1);
    let wanted = r#"{"name": "anna", "scope": "write", "directory": "home/anna b"}"#;
    let early = http.post("/tokens", wanted).expect(&[201]).text();
    assert!(early.contains("created the directory /home/anna b"), "{early}");
    let home = mount.path("home/anna b");
    fs::create_dir_all(home.join("old")).expect("mkdir");
    let token: serde_json::Value = http.post("/tokens", wanted).expect(&[201]).json();
    let token = token["token"].as_str().expect("a token");
    browser.open(&format!("http://{}/", http.address()));
    browser.fill("token", token);
    browser.click("Log in");
    browser.wait_text("Files / home / anna b");
    let get = |path: &str| {
        http.clone()
            .without_token()
            .get_with(path, ("Authorization", &format!("Bearer {token}")))
    };
    for path in [
        "/archive/home",
        "/archive/home?format=zip",
        "/usage/",
        "/copies/home",
    ] {
        get(path).expect(&[403]);
    }
    get("/archive/home/anna%20b?only=..%2F..").expect(&[400]);
    let bearer = format!("Bearer {token}");
    for (path, query, status) in [
        ("/archive/home/anna%20b", "format=zip", 200),
        ("/archive/home/anna%20b", "only=..%2F..", 400),
        ("/archive/home", "only=anna%20b", 403),
    ] {
        let anna = http.clone().without_token();
        let body = format!(r#"{{"query": "{query}"}}"#);
        anna.post_with(path, &[("Authorization", &bearer)], body)
            .expect(&[status]);
    }

    let local = sandbox.make_directory("trip");
    shell(&format!(
        "cd '{}'; mkdir day; echo 1 >a.txt; echo 2 >'b+c.txt'
        python3 -c \"import wave; w = wave.open('day/Song.WAV', 'w'); w.setparams((1, 1, 8000, 0, 'NONE', '')); w.writeframes(bytes(1 << 20))\"",
        local.display()
    ));
    browser.fill("folder", &local.display().to_string());
    browser.wait_text("3 of 3 files stored");
    browser.click("Clear");
    browser.wait_text("1.0 MiB in 3 files and 3 folders");
    browser.fill("search", "*.wav");
    browser.click("Search");
    browser.click("trip/day/Song.WAV");
    wait_for("the player has sought", HANG, || {
        let seek = "const player = document.querySelector('audio');
            if (player?.readyState && !player.currentTime) player.currentTime = 100;
            return player?.currentTime === 100 && player.readyState > 1 && !player.seeking";
        browser.script(seek) == true
    });
    browser.click("Close");
    browser.click("Show the folder");

    for step in ["Actions for trip", "Copy", "Copy here"] {
        browser.click(step);
    }
    browser.wait_text("trip was copied.");
    browser.wait_text("in 6 files");
    shell(&format!(
        "diff -r '{}' '{}/Copy of trip'",
        local.display(),
        home.display()
    ));
    std::os::unix::fs::chown(home.join("trip/day"), Some(2001), Some(2100)).expect("chown");
    for step in ["trip", "Select b+c.txt", "Select day"] {
        browser.click(step);
    }
    browser.wait_text("2 selected");
    let listed = "[...document.querySelectorAll('td.owner')].map(cell => cell.textContent)";
    wait_value(&browser, listed, "2001:2100,0:0,0:0");
    let link = browser.script("return document.querySelector('.chosen a').getAttribute('href')");
    let archive = sandbox.path("chosen.zip");
    fs::write(&archive, get(link.as_str().expect("a link")).expect(&[200]).body).expect("write");
    assert_eq!(
        shell(&format!("unzip -Z1 '{}'", archive.display())),
        "trip/b+c.txt\ntrip/day/\ntrip/day/Song.WAV\n"
    );
    for step in ["Move", "↑ Up", "Into old", "Move here"] {
        browser.click(step);
    }
    browser.wait_text("2 entries were moved.");
    assert!(home.join("old/day/Song.WAV").exists() && !home.join("trip/b+c.txt").exists());

    browser.click("anna b");
    browser.wait_text("in 6 files");
    browser.click("Select all");
    browser.click("Delete");
    browser.wait_item("Copy of trip (3 files, 1.0 MiB)");
    browser.click("Delete");
    browser.wait_text("3 entries were deleted.");
    assert_eq!(fs::read_dir(&home).expect("list").count(), 0);
    browser.assert_no_errors();
}

/// Waits until the JavaScript `expression` has the value `expected` in the page.
#[track_caller]
pub(super) fn wait_value(browser: &Browser, expression: &str, expected: &str) {
    wait_for(&format!("{expression} is {expected}"), HANG, || {
        browser.script(&format!("return String({expression})")) == expected
    });
}

#[test]
fn without_a_majority_the_dashboard_gives_advice_and_offers_no_removal() {
    let sandbox = Sandbox::light("dashboard-majority");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).for_faults().start();
    let buttons = "[...document.querySelectorAll('article button')].map(button => button.innerText)";
    let offered = "Begin maintenance,Begin maintenance,Remove,Begin maintenance,Remove";
    browser.open(&format!("http://{}/", cluster.http(1).address()));
    wait_value(&browser, buttons, offered);
    let labels = r"document.body.innerText.match(/.+(?=: \d+% of [\d.]+ .iB used)/g)";
    wait_value(&browser, labels, "Whole disk,Whole disk,Whole disk,Cluster");

    cluster.kill(2);
    cluster.kill(3);
    browser.wait_text("What to do");
    browser.wait_item(&format!(
        "Start node 2 ({}) and node 3",
        cluster.http(2).address()
    ));
    browser.wait_item("quorumfs-node recover --help");
    browser.wait_text("Unreachable: connection refused");
    wait_value(&browser, buttons, "");
    assert!(!browser.text().contains("os error"), "{}", browser.text());

    cluster.start_node(2);
    browser.wait_no_text("What to do");
    wait_value(&browser, buttons, offered);
    browser.assert_no_errors();
}

#[test]
fn dashboard_shows_backup_jobs() {
    let sandbox = Sandbox::light("dashboard-backups");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    browser.open(&format!("http://{}/", http.address()));
    browser.wait_text("No backup job is set up");
    http.post("/backups", r#"{"name": "vault", "interval_s": 1}"#)
        .expect(&[201]);
    let error = format!("<b>{}</b>", "long".repeat(50));
    http.post("/backups/vault/finish", format!(r#"{{"error": "{error}"}}"#))
        .expect(&[204]);
    for text in ["The backup vault is overdue", "never (overdue)", &error] {
        browser.wait_text(text);
    }
    browser.picture("backups");
    browser.be_a_phone();
    browser.wait_fits();
}

#[test]
fn names_are_in_natural_order_across_pages() {
    let sandbox = Sandbox::light("browser-order");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let http = cluster.http(1);
    let mut names =
        Vec::from_iter((1..=520).map(|number| format!("{}{number}", ["scan", "Scan"][number % 2])));
    for name in names.iter().rev() {
        fs::write(mount.path(name), "").expect("write");
    }
    let shown = "[...document.querySelectorAll('td.name')].map(cell => cell.textContent)";
    browser.open(&format!("http://{}/browse/", http.address()));
    for other_order in ["Name ↑", "Name ↓"] {
        wait_value(&browser, shown, &names[..500].join(","));
        browser.click("Next");
        wait_value(&browser, shown, &names[500..].join(","));
        browser.click(other_order);
        names.reverse();
    }
    let by_bytes: serde_json::Value = http.get("/files?dir=&sort=name&limit=2").expect(&[200]).json();
    assert_eq!(by_bytes[1]["path"], "Scan101");
    browser.assert_no_errors();
}

#[test]
fn files_have_type_icons_and_pictures_are_browsed_in_a_grid() {
    let sandbox = Sandbox::light("browser-grid");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    fs::create_dir(mount.path("album.png")).expect("mkdir");
    // Each picture is recognized by its width.
    for (name, width) in [("1.svg", 100), ("10 #%.SVG", 200), ("album.png/inner.svg", 300)] {
        let picture = format!("<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='50'/>");
        fs::write(mount.path(name), picture).expect("write");
    }
    for name in ["2.txt", "3 corrupt.jpg", "a.zip", "b"] {
        fs::write(mount.path(name), "plain text").expect("write");
    }
    std::os::unix::fs::symlink("1.svg", mount.path("c.svg")).expect("symlink");
    let wait_pictures = |within: &str, widths: &str| {
        let found = format!("[...document.querySelectorAll('{within} img')].map(img => img.naturalWidth)");
        wait_value(&browser, &found, widths);
    };

    browser.open(&format!("http://{}/browse/", cluster.http(1).address()));
    let icons = "[...document.querySelectorAll('.icon')].map(icon => icon.ariaLabel)";
    wait_value(
        &browser,
        icons,
        "directory,picture,document,picture,picture,archive,file,symlink",
    );
    browser.click("Grid");
    wait_pictures(".grid", "100,200");
    browser.click("1.svg");
    let disabled = "document.querySelector('dialog :disabled')?.innerText";
    wait_value(&browser, disabled, "Previous");
    browser.click("Next");
    browser.wait_text("This browser cannot show the file");
    browser.click("Next");
    wait_pictures("dialog", "200");
    wait_value(&browser, disabled, "Next");
    browser.script("dispatchEvent(new KeyboardEvent('keydown', { key: 'ArrowLeft' }))");
    browser.wait_text("Picture 2 of 3");
    browser.click("Previous");
    wait_pictures("dialog", "100");
    browser.click("Close");

    browser.click("album.png");
    wait_pictures(".grid", "300");
    browser.click("Select inner.svg");
    browser.wait_text("1 selected");
    browser.be_a_phone();
    browser.wait_fits();
    browser.assert_no_errors();
}

#[test]
fn access_is_managed_in_a_browser() {
    let sandbox = Sandbox::light("browser-access");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let tls = sandbox.make_directory("tls");
    let command = format!("'{}' tls --dir '{}'", binary("quorumfs").display(), tls.display());
    shell(&format!("{command} init; {command} node a 127.0.0.1"));
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .guarded()
        .tls(&tls.join("ca.pem"), &tls.join("a.pem"), &tls.join("a-key.pem"))
        .start();
    cluster.wait_feature_level();
    let http = cluster.http(1);
    for path in ["/upload/50%25/file", "/upload/private/file"] {
        http.post(path, "text").expect(&[200, 201]);
    }
    let log_in = |token: &str| {
        browser.fill("token", token.trim());
        browser.click("Log in");
        browser.wait_text("Log out");
    };
    let create = |button: &str, name: &str, directory: &str| {
        browser.click(button);
        browser.fill("name", name);
        browser.fill("directory", directory);
        browser.click("Create");
        browser.wait_text("It is not shown again.");
        let secret = browser.script("return document.querySelector('dialog input').value");
        browser.click("Close");
        secret.as_str().expect("a secret").to_string()
    };
    browser.open(&format!("https://{}/?access", http.address()));
    log_in(&fs::read_to_string(cluster.data_directory(1).join("admin-token")).expect("read the token"));

    browser.click("Set a quota");
    browser.fill("path", "50%");
    browser.fill("bytes", "much");
    browser.click("Save");
    browser.wait_text("Enter a size with its unit");
    browser.fill("bytes", "2 MB");
    browser.click("Save");
    browser.wait_text("of 1.9 MiB");
    browser.click("Quota of /50%");
    browser.fill("inodes", "7");
    browser.click("Save");
    browser.wait_text("1 of 7");
    assert_eq!(
        http.get("/quota/50%25").json::<serde_json::Value>()["bytes"],
        2_000_000
    );

    let reader = create("New token", "anna", "50%");
    create("New token", "lost", "");
    browser.click("New token");
    browser.fill("name", "bob");
    browser.fill("owner", "7:8");
    browser.wait_text("the token has the permissions of that user");
    browser.click("Create");
    browser.wait_text("Copy it now");
    let link = browser.script("return document.querySelector('[aria-label=\"Login link\"]').value");
    let start = format!("https://{}/browse/#token=qfs_", http.address());
    assert!(link.as_str().expect("a link").starts_with(&start), "{link}");
    browser.click("Close");
    browser.wait_text("API, read / as 7:8");
    assert!(create("Invite a client", "laptop", "private").starts_with("qfs"));
    browser.wait_text("not joined yet");
    browser.picture("access");
    for (kind, name) in [("token", "lost"), ("invitation", "laptop")] {
        browser.click(&format!("Revoke the {kind} {name}"));
        browser.click(&format!("Revoke {kind}"));
        browser.wait_text(&format!("{name} was revoked."));
        assert!(!http.get("/tokens").expect(&[200]).text().contains(name));
    }
    browser.be_a_phone();
    browser.wait_fits();

    http.ask("PUT", "/quota/private", r#"{"inodes": 9}"#)
        .expect(&[204]);
    browser.click("Log out");
    log_in(&reader);
    browser.wait_text("of 1.9 MiB");
    browser.wait_text("Only an administrator");
    for hidden in ["private", "Set a quota", "New token"] {
        assert!(!browser.text().contains(hidden), "{hidden}");
    }
    http.clone()
        .without_token()
        .get_with("/quotas", ("Authorization", &format!("Bearer {reader}")))
        .expect(&[403]);
    browser.assert_no_errors();
}
