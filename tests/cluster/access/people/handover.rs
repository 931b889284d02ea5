//! Work passes from a home through two teams into another home, on machines that are set up as the manual
//! says. Wherever it is, everybody who may write there can change it, and nobody has to repair permissions.
//!
//! The browser is represented by its requests, because Chromium does not run on these machines.

use std::fs;

use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::{HANG, tool, wait_for};
use quorumfs_tests::machines::{Machine, machines};

use crate::manual::examples::{people_recipe, programs, samba_share};
use crate::scaling::team::start_samba;
use crate::setup::machines::{INSTALL, run};

const CURL: &str = "curl -fsS --cacert /etc/quorumfs/node-tls/ca.pem";
const SITE: &str = "https://a:8081";
const TEAMS: &str = "quorumfs group add studio --directory studio
    quorumfs group join studio anna
    mkdir /mnt/shared/office/acme
    sync /mnt/shared/office
    quorumfs user add ben --group office
    quorumfs user add carl --group studio
    quorumfs user add dora
    quorumfs group join office dora --only office/acme
    quorumfs user add erik
    quorumfs group join office erik --read";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Door {
    Browser,
    Drive,
    Laptop,
    Samba,
}

const DOORS: [Door; 4] = [Door::Browser, Door::Drive, Door::Laptop, Door::Samba];

struct Person<'a> {
    name: &'a str,
    node: &'a Machine,
    laptop: &'a Machine,
    /// Samba cannot confine a member to a subfolder.
    uses_samba: bool,
}

impl Person<'_> {
    /// Chooses a password with a new link, and joins the laptop.
    fn arrive(&self) {
        let (name, recipe) = (self.name, people_recipe());
        let script = format!(
            r#"link=$(quorumfs user password {name} | tail -1)
            {CURL} -c {name}.jar -d "{{\"link\": \"${{link#*=}}\", \"password\": \"word of {name}\"}}" {SITE}/login/password
            quorumfs invite {name}-laptop --user {name}"#
        );
        fs::write(self.laptop.home().join("invitation"), run(self.node, &script)).unwrap();
        self.laptop.run_checked(INSTALL);
        let account = "groupadd --gid 1500 local; useradd --uid 1500 --gid 1500 local";
        run(
            self.laptop,
            &format!("{recipe}{account}; SUDO_UID=1500 join_laptop <invitation"),
        );
    }

    fn doors(&self) -> impl Iterator<Item = Door> {
        DOORS
            .into_iter()
            .filter(|door| *door != Door::Samba || self.uses_samba)
    }

    /// Returns the way to `path` from the list of this person's folders.
    fn below_folders<'p>(&self, path: &'p str) -> &'p str {
        let above = if self.name == "dora" { "office/" } else { "home/" };
        path.strip_prefix(above).unwrap_or(path)
    }

    fn on_laptop(&self, path: &str) -> String {
        format!("/mnt/files/{}", self.below_folders(path))
    }

    fn curl(&self, door: Door) -> String {
        match door {
            Door::Browser => format!("{CURL} -b {}.jar", self.name),
            _ => format!("{CURL} -u '{0}:word of {0}'", self.name),
        }
    }

    /// Returns a command that runs `commands` in the share of `path`, where `PATH` stands for the rest of it.
    fn smbclient(&self, path: &str, commands: &str) -> String {
        let (share, below) = self.below_folders(path).split_once('/').expect("a folder");
        let commands = commands.replace("PATH", below);
        // It reports only the last command in its exit status.
        format!(
            r#"said=$(smbclient //127.0.0.1/{share} -U {}%word -c '{commands}' 2>&1) && ! echo "$said" | grep NT_STATUS >&2 || {{ echo "$said" >&2; exit 1; }}"#,
            self.name
        )
    }

    /// Returns the output of `script`, or its errors.
    fn attempt(&self, door: Door, script: &str) -> Result<String, String> {
        let output = if door == Door::Laptop {
            self.laptop.run(&format!(
                "cd /; umask 022; setpriv --reuid 1500 --regid 1500 --clear-groups sh -ec '{script}'"
            ))
        } else {
            self.node.run(script)
        };
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().into());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(format!("{} through {door:?}: {script}: {errors}", self.name))
    }

    fn read(&self, door: Door, path: &str) -> Result<String, String> {
        let script = match door {
            Door::Browser => format!("{} {SITE}/download/{path}", self.curl(door)),
            Door::Drive => format!("{} {SITE}/dav/{path}", self.curl(door)),
            Door::Laptop => format!("cat {}", self.on_laptop(path)),
            Door::Samba => format!("{}; cat got", self.smbclient(path, "get PATH got")),
        };
        self.attempt(door, &script)
    }

    fn write(&self, door: Door, path: &str, data: &str) -> Result<String, String> {
        let script = match door {
            Door::Browser | Door::Drive => {
                format!("echo {data} | {} -T - {SITE}/dav/{path}", self.curl(door))
            }
            Door::Laptop => format!("echo {data} >{}", self.on_laptop(path)),
            Door::Samba => format!("echo {data} >sent; {}", self.smbclient(path, "put sent PATH")),
        };
        self.attempt(door, &script)
    }

    fn make_directory(&self, door: Door, path: &str) -> Result<String, String> {
        let script = match door {
            Door::Browser | Door::Drive => format!("{} -X MKCOL {SITE}/dav/{path}/", self.curl(door)),
            Door::Laptop => format!("mkdir {}", self.on_laptop(path)),
            Door::Samba => self.smbclient(path, "mkdir PATH"),
        };
        self.attempt(door, &script)
    }

    fn delete(&self, door: Door, path: &str) -> Result<String, String> {
        let script = match door {
            Door::Browser => format!("{} -X DELETE {SITE}/upload/{path}", self.curl(door)),
            Door::Drive => format!("{} -X DELETE {SITE}/dav/{path}", self.curl(door)),
            Door::Laptop => format!("rm {}", self.on_laptop(path)),
            Door::Samba => self.smbclient(path, "del PATH"),
        };
        self.attempt(door, &script)
    }

    fn move_tree(&self, door: Door, from: &str, to: &str) -> Result<String, String> {
        let script = match door {
            Door::Browser | Door::Drive => format!(
                "{} -X MOVE -H 'Destination: {SITE}/dav/{to}' -H 'Overwrite: F' {SITE}/dav/{from}",
                self.curl(door)
            ),
            Door::Laptop => format!(
                "cp -a {0} {1}; rm -r {0}",
                self.on_laptop(from),
                self.on_laptop(to)
            ),
            // Between two shares, a client copies and then deletes.
            Door::Samba => format!(
                "cd $(mktemp -d -p .); {}; {}; {}",
                self.smbclient(from, "prompt; recurse; cd PATH; mget *"),
                self.smbclient(to, "prompt; recurse; mkdir PATH; cd PATH; mput *"),
                self.smbclient(from, "deltree PATH")
            ),
        };
        self.attempt(door, &script)
    }

    /// Replaces a file of `project` through each door, deletes another, and puts that back.
    fn work_on(&self, project: &str) -> Result<(), String> {
        for door in self.doors() {
            let [changed, deleted] = files_for(door, project, self.name);
            let data = format!("by-{}-{door:?}", self.name);
            self.write(door, &changed, &data)?;
            assert_eq!(self.read(door, &changed)?, data);
            self.delete(door, &deleted)?;
            self.write(door, &deleted, &data)?;
        }
        Ok(())
    }

    fn assert_cannot_read(&self, path: &str) {
        for door in self.doors() {
            assert!(
                self.read(door, path).is_err(),
                "{} reads {path} through {door:?}",
                self.name
            );
        }
    }
}

/// Returns two files that nobody else has touched since the project has last moved.
fn files_for(door: Door, project: &str, name: &str) -> [String; 2] {
    let own = if name == "dora" { "drafts" } else { "final" };
    ["changed", "deleted"].map(|use_of_file| format!("{project}/{own}/{door:?}-{use_of_file}"))
}

/// Admits the reader as `user export` advises, and adds a share for the second team that is like the first.
fn complete_shares(node: &Machine) {
    let manual = samba_share();
    let (office, _) = manual.split_once("[homes]").expect("two shares");
    let path = node.file("/etc/samba/smb.conf");
    let with_reader = "valid users = @office erik\nread list = erik";
    let config = fs::read_to_string(&path)
        .unwrap()
        .replace("valid users = @office", with_reader);
    let config = config + &office.replace("office", "studio");
    fs::write(path, config).unwrap();
    wait_for("Samba serves the studio", HANG, || {
        let listed =
            node.run("smbcontrol smbd reload-config; smbclient //127.0.0.1/studio -U carl%word -c ls");
        listed.status.success()
    });
}

/// Passes a project on through the door `mover`.
fn hand_over(people: &[Person<'_>; 5], mover: Door) -> Result<(), String> {
    let [anna, ben, carl, dora, erik] = people;
    let [draft, at_office, at_studio, taken] =
        ["home/anna", "office/acme", "studio", "home/carl"].map(|folder| format!("{folder}/by-{mover:?}"));
    for below in ["", "/drafts", "/final"] {
        anna.make_directory(mover, &format!("{draft}{below}"))?;
    }
    for person in [ben, dora] {
        for file in person
            .doors()
            .flat_map(|door| files_for(door, &draft, person.name))
        {
            anna.write(mover, &file, "draft")?;
        }
    }
    anna.move_tree(mover, &draft, &at_office)?;
    let [sample, _] = files_for(Door::Browser, &at_office, "erik");
    for door in erik.doors() {
        assert_eq!(erik.read(door, &sample)?, "draft");
        let added = format!("{at_office}/new");
        for outcome in [
            erik.write(door, &sample, "x"),
            erik.write(door, &added, "x"),
            erik.delete(door, &sample),
        ] {
            assert!(
                outcome.is_err(),
                "the reader has changed something through {door:?}"
            );
        }
    }
    carl.assert_cannot_read(&sample);
    ben.work_on(&at_office)?;
    dora.work_on(&at_office)?;

    anna.move_tree(mover, &at_office, &at_studio)?;
    ben.assert_cannot_read(&sample);
    ben.assert_cannot_read(&sample.replace(&at_office, &at_studio));
    carl.work_on(&at_studio)?;

    carl.move_tree(mover, &at_studio, &taken)?;
    anna.assert_cannot_read(&sample.replace(&at_office, &taken));
    carl.work_on(&taken)
}

#[test]
fn work_stays_changeable_as_it_moves_between_homes_and_teams() {
    if tool("smbd").and(tool("smbclient")).is_none() {
        return;
    }
    let sandbox = Sandbox::heavy("people-handover");
    let hosts = ["a", "one", "two", "three", "four", "five"];
    let [node, laptops @ ..] = &machines(&sandbox, &programs(), hosts);
    node.run_checked(INSTALL);
    run(
        node,
        &format!(
            "{}quorumfs init a; quorumfs invite a --mount | quorumfs join /mnt/shared; add_anna
            {TEAMS}
            quorumfs user export | systemd-sysusers -",
            people_recipe()
        ),
    );
    let passwords =
        "for name in anna ben carl erik; do printf 'word\\nword\\n' | smbpasswd -s -a $name; done";
    start_samba(&sandbox, node, passwords);
    complete_shares(node);
    let names = ["anna", "ben", "carl", "dora", "erik"];
    let people: [Person<'_>; 5] = std::array::from_fn(|index| Person {
        name: names[index],
        node,
        laptop: &laptops[index],
        uses_samba: names[index] != "dora",
    });
    people.iter().for_each(Person::arrive);

    let [_, ben, _, dora, erik] = &people;
    for door in erik.doors() {
        erik.write(door, "home/erik/notes", "own").unwrap();
    }
    ben.write(Door::Browser, "office/salaries", "secret").unwrap();
    dora.assert_cannot_read("office/salaries");
    assert_eq!(run(dora.laptop, "ls /mnt/files"), "acme\ndora\n");
    for mover in DOORS {
        hand_over(&people, mover).unwrap_or_else(|error| panic!("moved through {mover:?}: {error}"));
    }
}
