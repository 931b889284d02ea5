//! Tests of `GET /journal`, and of what it hides from whom.

use std::time::{Instant, SystemTime};

use quorumfs_proto::Timestamp;
use quorumfs_proto::command::AttributeChanges;
use quorumfs_proto::folder::{Folder, FolderKind};
use quorumfs_proto::permissions::Owner;

use super::*;
use crate::files::{Actor, Reach, Unprivileged};

impl Rest {
    /// Returns a page as a client without the admin scope gets it.
    async fn journal_for(&self, rights: &Rights, target: &str) -> Value {
        let request = Request::get(format!("/journal/{target}"))
            .extension(rights.clone())
            .extension(Unprivileged);
        let reply = read(self.send(request.body(Body::empty()).unwrap()).await).await;
        assert_eq!(reply.status, 200, "{reply:?}");
        reply.json()
    }

    async fn change_mode(&self, inode: InodeNumber, mode: u16) {
        let change = Operation::SetAttributes {
            inode: Target::Inode(inode),
            changes: AttributeChanges {
                mode: Some(mode),
                ..AttributeChanges::default()
            },
        };
        self.client.mutate(Command::single(change), &[]).await.unwrap();
    }

    async fn move_entry(&self, from: &str, to: &str) {
        let (from, to) = (format!("/dav/{from}"), format!("/dav/{to}"));
        let reply = self.ask("MOVE", &from, &[("destination", to.as_str())], "").await;
        assert_eq!(reply.status, 201, "{reply:?}");
    }

    async fn remove_entry(&self, path: &str) {
        let reply = self.ask("DELETE", &format!("/dav/{path}"), &[], "").await;
        assert_eq!(reply.status, 204, "{reply:?}");
    }

    /// Creates the directories `team` and `other`. Returns the first, and the rights of a member.
    async fn make_team(&self) -> (InodeNumber, Rights) {
        self.make(InodeNumber::ROOT, "other", NewKind::Directory).await;
        let inode = self.make(InodeNumber::ROOT, "team", NewKind::Directory).await;
        (inode, member(inode, Timestamp::default()))
    }
}

/// Returns the rights of a user who has had the folder `team` since this time.
fn member(inode: InodeNumber, since: Timestamp) -> Rights {
    let name = Name::new(b"team".to_vec()).unwrap();
    let folder = Folder {
        path: vec![name.clone()],
        kind: FolderKind::Team { gid: 70 },
        inode,
        name,
        is_read_only: false,
        since,
    };
    Rights {
        reach: Some(Reach(vec![folder].into())),
        actor: Actor::User(Owner { uid: 7, gid: 70 }.into()),
        ..Rights::unchecked(&[])
    }
}

/// Returns the kinds and paths of the events of files.
fn of_files(page: &Value) -> Vec<String> {
    let events = page["events"].as_array().unwrap().iter();
    let line = |event: &Value| {
        format!(
            "{} {}",
            event["kind"].as_str().unwrap(),
            event["path"].as_str().unwrap()
        )
    };
    events
        .filter(|event| event["file_kind"] == "file")
        .map(line)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_continue_in_both_directions() {
    let rest = Rest::start().await;
    for name in ["a", "b", "c"] {
        rest.make(InodeNumber::ROOT, name, NewKind::File).await;
    }
    let continued = |name: &str, page: &Value| format!("/journal/?{name}={}", page["next"].as_str().unwrap());
    let oldest = rest.get("/journal/?limit=2").await.json();
    assert_eq!(of_files(&oldest), ["created a", "created b"]);
    assert_eq!(oldest["is_end"], false);
    let last = rest.get(&continued("after", &oldest)).await.json();
    assert_eq!(of_files(&last), ["created c"]);
    assert_eq!(last["is_end"], true);
    let newest = rest.get("/journal/?order=newest&limit=1").await.json();
    assert_eq!(of_files(&newest), ["created c"]);
    let earlier = rest.get(&continued("before", &newest)).await.json();
    assert_eq!(of_files(&earlier), ["created b", "created a"]);
    let foreign = format!("/journal/?after={}-1-0", "0".repeat(32));
    assert_eq!(rest.get(&foreign).await.failure(), (409, "foreign_cursor".into()));

    let began = Instant::now();
    let uri = continued("wait=true&after", &last);
    let (news, ()) = tokio::join!(rest.get(&uri), async {
        tokio::time::sleep(Duration::from_millis(400)).await;
        rest.put("a", "replaced").await;
    });
    assert!(began.elapsed() >= Duration::from_millis(400));
    assert_eq!(of_files(&news.json()), ["written a"]);
    assert_eq!(news.json()["events"][0]["replaces"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_needs_the_permissions_of_then_and_of_today() {
    let rest = Rest::start().await;
    let (team, user) = rest.make_team().await;
    let room = rest.make(team, "room", NewKind::Directory).await;
    rest.make(room, "open", NewKind::File).await;
    rest.change_mode(room, 0o700).await;
    rest.make(room, "secret", NewKind::File).await;
    assert!(of_files(&rest.journal_for(&user, "team").await).is_empty());
    rest.change_mode(room, 0o755).await;
    let page = rest.journal_for(&user, "").await;
    assert_eq!(of_files(&page), ["created team/room/open"]);
    assert!(!page.to_string().contains("other"), "{page}");
    assert_eq!(page["events"][0]["actor"].as_object().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_can_only_be_searched_keeps_its_names() {
    let rest = Rest::start().await;
    let (team, user) = rest.make_team().await;
    let room = rest.make(team, "room", NewKind::Directory).await;
    rest.change_mode(room, 0o711).await;
    let secret = rest.make(room, "secret", NewKind::Directory).await;
    rest.make(secret, "early", NewKind::File).await;
    rest.move_entry("team/room/secret", "team/room/told").await;
    rest.make(secret, "late", NewKind::File).await;
    for path in ["", "team", "team/room"] {
        assert!(of_files(&rest.journal_for(&user, path).await).is_empty());
    }
    let page = rest.journal_for(&user, "team/room/told").await;
    assert_eq!(of_files(&page), ["created team/room/told/late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_directory_stays_as_open_as_it_was() {
    for has_snapshot in [false, true] {
        let rest = Rest::start().await;
        let (team, user) = rest.make_team().await;
        let mut directories = Vec::new();
        for name in ["open", "closed", "moved"] {
            let directory = rest.make(team, name, NewKind::Directory).await;
            rest.make(directory, "file", NewKind::File).await;
            directories.push(directory);
        }
        if has_snapshot {
            let json = [("content-type", "application/json")];
            let reply = rest.ask("POST", "/snapshots", &json, r#"{"name":"one"}"#).await;
            assert_eq!(reply.status, 201, "{reply:?}");
        }
        rest.change_mode(directories[1], 0o700).await;
        rest.move_entry("team/moved", "other/moved").await;
        let visible = ["created team/open/file"];
        assert_eq!(of_files(&rest.journal_for(&user, "team").await), visible);
        for path in ["team/open", "team/closed", "other/moved"] {
            rest.remove_entry(path).await;
        }
        for path in ["team", "team/open"] {
            assert_eq!(
                of_files(&rest.journal_for(&user, path).await),
                visible,
                "{has_snapshot}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hidden_half_of_a_rename_cannot_be_seen_or_guessed() {
    let rest = Rest::start().await;
    let (team, user) = rest.make_team().await;
    rest.make(team, "leaves", NewKind::File).await;
    rest.put("other/secret", "text").await;
    rest.move_entry("other/secret", "team/arrives").await;
    rest.move_entry("team/leaves", "other/hidden").await;
    let page = rest.journal_for(&user, "team").await;
    let expected = [
        "created team/leaves",
        "created team/arrives",
        "removed team/leaves",
    ];
    assert_eq!(of_files(&page), expected);
    assert!(!page.to_string().contains("other"), "{page}");
    let wrong_guess = rest.journal_for(&user, "other/nothing").await;
    for path in ["other/secret", "other/hidden"] {
        assert_eq!(rest.journal_for(&user, path).await, wrong_guess);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_is_its_inode_and_begins_with_the_membership() {
    let rest = Rest::start().await;
    let (former, _) = rest.make_team().await;
    rest.make(former, "of-predecessor", NewKind::File).await;
    rest.move_entry("team", "other/former").await;
    let team = rest.make(InodeNumber::ROOT, "team", NewKind::Directory).await;
    rest.make(team, "early", NewKind::File).await;
    let late_member = member(team, SystemTime::now().into());
    rest.make(team, "late", NewKind::File).await;
    let founder = member(team, Timestamp::default());
    let expected = ["created team/early", "created team/late"];
    assert_eq!(of_files(&rest.journal_for(&founder, "team").await), expected);
    assert_eq!(of_files(&rest.journal_for(&late_member, "").await), expected[1..]);

    let guest = Rights {
        actor: Actor::Guests {
            like: vec![(None, None)].into(),
            granted_depth: 0,
        },
        ..Rights::unchecked(&[])
    };
    assert_eq!(rest.journal_for(&guest, "").await["events"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_entries_are_found_at_any_depth_with_their_removers() {
    let rest = Rest::start().await;
    for path in ["top/a/b/gone", "top/a/b/kept", "outside/c/lost"] {
        rest.put(path, "text").await;
    }
    let json = [("content-type", "application/json")];
    let reply = rest.ask("POST", "/snapshots", &json, r#"{"name":"one"}"#).await;
    assert_eq!(reply.status, 201, "{reply:?}");
    rest.remove_entry("top/a/b/gone").await;
    rest.remove_entry("outside/c/lost").await;
    rest.move_entry("outside/c", "top/c").await;

    let found = rest.get("/versions/top?recursive=true").await.json();
    let deleted = found["deleted"].as_array().unwrap();
    let named = |name: &str| {
        let mut all = deleted.iter();
        all.find(|one| one["entry"]["path"].as_str().unwrap().ends_with(name))
            .unwrap()
    };
    assert_eq!(deleted.len(), 2, "{found}");
    assert!(named("/gone")["by"]["name"].is_string() && named("/gone")["removed_at"].is_string());
    // Its removal was recorded outside the searched tree.
    assert!(named("/lost")["by"].is_null());
    let kept = rest.get("/versions/top/a/b/kept").await.json();
    assert!(kept["versions"][0]["by"]["name"].is_string(), "{kept}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_finds_a_change_under_a_hard_link_outside_its_path() {
    let rest = Rest::start().await;
    let (team, user) = rest.make_team().await;
    let file = rest.make(InodeNumber::ROOT, "secret", NewKind::File).await;
    let link = Operation::Link {
        inode: Target::Inode(file),
        parent: Target::Inode(team),
        name: Name::new(b"shared".to_vec()).unwrap(),
        existing: IfExists::Refuse,
    };
    rest.client.mutate(Command::single(link), &[]).await.unwrap();
    let json = ("content-type", "application/json");
    let reply = rest.ask("POST", "/snapshots", &[json], r#"{"name":"one"}"#).await;
    assert_eq!(reply.status, 201, "{reply:?}");
    rest.change_mode(file, 0o600).await;
    let page = rest.get("/journal/secret?order=newest&limit=1").await.json();
    assert_eq!(of_files(&page), ["permissions secret"]);
    let event = &page["events"][0];
    let body = json!({"by": event["actor"]["name"], "since": event["time"]}).to_string();

    let request = Request::post("/undo/team")
        .header(json.0, json.1)
        .extension(user)
        .extension(Unprivileged);
    let reply = read(rest.send(request.body(Body::from(body.clone())).unwrap()).await).await;
    assert_eq!(reply.json()["kept"][0]["path"], "team/shared", "{reply:?}");
    assert!(!reply.json().to_string().contains("secret"), "{reply:?}");

    let reply = rest.ask("POST", "/undo/team", &[json], body).await;
    assert_eq!(reply.json()["reverted"], 1, "{reply:?}");
    assert_eq!(reply.json()["changes"][0]["path"], "team/shared");
}
