//! Uses the [features](Feature) of a run through REST and a confined mount, while the faults strike.
//!
//! A request is repeated through any node until it succeeds, so an earlier attempt may still take effect
//! later. No path is therefore given two different contents. Quotas and compaction are
//! [workloads](crate::programs).

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::join_all;
use quorumfs_client::MountToken;
use quorumfs_fs::Durability;
use quorumfs_machines::Machine;
use quorumfs_proto::command::AttributeChanges;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::snapshot::{Schedule, SnapshotAction, SnapshotKind};
use quorumfs_proto::{FsError, Name};
use quorumfs_runtime::mount_string::MountString;
use rand::{random_bool, random_range};
use reqwest::Method;
use serde_json::json;

use crate::content::{self, some_length, unique};
use crate::files::{Mount, Outcome};
use crate::plan::Feature;
use crate::risk::Risk;
use crate::time::{sleep_ms, sleep_up_to, wait_until};
use crate::trace::tell;
use crate::truth::site::Site;
use crate::truth::snapshots::{self, KEPT};
use crate::truth::user;

/// How often a run uses each feature, at most.
const STEPS: usize = 3;
const TENANT_QUOTA_BYTES: usize = 600_000;
/// A snapshot is deleted early only if that frees 4 MiB.
const RETAINED_BYTES: usize = 5 << 20;

pub struct Features<'a> {
    site: &'a Site,
    drawn: &'a [Feature],
    /// The values of the files that are still to be restored, and to be purged.
    damaged: RefCell<Vec<u32>>,
    secrets: RefCell<Vec<u32>>,
    purged: RefCell<Vec<u32>>,
    token: Option<MountToken>,
    /// Paths, each with the value that it must have in the end, unless it must not exist.
    expected: RefCell<Vec<(String, Option<u32>)>>,
}

impl<'a> Features<'a> {
    /// Creates the files, snapshots and tokens of the features before any fault is injected.
    pub async fn prepare(site: &'a Site, drawn: &'a [Feature], mount: &Mount) -> Outcome<Features<'a>> {
        let values =
            |feature| Vec::from_iter((0..STEPS).filter(|_| drawn.contains(&feature)).map(|_| unique()));
        let damaged = values(Feature::Restore);
        let secrets = values(Feature::Purge);
        mount.mkdir("/tenant").await?;
        if drawn.contains(&Feature::Quotas) {
            let limits = QuotaLimits {
                bytes: Some(TENANT_QUOTA_BYTES as u64),
                inodes: None,
            };
            let limit = async |inode| mount.fs.set_quota(inode, Some(limits)).await;
            mount.on("quota of", "/tenant", limit).await?;
        }
        let token = if drawn.contains(&Feature::Tokens) {
            Some(create_token(site).await)
        } else {
            None
        };
        for value in &damaged {
            mount.mkdir(&format!("/album-{value}")).await?;
            mount
                .create(&format!("/album-{value}/good"), *value, some_length())
                .await?;
        }
        for value in &secrets {
            mount
                .create(&format!("/secret-{value}"), *value, user::CHUNK_BYTES)
                .await?;
        }
        if !(damaged.is_empty() && secrets.is_empty()) {
            let action = SnapshotAction::Create(Name::new(KEPT)?, SnapshotKind::Manual);
            mount.fs.snapshots().administer(action).await?;
            user::leave_to_snapshot(site, mount).await?;
        }
        for value in &damaged {
            mount.remove(&format!("/album-{value}/good")).await?;
            mount
                .create(&format!("/album-{value}/bad"), unique(), some_length())
                .await?;
        }
        for value in &secrets {
            mount.remove(&format!("/secret-{value}")).await?;
        }
        if drawn.contains(&Feature::Snapshots) {
            create_history(site, mount).await?;
        }
        snapshots::check(site).await;
        Ok(Features {
            site,
            drawn,
            damaged: damaged.into(),
            secrets: secrets.into(),
            purged: RefCell::default(),
            token,
            expected: RefCell::default(),
        })
    }

    /// Uses each feature at least once while `faults` run.
    pub async fn use_during(&self, faults: impl Future<Output = ()>) {
        let is_over = Cell::new(false);
        let steps = async |feature: &Feature| {
            for _ in 0..STEPS {
                sleep_up_to(3_000).await;
                match feature {
                    Feature::Uploads => self.upload().await,
                    Feature::Tokens => self.write_as_tenant().await,
                    Feature::Restore => self.restore().await,
                    Feature::Purge => self.purge().await,
                    Feature::Snapshots | Feature::Quotas | Feature::Compaction | Feature::SmallSteps => {
                        return;
                    }
                }
                if is_over.get() {
                    return;
                }
            }
        };
        tokio::join!(join_all(self.drawn.iter().map(steps)), async {
            faults.await;
            is_over.set(true);
        });
    }

    fn expect(&self, path: String, value: Option<u32>) {
        self.expected.borrow_mut().push((path, value));
    }

    /// Repeats a request until it gets one of the `final_statuses`, and returns that.
    async fn insist(&self, method: Method, path: &str, body: Bytes, final_statuses: &[u16]) -> u16 {
        wait_until(&format!("{method} {path} is answered (P6)"), async || {
            let node = self.site.some_node()?;
            let sending = self.site.nodes.send(node, method.clone(), path, body.clone());
            let (status, text) = node.while_running(sending).await?;
            tell(format_args!(
                "{method} {path} on node-{} = {status} {text}",
                node.slot
            ));
            ensure!(final_statuses.contains(&status), "{status} {text}");
            Ok(status)
        })
        .await
    }

    async fn upload(&self) {
        let value = unique();
        let is_excessive = self.drawn.contains(&Feature::Quotas) && random_bool(0.3);
        let (path, length, statuses) = if is_excessive {
            (
                format!("/tenant/{value}"),
                TENANT_QUOTA_BYTES + 1,
                &[200, 201, 507][..],
            )
        } else {
            (format!("/uploads/{value}"), some_length(), &[200, 201][..])
        };
        let status = self
            .insist(
                Method::PUT,
                &format!("/upload{path}"),
                content::of(value, length),
                statuses,
            )
            .await;
        assert!(
            !is_excessive || status == 507,
            "{path} was uploaded beyond its quota"
        );
        self.expect(path, (!is_excessive).then_some(value));
    }

    async fn mount_as_tenant(&self) -> Mount {
        Mount::at_risk(
            self.site.addresses(),
            self.token.clone(),
            Durability::Close,
            Risk::new(false),
        )
        .await
    }

    /// All the files of a run fit within the quota.
    async fn write_as_tenant(&self) {
        let mount = self.mount_as_tenant().await;
        let value = unique();
        match mount
            .create(&format!("/{value}"), value, random_range(8..60_000))
            .await
        {
            Ok(()) => self.expect(format!("/tenant/{value}"), Some(value)),
            Err(FsError::NoSpace) if self.site.had_full_disks() => {}
            Err(error) => panic!("P6: writing /tenant/{value} with a token got {error:?}"),
        }
        let unmounted = mount.unmount().await;
        assert!(
            unmounted.is_ok() || (unmounted == Err(FsError::NoSpace) && self.site.had_full_disks()),
            "P6: umount got {unmounted:?}"
        );
    }

    async fn restore(&self) {
        let Some(value) = self.damaged.borrow_mut().pop() else {
            return;
        };
        let body = json!({ "snapshot": KEPT }).to_string().into();
        self.insist(Method::POST, &format!("/restore/album-{value}"), body, &[200])
            .await;
        self.expect(format!("/album-{value}/good"), Some(value));
        self.expect(format!("/album-{value}/bad"), None);
    }

    async fn purge(&self) {
        let Some(value) = self.secrets.borrow_mut().pop() else {
            return;
        };
        // An attempt whose response was lost may have purged the file.
        self.insist(
            Method::POST,
            &format!("/snapshot-purge/secret-{value}"),
            "{}".into(),
            &[202, 404],
        )
        .await;
        self.expect(format!("/.snapshots/{KEPT}/secret-{value}"), None);
        self.purged.borrow_mut().push(value);
    }

    /// Checks the final state through a new mount.
    pub async fn check_result(&self, mount: &Mount) -> Outcome {
        snapshots::check(self.site).await;
        for value in self.secrets.take() {
            self.expect(format!("/.snapshots/{KEPT}/secret-{value}"), Some(value));
        }
        for (path, value) in self.expected.take() {
            let wanted = value.map(|value| vec![value]).ok_or(FsError::NotFound);
            assert_eq!(mount.read(&path).await, wanted, "P1: {path}");
        }
        if self.token.is_some() {
            let tenant = self.mount_as_tenant().await;
            assert_eq!(
                tenant.list("").await?,
                mount.list("/tenant").await?,
                "a token has left its directory"
            );
            tenant.unmount().await?;
        }
        // The session of a crashed node keeps deleted files for a minute, which is longer than most runs.
        if random_bool(0.8) {
            return Ok(());
        }
        wait_until("purged data has left the disks", async || {
            let replicas = self.site.replicas_by_value();
            for value in self.purged.borrow().iter() {
                ensure!(
                    !replicas.contains_key(value),
                    "/secret-{value} is on {:?}",
                    replicas[value]
                );
            }
            Ok(())
        })
        .await;
        Ok(())
    }
}

async fn create_token(site: &Site) -> MountToken {
    wait_until("a mount token is created", async || {
        let request = json!({ "name": format!("tenant-{}", unique()), "directory": "tenant", "scope": "write", "mount": true });
        let created = site.nodes.post(site.some_node()?, "/tokens", &request).await?;
        let string = MountString::decode(created["token"].as_str().context("no token")?)?;
        MountToken::new(&string.token).context("an invalid token")
    })
    .await
}

/// Leaves an unprotected snapshot that is worth deleting. The oldest one is protected, so that takes two.
async fn create_history(site: &Site, mount: &Mount) -> Outcome {
    let next_minute = async |count| {
        for machine in site
            .nodes
            .all
            .iter()
            .map(|node| node.machine)
            .chain(Machine::current())
        {
            machine.suspend_for(Duration::from_mins(1));
        }
        wait_until("the schedule takes a snapshot", async || {
            ensure!(
                snapshots::check(site).await >= count,
                "there are fewer than {count}"
            );
            Ok(())
        })
        .await;
    };
    let schedule = Schedule {
        // A restart with a wrong date may age the snapshots by an hour.
        minutes: 1_900,
        time_zone: Some("UTC".to_owned()),
        ..Schedule::USUAL
    };
    mount
        .fs
        .snapshots()
        .administer(SnapshotAction::SetSchedule(schedule))
        .await?;
    next_minute(1).await;
    mount.create("/retained", unique(), RETAINED_BYTES).await?;
    next_minute(2).await;
    // A removed file would keep its data until the session of a crashed node has expired.
    let changes = AttributeChanges {
        size: Some(0),
        ..AttributeChanges::default()
    };
    let truncate = async |inode| mount.fs.set_attributes(inode, None, changes).await.map(drop);
    mount.on("truncate", "/retained", truncate).await?;
    // A leader deletes no snapshot in its first seconds.
    sleep_ms(4_000).await;
    Ok(())
}
