//! The judge with users in place of owners. Between the seeds, users join and leave groups, change their
//! passwords, and are removed and added again, at times just before the leader fails.

use quorumfs_tests::{Cluster, Random, Sandbox};
use serde_json::json;

use super::over_http::Client;
use super::{USERS, administer, judge, pick, seeds};
use crate::access::logins::{Credential, add_user, set_password};

/// The groups whose IDs the random trees use.
const GROUPS: [(&str, u32); 2] = [("red", 2100), ("blue", 2200)];

struct Person {
    name: String,
    password: String,
    cookie: Credential,
    /// Its requests use the cookie, the password or a token.
    client: Client,
}

impl Person {
    fn add(cluster: &Cluster<'_>, random: &mut Random, user: (u32, u32)) -> Person {
        let (name, password) = (format!("user{}", user.0), format!("word {}", random.number()));
        let fields = json!({"name": name, "uid": user.0, "gid": user.1, "groups": ["judges"]});
        let cookie = add_user(cluster.http(1), &fields, &password);
        let token = json!({"scope": "write", "directory": "judge", "user": name});
        let mut client = Client::on(cluster, 1 + random.below(3) as usize, token);
        client.user = user;
        Person {
            name,
            password,
            cookie,
            client,
        }
    }

    /// Returns the cookie, the password and the token.
    fn credentials(&self) -> [Credential; 3] {
        let password = Credential::password(&self.name, &self.password);
        [self.cookie.clone(), password, self.client.token.clone()]
    }

    /// Makes a random change. Returns the credentials that it ends.
    fn change(&mut self, cluster: &Cluster<'_>, random: &mut Random) -> Vec<Credential> {
        let (node, before) = (cluster.http(1 + random.below(3) as usize), self.credentials());
        match random.below(8) {
            0 => {
                node.delete(&format!("/users/{}", self.name)).expect(&[200]);
                *self = Person::add(cluster, random, self.client.user);
                before.to_vec()
            }
            1 => {
                let proof = json!({"user": self.name, "old_password": self.password});
                self.password = format!("word {}", random.number());
                self.cookie = set_password(node, proof, &self.password);
                before[..2].to_vec()
            }
            2 => {
                let membership = format!("/groups/judges/members/{}", self.name);
                node.delete(&membership).expect(&[204]);
                catch_up(cluster);
                for credential in &before {
                    let node = cluster.http(1 + random.below(3) as usize);
                    credential
                        .ask(node, "GET", "/files?dir=judge", "")
                        .expect(&[403, 404]);
                }
                node.ask("PUT", &membership, "").expect(&[204]);
                Vec::new()
            }
            _ => {
                let ((group, gid), groups) = (pick(random, &GROUPS), &mut self.client.groups);
                let method = if groups.contains(&gid) { "DELETE" } else { "PUT" };
                node.ask(method, &format!("/groups/{group}/members/{}", self.name), "")
                    .expect(&[204]);
                groups.retain(|other| *other != gid);
                groups.extend((method == "PUT").then_some(gid));
                Vec::new()
            }
        }
    }
}

/// Waits until all nodes know the latest change, which may otherwise take them five seconds.
fn catch_up(cluster: &Cluster<'_>) {
    for slot in cluster.slots() {
        cluster.http(slot).get("/groups").expect(&[200]);
    }
}

#[test]
fn http_allows_users_what_linux_allows() {
    let sandbox = Sandbox::heavy("permissions-users");
    let cluster = Cluster::builder(&sandbox).for_faults().s3().guarded().start();
    let mount = cluster.mount();
    let mut random = Random::announced();
    for (name, gid) in GROUPS {
        let group = json!({"name": name, "gid": gid});
        cluster.http(1).post("/groups", group.to_string()).expect(&[201]);
    }
    // The local reference has no team folder above it, whose group and ACL it would inherit.
    let script =
        "quorumfs group add judges --gid 2300 --directory judge; setfacl -bk judge; chmod 00755 judge";
    administer(&cluster, &mount, script);
    let mut people = USERS.map(|user| Person::add(&cluster, &mut random, user));
    let (first, count) = (random.below(1 << 32), seeds(8));
    let mut totals = [0; 2];
    for seed in first..first + count {
        let ended = people[random.below(3) as usize].change(&cluster, &mut random);
        if (seed - first) % 25 == 3 {
            cluster.restart(cluster.leader());
            cluster.wait_ready();
        }
        catch_up(&cluster);
        for credential in ended {
            let node = cluster.http(1 + random.below(3) as usize);
            credential.ask(node, "GET", "/files?dir=judge", "").expect(&[401]);
        }
        let clients = people.each_ref().map(|person| {
            let mut client = person.client.clone();
            client.credential = pick(&mut random, &person.credentials());
            client
        });
        let [denied, allowed] = judge(&sandbox, &cluster, &mount, &clients, seed);
        totals = [totals[0] + denied, totals[1] + allowed];
    }
    println!("{count} seeds from {first}: {totals:?} operations were denied and allowed");
    assert!(totals.iter().all(|total| *total as u64 > 2 * count), "{totals:?}");
}
