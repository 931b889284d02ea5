//! Carries out a person's actions with the requests or commands of a door, and adds those to the history.
//!
//! It must not judge an outcome, or change the oracle.

use std::cell::RefCell;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use quorumfs_tests::http::Reply;
use serde_json::Value;

use super::fault::{Failure, Outcome};
use super::office::{LOCAL_ID, Office};
use super::oracle::Client;
use super::state::{Id, Person, Place, State, label};
use crate::access::permissions::over_http::property_update;
use crate::s3::access::text;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    /// REST with a login, and WebDAV for what REST lacks.
    Browser,
    /// WebDAV with the password.
    Drive,
    S3,
    UploadLink,
    Laptop,
}

/// The way in which a program saves a file under its old name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Habit {
    /// It renames the file, writes a new one with the same permissions, and deletes the old one.
    Vim,
    /// It writes a new file with the same permissions, renames the old one to `NAME.bak`, and then the new.
    Sed,
    /// It writes a new file with the same permissions, and renames that over the old one.
    SedWithoutBackup,
    /// It writes a new file, renames the old one and then the new, and deletes the old one.
    Word,
}

/// A person at a door.
#[derive(Clone, Copy, Debug)]
pub struct Hand {
    pub person: Person,
    pub door: Door,
    pub umask: u32,
}

impl Hand {
    pub fn client(self) -> Client {
        match self.door {
            Door::Browser | Door::Drive => Client::Login(self.person),
            Door::S3 => Client::Key(self.person),
            Door::UploadLink => Client::Guest,
            Door::Laptop => Client::Laptop(self.person),
        }
    }
}

pub struct Desk<'a> {
    pub office: &'a Office<'a>,
    pub state: &'a State,
    pub history: &'a RefCell<Vec<String>>,
    pub hand: Hand,
}

pub fn outcome_of(reply: Result<Reply, String>) -> Outcome {
    let reply = reply.map_err(Failure::Broken)?;
    let (status, body) = (reply.status, reply.text());
    let is_partial = status == 207 && (body.contains("HTTP/1.1 4") || body.contains("HTTP/1.1 5"));
    match status {
        200..300 if !is_partial => Ok(body),
        500.. => Err(Failure::Broken(format!("{status} {body}"))),
        _ => Err(Failure::Refused(format!("{status} {body}"))),
    }
}

impl Desk<'_> {
    fn note(&self, action: &str) {
        let Hand { person, door, .. } = self.hand;
        let line = format!("{} {door:?}: {}", person.name(), action.trim_end());
        self.history.borrow_mut().push(line);
    }

    /// Returns the name of `id` at this door.
    pub fn address(&self, id: Id) -> String {
        let seat = self.state.seat(self.hand.person, id);
        let way = || self.state.way(self.state.memberships[&seat].directory, id);
        match self.hand.door {
            Door::Browser | Door::Drive | Door::UploadLink => self.state.path(id),
            Door::S3 => format!("{}{}", self.office.buckets[&seat], way()),
            Door::Laptop => format!("{}{}", label(seat.folder), way()),
        }
    }

    pub fn address_of(&self, place: &Place) -> String {
        format!(
            "{}/{}",
            self.address(place.directory.expect("not a folder")),
            place.name
        )
    }

    fn request(&self, method: &str, url: &str, destination: Option<&str>, body: &str) -> Outcome {
        self.note(&format!(
            "{method} {url} {}{body}",
            destination.unwrap_or_default()
        ));
        let account = &self.office.accounts[&self.hand.person];
        let credential = match self.hand.door {
            Door::S3 => return outcome_of(Ok(account.s3.ask(method, url, &[], body))),
            Door::Drive => &account.password,
            Door::Browser | Door::UploadLink | Door::Laptop => &account.cookie,
        };
        let mut headers = vec![(credential.0, credential.1.as_str())];
        headers.extend(destination.map(|url| ("destination", url)));
        outcome_of(self.office.guest.try_ask(method, url, &headers, body.as_bytes()))
    }

    pub fn ask(&self, method: &str, url: &str, body: &str) -> Outcome {
        self.request(method, url, None, body)
    }

    /// Runs `script` as the user of the laptop.
    pub fn run(&self, script: &str) -> Outcome {
        let script = format!("umask {:03o}; {script}", self.hand.umask);
        self.note(&script);
        let output = Command::new("sh")
            .args(["-ec", &script])
            .env("LC_ALL", "C")
            .current_dir(self.office.laptop(self.hand.person))
            .uid(LOCAL_ID)
            .gid(LOCAL_ID)
            .output()
            .expect("start a shell");
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        if errors.contains("Input/output error") {
            Err(Failure::Broken(errors))
        } else if output.status.success() && errors.is_empty() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(Failure::Refused(errors))
        }
    }

    /// Makes a link with these `fields`, and returns its description.
    pub fn share(&self, path: &str, fields: &str) -> Result<Value, Failure> {
        let created = self.ask("POST", &format!("/shares/{path}"), fields)?;
        Ok(serde_json::from_str(&created).expect("JSON"))
    }

    /// Lets a guest use a link once, and revokes it. The `name` and `body` are for an upload.
    pub fn use_link(&self, link: &Value, method: &str, name: &str, body: &str) -> Outcome {
        self.note(format!("a guest sends {method} to that link {name} {body}").as_str());
        let url = format!("{}{name}", text(link, "path"));
        let reply = self.office.guest.try_ask(method, &url, &[], body.as_bytes());
        let record = format!("/tokens/{}", text(link, "id"));
        self.office.admin().delete(&record).expect(&[200, 204]);
        outcome_of(reply)
    }

    pub fn read(&self, address: &str) -> Outcome {
        match self.hand.door {
            Door::Browser | Door::UploadLink => self.ask("GET", &format!("/download/{address}"), ""),
            Door::Drive => self.ask("GET", &format!("/dav/{address}"), ""),
            Door::S3 => self.ask("GET", &format!("/{address}"), ""),
            Door::Laptop => self.run(&format!("cat {address}")),
        }
    }

    /// Reads what is readable below a directory.
    pub fn read_tree(&self, address: &str) -> Outcome {
        if self.hand.door == Door::Laptop {
            self.run(&format!("grep -rhs marker {address} || true"))
        } else {
            self.ask("GET", &format!("/archive/{address}"), "")
        }
    }

    pub fn write(&self, place: &Place, marker: &str) -> Outcome {
        let address = self.address_of(place);
        match self.hand.door {
            Door::Browser => self.ask("PUT", &format!("/upload/{address}"), marker),
            Door::Drive => self.ask("PUT", &format!("/dav/{address}"), marker),
            Door::S3 => self.ask("PUT", &format!("/{address}"), marker),
            Door::UploadLink => {
                let directory = self.address(place.directory.expect("not a folder"));
                let link = self.share(&directory, r#"{"upload_bytes": 100000}"#)?;
                self.use_link(&link, "PUT", &place.name, marker)
            }
            Door::Laptop => self.run(&format!("echo {marker} >{address}")),
        }
    }

    pub fn make_directory(&self, place: &Place) -> Outcome {
        let address = self.address_of(place);
        match self.hand.door {
            Door::S3 => self.ask("PUT", &format!("/{address}/"), ""),
            Door::Laptop => self.run(&format!("mkdir {address}")),
            _ => self.ask("MKCOL", &format!("/dav/{address}"), ""),
        }
    }

    pub fn remove(&self, id: Id) -> Outcome {
        let address = self.address(id);
        match self.hand.door {
            Door::S3 => self.ask("DELETE", &format!("/{address}"), ""),
            Door::Laptop => self.run(&format!("rm -rf {address}")),
            Door::Browser if self.state.entries[id].is_file() => {
                self.ask("DELETE", &format!("/upload/{address}"), "")
            }
            _ => self.ask("DELETE", &format!("/dav/{address}"), ""),
        }
    }

    pub fn rename(&self, from: &str, to: &str) -> Outcome {
        if self.hand.door == Door::Laptop {
            self.run(&format!("mv -fT {from} {to}"))
        } else {
            self.request("MOVE", &format!("/dav/{from}"), Some(&format!("/dav/{to}")), "")
        }
    }

    pub fn copy(&self, from: &str, to: &str) -> Outcome {
        if self.hand.door == Door::Laptop {
            self.run(&format!("cp -aT {from} {to}"))
        } else {
            self.request("COPY", &format!("/dav/{from}"), Some(&format!("/dav/{to}")), "")
        }
    }

    pub fn set_mode(&self, id: Id, mode: u32) -> Outcome {
        let address = self.address(id);
        if self.hand.door == Door::Laptop {
            return self.run(&format!("chmod {mode:o} {address}"));
        }
        if self.hand.door == Door::Browser && self.state.folder(id) != self.hand.person.home() {
            let fields = format!(r#"{{"private": {}}}"#, mode & 0o044 == 0);
            return self.ask("PUT", &format!("/privacy/{address}"), &fields);
        }
        let property = format!(r#"<mode xmlns="urn:quorumfs:">{mode:o}</mode>"#);
        self.ask(
            "PROPPATCH",
            &format!("/dav/{address}"),
            &property_update(&property),
        )
    }

    /// Only Word also saves to a drive.
    pub fn save(&self, place: &Place, habit: Habit, marker: &str) -> Outcome {
        let file = self.address_of(place);
        let [new, old] = ["~WRD1.tmp", "~WRL2.tmp"].map(|name| place.beside(name.into()));
        let (new_address, old_address) = (self.address_of(&new), self.address_of(&old));
        match habit {
            Habit::Vim => self.run(&format!(
                "f={file}; mv $f $f~; cp --attributes-only --preserve=mode $f~ $f; echo {marker} >$f; rm $f~"
            )),
            Habit::Sed => self.run(&format!("sed -i.bak 's/.*/{marker}/' {file}")),
            Habit::SedWithoutBackup => self.run(&format!("sed -i 's/.*/{marker}/' {file}")),
            Habit::Word if self.hand.door == Door::Laptop => self.run(&format!(
                "f={file} new={new_address} old={old_address}; echo {marker} >$new; mv $f $old; mv $new $f; rm $old"
            )),
            Habit::Word => {
                self.write(&new, marker)?;
                self.rename(&file, &old_address)?;
                self.rename(&new_address, &file)?;
                self.ask("DELETE", &format!("/dav/{old_address}"), "")
            }
        }
    }
}
