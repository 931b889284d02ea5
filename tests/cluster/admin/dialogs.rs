//! Everyday jobs in a real browser, while others change the same files and the node restarts.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Browser, Cluster, Mount, Sandbox, shell};

use super::pages::wait_value;

struct Desk<'a> {
    sandbox: &'a Sandbox,
    cluster: &'a Cluster<'a>,
    mount: Mount,
    browser: Browser,
}

impl Desk<'_> {
    fn run(&self, script: &str) -> String {
        shell(
            &self
                .cluster
                .script_in(self.mount.directory(), &format!("exec 2>&1; {script}")),
        )
    }

    fn open(&self, path: &str) {
        self.browser
            .open(&format!("http://{}{path}", self.cluster.http(1).address()));
    }

    fn click(&self, steps: &[&str]) {
        steps.iter().for_each(|step| self.browser.click(step));
    }

    /// Uploads the folder `trip` with 40 files, and returns when some are stored.
    fn begin_upload(&self, into: &str) {
        let local = self.sandbox.make_directory("trip");
        for number in 0..40 {
            fs::write(local.join(format!("{number}.jpg")), vec![number; 100_000]).unwrap();
        }
        self.run(&format!("mkdir {into}; sync ."));
        self.open(&format!("/browse/{into}/"));
        self.browser.wait_text("This folder is empty");
        self.browser.limit_upload(Some(400_000));
        self.browser.fill("folder", local.to_str().unwrap());
        self.browser.wait_item("stored");
    }

    fn finish_upload(&self, path: &str) {
        self.browser.limit_upload(None);
        self.browser.wait_text("40 of 40 files stored");
        self.run(&format!(
            "diff -r {} {path}; test $(ls {path}/.. | wc -l) = 1",
            self.sandbox.path("trip").display()
        ));
    }
}

fn at_desk(name: &str, job: impl FnOnce(&Desk<'_>)) {
    let sandbox = Sandbox::light(name);
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).for_faults().start();
    let mount = cluster.mount_by_default();
    let desk = Desk {
        sandbox: &sandbox,
        cluster: &cluster,
        mount,
        browser,
    };
    job(&desk);
    desk.browser.assert_no_errors();
}

#[test]
fn uploads_outlast_a_restart_and_follow_a_renamed_folder() {
    at_desk("dialogs-queue", |desk| {
        desk.begin_upload("one");
        desk.cluster.kill(1);
        desk.browser.wait_text("The uploads continue when it is back");
        desk.cluster.start_node(1);
        desk.finish_upload("one/trip");

        desk.begin_upload("two");
        desk.click(&["Actions for trip", "Rename"]);
        desk.browser.fill("New name", "holiday");
        desk.browser.click("Rename");
        desk.finish_upload("two/holiday");

        desk.begin_upload("three");
        desk.run("mv three/trip three/holiday; sync three");
        desk.browser
            .wait_text("The folder /three/trip/ was renamed or deleted");
        desk.click(&["holiday", "Upload them here"]);
        desk.finish_upload("three/holiday");
    });
}

#[test]
fn names_and_dates_are_those_that_people_see() {
    at_desk("dialogs-names", |desk| {
        desk.run("mkdir docs; cd docs; touch 'École primaire.txt' ОТЧЁТ Ñandú.txt 'Cafe\u{301}.txt'; ln -s nowhere link; sync .");
        for (query, name) in [
            ("école", "École primaire"),
            ("отчёт", "ОТЧЁТ"),
            ("?andú.txt", "Ñandú"),
            ("Café", "Cafe\u{301}"),
        ] {
            desk.open(&format!("/browse/?find={query}"));
            desk.browser.wait_text(&format!("docs/{name}"));
        }

        let long = desk
            .sandbox
            .make_directory("A folder with a name that is wider than the screen of a phone");
        fs::write(long.join("Café.txt"), "menu").unwrap();
        shell(&format!("touch -d @1588672800 '{}/Café.txt'", long.display()));
        desk.browser.be_a_phone();
        desk.open("/browse/docs/");
        desk.browser.fill("file", long.join("Café.txt").to_str().unwrap());
        desk.browser.click("Replace");
        desk.browser.wait_text("1 of 1 file stored");
        assert_eq!(desk.run("cat docs/Caf*"), "menu");
        assert_eq!(
            desk.mount
                .path("docs/Cafe\u{301}.txt")
                .metadata()
                .unwrap()
                .mtime(),
            1_588_672_800
        );
        desk.browser.fill("folder", long.to_str().unwrap());
        desk.browser.wait_item("Café.txt in A folder");
        desk.browser.wait_fits();

        desk.click(&["Clear", "Actions for link"]);
        desk.browser.wait_text("Rename");
        wait_value(
            &desk.browser,
            "document.querySelector('dialog').innerText.includes('Copy')",
            "false",
        );
        desk.browser.click("Rename");
        desk.browser.fill("New name", "moved");
        desk.browser.click("Rename");
        desk.browser.wait_text("link was renamed to moved");
        assert_eq!(desk.run("readlink docs/moved"), "nowhere\n");
    });
}

#[test]
fn deletion_and_restoration_say_what_they_do() {
    at_desk("dialogs-past", |desk| {
        let long = "x".repeat(248);
        desk.run(&format!("mkdir -p box/sub again top/a/b; touch again/old top/a/b/deep top/k.tar.gz top/{long}.tar.gz; quorumfs snapshot create then"));
        desk.open("/browse/");
        desk.browser.wait_text("box");
        desk.run("for name in 1 2 sub/3; do echo text >box/$name; done");
        desk.click(&["Actions for box", "Delete"]);
        desk.browser.wait_item("box (3 files, 15 B)");
        desk.run("touch appeared; rm -r again top/a/b/deep; mkdir again; sync .; echo new | tee top/*.gz");
        desk.browser.click("Cancel");
        desk.browser.wait_text("appeared");

        for (folder, name, path) in [("again", "old", "again/old"), ("top", "a/b/deep", "top/a/b/deep")] {
            desk.open(&format!("/browse/{folder}/"));
            desk.browser.click("Deleted");
            desk.browser.wait_item(name);
            desk.browser.click("Restore");
            desk.browser.wait_text("It will be restored");
            desk.browser.click("Restore");
            desk.browser.wait_text("was restored");
            assert!(desk.mount.path(path).exists());
        }
        for (stem, kept) in [("k", "k"), (&*long, &long[..241])] {
            desk.open("/browse/top/.snapshots/then/");
            desk.click(&[&format!("Actions for {stem}.tar.gz"), "Restore"]);
            desk.browser.wait_text("Keep both");
            desk.browser
                .script("document.querySelectorAll('[name=place]')[1].click()");
            desk.browser.wait_text(&format!("{kept} (then).tar.gz"));
            desk.browser.click("Restore");
            wait_for("both are kept", HANG, || {
                desk.mount.path(format!("top/{kept} (then).tar.gz")).exists()
            });
        }
        desk.open("/browse/.snapshots/then/");
        desk.browser.click("Restore this folder");
        desk.browser.wait_text("Restore the whole filesystem?");
        desk.browser.wait_text("and removes");
    });
}

#[test]
fn settings_start_from_what_is_set() {
    at_desk("dialogs-settings", |desk| {
        desk.run("mkdir team; sync .; quorumfs quota set /team --bytes 1234567; quorumfs token create unused-script --directory /team
            quorumfs snapshot create kept; quorumfs snapshot lock kept --days 30");
        desk.browser.be_a_phone();
        desk.open("/?access");
        desk.browser.click("Set a quota");
        desk.browser.fill("Directory", "/team/");
        wait_value(
            &desk.browser,
            "document.querySelector('[name=bytes]').value",
            "1.2 MiB",
        );
        desk.browser.fill("inodes", "500");
        desk.browser.click("Save");
        desk.browser.wait_text("of 500 files");
        assert!(desk.run("quorumfs --json quota get /team").contains("1234567"));
        desk.browser.wait_text("unused-script");
        assert_eq!(
            desk.browser.text().matches("unused-script").count(),
            1,
            "{}",
            desk.browser.text()
        );
        desk.browser.click("New token");
        desk.browser.wait_text("Tokens restrict nobody here");

        desk.open("/?snapshots");
        desk.browser.click("Change schedule");
        desk.browser.fill("minutes", "3");
        let http = desk.cluster.http(1);
        http.ask(
            "PUT",
            "/snapshot-schedule",
            r#"{"minutes": 0, "hours": 0, "days": 365}"#,
        )
        .expect(&[200, 204]);
        desk.browser.click("Save");
        desk.browser.wait_text("The schedule was saved");
        let schedule = &http.get("/snapshots").json::<serde_json::Value>()["schedule"];
        assert_eq!([&schedule["minutes"], &schedule["days"]], [3, 365]);
        wait_value(
            &desk.browser,
            "document.activeElement.textContent",
            "Change schedule",
        );
        desk.browser.click("Lock kept");
        desk.browser.fill("days", "7");
        desk.browser.wait_text("Enter at least 30 days");
        desk.cluster
            .http(1)
            .post("/snapshots", r#"{"name": "  "}"#)
            .expect(&[400]);

        desk.open("/");
        desk.click(&["Audit metadata", "Audit"]);
        desk.browser.wait_text("matches that of the majority");
    });
}
