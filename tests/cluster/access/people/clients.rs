//! People and their administrator use Chromium, rclone and davfs2.

use quorumfs_tests::environment::tool;
use quorumfs_tests::shell::run;
use quorumfs_tests::{Browser, Cluster, Sandbox};
use serde_json::json;

use super::{Credential, add_staff, share};
use crate::access::permissions::administer;

/// Returns the secret that a dialog shows, and closes that.
fn take_secret(browser: &Browser) -> String {
    browser.wait_text("Copy link");
    let value = browser.script("return document.querySelector('dialog input').value");
    browser.click("Close");
    value.as_str().expect("a secret").to_string()
}

#[test]
fn person_comes_works_and_goes_in_a_browser() {
    let sandbox = Sandbox::light("people-browser");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    let [_, ben] = add_staff(node);
    let token = std::fs::read_to_string(cluster.data_directory(1).join("admin-token")).unwrap();
    let as_administrator = || {
        browser.open(&format!(
            "http://{}/?access#token={}",
            node.address(),
            token.trim()
        ))
    };
    browser.be_a_phone();
    as_administrator();
    browser.click("Add a group");
    browser.fill("name", "sales");
    browser.click("Add");
    browser.wait_text("/sales");
    browser.click("Add a user");
    browser.fill("name", "carl");
    for step in ["Member of sales", "Member of office", "Create"] {
        browser.click(step);
    }
    let link = take_secret(&browser);
    browser.wait_text("has not chosen a password yet");
    browser.wait_fits();

    browser.open(&link);
    for field in ["New password", "Repeat it"] {
        browser.fill(field, "word of carl");
    }
    browser.click("Save password");
    browser.wait_text("office");
    browser.click("Log out");
    browser.fill("user", "Carl");
    browser.fill("Password", "word of carl");
    browser.click("Log in with your password");
    browser.wait_text("office");
    let shown = browser
        .script("return [...document.querySelectorAll('td.name')].map(cell => cell.textContent).join()");
    assert_eq!(shown, "carl,office,sales");
    browser.wait_fits();

    ben.ask(node, "PUT", "/upload/teams/office/plan.txt", "plan")
        .expect(&[201]);
    administer(
        &cluster,
        &mount,
        "quorumfs snapshot create now; rm teams/office/plan.txt",
    );
    for step in ["office", "Deleted", "Restore"] {
        browser.click(step);
    }
    browser.wait_text("Restore plan.txt?");
    browser.click("Restore");
    browser.wait_text("plan.txt was restored");
    browser.click("Actions for plan.txt");
    browser.wait_text(":office, mode");
    browser.open(&format!("http://{}/?access", node.address()));
    browser.wait_text("You are logged in as carl");
    assert!(!browser.text().contains("ben"), "{}", browser.text());
    browser.wait_fits();

    as_administrator();
    browser.click("Remove: carl");
    browser.click("Remove user");
    browser.wait_text("carl was removed");
    Credential::password("carl", "word of carl")
        .ask(node, "GET", "/files?dir=", "")
        .expect(&[401]);
    browser.assert_no_errors();
}

#[test]
fn reader_becomes_a_member_and_hands_over_in_a_browser() {
    let sandbox = Sandbox::light("people-handover-browser");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let [anna, ben] = add_staff(node);
    let second = json!({"name": "hr", "directory": "hr/office"});
    node.post("/groups", second.to_string()).expect(&[201]);
    ben.ask(node, "PUT", "/upload/teams/studio/art/logo", "logo")
        .expect(&[201]);
    anna.ask(node, "PUT", "/upload/teams/office/plan", "plan")
        .expect(&[201]);
    let link = share(&anna, node, "teams/office/plan", &json!({}));
    let site = format!("http://{}", node.address());
    browser.open(&format!("{site}/browse/"));
    browser.fill("user", "anna");
    browser.fill("Password", "word of anna");
    browser.click("Log in with your password");
    browser.wait_text("office");

    // The open page learns of new folders, and has one name for each.
    let reads = json!({"read_only": true}).to_string();
    node.ask("PUT", "/groups/studio/members/anna/limits", &reads)
        .expect(&[204]);
    node.ask("PUT", "/groups/hr/members/anna", "").expect(&[204]);
    browser.wait_text("read only");
    browser.wait_text("hr-office");
    browser.click("Grid");
    browser.wait_item("hr-office");

    browser.open(&format!("{site}/browse/teams/studio/"));
    for step in ["Actions for art", "Share"] {
        browser.click(step);
    }
    browser.wait_text("Create link");
    assert!(!browser.text().contains("For uploads only"));
    for step in ["Cancel", "Actions for art", "Copy", "Into hr-office", "Copy here"] {
        browser.click(step);
    }
    browser.wait_text("art was copied");
    anna.ask(node, "GET", "/download/hr/office/art/logo", "")
        .expect(&[200]);

    let token = std::fs::read_to_string(cluster.data_directory(1).join("admin-token")).unwrap();
    browser.open(&format!("{site}/?access#token={}", token.trim()));
    browser.click("Remove: anna");
    browser.wait_text("Hand the links");
    browser.script("for (const list of document.querySelectorAll('dialog select')) list.selectedIndex = 1");
    browser.click("Remove user");
    browser.wait_text("The home is now /home/ben/anna. ben has taken over 1 link.");
    assert_eq!(node.clone().without_token().get(&link).text(), "plan");
    browser.assert_no_errors();
}

#[test]
fn drives_show_the_own_folders() {
    if tool("rclone").and(tool("mount.davfs")).is_none() {
        return;
    }
    let sandbox = Sandbox::light("people-drives");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    add_staff(node);
    let script = format!(
        r#"dav=http://{}/dav/ mnt={}
        printf '[q]\ntype = webdav\nurl = %s\nvendor = owncloud\nuser = anna\npass = %s\n' $dav $(rclone obscure 'word of anna') >conf
        R="rclone --config conf --retries 1"
        echo one >one; $R copy one q:teams/office; $R lsf -R q: | sort
        quorumfs snapshot create now >&2
        $R delete q:teams/office/one; $R copy q:teams/office/.snapshots/now/one q:home/anna
        fails 403 $R copy one q:teams/studio
        mkdir local; printf 'buf_size 64\n' >conf
        echo 'word of ben' | mount.davfs -o conf=$PWD/conf,username=ben $dav local >&2
        trap 'umount local' EXIT
        (cd local; echo two >teams/office/two; ls -d home/* teams/*)
        trap - EXIT; umount local >&2
        cd $mnt; stat -c '%n %u:%g %a' home/anna/* teams/office/*"#,
        node.address(),
        mount.directory().display()
    );
    let token = cluster.data_directory(1).join("admin-token");
    let script = format!("export QUORUMFS_TOKEN_FILE={}\n{script}", token.display());
    let output = run(&cluster.script_in(&sandbox.make_directory("client"), &script));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "home/\nhome/anna/\nteams/\nteams/office/\nteams/office/one\nhome/ben\nteams/office\nteams/studio\n\
         home/anna/one 2003:2003 640\nteams/office/two 2004:2001 660\n"
    );
}
